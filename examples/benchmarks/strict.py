"""Scenario "strict": the CPU time that one replica needs for a command, a trial and a view.

The state is a dict of dataclasses. A ``transfer`` changes two of them in place, and a ``delete``
removes one and adds another. There is no group, so the log and the network are not included. All
loads take turns in each round.
"""

from __future__ import annotations

import itertools
import statistics
import time
from collections.abc import Callable, MutableMapping
from dataclasses import dataclass, field
from typing import Any

import trioraft
from trioraft.objects import SortedDict
from trioraft.replicated import Call, CallCodec, begin_journal, calls_of, is_refusal

ROUNDS = 5
SIZES = (10, 10_000, 100_000)
GROWTH_MAX = 2


@dataclass
class Account:
    balance: int
    notes: list[str] = field(default_factory=list)


class Bank(trioraft.Replicated):
    accounts: MutableMapping[int, Account]

    def __init__(self) -> None:
        self.accounts = {}

    @trioraft.command
    def transfer(self, number: int) -> None:
        self.accounts[number].balance -= 1
        self.accounts[number + 1].balance += 1

    @trioraft.command
    def delete(self, number: int) -> None:
        del self.accounts[number]
        self.accounts[number] = Account(100)


class StrictBank(Bank):
    """A class of its own, because the journal slows down the attribute access of a whole class."""


def _loads(kind: type[Bank], container: Any, size: int) -> dict[str, Callable[[], object]]:
    bank, context = kind(), trioraft.ApplyContext(1, 1, 1, 1, 0.0)
    bank.accounts = container((number, Account(100)) for number in range(size))
    if kind is StrictBank:
        begin_journal(bank)
    numbers = (7919 * count % (size - 1) for count in itertools.count())

    def command(name: str) -> None:
        calls_of(bank).state.exchange = None
        assert not is_refusal(bank.apply(Call(name, 1, {"number": next(numbers)}), context))

    def trial(name: str) -> None:
        step = CallCodec().encode(Call(name, 1, {"number": next(numbers)}))
        assert not is_refusal(transactions._try((step,), context)[0])

    transactions = calls_of(bank).replica.begin_exchange().transactions
    return {
        "transfer": lambda: command("transfer"),
        "transfer trial": lambda: trial("transfer"),
        "view": bank.snapshot,
        "delete": lambda: command("delete"),
        "delete trial": lambda: trial("delete"),
    }


def _microseconds(load: Callable[[], object], seconds: float) -> float:
    load()  # the first delete after a trial lists the keys
    began, count = time.process_time(), 0
    while not count or time.process_time() - began < seconds:
        load()
        count += 1
    return (time.process_time() - began) / count * 1e6


def run_strict(seconds: float) -> dict[str, Any]:
    """Run the scenario; return the figures in microseconds, and the targets.

    Args:
        seconds: a fiftieth of this is the time of each load in each round.
    """
    kinds = {"strict dict": (StrictBank, dict), "strict SortedDict": (StrictBank, SortedDict)}
    loads = {
        (name, size, what): load
        for name, made in (kinds | {"dict": (Bank, dict)}).items()
        for size in SIZES
        for what, load in _loads(*made, size).items()
    }
    rounds = [
        {key: _microseconds(load, seconds / 50) for key, load in loads.items()}
        for _ in range(ROUNDS)
    ]
    figures: dict[str, Any] = {}
    for name, size, what in loads:
        median = statistics.median(each[name, size, what] for each in rounds)
        figures.setdefault(f"{name} of {size:,}", {})[f"{what}, us"] = round(median, 1)
    small, large = SIZES[-2:]
    growth = {
        f"{name}, {what}": round(
            statistics.median(each[name, large, what] / each[name, small, what] for each in rounds),
            2,
        )
        for name in kinds
        for what in ("transfer", "transfer trial")
    }
    target = f"at {large:,} records, at most {GROWTH_MAX} times the cost at {small:,}"
    return figures | {"growth": growth, "targets": {target: max(growth.values()) <= GROWTH_MAX}}

"""Runs a few seeds on the library, and on variants with planted bugs."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import pytest

from tests import progress
from trioraft import Replicated
from trioraft.replicated.exchange import _entries
from trioraft.replicated.exchange._timers import Timers
from trioraft.replicated.exchange._transactions import Transactions
from trioraft.testing import PropertyViolation

from .account import Account
from .scenario import run_seed


def test_histories_under_faults_are_strictly_serializable() -> None:
    totals = run_seed(0) + run_seed(1)
    assert totals["transactions that succeeded"]
    assert totals["faults on the leader of a locked group"]


@pytest.mark.slow
def test_a_seed_replays_exactly() -> None:
    assert run_seed(2) == run_seed(2)


@pytest.mark.slow
@pytest.mark.processes
def test_the_command_prints_totals(pytestconfig: pytest.Config) -> None:
    # In a process of its own, because the pool's resource tracker lives as long as its parent.
    command = [sys.executable, "-m", "tests.tools.transactions", "--seeds=2", "--jobs=2"]
    printed = progress.run(
        command, cwd=pytestconfig.rootpath, text=True, stdout=subprocess.PIPE, check=True
    ).stdout
    assert "2 of 2 seeds passed" in printed


def query_passes_the_lock(patch: pytest.MonkeyPatch) -> None:
    def query(self: Account, question: Any) -> Any:
        name, arguments = question
        if name in self._trioraft_methods:
            return self._trioraft_query(name, arguments)
        return Replicated.query(self, question)

    patch.setattr(Account, "query", query)


def participant_gives_up(patch: pytest.MonkeyPatch) -> None:
    decide = Transactions.decide

    def decide_in_time(self: Transactions, at: Any, source: int, key: int, commits: bool) -> None:
        lock = self.locked(key)
        decide(self, at, source, key, commits and not (lock and at.time > lock.time + 1))

    patch.setattr(Transactions, "decide", decide_in_time)


def message_is_applied_twice(patch: pytest.MonkeyPatch) -> None:
    deliver = _entries._ENTRIES["deliver"]

    def deliver_again(exchange: Any, at: Any, **given: Any) -> Any:
        source, message = given["source"], given["message"]
        accepted = exchange.channels.accepted(source, given["birth"], given["key"])
        if (
            message[0] == "call"
            and given["failure"] is None
            and given["position"][0] <= accepted[0]
        ):
            _entries._receive(exchange, at, source, message, None)
        return deliver(exchange, at, **given)

    patch.setitem(_entries._ENTRIES, "deliver", deliver_again)


def timer_is_not_cancelled(patch: pytest.MonkeyPatch) -> None:
    add = Timers.add
    patch.setattr(Timers, "add", lambda self, timer: add(self, timer._replace(name=None)))


def run_until_found() -> None:
    for seed in range(12):
        run_seed(seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    "plant, names",
    [
        (query_passes_the_lock, {"strict serializability"}),
        (participant_gives_up, {"atomicity"}),
        (message_is_applied_twice, {"messages"}),
        (timer_is_not_cancelled, {"timers"}),
    ],
)
def test_a_planted_bug_is_found(
    plant: Any, names: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(PropertyViolation) as caught:
        run_until_found()
    assert caught.value.name in names

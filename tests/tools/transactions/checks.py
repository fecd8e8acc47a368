"""What must hold for a history of `Workload` and the accounts' final journals.

The journals give the order of each account's writes, so no search is needed. A history is strictly
serializable if each call took effect entirely or not at all, each result is what a sequential model
returns at the version that the call saw, and the graph of dependencies and real-time order has no
cycle (Adya 1999, as in Elle).
"""

from __future__ import annotations

import itertools
from collections import ChainMap, Counter, defaultdict
from collections.abc import Collection, Hashable, Iterator, Mapping, MutableMapping, Sequence
from functools import partial
from graphlib import CycleError, TopologicalSorter
from typing import Any, Final, NamedTuple

import attrs

from tests.tools.models.world import require
from trioraft.testing import PropertyViolation

from .account import OPENING_BALANCE
from .workload import NOWHERE, QUERIES, Call, Step

_DEFERRED: Final = frozenset({"receive", "refund", "ring", "work"})
"""The methods that only messages and timers call."""
_REFUSED: Final = "refused"


class Entry(NamedTuple):
    method: str
    args: tuple[Any, ...]
    index: int
    time: float

    @property
    def tag(self) -> str:
        return self.args[0]

    @property
    def number(self) -> int:
        """The number of the call that caused it."""
        return int(self.tag.partition(".")[0])

    @property
    def writer(self) -> Hashable:
        """Its node in the dependency graph."""
        if self.method == "work":  # a dead letter may run again
            return f"work of {self.tag} in entry {self.index}"
        return f"{self.method} of {self.tag}" if self.method in _DEFERRED else self.number


Journals = Mapping[str, Sequence[Entry]]


def check_history(
    calls: Sequence[Call], journals: Journals, strict: Collection[str] = ()
) -> Counter[str]:
    """Check a history that has come to rest, and return how often notable events occurred.

    Args:
        strict: the names of the strict accounts.

    Raises:
        PropertyViolation: a check failed.
    """
    totals = _check_atomicity(calls, journals)
    left = unfinished(journals, strict, totals)
    require(not left, "liveness", f"still pending: {left}")
    views = [view for call in calls for view in _views_of(call)]
    _check_order(calls, views, journals)
    balances = [_replay(name, journal, views) for name, journal in journals.items()]
    total = OPENING_BALANCE * len(journals)
    require(sum(balances) == total, "constant total", f"the final balances are {balances}")
    totals["audits with the right total"] = sum(check_audit(call, len(journals)) for call in calls)
    return totals


def check_audit(call: Call, accounts: int) -> bool:
    """Check the total if a call has audited all accounts and done nothing else. Return whether."""
    if call.outcome != "done" or any(step.method != "audit" for step in call.steps):
        return False
    if not len(call.steps) == len({step.account for step in call.steps}) == accounts:
        return False
    balance, in_transit = map(sum, zip(*(value for _, value in call.result), strict=True))
    is_right = in_transit >= 0 and balance + in_transit == OPENING_BALANCE * accounts
    require(is_right, "constant total", call)
    return True


# --- all or nothing -------------------------------------------------------------------------------


def _check_atomicity(calls: Sequence[Call], journals: Journals) -> Counter[str]:
    written = defaultdict[int, list[Step]](list)
    for name, journal in sorted(journals.items()):
        for entry in journal:
            if entry.method not in _DEFERRED:
                written[entry.number].append(Step(name, entry.method, entry.args))
    totals = Counter[str]()
    for call in calls:
        writes = [step for step in call.steps if step.method not in QUERIES]
        writes.sort(key=lambda step: step.account)
        found = written[call.number]
        allowed = {"done": [writes], "unknown": [writes, []]}.get(call.outcome, [[]])
        if found not in allowed:
            raise PropertyViolation("atomicity", f"{call}\nbut the journals have {found}")
        totals["unknown outcomes that took effect"] += call.outcome == "unknown" and bool(found)
    return totals


# --- messages and timers --------------------------------------------------------------------------


def unfinished(
    journals: Journals, strict: Collection[str] = (), totals: Counter[str] | None = None
) -> list[str]:
    """Return the messages, error handlers and timers that have yet to run. Add those that have run
    to `totals`.

    Raises:
        PropertyViolation: one ran twice, out of order, early, or without a cause; or a strict
            account has kept a change of a command that raised.
    """
    for name in strict:
        for entry in journals[name]:
            has_raised = entry.method in ("receive", "work") and not entry.args[-1]
            text = f"{name} has kept {entry}"
            require(not has_raised and entry.method != "fail", "strictness", text)
    totals = Counter() if totals is None else totals
    return [
        *itertools.chain.from_iterable(
            check(name, journals, totals)
            for check in (partial(_undelivered, strict), _unrefunded, _unfired)
            for name in journals
        )
    ]


def _args(journal: Sequence[Entry], method: str) -> list[tuple[Any, ...]]:
    return [entry.args for entry in journal if entry.method == method]


def _undelivered(
    strict: Collection[str], name: str, journals: Journals, totals: Counter[str]
) -> Iterator[str]:
    for source, journal in journals.items():
        sent = [(*args[:3], args[4]) for args in _args(journal, "wire") if args[3] == name]
        sent = [args for args in sent if args[-1] or name not in strict]
        received = [args for args in _args(journals[name], "receive") if args[2] == source]
        for one, other in zip(itertools.chain(sent, [None]), received, strict=False):
            text = f"{name} received {other}, but the next message from {source} was {one}"
            require(one == other, "messages", text)
        totals["messages applied"] += len(received)
        yield from (f"message {args[0]} from {source} to {name}" for args in sent[len(received) :])


def _unrefunded(name: str, journals: Journals, totals: Counter[str]) -> Iterator[str]:
    failing = {
        (tag, amount, "GroupNotFoundError" if target == NOWHERE else "RefusedError"): None
        for tag, amount, _, target, is_welcome in _args(journals[name], "wire")
        if target == NOWHERE or not is_welcome
    }
    for args in _args(journals[name], "refund"):
        require(args in failing, "error handlers", f"{name} ran refund{args} twice, or wrongly")
        del failing[args]
        totals["error handlers run"] += 1
    yield from (f"the error handler of message {args[0]} in {name}" for args in failing)


def _unfired(name: str, journals: Journals, totals: Counter[str]) -> Iterator[str]:
    due, named = dict[str, float](), dict[str | None, str]()
    for entry in journals[name]:
        if entry.method in ("remind", "forget"):
            timer = entry.args[1]
            if timer is not None and due.pop(named.get(timer, ""), None) is not None:
                totals["timers replaced" if entry.method == "remind" else "timers cancelled"] += 1
            if entry.method == "remind":
                due[entry.tag], named[timer] = entry.time + entry.args[2], entry.tag
        elif entry.method == "ring":
            require(entry.tag in due, "timers", f"{name} ran {entry}, which was not pending")
            time = due.pop(entry.tag)
            require(entry.time >= time, "timers", f"{name} ran {entry}, which was due at {time}")
            totals["timers fired"] += 1
    yield from (f"timer {tag} of {name}, due at {time}" for tag, time in due.items())


# --- results --------------------------------------------------------------------------------------


class _View(NamedTuple):
    """What a call saw of one account."""

    call: Call
    account: str
    version: int
    """The length of the journal before the call's first step there."""
    steps: list[tuple[Step, Any]]
    """Each with its position and value, or with None if the caller did not get them."""


def _views_of(call: Call) -> Iterator[_View]:
    if call.outcome == "done":
        results = [*zip(call.steps, call.result, strict=True)]
        for account in dict.fromkeys(step.account for step in call.steps):
            steps = [(step, result) for step, result in results if step.account == account]
            yield _View(call, account, steps[0][1][0], steps)
    elif call.outcome == "refused":
        tag, position = call.result
        tags = [step.args[0] for step in call.steps]
        require(tag in tags, "results", f"{call}\nThe error is that of another call")
        *before, failed = call.steps[: tags.index(tag) + 1]
        before = [step for step in before if step.account == failed.account]
        version = position - sum(step.method not in QUERIES for step in before)
        steps = [*((step, None) for step in before), (failed, (position, _REFUSED))]
        yield _View(call, failed.account, version, steps)


@attrs.define
class _Model:
    """One account, for calls that run one at a time."""

    version: int = 0
    balance: int = OPENING_BALANCE
    in_transit: int = 0
    lists: MutableMapping[str, tuple[str, ...]] = attrs.Factory(dict)

    def run(self, method: str, args: tuple[Any, ...]) -> tuple[int, Any]:
        position, value = self.version, self._change(method, *args)
        self.version += method not in QUERIES
        return position, value

    def _change(self, method: str, tag: str, *args: Any) -> Any:
        match method, *args:
            case ("fail", _):
                return _REFUSED
            case ("withdraw" | "wire", amount, *_) if amount > self.balance:
                return _REFUSED
            case ("withdraw", amount):
                return self._add(-amount, 0)
            case ("deposit", amount):
                return self._add(amount, 0)
            case ("wire", amount, *_):
                return self._add(-amount, amount)
            case ("receive", amount, _, True) | ("refund", amount, _):
                return self._add(amount, -amount)
            case ("audit",):
                return self.balance, self.in_transit
            case ("append", key):
                self.lists[key] = (*self.lists.get(key, ()), tag)
                return self.lists[key]
            case ("read" | "read_nearby", key):
                return self.lists.get(key, ())
        return None

    def _add(self, balance: int, in_transit: int) -> int:
        self.balance += balance
        self.in_transit += in_transit
        return self.balance


def _replay(name: str, journal: Sequence[Entry], views: Sequence[_View]) -> int:
    """Compare the views of one account with the model, and return its final balance."""
    by_version = defaultdict[int, list[_View]](list)
    for view in views:
        if view.account == name:
            by_version[view.version].append(view)
    for one, other in itertools.pairwise(journal):
        if one.index >= other.index or one.time > other.time:
            raise PropertyViolation("context", f"in {name}, {one} is followed by {other}")
    model = _Model()
    for entry in (*journal, None):
        for view in by_version[model.version]:
            trial = attrs.evolve(model, lists=ChainMap({}, model.lists))
            for step, seen in view.steps:
                expected = trial.run(step.method, step.args)
                if expected[1] == _REFUSED if seen is None else expected != seen:
                    raise PropertyViolation("results", f"{view.call}\n{step} gives {expected}")
        if entry is not None and model.run(entry.method, entry.args)[1] == _REFUSED:
            raise PropertyViolation("results", f"{name} has {entry}, which raises")
    return model.balance


# --- one order of all calls -----------------------------------------------------------------------


def _dependencies(
    views: Sequence[_View], journals: Journals
) -> Iterator[tuple[Hashable, Hashable]]:
    """Yield pairs of a call, message or timer, and one that must come after it."""
    for journal in journals.values():
        yield from itertools.pairwise(entry.writer for entry in journal)
        for entry in journal:
            if entry.method in _DEFERRED:
                yield entry.number, entry.writer
            if entry.method == "refund":
                yield f"receive of {entry.tag}", entry.writer
    for call, account, version, _ in views:
        journal = journals[account]
        if not 0 <= version <= len(journal):
            raise PropertyViolation("results", f"{call}\n{account} ends at version {len(journal)}")
        if version > 0:
            if journal[version - 1].writer == call.number:
                raise PropertyViolation("results", f"{call}\nIt began after its own write")
            yield journal[version - 1].writer, call.number
        if version < len(journal):
            yield call.number, journal[version].writer


def _real_time(calls: Sequence[Call]) -> Iterator[tuple[Hashable, Hashable]]:
    """Link the calls through a chain of events, which takes linearly many edges."""
    events = sorted({each for call in calls for each in (call.began, call.ended)})
    yield from itertools.pairwise(("event", each) for each in events)
    for call in calls:
        yield ("event", call.began), call.number
        yield call.number, ("event", call.ended)


def _check_order(calls: Sequence[Call], views: Sequence[_View], journals: Journals) -> None:
    graph = TopologicalSorter[Hashable]()
    for before, after in itertools.chain(_dependencies(views, journals), _real_time(calls)):
        if before != after:
            graph.add(after, before)
    try:
        graph.prepare()
    except CycleError as error:
        cycle = [calls[n] if type(n) is int else n for n in error.args[1] if type(n) is not tuple]
        text = "\n".join(map(str, ["each of these must come before the next:", *cycle]))
        raise PropertyViolation("strict serializability", text) from None

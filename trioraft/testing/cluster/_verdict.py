"""Checks the recorded history of a test cluster.

The log gives the order of the commands, so no search for a linearization is needed. The checks are:

1. Each acknowledged command was applied between its call and its return, with the result that the
   caller got. So it was not lost, and the history is linearizable (Herlihy and Wing 1990).
2. Each applied command corresponds to a distinct call that was not rejected. So nothing was applied
   twice.
3. Replaying the commands on a fresh object gives the same results, and the same final state as on
   every replica.
4. Each query reflects a state that existed while it was in flight, and that is no older than any
   state observed before it began. A ``stale`` query may reflect any earlier state.

Commands are identified by name, arguments and result. Commands that are equal in all three are
interchangeable.
"""

from __future__ import annotations

import heapq
import sys
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeVar

from ..._errors import explain
from ..._machine import Digest
from ..._types import Index, NodeId
from ...replicated import Call, Replicated, calls_of, logged_bodies, open_answer
from ...wire import encode_value
from .._histories import Placeable, find_misplaced
from ._history import ALWAYS, NEVER, Applied, History, Moment, RecordedCall, advise, comparable

T = TypeVar("T", bound=Replicated)

_SHOWN: Final = 12
"""The maximum number of concurrent calls listed in an error."""


def check_history(history: History, make: Callable[[], T], replicas: Mapping[NodeId, T]) -> None:
    """Run all checks. All replicas must have applied the same entries.

    Raises:
        PropertyViolation: a check failed. The message lists the calls involved.
    """
    history.check()
    for replica in replicas.values():
        if (parking := calls_of(replica).parking) is not None:
            for warning in parking.overdue.values():
                history.violate("waiting queries are notified", warning)
    entries = [history.applied[index] for index in sorted(history.applied)]
    indexes = _match(history, [entry for entry in entries if entry.call.name])  # skip upgrades
    replay = _Replay(history, make(), indexes)
    for entry in entries:
        replay.apply(entry)
    replay.finish()
    own = _digest(replay.machine)
    for node_id, replica in replicas.items():
        if (digest := _digest(replica)) != own:
            names = sorted(name for name in {*own, *digest} if own.get(name) != digest.get(name))
            history.violate(
                "replicas equal",
                f"{', '.join(map(repr, names))} of the object on node {node_id} differs from a"
                " replay on a fresh object. Run trioraft.testing.check to find the command",
            )


def _digest(machine: Replicated) -> Mapping[str, bytes]:
    digest: Any = machine.digest()
    found: Digest = digest() if callable(digest) else digest
    return found if isinstance(found, Mapping) else {"the state": found or b""}


# --- commands -------------------------------------------------------------------------------------


def _match(history: History, entries: Sequence[Applied]) -> dict[int, Index]:
    """Match acknowledged calls with applied commands, in both directions. Return the log index of
    each acknowledged call, keyed by the call's `id`.
    """
    places: dict[int, Index] = {}
    rest: dict[bytes, list[Applied]] = defaultdict(list)
    acknowledged: dict[tuple[bytes, bytes], list[RecordedCall]] = defaultdict(list)
    applied: dict[tuple[bytes, bytes], list[Applied]] = defaultdict(list)
    for asked in history.asked:
        if asked.version and asked.ended < NEVER:
            acknowledged[_key(asked), asked.answer].append(asked)
    for entry in entries:
        applied[_key_of(entry.call), entry.answer].append(entry)
    for key in {**acknowledged, **applied}:
        rest[key[0]] += _assign(history, acknowledged[key], applied[key], places)
    _explain_rest(history, rest)
    return places


def _assign(
    history: History, calls: list[RecordedCall], entries: list[Applied], places: dict[int, Index]
) -> list[Applied]:
    """Assign each of several equal calls an entry that was applied while it was in flight. Return
    the unassigned entries.
    """
    left: list[Applied] = []
    waiting: list[tuple[Moment, int, RecordedCall]] = []
    calls = sorted(calls, key=lambda call: call.began, reverse=True)
    for entry in sorted(entries, key=lambda entry: entry.moment):
        while calls and calls[-1].began <= entry.moment:
            call = calls.pop()
            heapq.heappush(waiting, (call.ended, id(call), call))
        if waiting and waiting[0][0] >= entry.moment:
            places[heapq.heappop(waiting)[1]] = entry.context.index
        else:
            left.append(entry)
    missing = [*(call for _, _, call in waiting), *calls]
    if missing:
        history.violate(
            "acknowledged commands are applied",
            "this call was acknowledged, but no replica applied it with this result while it was"
            f" in flight:\n{_show(history, missing[0])}",
            missing[0],
        )
    return left


def _explain_rest(history: History, rest: Mapping[bytes, list[Applied]]) -> None:
    """Check that each remaining entry is explained by a call with an unknown outcome."""
    opened: dict[bytes, list[Moment]] = defaultdict(list)
    for asked in history.asked:
        if asked.version and asked.ended == NEVER and not asked.was_refused:
            opened[_key(asked)].append(asked.began)
    for key, entries in rest.items():
        calls = sorted(opened[key], reverse=True)
        for entry in sorted(entries, key=lambda entry: entry.moment):
            if not calls or calls[-1] > entry.moment:
                history.violate(
                    "commands are applied once",
                    f"applied more often than it was called, or despite being rejected:\n{entry}",
                )
            calls.pop()


def _key(asked: RecordedCall) -> bytes:
    return _key_of(Call(asked.name, asked.version, asked.arguments))


def _key_of(call: Call) -> bytes:
    return encode_value(list(call))


def _show(history: History, call: RecordedCall) -> str:
    """Format a call together with the calls that overlapped it."""
    near = [
        str(other)
        for other in history.asked
        if other is not call and other.began <= call.ended and other.ended >= call.began
    ]
    more = f"\n... and {len(near) - _SHOWN} more" if len(near) > _SHOWN else ""
    return "\n".join([str(call), "Concurrent calls:", *near[:_SHOWN]]) + more


# --- queries --------------------------------------------------------------------------------------


class _Replay:
    """Replays the commands on a fresh object, and repeats the clients' queries on it."""

    def __init__(self, history: History, machine: Replicated, places: dict[int, Index]) -> None:
        self.machine: Final = machine
        self._bodies = logged_bodies(type(machine))
        self._history = history
        self._possible: dict[int, list[Index]] = defaultdict(list)
        """The indexes at which each query returns its observed result, keyed by the query's `id`.
        """
        self._answers: dict[bytes, bytes | None] = {}
        self._queries = sorted(
            (one for one in history.asked if not one.version and one.ended < NEVER),
            key=lambda query: query.began,
        )
        self._places = places
        self._windows = {id(query): self._window(query) for query in self._queries}
        self._opening = sorted(self._queries, key=lambda one: self._windows[id(one)][0])[::-1]
        self._open: list[RecordedCall] = []
        self._evaluate_queries(0)

    def _window(self, query: RecordedCall) -> tuple[Index, Index]:
        """Return the lowest and highest index that a query may reflect, given the commands."""
        first = 0
        if query.level != "stale":
            first = max(
                (
                    self._places[id(one)]
                    for one in self._history.asked
                    if one.version and one.ended < query.began
                ),
                default=0,
            )
        rises = self._history.last_index
        return first, rises[bisect_right(rises, (query.ended.number, sys.maxsize)) - 1][1]

    def apply(self, entry: Applied) -> None:
        """Apply the next command."""
        machine, call = self.machine, entry.call
        body = self._bodies[call.name, call.version]
        answer = calls_of(machine).run(body, call.arguments, entry.context)
        if comparable(answer) != entry.answer:
            self._history.violate(
                "replicas equal",
                f"{entry}. A fresh object returns a different result: {advise(call.name)}",
            )
        self._evaluate_queries(entry.context.index)

    def _evaluate_queries(self, index: Index) -> None:
        """Evaluate every query that may reflect the state at `index`."""
        while self._opening and self._windows[id(self._opening[-1])][0] <= index:
            self._open.append(self._opening.pop())
        self._answers.clear()
        self._open = [one for one in self._open if self._windows[id(one)][1] >= index]
        for query in self._open:
            if self._ask(query) == query.answer:
                self._possible[id(query)].append(index)

    def _ask(self, query: RecordedCall) -> bytes | None:
        question = encode_value([query.name, query.arguments])
        if question not in self._answers:
            try:
                answer = comparable(self.machine.query([query.name, query.arguments]))
            except Exception:  # noqa: BLE001  # an undeclared error, which matches no result
                answer = None
            self._answers[question] = answer
        return self._answers[question]

    def _show_result(self, query: RecordedCall) -> str:
        try:
            return repr(open_answer(query.answer, self.machine.declared_errors, query.name, 0))
        except Exception as error:  # noqa: BLE001  # an error is a result too
            return explain(error)

    def finish(self) -> None:
        """Check that the query results fit one linearization. Stale queries may reflect any earlier
        state.
        """
        wrong = find_misplaced(
            Placeable(query, ALWAYS, NEVER, self._possible[id(query)])
            if query.level == "stale"
            else Placeable(query, query.began, query.ended, self._possible[id(query)])
            for query in self._queries
        )
        if wrong is not None:
            query, least = wrong
            first, last = self._windows[id(query)]
            self._history.violate(
                "answers of queries",
                f"{query} -> {self._show_result(query)}: no state between entry"
                f" {max(first, least)} and entry {last} gives this result:\n"
                f"{_show(self._history, query)}",
                query,
            )

"""Whether the answers that clients got are right.

The replicas applied the commands in one order, and that order is known. So it need not be searched
for, and the check takes time in proportion to the calls. These must hold:

1. Each command that was acknowledged is among the applied ones, with the answer that its caller
   got, and was applied between call and answer. So it is not lost, and the order fits the times of
   the calls: the history is *linearizable* (Herlihy and Wing 1990).
2. Each applied command was asked for, and as often as it was applied. So nothing was applied twice,
   and nothing that was refused.
3. A fresh object that runs the same commands gives the same answers, and ends in the same state as
   each replica.
4. Each query shows a state that was there while the query was under way, and no older one than what
   its caller, or any other one before, had been told. At the level ``stale`` any earlier state will
   do.

Commands are told apart by their name, arguments and answer. Where several are equal in all of that,
it does not matter which is which.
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
from ._history import ALWAYS, NEVER, Applied, Asked, History, Moment, advise

T = TypeVar("T", bound=Replicated)

_SHOWN: Final = 12
"""Calls that an error shows."""


def judge(history: History, make: Callable[[], T], replicas: Mapping[NodeId, T]) -> None:
    """Check everything. To be called when all replicas have applied the same.

    Raises:
        PropertyViolation: something is wrong; the text has the calls that show it.
    """
    history.check()
    entries = [history.applied[index] for index in sorted(history.applied)]
    indexes = _match(history, [entry for entry in entries if entry.call.name])  # no upgrades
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
                f"{', '.join(map(repr, names))} of the object on node {node_id} is not what the"
                " commands make of a fresh object: trioraft.testing.check finds the command",
            )


def _digest(machine: Replicated) -> Mapping[str, bytes]:
    digest: Any = machine.digest()
    found: Digest = digest() if callable(digest) else digest
    return found if isinstance(found, Mapping) else {"the state": found or b""}


# --- commands -------------------------------------------------------------------------------------


def _match(history: History, entries: Sequence[Applied]) -> dict[int, Index]:
    """Find an applied command for each acknowledged one, and a call for each applied one. Return
    the indexes, by the `id` of the call.
    """
    places: dict[int, Index] = {}
    rest: dict[bytes, list[Applied]] = defaultdict(list)
    acknowledged: dict[tuple[bytes, bytes], list[Asked]] = defaultdict(list)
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
    history: History, calls: list[Asked], entries: list[Applied], places: dict[int, Index]
) -> list[Applied]:
    """Give each of some equal calls an entry that was applied while the call was under way. Return
    the entries that are left.
    """
    left: list[Applied] = []
    waiting: list[tuple[Moment, int, Asked]] = []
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
            "this call was answered, and no replica applied it, with this answer, between call and"
            f" answer:\n{_show(history, missing[0])}",
            missing[0],
        )
    return left


def _explain_rest(history: History, rest: Mapping[bytes, list[Applied]]) -> None:
    """Check that calls without an answer explain the entries that no answered one asked for."""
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
                    f"applied more often than asked for, or though it was refused:\n{entry}",
                )
            calls.pop()


def _key(asked: Asked) -> bytes:
    return _key_of(Call(asked.name, asked.version, asked.arguments))


def _key_of(call: Call) -> bytes:
    return encode_value(list(call))


def _show(history: History, call: Asked) -> str:
    """Return a call, and those that were under way at the same time."""
    near = [
        str(other)
        for other in history.asked
        if other is not call and other.began <= call.ended and other.ended >= call.began
    ]
    more = f"\n... and {len(near) - _SHOWN} more" if len(near) > _SHOWN else ""
    return "\n".join([str(call), "Meanwhile:", *near[:_SHOWN]]) + more


# --- queries --------------------------------------------------------------------------------------


class _Replay:
    """Runs the commands on a fresh object, and asks it what clients have asked."""

    def __init__(self, history: History, machine: Replicated, places: dict[int, Index]) -> None:
        self.machine: Final = machine
        self._bodies = logged_bodies(type(machine))
        self._history = history
        self._possible: dict[int, list[Index]] = defaultdict(list)
        """The indexes at which a query would have had its answer, by the `id` of the query."""
        self._answers: dict[bytes, Any] = {}
        self._queries = sorted(
            (one for one in history.asked if not one.version and one.ended < NEVER),
            key=lambda query: query.began,
        )
        self._places = places
        self._windows = {id(query): self._window(query) for query in self._queries}
        self._opening = sorted(self._queries, key=lambda one: self._windows[id(one)][0])[::-1]
        self._open: list[Asked] = []
        self._look(0)

    def _window(self, query: Asked) -> tuple[Index, Index]:
        """Return the first and the last index that the answer may show, as far as the commands
        tell.
        """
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
        """Run the next command."""
        machine, call = self.machine, entry.call
        body = self._bodies[call.name, call.version]
        answer = calls_of(machine).run(body, call.arguments, entry.context)
        if answer != entry.answer:
            self._history.violate(
                "replicas equal",
                f"{entry}. A fresh object gives another answer: {advise(call.name)}",
            )
        self._look(entry.context.index)

    def _look(self, index: Index) -> None:
        """Ask the object, as it is at `index`, all queries that may show this state."""
        while self._opening and self._windows[id(self._opening[-1])][0] <= index:
            self._open.append(self._opening.pop())
        self._answers.clear()
        self._open = [one for one in self._open if self._windows[id(one)][1] >= index]
        for query in self._open:
            if self._ask(query) == query.answer:
                self._possible[id(query)].append(index)

    def _ask(self, query: Asked) -> Any:
        question = encode_value([query.name, query.arguments])
        if question not in self._answers:
            machine = self.machine
            try:
                answer = machine.query([query.name, query.arguments])
                value = open_answer(answer, machine.declared_errors, query.name, 0)
                self._answers[question] = "returned", repr(value)
            except Exception as error:  # noqa: BLE001  # an error is an answer, too
                self._answers[question] = "raised", explain(error)
        return self._answers[question]

    def finish(self) -> None:
        """Check that the answers of the queries fit one order of all calls. A stale answer may come
        from any earlier time.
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
                f"{query} -> {query.answer[1]}: no state between entry {max(first, least)} and"
                f" entry {last} gives this answer:\n{_show(self._history, query)}",
                query,
            )

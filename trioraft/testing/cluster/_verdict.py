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

Timers, messages and transactions change an object without a call of its own. The replay includes
their entries, and `_exchanges` checks them across groups.
"""

from __future__ import annotations

import heapq
import math
import sys
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import accumulate, groupby
from typing import Any, Final

from ..._errors import explain
from ..._machine import Digest
from ..._types import GroupId, Index, NodeId
from ...replicated import Call, Replicated, calls_of, open_answer
from ...wire import decode_value, encode_value
from .._histories import Placeable, find_misplaced
from .._secrets import without_secrets
from ._exchanges import check_messages, check_transactions
from ._groups import Groups
from ._history import ALWAYS, NEVER, Applied, History, Moment, RecordedCall, comparable
from ._trace import Trace, replay_entry, trace_group

_SHOWN: Final = 12
"""The maximum number of concurrent calls listed in an error."""


def check_groups(groups: Groups, histories: Mapping[GroupId, History]) -> Counter[str]:
    """Run all checks on all groups. Return how many batches, timers and so on there were.

    Raises:
        PropertyViolation: a check failed. The message lists the calls involved.
    """
    for history in histories.values():
        history.check()
    replicas: dict[GroupId, dict[NodeId, tuple[Any, Index]]] = defaultdict(dict)
    for group_id in groups.hosts:
        for node_id, group in groups.replicas(group_id).items():
            replicas[group_id][node_id] = group.machine, group.status().applied_index
    traces = {}
    if any(history.exchanged for history in histories.values()):
        traces = {id: trace_group(history, groups.makers[id]) for id, history in histories.items()}
        is_complete = groups.hosts.keys() == histories.keys() and not groups.pending()
        check_messages(histories, traces, groups.names, is_complete=is_complete)
    commits = check_transactions(histories, traces, {*groups.hosts})
    for id, history in histories.items():
        trace = traces.get(id, Trace())
        _check_history(history, groups.makers[id], replicas[id], trace, commits[id])
    counts = Counter[str]()
    for history in histories.values():
        sizes = Counter(entry.index for entry in history.applied.values())
        counts += Counter({"batches of calls": sum(size > 1 for size in sizes.values())})
    for group_id, trace in traces.items():
        counts["timers fired"] += trace.timers
        counts["messages applied"] += len(trace.received)
        counts["messages that failed"] += trace.failed
        counts["transactions"] += len(histories[group_id].transactions)
    return counts


def _check_history(
    history: History,
    make: Callable[[], Replicated],
    replicas: Mapping[NodeId, tuple[Replicated, Index]],
    trace: Trace,
    commits: Sequence[tuple[Moment, Index]],
) -> None:
    """Run all checks of one group.

    Args:
        replicas: each with its applied index.
        commits: for each committed transaction, when its coordinator decided, and the entry that
            ran its steps in this group.

    Raises:
        PropertyViolation: a check failed. The message lists the calls involved.
    """
    for replica, _ in replicas.values():
        if (parking := calls_of(replica).replica.parking) is not None:
            for warning in parking.overdue.values():
                history.violate("waiting queries are notified", warning)
    commands = [*history.applied.values(), *trace.waited]
    places = _match(history, [entry for entry in commands if entry.call.name])  # skip upgrades
    done = [(one.ended, places[id(one)]) for one in history.asked if id(one) in places]
    replay, ahead = _Replay(history, make(), [*done, *commits]), dict(replicas)

    def compare_before(end: float) -> None:
        for node_id in [node_id for node_id, (_, index) in ahead.items() if index < end]:
            _compare(history, replay.machine, node_id, ahead.pop(node_id)[0])

    for index, entries in groupby(history.entries(), lambda entry: entry.index):
        compare_before(index)
        replay.apply(index, entries)
    replay.finish()
    compare_before(math.inf)


def _compare(history: History, replayed: Replicated, node_id: NodeId, replica: Replicated) -> None:
    own, digest = _digest(replayed), _digest(replica)
    if digest != own:
        names = sorted(name for name in {*own, *digest} if own.get(name) != digest.get(name))
        parts = [repr(name) for name in names if not name.startswith("trioraft.")]
        history.violate(
            "replicas equal",
            f"{', '.join(parts) or 'a timer or message'} of the object on node {node_id} differs"
            " from a replay on a fresh object. Run trioraft.testing.check to find the command",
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
            places[heapq.heappop(waiting)[1]] = entry.index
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

    def __init__(
        self, history: History, machine: Replicated, done: list[tuple[Moment, Index]]
    ) -> None:
        """
        Args:
            done: entries, each with the moment from which all new queries must reflect it.
        """
        self.machine: Final = machine
        self._history = history
        self._possible: dict[int, list[Index]] = defaultdict(list)
        """The indexes at which each query returns its observed result, keyed by the query's `id`.
        """
        self._answers: dict[bytes, bytes | None] = {}
        self._queries = sorted(
            (one for one in history.asked if not one.version and one.ended < NEVER),
            key=lambda query: query.began,
        )
        self._done = sorted(done)
        self._floors = [0, *accumulate((index for _, index in self._done), max)]
        self._windows = {id(query): self._window(query) for query in self._queries}
        self._opening = sorted(self._queries, key=lambda one: self._windows[id(one)][0])[::-1]
        self._open: list[RecordedCall] = []
        self._evaluate_queries(0)

    def _window(self, query: RecordedCall) -> tuple[Index, Index]:
        """Return the lowest and highest index that a query may reflect, given the commands."""
        first = 0
        if query.level != "stale":
            first = self._floors[bisect_left(self._done, (query.began, 0))]
        rises = self._history.last_index
        return first, rises[bisect_right(rises, (query.ended.number, sys.maxsize)) - 1][1]

    def apply(self, index: Index, entries: Iterable[Applied]) -> None:
        """Apply the next log entry. No query may see a part of a batch."""
        for entry in entries:
            replay_entry(self._history, self.machine, entry)
        self._evaluate_queries(index)

    def _evaluate_queries(self, index: Index) -> None:
        """Evaluate every query that may reflect the state at `index`."""
        while self._opening and self._windows[id(self._opening[-1])][0] <= index:
            self._open.append(self._opening.pop())
        self._answers.clear()
        self._open = [one for one in self._open if self._windows[id(one)][1] >= index]
        for query in self._open:
            if any(self._ask(query, time) == query.answer for time in self._estimates(query)):
                self._possible[id(query)].append(index)

    def _estimates(self, query: RecordedCall) -> set[float | None]:
        """Return the estimates of the log's time that a query may have used. None: it used none."""
        used = self._history.estimates.get(query.answer, [])
        first, last = (bisect_left(used, (at, 0.0)) for at in (query.began, query.ended))
        return {None, *(time for _, time in used[first:last])}

    def _ask(self, query: RecordedCall, time: float | None) -> bytes | None:
        question = encode_value([query.name, query.arguments, time])
        if question not in self._answers:
            if self._history.estimates:
                calls_of(self.machine).replica.local = None if time is None else (None, time)
            try:
                answer = comparable(self._run_query(query))
            except Exception:  # noqa: BLE001  # an undeclared error, which matches no result
                answer = None
            self._answers[question] = answer
        return self._answers[question]

    def _run_query(self, query: RecordedCall) -> Any:
        exchange = calls_of(self.machine).state.exchange
        if exchange is not None and query.name in self.machine._trioraft_methods:
            # Ignore a lock: a query may precede a transaction that is not decided yet.
            return self.machine._trioraft_query(query.name, query.arguments)
        return self.machine.query([query.name, query.arguments])

    def _show_result(self, query: RecordedCall) -> str:
        try:
            answer = encode_value(without_secrets(decode_value(query.answer), query.secrets))
            return repr(open_answer(answer, self.machine.declared_errors, query.name, 0))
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

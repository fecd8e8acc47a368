"""Parks queries that raised `NotYet` on a replica, and runs them again when it concerns them.

A command reports what it changed as *topics*. They are looked up in dictionaries, so a command
costs the same however many queries are parked on other topics. None of this is replicated state.

**No wake-up is lost.** Notifications are delivered on the event loop, together with the applied
index of their entry. A query is therefore parked only if it saw the state at that index or a later
one, or was already subscribed while it ran. Otherwise it runs again first.

A query keeps its place in a line while it runs, but notifications pass it by meanwhile.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, NamedTuple

import trio

from .._types import Index

ROUND_SECONDS: Final = 10.0
"""The longest that a query stays parked. Its caller then asks again, possibly on another node."""

RELAY_SECONDS: Final = 0.2
"""After the first in a line has left, the next one runs this much later. The one that left may have
died before it could use what it was woken for.
"""

_TIMEOUT_MIN: Final = 0.01
"""Shorter timeouts are rounded up to this many seconds, so that no query runs in a busy loop."""


class Condition(NamedTuple):
    """What a query waits for. `NotYet` describes the fields."""

    topics: tuple[str, ...]
    prefix: str | None
    line: str | None
    timeout: float | None


class Attempt(NamedTuple):
    """The outcome of one run of a query."""

    answer: bytes
    applied_index: Index
    condition: Condition | None
    """None if the query has a result."""
    is_overdue: bool = False
    """Whether only the end of the round brought up the result, so a notification was missing."""


class _Parked:
    __slots__ = ("condition", "due", "end", "line", "quiet", "scope", "unnotified_at")

    def __init__(self, end: float) -> None:
        self.condition: Condition | None = None
        """What it is subscribed to. None once it has been woken."""
        self.line: str | None = None
        self.end: Final = end
        self.due = math.inf
        """When it must run because the one before it has left the line."""
        self.quiet: int | None = None
        self.unnotified_at: Index = -1
        """The applied index at the end of its round, if only a notification could have woken it."""
        self.scope = trio.CancelScope()


class Parking:
    """The parked queries of one replica."""

    __slots__ = (
        *("_applied_mark", "_by_prefix", "_by_topic", "_lines", "_parked", "_pending"),
        *("_prefix_lengths", "overdue"),
    )

    def __init__(self) -> None:
        # Appended to by the thread that applies commands.
        self._pending: deque[tuple[Index, str | None, int]] = deque()
        self._applied_mark = 0
        self._parked: dict[_Parked, None] = {}
        self._by_topic: dict[str, dict[_Parked, None]] = {}
        self._by_prefix: dict[str, dict[_Parked, None]] = {}
        self._prefix_lengths = Counter[int]()
        self._lines: dict[str, OrderedDict[_Parked, None]] = {}
        self.overdue: dict[str, str] = {}
        """A warning for each query method that has missed a notification."""

    def __len__(self) -> int:
        return len(self._parked)

    def notify(self, index: Index, topic: str | None, mark: int = 0) -> None:
        """Record a notification by the entry at `index`, which is being applied. Thread-safe.

        Args:
            topic: None concerns all queries.
            mark: a number that rises with each notification, or 0; see `wait`.
        """
        self._pending.append((index, topic, mark))

    def reach(self, index: Index) -> None:
        """Deliver the notifications of the entries up to `index`."""
        pending = self._pending
        while pending and pending[0][0] <= index:
            _, topic, mark = pending.popleft()
            if topic is None:
                self.wake_all()
            elif self._parked:
                for parked in [*self._concerned(topic)]:
                    self._wake(parked, self._applied_mark)
            self._applied_mark = mark or self._applied_mark

    def _concerned(self, topic: str) -> Iterator[_Parked]:
        yield from self._by_topic.get(topic, ())
        for length in self._prefix_lengths:
            if length <= len(topic):
                yield from self._by_prefix.get(topic[:length], ())
        for parked in self._lines.get(topic, ()):
            if parked.condition is not None:
                yield parked
                break

    def wake_all(self, *, has_changed: bool = True) -> None:
        """Run all queries again.

        Args:
            has_changed: the state may have changed without notifications.
        """
        for parked in [*self._parked]:
            self._wake(parked, None if has_changed else self._applied_mark)

    def _wake(self, parked: _Parked, quiet: int | None) -> None:
        if parked.condition is not None:
            self._unsubscribe(parked)
            parked.quiet = quiet
            parked.scope.cancel()

    async def wait(
        self,
        run: Callable[[int | None], Awaitable[Attempt]],
        applied_index: Callable[[], Index],
        may_park: Callable[[], bool],
        seconds: float = ROUND_SECONDS,
    ) -> Attempt | None:
        """Run a query until it has a result, or for `seconds`. Return the last attempt, or None if
        `may_park` reports that this replica would not hear of changes.

        Args:
            run: runs the query. After a sleep, it receives the mark up to which no notification
                concerned the query, and otherwise None.

        *Cancellation:* has no side effects.
        """
        parked = _Parked(trio.current_time() + seconds)
        try:
            quiet = None
            while True:
                attempt = await run(quiet)
                condition, quiet = attempt.condition, None
                if condition is None:
                    is_overdue = attempt.applied_index <= parked.unnotified_at
                    return attempt._replace(is_overdue=True) if is_overdue else attempt
                if trio.current_time() >= parked.end:
                    return attempt
                if not may_park():
                    return None
                if parked.condition is None or parked.condition[:3] != condition[:3]:
                    self._unsubscribe(parked)
                    self._subscribe(parked, condition)
                    if attempt.applied_index < applied_index():
                        continue
                await self._sleep(parked, condition)
                if parked.condition is not None and condition[2:] == (None, None):
                    parked.unnotified_at = applied_index()
                self._wake(parked, self._applied_mark)  # does nothing if it was notified
                quiet = parked.quiet
        finally:
            self._unsubscribe(parked)
            self._leave_line(parked)

    async def _sleep(self, parked: _Parked, condition: Condition) -> None:
        deadline, timeout = min(parked.end, parked.due), condition.timeout
        if timeout is not None and (parked.line is None or self._first(parked.line) is parked):
            deadline = min(deadline, trio.current_time() + max(timeout, _TIMEOUT_MIN))
        with trio.CancelScope(deadline=deadline) as parked.scope:
            await trio.sleep_forever()
        parked.due = math.inf

    def _first(self, line: str) -> _Parked | None:
        return next(iter(self._lines.get(line, ())), None)

    def _leave_line(self, parked: _Parked) -> None:
        line, parked.line = parked.line, None
        if line is None:
            return
        was_first = self._first(line) is parked
        _leave(self._lines, line, parked)
        if was_first and (first := self._first(line)) is not None:
            first.due = min(first.due, trio.current_time() + RELAY_SECONDS)
            first.scope.deadline = min(first.scope.deadline, first.due)

    def _subscribe(self, parked: _Parked, condition: Condition) -> None:
        parked.condition = condition
        self._parked[parked] = None
        for topic in condition.topics:
            self._by_topic.setdefault(topic, {})[parked] = None
        if condition.prefix is not None:
            self._by_prefix.setdefault(condition.prefix, {})[parked] = None
            self._prefix_lengths[len(condition.prefix)] += 1
        if condition.line != parked.line:
            self._leave_line(parked)
            parked.line = condition.line
            if condition.line is not None:
                self._lines.setdefault(condition.line, OrderedDict())[parked] = None

    def _unsubscribe(self, parked: _Parked) -> None:
        condition, parked.condition = parked.condition, None
        if condition is None:
            return
        del self._parked[parked]
        for topic in condition.topics:
            _leave(self._by_topic, topic, parked)
        if condition.prefix is not None:
            _leave(self._by_prefix, condition.prefix, parked)
            self._prefix_lengths[length := len(condition.prefix)] -= 1
            if not self._prefix_lengths[length]:
                del self._prefix_lengths[length]


def _leave(
    table: dict[str, dict[_Parked, None]] | dict[str, OrderedDict[_Parked, None]],
    key: str,
    parked: _Parked,
) -> None:
    del table[key][parked]
    if not table[key]:
        del table[key]

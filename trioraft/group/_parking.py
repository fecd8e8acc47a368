"""Parks queries that raised `NotYet` on a replica, and runs them again when it concerns them.

A command reports what it changed as *topics*. They are looked up in dictionaries, so a command
costs the same however many queries are parked on other topics. None of this is replicated state.

**No wake-up is lost.** Notifications are delivered on the event loop, together with the applied
index of their entry. A query is therefore parked only if it saw the state at that index or a later
one, or was already subscribed while it ran. Otherwise it runs again first.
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


class _Parked:
    __slots__ = ("condition", "due", "end", "quiet", "scope")

    def __init__(self, end: float) -> None:
        self.condition: Condition | None = None
        """What it is subscribed to."""
        self.end: Final = end
        self.due = math.inf
        """When it must run because the one before it has left the line."""
        self.quiet: int | None = None
        self.scope = trio.CancelScope()


class Parking:
    """The parked queries of one replica."""

    def __init__(self) -> None:
        # Appended to by the thread that applies commands.
        self._pending: deque[tuple[Index, str, int]] = deque()
        self._applied_mark = 0
        self._parked: dict[_Parked, None] = {}
        self._by_topic: dict[str, dict[_Parked, None]] = {}
        self._by_prefix: dict[str, dict[_Parked, None]] = {}
        self._prefix_lengths = Counter[int]()
        self._lines: dict[str, OrderedDict[_Parked, None]] = {}

    def __len__(self) -> int:
        return len(self._parked)

    def notify(self, index: Index, topic: str, mark: int) -> None:
        """Record a notification by the entry at `index`, which is being applied. Thread-safe.

        Args:
            mark: a number that rises with each notification, or 0; see `wait`.
        """
        self._pending.append((index, topic, mark))

    def reach(self, index: Index) -> None:
        """Deliver the notifications of the entries up to `index`."""
        pending = self._pending
        while pending and pending[0][0] <= index:
            _, topic, mark = pending.popleft()
            if self._parked:
                for parked in [*self._concerned(topic)]:
                    self._wake(parked, self._applied_mark)
            self._applied_mark = mark or self._applied_mark

    def _concerned(self, topic: str) -> Iterator[_Parked]:
        yield from self._by_topic.get(topic, ())
        for length in self._prefix_lengths:
            if length <= len(topic):
                yield from self._by_prefix.get(topic[:length], ())
        if line := self._lines.get(topic):
            yield next(iter(line))

    def wake_all(self) -> None:
        """Run all queries again, because anything may have changed."""
        for parked in [*self._parked]:
            self._wake(parked, None)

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
    ) -> Attempt | None:
        """Run a query until it has a result, for at most `ROUND_SECONDS`. Return the last attempt,
        or None if `may_park` reports that this replica would not hear of changes.

        Args:
            run: runs the query. After a sleep, it receives the mark up to which no notification
                concerned the query, and otherwise None.

        *Cancellation:* has no side effects.
        """
        parked, line, is_new = _Parked(trio.current_time() + ROUND_SECONDS), None, True
        try:
            quiet = None
            while True:
                attempt = await run(quiet)
                condition, quiet = attempt.condition, None
                if condition is None or trio.current_time() >= parked.end:
                    return attempt
                if not may_park():
                    return None
                if parked.condition is None or parked.condition[:3] != condition[:3]:
                    self._unsubscribe(parked)
                    self._subscribe(parked, condition, is_first=not is_new)
                    line, is_new = condition.line, False
                    if attempt.applied_index < applied_index():
                        continue
                quiet = await self._sleep(parked, condition)
        finally:
            was_behind = parked.condition is not None and not self._is_first(parked)
            self._unsubscribe(parked)
            if line is not None and not was_behind:
                self._relay(line)

    async def _sleep(self, parked: _Parked, condition: Condition) -> int | None:
        timeout = condition.timeout if self._is_first(parked) else None
        due = math.inf if timeout is None else trio.current_time() + timeout
        with trio.CancelScope(deadline=min(parked.end, parked.due, due)) as parked.scope:
            await trio.sleep_forever()
        self._wake(parked, self._applied_mark)  # does nothing if it was notified
        parked.due = math.inf
        return parked.quiet

    def _is_first(self, parked: _Parked) -> bool:
        """Whether a subscribed query is first in its line, or in none."""
        line = parked.condition and parked.condition.line
        return line is None or next(iter(self._lines[str(line)])) is parked

    def _relay(self, line: str) -> None:
        if waiting := self._lines.get(line):
            first = next(iter(waiting))
            first.due = min(first.due, trio.current_time() + RELAY_SECONDS)
            first.scope.deadline = min(first.scope.deadline, first.due)

    def _subscribe(self, parked: _Parked, condition: Condition, *, is_first: bool) -> None:
        parked.condition = condition
        self._parked[parked] = None
        for topic in condition.topics:
            self._by_topic.setdefault(topic, {})[parked] = None
        if condition.prefix is not None:
            self._by_prefix.setdefault(condition.prefix, {})[parked] = None
            self._prefix_lengths[len(condition.prefix)] += 1
        if condition.line is not None:
            line = self._lines.setdefault(condition.line, OrderedDict())
            line[parked] = None
            line.move_to_end(parked, last=not is_first)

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
        if condition.line is not None:
            _leave(self._lines, condition.line, parked)


def _leave(
    table: dict[str, dict[_Parked, None]] | dict[str, OrderedDict[_Parked, None]],
    key: str,
    parked: _Parked,
) -> None:
    del table[key][parked]
    if not table[key]:
        del table[key]

"""Calls that are due at a log time. A timer stays here until its call runs, so it can be cancelled
or replaced while it waits in line.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from itertools import chain
from typing import Any, NamedTuple

from ..values import SortedDict
from ._commands import OWN, CommandIndex
from ._deferred import name_of, size_of


class Timer(NamedTuple):
    """A timer, stored as a plain tuple."""

    due: float
    name: str | None
    call: bytes
    """The deferred call."""
    failure: tuple[str, str] | None
    """For an error handler, the failure that it handles."""

    def describe(self) -> str:
        """Name the call for a failure report."""
        return f"{'timer' if self.failure is None else 'error handler'} {name_of(self.call)}()"


class Timers:
    """The timers of one group. Attributes without an underscore are replicated state."""

    def __init__(self) -> None:
        self.waiting: SortedDict[str, tuple[Any, ...]] = SortedDict()
        """By id. Ids sort by due time, and then in the order of creation."""
        self.fired: SortedDict[str, tuple[Any, ...]] = SortedDict()
        """Those that are in line."""
        self.ids: SortedDict[str, str] = SortedDict()
        """The ids of the named ones."""
        self.created = 0
        self.size = 0
        """The `size_of` all calls."""
        self._commands = CommandIndex()

    def copy(self) -> Timers:
        twin = copy.copy(self)
        twin.waiting, twin.fired, twin.ids = self.waiting.copy(), self.fired.copy(), self.ids.copy()
        twin._commands = self._commands.copy()
        return twin

    @property
    def commands(self) -> CommandIndex:
        return self._commands

    def reindex(self) -> None:
        """Rebuild `commands` from the state."""
        self._commands = CommandIndex()
        for _, timer in chain(self.waiting.items_from(), self.fired.items_from()):
            self._commands.count(OWN, Timer(*timer).call, 1)

    def __len__(self) -> int:
        return len(self.waiting) + len(self.fired)

    def earliest(self, after: str = "") -> Iterator[tuple[str, Timer]]:
        """Yield the waiting timers with their ids, from the id that follows `after`."""
        for id, timer in self.waiting.items_from(f"{after}\0"):
            yield id, Timer(*timer)

    def add(self, timer: Timer) -> None:
        """Add a timer, in place of any other with its name."""
        self.created += 1
        id = f"{timer.due:017.3f} {self.created:020}"
        if timer.name is not None:
            self.cancel(timer.name)
            self.ids[timer.name] = id
        self.waiting[id] = tuple(timer)
        self.size += size_of(timer.call)
        self._commands.count(OWN, timer.call, 1)

    def cancel(self, name: str) -> None:
        if (id := self.ids.get(name)) is not None:
            self.remove(id)

    def fire(self, id: str, now: float) -> bool:
        """Mark a timer as in line. Return False if it is gone, not due, or in line already."""
        if id not in self.waiting or Timer(*self.waiting[id]).due > now:
            return False
        self.fired[id] = self.waiting.pop(id)
        return True

    def remove(self, id: str) -> Timer | None:
        found = self.waiting.pop(id, None) or self.fired.pop(id, None)
        if found is None:
            return None
        timer = Timer(*found)
        self.size -= size_of(timer.call)
        self._commands.count(OWN, timer.call, -1)
        if timer.name is not None:
            del self.ids[timer.name]
        return timer

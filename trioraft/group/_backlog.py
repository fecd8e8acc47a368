"""The backlog: commands that wait because the leader's machine is slower than its log."""

from __future__ import annotations

from collections import deque
from typing import Final

from .._errors import BusyError
from .._types import NEVER, Millis
from ..core import Event, Propose
from ._context import Shared

ROOM_SECONDS: Final = 0.3
"""How much work may wait in the log for a leader's machine, in seconds that the machine needs for
it.
"""

ROOM_MIN: Final = 16
"""So many commands may wait in the log, however slow the machine is."""

PATIENCE: Final[Millis] = 5000
"""Milliseconds that a command waits for room before it is refused."""

IN_ORDER: Final[Millis] = 1000
"""Milliseconds. When the oldest command has waited for longer, the newest commands go first."""

HELD_MAX: Final = 65536
"""How many commands may wait for room."""

_NOTHING_HELD: Final = deque[tuple[Millis, Propose]]()


class Backlog:
    """Holds back commands from the log of a leader whose machine is slower than the log.

    What is in the log must be applied, whether its caller still waits or not. If callers gave up
    and asked again, their commands would pile up in front of a slow machine. Therefore a leader
    lets no more commands into its log than its machine applies in `ROOM_SECONDS`, but at least
    `ROOM_MIN`. Other commands are held before the log, where they can still be refused. They get
    `BusyError` when there was no room for `PATIENCE`, or when too many commands are held
    (`HELD_MAX`, or `inbox_bytes_max` in bytes).

    Commands are let in in the order in which they came. When the oldest has waited for longer than
    `IN_ORDER`, the newest go first: their callers are the least likely to have given up.

    Only commands that this replica took as leader count. Entries that are replayed after a restart
    do not, nor do entries that another leader took.
    """

    __slots__ = ("_applier", "_bytes", "_bytes_max", "_core", "_held", "_key", "deadline")

    def __init__(self, shared: Shared) -> None:
        self._key, self._core, self._applier = shared.key, shared.core, shared.applier
        self._bytes_max = shared.config.inbox_bytes_max
        # Each command with the time from which on it was held; the oldest first. NB: an empty deque
        # takes 0.7 KiB. So all groups share one until they hold something.
        self._held = _NOTHING_HELD
        self._bytes = 0
        self.deadline: Millis = NEVER
        """When the oldest held command is refused because it waited too long; NEVER if none is
        held.
        """

    @property
    def held(self) -> int:
        """How many commands wait for room in the log."""
        return len(self._held)

    @property
    def delay(self) -> float:
        """Seconds that the machine needs for all commands that wait for it. If the machine has been
        busy with the same thing for longer than that: for how many seconds.
        """
        return max(
            self._applier.stalled, (self._core.unapplied + len(self._held)) * self._applier.pace
        )

    @property
    def _room(self) -> int:
        pace, is_stalled = self._applier.pace, self._applier.stalled > ROOM_SECONDS
        limit = (
            ROOM_MIN
            if is_stalled or pace * ROOM_MIN > ROOM_SECONDS
            else int(ROOM_SECONDS / max(pace, 1e-6))
        )
        return limit - self._core.unapplied

    def admit(self, events: list[Event], now: Millis) -> list[Event]:
        """Return the events that the core gets in this turn: the new ones, without commands that
        there is no room for, and held commands that there is room for now.

        Commands that have waited for too long are refused.
        """
        room = self._room
        if not self._held and len(events) <= room:
            return events
        admitted = [event for event in events if type(event) is not Propose]
        while self._held and room > 0:
            admitted.append(self._release(newest=now > self._held[0][0] + IN_ORDER))
            room -= 1
        for event in events:
            if type(event) is not Propose:
                continue
            if room > 0:
                admitted.append(event)
                room -= 1
            else:
                self._hold(event, now)
        while self.deadline <= now:
            self._refuse(self._release())
        return admitted

    @property
    def has_next(self) -> bool:
        """Whether the next turn lets in a command that is held."""
        return bool(self._held) and self._room > 0

    def close(self, error: Exception) -> None:
        """Fail all held commands with `error`: the group stops."""
        while self._held:
            self._release().token.fail(error)

    def _hold(self, command: Propose, now: Millis) -> None:
        size = len(command.payload)
        if len(self._held) >= HELD_MAX or (self._bytes and self._bytes + size > self._bytes_max):
            self._refuse(command)
            return
        if self._held is _NOTHING_HELD:
            self._held = deque()
        self._held.append((now, command))
        self._bytes += size
        self.deadline = self._held[0][0] + PATIENCE

    def _release(self, *, newest: bool = False) -> Propose:
        _, command = self._held.pop() if newest else self._held.popleft()
        self._bytes -= len(command.payload)
        self.deadline = self._held[0][0] + PATIENCE if self._held else NEVER
        return command

    def describe(self) -> str:
        """Say how far the machine is behind."""
        waiting = self._core.unapplied + len(self._held)
        return (
            f"the machine of group {self._key.group_id} is {waiting} commands behind, for"
            f" {self.delay:.1f} s"
        )

    def _refuse(self, command: Propose) -> None:
        command.token.fail(BusyError(f"{self.describe()}: ask again later"))

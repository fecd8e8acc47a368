"""Admission control for a leader whose state machine is slower than its log."""

from __future__ import annotations

from collections import deque
from typing import Final

from .._errors import BusyError
from .._types import NEVER, Millis
from ..core import Event, Propose
from ._context import Shared

UNAPPLIED_SECONDS: Final = 0.3
"""How many seconds of state machine work may be waiting in the leader's log."""

UNAPPLIED_MIN: Final = 16
"""This many unapplied commands are always allowed, however slow the state machine is."""

HOLD_TIMEOUT: Final[Millis] = 5000
"""How long a command may be held before it is rejected."""

LIFO_AFTER: Final[Millis] = 1000
"""Once the oldest held command has waited this long, the queue switches from FIFO to LIFO."""

HELD_MAX: Final = 65536
"""The maximum number of held commands."""

_NOTHING_HELD: Final = deque[tuple[Millis, Propose]]()


class Backlog:
    """Holds commands outside the log while the leader's state machine is behind.

    A logged command must be applied even if its caller has given up, so callers that time out and
    retry would bury a slow state machine. The leader therefore admits only as many commands as it
    can apply in `UNAPPLIED_SECONDS`, but at least `UNAPPLIED_MIN`. The rest are held here, where
    they can still be rejected with `BusyError`: after `HOLD_TIMEOUT`, or beyond `HELD_MAX` commands
    or `inbox_bytes_max` bytes.

    Commands are admitted in arrival order. After a delay of `LIFO_AFTER` the newest go first,
    because their callers are the most likely to be still waiting.

    Only commands that this replica accepted as leader count, not replayed entries or those of
    earlier leaders.
    """

    __slots__ = ("_applier", "_bytes", "_bytes_max", "_core", "_held", "_key", "deadline")

    def __init__(self, shared: Shared) -> None:
        self._key, self._core, self._applier = shared.key, shared.core, shared.applier
        self._bytes_max = shared.config.inbox_bytes_max
        # (arrival time, command), oldest first. An empty deque takes 0.7 KiB, so groups share one
        # until they hold a command.
        self._held = _NOTHING_HELD
        self._bytes = 0
        self.deadline: Millis = NEVER
        """When the oldest held command times out, or NEVER."""

    @property
    def held(self) -> int:
        """The number of held commands."""
        return len(self._held)

    @property
    def delay(self) -> float:
        """The estimated seconds to apply all pending commands, or the time for which the state
        machine has made no progress if that is longer.
        """
        return max(
            self._applier.stalled, (self._core.unapplied + len(self._held)) * self._applier.pace
        )

    @property
    def _capacity(self) -> int:
        pace, is_stalled = self._applier.pace, self._applier.stalled > UNAPPLIED_SECONDS
        limit = (
            UNAPPLIED_MIN
            if is_stalled or pace * UNAPPLIED_MIN > UNAPPLIED_SECONDS
            else int(UNAPPLIED_SECONDS / max(pace, 1e-6))
        )
        return limit - self._core.unapplied

    def admit(self, events: list[Event], now: Millis) -> list[Event]:
        """Return the events for this step: drop excess commands into the queue, and add held
        commands that now fit. Reject commands that have timed out.
        """
        room = self._capacity
        if not self._held and len(events) <= room:
            return events
        admitted = [event for event in events if type(event) is not Propose]
        while self._held and room > 0:
            admitted.append(self._release(newest=now > self._held[0][0] + LIFO_AFTER))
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
            self._reject(self._release())
        return admitted

    @property
    def has_next(self) -> bool:
        """Whether the next step can admit a held command."""
        return bool(self._held) and self._capacity > 0

    def close(self, error: Exception) -> None:
        """Fail all held commands with `error`."""
        while self._held:
            self._release().token.fail(error)

    def _hold(self, command: Propose, now: Millis) -> None:
        size = len(command.payload)
        if len(self._held) >= HELD_MAX or (self._bytes and self._bytes + size > self._bytes_max):
            self._reject(command)
            return
        if self._held is _NOTHING_HELD:
            self._held = deque()
        self._held.append((now, command))
        self._bytes += size
        self.deadline = self._held[0][0] + HOLD_TIMEOUT

    def _release(self, *, newest: bool = False) -> Propose:
        _, command = self._held.pop() if newest else self._held.popleft()
        self._bytes -= len(command.payload)
        self.deadline = self._held[0][0] + HOLD_TIMEOUT if self._held else NEVER
        return command

    def describe(self) -> str:
        """Describe how far the state machine is behind."""
        waiting = self._core.unapplied + len(self._held)
        return (
            f"the state machine of group {self._key.group_id} is {waiting} commands behind, about"
            f" {self.delay:.1f} s"
        )

    def _reject(self, command: Propose) -> None:
        command.token.fail(BusyError(f"{self.describe()}: retry later"))

"""The monotonic clock of a node."""

from __future__ import annotations

import time
from typing import Final

import trio

from .._types import Millis
from ..core import (
    WallClock,
)

_BOOTTIME = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""A clock that goes on while the machine is suspended. Only its distance from the monotonic clock
is used.
"""

# The first distance between the two clocks is the least of so many measurements: the scheduler may
# interrupt some of them between the two readings.
_TRIES = 3


def _offset_at_least() -> float:
    """Return how far `_BOOTTIME` is ahead of the monotonic clock, or more: the time that passes
    between the two readings is added.
    """
    behind = time.clock_gettime(time.CLOCK_MONOTONIC)
    return time.clock_gettime(_BOOTTIME) - behind


class NodeClock:
    """Milliseconds since the node started, suspended time included.

    The time is Trio's plus the time for which the machine was suspended. Linux's monotonic clock
    stands still during a suspension, but a lease must not outlive one.
    """

    def __init__(self) -> None:
        self.current_time: Final = trio.lowlevel.current_clock().current_time
        """Returns what `trio.current_time` does, with two calls less."""
        self._start = self.current_time()
        self._offset = min(_offset_at_least() for _ in range(_TRIES))
        self._slept = 0.0
        self._began = time.perf_counter()
        self.wall: Final = WallClock()
        """The distance to the wall clock, as of the last `follow_wall_clock`."""
        self.follow_wall_clock()

    def now(self) -> Millis:
        # NB: what is added is the suspended time or less: the time that passes between the two
        # readings is subtracted, so time under a mock clock stays exact. It never falls, or `now`
        # would go back.
        ahead = time.clock_gettime(_BOOTTIME)
        slept = ahead - time.clock_gettime(time.CLOCK_MONOTONIC) - self._offset
        if slept > self._slept:
            self._slept = slept
        return int((self.current_time() - self._start + self._slept) * 1000) + 1

    def follow_wall_clock(self) -> None:
        """Notice that the wall clock was set; called once an interval."""
        # NB: this compares two clocks of the system, and not the wall clock with `now`. So entries
        # get the time of a mock clock, if Trio runs on one.
        ahead = time.time() - time.perf_counter()
        self.wall.offset = int((ahead + self._began - self._slept) * 1000)

    def trio_time(self, moment: Millis) -> float:
        """Return the time on Trio's clock at which `now` reaches `moment`, if the machine is not
        suspended until then.
        """
        self.now()
        return self._start - self._slept + moment / 1000

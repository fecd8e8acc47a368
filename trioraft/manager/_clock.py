"""The monotonic clock of a node, and the offsets from it to the wall clocks of all nodes."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Final

import trio

from .._platform import SUSPENSION_CLOCK
from .._types import Millis, NodeId
from ..core import (
    WallClock,
)

# The initial offset is the minimum of this many samples, since the process may be preempted between
# the two readings.
_TRIES = 3

_JUMP_MIN: Final = 0.1
"""The smallest change of the wall clock that is reported, in seconds."""


def _offset_at_least() -> float:
    """Return an upper bound for how far `SUSPENSION_CLOCK` is ahead of the monotonic clock."""
    if SUSPENSION_CLOCK is None:
        return 0.0
    behind = time.clock_gettime(time.CLOCK_MONOTONIC)
    return time.clock_gettime(SUSPENSION_CLOCK) - behind


class NodeClock:
    """Milliseconds since the node started, including time for which the host was suspended.

    Trio's clock stops during a suspension on Linux, but a lease must still expire. Other systems
    have no clock that reveals the suspension, so their leaders do not use leases.
    """

    def __init__(self, on_jump: Callable[[], None] = lambda: None) -> None:
        """`on_jump` is called when the log's time may have moved ahead of Trio's clock."""
        self._on_jump, self._ahead = on_jump, math.inf
        self.current_time: Final = trio.lowlevel.current_clock().current_time
        """Equivalent to `trio.current_time`, but faster."""
        self._start = self.current_time()
        self._offset = min(_offset_at_least() for _ in range(_TRIES))
        self._slept = 0.0
        self._began = time.perf_counter()
        self.peers: Final[dict[NodeId, Millis | None]] = {}
        """See `WallClock.peers`. The offset of a peer that is down stays, because it still decides
        between two clocks that disagree.
        """
        self._advanced = 0.0
        self.wall: Final = WallClock(peers=self.peers)
        """The offset to the wall clock, as of the last `follow_wall_clock`."""
        self.follow_wall_clock()

    def now(self) -> Millis:
        # NB: the order of the readings underestimates the suspended time, so a mock clock stays
        # exact. The estimate never decreases, which keeps `now` monotonic.
        if SUSPENSION_CLOCK is not None:
            ahead = time.clock_gettime(SUSPENSION_CLOCK)
            slept = ahead - time.clock_gettime(time.CLOCK_MONOTONIC) - self._offset
            if slept > self._slept:
                self._slept = slept
        return int((self.current_time() - self._start + self._slept) * 1000) + 1

    def follow_wall_clock(self) -> None:
        """Pick up changes of the wall clock. Called once per heartbeat interval."""
        # NB: compare two system clocks rather than the wall clock and `now`, so that entry
        # timestamps follow a mock clock.
        ahead = time.time() + self._advanced - time.perf_counter()
        self.wall.offset = int((ahead + self._began - self._slept) * 1000)
        if ahead > self._ahead + _JUMP_MIN:
            self._ahead = ahead
            self._on_jump()
        self._ahead = min(self._ahead, ahead)

    def advance(self, seconds: float) -> None:
        """Set this node's wall clock ahead of the system's, for tests."""
        self._advanced += seconds
        self.follow_wall_clock()

    def sample(self, peer: NodeId, clock: Millis | None, after: Millis, before: Millis) -> None:
        """Record a peer's wall clock, which it has read between two moments of this clock."""
        known, offset = self.peers.get(peer), None
        if clock is not None:
            # Prefer an offset that explains the reading, so that delays add no jitter. Otherwise
            # take the lowest, because a step forward is never undone.
            possible = range(clock - before, clock - after + 1)
            fitting = (e for e in (self.wall.offset, known) if e is not None and e in possible)
            offset = next(fitting, possible.start)
        is_new, self.peers[peer] = peer not in self.peers, offset
        if is_new or abs((offset or 0) - (known or 0)) > 1000 * _JUMP_MIN:
            self._on_jump()

    def cluster_time(self, me: NodeId) -> Millis:
        """Return the median Unix time of the nodes that were heard; of two medians, the earlier."""
        median = self.wall.median(me, {me, *self.peers}, near=0)
        return self.now() + (self.wall.offset if median is None else median)

    def trio_time(self, moment: Millis) -> float:
        """Convert `moment` to Trio's clock, assuming that the host is not suspended until then."""
        self.now()
        return self._start - self._slept + moment / 1000

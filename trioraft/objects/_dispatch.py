"""What a process tracks about a `Queue` so that workers ask for a job only when one is due.

None of this is replicated state, and none of it decides who gets a job. A wrong guess costs a log
entry that finds no job, or some delay.
"""

from __future__ import annotations

import math
from typing import Final

_PROBE_INTERVAL: Final = 1.0
"""Seconds between two requests whose only purpose is to learn the log time."""

_FRESH_SECONDS: Final = 5.0
"""A request that is applied this soon after a worker was sent is taken to show the current log
time. Any other entry may be old, because the replica may be catching up.
"""

_RESOLUTION: Final = 0.001
"""Log time advances in steps of this many seconds."""


class LogClock:
    """A replica's estimate of the log time, which is visible only in commands.

    The local wall clock may be far from it, so the estimate starts from the timestamp of a worker's
    request, and the local clock only advances it.
    """

    def __init__(self) -> None:
        self._wall_time = math.inf
        self._estimate: float | None = None
        self._since_sent = math.inf
        """Seconds since `wait_for` last sent a worker to ask for a job."""

    def advance(self, wall_time: float) -> None:
        """Follow the local wall clock, but never backward. Call this before the other methods."""
        elapsed, self._wall_time = max(0.0, wall_time - self._wall_time), wall_time
        self._since_sent += elapsed
        if self._estimate is not None:
            self._estimate += elapsed

    def wait_for(self, due: float) -> float:
        """Return the seconds until the log time `due`, or 0 if a worker should ask now."""
        by_clock, until_probe = due - self._wall_time, _PROBE_INTERVAL - self._since_sent
        if self._estimate is None:
            seconds = min(by_clock, until_probe)
        else:
            # A step of the clocks may reach the leader just after it has corrected the estimate.
            seconds = min(due - self._estimate, max(by_clock, until_probe))
        if seconds > 0:
            return seconds + _RESOLUTION
        self._since_sent = 0.0
        return 0.0

    def observe(self, time: float) -> None:
        """Learn from any command that the log time is at least `time`."""
        if self._estimate is not None:
            self._estimate = max(self._estimate, time)

    def observe_request(self, time: float, *, found_job: bool) -> None:
        """Learn from a request for a job. One that found none shows if the estimate was ahead."""
        if self._since_sent < _FRESH_SECONDS and (self._estimate is None or not found_job):
            self._estimate = time
        self.observe(time)


class Backlog:
    """Whether the workers that share an object can expect a due job, and so skip the query.

    Each request that leaves a job behind pays for one such guess, so wrong guesses never outnumber
    the jobs.
    """

    def __init__(self) -> None:
        self._guesses = 0

    def report(self, *, has_more: bool) -> None:
        """Record whether a request left a due job behind."""
        self._guesses = self._guesses + 1 if has_more else 0

    def is_expected(self) -> bool:
        """Return whether to ask for a job at once. Uses up a guess."""
        is_expected, self._guesses = self._guesses > 0, max(0, self._guesses - 1)
        return is_expected


class Dispatch:
    """What one `Queue` object tracks: `clock` as a replica, and `backlog` as a caller."""

    def __init__(self) -> None:
        self.clock: Final = LogClock()
        self.backlog: Final = Backlog()

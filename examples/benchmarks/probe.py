"""Measures event loop lag, gaps between node heartbeats, and the latency of a lightly used group.

Timestamps come from `time.monotonic`, which is shared by all processes on a host.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import trio

from trioraft import MultiRaftManager, RaftError

TICK_SECONDS = 0.005
_PROPOSE_SECONDS = 0.01
_NOTED_SECONDS = 0.002
"""Smaller lags are not recorded, because every tick has one."""
_NOTED_MAX = 100_000


async def measure_lateness(seconds: float, *, computes: bool) -> list[int]:
    """Sleep for 10 ms repeatedly; return how late each wakeup was, in microseconds.

    Args:
        computes: whether to run a CPU-bound task concurrently, in 1 ms slices.
    """
    late, end = [], time.monotonic() + seconds

    async def compute() -> None:
        while (begun := time.monotonic()) < end:
            while time.monotonic() < begun + 0.001:
                pass
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        if computes:
            nursery.start_soon(compute)
        while (due := time.monotonic() + 0.01) < end:
            await trio.sleep(0.01)
            late.append(round((time.monotonic() - due) * 1e6))
    return late


class Probe:
    """Measures delays from inside a running node."""

    def __init__(self, manager: MultiRaftManager, group_id: int | None) -> None:
        """
        Args:
            group_id: the group to probe with sequential proposals, or None.
        """
        self._manager, self._group_id = manager, group_id
        self._ticks: list[tuple[float, float]] = []
        self._proposals: list[tuple[float, float]] = []
        self._heartbeats = {
            "out": Gap(lambda: manager.counters.pulses_out),
            "in": Gap(lambda: manager.counters.pulses_in),
        }
        self._errors = 0

    async def run(self) -> None:
        """Measure until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._tick)
            if self._group_id is not None:
                nursery.start_soon(self._propose, self._group_id)

    def take(self) -> dict[str, Any]:
        """Return and reset the measurements: (time, seconds) pairs for loop lag and proposal
        latency, and the longest heartbeat gaps.
        """
        taken = {
            "ticks": self._ticks,
            "proposals": self._proposals,
            "errors": self._errors,
            **{f"pulse_{name}_gap": gap.take() for name, gap in self._heartbeats.items()},
        }
        self._ticks, self._proposals, self._errors = [], [], 0
        return taken

    async def _tick(self) -> None:
        while True:
            due = time.monotonic() + TICK_SECONDS
            await trio.sleep(TICK_SECONDS)
            now = time.monotonic()
            if now - due > _NOTED_SECONDS and len(self._ticks) < _NOTED_MAX:
                self._ticks.append((now, now - due))
            for gap in self._heartbeats.values():
                gap.sample(now)

    async def _propose(self, group_id: int) -> None:
        group = self._manager.get_group(group_id)
        while True:
            started = time.monotonic()
            try:
                await group.propose(b"probe")
            except RaftError:
                self._errors += 1
            else:
                if len(self._proposals) < _NOTED_MAX:
                    self._proposals.append((time.monotonic(), time.monotonic() - started))
            await trio.sleep(_PROPOSE_SECONDS)


class Gap:
    """Tracks the longest time for which a counter did not change."""

    def __init__(self, read: Callable[[], int]) -> None:
        self._read = read
        self._last = read()
        self._since = time.monotonic()
        self._longest = 0.0

    def sample(self, now: float) -> None:
        """Sample the counter."""
        self._longest = max(self._longest, now - self._since)
        count = self._read()
        if count != self._last:
            self._last, self._since = count, now

    def take(self) -> float:
        """Return the longest time without a change since the last call, in seconds."""
        longest, self._longest = self._longest, 0.0
        return longest

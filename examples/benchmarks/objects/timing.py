"""A timed load that runs on Trio and on asyncio."""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Awaitable, Callable
from typing import TypeAlias

Operation: TypeAlias = Callable[[int], Awaitable[object]]
"""Takes the number of the calling task."""

VALUE = os.urandom(128)


def key_of(task: int) -> str:
    return f"k{task:07}"


class Timing:
    """Tasks that repeat an operation until the time is up."""

    def __init__(self, operation: Operation, seconds: float) -> None:
        self._operation = operation
        self._begin = time.perf_counter()
        self._end = self._begin + seconds
        self._latencies: list[float] = []

    async def run_task(self, task: int) -> None:
        """Run the operation at least once, so that even a very slow one has a result."""
        started = time.perf_counter()
        while True:
            await self._operation(task)
            now = time.perf_counter()
            self._latencies.append(now - started)
            if now >= self._end:
                return
            started = now

    def result(self) -> dict[str, float]:
        """Return the figures. The rate includes the time to finish the last operations."""
        return {
            "per_second": len(self._latencies) / (time.perf_counter() - self._begin),
            "p50_ms": statistics.median(self._latencies) * 1000,
        }

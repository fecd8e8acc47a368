"""The one task that steps all groups of a node.

The scheduler works in *passes*. A pass reads the clock once and steps each ready group in turn, and
then yields to other tasks. The messages of a pass therefore leave as one frame per peer, and its
log writes form one batch.

Incoming frames and completed log batches are delivered inside ``with scheduler:``. Groups on the
fast path handle such input inline, without a step. If only a few other groups become ready, the
delivering task steps them itself, because a task switch would cost more than the steps. Outgoing
messages are flushed when the block exits (`MessageBatcher`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from time import perf_counter
from types import TracebackType
from typing import Final, Protocol

import trio

from .._types import Millis
from .._wakeup import Wakeup

ROUND_SECONDS: Final = 0.005
"""A pass ends after this time even if groups are still ready, so that heartbeats, votes and the
application's tasks are not delayed when thousands of groups wake at once.
"""

FEW: Final = 4
"""Up to this many steps together cost less than a task switch."""

BURST_SECONDS: Final = 1e-4
"""Frames that arrive closer together than this are a burst. They are queued, so that a group
handles all of them in one step.
"""

LARGE_LOADS_MAX: Final = 2
"""How many loads of several appends may run at once. Further ones read a single append, so that
memory does not grow when thousands of groups catch up, and none of them waits for another.
"""


class MessageBatcher(Protocol):
    """Batches the outgoing messages of a pass or a delivery."""

    def begin_round(self) -> None:
        """Start a batch. Messages may be buffered until `end_round`."""

    def end_round(self, *, at_once: bool) -> None:
        """Flush the batch. `at_once` means that it is small and should be sent without delay."""


class GroupScheduler:
    """Steps the replicas of a node in the order in which they became ready."""

    def __init__(self, now: Callable[[], Millis], rounds: MessageBatcher) -> None:
        self._now, self._batcher = now, rounds
        self._turns: deque[Callable[[Millis], None]] = deque()
        self._wakeup = Wakeup()
        self._is_delivering = False
        self._burst_until = 0.0  # input before this time is part of a burst
        self.now: Millis = 0
        """When the last delivery started."""
        self.end = 0.0
        """The `perf_counter` time until which input may be handled inline; 0 outside a delivery."""
        self.large_loads = 0
        """The node's loads of several appends that are in progress."""

    def wake(self, turn: Callable[[Millis], None]) -> None:
        """Schedule one call of `turn` with the current time. It must not raise an `Exception`."""
        self._turns.append(turn)
        if self._wakeup.task is not None and not self._is_delivering:
            self._wakeup.set()

    def __enter__(self) -> tuple[Millis, float]:
        """Start delivering input to many replicas. The block must not await.

        Replicas may handle the input inline. No step runs and no message is sent until the block
        exits.

        Returns:
            The current time, and the `perf_counter` time until which inline handling is allowed.
        """
        self._is_delivering = True
        self._batcher.begin_round()
        self.now, self.end = self._now(), perf_counter() + ROUND_SECONDS
        return self.now, self.end

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """End the delivery. Step the ready replicas here if they are few, except in a burst."""
        # Clear `end`: a custom storage may report writes outside a delivery, when `now` is stale.
        self._is_delivering, self.end = False, 0.0
        if 0 < len(self._turns) <= FEW and perf_counter() > self._burst_until:
            self._run_pass()
            self._burst_until = perf_counter() + BURST_SECONDS
        else:
            self._batcher.end_round(at_once=True)
        if self._turns and self._wakeup.task is not None:
            self._wakeup.set()

    @property
    def waiting(self) -> int:
        """The number of replicas that are ready to be stepped."""
        return len(self._turns)

    async def run(self) -> None:
        """Step replicas until cancelled."""
        while True:
            if self._turns:
                await trio.lowlevel.checkpoint()
            else:
                await self._wakeup.wait()
            self._run_pass()

    def _run_pass(self) -> None:
        turns, count = self._turns, len(self._turns)
        # Every event now in an inbox arrived before this clock reading.
        now, end = self._now(), perf_counter() + ROUND_SECONDS
        self._batcher.begin_round()
        try:
            for _ in range(count):
                turns.popleft()(now)
                if perf_counter() >= end:
                    break
        finally:
            self._batcher.end_round(at_once=count <= FEW)

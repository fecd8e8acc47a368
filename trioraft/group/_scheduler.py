"""The task that steps all groups of a node.

`GroupScheduler` is one task for all replicas of a node. It works in *rounds*. In a round, replicas
that
have something to do take their turns, one after the other, with one reading of the clock. Then the
other tasks run: so what the replicas of a round say to a peer leaves in one frame, and what they
write is one batch.

Messages and finished writes come in *stretches* (``with engine:``): those of one frame, or of one
batch of the log. Busy replicas take them at once, without a turn. When only a few others have
something to do, each step of a task costs more than a turn. Then the task that has brought the news
gives the turns itself. What the replicas say leaves at the end of the stretch (`Rounds`).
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
from ._stepper import Stepper, WriteGate as WriteGate  # noqa: PLC0414

Turn = Stepper

ROUND_SECONDS: Final = 0.005
"""A round ends after this time, even if more replicas wait. So pulses, votes and the application's
own tasks are not held up when thousands of groups wake at once.
"""

FEW: Final = 4
"""How many turns are few: together they take less time than a step of a task."""

PILED_UP_SECONDS: Final = 1e-4
"""Frames that have piled up follow each other more quickly than that. A replica takes all that they
bring in one turn.
"""


class Rounds(Protocol):
    """What sends the messages of replicas, and is told of each round and stretch."""

    def begin_round(self) -> None:
        """Note that many messages may follow. They may wait until `end_round`."""

    def end_round(self, *, at_once: bool) -> None:
        """Send what waits. `at_once`: the messages are few, and should leave at once."""


class GroupScheduler:
    """Gives the replicas of a node their turns, in the order in which they woke."""

    def __init__(self, now: Callable[[], Millis], rounds: Rounds) -> None:
        self._now, self._rounds = now, rounds
        self._turns: deque[Callable[[Millis], None]] = deque()
        self._news = Wakeup()
        self._is_held = False
        self._piled_up_until = 0.0  # what comes before that has piled up
        self.now: Millis = 0
        """When the last stretch began."""
        self.end = 0.0
        """Until when replicas may take the news of that stretch without a turn; 0: it has ended."""

    def wake(self, turn: Callable[[Millis], None]) -> None:
        """Call `turn` once, soon. It gets the time, and must not raise an `Exception`."""
        self._turns.append(turn)
        if self._news.task is not None and not self._is_held:
            self._news.set()

    def __enter__(self) -> tuple[Millis, float]:
        """Begin a stretch, which must not wait: it brings news for many replicas. They may take it
        without a turn. What they say leaves at the end, and no turn is given before that.

        Returns:
            The time; and how long replicas may take news without a turn, as `perf_counter` tells
            it.
        """
        self._is_held = True
        self._rounds.begin_round()
        self.now, self.end = self._now(), perf_counter() + ROUND_SECONDS
        return self.now, self.end

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """End the stretch, and give turns again. If only a few replicas wait for one, they get it
        here, unless frames have piled up.
        """
        # NB: a storage that knows no stretches may bring news at any time. By then `now` is old.
        self._is_held, self.end = False, 0.0
        if 0 < len(self._turns) <= FEW and perf_counter() > self._piled_up_until:
            self._take_turns()
            self._piled_up_until = perf_counter() + PILED_UP_SECONDS
        else:
            self._rounds.end_round(at_once=True)
        if self._turns and self._news.task is not None:
            self._news.set()

    @property
    def waiting(self) -> int:
        """How many replicas wait for their turns."""
        return len(self._turns)

    async def run(self) -> None:
        """Give turns until cancelled."""
        while True:
            if self._turns:
                await trio.lowlevel.checkpoint()
            else:
                await self._news.wait()
            self._take_turns()

    def _take_turns(self) -> None:
        turns, count = self._turns, len(self._turns)
        # NB: everything that waits in the inboxes has come before this reading of the clock.
        now, end = self._now(), perf_counter() + ROUND_SECONDS
        self._rounds.begin_round()
        try:
            for _ in range(count):
                turns.popleft()(now)
                if perf_counter() >= end:
                    break
        finally:
            self._rounds.end_round(at_once=count <= FEW)

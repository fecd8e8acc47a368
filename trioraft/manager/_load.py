"""Decides whether a node is nearly idle, in which case its RPCs may bypass the memory channels."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ..core import AppendEntries
from ..wire import Envelope

SMALL_BATCH_MAX: Final = 32
"""The largest batch, in messages plus log entries, that a nearly idle node sends or receives."""

COOLDOWN_BATCHES: Final = 32
"""After this many small batches in a row, a busy node counts as nearly idle again."""


class LoadGauge:
    """Watches the size of the batches that a node sends and receives.

    One frame says little about load: with 500 calls in flight, a leader receives only tiny
    responses. So both directions feed one gauge, and a large batch marks the node as busy for the
    batches that follow. No clock is involved, which keeps tests on a mock clock deterministic.
    """

    def __init__(self) -> None:
        self._cooldown = 0

    def is_nearly_idle(self) -> bool:
        return not self._cooldown

    def record(self, batch: Sequence[Envelope]) -> None:
        """Account for the messages of one frame or one call of a send method."""
        size = len(batch)
        if size <= SMALL_BATCH_MAX:
            for envelope in batch:
                if type(message := envelope.message) is AppendEntries:
                    size += len(message.entries)
        if size > SMALL_BATCH_MAX:
            self._cooldown = COOLDOWN_BATCHES
        elif self._cooldown:
            self._cooldown -= 1

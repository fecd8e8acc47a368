"""Keeps the outcomes of transactions and waiting commands for the callers at one replica.

The replicated outcomes are limited in bytes, and one entry may evict many before any caller has
run. So a replica also holds the outcome of each call whose caller it expects, until that collects
it: one result per call in flight, as for an ordinary command. This is not replicated state, and has
no effect on it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

import trio

from ...group import ROUND_SECONDS

if TYPE_CHECKING:
    from .._calls import Calls

_EXPECTED_MAX: Final = 4096
"""Well above the length of the line. Further callers rely on the replicated outcomes."""

LINGER_SECONDS: Final = 1.5 * ROUND_SECONDS
"""A client that has not asked for its outcome for this long has left."""


class _Slot:
    __slots__ = ("outcome", "until")

    def __init__(self) -> None:
        self.outcome: bytes | None = None
        self.until = math.inf


class Handover:
    """The expected callers of one replica, by key. Callers are registered on the event loop. The
    other methods also work in the thread that applies entries.
    """

    def __init__(self) -> None:
        self._slots: dict[int, _Slot] = {}
        self._is_sweeping = False

    @staticmethod
    def of(calls: Calls) -> Handover:
        """Return the handover of an object, and create it if necessary."""
        calls.replica.handover = calls.replica.handover or Handover()
        return calls.replica.handover

    @contextmanager
    def expecting(self, key: int) -> Iterator[None]:
        """Expect a caller in this process while the block runs."""
        self._expect(key, math.inf)
        try:
            yield
        finally:
            self.take(key)

    def expect_client(
        self, key: int, start_soon: Callable[[Callable[[], Coroutine[Any, Any, None]]], None]
    ) -> None:
        """Expect a client for the next `LINGER_SECONDS`.

        Args:
            start_soon: starts a task that ends with the replica at the latest.
        """
        self._expect(key, trio.current_time() + LINGER_SECONDS)
        if not self._is_sweeping:
            self._is_sweeping = True
            start_soon(self._sweep)

    def _expect(self, key: int, until: float) -> None:
        if key in self._slots or len(self._slots) < _EXPECTED_MAX:
            self._slots.setdefault(key, _Slot()).until = until

    async def _sweep(self) -> None:
        try:
            while self._slots:
                await trio.sleep(1)
                for key, slot in self._slots.copy().items():
                    if slot.until <= trio.current_time():
                        self.take(key)
        finally:
            self._is_sweeping = False

    def offer(self, key: int, outcome: bytes) -> None:
        """Hold an outcome if its caller is expected."""
        if (slot := self._slots.get(key)) is not None:
            slot.outcome = outcome

    def collect(self, key: int) -> bytes | None:
        """Like `take`, but keep expecting a caller who asks before this replica has its call."""
        slot = self._slots.get(key)
        return None if slot is None or slot.outcome is None else self.take(key)

    def take(self, key: int) -> bytes | None:
        """Stop expecting a caller, and return the outcome that was held for it, if any."""
        slot = self._slots.pop(key, None)
        return None if slot is None else slot.outcome

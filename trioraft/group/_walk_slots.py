"""Limits how many long walks run at once in one event loop.

They all need the GIL, so more threads would not finish sooner. But the loop competes with each of
them after every system call, and beside twenty it can stall for seconds.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final, TypeVar

import trio

from .._fairness import yielding_gil

T = TypeVar("T")

SLOTS: Final = 2
"""With two, one long walk does not hold up the short ones of other groups."""

HOLD_SECONDS: Final = 10.0
"""After this time, a walk continues without its slot, because a method body may hang."""

_POLL_SECONDS: Final = 1.0


class _Slots:
    """Grants slots in the order of arrival. A walk is represented by the event that admits it."""

    def __init__(self) -> None:
        self.waiting: dict[trio.Event, None] = {}
        self.granted_at: dict[trio.Event, float] = {}

    def grant(self) -> None:
        now = trio.current_time()
        held = sum(now < since + HOLD_SECONDS for since in self.granted_at.values())
        for _ in range(min(SLOTS - held, len(self.waiting))):
            del self.waiting[first := next(iter(self.waiting))]
            self.granted_at[first] = now
            first.set()


_slots: Final = trio.lowlevel.RunVar[_Slots | None]("trioraft walk slots", default=None)


@asynccontextmanager
async def walk_slot() -> AsyncIterator[None]:
    """Wait until a walk may start, and hold its slot during the block."""
    if (slots := _slots.get()) is None:
        _slots.set(slots := _Slots())
    slots.waiting[admitted := trio.Event()] = None
    try:
        slots.grant()
        while not admitted.is_set():
            with trio.move_on_after(_POLL_SECONDS):
                await admitted.wait()
            slots.grant()
        yield
    finally:
        slots.waiting.pop(admitted, None)
        slots.granted_at.pop(admitted, None)
        slots.grant()


async def in_thread(code: Callable[[], T]) -> T:
    """Run a long walk in a worker thread. It must have no side effects.

    *Cancellation:* abandons the thread.
    """
    async with walk_slot():
        with yielding_gil():
            return await trio.to_thread.run_sync(code, abandon_on_cancel=True)

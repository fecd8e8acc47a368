"""Helpers for ``async with`` blocks: a background task, and who is inside the block."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Final

import trio

_acting_for: Final = ContextVar[tuple[object, object]]("trioraft.acting_for", default=(None, None))


def act_for(caller: object) -> None:
    """Declare that the current task stands in for an asyncio task or a thread."""
    _acting_for.set((trio.lowlevel.current_task(), caller))


def current_caller() -> object:
    """Return the current task, or what it stands in for."""
    task, (stand_in, caller) = trio.lowlevel.current_task(), _acting_for.get()
    return caller if stand_in is task else task  # child tasks inherit the variable


async def _run_within(scope: trio.CancelScope, task: Callable[[], Awaitable[None]]) -> None:
    with scope:
        await task()


@asynccontextmanager
async def beside(task: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
    """Run `task` in the background and cancel it when the block exits. An exception from the block
    propagates unwrapped, not as an exception group.
    """
    error: BaseException | None = None
    # NB: cancelling the nursery instead would build and split an exception group for each block.
    scope = trio.CancelScope()
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_run_within, scope, task)
            try:
                yield
            except BaseException as raised:  # noqa: BLE001, ASYNC103  # re-raised below, outside of the nursery
                error = raised
            scope.cancel()
    except BaseExceptionGroup as group:
        # Ctrl-C may have hit the task, in which case the block was only cancelled.
        failure: BaseException | None = group.split(trio.Cancelled)[1]
        while isinstance(failure, BaseExceptionGroup):
            failure = failure.exceptions[0]
        error = failure or error or group
    if error is not None:
        raise error

"""Helpers for ``async with`` blocks: a background task, who is inside the block, and the error that
it raises.
"""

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


def without_cancelled(error: BaseException) -> BaseException | None:
    """Strip `trio.Cancelled` from an exception or group. Return None if nothing is left."""
    if isinstance(error, BaseExceptionGroup):
        return error.split(trio.Cancelled)[1]
    return None if isinstance(error, trio.Cancelled) else error


def first_error(error: BaseException) -> BaseException:
    """Return the first exception in nested groups. A cancellation counts only if there is nothing
    else.
    """
    error = without_cancelled(error) or error
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def sole_error(error: BaseException) -> BaseException:
    """Remove the groups around a single exception. A group of several is returned as it is."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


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
        failure = without_cancelled(group)
        error = first_error(failure) if failure else error or group
    if error is not None:
        raise error


@asynccontextmanager
async def open_tasks() -> AsyncIterator[trio.Nursery]:
    """Open a nursery that raises its first error without an exception group."""
    try:
        async with trio.open_nursery() as nursery:
            yield nursery
    except BaseExceptionGroup as group:
        errors, others = group.split(Exception)
        if errors is None or others is not None:
            raise
        error = first_error(errors)
    else:
        return
    raise error

"""Tasks that wait for work (`Wakeup`), and tasks that end with a block of code (`beside`)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

import trio


class _Woken:
    """What Trio hands to a task that `wake` has woken. All tasks share one object; an
    `outcome.Outcome` could be used only once.
    """

    def unwrap(self) -> None:
        """Do nothing. Trio calls no other method."""


_WOKEN: Final[Any] = _Woken()


def wake(task: trio.lowlevel.Task) -> None:
    """Let a task go on that waits in `trio.lowlevel.wait_task_rescheduled`."""
    trio.lowlevel.reschedule(task, _WOKEN)


class Wakeup:
    """A flag that one task waits for. Setting it twice wakes the task once. A wake-up that comes
    while no task waits is kept.

    `trio.Event` can be set only once, and wakes many tasks. This flag has one waiter that waits
    again and again, without a new object each time.
    """

    __slots__ = ("_is_set", "_task")

    def __init__(self) -> None:
        self._is_set = False
        self._task: trio.lowlevel.Task | None = None

    def set(self) -> None:
        self._is_set = True
        if self._task is not None:
            task, self._task = self._task, None
            wake(task)

    async def wait(self) -> None:
        """Wait until the flag is set, then clear it.

        Cancellation: the flag stays as it was.
        """
        if self._is_set:
            await trio.lowlevel.checkpoint()
        elif self._task is not None:
            raise trio.BusyResourceError("another task waits already")
        else:
            self._task = trio.lowlevel.current_task()
            await trio.lowlevel.wait_task_rescheduled(self._abort)
        self._is_set = False

    def _abort(self, _raise_cancel: object) -> trio.lowlevel.Abort:
        self._task = None
        return trio.lowlevel.Abort.SUCCEEDED


@asynccontextmanager
async def beside(task: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
    """Run a task beside a block, and end it with the block. An error of the block comes out as it
    is, and not in a group.
    """
    error: BaseException | None = None
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(task)
            try:
                yield
            except BaseException as raised:  # noqa: BLE001, ASYNC103  # re-raised below, outside of the nursery
                error = raised
            nursery.cancel_scope.cancel()
    except BaseExceptionGroup as group:
        # NB: Ctrl-C may hit the task. Then the block was only cancelled.
        failure: BaseException | None = group.split(trio.Cancelled)[1]
        while isinstance(failure, BaseExceptionGroup):
            failure = failure.exceptions[0]
        error = failure or error or group
    if error is not None:
        raise error

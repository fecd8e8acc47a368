"""A reusable signal for one waiting task."""

from __future__ import annotations

import trio


class Wakeup:
    """A reusable, auto-resetting event for a single waiter.

    Unlike `trio.Event`, it needs no new object for each wait. Setting it twice wakes the task once,
    and a wakeup is remembered if no task is waiting.
    """

    __slots__ = ("_is_set", "task")

    def __init__(self) -> None:
        self._is_set = False
        self.task: trio.lowlevel.Task | None = None
        """The waiting task, if any. A task that checks for work before it waits needs no wakeup
        while this is None.
        """

    def set(self) -> None:
        """Wake the task, or keep the wake-up for its next wait."""
        self._is_set = True
        if self.task is not None:
            task, self.task = self.task, None
            trio.lowlevel.reschedule(task)

    async def wait(self) -> None:
        """Wait until the flag is set, then clear it.

        Cancellation: the flag stays as it was.
        """
        if self._is_set:
            await trio.lowlevel.checkpoint()
        elif self.task is not None:
            raise trio.BusyResourceError("another task waits already")
        else:
            self.task = trio.lowlevel.current_task()
            await trio.lowlevel.wait_task_rescheduled(self._abort)
        self._is_set = False

    def _abort(self, _raise_cancel: object) -> trio.lowlevel.Abort:
        self.task = None
        return trio.lowlevel.Abort.SUCCEEDED

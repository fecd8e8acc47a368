"""The nursery that runs a group's background tasks.

A nursery and its host task take several KiB, and a node may host many thousands of idle groups, so
a group has one only while it has background work. Trio nurseries have no names of their own: the
host task is named ``trioraft group 7``, and a child ``trioraft group 7: take snapshot``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Protocol, TypeAlias, cast

import trio

from .._tasks import first_error
from .._types import GroupId

Work: TypeAlias = Callable[..., Awaitable[None]]


class Nursery(Protocol):
    """How the components of a replica start background tasks. `Driver` implements it."""

    def start_soon(self, work: Work, *arguments: Any, name: str) -> None: ...


class GroupNursery:
    """A nursery in a child task of `parent`. It closes once it has had no tasks for a while."""

    def __init__(
        self,
        parent: trio.Nursery,
        group_id: GroupId,
        *,
        poll_seconds: float,
        on_idle: Callable[[], None],
        on_cancel: Callable[[], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        """
        Args:
            poll_seconds: how often to check whether any tasks are left.
            on_idle: called when none are left. The nursery accepts no more tasks after that.
            on_cancel: called on cancellation, before waiting for the tasks to exit.
            on_error: called with the first exception that a task raised.
        """
        self._name, self._poll_seconds = f"trioraft group {group_id}", poll_seconds
        self._on_idle, self._on_cancel, self._on_error = on_idle, on_cancel, on_error
        self._nursery: trio.Nursery | None = None
        self._pending: list[tuple[Work, tuple[Any, ...], str]] = []  # until the nursery is open
        self._is_cancelled = False
        self._closed = trio.Event()
        parent.start_soon(self._run, name=self._name)

    def start_soon(self, work: Work, *arguments: Any, name: str) -> None:
        if self._nursery is None:
            self._pending.append((work, arguments, name))
        else:
            self._nursery.start_soon(work, *arguments, name=f"{self._name}: {name}")

    def cancel(self) -> None:
        self._is_cancelled = True
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()

    async def wait_closed(self) -> None:
        await self._closed.wait()

    async def _run(self) -> None:
        try:
            async with trio.open_nursery() as self._nursery:
                for work, arguments, name in self._pending:
                    self.start_soon(work, *arguments, name=name)
                self._pending.clear()
                if self._is_cancelled:
                    self._nursery.cancel_scope.cancel()
                try:
                    while self._nursery.child_tasks:  # noqa: ASYNC110  # closing late is intended
                        await trio.sleep(self._poll_seconds)
                except trio.Cancelled:
                    # Leaving the nursery may wait for a state machine's thread. Callers and peers
                    # must stop relying on this replica before that.
                    self._on_cancel()
                    raise
                self._on_idle()
        except* Exception as errors:  # noqa: BLE001  # a failed task stops only this group
            self._on_error(cast("Exception", first_error(errors)))
        finally:
            self._closed.set()

"""Wrappers around a `Disk`.

* `BoundedDisk` limits how long a shutdown waits for the disk. `Shutdown` holds the deadline.
* `DiskPool` lets several logs write concurrently.
"""

from __future__ import annotations

import errno
import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

import trio

from ._disk import Disk, DiskFile, RealDisk

T = TypeVar("T")


class _IndirectDisk(ABC):
    """A disk that delegates each operation to another disk."""

    @abstractmethod
    async def _run(self, operation: Callable[[Disk], Awaitable[T]]) -> T: ...

    async def make_directory(self, path: str) -> None:
        await self._run(lambda disk: disk.make_directory(path))

    async def list_directory(self, path: str) -> list[str]:
        return await self._run(lambda disk: disk.list_directory(path))

    async def read_file(
        self, path: str, *, offset: int = 0, size: int | None = None, settle: bool = False
    ) -> bytes:
        return await self._run(
            lambda disk: disk.read_file(path, offset=offset, size=size, settle=settle)
        )

    async def open(self, path: str, *, create: bool = False) -> DiskFile:
        return await self._run(lambda disk: disk.open(path, create=create))

    async def size(self, file: DiskFile) -> int:
        return await self._run(lambda disk: disk.size(file))

    async def read(self, file: DiskFile, offset: int, size: int) -> bytes:
        return await self._run(lambda disk: disk.read(file, offset, size))

    async def append(
        self, file: DiskFile, offset: int, data: bytes | bytearray, *, sync: bool
    ) -> None:
        await self._run(lambda disk: disk.append(file, offset, data, sync=sync))

    def read_at_once(self, file: DiskFile, offset: int, size: int) -> bytes | None:
        return None

    async def sync(self, file: DiskFile) -> None:
        await self._run(lambda disk: disk.sync(file))

    async def truncate(self, file: DiskFile, size: int) -> None:
        await self._run(lambda disk: disk.truncate(file, size))

    async def replace_file(self, path: str, data: bytes) -> DiskFile:
        return await self._run(lambda disk: disk.replace_file(path, data))

    async def rename(self, source: str, target: str) -> None:
        await self._run(lambda disk: disk.rename(source, target))

    async def remove(self, path: str) -> None:
        await self._run(lambda disk: disk.remove(path))

    async def remove_directory(self, path: str) -> None:
        await self._run(lambda disk: disk.remove_directory(path))

    async def sync_directory(self, path: str) -> None:
        await self._run(lambda disk: disk.sync_directory(path))

    async def lock(self, path: str) -> DiskFile:
        return await self._run(lambda disk: disk.lock(path))


class HungError(OSError):
    """An operation was abandoned at the shutdown deadline. Its outcome is unknown."""


class Shutdown:
    """The deadline for disk operations once the storage shuts down.

    Cancelling a task does not stop its disk operation, so the task waits for it until this
    deadline.

    Args:
        seconds: the timeout, counted from the start of the shutdown.
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._deadline = math.inf
        self._scopes = set[trio.CancelScope]()
        self.hung = False
        """An operation was abandoned. It may still be running, so the files and the lock must be
        kept until the process exits.
        """

    async def wait(self) -> None:
        """Sleep until cancelled, which starts the shutdown."""
        try:
            await trio.sleep_forever()
        finally:
            self.begin()

    def begin(self, delay: float = 0.0) -> None:
        """Start the timeout, after `delay` seconds."""
        self._deadline = trio.current_time() + delay + self._seconds
        for scope in self._scopes:
            scope.deadline = self._deadline

    @contextmanager
    def bound(self) -> Iterator[trio.CancelScope]:
        """Shield operations on an abandoning disk from cancellation until the deadline. The caller
        may toggle `CancelScope.shield` on the yielded scope.

        Raises:
            HungError: the deadline expired.
        """
        scope = trio.CancelScope(shield=True, deadline=self._deadline)
        self._scopes.add(scope)
        try:
            with scope:
                yield scope
        finally:
            self._scopes.discard(scope)
        if scope.cancelled_caught:
            self.hung = True
            text = (
                f"it did not finish within {self._seconds} s of the shutdown: its outcome is"
                " unknown"
            )
            raise HungError(errno.EIO, text)


class BoundedDisk(_IndirectDisk):
    """A `Disk` on which tasks run by `bound` wait for an operation only until the `Shutdown`
    deadline. All other tasks use the wrapped disk directly.
    """

    def __init__(self, disk: Disk, shutdown: Shutdown) -> None:
        self.unbounded = disk
        self._own = disk.abandoning()
        self._shutdown = shutdown
        self._tasks = set[trio.lowlevel.Task]()
        self._binds_all = False

    def bind_all(self, threads: int) -> None:
        """Apply the deadline to the operations of all tasks, and run `threads` of them at once."""
        self._binds_all = True
        if isinstance(self._own, RealDisk):
            self._own.allow_threads(threads)

    async def bound(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` with the shutdown deadline applied to its disk operations."""
        task = trio.lowlevel.current_task()
        self._tasks.add(task)
        try:
            await work()
        finally:
            self._tasks.discard(task)

    async def _run(self, operation: Callable[[Disk], Awaitable[T]]) -> T:
        if trio.lowlevel.current_task() not in self._tasks and not self._binds_all:
            return await operation(self.unbounded)
        await trio.lowlevel.checkpoint_if_cancelled()
        with self._shutdown.bound():
            return await operation(self._own)

    def abandoning(self) -> Disk:
        return self.unbounded.abandoning()

    async def for_log(self, directory: str, *, sync_on_write: bool = False) -> Disk:
        return await self.unbounded.for_log(directory, sync_on_write=sync_on_write)

    def leave(self) -> None:
        self.unbounded.leave()

    @property
    def sync_method(self) -> str:
        return self.unbounded.sync_method

    def close(self, file: DiskFile) -> None:
        # NB: an abandoned operation may still use the descriptor. If we closed it, its number could
        # be reused for another file.
        if not self._shutdown.hung:
            self.unbounded.close(file)


class DiskPool(_IndirectDisk):
    """A pool of writers for logs that write concurrently. Each operation has exclusive use of one
    writer, and waits if all are busy.

    Args:
        disks: the results of `Disk.for_log`.
    """

    def __init__(self, disks: list[Disk]) -> None:
        self._disks, self._idle = disks, list(disks)
        self._slots = trio.Semaphore(len(disks))

    async def _run(self, operation: Callable[[Disk], Awaitable[T]]) -> T:
        async with self._slots:
            disk = self._idle.pop()
            try:
                return await operation(disk)
            finally:
                self._idle.append(disk)

    def abandoning(self) -> Disk:
        return self

    async def for_log(self, directory: str, *, sync_on_write: bool = False) -> Disk:
        return self

    def leave(self) -> None:
        for disk in self._disks:
            disk.leave()

    @property
    def sync_method(self) -> str:
        return self._disks[0].sync_method

    def close(self, file: DiskFile) -> None:
        self._disks[0].close(file)

"""Two low-latency alternatives to `trio.to_thread` for log writes: a dedicated thread and io_uring.

Every acknowledgement waits for a log write, so the cost of dispatching that write matters.

`DiskThread` runs jobs sequentially in one thread. `trio.to_thread.run_sync` costs two to three
times as much per call, because it finds an idle thread, copies the context, names the thread and
acquires a limiter. A single writer needs none of that.

`Ring` needs no thread, because the kernel performs writes and syncs asynchronously. It is preferred
where io_uring is available.
"""

from __future__ import annotations

import errno
import logging
import os
import threading
import time
from collections.abc import Callable
from typing import Any, Final, TypeVar
from weakref import WeakSet

import outcome
import trio

from .._platform import at_fork
from ..observe import Repeats

T = TypeVar("T")

IDLE_SECONDS: Final = 10.0
"""The thread exits after being idle for this long."""


class _Job:
    __slots__ = ("arguments", "function", "task", "token")

    def __init__(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        self.function, self.arguments = function, arguments
        self.task: trio.lowlevel.Task | None = trio.lowlevel.current_task()
        self.token = trio.lowlevel.current_trio_token()

    def report(self, result: outcome.Outcome[Any]) -> None:
        try:
            self.token.run_sync_soon(self._finish, result)
        except trio.RunFinishedError:
            pass  # the event loop has exited, so no task is waiting

    def _finish(self, result: outcome.Outcome[Any]) -> None:
        if self.task is not None:
            trio.lowlevel.reschedule(self.task, result)


class _Worker:
    """The thread. While it is idle, `parked` holds one item, and whoever pops it wins the race: a
    caller then gives the thread a job, whereas the thread itself exits.
    """

    def __init__(self) -> None:
        self.job: _Job | None = None
        self.parked: list[None] = []
        self._ready = threading.Lock()
        self._ready.acquire()
        threading.Thread(target=self._work, name="trioraft disk", daemon=True).start()

    def give(self, job: _Job) -> None:
        self.job = job
        self._ready.release()

    def _work(self) -> None:
        while True:
            if not self._ready.acquire(timeout=IDLE_SECONDS):
                try:
                    self.parked.pop()
                except IndexError:
                    self._ready.acquire()  # a caller won the race and is about to submit a job
                else:
                    return
            job, self.job = self.job, None
            if job is not None:
                result = outcome.capture(job.function, *job.arguments)
                # NB: park before reporting the result, because the woken task may submit its next
                # job immediately.
                self.parked.append(None)
                job.report(result)


class DiskThread:
    """Runs jobs to completion, one at a time, in a daemon thread.

    The thread starts with the first job and exits after `IDLE_SECONDS` without one.
    """

    def __init__(self) -> None:
        self._worker: _Worker | None = None

    async def run(self, function: Callable[..., T], *arguments: Any) -> T:
        """Run ``function(*arguments)`` in the thread and return its result. Not reentrant.

        *Cancellation:* the job keeps running and its result is discarded. Treat the outcome as
        unknown.
        """
        job = _Job(function, arguments)
        self._hand_over(job)

        def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
            job.task = None
            return trio.lowlevel.Abort.SUCCEEDED

        result: T = await trio.lowlevel.wait_task_rescheduled(abort)
        return result

    def _hand_over(self, job: _Job) -> None:
        worker = self._worker
        if worker is not None:
            try:
                worker.parked.pop()
            except IndexError:
                pass  # the thread has exited, or is stuck in an abandoned job
            else:
                worker.give(job)
                return
        self._worker = _Worker()
        self._worker.give(job)


_log = logging.getLogger("trioraft.storage")
_repeats: Final = Repeats(time.monotonic)
"""Shared by all disks, because the descriptor limit applies to the whole process."""
_DESCRIPTOR_SECONDS: Final = 0.1


async def wait_for_descriptor(error: OSError) -> None:
    """Sleep briefly if the process or the system is out of file descriptors, which is usually
    temporary. The caller then retries.

    Raises:
        OSError: `error` itself, if it has any other cause.
    """
    if error.errno not in (errno.EMFILE, errno.ENFILE):
        raise error
    text = "out of file descriptors: %s; raise the limit (ulimit -n)"
    _repeats.log(_log, logging.ERROR, "descriptors", text, error.strerror)
    await trio.sleep(_DESCRIPTOR_SECONDS)


try:
    from caio import linux_uring
except ImportError:  # not Linux, or the kernel does not allow io_uring
    linux_uring = None  # type: ignore[assignment]  # otherwise a module

# Enough for one sync and two concurrent `statx` calls.
_QUEUE_DEPTH: Final = 4
# The size limit of one write. The data is copied before it is submitted.
_PIECE_BYTES: Final = 16 << 20
# AT_EMPTY_PATH: makes `statx` describe the descriptor itself.
_EMPTY_PATH: Final = 0x1000
# The delay before retrying a write that failed with EINTR or EAGAIN.
_RETRY_SECONDS: Final = 0.01


class Ring:
    """Performs file operations one at a time through io_uring, using the `caio` package.

    A thread must reacquire the GIL after each system call, which is slow if the application is
    CPU-bound. With io_uring, the event loop submits an operation and is woken through a descriptor
    when it completes.

    On completion the kernel interrupts the submitting thread, so an unrelated `epoll_wait` can fail
    with EINTR. Python retries it, which costs one extra wakeup.

    Linux AIO is not an alternative: it performs the write during submission, so a frozen file
    system would block the event loop.

    Raises:
        OSError: io_uring is not available. Each method raises the errors of its system call.

    *Cancellation:* the operation continues with an unknown outcome, and the ring becomes unusable.
    """

    def __init__(self) -> None:
        if linux_uring is None:
            raise OSError(errno.ENOSYS, "the system does not support or allow it")
        try:
            self._context: Any = linux_uring.Context(max_requests=_QUEUE_DEPTH)
        except (OSError, SystemError) as error:
            raise OSError(errno.ENOSYS, str(error)) from error
        self._is_busy = False
        _rings.add(self)

    async def open(self, path: str, flags: int, mode: int = 0o600) -> int:
        """Open a file and return its descriptor, as `os.open` does."""
        opening = linux_uring.Operation.openat
        while True:
            try:
                operation = await self._run(opening(path, flags | os.O_CLOEXEC, mode))
            except OSError as error:
                await wait_for_descriptor(error)
            else:
                descriptor: int = operation.get_value()  # NB: the caller now owns the descriptor
                return descriptor

    async def write(self, descriptor: int, data: memoryview, offset: int) -> int:
        """Write a prefix of `data` and return its length, like `os.pwrite`."""
        piece = bytes(data[:_PIECE_BYTES])
        while True:
            try:
                operation = await self._run(linux_uring.Operation.write(piece, descriptor, offset))
            except (InterruptedError, BlockingIOError):
                await trio.sleep(_RETRY_SECONDS)
            else:
                written: int = operation.result
                return written

    async def sync(
        self, descriptor: int, *paths: str, metadata: bool = False
    ) -> list[os.stat_result]:
        """Sync like `os.fdatasync`, or like `os.fsync` if `metadata` is set.

        NB: never retry after an error. A second sync can succeed although the data was lost.

        Returns: the status of `paths`, which the kernel fetches concurrently with the sync.
        """
        sync = linux_uring.Operation.fsync if metadata else linux_uring.Operation.fdsync
        requests = [linux_uring.Operation.statx(path) for path in paths]
        await self._run(sync(descriptor), *requests)
        return [request.get_value() for request in requests]

    async def rename(self, source: str, target: str) -> None:
        """Rename as `os.replace` does."""
        await self._run(linux_uring.Operation.renameat(source, target))

    async def stat(self, *targets: str | int) -> list[os.stat_result]:
        """Return the status of paths and of descriptors, as `os.stat` does."""
        requests = [
            linux_uring.Operation.statx(b"", dir_fd=target, flags=_EMPTY_PATH)
            if isinstance(target, int)
            else linux_uring.Operation.statx(target)
            for target in targets
        ]
        await self._run(*requests)
        return [request.get_value() for request in requests]

    async def _run(self, operation: Any, *others: Any) -> Any:
        """Run the operations concurrently, and return the first one."""
        if self._is_busy:
            raise OSError(errno.EIO, "the outcome of an earlier operation is unknown")
        self._is_busy, context = True, self._context
        try:
            context.submit(operation, *others)
            context.flush()
            while not _have_ended(context, operation, *others):
                await trio.lowlevel.wait_readable(context.fileno)
            self._is_busy = False
        except (RuntimeError, OverflowError, SystemError) as error:
            raise OSError(errno.EIO, f"io_uring: {error}") from error
        finally:
            if self._is_busy:
                _keep(self)
        for each in (operation, *others):
            if each.error:
                raise OSError(each.error, os.strerror(each.error))
        return operation

    def close(self) -> None:
        """Close the ring's descriptors, unless an operation may still be in flight. Idempotent."""
        if not self._is_busy:
            self._context.close()


def _have_ended(context: Any, *operations: Any) -> bool:
    try:
        context.poll()
    except BlockingIOError:
        return False
    context.process_events()
    for operation in operations:  # noqa: SIM110  # a generator would cost one call per operation
        if not operation.completed:
            return False
    return True


# --- rings that must not be freed -----------------------------------------------------------------

_rings: Final = WeakSet[Ring]()


def _keep(ring: Ring) -> None:
    """Leak a ring, so that it is not freed even at interpreter exit. Freeing it would wait for its
    pending operation and consume the completion.
    """
    import ctypes

    ctypes.pythonapi.Py_IncRef(ctypes.py_object(ring._context))


def _keep_all() -> None:
    for ring in list(_rings):
        _keep(ring)
        ring._is_busy = True  # the child must not use it either


# A forked child shares the memory of its parent's rings. If the child freed one, it would consume a
# completion for which the parent would then wait forever.
at_fork(after_in_child=_keep_all)

"""Two ways to write the log without `trio.to_thread`: a thread of its own, and io_uring.

Every acknowledgement waits for a write to the log, so the cost of handing that write over matters.

`DiskThread` is one thread that does one job after the other. `trio.to_thread.run_sync` costs two to
three times as much per hop: it looks for an idle thread, copies the context, names the thread and
counts against a limiter. A single writer needs none of that. (Measured on two cores: 70-105 µs a
hop against 200-300 µs.)

`Ring` needs no thread at all: the kernel carries out writes and syncs by itself. It is used where
the system allows it.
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

from ..observe import Repeats

T = TypeVar("T")

IDLE_SECONDS: Final = 10.0
"""A thread that has had no job for this long ends."""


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
            pass  # the event loop has ended, and no task waits for the job

    def _finish(self, result: outcome.Outcome[Any]) -> None:
        if self.task is not None:
            trio.lowlevel.reschedule(self.task, result)


class _Worker:
    """The thread. While it is idle, `parked` has one item. If a caller pops the item, the thread
    gets a job from that caller. If the thread pops it, the thread ends.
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
                    self._ready.acquire()  # a caller was first: its job is on its way
                else:
                    return
            job, self.job = self.job, None
            if job is not None:
                result = outcome.capture(job.function, *job.arguments)
                # NB: the thread is parked before the answer is sent: the task that gets the answer
                # may have the next job at once.
                self.parked.append(None)
                job.report(result)


class DiskThread:
    """Runs jobs one at a time, in order, each to its end.

    The thread starts with the first job, and ends after `IDLE_SECONDS` without one. It does not
    hold up the end of the process.
    """

    def __init__(self) -> None:
        self._worker: _Worker | None = None

    async def run(self, function: Callable[..., T], *arguments: Any) -> T:
        """Run ``function(*arguments)`` in the thread and return its result. Only one call at a time
        is allowed.

        *Cancellation:* the job goes on, and its end is not reported. Bound the wait from outside,
        and count the outcome as unknown.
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
                pass  # the thread has ended, or is stuck in a job that was given up
            else:
                worker.give(job)
                return
        self._worker = _Worker()
        self._worker.give(job)


_log = logging.getLogger("trioraft.storage")
_repeats: Final = Repeats(time.monotonic)
"""There is one for all disks, because the descriptors are those of the process."""
_DESCRIPTOR_SECONDS: Final = 0.1


async def wait_for_descriptor(error: OSError) -> None:
    """Wait for a moment if a file could not be opened because the process or the system has no
    descriptor left. That passes. Then open the file again.

    Raises:
        OSError: `error` is another one.
    """
    if error.errno not in (errno.EMFILE, errno.ENFILE):
        raise error
    text = "no file can be opened for now: %s; raise the limit (ulimit -n)"
    _repeats.log(_log, logging.ERROR, "descriptors", text, error.strerror)
    await trio.sleep(_DESCRIPTOR_SECONDS)


try:
    from caio import linux_uring
except ImportError:  # another system, or a kernel that refuses
    linux_uring = None  # type: ignore[assignment]  # a module otherwise

# The ring has places for so many operations: a sync, and looks at two paths meanwhile.
_QUEUE_DEPTH: Final = 4
# The most bytes of one write: they are copied before the kernel gets them.
_PIECE_BYTES: Final = 16 << 20
# The flag of `statx` that asks for the status of the descriptor itself.
_EMPTY_PATH: Final = 0x1000
# After how many seconds a write that the kernel has put off is tried again.
_RETRY_SECONDS: Final = 0.01


class Ring:
    """Carries out one file operation after the other through io_uring, by the package `caio`.

    A thread needs the interpreter's lock after each system call, and waits long for it beside an
    application that computes. A ring needs no thread: the event loop hands an operation over, goes
    on, and is woken by a descriptor once the operation has ended.

    Linux AIO is no alternative: it writes while the operation is handed over, so a frozen file
    system would stop the event loop.

    Raises:
        OSError: the kernel has no ring for this process. Each operation raises what the system call
            of that name raises.

    *Cancellation:* the operation goes on, and its outcome is unknown. The ring cannot be used after
    that.
    """

    def __init__(self) -> None:
        if linux_uring is None:
            raise OSError(errno.ENOSYS, "the system has none, or refuses it")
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
                descriptor: int = operation.get_value()  # NB: from here on the caller closes it
                return descriptor

    async def write(self, descriptor: int, data: memoryview, offset: int) -> int:
        """Write the beginning of `data` and return how many bytes were written, as `os.pwrite`
        does.
        """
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
        """Sync as `os.fdatasync` does; with `metadata`, as `os.fsync` does. NB: sync only once,
        also after an error: a second sync could succeed and prove nothing.

        Returns: the status of `paths`. The kernel looks at them while the disk syncs, so this takes
            no time of its own.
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
        """Carry out operations at the same time, and return the first one."""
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
        """Close the descriptors of the ring, unless an operation may still be under way.
        Idempotent.
        """
        if not self._is_busy:
            self._context.close()


def _have_ended(context: Any, *operations: Any) -> bool:
    try:
        context.poll()
    except BlockingIOError:
        return False
    context.process_events()
    for operation in operations:  # noqa: SIM110  # a generator costs a call for each operation
        if not operation.completed:
            return False
    return True


# --- rings that must not be freed -----------------------------------------------------------------

_rings: Final = WeakSet[Ring]()


def _keep(ring: Ring) -> None:
    """Keep a ring from ever being freed, even at the end of the interpreter. Freeing it would
    wait for its operation, and take the outcome of the operation.
    """
    import ctypes

    ctypes.pythonapi.Py_IncRef(ctypes.py_object(ring._context))


def _keep_all() -> None:
    for ring in list(_rings):
        _keep(ring)
        ring._is_busy = True  # the child must not use it either


# A forked child has the rings of its parent, in the same memory. If the child freed a ring, it
# would take the outcome of an operation, and the parent would wait for that outcome for ever.
os.register_at_fork(after_in_child=_keep_all)

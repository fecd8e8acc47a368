"""A Trio event loop in a background thread, and the queue through which other threads use it.

`Bridge.submit` runs a coroutine function in the loop as a *job*, and passes the result to a
callback. Everything else builds on that.

Waking the loop costs a system call and a context switch, so messages are batched: the first one in
the queue wakes the loop, which then drains the queue.

Every job is completed exactly once, even if the loop exits or crashes. `_jobs` holds the pending
jobs, and whichever thread removes a job from it delivers the result.
"""

from __future__ import annotations

import atexit
import contextvars
import logging
import math
import os
import threading
from collections import deque
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from queue import SimpleQueue
from types import TracebackType
from typing import Any, Final, NamedTuple

import trio

from .._errors import BusyError, OutcomeUnknownError, TransportError, explain
from .._fairness import yielding_gil
from .._tasks import act_for, without_cancelled
from ..objects import Lease
from ._green import check_not_patched

_log = logging.getLogger("trioraft.bridge")

_JOBS_MAX: Final = 65536
"""The maximum number of calls in flight. Clients and nodes have the same limit."""

_IDLE_WORKERS_MAX: Final = 1024
"""The maximum number of idle worker tasks."""

_EXIT_SECONDS: Final = 30.0
"""How long interpreter exit waits for a bridge that was never closed."""

_BLOCK_EXIT_SECONDS: Final = 10.0
"""How long a cancelled block in the calling program may take to exit."""


class Result(NamedTuple):
    """The outcome of a job: a value or an exception."""

    value: Any = None
    error: BaseException | None = None

    def unwrap(self) -> Any:
        """Return the value, or raise the exception with its original traceback."""
        if self.error is None:
            return self.value
        try:
            raise self.error
        finally:
            del self  # avoid a reference cycle through the traceback


Reply = Callable[[Result], object]
"""Receives a job's result. It is called once, in any thread, and must not block or raise."""


class Job:
    """A coroutine function that the loop runs on behalf of another thread."""

    __slots__ = (
        "_bridge",
        "context",
        "function",
        "is_cancelled",
        "lease",
        "reply",
        "timeout",
        "worker",
    )

    def __init__(
        self, bridge: Bridge, function: Callable[[], Awaitable[Any]], reply: Reply, timeout: float
    ) -> None:
        self._bridge, self.function, self.reply, self.timeout = bridge, function, reply, timeout
        self.context: Final = contextvars.copy_context()
        self.worker: Worker | None = None
        """The worker that is running this job, if any."""
        self.is_cancelled = False
        self.lease: Lease | None = None
        """The result, if it would be renewed forever after a cancelled caller has discarded it."""

    @property
    def cancellation_error(self) -> TimeoutError:
        """The error for a job that was cancelled or timed out."""
        text = "was cancelled" if self.is_cancelled else f"timed out after {self.timeout:g} s"
        return TimeoutError(f"the call {text}; it may still be executed")

    def cancel(self) -> None:
        """Cancel the job from another thread. A result is still delivered once it has stopped."""
        self._bridge.post(self._cancel)

    def _cancel(self) -> None:
        self.is_cancelled = True
        if self.worker is not None:
            self.worker.scope.cancel()
        elif self.lease is not None:
            self.lease._give_up()


class Worker:
    """A task that runs jobs in sequence. Workers are reused because creating a task and a cancel
    scope would dominate the cost of a job.
    """

    def __init__(self, bridge: Bridge, job: Job) -> None:
        self._bridge, self._next = bridge, job
        self._task: trio.lowlevel.Task | None = None
        self.scope = trio.CancelScope()

    def take(self, job: Job) -> None:
        """Wake this idle worker with a new job."""
        self._next = job
        if self._task is not None:
            # NB: Trio reads `task.context` before each step, so it can be swapped here.
            self._task.context = job.context
            trio.lowlevel.reschedule(self._task)

    async def run(self) -> None:
        self._task = trio.lowlevel.current_task()
        job: Job | None = self._next
        while job is not None:
            with self.scope:
                while job is not None:
                    await self._execute(job)
                    may_be_cancelled = job.is_cancelled or job.timeout != math.inf
                    if may_be_cancelled and self.scope.cancel_called:  # reads the clock
                        break
                    job = await self._wait_for_job()
            if job is not None:
                self._bridge.complete(job, Result(error=job.cancellation_error))
                self.scope = trio.CancelScope()
                job = await self._wait_for_job()

    async def _execute(self, job: Job) -> None:
        job.worker = self
        if job.is_cancelled:
            self.scope.cancel()
        elif job.timeout != math.inf:
            self.scope.deadline = trio.current_time() + job.timeout
        try:
            result = tuple.__new__(Result, (await job.function(), None))
        except BaseException as error:  # noqa: ASYNC103  # passed on to the caller
            own = without_cancelled(error)
            if own is None:
                if self._bridge.is_over:
                    # NB: reply now, because the loop may wait for the caller's blocks to exit.
                    self._bridge.complete(job, Result(error=self._bridge.closed))
                raise
            result = Result(error=own)
        finally:
            job.worker = None
            del job.function  # free the arguments: an idle worker still references its last job
            if job.timeout != math.inf:
                self.scope.deadline = math.inf
        if type(result.value) is Lease:
            job.lease = result.value
            if job.is_cancelled:
                job.lease._give_up()
        self._bridge.complete(job, result)

    async def _wait_for_job(self) -> Job | None:
        """Wait for the next job. Return None if there are enough idle workers already."""
        if not self._bridge.keep(self):
            return None
        await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.SUCCEEDED)
        return self._next


class Bridge:
    """A thread that runs a Trio loop. Any other thread may call its methods."""

    def __init__(self) -> None:
        check_not_patched()
        self._messages: deque[Callable[[], object]] = deque()
        self._is_wakeup_pending = False
        self.is_over = False
        """Whether the loop has stopped accepting jobs."""
        self.root: HostedContext | None = None
        """The client or node that the other blocks in the loop use."""
        self._has_ended = False
        self._failure: BaseException | None = None
        self._jobs: set[Job] = set()
        self._idle: list[Worker] = []
        self._process = os.getpid()
        self._nursery: trio.Nursery | None = None
        self._token: trio.lowlevel.TrioToken | None = None
        self._thread: Final = threading.Thread(target=self._run, name="trioraft", daemon=True)
        self._has_begun: Final = threading.Event()

    @property
    def is_here(self) -> bool:
        """Whether the thread exists in this process. It does not in a forked child."""
        return os.getpid() == self._process

    @property
    def is_callable(self) -> bool:
        """Whether the current thread can submit jobs."""
        return not self.is_over and self.is_here and threading.get_ident() != self._thread.ident

    @property
    def nursery(self) -> trio.Nursery:
        """The nursery for tasks that outlive a job. Use it only from the loop."""
        if self._nursery is None:
            raise self.closed
        return self._nursery

    def begin(self) -> None:
        """Start the thread, and wait until its loop is running.

        Raises:
            RuntimeError: the thread could not be started.
            OSError: the loop could not get its file descriptors.
        """
        self._thread.start()
        self._has_begun.wait()
        if self._failure is not None:
            self._thread.join()
            raise self._failure
        # NB: this is a daemon thread, so that a connection that was never closed does not keep the
        # process alive.
        atexit.register(self._end_at_exit)

    def _end_at_exit(self) -> None:
        # Daemon threads may still be in their blocks. Ending the loop exits those context managers,
        # which would release their leases if the connection were still there.
        if self.root is None:
            self.end(_EXIT_SECONDS)
        elif self.is_here:
            self.run_later(partial(self._end_after, self.root))
            self._thread.join(_EXIT_SECONDS)

    async def _end_after(self, root: HostedContext) -> None:
        root.abandon()
        try:
            await root.wait_end()
        finally:
            self._end()

    def check_open(self) -> None:
        """Reject a call after the bridge has closed, when it is certain that nothing was sent.

        Raises:
            TransportError: the connection is closed.
        """
        if self.is_over and self._failure is None:
            text = "the connection was closed before this call: open another one"
            raise TransportError("closed", None, text)

    def submit(
        self, function: Callable[[], Awaitable[Any]], reply: Reply, *, timeout: float = math.inf
    ) -> Job:
        """Run `function` in the loop, with the caller's context variables.

        Args:
            timeout: seconds after which the job is cancelled and fails with `TimeoutError`.

        Raises:
            BusyError: too many calls are in flight. The job was not started.
            RuntimeError: called in a forked child, or from the loop's own thread. The job was not
                started.
        """
        if not self.is_here:
            raise RuntimeError(
                f"this object was opened in process {self._process}, before it forked: open it"
                " again in each process. Only a blocking client and its replicated objects"
                " reconnect"
            )
        if threading.get_ident() == self._thread.ident:
            raise RuntimeError(
                "a blocking call from trioraft's own thread would deadlock: call from another"
                " thread"
            )
        if len(self._jobs) >= _JOBS_MAX:
            raise BusyError(
                f"{_JOBS_MAX} calls are in flight, which is the limit: nothing was sent"
            )
        job = Job(self, function, reply, timeout)
        self._jobs.add(job)
        self._post(partial(self._start, job))
        if self.is_over:
            self.complete(job, Result(error=self.closed))
        return job

    def call(self, function: Callable[[], Awaitable[Any]], *, timeout: float = math.inf) -> Any:
        """Submit `function`, and block until it finishes.

        Raises:
            TimeoutError: it took longer than `timeout` seconds.
            BaseException: whatever `function` or `submit` raises.
        """
        results = SimpleQueue[Result]()
        job = self.submit(function, results.put, timeout=timeout)
        try:
            result = results.get()
        except BaseException:  # Ctrl-C
            job.cancel()
            raise
        return result.unwrap()

    def run_later(self, function: Callable[[], Awaitable[Any]]) -> None:
        """Run `function` in the loop and discard its result. Safe to call from a finalizer."""
        job = Job(self, function, lambda _: None, math.inf)
        self.post(partial(self._start, job))

    def post(self, message: Callable[[], object]) -> None:
        """Schedule a callback that neither blocks nor raises. Does nothing if the loop has exited
        or belongs to another process.
        """
        if self.is_here:
            self._post(message)

    def _post(self, message: Callable[[], object]) -> None:
        if self._has_ended:
            return
        self._messages.append(message)
        if self._is_wakeup_pending or self._token is None:
            return
        self._is_wakeup_pending = True
        try:
            self._token.run_sync_soon(self._take)
        except trio.RunFinishedError:
            pass

    def end(self, timeout: float | None = None) -> None:
        """Cancel all jobs, and wait for the thread to exit.

        Args:
            timeout: the maximum wait in seconds, or None to wait indefinitely.
        """
        if self.is_here:
            self.post(self._end)
            self._thread.join(timeout)
        else:
            self.is_over = True
        atexit.unregister(self._end_at_exit)

    def submit_end(self, reply: Reply) -> Job:
        """Like `end`, but without blocking: `reply` is called when the loop has exited."""
        job = Job(self, trio.sleep_forever, reply, math.inf)  # never started
        self._jobs.add(job)
        self.post(self._end)
        if self._has_ended:
            self.complete(job, Result(error=self.closed))
        return job

    @property
    def closed(self) -> OutcomeUnknownError:
        """The error for jobs that were aborted because the loop exited."""
        text = "the connection was closed"
        if self._failure is not None:
            text = f"trioraft's background event loop failed ({explain(self._failure)})"
        return OutcomeUnknownError(text, advice="the call may or may not have been executed")

    # --- in the Trio thread -----------------------------------------------------------------------

    def complete(self, job: Job, result: Result) -> None:
        """Deliver a job's result, unless it already has one."""
        try:
            self._jobs.remove(job)
        except KeyError:
            return
        job.reply(result)

    def _run(self) -> None:
        try:
            trio.run(self._serve)
        except BaseException as error:  # noqa: ASYNC103, BLE001  # reported to the callers
            self._failure = error
        # NB: set the flags first. A concurrently submitted job is then failed either here or by the
        # thread that submits it.
        self.is_over = self._has_ended = True
        for job in tuple(self._jobs):
            self.complete(job, Result(error=self.closed))
        self._messages.clear()
        self._has_begun.set()

    async def _serve(self) -> None:
        async with trio.open_nursery() as self._nursery:
            self._token = trio.lowlevel.current_trio_token()
            self._has_begun.set()
            with yielding_gil():  # lets the calling threads acquire the GIL
                await trio.sleep_forever()

    def _take(self) -> None:
        self._is_wakeup_pending = False
        for _ in range(len(self._messages)):
            self._messages.popleft()()

    def _start(self, job: Job) -> None:
        if self.is_over or self._nursery is None:
            self.complete(job, Result(error=self.closed))
        elif self._idle:
            self._idle.pop().take(job)
        else:
            job.context.run(self._nursery.start_soon, Worker(self, job).run)

    def keep(self, worker: Worker) -> bool:
        """Add a worker to the idle pool. Return False if the pool is full."""
        if len(self._idle) >= _IDLE_WORKERS_MAX:
            return False
        self._idle.append(worker)
        return True

    def _end(self) -> None:
        self.is_over = True
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()


# --- context managers and iterators, driven from other threads ------------------------------------


class WithdrawnError(Exception):
    """Entering a `HostedContext` was given up, because the process is about to end."""


class HostedContext:
    """An async context manager whose block runs outside the loop. A dedicated task enters and exits
    it, because Trio requires both to happen in the same task.
    """

    def __init__(
        self, manager: AbstractAsyncContextManager[Any], cancel: Callable[[], bool] | None
    ) -> None:
        """
        Args:
            cancel: cancels the caller's block, and returns whether that was possible. None if the
                block cannot be cancelled.
        """
        self._manager, self._cancel = manager, cancel
        self._scope: Final = trio.CancelScope()
        self._has_begun, self._has_left, self._has_ended = (trio.Event() for _ in range(3))
        self._is_entered = self._is_withdrawn = False
        self._value: Any = None
        self._raised: BaseException | None = None
        self._traceback: TracebackType | None = None
        self._error: BaseException | None = None

    async def enter(self, bridge: Bridge, caller: object) -> Any:
        """Enter the context manager for a task or thread, and return its value."""
        bridge.nursery.start_soon(self._run, caller)
        bridge.root = bridge.root or self
        try:
            await self._has_begun.wait()
            if self._is_withdrawn:
                await self._has_ended.wait()
                raise WithdrawnError
        except trio.Cancelled:
            self.abandon()
            with trio.CancelScope(shield=True):
                await self._has_ended.wait()
            raise
        if self._has_ended.is_set():
            self._raise_error()
        self._is_entered = True
        return self._value

    def withdraw(self) -> None:
        """Make `enter` raise `WithdrawnError`, unless it has returned and the block may run."""
        if not self._is_entered:
            self._is_withdrawn = True
            self.abandon()

    def abandon(self) -> None:
        """Exit the context manager by cancellation, because the caller never entered the block."""
        self._cancel = None
        self._scope.cancel()

    def leave(self, raised: BaseException | None) -> None:
        """Report that the caller's block has exited, with `raised` as its exception."""
        self._raised = raised
        self._traceback = None if raised is None else raised.__traceback__
        self._has_left.set()

    async def wait_end(self) -> bool:
        """Wait for the context manager to exit. Return whether it suppressed the block's exception.

        Raises:
            BaseException: the context manager raised an exception of its own.
        """
        try:
            await self._has_ended.wait()
        except trio.Cancelled:
            self._scope.cancel()
            with trio.CancelScope(shield=True):
                await self._has_ended.wait()
            raise
        if self._error is None:
            return True
        if self._error is self._raised:  # not suppressed: restore the original traceback
            self._error.__traceback__, self._traceback = self._traceback, None
            return False
        self._raise_error()
        return True

    def _raise_error(self) -> None:
        error, self._error, self._raised = self._error, None, None
        try:
            if error is not None:
                raise error
        finally:
            del error  # avoid a reference cycle through the traceback

    async def _run(self, caller: object) -> None:
        act_for(caller)
        try:
            with self._scope:
                async with self._manager as self._value:
                    self._has_begun.set()
                    await self._wait_block()
        except BaseException as error:  # noqa: ASYNC103  # passed on to the block
            self._error = without_cancelled(error)
            if self._error is None:
                raise
            if self._has_begun.is_set() and not self._has_left.is_set():
                text = "a block is still running although its context manager has exited: %s"
                _log.error(text, explain(self._error))
        finally:
            self._has_ended.set()
            self._has_begun.set()

    async def _wait_block(self) -> None:
        """Mirror the caller's block: wait while it runs, and raise what it raises."""
        try:
            await self._has_left.wait()
        except trio.Cancelled:  # noqa: ASYNC103  # the block's own exception takes precedence
            if self._cancel is not None and self._cancel():
                # The context manager's cleanup may assume that the block has exited.
                with trio.move_on_after(_BLOCK_EXIT_SECONDS, shield=True):
                    await self._has_left.wait()
            if self._raised is None:
                raise
        if self._raised is not None:
            raise self._raised


class HostedIterator:
    """An async iterator that is advanced from outside the loop."""

    def __init__(self, iterable: AsyncIterable[Any]) -> None:
        self._iterable = iterable
        self._iterator: AsyncIterator[Any] | None = None
        self._number = 0
        self._item: Any = None

    async def take(self, number: int) -> Any:
        """Return item `number`, counting from 1. The last item can be requested again, in case the
        caller was cancelled before receiving it.
        """
        if self._iterator is None:
            self._iterator = aiter(self._iterable)
        if number > self._number:
            self._item = await anext(self._iterator)
            self._number = number
        return self._item

    async def close(self) -> None:
        """Close the iterator if it supports `aclose`."""
        close = getattr(self._iterator, "aclose", None)
        if close is not None:
            await close()

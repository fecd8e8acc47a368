"""A Trio loop in a thread of its own, and the way into it for other threads.

`Bridge.submit` has the loop run a coroutine function as a task, and hands the result to a *reply*,
a function of the caller. Everything else is made of that.

**Many calls, one wake-up.** Waking a loop takes a system call and a switch of threads. So messages
to the loop stand in one queue. The first one wakes the loop, and the loop takes all that have come
by then.

**Every job is answered exactly once**, also if the loop ends or fails meanwhile. `_jobs` has the
jobs without an answer, and the thread that removes a job from it answers the job.

The parts, in this order: jobs and the tasks that run them; `Bridge`; and what a program outside
uses step by step: blocks (`Held`) and iterations (`Items`) of objects that live in the loop.
"""

from __future__ import annotations

import atexit
import contextvars
import inspect
import logging
import math
import os
import threading
from collections import deque
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import lru_cache
from queue import SimpleQueue
from types import TracebackType
from typing import Any, Final, NamedTuple

import trio

from .._errors import BusyError, OutcomeUnknownError, TransportError, explain
from .._fairness import giving_way
from ..replicated import Method

_log = logging.getLogger("trioraft.bridge")

_JOBS_MAX: Final = 65536
"""Calls that may be under way. A client and a node have the same limit."""

_RESTING_MAX: Final = 1024
"""Tasks that wait for a further job."""

_EXIT_SECONDS: Final = 30.0
"""How long the end of the program waits for a bridge that was never closed."""

_BODY_SECONDS: Final = 10.0
"""How long a block outside that was cancelled may take to end."""


class Result(NamedTuple):
    """What became of a job."""

    value: Any = None
    error: BaseException | None = None

    def unwrap(self) -> Any:
        """Return the value, or raise the error with the traceback that it has."""
        if self.error is None:
            return self.value
        try:
            raise self.error
        finally:
            del self  # otherwise the error and its traceback would keep each other alive


def without_cancelled(error: BaseException) -> BaseException | None:
    """Return an error without the cancellations in it; None: it has nothing else."""
    if isinstance(error, BaseExceptionGroup):
        return error.split(trio.Cancelled)[1]
    return None if isinstance(error, trio.Cancelled) else error


Reply = Callable[[Result], object]
"""Takes the result of a job. It is called once, in any thread, and must neither wait nor raise."""


class Job:
    """A coroutine function that the loop runs for a caller outside of it."""

    __slots__ = ("_bridge", "context", "function", "is_cancelled", "reply", "timeout", "worker")

    def __init__(
        self, bridge: Bridge, function: Callable[[], Awaitable[Any]], reply: Reply, timeout: float
    ) -> None:
        self._bridge, self.function, self.reply, self.timeout = bridge, function, reply, timeout
        self.context: Final = contextvars.copy_context()
        self.worker: Worker | None = None
        """The task that runs this job at the moment."""
        self.is_cancelled = False

    @property
    def cut_off(self) -> TimeoutError:
        """The error of a job that was cancelled."""
        text = "was cancelled" if self.is_cancelled else f"has no answer after {self.timeout:g} s"
        return TimeoutError(f"the call {text}; it may be carried out all the same")

    def cancel(self) -> None:
        """Cancel the task. Its result comes all the same, once the task has ended. To be called
        outside of the loop.
        """
        self._bridge.post(self._cancel)

    def _cancel(self) -> None:
        self.is_cancelled = True
        if self.worker is not None:
            self.worker.scope.cancel()


class Worker:
    """A task that runs jobs, one after the other. A task and a cancel scope for each job would take
    longer than everything else that the loop does for it.
    """

    def __init__(self, bridge: Bridge, job: Job) -> None:
        self._bridge, self._next = bridge, job
        self._task: trio.lowlevel.Task | None = None
        self.scope = trio.CancelScope()

    def take(self, job: Job) -> None:
        """Go on with a job, after `_rest`."""
        self._next = job
        if self._task is not None:
            # NB: Trio runs each step of a task in the context that the task has by then.
            self._task.context = job.context
            trio.lowlevel.reschedule(self._task)

    async def run(self) -> None:
        self._task = trio.lowlevel.current_task()
        job: Job | None = self._next
        while job is not None:
            with self.scope:
                while job is not None:
                    await self._carry_out(job)
                    if self.scope.cancel_called:
                        break
                    job = await self._rest()
            if job is not None:
                self._bridge.answer(job, Result(error=job.cut_off))
                self.scope = trio.CancelScope()
                job = await self._rest()

    async def _carry_out(self, job: Job) -> None:
        job.worker = self
        if job.is_cancelled:
            self.scope.cancel()
        elif job.timeout != math.inf:
            self.scope.deadline = trio.current_time() + job.timeout
        try:
            result = Result(await job.function())
        except BaseException as error:  # noqa: ASYNC103  # it belongs to the caller
            own = without_cancelled(error)
            if own is None:
                if self._bridge.is_over:
                    # NB: now, because blocks outside may have to end before the loop does.
                    self._bridge.answer(job, Result(error=self._bridge.closed))
                raise
            result = Result(error=own)
        finally:
            job.worker = None
            del job.function  # it has the arguments, and this task keeps the job while it rests
            self.scope.deadline = math.inf
        self._bridge.answer(job, result)

    async def _rest(self) -> Job | None:
        """Wait for the next job; None: enough tasks do so already."""
        if not self._bridge.keep(self):
            return None
        await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.SUCCEEDED)
        return self._next


class Bridge:
    """A thread with a Trio loop. Its methods may be called in any other thread."""

    def __init__(self) -> None:
        self._messages: deque[Callable[[], object]] = deque()
        self._is_called = False
        self.is_over = False
        """The loop takes no more jobs."""
        self._has_ended = False
        self._failure: BaseException | None = None
        self._jobs: set[Job] = set()
        self._resting: list[Worker] = []
        self._process = os.getpid()
        self._nursery: trio.Nursery | None = None
        self._token: trio.lowlevel.TrioToken | None = None
        self._thread: Final = threading.Thread(target=self._run, name="trioraft", daemon=True)
        self._has_begun: Final = threading.Event()

    @property
    def is_here(self) -> bool:
        """Whether the thread is in this process. A process that was forked does not have it."""
        return os.getpid() == self._process

    @property
    def nursery(self) -> trio.Nursery:
        """For tasks that last longer than a job. To be used in the loop."""
        if self._nursery is None:
            raise self.closed
        return self._nursery

    def begin(self) -> None:
        """Start the thread, and wait until its loop runs.

        Raises:
            RuntimeError: the system gives no thread.
            OSError: the system gives no descriptors for the loop.
        """
        self._thread.start()
        self._has_begun.wait()
        if self._failure is not None:
            self._thread.join()
            raise self._failure
        # NB: a thread that the interpreter waits for would keep a program alive that forgot to
        # close its connection.
        atexit.register(self.end, _EXIT_SECONDS)

    def check_open(self) -> None:
        """Refuse a call that comes after the end: it is certain that nothing is sent.

        Raises:
            TransportError: the connection was closed.
        """
        if self.is_over and self._failure is None:
            text = "the connection was closed before this call: open another one"
            raise TransportError("closed", None, text)

    def submit(
        self, function: Callable[[], Awaitable[Any]], reply: Reply, *, timeout: float = math.inf
    ) -> Job:
        """Have the loop run `function` as a task with the context variables of the caller.

        Args:
            timeout: seconds after which the task is cancelled. The result is a `TimeoutError` then.

        Raises:
            BusyError: too many calls are under way. Nothing has happened.
            RuntimeError: this process was forked from the one that has the loop, or this is the
                thread of the loop. Nothing has happened.
        """
        if not self.is_here:
            raise RuntimeError(
                f"this connection was opened in process {self._process}, before it forked: open"
                " one in each process"
            )
        if threading.get_ident() == self._thread.ident:
            raise RuntimeError(
                "this thread runs the loop that the call would wait for: call from another one"
            )
        if len(self._jobs) >= _JOBS_MAX:
            raise BusyError(
                f"{_JOBS_MAX} calls of this program are under way, and that is the limit: nothing"
                " was sent"
            )
        job = Job(self, function, reply, timeout)
        self._jobs.add(job)
        self.post(lambda: self._start(job))
        if self.is_over:
            self.answer(job, Result(error=self.closed))
        return job

    def call(self, function: Callable[[], Awaitable[Any]], *, timeout: float = math.inf) -> Any:
        """Run `function` in the loop, as `submit` does, and wait for it in this thread.

        Raises:
            TimeoutError: it took longer than `timeout` seconds.
            BaseException: what `function` raises, or `submit`.
        """
        answers = SimpleQueue[Result]()
        job = self.submit(function, answers.put, timeout=timeout)
        try:
            result = answers.get()
        except BaseException:  # Ctrl-C
            job.cancel()
            raise
        return result.unwrap()

    def run_later(self, function: Callable[[], Awaitable[Any]]) -> None:
        """Have the loop run `function` for no caller. May be called at any moment, as by the
        garbage collector.
        """
        job = Job(self, function, lambda _: None, math.inf)
        self.post(lambda: self._start(job))

    def post(self, message: Callable[[], object]) -> None:
        """Have the loop call a function that neither waits nor raises. If the loop has ended, or
        runs in another process, this does nothing.
        """
        if self._has_ended or not self.is_here:
            return
        self._messages.append(message)
        if self._is_called or self._token is None:
            return
        self._is_called = True
        try:
            self._token.run_sync_soon(self._take)
        except trio.RunFinishedError:
            pass

    def end(self, patience: float | None = None) -> None:
        """Cancel all jobs, and wait until loop and thread have ended.

        Args:
            patience: seconds to wait at most; None: as long as it takes.
        """
        if self.is_here:
            self.post(self._end)
            self._thread.join(patience)
        atexit.unregister(self.end)

    def submit_end(self, reply: Reply) -> Job:
        """Cancel all jobs, and call `reply` when the loop has ended: for callers that cannot wait
        in `end` meanwhile.
        """
        job = Job(self, trio.sleep_forever, reply, math.inf)  # it never starts
        self._jobs.add(job)
        self.post(self._end)
        if self._has_ended:
            self.answer(job, Result(error=self.closed))
        return job

    @property
    def closed(self) -> OutcomeUnknownError:
        """The error of jobs that the end of the loop has cut off."""
        text = "the connection was closed"
        if self._failure is not None:
            text = f"the loop behind the connection has failed ({explain(self._failure)})"
        return OutcomeUnknownError(text, advice="the call may or may not have been carried out")

    # --- in the thread ----------------------------------------------------------------------------

    def answer(self, job: Job, result: Result) -> None:
        """Answer a job, unless it has its answer."""
        try:
            self._jobs.remove(job)
        except KeyError:
            return
        job.reply(result)

    def _run(self) -> None:
        try:
            trio.run(self._serve)
        except BaseException as error:  # noqa: ASYNC103, BLE001  # the callers hear of it
            self._failure = error
        # NB: in this order. A job that comes now is answered here, or by its own thread.
        self.is_over = self._has_ended = True
        for job in tuple(self._jobs):
            self.answer(job, Result(error=self.closed))
        self._messages.clear()
        self._has_begun.set()

    async def _serve(self) -> None:
        async with trio.open_nursery() as self._nursery:
            self._token = trio.lowlevel.current_trio_token()
            self._has_begun.set()
            with giving_way():  # to the threads of the callers
                await trio.sleep_forever()

    def _take(self) -> None:
        self._is_called = False
        for _ in range(len(self._messages)):
            self._messages.popleft()()

    def _start(self, job: Job) -> None:
        if self.is_over or self._nursery is None:
            self.answer(job, Result(error=self.closed))
        elif self._resting:
            self._resting.pop().take(job)
        else:
            job.context.run(self._nursery.start_soon, Worker(self, job).run)

    def keep(self, worker: Worker) -> bool:
        """Note a task that could run another job; False: there are enough of them."""
        if len(self._resting) >= _RESTING_MAX:
            return False
        self._resting.append(worker)
        return True

    def _end(self) -> None:
        self.is_over = True
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()


# --- what is used step by step, in the loop -------------------------------------------------------


def lives_in_loop(value: object) -> bool:
    """Whether an object can only be used in the loop: it has something to await."""
    kind: Any = type(value)
    return _has_awaitables(kind)


@lru_cache(512)
def _has_awaitables(kind: type) -> bool:
    return any(
        inspect.iscoroutinefunction(each) or isinstance(each, Method) or name == "__aiter__"
        for base in kind.__mro__
        for name, each in vars(base).items()
    )


class Held:
    """An asynchronous context manager whose block runs outside of the loop. A task of its own
    enters the manager and leaves it, as Trio wants it.
    """

    def __init__(
        self, manager: AbstractAsyncContextManager[Any], cancel: Callable[[], bool] | None
    ) -> None:
        """
        Args:
            cancel: has the block outside cancelled, and returns whether there is one. None: the
                block cannot be cancelled.
        """
        self._manager, self._cancel = manager, cancel
        self._scope: Final = trio.CancelScope()
        self._has_begun, self._has_left, self._has_ended = (trio.Event() for _ in range(3))
        self._value: Any = None
        self._raised: BaseException | None = None
        self._traceback: TracebackType | None = None
        self._error: BaseException | None = None

    async def enter(self, bridge: Bridge) -> Any:
        """Enter the manager, and return what it gives."""
        bridge.nursery.start_soon(self._run)
        try:
            await self._has_begun.wait()
        except trio.Cancelled:
            self.give_up()
            with trio.CancelScope(shield=True):
                await self._has_ended.wait()
            raise
        if self._has_ended.is_set():
            self._raise_error()
        return self._value

    def give_up(self) -> None:
        """End the manager as if its block were cancelled, because there is no block."""
        self._cancel = None
        self._scope.cancel()

    def leave(self, raised: BaseException | None) -> None:
        """The block outside has ended, with this exception."""
        self._raised = raised
        self._traceback = None if raised is None else raised.__traceback__
        self._has_left.set()

    async def wait_end(self) -> bool:
        """Wait until the manager has ended. Return whether it has dealt with the exception of the
        block.

        Raises:
            BaseException: another exception than the block did.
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
        if self._error is self._raised:  # the block goes on with it, as if it had never been here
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
            del error  # otherwise the error and its traceback would keep each other alive

    async def _run(self) -> None:
        try:
            with self._scope:
                async with self._manager as self._value:
                    self._has_begun.set()
                    await self._wait_block()
        except BaseException as error:  # noqa: ASYNC103  # it belongs to the block
            self._error = without_cancelled(error)
            if self._error is None:
                raise
            if self._has_begun.is_set() and not self._has_left.is_set():
                text = "a block goes on although what it holds has ended: %s"
                _log.error(text, explain(self._error))
        finally:
            self._has_ended.set()
            self._has_begun.set()

    async def _wait_block(self) -> None:
        """Stand in for the block: wait as long as it runs, and raise what it raises."""
        try:
            await self._has_left.wait()
        except trio.Cancelled:  # noqa: ASYNC103  # what the block raises counts more
            if self._cancel is not None and self._cancel():
                # What the manager does next may rely on the end of the block.
                with trio.move_on_after(_BODY_SECONDS, shield=True):
                    await self._has_left.wait()
            if self._raised is None:
                raise
        if self._raised is not None:
            raise self._raised


class Items:
    """An iteration whose loop runs outside."""

    def __init__(self, iterable: AsyncIterable[Any]) -> None:
        self._iterable = iterable
        self._iterator: AsyncIterator[Any] | None = None
        self._number = 0
        self._item: Any = None

    async def take(self, number: int) -> Any:
        """Return an item by its number, from 1 on: the next one, or again the last one if the
        caller was cancelled before it came.
        """
        if self._iterator is None:
            self._iterator = aiter(self._iterable)
        if number > self._number:
            self._item = await anext(self._iterator)
            self._number = number
        return self._item

    async def close(self) -> None:
        """End the iteration, if that needs anything."""
        close = getattr(self._iterator, "aclose", None)
        if close is not None:
            await close()

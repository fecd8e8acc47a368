"""The proxies for asyncio, and `open_on_asyncio`, which returns the first of them.

This is the only module that imports asyncio. Cancellation follows asyncio's conventions:

- A cancelled task resumes once its call has been cancelled in the Trio loop.
- A block is cancelled the way `asyncio.timeout` does it: with `Task.cancel`, followed by
  `Task.uncancel` on exit.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import (
    AbstractAsyncContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from functools import partial, wraps
from types import FrameType, MethodType, TracebackType
from typing import Any, Final, Self
from weakref import WeakSet

from .._errors import OutcomeUnknownError, RaftError
from ._remote import Remote, proxy_class
from ._signals import is_main_thread, on_sigterm
from ._thread import Bridge, HostedContext, Job, Result, WithdrawnError
from ._unwinding import LeaseBlock, is_unwinding

_BUSY: Final = 0.8
"""An asyncio loop counts as busy above this CPU utilization."""

_LATE: Final = 2e-3
"""It also counts as busy if its timers fire more than this many seconds late."""

_PAUSE: Final = 50e-6
"""Seconds that a busy loop sleeps to release the GIL. The OS roughly doubles it."""

_WORK: Final = 1e-3
"""Seconds between two sleeps of a busy loop."""

_IDLE: Final = 0.05
"""Seconds between two checks of a loop that is not busy."""

_POLL: Final = 0.01
"""Seconds between two checks while blocks unwind after SIGTERM."""

_TASK_DEPTH: Final = 8
"""Loop iterations that a cancellation gets to reach child tasks, one per level of task groups."""

_terminated: Final = WeakSet[asyncio.Task[Any]]()
"""The tasks that are unwinding after SIGTERM. Another cancellation would abort their cleanup."""

_to_terminate: Final[deque[_LeaseBlock]] = deque()


class _Call:
    """A pending call from an asyncio task."""

    __slots__ = ("future", "is_over")

    def __init__(self, future: asyncio.Future[Result]) -> None:
        self.future, self.is_over = future, False


class AsyncioGateway:
    """Submits calls from one asyncio loop to a bridge, and delivers their results."""

    def __init__(self, bridge: Bridge) -> None:
        self.bridge: Final = bridge
        try:
            self.loop: Final = asyncio.get_running_loop()
        except RuntimeError:
            raise RuntimeError(
                "no Trio or asyncio event loop is running: in blocking code, use the function of"
                " the same name in trioraft.blocking"
            ) from None
        self._results: deque[tuple[_Call, Result]] = deque()
        self._is_wakeup_pending = False
        self._checked_at = self._used = 0.0
        self._due = math.inf
        self._next_check: asyncio.TimerHandle | None = None
        self.leases: Final[set[LeaseBlock]] = set()

    def call(self, function: Callable[[], Awaitable[Any]]) -> Awaitable[Any]:
        """Run a coroutine function in the Trio loop, and return its result.

        Raises:
            BaseException: whatever the function raises.
            RuntimeError: the caller is not on the asyncio loop that opened the connection.
        """
        return self._wait(partial(self.bridge.submit, function))

    def start(self, function: Callable[[], Awaitable[Any]]) -> Future[Any]:
        """The reverse of `call`: from the Trio loop, start a coroutine function on asyncio."""

        async def run() -> Any:
            return await function()

        return asyncio.run_coroutine_threadsafe(run(), self.loop)

    def yield_gil(self) -> None:
        """Release the GIL periodically while the asyncio loop is busy. Reschedules itself.

        A loop that always has work releases the GIL too briefly for the Trio thread to acquire it
        (see `_fairness`). Without this, a call took 4 s next to a task that computed in 1 ms
        slices.
        """
        now, used = time.perf_counter(), time.thread_time()
        is_busy = now > self._due + _LATE or used > self._used + _BUSY * (now - self._checked_at)
        if is_busy:
            time.sleep(_PAUSE)
        pause = _WORK if is_busy else _IDLE
        self._checked_at, self._used, self._due = now, used, time.perf_counter() + pause
        self._next_check = self.loop.call_later(pause, self.yield_gil)

    async def wait_unwound(self) -> None:
        """After SIGTERM, wait for the blocks of other tasks, which need the connection to exit."""
        if is_unwinding() and is_main_thread() and (task := asyncio.current_task()):
            _terminated.add(task)
            while is_unwinding() and any(each.owner is not task for each in self.leases):
                with suppress(asyncio.CancelledError):  # SIGTERM is postponed for a limited time
                    await asyncio.sleep(_POLL)

    async def end(self) -> None:
        """Stop the bridge without blocking the asyncio loop."""
        if self.bridge.is_here:  # a forked child has no thread to wait for
            with suppress(RaftError):  # reports that the bridge is closed
                await self._wait(self.bridge.submit_end)
        self.bridge.end()
        if self._next_check is not None:
            self._next_check.cancel()

    async def _wait(self, submit: Callable[[Callable[[Result], object]], Job]) -> Any:
        if asyncio.get_running_loop() is not self.loop:
            raise RuntimeError(
                "this connection belongs to another event loop: open one in each loop"
            )
        call = _Call(self.loop.create_future())
        job = submit(partial(self._queue_result, call))
        try:
            result = await call.future
        except asyncio.CancelledError:
            job.cancel()
            while not call.is_over:
                call.future = self.loop.create_future()
                with suppress(asyncio.CancelledError):
                    await call.future
            raise
        if result.error is None:
            return result.value
        if isinstance(result.error, OutcomeUnknownError) and result.error._fate is not None:
            vars(result.error)["fate"] = MethodType(_fate, partial(self.call, result.error._fate))
        return result.unwrap()

    def _queue_result(self, call: _Call, result: Result) -> None:
        """Queue a result for the asyncio loop. Runs in the Trio thread."""
        self._results.append((call, result))
        if not self._is_wakeup_pending:
            self._is_wakeup_pending = True
            self.wake(self._deliver)

    def wake(self, function: Callable[[], object]) -> bool:
        """Schedule a function on the asyncio loop. Return False if that loop is closed."""
        try:
            self.loop.call_soon_threadsafe(function)
        except RuntimeError:  # the loop is closed
            return False
        return True

    def _deliver(self) -> None:
        self._is_wakeup_pending = False
        for _ in range(len(self._results)):
            call, result = self._results.popleft()
            call.is_over = True
            if not call.future.done():
                call.future.set_result(result)


@wraps(OutcomeUnknownError.fate)
async def _fate(find: Callable[[], Awaitable[Any]], /) -> Any:
    # Replaces the method on errors that cross the bridge, because it waits in the Trio loop.
    with suppress(OutcomeUnknownError):  # the bridge has closed
        return await find()
    return "unknown"


class _Block:
    """An `async with` block in an asyncio task."""

    def __init__(self, gateway: AsyncioGateway, manager: AbstractAsyncContextManager[Any]) -> None:
        self._gateway = gateway
        self._held: Final = HostedContext(manager, partial(gateway.wake, self._cancel))
        self._task: asyncio.Task[Any] | None = None
        """The task that is inside the block, if any."""
        self._must_end = self._is_cancelled = False
        self._cancelling = 0

    async def enter(self) -> Any:
        task = asyncio.current_task()
        try:
            value = await self._gateway.call(partial(self._held.enter, self._gateway.bridge, task))
        except asyncio.CancelledError:
            self._gateway.bridge.post(self._held.abandon)
            raise
        self._task = task
        if self._task is not None:
            self._cancelling = self._task.cancelling()
        if self._must_end:
            self._cancel()
        return value

    def _cancel(self) -> None:
        """Cancel the block for its context manager, or as soon as it is entered."""
        self._must_end = True
        if self._task is not None:
            self._is_cancelled = self._task.cancel()
            if not self._is_cancelled:  # the task finished without leaving the block
                self._gateway.bridge.post(partial(self._held.leave, None))

    async def leave(self, raised: BaseException | None) -> bool:
        task, self._task = self._task, None
        is_ours = False
        if self._is_cancelled and task is not None:
            is_cancelled_by_others = task.uncancel() > self._cancelling
            is_ours = not is_cancelled_by_others and isinstance(raised, asyncio.CancelledError)
        self._gateway.bridge.post(partial(self._held.leave, None if is_ours else raised))
        return await self._gateway.call(self._held.wait_end) or is_ours


class _LeaseBlock(_Block):
    """A block that SIGTERM unwinds."""

    _lease: LeaseBlock

    async def enter(self) -> Any:
        gateway, task = self._gateway, asyncio.current_task()
        withdraw = partial(gateway.bridge.post, self._held.withdraw)
        self._lease = LeaseBlock(task, withdraw, partial(gateway.wake, self._queue_termination))
        gateway.leases.add(self._lease)
        try:
            value = await super().enter()
        except WithdrawnError:
            if task is not None:
                _terminated.add(task)
            self._end()
            raise asyncio.CancelledError from None
        except BaseException:
            self._end()
            raise
        self._lease.begin()
        return value

    async def leave(self, raised: BaseException | None) -> bool:
        self._lease.stage = "leaving"
        if is_unwinding() and self._task and isinstance(raised, asyncio.CancelledError):
            _terminated.add(self._task)
        try:
            return await super().leave(raised)
        finally:
            self._end()

    def _end(self) -> None:
        self._gateway.leases.discard(self._lease)
        self._lease.end()

    def _queue_termination(self) -> None:
        _to_terminate.append(self)
        if len(_to_terminate) == 1:
            _terminate_next(self._gateway.loop, _TASK_DEPTH)

    def terminate(self) -> None:
        """Cancel the task, unless it is being cancelled already."""
        if self._task is None or self._task in _terminated:
            return
        if self._task.done():  # another task does the work, and only the signal can stop it
            self._end()
        elif self._task.cancelling() > self._cancelling:  # a timeout may yet take that back
            self._gateway.loop.call_later(_POLL, self.terminate)
        else:
            _terminated.add(self._task)
            self._task.cancel()


def _terminate_next(loop: asyncio.AbstractEventLoop, delay: int) -> None:
    """Cancel blocks oldest first, `delay` loop iterations apart. A task group inside one block then
    cancels its own tasks, and each of them is cancelled only once.
    """
    if not delay:
        _to_terminate.popleft().terminate()
    if _to_terminate:
        loop.call_soon(_terminate_next, loop, delay - 1 if delay else _TASK_DEPTH)


class AsyncioRemote(Remote):
    """A proxy for asyncio: asynchronous methods are awaited, and synchronous ones stay
    synchronous.
    """

    _PREFIX = "Asyncio"
    _MISUSES = (
        ("__aenter__", ("__enter__", "__exit__"), "use `async with`, not `with`"),
        ("__aiter__", ("__iter__",), "use `async for`, not `for`"),
    )

    _block: _Block | None = None

    def __init__(self, gateway: AsyncioGateway, target: Any) -> None:
        super().__init__(gateway.bridge, target)
        self._gateway = gateway

    @property  # type: ignore[misc]  # makes `isinstance` see the target's class
    def __class__(self) -> type:
        return type(self._target)

    def __repr__(self) -> str:
        return f"<{type(self._target).__name__}, for asyncio>"

    def _new_proxy(self, target: Any) -> Remote:
        return proxy_class(AsyncioRemote, type(target))(self._gateway, target)

    @classmethod
    def _forwarder(cls, name: str, *, is_async: bool, returns_data: bool) -> Callable[..., Any]:
        if not is_async:
            return super()._forwarder(name, is_async=is_async, returns_data=returns_data)

        async def forward(self: AsyncioRemote, /, *args: Any, **kwargs: Any) -> Any:
            self._bridge.check_open()
            result = await self._gateway.call(self._prepare(name, args, kwargs))
            return result if returns_data else self._wrap(result)

        return forward

    async def __aenter__(self) -> Any:
        if self._block is not None:
            raise RuntimeError(f"{self!r} is in use by another `async with` already")
        self._block = (_LeaseBlock if self._is_lease else _Block)(self._gateway, self._target)
        try:
            return self._wrap(await self._block.enter())
        except BaseException:
            self._block = None
            raise

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        block, self._block = self._block, None
        return block is not None and self._bridge.is_here and await block.leave(error)

    def __aiter__(self) -> Self:
        return self._begin_items()

    async def __anext__(self) -> Any:
        return self._deliver(await self._gateway.call(self._take_item()))

    @classmethod
    def _additions(cls, kind: type) -> dict[str, Any]:
        return {"aclose": _stop_iteration} if hasattr(kind, "__aiter__") else {}


async def _stop_iteration(self: AsyncioRemote) -> None:
    """Stop an iteration early."""
    if self._items is not None:
        items, self._items = self._items, None
        await self._gateway.call(items.close)


@asynccontextmanager
async def open_on_asyncio(
    manager: AbstractAsyncContextManager[Any], *, is_node: bool
) -> AsyncIterator[Any]:
    """Start a bridge, and enter `manager` in its loop for the duration of an asyncio block.

    Args:
        is_node: cancel the block on SIGTERM, unless the program has its own handler.
    """
    with _ended_by_sigterm() if is_node else nullcontext():
        gateway = AsyncioGateway(Bridge())
        gateway.bridge.begin()
        gateway.yield_gil()
        try:
            async with AsyncioRemote(gateway, manager) as value:
                try:
                    yield value
                finally:
                    await gateway.wait_unwound()
        finally:
            await gateway.end()


@contextmanager
def _ended_by_sigterm() -> Iterator[None]:
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    numbers: list[int] = []

    def end(number: int, _frame: FrameType | None) -> None:
        numbers.append(number)
        if task is not None and (task not in _terminated or len(numbers) > 1):
            loop.call_soon_threadsafe(task.cancel)

    with on_sigterm(end):
        try:
            yield
        except asyncio.CancelledError:
            if numbers:  # SIGTERM caused this cancellation
                raise SystemExit(128 + numbers[0]) from None  # noqa: ASYNC104  # see above
            raise
        if numbers and task in _terminated:  # it was not cancelled again
            raise SystemExit(128 + numbers[0])

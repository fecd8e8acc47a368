"""Proxies through which asyncio and blocking code use objects in the bridge's Trio loop.

`Remote` is the base class. `Portal` is the entry point for blocking code, and `open_on_asyncio` the
one for asyncio. This is the only module that imports asyncio, and it uses it only to wait for
results. Cancellation follows asyncio's conventions:

- A cancelled task resumes once its call has been cancelled in the Trio loop.
- A block is cancelled the way `asyncio.timeout` does it: with `Task.cancel`, followed by
  `Task.uncancel` on exit.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from functools import partial
from types import FrameType, TracebackType
from typing import Any, Final, NoReturn, Self, TypeVar, cast, overload

from .._errors import ConfigError, RaftError, repr_of
from .._types import GroupId
from ..replicated import Blocking, Method, Replicated
from ._signals import on_sigterm
from ._thread import Bridge, HostedContext, HostedIterator, Job, Result, lives_in_loop

B = TypeVar("B", bound=Blocking)


class Remote:
    """A proxy for an object in the Trio loop. Results that belong to the loop are proxied too."""

    _items: HostedIterator | None = None
    _number = 1
    """The sequence number of the next item, when iterating."""

    def __init__(self, bridge: Bridge, target: Any, timeout: float = math.inf) -> None:
        self._bridge, self._target, self._timeout = bridge, target, timeout

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        found = getattr(self._target, name)
        return self._bind(name, found) if callable(found) else self._wrap(found)

    def _bind(self, _name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        return partial(self._call, function)

    def _call(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function in the loop, blocking this thread until it returns."""

        async def call() -> Any:
            result = function(*args, **kwargs)
            return await result if inspect.isawaitable(result) else result

        self._bridge.check_open()
        return self._wrap(self._bridge.call(call, timeout=self._timeout))

    def _wrap(self, value: Any) -> Any:
        return self._like(value) if lives_in_loop(value) else value

    def _like(self, target: Any) -> Remote:
        raise NotImplementedError

    def _begin_items(self) -> Self:
        self._items = HostedIterator(self._target)
        return self

    def _take_item(self) -> Callable[[], Awaitable[Any]]:
        """Return a function that fetches the next item. After a cancelled fetch, it returns the
        same item again.
        """
        if self._items is None:
            self._begin_items()
        return partial(cast(HostedIterator, self._items).take, self._number)

    def __del__(self) -> None:
        if self._items is not None:
            self._bridge.run_later(self._items.close)


# --- blocking code --------------------------------------------------------------------------------


class _BlockingRemote(Remote):
    """A proxy that needs no `await`, and supports `with` and `for` instead of their async forms."""

    _held: HostedContext | None = None

    def __repr__(self) -> str:
        return f"<{type(self._target).__name__}, for blocking code>"

    def _like(self, target: Any) -> Remote:
        return _BlockingRemote(self._bridge, target, self._timeout)

    def __enter__(self) -> Any:
        if self._held is not None:
            raise RuntimeError(f"{self!r} is in use by another `with` already")
        return self._wrap(self._enter())

    def _enter(self) -> Any:
        held = self._held = HostedContext(self._target, None)
        try:
            return self._bridge.call(partial(held.enter, self._bridge), timeout=self._timeout)
        except BaseException:
            self._held = None
            self._bridge.post(held.abandon)
            raise

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        held, self._held = self._held, None
        if held is None or not self._bridge.is_here:
            return False
        self._bridge.post(partial(held.leave, error))
        return bool(self._bridge.call(held.wait_end))

    def __iter__(self) -> Self:
        return self._begin_items()

    def __next__(self) -> Any:
        try:
            item = self._bridge.call(self._take_item())
        except StopAsyncIteration:
            raise StopIteration from None
        self._number += 1
        return self._wrap(item)


class Portal(_BlockingRemote):
    """A thread-safe, blocking proxy for a `Cluster` or a `MultiRaftManager`, with all its methods.

    `trioraft.blocking.connect` and `trioraft.blocking.open_manager` return one. It closes when its
    ``with`` block ends, when `close` is called, or when the program exits.
    """

    def __init__(self, manager: AbstractAsyncContextManager[Any], *, is_node: bool) -> None:
        bridge = Bridge()
        bridge.begin()
        super().__init__(bridge, manager, math.inf)
        self._is_node = is_node
        self._signals: Final = ExitStack()
        try:
            self._opened = self._enter()
        except BaseException:
            bridge.end()
            raise
        self._target = self._opened

    @overload
    def open(self, group_id: GroupId, kind: type[B], *, timeout: float | None = None) -> B: ...

    @overload
    def open(
        self, group_id: GroupId, kind: type[Replicated], *, timeout: float | None = None
    ) -> Any: ...

    def open(self, group_id: GroupId, kind: type[Any], *, timeout: float | None = None) -> Any:
        """Return a blocking proxy for the object of a group: ``counter.add(5)`` returns the result.

        Args:
            kind: the object's class. Mix in `Blocking` to let type checkers infer the results.
            timeout: seconds after which a call, or entering a ``with`` block, raises
                `TimeoutError`. A command that timed out may still be applied, at most once. None
                waits indefinitely.

        Raises:
            ConfigError: `kind` is not a `Replicated` subclass, or an argument is invalid.
        """
        if timeout is None:
            timeout = math.inf
        elif type(timeout) not in (int, float) or not timeout > 0:
            raise ConfigError(
                f"timeout must be a positive number of seconds, not {repr_of(timeout)}"
            )
        found = self._call(self._target.open, group_id, kind)
        return _BlockingRemote(self._bridge, cast("Remote", found)._target, timeout)

    def _call(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        # NB: nodes identify a class by name, and a `Blocking` subclass has a different name.
        kwargs = {name: _unwrap_blocking(value) for name, value in kwargs.items()}
        return super()._call(function, *map(_unwrap_blocking, args), **kwargs)

    def close(self) -> None:
        """Close the client or stop the node. Calls in flight in other threads fail. This method is
        idempotent and thread-safe.
        """
        self._close(None)

    def _close(self, error: BaseException | None) -> bool:
        try:
            return super().__exit__(None, error, None)
        finally:
            self._bridge.end()

    def __enter__(self) -> Self:
        if self._is_node:
            self._signals.enter_context(on_sigterm(_exit))
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        with self._signals:
            return self._close(error)


def _unwrap_blocking(value: Any) -> Any:
    """Map a `Blocking` subclass to the class it wraps. Return other values unchanged."""
    if inspect.isclass(value) and issubclass(value, Blocking):
        return next(base for base in value.__mro__ if not issubclass(base, Blocking))
    return value


def _exit(number: int, _frame: FrameType | None) -> NoReturn:
    raise SystemExit(128 + number)


# --- asyncio --------------------------------------------------------------------------------------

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

    async def call(self, function: Callable[[], Awaitable[Any]]) -> Any:
        """Run a coroutine function in the Trio loop, and return its result.

        Raises:
            BaseException: whatever the function raises.
            RuntimeError: the caller is not on the asyncio loop that opened the connection.
        """
        return await self._wait(partial(self.bridge.submit, function))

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
        try:
            value = await self._gateway.call(partial(self._held.enter, self._gateway.bridge))
        except asyncio.CancelledError:
            self._gateway.bridge.post(self._held.abandon)
            raise
        self._task = asyncio.current_task()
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


class _AsyncioRemote(Remote):
    """A proxy for asyncio: asynchronous methods are awaited, and synchronous ones stay
    synchronous.
    """

    _block: _Block | None = None

    def __init__(self, gateway: AsyncioGateway, target: Any) -> None:
        super().__init__(gateway.bridge, target)
        self._gateway = gateway

    @property  # type: ignore[misc]  # makes `isinstance` see the target's class
    def __class__(self) -> type:
        return type(self._target)

    def __repr__(self) -> str:
        return f"<{type(self._target).__name__}, for asyncio>"

    def _like(self, target: Any) -> Remote:
        return _AsyncioRemote(self._gateway, target)

    def _bind(self, name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        kind = getattr(type(self._target), name, None)
        if isinstance(kind, Method) or inspect.iscoroutinefunction(function):
            return partial(self._await, function)
        return super()._bind(name, function)

    async def _await(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._bridge.check_open()
        return self._wrap(await self._gateway.call(partial(function, *args, **kwargs)))

    async def __aenter__(self) -> Any:
        if self._block is not None:
            raise RuntimeError(f"{self!r} is in use by another `async with` already")
        self._block = _Block(self._gateway, self._target)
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
        item = await self._gateway.call(self._take_item())
        self._number += 1
        return self._wrap(item)

    async def aclose(self) -> None:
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
            async with _AsyncioRemote(gateway, manager) as value:
                yield value
        finally:
            await gateway.end()


@contextmanager
def _ended_by_sigterm() -> Iterator[None]:
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    numbers: list[int] = []

    def end(number: int, _frame: FrameType | None) -> None:
        numbers.append(number)
        if task is not None:
            loop.call_soon_threadsafe(task.cancel)

    with on_sigterm(end):
        try:
            yield
        except asyncio.CancelledError:
            if numbers:  # SIGTERM caused this cancellation
                raise SystemExit(128 + numbers[0]) from None  # noqa: ASYNC104  # see above
            raise

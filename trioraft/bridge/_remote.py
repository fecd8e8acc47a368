"""Objects of the loop, as programs outside of it use them.

`Remote` stands for any object that lives in the loop. `Portal` is the one with which blocking code
begins, in any number of threads, and `open_on_asyncio` begins on asyncio.

This is the only file that knows asyncio. It does no I/O there: it only waits for the bridge. What
asyncio's users expect is here, too:

- A task that is cancelled goes on when its call has ended in the loop, a moment later.
- A block is cancelled as by `asyncio.timeout`: `Task.cancel`, and `Task.uncancel` at its end.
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
from ._thread import Bridge, Held, Items, Job, Result, lives_in_loop

B = TypeVar("B", bound=Blocking)


class Remote:
    """An object that lives in the loop of a bridge. What its methods return is used in the same
    way, if it lives there, too.
    """

    _items: Items | None = None
    _number = 1
    """Of the next item of an iteration."""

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
        """Call a function in the loop, and wait for it in this thread."""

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
        self._items = Items(self._target)
        return self

    def _take_item(self) -> Callable[[], Awaitable[Any]]:
        """Return what gives the next item in the loop. If its caller was cancelled, it gives the
        same item again.
        """
        if self._items is None:
            self._begin_items()
        return partial(cast(Items, self._items).take, self._number)

    def __del__(self) -> None:
        if self._items is not None:
            self._bridge.run_later(self._items.close)


# --- in blocking code -----------------------------------------------------------------------------


class _BlockingRemote(Remote):
    """A method returns what it returns elsewhere after an `await`. Blocks are entered with `with`,
    and iterations are run with `for`.
    """

    _held: Held | None = None

    def __repr__(self) -> str:
        return f"<{type(self._target).__name__}, for blocking code>"

    def _like(self, target: Any) -> Remote:
        return _BlockingRemote(self._bridge, target, self._timeout)

    def __enter__(self) -> Any:
        if self._held is not None:
            raise RuntimeError(f"{self!r} is in use by another `with` already")
        return self._wrap(self._enter())

    def _enter(self) -> Any:
        held = self._held = Held(self._target, None)
        try:
            return self._bridge.call(partial(held.enter, self._bridge), timeout=self._timeout)
        except BaseException:
            self._held = None
            self._bridge.post(held.give_up)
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
    """What `connect` and `open_manager` return to blocking code. Any number of threads may use it
    at once. It has all methods of `Cluster`, or of `MultiRaftManager`.

    It is closed at the end of its ``with`` block, by `close`, or at the end of the program.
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
        """Return the object of a group, to call its methods: ``counter.add(5)`` returns the result.

        Args:
            kind: the class. A type checker knows the results of its methods if it is marked by
                `Blocking`.
            timeout: seconds that a call, or the beginning of a ``with`` block, may take. Then it
                raises a `TimeoutError`. The command may be applied all the same, once. None: as
                long as it takes.

        Raises:
            ConfigError: `kind` is no `Replicated` class, or an argument is impossible.
        """
        if timeout is None:
            timeout = math.inf
        elif type(timeout) not in (int, float) or not timeout > 0:
            raise ConfigError(f"a timeout is a number of seconds above 0, not {repr_of(timeout)}")
        found = self._call(self._target.open, group_id, kind)
        return _BlockingRemote(self._bridge, cast("Remote", found)._target, timeout)

    def _call(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        # NB: nodes know a class by its name, and the marked class has another one.
        kwargs = {name: _without_mark(value) for name, value in kwargs.items()}
        return super()._call(function, *map(_without_mark, args), **kwargs)

    def close(self) -> None:
        """End what `connect` or `open_manager` began. Calls that are under way in other threads
        fail. May be called again, and in any thread.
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


def _without_mark(value: Any) -> Any:
    """Return the class that a class marked by `Blocking` stands for. Other values stay."""
    if inspect.isclass(value) and issubclass(value, Blocking):
        return next(base for base in value.__mro__ if not issubclass(base, Blocking))
    return value


def _exit(number: int, _frame: FrameType | None) -> NoReturn:
    raise SystemExit(128 + number)


# --- on asyncio -----------------------------------------------------------------------------------

_BUSY: Final = 0.8
"""A loop that computes for more than this part of the time is busy."""

_LATE: Final = 2e-3
"""So is a loop whose timers are late by more than these seconds."""

_PAUSE: Final = 50e-6
"""Seconds for which a busy loop sleeps. The system adds about as much."""

_WORK: Final = 1e-3
"""Seconds between two pauses."""

_IDLE: Final = 0.05
"""Seconds after which a loop that is not busy is looked at again."""


class _Call:
    """A call of an asyncio task."""

    __slots__ = ("future", "is_over")

    def __init__(self, future: asyncio.Future[Result]) -> None:
        self.future, self.is_over = future, False


class Side:
    """The way from one asyncio loop into a bridge, and back."""

    def __init__(self, bridge: Bridge) -> None:
        self.bridge: Final = bridge
        try:
            self.loop: Final = asyncio.get_running_loop()
        except RuntimeError:
            raise RuntimeError(
                "no event loop runs here, neither Trio's nor that of asyncio: blocking code calls"
                " the function of the same name in trioraft.blocking"
            ) from None
        self._answers: deque[tuple[_Call, Result]] = deque()
        self._is_called = False
        self._looked_at = self._used = 0.0
        self._due = math.inf
        self._next_look: asyncio.TimerHandle | None = None

    async def call(self, function: Callable[[], Awaitable[Any]]) -> Any:
        """Run a coroutine function in the loop of the bridge, and return what it returns.

        Raises:
            BaseException: what it raises.
            RuntimeError: this is another asyncio loop than the one that opened the connection.
        """
        return await self._wait(partial(self.bridge.submit, function))

    def give_way(self) -> None:
        """Let the thread of the bridge have its turn, from now on. A loop that always has work
        releases the interpreter too briefly for other threads (see `_fairness`): beside one that
        computed in pieces of 1 ms, a call took 4 s.
        """
        now, used = time.perf_counter(), time.thread_time()
        is_busy = now > self._due + _LATE or used > self._used + _BUSY * (now - self._looked_at)
        if is_busy:
            time.sleep(_PAUSE)
        pause = _WORK if is_busy else _IDLE
        self._looked_at, self._used, self._due = now, used, time.perf_counter() + pause
        self._next_look = self.loop.call_later(pause, self.give_way)

    async def end(self) -> None:
        """End the bridge, without blocking this loop meanwhile."""
        if self.bridge.is_here:  # a forked child has no thread to wait for
            with suppress(RaftError):  # it says that the bridge is closed
                await self._wait(self.bridge.submit_end)
        self.bridge.end()
        if self._next_look is not None:
            self._next_look.cancel()

    async def _wait(self, submit: Callable[[Callable[[Result], object]], Job]) -> Any:
        if asyncio.get_running_loop() is not self.loop:
            raise RuntimeError(
                "this connection belongs to another event loop: open one in each loop"
            )
        call = _Call(self.loop.create_future())
        job = submit(partial(self._answer, call))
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

    def _answer(self, call: _Call, result: Result) -> None:
        """Pass on a result. Called in the loop of the bridge."""
        self._answers.append((call, result))
        if not self._is_called:
            self._is_called = True
            self.wake(self._deliver)

    def wake(self, function: Callable[[], object]) -> bool:
        """Have the asyncio loop call a function. Return whether that loop is still there."""
        try:
            self.loop.call_soon_threadsafe(function)
        except RuntimeError:  # it is closed
            return False
        return True

    def _deliver(self) -> None:
        self._is_called = False
        for _ in range(len(self._answers)):
            call, result = self._answers.popleft()
            call.is_over = True
            if not call.future.done():
                call.future.set_result(result)


class _Block:
    """An `async with` block in an asyncio task."""

    def __init__(self, side: Side, manager: AbstractAsyncContextManager[Any]) -> None:
        self._side = side
        self._held: Final = Held(manager, partial(side.wake, self._cancel))
        self._task: asyncio.Task[Any] | None = None
        """The task that runs the block, while it does."""
        self._must_end = self._is_cancelled = False
        self._cancelling = 0

    async def enter(self) -> Any:
        try:
            value = await self._side.call(partial(self._held.enter, self._side.bridge))
        except asyncio.CancelledError:
            self._side.bridge.post(self._held.give_up)
            raise
        self._task = asyncio.current_task()
        if self._task is not None:
            self._cancelling = self._task.cancelling()
        if self._must_end:
            self._cancel()
        return value

    def _cancel(self) -> None:
        """The manager wants its block to end, which may not have begun."""
        self._must_end = True
        if self._task is not None:
            self._is_cancelled = self._task.cancel()
            if not self._is_cancelled:  # the task has ended inside of its block
                self._side.bridge.post(partial(self._held.leave, None))

    async def leave(self, raised: BaseException | None) -> bool:
        task, self._task = self._task, None
        is_ours = False
        if self._is_cancelled and task is not None:
            is_cancelled_by_others = task.uncancel() > self._cancelling
            is_ours = not is_cancelled_by_others and isinstance(raised, asyncio.CancelledError)
        self._side.bridge.post(partial(self._held.leave, None if is_ours else raised))
        return await self._side.call(self._held.wait_end) or is_ours


class _AsyncioRemote(Remote):
    """Calls are awaited, and blocks and iterations are asynchronous. A plain method returns at
    once.
    """

    _block: _Block | None = None

    def __init__(self, side: Side, target: Any) -> None:
        super().__init__(side.bridge, target)
        self._side = side

    @property  # type: ignore[misc]  # `isinstance` goes by this, so the object passes for its class
    def __class__(self) -> type:
        return type(self._target)

    def __repr__(self) -> str:
        return f"<{type(self._target).__name__}, for asyncio>"

    def _like(self, target: Any) -> Remote:
        return _AsyncioRemote(self._side, target)

    def _bind(self, name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        kind = getattr(type(self._target), name, None)
        if isinstance(kind, Method) or inspect.iscoroutinefunction(function):
            return partial(self._await, function)
        return super()._bind(name, function)

    async def _await(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._bridge.check_open()
        return self._wrap(await self._side.call(partial(function, *args, **kwargs)))

    async def __aenter__(self) -> Any:
        if self._block is not None:
            raise RuntimeError(f"{self!r} is in use by another `async with` already")
        self._block = _Block(self._side, self._target)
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
        item = await self._side.call(self._take_item())
        self._number += 1
        return self._wrap(item)

    async def aclose(self) -> None:
        """End an iteration before its end."""
        if self._items is not None:
            items, self._items = self._items, None
            await self._side.call(items.close)


@asynccontextmanager
async def open_on_asyncio(
    manager: AbstractAsyncContextManager[Any], *, is_node: bool
) -> AsyncIterator[Any]:
    """Have a bridge while a block of an asyncio task runs, with `manager` in its loop.

    Args:
        is_node: SIGTERM cancels the block, unless the program does something about it itself.
    """
    with _ended_by_sigterm() if is_node else nullcontext():
        side = Side(Bridge())
        side.bridge.begin()
        side.give_way()
        try:
            async with _AsyncioRemote(side, manager) as value:
                yield value
        finally:
            await side.end()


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
            if numbers:  # the cancellation has done what it was for
                raise SystemExit(128 + numbers[0]) from None  # noqa: ASYNC104  # as above
            raise

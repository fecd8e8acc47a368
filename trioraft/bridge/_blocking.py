"""The proxies for blocking code, `Portal`, which is the first of them, and `timeout`."""

from __future__ import annotations

import functools
import inspect
import math
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from types import MethodType, TracebackType
from typing import TYPE_CHECKING, Any, Final, NoReturn, Self, TypeVar, overload

from .._errors import ConfigError, OutcomeUnknownError, repr_of
from .._platform import at_fork
from .._types import GroupId
from ..client import Cluster
from ..objects import ShardedMap
from ..replicated import Blocking, Replicated, Step
from ._remote import Remote, proxy_class
from ._signals import on_sigterm, raise_exit
from ._thread import Bridge, HostedContext, WithdrawnError
from ._unwinding import LeaseBlock, is_unwinding

B = TypeVar("B", bound=Blocking)
R1 = TypeVar("R1")
R2 = TypeVar("R2")
R3 = TypeVar("R3")
R4 = TypeVar("R4")

_deadline: Final = ContextVar("trioraft.blocking.timeout", default=math.inf)
"""When the enclosing `timeout` blocks expire, on the clock of `time.monotonic`."""

_identity: Final = ContextVar[tuple[object, object]](
    "trioraft.blocking.caller", default=(None, None)
)
"""A thread, and the object that identifies it in this context."""

_inherited: Final[list[object]] = []
"""What a forked child has replaced. It is never freed, because its finalizers would run without
their loop, on descriptors that the parent still uses.
"""

_reconnecting = threading.RLock()


def _in_child() -> None:
    global _reconnecting  # noqa: PLW0603  # a lock cannot be reset
    _reconnecting = threading.RLock()  # another thread of the parent may have held it


at_fork(after_in_child=_in_child)


def _caller() -> object:
    """Identify the calling thread within its context. A web framework's pool thread may enter a
    block for one request, and then serve another request in another context.
    """
    if _identity.get()[0] is not threading.current_thread():
        _identity.set((threading.current_thread(), object()))
    return _identity.get()[1]


@contextmanager
def timeout(seconds: float | None) -> Iterator[None]:
    """Limit the total time of the blocking calls in a block, like `asyncio.timeout`::

        with trioraft.blocking.timeout(5):
            users = cluster.create_group("users", Map)
            users.put("ada", 1)

    It covers everything that this thread waits for in trioraft: connecting, calls, entering and
    leaving a ``with`` block, and the next item of an iterator. Your own code is not interrupted,
    and neither is closing a `Portal`. In nested blocks, the earliest deadline applies.

    Args:
        seconds: counted from the start of the block. None sets no limit.

    Raises:
        TimeoutError: from the call that was waiting at the deadline, and from each later one. The
            effect is that of a cancellation: a command may still be applied, at most once.
        ConfigError: `seconds` is not a number.
    """
    if seconds is not None and (type(seconds) not in (int, float) or math.isnan(seconds)):
        raise ConfigError(f"timeout must be a number of seconds or None, not {repr_of(seconds)}")
    deadline = math.inf if seconds is None else time.monotonic() + seconds
    token = _deadline.set(min(deadline, _deadline.get()))
    try:
        yield
    finally:
        _deadline.reset(token)


def _until_deadline() -> float:
    """Return the seconds left in the enclosing `timeout` blocks, rounded up to a millisecond."""
    deadline = _deadline.get()
    if deadline == math.inf:
        return deadline
    return math.ceil(max(0, deadline - time.monotonic()) * 1000) / 1000


def _check_deadline() -> float:
    """Like `_until_deadline`, but raise `TimeoutError` if no time is left."""
    if left := _until_deadline():
        return left
    raise TimeoutError("the timeout expired before this call: nothing was sent")


class BlockingRemote(Remote):
    """A proxy that needs no `await`, and supports `with` and `for` instead of their async forms."""

    _PREFIX = "Blocking"
    _MISUSES = (
        ("__aenter__", ("__aenter__", "__aexit__"), "use `with`, not `async with`"),
        ("__aiter__", ("__aiter__",), "use `for`, not `async for`"),
    )

    _held: HostedContext | None = None
    _lease: LeaseBlock | None = None
    _portal: Portal | None = None
    """The client that the target belongs to. None for a node, which cannot follow a fork."""

    def __repr__(self) -> str:
        return f"<{type(self._target).__name__}, for blocking code>"

    def _new_proxy(self, target: Any) -> Remote:
        proxy = proxy_class(BlockingRemote, type(target))(self._bridge, target, self._timeout)
        proxy._portal = self._portal
        return proxy

    def _follow_fork(self) -> None:
        if self._bridge.is_here or self._portal is None:
            return
        with _reconnecting:
            if not self._bridge.is_here:
                self._reopen(self._portal)

    def _reopen(self, portal: Portal) -> None:
        if isinstance(self._target, (Replicated, ShardedMap)):
            reopen = portal._prepare("_reopen", (self._target,), {})
            self._move(portal._bridge, portal._call(reopen, is_async=False))

    def _move(self, bridge: Bridge, target: Any) -> None:
        _inherited.append((self._bridge, self._target))
        self._target = target
        self._bridge = bridge  # last, because other threads check it without the lock

    def _time_left(self) -> float:
        return min(self._timeout, _check_deadline())

    def _wait(self, function: Callable[[], Awaitable[Any]], seconds: float) -> Any:
        try:
            return self._bridge.call(function, timeout=seconds)
        except OutcomeUnknownError as error:
            # NB: without `_fate`, the error stays free of references, so that it can be pickled.
            find = error._fate
            vars(error)["fate"] = _unknown if find is None else MethodType(_fate, (self, find))
            raise

    def __enter__(self) -> Any:
        if self._held is not None:
            raise RuntimeError(f"{self!r} is in use by another `with` already")
        value = self._wrap(self._enter())
        try:
            if self._lease is not None:
                self._lease.begin()
        except SystemExit as error:  # SIGTERM has arrived, and Python will not call `__exit__`
            self.__exit__(SystemExit, error, None)
            raise
        return value

    def _enter(self) -> Any:
        seconds = self._time_left()
        held = self._held = HostedContext(self._target, None)
        lease = None
        if self._is_lease:
            withdraw = partial(self._bridge.post, held.withdraw)
            lease = self._lease = LeaseBlock(threading.current_thread(), withdraw, raise_exit)
        try:
            value = self._wait(partial(held.enter, self._bridge, _caller()), seconds)
        except BaseException as error:
            self._held = None
            self._bridge.post(held.abandon)
            if lease is not None:
                lease.end()
            if isinstance(error, WithdrawnError):
                raise_exit()
            raise
        return value

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        lease, self._lease = self._lease, None
        if lease is not None:
            lease.stage = "leaving"
        try:
            # A process that is about to end cannot finish the release in the background.
            return self._leave(error, math.inf if is_unwinding() else _until_deadline())
        except TimeoutError:
            if _until_deadline():
                raise
            if error is not None:
                return False  # the block's own exception says more
            raise TimeoutError(
                "the timeout expired before the `with` block had exited; its body ran to the end"
            ) from None
        finally:
            if lease is not None:
                lease.end()

    def _leave(self, error: BaseException | None, seconds: float) -> bool:
        held, self._held = self._held, None
        if held is None or not self._bridge.is_here:
            return False
        self._bridge.post(partial(held.leave, error))
        return bool(self._wait(held.wait_end, seconds))

    def __iter__(self) -> Self:
        return self._begin_items()

    def __next__(self) -> Any:
        # NB: the timeout of `Portal.open` does not apply, because a watcher may be idle for long.
        try:
            item = self._wait(self._take_item(), _check_deadline())
        except StopAsyncIteration:
            raise StopIteration from None
        return self._deliver(item)

    def _trioraft_adapt(self, store: ShardedMap[Any]) -> None:
        """Make the methods of a `ShardedMap` block, because this proxy is one of its shards."""
        shards = tuple(map(_AwaitableShard, store.shards))
        for name, method in _SHARDED_METHODS.items():
            if getattr(type(store), name) is method:
                setattr(store, name, MethodType(_without_loop(method, shards), store))


@functools.wraps(OutcomeUnknownError.fate)
def _fate(bound: tuple[BlockingRemote, Callable[[], Awaitable[str]]], /) -> Any:
    # Replaces the method on errors that cross the bridge, because it waits in the loop.
    proxy, find = bound
    with suppress(OutcomeUnknownError):  # the bridge has closed
        return proxy._wait(find, proxy._time_left())
    return _unknown()


def _unknown() -> str:
    """Return ``"unknown"``: the outcome of the proposal can no longer be determined."""
    return "unknown"


class Portal(BlockingRemote):
    """A thread-safe, blocking proxy for a `Cluster` or a `MultiRaftManager`, with all its methods.

    `trioraft.blocking.connect` and `trioraft.blocking.open_manager` return one. It closes when its
    ``with`` block ends, when `close` is called, or when the program exits.

    In a forked child, a client and its replicated objects reconnect at their first call, with
    sessions of their own. Closing it there does not affect the parent.
    """

    def __init__(self, manager: AbstractAsyncContextManager[Any], *, is_node: bool) -> None:
        bridge = Bridge()
        bridge.begin()
        super().__init__(bridge, manager, math.inf)
        self._is_node = is_node
        self._signals: Final = ExitStack()
        try:
            self._target = self._enter()
        except BaseException:
            bridge.end()
            raise
        self.__class__ = proxy_class(type(self), type(self._target))
        if isinstance(self._target, Cluster):
            self._portal = self

    def _reopen(self, portal: Portal) -> None:
        self._bridge.check_open()
        fresh = Portal(self._target._reconnect(), is_node=False)
        _inherited.append(self._held)
        self._held = fresh._held
        self._move(fresh._bridge, fresh._target)

    @overload
    def open(
        self, group_id: GroupId | str, kind: type[B], *, timeout: float | None = None
    ) -> B: ...

    @overload
    def open(
        self, group_id: GroupId | str, kind: type[Replicated], *, timeout: float | None = None
    ) -> Any: ...

    def open(
        self, group_id: GroupId | str, kind: type[Any], *, timeout: float | None = None
    ) -> Any:
        """Return a blocking proxy for the object of a group: ``counter.add(5)`` returns the result.

        Args:
            group_id: the group's id or name.
            kind: the object's class. Mix in `Blocking` to let type checkers infer the results.
            timeout: seconds after which each call, or entering a ``with`` block, raises
                `TimeoutError`. A command that timed out may still be applied, at most once. None
                sets no limit. Iterators are limited only by `trioraft.blocking.timeout`.

        Raises:
            ConfigError: `kind` is not a `Replicated` subclass, or an argument is invalid.
        """
        if timeout is not None and (type(timeout) not in (int, float) or not timeout > 0):
            raise ConfigError(
                f"timeout must be a positive number of seconds, not {repr_of(timeout)}"
            )
        found = self._call(self._prepare("open", (group_id, kind), {}), is_async=False)
        proxy = self._like(found)
        proxy._timeout = timeout or math.inf
        return proxy

    if TYPE_CHECKING:  # at run time, it is forwarded like any other method

        @overload
        def atomically(self, a: Step[R1], /) -> tuple[R1]: ...

        @overload
        def atomically(self, a: Step[R1], b: Step[R2], /) -> tuple[R1, R2]: ...

        @overload
        def atomically(self, a: Step[R1], b: Step[R2], c: Step[R3], /) -> tuple[R1, R2, R3]: ...

        @overload
        def atomically(
            self, a: Step[R1], b: Step[R2], c: Step[R3], d: Step[R4], /
        ) -> tuple[R1, R2, R3, R4]: ...

        @overload
        def atomically(self, *steps: Step[R1]) -> tuple[R1, ...]: ...

        def atomically(self, *steps: Step[Any]) -> tuple[Any, ...]: ...

    def _unwrap(self, value: Any) -> Any:
        # NB: nodes identify a class by name, and a `Blocking` subclass has a different name.
        if inspect.isclass(value) and issubclass(value, Blocking):
            return next(base for base in value.__mro__ if not issubclass(base, Blocking))
        return super()._unwrap(value)

    def close(self) -> None:
        """Close the client or stop the node. Calls in flight in other threads fail. This method is
        idempotent and thread-safe.
        """
        self._close(None)

    def _close(self, error: BaseException | None) -> bool:
        try:
            return self._leave(error, math.inf)
        finally:
            self._bridge.end()

    def __enter__(self) -> Self:
        if self._is_node:
            self._signals.enter_context(on_sigterm(raise_exit))
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        with self._signals:
            return self._close(error)

    if not TYPE_CHECKING:  # type checkers should report the mistake too

        def __aenter__(self) -> NoReturn:
            self.close()  # the caller has no reference to close it with
            name = "open_manager" if self._is_node else "connect"
            raise TypeError(
                "trioraft.blocking is for `with`, not `async with`: on Trio or asyncio, write"
                f" `async with trioraft.{name}(...)`"
            )

        __aexit__ = None


# --- sharded maps ---------------------------------------------------------------------------------

# A `ShardedMap` is created in the caller's thread, and its shards may belong to several loops. Its
# coroutines await nothing but their shards, so with shards that block they need no loop at all.

_SHARDED_METHODS: Final = dict(inspect.getmembers(ShardedMap, inspect.iscoroutinefunction))


class _AwaitableShard:
    """A blocking proxy whose methods can be awaited, and then block."""

    def __init__(self, shard: object) -> None:
        self._shard = shard

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        return partial(self._call, getattr(self._shard, name))

    async def _call(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return method(*args, **kwargs)


def _without_loop(
    method: Callable[..., Any], shards: tuple[_AwaitableShard, ...]
) -> Callable[..., Any]:
    @functools.wraps(method)
    def run(store: ShardedMap[Any], /, *args: Any, **kwargs: Any) -> Any:
        twin = object.__new__(type(store))
        state = {name: each for name, each in vars(store).items() if name not in _SHARDED_METHODS}
        vars(twin).update(state, shards=shards)
        try:
            method(twin, *args, **kwargs).send(None)
        except StopIteration as end:
            return end.value
        raise RuntimeError(f"{method.__qualname__}() waited for something other than a shard")

    return run

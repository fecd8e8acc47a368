"""`Remote`, the base class of the proxies for objects in the bridge's Trio loop.

Each class of target gets a proxy class of its own (`proxy_class`), with a real method for each of
the target's. So `help`, `dir` and `inspect` work as on the target, and a call pays nothing for it.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import inspect
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from types import MappingProxyType, MethodType
from typing import Any, ClassVar, Final, NoReturn, Self, TypeVar, cast

import attrs

from .._deprecation import advice_of, deprecated_like, warn_deprecated
from ..objects import Lease, ShardedMap, Watch
from ..replicated import Method, Replicated
from ._thread import Bridge, HostedIterator

R = TypeVar("R", bound="Remote")

_NEVER_PROXIES: Final = frozenset({type(None), bool, int, float, str, bytes, list, tuple, dict})


class Remote:
    """A proxy for an object in the Trio loop. Results that belong to the loop are proxied too."""

    _PREFIX: ClassVar[str]
    """Precedes the target's name in the name of a proxy class, which Python's own errors show."""

    _MISUSES: ClassVar[tuple[tuple[str, tuple[str, ...], str], ...]]
    """A special method of targets, those that the wrong statement calls instead, and the fix."""

    _bridge: Bridge
    _target: Any
    _timeout: float
    _items: HostedIterator | None = None
    _number = 1
    """The sequence number of the next item, when iterating."""
    _is_lease = False
    """Whether a replicated object has returned the target, so that SIGTERM unwinds its block."""

    def __init__(self, bridge: Bridge, target: Any, timeout: float = math.inf) -> None:
        vars(self).update(_bridge=bridge, _target=target, _timeout=timeout)

    def _follow_fork(self) -> None:
        """In a forked child, move to a connection of this process if that is possible."""

    # --- attributes -------------------------------------------------------------------------------

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        self._follow_fork()
        found = getattr(self._target, name)
        if not callable(found):
            return self._wrap(found)
        is_async = inspect.iscoroutinefunction(found)
        return MethodType(self._forwarder(name, is_async=is_async, returns_data=False), self)

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_") or callable(value):  # tests may replace a method of the proxy
            object.__setattr__(self, name, value)
        elif isinstance(self._target, Replicated):
            raise AttributeError(
                f"assigning {type(self._target).__name__}.{name} would not be replicated: change"
                " it in a method that is marked with @command, and call that"
            )
        else:
            member = getattr(type(self._target), name, None)
            if isinstance(member, property) and (advice := advice_of(member.fset)):
                warn_deprecated(f"{type(self).__name__}.{name}", advice)
            self._access(partial(setattr, self._target, name, value))

    def __dir__(self) -> list[str]:
        public = (name for name in dir(self._target) if not name.startswith("_"))
        return sorted({*dir(type(self)), *public})

    def _access(self, function: Callable[[], Any]) -> Any:
        """Run a property in the loop, or directly in the loop's own callbacks and after its end."""
        if self._bridge.is_callable and type(self._target) is not Lease:  # which is thread-safe
            return self._bridge.call(partial(_run, function))
        return function()

    # --- calls ------------------------------------------------------------------------------------

    @classmethod
    def _forwarder(cls, name: str, *, is_async: bool, returns_data: bool) -> Callable[..., Any]:
        """Return a method that calls the target's method `name`, and blocks until that returns.

        Args:
            returns_data: the result is a replicated value, and so is never proxied.
        """

        def forward(self: Remote, /, *args: Any, **kwargs: Any) -> Any:
            result = self._call(self._prepare(name, args, kwargs), is_async=is_async)
            return result if returns_data else self._wrap(result)

        return forward

    @classmethod
    def _additions(cls, kind: type) -> dict[str, Any]:
        """Return the methods that proxies for `kind` have besides or instead of the target's."""
        return {}

    def _prepare(
        self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Callable[[], Any]:
        """Bind a method of the target to its arguments."""
        self._follow_fork()
        if kwargs:
            kwargs = {key: self._unwrap(value) for key, value in kwargs.items()}
        if not _NEVER_PROXIES.issuperset(map(type, args)):
            args = tuple(map(self._unwrap, args))
        return partial(getattr(self._target, name), *args, **kwargs)

    def _trioraft_target_of(self, method: Callable[..., Any]) -> Any:
        """Return the target's method for one of this proxy, so that `step` can inspect it."""
        self._follow_fork()
        return getattr(self._target, method.__name__, method)

    def _call(self, function: Callable[[], Any], *, is_async: bool) -> Any:
        self._bridge.check_open()
        return self._wait(
            function if is_async else partial(_run, function),
            self._time_left() if is_async else self._timeout,
        )

    def _wait(self, function: Callable[[], Awaitable[Any]], seconds: float) -> Any:
        return self._bridge.call(function, timeout=seconds)

    def _time_left(self) -> float:
        """Return the timeout of a call that starts now, in seconds."""
        return self._timeout

    def _wrap(self, value: Any) -> Any:
        if type(value) is MappingProxyType:
            return _View(value, self._wrap)
        if type(value) is tuple and value and all(isinstance(each, Replicated) for each in value):
            return tuple(map(self._like, value))  # the shards of a `ShardedMap`
        return self._like(value) if _lives_in_loop(value) else value

    def _unwrap(self, value: Any) -> Any:
        """Replace an argument that is a proxy for this loop by its target."""
        if issubclass(type(value), Remote):
            value._follow_fork()
            if value._bridge is self._bridge:
                return value._target
        return value

    def _like(self, target: Any) -> Remote:
        """Return a proxy for an object that the target has returned."""
        proxy = self._new_proxy(target)
        proxy._is_lease = isinstance(self._target, (Replicated, ShardedMap))
        return proxy

    def _new_proxy(self, target: Any) -> Remote:
        raise NotImplementedError

    # --- iteration --------------------------------------------------------------------------------

    def _begin_items(self) -> Self:
        # An iterator continues where an earlier loop left it, with the item that was in flight.
        if self._items is None or not hasattr(self._target, "__anext__"):
            self._items, self._number = HostedIterator(self._target), 1
        return self

    def _take_item(self) -> Callable[[], Awaitable[Any]]:
        """Return a function that fetches the next item. After a cancelled fetch, it returns the
        same item again.
        """
        if isinstance(self._target, Watch):
            return self._target._fill
        if self._items is None:
            self._begin_items()
        return partial(cast(HostedIterator, self._items).take, self._number)

    def _deliver(self, item: Any) -> Any:
        """Return the item whose fetch has succeeded. A watch advances only now, so that its
        `position` never includes a change that the caller has not received.
        """
        if isinstance(self._target, Watch):
            return self._target._pop()
        self._number += 1
        return self._wrap(item)

    def __del__(self) -> None:
        if self._items is not None:
            self._bridge.run_later(self._items.close)


async def _run(function: Callable[[], Any]) -> Any:
    result = function()
    return await result if inspect.isawaitable(result) else result


class _View(Mapping[Any, Any]):
    """A live view of a mapping that the loop may change, such as `MultiRaftManager.groups`."""

    def __init__(self, mapping: Mapping[Any, Any], wrap: Callable[[Any], Any]) -> None:
        self._mapping, self._wrap = mapping, wrap

    def __getitem__(self, key: Any) -> Any:
        return self._wrap(self._mapping[key])

    def __len__(self) -> int:
        return len(self._mapping)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.copy())

    def __repr__(self) -> str:
        return repr(self.copy())

    def items(self) -> Any:
        return self.copy().items()

    def values(self) -> Any:
        return self.copy().values()

    def copy(self) -> dict[Any, Any]:
        # NB: `dict.copy` is atomic, whereas iteration fails if the loop adds a key meanwhile.
        items = cast("dict[Any, Any]", self._mapping).copy().items()
        return {key: self._wrap(value) for key, value in items}


# --- proxy classes --------------------------------------------------------------------------------


def proxy_class(base: type[R], kind: type) -> type[R]:
    """Return the subclass of `base` that has the public methods and properties of `kind`."""
    return cast("type[R]", _make_class(cast("type", base), kind))


@functools.lru_cache(512)
def _make_class(base: type[Remote], kind: type) -> type[Remote]:
    members: dict[str, Any] = {"__doc__": kind.__doc__, "__module__": base.__module__}
    for name in dir(kind):
        if name.startswith("_") or hasattr(base, name):
            continue
        found = inspect.getattr_static(kind, name, None)
        if isinstance(found, property):
            read = deprecated_like(found.fget, name, partial(_read, name))
            members[name] = property(read, doc=found.__doc__ or "")
        elif isinstance(found, Method) or inspect.isfunction(found):
            function = found.body.function if isinstance(found, Method) else found
            is_async = isinstance(found, Method) or inspect.iscoroutinefunction(found)
            is_built_in = (function.__module__ or "").startswith("trioraft.objects.")
            is_data = is_async and is_built_in and name != "acquire"  # which returns a `Lease`
            returns_data = isinstance(found, Method) or is_data
            if _is_context_factory(function):
                forward = _context_forwarder(name)
            else:
                forward = base._forwarder(name, is_async=is_async, returns_data=returns_data)
            if function is Lease.release:
                forward = _release_forwarder(forward)
            forward = deprecated_like(function, name, forward)
            members[name] = functools.wraps(function, updated=())(forward)
    for needed, names, fix in base._MISUSES:
        if hasattr(kind, needed):
            members |= dict.fromkeys(names, _rejecting(fix))
    return type(base._PREFIX + kind.__name__.lstrip("_"), (base,), members | base._additions(kind))


def _is_context_factory(function: Callable[..., Any]) -> bool:
    """Whether `function` is an async generator function under `asynccontextmanager` alone."""
    wrapped: Any = getattr(function, "__wrapped__", None)
    return (
        inspect.isasyncgenfunction(wrapped)
        and function.__code__ is asynccontextmanager(wrapped).__code__
    )


def _release_forwarder(forward: Callable[..., Any]) -> Callable[..., Any]:
    """Adapt `Lease.release`, which runs in cleanup code. It must end the renewals even after a
    timeout has expired, and does nothing on a closed connection or in a forked child.
    """

    def begin(self: Remote) -> bool:
        self._bridge.post(self._target._give_up)
        return self._bridge.is_here and not self._bridge.is_over

    async def release(self: Remote) -> Any:
        return begin(self) and await forward(self)

    if inspect.iscoroutinefunction(forward):
        return release
    return lambda self: begin(self) and forward(self)


def _context_forwarder(name: str) -> Callable[..., Any]:
    """Return a method that creates a context manager in the caller's thread. Waiting for the loop
    would block the caller for nothing, because a generator runs no code until it is entered.
    """

    def create(self: Remote, /, *args: Any, **kwargs: Any) -> Any:
        make = self._prepare(name, args, kwargs)
        self._bridge.check_open()
        return self._like(make())

    return create


def _read(name: str, proxy: Remote) -> Any:
    proxy._follow_fork()
    return proxy._wrap(proxy._access(partial(getattr, proxy._target, name)))


def _rejecting(fix: str) -> Callable[..., NoReturn]:
    def reject(self: Remote, *_: object) -> NoReturn:
        raise TypeError(f"this object is for {self._PREFIX.lower()} code: {fix}")

    return reject


# --- results --------------------------------------------------------------------------------------


def _lives_in_loop(value: object) -> bool:
    """Whether an object has asynchronous methods, and so can only be used in the loop."""
    kind: Any = type(value)
    if not _has_awaitables(kind):
        return False
    if isinstance(value, Replicated) or hasattr(kind, "__aenter__") or hasattr(kind, "__aiter__"):
        return True
    if not _is_record(kind):
        return True
    # A record's asynchronous methods are for the caller's loop, unless it holds an object of ours.
    # NB: `getattr` would evaluate a cached property, or warn of a deprecated field.
    parts = [*getattr(value, "__dict__", {}).values()]
    for name in getattr(kind, "__slots__", ()):
        with suppress(AttributeError):
            parts.append(object.__getattribute__(value, name))
    return any(isinstance(part, Replicated) for part in parts)


def _is_record(kind: type) -> bool:
    is_pydantic = hasattr(kind, "__pydantic_fields__")
    is_plain = issubclass(kind, enum.Enum | tuple)
    return is_pydantic or is_plain or dataclasses.is_dataclass(kind) or attrs.has(kind)


@functools.lru_cache(512)
def _has_awaitables(kind: type) -> bool:
    return any(
        inspect.iscoroutinefunction(each) or isinstance(each, Method) or name == "__aiter__"
        for base in kind.__mro__
        for name, each in vars(base).items()
    )

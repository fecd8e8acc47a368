"""Turns a Trio function that opens a node or a client into one for each kind of program."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AsyncContextDecorator
from types import TracebackType
from typing import Any, Generic, NoReturn, ParamSpec, TypeVar

import trio

from .._lazy import importing
from ._blocking import Portal

P = ParamSpec("P")
T = TypeVar("T")


class Opening(AsyncContextDecorator, Generic[T]):
    """What ``trioraft.connect(...)`` and its like return: an async context manager that names the
    fix when it is used in any other way.
    """

    def __init__(self, name: str, make: Callable[[], AbstractAsyncContextManager[T]]) -> None:
        self._name, self._make = name, make
        self._manager: AbstractAsyncContextManager[T] | None = None

    def _recreate_cm(self) -> Opening[T]:
        return Opening(self._name, self._make)

    async def __aenter__(self) -> T:
        if self._manager is not None:
            raise RuntimeError(f"call trioraft.{self._name}(...) again for each `async with`")
        self._manager = self._make()
        return await self._manager.__aenter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool | None:
        if self._manager is None:
            return None
        return await self._manager.__aexit__(kind, error, traceback)  # noqa: ASYNC102  # delegates

    def _fix(self, mistake: str) -> str:
        return (
            f"trioraft.{self._name}(...) {mistake}: on Trio or asyncio, write `async with"
            f" trioraft.{self._name}(...) as x:`; in blocking code, write `with"
            f" trioraft.blocking.{self._name}(...) as x:`"
        )

    def __enter__(self) -> NoReturn:
        raise TypeError(self._fix("does not work with a plain `with`"))

    def __exit__(self, *_: object) -> None:
        """Never called, but `with` looks for it first."""

    def __await__(self) -> NoReturn:
        raise TypeError(self._fix("cannot be awaited"))

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise AttributeError(self._fix(f"has no attribute {name!r}, because it was not entered"))


def on_either_loop(
    function: Callable[P, AbstractAsyncContextManager[T]], *, is_node: bool
) -> Callable[P, AbstractAsyncContextManager[T]]:
    """Wrap a Trio context manager so that it runs directly on Trio, and bridged on asyncio."""

    @functools.wraps(function)
    def opened(*args: P.args, **kwargs: P.kwargs) -> AbstractAsyncContextManager[T]:
        def make() -> AbstractAsyncContextManager[T]:
            manager = function(*args, **kwargs)
            if trio.lowlevel.in_trio_task():
                return manager
            with importing():  # late: other programs need not load asyncio
                from ._asyncio import open_on_asyncio

            return open_on_asyncio(manager, is_node=is_node)

        return Opening(function.__name__, make)

    return opened


def for_blocking_code(
    function: Callable[P, AbstractAsyncContextManager[Any]], text: str, *, is_node: bool
) -> Callable[P, Portal]:
    """Wrap a Trio context manager in a function that returns an open `Portal`.

    Args:
        text: the docstring.
    """

    def opened(*args: P.args, **kwargs: P.kwargs) -> Portal:
        return Portal(function(*args, **kwargs), is_node=is_node)

    opened.__name__ = opened.__qualname__ = function.__name__
    opened.__doc__ = text
    signature = inspect.signature(function).replace(return_annotation="Portal")
    vars(opened)["__signature__"] = signature  # for `help` and the documentation
    return opened

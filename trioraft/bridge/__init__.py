"""Makes the client and the node usable from asyncio and from blocking code.

Both are implemented on Trio, so other programs get a Trio event loop in a background thread, "the
loop" in this package. Calls are handed to that thread, and results are handed back::

    asyncio task or thread -> Remote -> Bridge.submit -> Trio task -> target object

A `Remote` is a proxy for an object in the loop:

- A coroutine method runs in the loop while the caller waits.
- A synchronous method also runs in the loop, because it may read state that changes there. The
  caller blocks for about 0.1 ms.
- A context manager, such as ``lock.hold()``, is entered and exited by a Trio task that stays inside
  it while the caller's block runs (`HostedContext`).
- An iterator is advanced one item per call (`HostedIterator`).
- A returned object is wrapped in a `Remote` if it has asynchronous methods. Other values are passed
  through.

Invariants:

1. The loop never waits for the calling program, except for a bounded time after cancelling one of
   its blocks.
2. Every call gets exactly one result, even if the loop or the program exits.
3. Exceptions keep their traceback from the loop.

`_thread` has the loop and its job queue, `_remote` the proxies, and `_signals` the SIGTERM handler.
`trioraft.blocking` exports the API for blocking code.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, ParamSpec, TypeVar

import trio

from ..client import connect as _connect
from ..manager import open_manager as _open_manager
from ._remote import Portal as Portal, open_on_asyncio as open_on_asyncio

P = ParamSpec("P")
T = TypeVar("T")


def _on_either_loop(
    function: Callable[P, AbstractAsyncContextManager[T]], *, is_node: bool
) -> Callable[P, AbstractAsyncContextManager[T]]:
    """Wrap a Trio context manager so that it runs directly on Trio, and bridged on asyncio."""

    @functools.wraps(function)
    @asynccontextmanager
    async def opened(*args: P.args, **kwargs: P.kwargs) -> AsyncIterator[T]:
        manager = function(*args, **kwargs)
        if not trio.lowlevel.in_trio_task():
            manager = open_on_asyncio(manager, is_node=is_node)
        async with manager as value:
            yield value

    return opened


def _for_blocking_code(
    function: Callable[P, AbstractAsyncContextManager[Any]], text: str, *, is_node: bool
) -> Callable[P, Portal]:
    def opened(*args: P.args, **kwargs: P.kwargs) -> Portal:
        return Portal(function(*args, **kwargs), is_node=is_node)

    opened.__name__ = opened.__qualname__ = function.__name__
    opened.__doc__ = text
    signature = inspect.signature(function).replace(return_annotation="Portal")
    vars(opened)["__signature__"] = signature  # for `help` and the documentation
    return opened


connect = _on_either_loop(_connect, is_node=False)
open_manager = _on_either_loop(_open_manager, is_node=True)
connect_blocking = _for_blocking_code(
    _connect,
    "Connect to a cluster, and return a `Portal`. Arguments and errors are those of"
    " `trioraft.connect`.",
    is_node=False,
)
open_manager_blocking = _for_blocking_code(
    _open_manager,
    "Start a node in a background thread, and return a `Portal`. Arguments and errors are those"
    " of `trioraft.open_manager`. Inside a ``with`` block on the main thread, SIGTERM raises"
    " `SystemExit` so that the node shuts down cleanly, unless the program has its own handler.",
    is_node=True,
)

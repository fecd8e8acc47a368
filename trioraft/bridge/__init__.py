"""The way to Trio for programs on asyncio, and for blocking code.

There is one client and one node, and both need Trio. So a program without Trio gets a loop of Trio
in a thread of its own. Its calls go there, and the answers come back:

    asyncio task, or thread  ->  Remote  ->  Bridge.submit  ->  a task in the loop  ->  the object

**What a `Remote` does** depends on what the object in the loop does:

- A coroutine runs in the loop, and its caller waits for it.
- A plain method runs in the loop, too, because it may look at things that change there. It returns
  at once, so its caller waits for about 0.1 ms.
- For a block (``async with lock.hold()``), a task in the loop enters the object and leaves it. It
  stands in for the block outside (`Held`).
- An iteration asks for one item at a time (`Items`).
- Objects that a call returns become a `Remote` if they have something to await. Plain values are
  passed on as they are.

**Rules**

1. The loop never waits for the program, but for a block that it has cancelled, and that is bounded.
2. Each call is answered exactly once, also if the loop or the program ends.
3. An error comes with its traceback from the loop.

**How to read the files**: `_thread.py` has what runs in the loop, and the way there. `_remote.py`
has the objects outside, for asyncio and for blocking code. `_signals.py` handles SIGTERM.
`trioraft/blocking.py` has the names for users.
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
    """Have a function open what it opens in a Trio program, and by a bridge on asyncio."""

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
    """Connect to a cluster, and return the way to its objects.

    Arguments and errors are those of `trioraft.connect`.
    """,
    is_node=False,
)
open_manager_blocking = _for_blocking_code(
    _open_manager,
    """Start a node in a thread of its own, and return the way to it.

    Arguments and errors are those of `trioraft.open_manager`. In a ``with`` block of the main
    thread, SIGTERM raises `SystemExit`, unless the program handles that signal itself. So the node
    ends in order.
    """,
    is_node=True,
)

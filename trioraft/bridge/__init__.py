"""Makes the client and the node usable from asyncio and from blocking code.

Both are implemented on Trio, so other programs get a Trio event loop in a background thread, "the
loop" in this package. Calls are handed to that thread, and results are handed back::

    asyncio task or thread -> Remote -> Bridge.submit -> Trio task -> target object

A `Remote` is a proxy for an object in the loop:

- A coroutine method runs in the loop while the caller waits.
- A synchronous method or a property also runs in the loop, because it may read state that changes
  there. The caller blocks for about 0.1 ms.
- A context manager, such as ``lock.hold()``, is entered and exited by a Trio task that stays inside
  it while the caller's block runs (`HostedContext`).
- An iterator is advanced one item per call (`HostedIterator`).
- A returned object is wrapped in a `Remote` if it has asynchronous methods. Other values, and
  all that come out of the log, are passed through. A `Remote` that is an argument is unwrapped.

Invariants:

1. The loop never waits for the calling program, except for a bounded time after cancelling one of
   its blocks.
2. Every call gets exactly one result, even if the loop or the program exits.
3. Exceptions keep their traceback from the loop.

`_thread` has the loop and its job queue, and `_green` rejects processes that cannot run it.
`_signals` has the SIGTERM handler, and `_unwinding` what that does to blocks. `_remote` has what
the proxies of `_asyncio` and `_blocking` share. `_client`, `_node` and `_web` wrap the top-level
functions with `_opening`. `trioraft.blocking` exports the API for blocking code.
"""

import typing as _typing

from .. import _lazy

if _typing.TYPE_CHECKING:
    from ._asyncio import open_on_asyncio as open_on_asyncio
    from ._blocking import Portal as Portal, timeout as timeout
    from ._client import connect as connect, connect_blocking as connect_blocking
    from ._node import (
        http_app as http_app,
        open_http as open_http,
        open_http_blocking as open_http_blocking,
        open_manager as open_manager,
        open_manager_blocking as open_manager_blocking,
        open_node as open_node,
        open_node_blocking as open_node_blocking,
    )
    from ._opening import for_blocking_code as for_blocking_code, on_either_loop as on_either_loop

# A client loads none of the node's code, and only asyncio programs load asyncio.
_lazy.export(
    globals(),
    {
        "._asyncio": "open_on_asyncio",
        "._blocking": "Portal timeout",
        "._client": "connect connect_blocking",
        "._node": (
            "open_manager open_manager_blocking open_node open_node_blocking http_app open_http"
            " open_http_blocking"
        ),
        "._opening": "for_blocking_code on_either_loop",
    },
)

"""`open_manager` and `open_node`, for each kind of program."""

from ..manager import open_manager as _open_manager
from ..serve import open_node as _open_node
from ._opening import for_blocking_code, on_either_loop

# These load with the node, so that their first use does not block its running event loop.
from ._web import http_app, open_http, open_http_blocking

__all__ = [
    "http_app",
    "open_http",
    "open_http_blocking",
    "open_manager",
    "open_manager_blocking",
    "open_node",
    "open_node_blocking",
]

open_manager = on_either_loop(_open_manager, is_node=True)
open_node = on_either_loop(_open_node, is_node=True)
open_manager_blocking = for_blocking_code(
    _open_manager,
    "Start a node in a background thread, and return a `Portal`. Arguments and errors are those"
    " of `trioraft.open_manager`. Inside a ``with`` block on the main thread, SIGTERM raises"
    " `SystemExit` so that the node shuts down cleanly, unless the program has its own handler.",
    is_node=True,
)
open_node_blocking = for_blocking_code(
    _open_node,
    "Start a node from its configuration, and return a `Portal` as `open_manager` does. Arguments"
    " and errors are those of `trioraft.open_node`.",
    is_node=True,
)

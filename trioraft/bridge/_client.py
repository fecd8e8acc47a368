"""`connect`, for each kind of program."""

from ..client import connect as _connect
from ._opening import for_blocking_code, on_either_loop

connect = on_either_loop(_connect, is_node=False)
connect_blocking = for_blocking_code(
    _connect,
    "Connect to a cluster, and return a `Portal`. Arguments and errors are those of"
    " `trioraft.connect`. It also raises `ConfigError` if gevent or eventlet has monkey-patched"
    " the process.",
    is_node=False,
)

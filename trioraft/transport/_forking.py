"""Closes the library's sockets in forked children.

A child inherits all descriptors. They would keep the parent's ports bound and hide the parent's
death from its peers. So the child closes them immediately, without `shutdown`, which would also end
the parent's connections.

Any thread may fork at any time, so a socket is created and registered under a lock that `os.fork`
also takes.
"""

from __future__ import annotations

import os
import socket
import threading
from functools import partial
from typing import Any, Final
from weakref import WeakSet

import trio

from .._platform import at_fork

_sockets: Final = WeakSet[trio.socket.SocketType | socket.socket]()
_no_fork: Final = threading.RLock()


def socket_below(carrier: Any) -> trio.socket.SocketType | None:
    """Return the socket underlying a stream or listener, looking through TLS, or None."""
    while (inner := getattr(carrier, "transport_stream", None)) is not None:
        carrier = inner
    found = getattr(carrier, "socket", None)
    return found if isinstance(found, trio.socket.SocketType) else None


def close_in_children(carrier: object) -> None:
    """Have forked children close the socket of a stream, or that of a listener and all connections
    that it accepts.
    """
    found: Any = socket_below(carrier)
    if found is None:
        return
    _sockets.add(found)
    if isinstance(carrier, trio.SocketListener) and hasattr(found, "_sock"):
        # Trio's `accept` yields to other tasks before it returns the new socket.
        found.accept = partial(_accept, found._sock)


async def _accept(listening: socket.socket) -> tuple[trio.socket.SocketType, object]:
    await trio.lowlevel.checkpoint()
    while True:  # noqa: ASYNC913  # it waits, or it returns
        try:
            with _no_fork:
                accepted, remote = listening.accept()
                connection = trio.socket.from_stdlib_socket(accepted)
                _sockets.add(connection)
        except BlockingIOError:
            await trio.lowlevel.wait_readable(listening)
        else:
            return connection, remote


async def connect_socket(family: int, address: str | tuple[str, int]) -> trio.SocketStream:
    """Connect to an IP address or a socket file, with a socket that forked children close.

    Raises:
        OSError: the connection failed.
    """
    with _no_fork:
        connection = trio.socket.socket(family, socket.SOCK_STREAM)
        _sockets.add(connection)
    try:
        await connection.connect(address)
        return trio.SocketStream(connection)
    except BaseException:
        connection.close()
        raise


def datagram_socket(family: int) -> socket.socket:
    """Return a non-blocking UDP socket that forked children close."""
    with _no_fork:
        made = socket.socket(family, socket.SOCK_DGRAM)
        _sockets.add(made)
    made.setblocking(False)
    return made


def _close_all() -> None:
    for each in list(_sockets):
        # `close` would notify Trio, which would change the epoll set shared with the parent.
        descriptor = each.detach()
        if descriptor >= 0:
            os.close(descriptor)
    _no_fork.release()


at_fork(before=_no_fork.acquire, after_in_parent=_no_fork.release, after_in_child=_close_all)

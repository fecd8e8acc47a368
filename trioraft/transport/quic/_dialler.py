"""Outgoing QUIC connections, each with a UDP socket of its own."""

from __future__ import annotations

import math
import socket
import ssl
from contextlib import suppress
from typing import Final

import trio
from aioquic.quic.connection import QuicConnection

from .._forking import datagram_socket
from ._stream import BATCH, DATAGRAM_BYTES_MAX, QuicStream, SocketAddress, configuration

SILENCE_SECONDS: Final = 5.0
"""How long a write may remain unanswered. A restarted listener ignores its old connections, and
aioquic has no stateless reset, so only the much longer ping timeout would end them otherwise.
"""

ROUTE_SECONDS: Final = 1.0
"""After this long without a datagram, the next send checks whether the host's address has changed.
On an IPv6 socket, `send` reports no error after its source address has been removed.
"""


async def connect(ip: str, port: int) -> QuicStream:
    """Open a connection. It has no timeout of its own.

    Raises:
        OSError: nothing listens there, or the handshake failed.

    Cancellation: the connection is closed.
    """
    await trio.lowlevel.checkpoint()
    dialler = _Dialler(ip, port)
    # NB: like a TCP connection in the kernel, this one must outlive its closed stream, to
    # deliver the rest. The task ends with the connection, at most `LINGER_SECONDS` later.
    trio.lowlevel.spawn_system_task(dialler.run, name=f"QUIC connection to {ip}, port {port}")
    try:
        await dialler.stream.wait_connected()
    except BaseException:
        await trio.aclose_forcefully(dialler.stream)  # noqa: ASYNC102  # waits for nothing
        raise
    return dialler.stream


class _Dialler:
    def __init__(self, ip: str, port: int) -> None:
        self._target = ip, port
        self._quic = QuicConnection(
            configuration=configuration(
                is_client=True, verify_mode=ssl.CERT_NONE, migrate_to_preferred_address=False
            )
        )
        self._quic.connect(self._target, trio.current_time())
        self.stream: Final = QuicStream(self._quic, self._send, silence_max=SILENCE_SECONDS)
        self._socket = self._open_socket()
        self._check_route_at = trio.current_time() + ROUTE_SECONDS

    def _open_socket(self) -> socket.socket:
        opened = datagram_socket(socket.AF_INET6 if ":" in self._target[0] else socket.AF_INET)
        try:
            opened.connect(self._target)  # only a connected socket learns that a port is closed
        except BaseException:
            opened.close()
            raise
        return opened

    async def run(self) -> None:
        """Run the connection until it ends. Never raises, because it is a system task."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._receive)
                await self.stream.run()
                nursery.cancel_scope.cancel()
        finally:
            self._socket.close()

    async def _receive(self) -> None:
        try:
            while True:  # noqa: ASYNC913  # `wait_readable` is a checkpoint
                # `_follow_route` interrupts the wait.
                with suppress(BlockingIOError, trio.ClosedResourceError):
                    await trio.lowlevel.wait_readable(self._socket)
                    self._check_route_at = trio.current_time() + ROUTE_SECONDS
                    for _ in range(BATCH):
                        self.stream.feed(self._socket.recv(DATAGRAM_BYTES_MAX), self._target)
                self.stream.step()
        except OSError as error:
            self.stream.step()  # the last datagrams may have had data
            self.stream.fail(error)

    def _send(self, datagram: bytes, _target: SocketAddress) -> None:
        if trio.current_time() >= self._check_route_at:
            self._follow_route()
        try:
            self._socket.send(datagram)
        except ConnectionRefusedError as error:
            self.stream.fail(error)
        except OSError:  # the datagram is lost, and QUIC retransmits its data
            self._check_route_at = -math.inf

    def _follow_route(self) -> None:
        """Continue from another local address, if the system would now choose that."""
        self._check_route_at = trio.current_time() + ROUTE_SECONDS
        with suppress(OSError):  # there is no route at the moment
            spare = self._open_socket()
            if spare.getsockname()[0] != self._socket.getsockname()[0]:
                trio.lowlevel.notify_closing(self._socket)
                spare, self._socket = self._socket, spare
            spare.close()

"""Incoming QUIC connections, which share one UDP socket.

- Datagrams are routed by connection id, so the dialling side may change its address.
- The first datagram of a connection gets only a Retry packet with a token. State is kept once the
  token comes back, so a forged source address costs no memory and amplifies nothing.
- The handler gets a stream before its QUIC handshake is complete. `RpcServer` thus counts a
  half-open connection as unauthenticated, with the limit and the timeout for those.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
import sys
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from functools import partial
from typing import Final, TypeAlias

import trio
from aioquic.buffer import Buffer  # type: ignore[attr-defined]  # imported there without `as`
from aioquic.quic import events
from aioquic.quic.configuration import SMALLEST_MAX_DATAGRAM_SIZE, QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.packet import QuicHeader, QuicPacketType, encode_quic_retry, pull_quic_header
from aioquic.quic.retry import QuicRetryTokenHandler
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from .._config import QuicAddress
from .._forking import datagram_socket
from ._stream import BATCH, DATAGRAM_BYTES_MAX, QuicStream, SocketAddress, configuration

logger = logging.getLogger("trioraft.transport")

LINGERING_MAX: Final = 256
"""How many closed streams may still be delivering their data. Beyond it, the oldest is dropped."""

_RECEIVE_BUFFER_BYTES: Final = 4 << 20
"""Requested for the socket. The system grants at most ``net.core.rmem_max``."""

_IP_PKTINFO: Final = 8
"""Linux's value. The `socket` module has it from Python 3.12."""

Handler: TypeAlias = Callable[[trio.abc.Stream, str], Awaitable[None]]
"""Serves and closes a stream. The second argument is the remote address."""

_Ancillary: TypeAlias = list[tuple[int, int, bytes]]
_Start: TypeAlias = Callable[[QuicStream, set[bytes], str], None]


async def open_listeners(address: QuicAddress) -> list[QuicListener]:
    """Listen on every IP address of a host name, or on all interfaces for ``*``.

    Raises:
        OSError: the address cannot be bound.
    """
    host = None if address.host == "*" else address.host
    places = await trio.socket.getaddrinfo(
        host, address.port, type=socket.SOCK_DGRAM, flags=socket.AI_PASSIVE
    )
    listeners = list[QuicListener]()
    with ExitStack() as sockets:
        for family, *_, place in dict.fromkeys(places):
            try:
                bound = sockets.enter_context(datagram_socket(family))
            except OSError as error:
                if error.errno == errno.EAFNOSUPPORT and len(places) > 1:
                    continue  # this host has no IPv6
                raise
            _set_options(bound)
            bound.bind(place)
            listeners.append(QuicListener(bound))
        sockets.pop_all()
    return listeners


def _set_options(unbound: socket.socket) -> None:
    with suppress(OSError):  # some systems reject a size instead of capping it
        unbound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
    if unbound.family == socket.AF_INET6:
        unbound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    # Learn which local address was dialled. On a host with several, responses must come from it.
    if sys.platform == "linux" and unbound.family == socket.AF_INET6:
        unbound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    elif sys.platform == "linux":
        unbound.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)


def _any_interface(received: _Ancillary) -> _Ancillary:
    """Turn a datagram's packet info into that of a response: from the address that was dialled,
    through the interface that the routing table selects.
    """
    return [
        (level, kind, bytes(4) + info[4:] if level == socket.IPPROTO_IP else info[:16] + bytes(4))
        for level, kind, info in received
    ]


def _throwaway_configuration() -> QuicConfiguration:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "trioraft")])
    certificate = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=1,
        not_valid_before=datetime(2000, 1, 1, tzinfo=UTC),
        not_valid_after=datetime(9999, 1, 1, tzinfo=UTC),
    ).sign(key, hashes.SHA256())
    return configuration(is_client=False, certificate=certificate, private_key=key)


class QuicListener:
    """Accepts connections on a bound socket, which it owns."""

    def __init__(self, bound: socket.socket) -> None:
        self.address: Final = QuicAddress(*bound.getsockname()[:2])
        self._socket = bound
        self._configuration = _throwaway_configuration()
        self._tokens = QuicRetryTokenHandler()
        self._routes = dict[bytes, QuicStream]()
        self._lingering = dict[QuicStream, None]()

    async def serve(self, handler: Handler) -> None:
        """Run `handler` for each connection, until cancelled.

        Cancellation: the socket and all connections are closed.
        """
        with self._socket:
            async with trio.open_nursery() as nursery:
                start = partial(nursery.start_soon, partial(self._run, handler))
                while True:
                    await trio.lowlevel.wait_readable(self._socket)
                    for stream in self._read_batch(start):
                        stream.step()

    def _read_batch(self, start: _Start) -> set[QuicStream]:
        """Pass the waiting datagrams to their streams, and return those."""
        fed, routes = set[QuicStream](), len(self._routes)
        for _ in range(BATCH):
            try:
                datagram, ancillary, _, source = self._socket.recvmsg(DATAGRAM_BYTES_MAX, 64)
            except OSError:
                break
            try:
                stream = self._route(datagram, ancillary, source, start)
            except Exception as error:  # noqa: BLE001  # no datagram may stop the node
                logger.debug("dropped a datagram from %s: %r", source[0], error)
                continue
            if stream is not None:
                stream.feed(datagram, source)
                fed.add(stream)
            if len(self._routes) > routes:
                break  # a handshake takes milliseconds, so let others run
        return fed

    def _route(
        self, datagram: bytes, ancillary: _Ancillary, source: SocketAddress, start: _Start
    ) -> QuicStream | None:
        """Return the stream that a datagram is for, which may be a new one.

        Raises:
            ValueError: its header or its token is invalid.
        """
        id_bytes = self._configuration.connection_id_length
        header = pull_quic_header(Buffer(data=datagram), host_cid_length=id_bytes)
        stream = self._routes.get(header.destination_cid)
        if (
            stream is None
            and header.packet_type == QuicPacketType.INITIAL
            and header.version in self._configuration.supported_versions
            and len(datagram) >= SMALLEST_MAX_DATAGRAM_SIZE
        ):
            send = partial(self._send, _any_interface(ancillary))
            if header.token:
                return self._accept(header, source, send, start)
            send(self._retry(header, source), source)
        return stream

    def _send(self, ancillary: _Ancillary, datagram: bytes, target: SocketAddress) -> None:
        with suppress(OSError):  # the datagram is lost, and QUIC retransmits its data
            self._socket.sendmsg([datagram], ancillary, 0, target)

    def _retry(self, header: QuicHeader, source: SocketAddress) -> bytes:
        own_id = os.urandom(self._configuration.connection_id_length)
        token = self._tokens.create_token(
            address=source,
            original_destination_connection_id=header.destination_cid,
            retry_source_connection_id=own_id,
            now=trio.current_time(),
        )
        version = self._configuration.supported_versions[0]
        return encode_quic_retry(version, own_id, header.source_cid, header.destination_cid, token)

    def _accept(
        self,
        header: QuicHeader,
        source: SocketAddress,
        send: Callable[[bytes, SocketAddress], None],
        start: _Start,
    ) -> QuicStream:
        first_id = self._tokens.validate_token(
            address=source,
            destination_cid=header.destination_cid,
            token=header.token,
            now=trio.current_time(),
        )
        quic = QuicConnection(
            configuration=self._configuration,
            original_destination_connection_id=first_id,
            retry_source_connection_id=header.destination_cid,
        )
        ids = {header.destination_cid, quic.host_cid}

        def route(event: events.QuicEvent) -> None:
            if isinstance(event, events.ConnectionIdIssued):
                ids.add(event.connection_id)
                self._routes[event.connection_id] = stream
            elif isinstance(event, events.ConnectionIdRetired):
                ids.discard(event.connection_id)
                self._routes.pop(event.connection_id, None)

        stream = QuicStream(quic, send, on_event=route)
        self._routes.update(dict.fromkeys(ids, stream))
        start(stream, ids, str(QuicAddress(*source[:2])))
        return stream

    async def _run(
        self, handler: Handler, stream: QuicStream, ids: set[bytes], remote: str
    ) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stream.run)
                await handler(stream, remote)
                self._lingering[stream] = None
                if len(self._lingering) > LINGERING_MAX:
                    del self._lingering[oldest := next(iter(self._lingering))]
                    oldest.fail(ConnectionAbortedError("too many connections are closing"))
        finally:
            self._lingering.pop(stream, None)
            for each in ids:
                del self._routes[each]

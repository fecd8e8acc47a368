"""Targets for a node's HTTP server, over a stream in memory, and a QUIC listener on loopback."""

from __future__ import annotations

import base64
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple
from unittest import mock

import trio
import trio.testing
from aioquic.quic import events
from aioquic.quic.connection import QuicConnection
from aioquic.quic.crypto import CryptoPair

from tests.support.web.kit import open_node
from trioraft.transport import QuicAddress
from trioraft.transport.quic import _listener, _stream
from trioraft.web import _server
from trioraft.web._site import Site

from .mutations import damage, misspell
from .runner import RejectedError, Target

# --- HTTP -----------------------------------------------------------------------------------------

TOKEN: Final = "0123456789abcdef"
_BASIC: Final = base64.b64encode(f"user:{TOKEN}".encode()).decode()

REQUESTS: Final = [
    (has_token, f"{line} HTTP/1.1\r\nHost: [::1]:8001\r\n{header}\r\n\r\n".encode())
    for has_token, line, header in (
        (True, "GET /status", f"Authorization: Bearer {TOKEN}"),
        (True, "HEAD /page.js", f"Authorization: Basic {_BASIC}"),
        (False, "GET /health/live", "Content-Length: 0"),
        (False, "GET /groups?after=0&count=10&troubled=1", "Connection: close"),
        (False, "GET /groups/1", "Expect: 100-continue"),
        (False, "GET /events?status=1", "Last-Event-ID: 1-2"),
        (False, "GET /metrics", "Accept: application/openmetrics-text;version=1.0.0;escaping=dots"),
    )
]


def damage_request(rng: Random, good: tuple[bool, bytes]) -> tuple[bool, bytes]:
    has_token, request = good
    if rng.random() < 0.2:
        return has_token, damage(rng, request * rng.randint(1, 2))
    words = request.decode().split(" ")
    place = rng.choice((1, -1, rng.randrange(len(words))))  # mostly the path or the last value
    word, *rest = words[place].partition("\r")
    words[place] = "".join([misspell(rng, word), *rest])
    return has_token, " ".join(words).encode(errors="surrogateescape")


async def request(sites: dict[bool, Site], given: tuple[bool, bytes]) -> None:
    has_token, data = given
    server = _server._Server(sites[has_token], None, allows_any_host=has_token)
    near, far = trio.testing.memory_stream_pair()
    with mock.patch.object(_server._log, "exception", _fail):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server._serve, far)
            await near.send_all(data)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
    response = await near.receive_some()
    if not response.startswith(b"HTTP/1.1 200"):
        raise RejectedError


def _fail(*_: Any) -> None:
    raise  # noqa: PLE0704  # the exception that the server would log


# --- QUIC -----------------------------------------------------------------------------------------

PAYLOAD: Final = b"hello"


class Fault(NamedTuple):
    """What goes wrong in a connection."""

    step: int
    """0 is before the Retry, 1 repeats that with its token, and 2 ends the handshake."""
    is_encrypted: bool
    """Whether the corruption comes before the encryption, and so reaches the frames and TLS."""
    corrupt: Callable[[bytes], bytes] = bytes


def add_fault(rng: Random, good: Fault) -> Fault:
    def corrupt(data: bytes) -> bytes:
        # Most of a first packet is padding, and the header has the length of the payload.
        size = rng.choice((30, len(data.rstrip(b"\0")), len(data)))
        changed = damage(rng, data[:size]) + data[size:]
        return changed[: len(data)].ljust(len(data), b"\0") if good.is_encrypted else changed

    return good._replace(corrupt=corrupt)


class QuicServer:
    """A listener that only this class sends to."""

    def __init__(self, listener: _listener.QuicListener) -> None:
        self._listener, self._place = listener, (listener.address.host, listener.address.port)
        self._streams, self._received = list[Any](), b""

    async def handle(self, stream: Any, _remote: str) -> None:
        self._streams.append(stream)
        with suppress(trio.BrokenResourceError):
            while data := await stream.receive_some():
                self._received += data

    async def connect(self, fault: Fault) -> None:
        """Try to deliver `PAYLOAD`, and check that the listener forgets the connection."""
        self._received = b""
        quic = QuicConnection(
            configuration=_stream.configuration(is_client=True, verify_mode=ssl.CERT_NONE)
        )
        quic.connect(self._place, 0)
        with socket.socket(type=socket.SOCK_DGRAM) as own:
            own.connect(self._place)
            own.setblocking(False)
            for step in range(5):
                for datagram in _datagrams(quic, step, fault):
                    own.send(datagram)
                await trio.testing.wait_all_tasks_blocked()
                with suppress(BlockingIOError):
                    while True:
                        quic.receive_datagram(own.recv(2048), self._place, step / 100)
                if any(type(e) is events.HandshakeCompleted for e in iter(quic.next_event, None)):
                    quic.send_stream_data(2, PAYLOAD[:2])
                elif step == 2:
                    quic.send_stream_data(2, PAYLOAD[2:])
        while self._streams:
            self._streams.pop().fail(ConnectionAbortedError())
        await trio.testing.wait_all_tasks_blocked()
        assert not self._listener._routes, "the listener keeps a closed connection"
        if self._received != PAYLOAD:
            raise RejectedError


def _datagrams(quic: QuicConnection, step: int, fault: Fault) -> list[bytes]:
    corrupt, encrypt = fault.corrupt if step == fault.step else bytes, CryptoPair.encrypt_packet
    if not fault.is_encrypted:
        return [corrupt(datagram) for datagram, _ in quic.datagrams_to_send(step / 100)]

    def encrypt_corrupt(pair: CryptoPair, header: bytes, payload: bytes, number: int) -> bytes:
        return encrypt(pair, header, corrupt(payload), number)

    with mock.patch.object(CryptoPair, "encrypt_packet", encrypt_corrupt):
        return [datagram for datagram, _ in quic.datagrams_to_send(step / 100)]


@asynccontextmanager
async def open_targets() -> AsyncIterator[dict[str, Target]]:
    [listener] = await _listener.open_listeners(QuicAddress("127.0.0.1", 0))
    server = QuicServer(listener)
    faults = [Fault(step, is_encrypted) for step in range(4) for is_encrypted in (False, True)]
    async with open_node() as manager, trio.open_nursery() as nursery:
        nursery.start_soon(listener.serve, server.handle)
        sites = {False: Site(manager), True: Site(manager, token=TOKEN)}
        yield {
            "http-request": Target(REQUESTS, partial(request, sites), (), damage_request),
            "quic-before-retry": Target(faults[:1], server.connect, (), add_fault),
            "quic-after-retry": Target(faults[2:], server.connect, (), add_fault),
        }
        nursery.cancel_scope.cancel()

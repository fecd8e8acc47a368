"""A keep-alive HTTP client whose errors tell whether a request may have been executed.

It supports only the subset of HTTP/1.1 that `kv_node.http_server` uses: a status, headers, and a
body with Content-Length. That takes a quarter of the CPU time of a full parser, which matters
because the clients share a host with the nodes.
"""

from __future__ import annotations

import json
from types import TracebackType
from typing import Any, Self

import attrs
import trio

_RECEIVE_BYTES = 64 * 1024
_HEAD_BYTES_MAX = 64 * 1024
_BODY_BYTES_MAX = 64 * 1024 * 1024


class NotSentError(Exception):
    """The connection failed, so the server did not receive the request."""


class NoResponseError(Exception):
    """The request was sent but got no response, so it may have been executed."""


@attrs.frozen
class HttpResponse:
    """An HTTP response."""

    status: int
    headers: dict[bytes, bytes]
    body: bytes

    def json(self) -> Any:
        """Parse the body as JSON."""
        return json.loads(self.body)


class HttpConnection:
    """A connection for one request at a time. It connects on demand, and again after an error.

    *Cancellation:* a cancelled request may have been executed. The connection is closed, so that a
    late response cannot be mistaken for the next one.
    """

    def __init__(self, host: str, port: int) -> None:
        self._host, self._port = host, port
        self._stream: trio.SocketStream | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Drop the connection, in any state."""
        if self._stream is not None:
            self._stream.socket.close()
            self._stream = None

    async def request(self, method: str, path: str, body: bytes = b"") -> HttpResponse:
        """Send one request and return the response.

        Raises:
            NotSentError: the connection failed; nothing was sent.
            NoResponseError: the connection broke before the response was complete, or the response
                is malformed.
        """
        stream = await self._connect()
        is_reusable = False
        try:
            head = (
                f"{method} {path} HTTP/1.1\r\nhost: {self._host}:{self._port}\r\ncontent-length:"
                f" {len(body)}\r\n\r\n"
            )
            await stream.send_all(head.encode("ascii") + body)
            response = await _receive(stream)
            is_reusable = response.headers.get(b"connection") != b"close"
            return response
        except (OSError, trio.BrokenResourceError, ValueError) as error:
            raise NoResponseError(f"{method} {path}: {error}") from error
        finally:
            if not is_reusable:
                self.close()

    async def _connect(self) -> trio.SocketStream:
        if self._stream is None:
            try:
                self._stream = await trio.open_tcp_stream(self._host, self._port)
            except OSError as error:
                raise NotSentError(f"{self._host}:{self._port}: {error}") from error
        return self._stream


async def _receive(stream: trio.SocketStream) -> HttpResponse:
    received = bytearray()
    while (end := received.find(b"\r\n\r\n")) < 0:
        if len(received) > _HEAD_BYTES_MAX:
            raise ValueError("the response headers are too long")
        received += await _receive_some(stream)
    status, headers = _parse_head(bytes(received[:end]))
    length = int(headers.get(b"content-length", b"0"))
    if not 0 <= length <= _BODY_BYTES_MAX:
        raise ValueError(f"the response announces a body of {length} bytes")
    whole = end + 4 + length
    while len(received) < whole:
        received += await _receive_some(stream)
    if len(received) > whole:
        raise ValueError("the server sent more than it announced")
    return HttpResponse(status, headers, bytes(received[end + 4 :]))


async def _receive_some(stream: trio.SocketStream) -> bytes:
    data = await stream.receive_some(_RECEIVE_BYTES)
    if not data:
        raise trio.BrokenResourceError("the server closed the connection")
    return bytes(data)


def _parse_head(head: bytes) -> tuple[int, dict[bytes, bytes]]:
    first, *lines = head.split(b"\r\n")
    if not first.startswith(b"HTTP/1.1 "):
        raise ValueError(f"not an HTTP/1.1 response: {first[:40]!r}")
    headers = {}
    for line in lines:
        name, _, value = line.partition(b":")
        headers[name.strip().lower()] = value.strip().lower()
    return int(first[9:12]), headers

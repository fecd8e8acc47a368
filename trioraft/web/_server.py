"""Serves the monitoring routes: a built-in HTTP server (`open_http`) and an ASGI application
(`http_app`).

The built-in server uses `h11` for the protocol:

- One task serves each connection, one request at a time. Requests must not have a body.
- Each connection has one cancel scope, whose deadline is reset for each phase of a request. A
  client that is too slow is disconnected without a response.
- At the connection limit, the connection that has waited longest for its next request is evicted,
  so that slow or idle clients cannot lock out health checks.
- Without a token, the ``Host`` header must be an IP address or ``localhost``. This stops a foreign
  web page from reading the reports through a local browser by DNS rebinding.
"""

from __future__ import annotations

import ipaddress
import logging
import math
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, MutableMapping
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias
from urllib.parse import unquote, urlsplit

import attrs
import trio

from .._errors import ConfigError, TransportError, check_flag
from .._tasks import beside
from .._types import NodeId
from ..manager import MultiRaftManager
from ..sessions import LoopGuard
from ..transport import Address, close_in_children
from ._site import Request, Response, Site

if TYPE_CHECKING:
    import h11

_log = logging.getLogger("trioraft.web")

_Message: TypeAlias = MutableMapping[str, Any]
_Receive: TypeAlias = Callable[[], Awaitable[_Message]]
_Send: TypeAlias = Callable[[_Message], Awaitable[None]]
AsgiApp: TypeAlias = Callable[[_Message, _Receive, _Send], Awaitable[None]]

CONNECTIONS_MAX: Final = 128
HEAD_BYTES_MAX: Final = 16 << 10
IDLE_SECONDS: Final = 60.0
"""The timeout between requests."""
RECEIVE_SECONDS: Final = 10.0
"""The timeout from the first byte of a request to its last."""
SEND_SECONDS: Final = 10.0
"""The timeout for sending one response, or one chunk of a stream."""
GRACE_SECONDS: Final = 1.0
"""The time allowed at shutdown for responses in flight."""


@asynccontextmanager
async def open_http(
    manager: MultiRaftManager,
    address: str = "127.0.0.1:8001",
    *,
    token: str | None = None,
    ssl_context: ssl.SSLContext | None = None,
    insecure: bool = False,
    pages: Mapping[NodeId, str] | None = None,
) -> AsyncIterator[str]:
    """Serve a node's status page, health checks, metrics and reports until the block exits.

    Yields the URL of the status page.

    This works on Trio and on asyncio. Blocking code uses `trioraft.blocking.open_http`.

    Args:
        address: ``host:port``, or ``*:port`` for all interfaces. Port 0 picks a free port.
        token: a secret of at least 16 characters. Clients send it as a bearer token or as the Basic
            authentication password with any user name. Health checks do not need it.
        ssl_context: enables HTTPS. It may require client certificates.
        insecure: allow unauthenticated access on a non-loopback address.
        pages: the URLs of other nodes' status pages, to link to.

    Raises:
        ConfigError: an argument is invalid, or a non-loopback address is used without a token,
            required client certificates or `insecure`.
        TransportError: the address cannot be bound (kind ``bind``).

    An exception raised in the block propagates unchanged, not wrapped in an exception group.

    *Cancellation:* stops the server.
    """
    try:
        import h11  # noqa: F401  # fail early if it is missing
    except ImportError as error:
        raise ImportError("open_http needs h11: pip install h11") from error
    check_flag("insecure", insecure)
    bound = Address.parse(address, low=0)
    has_certificates = ssl_context is not None and ssl_context.verify_mode == ssl.CERT_REQUIRED
    if not (bound.is_loopback or insecure or token is not None or has_certificates):
        raise ConfigError(
            f"{address} is not a loopback address, and the reports reveal details of the cluster:"
            " pass a token, an ssl_context that requires client certificates, or insecure=True"
        )
    site = Site(manager, token=token, pages=pages)
    host = None if bound.host == "*" else bound.host
    try:
        listeners = await trio.open_tcp_listeners(bound.port, host=host)
    except OSError as error:
        raise TransportError("bind", None, f"cannot listen on {address}: {error}") from error
    for listener in listeners:
        close_in_children(listener)
    is_open = token is not None or insecure or has_certificates
    server = _Server(site, ssl_context, allows_any_host=is_open)
    body_error: BaseException | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.accept, listeners, nursery)
        port = listeners[0].socket.getsockname()[1]
        try:
            shown = "localhost" if host is None else str(Address(host, port)).rpartition(":")[0]
            yield f"{'https' if ssl_context else 'http'}://{shown}:{port}/"
        except BaseException as error:  # noqa: BLE001, ASYNC103  # re-raised below
            body_error = error
        server.stop()
        nursery.cancel_scope.deadline = trio.current_time() + GRACE_SECONDS
    if body_error is not None:
        raise body_error


@attrs.define(eq=False)
class _Connection:
    stream: trio.abc.Stream
    protocol: h11.Connection
    scope: trio.CancelScope = attrs.Factory(trio.CancelScope)
    is_waiting: bool = True
    """Whether the connection is waiting for a request, or for the rest of one."""
    is_streaming: bool = False
    head: bytes = b""
    """The current response's headers, buffered until the first body bytes are sent."""

    def allow(self, seconds: float) -> None:
        """Drop the connection if the next phase takes longer than `seconds`."""
        self.scope.deadline = trio.current_time() + seconds


class _Server:
    def __init__(
        self, site: Site, ssl_context: ssl.SSLContext | None, *, allows_any_host: bool
    ) -> None:
        self._site, self._ssl_context = site, ssl_context
        self._allows_any_host = allows_any_host
        self._connections: dict[_Connection, None] = {}
        """An ordered set. Waiting connections are ordered by when they started to wait."""
        self._accepting = trio.CancelScope()

    async def accept(self, listeners: list[trio.SocketListener], connections: trio.Nursery) -> None:
        with self._accepting:
            await trio.serve_listeners(self._serve, listeners, handler_nursery=connections)

    def stop(self) -> None:
        """Stop accepting, and close idle connections and streams. Let other responses finish."""
        self._accepting.cancel()
        for connection in self._connections:
            if connection.is_waiting or connection.is_streaming:
                connection.scope.cancel()

    async def _serve(self, socket: trio.SocketStream) -> None:
        import h11

        stream: trio.abc.Stream = socket
        if self._ssl_context is not None:
            stream = trio.SSLStream(
                socket, self._ssl_context, server_side=True, https_compatible=True
            )
        connection = _Connection(
            stream, h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES_MAX)
        )
        try:
            with connection.scope:
                if self._make_slot():
                    self._connections[connection] = None
                    await self._serve_requests(connection)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            pass  # the client disconnected
        except Exception:  # noqa: BLE001  # one connection must not take down the others
            _log.exception("a request failed")
        finally:
            self._connections.pop(connection, None)
            await trio.aclose_forcefully(stream)

    def _make_slot(self) -> bool:
        """Return whether another connection fits, evicting a waiting one if necessary."""
        if self._accepting.cancel_called:
            return False
        if len(self._connections) < CONNECTIONS_MAX:
            return True
        oldest = next((each for each in self._connections if each.is_waiting), None)
        if oldest is None:
            return False
        del self._connections[oldest]
        oldest.scope.cancel()
        return True

    async def _serve_requests(self, connection: _Connection) -> None:
        import h11

        protocol = connection.protocol
        while True:
            connection.allow(IDLE_SECONDS)
            try:
                request = await self._receive(connection)
            except h11.RemoteProtocolError as error:
                if protocol.our_state in (h11.IDLE, h11.SEND_RESPONSE):
                    close, text = (("connection", "close"),), f"{error}\n".encode()
                    response = Response(error.error_status_hint, text, more_headers=close)
                    await self._respond(connection, Request("GET", ""), response)
                    await _linger(connection)
                return
            if request is None:
                return
            response = self._handle(request)
            connection.is_waiting, connection.is_streaming = False, response.stream is not None
            if response.deferred is not None:
                connection.scope.deadline = math.inf  # it has its own limit, and so has sending
            await self._respond(connection, request, response)
            if protocol.states != {h11.CLIENT: h11.DONE, h11.SERVER: h11.DONE}:
                return
            protocol.start_next_cycle()
            connection.is_waiting = True
            self._connections.pop(connection, None)
            self._connections[connection] = None

    async def _receive(self, connection: _Connection) -> Request | None:
        """Read a request. Return None if the client closed the connection.

        Raises:
            h11.RemoteProtocolError: the request is malformed or has a body.
        """
        import h11

        head: h11.Request | None = None
        while True:  # noqa: ASYNC913  # a buffered request needs no checkpoint
            event = connection.protocol.next_event()
            if event is h11.NEED_DATA:
                data = await connection.stream.receive_some(HEAD_BYTES_MAX)
                # The first bytes of a request set this deadline. Later bytes do not extend it.
                deadline = trio.current_time() + RECEIVE_SECONDS
                connection.scope.deadline = min(connection.scope.deadline, deadline)
                connection.protocol.receive_data(bytes(data))
            elif isinstance(event, h11.Request):
                head = event
            elif isinstance(event, h11.Data):
                raise h11.RemoteProtocolError("requests must not have a body", 413)
            elif isinstance(event, h11.EndOfMessage) and head is not None:
                return _read(head)
            else:
                return None

    def _handle(self, request: Request) -> Response:
        is_plain = _is_plain_host(request.headers.get("host", ""))
        if not (self._allows_any_host or is_plain or request.path.startswith("/health/")):
            text = b"without a token, the Host header must be an IP address or localhost\n"
            return Response(403, text)
        try:
            return self._site.answer(request)
        except Exception:  # noqa: BLE001  # one request must not take down the server
            return _internal_error(request)

    async def _respond(self, connection: _Connection, request: Request, response: Response) -> None:
        await _respond(request, response, trio.sleep_forever, partial(self._send, connection))

    async def _send(self, connection: _Connection, message: _Message) -> None:
        """Send an ASGI message. Response headers go out together with the first body bytes."""
        import h11

        protocol = connection.protocol
        if message["type"] == "http.response.start":
            close = [(b"connection", b"close")] if self._accepting.cancel_called else []
            headers = [*message["headers"], *close]
            head = h11.Response(status_code=message["status"], headers=headers)
            connection.head = protocol.send(head) or b""
            return
        data = connection.head + (protocol.send(h11.Data(data=message["body"])) or b"")
        if not message.get("more_body"):
            data += protocol.send(h11.EndOfMessage()) or b""
        connection.head = b""
        connection.allow(SEND_SECONDS)
        await connection.stream.send_all(data)
        connection.scope.deadline = math.inf  # a stream may be idle for a long time


def _internal_error(request: Request) -> Response:
    _log.exception("the request for %s failed", request.path[:100])
    return Response(500, b"internal error: see the node's log\n")


def _read(head: h11.Request) -> Request:
    target, _, query = head.target.decode("latin-1").partition("?")
    headers: dict[str, Any] = {
        name.decode("latin-1"): value.decode("latin-1") for name, value in head.headers
    }
    return Request(head.method.decode("latin-1"), unquote(target), query, headers)


async def _linger(connection: _Connection) -> None:
    """Briefly drain a rejected client's input. Otherwise the kernel would reset the connection
    before the client has read the error response.
    """
    connection.allow(GRACE_SECONDS)
    if isinstance(connection.stream, trio.SocketStream):
        await connection.stream.send_eof()
        while await connection.stream.receive_some(HEAD_BYTES_MAX):
            pass


def _is_plain_host(host: str) -> bool:
    """Return whether a ``Host`` header is an IP address, ``localhost`` or empty.

    An empty header is safe, because browsers always send one.
    """
    try:
        name = urlsplit(f"//{host}").hostname
        return name in (None, "localhost") or bool(ipaddress.ip_address(name or ""))
    except ValueError:
        return False


# --- ASGI -----------------------------------------------------------------------------------------


def http_app(
    manager: MultiRaftManager,
    *,
    token: str | None = None,
    pages: Mapping[NodeId, str] | None = None,
) -> AsgiApp:
    """Return an ASGI application with the same routes as `open_http`.

    Mount it in Starlette or FastAPI, which leaves access control and TLS to your server. For a node
    on asyncio or in blocking code, that is any asyncio server, such as uvicorn. For a node on Trio,
    it is hypercorn's Trio worker, in the node's Trio run.

    Args:
        token: as for `open_http`.
        pages: as for `open_http`.

    Raises:
        ConfigError: the token is invalid, or a value in `pages` is not an HTTP(S) URL.
    """
    site, guard = Site(manager, token=token, pages=pages), LoopGuard()

    async def app(scope: _Message, receive: _Receive, send: _Send) -> None:
        if scope["type"] == "lifespan":
            while (message := await receive())["type"] != "lifespan.shutdown":
                await send({"type": f"{message['type']}.complete"})
            await send({"type": "lifespan.shutdown.complete"})
        elif scope["type"] == "http":
            guard.check("http_app")
            request = _read_scope(scope)
            await _respond(request, site.answer(request), receive, send)
        else:
            await send({"type": "websocket.close"})

    return app


def _read_scope(scope: _Message) -> Request:
    # NB: some servers include the mount prefix in the path, and others do not.
    path = scope["path"].removeprefix(scope.get("root_path", ""))
    headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]}
    return Request(scope["method"], path, scope["query_string"].decode("latin-1"), headers)


async def _respond(request: Request, response: Response, receive: _Receive, send: _Send) -> None:
    """Send a response as ASGI messages. The built-in server uses this too."""
    if response.deferred is not None:
        try:
            response = await response.deferred()
        except Exception:  # noqa: BLE001  # one request must not take down the server
            response = _internal_error(request)
    headers = [(name.encode(), value.encode()) for name, value in response.headers]
    message = {"type": "http.response.start", "status": response.status, "headers": headers}
    if response.stream is None or request.method == "HEAD":
        await send(message)
        body = b"" if request.method == "HEAD" else response.body
        await send({"type": "http.response.body", "body": body})
        return

    async def wait_left(scope: trio.CancelScope) -> None:
        while (await receive())["type"] != "http.disconnect":  # noqa: ASYNC110  # no polling
            pass
        scope.cancel()

    # NB: claim the stream's slot before any checkpoint, or concurrent requests could exceed the
    # limit.
    with response.stream, trio.CancelScope() as streaming:
        # A nursery would wrap the error by which `send` reports that the client has left.
        async with beside(partial(wait_left, streaming)):
            while True:
                with trio.move_on_after(SEND_SECONDS) as sending:
                    await send(message)
                if sending.cancelled_caught:
                    break
                piece = await response.stream.next_piece()
                message = {"type": "http.response.body", "body": piece, "more_body": True}

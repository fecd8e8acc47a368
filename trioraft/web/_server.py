"""The two doors to the answers: the node's own HTTP server (`open_http`), and an ASGI application
for a server that the program has anyway (`http_app`).

In the node's own server, `h11` speaks the protocol, and this file moves the bytes:

- One task serves one connection, with requests one after the other. A request has no body.
- Each connection has one cancel scope, whose deadline moves from step to step. A client that is too
  slow is left without an answer.
- If there are too many connections, the one that has waited longest for its next request makes
  room. So slow and idle clients do not keep health checks out.
- Without a token, only requests to an IP address or to ``localhost`` are answered. Otherwise a web
  page from elsewhere could read the reports through the browser of someone on this machine, by a
  name that it has made to lead here.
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
"""From one request to the next."""
RECEIVE_SECONDS: Final = 10.0
"""From the first byte of a request to its last."""
SEND_SECONDS: Final = 10.0
"""For one answer, or one piece of a stream."""
GRACE_SECONDS: Final = 1.0
"""For answers that are under way when the server stops."""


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
    """Serve the page, health checks, metrics and reports of a node while the block runs. The block
    gets the URL of the page.

    Needs `h11`: ``pip install 'trioraft[http]'``.

    Args:
        address: ``host:port``; ``*:port`` for all addresses of the machine; port 0: any free one.
        token: what clients have to send, as a bearer token, or as the password of any user name,
            for which browsers ask. At least 16 characters. Health checks need none.
        ssl_context: serves HTTPS. It may demand certificates of the clients.
        insecure: allow everyone who can reach an address beyond loopback to read the reports.
        pages: the URLs of the pages of other nodes, which this page then links.

    Raises:
        ConfigError: an argument is not valid; or the address is beyond loopback, and there is
            neither a token nor a context that demands certificates.
        TransportError: the address cannot be bound (kind ``bind``).
        ImportError: `h11` is not installed.

    An exception of the block is raised as it is, never in an exception group.

    *Cancellation:* the server has stopped.
    """
    try:
        import h11  # noqa: F401  # here, so that a program without it learns that at once
    except ImportError as error:
        raise ImportError("open_http needs h11: pip install 'trioraft[http]'") from error
    check_flag("insecure", insecure)
    bound = Address.parse(address, low=0)
    has_certificates = ssl_context is not None and ssl_context.verify_mode == ssl.CERT_REQUIRED
    if not (bound.is_loopback or insecure or token is not None or has_certificates):
        raise ConfigError(
            f"{address} is no loopback address, and the reports tell much about a system: pass a"
            " token, pass an ssl_context that demands certificates, or say insecure=True"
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
    server = _Server(site, ssl_context, answers_any_host=is_open)
    body_error: BaseException | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.accept, listeners, nursery)
        port = listeners[0].socket.getsockname()[1]
        try:
            shown = "localhost" if host is None else str(Address(host, port)).rpartition(":")[0]
            yield f"{'https' if ssl_context else 'http'}://{shown}:{port}/"
        except BaseException as error:  # noqa: BLE001, ASYNC103  # re-raised below, where no nursery wraps it in a group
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
    """It waits for a request, or for the rest of one."""
    is_streaming: bool = False
    head: bytes = b""
    """That of the answer which is under way, until it is sent."""

    def allow(self, seconds: float) -> None:
        """Give up the connection if the next step takes longer."""
        self.scope.deadline = trio.current_time() + seconds


class _Server:
    def __init__(
        self, site: Site, ssl_context: ssl.SSLContext | None, *, answers_any_host: bool
    ) -> None:
        self._site, self._ssl_context = site, ssl_context
        self._answers_any_host = answers_any_host
        self._connections: dict[_Connection, None] = {}
        """Those that wait for a request stand in the order in which they began to wait."""
        self._accepting = trio.CancelScope()

    async def accept(self, listeners: list[trio.SocketListener], connections: trio.Nursery) -> None:
        with self._accepting:
            await trio.serve_listeners(self._serve, listeners, handler_nursery=connections)

    def stop(self) -> None:
        """Take no more connections, and end those that are idle, and streams. Answers that are
        being sent go on.
        """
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
                if self._make_room():
                    self._connections[connection] = None
                    await self._serve_requests(connection)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            pass  # the client has left
        except Exception:  # noqa: BLE001  # one connection must not end the others; the log has it
            _log.exception("a request failed")
        finally:
            self._connections.pop(connection, None)
            await trio.aclose_forcefully(stream)

    def _make_room(self) -> bool:
        """Return whether there is room for another connection, made if need be."""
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
            response = self._answer(request)
            connection.is_waiting, connection.is_streaming = False, response.stream is not None
            await self._respond(connection, request, response)
            if protocol.states != {h11.CLIENT: h11.DONE, h11.SERVER: h11.DONE}:
                return
            protocol.start_next_cycle()
            connection.is_waiting = True
            self._connections.pop(connection, None)
            self._connections[connection] = None

    async def _receive(self, connection: _Connection) -> Request | None:
        """Read a request; None: the client sends no more.

        Raises:
            h11.RemoteProtocolError: it sent no valid request, or one with a body.
        """
        import h11

        head: h11.Request | None = None
        while True:  # noqa: ASYNC913  # a request that is here already needs no wait
            event = connection.protocol.next_event()
            if event is h11.NEED_DATA:
                data = await connection.stream.receive_some(HEAD_BYTES_MAX)
                # The first bytes of a request bring this deadline; later ones do not move it.
                deadline = trio.current_time() + RECEIVE_SECONDS
                connection.scope.deadline = min(connection.scope.deadline, deadline)
                connection.protocol.receive_data(bytes(data))
            elif isinstance(event, h11.Request):
                head = event
            elif isinstance(event, h11.Data):
                raise h11.RemoteProtocolError("a request here has no body", 413)
            elif isinstance(event, h11.EndOfMessage) and head is not None:
                return _read(head)
            else:
                return None

    def _answer(self, request: Request) -> Response:
        is_plain = _is_plain_host(request.headers.get("host", ""))
        if not (self._answers_any_host or is_plain or request.path.startswith("/health/")):
            text = b"without a token, ask for an IP address or localhost, and not for a name\n"
            return Response(403, text)
        try:
            return self._site.answer(request)
        except Exception:  # noqa: BLE001  # as above
            _log.exception("the answer to %s failed", request.path[:100])
            return Response(500, b"the answer failed: the log says why\n")

    async def _respond(self, connection: _Connection, request: Request, response: Response) -> None:
        await _respond(request, response, trio.sleep_forever, partial(self._send, connection))

    async def _send(self, connection: _Connection, message: _Message) -> None:
        """Send a message of ASGI. The head of an answer leaves with the first bytes behind it."""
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
        connection.scope.deadline = math.inf  # a stream may be quiet for long


def _read(head: h11.Request) -> Request:
    target, _, query = head.target.decode("latin-1").partition("?")
    headers: dict[str, Any] = {
        name.decode("latin-1"): value.decode("latin-1") for name, value in head.headers
    }
    return Request(head.method.decode("latin-1"), unquote(target), query, headers)


async def _linger(connection: _Connection) -> None:
    """Read what a refused client still sends, for a moment. Otherwise the system would reset the
    connection before the client has read why.
    """
    connection.allow(GRACE_SECONDS)
    if isinstance(connection.stream, trio.SocketStream):
        await connection.stream.send_eof()
        while await connection.stream.receive_some(HEAD_BYTES_MAX):
            pass


def _is_plain_host(host: str) -> bool:
    """Whether a ``Host`` header names an IP address or this machine, and no name of the web. No
    browser leaves it out.
    """
    try:
        name = urlsplit(f"//{host}").hostname
        return name in (None, "localhost") or bool(ipaddress.ip_address(name or ""))
    except ValueError:
        return False


# --- in another server ----------------------------------------------------------------------------


def http_app(
    manager: MultiRaftManager,
    *,
    token: str | None = None,
    pages: Mapping[NodeId, str] | None = None,
) -> AsgiApp:
    """Return an ASGI application with the page, health checks, metrics and reports of a node, as
    `open_http` serves them.

    Mount it in Starlette or FastAPI, and serve that by hypercorn's Trio worker, in the Trio program
    of the node. Servers on asyncio, such as uvicorn, cannot run it: open the node's own server
    (`open_http`) beside them. Who may connect, and whether by TLS, is up to that server.

    Args:
        token: as for `open_http`.
        pages: as for `open_http`.

    Raises:
        ConfigError: the token is too short, or an address is no URL.
    """
    site, home = Site(manager, token=token, pages=pages), LoopGuard()

    async def app(scope: _Message, receive: _Receive, send: _Send) -> None:
        home.check("http_app")
        if scope["type"] == "lifespan":
            while (message := await receive())["type"] != "lifespan.shutdown":
                await send({"type": f"{message['type']}.complete"})
            await send({"type": "lifespan.shutdown.complete"})
        elif scope["type"] == "http":
            request = _read_scope(scope)
            await _respond(request, site.answer(request), receive, send)
        else:
            await send({"type": "websocket.close"})

    return app


def _read_scope(scope: _Message) -> Request:
    # NB: some servers put the prefix of a mounted application into the path, and others do not.
    path = scope["path"].removeprefix(scope.get("root_path", ""))
    headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]}
    return Request(scope["method"], path, scope["query_string"].decode("latin-1"), headers)


async def _respond(request: Request, response: Response, receive: _Receive, send: _Send) -> None:
    """Send an answer by messages of ASGI. The node's own server understands them, too."""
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

    # NB: a stream takes its place before anything waits, or too many could begin at once.
    with response.stream:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_left, nursery.cancel_scope)
            while True:
                with trio.move_on_after(SEND_SECONDS) as sending:
                    await send(message)
                if sending.cancelled_caught:
                    break
                piece = await response.stream.next_piece()
                message = {"type": "http.response.body", "body": piece, "more_body": True}
            nursery.cancel_scope.cancel()

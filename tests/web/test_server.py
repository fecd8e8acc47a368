"""The HTTP server with well-behaved, slow, greedy and broken clients over real sockets, and the
ASGI application in a framework.
"""

from __future__ import annotations

import ssl
import sys
from collections.abc import AsyncIterator
from typing import Any

import pytest
import trio
import trio.testing
import trustme
from starlette.applications import Starlette
from starlette.routing import Mount

import trioraft
from tests.support.web.kit import open_node
from trioraft.web import _server
from trioraft.web._site import STREAMS_MAX

pytestmark = pytest.mark.real

TOKEN = "a token of the test"


@pytest.fixture
async def node() -> AsyncIterator[trioraft.MultiRaftManager]:
    async with open_node() as manager:
        yield manager


def port_of(url: str) -> int:
    return int(url.rstrip("/").rpartition(":")[2])


async def everything(stream: trio.abc.ReceiveStream) -> bytes:
    with trio.fail_after(5):
        return b"".join([part async for part in stream])


async def exchange(port: int, sent: bytes) -> bytes:
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(sent)
        return await everything(stream)


async def get(port: int, path: str, host: str = "127.0.0.1") -> bytes:
    head = f"GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n"
    return await exchange(port, head.encode())


async def test_requests_on_one_connection(node: trioraft.MultiRaftManager) -> None:
    async with trioraft.open_http(node, "127.0.0.1:0") as url:
        answer = await exchange(
            port_of(url),
            b"GET /health/live HTTP/1.1\r\nhost: localhost\r\n\r\n"
            b"HEAD /status HTTP/1.1\r\nhost: localhost\r\n\r\n"
            b"HEAD /events HTTP/1.1\r\nhost: localhost\r\n\r\n"
            b"GET /status HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n",
        )
        assert answer.count(b"HTTP/1.1 200") == 4
        assert answer.count(b'"is_well":true') == 1


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"GET /k HTTP/1.1\r\nhost: x\r\nx: " + b"y" * 20_000, b"431"),
        (b"GARBAGE\r\n\r\n", b"400"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n", b"400"),
        (b"GET /k HTTP/1.1\r\n\r\n", b"400"),
        (b"PUT /k HTTP/1.1\r\nhost: x\r\ncontent-length: 5\r\n\r\nabcde", b"413"),
        (b"POST /k HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n", b"405"),
        (b"GET /%ff%00 HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n", b"404"),
        (b"GET /status HTTP/1.1\r\nhost: evil.example\r\nconnection: close\r\n\r\n", b"403"),
        (b"GET /status HTTP/1.1\r\nhost: [::1\r\nconnection: close\r\n\r\n", b"403"),
        (b"GET /status HTTP/1.1\r\nhost: [::1]:80\r\nconnection: close\r\n\r\n", b"200"),
    ],
)
async def test_bad_requests_get_a_response(
    node: trioraft.MultiRaftManager, sent: bytes, status: bytes
) -> None:
    async with trioraft.open_http(node, "127.0.0.1:0") as url:
        assert (await exchange(port_of(url), sent)).startswith(b"HTTP/1.1 " + status)


@pytest.mark.parametrize("sent", [b"", b"GET /k HT"])
async def test_slow_clients_are_disconnected(
    node: trioraft.MultiRaftManager, sent: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_server, "IDLE_SECONDS", 0.2)
    monkeypatch.setattr(_server, "RECEIVE_SECONDS", 0.1)
    async with trioraft.open_http(node, "127.0.0.1:0") as url:
        assert await exchange(port_of(url), sent) == b""


async def test_idle_clients_do_not_keep_others_out(
    node: trioraft.MultiRaftManager, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_server, "CONNECTIONS_MAX", 3)
    async with trioraft.open_http(node, "127.0.0.1:0") as url:
        idle = [await trio.open_tcp_stream("127.0.0.1", port_of(url)) for _ in range(10)]
        assert b"HTTP/1.1 200" in await get(port_of(url), "/health/live")
        assert await everything(idle[0]) == b""
        for stream in idle:
            await stream.aclose()


async def test_streams_that_use_all_connections_are_bounded(
    node: trioraft.MultiRaftManager,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr("trioraft.web._site.STREAMS_MAX", 1)
    async with trioraft.open_http(node, "127.0.0.1:0") as url:
        async with await trio.open_tcp_stream("127.0.0.1", port_of(url)) as stream:
            await stream.send_all(b"GET /events?status=1 HTTP/1.1\r\nhost: localhost\r\n\r\n")
            received = b""
            with trio.fail_after(5):
                while b"event: status" not in received:
                    received += await stream.receive_some()
            assert b"HTTP/1.1 503" in await get(port_of(url), "/events")
        with trio.fail_after(5):  # the slot is freed once the server notices
            while b"HTTP/1.1 503" in (await exchange_start(port_of(url), "/events")):
                await trio.sleep(0.05)
    assert "failed" not in caplog.text, "a client that closes its stream is no error"


async def exchange_start(port: int, path: str) -> bytes:
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(f"GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n".encode())
        return bytes(await stream.receive_some())


async def test_simultaneous_streams_leave_capacity_for_health_checks(
    node: trioraft.MultiRaftManager,
) -> None:
    async with trioraft.open_http(node, "127.0.0.1:0") as url:
        streams = [
            await trio.open_tcp_stream("127.0.0.1", port_of(url))
            for _ in range(_server.CONNECTIONS_MAX)
        ]
        statuses: list[bytes] = []

        async def ask(stream: trio.SocketStream, path: str) -> None:
            await stream.send_all(f"GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n".encode())
            statuses.append(bytes(await stream.receive_some())[9:12])

        for path in ("/health/live", "/events"):  # the first path ensures that the server is up
            statuses.clear()
            with trio.fail_after(10):
                async with trio.open_nursery() as nursery:
                    for stream in streams:
                        nursery.start_soon(ask, stream, path)
        assert statuses.count(b"200") == STREAMS_MAX
        assert statuses.count(b"503") == _server.CONNECTIONS_MAX - STREAMS_MAX
        assert b"HTTP/1.1 200" in await get(port_of(url), "/health/live")
        for stream in streams:
            await stream.aclose()


async def test_a_stop_ends_streams_and_idle_connections(node: trioraft.MultiRaftManager) -> None:
    async with trioraft.open_http(node, "127.0.0.1:0") as url:
        stream, idle = [await trio.open_tcp_stream("127.0.0.1", port_of(url)) for _ in range(2)]
        await stream.send_all(b"GET /events HTTP/1.1\r\nhost: localhost\r\n\r\n")
        assert b"HTTP/1.1 200" in await stream.receive_some()
        began = trio.current_time()
    assert trio.current_time() - began < 0.5
    for each in (stream, idle):
        await everything(each)
        await each.aclose()
    with pytest.raises(OSError):
        await get(port_of(url), "/health/live")


async def test_an_error_in_the_block_propagates_unwrapped(node: trioraft.MultiRaftManager) -> None:
    with pytest.raises(KeyError):
        async with trioraft.open_http(node, "127.0.0.1:0"):
            raise KeyError


async def test_a_non_loopback_address_requires_authentication(
    node: trioraft.MultiRaftManager,
) -> None:
    for refused in ("0.0.0.0:0", "*:0", "[::]:0", "raft.example:0"):
        with pytest.raises(trioraft.ConfigError, match="insecure=True"):
            async with trioraft.open_http(node, refused):
                pass
    async with trioraft.open_http(node, "0.0.0.0:0", token=TOKEN) as url:
        assert b"HTTP/1.1 401" in await get(port_of(url), "/status", "raft.example")
        assert b"HTTP/1.1 200" in await get(port_of(url), "/health/ready", "raft.example")
    async with trioraft.open_http(node, "*:0", insecure=True) as url:
        assert b"HTTP/1.1 200" in await get(port_of(url), "/status", "raft.example")


async def test_errors_name_the_missing_package(
    node: trioraft.MultiRaftManager, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with trioraft.open_http(node, "127.0.0.1:0") as url:
        for name in ("prometheus_client", "prometheus_client.exposition"):
            monkeypatch.setitem(sys.modules, name, None)
        answer = await get(port_of(url), "/metrics")
        assert answer.startswith(b"HTTP/1.1 501")
        assert b"pip install prometheus-client" in answer
    monkeypatch.setitem(sys.modules, "h11", None)
    with pytest.raises(ImportError, match="pip install h11"):
        async with trioraft.open_http(node, "127.0.0.1:0"):
            pass


async def test_the_error_names_an_address_in_use(node: trioraft.MultiRaftManager) -> None:
    async with trioraft.open_http(node, "127.0.0.1:0") as url:
        with pytest.raises(trioraft.TransportError, match=f"127.0.0.1:{port_of(url)}"):
            async with trioraft.open_http(node, f"127.0.0.1:{port_of(url)}"):
                pass


async def test_https_with_client_certificates(node: trioraft.MultiRaftManager) -> None:
    authority = trustme.CA()
    contexts = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH), ssl.create_default_context()
    for context in contexts:
        authority.configure_trust(context)
        authority.issue_cert("127.0.0.1").configure_cert(context)
    contexts[0].verify_mode = ssl.CERT_REQUIRED
    async with trioraft.open_http(node, "0.0.0.0:0", ssl_context=contexts[0]) as url:
        assert url.startswith("https://")
        socket = await trio.open_tcp_stream("127.0.0.1", port_of(url))
        stream = trio.SSLStream(
            socket, contexts[1], server_hostname="127.0.0.1", https_compatible=True
        )
        await stream.send_all(b"GET /status HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
        with trio.fail_after(5):
            assert b"200 " in await stream.receive_some()
        await trio.aclose_forcefully(stream)
        plain = await get(port_of(url), "/status")
        assert b"200" not in plain


async def test_the_application_in_a_framework(node: trioraft.MultiRaftManager) -> None:
    app = Starlette(routes=[Mount("/raft", trioraft.http_app(node))])
    sent: list[Any] = []

    async def ask(
        path: str, query: bytes = b"", *, method: str = "GET", seconds: float = 0.2
    ) -> list[Any]:
        async def receive() -> Any:
            await trio.sleep(seconds)
            return {"type": "http.disconnect"}

        async def send(message: Any) -> None:
            sent.append(message)

        sent.clear()
        scope = {"type": "http", "method": method, "path": path, "query_string": query}
        with trio.fail_after(5):
            await app({**scope, "headers": [(b"host", b"x")], "root_path": ""}, receive, send)
        return sent

    assert (await ask("/raft/status"))[0]["status"] == 200
    assert b"page.js" in (await ask("/raft/"))[1]["body"]
    start, *pieces = await ask("/raft/events", b"status=1")
    assert (b"content-type", b"text/event-stream") in start["headers"]
    assert b"event: status" in pieces[0]["body"]
    for path in ("/raft/events", "/raft/status"):
        _, end = await ask(path, method="HEAD", seconds=30)
        assert end == {"type": "http.response.body", "body": b""}


async def test_simultaneous_asgi_streams_are_bounded(
    node: trioraft.MultiRaftManager, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trioraft.web._site.STREAMS_MAX", 1)
    app = trioraft.http_app(node)
    statuses: list[int] = []

    async def send(message: Any) -> None:
        if message["type"] == "http.response.start":
            statuses.append(message["status"])
        await trio.testing.wait_all_tasks_blocked()

    scope = {"type": "http", "method": "GET", "path": "/events", "query_string": b"", "headers": []}
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(app, scope, trio.sleep_forever, send)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert sorted(statuses) == [200, 503, 503]


def test_the_asgi_application_reports_that_it_needs_trio() -> None:
    async def main() -> Any:
        async with open_node() as manager:
            return trioraft.http_app(manager)

    app = trio.run(main)
    with pytest.raises(RuntimeError, match=r"trio\.run"):
        app({"type": "http"}, None, None).send(None)

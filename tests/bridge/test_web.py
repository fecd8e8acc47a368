"""`http_app` and `open_http` for a node in a background thread."""

from __future__ import annotations

import asyncio
import socket
from contextlib import asynccontextmanager

import pytest
import trio
import uvicorn
from starlette.applications import Starlette
from starlette.routing import Mount

import trioraft
from tests.support.bridge.kit import get, node
from tests.support.bridge.walk import status_of

pytestmark = pytest.mark.real


@asynccontextmanager
async def serving(app):
    """Serve an application, and yield a function that starts a request and returns its streams."""
    config = uvicorn.Config(app, log_config=None, lifespan="on", ws="none")
    server, writers = uvicorn.Server(config), []

    async def request(path):
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        writers.append(writer)
        writer.write(f"GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n".encode())
        return int((await reader.readline()).split()[1]), reader, writer

    with socket.create_server(("127.0.0.1", 0)) as listener:
        task = asyncio.create_task(server.serve([listener]))
        try:
            async with asyncio.timeout(30):
                yield request
        finally:
            for writer in writers:
                writer.close()
                await writer.wait_closed()
            server.should_exit = True
            await task


def test_routes_and_event_streams_of_an_asyncio_node(monkeypatch):
    monkeypatch.setattr("trioraft.web._site.STREAMS_MAX", 1)

    async def main():
        async with trioraft.open_manager(**node()) as manager:
            app = Starlette(routes=[Mount("/raft", trioraft.http_app(manager))])
            async with serving(app) as request:
                for path in "/raft/", "/raft/metrics", "/raft/health/live":
                    assert (await request(path))[0] == 200
                status, events, writer = await request("/raft/events")
                assert (status, (await request("/raft/events"))[0]) == (200, 503)
                await manager.add_group(7, trioraft.objects.Counter(), members={1})
                await events.readuntil(b"\ndata: {")
                writer.close()
                while (await request("/raft/events"))[0] != 200:  # until the slot is free again
                    pass

    asyncio.run(main())


def test_the_server_outlives_a_blocking_node():
    async def main(manager):
        async with serving(trioraft.http_app(manager)) as request:
            status, events, _ = await request("/events")
            assert status == 200
            await asyncio.to_thread(manager.close)
            await events.readuntil(b"\r\n0\r\n\r\n")
            assert (await request("/health/live"))[0] == 503

    with trioraft.blocking.open_manager(**node()) as manager:
        asyncio.run(main(manager))


def test_a_trio_server_needs_a_trio_node():
    with trioraft.blocking.open_manager(**node()) as manager:
        with pytest.raises(RuntimeError, match="needs an asyncio server"):
            trio.run(get, trioraft.http_app(manager), "/status")
        with pytest.raises(trioraft.ConfigError, match="token"):
            trioraft.http_app(manager, token="short")


def test_closing_a_blocking_node_stops_its_server():
    manager = trioraft.blocking.open_manager(**node())
    with manager, trioraft.blocking.open_http(manager, "127.0.0.1:0") as url:
        assert status_of(url) == 200
        manager.close()
        with pytest.raises(OSError, match="refused"):
            status_of(url)

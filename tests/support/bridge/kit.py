"""Nodes, programs and waits for the tests of asyncio and blocking code."""

from __future__ import annotations

import time
from typing import Any

from trioraft import MemoryStorage, RpcServerConfig, TcpTransport


def node(address: str = "127.0.0.1:0") -> dict[str, Any]:
    return {
        "node_id": 1,
        "cluster_id": "demo",
        "storage": MemoryStorage(),
        "transport": TcpTransport(),
        "server": RpcServerConfig(bind_addr=address),
        "addresses": {1: "127.0.0.1:1"},
    }


async def get(app, path):
    """Return the status with which an ASGI application responds."""
    sent = []

    async def send(message):
        sent.append(message)

    scope = {"type": "http", "method": "GET", "path": path, "query_string": b"", "headers": []}
    await app(scope, None, send)
    return sent[0]["status"]


NODE = """
    class Storage(trioraft.MemoryStorage):
        async def aclose(self):
            await super().aclose()
            say("closed")
    class Loud(Lock):
        @contextlib.asynccontextmanager
        async def hold(self, name):
            try:
                async with super().hold(name, ttl=600):
                    yield
            finally:
                say(await self.holders(name) or None)
    transport = trioraft.MemoryTransport(trioraft.MemoryNetwork())
    options = dict(node_id=1, cluster_id="own", storage=Storage(), transport=transport)
    async def hold(node):
        async with node.open(1, Loud).hold("a"):
            terminate()
            await asyncio.sleep(600)
    async def beside(node):
        task = asyncio.create_task(hold(node))
        await asyncio.sleep(600)
    async def awaited(node):
        await asyncio.create_task(hold(node))
    async def stubborn(node):
        with contextlib.suppress(asyncio.CancelledError):
            await hold(node)
    async def main(body):
        async with trioraft.open_manager(**options) as node:
            await node.add_group(1, Loud(), members={1})
            await body(node)
    def block():
        with trioraft.blocking.open_manager(**options) as node:
            node.add_group(1, Loud(), members={1})
            with node.open(1, Loud).hold("a"):
                terminate()
"""


def until(condition: Any) -> None:
    """Poll until another thread has made `condition` true."""
    end = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.001)

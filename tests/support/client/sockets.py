"""Nodes that clients reach over real sockets, with or without TLS."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import trio

import trioraft
from tests.support.manager.cluster import Journal
from trioraft import (
    MemoryStorage,
    Replicated,
    Rights,
    RpcServerConfig,
    TcpTransport,
    TlsConfig,
    command,
    open_manager,
    query,
)


def manager(node_id, **options):
    return trioraft.open_manager(
        node_id=node_id,
        cluster_id="test",
        storage=trioraft.MemoryStorage(),
        transport=trioraft.TcpTransport(),
        server=trioraft.RpcServerConfig(bind_addr="127.0.0.1:0"),
        **options,
    )


CLIENTS = {
    "ops": Rights({"read", "operate"}),
    "lost": Rights(()),
    "writer": Rights({"command"}),
    "reader": Rights({"query"}, groups={8}),
}


class Note(Replicated):
    """Stores one string."""

    def __init__(self) -> None:
        self.text = ""

    @command
    def write(self, text: str) -> None:
        self.text = text

    @query
    def read(self) -> str:
        return self.text


@asynccontextmanager
async def node(
    tls: TlsConfig | None, clients: Mapping[str, Rights] = CLIENTS, **config: Any
) -> AsyncIterator[str]:
    """Run node 1 of cluster "test" as the sole voter of groups 7 and 8, and yield its address."""
    with trio.fail_after(60):
        async with open_manager(
            node_id=1,
            cluster_id="test",
            storage=MemoryStorage(),
            transport=TcpTransport(),
            server=RpcServerConfig(bind_addr="127.0.0.1:0", **config),
            tls=tls,
            clients=clients,
        ) as manager:
            await manager.add_group(7, Journal(), members={1})
            await manager.add_group(8, Note(), members={1})
            await manager.get_group(7).wait_leader()
            yield manager.bound_addresses[0]

"""Three nodes with placement in one process, for the tests of the commands that use objects.

Takes a base directory, and uses TLS if that has an ``authority``. Prints the addresses as JSON.
Each line of standard input stops the node with that id, and the end of input stops the process.
"""

from __future__ import annotations

import json
import socket
import sys
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import trio

import trioraft
from trioraft.objects import Counter, Lock, Map, ReplicatedDatabase


@dataclass(frozen=True)
class Order:
    id: UUID
    total: Decimal


class SoldOutError(Exception):
    pass


class Shop(trioraft.Replicated):
    declared_errors = (SoldOutError,)

    def __init__(self) -> None:
        self.sold = self.counted = 0

    @trioraft.command
    def sell(self, count: int, *, note: str = "none") -> list[Any]:
        if count > 100:
            raise SoldOutError("only 100 left")
        if count < 1:
            raise ValueError("nothing to sell")
        self.sold += count
        return [self.sold, note]

    @trioraft.command
    def double(self, order: Order) -> Order:
        return Order(order.id, order.total * 2)

    @trioraft.query
    def total(self) -> int:
        return self.sold

    @trioraft.command
    def increment(self) -> int:
        self.counted += 1
        return self.counted

    @trioraft.query
    def echo(self, value: Any) -> Any:
        return value


class Users(Map[Any]):
    """A subclass that the command line does not have."""


class Books(ReplicatedDatabase):
    schema = {  # noqa: RUF012  # the base class declares it as a ClassVar
        1: """
        CREATE TABLE books (id INTEGER PRIMARY KEY, title TEXT, price REAL, cover BLOB);
        INSERT INTO books VALUES (1, 'Emma', 9.5, x'00ff'), (2, 'a' || char(27) || 'b', NULL, NULL);
        CREATE VIRTUAL TABLE words USING fts5(text);
        INSERT INTO words VALUES ('raft consensus');
        """
    }


GROUPS = {"kv": Map, "locks": Lock, "shop": Shop, "users": Users, "books": Books, "1042": Map}

CLIENTS = {
    "reader": trioraft.Rights({"query"}),
    "writer": trioraft.Rights({"command", "query"}, groups={"kv", "locks", "shop"}),
}


async def run_node(
    base: Path, node_id: int, addresses: dict[int, str], *, task_status: trio.TaskStatus[Any]
) -> None:
    files = base / "authority" / f"node-{node_id}"
    tls = None
    if files.exists():
        names = ("certificate.pem", "key.pem", "authorities.pem")
        tls = trioraft.TlsConfig(*(files / name for name in names))
    with trio.CancelScope() as scope:
        async with trioraft.open_manager(
            node_id=node_id,
            cluster_id="demo",
            storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=base / str(node_id))),
            transport=trioraft.TcpTransport(),
            tls=tls,
            server=trioraft.RpcServerConfig(bind_addr=addresses[node_id]),
            addresses=addresses,
            config=trioraft.MultiRaftConfig(heartbeat_interval=0.05, election_timeout=0.5),
            placement=trioraft.PlacementConfig(objects={*GROUPS.values()}, directory=[1, 2, 3]),
            clients=CLIENTS if tls else {},
        ) as manager:
            task_status.started((manager, scope))
            await trio.sleep_forever()


async def main(base: Path) -> None:
    # Placement needs the addresses in advance. A bound socket that does not listen reserves a port.
    reserved = {node_id: socket.socket() for node_id in (1, 2, 3)}
    for each in reserved.values():
        each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        each.bind(("127.0.0.1", 0))
    addresses = {n: f"127.0.0.1:{each.getsockname()[1]}" for n, each in reserved.items()}
    async with trio.open_nursery() as nursery:
        nodes = {n: await nursery.start(run_node, base, n, addresses) for n in addresses}
        for manager, _ in nodes.values():
            await manager.add_group(7, Counter(), members={1, 2, 3})
        for name, kind in GROUPS.items():
            while True:
                try:
                    await nodes[1][0].create_group(name, kind)
                    break
                except trioraft.PlacementError:  # a node has not registered yet
                    await trio.sleep(0.05)
        print(json.dumps(list(addresses.values())), flush=True)
        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            nodes[int(line)][1].cancel()
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main, Path(sys.argv[1]))

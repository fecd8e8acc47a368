"""A node with a database and a map, for any release from 39edcf2 on.

    orders.py NODE_ID DIRECTORY ADDRESS...

It answers each line on its standard input with a line of JSON that describes its own replicas.
The line ``lead`` makes it the leader first. ``state`` does too, and adds the replicas' contents.
It stops when the input ends.
"""

from __future__ import annotations

import json
import sys
from typing import Any

import trio

import trioraft as tr
from trioraft.objects import Map, ReplicatedDatabase

DATABASE, MAP = 1, 2


class Orders(ReplicatedDatabase):
    schema = {  # noqa: RUF012  # as the base class declares it
        1: """
            CREATE TABLE customers (id INTEGER PRIMARY KEY, total INTEGER NOT NULL DEFAULT 0);
            CREATE TABLE orders (
                id INTEGER PRIMARY KEY AUTOINCREMENT,
                name TEXT NOT NULL,
                customer INTEGER NOT NULL REFERENCES customers,
                placed TEXT DEFAULT CURRENT_TIMESTAMP
            );
            CREATE TRIGGER count AFTER INSERT ON orders BEGIN
                UPDATE customers SET total = total + 1 WHERE id = new.customer;
            END;
        """
    }

    @tr.command
    def place(self, name: str, customer: int) -> int:
        self.db.execute("INSERT OR IGNORE INTO customers (id) VALUES (?)", (customer,))
        insert = "INSERT INTO orders (name, customer) VALUES (?, ?)"
        return self.db.execute(insert, (name, customer)).lastrowid

    @tr.query(level="stale")
    def rows(self, table: str, after: int) -> list[Any]:
        select = f"SELECT * FROM {table} WHERE id > ? ORDER BY id LIMIT 1000"
        return self.db.execute(select, (after,)).fetchall()


async def items(prices: Map[Any]) -> list[Any]:
    found, after = [], ""
    while after is not None:
        page, after = await prices.scan(after=after, limit=1000)
        found += page
    return found


async def table(orders: Orders, name: str) -> list[Any]:
    rows: list[Any] = []
    while page := await orders.rows(name, rows[-1][0] if rows else -1):
        rows += page
    return rows


async def main(node_id: int, directory: str, addresses: dict[int, str]) -> None:
    async with tr.open_manager(
        node_id=node_id,
        cluster_id="upgrade",
        storage=tr.WalStorage(tr.StorageConfig(base_dir=directory)),
        transport=tr.TcpTransport(),
        server=tr.RpcServerConfig(bind_addr=addresses[node_id]),
        addresses=addresses,
        # Followers that were away need a snapshot, from a leader of either release.
        group_config=tr.GroupConfig(snapshot_entries=100, keep_entries=10),
    ) as manager:
        groups = [
            await manager.add_group(DATABASE, orders := Orders(), members=addresses),
            await manager.add_group(MAP, prices := Map(), members=addresses),
        ]
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            for group in groups:
                await retry(group.read_barrier)
                while line.strip() and await group.wait_leader() != node_id:
                    await retry(group.transfer_leadership, node_id)
            report = {
                "code": tr.__file__,
                "levels": [getattr(group.status(), "feature_level", 0) for group in groups],
            }
            if line == "state\n":
                report["state"] = {
                    "orders": await table(orders, "orders"),
                    "customers": await table(orders, "customers"),
                    "map": await items(prices),
                }
            print(json.dumps(report), flush=True)


async def retry(call: Any, *arguments: Any) -> None:
    while True:
        try:
            return await call(*arguments)
        except (tr.NotLeaderError, tr.BusyError, tr.TransferRefusedError, tr.OutcomeUnknownError):
            await trio.sleep(0.05)


if __name__ == "__main__":
    trio.run(main, int(sys.argv[1]), sys.argv[2], dict(enumerate(sys.argv[3:], 1)))

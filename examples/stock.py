"""An inventory on trioraft. stock_pysyncobj.py is the same program on PySyncObj.

    python stock.py 1 127.0.0.1:6001 127.0.0.1:6002 127.0.0.1:6003

starts the first of three nodes. Each node reads lines such as ``apples 5`` from stdin.
"""

from __future__ import annotations

import sys

from trioraft import (
    Replicated,
    RpcServerConfig,
    StorageConfig,
    TcpTransport,
    WalStorage,
    command,
    query,
)
from trioraft.blocking import open_manager


class Stock(Replicated, strict=True):
    """The quantity of each item."""

    def __init__(self) -> None:
        self.items: dict[str, int] = {}

    @command
    def add(self, item: str, count: int) -> int:
        self.items[item] = self.items.get(item, 0) + count
        return self.items[item]

    @query
    def count(self, item: str) -> int:
        return self.items.get(item, 0)


if __name__ == "__main__":
    number, addresses = int(sys.argv[1]), dict(enumerate(sys.argv[2:], 1))
    with open_manager(
        node_id=number,
        cluster_id="stock",
        storage=WalStorage(StorageConfig(base_dir=f"node-{number}")),
        transport=TcpTransport(),
        server=RpcServerConfig(bind_addr=addresses[number]),
        addresses=addresses,
    ) as manager:
        manager.add_group(1, Stock(), members={*addresses})
        stock = manager.open(1, Stock)
        for line in sys.stdin:
            item, count = line.split()
            print(item, stock.add(item, int(count)), flush=True)

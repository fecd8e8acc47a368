"""An inventory on PySyncObj. stock.py is the same program on trioraft.

    python stock_pysyncobj.py 127.0.0.1:6001 127.0.0.1:6002 127.0.0.1:6003

starts the first of three nodes; a node's own address comes first. Each node reads lines such as
``apples 5`` from stdin.
"""

from __future__ import annotations

import sys

from pysyncobj import SyncObj, SyncObjConf, replicated_sync


class Stock(SyncObj):
    """The quantity of each item."""

    def __init__(self, address: str, others: list[str]) -> None:
        name = address.replace(":", "-")
        conf = SyncObjConf(journalFile=f"{name}.journal", fullDumpFile=f"{name}.dump")
        super().__init__(address, others, conf)
        self.items: dict[str, int] = {}

    @replicated_sync
    def add(self, item: str, count: int) -> int:
        self.items[item] = self.items.get(item, 0) + count
        return self.items[item]

    def count(self, item: str) -> int:
        return self.items.get(item, 0)


if __name__ == "__main__":
    address, *others = sys.argv[1:]
    stock = Stock(address, others)
    for line in sys.stdin:
        item, count = line.split()
        print(item, stock.add(item, int(count)), flush=True)
    stock.destroy()

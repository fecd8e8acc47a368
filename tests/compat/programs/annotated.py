"""Uses an annotated class, as any release from 39edcf2 on can.

annotated.py bytes              print the entries, results, snapshot and digests of plain calls
annotated.py plain DIRECTORY    make those calls in a group, around a snapshot
annotated.py typed DIRECTORY    add a typed order, which needs feature level 2
annotated.py read DIRECTORY     only print the orders
"""

from __future__ import annotations

import dataclasses
import json
import sys
from decimal import Decimal
from typing import Any

import trio

import trioraft as tr
from trioraft.objects import Call
from trioraft.wire import encode_value


@dataclasses.dataclass(frozen=True)
class Order:
    total: Decimal


class Shop(tr.Replicated):
    orders: list[Order]
    tags: tuple[set[int], Decimal]

    def __init__(self) -> None:
        self.orders = []
        self.tags = []

    @tr.command
    def place(self, order: Order, tags: set[int], tip: Decimal = 0) -> Order:
        self.orders.append(order)
        self.tags = (tags, tip)
        return order

    @tr.query
    def show(self) -> str:
        return repr(self.orders)


PLAIN = [({"total": "1.10"}, [2, 1]), (("a", 1.0), None, 3)]


def encoded() -> list[str]:
    shop, found = Shop(), []
    for index, arguments in enumerate(PLAIN, 1):
        call = Call("place", 1, Shop.place.body.pack(arguments, {}))
        found += [shop.codec.encode(call), shop.apply(call, tr.ApplyContext(1, index, 1, 1, 0.0))]
    found += [*map(encode_value, shop.snapshot()), *shop.digest()().values()]
    return [data.hex() for data in found]


async def main(mode: str, directory: str) -> Any:
    async with tr.open_manager(
        node_id=1,
        cluster_id="annotated",
        storage=tr.WalStorage(tr.StorageConfig(base_dir=directory)),
        transport=tr.MemoryTransport(tr.MemoryNetwork()),
        addresses={1: "node:1"},
    ) as manager:
        group = await manager.add_group(1, shop := Shop(), members={1})
        calls = {"plain": PLAIN, "typed": [(Order(Decimal("2.50")), {1})] * 2, "read": []}[mode]
        for number, arguments in enumerate(calls):
            await shop.place(*arguments)
            if number == 0:
                await group.snapshot()
        return await shop.show()


if __name__ == "__main__":
    print(json.dumps(encoded() if sys.argv[1] == "bytes" else trio.run(main, *sys.argv[1:])))

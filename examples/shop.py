"""A shop with one group per tenant, a shared stock, and a queue of mails.

An order reserves its item by a message, and a timer cancels it unless it is paid in time. Credit
moves between tenants in a transaction. All of this continues after a crash.
"""

import trio

import trioraft
from trioraft import command, step
from trioraft.objects import Queue


class Stock(trioraft.Replicated, strict=True):
    reserved: set[str]

    def __init__(self) -> None:
        self.items = 2
        self.reserved = set()

    @command
    def reserve(self, order: str) -> None:
        if len(self.reserved) == self.items:
            raise ValueError("sold out")
        self.reserved.add(order)

    @command
    def release(self, order: str) -> None:
        self.reserved.discard(order)


class Shop(trioraft.Replicated, strict=True):
    declared_errors = (ValueError,)

    def __init__(self) -> None:
        self.unpaid: dict[str, str] = {}  # the customer of each order
        self.credit = 10

    @command
    def order(self, id: str, customer: str, seconds: float = 900) -> None:
        self.unpaid[id] = customer
        self.context.send("stock", Stock.reserve, id).on_error(Shop.cancel, id)
        self.context.set_timer(id, seconds, Shop.cancel, id)

    @command
    def pay(self, id: str) -> None:
        self.context.send("mail", Queue[str].put, f"{self.unpaid.pop(id)}: {id} is paid")
        self.context.cancel_timer(id)

    @command
    def cancel(self, id: str) -> None:
        if (customer := self.unpaid.pop(id, None)) is not None:
            why = self.context.failure.text if self.context.failure else "not paid in time"
            self.context.cancel_timer(id)
            self.context.send("stock", Stock.release, id)
            self.context.send("mail", Queue[str].put, f"{customer}: {id} is cancelled, {why}")

    @command
    def add_credit(self, amount: int) -> int:
        if self.credit + amount < 0:
            raise ValueError("not enough credit")
        self.credit += amount
        return self.credit


async def main() -> None:
    async with trioraft.open_manager(
        node_id=1,
        cluster_id="shop",
        storage=trioraft.MemoryStorage(),
        transport=trioraft.MemoryTransport(trioraft.MemoryNetwork()),
        placement=trioraft.PlacementConfig(objects=[Shop, Stock, Queue], directory=[1]),
    ) as node:
        for name, kind in ("berlin", Shop), ("paris", Shop), ("stock", Stock), ("mail", Queue):
            await node.create_group(name, kind, replicas=1)
        berlin, paris = node.open("berlin", Shop), node.open("paris", Shop)

        totals = await node.atomically(step(berlin.add_credit, -4), step(paris.add_credit, 4))
        print("credits:", *totals)

        await berlin.order("b1", "Ada")
        await berlin.pay("b1")
        await berlin.order("b2", "Bob", seconds=1)
        await berlin.order("b3", "Eve")  # the stock has only two items
        for _ in range(3):
            async with node.open("mail", Queue[str]).work() as job:
                print(job.body)


if __name__ == "__main__":
    trio.run(main)

"""A node with one shop, or a client, for any release from d51722c2 on.

    shops.py NODE_ID DIRECTORY ADDRESS...    a node whose only group has its id; with 0, a client

The shop is strict if the release has that keyword. Each line on the standard input is a JSON list
of a method of shop 1 (or of the node's own) and its arguments, and is answered with a line of JSON.
"""

from __future__ import annotations

import json
import sys
from dataclasses import dataclass
from typing import Any
from uuid import UUID

import trio

import trioraft as tr

KEYWORDS = {"strict": True} if hasattr(tr.Replicated, "_trioraft_is_strict") else {}
VALIDATED: list[int] = []


@dataclass
class Order:
    quantity: int

    def __post_init__(self) -> None:
        VALIDATED.append(self.quantity)
        if self.quantity < 0:
            raise ValueError("a negative quantity")
        self.is_large = self.quantity > 10


@dataclass
class Login:
    password: str

    def __post_init__(self) -> None:
        self.password = f"#{self.password}"


class Shop(tr.Replicated, **KEYWORDS):
    orders: dict[UUID, Order]

    def __init__(self) -> None:
        self.orders, self.passwords = {}, []

    @tr.command
    def place(self, id: UUID, order: Order) -> bool:
        self.orders[id] = order
        self.context.notify("change")
        return order.is_large

    @tr.command
    def log_in(self, login: Login) -> None:
        self.passwords.append(login.password)
        self.context.notify("change")

    @tr.command
    def supply(self, target: int) -> None:
        self.context.send(target, Shop.place, UUID(int=1), Order(7))
        self.context.send(target, Shop.log_in, Login("a"))

    @tr.query
    def quantity(self, id: UUID) -> int | None:
        return self.orders[id].quantity if id in self.orders else None

    @tr.query
    def wait_order(self) -> bool:
        if not self.orders:
            raise tr.NotYet("change")
        return True

    @tr.query
    def logins(self, count: int = 0) -> list[str]:
        if len(self.passwords) < count:
            raise tr.NotYet("change")
        return self.passwords


async def serve(shop: Any) -> None:
    while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
        name, *arguments = json.loads(line)
        if name == "typed":
            name, arguments = "place", [UUID(int=1), Order(*arguments)]
        try:
            result = await getattr(shop, name)(*arguments)
        except tr.RaftError as error:
            result = f"{type(error).__name__}: {error}"
        print(json.dumps({"code": tr.__file__, "result": result, "seen": VALIDATED}), flush=True)


async def main(node_id: int, directory: str, addresses: dict[int, str]) -> None:
    if not node_id:
        async with tr.connect([addresses[1]], cluster_id="upgrade") as cluster:
            return await serve(cluster.open(1, Shop))
    async with tr.open_manager(
        node_id=node_id,
        cluster_id="upgrade",
        storage=tr.WalStorage(tr.StorageConfig(base_dir=directory)),
        transport=tr.TcpTransport(),
        server=tr.RpcServerConfig(bind_addr=addresses[node_id]),
        addresses=addresses,
    ) as manager:
        return await serve((await manager.add_group(node_id, Shop(), members={node_id})).machine)


if __name__ == "__main__":
    trio.run(main, int(sys.argv[1]), sys.argv[2], dict(enumerate(sys.argv[3:], 1)))

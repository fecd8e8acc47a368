"""Versions of a class, and their deploy to a cluster."""

from __future__ import annotations

from dataclasses import dataclass

from tests.support.manager.cluster import running_cluster
from trioraft import Replicated, command, query


def shop(version, name="Shop"):
    """Return the `Shop` class as it is in the release with this version."""

    class Shop(Replicated):
        def __init__(self):
            self.orders = 0

        @command
        def order(self):
            self.orders += 1

        @command
        def fail(self):
            raise KeyError("note")

        @query
        def fail_to_read(self):
            raise KeyError("note")

        if version > 1:

            @command(version=version)
            def reset(self):
                self.orders = 0

    Shop.__name__ = name
    return Shop


def releases(classes):
    return running_cluster(machine_of=lambda node_id: classes[node_id]())


async def deploy(cluster, classes, node_id, kind):
    classes[node_id] = kind
    if cluster.nodes[node_id].manager is not None:
        await cluster.quit(node_id, crash=True)
    await cluster.start(node_id)


@dataclass
class Account:
    balance: int


def define(**keyword):
    class Bank(Replicated, **keyword):
        accounts: dict[str, Account]

        def __init__(self) -> None:
            self.accounts = {"ada": Account(100), "bob": Account(0)}

        @command
        def pay(self, to: str) -> None:
            self.accounts["ada"].balance -= 1
            self.accounts[to].balance += 1

        @command
        def pay_later(self, to: str) -> None:
            self.context.call_later(0.1, self.pay, to)

        @query
        def total(self) -> int:
            return sum(each.balance for each in self.accounts.values())

    return Bank


Old, New = define(), define(strict=True)

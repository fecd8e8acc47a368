"""A class whose behaviour a test changes between two starts, as a deploy would."""

from __future__ import annotations

from collections.abc import Callable

import attrs
import trio

from tests.support.manager.cluster import Cluster, eventually
from trioraft import Replicated, command, migration


@attrs.define
class Code:
    """What the current release does."""

    rejected: set[int] = attrs.Factory(set)
    error: Callable[[], BaseException] = ValueError
    hooks: dict[int, Callable[[], object]] = attrs.Factory(dict)
    """Called in the middle of the payment of that amount."""
    runs: int = 0

    def check(self, amount: int) -> None:
        self.runs += 1
        if amount in self.rejected:
            raise self.error()


MIGRATION = -1
"""In `Code.rejected`, it makes the migration fail."""


def account_class(code: Code, *, in_thread: bool = False):
    class Account(Replicated):
        blocking = in_thread
        declared_errors = (KeyError,)

        def __init__(self):
            self.balance = self.payments = 0

        @command
        def receive(self, amount):
            code.check(amount)
            self.balance += amount
            code.hooks.get(amount, bool)()
            self.payments += 1
            return self.balance

        @command
        def receive_later(self, amount):
            self.context.call_later(0.1, Account.receive, amount)

        @command
        def send(self, target, amount):
            self.context.send(target, Account.receive, amount)

        @migration(version=2)
        def _migrate(self):
            code.check(MIGRATION)

    return Account


def account(cluster: Cluster, node_id: int = 1, group_id: int = 1):
    return cluster.nodes[node_id].group(group_id).machine


def balances(cluster: Cluster, group_id: int = 1) -> list[int]:
    return [node.group(group_id).machine.balance for node in cluster.running()]


def failures(cluster: Cluster, group_id: int = 1) -> list[BaseException | None]:
    return [node.group(group_id).failure for node in cluster.running()]


async def kill_all(cluster: Cluster, keep: str = "all") -> None:
    """End all processes at once. By default their unsynced writes survive."""
    await cluster.crash(*(node.node_id for node in cluster.running()), keep=keep)
    for node in cluster.nodes.values():
        await node.done.wait()


async def replayed(cluster: Cluster, expected: int, group_id: int = 1) -> None:
    """Check that all replicas reach a balance, and keep running."""
    await eventually(lambda: {*balances(cluster, group_id)} == {expected})
    await trio.sleep(5)
    assert {*failures(cluster, group_id)} == {None}
    assert {*balances(cluster, group_id)} == {expected}

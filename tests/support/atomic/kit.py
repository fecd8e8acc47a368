"""Two nodes in virtual time. Node 1 has the odd groups and node 2 the even ones, so cutting the
link between them leaves a coordinator locked while clients still reach both.
"""

from contextlib import asynccontextmanager
from decimal import Decimal

import attrs
import trio

import trioraft
from tests.support.client.kit import connect
from tests.support.manager.cluster import eventually, running_cluster
from trioraft import step
from trioraft.replicated import calls_of


class Overdrawn(Exception):
    pass


@attrs.frozen
class Order:
    price: Decimal


class Account(trioraft.Replicated):
    declared_errors = (Overdrawn,)

    def __init__(self):
        self.money = 10

    @trioraft.command
    def add(self, amount: int) -> int:
        self.money += amount
        self.context.notify("money")
        if self.money < 0:
            raise Overdrawn(self.money)
        return self.money

    @trioraft.command
    def pay(self, order: Order) -> Order:
        self.money -= int(order.price)
        return Order(Decimal(self.money))

    @trioraft.command
    def unfit(self):
        self.money += 1
        return object()

    @trioraft.query
    def get(self) -> int:
        return self.money

    @trioraft.query
    def share(self, parts: int) -> Decimal:
        return Decimal(self.money // parts)

    @trioraft.query
    def reaches(self, amount: int) -> int:
        if self.money < amount:
            raise trioraft.NotYet("money")
        return self.money

    @trioraft.query(level="stale")
    def peek(self) -> int:
        return self.money

    @trioraft.query(level="follower")
    def at_follower(self) -> int:
        return self.money

    def describe(self):
        return "an account"


class World:
    def __init__(self, cluster, client, nursery):
        self.cluster, self.client, self.nursery = cluster, client, nursery
        self.objects = []
        """The client's proxies of groups 1, 2 and so on."""

    def node_of(self, group_id):
        return self.cluster.nodes[2 - group_id % 2].up

    def replica(self, group_id):
        return self.node_of(group_id).get_group(group_id)

    def log_ends(self):
        groups = range(1, len(self.objects) + 1)
        return [self.replica(group_id).status().last_index for group_id in groups]

    def start(self, call, *args):
        """Run a call in the background. Its result or error appears in the returned list."""
        ended = []

        async def run():
            try:
                ended.append(await call(*args))
            except Exception as error:  # noqa: BLE001  # the test inspects it
                ended.append(error)

        self.nursery.start_soon(run)
        return ended

    async def lock(self, *steps):
        """Start a transaction that locks group 1 until `unlock`."""
        self.cluster.network.cut(1, 2)
        ended = self.start(self.client.atomically, *steps)
        calls = calls_of(self.replica(1).machine)
        await eventually(
            lambda: calls.state.exchange and calls.state.exchange.transactions.locked()
        )
        return ended

    async def unlock(self, *calls):
        self.cluster.network.heal_all()
        await eventually(lambda: all(calls), 5)

    def transfer(self, amount):
        return step(self.objects[0].add, -amount), step(self.objects[1].add, amount)


@asynccontextmanager
async def two_nodes(*kinds, group_config=None, **options):
    with trio.fail_after(300):
        async with (
            running_cluster(nodes=2, groups=0, group_config=group_config) as cluster,
            connect(cluster, **options) as client,
            trio.open_nursery() as nursery,
        ):
            world = World(cluster, client, nursery)
            for group_id, kind in enumerate(kinds, 1):
                node = world.node_of(group_id)
                group = await node.add_group(group_id, kind(), members={node.node_id})
                await group.wait_leader()
                world.objects.append(client.open(group_id, kind))
            await trio.sleep(1)
            yield world
            nursery.cancel_scope.cancel()


class Wallet(trioraft.Replicated):
    def __init__(self):
        self.euros = 10

    @trioraft.migration(version=2)
    def _to_cents(self):
        self.cents = self.euros * 100
        del self.euros

    @trioraft.command(version=2)
    def add(self, amount):
        self.cents += amount * 100
        return self.cents

    @add.version(1)
    def _add_1(self, amount):
        self.euros += amount
        return self.euros


def deposit(account):
    return step(account.add, 5)


def put(store):
    return step(store.put, "step", 1)

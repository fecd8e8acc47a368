"""Rolling upgrades of a running cluster that add and change the fields of a record."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
import trio

import trioraft
from trioraft import Replicated, VersionError, command, migration, query
from trioraft.objects import Map
from trioraft.testing import RaftCluster, raft_cluster

NODES = (1, 2, 3)


def release(*members: str, **new_fields: tuple[type, Any]) -> tuple[Any, Any, Any]:
    """Return the classes `Shop`, `Order` and `State` of one release of an application."""
    state = enum.Enum("State", {name.upper(): name for name in ("open", *members)})
    added = [(name, *rest) for name, rest in new_fields.items()]
    fields = [("id", UUID), ("total", Decimal), ("state", state), *added]
    order = dataclasses.make_dataclass("Order", fields, frozen=True)

    def place(self, order):
        self.orders[order.id] = order
        return order

    def everything(self):
        return list(self.orders.values())

    def init(self):
        self.orders = {}

    place.__annotations__ = {"order": order, "return": order}
    everything.__annotations__ = {"return": list[order]}
    names = {"__init__": init, "place": command(place), "everything": query(everything)}
    names["__annotations__"] = {"orders": dict[UUID, order]}
    return type("Shop", (Replicated,), names), order, state


class Deployment:
    """A test cluster whose nodes start with the class in `program`."""

    cluster: RaftCluster[Any]

    def __init__(self, program: Any) -> None:
        self.program = program

    def make(self) -> Replicated:
        return self.program()

    async def restart(self, node_id: int, program: Any) -> None:
        self.program = program
        await self.cluster.crash(node_id)
        await self.cluster.settle()

    async def snapshot(self) -> None:
        for node in self.cluster._nodes.values():
            await node.manager.get_group(1).snapshot()

    async def assert_same_digests(self) -> None:
        await self.cluster.settle()
        first, *others = (digest_of(self.cluster.on(node_id)) for node_id in NODES)
        assert first
        assert others == [first, first]

    @asynccontextmanager
    async def client(self, kind: Any) -> AsyncIterator[Any]:
        network = self.cluster.network
        async with trioraft.connect(["node-1:1"], cluster_id="test", network=network) as client:
            yield client.open(1, kind)


def digest_of(machine: Replicated) -> Any:
    digest = machine.digest()
    return digest() if callable(digest) else digest


@asynccontextmanager
async def deployed(program: Any) -> AsyncIterator[Deployment]:
    """On exit, the cluster replays the whole log on the newest release, and compares the states."""
    deployment = Deployment(program)
    with trio.fail_after(3000):
        async with raft_cluster(deployment.make) as deployment.cluster:
            yield deployment


@pytest.mark.parametrize("from_snapshot", [False, True])
async def test_a_field_and_an_enum_member_are_added(from_snapshot: bool) -> None:
    old_shop, old_order, old_state = release()
    shop, order, state = release("paid", note=(str, ""))
    total = Decimal("1.10")
    async with deployed(old_shop) as nodes:
        cluster = nodes.cluster
        await cluster.object.place(old_order(UUID(int=0), total, old_state.OPEN))
        noted = order(UUID(int=50), total, state.OPEN, note="a gift")
        paid = order(UUID(int=51), total, state.PAID)
        for node_id in NODES:
            if from_snapshot:
                await nodes.snapshot()
            await nodes.restart(node_id, shop)
            plain = order(UUID(int=node_id), total, state.OPEN)
            assert await cluster.on(node_id).place(plain) == plain
            by_old_client = old_order(UUID(int=10 + node_id), total, old_state.OPEN)
            assert await cluster.object.place(by_old_client) == by_old_client
            async with nodes.client(shop) as new_client:
                for caller in cluster.on(node_id), new_client:
                    for too_new in noted, paid:
                        with pytest.raises(VersionError, match="upgrade"):
                            await caller.place(too_new)
            await nodes.assert_same_digests()

        await cluster.on(2).upgrade()
        assert await cluster.on(1).place(noted) == noted
        async with nodes.client(shop) as new_client:
            assert await new_client.place(paid) == paid
        for node_id in NODES:
            if from_snapshot:
                await nodes.snapshot()
            await nodes.restart(node_id, shop)
            orders = cluster.on(node_id).orders
            assert len(orders) == 9
            assert orders[UUID(int=0)] == order(UUID(int=0), total, state.OPEN, note="")
            assert (orders[noted.id], orders[paid.id]) == (noted, paid)
        await nodes.assert_same_digests()


async def test_a_field_is_added_to_the_values_of_a_map() -> None:
    _, old_order, old_state = release()
    _, order, state = release(note=(str, ""))
    noted = order(UUID(int=1), Decimal(2), state.OPEN, note="a gift")
    async with deployed(Map[old_order]) as nodes:
        cluster = nodes.cluster
        await cluster.object.put("old", old_order(UUID(int=0), Decimal(1), old_state.OPEN))
        for node_id in NODES:
            await nodes.snapshot()
            await nodes.restart(node_id, Map[order])
            assert await cluster.on(node_id).get("old") == order(UUID(int=0), 1, state.OPEN)
            await nodes.assert_same_digests()
        await cluster.on(1).upgrade()
        await cluster.on(2).put("new", noted)
        assert await cluster.on(3).get("new") == noted


# --- changing a field -----------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class InEuros:
    id: UUID
    total: Decimal


@dataclasses.dataclass(frozen=True)
class InCents:
    id: UUID
    cents: int


class Before(Replicated):
    orders: dict[UUID, InEuros]

    def __init__(self) -> None:
        self.orders = {}

    @command
    def place(self, order: InEuros) -> int:
        self.orders[order.id] = order
        return len(self.orders)


class After(Replicated):
    orders: dict[UUID, InEuros]
    by_id: dict[UUID, InCents]

    def __init__(self) -> None:
        self.orders = {}

    @migration(version=2)
    def _to_cents(self) -> None:
        self.by_id = {key: InCents(key, int(old.total * 100)) for key, old in self.orders.items()}
        del self.orders

    @command(version=2)
    def place(self, order: InCents) -> int:
        self.by_id[order.id] = order
        return len(self.by_id)

    @place.version(1)
    def _place_1(self, order: InEuros) -> int:
        self.orders[order.id] = order
        return len(self.orders)


Before.__name__ = After.__name__ = "Shop"


@pytest.mark.parametrize("from_snapshot", [False, True])
async def test_a_field_is_changed(from_snapshot: bool) -> None:
    async with deployed(Before) as nodes:
        cluster = nodes.cluster
        await cluster.object.place(InEuros(UUID(int=0), Decimal("0.10")))
        for node_id in NODES:
            if from_snapshot:
                await nodes.snapshot()
            await nodes.restart(node_id, After)
            order = InEuros(UUID(int=node_id), node_id + Decimal("0.10"))
            assert await cluster.on(node_id).place(order) == node_id + 1
            with pytest.raises(VersionError, match="upgrade"):
                await cluster.on(node_id).place(InCents(UUID(int=9), 1))
            await nodes.assert_same_digests()

        assert await cluster.on(1).upgrade() == 2
        assert await cluster.on(3).place(InCents(UUID(int=4), 410)) == 5
        expected = {UUID(int=n): InCents(UUID(int=n), 100 * n + 10) for n in range(5)}
        for node_id in NODES:
            if from_snapshot:
                await nodes.snapshot()
            await nodes.restart(node_id, After)
            assert vars(cluster.on(node_id)) == {"by_id": expected}
        await nodes.assert_same_digests()

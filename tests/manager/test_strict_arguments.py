"""Nodes convert the arguments for a strict group, and pack them for the level of each group."""

import dataclasses
from contextlib import asynccontextmanager
from uuid import UUID

import pydantic
import pytest
import trio

from tests.support.client.kit import connect
from tests.support.manager.cluster import eventually, running_cluster
from tests.support.manager.levels import nodes
from tests.support.replicated.arguments import RUNS, Hashed
from trioraft import (
    EntryTooLargeError,
    NotYet,
    Replicated,
    TransactionAbortedError,
    VersionError,
    WireError,
    command,
    query,
    step,
)
from trioraft._features import FEATURE_LEVEL
from trioraft.replicated import Calls, call_by_name, calls_of
from trioraft.testing import raft_cluster

ID = UUID(int=1)


def define(strict, **fields):
    order = pydantic.create_model(
        "Order", quantity=(pydantic.PositiveInt, ...), buyer=(Hashed | None, None), **fields
    )

    @dataclasses.dataclass
    class Padded:
        size: int

        def __post_init__(self):
            self.padding = bytes(self.size)

    class Shop(Replicated, strict=strict):
        orders: dict[UUID, order]

        def __init__(self):
            self.orders, self.failures = {}, []

        @command
        def place(self, id: UUID, new: order) -> int:
            self.orders[id] = new
            return new.quantity

        @command
        def double(self, number: int) -> int:
            return 2 * number

        @command
        def pad(self, padded: Padded): ...

        @command
        def relay(self, to: int, id, new):
            self.context.send(to, Loose.place, id, new).on_error(Shop.failed)

        @command
        def failed(self):
            self.failures.append(tuple(self.context.failure))

        @query
        def quantity(self, id: UUID) -> int:
            if id not in self.orders:
                raise NotYet("orders")
            return self.orders[id].quantity

        @query(level="stale")
        def has(self, id: UUID) -> bool:
            return id in self.orders

    return Shop


class Loose(Replicated):
    @command
    def place(self, id, new): ...


Plain, Strict = define(False), define(True)


@pytest.fixture
def _unaware(monkeypatch):
    """Make the proxies of clients ignore that their groups are strict, as older releases do."""
    knows = Calls.checks_arguments.fget
    is_replica = property(lambda calls: type(calls._machine) in (Strict, Newer) and knows(calls))
    monkeypatch.setattr(Calls, "checks_arguments", is_replica)


Newer = define(True, note=(str, ""))


@asynccontextmanager
async def shops(kind=Strict):
    """Yield a client, its proxies of two groups, and their replicas on one node."""
    async with running_cluster(groups=2, machine=kind) as cluster, connect(cluster) as client:
        with trio.fail_after(100):
            proxies = [client.open(id, Plain) for id in (1, 2)]
            yield client, proxies, [cluster.nodes[1].machines[id] for id in (1, 2)]


@pytest.mark.usefixtures("_unaware")
async def test_the_node_converts_commands_and_queries():
    async with shops() as (_, (shop, _), (replica, _)):
        RUNS.clear()
        assert await shop.place(str(ID), {"quantity": 2, "buyer": {"secret": "a"}}) == 2
        assert await replica.quantity(ID) == await shop.quantity(str(ID)) == 2
        assert (replica.orders[ID].buyer.secret, RUNS) == ("#a", ["a"])
        assert calls_of(replica).state.fields["Order"] == ["buyer", "quantity"]
        await shop.wait_change(await calls_of(replica).group.read_barrier() - 1)
        assert await shop.has(str(ID))
        with pytest.raises(WireError, match=r"new\.quantity.*Nothing is in the log"):
            await shop.place(str(ID), {"quantity": -5})
        for ask in (shop.quantity, shop.has):
            with pytest.raises(WireError, match="takes UUID"):
                await ask(1)
        with pytest.raises(EntryTooLargeError):
            await shop.pad({"size": 20 << 20})
        assert await shop.place(ID, {"quantity": 3}) == 3


@pytest.mark.usefixtures("_unaware")
async def test_scalars_are_checked_each_time():
    async with shops() as (_, (shop, _), _):
        for _ in range(2):
            assert await shop.double(2) == 4
            with pytest.raises(WireError, match="'number' takes int"):
                await shop.double("2")


async def test_a_call_by_name_is_converted_once():
    async with shops() as (_, (shop, _), (replica, _)):
        RUNS.clear()
        order = {"quantity": 2, "buyer": {"secret": "a"}}
        assert await call_by_name(shop, "place", [str(ID), order], {}) == 2
        assert await replica.quantity(ID) == await call_by_name(shop, "quantity", [str(ID)], {})
        assert (replica.orders[ID].buyer.secret, RUNS) == ("#a", ["a"])


@pytest.mark.usefixtures("_unaware")
async def test_a_waiting_query_is_converted():
    async with shops() as (_, (shop, _), (replica, _)):
        await replica.place(ID, {"quantity": 4})
        question = ["quantity", {"id": str(ID)}]
        calls = calls_of(shop)
        direct = await calls.caller.read(calls.group, question, "linearizable")
        after = ["trioraft/after", {"lock": 0, "name": question[0], "arguments": question[1]}]
        for each in (question, after):
            assert await calls.caller.wait(calls.group, each, "linearizable") == direct


@pytest.mark.usefixtures("_unaware")
async def test_each_group_converts_its_steps():
    async with shops() as (client, proxies, _):
        steps = [step(each.place, str(ID), {"quantity": 1}) for each in proxies]
        steps += [step(each.quantity, str(ID)) for each in proxies]
        assert await client.atomically(*steps) == (1, 1, 1, 1)
        good = [step(each.place, str(ID), {"quantity": 2}) for each in proxies]
        bad = [step(each.place, str(ID), {"quantity": 0}) for each in proxies]
        with pytest.raises(WireError, match="greater than 0"):
            await client.atomically(bad[0], good[1])
        with pytest.raises(TransactionAbortedError, match="greater than 0"):
            await client.atomically(good[0], bad[1])
        assert [await each.quantity(ID) for each in proxies] == [1, 1]


@pytest.mark.usefixtures("_unaware")
async def test_a_converted_field_waits_for_the_upgrade():
    async with shops(Newer) as (_, (shop, _), (replica, _)):
        await shop.place(ID, {"quantity": 1})  # records the fields of the client's revision
        with pytest.raises(VersionError, match=r"Order\.note is new"):
            await shop.place(str(ID), {"quantity": 2, "note": "a"})
        await replica.upgrade()
        assert await shop.place(str(ID), {"quantity": 2, "note": "a"}) == 2


async def test_a_message_is_converted_or_fails():
    async with shops() as (_, _, (source, target)):
        await source.relay(2, str(ID), {"quantity": 2})
        await source.relay(2, str(ID), {"quantity": -5})
        await eventually(lambda: source.failures)
        [(name, text)] = source.failures
        assert (name, "new.quantity" in text) == ("WireError", True)
        assert await target.quantity(ID) == 2


async def test_the_test_cluster_accepts_converted_messages():
    async with raft_cluster(Strict) as cluster:
        await cluster.object.relay(1, str(ID), {"quantity": 2})
        await cluster.settle()
        assert await cluster.object.quantity(str(ID)) == 2


async def test_a_client_notices_that_the_level_has_risen():
    async with nodes(new=[1, 2, 3], machine=Plain) as cluster, connect(cluster) as client:
        shop = client.open(1, Plain)
        order = Plain.place.body.annotations.converter("new").kind(quantity=1)
        await shop.place(ID, order)
        calls_of(shop).state.level = 4
        await trio.sleep(6)
        await shop.place(ID, order)
        assert calls_of(shop).state.level == FEATURE_LEVEL

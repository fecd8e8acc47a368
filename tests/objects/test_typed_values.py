"""``Map[Order]`` and ``Queue[Order]``, whose values are converted at the caller."""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
from collections.abc import Iterator
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, TypedDict, TypeVar
from uuid import UUID

import pytest
import trio

import trioraft.blocking
from tests.support.bridge.kit import node
from tests.support.replicated.kit import OneLog, through_bytes
from tests.support.replicated.typed_values import Item, Order, State, assert_same
from trioraft import ConfigError, PlacementConfig, WireError, query
from trioraft.objects import Change, Map, Queue, ShardedMap, StoredValueError
from trioraft.testing import raft_cluster

V = TypeVar("V")

TEA = Order(
    Decimal("1.10"), datetime(2030, 5, 17, tzinfo=UTC), items=(Item("tea"),), id=UUID(int=1)
)
PAID = dataclasses.replace(TEA, state=State.PAID)
PLAIN = {
    "total": "1.10",
    "placed": "2030-05-17T00:00:00+00:00",
    "state": "open",
    "items": ({"name": "tea", "price": "0", "$defaults": {"price": "0"}},),
    "id": str(TEA.id),
    "$defaults": {"state": "open"},
}


async def test_every_method_of_a_map_converts() -> None:
    orders, bare = Map[Order](), Map()
    OneLog(orders, bare)
    assert await orders.put("a", TEA) == 1
    assert await bare.get("a") == PLAIN
    assert_same(await orders.get("a"), TEA)
    assert await orders.put_if("a", value=PAID, version=0) is None
    assert await orders.put_if(key="a", value=PAID, version=1) == 2
    assert await orders.find("a") == (PAID, 2)
    assert await orders.scan() == ([("a", PAID, 2)], None)
    assert await orders.delete("a")
    assert await orders.get("a") is None
    watch = orders.watch(after=0)
    changes = [await anext(watch) for _ in range(3)]
    assert changes == [Change(1, "a", TEA), Change(2, "a", PAID), Change(3, "a", None)]
    assert orders.digest()() == bare.digest()()


async def test_typed_and_bare_maps_share_snapshots() -> None:
    orders, restored = Map[Order](), Map()
    OneLog(orders)
    await orders.put("a", TEA)
    OneLog(restored)
    restored.restore(through_bytes(orders.snapshot()))
    assert await restored.get("a") == PLAIN


async def test_a_bad_value_never_reaches_the_log() -> None:
    orders = Map[Order]()
    group = OneLog(orders)
    bad = dataclasses.replace(TEA, items=(Item("tea", 1.5),))
    with pytest.raises(WireError, match=r"^value.items\[0\].price: expected Decimal, not float"):
        await orders.put("a", bad)
    with pytest.raises(WireError, match=r"^value.total: expected Decimal"):
        await orders.put_if("a", {**PLAIN, "total": "much"}, 0)
    with pytest.raises(TypeError, match="missing a required argument: 'value'"):
        await orders.put("a")
    assert group.log == []


async def test_an_annotation_alone_converts_nothing() -> None:
    orders: Map[Order] = Map()
    OneLog(orders)
    with pytest.raises(WireError, match=r"where you create or open the object: Map\[Order\]"):
        await orders.put("a", TEA)


async def test_a_stored_value_that_does_not_fit_is_reported_and_skipped() -> None:
    orders, bare = Map[Order](), Map()
    OneLog(orders, bare)
    await bare.put("bad", {**PLAIN, "total": "much"})
    await orders.put("good", TEA)
    watch = orders.watch(after=0)
    for read in (lambda: orders.get("bad"), orders.scan, watch.__anext__):
        with pytest.raises(StoredValueError, match=r"^key 'bad' .* Order: value.total: ") as caught:
            await read()
        error = caught.value
        assert (error.key, error.version, error.value["total"]) == ("bad", 1, "much")
    assert await anext(watch) == Change(2, "good", TEA)
    assert await orders.put_if("bad", PAID, error.version) == 3
    assert await orders.scan() == ([("bad", PAID, 3), ("good", TEA, 2)], None)


async def test_a_sharded_map() -> None:
    store = ShardedMap([Map[Order]() for _ in range(3)])
    for shard in store.shards:
        OneLog(shard)
    for key in "abcd":
        await store.put(key, TEA)
    assert await store.get("c") == TEA
    assert [row[:2] for row in (await store.scan())[0]] == [(key, TEA) for key in "abcd"]


class Cache(Map[list[V]]):
    @query
    def size(self) -> int:
        return len(self._items)


class Orders(Map[Order]):
    pass


class Early(TypedDict):
    late: Late


EARLY, QUOTED = Map[Early], Map["Late"]


@dataclasses.dataclass
class Late:
    id: UUID


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Orders, TEA),
        (Cache[Order], [TEA]),
        (EARLY, {"late": Late(TEA.id)}),
        (QUOTED, Late(TEA.id)),
        (Map[Annotated[Decimal, []]], Decimal("1.0")),
        (Map[set[State] | int], {State.PAID}),
    ],
)
async def test_ways_to_name_the_type(kind: Any, value: Any) -> None:
    store = kind()
    OneLog(store)
    await store.put("a", value)
    assert_same(await store.get("a"), value)


class Plain(TypedDict):
    number: int


@pytest.mark.parametrize("kind", [Map[int], Map[Plain], Map[complex], Cache[int]])
async def test_types_without_a_conversion_are_not_checked(kind: Any) -> None:
    store = kind()
    OneLog(store)
    await store.put("a", ("anything", 1))
    assert await store.get("a") == ("anything", 1)


def test_the_classes() -> None:
    assert Map[dict[str, int]] is Map
    assert Queue[Any] is Queue
    assert Map[Order] is Map[Order]
    assert inspect.getdoc(Map[Order]().put) == inspect.getdoc(Map.put)
    assert Map[Order]().scan.__doc__ == Map.scan.__doc__
    assert inspect.signature(Map[Order]().put) == inspect.signature(Map().put)
    with pytest.raises(TypeError, match="Too many"):
        Map[str, Order]


async def test_a_job_that_does_not_fit_becomes_a_dead_letter() -> None:
    async with raft_cluster(lambda: Queue[Order](attempts=2)) as cluster:
        jobs = cluster.object
        bare = cluster.on(1)
        await Queue.put.__get__(bare)({"total": "1"}, id="bad")
        await jobs.put(body=TEA, id="good")
        with trio.fail_after(30):
            with pytest.raises(StoredValueError, match=r"^job 'bad' .* body.placed: missing"):
                await jobs.take()
            async with jobs.work() as job:
                assert (job.id, job.body) == ("good", TEA)
            with pytest.raises(StoredValueError):
                async with jobs.work():
                    pytest.fail("the block must not run")
        assert await jobs.counts() == {"waiting": 0, "taken": 0, "dead": 1}
        with pytest.raises(StoredValueError, match="untyped Queue") as caught:
            await jobs.dead_letters()
        assert await jobs.remove(caught.value.key)
        await jobs.put(PAID, id="unlucky")
        for _ in range(2):
            await jobs.fail((await jobs.take()).key, "no luck")
        assert await jobs.dead_letters() == [("unlucky", PAID, "no luck")]


async def test_a_map_under_faults() -> None:
    async with raft_cluster(Map[Order]) as cluster:
        await cluster.object.put("a", TEA)
        await cluster.crash(1)
        await cluster.object.put("b", PAID)
        await cluster.start(1)
        assert await cluster.on(1).scan() == ([("a", TEA, 1), ("b", PAID, 2)], None)


# --- a real node that has only the bare classes ---------------------------------------------------


@pytest.fixture
def manager() -> Iterator[Any]:
    placement = PlacementConfig(objects=[Map, Queue], directory={1})
    with trioraft.blocking.open_manager(**node(), placement=placement) as manager:
        yield manager


class BlockingOrders(trioraft.blocking.Blocking, Map[Order]):
    pass


@pytest.mark.real
def test_from_a_member(manager: Any) -> None:
    manager.add_group(1, Map(), members={1})
    manager.add_group(2, Map[Order](), members={1})
    manager.create_group("orders", Map[Order], replicas=1)
    for group in (1, 2, "orders"):
        manager.open(group, Map[Order], timeout=60).put("a", TEA)
        assert manager.open(group, BlockingOrders, timeout=60).get("a") == TEA
        assert manager.open(group, Map, timeout=60).get("a") == PLAIN
    with pytest.raises(ConfigError, match="has an object of class Map"):
        manager.open(1, Queue[Order])


@pytest.mark.real
def test_from_clients(manager: Any) -> None:
    addresses = manager.bound_addresses

    async def use(name: str) -> None:
        async with trioraft.connect(addresses, cluster_id="demo") as cluster:
            orders = await cluster.create_group(name, Map[Order], replicas=1)
            await cluster.open(name, Map).put("bad", 1)
            await orders.put("a", TEA)
            assert await (await cluster.find_group(name, Map[Order])).get("a") == TEA
            watch = aiter(orders.watch(after=0))
            with pytest.raises(StoredValueError, match="key 'bad'"):
                await anext(watch)
            assert await anext(watch) == Change(2, "a", TEA)
            jobs = await cluster.create_group("jobs", Queue[Order], replicas=1)
            await jobs.put(TEA)
            async with jobs.work() as job:
                assert job.body == TEA

    trio.run(use, "trio")
    asyncio.run(use("asyncio"))
    with trioraft.blocking.connect(addresses, cluster_id="demo") as cluster:
        orders = cluster.open("trio", Map[Order], timeout=60)
        assert next(iter(orders.watch(after=1))) == Change(2, "a", TEA)
        assert ShardedMap([orders]).get("a") == TEA
        jobs = cluster.create_group("jobs", Queue[Order], replicas=1)
        jobs.put(PAID)
        with jobs.work() as job:
            assert job.body == PAID

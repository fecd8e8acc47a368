"""Blocking code for type checkers. It never runs.

Each ignored line is a mistake. Strict mode fails if one is no longer reported.
"""

from decimal import Decimal
from typing import Any, TypeVar, assert_type

import trioraft
from trioraft.blocking import (
    Blocking,
    BlockingCluster,
    BlockingCounter,
    BlockingMap,
    BlockingShardedMap,
    Portal,
)
from trioraft.objects import Counter, Election, Grant, Job, Lock, Map, Queue, Semaphore, Set
from trioraft.serve import NodeConfig

V = TypeVar("V")


def use_a_client() -> None:
    with trioraft.blocking.connect(["10.0.0.1:5001"], cluster_id="shop") as cluster:
        assert_type(cluster, BlockingCluster)
        assert_type(cluster.create_group("a", Map[int], replicas=5), BlockingMap[int])
        assert_type(cluster.find_group(name="b", kind=Counter), BlockingCounter)
        assert_type(cluster.list_groups()[0].name, str)
        cluster.list_grups()  # type: ignore[attr-defined]
        cluster.status()  # type: ignore[attr-defined]
        cluster.resize_group("a", replicas="5")  # type: ignore[arg-type]
        cluster.open("a", dict)  # type: ignore[arg-type]


def use_a_node(config: NodeConfig) -> None:
    with trioraft.blocking.open_node(config) as node:
        assert_type(node.create_group("a", Map), trioraft.PlacedGroup)
        assert_type(node.open("a", Map[int]).get("k"), int | None)
        assert_type(node.status(), trioraft.NodeStatus)
        assert_type(node.groups[7].wait_leader(), int)
        node.get_group(7).open_session().propose(b"x")
        node.get_group(7).wait_applied("1")  # type: ignore[arg-type]


def use_maps(cluster: BlockingCluster) -> None:
    prices = cluster.open("prices", Map[Decimal], timeout=2)
    assert_type(prices.put("tea", Decimal(1)), int)
    assert_type(prices.get("tea"), Decimal | None)
    for change in prices.watch():
        assert_type(change.value, Decimal | None)
    steps = trioraft.step(prices.get, "tea"), trioraft.step(prices.delete, "tea")
    assert_type(cluster.atomically(*steps), tuple[Decimal | None, bool])
    with prices.ephemeral("offer", Decimal(1)):
        assert_type(prices.increment("views"), int)
    prices.putt("tea", Decimal(1))  # type: ignore[attr-defined]
    prices.put("tea", "1")  # type: ignore[arg-type]
    prices.put_many({"tea": "1"})  # type: ignore[dict-item]
    prices.get("tea").sqrt()  # type: ignore[union-attr]

    anything = cluster.open("anything", Map)
    anything.put("k", [1])
    anything.get(1)  # type: ignore[arg-type]
    assert_type(cluster.open("a", Map[dict[str, Any]]).get("k"), dict[str, Any] | None)

    sharded = cluster.create_sharded_map("a", Map[int], shards=4)
    assert_type(sharded.get("k"), int | None)
    assert_type(sharded.shard("k").count() + sharded.shards[0].count(), int)
    assert_type(BlockingShardedMap([prices]).get("tea"), Decimal | None)
    untyped = cluster.open_sharded_map("a")
    untyped.put("k", 1)


def use_the_other_types(cluster: Portal) -> None:
    assert_type(cluster.open("a", Counter).add(), int)
    assert_type(cluster.open("a", Set).contains("x"), bool)
    with cluster.open("a", Lock).hold("printer", ttl=5) as token:
        assert_type(token, int)
    with cluster.open("a", Semaphore).hold() as one, cluster.open("a", Election).lead() as other:
        assert_type((one, other), tuple[Grant, Grant])
    with cluster.open("a", Queue[str]).work() as job:
        assert_type(job, Job[str])
    cluster.open("a", Lock).hold(tll=5)  # type: ignore[call-arg]
    lease = assert_type(cluster.open("a", Lock).acquire(), trioraft.blocking.BlockingLease)
    assert_type((lease.token, lease.release()), tuple[int, bool])


async def mix_up_the_styles(prices: BlockingMap[Decimal]) -> None:
    await prices.count()  # type: ignore[misc]
    async for _ in prices.watch():  # type: ignore[misc]
        pass


class Shelf(trioraft.Replicated):
    @trioraft.command
    def put(self, title: str) -> int:
        return len(title)


class BlockingShelf(Blocking, Shelf):
    pass


class Cache(Map[V]):
    pass


class Visits(Counter):
    pass


def use_own_classes(cluster: BlockingCluster, kind: type[trioraft.Replicated]) -> None:
    assert_type(cluster.open("a", Shelf), Any)
    assert_type(cluster.open("a", Cache[int]), Any)
    assert_type(cluster.open("a", kind), Any)
    assert_type(cluster.create_group("a", Visits), Any)
    assert_type(cluster.create_group("a", BlockingShelf).put("Emma"), int)
    cluster.find_group("a", BlockingShelf).put(5)  # type: ignore[arg-type]


def add_a_group(node: trioraft.blocking.BlockingManager) -> None:
    node.add_group(7, assert_type(Visits(), Visits), members={1})
    node.add_group(8, Semaphore("3"), members={1})  # type: ignore[arg-type]

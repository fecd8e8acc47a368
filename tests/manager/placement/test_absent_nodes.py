"""Groups that are created while some of their nodes are down."""

from __future__ import annotations

from unittest.mock import patch

import pytest
import trio

from tests.support.client.kit import connect
from tests.support.manager.cluster import Cluster, eventually
from tests.support.manager.placement import Jobs, check, directory_of, placing, settle
from tests.support.manager.planning import Zoned
from trioraft import PlacementConfig, PlacementError, Replicated, command
from trioraft._features import FEATURE_LEVEL
from trioraft.objects import Map


class Tenant(Replicated, strict=True):
    def __init__(self) -> None:
        self.done = 0

    @command
    def finish(self) -> int:
        self.done += 1
        return self.done


def tenants(_: int) -> PlacementConfig:
    return PlacementConfig(objects=[Jobs, Tenant, Map], directory=[1, 2, 3])


async def lose(cluster: Cluster, node_id: int) -> None:
    await settle(cluster)
    await cluster.crash(node_id)
    await trio.sleep(5)


@pytest.mark.parametrize(
    ("live", "replicas", "nodes"),
    [
        ([1, 2, 4], 3, [1, 2, 4]),  # enough live nodes, although two share a zone
        ([1, 2], 3, [1, 2, 3]),
        ([1, 3], 3, [1, 2, 3]),
        ([2, 3], 3, [1, 2, 3]),
        ([4, 5], 3, [3, 4, 5]),
        ([1, 2, 4], 5, [1, 2, 3, 4, 6]),
        ([1], 3, None),
        ([1], 2, None),
        ([1, 2], 4, None),
    ],
)
def test_a_minority_is_taken_from_the_absent_nodes_by_zone(
    live: list[int], replicas: int, nodes: list[int] | None
) -> None:
    zoned = Zoned("a b c a b c")
    if replicas == 5:
        zoned.do("balance", leaving=[5])
    absent = sorted({*zoned.labels} - {*live})
    zoned.do("place", name="new", class_name="Jobs", replicas=replicas, live=live, absent=absent)
    assert zoned.members() == ([] if nodes is None else [nodes])


@pytest.mark.parametrize("flaw", ["drained", "decommissioned", "no class", "full"])
def test_an_absent_node_must_be_suitable(flaw: str) -> None:
    zoned = Zoned("a b c a")
    if flaw == "drained":
        zoned.do("balance", leaving=[3])
    elif flaw == "decommissioned":
        zoned.do("decommission", node_id=3, force=False)
    else:
        zoned.register(3, [] if flaw == "no class" else ["Jobs"], 0 if flaw == "full" else 9)
    zoned.do("place", name="new", class_name="Jobs", replicas=3, live=[1, 2], absent=[3, 4])
    assert zoned.members() == [[1, 2, 4]]


async def test_a_strict_group_serves_although_no_leader_has_met_the_absent_node() -> None:
    async with placing(3, placement=tenants) as cluster:
        await lose(cluster, 3)
        for node_id in (1, 2):  # they forget what node 3 has announced
            await cluster.crash(node_id)
            await cluster.start(node_id)
        await settle(cluster)
        async with connect(cluster, 2) as client:
            began = trio.current_time()
            assert await (await client.create_group("tenant", Tenant)).finish() == 1
            assert trio.current_time() - began < 2.5
            users = await client.create_sharded_map("users", Map, shards=2)
            await users.put("ann", 1)
            groups = await client.list_groups()
            assert [group.nodes for group in groups] == [(1, 2, 3)] * 4
            await cluster.start(3)
            await settle(cluster)
            replica = cluster.nodes[3].group(groups[0].id)
            await eventually(lambda: replica.machine.done == 1)
            assert replica.status().feature_level == FEATURE_LEVEL
            await cluster.crash(1)
            assert await users.get("ann") == 1
            await users.put("bob", 2)


async def test_the_absent_node_returns_after_another_initial_voter_was_forgotten() -> None:
    def three_voters(_: int) -> PlacementConfig:
        return PlacementConfig(objects=[Jobs], directory=[1, 2, 4])

    async with placing(4, started=[1, 2, 3], placement=three_voters) as cluster:
        await cluster.start(4)
        await settle(cluster)
        two = cluster.nodes[2].up
        await two.rebalance(without=[4], wait=True)
        await lose(cluster, 3)
        await two.rebalance(without=[4], wait=True)
        assert (await two.create_group("jobs", Jobs)).nodes == (1, 2, 3)
        await two.rebalance(wait=True)
        await two.decommission(1, force=True)
        await lose(cluster, 1)
        await two.forget_node(1)
        await cluster.start(3)
        await check(cluster)
        assert directory_of(cluster.nodes[3]).find("jobs").nodes == (2, 3, 4)


async def test_a_directory_below_level_5_takes_only_live_nodes() -> None:
    async with placing(3, started=[1, 2]) as cluster:
        with patch("trioraft._features.FEATURE_LEVEL", 4):
            await cluster.start(3)
        await lose(cluster, 3)
        with pytest.raises(PlacementError, match="2 can take it: node 3 is silent"):
            await cluster.nodes[1].up.create_group("jobs", Jobs)
        await cluster.start(3)
        await lose(cluster, 3)
        assert (await cluster.nodes[1].up.create_group("jobs", Jobs)).nodes == (1, 2, 3)

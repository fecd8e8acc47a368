"""Decommissioning, waiting for a rebalance and forgetting nodes, in virtual time."""

from __future__ import annotations

import attrs
import pytest
import trio

from tests.support.client.kit import connect
from tests.support.manager.cluster import Cluster, eventually
from tests.support.manager.placement import (
    Jobs,
    check,
    create,
    directory_of,
    finish,
    placing,
    settings,
    settle,
    up,
)
from trioraft import BusyError, ConfigError, NotLeaderError, PlacementConfig, PlacementError
from trioraft.manager.placement._directory import DIRECTORY
from trioraft.manager.service import NodeService
from trioraft.transport import Caller


def assert_empty(cluster: Cluster, node_id: int) -> None:
    directory = directory_of(up(cluster, node_id))
    assert all(node_id not in row["nodes"] for row in directory.groups.values())
    assert node_id not in up(cluster, node_id).group(DIRECTORY).status().voters


async def test_a_decommission_lasts_until_it_is_cancelled() -> None:
    async with placing(4) as cluster:
        await create(cluster, 4)
        one = cluster.nodes[1].up
        async with connect(cluster) as client:
            assert await client.decommission(2) == []
            assert cluster.nodes[2].up.group_ids == [DIRECTORY]
            assert await one.rebalance(wait=True) == []
            await cluster.stop(2, crash=True)
            await eventually(lambda: 2 not in directory_of(cluster.nodes[1]).nodes)
            await cluster.start(2)
            await settle(cluster)
            assert await one.rebalance(wait=True) == []
            await one.create_group("later", Jobs)
            assert_empty(cluster, 2)
            await client.cancel_decommission(2)
            assert await client.rebalance(wait=True)
            assert await client.plan() == []
        assert directory_of(cluster.nodes[1]).nodes[2]["load"] >= 3
        await check(cluster)


@pytest.mark.slow
async def test_a_decommission_outlasts_its_caller_and_the_directory_leader() -> None:
    async with placing(5) as cluster:
        await create(cluster, 4)
        leader = cluster.nodes[1].group(DIRECTORY).leader
        assert leader is not None
        retired = up(cluster, leader).node_id
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.nodes[5].up.decommission, retired)
            await eventually(lambda: retired in directory_of(cluster.nodes[5]).decommissioned)
            nursery.cancel_scope.cancel()
        await cluster.crash(leader)
        await trio.sleep(5)
        await cluster.start(leader)
        await eventually(lambda: directory_of(cluster.nodes[5]).is_free(retired))
        await check(cluster)
        assert_empty(cluster, retired)


@pytest.mark.parametrize("is_dead", [False, True])
async def test_a_decommissioned_node_is_stopped_and_forgotten(is_dead: bool) -> None:
    async with placing(4) as cluster:
        await create(cluster, 3)
        one = cluster.nodes[1].up
        with pytest.raises(ConfigError, match="a replica of .* `trioraft decommission 3`"):
            await one.forget_node(3)
        if is_dead:
            await cluster.crash(3)
        await one.decommission(3)
        assert_empty(cluster, 3)
        if not is_dead:
            await cluster.stop(3, crash=True)
        await one.forget_node(3)
        assert await one.decommission(3) == [], "the call is idempotent"
        await check(cluster)
        assert (await one.service.call(Caller("test", None), "status", [], None))["is_well"]


@pytest.mark.slow
async def test_the_only_voter_of_the_directory_hands_over() -> None:
    config = PlacementConfig(objects=[Jobs], directory=[1])
    async with placing(2, placement=lambda _: config) as cluster:
        await create(cluster, 2, replicas=1)
        await cluster.nodes[1].up.decommission(1)
        await cluster.stop(1, crash=True)
        await cluster.nodes[2].up.forget_node(1)
        await check(cluster)
        with pytest.raises(PlacementError, match="no node would be left"):
            await cluster.nodes[2].up.decommission(2, force=True)


@pytest.mark.slow
async def test_the_directory_is_weakened_only_by_force() -> None:
    async with placing(3) as cluster:
        await create(cluster, 2, replicas=1)
        with pytest.raises(PlacementError, match="'directory' cannot leave node 3: no other node"):
            await cluster.nodes[1].up.decommission(3)
        await cluster.crash(2)
        await trio.sleep(5)
        with pytest.raises(PlacementError, match="too few of the other nodes are reachable"):
            await cluster.nodes[1].up.decommission(3, force=True)
        await cluster.start(2)
        await cluster.nodes[1].up.decommission(3)
        assert_empty(cluster, 3)


def zoned(node_id: int) -> PlacementConfig:
    return attrs.evolve(settings()(node_id), zone="abca"[node_id - 1])


@pytest.mark.parametrize(
    ("nodes", "placement", "reason"),
    [
        (3, settings(), "every node has one of its replicas"),
        (4, settings(without_jobs=[4]), "node 4 does not name Jobs"),
        (4, zoned, "in one zone"),
    ],
    ids=["replicas", "class", "zone"],
)
async def test_a_group_is_weakened_only_by_force(nodes, placement, reason) -> None:
    async with placing(nodes, placement=placement) as cluster:
        await create(cluster, 1)
        one = cluster.nodes[1].up
        with pytest.raises(PlacementError, match=f"'jobs 0' cannot leave node 3: .*{reason}"):
            await one.decommission(3)
        assert not directory_of(cluster.nodes[1]).decommissioned
        assert await one.decommission(3, force=True) == []
        assert_empty(cluster, 3)
        await check(cluster)


async def test_a_last_replica_is_given_up_only_by_force() -> None:
    async with placing(3, without_jobs=[1, 2]) as cluster:
        await create(cluster, 0)
        await cluster.nodes[3].up.create_group("only", Jobs, replicas=1)
        one = cluster.nodes[1].up
        (move,) = await one.plan(without=[3])
        assert move.is_blocked
        assert "only replica" in move.reason
        with pytest.raises(PlacementError, match="'only' cannot leave node 3"):
            await one.rebalance(without=[3], wait=True)
        await cluster.stop(3, crash=True)
        await trio.sleep(10)
        for call in (one.forget_node, one.forget_store):
            with pytest.raises(ConfigError, match="the only replica of 1 group: 'only'"):
                await call(3)
        with pytest.raises(PlacementError, match="only replica is there"):
            await one.decommission(3)
        assert [move.name for move in await one.decommission(3, force=True)] == ["only"]
        await one.forget_node(3, force=True)
        assert 3 not in one.addresses
        assert (await one.find_group("only")).nodes == (3,)


async def test_a_numbered_group_on_other_nodes_is_named() -> None:
    async with placing(4) as cluster:
        await settle(cluster)
        group = await cluster.nodes[4].up.add_group(7, Jobs(), members=[4])
        await group.wait_leader()
        with pytest.raises(PlacementError, match="group 7 cannot leave node 4: it is a numbered"):
            await cluster.nodes[1].up.decommission(4)
        await cluster.nodes[4].up.remove_group(7, force=True)
        assert await cluster.nodes[1].up.decommission(4) == []


async def test_a_numbered_group_on_a_busy_node_is_not_overlooked(monkeypatch):
    original, busy_until = NodeService.call, trio.current_time()

    async def call(self, caller, method, arguments, send):
        if method == "groups-with" and trio.current_time() < busy_until:
            raise BusyError("too many calls")
        return await original(self, caller, method, arguments, send)

    monkeypatch.setattr(NodeService, "call", call)
    async with placing(4) as cluster:
        await settle(cluster)
        await cluster.nodes[4].up.add_group(7, Jobs(), members=[4])
        busy_until = trio.current_time() + 10
        with pytest.raises(PlacementError, match="was not decommissioned: group 7 cannot leave"):
            await cluster.nodes[1].up.decommission(4)


@pytest.mark.slow
async def test_a_missing_quorum_is_named() -> None:
    async with placing(5, without_jobs=[1, 2]) as cluster:
        await create(cluster, 0)
        await cluster.nodes[3].up.create_group("jobs", Jobs)
        await cluster.crash(4)
        await cluster.crash(5)
        await trio.sleep(5)
        with pytest.raises(PlacementError, match="no quorum without nodes 4, 5"):
            await cluster.nodes[1].up.decommission(4)
        await cluster.crash(2)
        await cluster.crash(3)
        with pytest.raises(NotLeaderError, match="the group directory has no quorum"):
            await cluster.nodes[1].up.decommission(4)


@pytest.mark.parametrize("node_id", [9, "3", None, [3]])
async def test_an_unknown_node_is_rejected(node_id) -> None:
    async with placing(3) as cluster:
        for call in (cluster.nodes[1].up.decommission, cluster.nodes[1].up.cancel_decommission):
            with pytest.raises(ConfigError, match="placement is not enabled on node"):
                await call(node_id)


async def test_a_drained_node_that_was_silent_registers_again() -> None:
    async with placing(4) as cluster:
        await create(cluster, 3)
        await cluster.nodes[1].up.rebalance(without=[4], wait=True)
        await settle(cluster)
        cluster.network.isolate(4)
        await eventually(lambda: 4 not in directory_of(cluster.nodes[1]).nodes)
        cluster.network.heal_all()
        await eventually(lambda: 4 in directory_of(cluster.nodes[1]).nodes)
        assert 4 not in (await cluster.nodes[1].up.create_group("later", Jobs)).nodes
        assert await cluster.nodes[4].up.rebalance(wait=True)
        await check(cluster)
        assert await finish(cluster.nodes[4], cluster.nodes[4].up.group_ids[-1])


@pytest.mark.slow
async def test_no_group_needs_a_decommissioned_node_despite_faults(seed) -> None:
    async with placing(5, seed=seed, seconds=900) as cluster:
        await create(cluster, 5)
        rng, retired = cluster.rng, cluster.rng.randint(1, 4)

        async def disturb() -> None:
            for _ in range(4):
                await trio.sleep(rng.uniform(0, 2))
                victim, seconds = rng.randint(1, 4), rng.uniform(0, 8)
                if rng.random() < 0.5:
                    cluster.network.isolate(victim)
                    await trio.sleep(seconds)
                    cluster.network.heal_all()
                else:
                    await cluster.crash(victim)
                    await trio.sleep(seconds)
                    await cluster.start(victim)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(disturb)
            assert await cluster.nodes[5].up.decommission(retired) == []
            for node in cluster.running():
                for group in node.up.groups.values() if node.node_id != retired else ():
                    status = group.status()
                    assert not group.is_leader or retired not in status.voters | status.outgoing
        await cluster.stop(retired, crash=True)
        await cluster.nodes[5].up.forget_node(retired)
        await check(cluster)


@pytest.mark.slow
async def test_a_capped_plan_does_not_end_the_wait(monkeypatch) -> None:
    monkeypatch.setattr("trioraft.manager.placement._progress.MOVES_MAX", 1)
    async with placing(5) as cluster:
        await create(cluster, 6)
        await cluster.nodes[1].up.rebalance(without=[4])
        await cluster.nodes[1].up.decommission(5)
        assert_empty(cluster, 5)

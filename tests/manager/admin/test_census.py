"""Every node reports a named group without a majority, and none reports one that has it."""

from __future__ import annotations

from unittest.mock import patch

import attrs
import pytest
import trio

from tests.support.manager.census import all_well, create, problems, restart
from tests.support.manager.cluster import Cluster, eventually
from tests.support.manager.placement import Jobs, finish, placing, settings, settle
from trioraft import PlacementConfig
from trioraft.manager import node_report, why_not_ready
from trioraft.manager.admin import _census


async def all_report(cluster: Cluster, cause: str, within: float = 2) -> None:
    """Check that every node soon reports the loss, and keeps doing so."""
    await trio.sleep(within)
    for _ in range(10):
        for node in cluster.running():
            [problem] = problems(node, "no-majority")
            assert (problem["title"], problem["severity"]) == (
                "Group 'jobs' has no majority",
                "failure",
            )
            assert cause in problem["text"]
        await trio.sleep(3)


async def test_unreachable_members() -> None:
    async with placing(5) as cluster:
        await create(cluster, "other")
        group = await create(cluster)
        assert group.nodes == (2, 4, 5)
        await cluster.crash(4, 5)
        await all_report(cluster, "no contact with nodes 4", within=8)
        report = node_report(cluster.nodes[1].up)
        assert report["groups"]["without_majority"] == 1
        assert [row["name"] for row in report["without_majority"]] == ["jobs"]
        assert why_not_ready(cluster.nodes[1].up) is None
        await cluster.start(4, 5)
        await all_well(cluster)


async def test_live_members_that_lack_the_replica() -> None:
    async with placing(4) as cluster:
        group = await create(cluster)
        await cluster.nodes[1].up.remove_group(group.id, force=True)
        await trio.sleep(20)
        [problem] = problems(cluster.nodes[4])
        assert problem["kind"] == "too-few-replicas"
        assert "restart node 1" in problem["text"]
        await restart(cluster, [1])
        await settle(cluster)
        await all_well(cluster)
        await cluster.nodes[1].up.remove_group(group.id, force=True)
        await cluster.nodes[2].up.remove_group(group.id, force=True)
        await all_report(cluster, "is missing on nodes 1")
        assert why_not_ready(cluster.nodes[4].up) is None
        await cluster.nodes[4].up.delete_group("jobs")
        await all_well(cluster)


@pytest.mark.parametrize("is_announced", [True, False], ids=["new nodes", "older nodes"])
async def test_a_group_that_no_node_has_opened(
    monkeypatch: pytest.MonkeyPatch, is_announced: bool
) -> None:
    monkeypatch.setattr(_census, "CENSUS_LEVEL", 2 if is_announced else 99)
    without = set[int]()
    async with placing(3, without_jobs=without) as cluster:
        group = await create(cluster, replicas=1)
        cluster.config = attrs.evolve(cluster.config, ready_after_replay=False)  # opens no sample
        await restart(cluster, [1, 2, 3])
        await all_well(cluster)
        assert not any(group.id in node.up.groups for node in cluster.running())
        without.update(group.nodes)
        await restart(cluster, group.nodes)
        await all_report(cluster, "has failed on node 1", within=15)


async def test_a_failed_replica_reaches_a_node_without_placement(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def placement(node_id: int) -> PlacementConfig | None:
        return None if node_id == 4 else settings()(node_id)

    def fail(self: Jobs) -> None:
        raise RuntimeError("no")

    async with placing(4, placement=placement) as cluster:
        group = await cluster.nodes[1].up.create_group("jobs", Jobs, replicas=1)
        await all_well(cluster)
        [node_id] = group.nodes
        monkeypatch.setattr(Jobs, "__init__", fail)
        await restart(cluster, [node_id])
        with pytest.raises(RuntimeError):
            cluster.nodes[node_id].up.get_group(group.id)
        await trio.sleep(15)
        for node in cluster.running():
            assert node_report(node.up)["groups"]["without_majority"] == 1
            assert problems(node, "no-majority")[0]["severity"] == "failure"


async def test_more_faults_than_a_message_holds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_census, "FAULTS_MAX", 1)
    async with placing(3, without_jobs=[2, 3]) as cluster:
        groups = [await create(cluster, name, 1) for name in "ab"]
        for group in groups:
            await cluster.nodes[1].up.remove_group(group.id, force=True)
        await trio.sleep(2)
        [problem] = problems(cluster.nodes[2])
        assert problem["title"] == "Group 'a' has no majority"
        await cluster.nodes[2].up.delete_group("a")
        await trio.sleep(2)
        [problem] = problems(cluster.nodes[2])
        assert problem["title"] == "Group 'b' has no majority"


@pytest.mark.parametrize("replicas", [pytest.param(1, marks=pytest.mark.slow), 3])
async def test_no_alarm_during_creations_elections_moves_and_deletions(replicas: int) -> None:
    async def watch() -> None:
        while True:
            for node in cluster.running():
                assert problems(node) == []
            await trio.sleep(0.1)

    async with placing(4) as cluster, trio.open_nursery() as nursery:
        await create(cluster, "first", replicas)
        nursery.start_soon(watch)
        manager = cluster.nodes[2].up
        group = await manager.create_group("jobs", Jobs, replicas=replicas)
        await finish(member := cluster.nodes[group.nodes[0]], group.id)
        for node_id in sorted({*group.nodes} - {member.group(group.id).leader}):
            await finish(cluster.nodes[node_id], group.id)
            await cluster.nodes[node_id].group(group.id).transfer_leadership(node_id)
        assert await manager.rebalance(without=[1])
        await settle(cluster)
        await manager.delete_group("jobs")
        await trio.sleep(10)
        nursery.cancel_scope.cancel()


async def test_a_node_without_the_directory_is_not_well() -> None:
    def placement(node_id: int) -> PlacementConfig | None:
        return attrs.evolve(settings()(node_id), directory=[1]) if node_id == 2 else None

    async with placing(2, placement=placement) as cluster:
        await trio.sleep(20)
        assert [each["kind"] for each in problems(cluster.nodes[2])] == ["directory"]


async def test_a_large_directory_is_not_scanned_after_every_change(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_census, "_SCAN_PAUSE_EACH", 1000)
    async with placing(3) as cluster:
        group, node = await create(cluster), cluster.nodes[1]
        census = node.up._operations.parts.census
        with patch.object(census, "_assigned", wraps=census._assigned) as scans:
            for _ in range(20):
                await node.up.resize_group("jobs", replicas=3)
                await trio.sleep(0.6)
        assert 1 <= scans.call_count <= 3
        # A report is current, and the background catches up without one.
        for replicas in 4, 3:
            await node.up.resize_group("jobs", replicas=replicas)
            await node.up.find_group("jobs")
            assert node_report(node.up)["groups"]["too_few_replicas"] == replicas - 3
        await node.up.resize_group("jobs", replicas=4)
        await eventually(lambda: group.id in census.short, 10)
        # A failure does not wait for the scan that finds its group.
        new = await node.up.create_group("new", Jobs)
        await node.up.remove_group(new.id, force=True)
        await eventually(lambda: new.id in census.short, 2)

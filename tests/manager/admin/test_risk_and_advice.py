"""What an operator is told while a node is down, and that the printed commands work."""

from __future__ import annotations

import re
import shlex

import attrs
import pytest
import trio

from tests.support.manager.census import create, problems
from tests.support.manager.cluster import running_cluster
from tests.support.manager.placement import finish, placing, settings, settle
from trioraft import ConfigError, PlacementConfig, PlacementError
from trioraft.cli._main import _parser
from trioraft.manager import group_report, node_report, search_groups
from trioraft.manager._manager_base import parts_of
from trioraft.manager.repair._problems import command_for


async def test_only_a_bare_majority_is_at_risk() -> None:
    async with running_cluster(nodes=5) as cluster:
        first = cluster.nodes[1].up
        for node_id, missing in ((5, None), (4, [4, 5]), (3, None)):
            await cluster.crash(node_id)
            await trio.sleep(4)
            risk = group_report(first, 1)["at_risk"]
            assert (risk and risk["nodes"]) == missing
            assert node_report(first)["groups"]["at_risk"] == bool(missing)


async def test_a_voter_with_a_full_disk_does_not_count() -> None:
    async with placing(3) as cluster:
        group = await create(cluster)
        cluster.nodes[3].disk.capacity = 0
        await finish(cluster.nodes[1], group.id)
        await trio.sleep(15)
        assert group_report(cluster.nodes[1].up, group.id)["at_risk"]["nodes"] == [3]
        cluster.nodes[3].disk.capacity = None


async def test_a_node_without_a_replica_shows_the_risk() -> None:
    async with placing(4, without_jobs=[4]) as cluster:
        await create(cluster)
        await cluster.crash(3)
        await trio.sleep(15)
        [row] = (await search_groups(cluster.nodes[4].up, "jobs", 0, 1))["groups"]
        assert (row["replica"], row["at_risk"]["nodes"]) == (None, [3])
        assert "add a node first" in problems(cluster.nodes[4], "node")[0]["text"]


async def test_the_advice_for_a_dead_node_works() -> None:
    async with placing(4, started=[1, 2, 3]) as cluster:
        first = cluster.nodes[1]
        await settle(cluster)
        await first.up.create_group("jobs", "Jobs")
        await settle(cluster)
        await cluster.crash(3)
        await trio.sleep(15)
        assert "add a node first" in problems(first, "node")[0]["text"]
        with trio.fail_after(2), pytest.raises(PlacementError, match="Add a node first"):
            await first.up.decommission(3)
        with pytest.raises(ConfigError, match="add a node first"):
            await first.up.forget_node(3)

        await cluster.start(4)
        await trio.sleep(15)
        [problem] = problems(first, "node")
        assert "gone, move its groups with `trioraft decommission 3`" in problem["text"]
        await first.up.decommission(3)
        assert node_report(first.up)["groups"]["at_risk"] == 0


async def test_the_advice_names_the_zone_that_needs_a_node() -> None:
    def placement(node_id: int) -> PlacementConfig:
        return attrs.evolve(settings()(node_id), zone="abca"[node_id - 1])

    async with placing(4, placement=placement) as cluster:
        await create(cluster)
        await cluster.crash(3)
        await trio.sleep(15)
        assert "add a node in zone 'c' first" in problems(cluster.nodes[1], "node")[0]["text"]
        with pytest.raises(PlacementError, match="zone"):
            await cluster.nodes[1].up.decommission(3)


async def test_a_new_node_is_not_advised_for_a_group_without_a_majority() -> None:
    async with placing(3, without_jobs=[1, 2]) as cluster:
        await settle(cluster)
        await cluster.nodes[3].up.create_group("jobs", "Jobs", replicas=1)
        await cluster.crash(3)
        await trio.sleep(15)
        [problem] = problems(cluster.nodes[1], "node")
        assert "recover or delete" in problem["text"]
        assert "add a node" not in problem["text"]


@pytest.mark.parametrize("name", ["2024", "id:7", "-x", "it's $a `b`", "my jobs"])
async def test_a_printed_command_selects_its_group(name: str) -> None:
    async with placing(3) as cluster:
        group, first = await create(cluster, name, replicas=1), cluster.nodes[1]
        words = shlex.split(command_for(parts_of(first.up), group.id))
        assert _parser().parse_args(words[1:]).groups in ([name], [group.id])

        await first.up.resize_group(name, replicas=3)
        await trio.sleep(3)
        [problem] = problems(first, "too-few-replicas")
        [command] = re.findall(r"`trioraft (resize-group [^`]*)`", problem["text"])
        assert _parser().parse_args(shlex.split(command)).name in (name, f"id:{group.id}")

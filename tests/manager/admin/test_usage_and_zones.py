"""The rankings of groups, and the zones in the status."""

from __future__ import annotations

import random
from collections.abc import Callable

import attrs
import trio

from tests.support.client.kit import connect
from tests.support.manager.cluster import eventually
from tests.support.manager.placement import Jobs, placing, settings, settle
from tests.support.replicated.batches import Board
from tests.support.web.kit import ask
from trioraft import PlacementConfig
from trioraft.cli._group_list import ranking_lines
from trioraft.cli._status import status_lines
from trioraft.manager import node_report
from trioraft.manager.admin._report import group_rankings
from trioraft.objects import Map
from trioraft.web._site import Site


async def test_the_largest_and_the_busiest_groups() -> None:
    config = PlacementConfig(objects=[Map], directory=[1])
    async with placing(1, placement=lambda _: config) as cluster:
        node = cluster.nodes[1]
        for name in ('big"<b>', "busy", *"abcdef"):
            group = await node.up.create_group(name, Map, replicas=1)
            if name.startswith("big"):
                await node.up.open(name, Map).put("k", random.randbytes(100_000))
                await node.group(group.id).snapshot()
        await trio.sleep(31)
        for _ in range(80):
            await node.up.open("busy", Map).put("k", 1)
            await trio.sleep(0.5)
        report = node_report(node.up)
        [busiest] = report["busiest"]
        assert busiest["name"] == "busy"
        assert 1.8 < busiest["rate"] < 2.2
        assert [row["name"] for row in report["largest"][:2]] == ['big"<b>', "busy"]
        assert 'big"<b>' in "".join(ranking_lines(report))
        metrics = ask(Site(node.up), "/metrics").body.decode()
        assert metrics.count("trioraft_group_size_bytes{") == 5
        assert r'name="big\"<b>"' in metrics

        await cluster.stop(1, crash=True)
        await cluster.start(1)
        await settle(cluster)
        largest = (await group_rankings(node.up._parts))["largest"][0]
        assert largest["size"] == report["largest"][0]["size"] > 100_000
        assert largest["group"] not in node.up.groups

        await node.up.delete_group(largest["name"])
        await eventually(lambda: node_report(node.up)["largest"][0]["name"] == "busy")


def zoned(zones: str) -> Callable[[int], PlacementConfig]:
    return lambda node_id: attrs.evolve(settings()(node_id), zone=zones[node_id - 1])


async def test_exposed_groups_and_decommissioned_nodes() -> None:
    async with placing(4, placement=zoned("aabc"), started=[1, 2, 3]) as cluster:
        manager = cluster.nodes[1].up
        await settle(cluster)
        await manager.create_group("jobs", Jobs)
        await settle(cluster)
        text = "\n".join(status_lines(node_report(manager)))
        assert "NOTE: 2 groups would not survive the loss of one zone" in text
        assert "'jobs' (zone a)" in text
        assert "Add a node in a third zone" in text

        await cluster.start(4)
        await eventually(lambda: node_report(manager)["groups"]["exposed"] == 0, 60)
        await settle(cluster)
        report = node_report(manager)
        assert (report["problems"], report["notes"]) == ([], [])
        assert [each["zone"] for each in report["nodes"]] == list("aabc")

        await manager.decommission(2)
        report = node_report(manager)
        assert [each["is_decommissioned"] for each in report["nodes"]] == [0, 1, 0, 0]
        assert "up, decommissioning  a" in "\n".join(status_lines(report))


async def test_calls_that_share_an_entry_count_as_writes() -> None:
    config = PlacementConfig(objects=[Board], directory=[1, 2, 3])
    async with placing(3, placement=lambda _: config) as cluster, connect(cluster) as client:
        store = await client.create_group("busy", Board)
        await store.pin(0)
        before = sum(node.up.counters.proposals for node in cluster.running())
        for _ in range(35):
            async with trio.open_nursery() as nursery:
                for number in range(20):
                    nursery.start_soon(store.pin, number)
                await trio.sleep(1)
        assert 700 <= sum(node.up.counters.proposals for node in cluster.running()) - before < 710
        for node in cluster.running():
            [busiest] = node_report(node.up)["busiest"]
            assert 18 < busiest["rate"] < 22
            assert node.group(busiest["group"]).status().last_index < 350
        await cluster.crash(1)
        await cluster.start(1)
        await cluster.nodes[1].up.open("busy", Board).pin(0)
        await trio.sleep(5)
        assert all(row["rate"] < 5 for row in node_report(cluster.nodes[1].up)["busiest"])

"""The steps that the status gives for lost disks depend on what the groups have left."""

from __future__ import annotations

import random
import shutil
from pathlib import Path

import pytest
import trio

from tests.support.disasters.site import COPY, Journal, address_of, open_site
from tests.support.manager.cluster import eventually
from tests.support.manager.faults import lose_disks, problems
from tests.support.manager.placement import Jobs, directory_of, placing
from trioraft._types import DIRECTORY
from trioraft.manager import why_not_ready


async def test_half_of_the_nodes_can_be_drained_while_they_are_down() -> None:
    async with placing(4) as cluster:
        one = cluster.nodes[1].up
        assert (await one.create_group("jobs", Jobs)).nodes == (1, 2, 3)
        await cluster.crash(3, 4)
        await trio.sleep(5)
        await one.rebalance(without=[3, 4])
        await eventually(lambda: directory_of(cluster.nodes[1]).nodes.keys() == {1, 2})
        assert (await one.find_group("jobs")).nodes == (1, 2)


async def test_a_group_without_a_majority_needs_a_recovery() -> None:
    async with placing(5) as cluster:
        await cluster.nodes[1].up.create_group("early", Jobs)
        assert {4, 5} < {*(await cluster.nodes[1].up.create_group("jobs", Jobs)).nodes}
        await lose_disks(cluster, 4, 5)
        await trio.sleep(10)
        kind, text = next(iter(problems(cluster, 1).items()))
        assert kind == "lost-disk"
        assert "`trioraft recover`" in text
        assert "group 'jobs'" in text
        assert "rebalance" not in text
        assert "`trioraft status` on a member" in (why_not_ready(cluster.nodes[4].up) or "")


async def test_no_step_needs_a_directory_that_has_no_majority() -> None:
    async with placing(3) as cluster:
        assert (await cluster.nodes[1].up.create_group("jobs", Jobs, replicas=1)).nodes == (1,)
        await trio.sleep(1)
        await cluster.crash(2)
        await lose_disks(cluster, 1)
        await trio.sleep(10)
        text = problems(cluster, 3)["lost-disk"]
        assert ("start node 2" in text, "`trioraft" in text) == (True, False)


async def test_all_empty_nodes_are_drained_together_once_their_own_groups_are_given_up() -> None:
    async with placing(4) as cluster:
        one = cluster.nodes[1].up
        await one.create_group("jobs", Jobs)
        assert (await one.create_group("my cache", Jobs, replicas=1)).nodes == (4,)
        await lose_disks(cluster, 3, 4)
        await trio.sleep(10)
        assert "`trioraft delete-group 'my cache' --yes`" in problems(cluster, 1)["lost-disk"]
        await one.delete_group("my cache")
        text = problems(cluster, 1)["lost-disk"]
        assert "`trioraft rebalance --without 3,4 --wait`" in text
        assert "`trioraft forget-store 3` and `trioraft forget-store 4`" in text


async def test_a_node_that_a_copy_has_superseded_does_not_blame_the_network(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_site(tmp_path, monkeypatch, 3, random.Random(1)) as site:
        await site.stop([3], crash=True)
        shutil.copytree("d3", f"d{COPY + 3}")
        await site.start([COPY + 3])
        await trio.sleep(1)
        await site.stop([COPY + 3], crash=True)
        await site.start([3])
        await trio.sleep(6)
        ran = await site.run("status", 3)
        assert "Another process has run as node 3" in ran.out
        assert "network" not in ran.out


async def test_members_report_the_lost_disk_of_a_node_that_cannot_join(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_site(tmp_path, monkeypatch, 3, random.Random(1)) as site:
        await site.stop([3], crash=True)
        shutil.rmtree("d3")
        await trio.sleep(4)
        site.joining.add(3)
        await site.try_start([3])
        assert 3 not in site.up
        assert "Node 3 has lost its disk" in (await site.run("status", 1)).out


async def test_a_copy_does_not_serve_a_group_of_one_before_it_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_site(tmp_path, monkeypatch, 3, random.Random(1)) as site:
        await site.create("solo", 1)
        shutil.copytree("d1", f"d{COPY + 1}")
        await site.write("solo")
        await trio.sleep(0.1)  # so that the next heartbeat is not due at once
        await site.start([COPY + 1])
        async with site.connect([address_of(COPY + 1)]) as client:
            with trio.fail_after(30):  # the client moves on to the original
                assert await client.open(site.ids["solo"], Journal).add(3) == [1, 2, 3]
        await site.stop([*site.up], crash=True)
        await site.start([1])  # without its peers, the original serves after a timeout
        async with site.connect([address_of(1)]) as client:
            assert (await client.open(site.ids["solo"], Journal).add(4)) == [1, 2, 3, 4]


async def test_a_learner_notices_that_the_directory_has_lost_its_majority() -> None:
    async with placing(4) as cluster:
        await trio.sleep(15)
        status = cluster.nodes[4].up.get_group(DIRECTORY).status()
        assert status.learners == {4}
        await lose_disks(cluster, *status.voters)
        await trio.sleep(10)
        assert "the group directory has no majority" in problems(cluster, 4)["lost-disk"]

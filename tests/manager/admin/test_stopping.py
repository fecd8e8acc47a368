"""`ok_to_stop` says yes only if every group keeps a majority without the node."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from tests.support.manager.cluster import Cluster, eventually, running_cluster
from tests.support.manager.divergence import Tables, account_of, told
from tests.support.manager.groups import propose
from tests.support.manager.placement import Jobs, placing, settle
from trioraft import ConfigError, ReplicaDiffers
from trioraft._types import DIRECTORY
from trioraft.group import driver_of
from trioraft.manager import ok_to_stop, why_not_ready
from trioraft.manager.admin import _survey
from trioraft.manager.placement._directory_leader import DirectoryLeader
from trioraft.manager.service._methods import METHODS


async def check(cluster: Cluster, node_id: int, *, at: int = 1) -> dict[str, Any]:
    return await ok_to_stop(cluster.nodes[at].up, node_id)


async def all_ready(cluster: Cluster) -> None:
    await eventually(lambda: not any(why_not_ready(node.up) for node in cluster.running()))


def names(report: dict[str, Any], key: str) -> list[Any]:
    assert report["counts"][key] == len(report[key])
    return [row["name"] or row["group"] for row in report[key]]


async def test_named_groups_and_the_directory() -> None:
    async with placing(3) as cluster:
        await settle(cluster)
        await cluster.nodes[1].up.create_group("jobs", Jobs, replicas=3)
        [host] = (await cluster.nodes[1].up.create_group("single", Jobs, replicas=1)).nodes
        await settle(cluster)
        await all_ready(cluster)
        other, third = sorted({1, 2, 3} - {host})
        report = await check(cluster, host, at=other)
        assert (report["answer"], names(report, "never_tolerate")) == ("yes", ["single"])
        await cluster.quit(third, crash=True)
        await trio.sleep(4)
        report = await check(cluster, host, at=other)
        assert report["answer"] == "no"
        assert sorted(names(report, "would_lose")) == ["directory", "jobs"]
        assert f"node {third} is unreachable" in report["text"]
        assert (await check(cluster, third, at=other))["answer"] == "yes"
        with pytest.raises(ConfigError, match="no node 9"):
            await check(cluster, 9, at=other)


async def test_closed_groups_stay_closed_unless_a_replica_is_behind(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_survey, "PAGE_SIZE", 2)
    async with running_cluster(groups=5, lazy=True) as cluster:
        for group_id in cluster.group_ids:
            await cluster.settle(group_id)
        await cluster.quit(3, crash=True)
        leader = await cluster.leader(5)
        for number in range(30):
            await leader.group(5).propose(number)
        await cluster.crash(1, 2, keep="all")
        await cluster.start()
        await all_ready(cluster)
        assert (await check(cluster, 3))["answer"] == "yes"
        assert not any(node.up.groups for node in cluster.running())
        cluster.network.set_delay(0.05, 0.05)
        report = await check(cluster, 1)
        assert (report["answer"], names(report, "would_lose")) == ("no", [5])
        await trio.sleep(6)
        assert (await check(cluster, 1))["answer"] == "yes"
        assert [[*node.up.groups] for node in cluster.running()] == [[5]] * 3


async def test_a_failed_replica_counts_until_the_group_has_no_majority() -> None:
    async with running_cluster() as cluster:
        await propose(cluster, "first")
        await all_ready(cluster)
        driver_of(cluster.nodes[3].group()).inbox.storage_failed(ConfigError("broken"))
        await trio.sleep(4)
        report = await check(cluster, 1)
        assert report["answer"] == "no"
        assert "node 3 is missing or has failed" in report["text"]
        assert (await check(cluster, 3))["answer"] == "yes"
        driver_of(cluster.nodes[2].group()).inbox.storage_failed(ConfigError("broken"))
        await trio.sleep(1)
        report = await check(cluster, 1)
        assert (report["answer"], names(report, "without_majority")) == ("yes", [1])


async def test_a_follower_counts_under_load_but_not_while_it_is_behind(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running_cluster() as cluster, trio.open_nursery() as nursery:
        leader = await cluster.leader()
        await all_ready(cluster)
        slow, other = sorted({1, 2, 3} - {leader.node_id})

        async def write() -> None:
            while True:
                await leader.group().propose("more")

        nursery.start_soon(write)
        await trio.sleep(0.05)
        assert (await check(cluster, leader.node_id, at=slow))["answer"] == "yes"
        monkeypatch.setattr(driver_of(cluster.nodes[slow].group()), "apply", lambda entries: None)
        await trio.sleep(0.1)
        nursery.cancel_scope.cancel()
        with trio.CancelScope(shield=True):
            report = await check(cluster, other)
        assert report["answer"] == "no"
        assert f"node {slow} is behind" in report["text"]


async def test_an_unready_peer_an_older_peer_and_a_partition(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running_cluster() as cluster:
        await propose(cluster, "first")
        await all_ready(cluster)
        cluster.nodes[3].up._parts.hosting.startup.stopped.add(7)
        report = await check(cluster, 1)
        assert (report["answer"], "node 3 is not ready" in report["text"]) == ("no", True)
        await cluster.nodes[3].up.mark_ready()
        assert (await check(cluster, 1))["answer"] == "yes"
        monkeypatch.delitem(METHODS, "replica-states")
        report = await check(cluster, 1)
        assert (report["answer"], names(report, "unknown")) == ("unknown", [1])
        assert "older release" in report["text"]
        cluster.network.isolate(1)
        await trio.sleep(4)
        assert [(await check(cluster, each))["answer"] for each in (1, 2)] == ["no", "no"]


def test_a_joint_configuration_needs_both_majorities() -> None:
    group = _survey.Group({}, _survey.Replica(1, voters=[1, 4, 5], outgoing=[1, 2, 3]))
    assert group.has_majority({1, 2, 4})
    assert not group.has_majority({1, 4, 5})
    assert not group.has_majority({1, 2, 3})


async def test_a_diverged_replica_still_votes() -> None:
    async with running_cluster(machine=Tables) as cluster:  # which cannot be repaired
        leader = await cluster.leader()
        diverged, third = sorted({1, 2, 3} - {leader.node_id})
        await leader.group().propose("a")
        await all_ready(cluster)
        await cluster.nodes[diverged].group().read_barrier()
        account_of(cluster, diverged).tables["a"] = 50
        await leader.group().propose("b")
        await eventually(lambda: diverged in told(cluster, ReplicaDiffers))
        assert (await check(cluster, diverged))["answer"] == "yes"
        report = await check(cluster, third)
        assert (report["answer"], names(report, "would_lose")) == ("no", [1])
        await cluster.crash(third)
        await trio.sleep(4)
        assert await leader.group().propose("a") == 2
        report = await check(cluster, diverged, at=diverged)
        assert (report["answer"], names(report, "would_lose")) == ("no", [1])


@pytest.mark.parametrize("name", ["jobs", "directory"])
async def test_a_group_that_is_getting_its_third_voter_back_is_waited_for(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    async with placing(3) as cluster:
        await settle(cluster)
        jobs = await cluster.nodes[1].up.create_group("jobs", Jobs)
        await settle(cluster)
        await all_ready(cluster)
        monkeypatch.setattr(DirectoryLeader, "_choose_members", lambda *_: True)
        leader = await cluster.leader(jobs.id if name == "jobs" else DIRECTORY)
        out, other = sorted({1, 2, 3} - {leader.node_id})
        group = leader.group(jobs.id if name == "jobs" else DIRECTORY)
        await group.change_membership(voters={leader.node_id, other}, learners={out})
        await trio.sleep(2)
        report = await check(cluster, other)
        assert (report["answer"], names(report, "would_lose")) == ("no", [name])

        await leader.up.resize_group(name, replicas=2)
        await trio.sleep(2)
        report = await check(cluster, other)
        assert (report["answer"], names(report, "never_tolerate")) == ("yes", [name])

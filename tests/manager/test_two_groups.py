"""A group bootstrapped twice with different members: both sides report it, and they never merge."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import Cluster, eventually, running_cluster
from trioraft import ReplicaMismatch
from trioraft.core._roles import become_follower
from trioraft.group import driver_of


@asynccontextmanager
async def begun_with(*members: set[int]) -> AsyncIterator[Cluster]:
    """Each node bootstraps group 1 with its own list of voters. An empty set skips that node."""
    with trio.fail_after(300):
        async with running_cluster(nodes=len(members), lazy=True, groups=0) as cluster:
            for node_id, voters in enumerate(members, 1):
                if voters:
                    await cluster.nodes[node_id].up.add_group(1, members=voters)
            yield cluster


def told(cluster: Cluster, node_id: int) -> list[str]:
    return [str(event) for event in cluster.nodes[node_id].events.of(ReplicaMismatch)]


async def test_both_sides_report_their_initial_voters(caplog: pytest.LogCaptureFixture) -> None:
    async with begun_with({1}, {1, 2, 3}, {1, 2, 3}) as cluster:
        one, two = (cluster.nodes[node_id].group() for node_id in (1, 2))
        for number in range(5):
            await one.propose(f"old-{number}")
        await two.propose("new")
        leader = await two.wait_leader()
        await eventually(lambda: bool(told(cluster, 1) and told(cluster, leader)))
        for first, second, node_id in (("[1, 2, 3]", "[1]", 1), ("[1]", "[1, 2, 3]", leader)):
            text = told(cluster, node_id)[0]
            assert f"members {first}, and this one was bootstrapped with {second}" in text
            assert "add_group with join=True" in text
        records = [record for record in caplog.records if "different group" in record.message]
        assert {record.levelno for record in records} == {logging.ERROR}
        # Both groups continue without exchanging entries, whichever node leads.
        for _ in range(3):
            await two.transfer_leadership()
            await two.propose("more")
        await trio.sleep(50)
        assert cluster.nodes[1].machines[1].commands == [f"old-{number}" for number in range(5)]
        assert cluster.nodes[3].machines[1].commands == ["new", *["more"] * 3]
        assert (one.status().term, one.failure, two.failure) == (1, None, None)
        assert len(told(cluster, 1)) <= 2, "once a minute for each node"


async def test_overlapping_initial_voters_do_not_merge_the_groups() -> None:
    """Each group has a majority, and nodes 1 to 3 are initial voters of both."""
    five = {1, 2, 3, 4, 5}
    async with begun_with({1, 2, 3}, {1, 2, 3}, five, five, five) as cluster:
        small, large = (cluster.nodes[node_id].group() for node_id in (1, 3))
        for number in range(3):
            await small.propose(f"small-{number}")
            await large.propose(f"large-{number}")
        await trio.sleep(10)
        machines = {i: node.machines[1].commands for i, node in cluster.nodes.items()}
        assert machines[1] == machines[2] == ["small-0", "small-1", "small-2"]
        assert machines[3] == machines[4] == machines[5] == ["large-0", "large-1", "large-2"]


async def test_a_node_that_bootstrapped_its_own_group_cannot_be_added() -> None:
    async with begun_with({1}, {2}) as cluster:
        one, two = (node.group() for node in cluster.nodes.values())
        await two.propose("kept")
        begun = trio.current_time()
        with pytest.raises(
            trioraft.ChangeRefusedError, match=r"members \[2\], and .* \[1\]"
        ) as caught:
            await one.change_membership(voters={1, 2})
        assert caught.value.kind == "mismatch"
        assert trio.current_time() < begun + 2, "the cause is known at once"
        # Follow the advice in the message.
        await cluster.nodes[2].up.remove_group(1, force=True)
        await cluster.nodes[2].up.add_group(1, join=True)
        await one.change_membership(voters={1, 2})
        assert one.status().mismatches == {}


async def test_an_initial_voter_can_discard_its_group_and_join_the_other() -> None:
    """The other group lists it as an initial voter, whose replica number cannot be reused."""
    async with begun_with({1}, {1, 2, 3}, {1, 2, 3}) as cluster:
        two = cluster.nodes[2].group()
        await two.propose("kept")
        await cluster.nodes[1].up.remove_group(1, force=True)
        await cluster.nodes[1].up.add_group(1, join=True)
        leader = (await cluster.leader(among={2, 3})).node_id
        await eventually(
            lambda: any("is rejoining the group" in text for text in told(cluster, leader))
        )
        # Follow the advice in the message.
        await two.change_membership(voters={2, 3})
        await two.change_membership(voters={1, 2, 3})
        await eventually(lambda: cluster.nodes[1].machines[1].commands == ["kept"])
        assert cluster.nodes[leader].group().status().mismatches == {}


async def test_callers_on_both_sides_get_the_reason() -> None:
    """Neither list of voters was bootstrapped by a majority of its nodes."""
    async with begun_with({1, 2}, {1, 2, 3}, set()) as cluster:
        for node_id in (1, 2):
            with pytest.raises(trioraft.NotLeaderError, match="different group with the same id"):
                await cluster.nodes[node_id].group().propose("lost?")
        # Neither group can add the other's nodes, so the message suggests another remedy.
        assert "remove both and bootstrap again" in told(cluster, 1)[0]
        for node_id in (1, 2):
            await cluster.nodes[node_id].up.remove_group(1, force=True)
            with pytest.raises(
                trioraft.GroupExistsError, match="to re-create it, pass incarnation=2"
            ):
                await cluster.nodes[node_id].up.add_group(1, members={1, 2, 3})
        for node in cluster.nodes.values():
            await node.up.add_group(1, members={1, 2, 3}, incarnation=2)
        assert await cluster.nodes[1].group().propose("begun anew") == 1


async def test_a_group_cannot_add_a_replica_that_joined_the_other() -> None:
    async with begun_with({1}, {2}, set()) as cluster:
        one, two = (cluster.nodes[node_id].group() for node_id in (1, 2))
        await cluster.join(3)
        await one.propose("one")
        await one.change_membership(voters={1, 3})
        await two.propose("two")
        with pytest.raises(trioraft.ChangeRefusedError, match="different group"):
            await two.change_membership(voters={2, 3})
        assert await cluster.nodes[3].group().propose("more") == 2
        assert cluster.nodes[1].machines[1].commands == ["one", "more"]


async def test_a_group_continues_without_a_replica_with_an_implausible_term() -> None:
    all_three = {1, 2, 3}
    async with begun_with(all_three, all_three, all_three) as cluster:
        leader = await cluster.leader()
        await leader.group().propose("before")
        damaged, other = (node for node in cluster.nodes.values() if node is not leader)
        become_follower(driver_of(damaged.group()).core, 1 << 62, None, 0)
        driver_of(damaged.group()).inbox.wake()
        await eventually(lambda: bool(told(cluster, damaged.node_id)), seconds=60)
        await eventually(lambda: bool(told(cluster, leader.node_id)), seconds=60)
        assert "Replace the replica" in told(cluster, leader.node_id)[0]
        assert await leader.group().propose("after") == 2
        assert max(node.group().status().term for node in (leader, other)) < 100

"""A new replica that cannot apply the log never votes, and the operator is told why."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import patch

import pytest
import trio

from tests.support.manager.cluster import Cluster, Journal, running_cluster
from tests.support.manager.placement import Jobs, create, directory_of, placing, settle
from trioraft import (
    ApplyContext,
    ChangeRefusedError,
    ConfigError,
    GroupConfig,
    PlacementConfig,
    PlacementError,
    RaftGroup,
    StateMachine,
    command,
)
from trioraft.group import Trouble, driver_of
from trioraft.manager import node_report
from trioraft.manager._manager_base import parts_of
from trioraft.manager.placement._reconciler import Reconciler
from trioraft.storage import SimulatedDisk


def ledger_class(node_id: int, broken: set[int]) -> type[StateMachine]:
    class Ledger(Journal):
        def apply(self, command: Any, context: ApplyContext) -> Any:
            self._check()
            return super().apply(command, context)

        def restore(self, records: Iterator[Any]) -> None:
            self._check()
            super().restore(records)

        def _check(self) -> None:
            if node_id in broken:
                raise AttributeError("no method pay")

    return Ledger


@asynccontextmanager
async def with_ledger(broken: set[int], replicas: int = 3) -> AsyncIterator[tuple[Cluster, int]]:
    """Run nodes 1 to 3 of four, with a group that cannot run on the nodes in `broken`."""
    classes = {each: ledger_class(each, broken) for each in range(1, 5)}

    def settings(node_id: int) -> PlacementConfig:
        return PlacementConfig(objects=[Jobs, classes[node_id]], directory=[1, 2, 3])

    async with placing(4, started=[1, 2, 3], placement=settings, seconds=900) as cluster:
        await settle(cluster)
        await cluster.nodes[1].up.create_group("ledger", classes[1], replicas=replicas)
        group_id = directory_of(cluster.nodes[1]).names["ledger"]
        await cluster.nodes[1].group(group_id).propose("pay")
        yield cluster, group_id


async def restart(cluster: Cluster, node_id: int) -> None:
    await cluster.stop(node_id)
    await cluster.start(node_id)


def voters(cluster: Cluster, group_id: int) -> list[int]:
    return sorted(cluster.nodes[1].group(group_id).status().voters)


@pytest.mark.parametrize("operation", ["rebalance", "decommission"])
async def test_a_stalled_move_keeps_the_old_replica_and_lets_others_pass(operation: str) -> None:
    async with with_ledger(broken := {4}) as (cluster, group_id):

        async def drain() -> None:
            node = cluster.nodes[1].up
            await (
                node.rebalance(without=[3], wait=True)
                if operation == "rebalance"
                else node.decommission(3)
            )

        await create(cluster, 2)
        await cluster.start(4)
        await settle(cluster)
        cause = r"'ledger' cannot leave node 3: node 4 remains a learner.*no method pay"
        with pytest.raises(PlacementError, match=cause):
            await drain()
        assert [voters(cluster, group_id + n) for n in range(3)] == [
            [1, 2, 3],
            [1, 2, 4],
            [1, 2, 4],
        ]
        leader = cluster.nodes[1].group(group_id).leader
        assert leader is not None
        driver = driver_of(cluster.nodes[leader].group(group_id))
        assert driver.find_problem() is Trouble.CHANGE_WAITS
        assert "no method pay" in driver.describe_problem(Trouble.CHANGE_WAITS)

        for node_id in leader, 4:  # neither a new leader nor a restart in vain hides it
            await restart(cluster, node_id)
            with pytest.raises(PlacementError, match=cause):
                await drain()
            assert voters(cluster, group_id) == [1, 2, 3]

        broken.clear()
        await restart(cluster, 4)
        await drain()
        await settle(cluster)
        assert voters(cluster, group_id) == [1, 2, 4]


async def test_a_group_does_not_grow_by_replicas_that_stop() -> None:
    async with with_ledger(broken := {3}, replicas=1) as (cluster, group_id):
        node = cluster.nodes[1].up
        await node.resize_group("ledger", replicas=3)
        with pytest.raises(PlacementError, match=r"cannot grow: node 3 .*no method pay"):
            await node.rebalance(wait=True)
        assert voters(cluster, group_id) == [1]
        broken.clear()
        await restart(cluster, 3)
        await node.rebalance(wait=True)
        assert voters(cluster, group_id) == [1, 2, 3]


async def test_a_stalled_learner_does_not_count_as_a_second_copy() -> None:
    async with with_ledger({2, 3}, replicas=1) as (cluster, _):
        await settle(cluster)
        with pytest.raises(PlacementError, match=r"cannot leave node 1.*no method pay"):
            await cluster.nodes[2].up.decommission(1, force=True)
        await cluster.stop(1)
        await trio.sleep(10)
        with pytest.raises(ConfigError, match="the only replica of 1 group: 'ledger'"):
            await cluster.nodes[2].up.forget_node(1)


async def test_a_stopped_learner_is_removed_only_once_it_is_given_up() -> None:
    async with with_ledger({3}, replicas=2) as (cluster, group_id):

        def is_kept() -> bool:
            return parts_of(cluster.nodes[3].up).storage.recovered[group_id].tombstone is None

        node = cluster.nodes[1].up
        await node.resize_group("ledger", replicas=3)
        with pytest.raises(PlacementError, match="no method pay"):
            await node.rebalance(wait=True)
        assert is_kept()
        await node.resize_group("ledger", replicas=2)
        await cluster.stop(3)
        await trio.sleep(10)
        await node.rebalance(without=[3], wait=True)
        await cluster.start(3)
        await trio.sleep(20)
        assert not is_kept()
        assert parts_of(cluster.nodes[3].up).hosting.startup.why_not_ready() is None
        assert voters(cluster, group_id) == [1, 2]


async def test_the_status_explains_a_move_to_a_node_with_an_older_release() -> None:
    async with placing(3, started=[1]) as cluster:
        with patch("trioraft._features.FEATURE_LEVEL", 5):
            await cluster.start(3)
        await cluster.start(2)
        await create(cluster, 1, replicas=1)
        node = cluster.nodes[1].up
        await trio.sleep(10)
        await node.resize_group("jobs 0", replicas=3)
        await node.rebalance()
        for second in range(40):
            await trio.sleep(1)
            for node_id in 1, 2:
                text = str(node_report(cluster.nodes[node_id].up)["problems"])
                assert "majority" not in text
                if second > 5:
                    assert "A move of group 'jobs 0' is blocked" in text
                    assert "on node 3 does not support: upgrade trioraft there" in text
        await restart(cluster, 3)
        await node.rebalance(wait=True)
        await settle(cluster)
        assert "blocked" not in str(node_report(node)["problems"])


async def rebuild(cluster: Cluster, node_id: int, group_id: int) -> None:
    """Have a node rejoin a group with an empty replica, as the last step of a repair does."""
    await parts_of(cluster.nodes[node_id].up).replicas.remove(group_id, force=True)
    await directory_of(cluster.nodes[node_id]).compare(node_id, {group_id: 0}, [])


async def replace_disk(cluster: Cluster, node_id: int, group_id: int) -> None:
    await cluster.stop(node_id)
    cluster.nodes[node_id].disk = SimulatedDisk(random.Random(1))
    await trio.sleep(10)
    await cluster.nodes[1].up.rebalance(without=[node_id], wait=True)
    for node in cluster.running():
        await node.up.forget_store(node_id)
    await cluster.start(node_id)
    await settle(cluster)


@pytest.mark.parametrize("renew", [rebuild, replace_disk])
async def test_a_renewed_replica_votes_only_if_it_runs(renew: Any) -> None:
    async with with_ledger(broken := set[int]()) as (cluster, group_id):
        await settle(cluster)
        broken.add(3)
        await renew(cluster, 3, group_id)
        with pytest.raises(PlacementError, match=r"node 3 remains a learner.*no method pay"):
            await cluster.nodes[1].up.rebalance(wait=True)
        assert voters(cluster, group_id) == [1, 2]
        broken.clear()
        await restart(cluster, 3)
        await settle(cluster)
        assert voters(cluster, group_id) == [1, 2, 3]


async def test_the_old_replica_stays_until_another_node_can_replace_it() -> None:
    async with with_ledger({4}) as (cluster, group_id):
        node = cluster.nodes[1].up
        await cluster.start(4)
        await settle(cluster)
        await node.rebalance(without=[3])
        await trio.sleep(10)
        if node.get_group(group_id).leader == 3:
            await node.get_group(group_id).transfer_leadership(1)
        await rebuild(cluster, 4, group_id)
        await trio.sleep(60)
        assert voters(cluster, group_id) == [1, 2, 3]

        await cluster.stop(4)
        await trio.sleep(10)
        await node.rebalance(without=[4], wait=True)
        await settle(cluster)
        assert voters(cluster, group_id) == [1, 2, 3]
        assert not node.get_group(group_id).status().learners


async def test_a_move_first_removes_a_replica_that_was_lost_meanwhile(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    wait, change, targets = Reconciler._wait_briefly, RaftGroup.change_membership, []

    async def lose_replica(reconciler: Reconciler, is_done: Any) -> None:
        monkeypatch.setattr(Reconciler, "_wait_briefly", wait)
        await rebuild(cluster, 2, group_id)
        await trio.sleep(1)

    async def record(group: RaftGroup, **target: Any) -> Any:
        if driver_of(group).id == group_id:
            targets.append(target["voters"])
        return await change(group, **target)

    async with with_ledger(set()) as (cluster, group_id):
        await cluster.start(4)
        await settle(cluster)
        if not (group := cluster.nodes[1].group(group_id)).is_leader:
            await group.transfer_leadership(1)
        monkeypatch.setattr(Reconciler, "_wait_briefly", lose_replica)
        monkeypatch.setattr(RaftGroup, "change_membership", record)
        await cluster.nodes[1].up.rebalance(without=[3], wait=True)
        assert 2 not in targets[0]
        assert voters(cluster, group_id) == [1, 2, 4]


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_a_numbered_group_reports_why_its_learner_stopped(has_snapshot: bool) -> None:
    broken = {4}
    async with running_cluster(
        nodes=4,
        members=[1, 2, 3],
        machine_of=lambda node_id: ledger_class(node_id, broken)(),
        group_config=GroupConfig(keep_entries=0),
    ) as cluster:
        group = (await cluster.leader(among={1, 2, 3})).group()
        await group.propose("pay")
        if has_snapshot:
            await group.snapshot()
        await cluster.join(4)
        with pytest.raises(ChangeRefusedError, match=r"node 4 remains a learner.*no method pay"):
            await group.change_membership(voters=[1, 2, 3, 4])
        assert group.status().voters == {1, 2, 3}


async def test_a_stalled_change_does_not_blame_the_voter_that_it_replaces() -> None:
    broken = set[int]()
    async with running_cluster(
        nodes=4, members=[1, 2, 3], machine_of=lambda node_id: ledger_class(node_id, broken)()
    ) as cluster:
        leader = await cluster.leader(among={1, 2, 3})
        group = leader.group()
        broken.add(min({1, 2, 3} - {leader.node_id}))
        await group.propose("pay")
        with pytest.raises(ChangeRefusedError, match="node 4 is not responding"):
            await group.change_membership(voters={1, 2, 3, 4} - broken)
        driver = driver_of(group)
        assert driver.find_problem() is Trouble.CHANGE_WAITS
        assert "node 4 is not responding" in driver.describe_problem(Trouble.CHANGE_WAITS)


async def test_a_move_to_a_node_with_older_code_reports_that() -> None:
    class Newer(Jobs):
        @command(version=2)
        def reset(self) -> None:
            self.done = 0

    Newer.__name__ = Jobs.__name__
    classes = dict[int, type[Jobs]]({1: Newer, 2: Newer, 3: Newer, 4: Jobs})

    def settings(node_id: int) -> PlacementConfig:
        return PlacementConfig(objects=[classes[node_id]], directory=[1, 2, 3])

    async with placing(4, started=[1, 2, 3], placement=settings) as cluster:
        node = cluster.nodes[1].up
        await settle(cluster)
        await node.create_group("jobs", Newer)
        await cluster.start(4)
        await settle(cluster)
        with pytest.raises(PlacementError, match=r"cannot leave node 3: .*node 4.*version"):
            await node.rebalance(without=[3], wait=True)
        classes[4] = Newer
        await restart(cluster, 4)
        await node.rebalance(without=[3], wait=True)
        assert voters(cluster, directory_of(cluster.nodes[1]).names["jobs"]) == [1, 2, 4]

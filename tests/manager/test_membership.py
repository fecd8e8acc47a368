"""Membership changes in a running group, on whole nodes in virtual time."""

from __future__ import annotations

from typing import Any

import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import eventually, propose_until_done, running_cluster
from tests.support.manager.groups import applied, change, others
from trioraft import ChangeRefusedError, ConfigError, GroupConfig


async def test_a_new_node_catches_up_and_then_votes() -> None:
    async with running_cluster(nodes=4, members={1, 2, 3}) as cluster:
        with trio.fail_after(120):
            leader = await cluster.leader()
            for n in range(10):
                await leader.group().propose(n)
            await cluster.join(4)
            index = await change(leader.group(), {1, 2, 3, 4})
            assert leader.group().configuration_index == index
            await applied(cluster.nodes[4], list(range(10)))
            status = cluster.nodes[4].group().status()
            assert status.voters == {1, 2, 3, 4}
            assert status.replica.index > 0
            assert status.replica == leader.group().status().replicas[4]
            await cluster.crash(
                *[node.node_id for node in others(cluster, leader, cluster.nodes[4])][:1]
            )
            assert (
                await propose_until_done(lambda: cluster.nodes[4].group().propose("with its vote"))
                == 11
            )


async def test_a_learner_gets_the_log_and_forwards_requests() -> None:
    async with running_cluster(nodes=4, members={1, 2, 3}) as cluster:
        with trio.fail_after(120):
            leader = await cluster.leader()
            await cluster.join(4)
            await change(leader.group(), {1, 2, 3}, {4})
            learner = cluster.nodes[4].group()
            assert await learner.wait_leader() == leader.node_id
            assert await learner.propose("from a learner") == 1
            await applied(cluster.nodes[4], ["from a learner"])
            # The change is forwarded to the leader, and promotes the node that requested it.
            index = await change(learner, {1, 2, 3, 4}, expect=learner.configuration_index)
            await learner.wait_applied(index)
            assert learner.status().voters == {1, 2, 3, 4}
            assert learner.configuration_index == index


async def test_a_dead_node_is_replaced() -> None:
    async with running_cluster(nodes=4, members={1, 2, 3}) as cluster:
        with trio.fail_after(120):
            leader = await cluster.leader()
            await leader.group().propose("before")
            (dead, *_) = others(cluster, leader)
            await cluster.crash(dead.node_id)
            await cluster.join(4)
            living = {1, 2, 3, 4} - {dead.node_id}
            await change(leader.group(), living)
            await applied(cluster.nodes[4], ["before"])
            # The group now tolerates the loss of one of its three voters.
            await cluster.crash(
                next(node.node_id for node in others(cluster, leader, cluster.nodes[4]))
            )
            await propose_until_done(lambda: cluster.nodes[4].group().propose("after"))
            await applied(leader, ["before", "after"])


async def test_MB_11_an_unreachable_node_stays_a_learner() -> None:
    """Its vote is never required, so the group continues with the existing voters."""
    async with running_cluster(nodes=4, members={1, 2, 3}) as cluster:
        with trio.fail_after(120):
            leader = await cluster.leader()
            await cluster.crash(4)
            with pytest.raises(ChangeRefusedError) as caught:
                await leader.group().change_membership(voters={1, 2, 3, 4})
            assert caught.value.kind == "learner_silent"
            status = leader.group().status()
            assert (status.voters, status.learners) == ({1, 2, 3}, {4})
            await cluster.crash(others(cluster, leader)[0].node_id)
            await propose_until_done(lambda: leader.group().propose("two of three"))
            with pytest.raises(ChangeRefusedError) as caught:
                await leader.group().change_membership(voters={1, 2, 3, 4})
            assert caught.value.kind == "learner_silent"


async def test_a_forwarded_change_reports_the_node_that_it_waits_for() -> None:
    async with running_cluster(nodes=4, members={1, 2, 3}) as cluster:
        leader = await cluster.leader()
        follower, _ = (cluster.nodes[node_id] for node_id in {1, 2, 3} - {leader.node_id})
        with pytest.raises(trioraft.OutcomeUnknownError, match="node 4 is not responding"):
            await follower.group().change_membership(voters={1, 2, 3, 4})


async def test_promotion_lag_max_is_how_far_behind_a_learner_may_vote() -> None:
    async with running_cluster(
        nodes=4, members={1, 2, 3}, group_config=GroupConfig(promotion_lag_max=5)
    ) as cluster:
        with trio.fail_after(120):
            leader = await cluster.leader()
            await cluster.join(4)
            await change(leader.group(), {1, 2, 3}, {4})
            learner = cluster.nodes[4]
            await applied(learner, [])
            learner.disk.sync_seconds = 0.9  # live, but slow
            async with trio.open_nursery() as nursery:
                for n in range(6):
                    nursery.start_soon(leader.group().propose, n)
            with pytest.raises(ChangeRefusedError) as caught:
                await leader.group().change_membership(voters={1, 2, 3, 4})
            assert caught.value.kind == "learner_behind"
            learner.disk.sync_seconds = 0.001
            await change(leader.group(), {1, 2, 3, 4})


async def test_a_removed_node_goes_quiet_and_may_be_added_again() -> None:
    async with running_cluster() as cluster:
        with trio.fail_after(120):
            leader = await cluster.leader()
            (gone, stays) = others(cluster, leader)
            await change(leader.group(), {leader.node_id, stays.node_id})
            await eventually(lambda: gone.group().status().is_removed)
            await leader.group().propose("without it")
            await trio.sleep(30)
            assert gone.machines[1].commands == []
            # Add it again: it keeps the log on its disk, and gets a new replica number.
            await change(leader.group(), {1, 2, 3})
            await applied(gone, ["without it"])
            assert gone.group().status().replica.index > 0
            assert not gone.group().status().is_removed
            await cluster.crash(stays.node_id)
            await propose_until_done(lambda: gone.group().propose("with its vote"))


async def test_a_removed_replica_rejoins_empty() -> None:
    async with running_cluster() as cluster:
        with trio.fail_after(120):
            leader = await cluster.leader()
            (gone, stays) = others(cluster, leader)
            await leader.group().propose("x")
            await change(leader.group(), {leader.node_id, stays.node_id})
            await eventually(lambda: gone.group().status().is_removed)
            await gone.up.remove_group(1)
            await cluster.join(gone.node_id)
            await change(leader.group(), {1, 2, 3})
            await applied(gone, ["x"])
            number = gone.group().status().replica
            assert number == leader.group().status().replicas[gone.node_id]
            # Repeat; the replica number must increase again.
            await change(leader.group(), {leader.node_id, stays.node_id})
            await eventually(lambda: gone.group().status().is_removed)
            await gone.up.remove_group(1)
            await cluster.join(gone.node_id)
            await change(leader.group(), {1, 2, 3})
            await applied(gone, ["x"])
            assert gone.group().status().replica > number


async def test_MB_4_a_leader_that_removes_itself_hands_over_without_a_timeout() -> None:
    async with running_cluster() as cluster:
        with trio.fail_after(120):
            leader = await cluster.leader()
            await leader.group().propose("x")
            rest = {1, 2, 3} - {leader.node_id}
            start = trio.current_time()
            await change(leader.group(), rest)
            successor = await cluster.leader(among=rest)
            assert trio.current_time() - start < 0.5, "an election timeout has passed"
            await eventually(lambda: leader.group().status().is_removed)
            assert await propose_until_done(lambda: successor.group().propose("y")) == 2
            term = successor.group().status().term
            await trio.sleep(60)
            assert successor.group().status().term == term
            with pytest.raises(trioraft.NotLeaderError):
                await leader.group().propose("z")


async def test_no_caller_hangs_on_a_leader_that_removes_itself() -> None:
    """Others may commit its entries that follow the change, but it never learns their outcome."""
    async with running_cluster() as cluster:
        with trio.fail_after(120):
            leader = await cluster.leader()
            ends: list[type] = []

            async def write(client: int) -> None:
                while not leader.group().status().is_removed:
                    try:
                        with trio.fail_after(10):
                            await leader.group().propose(client)
                    except (
                        trioraft.NotLeaderError,
                        trioraft.OutcomeUnknownError,
                        trioraft.ProposalDroppedError,
                    ) as error:
                        ends.append(type(error))
                        await trio.sleep(0.001)

            async with trio.open_nursery() as nursery:
                for client in range(30):
                    nursery.start_soon(write, client)
                    await trio.sleep(0.0007)
                await change(leader.group(), {1, 2, 3} - {leader.node_id})
            assert trioraft.OutcomeUnknownError in ends


async def test_no_caller_hangs_on_a_removed_replica() -> None:
    async with running_cluster() as cluster:
        with trio.fail_after(120):
            leader = await cluster.leader()
            (gone, stays) = others(cluster, leader)
            await change(leader.group(), {leader.node_id, stays.node_id})
            await eventually(lambda: gone.group().status().is_removed)
            await trio.sleep(60)
            with pytest.raises(trioraft.NotLeaderError):
                await gone.group().wait_applied(10**6)


async def test_MB_8_a_node_that_missed_its_removal_is_notified_and_causes_no_election() -> None:
    async with running_cluster() as cluster:
        with trio.fail_after(300):
            leader = await cluster.leader()
            (gone, stays) = others(cluster, leader)
            await cluster.crash(gone.node_id)
            await change(leader.group(), {leader.node_id, stays.node_id})
            term = leader.group().status().term
            await cluster.start(gone.node_id)
            await eventually(lambda: gone.group().status().is_removed)
            await trio.sleep(60)
            assert leader.group().is_leader
            assert leader.group().status().term == term


async def test_several_voters_at_once_go_through_a_joint_configuration() -> None:
    async with running_cluster(nodes=6, members={1, 2, 3}) as cluster:
        with trio.fail_after(120):
            leader = await cluster.leader()
            await leader.group().propose("x")
            await cluster.join(4, 5, 6)
            await change(leader.group(), {4, 5, 6})
            successor = await cluster.leader(among={4, 5, 6})
            status = successor.group().status()
            assert (status.voters, status.outgoing) == ({4, 5, 6}, frozenset())
            await eventually(
                lambda: all(
                    cluster.nodes[node_id].group().status().is_removed for node_id in (1, 2, 3)
                )
            )
            await cluster.crash(1, 2, 3)
            assert await propose_until_done(lambda: successor.group().propose("y")) == 2


async def test_a_joint_configuration_is_left_by_the_next_leader() -> None:
    async with running_cluster(nodes=5, members={1, 2, 3}) as cluster:
        with trio.fail_after(120):
            leader = await cluster.leader()
            await cluster.join(4, 5)
            await change(leader.group(), {1, 2, 3}, {4, 5})
            async with trio.open_nursery() as nursery:
                errors: list[Exception] = []

                async def ask() -> None:
                    try:
                        await change(leader.group(), {leader.node_id, 4, 5})
                    except trioraft.RaftError as error:
                        errors.append(error)

                nursery.start_soon(ask)
                # Wait until a follower has the joint configuration in its log.
                while not any(node.group().status().outgoing for node in others(cluster, leader)):
                    await trio.sleep(0.0003)
                await cluster.crash(leader.node_id)
            assert [type(error) for error in errors] in ([trioraft.OutcomeUnknownError], [])
            await cluster.start(leader.node_id)
            # Removed members may never see the final configuration.
            statuses = [node.group().status for node in cluster.running()]
            await eventually(
                lambda: all(status().is_removed or not status().outgoing for status in statuses)
            )
            assert {status().voters for status in statuses if not status().is_removed} == {
                frozenset({leader.node_id, 4, 5})
            }


class TestRefusals:
    async def test_MB_12_and_MB_3_a_rejected_change_has_no_effect(self) -> None:
        async with running_cluster() as cluster:
            with trio.fail_after(120):
                leader = await cluster.leader()
                await leader.group().propose("x")
                await cluster.settle()
                follower = others(cluster, leader)[0]
                await follower.group().wait_leader()
                before = leader.group().status()
                for group in (leader.group(), follower.group()):
                    for arguments, kind in [
                        ({"voters": set()}, "removes_all_voters"),
                        ({"voters": set(), "learners": {1, 2, 3}}, "removes_all_voters"),
                        ({"voters": {1, 2, 3}, "learners": {9}}, "unknown_node"),
                        ({"voters": {1, 2}, "expect": 99}, "stale_expect"),
                    ]:
                        with pytest.raises(ChangeRefusedError) as caught:
                            await group.change_membership(**arguments)  # type: ignore[arg-type]  # bad input, on purpose
                        assert caught.value.kind == kind
                    for arguments in (
                        {"voters": {1, "2"}},
                        {"voters": {0, 1}},
                        {"voters": {1, 2}, "learners": {2}},
                        {"voters": {1, 2}, "expect": "newest"},
                        {"voters": {1, 2}, "expect": -1},
                    ):
                        with pytest.raises(ConfigError):
                            await group.change_membership(**arguments)  # type: ignore[arg-type]  # bad input, on purpose
                after = leader.group().status()
                assert (after.last_index, after.voters, after.term) == (
                    before.last_index,
                    before.voters,
                    before.term,
                )

    async def test_requesting_the_current_configuration_is_a_no_op(self) -> None:
        async with running_cluster() as cluster:
            with trio.fail_after(120):
                leader = await cluster.leader()
                last = (await change(leader.group(), {1, 2, 3}), leader.group().status().last_index)
                assert await change(leader.group(), {1, 2, 3}, expect=last[0]) == last[0] == 0
                assert leader.group().status().last_index == last[1]

    async def test_MB_3_one_of_two_concurrent_changes_is_rejected(self) -> None:
        async with running_cluster() as cluster:
            with trio.fail_after(120):
                leader = await cluster.leader()
                await leader.group().propose("x")
                group, kinds = leader.group(), list[Any]()

                async def ask(voters: set[int]) -> None:
                    try:
                        kinds.append(await group.change_membership(voters=voters))
                    except ChangeRefusedError as error:
                        kinds.append(error.kind)

                rest = sorted({1, 2, 3} - {leader.node_id})
                async with trio.open_nursery() as nursery:
                    for node_id in rest:
                        nursery.start_soon(ask, {leader.node_id, node_id})
                assert sorted(map(str, kinds)) == sorted(
                    [str(group.configuration_index), "change_pending"]
                )

    async def test_a_change_at_a_leader_that_is_cut_off_has_an_unknown_outcome(self) -> None:
        async with running_cluster() as cluster:
            with trio.fail_after(120):
                leader = await cluster.leader()
                await leader.group().propose("x")
                for other in others(cluster, leader):
                    cluster.network.cut(leader.node_id, other.node_id)
                with pytest.raises((trioraft.OutcomeUnknownError, trioraft.ProposalDroppedError)):
                    await leader.group().change_membership(voters={leader.node_id})

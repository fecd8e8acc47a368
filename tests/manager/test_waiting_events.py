"""Events that cannot change an outcome are deferred to the next step, without delaying anything
else.
"""

from __future__ import annotations

from typing import Any

import pytest
import trio
import trio.testing

from tests.support.manager.cluster import Journal, running_cluster
from tests.support.plugins.clocks import jump
from trioraft import GroupFailed, MultiRaftConfig, OutcomeUnknownError
from trioraft.core import AppendEntriesReply
from trioraft.group import driver_of

H = MultiRaftConfig().heartbeat_interval


class Digested(Journal):
    def digest(self) -> bytes:
        return str(len(self.commands)).encode()


async def test_a_sole_voter_does_not_wait_for_its_learner() -> None:
    async with running_cluster(nodes=2, members=[1]) as cluster:
        with trio.fail_after(60):
            leader = (await cluster.leader()).group()
            await cluster.join(2)
            await leader.change_membership(voters=[1], learners=[2])
            await cluster.settle()
            cluster.network.set_delay(0.04)
            for number in range(10):
                start = trio.current_time()
                await leader.propose(number)
                assert trio.current_time() - start < 0.01


@pytest.mark.parametrize("delay", [0.001, 0.15])
async def test_followers_of_an_idle_group_soon_apply_its_last_entry(delay: float) -> None:
    async with running_cluster() as cluster:
        with trio.fail_after(60):
            leader = await cluster.leader()
            await cluster.settle()
            follower = next(node for node in cluster.nodes.values() if node is not leader)
            for end in ({"source": follower.node_id}, {"target": follower.node_id}):
                cluster.network.set_delay(delay, **end)
            await trio.sleep(2)
            start = trio.current_time()
            await leader.group().propose("last")
            await follower.group().wait_applied(leader.group().status().applied_index)
            # A round trip, a heartbeat interval and one more hop, plus slack for the disks.
            assert trio.current_time() - start < 3 * delay + H + 0.02


async def test_a_busy_leader_compares_replicas_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_cluster(machine=Digested) as cluster:
        with trio.fail_after(60):
            leader = await cluster.leader()
            await cluster.settle()
            agreement, late = driver_of(leader.group()).agreement, list[int]()
            work = agreement.work

            def watched(now: int) -> None:
                late.append(now - agreement.deadline)
                work(now)

            monkeypatch.setattr(agreement, "work", watched)
            with trio.move_on_after(4):
                while True:
                    await leader.group().propose("x")
            assert len(late) > 10
            assert max(late) <= 10


async def test_timely_responses_are_processed_before_caller_timeouts() -> None:
    """The response arrives while the process is paused."""
    config = MultiRaftConfig(forward_timeout=0.5)
    async with running_cluster(config=config) as cluster:
        with trio.fail_after(60):
            leader = await cluster.leader()
            await cluster.settle()
            await trio.sleep(1)
            group, answers = leader.group(), list[Any]()
            others = sorted({*cluster.node_ids} - {leader.node_id})
            cluster.network.set_delay(0.3)

            async def ask() -> None:
                try:
                    answers.append(await group.propose("x"))
                except OutcomeUnknownError as error:
                    answers.append(error)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask)
                await trio.sleep(0.1)
                core = group._core
                source = core.configuration.member(others[0])
                reply = AppendEntriesReply(source, core.me, core.term, core.log.last_index)
                jump(0.45)
                driver_of(group).inbox.put_message(reply)
                driver_of(group).poll(leader.up._parts.node.now())
            assert answers == [1]


async def test_a_failure_at_a_deadline_stops_this_group_and_no_other(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running_cluster(groups=2) as cluster:
        with trio.fail_after(60):
            leader = await cluster.leader()
            await cluster.settle()
            await trio.sleep(1)
            group = leader.group()
            monkeypatch.setattr(group._core.state, "machine_due", None)
            driver_of(group).poll(leader.up._parts.node.now())  # as the clock task does
            assert isinstance(group.failure, TypeError)
            assert len(leader.events.of(GroupFailed)) == 1
            await leader.group(2).propose("y")


async def test_a_write_that_commits_an_entry_triggers_apply_immediately() -> None:
    """For a sole voter, the local write is the last thing that an entry waits for."""
    async with running_cluster(nodes=1) as cluster:
        with trio.fail_after(60):
            group = (await cluster.leader()).group()
            await group.propose("x")
            await trio.sleep(3)
            assert driver_of(group).core.is_steady
            start = trio.current_time()
            await group.propose("y")
            assert trio.current_time() < start + 0.1

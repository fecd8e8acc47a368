"""When a leader's disk fills, calls in flight move to the next leader without a timeout."""

from __future__ import annotations

import pytest
import trio

from tests.support.client.kit import connect
from tests.support.client.tallies import Tally
from tests.support.manager.cluster import eventually, running_cluster
from tests.support.manager.groups import Shelf, leader_and_other
from trioraft import BusyError, MultiRaftConfig, OutcomeUnknownError
from trioraft.storage import DiskCall

ELECTION = MultiRaftConfig().election_timeout


@pytest.mark.parametrize("caller", ["leader", "follower", "client"])
async def test_a_command_is_retried_at_the_next_leader_and_applied_once(caller: str) -> None:
    with trio.fail_after(60):
        async with running_cluster(machine=Tally) as cluster, connect(cluster) as client:
            leader, other = await leader_and_other(cluster)
            tally = {
                "leader": leader.machines[1],
                "follower": other.machines[1],
                "client": client.open(1, Tally),
            }[caller]
            assert await tally.put("before") == 1
            leader.disk.capacity = 0
            begun = trio.current_time()
            assert await tally.put("in flight") == 2
            assert await tally.put("after") == 3
            assert trio.current_time() - begun < 2 * ELECTION
            assert not leader.group().is_leader
            leader.disk.capacity = None
            assert await cluster.settle() == ["before", "in flight", "after"]


@pytest.mark.parametrize("caller", ["leader", "follower"])
async def test_a_raw_proposal_has_an_unknown_outcome_at_once_and_is_not_resent(caller: str) -> None:
    with trio.fail_after(60):
        async with running_cluster() as cluster:
            leader, other = await leader_and_other(cluster)
            group = (leader if caller == "leader" else other).group()
            await group.propose("before")
            leader.disk.capacity = 0
            begun = trio.current_time()
            with pytest.raises(OutcomeUnknownError) as caught:
                await group.propose("in flight")
            assert trio.current_time() - begun < ELECTION / 10
            assert f"disk of node {leader.node_id} is full" in str(caught.value)
            await other.group().propose("after")
            leader.disk.capacity = None
            # The leader sent the entry in parallel with its own write.
            assert await caught.value.fate() == "applied"
            assert await cluster.settle() == ["before", "in flight", "after"]


async def test_a_read_of_an_unwritten_entry_fails_at_once_but_wait_applied_continues() -> None:
    with trio.fail_after(60):
        async with running_cluster(machine=Shelf) as cluster, trio.open_nursery() as nursery:
            leader, _ = await leader_and_other(cluster)
            group, is_full = leader.group(), trio.Event()
            await group.propose("before")
            index = group.status().commit_index + 1

            async def delay_the_write(call: DiskCall) -> None:
                await is_full.wait()

            async def propose() -> None:
                with pytest.raises(OutcomeUnknownError):
                    await group.propose("in flight")

            async def fill() -> None:
                await trio.sleep(ELECTION / 10)
                leader.disk.capacity, leader.disk.hook = 0, None
                is_full.set()

            leader.disk.hook = delay_the_write
            nursery.start_soon(propose)
            nursery.start_soon(group.wait_applied, index)
            await eventually(lambda: group.status().commit_index == index)
            nursery.start_soon(fill)
            begun = trio.current_time()
            with pytest.raises(BusyError, match=f"disk of node {leader.node_id} is full"):
                await group.read("count")
            assert trio.current_time() - begun < ELECTION / 2
            leader.disk.capacity = None

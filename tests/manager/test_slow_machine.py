"""Groups with a slow or hung state machine, on whole nodes in virtual time."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import trio
import trio.testing

from tests.support.manager.cluster import (
    Cluster,
    Journal,
    eventually,
    propose_until_done,
    running_cluster,
)
from trioraft import ApplyContext, BusyError, MachineStuck, OutcomeUnknownError, RaftError
from trioraft.group import driver_of


class Database(Journal):
    """Blocks on each command while it is down."""

    blocking = True
    comes_up: trio.Event | None = None

    def apply(self, command: Any, context: ApplyContext) -> Any:
        if self.comes_up is not None:
            trio.from_thread.run(self.comes_up.wait)
        return super().apply(command, context)


@contextmanager
def down(*machines: Any) -> Iterator[None]:
    """Make state machines hang, and release their threads however the test ends."""
    comes_up = trio.Event()
    for machine in machines:
        machine.comes_up = comes_up
    try:
        yield
    finally:
        comes_up.set()
        for machine in machines:
            machine.comes_up = None


async def test_retrying_callers_do_not_overload_a_hung_group() -> None:
    async with running_cluster(nodes=1, machine=Database) as cluster:
        with trio.fail_after(120):
            node = await cluster.leader()
            group, outcomes = node.group(), Counter[str]()
            await group.propose("before")

            async def client(patience: float) -> None:
                while True:
                    with trio.move_on_after(patience):
                        try:
                            await group.propose("x")
                        except (BusyError, OutcomeUnknownError) as error:
                            outcomes[str(error)[:24]] += 1

            with down(node.machines[1]):
                async with trio.open_nursery() as nursery:
                    for patience in (0.5, 20.0):
                        for _ in range(60):
                            nursery.start_soon(client, patience)
                    await trio.sleep(16)
                    status = group.status()
                    assert status.last_index - status.applied_index < 400, (
                        "those of the first second, before it was known to hang"
                    )
                    assert status.held > 60
                    assert status.delay > 15
                    nursery.cancel_scope.cancel()
            # Commands that reached the log, and commands that were rejected before that.
            assert outcomes == {
                "committed, but not appli": 60,
                "the state machine of gro": 60,
            }
            await group.propose("after")
            await eventually(lambda: group.status().applied_index == group.status().last_index)
            assert group.status().held == 0


async def gather(cluster: Cluster, node_id: int) -> None:
    """Make one node lead all groups, and commit a few commands in each."""
    for group_id in cluster.group_ids:
        leader = await cluster.leader(group_id)
        if leader.node_id != node_id:
            await leader.group(group_id).transfer_leadership(node_id)
        for n in range(5):
            await propose_until_done(
                lambda g=group_id, n=n: cluster.nodes[node_id].group(g).propose(n)
            )  # type: ignore[misc]  # bound now


async def fall_behind(cluster: Cluster, leader: int, behind: int) -> None:
    """Propose commands that node `behind` cannot apply, and wait until the leader sees it lag."""
    for group_id in cluster.group_ids:
        group = cluster.nodes[leader].group(group_id)
        async with trio.open_nursery() as nursery:
            for n in range(40):
                nursery.start_soon(group.propose, n)
        await eventually(
            lambda group=group: (
                driver_of(group).successors() == sorted({1, 2, 3} - {leader, behind})
            )
        )  # type: ignore[misc]  # bound now


@pytest.mark.parametrize("behind", [2, 3])
async def test_a_stopping_node_transfers_leadership_to_a_replica_that_keeps_up(behind: int) -> None:
    async with running_cluster(machine=Database) as cluster:
        with trio.fail_after(120):
            await gather(cluster, 1)
            with down(cluster.nodes[behind].machines[1]):
                await fall_behind(cluster, 1, behind)
                await cluster.quit(1, crash=True)
                assert (await cluster.leader()).node_id == 5 - behind
                await propose_until_done(
                    lambda: cluster.nodes[behind].group().propose("next"), seconds=1
                )


async def test_leadership_is_not_moved_to_a_lagging_state_machine() -> None:
    async with running_cluster(groups=2, machine=Database) as cluster:
        with trio.fail_after(120):
            await gather(cluster, 1)
            machines = cluster.nodes[2].machines
            with down(*machines.values()):
                await fall_behind(cluster, 1, 2)
                wanted = {group_id: [2, 1] for group_id in cluster.group_ids}
                assert await cluster.nodes[1].up.balance_leaders(wanted) == {}
                assert set((await cluster.nodes[1].up.balance_leaders()).values()) == {3}
            await eventually(
                lambda: (
                    2 in driver_of(cluster.nodes[3].group(1)).successors()
                    or 2 in driver_of(cluster.nodes[1].group(1)).successors()
                )
            )


@pytest.mark.parametrize("asked", ["leader", "other"])
async def test_a_leader_with_a_hung_state_machine_transfers_leadership(asked: str) -> None:
    async with running_cluster(machine=Database) as cluster:
        with trio.fail_after(120):
            await gather(cluster, 1)
            node = cluster.nodes[1 if asked == "leader" else 2]
            with down(cluster.nodes[1].machines[1]):
                start = trio.current_time()
                while trio.current_time() < start + 5:
                    with trio.move_on_after(0.5), contextlib.suppress(RaftError):
                        await cluster.nodes[2].group().propose("next")
                        break
                assert trio.current_time() - start < 4
                (event,) = cluster.nodes[1].events.of(MachineStuck)
                assert (event.group_id, event.successor) == (1, cluster.nodes[2].group().leader)
                assert 1.0 <= event.seconds < 1.5
                assert node.group().leader != 1
            # The database is back: the replica catches up, and its node may lead again.
            await cluster.settle()
            assert await cluster.nodes[2].group().transfer_leadership(1) == 1
            assert await propose_until_done(lambda: node.group().propose("last"))


async def test_a_leader_stays_if_no_other_state_machine_is_ahead() -> None:
    async with running_cluster(machine=Database) as cluster:
        with trio.fail_after(120):
            await gather(cluster, 1)
            term = cluster.nodes[1].group().status().term
            with (
                down(*(node.machines[1] for node in cluster.nodes.values())),
                trio.move_on_after(8),
            ):
                await cluster.nodes[1].group().propose("a long command, everywhere")
            await cluster.settle()
            assert cluster.nodes[1].group().status().term == term
            assert not cluster.nodes[1].events.of(MachineStuck)

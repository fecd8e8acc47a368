"""`propose` and `read` return within `forward_timeout` on any node, and explain the delay."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final

import pytest
import trio
import trio.testing

from tests.support.manager.cluster import Cluster, SimNode, eventually, running_cluster
from tests.support.manager.groups import Shelf, leader_and_other
from trioraft import (
    ApplyContext,
    BusyError,
    ChangeRefusedError,
    GroupStoppedError,
    MemoryTransport,
    MultiRaftConfig,
    NotLeaderError,
    OutcomeUnknownError,
    RaftError,
)
from trioraft.group import driver_of
from trioraft.storage import DiskCall

TIMEOUT: Final = MultiRaftConfig().forward_timeout
ELECTION: Final = MultiRaftConfig().election_timeout


async def fail(call: Callable[[], Awaitable[Any]], *, within: float = TIMEOUT) -> RaftError:
    """Check that a call fails within the time limit, and return its error."""
    start = trio.current_time()
    with pytest.raises(RaftError) as caught:
        await call()
    assert trio.current_time() - start <= within
    return caught.value


def leave_alone(cluster: Cluster, *node_ids: int) -> None:
    """Partition these nodes from all others, but not from each other."""
    for node_id in node_ids:
        for other in set(cluster.node_ids) - {*node_ids}:
            cluster.network.cut(node_id, other)


@pytest.mark.parametrize("at", ["leader", "other"])
async def test_calls_time_out_when_the_leader_loses_its_majority(at: str) -> None:
    async with running_cluster(nodes=5, machine=Shelf) as cluster:
        with trio.fail_after(100):
            leader, other = await leader_and_other(cluster)
            node = leader if at == "leader" else other
            silent = sorted(set(cluster.node_ids) - {leader.node_id, other.node_id})
            leave_alone(cluster, leader.node_id, other.node_id)
            errors = dict[str, RaftError]()

            async def ask(name: str, call: Callable[[], Awaitable[Any]]) -> None:
                errors[name] = await fail(call)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask, "propose", lambda: node.group().propose("x"))
                nursery.start_soon(ask, "read", lambda: node.group().read("count"))
                nursery.start_soon(
                    ask, "follower", lambda: node.group().read("count", level="follower")
                )
                nursery.start_soon(ask, "barrier", node.group().read_barrier)
            names = "nodes {}, {} and {} are unreachable".format(*silent)
            assert all(names in str(error) for error in errors.values()), errors
            proposed = errors.pop("propose")
            assert isinstance(proposed, OutcomeUnknownError)
            assert "not committed within 9 s" in str(proposed)
            assert all(type(error) is NotLeaderError for error in errors.values()), "in no log"
            late = await fail(lambda: node.group().propose("late"))
            assert type(late) is NotLeaderError
            assert names in str(late)

            cluster.network.heal_all()
            assert await proposed.fate() == "dropped"
            await cluster.leader()
            assert await node.group().propose("y") == 1
            await cluster.settle()
            assert [len(driver_of(one.group()).proposals) for one in cluster.running()] == [0] * 5


async def test_calls_time_out_when_the_leader_disk_hangs() -> None:
    async with running_cluster(machine=Shelf) as cluster:
        with trio.fail_after(100):
            leader, other = await leader_and_other(cluster)
            mended = trio.Event()

            async def hang(call: DiskCall) -> None:
                if call.verb == "sync":
                    await mended.wait()

            leader.disk.hook = hang
            errors = dict[int, RaftError]()

            async def ask(node: SimNode) -> None:
                errors[node.node_id] = await fail(lambda: node.group().propose(node.node_id))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask, leader)
                nursery.start_soon(ask, other)
                await cluster.leader(among=set(cluster.node_ids) - {leader.node_id})
            here, there = errors[leader.node_id], errors[other.node_id]
            assert isinstance(here, OutcomeUnknownError)
            assert f"committed, but not on the disk of node {leader.node_id} within 9 s" in str(
                here
            )
            assert isinstance(there, OutcomeUnknownError)
            assert f"node {leader.node_id} became unreachable or its disk stalled" in str(there)
            mended.set()
            assert await here.fate() == "applied"
            assert sorted(await cluster.settle()) == sorted(errors), "once each"


async def test_calls_report_a_full_disk_on_the_leader() -> None:
    async with running_cluster(machine=Shelf) as cluster:
        with trio.fail_after(100):
            leader, other = await leader_and_other(cluster)
            leader.disk.capacity = 0
            error = await fail(lambda: leader.group().propose("x"))
            assert isinstance(error, OutcomeUnknownError)
            assert f"the disk of node {leader.node_id} is full" in str(error)
            for node in (leader, other):
                assert await node.group().propose("y") > 0, "another node leads, and is asked"
            for node in cluster.nodes.values():
                node.disk.capacity = 0
            assert isinstance(await fail(lambda: other.group().propose("z")), OutcomeUnknownError)
            await eventually(lambda: not any(node.group().is_leader for node in cluster.running()))
            error = await fail(lambda: other.group().propose("late"))
            assert type(error) is NotLeaderError
            assert f"the disk of node {other.node_id} is full" in str(error)


class Stuck(Shelf):
    """Hangs in `apply` on one node."""

    blocking = True
    node_id = 0
    gate = trio.Event()

    def apply(self, command: Any, context: ApplyContext) -> Any:
        if context.node_id == self.node_id and command == "stuck":
            trio.from_thread.run(self.gate.wait)
        return super().apply(command, context)


@pytest.mark.parametrize("at", ["leader", "other"])
async def test_calls_time_out_when_the_leader_state_machine_hangs(
    monkeypatch: pytest.MonkeyPatch, at: str
) -> None:
    async with running_cluster(machine=Stuck) as cluster:
        with trio.fail_after(100):
            leader, other = await leader_and_other(cluster)
            monkeypatch.setattr(Stuck, "node_id", leader.node_id)
            monkeypatch.setattr(Stuck, "gate", trio.Event())
            node = leader if at == "leader" else other
            errors = dict[str, RaftError]()

            async def ask(name: str, call: Callable[[], Awaitable[Any]]) -> None:
                errors[name] = await fail(call)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask, "stuck", lambda: node.group().propose("stuck"))
                await eventually(
                    lambda: (
                        leader.group().status().commit_index > leader.group().status().applied_index
                    )
                )
                nursery.start_soon(ask, "more", lambda: node.group().propose("more"))
                nursery.start_soon(ask, "read", lambda: node.group().read("count"))
                assert (await other.group().read("count", level="follower")) >= 0, (
                    "its own machine goes on"
                )
            assert all(
                f"committed, but not applied on node {leader.node_id} within 9 s" in str(error)
                for error in errors.values()
            ), errors
            assert type(errors.pop("read")) is BusyError
            assert all(isinstance(error, OutcomeUnknownError) for error in errors.values())
            Stuck.gate.set()
            assert await cluster.settle() == ["stuck", "more"]
            assert not leader.group()._applier.has_callers


async def test_follower_reads_report_a_hung_state_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_cluster(machine=Stuck) as cluster:
        with trio.fail_after(100):
            leader, other = await leader_and_other(cluster)
            monkeypatch.setattr(Stuck, "node_id", other.node_id)
            monkeypatch.setattr(Stuck, "gate", trio.Event())
            await leader.group().propose("stuck")
            for call in (
                lambda: other.group().read("count", level="follower"),
                other.group().read_barrier,
            ):
                error = await fail(call)
                assert type(error) is BusyError
                assert f"not applied on node {other.node_id} within 9 s" in str(error)
            assert not other.group()._applier.waiting
            with trio.move_on_after(3 * TIMEOUT) as scope:
                await other.group().wait_applied(leader.group().status().applied_index)
            assert scope.cancelled_caught, "as long as its caller does"
            Stuck.gate.set()
            assert await other.group().read("count", level="follower") == 1


async def test_a_follower_that_is_cut_off_in_the_middle_of_a_read() -> None:
    async with running_cluster(machine=Shelf) as cluster:
        with trio.fail_after(100):
            leader, other = await leader_and_other(cluster)
            group = other.group()
            index = group.status().commit_index + 5
            answer = trio.lowlevel.checkpoint

            async def tell(*_: Any) -> int:
                await answer()
                cluster.network.isolate(other.node_id)
                return index

            group._requests.ask = tell  # type: ignore[method-assign]  # isolate the node after the response
            error = await fail(lambda: group.read("count", level="follower"))
            assert type(error) is BusyError
            assert "not committed within 9 s: nodes" in str(error)


@pytest.mark.parametrize("call", ["propose", "read"])
async def test_calls_wait_out_the_election_after_a_leader_crash(call: str) -> None:
    async with running_cluster(machine=Shelf) as cluster:
        with trio.fail_after(100):
            leader, other = await leader_and_other(cluster)
            group = other.group()
            await group.propose("x")
            await cluster.crash(leader.node_id)
            await trio.sleep(0.01)
            assert group.status().leader == leader.node_id, "the core knows nothing better"
            assert group.leader is None
            start = trio.current_time()
            assert await (group.propose("y") if call == "propose" else group.read("count")) > 0
            assert ELECTION / 2 < trio.current_time() - start < 2 * ELECTION
            assert group.leader == await group.wait_leader() != leader.node_id


async def errors_in_a_loop(call: Callable[[], Awaitable[Any]]) -> list[RaftError]:
    """Retry a call without delay for ten election timeouts, and return the errors."""
    errors = list[RaftError]()
    with trio.move_on_after(10 * ELECTION):
        while True:
            try:
                await call()
            except RaftError as error:
                errors.append(error)
    return errors


async def test_immediate_retries_do_not_spin_without_a_leader() -> None:
    async with running_cluster(machine=Shelf) as cluster:
        with trio.fail_after(100):
            leader, other = await leader_and_other(cluster)
            await cluster.crash(*set(cluster.node_ids) - {other.node_id})
            for call in (
                lambda: other.group().propose("x"),
                lambda: other.group().read("count"),
                other.group().read_barrier,
            ):
                errors = await errors_in_a_loop(call)
                assert 4 <= len(errors) <= 5
                assert all(type(error) is NotLeaderError for error in errors)
                assert "are unreachable, and there is no majority without them" in str(errors[-1])


async def test_immediate_retries_do_not_spin_on_a_full_queue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running_cluster(machine=Shelf) as cluster:
        with trio.fail_after(100):
            leader, other = await leader_and_other(cluster)
            monkeypatch.setattr(MemoryTransport, "has_room", lambda self, peer: False)
            errors = await errors_in_a_loop(lambda: other.group().propose("x"))
            assert 90 <= len(errors) <= 100
            assert all(type(error) is BusyError for error in errors)
            assert (
                f"the queue of messages to node {leader.node_id}, which leads group 1, is full"
                in str(errors[0])
            )
            assert other.group().leader == leader.node_id, "it leads all the same"
            errors = await errors_in_a_loop(
                lambda: leader.group().change_membership(voters={1, 2, 3, 9})
            )
            assert 90 <= len(errors) <= 100
            assert all(type(error) is ChangeRefusedError for error in errors)


async def test_a_node_without_a_connection_to_the_leader_waits_for_one() -> None:
    async with running_cluster(machine=Shelf) as cluster:
        with trio.fail_after(100):
            leader, other = await leader_and_other(cluster)
            cluster.network.cut_one_way(other.node_id, leader.node_id)
            await trio.testing.wait_all_tasks_blocked()
            assert other.group().status().leader == leader.node_id
            assert other.group().leader is None
            answers = list[Any]()

            async def ask(call: Callable[[], Awaitable[Any]]) -> None:
                answers.append(await call())

            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask, other.group().wait_leader)
                nursery.start_soon(ask, lambda: other.group().propose("x"))
                await trio.sleep(ELECTION / 2)
                assert not answers
                cluster.network.heal_all()
            assert answers == [leader.node_id, 1]
            assert leader.group().is_leader, "no election was needed"

            cluster.network.cut(other.node_id, leader.node_id)
            await trio.testing.wait_all_tasks_blocked()
            errors = await errors_in_a_loop(lambda: other.group().propose("y"))
            assert 4 <= len(errors) <= 5
            assert all(type(error) is NotLeaderError for error in errors)
            assert "they follow a leader that it cannot reach" in str(errors[-1])


async def test_a_former_leader_without_the_group_is_not_retried_repeatedly() -> None:
    async with running_cluster(machine=Shelf) as cluster:
        with trio.fail_after(100):
            leader, other = await leader_and_other(cluster)
            await leader.up.remove_group(1, force=True)
            forwards = other.up.counters.forwards
            assert await other.group().propose("x") == 1
            assert other.up.counters.forwards - forwards <= 2


async def test_calls_during_and_after_the_removal_of_the_leader() -> None:
    async with running_cluster(nodes=4, machine=Shelf) as cluster:
        with trio.fail_after(200):
            leader, other = await leader_and_other(cluster)
            rest = set(cluster.node_ids) - {leader.node_id}
            answers, errors, is_over = list[int](), list[RaftError](), False

            async def ask() -> None:
                while not is_over:
                    try:
                        answers.append(await other.group().propose("x"))
                    except OutcomeUnknownError as error:
                        errors.append(error)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask)
                await leader.group().change_membership(voters=rest)
                await cluster.leader(among=rest)
                await trio.sleep(1)
                is_over = True
            assert answers == sorted({*answers})
            assert len(errors) <= 1
            assert all(
                f"node {leader.node_id} was removed from group 1 during the request" in str(error)
                for error in errors
            )
            await eventually(lambda: leader.group().status().is_removed)
            for call in (
                lambda: leader.group().propose("y"),
                lambda: leader.group().read("count"),
                leader.group().read_barrier,
            ):
                errors = await errors_in_a_loop(call)
                assert 4 <= len(errors) <= 5
                assert all(type(error) is NotLeaderError for error in errors)
                assert (
                    f"node {leader.node_id} has been removed from the group: use one of its members"
                    in str(errors[0])
                )


async def test_errors_report_a_group_that_is_not_open_on_a_majority() -> None:
    async with running_cluster(nodes=3, members=(1,), groups=1, machine=Shelf) as cluster:
        with trio.fail_after(100):
            group = await cluster.nodes[1].up.add_group(5, members={1, 2, 3})
            errors = await errors_in_a_loop(lambda: group.propose("x"))
            assert any(
                "nodes 2 and 3 are up but not responding for this group: check that the group"
                in str(error)
                for error in errors
            ), errors
            joining = await cluster.nodes[2].up.add_group(1, join=True)
            error = await fail(lambda: joining.propose("x"))
            assert "node 2 is waiting to join the group, and no leader has contacted it yet" in str(
                error
            )


async def test_immediate_retries_do_not_spin_on_a_removed_replica() -> None:
    async with running_cluster(machine=Shelf) as cluster:
        with trio.fail_after(300):
            leader, _ = await leader_and_other(cluster)
            group = leader.group()
            await leader.up.remove_group(1, force=True)
            calls: list[Callable[[], Awaitable[Any]]] = [
                lambda: group.propose("x"),
                lambda: group.read("count"),
                lambda: group.read("count", level="follower"),
                lambda: group.read("count", level="stale"),
                group.read_barrier,
                group.wait_leader,
                lambda: group.wait_applied(10**6),
                lambda: group.change_membership(voters={1}),
                group.transfer_leadership,
                group.open_session,
                lambda: group.resume_session(1, 1).propose("x"),
            ]
            for call in calls:
                errors = await errors_in_a_loop(call)
                assert all(type(error) is GroupStoppedError for error in errors)
                assert 45 <= len(errors) <= 100


async def test_callers_that_wait_for_a_leader_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trioraft.group._requests.WAITING_MAX", 1)
    async with running_cluster(machine=Shelf) as cluster:
        with trio.fail_after(100):
            _, other = await leader_and_other(cluster)
            await cluster.crash(*set(cluster.node_ids) - {other.node_id})
            async with trio.open_nursery() as nursery:
                nursery.start_soon(fail, lambda: other.group().propose("first"))
                await trio.sleep(0.01)
                error = await fail(lambda: other.group().propose("second"))
                assert type(error) is BusyError
                assert "callers are waiting for a leader of group 1" in str(error)

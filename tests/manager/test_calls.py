"""Calls of a replicated object wait for a leader and for capacity, and apply exactly once."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, ClassVar, cast

import attrs
import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import Cluster, Journal, SimNode, eventually, running_cluster
from tests.support.manager.faults import resend_no_responses
from tests.support.plugins.clocks import Gate
from trioraft import (
    BusyError,
    CallsDelayed,
    GroupConfig,
    MultiRaftConfig,
    OutcomeUnknownError,
    Replicated,
    ResultError,
    command,
    query,
)

E = 1.0
"""The election timeout."""


class Tally(Replicated):
    """Records every call in order, and returns its position."""

    def __init__(self) -> None:
        self.commands: list[Any] = []

    @command
    def put(self, value: Any) -> int:
        self.commands.append(value)
        return len(self.commands)

    @command
    def put_much(self, value: Any, size: int) -> bytes:
        self.commands.append(value)
        return b"x" * size

    @query
    def count(self) -> int:
        return len(self.commands)

    @query(level="follower")
    def count_here(self) -> int:
        return len(self.commands)


class BlockingTally(Tally):
    blocking = True


class HangingTally(BlockingTally):
    """Hangs in `put` on the nodes listed in `STUCK`."""

    STUCK: ClassVar[dict[int, Gate]] = {}

    @command
    def put(self, value: Any) -> int:
        if self.context.node_id in self.STUCK:
            self.STUCK[self.context.node_id].wait()
        self.commands.append(value)
        return len(self.commands)


def running_tallies(machine: type[Tally] = Tally, **options: Any) -> Any:
    return running_cluster(machine=cast("Callable[[], Journal]", machine), **options)


def tally(node: SimNode) -> Tally:
    return cast(Tally, node.machines[1])


@attrs.define
class Client:
    """Makes sequential calls without retrying; records the results and the highest latency."""

    name: str
    node: SimNode
    places: dict[str, int] = attrs.Factory(dict)
    longest: float = 0.0
    calls: int = 0

    async def call(self) -> None:
        while True:
            self.calls += 1
            value, begun = f"{self.name}-{self.calls}", trio.current_time()
            self.places[value] = await tally(self.node).put(value)
            self.longest = max(self.longest, trio.current_time() - begun)
            await trio.sleep(0.05)


def check_places(commands: list[Any], clients: list[Client]) -> None:
    """Check that each acknowledged call is at the position it returned, and none applied twice."""
    assert len(set(commands)) == len(commands), "applied twice"
    assert {
        value: commands[place - 1] for client in clients for value, place in client.places.items()
    } == {value: value for client in clients for value in client.places}


@contextmanager
def raises_in_all(
    kind: type[Exception], count: int, **options: Any
) -> Iterator[Callable[[Any], Any]]:
    """Yield a wrapper for calls, and check that `count` of them raised `kind`."""
    errors = list[Exception]()

    async def call(function: Any) -> None:
        with pytest.raises(kind, **options) as caught:
            await function()
        errors.append(caught.value)

    yield call
    assert len(errors) == count


async def leader_and_others(cluster: Cluster) -> tuple[SimNode, list[SimNode]]:
    leader = await cluster.leader()
    await eventually(
        lambda: all(node.group().leader == leader.node_id for node in cluster.running())
    )
    return leader, [node for node in cluster.running() if node is not leader]


@pytest.mark.parametrize("machine", [Tally, BlockingTally])
async def test_a_killed_leader_fails_no_call(machine: type[Tally]) -> None:
    async with running_tallies(machine) as cluster:
        with trio.fail_after(60):
            leader, others = await leader_and_others(cluster)
            clients = [
                Client(f"{node.node_id}.{number}", node) for node in others for number in range(4)
            ]
            async with trio.open_nursery() as nursery:
                for client in clients:
                    nursery.start_soon(client.call)
                await trio.sleep(1)
                await cluster.crash(leader.node_id)
                killed = trio.current_time()
                await cluster.leader()
                election = trio.current_time() - killed
                await trio.sleep(1)
                nursery.cancel_scope.cancel()
            check_places(await cluster.settle(), clients)
            assert 0.9 * E < max(client.longest for client in clients) < election + 0.2


async def test_whatever_happens_each_call_is_applied_once(seed: int) -> None:
    """Inject crashes, one- and two-way partitions, snapshots and cancellations. Only the library
    retries.
    """
    generator = random.Random(seed)
    limits = GroupConfig(snapshot_entries=50, keep_entries=5)
    async with running_tallies(
        seed=seed, group_config=limits, config=MultiRaftConfig(forward_timeout=2)
    ) as cluster:
        answered: dict[int, int] = {}
        begun: set[int] = set()
        killed: set[trioraft.MultiRaftManager] = set()

        async def call(node: SimNode) -> None:
            process = node.up
            while process not in killed:
                number = len(begun)
                begun.add(number)
                patience = generator.choice([0.001, 0.05, 1, 300, 300, 300])
                with (
                    trio.move_on_after(patience) as scope,
                    suppress(trioraft.GroupStoppedError, OutcomeUnknownError),
                ):
                    answered[number] = await tally(node).put(number)
                if patience == 300:
                    assert not scope.cancelled_caught
                    assert number in answered or process in killed, (
                        "a call failed, and its process lives"
                    )
                await trio.sleep(generator.random())

        async def trouble() -> None:
            ids = list(cluster.node_ids)
            for _ in range(8):
                await trio.sleep(generator.random() * 2)
                node_id, other = generator.sample(ids, 2)
                match generator.choice(["kill", "kill", "isolate", "one way"]):
                    case "kill":
                        killed.add(cluster.nodes[node_id].up)
                        await cluster.crash(node_id)
                        await trio.sleep(generator.random() * 3)
                        await cluster.start(node_id)
                        for _ in range(3):
                            nursery.start_soon(call, cluster.nodes[node_id])
                    case "isolate":
                        cluster.network.isolate(node_id)
                    case "one way":
                        cluster.network.cut_one_way(node_id, other)
                await trio.sleep(generator.random() * 3)
                cluster.network.heal_all()

        with trio.fail_after(600):
            async with trio.open_nursery() as nursery:
                for node in cluster.running():
                    for _ in range(3):
                        nursery.start_soon(call, node)
                await trouble()
                nursery.cancel_scope.cancel()
            commands = await cluster.settle()
        assert len(set(commands)) == len(commands), "applied twice"
        assert {number: commands[place - 1] for number, place in answered.items()} == {
            number: number for number in answered
        }
        assert len(answered) > 30


async def test_the_next_leader_completes_calls_stuck_on_a_hung_state_machine() -> None:
    async with running_tallies(HangingTally) as cluster:
        with trio.fail_after(60):
            leader, others = await leader_and_others(cluster)
            await tally(leader).put("before")
            HangingTally.STUCK[leader.node_id] = Gate()
            try:
                async with trio.open_nursery() as nursery:
                    for number, node in enumerate([leader, *others] * 10):
                        nursery.start_soon(tally(node).put, number)
                    await trio.sleep(1)
                    for node in (leader, *others):
                        nursery.start_soon(tally(node).count)
                    await trio.sleep(0.5)
                    begun = trio.current_time()
                    await leader.group().transfer_leadership()
                assert trio.current_time() - begun < E
                # The first replica to apply a call may return its result.
                assert max(len(tally(node).commands) for node in others) == 31
            finally:
                HangingTally.STUCK.pop(leader.node_id).set()
            assert sorted((await cluster.settle())[1:]) == list(range(30))


async def test_calls_and_queries_wait_for_a_majority_and_report_the_delay() -> None:
    async with running_tallies() as cluster:
        with trio.fail_after(200):
            _, (node, *_) = await leader_and_others(cluster)
            gone = [node_id for node_id in cluster.node_ids if node_id != node.node_id]
            answers: list[Any] = []

            async def call(function: Callable[[], Any]) -> None:
                answers.append(await function())

            await cluster.crash(*gone)
            async with trio.open_nursery() as nursery:
                for _ in range(200):
                    nursery.start_soon(call, partial(tally(node).put, "x"))
                nursery.start_soon(call, tally(node).count)
                nursery.start_soon(call, tally(node).count_here)
                turns = node.up.counters.turns
                await trio.sleep(60)
                assert answers == []
                assert node.up.counters.turns - turns < 60 * 20, "it asks all the time"
                status = node.group().status()
                assert status.calls == 202
                assert "leader" in status.calls_wait_for
                (event,) = node.events.of(CallsDelayed)
                assert event.waiting == 202
                await cluster.start(*gone)
                begun = trio.current_time()
            assert trio.current_time() - begun < 4 * E
            assert sorted(answers[-202:])[-200:] == list(range(1, 201))
            assert node.group().status().calls == 0
            assert node.group().status().calls_wait_for == ""
            assert [event.waiting for event in node.events.of(CallsDelayed)] == [202, 0]
            assert await cluster.settle() == ["x"] * 200


@pytest.mark.parametrize("count", [2_000, pytest.param(10_000, marks=pytest.mark.slow)])
async def test_thousands_of_calls_at_once(count: int) -> None:
    async with running_tallies() as cluster:
        with trio.fail_after(200):
            _, (node, *_) = await leader_and_others(cluster)
            begun = trio.current_time()
            async with trio.open_nursery() as nursery:
                for number in range(count):
                    nursery.start_soon(tally(node).put, number)
            assert trio.current_time() - begun < 2
            assert sorted(await cluster.settle()) == list(range(count))


async def test_calls_beyond_calls_max_are_rejected() -> None:
    async with running_tallies(nodes=2, group_config=GroupConfig(calls_max=100)) as cluster:
        with trio.fail_after(60):
            _, (node,) = await leader_and_others(cluster)
            cluster.network.isolate(node.node_id)
            await trio.sleep(3)
            async with trio.open_nursery() as nursery:
                for _ in range(100):
                    nursery.start_soon(tally(node).put, "x")
                await trio.sleep(1)
                for call in (partial(tally(node).put, "y"), tally(node).count):
                    with pytest.raises(BusyError, match="100 calls of group 1 are in flight"):
                        await call()
                cluster.network.heal_all()
            assert await tally(node).put("y") == 101


class TestSessions:
    """How the library manages the session of a replicated object."""

    async def test_the_first_call_opens_the_session(self) -> None:
        async with running_tallies() as cluster:
            with trio.fail_after(60):
                leader, others = await leader_and_others(cluster)
                await tally(leader).count()
                last = leader.group().status().last_index
                await trio.sleep(20)
                assert leader.group().status().last_index == last, "an idle group needs none"
                for entries in (2, 3, 4):
                    await tally(others[0]).put("x")
                    assert leader.group().status().last_index == last + entries

    async def test_an_evicted_session_is_replaced(self) -> None:
        async with running_tallies(group_config=GroupConfig(sessions_max=1)) as cluster:
            with trio.fail_after(60):
                for place in range(1, 10):
                    assert await tally(cluster.nodes[place % 3 + 1]).put(place) == place
                assert await cluster.settle() == list(range(1, 10))

    async def test_a_possibly_applied_call_is_not_retried_in_a_new_session(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        resend_no_responses(monkeypatch)
        async with running_tallies(group_config=GroupConfig(sessions_max=1)) as cluster:
            with trio.fail_after(120):
                leader, (node, third) = await leader_and_others(cluster)
                await tally(node).put("before")
                with raises_in_all(OutcomeUnknownError, 1) as call:
                    async with trio.open_nursery() as nursery:
                        cluster.network.cut_one_way(leader.node_id, node.node_id)
                        nursery.start_soon(call, partial(tally(node).put, "once"))
                        await eventually(lambda: tally(third).commands == ["before", "once"])
                        await tally(third).put("in a session that pushes out the other")
                        cluster.network.heal_all()
                assert await tally(node).put("after") == 4
                assert (await cluster.settle()).count("once") == 1

    async def test_a_restarted_object_opens_a_new_session(self) -> None:
        async with running_tallies() as cluster:
            with trio.fail_after(60):
                _, (node, _) = await leader_and_others(cluster)
                for place in range(1, 4):
                    assert await tally(node).put("x") == place
                    await cluster.crash(node.node_id)
                    await cluster.start(node.node_id)
                assert await cluster.settle() == ["x"] * 3


class TestAnswers:
    """Results that are lost in transit and fetched again by a retry."""

    async def lose_answer(self, size: int) -> tuple[Any, int]:
        async with running_tallies() as cluster:
            with trio.fail_after(120):
                leader, (node, third) = await leader_and_others(cluster)
                await tally(node).put("before")
                answers: list[Any] = []

                async def call() -> None:
                    try:
                        answers.append(await tally(node).put_much("once", size))
                    except ResultError as error:
                        answers.append(error)

                async with trio.open_nursery() as nursery:
                    cluster.network.cut_one_way(leader.node_id, node.node_id)
                    nursery.start_soon(call)
                    await eventually(lambda: "once" in tally(third).commands)
                    await cluster.crash(leader.node_id)
                    cluster.network.heal_all()
                return answers[0], (await cluster.settle()).count("once")

    @pytest.mark.parametrize("size", [200_000, 400_000])
    async def test_a_lost_result_is_returned_again(self, size: int) -> None:
        assert await self.lose_answer(size) == (b"x" * size, 1)

    async def test_a_lost_result_too_large_to_cache_raises_result_error(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("trioraft.sessions._held.BYTES_MAX", 300_000)
        answer, count = await self.lose_answer(400_000)
        assert isinstance(answer, ResultError)
        assert "applied, once" in str(answer)
        assert count == 1

    async def test_a_large_result_is_returned_on_the_first_attempt(self) -> None:
        async with running_tallies() as cluster:
            with trio.fail_after(60):
                leader, (node, _) = await leader_and_others(cluster)
                for where in (leader, node):
                    assert len(await tally(where).put_much("x", 1 << 20)) == 1 << 20


async def test_a_replica_gets_a_snapshot_while_its_caller_waits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    resend_no_responses(monkeypatch)
    async with running_tallies(
        group_config=GroupConfig(snapshot_entries=20, keep_entries=2)
    ) as cluster:
        with trio.fail_after(120):
            leader, (node, third) = await leader_and_others(cluster)
            assert await tally(node).put("before") == 1
            places: list[int] = []

            async def call() -> None:
                places.append(await tally(node).put("once"))

            async with trio.open_nursery() as nursery:
                cluster.network.cut_one_way(leader.node_id, node.node_id)
                nursery.start_soon(call)
                await eventually(lambda: "once" in tally(third).commands)
                cluster.network.isolate(node.node_id)
                for number in range(60):
                    await tally(third).put(number)
                await eventually(
                    lambda: all(
                        one.group().status().first_index > 20
                        for one in cluster.running()
                        if one is not node
                    )
                )
                cluster.network.heal_all()
            assert places == [2]
            assert await cluster.settle() == ["before", "once", *range(60)]
            saved = node.events.of(trioraft.SnapshotSaved)
            assert [each.received for each in saved[:2]] == [False, True]


class NewerTally(Tally):
    """Version 2 of `Tally`."""

    @command(version=2)
    def put(self, value: Any, note: str = "") -> int:
        self.commands.append(f"{value}{note}")
        return len(self.commands)

    @put.version(1)
    def _put_1(self, value: Any) -> int:
        self.commands.append(value)
        return len(self.commands)


async def test_an_upgrade_outlives_the_leader() -> None:
    async with running_tallies(NewerTally) as cluster:
        with trio.fail_after(60):
            leader, others = await leader_and_others(cluster)
            await cluster.crash(leader.node_id)
            async with trio.open_nursery() as nursery:
                for node in others * 3:
                    nursery.start_soon(tally(node).upgrade)
            assert await cast(NewerTally, tally(others[0])).put("x", "!") == 1
            await cluster.start(leader.node_id)
            assert await cluster.settle() == ["x!"]
            assert [tally(node).version_in_use for node in cluster.running()] == [2] * 3


class TestTheEnd:
    """Pending calls on a replica that is stopped or removed."""

    async def test_calls_fail_when_the_replica_stops(self) -> None:
        async with running_tallies(nodes=2) as cluster:
            with trio.fail_after(60):
                _, (node,) = await leader_and_others(cluster)
                await tally(node).put("x")
                cluster.network.isolate(node.node_id)
                await trio.sleep(3)
                with raises_in_all(
                    trioraft.GroupStoppedError, 51, match="group 1 has stopped"
                ) as call:
                    async with trio.open_nursery() as nursery:
                        for _ in range(50):
                            nursery.start_soon(call, partial(tally(node).put, "x"))
                        nursery.start_soon(call, tally(node).count)
                        await trio.sleep(10)
                        begun = trio.current_time()
                        await node.up.remove_group(1, force=True)
                    assert trio.current_time() - begun < 0.1

    async def test_errors_distinguish_sent_from_unsent_calls(self) -> None:
        async with running_tallies() as cluster:
            with trio.fail_after(60):
                leader, _ = await leader_and_others(cluster)
                await tally(leader).put("x")
                cluster.network.isolate(leader.node_id)
                with (
                    raises_in_all(OutcomeUnknownError, 1, match="group 1 has stopped") as sent,
                    raises_in_all(
                        trioraft.GroupStoppedError, 1, match="the command was not logged"
                    ) as unsent,
                ):
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(sent, partial(tally(leader).put, "sent"))
                        await trio.sleep(5)  # it has stepped down by now
                        nursery.start_soon(unsent, partial(tally(leader).put, "unsent"))
                        await trio.sleep(1)
                        await leader.up.remove_group(1, force=True)

    async def test_calls_fail_when_the_replica_is_removed(self) -> None:
        async with running_tallies(nodes=4) as cluster:
            with trio.fail_after(120):
                leader, (node, *_) = await leader_and_others(cluster)
                await tally(node).put("x")
                cluster.network.isolate(node.node_id)
                await trio.sleep(3)
                remaining = set(cluster.node_ids) - {node.node_id}
                with raises_in_all(
                    trioraft.NotLeaderError,
                    20,
                    match="removed from the group.*the command was not logged",
                ) as call:
                    async with trio.open_nursery() as nursery:
                        for _ in range(20):
                            nursery.start_soon(call, partial(tally(node).put, "y"))
                        await leader.group().change_membership(voters=remaining)
                        # Let another member report the removal, because the leader would still
                        # accept the calls.
                        cluster.network.heal_all()
                        cluster.network.cut_one_way(leader.node_id, node.node_id)
                        cluster.network.cut_one_way(node.node_id, leader.node_id)
                await eventually(lambda: node.group().status().is_removed)
                assert tally(leader).commands == ["x"]

    async def test_calls_fail_on_a_learner_that_missed_its_removal(self) -> None:
        async with running_tallies(nodes=4) as cluster:
            with trio.fail_after(120):
                leader, (node, *_) = await leader_and_others(cluster)
                voters = set(cluster.node_ids) - {node.node_id}
                await leader.group().change_membership(voters=voters, learners={node.node_id})
                await tally(node).put("x")
                cluster.network.isolate(node.node_id)
                await leader.group().change_membership(voters=voters)
                await trio.sleep(3)
                cluster.network.heal_all()
                with (
                    pytest.raises(
                        trioraft.NotLeaderError,
                        match="removed from the group.*the command was not logged",
                    ),
                    trio.fail_after(3 * E),
                ):
                    await tally(node).put("y")

    async def test_a_clean_shutdown_fails_all_pending_calls(self) -> None:
        async with running_tallies() as cluster:
            with trio.fail_after(60):
                _, (node, *_) = await leader_and_others(cluster)
                await tally(node).put("x")
                cluster.network.isolate(node.node_id)
                await trio.sleep(3)
                with raises_in_all(trioraft.GroupStoppedError, 20) as call:
                    async with trio.open_nursery() as nursery:
                        for _ in range(20):
                            nursery.start_soon(call, partial(tally(node).put, "y"))
                        await trio.sleep(1)
                        await cluster.quit(node.node_id, crash=True)

"""`raft_cluster` finds bugs in applications and in the library, without false alarms."""

from __future__ import annotations

import random
import time
from typing import Any

import pytest
import trio
import trio.testing

from trioraft import Replicated, command, connect, query
from trioraft.group import RaftGroup
from trioraft.sessions._session_table import SessionTable
from trioraft.storage import SimulatedDisk
from trioraft.testing import PropertyViolation, RaftCluster, raft_cluster


class Jobs(Replicated):
    """An ordered list of jobs."""

    def __init__(self) -> None:
        self.jobs: list[int] = []

    @command
    def add(self, job: int) -> int:
        self.jobs.append(job)
        return len(self.jobs)

    @query
    def count(self) -> int:
        return len(self.jobs)

    @query(level="follower")
    def count_anywhere(self) -> int:
        return len(self.jobs)

    @query(level="stale")
    def count_lately(self) -> int:
        return len(self.jobs)


async def work(cluster: RaftCluster[Any], clients: int = 3, rounds: int = 20) -> None:
    async def call(number: int) -> None:
        jobs, rng = cluster.object, random.Random(number)
        for _ in range(rounds):
            await jobs.add(rng.randrange(3))
            for ask in jobs.count, jobs.count_anywhere, jobs.count_lately:
                await ask()
            await trio.sleep(rng.random() / 2)

    async with trio.open_nursery() as nursery:
        for number in range(clients):
            nursery.start_soon(call, number)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(n, marks=pytest.mark.slow) for n in (2, 3))])
async def test_a_good_program_passes_under_all_faults(seed: int) -> None:
    async with raft_cluster(Jobs, seed=seed) as cluster:
        async with cluster.faults():
            await work(cluster)
        assert all(len(cluster.on(node_id).jobs) == 60 for node_id in cluster.node_ids)
    assert len(cluster.incidents) >= 2


async def test_the_calls_of_further_clients_are_checked() -> None:
    async with (
        raft_cluster(Jobs) as cluster,
        connect(["node-2:1"], cluster_id="test", network=cluster.network) as client,
    ):
        assert await client.open(1, Jobs).add(1) == 1
        assert await cluster.object.add(1) == 2
        assert await client.open(1, Jobs).count() == 2
    assert [call.name for call in cluster.history.asked] == ["add", "add", "count"]


def test_the_same_seed_gives_the_same_run() -> None:
    async def run() -> list[float]:
        async with raft_cluster(Jobs, seed=5) as cluster, cluster.faults():
            await work(cluster, clients=2, rounds=10)
        return [one.moment for one in cluster.history.applied.values()]

    clocks = [trio.testing.MockClock(autojump_threshold=0) for _ in range(2)]
    first, second = (trio.run(run, clock=clock) for clock in clocks)
    assert first == second


class Dice(Jobs):
    @command
    def add(self, job: int) -> int:
        self.jobs.append(int(time.time() * 1e6))
        return self.jobs[-1]


class Hidden(Jobs):
    """Returns equal results on all replicas, although its state diverges."""

    @command
    def add(self, job: int) -> int:
        self.jobs.append(self.context.node_id)
        return len(self.jobs)


@pytest.mark.parametrize(
    "program, text",
    [
        (Dice, "the body of add.. depends on more than"),
        (Hidden, "'jobs' of the object on"),
    ],
)
async def test_diverging_replicas_are_found(program: type[Jobs], text: str) -> None:
    with pytest.raises(PropertyViolation, match=text):
        async with raft_cluster(program) as cluster:
            await cluster.object.add(1)


async def test_lost_writes_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    crash = SimulatedDisk.crash
    monkeypatch.setattr(SimulatedDisk, "crash", lambda disk, _keep: crash(disk, "none"))
    with pytest.raises(PropertyViolation, match="this call was acknowledged|But node . has"):
        async with raft_cluster(Jobs, seed=1) as cluster:
            await trio.sleep(5)  # by then the node identities are durable
            for node in cluster._nodes.values():
                node.disk.lying = True  # it reports syncs without performing them
            for job in range(30):
                await cluster.object.add(job)
            for node_id in cluster.node_ids:
                await cluster.crash(node_id)
            for node in cluster._nodes.values():
                node.disk.lying = False
            await cluster.settle()
            for job in range(100, 105):
                await cluster.object.add(job)


async def test_commands_that_are_applied_twice_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    apply = SessionTable.apply

    def forget(self: SessionTable, *arguments: Any) -> Any:
        for session in self._sessions.values():
            session.acknowledged = 0
            session.answers.clear()
        return apply(self, *arguments)

    monkeypatch.setattr(SessionTable, "apply", forget)
    with pytest.raises(PropertyViolation, match="applied more often than it was called"):
        async with raft_cluster(Jobs, seed=2) as cluster:
            for _ in range(8):
                cluster.network.set_delay(1.5, target=0)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(cluster.object.add, 1)
                    await trio.sleep(1)
                    cluster.network.isolate(0)
                    cluster.network.set_delay(0.001, target=0)
                    cluster.network.heal_all()


async def test_stale_reads_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    async def read(self: RaftGroup, query: Any, *, level: str = "") -> Any:
        found = await original(self, query, level="stale")
        return found if level == "stale" else found.value

    original = RaftGroup.read
    monkeypatch.setattr(RaftGroup, "read", read)
    with pytest.raises(PropertyViolation, match=r"count_anywhere\(\) -> .*: no state between"):
        async with raft_cluster(Jobs) as cluster:
            for job in range(20):
                await cluster.object.add(job)
                await cluster.object.count_anywhere()


async def test_a_group_without_a_leader_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(PropertyViolation, match=r"groups \[1\] have no common leader") as found:
        async with raft_cluster(Jobs) as cluster:
            await cluster.object.add(1)
            await cluster.settle()
            for node_id in cluster.node_ids:
                cluster.network.isolate(node_id)
            await trio.sleep(10)
            monkeypatch.setattr(cluster, "_repair", trio.lowlevel.checkpoint)
    names = [entry.name for entry in found.traceback]
    assert names == ["test_a_group_without_a_leader_is_found", "__aexit__"]


@pytest.mark.real
async def test_time_is_virtual_only_inside_the_block() -> None:
    clock, wall_clock = trio.lowlevel.current_clock(), time.time
    with trio.fail_after(3600):
        async with raft_cluster(Jobs) as cluster:
            before = time.time()
            await trio.sleep(30)
            assert time.time() >= before + 30
            await cluster.object.add(1)
    assert trio.lowlevel.current_clock() is clock
    assert time.time is wall_clock

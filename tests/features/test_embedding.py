"""Numbered groups in a program that embeds its nodes, and the test cluster that users get."""

import pytest
import trio

import trioraft
from tests.support.client.kit import Till
from tests.support.manager.cluster import eventually, running_cluster
from tests.support.manager.divergence import told
from tests.support.manager.groups import Shelf, leader_and_other
from trioraft import GroupConfig, command, query
from trioraft.objects import Map, ReplicatedDatabase
from trioraft.testing import simulate


class Notes(ReplicatedDatabase):
    schema = {1: "CREATE TABLE notes (text)"}  # noqa: RUF012  # as users write it

    @command
    def add(self, text: str) -> None:
        self.db.execute("INSERT INTO notes VALUES (?)", (text,))

    @query
    def texts(self) -> list[str]:
        return [text for (text,) in self.db.execute("SELECT text FROM notes ORDER BY rowid")]


async def test_a_new_member_gets_a_database_from_a_snapshot(tmp_path, seed):
    with trio.fail_after(60):
        async with running_cluster(
            seed=seed,
            nodes=2,
            members=[1],
            machine_of=lambda node_id: Notes(tmp_path / str(node_id)),
            group_config=GroupConfig(snapshot_entries=5, keep_entries=1),
        ) as cluster:
            first = (await cluster.leader()).group()
            for text in "abcdefgh":
                await first.machine.add(text)
            snapshot = await first.snapshot()
            await cluster.join(2)
            await first.change_membership(voters={2})
            second = (await cluster.leader(among={2})).group()
            assert second.status().snapshot.index >= snapshot.index
            assert await second.machine.texts() == [*"abcdefgh"]


async def test_only_a_stale_read_succeeds_without_a_majority(seed):
    with trio.fail_after(60):
        async with running_cluster(seed=seed, machine=Shelf) as cluster:
            _, follower = await leader_and_other(cluster)
            group = follower.group()
            for level in ("linearizable", "follower"):
                count = await group.propose(level)
                assert await group.read("count", level=level) == count
            await cluster.crash(*cluster.nodes.keys() - {follower.node_id})
            assert (await group.read("count", level="stale")).value == 2
            with pytest.raises(trioraft.RaftError):
                await group.read("count", level="follower")


async def test_a_diverged_replica_gets_the_state_of_the_majority(seed):
    with trio.fail_after(60):
        async with running_cluster(seed=seed, machine=Till) as cluster:
            leader, follower = await leader_and_other(cluster)
            follower.group().machine.total = 99
            await leader.group().machine.add(1)
            await eventually(lambda: told(cluster, trioraft.ReplicaHealed))
            assert [node.group().machine.total for node in cluster.running()] == [1, 1, 1]


@pytest.mark.parametrize("crash", [False, True])
async def test_a_node_replays_its_log_only_after_a_crash(crash):
    with trio.fail_after(60):
        async with running_cluster(nodes=1, machine=Till) as cluster:
            node = await cluster.leader()
            await node.group().machine.add(2)
            applied = node.group().status().applied_index
            await cluster.stop(1, crash=crash)
            await cluster.start(1)
            assert (node.group().status().snapshot.index < applied) == crash
            assert await node.group().machine.add(1) == 3


async def test_a_large_value_is_stored_and_read():
    rows = [[number, str(number)] for number in range(10_000)]
    with trio.fail_after(60):
        async with running_cluster(nodes=1, machine=Map) as cluster:
            store = (await cluster.leader()).group().machine
            await store.put("rows", rows)
            assert await store.get("rows") == rows


def test_a_simulation_checks_a_program_under_faults():
    async def work(till, rng):
        for _ in range(5):
            await till.add(rng.randrange(5))
            await trio.sleep(0.2)

    report = simulate(Till, work, seeds=1, clients=2)
    assert (report.runs, report.reached["elections"] > 0) == (1, True)

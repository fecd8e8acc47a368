"""A clean stop snapshots the groups of users' classes that have commands to replay."""

import threading
from contextlib import asynccontextmanager
from unittest.mock import patch

import attrs
import pytest
import trio

import trioraft
from tests.support.manager.cluster import BASE, Cluster, Journal, eventually, running_cluster
from tests.support.manager.deploys import Code, account, account_class, balances, failures, replayed
from tests.support.plugins.clocks import Gate
from tests.support.real_node import node
from trioraft import GroupConfig, MultiRaftConfig, SnapshotSaved, StorageConfig, WalStorage
from trioraft.group import driver_of
from trioraft.group.snapshots._taking import SnapshotTaker
from trioraft.objects import Counter, Map
from trioraft.storage import _disk
from trioraft.testing import raft_cluster


def saved(cluster, node_id=1):
    return [event.group_id for event in cluster.nodes[node_id].events.of(SnapshotSaved)]


async def forget_first_snapshots(cluster):
    """Wait for the snapshots that the groups of a user's class take when they are created."""
    if cluster.machine.__name__ in {"Account", "Strict"}:
        for each in cluster.running():
            for group in map(each.group, cluster.group_ids):
                await eventually(lambda group=group: group.status().snapshot.index > 0)
            each.events.seen.clear()


@asynccontextmanager
async def used_cluster(**options):
    async with running_cluster(**options) as cluster:
        await forget_first_snapshots(cluster)
        yield cluster


async def attempt(call, *arguments):
    with pytest.raises(trioraft.RaftError):
        await call(*arguments)


@pytest.mark.parametrize("in_thread", [False, True])
@pytest.mark.parametrize("stop", [Cluster.quit, Cluster.stop])
async def test_a_deploy_replays_nothing(stop, in_thread):
    code = Code()
    kind = account_class(code, in_thread=in_thread)
    async with used_cluster(machine=kind, nodes=1, groups=2) as cluster:
        await account(cluster).receive(900)
        await stop(cluster, 1)
        assert saved(cluster) == [1]
        cluster.nodes[1].disk.crash("none")
        code.rejected, code.runs = {900}, 0
        await cluster.start()
        await replayed(cluster, 900)
        assert code.runs == 0
        await stop(cluster, 1)
        assert saved(cluster) == []  # there was only an election


async def test_the_previous_snapshot_is_removed():
    async with used_cluster(machine=account_class(Code()), nodes=1) as cluster:
        for _ in range(3):
            await account(cluster).receive(1)
            await cluster.quit(1)
            assert len(cluster.nodes[1].disk.names(f"{BASE}/group-1/snapshots")) == 1
            await cluster.start()
        await replayed(cluster, 3)


async def test_followers_first_learn_what_is_committed():
    code = Code()
    async with used_cluster(machine=account_class(code)) as cluster:
        leader = await cluster.leader()
        await leader.machines[1].receive(1)
        await trio.sleep(1)
        await leader.machines[1].receive(900)
        assert sorted(balances(cluster)) == [1, 1, 901]
        async with trio.open_nursery() as nursery:
            for node_id in cluster.node_ids:
                nursery.start_soon(cluster.quit, node_id)
        code.rejected, code.runs = {900}, 0
        await cluster.start()
        await replayed(cluster, 901)
        assert code.runs == 0


async def test_a_state_machine_is_snapshotted_after_commands_only():
    async with used_cluster(nodes=1, groups=2) as cluster:
        await cluster.leader(2)
        await cluster.nodes[1].group().propose("a")
        for expected in ([1], []):
            await cluster.quit(1)
            assert saved(cluster) == expected
            await cluster.start()
            assert await cluster.settle() == ["a"]


@attrs.frozen
class Point:
    x: int


class Stored(Journal):
    def stored_index(self):
        return 0


@pytest.mark.parametrize(
    ("kind", "use"),
    [
        (Counter, lambda group: group.machine.add(1)),
        (Map[Point], lambda group: group.machine.put("a", Point(1))),
        (Stored, lambda group: group.propose("a")),
    ],
)
async def test_other_groups_are_left_alone(kind, use):
    async with used_cluster(machine=kind, nodes=1) as cluster:
        await use((await cluster.leader()).group())
        await cluster.quit(1)
        assert saved(cluster) == []


async def test_the_log_is_compacted_as_usual():
    kind, config = account_class(Code()), GroupConfig(keep_entries=5)
    async with used_cluster(machine=kind, nodes=1, group_config=config) as cluster:
        for _ in range(20):
            await account(cluster).receive(1)
        await cluster.quit(1)
        await cluster.start()
        core = driver_of(cluster.nodes[1].group()).core
        assert core.log.start.index == core.snapshot.index - 5 > 0


@pytest.mark.parametrize("in_thread", [False, True])
async def test_a_failed_replica_is_not_snapshotted(in_thread):
    def fail():
        raise MemoryError

    code = Code(hooks={900: fail})
    async with used_cluster(machine=account_class(code, in_thread=in_thread), nodes=1) as cluster:
        await account(cluster).receive(100)
        await attempt(account(cluster).receive, 900)
        assert any(failures(cluster))
        await cluster.quit(1)
        assert saved(cluster) == []


async def test_a_diverged_replica_is_not_snapshotted():
    async with used_cluster(machine=account_class(Code()), nodes=1) as cluster:
        await account(cluster).receive(100)
        driver_of(cluster.nodes[1].group()).applier.halt(trioraft.NotLeaderError(None, "diverged"))
        await cluster.quit(1)
        assert saved(cluster) == []


@pytest.mark.parametrize("nodes", [1, 3])
async def test_ctrl_c_in_a_command_takes_no_snapshot(nodes):
    """A single node applies in the storage's task, and a leader of three in the transport's."""

    def interrupt():
        raise KeyboardInterrupt

    async def run():
        async with trio.open_nursery() as nursery:
            cluster._nursery = nursery
            await cluster.start()
            await forget_first_snapshots(cluster)
            leader = await cluster.leader()
            await leader.machines[1].receive(100)
            await leader.machines[1].receive(900)

    cluster = Cluster(None, machine=account_class(Code(hooks={900: interrupt})), nodes=nodes)
    with pytest.RaisesGroup(KeyboardInterrupt, trioraft.RaftError, flatten_subgroups=True):
        await run()
    [torn] = [each for each in cluster.nodes.values() if each.machines[1].balance == 1000]
    assert saved(cluster, torn.node_id) == []


@pytest.mark.parametrize("ending", ["returns", "fails"])
async def test_a_command_that_is_in_its_thread_when_the_group_stops(ending):
    def hook():
        gate.wait()
        if ending == "fails":
            raise MemoryError

    gate, code = Gate(), Code(hooks={900: hook})
    async with used_cluster(machine=account_class(code, in_thread=True), nodes=1) as cluster:
        await account(cluster).receive(100)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(attempt, account(cluster).receive, 900)
            await gate.reached.wait()
            nursery.start_soon(cluster.quit, 1)
            await trio.sleep(2)
            gate.set()
        assert saved(cluster) == ([1] if ending == "returns" else [])
        code.hooks.clear()
        await cluster.start()
        await replayed(cluster, 1000)
        assert account(cluster).payments == 2


async def test_a_long_walk_that_ends_after_the_group_stops():
    gate = Gate()
    code = Code(hooks={900: gate.wait})

    class Strict(account_class(code), strict=True):
        @trioraft.command
        def receive_all(self, amounts: list[list[int]]) -> None:
            code.hooks.get(amounts[0][0], bool)()
            self.balance += len(amounts)

    async with used_cluster(machine=Strict, nodes=1) as cluster:
        await account(cluster).receive(100)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(attempt, account(cluster).receive_all, [[900]] * 50_000)
            await gate.reached.wait()
            nursery.start_soon(cluster.quit, 1)
            await trio.sleep(2)
            gate.set()
        assert saved(cluster) == [1]
        code.hooks.clear()
        await cluster.start()
        await replayed(cluster, 50_100)


async def test_the_groups_with_the_most_to_replay_go_first(caplog):
    config = MultiRaftConfig(shutdown_timeout=1, snapshot_threads=1)
    kind = account_class(Code())
    async with used_cluster(machine=kind, nodes=1, groups=10, config=config) as cluster:
        for group_id in cluster.group_ids:
            for _ in range(group_id):
                await account(cluster, group_id=group_id).receive(1)
        cluster.nodes[1].disk.sync_seconds, begun = 0.5, trio.current_time()
        await cluster.quit(1)
        assert {*saved(cluster)} == {10, 9, 8, 7}
        assert trio.current_time() - begun < 1 + 4 * 0.5  # closing the storage syncs too
        assert "of 10 groups within shutdown_timeout" in caplog.text
        await cluster.start()
        await eventually(lambda: [balances(cluster, n) for n in (1, 10)] == [[1], [10]])


@pytest.mark.real
async def test_a_hung_disk_does_not_hold_the_stop(tmp_path, monkeypatch):
    """On a real disk, whose operations cannot be cancelled."""

    def hang(_path):
        reached.set()
        released.wait(30)
        returned.set()
        raise OSError

    reached, released, returned = (threading.Event() for _ in range(3))
    storage = WalStorage(StorageConfig(base_dir=tmp_path, shutdown_write_timeout=0.1))
    config = MultiRaftConfig(shutdown_timeout=1)
    try:
        async with trioraft.open_manager(**node(tmp_path, storage=storage, config=config)) as up:
            await (await up.add_group(1, Journal(), members={1})).propose("a")
            monkeypatch.setattr(_disk, "_make_directory", hang)
        assert reached.is_set()
        assert not returned.is_set()
    finally:
        released.set()


async def test_a_failing_snapshot_affects_only_its_group():
    async with used_cluster(machine=account_class(Code()), nodes=1, groups=2) as cluster:
        for group_id in cluster.group_ids:
            await account(cluster, group_id=group_id).receive(1)
        account(cluster).balance = object()
        await cluster.quit(1)
        assert saved(cluster) == [2]
        assert len(cluster.nodes[1].events.of(trioraft.SnapshotFailed)) == 1
        await cluster.start()
        await replayed(cluster, 1)


@pytest.mark.real
async def test_a_command_that_hangs_in_its_thread_prevents_the_snapshot():
    """In real time, because a thread cannot be abandoned in virtual time."""

    def hang():
        trio.from_thread.run_sync(reached.set)
        released.wait(60)

    reached, released = trio.Event(), threading.Event()
    kind = account_class(Code(hooks={900: hang}), in_thread=True)
    config = MultiRaftConfig(heartbeat_interval=0.02, election_timeout=0.2, shutdown_timeout=0.3)
    try:
        async with used_cluster(machine=kind, nodes=1, config=config) as cluster:
            await account(cluster).receive(100)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(attempt, account(cluster).receive, 900)
                await reached.wait()
                await cluster.quit(1)
            assert saved(cluster) == []
    finally:
        released.set()


class Tally(trioraft.Replicated):
    def __init__(self):
        self.count = 0

    @trioraft.command
    def add(self):
        self.count += 1


async def test_a_crash_in_a_users_test_stays_a_crash():
    with patch.object(SnapshotTaker, "take_final") as take_final:
        async with raft_cluster(Tally, nodes=1) as cluster:
            await cluster.object.add()
            await cluster.restart()
            await trio.sleep(30)
    take_final.assert_not_called()

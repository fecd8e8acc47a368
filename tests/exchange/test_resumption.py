"""Timers, messages and transactions continue after a restart of all nodes, without any call."""

import random
from contextlib import asynccontextmanager

import pytest
import trio
import trio.lowlevel

import trioraft
from tests.support.exchange.nodes import Alarm, become_idle, restart_all
from tests.support.manager.cluster import BASE, Cluster, Journal, eventually, running_cluster
from trioraft import GroupConfig, PlacementConfig, step
from trioraft.cli._backup import back_up, make_cluster, read_contents
from trioraft.client import connect_node
from trioraft.manager import DIRECTORY
from trioraft.manager._resumption import IDLE_SECONDS, Resumption
from trioraft.objects import Counter
from trioraft.replicated import calls_of
from trioraft.storage import MultiRaftStorage, Renewal, SimulatedDisk, _idle_file, at_work

pytestmark = pytest.mark.usefixtures("crashes")


def rung(cluster, group_id):
    """Return the count of each running node's replica, without opening it."""
    groups = [node.up.groups.get(group_id) for node in cluster.running()]
    return [group and group.machine.rung for group in groups]


def lose_markers(cluster):
    async def fail(call):
        if "resume" in call.path:
            raise OSError(5, "a bad sector")

    for node in cluster.nodes.values():
        node.disk.hook = fail


def open_groups(cluster):
    return [{*node.up.groups} for node in cluster.running()]


async def rings_after_a_power_cut(was_idle=False):
    """Cut the power as soon as the first timer is acknowledged. The leader does not return."""
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, machine=Alarm, lazy=True)
        lose_markers(cluster)
        await cluster.start()
        with trio.fail_after(60):
            leader = await cluster.leader()
            if was_idle:
                await become_idle()
            await leader.machines[1].set(2)
        followers = [node for node in cluster.running() if node is not leader]
        assert [calls_of(node.machines[1]).state.exchange for node in followers] == [None, None]
        await restart_all(cluster, *(each for each in cluster.node_ids if each != leader.node_id))
        await trio.sleep(6)
        counts = rung(cluster, 1)
        nursery.cancel_scope.cancel()
    return counts


@pytest.mark.parametrize("was_idle", [False, True])
async def test_all_nodes_restart_and_nobody_opens_the_group(was_idle):
    assert await rings_after_a_power_cut(was_idle) == [1, 1]


async def test_the_timer_is_lost_if_no_group_is_resumed(monkeypatch):
    monkeypatch.setattr(Resumption, "may_have_work", lambda *_: False)
    assert await rings_after_a_power_cut() == [None, None]


@pytest.mark.parametrize("is_applied", [False, True])
async def test_a_follower_that_stays_quiet_with_a_timer_is_not_idle(is_applied):
    async with running_cluster(machine=Alarm, lazy=True) as cluster:
        lose_markers(cluster)
        leader = await cluster.leader()
        follower, other = (node for node in cluster.running() if node is not leader)
        await become_idle()
        await cluster.crash(other.node_id)
        await leader.machines[1].set(10)
        await trio.sleep(0.5 if is_applied else 0)
        await cluster.crash(leader.node_id)
        await become_idle()
        assert (calls_of(follower.machines[1]).state.exchange is not None) == is_applied
        await cluster.quit(follower.node_id, crash=True)
        await cluster.start(follower.node_id, other.node_id)
        await eventually(lambda: rung(cluster, 1) == [1, 1], 30)


async def test_a_timer_that_arrived_in_a_snapshot_continues():
    config = GroupConfig(snapshot_entries=5, keep_entries=0)
    async with running_cluster(machine=Alarm, lazy=True, group_config=config) as cluster:
        lose_markers(cluster)
        leader = await cluster.leader()
        late, other = (node for node in cluster.running() if node is not leader)
        await become_idle()
        await cluster.crash(late.node_id, other.node_id)
        await cluster.start(other.node_id)
        await eventually(lambda: 1 in other.machines)
        await cluster.leader()
        await other.machines[1].set(30)
        for _ in range(20):
            await other.machines[1].ring()
        await trio.sleep(5)
        await cluster.start(late.node_id)
        await eventually(lambda: rung(cluster, 1) == [20] * 3)
        assert late.up.counters.snapshots_received
        await become_idle()
        await restart_all(cluster, late.node_id)
        await eventually(lambda: open_groups(cluster) == [{1}])
        await cluster.start(other.node_id)
        await eventually(lambda: rung(cluster, 1) == [21, 21], 60)


@pytest.mark.parametrize("returning", [(1, 2), (1, 3), (2, 3)])
async def test_a_first_transaction_finishes_with_any_majority(returning):
    async with running_cluster(groups=3, machine=Counter, lazy=True) as cluster:
        lose_markers(cluster)
        manager = cluster.nodes[1].up
        a, b = manager.open(1, Counter), manager.open(2, Counter)
        await cluster.leader(3)
        await become_idle()
        await manager.atomically(step(a.add, 1), step(b.add, 1))
        await restart_all(cluster, *returning)
        await trio.sleep(10)
        assert open_groups(cluster) == [{1, 2}] * 2
        for machine in cluster.nodes[returning[0]].machines.values():
            assert calls_of(machine).state.exchange.transactions.locked() is None
            assert await machine.add(0) == 1


@pytest.mark.parametrize("end", ["power cut", "clean stop"])
@pytest.mark.parametrize("kind", [Counter, Alarm, Journal])
async def test_idle_groups_stay_closed(kind, end):
    async with running_cluster(groups=5, machine=kind, lazy=True) as cluster:
        for group_id in cluster.group_ids:
            leader = await cluster.leader(group_id)
            if kind is not Journal:
                machine = leader.machines[group_id]
                await (machine.add(1) if kind is Counter else machine.ring())
        if end == "power cut":
            await become_idle()
            await restart_all(cluster)
        else:
            await trio.sleep(0.3)  # the followers learn of the commit
            for node_id in cluster.node_ids:
                await cluster.quit(node_id, crash=True)
            await cluster.start()
        await trio.sleep(5)
        assert [node.machines for node in cluster.running()] == [{}] * 3


async def test_a_group_that_was_opened_needlessly_stays_closed_afterwards():
    async with running_cluster(machine=Counter, lazy=True) as cluster:
        await (await cluster.leader()).machines[1].add(1)
        await restart_all(cluster)
        await trio.sleep(8)
        assert open_groups(cluster) == [{1}] * 3
        await restart_all(cluster)
        await trio.sleep(8)
        assert open_groups(cluster) == [set()] * 3


async def test_a_busy_group_causes_no_write_of_idle_log_ends():
    async with running_cluster(machine=Counter) as cluster:
        leader = await cluster.leader()
        await become_idle()
        paths = set()

        async def note(call):
            paths.add(call.path)

        leader.disk.hook = note
        for _ in range(20):
            await leader.machines[1].add(1)
            await trio.sleep(IDLE_SECONDS / 2)
        assert f"{BASE}/idle.v1" not in paths
        await become_idle()
        assert f"{BASE}/idle.v1" in paths


async def test_named_groups_continue_after_a_move_and_plain_ones_stay_closed():
    placement = PlacementConfig(objects=[Alarm, Counter], directory=[1, 2, 3])
    async with running_cluster(groups=0, lazy=True, placement=lambda _: placement) as cluster:
        manager = cluster.nodes[1].up
        with trio.fail_after(60):
            await manager.create_group("plain", Counter)
            await manager.open("plain", Counter).add(1)
            sample = await manager.create_group("sample", Counter)  # has more to replay
            for _ in range(4):
                await manager.open("sample", Counter).add(1)
            alarm = await manager.create_group("alarm", Alarm, replicas=1)
            await manager.open("alarm", Alarm).set(8)
            await manager.resize_group("alarm", replicas=3)
            await manager.rebalance()
            await eventually(lambda: rung(cluster, alarm.id) == [0, 0, 0])
            await trio.sleep(2)
        await restart_all(cluster, *{1, 2, 3} - {*alarm.nodes})
        await eventually(lambda: rung(cluster, alarm.id) == [1, 1], 60)
        opened = {DIRECTORY, alarm.id, sample.id}
        assert [{*node.up.groups} for node in cluster.running()] == [opened] * 2


async def test_a_transaction_of_unchanged_classes_finishes():
    async with running_cluster(groups=3, machine=Counter, lazy=True) as cluster:
        manager = cluster.nodes[1].up
        a, b = manager.open(1, Counter), manager.open(2, Counter)
        with trio.fail_after(60):
            await manager.atomically(step(a.add, 1), step(b.add, 1))
            await cluster.leader(3)
            await become_idle()
            # The coordinator has decided, and the participant does not know it yet.
            await manager.atomically(step(a.add, 1), step(b.add, 1))
        assert calls_of(b).state.exchange.transactions.locked()
        await restart_all(cluster)
        await trio.sleep(6)
        assert [{*node.machines} for node in cluster.running()] == [{1, 2}] * 3
        for machine in cluster.nodes[1].machines.values():
            assert calls_of(machine).state.exchange.transactions.locked() is None
            assert await machine.add(0) == 2


# --- one node -------------------------------------------------------------------------------------


IDLE = "/1/idle.v1"


def factory(group_id):
    return Alarm() if group_id < 100 else Counter()


@asynccontextmanager
async def node(storage, cluster_id="c", **options):
    with trio.fail_after(120):
        async with trioraft.open_manager(
            node_id=1,
            cluster_id=cluster_id,
            storage=storage,
            transport=trioraft.MemoryTransport(options.pop("network", trioraft.MemoryNetwork())),
            addresses={1: "node-1:1"},
            machine_factory=options.pop("machine_factory", factory),
            **options,
        ) as manager:
            yield manager


def storage_on(disk, kind=trioraft.WalStorage):
    return kind(trioraft.StorageConfig(base_dir="/1"), disk.mount())


async def fill(manager, delay=5):
    await (await manager.add_group(100, members={1})).machine.add(1)
    await (await manager.add_group(1, members={1})).machine.set(delay)


async def check_resumed(manager):
    await eventually(lambda: 1 in manager.groups and manager.groups[1].machine.rung == 1)
    assert [*manager.groups] == [1]


@pytest.mark.parametrize("kind", [trioraft.WalStorage, trioraft.FileStorage])
async def test_a_marker_lasts_as_long_as_its_group(kind):
    disk = SimulatedDisk(random.Random(0))
    async with node(storage_on(disk, kind)) as manager:
        await fill(manager)
    async with node(storage_on(disk, kind)) as manager:
        await check_resumed(manager)
        await manager.remove_group(1, force=True)
        await trio.sleep(1)
    assert await disk.mount().list_directory("/1/resume.v1") == []


async def test_add_group_goes_first():
    disk, mine = SimulatedDisk(random.Random(0)), Alarm()
    async with node(storage_on(disk)) as manager:
        await fill(manager)
    async with node(storage_on(disk)) as manager:
        await trio.sleep(0.5)
        await manager.add_group(1, mine, members={1})
        await eventually(lambda: mine.rung == 1)


async def test_a_program_that_keeps_adding_groups_goes_first():
    disk = SimulatedDisk(random.Random(0))
    async with node(storage_on(disk)) as manager:
        for group_id in range(1, 7):
            await (await manager.add_group(group_id, members={1})).machine.ring()
    await disk.mount().remove(IDLE)
    async with node(storage_on(disk)) as manager:
        for group_id in range(1, 6):
            await trio.sleep(0.6)
            await manager.add_group(group_id, Alarm(), members={1})
        await eventually(lambda: 6 in manager.groups)


async def test_a_group_that_cannot_have_timers_or_cannot_be_created_stays_closed(caplog):
    disk, made = SimulatedDisk(random.Random(0)), []

    def make(group_id):
        made.append(group_id)
        return {1: Journal}[group_id]()

    async with node(storage_on(disk)) as manager:
        await (await manager.add_group(1, Journal(), members={1})).propose("a")
        await (await manager.add_group(2, members={1})).machine.ring()
    await disk.mount().remove(IDLE)
    async with node(storage_on(disk), machine_factory=make) as manager:
        await trio.sleep(3)
        assert ([*manager.groups], made) == ([], [1, 2])
        assert "cannot open group 2" in caplog.text
        assert await manager.get_group(1).propose("b") == 2
        assert made == [1, 2]
        assert (await manager.add_group(2, Alarm(), members={1})).id == 2


@pytest.mark.parametrize(("damage", "opened"), [("first", {101}), ("torn", {102}), ("none", set())])
async def test_a_corrupt_idle_log_end_only_opens_its_group(damage, opened):
    disk = SimulatedDisk(random.Random(0))
    async with node(storage_on(disk)) as manager:
        for group_id in (101, 102):
            await (await manager.add_group(group_id, members={1})).machine.add(1)
            await become_idle()
    mount = disk.mount()
    data = await mount.read_file(IDLE)
    damaged = {"first": data[:20] + b"\xff" + data[21:], "torn": data[:-1], "none": data}[damage]
    mount.close(await mount.replace_file(IDLE, damaged))
    for expected in (opened, set()):
        async with node(storage_on(disk)) as manager:
            await trio.sleep(5)
            assert {*manager.groups} == expected


async def test_the_file_of_idle_log_ends_stays_small(monkeypatch):
    monkeypatch.setattr(_idle_file, "SPARE_RECORDS", 2)
    disk = SimulatedDisk(random.Random(0))
    async with node(storage_on(disk)) as manager:
        for group_id in (101, 102):
            await (await manager.add_group(group_id, members={1})).machine.add(1)
        await become_idle()
        await manager.remove_group(102, force=True)
        for _ in range(10):
            await manager.get_group(101).machine.add(1)
            await become_idle()
    assert len(await disk.mount().read_file(IDLE)) <= 6 * 36
    storage = storage_on(disk)
    async with node(storage) as manager:
        await trio.sleep(3)
        assert ([*manager.groups], [key.group_id for key in storage.idle_log_ends]) == ([], [101])


async def test_idle_log_ends_that_cannot_be_written_are_reported_and_retried(caplog):
    disk = SimulatedDisk(random.Random(0))

    async def fail(call):
        if "idle" in call.path:
            raise OSError(5, "a bad sector")

    disk.hook = fail
    async with node(storage_on(disk)) as manager:
        for group_id in (101, 102):
            await (await manager.add_group(group_id, members={1})).machine.add(1)
            await become_idle()
        disk.hook = None
    assert caplog.text.count("idle.v1 cannot be written") == 1
    async with node(storage_on(disk)) as manager:
        await trio.sleep(3)
        assert not manager.groups


async def test_a_marker_that_cannot_be_written_is_reported_and_retried(caplog):
    disk = SimulatedDisk(random.Random(0))

    async def fail(call):
        if "resume" in call.path and trio.current_time() < 10:
            raise OSError(5, "a bad sector")

    disk.hook = fail
    async with node(storage_on(disk)) as manager:
        await fill(manager)
        await trio.sleep(12)
    assert "cannot mark group 1" in caplog.text
    assert await disk.mount().list_directory("/1/resume.v1") == ["1"]


class MarkerStorage(trioraft.WalStorage):
    """Has only what the contract offered in d51722c2."""

    idle_log_ends = MultiRaftStorage.idle_log_ends
    note_idle_log_ends = MultiRaftStorage.note_idle_log_ends


class EarlierStorage(MarkerStorage):
    """Has only what the contract offered before there were markers."""

    resume_markers = MultiRaftStorage.resume_markers
    write_resume_markers = MultiRaftStorage.write_resume_markers


@pytest.mark.parametrize("kind", [MarkerStorage, EarlierStorage])
async def test_a_storage_without_idle_log_ends_resumes_all_objects(caplog, kind):
    disk = SimulatedDisk(random.Random(0))
    placement = PlacementConfig(objects=[Alarm], directory=[1])
    async with node(storage_on(disk, kind), placement=placement) as manager:
        named = await manager.create_group("alarm", Alarm, replicas=1)
        await manager.open("alarm", Alarm).set(10)
        await fill(manager)
    async with node(storage_on(disk, kind), placement=placement) as manager:
        await trio.sleep(20)
        assert {*manager.groups} == {DIRECTORY, named.id, 1, 100}
        assert [manager.groups[each].machine.rung for each in (named.id, 1)] == [1, 1]
    assert f"{kind.__name__} has no idle_log_ends" in caplog.text


async def test_a_restored_group_is_resumed(tmp_path):
    network, disk = trioraft.MemoryNetwork(), SimulatedDisk(random.Random(0))
    async with node(trioraft.MemoryStorage(), network=network) as manager:
        await fill(manager)
        async with connect_node("node-1:1", cluster_id="c", node_id=1, network=network) as link:
            await back_up(link, tmp_path / "backup")
    contents = await read_contents([tmp_path / "backup"])
    await make_cluster(contents, {1: "/1"}, cluster_id="new", disk=disk.mount())
    async with node(storage_on(disk), "new") as manager:
        await check_resumed(manager)


async def test_a_group_that_is_recovered_from_another_directory_is_resumed():
    old, new = (SimulatedDisk(random.Random(seed)) for seed in (0, 1))
    async with node(storage_on(old)) as manager:
        await fill(manager)
    source, home = storage_on(old), storage_on(new)
    async with at_work(source, 1, "c"), at_work(home, 1, "c"):
        renewal = Renewal(home, new.mount(), 1, "c", random.Random(0).randrange)
        await renewal.recover({1: source, 100: source})
    async with node(storage_on(new)) as manager:
        await check_resumed(manager)

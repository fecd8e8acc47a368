"""Timers, messages and transactions continue after a restart of all nodes, without any call."""

import random
from contextlib import asynccontextmanager

import pytest
import trio
import trio.lowlevel

import trioraft
from tests.manager.cluster import Cluster, eventually, running_cluster
from trioraft import PlacementConfig, Replicated, command, step
from trioraft.cli._backup import back_up, make_cluster, read_contents
from trioraft.client import connect_node
from trioraft.manager import DIRECTORY
from trioraft.manager._resumption import HeldWrites, Resumption
from trioraft.objects import Counter
from trioraft.replicated import calls_of
from trioraft.storage import MultiRaftStorage, Renewal, SimulatedDisk, at_work


class Alarm(Replicated):
    def __init__(self):
        self.rung = 0

    @command
    def set(self, delay):
        self.context.call_later(delay, Alarm.ring)

    @command
    def ring(self):
        self.rung += 1

    @command
    def post(self, target):
        self.context.send(target, Alarm.ring)


def rung(cluster, group_id):
    """Return the count of each running node's replica, without opening it."""
    groups = [node.up.groups.get(group_id) for node in cluster.running()]
    return [group and group.machine.rung for group in groups]


async def restart_all(cluster, *node_ids):
    await cluster.crash(*(node.node_id for node in cluster.running()), keep="none")
    for node in cluster.nodes.values():
        await node.done.wait()
    await cluster.start(*node_ids)


async def rings_after_a_power_cut(marker_seconds=0):
    """Cut the power as soon as the first timer is acknowledged. The leader does not return."""
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, machine=Alarm, lazy=True)

        async def delay_markers(call):
            if "resume" in call.path:
                await trio.sleep(marker_seconds)

        for node in cluster.nodes.values():
            node.disk.hook = delay_markers
        await cluster.start()
        with trio.fail_after(60):
            leader = await cluster.leader()
            await leader.machines[1].set(2)
        for node in cluster.nodes.values():
            node.disk.hook = None
        await restart_all(cluster, *(each for each in cluster.node_ids if each != leader.node_id))
        await trio.sleep(6)
        counts = rung(cluster, 1)
        nursery.cancel_scope.cancel()
    return counts


@pytest.mark.parametrize("marker_seconds", [0, 4])
async def test_all_nodes_restart_and_nobody_opens_the_group(virtual_time, marker_seconds):
    assert await rings_after_a_power_cut(marker_seconds) == [1, 1]


async def test_the_timer_is_lost_if_no_group_is_resumed(virtual_time, monkeypatch):
    monkeypatch.setattr(Resumption, "may_have_work", lambda *_: False)
    assert await rings_after_a_power_cut() == [None, None]


async def test_the_timer_is_lost_if_writes_overtake_the_marker(virtual_time, monkeypatch):
    monkeypatch.setattr(HeldWrites, "persisted", lambda self, at: self._listener.persisted(at))
    assert await rings_after_a_power_cut(4) == [None, None]


async def test_named_groups_continue_after_a_move_and_plain_ones_stay_closed(virtual_time):
    placement = PlacementConfig(objects=[Alarm, Counter], directory=[1, 2, 3])
    async with running_cluster(groups=0, lazy=True, placement=lambda _: placement) as cluster:
        manager = cluster.nodes[1].up
        with trio.fail_after(60):
            await manager.create_group("plain", Counter)
            await manager.open("plain", Counter).add(1)
            alarm = await manager.create_group("alarm", Alarm, replicas=1)
            await manager.open("alarm", Alarm).set(8)
            await manager.resize_group("alarm", replicas=3)
            await manager.rebalance()
            await eventually(lambda: rung(cluster, alarm.id) == [0, 0, 0])
            await trio.sleep(2)
        await restart_all(cluster, *{1, 2, 3} - {*alarm.nodes})
        await eventually(lambda: rung(cluster, alarm.id) == [1, 1], 60)
        assert [{*node.up.groups} for node in cluster.running()] == [{DIRECTORY, alarm.id}] * 2


async def test_a_transaction_of_unchanged_classes_finishes(virtual_time):
    async with running_cluster(groups=3, machine=Counter, lazy=True) as cluster:
        manager = cluster.nodes[1].up
        a, b = manager.open(1, Counter), manager.open(2, Counter)
        with trio.fail_after(60):
            await manager.atomically(step(a.add, 1), step(b.add, 1))
            await trio.sleep(1)
            # The coordinator has decided, and the participant does not know it yet.
            await manager.atomically(step(a.add, 1), step(b.add, 1))
        assert calls_of(b).exchange.transactions.locked()
        await restart_all(cluster)
        await trio.sleep(6)
        assert [{*node.machines} for node in cluster.running()] == [{1, 2}] * 3
        for machine in cluster.nodes[1].machines.values():
            assert calls_of(machine).exchange.transactions.locked() is None
            assert await machine.add(0) == 2


# --- one node -------------------------------------------------------------------------------------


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
            machine_factory=factory,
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
async def test_a_marker_lasts_as_long_as_its_group(virtual_time, kind):
    disk = SimulatedDisk(random.Random(0))
    async with node(storage_on(disk, kind)) as manager:
        await fill(manager)
    async with node(storage_on(disk, kind)) as manager:
        await check_resumed(manager)
        await manager.remove_group(1, force=True)
        await trio.sleep(1)
    assert await disk.mount().list_directory("/1/resume.v1") == []


async def test_add_group_goes_first(virtual_time):
    disk, mine = SimulatedDisk(random.Random(0)), Alarm()
    async with node(storage_on(disk)) as manager:
        await fill(manager)
    async with node(storage_on(disk)) as manager:
        await trio.sleep(0.5)
        await manager.add_group(1, mine, members={1})
        await eventually(lambda: mine.rung == 1)


async def test_a_marker_that_cannot_be_written_is_reported_and_retried(virtual_time, caplog):
    disk = SimulatedDisk(random.Random(0))

    async def fail(call):
        if "resume" in call.path and trio.current_time() < 10:
            raise OSError(5, "a bad sector")

    disk.hook = fail
    async with node(storage_on(disk)) as manager:
        await fill(manager)
        assert trio.current_time() >= 10
    assert "cannot mark group 1 to be opened after a restart" in caplog.text


class EarlierStorage(trioraft.WalStorage):
    """Has only what the contract offered before there were markers."""

    resume_markers = MultiRaftStorage.resume_markers
    write_resume_markers = MultiRaftStorage.write_resume_markers


async def test_a_storage_without_markers_resumes_named_groups(virtual_time, caplog):
    disk = SimulatedDisk(random.Random(0))
    placement = PlacementConfig(objects=[Alarm], directory=[1])
    async with node(storage_on(disk, EarlierStorage), placement=placement) as manager:
        named = await manager.create_group("alarm", Alarm, replicas=1)
        await manager.open("alarm", Alarm).set(10)
        assert "resume_markers" not in caplog.text
        await fill(manager)
        assert "call add_group for it at each start" in caplog.text
    async with node(storage_on(disk, EarlierStorage), placement=placement) as manager:
        await trio.sleep(20)
        assert {*manager.groups} == {DIRECTORY, named.id}
        assert manager.groups[named.id].machine.rung == 1


async def test_a_restored_group_is_resumed(virtual_time, tmp_path):
    network, disk = trioraft.MemoryNetwork(), SimulatedDisk(random.Random(0))
    async with node(trioraft.MemoryStorage(), network=network) as manager:
        await fill(manager)
        async with connect_node("node-1:1", cluster_id="c", node_id=1, network=network) as link:
            await back_up(link, tmp_path / "backup")
    contents = await read_contents([tmp_path / "backup"])
    await make_cluster(contents, {1: "/1"}, cluster_id="new", disk=disk.mount())
    async with node(storage_on(disk), "new") as manager:
        await check_resumed(manager)


async def test_a_group_that_is_recovered_from_another_directory_is_resumed(virtual_time):
    old, new = (SimulatedDisk(random.Random(seed)) for seed in (0, 1))
    async with node(storage_on(old)) as manager:
        await fill(manager)
    source, home = storage_on(old), storage_on(new)
    async with at_work(source, 1, "c"), at_work(home, 1, "c"):
        renewal = Renewal(home, new.mount(), 1, "c", random.Random(0).randrange)
        await renewal.recover({1: source, 100: source})
    async with node(storage_on(new)) as manager:
        await check_resumed(manager)

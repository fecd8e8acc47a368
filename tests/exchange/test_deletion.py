"""`delete_group` lets a group finish its transactions and messages."""

from contextlib import suppress

import pytest
import trio

from tests.support.exchange.nodes import Alarm, become_idle, restart_all
from tests.support.manager.cluster import eventually, running_cluster, slow
from trioraft import PlacementConfig, RaftError, step
from trioraft.group import driver_of
from trioraft.manager import DIRECTORY, _draining
from trioraft.manager._manager_base import parts_of
from trioraft.objects import Counter

PLACEMENT = PlacementConfig(objects=[Alarm, Counter], directory=[1, 2, 3])


def placed(nodes=3):
    return running_cluster(nodes=nodes, groups=0, lazy=True, placement=lambda _: PLACEMENT)


async def survives_deletion_of_the_coordinator(is_member):
    async with placed() as cluster:
        manager = cluster.nodes[1].up
        doomed = await manager.create_group("doomed", Counter, replicas=1)
        await manager.create_group("other", Counter)
        a, b = manager.open("doomed", Counter), manager.open("other", Counter)

        async def transfer():
            with suppress(RaftError):
                while True:
                    await manager.atomically(step(a.add, 1), step(b.add, 1))

        async with trio.open_nursery() as load:
            for _ in range(3):
                load.start_soon(transfer)
            while await b.add(0) < 3:
                await trio.sleep(0.01)
            node = next(n for n in cluster.running() if (n.node_id in doomed.nodes) == is_member)
            with trio.fail_after(2):
                await node.up.delete_group("doomed")
            await trio.sleep(1)
            load.cancel_scope.cancel()
        with trio.move_on_after(15) as blocked:
            await b.add(0)
    return not blocked.cancelled_caught


@pytest.mark.parametrize("is_member", [False, *slow(True)])
async def test_deleting_a_coordinator_under_load_leaves_no_lock(is_member):
    assert await survives_deletion_of_the_coordinator(is_member)


async def test_without_the_wait_a_lock_remains(monkeypatch):
    monkeypatch.setattr(_draining, "DRAIN_TIMEOUT", 0)
    assert not await survives_deletion_of_the_coordinator(True)


@pytest.mark.parametrize("outage", [5, *slow(60)])
async def test_deletion_waits_briefly_for_messages(outage):
    async with placed() as cluster:
        target = await cluster.nodes[1].up.create_group("target", Alarm, replicas=1)
        (away,) = target.nodes
        manager = cluster.nodes[away % 3 + 1].up
        await manager.create_group("sender", Alarm)
        await cluster.crash(away)
        await manager.open("sender", Alarm).post("target")

        async def come_back():
            await trio.sleep(outage)
            await cluster.start(away)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(come_back)
            with trio.fail_after(16):
                await manager.delete_group("sender")
            nursery.cancel_scope.cancel()
        if outage == 5:
            assert cluster.nodes[away].group(target.id).machine.rung == 1
        assert [group.name for group in await manager.list_groups()] == ["target"]


async def test_deletion_through_a_replica_that_lacks_the_first_message():
    async with placed(nodes=4) as cluster:
        manager = cluster.nodes[1].up
        await eventually(lambda: all(DIRECTORY in node.up.groups for node in cluster.running()))
        sender = await manager.create_group("sender", Alarm)
        target = await manager.create_group("target", Alarm, replicas=1)
        (away,) = {*target.nodes} - {*sender.nodes}
        await manager.open("sender", Alarm).ring()
        await trio.sleep(1)
        leader = await cluster.leader(sender.id)
        late = cluster.nodes[min({*sender.nodes} - {leader.node_id})]
        driver_of(late.group(sender.id)).close()  # it receives nothing from here on
        await cluster.crash(away)
        await leader.up.open("sender", Alarm).post("target")

        async def come_back():
            await trio.sleep(5)
            await cluster.start(away)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(come_back)
            await late.up.delete_group("sender")
        await cluster.leader(target.id)
        await trio.sleep(1)
        assert cluster.nodes[away].group(target.id).machine.rung == 1


async def test_a_plain_group_is_deleted_without_being_opened():
    async with placed() as cluster:
        plain = await cluster.nodes[1].up.create_group("plain", Counter)
        sample = await cluster.nodes[1].up.create_group("sample", Counter)
        await trio.sleep(2)
        await become_idle()
        await restart_all(cluster)
        await cluster.nodes[1].up.delete_group(plain.name)
        await trio.sleep(2)
        for node in cluster.running():
            # Start-up opens the directory and one group of each class, here the newest.
            assert node.up.counters.groups_touched == 2
            assert parts_of(node.up).hosting.opened.keys() == {DIRECTORY, sample.id}


async def test_deletion_reports_the_work_that_it_discards(caplog):
    async with placed() as cluster:
        target = await cluster.nodes[1].up.create_group("target", Alarm, replicas=1)
        (away,) = target.nodes
        manager = cluster.nodes[away % 3 + 1].up
        await manager.create_group("sender", Alarm)
        await cluster.crash(away)
        for name in ("target", "target", "unknown"):
            await manager.open("sender", Alarm).post(name)
        await manager.delete_group("sender")
        assert "'sender' is being deleted with 2 undelivered messages and 1 dead" in caplog.text

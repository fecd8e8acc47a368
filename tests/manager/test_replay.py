"""A replica stops if a replayed command raises and did not at first, or the reverse."""

import errno
import logging
import re
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta

import pytest
import trio

import trioraft
from tests.support.manager.cluster import BASE, eventually, running_cluster
from tests.support.manager.deploys import (
    MIGRATION,
    Code,
    account,
    account_class,
    balances,
    failures,
    kill_all,
    replayed,
)
from trioraft import ConfigError, GroupConfig, MultiRaftConfig, VersionError, step
from trioraft.manager import why_not_ready
from trioraft.objects import Counter
from trioraft.storage import Renewal, WalStorage, _replay_file, at_work
from trioraft.storage._replay_file import decode_records

PATH = f"{BASE}/replay.v1"


@asynccontextmanager
async def accounts(*, in_thread=False, nodes=1, **options):
    code = Code()
    kind = account_class(code, in_thread=in_thread)
    async with running_cluster(machine=kind, nodes=nodes, **options) as cluster:
        with trio.fail_after(600):
            # The first snapshot must not include a payment that a test wants to have replayed.
            await eventually(
                lambda: all(each.group().status().snapshot.index for each in cluster.running())
            )
            yield cluster, code


async def pay(cluster, *amounts):
    for amount in amounts:
        with suppress(trioraft.CommandFailedError, KeyError):
            await account(cluster).receive(amount)


async def deploy(cluster, code, rejected, keep="all"):
    await kill_all(cluster, keep)
    code.rejected = {*rejected}
    await cluster.start()


async def stopped(cluster, group_id=1):
    """Wait until a replica has stopped, and return the text of its `VersionError`."""
    await eventually(lambda: any(failures(cluster, group_id)))
    failure = next(filter(None, failures(cluster, group_id)))
    assert isinstance(failure, trioraft.StateMachineError)
    assert isinstance(failure.__cause__, VersionError)
    assert f"index {failure.index}" in str(failure.__cause__)
    return str(failure.__cause__)


def record_of(cluster, node_id=1):
    return decode_records(cluster.nodes[node_id].disk.contents(PATH))[0].get(1)


@pytest.mark.parametrize("in_thread", [False, True])
@pytest.mark.parametrize("error", [ValueError, KeyError])
@pytest.mark.parametrize("raised_first", [False, True])
async def test_the_last_command_before_a_kill_is_checked(in_thread, error, raised_first):
    old, new = ({900}, ()) if raised_first else ((), {900})
    async with accounts(in_thread=in_thread) as (cluster, code):
        code.error, code.rejected = error, {7, *old}
        await pay(cluster, 100, 7, 900)
        if in_thread:
            await trio.testing.wait_all_tasks_blocked()
        [before] = balances(cluster)
        for _ in range(2):  # the stop records nothing
            await deploy(cluster, code, {7, *new})
            text = await stopped(cluster)
        assert "Account.receive()" in text
        assert ("succeeds in" if raised_first else f"raises {error.__name__}") in text
        assert "old code" in text
        assert "group 1" in why_not_ready(cluster.nodes[1].up)
        with pytest.raises(trioraft.GroupStoppedError, match="accept_replay_before"):
            await account(cluster).receive(1)
        await deploy(cluster, code, {7, *old})
        await replayed(cluster, before)


async def test_all_replicas_stop():
    async with accounts(nodes=3) as (cluster, code):
        await pay(cluster, 900, 100)
        await trio.sleep(2)
        await deploy(cluster, code, {900}, keep="none")
        await stopped(cluster)
        await trio.sleep(30)
        assert sum(map(bool, failures(cluster))) >= 2  # the last may never learn of the commit
        assert balances(cluster) == [0, 0, 0]
        await deploy(cluster, code, ())
        await replayed(cluster, 1000)


async def test_the_class_of_the_error_may_change():
    async with accounts() as (cluster, code):
        code.rejected = {7}
        await pay(cluster, 7, 100)
        code.error = KeyError
        await deploy(cluster, code, {7})
        await replayed(cluster, 100)


@pytest.mark.parametrize("raised_first", [False, True])
@pytest.mark.parametrize("how", ["timer", "message", "step", "migration"])
async def test_every_way_to_run_a_body_is_checked(how, raised_first):
    changed = {MIGRATION if how == "migration" else 900}
    old, new = (changed, ()) if raised_first else ((), changed)
    async with accounts(groups=2) as (cluster, code):
        code.rejected = {*old}
        first, second = account(cluster), account(cluster, group_id=2)
        with suppress(trioraft.CommandFailedError):
            if how == "timer":
                await first.receive_later(900)
            elif how == "message":
                await second.send(1, 900)
            elif how == "step":
                steps = step(first.receive, 5), step(first.receive, 900), step(second.receive, 1)
                await cluster.nodes[1].up.atomically(*steps)
            else:
                await first.upgrade()
        await trio.sleep(5)
        [before] = balances(cluster)
        await deploy(cluster, code, new)
        assert ("upgrade()" if how == "migration" else "receive()") in await stopped(cluster)
        await deploy(cluster, code, old)
        await replayed(cluster, before)


@pytest.mark.parametrize("raised_first", [False, True])
async def test_an_accepted_difference_does_not_cover_later_ones(raised_first, caplog):
    old, new = ({900}, set()) if raised_first else (set(), {900})
    accepted = 1000 if raised_first else 100
    async with accounts() as (cluster, code):
        code.rejected = old
        await pay(cluster, 900, 100)
        await deploy(cluster, code, new)
        [value] = re.findall(r"accept_replay_before=(\S+)", await stopped(cluster))
        cluster.config = accepting = MultiRaftConfig(accept_replay_before=value)
        await deploy(cluster, code, new)
        await replayed(cluster, accepted)
        warnings = [each.message for each in caplog.records if each.levelno == logging.WARNING]
        assert any("receive()" in each and "allows it" in each for each in warnings)

        cluster.config = MultiRaftConfig()
        await deploy(cluster, code, new)
        await replayed(cluster, accepted)

        cluster.config = accepting
        await pay(cluster, 50)
        await deploy(cluster, code, {50, *new})
        await stopped(cluster)


@pytest.mark.parametrize("value", [True, "yes", "2025-01-31T12:00", "2025-01-31", "tomorrow"])
async def test_the_setting_takes_a_past_time_with_a_zone(value):
    if value == "tomorrow":
        value = (datetime.now(UTC) + timedelta(days=36500)).isoformat()
    with pytest.raises(ConfigError, match="accept_replay_before"):
        MultiRaftConfig(accept_replay_before=value)


async def test_a_command_that_stopped_the_replica_counts_as_not_applied():
    async with accounts() as (cluster, code):
        code.rejected, code.error = {900}, MemoryError
        await pay(cluster, 100)
        with pytest.raises(trioraft.RaftError):
            await pay(cluster, 900)
        await deploy(cluster, code, {100, 900})  # it stops in the replay, too
        await eventually(lambda: any(failures(cluster)))
        code.error = ValueError
        await deploy(cluster, code, {900})
        await replayed(cluster, 100)


@pytest.mark.parametrize("keep", ["none", "random"])
async def test_power_cuts_never_raise_a_false_alarm(keep):
    async with accounts(nodes=3, group_config=GroupConfig(snapshot_entries=40)) as (cluster, code):
        code.rejected, total = {2}, 0
        for _ in range(6):
            amounts = cluster.rng.choices([1, 2], k=30)
            await pay(cluster, *amounts[:10])
            await trio.sleep(cluster.rng.uniform(0, 1.5))
            await pay(cluster, *amounts[10:])
            total += amounts.count(1)
            await deploy(cluster, code, {2}, keep)
            await replayed(cluster, total)


async def test_lost_entries_take_their_record_with_them():
    async with accounts(sync_on_write=False) as (cluster, code):
        await pay(cluster, 100)
        await cluster.quit(1, crash=True)
        await cluster.start()
        await pay(cluster, 1, 1, 1)
        await trio.sleep(2)  # the record is synced, and the log is not
        code.rejected = {2}
        await deploy(cluster, code, {2}, keep="none")
        await pay(cluster, 2, 2, 2, 2)
        await deploy(cluster, code, {2})
        await replayed(cluster, 100)


@pytest.mark.parametrize("damage", ["missing", "first byte", "last byte", "older"])
async def test_a_record_that_is_not_whole_is_completed_by_the_replay(damage, caplog):
    async with accounts() as (cluster, code):
        code.rejected, disk = {7}, cluster.nodes[1].disk
        await pay(cluster, 100)
        older = disk.contents(PATH)
        await pay(cluster, 900, 7)
        await kill_all(cluster)
        data = bytearray(older if damage == "older" else disk.contents(PATH))
        if "byte" in damage:
            data[0 if damage == "first byte" else -1] ^= 1
        disk.delete(PATH) if damage == "missing" else disk.overwrite(PATH, data)
        await cluster.start()
        await replayed(cluster, 1000)
        assert ("replay.v1 is torn or corrupt" in caplog.text) == ("byte" in damage)
        await deploy(cluster, code, ())
        assert "succeeds in" in await stopped(cluster)


async def test_a_new_group_with_the_same_id_has_no_record():
    async with accounts() as (cluster, code):
        await pay(cluster, 1, 1, 1)
        cluster.lazy, manager = True, cluster.nodes[1].up
        await trio.sleep(2)
        before = cluster.nodes[1].disk.contents(PATH)
        await manager.remove_group(1, force=True)
        await manager.add_group(1, members={1}, incarnation=2)
        code.rejected = {1}
        await pay(cluster, 1, 1, 1, 5)
        await kill_all(cluster)
        cluster.nodes[1].disk.overwrite(PATH, before)
        await cluster.start()
        await replayed(cluster, 5)


async def test_a_forced_recovery_begins_a_new_record():
    async with accounts() as (cluster, code):
        code.rejected, cluster.lazy = {7}, True
        await pay(cluster, 7, 100, 7)
        await kill_all(cluster)
        storage = WalStorage(cluster.storage, disk=cluster.nodes[1].disk.mount())
        async with at_work(storage, 1, "sim"):
            disk = cluster.nodes[1].disk.mount()
            await Renewal(storage, disk, 1, "sim", cluster.rng.randrange).recover({1: storage})
        await cluster.start()
        await replayed(cluster, 100)
        await pay(cluster, 900, 7)
        await deploy(cluster, code, {7})
        await replayed(cluster, 1000)
        await deploy(cluster, code, {7, 900})
        await stopped(cluster)


async def test_entries_that_a_received_snapshot_replaced_are_not_claimed():
    config = GroupConfig(snapshot_entries=10, keep_entries=0)
    async with accounts(nodes=3, group_config=config) as (cluster, code):
        code.rejected = {7}
        await pay(cluster, 1, 7)
        await replayed(cluster, 1)
        await cluster.crash(3, keep="all")
        await trio.sleep(10)
        await pay(cluster, *[1, 7] * 12)
        await cluster.start(3)
        await replayed(cluster, 13)
        await pay(cluster, 7)
        await trio.sleep(1)
        [received] = [e for e in cluster.nodes[3].events.of(trioraft.SnapshotSaved) if e.received]
        record = record_of(cluster, 3)
        assert record.since == received.at.index < min(record.raised)[0]
        await deploy(cluster, code, {7})
        await replayed(cluster, 13)


async def test_snapshots_bound_the_file(monkeypatch):
    monkeypatch.setattr(_replay_file, "GROWTH_BYTES_MIN", 1000)
    async with accounts(group_config=GroupConfig(snapshot_entries=20)) as (cluster, code):
        code.rejected = {7}
        await pay(cluster, *[7] * 300)
        await trio.sleep(1)
        assert len(cluster.nodes[1].disk.contents(PATH)) < 2500
        assert len(record_of(cluster).raised) < 60
        await cluster.nodes[1].group().snapshot()
        await pay(cluster, 7)
        await trio.sleep(1)
        await deploy(cluster, code, ())
        await stopped(cluster)


async def test_the_record_is_bounded_without_snapshots(monkeypatch):
    monkeypatch.setattr(_replay_file, "GROWTH_BYTES_MIN", 500)
    monkeypatch.setattr(_replay_file, "RAISED_MAX", 10)
    async with accounts() as (cluster, code):
        code.rejected = {7}
        await pay(cluster, *[7] * 100, 5)
        assert len(record_of(cluster).raised) < 30
        await deploy(cluster, code, {7})
        await replayed(cluster, 5)


async def test_a_failed_write_leaves_no_gap(caplog):
    async def fail(call):
        if "replay" in call.path:
            raise OSError(errno.EIO, "injected")

    async with accounts() as (cluster, code):
        code.rejected = {7}
        await pay(cluster, 100)
        cluster.nodes[1].disk.hook = fail
        await pay(cluster, 7, 900)
        await trio.sleep(5)
        cluster.nodes[1].disk.hook = None
        await pay(cluster, 1)
        await trio.sleep(3)
        assert caplog.text.count("replay.v1 cannot be written") == 1
        await deploy(cluster, code, {7})
        await replayed(cluster, 1001)
        await deploy(cluster, code, {7, 900})
        await stopped(cluster)


async def test_built_in_types_have_no_record():
    async with running_cluster(machine=Counter, nodes=1) as cluster:
        await account(cluster).add(1)
        await cluster.quit(1, crash=True)
        assert "replay.v1" not in cluster.nodes[1].disk.names(BASE)

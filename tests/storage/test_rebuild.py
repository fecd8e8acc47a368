"""Forced recovery and restore: a power failure at any step loses nothing, no node starts in
between, and the next call finishes the work.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from tests.support.storage.kit import BASE, G1, G2, G3, Group, entries, start_group, state_of, wal
from trioraft._errors import StorageError
from trioraft._types import NOTHING, EntryId, GroupKey, Member
from trioraft.core import Compaction, Configuration, EntryKind, HardState
from trioraft.storage import (
    DirectoryStorage,
    DiskCall,
    FileStorage,
    GroupRecord,
    PeerRecord,
    Renewal,
    SimulatedDisk,
    StorageConfig,
    at_work,
    draw_incarnation,
    make_directories,
)
from trioraft.storage._memory import Keep
from trioraft.testing.storage_suite._parts import configuration_entry
from trioraft.wire import SnapshotDecoder, SnapshotEncoder

THREE, ALONE = Configuration.bootstrap({1, 2, 3}), Configuration.bootstrap({1})
JOINT = Configuration({2, 3, 4}, {1, 2, 3}, index=6, founders={1, 2, 3})
OTHER = "other"
KEEPS: tuple[Keep, ...] = ("none", "all", "random")

cuts_every_way = False
"""Whether each step is crashed in every mode, as in `nox -s powercuts`, or the modes rotate."""


def ways(number: int) -> tuple[Keep, ...]:
    """Return the crash modes to test at step `number`."""
    return KEEPS if cuts_every_way else (KEEPS[number % len(KEEPS)],)


async def save_snapshot(group: Group, at: EntryId) -> None:
    encoder = SnapshotEncoder(group.key, at, THREE, compression="none", time=77)
    encoder.add(f"state of {group.key} at {at}")
    await group.save_snapshot(at, encoder.finish())


async def live(storage: DirectoryStorage) -> None:
    """Create three groups.

    Group 1 has a snapshot, a joint configuration and possibly uncommitted entries. Group 2 has its
    whole log. Group 3 needs no recovery.
    """
    group = await start_group(storage, G1)
    await group.write_and_wait(*entries(G1, 1, 6), state=HardState(2, 1))
    await save_snapshot(group, EntryId(1, 4))
    group.log.compact(Compaction(EntryId(1, 4), EntryId(1, 3), 5))
    await group.write_and_wait(configuration_entry(G1, 6, 2, JOINT), *entries(G1, 7, 9, 2))
    group = await start_group(storage, G2)
    await group.write_and_wait(*entries(G2, 1, 4), state=HardState(5, 3))
    group = await start_group(storage, G3)
    await group.write_and_wait(*entries(G3, 1, 3), state=HardState(1, 2))


@asynccontextmanager
async def opened(
    disk: SimulatedDisk, base_dir: str = BASE, kind: type[DirectoryStorage] | None = None
) -> AsyncIterator[DirectoryStorage]:
    if kind is None:
        storage: DirectoryStorage = wal(disk.mount(), seed=disk.rng.randrange(1 << 30))
        if base_dir != BASE:
            storage = type(storage)(StorageConfig(base_dir=base_dir), disk.mount())
    else:
        storage = kind(StorageConfig(base_dir=base_dir), disk.mount())
    async with at_work(storage, 1 if base_dir == BASE else 2, "demo"):
        yield storage


async def recover(disk: SimulatedDisk, kind: type[DirectoryStorage] | None = None) -> None:
    """Like the CLI command, force the recovery of groups 1 and 2, unless already done."""
    async with opened(disk, kind=kind) as storage:
        renewal = Renewal(storage, disk.mount(), 1, "demo", disk.rng.randrange)
        await renewal.finish()
        await renewal.recover(
            {
                group_id: storage
                for group_id in (1, 2)
                if not storage.recovered[group_id].record.key.is_drawn  # type: ignore[union-attr]  # the groups are there
            }
        )


async def contents(disk: SimulatedDisk, kind: type[DirectoryStorage] | None = None) -> dict:  # type: ignore[type-arg]  # a test compares it
    """The snapshots and commands of the groups, without their incarnations."""
    found = {}
    async with opened(disk, kind=kind) as storage:
        for group_id, group in (await state_of(storage)).items():
            assert group.record is not None, group
            state = None
            if group.snapshot != NOTHING:
                reader = await storage.get_log_storage(group_id).snapshots.open(group.snapshot)
                decoder = SnapshotDecoder(reader.size)
                state = list(decoder.feed(await reader.read(0, reader.size)))
                manifest = decoder.finish()
                reader.close()
                assert manifest.group == group.record.key
                assert manifest.time == 77
                if group.record.key.is_drawn:
                    assert manifest.configuration == ALONE
            if group.record.key.is_drawn:
                assert group.record.configuration == ALONE
                assert {each for _, each in group.configurations} <= {ALONE}
            behind = [
                (each.id, each.payload, each.time)
                for each in group.entries
                if each.kind is EntryKind.COMMAND and each.index > group.snapshot.index
            ]
            found[group_id] = (group.snapshot, state, behind)
    return found


@pytest.mark.parametrize("kind", [None, FileStorage])
async def test_forced_recovery_preserves_the_local_replica(
    kind: type[DirectoryStorage] | None,
) -> None:
    disk = SimulatedDisk(random.Random(1))
    async with opened(disk, kind=kind) as storage:
        await live(storage)
    before = await contents(disk, kind)
    assert before[1][1] == ["state of g1 at 4@1"]
    await recover(disk, kind)
    assert await contents(disk, kind) == before
    async with opened(disk, kind=kind) as storage:
        for key in (G1, G2):
            found = storage.recovered[key.group_id]
            assert found.record is not None
            assert found.record.key.incarnation >= 1 << 31
            assert found.durable.hard_state == HardState(found.durable.hard_state.term, None)
        assert storage.recovered[1].durable.outline.last == EntryId(2, 8)
        assert storage.recovered[2].durable.hard_state.term == 6  # a new term
        assert storage.recovered[3].record == GroupRecord(G3, Member(1), THREE)
        assert storage.recovered[3].durable.hard_state == HardState(1, 2)
    assert "unfinished" not in disk.names(BASE)


async def test_power_cuts_at_every_step_of_a_recovery() -> None:
    disk = SimulatedDisk(random.Random(2))
    async with opened(disk) as storage:
        await live(storage)
    before = await contents(disk)
    copies: list[tuple[str, SimulatedDisk]] = []

    async def note(call: DiskCall) -> None:
        copies.append((f"{call.verb} {call.path}", disk.fork(random.Random(len(copies)))))

    disk.hook = note
    await recover(disk)
    disk.hook = None
    assert len(copies) > 60
    refused = 0
    for number, (step, copy) in enumerate(copies):
        for keep in ways(number):
            cut = copy.fork(random.Random(7))
            cut.crash(keep)
            refused += await is_refused(cut)
            await recover(cut)
            assert await contents(cut) == before, (step, keep)
            cut.crash("none")
            assert await contents(cut) == before, (step, keep, "later")
            assert "unfinished" not in cut.names(BASE)
    assert 10 < refused < len(copies) * len(ways(0)) - 10


async def is_refused(disk: SimulatedDisk) -> bool:
    """Return whether startup is rejected; if not, check that each group is intact, old or new."""
    storage = wal(disk.mount(), seed=5)
    try:
        await storage.open(1, "demo")
    except StorageError as error:
        if error.kind != "unfinished":
            raise
        return True
    try:
        found = await state_of(storage)
        assert {1, 2, 3} == {number for number, group in found.items() if group.record}
        assert found[1].entries[-1].id == EntryId(2, 8)
        assert found[2].entries[-1].id == EntryId(1, 3)
    finally:
        await storage.aclose()
    return False


async def test_the_state_may_come_from_another_directory() -> None:
    """This node has only part of the log, and another node's directory has all of it."""
    disk = SimulatedDisk(random.Random(3))
    async with opened(disk, OTHER) as storage:
        await live(storage)
    async with opened(disk) as storage:
        group = await start_group(storage, G1)
        await group.write_and_wait(*entries(G1, 1, 3))
    async with opened(disk) as home, opened(disk, OTHER) as other:
        renewal = Renewal(home, disk.mount(), 1, "demo", disk.rng.randrange)
        await renewal.recover({1: other, 2: other})
        assert set(renewal.renewed) == {1, 2}
        assert home.recovered[1].durable.outline.last == EntryId(2, 8)
        assert home.recovered[1].durable.snapshot == EntryId(1, 4)
        assert home.recovered[2].durable.outline.last == EntryId(1, 3)
        assert other.recovered[1].record is not None  # the source directory is unchanged
        assert other.recovered[1].record.key == G1


async def test_lost_nodes_may_rejoin_with_new_disks() -> None:
    disk = SimulatedDisk(random.Random(4))
    async with opened(disk) as storage:
        await live(storage)
        for node_id in (2, 3, 4):
            await storage.remember_peer(PeerRecord(node_id, "ab" * 16, f"127.0.0.1:{node_id}", 5))
    async with opened(disk) as storage:
        renewal = Renewal(storage, disk.mount(), 1, "demo", disk.rng.randrange)
        await renewal.recover({1: storage, 2: storage})
        assert await renewal.forget_stores() == [4]  # the others are still in group 3
        await renewal.recover({3: storage})
        assert await renewal.forget_stores() == [2, 3]
        assert storage.peers[2] == PeerRecord(2, None, "127.0.0.1:2", 5)


async def test_full_disk_is_reported_and_nothing_is_lost() -> None:
    disk = SimulatedDisk(random.Random(5))
    async with opened(disk) as storage:
        await live(storage)
    before = await contents(disk)
    disk.capacity = disk._used() + 1500
    with pytest.raises(StorageError) as caught:
        await recover(disk)
    assert caught.value.kind == "full"
    disk.capacity = None
    await recover(disk)
    assert await contents(disk) == before


def test_incarnations_are_drawn_above_the_old_one() -> None:
    rng = random.Random(6)
    assert len({draw_incarnation(1, rng.randrange) for _ in range(1000)}) == 1000
    newest = 1
    for _ in range(100):
        drawn = draw_incarnation(newest, rng.randrange)
        assert max(newest + 1, 1 << 31) <= drawn < 1 << 32
        newest = drawn
    assert draw_incarnation((1 << 32) - 2, rng.randrange) == (1 << 32) - 1
    with pytest.raises(StorageError, match="no incarnation is left"):
        draw_incarnation((1 << 32) - 1, rng.randrange)


NEW = ["new/1", "new/2"]


async def make_new(disk: SimulatedDisk) -> None:
    async def fill(base_dir: str) -> None:
        storage = wal(disk.mount(), seed=disk.rng.randrange(1 << 30))
        storage = type(storage)(StorageConfig(base_dir=base_dir), disk.mount())
        async with at_work(storage, NEW.index(base_dir) + 1, "new"):
            for key in (G1, G2):
                await storage.create_group(GroupRecord(key, Member(NEW.index(base_dir) + 1), THREE))

    await make_directories(disk.mount(), "a test", NEW, fill)


async def groups_in(disk: SimulatedDisk, base_dir: str) -> set[int] | None:
    """Return the groups that a node recovers from `base_dir`, or None if startup is rejected."""
    storage = wal(disk.mount())
    storage = type(storage)(StorageConfig(base_dir=base_dir), disk.mount())
    try:
        await storage.open(NEW.index(base_dir) + 1, "new")
    except StorageError as error:
        if error.kind != "unfinished":
            raise
        return None
    try:
        return set(storage.recovered)
    finally:
        await storage.aclose()


async def test_power_cuts_at_every_step_of_new_directories() -> None:
    disk = SimulatedDisk(random.Random(8))
    copies: list[SimulatedDisk] = []

    async def note(_call: DiskCall) -> None:
        copies.append(disk.fork(random.Random(len(copies))))

    disk.hook = note
    await make_new(disk)
    disk.hook = None
    assert len(copies) > 60
    for number, copy in enumerate(copies):
        for keep in ways(number):
            cut = copy.fork(random.Random(7))
            cut.crash(keep)
            started = {
                base_dir: await groups_in(cut.fork(random.Random(1)), base_dir) for base_dir in NEW
            }
            if any(started.values()):  # one is complete, so all are filled
                assert all(groups in ({1, 2}, None) for groups in started.values()), number
            try:
                await make_new(cut)
            except StorageError as error:
                if error.kind != "foreign" or list(started.values()) != [{1, 2}, {1, 2}]:
                    raise
                # All markers were already removed, so the directories were complete.
            assert [await groups_in(cut, base_dir) for base_dir in NEW] == [{1, 2}, {1, 2}], number


async def test_directory_in_use_is_not_modified() -> None:
    disk = SimulatedDisk(random.Random(9))
    async with opened(disk, "new/2") as storage:
        await storage.create_group(GroupRecord(GroupKey(5), Member(2), THREE))
    with pytest.raises(StorageError, match="the directory of a node.*nothing was changed"):
        await make_new(disk)
    assert disk.names("new") == ["2"]
    async with opened(disk, "new/2") as storage:
        assert set(storage.recovered) == {5}


async def test_cancelled_recovery_is_finished_by_the_next_call() -> None:
    disk = SimulatedDisk(random.Random(10))
    async with opened(disk) as storage:
        await live(storage)
    before = await contents(disk)
    for steps in range(5, 90, 7):
        with trio.CancelScope() as scope:

            async def stop(call: DiskCall, last: int = disk._number + steps) -> None:
                if call.number == last:
                    scope.cancel()  # called only within this iteration

            disk.hook = stop
            await recover(disk)
    disk.hook = None
    await recover(disk)
    assert await contents(disk) == before


async def test_corrupt_snapshot_is_detected_before_anything_is_removed() -> None:
    disk = SimulatedDisk(random.Random(11))
    async with opened(disk) as storage:
        await live(storage)
    path = f"{BASE}/group-1/snapshots/4-1.snap"
    data = bytearray(disk.contents(path))
    data[80] ^= 1
    disk.overwrite(path, bytes(data))
    with pytest.raises(StorageError, match="the snapshot of g1: corrupt at offset"):
        await recover(disk)
    async with opened(disk) as storage:
        found = storage.recovered[1]
        assert found.record is not None
        assert found.record.key == G1
        assert found.durable.outline.last == EntryId(2, 8)

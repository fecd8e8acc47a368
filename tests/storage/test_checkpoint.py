"""Checkpoints: no fault during one loses data or restores removed data."""

from __future__ import annotations

import errno
import random
from collections import Counter

import pytest
import trio
import trio.testing

from tests.support.storage.kit import (
    FIRST,
    G1,
    G2,
    LOG,
    SECOND,
    THIRD,
    Group,
    batches,
    entries,
    found_on,
    hold,
    log_of,
    patched,
    read,
    record,
    serving,
    start_group,
    state_of,
    wal,
)
from trioraft._errors import REPLACE_REPLICA, StorageError
from trioraft._types import GroupKey
from trioraft.core import HardState
from trioraft.storage import DiskCall, SimulatedDisk, WalStorage, _committer as committer_module
from trioraft.storage._committer import SyncPoint
from trioraft.storage._group_metadata import GroupMetadata
from trioraft.storage._log_file import decode_batch_header, decode_group_ids
from trioraft.storage._memory import Keep
from trioraft.storage._segment import encode_rewritten

KEEPS: tuple[Keep, ...] = ("none", "all", "random")
GROUPS = [GroupKey(number) for number in range(1, 9)]


@pytest.fixture
def disk() -> SimulatedDisk:
    return SimulatedDisk(random.Random(1))


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a checkpoint of a few groups span several batches."""
    monkeypatch.setattr(committer_module, "CHECKPOINT_BATCH_BYTES", 520)


async def fill(storage: WalStorage) -> dict[int, Group]:
    """Fill the first file with several groups and a tombstone."""
    groups = {key.group_id: await start_group(storage, key) for key in GROUPS}
    for key, group in (await_order := list(zip(GROUPS, groups.values(), strict=True))):
        group.write(*entries(key, 1, 4), state=HardState(key.group_id, key.group_id))
    await await_order[-1][1].write_and_wait(*entries(GROUPS[-1], 4, 6, term=8))
    await storage.remove_group(GROUPS[2])
    await groups[1].write_and_wait(*entries(G1, 4, 5, payload=b"p" * 6000))
    return groups


async def test_new_file_begins_with_metadata_of_all_groups(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount(), max_log_file_size=12_000)
    async with serving(storage):
        groups = await fill(storage)
        assert disk.names(LOG) == ["00000001.wal"]
        await groups[2].write_and_wait(*entries(G2, 4, 6, term=2))
        assert disk.names(LOG) == ["00000001.wal", "00000002.wal"]
        assert storage._opened().metadata_index.files.is_complete(2)
    assert len(batches(disk.contents(SECOND))) == 4, "several for the checkpoint, one for the write"
    expected = await found_on(disk)
    assert expected[3].tombstone == GROUPS[2]
    assert len(expected[2].entries) == 5
    recovery = (await read(disk)).recovery
    assert recovery.metadata_index.files.is_complete(2)
    assert recovery.end.checkpoint_size == batches(disk.contents(SECOND))[-1]


async def test_recovery_can_start_from_any_file_with_a_checkpoint(disk: SimulatedDisk) -> None:
    """A checkpoint holds all metadata: votes, tombstones and configurations.

    Only entries that were not moved are lost with the earlier file, and the error lists them.
    """
    storage = wal(disk.mount(), max_log_file_size=12_000)
    async with serving(storage):
        groups = await fill(storage)
        await groups[2].write_and_wait(*entries(G2, 4, 6, term=2))
        for key in (G1, G2):
            mark, moved = SyncPoint(), (await state_of(storage))[key.group_id].entries
            storage._opened().committer.submit(
                key.group_id, encode_rewritten(key, moved), sync_point=mark
            )
            await mark.wait()
    before = await found_on(disk)
    disk.delete(FIRST)
    after = await found_on(disk)
    assert {number for number in before if before[number] == after[number]} == {1, 2, 3}
    for number in (4, 5, 6, 7):
        assert after[number].failure == (
            f"{SECOND}: corrupt at offset 0: entries 1 to 3 of group {number} are not in any"
            f" file: put the missing file back, or {REPLACE_REPLICA}"
        )
    storage = wal(disk.mount())
    async with serving(storage):
        one = hold(storage, G1)
        await one.write_and_wait(*entries(G1, 5, 7))
        await start_group(storage, GroupKey(3, 2))
    assert log_of(await read(disk), 1) == ["1@1", "2@1", "3@1", "4@1", "5@1", "6@1"]


async def test_log_without_initial_checkpoint_fails_all_groups(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount(), max_log_file_size=12_000)
    async with serving(storage):
        groups = await fill(storage)
        await groups[2].write_and_wait(*entries(G2, 4, 6, term=2))
    disk.delete(FIRST)
    data = disk.contents(SECOND)
    disk.overwrite(SECOND, patched(data, batches(data)[-2] + 100, b"?"))
    log = await read(disk)
    assert log.corruption is not None
    assert (log.corruption.path, "checkpoint" in str(log.corruption)) == (SECOND, True)
    assert log.groups.keys() == {key.group_id for key in GROUPS}
    assert all(group.failure is not None for group in log.groups.values())


async def test_metadata_that_contradicts_the_log_is_corruption(disk: SimulatedDisk) -> None:
    """Simulates a first file restored from a copy, undetected by the sequence numbers."""
    storage = wal(disk.mount(), max_log_file_size=12_000)
    async with serving(storage):
        groups = await fill(storage)
        storage._opened().metadata_index.by_group[1].hard_state = HardState(9, 9)
        storage._opened().metadata_index.by_group[20] = GroupMetadata.live(record(GroupKey(20)))
        storage._opened().metadata_index.checkpoint_cache.forget({1})
        await groups[2].write_and_wait(*entries(G2, 4, 6, term=2))
    log = await read(disk)
    failed = {
        number: str(group.failure)
        for number, group in log.groups.items()
        if group.failure is not None
    }
    assert set(failed) == {1, 20}
    assert "contradicts the preceding log" in failed[1]
    assert "never created" in failed[20]
    assert SECOND in failed[1]
    assert SECOND in failed[20]


# -- crashes ---------------------------------------------------------------------------------------


async def test_a_crash_at_every_operation_of_a_roll_over(
    disk: SimulatedDisk, capsys: pytest.CaptureFixture[str]
) -> None:
    moments: list[tuple[SimulatedDisk, str]] = []
    storage = wal(disk.mount(), max_log_file_size=12_000)
    async with serving(storage):
        groups = await fill(storage)
        before = await state_of(storage)

        async def note(call: DiskCall) -> None:
            moments.append((disk.fork(random.Random(call.number)), f"{call.verb} {call.path}"))

        disk.hook = note
        await groups[2].write_and_wait(*entries(G2, 4, 6, term=2))
        disk.hook = None
        moments.append((disk.fork(random.Random(0)), "the end"))
        after = await state_of(storage)
    counts: Counter[str] = Counter()
    for seed in range(6):
        for moment, step in moments:
            for keep in KEEPS if seed == 0 else KEEPS[2:]:
                twin = moment.fork(random.Random(f"{seed} {step} {keep}"))
                twin.crash(keep)
                counts[keep] += 1
                found = await found_on(twin)
                assert found in (before, after), f"{step}, keeping {keep}"
                assert step != "the end" or found == after
                await _goes_on(twin, found)
    with capsys.disabled():
        print(f" {len(moments)} operations, crashes: {dict(counts)}", end="")


async def _goes_on(disk: SimulatedDisk, found: dict[int, object]) -> None:
    """Check that the log accepts writes, and that an interrupted checkpoint is completed."""
    storage = wal(disk.mount(), max_log_file_size=12_000)
    async with serving(storage):
        await start_group(storage, GroupKey(30))
        newest = storage._opened().metadata_index.files.numbers[-1]
        assert newest == 1 or storage._opened().metadata_index.files.is_complete(newest)
    disk.crash("none")
    after: dict[int, object] = dict(await found_on(disk))
    assert after.pop(30)
    assert after == found


# -- no space --------------------------------------------------------------------------------------


@pytest.mark.parametrize("room", [0, 300, 511, 512, 600, 1024, 1500, 2000, 2700, 3400, 4000, 4600])
async def test_no_space_within_a_checkpoint(disk: SimulatedDisk, room: int) -> None:
    storage = wal(disk.mount(), max_log_file_size=12_000, space_poll_interval=2.0)
    async with serving(storage):
        groups = await fill(storage)
        before = await state_of(storage)
        disk.capacity = disk._used() + room
        last = groups[2].write(*entries(G2, 4, 6, term=2, payload=b"q" * 700))
        await trio.sleep(30)
        assert groups[2].listener.confirmed < last
        assert groups[1].listener.heard[-1] is False
        assert len(disk.names(LOG)) <= 3, "a full disk is not littered with unfinished files"
        for keep in KEEPS:
            twin = disk.fork(random.Random(room))
            twin.crash(keep)
            assert await found_on(twin) == before
        disk.capacity = None
        await trio.sleep(3)
        assert groups[2].listener.confirmed == last
        assert groups[1].listener.heard[-1] is True
        assert storage._opened().metadata_index.files.is_complete(
            storage._opened().metadata_index.files.numbers[-1]
        )
        after = await state_of(storage)
        assert [name for name in disk.names(LOG) if name.endswith(".wal")] == [
            "00000001.wal",
            "00000002.wal",
        ] or room >= 4000
    disk.crash("none")
    assert await found_on(disk) == after
    assert len(after[2].entries) == 5


async def test_an_error_within_a_checkpoint_poisons_the_log(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount(), max_log_file_size=12_000)
    async with serving(storage):
        groups = await fill(storage)
        before = await state_of(storage)

        async def fail(call: DiskCall) -> None:
            if call.verb == "sync" and call.path == SECOND:
                raise OSError(errno.EIO, "simulated")

        disk.hook = fail
        groups[2].write(*entries(G2, 4, 6, term=2))
        await trio.testing.wait_all_tasks_blocked()
        assert isinstance(groups[1].listener.heard[-1], StorageError)
        disk.hook = None
    disk.crash("random")
    assert await found_on(disk) == before


# -- bit rot ---------------------------------------------------------------------------------------


async def test_every_byte_of_a_checkpoint_flipped(disk: SimulatedDisk) -> None:
    """Recovery returns all data or an error with file and offset, with or without older files."""
    storage = wal(disk.mount(), max_log_file_size=12_000)
    async with serving(storage):
        for key in (G1, G2):
            group = await start_group(storage, key)
            await group.write_and_wait(*entries(key, 1, 3))
        await group.write_and_wait(*entries(G2, 3, 4, payload=b"p" * 11_000))
        await group.write_and_wait(*entries(G2, 4, 5))
        for key in (G1, G2):
            mark = SyncPoint()
            moved = (await state_of(storage))[key.group_id].entries[:1000]
            storage._opened().committer.submit(
                key.group_id, encode_rewritten(key, moved), sync_point=mark
            )
            await mark.wait()
    data = disk.contents(SECOND)
    alone = disk.fork(random.Random(2))
    alone.delete(FIRST)
    store_id = data[64:80]
    for twin in (disk, alone):
        whole = await read(twin, store_id)
        assert all(group.failure is None for group in whole.groups.values())
        for place in [*range(80), *range(512, batches(data)[2])]:
            twin.overwrite(
                SECOND, patched(data, place, bytes([data[place] ^ (0x01, 0xFF)[place % 2]]))
            )
            log = await read(twin, store_id)
            assert log.cut is None, place
            failures = [group.failure for group in log.groups.values() if group.failure is not None]
            if log.corruption is not None:
                failures.append(log.corruption)
            for failure in failures:
                assert isinstance(failure, StorageError)
                assert failure.path == SECOND, place
                assert "offset" in str(failure)
            for number, group in whole.groups.items():
                if number not in log.groups:
                    assert log.corruption is not None, place
                elif log.groups[number].failure is None:
                    assert log.groups[number] == group, place
                    assert log.entries[number] == whole.entries[number]


async def test_corruption_in_an_old_file_keeps_all_files(disk: SimulatedDisk) -> None:
    """Checkpoints omit the corrupt group; the others fill many files while the cleaner runs."""
    storage = wal(disk.mount(), max_log_file_size=12_000)
    async with serving(storage):
        await fill(storage)
    data = disk.contents(FIRST)
    disk.overwrite(FIRST, damaged := patched(data, batches(data)[-1] + 3000, b"?"))
    storage = wal(disk.mount(), max_log_file_size=4096, cleaning=True)
    async with serving(storage):
        assert storage.recovered[1].failure is not None
        two = hold(storage, G2)
        for index in range(4, 12):
            await two.write_and_wait(*entries(G2, index, index + 1, term=2, payload=b"p" * 3000))
            two.compact(index)
        await trio.sleep(100)
        assert storage._opened().metadata_index.removable() == []
        count = len(disk.names(LOG))
        assert count > 4
    assert disk.contents(FIRST) == damaged
    storage = wal(disk.mount(), max_log_file_size=4096, cleaning=True)
    async with serving(storage):
        assert storage.recovered[1].failure is not None
        await storage.remove_group(G1)
        two = hold(storage, G2)
        for index in range(12, 18):
            await two.write_and_wait(*entries(G2, index, index + 1, term=2, payload=b"p" * 3000))
            two.compact(index)
        await trio.sleep(100)
        assert FIRST.rsplit("/", 1)[1] not in disk.names(LOG), (
            "healed: nothing is kept for its sake any more"
        )
        assert len(disk.names(LOG)) < count


# -- bounded log size ------------------------------------------------------------------------------


async def test_ST_14_an_idle_group_outlives_fifty_files(disk: SimulatedDisk) -> None:
    """The group keeps its vote, members and entries, although the old files are deleted."""
    storage = wal(disk.mount(), max_log_file_size=4096, cleaning=True)
    async with serving(storage):
        idle, two, three = [await start_group(storage, GroupKey(number)) for number in (1, 2, 3)]
        await idle.write_and_wait(*entries(G1, 1, 6), state=HardState(4, 2))
        before = (await state_of(storage))[1]
        index = 0
        while storage._opened().metadata_index.files.numbers[-1] <= 50:
            index += 1
            for group in (two, three):
                await group.write_and_wait(
                    *entries(group.key, index, index + 1, payload=b"p" * 1500)
                )
                if index % 7 == 0:
                    group.compact(index - 3)
        await trio.sleep(100)
        assert storage._opened().metadata_index.files.numbers[0] > 45
        assert (await state_of(storage))[1] == before
    for _ in range(2):
        disk.crash("none")
        assert (await found_on(disk))[1] == before
    whole, store_id = await read(disk), disk.contents(f"{LOG}/{disk.names(LOG)[0]}")[64:80]
    for name in disk.names(LOG):
        twin = disk.fork(random.Random(3))
        twin.delete(f"{LOG}/{name}")
        assert (await read(twin, store_id)).groups != whole.groups, (
            "each file that is left is needed"
        )


async def test_checkpoint_takes_at_most_half_of_a_file(disk: SimulatedDisk) -> None:
    """Even with small files and a large checkpoint, at least half of each file is new data."""
    storage = wal(disk.mount(), max_log_file_size=4096)
    async with serving(storage):
        for number in range(100):
            await storage.create_group(record(GroupKey(number)))
        group = hold(storage, GroupKey(5))
        for index in range(1, 100):
            await group.write_and_wait(*entries(group.key, index, index + 1, payload=b"p" * 1000))
        end = storage._opened().file.end
        assert end.checkpoint_size > 20_000
        assert end.number < 14
    assert THIRD.rsplit("/", 1)[1] in disk.names(LOG)


# -- bit rot in the only checkpoint ----------------------------------------------------------------


async def only_checkpoint(disk: SimulatedDisk) -> str:
    """Write three groups until the first log file is deleted; return the oldest remaining one."""
    async with serving(storage := wal(disk.mount(), max_log_file_size=4096, cleaning=True)):
        groups = [await start_group(storage, GroupKey(number)) for number in (1, 2, 3)]
        for index in range(1, 12):
            for group in groups:
                await group.write_and_wait(
                    *entries(group.key, index, index + 1, payload=b"p" * 700)
                )
                group.compact(index)
        await trio.sleep(100)
        file = storage._opened().metadata_index.files.numbers[0]
        assert file > 1
    return f"{LOG}/{file:08}.wal"


async def test_corrupt_batch_of_the_only_checkpoint_fails_only_its_groups(
    disk: SimulatedDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(committer_module, "CHECKPOINT_BATCH_BYTES", 1)
    path = await only_checkpoint(disk)
    whole, data = await found_on(disk), disk.contents(path)
    assert [
        set(decode_group_ids(data, offset, decode_batch_header(data, offset, data[32:48])))
        for offset in batches(data)[:4]
    ] == [
        {1},
        {2},
        {3},
        set(),
    ]
    for number in (1, 2, 3):
        twin = disk.fork(random.Random(number))
        twin.overwrite(path, patched(data, batches(data)[number - 1] + 100, b"?"))
        found = await found_on(twin)
        assert found.keys() == {1, 2, 3}
        assert "does not match its checksum" in str(found.pop(number).failure)
        assert found == {other: whole[other] for other in found}
        log = await read(twin)
        assert not log.recovery.metadata_index.files.is_complete(
            log.recovery.metadata_index.files.numbers[0]
        )
        assert log.recovery.metadata_index.removable() == []


async def test_corrupt_header_in_the_only_checkpoint_fails_all_groups(
    disk: SimulatedDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(committer_module, "CHECKPOINT_BATCH_BYTES", 1)
    path = await only_checkpoint(disk)
    data = disk.contents(path)
    for place, number in (
        (0, 1),
        (1, 2),
        (2, 3),
        (3, None),
    ):  # the headers of the three metadata batches and of the end marker
        twin = disk.fork(random.Random(place))
        twin.overwrite(path, patched(data, batches(data)[place] + 1, b"?"))
        found = await found_on(twin)
        assert {1, 2, 3} - {number} <= found.keys()
        assert all(group.failure is not None for group in found.values())

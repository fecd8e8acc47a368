"""`FileStorage` beyond the contract: its layout, and the directories that it rejects."""

from __future__ import annotations

import math
import os
import random
import shutil
import struct
import threading
import zlib
from pathlib import Path

import pytest
import trio
import trio.testing

from tests.support.storage.kit import slow
from trioraft._errors import (
    ConfigError,
    CorruptLogError,
    GroupExistsError,
    InvariantError,
    StorageError,
)
from trioraft._types import EntryId, GroupKey
from trioraft.core import Compaction, HardState, LoadEntries
from trioraft.storage import (
    DiskCall,
    FileStorage,
    MultiRaftStorage,
    RealDisk,
    SimulatedDisk,
    StorageConfig,
    WalStorage,
    inspect_directory,
)
from trioraft.storage._cleaner import Cleaner
from trioraft.storage._log_file import SECTOR
from trioraft.storage._node_directory import parse_node_file
from trioraft.testing.storage_suite._disk_tests import files_of
from trioraft.testing.storage_suite._parts import (
    CLUSTER_ID,
    NODE_ID,
    ONE,
    THREE,
    TWO,
    Found,
    Listener,
    entries,
    entry,
    find,
    hold,
    installing,
    record,
    serving,
    start_group,
)

LOG, OTHER = "data/group-1/wal", "data/group-2/wal"
PAYLOAD = b"what it wrote"
FIRST, SECOND = f"{LOG}/00000001.wal", f"{LOG}/00000002.wal"


@pytest.fixture
def disk() -> SimulatedDisk:
    return SimulatedDisk(random.Random(1), dead_calls="raise")


def on(disk: SimulatedDisk, **options: object) -> FileStorage:
    config = StorageConfig(base_dir="data", **options)  # type: ignore[arg-type]  # loosely typed test value
    return FileStorage(config, disk.mount(), random_bytes=random.Random(0).randbytes)


async def failure_of(disk: SimulatedDisk) -> CorruptLogError | None:
    """Return group 1's recovery failure, and check that no other group has one."""
    storage = on(disk)
    await storage.open(NODE_ID, CLUSTER_ID)
    try:
        failures = {group_id: found.failure for group_id, found in storage.recovered.items()}
        failure = failures.pop(1)
        assert set(failures.values()) <= {None}
        if failure is not None:
            with pytest.raises(CorruptLogError):
                storage.get_log_storage(1)
            assert isinstance(failure, CorruptLogError)
        return failure
    finally:
        await storage.aclose()


async def three_writes(disk: SimulatedDisk) -> bytes:
    """Write to groups 1 and 2, kill the process, and return the contents of group 1's log file.

    Its last batch spans several sectors.
    """
    async with serving(storage := on(disk)):
        one, two = await start_group(storage, ONE), await start_group(storage, TWO)
        await two.write_and_wait(*entries(TWO, 1, 3))
        await one.write_and_wait(*entries(ONE, 1, 4), state=HardState(1, 1))
        await one.write_and_wait(*entries(ONE, 4, 6), state=HardState(2, 3))
        await one.write_and_wait(*entries(ONE, 6, 9, term=2, payload=b"payload " * 80))
        disk.kill()
    return disk.contents(FIRST)


# -- the directory ---------------------------------------------------------------------------------


async def test_everything_of_a_group_is_in_its_own_directory(disk: SimulatedDisk) -> None:
    async with serving(storage := on(disk)):
        for key in (ONE, GroupKey(7)):
            group = await start_group(storage, key)
            await group.write_and_wait(*entries(key, 1, 4))
            await group.save_snapshot(EntryId(1, 3))
    names = ["snapshots/3-1.snap", "wal/00000001.wal"]
    assert files_of(disk, "data") == [
        *(f"data/group-{number}/{name}" for number in (1, 7) for name in names),
        "data/node.toml",
    ]


async def test_full_files_roll_over_and_are_deleted_when_unused(
    disk: SimulatedDisk,
) -> None:
    async with serving(storage := on(disk, max_log_file_size=4096)):
        group = await start_group(storage, ONE)
        for index in range(1, 21):
            await group.write_and_wait(entry(ONE, index, payload=b"x" * 700))
        files = disk.names(LOG)
        assert files[-1] > "00000004.wal"
        await group.save_snapshot(EntryId(1, 18))
        group.log.compact(Compaction(EntryId(1, 18), EntryId(1, 18), 18))
        await group.write_and_wait(entry(ONE, 21))
        await trio.testing.wait_all_tasks_blocked()
        kept = storage._logs[1].metadata_index.files
        assert len(disk.names(LOG)) <= 2
        assert all(kept.groups_in(number) for number in kept.numbers[:-1]), (
            "only what has entries behind 18, or is written to"
        )
        disk.crash("none")
    async with serving(storage := on(disk)):
        assert (await find(storage, ONE)).ids == ["19@1", "20@1", "21@1"]


async def test_a_directory_stays_bounded(disk: SimulatedDisk) -> None:
    """Compactions and installs, over many files."""
    async with serving(storage := on(disk, max_log_file_size=4096)):
        group = await start_group(storage, ONE)
        for index in range(1, 400):
            await group.write_and_wait(entry(ONE, index, payload=b"x" * 300))
            if index % 10 == 0:
                await group.save_snapshot(EntryId(1, index))
                group.log.compact(Compaction(EntryId(1, index), EntryId(1, index - 4), index))
        await group.save_snapshot(EntryId(5, 1000))
        await group.write_and_wait(install=installing(EntryId(5, 1000), record(ONE).configuration))
        await group.write_and_wait(entry(ONE, 1001, 5))
        await trio.testing.wait_all_tasks_blocked()
        assert sum(len(disk.contents(path)) for path in files_of(disk, LOG)) < 20_000
        assert len(disk.names("data/group-1/snapshots")) <= 2


async def only_a_tombstone(disk: SimulatedDisk) -> None:
    """Wait until group 1 has only one log file left, which contains none of its entries."""
    while len(files := files_of(disk, "data/group-1")) > 1 or PAYLOAD in disk.contents(files[0]):
        await trio.lowlevel.checkpoint()
    assert len(disk.contents(files[0])) <= 5 * SECTOR


async def test_a_removed_group_leaves_its_tombstone_only(disk: SimulatedDisk) -> None:
    async with serving(storage := on(disk)):
        group = await start_group(storage, ONE)
        await group.write_and_wait(*entries(ONE, 1, 4, payload=PAYLOAD))
        await group.save_snapshot(EntryId(1, 3))
        late = await group.log.snapshots.create(EntryId(1, 4))
        await storage.remove_group(ONE)
        await only_a_tombstone(disk)
        with pytest.raises(StorageError):
            await late.append(b"late")
        await late.discard()
        with pytest.raises(StorageError):
            await group.log.read(LoadEntries(None, 1, 3, 1000))
        with pytest.raises(InvariantError):
            group.write(*entries(ONE, 4, 5))
    await only_a_tombstone(disk)
    async with serving(storage := on(disk)):
        assert await find(storage, ONE) == Found(None, ONE)
        await trio.testing.wait_all_tasks_blocked()
        assert files_of(disk, "data/group-1") == [SECOND], "nothing is written once more"


async def test_leftovers_of_a_removed_group_are_deleted_at_the_next_start(
    disk: SimulatedDisk,
) -> None:
    async with serving(storage := on(disk)):
        group = await start_group(storage, ONE)
        await group.write_and_wait(*entries(ONE, 1, 4, payload=PAYLOAD))
        await group.save_snapshot(EntryId(1, 3))

        async def crash_once_it_is_gone(call: DiskCall) -> None:
            if call.verb == "remove" and call.path.endswith(".snap"):
                disk.crash("none")

        disk.hook = crash_once_it_is_gone
        await storage.remove_group(ONE)
    disk.hook = None
    assert len(files_of(disk, "data/group-1")) >= 2
    async with serving(storage := on(disk)):
        assert await find(storage, ONE) == Found(None, ONE)
        await only_a_tombstone(disk)


async def test_partially_created_group_is_not_recovered(disk: SimulatedDisk) -> None:
    """The log file was created, but contains only its header."""
    async with serving(storage := on(disk)):

        async def crash(call: DiskCall) -> None:
            if call.verb == "write" and call.path == FIRST:
                disk.crash("all")

        disk.hook = crash
        with pytest.raises(StorageError):
            await storage.create_group(record(ONE))
    disk.hook = None
    assert len(disk.contents(FIRST)) == SECTOR
    async with serving(storage := on(disk)):
        assert dict(storage.recovered) == {}
        await (await start_group(storage, ONE)).write_and_wait(*entries(ONE, 1, 3))
    assert await failure_of(disk) is None


async def test_foreign_directory_is_rejected(tmp_path: Path) -> None:
    files, wal = (StorageConfig(base_dir=tmp_path / name) for name in ("files", "wal"))
    async with serving(WalStorage(wal)):
        pass
    stranger = FileStorage(wal)
    with pytest.raises(StorageError, match="WalStorage") as caught:
        await stranger.open(NODE_ID, CLUSTER_ID)
    assert caught.value.kind == "foreign"
    await stranger.aclose()
    async with serving(storage := FileStorage(files)):
        await storage.create_group(record(ONE))
    (tmp_path / "files" / "node.toml").unlink()
    stranger = FileStorage(files)
    with pytest.raises(StorageError, match="node.toml") as caught:
        await stranger.open(NODE_ID, CLUSTER_ID)
    assert caught.value.kind == "foreign"
    await stranger.aclose()


async def test_lost_shared_log_is_not_mistaken_for_an_empty_directory(
    tmp_path: Path,
) -> None:
    async with serving(WalStorage(config := StorageConfig(base_dir=tmp_path))):
        pass
    shutil.rmtree(tmp_path / "wal")
    with pytest.raises(StorageError, match="WalStorage") as caught:
        await FileStorage(config).open(NODE_ID, CLUSTER_ID)
    assert caught.value.kind == "foreign"


async def test_group_with_a_missing_directory_is_rejected(tmp_path: Path) -> None:
    """The vote is lost, so a re-created group could vote twice in one term."""
    config = StorageConfig(base_dir=tmp_path)
    async with serving(storage := FileStorage(config)):
        await start_group(storage, ONE)
        await start_group(storage, TWO)
    shutil.rmtree(tmp_path / "group-1")
    for _ in range(2):
        async with serving(storage := FileStorage(config)):
            assert isinstance(storage.recovered[1].failure, CorruptLogError)
            assert storage.recovered[2].failure is None
            with pytest.raises(CorruptLogError, match="missing"):
                await storage.create_group(record(ONE))


@pytest.mark.parametrize("name", ["logs/vote.dat", "snapshots/5-1.snap"])
async def test_group_with_files_but_no_log_is_rejected(tmp_path: Path, name: str) -> None:
    """The files are from an older version, or the log is lost; a new group could vote twice."""
    config = StorageConfig(base_dir=tmp_path)
    async with serving(storage := FileStorage(config)):
        await start_group(storage, TWO)
    path = tmp_path / "group-1" / name
    path.parent.mkdir(parents=True)
    path.write_bytes(b"vote")
    report = await inspect_directory(str(tmp_path))
    assert [finding.group_id for finding in report.findings] == [1]
    for _ in range(2):
        async with serving(storage := FileStorage(config)):
            assert storage.recovered[2].failure is None
            with pytest.raises(CorruptLogError, match="missing"):
                await storage.create_group(record(ONE))
    assert path.read_bytes() == b"vote"


async def test_open_and_create_reject_invalid_use(disk: SimulatedDisk) -> None:
    async with serving(storage := on(disk)):
        with pytest.raises(InvariantError):
            await storage.open(NODE_ID, CLUSTER_ID)
        await storage.create_group(record(ONE))
    other = on(disk)
    with pytest.raises(ConfigError):
        await other.open(NODE_ID, "not\nprintable")
    with pytest.raises(InvariantError):
        await other.create_group(record(ONE))


# -- torn writes and corruption --------------------------------------------------------------------


async def test_ST_1_a_torn_tail_is_dropped(disk: SimulatedDisk) -> None:
    """The last batch is truncated at many offsets, or loses any one of its sectors."""
    data = await three_writes(disk)
    start = batches(data)[-1]
    whole = disk.fork(random.Random(0))
    torn = [data[:size] for size in range(start, len(data.rstrip(b"\0")), 37)]
    torn += [
        data[:place] + bytes(SECTOR) + data[place + SECTOR :]
        for place in range(start, len(data), SECTOR)
    ]
    for each in torn:
        twin = whole.fork(random.Random(0))
        twin.overwrite(FIRST, each)
        async with serving(storage := on(twin)):
            found = await find(storage, ONE)
            assert (found.ids[-1], found.hard_state) == ("5@1", HardState(2, 3))
            assert len(twin.contents(FIRST)) == start
            await hold(storage, ONE).write_and_wait(entry(ONE, 6, 2))
        async with serving(storage := on(twin)):
            assert (await find(storage, ONE)).ids[-2:] == ["5@1", "6@2"]


async def test_torn_or_altered_older_batch_is_corruption(disk: SimulatedDisk) -> None:
    data = await three_writes(disk)
    _, first, second, _ = batches(data)
    for damaged, offset in (
        (data[:first] + bytes(SECTOR) + data[first + SECTOR :], first),
        (data[:second] + bytes(SECTOR) + data[second + SECTOR :], second),
        (data[: second + 100] + b"?" + data[second + 101 :], second),
        (data[:first] + data[second:], first),
        (data + b"?", len(data)),
        (data + bytes(SECTOR - 1) + b"?", len(data)),
    ):
        twin = disk.fork(random.Random(0))
        twin.overwrite(FIRST, damaged)
        if offset == len(data) and len(damaged) < len(data) + SECTOR:
            assert await failure_of(twin) is None, "the file ends inside a batch"
            continue
        failure = await failure_of(twin)
        assert failure is not None
        assert (failure.path, failure.offset) == (FIRST, offset)
        assert twin.contents(FIRST) == damaged, "nothing was cut"


@pytest.mark.parametrize("path", [*slow(FIRST), SECOND], ids=["oldest", "newest"])
async def test_every_byte_flipped(disk: SimulatedDisk, path: str) -> None:
    """Recovery returns all data, or an error with path and offset."""
    await three_writes(disk)
    async with serving(storage := on(disk, max_log_file_size=4096)):
        # The first file is full now, so the second one begins with a checkpoint.
        await hold(storage, ONE).write_and_wait(*entries(ONE, 9, 11, term=2, payload=b"x" * 300))
        whole = await find(storage, ONE)
    assert disk.names(LOG) == ["00000001.wal", "00000002.wal"]
    data = disk.contents(path)
    refused = 0
    for place in range(0, len(data), 3):
        disk.overwrite(path, data[:place] + bytes([data[place] ^ 0x10]) + data[place + 1 :])
        storage = on(disk)
        await storage.open(NODE_ID, CLUSTER_ID)
        failure = storage.recovered[1].failure
        if failure is None:
            assert await find(storage, ONE) == whole
        else:
            assert isinstance(failure, CorruptLogError)
            assert failure.path == path
            refused += 1
        await storage.aclose()
    # Only flips in padding may go undetected.
    assert refused > 0.5 * len(range(0, len(data), 3))


@pytest.mark.parametrize(
    "place, source, text",
    [
        pytest.param(slice(None), None, "missing", id="all files"),
        pytest.param(0, None, "missing", id="the oldest file"),
        pytest.param(1, None, "missing", id="a file in the middle"),
        pytest.param(-1, None, "missing", id="the newest file"),
        pytest.param(0, b"", "shorter than its header", id="an empty file"),
        pytest.param(0, 1, "created as number", id="the bytes of another file"),
        pytest.param(0, f"{OTHER}/{{}}", "does not follow", id="a file of another group"),
    ],
)
async def test_missing_or_foreign_log_files_are_rejected(
    disk: SimulatedDisk,
    monkeypatch: pytest.MonkeyPatch,
    place: int | slice,
    source: int | bytes | str | None,
    text: str,
) -> None:
    async def clean_nothing(cleaner: Cleaner) -> None:
        await trio.sleep_forever()

    # Keep all entries in the log files.
    monkeypatch.setattr(Cleaner, "serve", clean_nothing)
    async with serving(storage := on(disk, max_log_file_size=4096)):
        for key in (ONE, TWO):
            group = await start_group(storage, key)
            for index in range(1, 21):
                await group.write_and_wait(entry(key, index, payload=b"x" * 700))
    names = disk.names(LOG)
    assert len(names) > 2
    harmed = names[place] if isinstance(place, slice) else [names[place]]
    for name in harmed:
        match source:
            case None:
                disk.delete(f"{LOG}/{name}")
            case bytes():
                disk.overwrite(f"{LOG}/{name}", source)
            case int():
                disk.overwrite(f"{LOG}/{name}", disk.contents(f"{LOG}/{names[source]}"))
            case str():
                disk.overwrite(f"{LOG}/{name}", disk.contents(source.format(name)))
    before = {name: disk.contents(name) for name in files_of(disk, LOG)}
    failure = await failure_of(disk)
    assert failure is not None
    assert text in str(failure) or "are not in any file" in str(failure)
    assert failure.path.startswith(LOG)
    assert {name: disk.contents(name) for name in files_of(disk, LOG)} == before, (
        "nothing was touched"
    )


async def test_log_of_another_group_is_rejected(disk: SimulatedDisk) -> None:
    """The foreign log is also ignored after the group is removed and re-created."""
    data = await three_writes(disk)
    disk.overwrite(f"{OTHER}/00000001.wal", data)
    async with serving(storage := on(disk)):
        assert set(storage.recovered) == {1, 2}
        assert storage.recovered[1].failure is None
        with pytest.raises(CorruptLogError, match="belongs to group 1"):
            storage.get_log_storage(2)
        await storage.remove_group(TWO)
        again = GroupKey(2, 2)
        await (await start_group(storage, again)).write_and_wait(*entries(again, 1, 3))
    async with serving(storage := on(disk)):
        assert (await find(storage, again)).ids == ["1@1", "2@1"]
        assert set(storage.recovered) == {1, 2}


async def test_wal_storage_rejects_a_file_storage_directory(disk: SimulatedDisk) -> None:
    await three_writes(disk)
    storage = on(disk)
    wal = WalStorage(storage.config, disk=disk.mount())
    with pytest.raises(StorageError, match="open it with FileStorage") as caught:
        await wal.open(1, "suite")
    assert caught.value.kind == "foreign"
    await wal.aclose()
    assert "wal" not in disk.names(storage.config.base_dir)


async def test_corrupt_group_is_repaired_by_removal(disk: SimulatedDisk) -> None:
    await three_writes(disk)
    disk.delete(FIRST)
    async with serving(storage := on(disk)):
        with pytest.raises(CorruptLogError):
            await storage.create_group(record(ONE))
        await storage.remove_group(ONE)
        group = await start_group(storage, GroupKey(1, 2))
        await group.write_and_wait(*entries(group.key, 1, 3))
    async with serving(storage := on(disk)):
        assert (await find(storage, GroupKey(1, 2))).ids == ["1@1", "2@1"]


async def test_entries_corrupted_after_startup_are_not_served(disk: SimulatedDisk) -> None:
    async with serving(storage := on(disk)):
        group = await start_group(storage, ONE)
        await group.write_and_wait(*entries(ONE, 1, 4, payload=b"payload"))
        data = disk.contents(FIRST)
        file = disk._file(FIRST)
        file.data = bytearray(data.replace(b"payload", b"paYload"))
        with pytest.raises(CorruptLogError) as caught:
            await group.log.read(LoadEntries(None, 1, 3, 1000))
        assert caught.value.path == FIRST
        file.data = bytearray(data[:SECTOR])
        with pytest.raises(CorruptLogError):
            await group.log.read(LoadEntries(None, 1, 3, 1000))
        disk.delete(FIRST)
        storage._logs[1].reader.forget(1)  # an open file stays readable
        with pytest.raises(CorruptLogError, match="missing"):
            await group.log.read(LoadEntries(None, 1, 3, 1000))


async def test_file_of_a_newer_format_is_rejected_and_unchanged(disk: SimulatedDisk) -> None:
    await three_writes(disk)
    data = bytearray(disk.contents(FIRST))
    data[12:16] = struct.pack("<I", 9)
    data[8:12] = struct.pack("<I", zlib.crc32(data[12:80]))
    disk.overwrite(FIRST, bytes(data))
    storage = on(disk)
    with pytest.raises(StorageError, match="later version") as caught:
        await storage.open(NODE_ID, CLUSTER_ID)
    assert caught.value.kind == "format"
    await storage.aclose()
    assert disk.contents(FIRST) == data


# -- writing ---------------------------------------------------------------------------------------


async def test_one_sync_for_each_write_and_each_group(disk: SimulatedDisk) -> None:
    async with serving(storage := on(disk)):
        groups = [await start_group(storage, key) for key in (ONE, TWO, THREE)]
        before, count = disk.calls["sync"], storage.sync_count
        for group in groups:
            await group.write_and_wait(*entries(group.key, 1, 4), state=HardState(1, 1))
        assert (disk.calls["sync"] - before, storage.sync_count - count) == (3, 3)
        # Writes queued while a batch is in flight share the next sync.
        for index in range(4, 24):
            groups[0].write(entry(ONE, index))
        await groups[0].listener.wait_confirmed(23)
        assert disk.calls["sync"] - before <= 5


async def test_groups_do_not_wait_for_each_other() -> None:
    """A hung write to one group's file does not block the others."""
    disk = SimulatedDisk(random.Random(1), dead_calls="raise")
    stuck = trio.Event()

    async def hang(call: DiskCall) -> None:
        if call.verb == "write" and call.path == FIRST:
            await stuck.wait()

    async with serving(storage := on(disk)):
        one, two = await start_group(storage, ONE), await start_group(storage, TWO)
        disk.hook = hang
        last = one.write(entry(ONE, 1))
        await two.write_and_wait(entry(TWO, 1))
        assert one.listener.confirmed == 0
        assert storage.sync_age() >= 0.0
        stuck.set()
        await one.listener.wait_confirmed(last)


async def test_queueing_time_does_not_count_as_sync_age(disk: SimulatedDisk) -> None:
    """When many groups write at once, the disk is busy but must not be reported as slow or hung."""
    async with serving(storage := on(disk, shutdown_write_timeout=2.0)):
        groups = [await start_group(storage, GroupKey(number)) for number in range(1, 41)]
        disk.sync_seconds = 1.0
        for group in groups:
            group.write(entry(group.key, 1))
        for _ in range(8):
            await trio.sleep(0.5)
            assert storage.sync_age() <= 1.0
    confirmed = [group for group in groups if group.listener.confirmed]
    assert 0 < len(confirmed) < len(groups)
    assert all(len(group.listener.failures) <= 1 for group in groups)
    assert {error.kind for group in groups for error in group.listener.failures} <= {"closed"}
    disk.sync_seconds = 0.0
    async with serving(storage := on(disk)):
        for group in confirmed:
            assert (await find(storage, group.key)).ids == ["1@1"]


async def test_concurrent_creates_share_node_file_writes(
    disk: SimulatedDisk,
) -> None:
    async with serving(storage := on(disk)):
        written: list[str] = []

        async def note(call: DiskCall) -> None:
            if call.verb == "rename" and call.path == "data/node.toml":
                written.append(call.path)

        disk.hook = note
        async with trio.open_nursery() as nursery:
            for number in range(1, 21):
                nursery.start_soon(storage.create_group, record(GroupKey(number)))
        assert len(written) <= 14
        disk.crash("none")
    assert parse_node_file(disk.contents("data/node.toml"), "").logs.keys() == set(range(1, 21))


async def test_a_log_takes_one_file_and_two_tasks(tmp_path: Path) -> None:
    """Removing the group releases its file descriptor."""

    def count() -> tuple[int, int]:
        return sum(
            1 for _ in Path("/dev/fd").iterdir()
        ), trio.lowlevel.current_statistics().tasks_living

    async with serving(storage := FileStorage(StorageConfig(base_dir=tmp_path))):
        files, tasks = count()
        keys = [GroupKey(number) for number in range(1, 21)]
        for key in keys:
            group = await start_group(storage, key)
            await group.write_and_wait(entry(key, 1))
            await group.log.read(LoadEntries(None, 1, 1, 1000))
        assert count() == (files + 20, tasks + 40)
        for key in keys:
            await storage.remove_group(key)
        with trio.fail_after(10):
            while count()[0] > files:
                await trio.sleep(0.01)


async def test_failed_sync_fails_all_groups(disk: SimulatedDisk) -> None:
    async with serving(storage := on(disk)):
        one, two = await start_group(storage, ONE), await start_group(storage, TWO)
        disk.failing_syncs = 1
        one.write(entry(ONE, 1))
        await two.listener.wait_heard(1)
        assert [len(group.listener.failures) for group in (one, two)] == [1, 1]
        assert storage.sync_age() == math.inf
        with pytest.raises(StorageError):
            await storage.remove_group(TWO)


async def test_write_in_flight_when_another_log_fails_is_not_confirmed(
    disk: SimulatedDisk,
) -> None:
    """Its group was already notified that the storage failed."""
    async with serving(storage := on(disk)):
        one, two = await start_group(storage, ONE), await start_group(storage, TWO)
        go_on = trio.Event()

        async def hang(call: DiskCall) -> None:
            if call.verb == "write" and call.path.startswith(OTHER):
                await go_on.wait()

        disk.hook = hang
        two.write(entry(TWO, 1))
        await trio.testing.wait_all_tasks_blocked()
        disk.failing_syncs = 1
        one.write(entry(ONE, 1))
        await two.listener.wait_heard(1)
        go_on.set()
        await trio.testing.wait_all_tasks_blocked()
        assert (two.listener.confirmed, len(two.listener.failures)) == (0, 1)
        assert not storage.has_room


async def test_full_disk_is_reported_once_to_all_groups(disk: SimulatedDisk) -> None:
    async with serving(storage := on(disk)):
        groups = [await start_group(storage, key) for key in (ONE, TWO, THREE)]
        disk.capacity = 1
        for group in groups[:2]:
            group.write(*entries(group.key, 1, 9, payload=b"x" * 500))
        await trio.sleep(10)
        assert [group.listener.space for group in groups] == [[False]] * 3
        (late := Listener()).space_changed(True)
        storage.get_log_storage(3).attach(late)
        assert late.space == [True, False]
        disk.capacity = None
        for group in groups[:2]:
            await group.listener.wait_confirmed(1)
        assert [group.listener.space for group in groups[:2]] == [[False, True]] * 2
        assert storage.has_room


async def test_invalid_write_fails_only_its_group(disk: SimulatedDisk) -> None:
    async with serving(storage := on(disk)):
        one, two = await start_group(storage, ONE), await start_group(storage, TWO)
        await one.write_and_wait(state=HardState(5, 2))
        one.write(state=HardState(5, 3))
        await one.listener.wait_heard(2)
        assert "second vote" in str(one.listener.failures[0])
        await two.write_and_wait(entry(TWO, 1))
        one.write(entry(ONE, 1, 5))
        await trio.testing.wait_all_tasks_blocked()
        assert one.listener.confirmed == 1
        with pytest.raises(CorruptLogError):
            await one.log.read(LoadEntries(None, 1, 1, 1))


async def test_clean_shutdown_is_durable_without_sync_on_write(disk: SimulatedDisk) -> None:
    async with serving(storage := on(disk, sync_on_write=False)):
        group = await start_group(storage, ONE)
        before = disk.calls["sync"]
        for index in range(1, 5):
            await group.write_and_wait(entry(ONE, index))
        assert disk.calls["sync"] == before
    disk.crash("none")
    async with serving(storage := on(disk)):
        assert len((await find(storage, ONE)).log) == 4


async def test_a_full_disk_at_every_step(disk: SimulatedDisk) -> None:
    """Each step of a rollover fails once with ENOSPC, and the rollover resumes."""
    for step in range(40):
        twin = disk.fork(random.Random(step))
        twin.dead_calls = "raise"
        async with serving(storage := on(twin, max_log_file_size=4096, space_poll_interval=0.001)):
            group = await start_group(storage, ONE)
            for index in range(1, 6):
                await group.write_and_wait(entry(ONE, index, payload=b"x" * 700))
            count = 0

            async def fill_once(call: DiskCall, step: int = step) -> None:
                nonlocal count
                if call.verb in ("create", "write", "rename"):
                    count += 1
                    if count == step:
                        raise OSError(28, "no space")

            twin.hook = fill_once
            for index in range(6, 12):
                await group.write_and_wait(entry(ONE, index, payload=b"x" * 700))
            twin.hook = None
            twin.crash("none")
        async with serving(storage := on(twin)):
            assert len((await find(storage, ONE)).log) == 11


@pytest.mark.real
async def test_hung_write_is_abandoned_at_shutdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The lock is kept, because the thread may still write."""
    from trioraft.storage import _disk

    released, hanging = threading.Event(), threading.Event()
    append = _disk._append

    def append_later(descriptor: int, *rest: object) -> None:
        if hanging.is_set():
            released.wait(20)
        append(descriptor, *rest)  # type: ignore[arg-type]  # loosely typed test value

    config = StorageConfig(base_dir=tmp_path / "data", shutdown_write_timeout=0.05)
    storage = FileStorage(config, RealDisk(io_uring=False))
    monkeypatch.setattr(_disk, "_append", append_later)
    try:
        with trio.fail_after(10):
            async with serving(storage):
                group = await start_group(storage, ONE)
                hanging.set()
                group.write(entry(ONE, 1))
                await trio.testing.wait_all_tasks_blocked()
            assert [error.kind for error in group.listener.failures] == ["hung"]
            other = FileStorage(config)
            with pytest.raises(StorageError) as caught:
                await other.open(NODE_ID, CLUSTER_ID)
            assert caught.value.kind == "locked"
    finally:
        released.set()


@pytest.mark.real
async def test_real_files_of_a_killed_process(tmp_path: Path) -> None:
    """A copy of the directory, taken at any moment, is what a killed process leaves."""
    storage: MultiRaftStorage = FileStorage(
        StorageConfig(base_dir=tmp_path / "0", max_log_file_size=4096)
    )
    confirmed = 0
    for number in range(1, 6):
        async with serving(storage):
            group = await start_group(storage, ONE)
            found = await find(storage, ONE)
            assert len(found.log) >= confirmed
            for index in range(len(found.log) + 1, len(found.log) + 15):
                group.write(entry(ONE, index, payload=os.urandom(200)))
                await trio.lowlevel.checkpoint()
            await group.listener.wait_confirmed(7)
            confirmed = len(found.log) + 7
            shutil.copytree(tmp_path / str(number - 1), tmp_path / str(number))
        storage = FileStorage(
            StorageConfig(base_dir=tmp_path / str(number), max_log_file_size=4096)
        )


def batches(data: bytes) -> list[int]:
    return [
        offset
        for offset in range(SECTOR, len(data), SECTOR)
        if data.startswith(b"TRIORBAT", offset)
    ]


# -- removals --------------------------------------------------------------------------------------


@pytest.mark.parametrize("asked", [ONE, GroupKey(1, 7)], ids=str)
async def test_corrupt_group_cannot_be_recreated_with_its_old_incarnation(
    disk: SimulatedDisk, asked: GroupKey
) -> None:
    """The group's creation record is corrupt, but the rest of its log shows the incarnation."""
    key = GroupKey(1, 5)
    async with serving(storage := on(disk)):
        group = await start_group(storage, key)
        await group.write_and_wait(*entries(key, 1, 4), state=HardState(9, 2))
    data = disk.contents(FIRST)
    place = batches(data)[0] + 100
    disk.overwrite(FIRST, data[:place] + b"?" + data[place + 1 :])
    async with serving(storage := on(disk)):
        assert storage.recovered[1].record is None
        await storage.remove_group(asked)
        assert storage.recovered[1].tombstone == max(asked, key)
        with pytest.raises(GroupExistsError):
            await storage.create_group(record(key))


@pytest.mark.parametrize("seed", range(8))
async def test_power_failure_during_recovery_from_a_kill_during_removal(seed: int) -> None:
    """The tombstone file's name is not durable yet, so the files it supersedes must be kept."""
    disk = SimulatedDisk(random.Random(seed), dead_calls="raise")
    async with serving(storage := on(disk)):
        group = await start_group(storage, ONE)
        await group.write_and_wait(*entries(ONE, 1, 5), state=HardState(3, 2))

        async def kill(call: DiskCall) -> None:
            if call.verb == "sync_directory" and call.path == LOG:
                disk.hook = None
                disk.kill()

        disk.hook = kill
        await storage.remove_group(ONE)
        while disk.hook is not None:
            await trio.lowlevel.checkpoint()

    async def cut(call: DiskCall) -> None:
        if call.verb == "sync_directory" and call.path == LOG:
            disk.hook = None
            disk.crash("random")

    disk.hook = cut
    storage = on(disk)
    with pytest.raises(StorageError):
        await storage.open(NODE_ID, CLUSTER_ID)
    await storage.aclose()
    assert await failure_of(disk) is None
    async with serving(storage := on(disk)):
        assert await find(storage, ONE) == Found(None, ONE)
        await only_a_tombstone(disk)


async def test_twenty_digit_group_id_is_recovered(disk: SimulatedDisk) -> None:
    key = GroupKey((1 << 64) - 1)
    async with serving(storage := on(disk)):
        await start_group(storage, key)
    async with serving(storage := on(disk)):
        assert storage.recovered[key.group_id].record == record(key)


async def test_entries_truncated_during_a_read_are_not_returned(disk: SimulatedDisk) -> None:
    """This holds even if no new entries replace the truncated ones."""
    async with serving(storage := on(disk, max_log_file_size=4096)):
        group = await start_group(storage, ONE)
        for index in range(1, 9):
            await group.write_and_wait(entry(ONE, index, payload=b"x" * 900))
        reads = 0

        async def truncate(call: DiskCall) -> None:
            nonlocal reads
            reads += call.verb == "read"
            if reads == 2:
                disk.hook = None
                await group.write_and_wait(entry(ONE, 2, 2))

        disk.hook = truncate
        found = await group.log.read(LoadEntries(None, 1, 8, 1 << 20))
        assert reads == 2
        assert [str(each.id) for each in found] in (["1@1"], ["1@1", "2@2"])

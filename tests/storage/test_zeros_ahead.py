"""Preallocated zeros are never read as data, and are always truncated eventually."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from tests.support.storage.kit import (
    FIRST,
    G1,
    LOG,
    Group,
    found_on,
    read,
    serving,
    start_group,
    wal,
)
from trioraft.storage import (
    DiskCall,
    SimulatedDisk,
    StorageConfig,
    WalStorage,
    _recovery,
    inspect_directory,
)
from trioraft.storage._log_file import AHEAD_BYTES_MAX, SECTOR
from trioraft.storage._memory import Keep
from trioraft.storage.offline._read_only_disk import ReadOnlyDisk
from trioraft.testing.storage_suite._parts import entry

LARGE = b"L" * (100 << 10)
"""After a batch of this size, the file is large enough for preallocation."""
KEEPS: tuple[Keep, ...] = ("none", "all", "random", "random", "random")


@pytest.fixture
def disk() -> SimulatedDisk:
    return SimulatedDisk(random.Random(1))


async def begin(storage: WalStorage, payload: bytes = LARGE) -> Group:
    """Write a large entry and a small one."""
    group = await start_group(storage, G1)
    await group.write_and_wait(entry(G1, 1, payload=payload))
    await group.write_and_wait(entry(G1, 2))
    return group


async def zeros_in(disk: SimulatedDisk) -> int:
    end = (await read(disk)).end
    rest = disk.contents(f"{LOG}/{end.number:08}.wal")[end.size :]
    assert not any(rest)
    return len(rest)


async def test_small_batches_do_not_make_the_file_longer(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        group = await begin(storage)
        size = len(disk.contents(FIRST))
        assert 8 * SECTOR <= await zeros_in(disk) <= size // 8
        for index in range(3, 10):
            await group.write_and_wait(entry(G1, index))
        assert len(disk.contents(FIRST)) == size
    assert await zeros_in(disk) == 0, "an orderly end cuts them off"


@pytest.mark.parametrize(
    ("payload", "options", "zeros"),
    [
        (b"small", {}, 0),
        (LARGE, {"sync_on_write": False}, 0),
        (LARGE, {"max_log_file_size": len(LARGE) + 8 * SECTOR}, 0),
        (LARGE * 30, {}, AHEAD_BYTES_MAX),
    ],
    ids=["a small file", "without syncs", "a file that is nearly full", "a large file"],
)
async def test_zeros_are_bounded(
    disk: SimulatedDisk, payload: bytes, options: dict[str, Any], zeros: int
) -> None:
    storage = wal(disk.mount(), **options)
    async with serving(storage):
        await begin(storage, payload)
        assert await zeros_in(disk) == zeros


async def test_large_batches_get_no_zeros(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        group = await start_group(storage, G1)
        for index in range(1, 30):
            await group.write_and_wait(entry(G1, index, payload=LARGE))
        assert await zeros_in(disk) == 0


async def test_a_power_cut_at_any_step_loses_nothing_that_was_confirmed(
    disk: SimulatedDisk,
) -> None:
    """Zeros are preallocated, used up, preallocated again, and truncated at rollover and close."""
    moments: list[tuple[SimulatedDisk, int]] = []
    confirmed = 2

    async def note(call: DiskCall) -> None:
        for keep in KEEPS:
            moments.append((disk.fork(random.Random(len(moments))), confirmed))
            moments[-1][0].crash(keep)

    storage = wal(disk.mount())
    async with serving(storage):
        group = await begin(storage)
        disk.hook = note
        for index in range(3, 18):
            storage._opened().file.is_finished = index == 15
            payload = LARGE if index == 15 else b"p" * 900
            await group.write_and_wait(entry(G1, index, payload=payload))
            confirmed = index
    assert len(disk.names(LOG)) == 2
    for after, least in moments:
        found = (await found_on(after))[1]
        assert found.failure is None
        assert len(found.entries) in (least, least + 1)
        assert await zeros_in(after) == 0, "a start cuts them off"


async def test_corruption_before_the_zeros_is_not_mistaken_for_a_torn_write(
    disk: SimulatedDisk,
) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        await begin(storage)
        disk = disk.fork(random.Random(2))
    data = bytearray(disk.contents(FIRST))
    data[(await read(disk)).end.size - SECTOR + 100] ^= 1
    disk.overwrite(FIRST, bytes(data))
    assert "does not match its checksum" in str((await found_on(disk))[1].failure)


@pytest.mark.parametrize("room", [4 * SECTOR, 4 * SECTOR + 100])
async def test_disk_without_space_for_zeros_accepts_batches_that_fit(
    disk: SimulatedDisk, room: int
) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        group = await start_group(storage, G1)
        await group.write_and_wait(entry(G1, 1, payload=LARGE))
        disk.capacity = disk._used() + room
        with trio.fail_after(60):
            for index in range(2, 6):
                await group.write_and_wait(entry(G1, index))
            assert False not in group.listener.heard, "the disk was not full yet"
            last = group.write(entry(G1, 6))
            await trio.sleep(10)
            assert storage.is_full
            disk.capacity = None
            await group.listener.wait_confirmed(last)
    disk.crash("none")
    assert len((await found_on(disk))[1].entries) == 6


async def test_inspection_ignores_batches_that_overwrite_zeros_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise it would find zeros followed by a batch, and report corruption."""
    storage, read_file = WalStorage(StorageConfig(base_dir=tmp_path)), ReadOnlyDisk.read_file
    last = 2

    async def read_and_write(self: ReadOnlyDisk, path: str, **options: Any) -> bytes:
        nonlocal last
        data = await read_file(self, path, **options)
        for _ in range(3 if path.endswith(".wal") and not any(data[-SECTOR:]) else 0):
            last += 1
            await group.write_and_wait(entry(G1, last))
        return data

    with trio.fail_after(60):
        async with serving(storage):
            group = await begin(storage)
            monkeypatch.setattr(_recovery, "PIECE_BYTES", SECTOR)
            monkeypatch.setattr(ReadOnlyDisk, "read_file", read_and_write)
            report = await inspect_directory(str(tmp_path), deep=True)
    assert last > 2
    assert report.findings == []
    assert any("has changed since it was read" in note.text for note in report.notes)

"""Reading entries from any file, within limits and during writes, and detecting corruption."""

from __future__ import annotations

import random

import attrs
import pytest
import trio
import trio.testing

from tests.support.storage.kit import (
    FIRST,
    G1,
    G2,
    LOG,
    SECOND,
    Group,
    batches,
    entries,
    hold,
    installing,
    patched,
    serving,
    start_group,
    wal,
)
from trioraft._errors import CorruptLogError, StorageError
from trioraft._types import EntryId, GroupKey
from trioraft.core import Entry, LoadEntries
from trioraft.storage import DiskCall, SimulatedDisk, WalStorage, _group_log as log_reader_module
from trioraft.storage._committer import SyncPoint
from trioraft.storage._group_log import READ_BYTES_MAX
from trioraft.storage._read_pacer import INLINE_READS_MAX, RECORD_WORK, SHARED_WORK
from trioraft.storage._segment import encode_rewritten
from trioraft.testing.storage_suite._parts import entry

EVERYTHING = 1 << 40


@pytest.fixture
def disk() -> SimulatedDisk:
    return SimulatedDisk(random.Random(1))


async def load(group: Group, first: int, last: int, bytes_max: int = EVERYTHING) -> list[str]:
    return [str(found) for found in await group.log.read(LoadEntries(None, first, last, bytes_max))]


async def bypass_cache(call: DiskCall) -> None:
    """A simulated disk with a hook has no page cache."""


def ids(low: int, high: int, term: int = 1) -> list[str]:
    return [f"{index}@{term}" for index in range(low, high)]


async def test_everything_that_was_written_is_read_from_anywhere(disk: SimulatedDisk) -> None:
    rng = random.Random(5)
    written: dict[int, list[Entry]] = {1: [], 2: []}
    at_once = 0
    storage = wal(disk.mount(), max_log_file_size=8192)
    async with serving(storage):
        groups = {1: await start_group(storage, G1), 2: await start_group(storage, G2)}
        for _ in range(60):
            number = rng.choice((1, 2))
            first = len(written[number]) + 1
            new = entries(
                groups[number].key,
                first,
                first + rng.randint(1, 4),
                payload=rng.randbytes(rng.choice((0, 40, 900))),
            )
            await groups[number].write_and_wait(*new)
            written[number] += new
        assert len(disk.names(LOG)) > 4
        for life in range(2):
            for _ in range(200):
                number = rng.choice((1, 2))
                log = written[number]
                first = rng.randint(1, len(log))
                last = rng.randint(first, len(log))
                bytes_max = rng.choice((0, 1, 50, 1000, 5000, EVERYTHING))
                wanted = LoadEntries(None, first, last, bytes_max)
                found = await groups[number].log.read(wanted)
                assert groups[number].log.read_at_once(wanted) in (found, None)
                at_once += groups[number].log.read_at_once(wanted) is not None
                expected, size = log[first - 1 : last], 0
                assert list(found) == expected[: len(found)]
                assert [each.record for each in found] == [
                    each.record for each in expected[: len(found)]
                ]
                assert found
                size = sum(len(each.payload) for each in found)
                assert len(found) == 1 or size <= bytes_max
                assert (
                    len(found) == len(expected)
                    or size + len(expected[len(found)].payload) > bytes_max
                ), "as many as fit"
            if life == 0:
                await storage.aclose()
                disk.kill()
                storage = wal(disk.mount(), seed=2, max_log_file_size=8192)
                await storage.open(1, "demo")
                groups = {number: hold(storage, group.key) for number, group in groups.items()}
    await storage.aclose()
    assert at_once > 100


async def test_reading_outside_the_log_returns_nothing(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        group = await start_group(storage, G1)
        assert await load(group, 1, 5) == []
        await group.write_and_wait(*entries(G1, 1, 9))
        group.compact(4)
        await group.write_and_wait()
        assert await load(group, 4, 9) == []
        assert await load(group, 9, 12) == []
        assert await load(group, 5, 12) == ids(5, 9)
        await group.write_and_wait(install=installing(EntryId(1, 6)))
        assert await load(group, 6, 8) == []
        assert await load(group, 7, 8) == ids(7, 9)
        await storage.remove_group(G1)
        with pytest.raises(StorageError, match="removed"):
            await load(group, 7, 8)


async def test_nearby_entries_are_fetched_in_one_read(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        one, two = await start_group(storage, G1), await start_group(storage, G2)
        for index in range(1, 31):
            await one.write_and_wait(*entries(G1, index, index + 1))
            await two.write_and_wait(
                *entries(G2, index, index + 1, payload=bytes(40_000 if index == 20 else 10))
            )
        disk.calls.clear()
        disk.hook = bypass_cache
        assert await load(one, 1, 19) == ids(1, 20)
        assert disk.calls == {"open": 1, "read": 1}
        assert await load(one, 2, 30) == ids(2, 31)
        assert disk.calls == {"open": 1, "read": 3}, "the file is open; a gap of 40 kB is left out"
        assert await load(one, 5, 30, bytes_max=1) == ids(5, 6)
        assert disk.calls["read"] == 4


async def test_a_small_piece_of_a_large_write_reads_little(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    sizes: list[int] = []
    async with serving(storage):
        group = await start_group(storage, G1)
        await group.write_and_wait(*entries(G1, 1, 101, payload=bytes(20_000)))
        mount = storage._opened().reader._disk
        read, disk.hook = mount.read, bypass_cache

        async def measured(file: object, offset: int, size: int) -> bytes:
            sizes.append(size)
            return await read(file, offset, size)  # type: ignore[arg-type]  # loosely typed test value

        mount.read = measured  # type: ignore[method-assign]  # replaced on purpose
        for first in (1, 50, 100):
            assert await load(group, first, 100, bytes_max=20_000) == ids(first, first + 1)
    assert len(sizes) == 3
    assert max(sizes) <= 300_000


async def passes_to_load(*groups: Group, last: int) -> int:
    """Load the logs of all groups concurrently, and count the passes of the event loop."""
    passes, pending = 0, len(groups)

    async def load_all(group: Group) -> None:
        nonlocal pending
        assert await load(group, 1, last) == ids(1, last + 1)
        pending -= 1

    async with trio.open_nursery() as nursery:
        for group in groups:
            nursery.start_soon(load_all, group)
        while pending:
            passes += 1
            await trio.lowlevel.checkpoint()
    return passes


async def groups_with(storage: WalStorage, groups: int, last: int, size: int) -> list[Group]:
    started = [await start_group(storage, GroupKey(number + 1)) for number in range(groups)]
    for group in started:
        for first in range(1, last, 100):
            await group.write_and_wait(*entries(group.key, first, first + 100, payload=bytes(size)))
        await load(group, 1, 1)  # opens the file
    return started


@pytest.mark.real
async def test_a_lone_read_of_two_megabytes_takes_few_passes_and_no_thread(
    disk: SimulatedDisk,
) -> None:
    async with serving(storage := wal(disk.mount())):
        groups = await groups_with(storage, 1, 500, 4096)
        disk.calls.clear()
        assert await passes_to_load(*groups, last=500) <= 4
        assert not disk.calls


async def test_concurrent_reads_share_the_work_of_a_pass(disk: SimulatedDisk) -> None:
    last = 2 * SHARED_WORK // RECORD_WORK // 100 * 100
    async with serving(storage := wal(disk.mount())):
        groups = await groups_with(storage, INLINE_READS_MAX, last, 1)
        together = await passes_to_load(*groups, last=last)
        assert 2 * INLINE_READS_MAX - 1 <= together <= 2 * INLINE_READS_MAX + 4
        assert await passes_to_load(groups[0], last=last) <= 5, "the shares were given back"


@pytest.mark.real
async def test_many_concurrent_reads_go_through_the_disk_threads(disk: SimulatedDisk) -> None:
    async with serving(storage := wal(disk.mount())):
        groups = await groups_with(storage, 20, 100, 1)
        disk.calls.clear()
        await passes_to_load(*groups, last=100)
        assert disk.calls == {"read": 20}


async def test_a_read_continues_beyond_the_extents_of_one_plan(
    disk: SimulatedDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_reader_module, "PLAN_EXTENTS_MAX", 2)
    async with serving(storage := wal(disk.mount())):
        (group,) = await groups_with(storage, 1, 500, 1)
        disk.calls.clear()
        disk.hook = bypass_cache
        assert await load(group, 1, 500) == ids(1, 501)
        assert disk.calls == {"read": 3}


async def test_read_at_once_declines_widely_scattered_entries(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    sizes: list[int] = []
    async with serving(storage):
        one, two = await start_group(storage, G1), await start_group(storage, G2)
        for index in range(1, 101):
            await one.write_and_wait(*entries(G1, index, index + 1))
            await two.write_and_wait(*entries(G2, index, index + 1, payload=bytes(30_000)))
        await load(one, 1, 1)  # the file is open now
        mount = storage._opened().reader._disk
        read_at_once = mount.read_at_once

        def measured(file: object, offset: int, size: int) -> bytes | None:
            sizes.append(size)
            return read_at_once(file, offset, size)  # type: ignore[arg-type]  # loosely typed test value

        mount.read_at_once = measured  # type: ignore[method-assign]  # replaced on purpose
        assert one.log.read_at_once(LoadEntries(None, 1, 20, EVERYTHING)) is not None
        assert sum(sizes) <= READ_BYTES_MAX
        sizes.clear()
        assert one.log.read_at_once(LoadEntries(None, 1, 100, EVERYTHING)) is None
        assert sum(sizes) <= READ_BYTES_MAX


async def test_open_files_are_bounded_and_deleted_ones_are_closed(
    disk: SimulatedDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_reader_module, "FILES_OPEN_MAX", 2)
    storage = wal(disk.mount(), max_log_file_size=4096)
    closed: list[str] = []
    async with serving(storage):
        group = await start_group(storage, G1)
        for index in range(1, 7):
            await group.write_and_wait(*entries(G1, index, index + 1, payload=b"p" * 5000))
        mount = storage._opened().reader._disk
        close = mount.close

        def note(file: object) -> None:
            closed.append(file.path)  # type: ignore[attr-defined]  # the concrete type has it
            close(file)  # type: ignore[arg-type]  # loosely typed test value

        mount.close = note  # type: ignore[method-assign]  # replaced on purpose
        disk.calls.clear()
        for index in (1, 2, 3, 2, 1):
            assert await load(group, index, index) == ids(index, index + 1)
        assert disk.calls["open"] == 4
        assert closed == [FIRST, f"{LOG}/00000003.wal"]
        storage._opened().reader.forget(2)
        assert closed[-1] == SECOND
        storage._opened().reader.forget(2)
        storage._opened().reader.close()
        assert sorted(closed[2:]) == [FIRST, SECOND]


@pytest.mark.real
async def test_a_file_that_is_removed_while_it_is_read_is_closed_by_its_reader(
    disk: SimulatedDisk,
) -> None:
    storage = wal(disk.mount(), max_log_file_size=4096)
    async with serving(storage):
        group = await start_group(storage, G1)
        await group.write_and_wait(*entries(G1, 1, 2, payload=b"p" * 5000))
        await group.write_and_wait(*entries(G1, 2, 3))
        reached, may_pass = trio.Event(), trio.Event()

        async def hold_reads(call: DiskCall) -> None:
            if call.verb == "read":
                reached.set()
                await may_pass.wait()

        closed: list[str] = []
        mount = storage._opened().reader._disk
        close = mount.close
        mount.close = lambda file: (closed.append(file.path), close(file))[1]  # type: ignore[method-assign]  # replaced on purpose
        disk.hook = hold_reads
        async with trio.open_nursery() as nursery:
            nursery.start_soon(load, group, 1, 1)
            await reached.wait()
            storage._opened().reader.forget(1)
            assert closed == [], "a thread is reading it"
            may_pass.set()
        assert closed == [FIRST]
        disk.hook = None


async def test_entries_moved_during_a_read_are_read_from_the_new_location(
    disk: SimulatedDisk,
) -> None:
    """The old file is deleted after the entries are located, but before they are read."""
    storage = wal(disk.mount(), max_log_file_size=4096)
    async with serving(storage):
        group = await start_group(storage, G1)
        await group.write_and_wait(old := entries(G1, 1, 2, payload=b"p" * 5000)[0])
        await group.write_and_wait(*entries(G1, 2, 3))

        async def move(call: DiskCall) -> None:
            if call.verb == "open" and call.path == FIRST:
                disk.hook = None
                mark = SyncPoint()
                storage._opened().committer.submit(1, encode_rewritten(G1, [old]), sync_point=mark)
                await mark.wait()
                assert storage._opened().metadata_index.removable() == [1]
                storage._opened().metadata_index.files.remove(1)
                disk.delete(FIRST)

        disk.hook = move
        assert await load(group, 1, 2) == ids(1, 3)
        assert storage._opened().metadata_index.files.numbers == [2]


async def test_entries_overwritten_during_a_read_are_not_returned(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        group = await start_group(storage, G1)
        await group.write_and_wait(*entries(G1, 1, 9))

        async def replace(call: DiskCall) -> None:
            if call.verb == "read":
                disk.hook = None
                await group.write_and_wait(*entries(G1, 5, 8, term=2))

        disk.hook = replace
        found = await load(group, 3, 8)
        assert found in (ids(3, 5), ids(3, 5) + ids(5, 8, term=2))
        assert await load(group, 3, 8) == ids(3, 5) + ids(5, 8, term=2)


@pytest.mark.parametrize("kind", ["flip", "cut", "missing", "other"])
async def test_corrupt_entries_are_rejected_with_path_and_offset(
    disk: SimulatedDisk, kind: str
) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        group, other = await start_group(storage, G1), await start_group(storage, G2)
        await other.write_and_wait(*entries(G2, 1, 4))
        await group.write_and_wait(*entries(G1, 1, 4))
        await group.write_and_wait(*entries(G1, 4, 7))
        (extent,) = [
            each
            for each in storage._opened().metadata_index.by_group[1].extents_in(1)
            if each.first == 1
        ]
        data = disk.contents(FIRST)
        if kind == "flip":
            disk.overwrite(FIRST, patched(data, extent.offset + 60, b"?"))
        elif kind == "cut":
            disk.overwrite(FIRST, data[: extent.offset + 60])
        elif kind == "missing":
            disk.delete(FIRST)
        else:
            records = b"".join(each.record for each in entries(G2, 1, 4))
            disk.overwrite(FIRST, patched(data, extent.offset, records))
        with pytest.raises(CorruptLogError) as caught:
            await load(group, 1, 3)
        assert (caught.value.path, caught.value.offset) == (FIRST, extent.offset)
        assert FIRST in str(caught.value)
        assert group.log.read_at_once(LoadEntries(None, 1, 3, EVERYTHING)) is None


@pytest.mark.parametrize("wrong", [(2, 1, 1), (1, 3, 1), (1, 2, 2)])
async def test_records_with_the_wrong_id_are_rejected(
    disk: SimulatedDisk, wrong: tuple[int, int, int]
) -> None:
    """Simulates a misdirected write: each record has a valid checksum."""
    storage = wal(disk.mount())
    async with serving(storage):
        group = await start_group(storage, G1)
        await group.write_and_wait(*entries(G1, 1, 3, payload=b"same size"))
        (extent,) = storage._opened().metadata_index.by_group[1].extents_in(1)
        first, second, term = wrong
        records = (
            entry(G1, first, term, b"same size").record
            + entry(G1, second, term, b"same size").record
        )
        disk.overwrite(FIRST, patched(disk.contents(FIRST), extent.offset, records))
        with pytest.raises(CorruptLogError) as caught:
            await load(group, 1, 2)
        assert (caught.value.path, caught.value.offset) == (FIRST, extent.offset)


async def test_disk_error_is_reported_as_an_io_error(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        group = await start_group(storage, G1)
        await group.write_and_wait(*entries(G1, 1, 4))

        async def fail(call: DiskCall) -> None:
            if call.verb == "read":
                raise OSError(5, "simulated")

        disk.hook = fail
        with pytest.raises(StorageError, match="simulated") as caught:
            await load(group, 1, 3)
        assert (caught.value.kind, caught.value.path) == ("io", FIRST)
        disk.hook = None
        assert await load(group, 1, 3) == ids(1, 4), "and may be tried again"


async def test_every_byte_of_a_write_flipped(disk: SimulatedDisk) -> None:
    """Reads on a running node skip the batch checksum, but still return correct data or raise."""
    storage = wal(disk.mount())
    async with serving(storage):
        group = await start_group(storage, G1)
        await group.write_and_wait(*(written := entries(G1, 1, 4)))
        data = disk.contents(FIRST)
        refused = 0
        for place in range(batches(data)[-1], len(data)):
            disk.overwrite(FIRST, patched(data, place, bytes([data[place] ^ 0x10])))
            storage._opened().reader.close()
            try:
                found = await group.log.read(LoadEntries(None, 1, 3, EVERYTHING))
            except CorruptLogError as error:
                refused += error.path == FIRST
            else:
                assert found == written
        assert refused == sum(len(each.record) for each in written)


@attrs.define
class Slow:
    """A disk hook that blocks reads until `may_pass` is set."""

    may_pass: trio.Event = attrs.Factory(trio.Event)

    async def __call__(self, call: DiskCall) -> None:
        if call.verb == "read":
            await self.may_pass.wait()


async def test_slow_read_does_not_block_writes(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        one, two = await start_group(storage, G1), await start_group(storage, G2)
        await one.write_and_wait(*entries(G1, 1, 4))
        disk.hook = slow = Slow()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(load, one, 1, 3)
            await trio.testing.wait_all_tasks_blocked()
            await two.write_and_wait(*entries(G2, 1, 4))
            await one.write_and_wait(*entries(G1, 4, 5))
            slow.may_pass.set()
        disk.hook = None

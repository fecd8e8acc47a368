"""`CheckpointCache`: most metadata is encoded ahead of a checkpoint, and is never stale."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.storage.kit import LOG, Group, entries, found_on, hold, record, serving, wal
from trioraft._types import GroupId, GroupKey
from trioraft.core import HardState
from trioraft.storage import SimulatedDisk, WalStorage, _metadata_index as encoded_rows_module
from trioraft.storage._group_metadata import GroupMetadata
from trioraft.storage._metadata_index import PREPARE_FROM, CheckpointCache
from trioraft.storage._segment import (
    EncodedConfigurations,
    encode_metadata,
    encode_metadata_content,
)

GROUPS = 100


@contextmanager
def noted_encodings() -> Iterator[list[GroupId]]:
    """Record the ids of the groups whose metadata is encoded, in order."""
    noted: list[GroupId] = []

    def encode(row: GroupMetadata, encoded: EncodedConfigurations) -> bytes:
        noted.append(row.group_id)
        return encode_metadata_content(row, encoded)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(encoded_rows_module, "encode_metadata_content", encode)
        yield noted


def living(*numbers: int) -> dict[GroupId, GroupMetadata]:
    return {number: GroupMetadata.live(record(GroupKey(number))) for number in numbers}


def fresh(rows: dict[GroupId, GroupMetadata]) -> dict[GroupId, bytes]:
    return {
        number: encode_metadata(row.key, encode_metadata_content(row, {}))
        for number, row in rows.items()
        if row.key is not None
    }


# -- the pass --------------------------------------------------------------------------------------


def test_encoding_keeps_pace_with_file_fullness() -> None:
    rows = living(*range(100))
    encoded = CheckpointCache(rows)
    with noted_encodings() as noted:
        for fullness, count in (
            (0.1, 0),
            (PREPARE_FROM - 0.01, 0),
            (0.5, 0),
            (0.625, 25),
            (0.625, 25),
            (0.875, 75),
            (1.2, 100),
        ):
            assert not encoded.prepare(fullness, 1000)
            assert len(set(noted)) == len(noted) == count, f"at {fullness}"
        assert dict(encoded.take_all()) == fresh(rows)
        assert len(noted) == 100, "all of them were ready"


def test_encoding_catches_up_in_bounded_chunks() -> None:
    encoded = CheckpointCache(living(*range(100)))
    with noted_encodings() as noted:
        assert not encoded.prepare(0.5, 7)
        more = [encoded.prepare(0.75, 7) for _ in range(9)]
        assert (more, len(noted)) == ([True] * 7 + [False] * 2, 50)


def test_file_that_fills_at_once_defers_encoding_to_the_checkpoint() -> None:
    rows = living(*range(10))
    encoded = CheckpointCache(rows)
    with noted_encodings() as noted:
        assert not encoded.prepare(0.4, 1000)
        assert not encoded.prepare(1.1, 1000)
        assert noted == []
        assert dict(encoded.take_all()) == fresh(rows)


def test_metadata_changed_after_the_pass_is_reencoded_only_by_the_checkpoint() -> None:
    rows = living(1, 2, 3)
    encoded = CheckpointCache(rows)
    with noted_encodings() as noted:
        encoded.prepare(0.5, 1000)
        encoded.prepare(1.0, 1000)
        rows[2].hard_state = HardState(7, 3)
        encoded.forget({2, 9})
        rows |= living(4)
        encoded.prepare(1.0, 1000)
        assert sorted(noted) == [1, 2, 3]
        assert dict(encoded.take_all()) == fresh(rows)
        assert noted[3:] == [2, 4]
        assert dict(encoded.take_all()) == fresh(rows), "a checkpoint that is begun anew"
        assert len(noted) == 5


def test_each_file_starts_a_new_pass() -> None:
    rows = living(1, 2, 3)
    encoded = CheckpointCache(rows)
    encoded.prepare(0.5, 1000)
    assert dict(encoded.take_all()) == fresh(rows)
    rows[2].hard_state = HardState(7, 3)
    encoded.forget({2})
    with noted_encodings() as noted:
        encoded.prepare(0.5, 1000)
        encoded.prepare(1.0, 1000)
        assert noted == [2]


def test_failed_group_is_omitted_from_the_checkpoint() -> None:
    rows = living(1, 2) | {3: GroupMetadata(3)}
    encoded = CheckpointCache(rows)
    encoded.prepare(0.5, 1000)
    encoded.prepare(1.0, 1000)
    expected = fresh(rows)
    assert dict(encoded.take_all()) == expected
    rows[2].fail(RuntimeError())  # type: ignore[arg-type]  # any reason will do
    del expected[2]
    assert dict(encoded.take_all()) == expected


# -- in a log --------------------------------------------------------------------------------------


async def many_groups(storage: WalStorage) -> dict[GroupId, Group]:
    keys = [GroupKey(number) for number in range(1, GROUPS + 1)]
    for key in keys:
        await storage.create_group(record(key))
    return {key.group_id: hold(storage, key) for key in keys}


async def fill(storage: WalStorage, group: Group, index: int, fullness: float) -> int:
    """Write 1 kB entries until the file reaches `fullness`; return the next index."""
    while storage._opened().file.fullness < fullness:
        await group.write_and_wait(*entries(group.key, index, index + 1, payload=b"p" * 1000))
        index += 1
    return index


async def test_rollover_encodes_only_groups_that_wrote_since_the_pass() -> None:
    disk = SimulatedDisk(random.Random(1))
    storage = wal(disk.mount(), max_log_file_size=1 << 18)
    async with serving(storage):
        groups = await many_groups(storage)
        assert storage._opened().file.fullness < PREPARE_FROM
        with noted_encodings() as noted:
            index = await fill(storage, groups[1], 1, 0.9)
            changed = noted[0]
            await groups[changed].write_and_wait(state=HardState(9, 3))
            index = await fill(storage, groups[1], index, 1.0)
            assert (storage._opened().metadata_index.files.numbers, sorted(noted)) == (
                [1],
                list(range(1, GROUPS + 1)),
            ), "one pass"
            noted.clear()
            await groups[3].write_and_wait(state=HardState(8, 2))
            assert (storage._opened().metadata_index.files.numbers, set(noted) - {1}) == (
                [1, 2],
                {changed},
            ), "group 1 wrote all the time"
            noted.clear()
            await fill(storage, groups[1], index, 1.0)
            await groups[1].write_and_wait(state=HardState(5, 2))
            assert (storage._opened().metadata_index.files.numbers, set(noted)) == (
                [1, 2, 3],
                {1, 3},
            )
    # Recovery checks each group's checkpointed metadata against the preceding log.
    found = await found_on(disk)
    assert [number for number, group in found.items() if group.failure is not None] == []
    assert [found[number].hard_state for number in (1, 3, changed)] == [
        HardState(5, 2),
        HardState(8, 2),
        HardState(9, 3),
    ]


async def test_constantly_changing_metadata_does_not_delay_rollover() -> None:
    """Files overshoot by at most one batch, and metadata is encoded at most twice per file."""
    disk = SimulatedDisk(random.Random(1))
    storage = wal(disk.mount(), max_log_file_size=1 << 16)
    largest = 0
    async with serving(storage):
        groups = await many_groups(storage)
        with noted_encodings() as noted:
            for term in range(1, 200):
                before = storage._opened().file.end
                last = [group.write(state=HardState(term, 1)) for group in groups.values()][-1]
                await groups[GROUPS].listener.wait_confirmed(last)
                if (after := storage._opened().file.end).number == before.number:
                    largest = max(largest, after.size - before.size)
            files = len(storage._opened().metadata_index.files.numbers)
            assert files > 5
            assert len(noted) <= 2 * GROUPS * files
        assert len(noted) > GROUPS * files, "there were passes"
    sizes = [len(disk.contents(f"{LOG}/{name}")) for name in disk.names(LOG)]
    assert max(sizes) < (1 << 16) + largest
    assert all(group.failure is None for group in (await found_on(disk)).values())

"""The metadata index of a running node always equals what recovery would rebuild."""

from __future__ import annotations

import random
from itertools import pairwise
from typing import Any

import attrs
import pytest
import trio

from tests.support.storage.kit import (
    FIRST,
    LOG,
    Group,
    hold,
    installing,
    record,
    serving,
    slow,
    start_group,
    state_of,
    wal,
)
from trioraft._types import NEVER, EntryId, GroupKey
from trioraft.core import (
    Compaction,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    encode_configuration,
)
from trioraft.storage import SimulatedDisk, WalStorage, _committer as committer_module
from trioraft.storage._committer import SyncPoint
from trioraft.storage._group_metadata import Extent, Extents, GroupMetadata, SegmentFileRange
from trioraft.storage._log_file import BadBytesError, LogEnd
from trioraft.storage._metadata_index import BatchBody, MetadataIndex
from trioraft.storage._recovery import recover
from trioraft.storage._segment import (
    encode_group,
    encode_metadata,
    encode_metadata_content,
    encode_rewritten,
    encode_segment_file,
    encode_tombstone,
    encode_write,
)
from trioraft.wire import seal

# -- extents, against a dictionary -----------------------------------------------------------------


@pytest.mark.parametrize("seed", range(20))
def test_extents_locate_every_entry(seed: int) -> None:
    rng = random.Random(seed)
    extents, model, start, last = Extents(), dict[int, tuple[int, int]](), 0, 0
    for number in range(200):
        what = rng.choice(("append", "append", "append", "truncate", "compact", "move"))
        if what == "append":
            first, last = last + 1, last + rng.randint(1, 6)
            extents.append(first, last, number, 7 * number, 9)
            model |= dict.fromkeys(range(first, last + 1), (number, 7 * number))
        elif what == "truncate":
            last = rng.randint(max(start, last - 8), last)
            extents.vacate(last + 1, NEVER)
            model = {index: place for index, place in model.items() if index <= last}
        elif what == "compact":
            start = rng.randint(start, min(last, start + 4))
            extents.vacate(0, start)
            model = {index: place for index, place in model.items() if index > start}
        elif last > start:
            low = rng.randint(start + 1, last)
            high = rng.randint(low, min(last, low + 9))
            extents.vacate(low, high)
            extents.insert(Extent(low, high, number, 7 * number, 9))
            model |= dict.fromkeys(range(low, high + 1), (number, 7 * number))
        found = [extents[place] for place in range(len(extents))]
        assert {
            index: (each.file, each.offset)
            for each in found
            for index in range(each.first, each.last + 1)
        } == model
        assert all(one.last < other.first for one, other in pairwise(found))
        assert extents.count() == len(model)
        for index in range(start + 1, last + 1):
            assert (
                found[extents.position_of(index)].file,
                found[extents.position_of(index)].offset,
            ) == model[index]
        for file in {each.file for each in found}:
            assert extents.is_in(file)
            assert extents.in_file(file) == [each for each in found if each.file == file]
        assert not extents.is_in(10_000)


# -- group metadata --------------------------------------------------------------------------------


def row_of(*runs: tuple[int, int]) -> GroupMetadata:
    """Return group metadata whose log has the given (last index, term) runs."""
    row = GroupMetadata.live(record(GroupKey(7)))
    for number, (last, term) in enumerate(runs, 1):
        first = row.outline.last_index + 1
        row.extend(last, term)
        row.add_extent(first, last, number, 512, 100)
    return row


def places(row: GroupMetadata) -> list[tuple[int, int, int | str]]:
    return [
        (each.first, each.last, each.name if isinstance(each, SegmentFileRange) else each.file)
        for each in row.locations(row.outline.start.index + 1)
    ]


def test_SN_1_an_install_over_a_divergent_tail_empties_the_log() -> None:
    row = row_of((20, 2))
    row.install(EntryId(3, 15), Configuration.bootstrap({4}))
    assert (row.outline.start, row.outline.last_index, row.snapshot, row.commit) == (
        EntryId(3, 15),
        15,
        EntryId(3, 15),
        15,
    )
    assert places(row) == []
    assert row.outline.configurations == ((15, Configuration.bootstrap({4})),)


def test_SN_1_an_install_over_a_matching_tail_keeps_it() -> None:
    row = row_of((10, 2), (20, 2))
    row.configure(20, Configuration.bootstrap({5}))
    row.install(EntryId(2, 15), Configuration.bootstrap({4}))
    assert (row.outline.start, row.outline.last_index) == (EntryId(2, 15), 20)
    assert places(row) == [(16, 20, 2)]
    assert row.outline.configurations == (
        (15, Configuration.bootstrap({4})),
        (20, Configuration.bootstrap({5})),
    )


def test_an_older_install_changes_nothing() -> None:
    row = row_of((20, 2))
    row.install(EntryId(2, 15), Configuration.bootstrap({4}))
    before = encode_metadata_content(row, {})
    row.install(EntryId(2, 9), Configuration.bootstrap({5}))
    assert encode_metadata_content(row, {}) == before


def test_compaction_never_moves_backwards() -> None:
    row = row_of((10, 2), (20, 3))
    row.compact(EntryId(3, 15), EntryId(3, 12), 17)
    row.compact(EntryId(2, 8), EntryId(2, 5), 9)
    assert (row.outline.start, row.snapshot, row.commit) == (EntryId(3, 12), EntryId(3, 15), 17)
    assert places(row) == [(13, 20, 2)]
    for start, snapshot in (
        (EntryId(2, 14), EntryId(3, 15)),
        (EntryId(3, 21), EntryId(3, 21)),
        (EntryId(3, 16), EntryId(3, 15)),
        (EntryId(0, 21), EntryId(0, 21)),  # where there is no entry, the term is 0
    ):
        with pytest.raises(BadBytesError):
            row.compact(snapshot, start, 17)


def test_configurations_roll_back_with_their_entries_and_the_oldest_one_stays() -> None:
    one, two, three = (Configuration.bootstrap(ids) for ids in ({1}, {2}, {3}))
    row = row_of((5, 2))
    row.configure(5, one)
    row.extend(8, 2)
    row.configure(8, two)
    row.compact(EntryId(2, 6), EntryId(2, 6), 6)
    assert row.outline.configurations == ((5, one), (8, two)), (
        "the one in force at the start is known, with the index of its entry"
    )
    row.replace_from(8, 3)
    assert row.outline.configurations == ((5, one),)
    row.extend(8, 3)
    row.configure(8, three)
    row.compact(EntryId(3, 8), EntryId(3, 8), 8)
    assert row.outline.configurations == ((8, three),)


def test_move_applies_only_to_entries_still_in_the_log() -> None:
    """A move does not restore entries that were truncated, overwritten or compacted meanwhile."""
    row = row_of((10, 2), (20, 3), (25, 5))
    row.compact(EntryId(2, 4), EntryId(2, 4), 4)
    assert row.relocate(1, 10, 2, 9, 0, 50)
    assert places(row) == [(5, 10, 9), (11, 20, 2), (21, 25, 3)]
    assert not row.relocate(1, 4, 2, 10, 0, 50)
    assert not row.relocate(21, 25, 4, 10, 0, 50)
    assert not row.relocate(26, 30, 5, 10, 0, 50)
    assert row.relocate(18, 30, 3, 10, 0, 50)
    assert places(row) == [(5, 10, 9), (11, 17, 2), (18, 20, 10), (21, 25, 3)]
    row.move_to_segment_file(3, 23, 1000, [(3, 2), (11, 3), (21, 4)])
    assert places(row) == [(5, 20, "3.log"), (21, 25, 3)]
    row.replace_from(15, 6)
    assert places(row) == [(5, 14, "3.log")]
    row.move_to_segment_file(1, 4, 1000, [(1, 2)])
    row.move_to_segment_file(15, 16, 1000, [(15, 3)])
    assert places(row) == [(5, 14, "3.log")]
    assert row.relocate(7, 8, 2, 11, 0, 50)
    assert places(row) == [(5, 6, "3.log"), (7, 8, 11), (9, 14, "3.log")]
    assert row.find_gap() is None


def test_log_bytes_estimates_the_log_size() -> None:
    """The size is exact for log files, and prorated by the remaining entries for segment files."""
    row = row_of((10, 2))
    taken = row.durable().log_bytes
    assert taken == sum(place.length for place in row.locations(1) if isinstance(place, Extent)) > 0
    row.extend(30, 2)
    row.add_extent(11, 30, 3, 0, 700)
    assert row.durable().log_bytes == taken + 700
    row.move_to_segment_file(11, 30, 2000, [(11, 2)])
    assert row.durable().log_bytes == taken + 2000
    row.compact(EntryId(2, 25), EntryId(2, 25), 25)
    assert row.durable().log_bytes == 500
    row.install(EntryId(3, 40), Configuration.bootstrap({4}))
    assert row.durable().log_bytes == 0


def test_find_gap_returns_the_missing_range() -> None:
    row = row_of((10, 2))
    row.extend(15, 2)
    assert row.find_gap() == (11, 15)
    row.extend(20, 2)
    row.add_extent(16, 20, 4, 0, 9)
    assert row.find_gap() == (11, 15)
    assert row.relocate(12, 15, 2, 5, 0, 9)
    assert row.find_gap() == (11, 11)
    assert row.relocate(11, 11, 2, 5, 0, 9)
    assert row.find_gap() is None


# -- live and replayed -----------------------------------------------------------------------------


@attrs.define
class Model:
    """The expected state of one group."""

    key: GroupKey
    group: Group | None = None
    state: HardState = HardState()
    start: int = 0
    log: list[Entry] = attrs.Factory(list)

    @property
    def last(self) -> int:
        return self.start + len(self.log)

    def entry_at(self, index: int) -> Entry:
        return self.log[index - self.start - 1]


def sealed(key: GroupKey, index: int, term: int) -> Entry:
    """Return an entry, sometimes a configuration, determined by its id as log matching requires."""
    rng = random.Random(f"{key} {index}@{term}")
    if rng.random() < 0.1:
        entry = Entry(
            index,
            term,
            EntryKind.CONFIGURATION,
            encode_configuration(Configuration.bootstrap(rng.sample(range(1, 9), 3))),
        )
    else:
        entry = Entry(index, term, EntryKind.COMMAND, rng.randbytes(rng.choice((0, 30, 900))))
    seal(key, entry)
    return entry


class Life:
    """Applies random operations to the groups of a node."""

    def __init__(self, storage: WalStorage, rng: random.Random) -> None:
        self.storage, self.rng = storage, rng
        self.models = {number: Model(GroupKey(number)) for number in range(1, 5)}

    async def step(self) -> str:
        rng, model = self.rng, self.models[self.rng.randint(1, 4)]
        if model.group is None:
            await self.storage.create_group(record(model.key))
            model.group = hold(self.storage, model.key)
            return "create"
        what = rng.choice(
            ("write",) * 8
            + ("compact", "compact", "install", "carry", "carry", "rest", "rest", "remove")
        )
        await getattr(self, what)(model, model.group)
        return what

    async def write(self, model: Model, group: Group) -> None:
        rng = self.rng
        state = HardState(model.state.term + rng.choice((0, 0, 1)) or 1, rng.choice((None, 1, 2)))
        changes = state.term != model.state.term
        low = rng.randint(max(model.start, model.last - 3) + 1, model.last + 1)
        before = (
            self.storage._opened().metadata_index.by_group[model.key.group_id].outline.at(low - 1)
        )
        terms = sorted(
            rng.choices((max(before, state.term - 1, 1), state.term), k=rng.randint(0, 6))
        )
        new = [sealed(model.key, index, term) for index, term in enumerate(terms, low)]
        await group.write_and_wait(*new, state=state if changes else None)
        if changes:
            model.state = state
        if new:
            model.log[low - model.start - 1 :] = new

    async def compact(self, model: Model, group: Group) -> None:
        if not model.log:
            return
        snapshot = self.rng.randint(model.start + 1, model.last)
        start = self.rng.randint(model.start + 1, snapshot)
        at, cut = model.entry_at(snapshot).id, model.entry_at(start).id
        group.log.compact(Compaction(at, cut, snapshot))
        await group.write_and_wait()
        del model.log[: start - model.start]
        model.start = start

    async def install(self, model: Model, group: Group) -> None:
        index = self.rng.randint(model.start + 1, model.last + 5)
        keeps = index <= model.last and self.rng.random() < 0.5
        term = model.entry_at(index).term if keeps else model.state.term + 1
        keeps = keeps and model.entry_at(index).term == term
        model.state = HardState(
            max(model.state.term, term), model.state.vote if term <= model.state.term else None
        )
        count = 0 if keeps else self.rng.randint(0, 2)
        new = [
            sealed(model.key, each, model.state.term)
            for each in range(index + 1, index + 1 + count)
        ]
        await group.write_and_wait(
            *new,
            state=model.state,
            install=installing(EntryId(term, index), *self.rng.sample(range(1, 9), 3)),
        )
        model.log = model.log[index - model.start :] if keeps else new
        model.start = index

    async def carry(self, model: Model, group: Group) -> None:
        """Rewrite entries as the cleaner does; they may be overwritten in the meantime."""
        if (copied := await self._copy(model)) is None:
            return
        if self.rng.random() < 0.3:
            await self.write(model, group)
        await self._mark(model.key, encode_rewritten(model.key, copied))

    async def rest(self, model: Model, group: Group) -> None:
        if (copied := await self._copy(model)) is None:
            return
        row = self.storage._opened().metadata_index.by_group[model.key.group_id]
        if any(each.origin == copied[0].index for each in row.segment_files):
            return
        writer = (
            await self.storage._opened()
            .directories.of(model.key)
            .segment_files.create(copied[0].index)
        )
        await writer.append(copied)
        header = await writer.commit(log_position=0)
        runs: list[tuple[int, int]] = []
        for entry in copied:
            if not runs or runs[-1][1] != entry.term:
                runs.append((entry.index, entry.term))
        if self.rng.random() < 0.3:
            await self.write(model, group)
        await self._mark(
            model.key,
            encode_segment_file(model.key, copied[0].index, copied[-1].index, header.size, runs),
        )

    async def remove(self, model: Model, group: Group) -> None:
        if self.rng.random() < 0.3:
            await self.storage.remove_group(model.key)
            self.models[model.key.group_id] = Model(
                GroupKey(model.key.group_id, model.key.incarnation + 1)
            )

    async def _copy(self, model: Model) -> list[Entry] | None:
        if not model.log:
            return None
        low = self.rng.randint(model.start + 1, model.last)
        return model.log[low - model.start - 1 :][: self.rng.randint(1, 8)]

    async def _mark(self, key: GroupKey, data: bytes) -> None:
        mark = SyncPoint()
        self.storage._opened().committer.submit(key.group_id, data, sync_point=mark)
        await mark.wait()


def outline(table: MetadataIndex) -> dict[int, object]:
    """Return the metadata index in comparable form."""
    return {
        group_id: (
            row.key,
            None if row.failure else encode_metadata_content(row, {}),
            str(row.failure),
            list(row.locations(0)),
        )
        for group_id, row in sorted(table.by_group.items())
    }


def assert_kept_rows_are_true(table: MetadataIndex) -> None:
    """Check that the metadata cached for the next checkpoint is up to date."""
    for group_id, segment in table.checkpoint_cache._kept.items():
        row = table.by_group[group_id]
        assert row.failure is not None or (
            row.key is not None
            and segment == encode_metadata(row.key, encode_metadata_content(row, {}))
        )


@pytest.mark.parametrize("seed", [0, 1, 2, *slow(3, 4, 5, 6, 7)])
async def test_live_metadata_index_equals_the_recovered_one(seed: int) -> None:
    """Compares after each random write, vote, install, compaction, move, removal and rollover."""
    rng = random.Random(seed)
    disk = SimulatedDisk(rng)
    storage = wal(disk.mount(), max_log_file_size=4096 * rng.choice((1, 4)))
    done: list[str] = []
    async with serving(storage):
        life = Life(storage, rng)
        for _ in range(100):
            done.append(await life.step())
            twin = disk.fork(random.Random(1))
            twin.crash("none")
            replayed = (
                await recover(twin.mount(), LOG, disk.contents(FIRST)[64:80], least=LogEnd())
            ).metadata_index
            assert outline(replayed) == outline(storage._opened().metadata_index), done
            assert_kept_rows_are_true(storage._opened().metadata_index)
            assert replayed.files.numbers == storage._opened().metadata_index.files.numbers
            assert {file: replayed.files.groups_in(file) for file in replayed.files.numbers} == {
                file: storage._opened().metadata_index.files.groups_in(file)
                for file in replayed.files.numbers
            }
        for model in life.models.values():
            if model.group is not None:
                assert storage.recovered[model.key.group_id].failure is None
        found = await state_of(storage)
        for number, model in life.models.items():
            if model.group is not None:
                assert (found[number].start.index, found[number].hard_state) == (
                    model.start,
                    model.state,
                )
                assert [each.record for each in found[number].entries] == [
                    each.record for each in model.log
                ]
        assert storage._opened().file.end.number > 3, "there were roll-overs"
    assert {"create", "write", "compact", "install", "carry", "rest", "remove"} <= set(done)


async def test_a_large_batch_is_applied_in_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other tasks run in between, and no group is notified until the whole batch is applied."""
    monkeypatch.setattr(committer_module, "WRITES_PER_YIELD", 7)
    disk = SimulatedDisk(random.Random(1))
    storage = wal(disk.mount())
    async with serving(storage):
        group, other = [await start_group(storage, GroupKey(number)) for number in (1, 2)]
        seen: set[int] = set()
        for index in range(1, 51):
            group.write(sealed(group.key, index, 1))
            other.write(sealed(other.key, index, 1))
        while other.listener.confirmed == 0:
            seen.add(storage._opened().metadata_index.by_group[1].outline.last_index)
            assert group.listener.confirmed == 0
            await trio.lowlevel.checkpoint()
        assert len(seen) > 3
        assert group.listener.heard == [99]
        found = await state_of(storage)
        assert [len(found[number].entries) for number in (1, 2)] == [50, 50]
    replayed = (
        await recover(disk.mount(), LOG, disk.contents(FIRST)[64:80], least=LogEnd())
    ).metadata_index
    assert outline(replayed) == outline(storage._opened().metadata_index)


# -- late writes -----------------------------------------------------------------------------------


def test_write_after_its_own_tombstone_is_ignored() -> None:
    table, key = MetadataIndex(LOG), GroupKey(7, 2)
    table.add_file(1)
    entry = Entry(1, 3, EntryKind.COMMAND, b"late")
    seal(key, entry)
    write = encode_write(key, HardState(3, 1), (entry,), None)

    def apply(*segments: bytes) -> list[int]:
        data = b"".join(segments)
        return table.apply(BatchBody({7}, 1, 512, data, 0, len(data), 512))

    assert apply(encode_group(record(key)), encode_tombstone(key, record(key).me), write) == []
    assert table.by_group[7].recovered().tombstone == key
    assert table.by_group[7].outline.last_index == 0
    assert not table.has_corruption
    assert apply(encode_write(GroupKey(7, 1), HardState(3, 1), (), None)) == [7], (
        "of any other one: damage"
    )


@pytest.mark.parametrize("seed", range(20))
def test_fast_path_and_slow_path_apply_batches_identically(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Invalid writes must also fail in the same way on both paths."""
    rng, keys = random.Random(seed), [GroupKey(1), GroupKey(2)]
    ends, batches = dict.fromkeys(keys, EntryId(1, 0)), [*map(encode_group, map(record, keys))]
    for _ in range(60):
        key, is_right = rng.choice(keys), rng.random() < 0.98
        term, last = ends[key]
        term += rng.choice((0, 0, 0, 1)) if is_right else -1
        first = last + 1 if rng.random() < 0.8 else max(last - 1, 1) if is_right else last + 2
        entries = [
            Entry(index, term, EntryKind.COMMAND, b"x" * rng.randrange(9), index)
            for index in range(first, first + rng.randint(1, 3))
        ]
        for entry in entries:
            seal(key, entry)
        ends[key] = entries[-1].id
        batches.append(encode_write(key, None, entries))
        if rng.random() < 0.01:
            batches.append(encode_tombstone(key, record(key).me))

    def applied() -> list[Any]:
        table, failed = MetadataIndex(LOG), list[list[int]]()
        table.add_file(1)
        for number, data in enumerate(batches):
            failed.append(
                table.apply(BatchBody({1, 2}, 1, number, data, 0, len(data), number << 9))
            )
        rows = [(row.outline, row.tombstone, places(row)) for row in table.by_group.values()]
        return [failed, rows, table._seen, table.files.groups_put_in(1)]

    short = applied()
    monkeypatch.setattr(GroupMetadata, "append", lambda *_: False)
    assert applied() == short


def test_segment_of_a_group_not_listed_in_the_header_is_rejected() -> None:
    """Otherwise corruption of the batch could not be attributed to that group."""
    table, key = MetadataIndex(LOG), GroupKey(7)
    table.add_file(1)

    def apply(group_id: int, data: bytes) -> list[int]:
        return table.apply(BatchBody({group_id}, 1, 512, data, 0, len(data), 512))

    assert apply(7, encode_group(record(key))) == []
    entry = Entry(1, 3, EntryKind.COMMAND, b"x")
    seal(key, entry)
    write = encode_write(key, None, (entry,))
    with pytest.raises(BadBytesError, match="which the batch header does not list"):
        apply(8, write)
    assert table.by_group[7].outline.last_index == 0
    assert apply(7, write) == []
    assert table.by_group[7].outline.last_index == 1


def test_still_has_includes_compacted_but_not_truncated_entries() -> None:
    row = row_of((6, 1), (9, 2))
    assert all(row.still_has(EntryId(term, index)) for term, index in ((1, 6), (2, 7), (2, 9)))
    assert not row.still_has(EntryId(1, 7))
    assert not row.still_has(EntryId(2, 10)), "truncated, and nothing has taken its place yet"
    row.compact(EntryId(1, 4), EntryId(1, 4), 4)
    assert row.still_has(EntryId(1, 4))
    assert row.still_has(EntryId(1, 2))
    assert not row.still_has(EntryId(2, 10))

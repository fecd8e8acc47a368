"""Storage tests for one group's log and snapshots.

- `LogTests`: confirmed writes are recovered in order, and nothing else is.
- `SnapshotTests`: a snapshot is a byte string that exists completely or not at all.
"""

from __future__ import annotations

import trio

from ..._errors import InvariantError, StorageError
from ..._types import NOTHING, EntryId, GroupKey, Millis
from ...core import Compaction, Configuration, Entry, EntryKind, HardState, LoadEntries
from ...storage import MultiRaftStorage, SnapshotReader
from ...wire import open_record
from ._group_tests import cancelled_after
from ._parts import (
    ONE,
    TWO,
    Found,
    HeldGroup,
    StorageSuiteBase,
    configuration_entry,
    entries,
    entry,
    find,
    find_all,
    hold,
    holds,
    installing,
    read_log,
    record,
    refused,
    same,
    serving,
    shows,
    start_group,
)

FOUR = Configuration.bootstrap((1, 2, 3, 4))
ALONE = Configuration.bootstrap((1,))


class LogTests(StorageSuiteBase):
    """Appends, votes, reads, compaction and snapshot installation."""

    # -- writes ------------------------------------------------------------------------------------

    async def test_what_is_confirmed_is_found(self) -> None:
        """Entries of any size are recovered byte for byte, across several restarts."""
        written = [
            entry(ONE, 1, payload=b""),
            entry(ONE, 2, payload=bytes(3000)),
            *entries(ONE, 3, 40),
            entry(ONE, 40, 2, b"x" * 200_000),
        ]
        async with self._group() as group:
            await group.write_and_wait(*written[:3], state=HardState(1, 1))
            group.write(*written[3:5])
            await group.write_and_wait(*written[5:], state=HardState(3, 2))
        for _ in range(2):
            found = await self._found()
            shows(found, ids=[str(each) for each in written], hard_state=HardState(3, 2))
            expected = tuple((each, each.record) for each in written)
            holds(found.log == expected, "entries or records differ from those written")
            for each, sealed in found.log:
                opened = open_record(sealed, 0, payload_bytes_max=1 << 20)
                same(opened[:2], (ONE, each), "an opened record")

    async def test_each_confirmation_is_true(self) -> None:
        """The power is cut immediately after each confirmation."""
        for index in range(1, 8):
            async with self._group() as group:
                await group.write_and_wait(entry(ONE, index, index), state=HardState(index, 1))
            shows(await self._found(), last=EntryId(index, index), hard_state=HardState(index, 1))

    async def test_term_and_vote_are_one_record(self) -> None:
        for state in (
            HardState(4, 3),
            HardState(5, None),
            HardState(5, 1),
            HardState(1 << 40, (1 << 32) - 1),
        ):
            async with self._group() as group:
                await group.write_and_wait(state=state)
            same((await self._found()).hard_state, state, "term and vote")

    async def test_a_vote_stays_when_entries_follow(self) -> None:
        async with self._group() as group:
            await group.write_and_wait(state=HardState(7, 2))
            for index in range(1, 30):
                await group.write_and_wait(entry(ONE, index, 7))
        same((await self._found()).hard_state, HardState(7, 2), "term and vote")

    async def test_a_write_replaces_everything_from_its_first_index_on(self) -> None:
        async with self._group() as group:
            await group.write_and_wait(*entries(ONE, 1, 10))
            group.write(*entries(ONE, 2, 5))
            group.write(*entries(ONE, 5, 9, term=3))
            await group.write_and_wait(*entries(ONE, 3, 4, term=4))
            found = [str(each) for each in await read_log(group.log, 1, 3)]
            same(found, ["1@1", "2@1", "3@4"], "the log, read at once")
        async with self._life() as storage:
            same((await find(storage, ONE)).ids, ["1@1", "2@1", "3@4"], "the log")
            group = hold(storage, ONE)
            await group.write_and_wait(*entries(ONE, 4, 6, term=4))
        same((await self._found()).ids, ["1@1", "2@1", "3@4", "4@4", "5@4"], "the log")

    async def test_what_was_truncated_never_comes_back(self) -> None:
        """Truncated entries do not reappear after the new end of the log when it grows again."""
        async with self._group() as group:
            await group.write_and_wait(*entries(ONE, 1, 10))
            await group.write_and_wait(*entries(ONE, 1, 2, term=2))
        async with self._life() as storage:
            same((await find(storage, ONE)).ids, ["1@2"], "the log")
            await hold(storage, ONE).write_and_wait(*entries(ONE, 2, 4, term=3))
        same((await self._found()).ids, ["1@2", "2@3", "3@3"], "the log")

    async def test_a_shorter_write_of_the_same_term_truncates_too(self) -> None:
        async with self._group() as group:
            await group.write_and_wait(*entries(ONE, 1, 10))
            await group.write_and_wait(*entries(ONE, 2, 5))
        same((await self._found()).ids, ["1@1", "2@1", "3@1", "4@1"], "the log")

    async def test_groups_have_nothing_in_common(self) -> None:
        async with self._life() as storage:
            one, two = await start_group(storage, ONE), await start_group(storage, TWO)
            last = 0
            for index in range(1, 5):
                one.write(*entries(ONE, index, index + 1), state=HardState(index, 1))
                last = two.write(*entries(TWO, index, index + 1, term=7), state=HardState(7, 2))
            await two.listener.wait_confirmed(last)
            await one.write_and_wait(*entries(ONE, 2, 3, term=9))
        async with self._life() as storage:
            first, second = await find(storage, ONE), await find(storage, TWO)
            same((first.ids, first.hard_state), (["1@1", "2@9"], HardState(9, None)), "group 1")
            shows(second, ids=["1@7", "2@7", "3@7", "4@7"], hard_state=HardState(7, 2))

    async def test_confirmations_rise_and_reach_the_last_write(self) -> None:
        async with self._life() as storage:
            one, two = await start_group(storage, ONE), await start_group(storage, TWO)
            for index in range(1, 30):
                (one if index % 3 else two).write(state=HardState(index, 1))
                if index % 5 == 0:
                    await trio.lowlevel.checkpoint()
            await one.listener.wait_confirmed(29)
            await two.listener.wait_confirmed(27)
            for group in (one, two):
                numbers = [number for number in group.listener.heard if isinstance(number, int)]
                rising = sorted(set(numbers))
                same(group.listener.heard, rising, "the confirmations, in order and once each")
            holds(
                all(isinstance(number, int) and number % 3 for number in one.listener.heard),
                "a group was notified of another group's writes",
            )
            holds(storage.sync_count >= 1, "nothing was synced")
            same(storage.sync_age(), 0.0, "the age of the oldest unfinished write")

    async def test_sequences_are_of_the_node(self) -> None:
        storage = await self.make_storage()
        same([storage.next_sequence() for _ in range(3)], [1, 2, 3], "the first numbers")

    async def test_an_unsealed_entry_is_refused(self) -> None:
        async with self._group() as group:
            with refused(InvariantError, "an entry without its record"):
                group.write(Entry(1, 1, EntryKind.COMMAND, b"x"))
            await group.write_and_wait(*entries(ONE, 1, 2))

    async def test_a_second_start_finds_the_same(self) -> None:
        async with self._life() as storage:
            one, two = await start_group(storage, ONE), await start_group(storage, TWO)
            await one.write_and_wait(*entries(ONE, 1, 9), state=HardState(2, 2))
            await two.write_and_wait(*entries(TWO, 1, 3), state=HardState(1, None))
            await storage.create_group(record(GroupKey(3)))
            await storage.remove_group(GroupKey(3))
        found = []
        for _ in range(3):
            async with self._life() as storage:
                found.append(await find_all(storage))
        same(found[1:], found[:1] * 2, "the second and the third start")
        same(set(found[0]), {1, 2, 3}, "the groups")

    async def test_the_time_of_the_last_entry_is_found(self) -> None:
        """A new leader continues from this time, even if its clock is behind. After a truncation,
        the time of a truncated entry is acceptable too.
        """
        later = 2_000_000_000_000
        async with self._group() as group:
            await group.write_and_wait(entry(ONE, 1, time=50), entry(ONE, 2, time=70))
            await group.write_and_wait(entry(ONE, 3, time=80))
        async with self._life() as storage:
            same(_time_in(storage), 80, "the time")
            await hold(storage, ONE).write_and_wait(entry(ONE, 2, 2, time=75))
        async with self._life() as storage:
            holds(75 <= _time_in(storage) <= 80, f"the time is {_time_in(storage)}")
            group = hold(storage, ONE)
            await group.save_snapshot(EntryId(2, 9))
            await group.write_and_wait(install=installing(EntryId(2, 9), FOUR, later))
        async with self._life() as storage:
            same(_time_in(storage), later, "the time")

    # -- configurations ----------------------------------------------------------------------------

    async def test_configurations_are_found_where_they_are_in_force(self) -> None:
        """A configuration is rolled back with its entry. The one in effect at the start of the log
        survives the compaction of its entry.
        """
        first = record(ONE).configuration
        joint = Configuration(
            frozenset({1, 5}),
            frozenset({1, 2, 3}),
            frozenset({4}),
            frozenset(),
            {5: EntryId(2, 4), 4: EntryId(1, 2)},
        )
        async with self._group() as group:
            await group.write_and_wait(
                entry(ONE, 1), configuration_entry(ONE, 2, 1, FOUR), entry(ONE, 3)
            )
            await group.write_and_wait(configuration_entry(ONE, 4, 1, ALONE), entry(ONE, 5))
        async with self._life() as storage:
            shows(await find(storage, ONE), configurations=(first, first, FOUR, FOUR, ALONE, ALONE))
            group = hold(storage, ONE)
            await group.write_and_wait(*entries(ONE, 3, 6, term=2))
        async with self._life() as storage:
            shows(await find(storage, ONE), configurations=(first, first, FOUR, FOUR, FOUR, FOUR))
            group = hold(storage, ONE)
            await group.write_and_wait(configuration_entry(ONE, 4, 2, joint))
        async with self._life() as storage:
            shows(await find(storage, ONE), configurations=(first, first, FOUR, FOUR, joint))
            group = hold(storage, ONE)
            await group.save_snapshot(EntryId(2, 3))
            compact(group, EntryId(2, 3), EntryId(2, 3))
            await group.write_and_wait(entry(ONE, 5, 2))
        found = await self._found()
        same(found.configurations[-3:], (FOUR, joint, joint), "the configurations")

    # -- reading back ------------------------------------------------------------------------------

    async def test_reading_keeps_its_limits(self) -> None:
        async with self._group() as group:
            await group.write_and_wait(*entries(ONE, 1, 6, payload=b"x" * 100))
            await group.write_and_wait(*entries(ONE, 6, 11, payload=b"y" * 100))
            for _ in range(2):
                for bytes_max, count in (
                    (0, 1),
                    (99, 1),
                    (100, 1),
                    (250, 2),
                    (1000, 8),
                    (1 << 20, 8),
                ):
                    piece = await group.log.read(LoadEntries(None, 3, 10, bytes_max))
                    holds(
                        1 <= len(piece) <= count,
                        f"{len(piece)} entries of 100 bytes were read with a limit of {bytes_max}"
                        " bytes",
                    )
                    expected = [EntryId(1, 3 + number) for number in range(len(piece))]
                    same([each.id for each in piece], expected, "a batch")
                for first, last in ((5, 6), (10, 10)):
                    piece = await group.log.read(LoadEntries(2, first, last, 1 << 20))
                    same(
                        [piece[0].index, piece[-1].index],
                        [first, last],
                        "the first and last index of a batch",
                    )

    async def test_reading_while_others_write(self) -> None:
        storage = await self.make_storage()
        async with serving(storage) as nursery:
            one, two = await start_group(storage, ONE), await start_group(storage, TWO)
            await one.write_and_wait(*entries(ONE, 1, 30, payload=b"x" * 500))

            async def write() -> None:
                for index in range(1, 60):
                    two.write(*entries(TWO, index, index + 1, payload=b"y" * 700))
                    one.write(*entries(ONE, 29 + index, 30 + index))
                    await trio.lowlevel.checkpoint()

            nursery.start_soon(write)
            for _ in range(10):
                await read_log(one.log, 5, 29, 2000)

    # -- compaction --------------------------------------------------------------------------------

    async def test_a_compaction_loses_nothing_above_its_start(self) -> None:
        async with self._group() as group:
            await group.write_and_wait(
                *entries(ONE, 1, 21), *entries(ONE, 21, 31, term=2), state=HardState(2, 2)
            )
            await group.save_snapshot(EntryId(2, 25))
            compact(group, EntryId(2, 25), EntryId(1, 18), commit=27)
            await read_log(group.log, 19, 30)
            await group.write_and_wait(*entries(ONE, 29, 33, term=3), state=HardState(3, None))
            end = ["28@2", "29@3", "30@3", "31@3", "32@3"]
            same([str(each) for each in await read_log(group.log, 28, 32)], end, "what was read")
        found = await self._found()
        holds(
            (found.start, found.snapshot) in ((NOTHING, NOTHING), (EntryId(1, 18), EntryId(2, 25))),
            f"a partially applied compaction: {found}",
        )
        holds(found.commit <= 27, f"the commit index is {found.commit}, expected at most 27")
        same(found.ids[-5:], end, "the end of the log")
        same(found.hard_state, HardState(3, None), "term and vote")

    async def test_a_log_may_be_cut_off_as_a_whole(self) -> None:
        async with self._group() as group:
            await group.write_and_wait(*entries(ONE, 1, 6))
            await group.save_snapshot(EntryId(1, 5))
            compact(group, EntryId(1, 5), EntryId(1, 5))
            await group.write_and_wait(*entries(ONE, 6, 8, term=2))
        async with self._life() as storage:
            found = await find(storage, ONE)
            same(found.ids[-2:], ["6@2", "7@2"], "the end of the log")
            await hold(storage, ONE).write_and_wait(entry(ONE, 8, 2))

    async def test_compactions_bound_the_log(self) -> None:
        """A crash may undo a recent compaction, but not all of them. Compacted entries are not
        readable.
        """
        async with self._group() as group:
            for index in range(1, 41):
                await group.write_and_wait(entry(ONE, index, payload=b"x" * 400))
                if index % 5 == 0:
                    await group.save_snapshot(EntryId(1, index))
                    compact(group, EntryId(1, index), EntryId(1, index - 2), commit=index)
            await group.write_and_wait(entry(ONE, 41))
            same(await group.log.read(LoadEntries(None, 1, 41, 1 << 20)), (), "compacted entries")
        async with self._life() as storage:
            found = await find(storage, ONE)
            holds(
                found.start.index >= 20,
                f"after eight compactions, the last at 38, the log starts after {found.start}",
            )
            holds(found.snapshot.index >= found.start.index, "the log starts after its snapshot")
            group = hold(storage, ONE)
            same(await group.load_snapshot(found.snapshot), b"snapshot", "the snapshot")
            cut_off = LoadEntries(None, found.start.index, 41, 1 << 20)
            same(await group.log.read(cut_off), (), "compacted entries")

    async def test_what_the_log_takes_is_told_or_not_known(self) -> None:
        """`log_bytes` is 0 or an estimate. It may include per-entry overhead, and compacted entries
        that still occupy a file.
        """
        async with self._group() as group:
            for index in range(1, 31):
                await group.write_and_wait(entry(ONE, index, payload=bytes(1000)))
            await group.write_and_wait(entry(ONE, 21, 2, payload=bytes(1000)))
        for term in (3, 4):
            async with self._life() as storage:
                durable = storage.recovered[ONE.group_id].durable
                least = 1000 * (21 - durable.outline.start.index)
                reported = durable.log_bytes
                holds(
                    reported == 0 or least <= reported <= 1200 * 30,
                    f"log_bytes is {reported} for a log of at least {least} bytes",
                )
                group, at = hold(storage, ONE), EntryId(1, 5 * term)
                await group.save_snapshot(at)
                compact(group, at, at)
                await group.write_and_wait(state=HardState(term))

    async def test_an_older_compaction_changes_nothing(self) -> None:
        async with self._group() as group:
            await group.write_and_wait(*entries(ONE, 1, 21))
            for at in (10, 15):
                await group.save_snapshot(EntryId(1, at))
            compact(group, EntryId(1, 15), EntryId(1, 15))
            compact(group, EntryId(1, 10), EntryId(1, 10))
            await group.write_and_wait(entry(ONE, 21))
            await read_log(group.log, 16, 21)
            same(await group.load_snapshot(EntryId(1, 15)), b"snapshot", "the newer snapshot")
        found = await self._found()
        holds(
            found.snapshot.index >= found.start.index,
            f"the log starts after {found.start}, but the snapshot is {found.snapshot}",
        )
        same(found.ids[-6:], [f"{index}@1" for index in range(16, 22)], "the end of the log")

    # -- installs ----------------------------------------------------------------------------------

    async def test_an_install_over_another_log_leaves_nothing_of_it(self) -> None:
        """SN-1: the log has entries 1 to 20 of term 2, the snapshot is 15@3."""
        found = await self._install(EntryId(3, 15))
        shows(found, start=EntryId(3, 15), snapshot=EntryId(3, 15), ids=[], configurations=(FOUR,))

    async def test_an_install_into_its_own_log_keeps_what_follows(self) -> None:
        """SN-1: the log has entries 1 to 20 of term 2, the snapshot is 15@2."""
        found = await self._install(EntryId(2, 15))
        expected = [f"{index}@2" for index in range(16, 21)]
        shows(
            found,
            start=EntryId(2, 15),
            snapshot=EntryId(2, 15),
            ids=expected,
            configurations=(FOUR,) * 3 + (ALONE,) * 3,
        )

    async def test_an_install_beyond_the_log(self) -> None:
        found = await self._install(EntryId(2, 100))
        shows(found, start=EntryId(2, 100), snapshot=EntryId(2, 100), ids=[])

    async def test_an_install_with_what_follows_it(self) -> None:
        """A single write contains the snapshot, the following entries, the term and the vote."""
        found = await self._install(
            EntryId(3, 15), *entries(ONE, 16, 18, term=3), state=HardState(3, 2)
        )
        shows(found, start=EntryId(3, 15), ids=["16@3", "17@3"], hard_state=HardState(3, 2))

    async def _install(self, at: EntryId, *new: Entry, state: HardState | None = None) -> Found:
        async with self._group() as group:
            await group.write_and_wait(*entries(ONE, 1, 18, term=2), state=HardState(2, 2))
            await group.write_and_wait(
                configuration_entry(ONE, 18, 2, ALONE), *entries(ONE, 19, 21, term=2)
            )
            await group.save_snapshot(at)
            await group.write_and_wait(*new, state=state, install=installing(at, FOUR))
            same(await group.log.read(LoadEntries(None, 15, 15, 1 << 20)), (), "replaced entries")
        async with self._life() as storage:
            found = await find(storage, ONE)
            holds(found.hard_state.term >= 2, "the vote is gone")
            same(await hold(storage, ONE).load_snapshot(at), b"snapshot", "the snapshot")
            group = hold(storage, ONE)
            behind = found.log[-1][0].index if found.log else at.index
            await group.write_and_wait(entry(ONE, behind + 1, 9))
        again = await self._found()
        same(again.ids, [*found.ids, f"{behind + 1}@9"], "the log, after another append")
        return found


def _time_in(storage: MultiRaftStorage) -> Millis:
    return storage.recovered[ONE.group_id].durable.outline.time


def compact(group: HeldGroup, snapshot: EntryId, start: EntryId, commit: int = 0) -> None:
    group.log.compact(Compaction(snapshot, start, commit or snapshot.index))


AT, LATER, LATEST = EntryId(1, 5), EntryId(2, 9), EntryId(2, 12)


class SnapshotTests(StorageSuiteBase):
    """Create, commit, read, replace, remove."""

    async def test_a_committed_snapshot_is_there(self) -> None:
        pieces = [bytes([number]) * 70_000 for number in range(10)]
        data = b"".join(pieces)
        async with self._group() as group:
            writer = await group.log.snapshots.create(AT)
            for piece in pieces:
                await writer.append(piece)
            path = await writer.commit()
            await writer.discard()
            reader = await group.log.snapshots.open(AT)
            same(reader.path, path, "the path")
            reader.close()
        async with self._life() as storage:
            reader = await hold(storage, ONE).log.snapshots.open(AT)
            same(reader.size, len(data), "the size")
            for offset, size in (
                (0, 1),
                (69_999, 2),
                (123_456, 300_000),
                (len(data) - 10, 10),
                (0, len(data)),
            ):
                expected = data[offset : offset + size]
                same(await reader.read(offset, size), expected, f"{size} bytes from {offset} on")
            same(await reader.read(len(data) - 10, 100), data[-10:], "the bytes at the end")
            same(await reader.read(len(data), 100), b"", "the bytes past the end")
            reader.close()
            reader.close()

    async def test_each_commit_is_durable(self) -> None:
        """The power is cut immediately after each commit."""
        for index in range(1, 6):
            async with self._group() as group:
                await group.save_snapshot(EntryId(1, index), b"%d" % index)
            async with self._life() as storage:
                data = await hold(storage, ONE).load_snapshot(EntryId(1, index))
                same(data, b"%d" % index, "the snapshot")

    async def test_an_empty_one(self) -> None:
        async with self._group() as group:
            await (await group.log.snapshots.create(AT)).commit()
            same(await group.load_snapshot(AT), b"", "the snapshot")

    async def test_what_is_not_committed_is_not_there(self) -> None:
        """An unfinished snapshot does not block another attempt, before or after a restart."""
        for _ in range(3):
            async with self._group() as group:
                await self._is_missing(group, AT)
                left = await group.log.snapshots.create(AT)
                await left.append(b"never finished")
                await self._is_missing(group, AT)
                given_up = await group.log.snapshots.create(AT)
                await given_up.append(b"given up")
                await given_up.discard()
                await self._is_missing(group, AT)
        async with self._life() as storage:
            group = hold(storage, ONE)
            await self._is_missing(group, AT)
            await group.save_snapshot(AT, b"at last")
            same(await group.load_snapshot(AT), b"at last", "the snapshot")

    async def test_several_are_written_at_once(self) -> None:
        async with self._life() as storage:
            one, two = await start_group(storage, ONE), await start_group(storage, TWO)
            writers = [
                await group.log.snapshots.create(at) for group in (one, two) for at in (AT, LATER)
            ]
            for round_ in range(5):
                for number, writer in enumerate(writers):
                    await writer.append(b"%d%d " % (number, round_))
            async with trio.open_nursery() as nursery:
                for writer in writers:
                    nursery.start_soon(writer.commit)
        async with self._life() as storage:
            files = ((key, at) for key in (ONE, TWO) for at in (AT, LATER))
            for number, (key, at) in enumerate(files):
                expected = b"".join(b"%d%d " % (number, round_) for round_ in range(5))
                same(await hold(storage, key).load_snapshot(at), expected, f"{at} of {key}")

    async def test_one_that_is_replaced_can_be_read_to_its_end(self) -> None:
        async with self._group() as group:
            await group.save_snapshot(AT, b"old" * 1000)
            reader = await group.log.snapshots.open(AT)
            same(await reader.read(0, 3), b"old", "the beginning")
            await group.save_snapshot(AT, b"new" * 2000)
            same(await self._rest(reader), b"old" * 1000, "the old one")
            same(await group.load_snapshot(AT), b"new" * 2000, "the new one")
        async with self._life() as storage:
            same(await hold(storage, ONE).load_snapshot(AT), b"new" * 2000, "the new one")

    async def test_one_that_is_removed_can_be_read_to_its_end(self) -> None:
        async with self._group() as group:
            await group.save_snapshot(AT, b"data" * 1000)
            reader = await group.log.snapshots.open(AT)
            await group.log.snapshots.remove(AT)
            await group.log.snapshots.remove(AT)
            await self._is_missing(group, AT)
            same(await self._rest(reader), b"data" * 1000, "the removed one")
        async with self._life() as storage:
            await hold(storage, ONE).log.snapshots.remove(LATER)

    async def test_a_compaction_removes_older_ones(self) -> None:
        """A compaction removes only older snapshots, and only once it is durable. An open reader
        can still read a removed snapshot to its end.
        """
        async with self._group() as group:
            await group.write_and_wait(*entries(ONE, 1, 8), *entries(ONE, 8, 14, term=2))
            for at in (AT, LATER, LATEST):
                await group.save_snapshot(at, str(at).encode() * 1000)
            reader = await group.log.snapshots.open(AT)
            group.log.compact(Compaction(LATER, AT, 9))
            await group.write_and_wait(entry(ONE, 14, 2))
            await self._until_missing(group, AT)
            for at in (LATER, LATEST):
                same(await group.load_snapshot(at), str(at).encode() * 1000, f"the snapshot {at}")
            same(await self._rest(reader), str(AT).encode() * 1000, "the one that was removed")
        async with self._life() as storage:
            data = await hold(storage, ONE).load_snapshot(LATER)
            same(data, str(LATER).encode() * 1000, "the snapshot that the log begins with")

    async def test_reading_is_over_when_the_reader_says_so(self) -> None:
        """Open and close many readers, to expose leaks."""
        async with self._group() as group:
            await group.save_snapshot(AT, b"data")
            for _ in range(30):
                readers = [await group.log.snapshots.open(AT) for _ in range(8)]
                for reader in readers:
                    same(await reader.read(1, 2), b"at", "two bytes")
                    reader.close()

    async def test_cancelling_a_writer(self) -> None:
        """The snapshot is complete or missing, and does not block the next one."""
        async with self._group() as group:
            for steps in range(10):
                at = EntryId(1, steps + 1)
                await cancelled_after(steps, save_or_discard, group, at)
                try:
                    data = await group.load_snapshot(at)
                    same(data, b"half" * 2, "a snapshot whose writer was cancelled")
                except StorageError as error:
                    same(error.kind, "missing", "the kind of error")
                await cancelled_after(steps, group.log.snapshots.remove, at)
                await group.save_snapshot(at, b"whole")
                same(await group.load_snapshot(at), b"whole", "the snapshot")
                await cancelled_after(steps, group.load_snapshot, at)

    async def _rest(self, reader: SnapshotReader) -> bytes:
        data = await reader.read(0, reader.size)
        reader.close()
        return data

    async def _is_missing(self, group: HeldGroup, at: EntryId) -> None:
        with refused(StorageError, f"a snapshot {at} that does not exist", kind="missing"):
            await group.log.snapshots.open(at)

    async def _until_missing(self, group: HeldGroup, at: EntryId) -> None:
        for _ in range(1000):
            try:
                (await group.log.snapshots.open(at)).close()
            except StorageError as error:
                same(error.kind, "missing", "the kind of error")
                return
            await trio.sleep(0.005)
        holds(False, f"the snapshot {at} is never removed")


async def save_or_discard(group: HeldGroup, at: EntryId) -> None:
    writer = await group.log.snapshots.create(at)
    try:
        await writer.append(b"half")
        await writer.append(b"half")
        await writer.commit()
    finally:
        await writer.discard()  # noqa: ASYNC102  # works even when cancelled

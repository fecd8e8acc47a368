"""Tests for storages that do their file I/O through a `Disk`.

They run on a simulated disk that can lose power, fill up, fail syncs and corrupt data at any
operation.
"""

from __future__ import annotations

import math
import posixpath
import random
from collections.abc import Sequence

import attrs
import trio

from ..._errors import CorruptLogError, StorageError
from ..._types import EntryId, GroupKey
from ...core import Compaction, HardState
from ...storage import DiskCall, MultiRaftStorage, SimulatedDisk
from ...storage._memory import Keep
from ._history_tests import Expectation, NodeHistory
from ._parts import (
    CLUSTER_ID,
    NODE_ID,
    ONE,
    TWO,
    Found,
    StorageSuiteBase,
    entries,
    entry,
    find,
    find_all,
    holds,
    implements,
    needs,
    record,
    refused,
    same,
    serving,
    shows,
    start_group,
)

KEEPS: tuple[Keep, ...] = ("none", "all", "random")
RANDOM_CUTS = 4

on_disk = needs(implements("storage_on"), "the suite does not implement storage_on")


@attrs.frozen
class Moment:
    """A copy of the disk before one operation, and the states that may be recovered from it."""

    disk: SimulatedDisk
    step: str
    expectations: list[Expectation]


class DiskTests(StorageSuiteBase):
    """Power cuts at every file operation, full disks, failing syncs and corruption."""

    cuts_every_way: bool = False
    """Whether to try every power cut variant at each file operation, rather than a sample. In the
    variants, the unsynced changes that survive are none, all, each single one, and `RANDOM_CUTS`
    random subsets.
    """
    cuts_made: int = 0

    # -- power cuts --------------------------------------------------------------------------------

    @on_disk
    async def test_a_power_cut_at_every_file_operation(self) -> None:
        """Cut the power at each operation of a random history. Recovery yields all confirmed writes
        and nothing that was not written, and a second recovery yields the same.
        """
        for seed in self.seeds:
            rng = random.Random(f"disk {seed}")
            moments = await self._record_moments(rng, steps=30)
            for number, moment in enumerate(moments):
                for keep in self._variants(moment.disk, [KEEPS[(number + seed) % 3]]):
                    where = f"of seed {seed}"
                    await self._check_moment(moment, keep, where, keeps_writing=number % 5 == 0)

    @on_disk
    async def test_a_power_cut_at_every_file_operation_of_a_return(self) -> None:
        """Remove a replica and rejoin its group. Recovery yields the old replica, the new one, or
        neither, but never a mixture.
        """
        for seed in self.seeds:
            rng = random.Random(f"return {seed}")
            moments = await self._record_moments(rng, steps=10, returns=2)
            for moment in moments:
                for keep in self._variants(moment.disk, KEEPS):
                    await self._check_moment(moment, keep, f"of seed {seed}", keeps_writing=False)

    @on_disk
    async def test_power_cuts_at_every_file_operation_of_a_start(self) -> None:
        """A power cut during recovery does not affect the next recovery."""
        for seed in self.seeds:
            rng = random.Random(f"start {seed}")
            moments = await self._record_moments(rng, steps=25)
            for moment in rng.sample(moments[len(moments) // 4 :], 3):
                disk = fork(moment.disk, rng)
                disk.crash(rng.choice(KEEPS))
                await self._check_starts(disk, f"{moment.step} of seed {seed}")

    @on_disk
    async def test_a_drive_that_lies_about_syncs_is_noticed(self) -> None:
        """Shows that the power cut tests can fail."""
        disk = SimulatedDisk(random.Random(1), dead_calls="raise")
        storage = self.mounted(disk)
        async with serving(storage):
            group = await start_group(storage, ONE)
            disk.lying = True
            await group.write_and_wait(*entries(ONE, 1, 4))
            disk.crash("none")
        disk.lying = False
        async with serving(storage := self.mounted(disk)):
            same((await find(storage, ONE)).ids, [], "the entries on a drive that ignores syncs")

    def _variants(self, disk: SimulatedDisk, some: Sequence[Keep]) -> Sequence[Keep]:
        """Return the power cut variants to try: all with `cuts_every_way`, otherwise `some`."""
        if not self.cuts_every_way:
            return some
        count = fork(disk, random.Random(0)).crash("none")
        return ["none", "all", *range(count), *["random"] * RANDOM_CUTS]

    async def _record_moments(
        self, rng: random.Random, *, steps: int, returns: int = 0
    ) -> list[Moment]:
        """Run a random history and shut down cleanly. Return a `Moment` for each file operation,
        and one for the final state.
        """
        disk = SimulatedDisk(random.Random(rng.random()), dead_calls="raise")
        moments = list[Moment]()
        history = NodeHistory(rng)

        def add(step: str) -> None:
            twin = fork(disk, random.Random(len(moments)))
            moments.append(Moment(twin, step, history.expectations()))

        async def note(call: DiskCall) -> None:  # a disk hook
            add(f"before operation {call.number}: {call.verb} {call.path}")
            await trio.lowlevel.checkpoint()

        storage = self.mounted(disk)
        async with serving(storage):
            disk.hook = note
            for _ in range(steps):
                await history.step(storage)
            for _ in range(returns):
                await history.return_to(storage, 1)
            for number in history.groups:
                await history.wait_confirmed(number)
        disk.hook = None
        add("after the end")
        holds(
            len(moments) > 40, f"only {len(moments)} file operations: the storage bypasses the disk"
        )
        return moments

    async def _check_moment(
        self, moment: Moment, keep: Keep, where: str, *, keeps_writing: bool
    ) -> None:
        where = f"{moment.step}, keeping {keep}, {where}"
        self.cuts_made += 1
        disk = fork(moment.disk, random.Random(f"{moment.step}{keep}{self.cuts_made}"))
        disk.crash(keep)
        async with serving(storage := self.mounted(disk)):
            for expectation in moment.expectations:
                await expectation.check(storage, where)
            first = await find_all(storage)
            # NB: the storage is still running, so this also tests background work after recovery.
            disk.crash("none")
        async with serving(storage := self.mounted(disk)):
            same(await find_all(storage), first, f"the state after a second recovery, {where}")
            if not keeps_writing:
                return
            group = await start_group(storage, GroupKey(77))
            await group.write_and_wait(*entries(group.key, 1, 4), state=HardState(1, 1))
            disk.crash("none")
        async with serving(storage := self.mounted(disk)):
            after = await find_all(storage)
            same(len(after.pop(77).log), 3, f"the entries of a new group, {where}")
            same(after, first, f"the state after a third recovery, {where}")

    async def _check_starts(self, disk: SimulatedDisk, where: str) -> None:
        copies: list[SimulatedDisk] = []

        async def copy(call: DiskCall) -> None:  # a disk hook
            copies.append(fork(disk, random.Random(call.number)))
            await trio.lowlevel.checkpoint()

        disk.hook = copy
        async with serving(storage := self.mounted(disk)):
            expected = await find_all(storage)
        holds(len(copies) > 4, f"recovery made only {len(copies)} file operations, {where}")
        for number, copied in enumerate(copies):
            for keep in self._variants(copied, [KEEPS[number % 3]]):
                self.cuts_made += 1
                twin = fork(copied, random.Random(self.cuts_made))
                twin.crash(keep)
                async with serving(storage := self.mounted(twin)):
                    cut = (
                        f"after a power cut at recovery operation {number}, keeping {keep}, {where}"
                    )
                    same(await find_all(storage), expected, cut)

    # -- disk errors -------------------------------------------------------------------------------

    @on_disk
    async def test_a_full_disk_keeps_what_waits(self) -> None:
        """On a full disk, writes are neither confirmed nor lost, and resume later."""
        disk = SimulatedDisk(random.Random(2), dead_calls="raise")
        storage = self.mounted(disk)
        async with serving(storage):
            group = await start_group(storage, ONE)
            await group.write_and_wait(*entries(ONE, 1, 4), state=HardState(1, 1))
            disk.capacity = 1
            group.write(*entries(ONE, 4, 40, payload=b"x" * 500))
            last = group.write(entry(ONE, 40), state=HardState(2, 1))
            await group.listener.wait_heard(2)
            shows(storage, is_full=True, has_room=False)
            shows(group.listener, confirmed=1)
            disk.capacity = None
            await group.listener.wait_confirmed(last)
            shows(storage, is_full=False, has_room=True)
            shows(group.listener, space=[False, True])
            disk.crash("none")
        async with serving(storage := self.mounted(disk)):
            shows(await find(storage, ONE), last=EntryId(1, 40), hard_state=HardState(2, 1))

    @on_disk
    async def test_no_space_for_a_snapshot(self) -> None:
        disk = SimulatedDisk(random.Random(2), dead_calls="raise")
        async with serving(storage := self.mounted(disk)):
            group = await start_group(storage, ONE)
            await group.write_and_wait(*entries(ONE, 1, 4))
            disk.capacity = 1
            with refused(StorageError, "a snapshot on a full disk", kind="full"):
                writer = await group.log.snapshots.create(EntryId(1, 3))
                try:
                    await writer.append(b"x" * 10_000)
                    await writer.commit()
                finally:
                    await writer.discard()  # noqa: ASYNC102  # works even when cancelled
            disk.capacity = None
            await group.save_snapshot(EntryId(1, 3), b"at last")
            same(await group.load_snapshot(EntryId(1, 3)), b"at last", "the snapshot")

    @on_disk
    async def test_a_failed_sync_is_the_end(self) -> None:
        """ST-5: the writes of a failed sync are never confirmed, and earlier ones are recovered."""
        disk = SimulatedDisk(random.Random(4), dead_calls="raise")
        storage = self.mounted(disk)
        async with serving(storage):
            group = await start_group(storage, ONE)
            await group.write_and_wait(*entries(ONE, 1, 4), state=HardState(1, 1))
            disk.failing_syncs = 1
            group.write(*entries(ONE, 4, 8), state=HardState(2, 1))
            await group.listener.wait_heard(2)
            same([error.kind for error in group.listener.failures], ["io"], "the reported failures")
            group.write(*entries(ONE, 8, 9))
            await trio.testing.wait_all_tasks_blocked()
            shows(group.listener, confirmed=1)
            shows(storage, has_room=False)
            same(storage.sync_age(), math.inf, "the age of the oldest write")
            with refused(StorageError, "a group in a log that has failed"):
                await storage.create_group(record(TWO))
            disk.crash("none")
        async with serving(storage := self.mounted(disk)):
            found = await find(storage, ONE)
            possible = [(3, HardState(1, 1)), (7, HardState(2, 1))]
            holds(
                (len(found.log), found.hard_state) in possible, f"{found.ids}, {found.hard_state}"
            )

    @on_disk
    async def test_a_killed_process_loses_nothing_that_it_confirmed(self) -> None:
        """ST-20, and a kill in the middle of a write."""
        disk = SimulatedDisk(random.Random(5), dead_calls="raise")
        for index in range(1, 12):
            async with serving(storage := self.mounted(disk)):
                group = await start_group(storage, ONE)
                holds(len((await find(storage, ONE)).log) >= index - 1, "a confirmed entry is gone")
                await group.write_and_wait(entry(ONE, index))
                group.write(entry(ONE, index + 1))
                for _ in range(index % 5):
                    await trio.lowlevel.checkpoint()
                disk.kill()

    # -- corruption --------------------------------------------------------------------------------

    @on_disk
    async def test_rot_is_refused_or_harmless(self) -> None:
        """Corrupt one byte at a time. Recovery yields all data, or raises an error with the path
        and offset. It never loses data silently.
        """
        disk = await self._disk_in_use()
        async with serving(storage := self.mounted(disk)):
            whole = await find_all(storage)
            disk.crash("none")
        rng, refusals = random.Random(7), 0
        paths = [
            path
            for path in files_of(disk)
            if not path.endswith(".snap") and not self.is_spare(path) and disk.contents(path)
        ]
        for path in paths:
            data = disk.contents(path)
            places = (
                range(len(data)) if len(data) < 100 else sorted(rng.sample(range(len(data)), 30))
            )
            for place in places:
                twin = fork(disk, rng)
                twin.overwrite(
                    path,
                    data[:place]
                    + bytes([data[place] ^ rng.choice((0x01, 0x80, 0xFF))])
                    + data[place + 1 :],
                )
                refusals += await self._is_refused_or_whole(
                    twin, whole, f"with byte {place} of {path} flipped"
                )
        holds(refusals, "no flipped byte was noticed")

    # -- missing data ------------------------------------------------------------------------------

    @on_disk
    async def test_what_vanishes_is_missed(self) -> None:
        """Delete one file or directory at a time, after a power cut and after a clean shutdown.
        Recovery yields all data or raises. It never loses data silently.
        """
        for is_clean in (False, True):
            disk = await self._disk_in_use(is_clean=is_clean)
            async with serving(storage := self.mounted(fork(disk, random.Random(1)))):
                whole = await find_all(storage)
            files = [path for path in files_of(disk) if not path.endswith(".snap")]
            # Keep the node's top directory. Without it, this would be a new node.
            directories = {
                directory for path in files if "/" in (directory := posixpath.dirname(path))
            }
            for path in sorted({*files, *directories}):
                if not self.is_spare(path):
                    twin = fork(disk, random.Random(1))
                    twin.delete(path)
                    where = f"without {path}, clean shutdown: {is_clean}"
                    await self._is_refused_or_whole(twin, whole, where, may_be_unknown=True)

    @on_disk
    async def test_what_is_cut_off_after_an_orderly_end_is_missed(self) -> None:
        """Truncate or zero the end of each file. This looks like a torn write, but after a clean
        shutdown it must be treated as corruption.
        """
        disk = await self._disk_in_use(is_clean=True)
        async with serving(storage := self.mounted(fork(disk, random.Random(1)))):
            whole = await find_all(storage)
        for path in files_of(disk):
            data = disk.contents(path)
            for size in {*range(0, min(len(data), 4096), 512), 1} - {0}:
                for end in (b"", bytes(size)):
                    twin = fork(disk, random.Random(1))
                    twin.overwrite(path, data[: len(data) - size] + end)
                    if not path.endswith(".snap") and not self.is_spare(path):
                        await self._is_refused_or_whole(
                            twin, whole, f"without the last {size} bytes of {path}"
                        )

    async def _disk_in_use(self, *, is_clean: bool = False) -> SimulatedDisk:
        """Return the disk of a node with two groups, after a power cut or a clean shutdown."""
        disk = SimulatedDisk(random.Random(6), dead_calls="raise")
        async with serving(storage := self.mounted(disk)):
            one, two = await start_group(storage, ONE), await start_group(storage, TWO)
            for index in range(1, 30):
                await one.write_and_wait(
                    entry(ONE, index, payload=b"one " * 60),
                    state=HardState(index, 1) if index % 5 == 0 else None,
                )
                await two.write_and_wait(entry(TWO, index, payload=b"two"))
            await one.save_snapshot(EntryId(1, 10))
            one.log.compact(Compaction(EntryId(1, 10), EntryId(1, 5), 10))
            await one.write_and_wait(state=HardState(31, 3))
            if not is_clean:
                disk.crash("none")
        return disk

    async def _is_refused_or_whole(
        self,
        disk: SimulatedDisk,
        whole: dict[int, Found],
        where: str,
        *,
        may_be_unknown: bool = False,
    ) -> bool:
        """Check that recovery raises or yields all of `whole`. Return whether it raised.

        Args:
            may_be_unknown: allow a group to be missing, provided that it cannot be re-created.
        """
        storage = self.mounted(disk)
        try:
            await storage.open(NODE_ID, CLUSTER_ID)
        except StorageError:
            return True
        else:
            if may_be_unknown:
                for group_id in whole.keys() - storage.recovered.keys():
                    with refused(CorruptLogError, f"re-creating group {group_id} {where}"):
                        await storage.create_group(record(GroupKey(group_id)))
                whole = {each: whole[each] for each in whole if each in storage.recovered}
            return await self._groups_are_refused_or_whole(storage, whole, where)
        finally:
            await storage.aclose()

    async def _groups_are_refused_or_whole(
        self, storage: MultiRaftStorage, whole: dict[int, Found], where: str
    ) -> bool:
        refused_ = False
        for group_id, expected in whole.items():
            holds(group_id in storage.recovered, f"group {group_id} is gone, {where}")
            try:
                found = await find(storage, GroupKey(group_id))
            except CorruptLogError as error:
                holds(
                    error.path in str(error) and str(error.offset) in str(error),
                    f"the error lacks path or offset: {error}, {where}",
                )
                refused_ = True
            else:
                holds(found.commit <= expected.commit, f"commit {found.commit}, {where}")
                found = found._replace(commit=expected.commit)
                same(found, expected, f"group {group_id}, {where}")
        return refused_


def fork(disk: SimulatedDisk, rng: random.Random) -> SimulatedDisk:
    """Return a copy of a disk. After a crash, calls to the copy raise rather than hang, so that
    closing a storage does not wait for them.
    """
    twin = disk.fork(rng)
    twin.dead_calls = "raise"
    return twin


def files_of(disk: SimulatedDisk, directory: str = ".") -> list[str]:
    """Return the paths of all files, sorted."""
    found = []
    for name in disk.names(directory):
        path = posixpath.normpath(posixpath.join(directory, name))
        try:
            disk.contents(path)
        except IsADirectoryError:
            found += files_of(disk, path)
        else:
            found.append(path)
    return found

"""`GroupLog`, one group's view of the log, and `LogReader`, which reads entries from log files.

`GroupLog` validates writes and queues them with the committer. For reads, it looks up the location
of the entries in the metadata index.

Entries may be moved, compacted or replaced during a read. So a failed read indicates corruption
only if the locations are unchanged afterwards, and entries that were replaced meanwhile are dropped
from the result.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from functools import partial

import attrs
import trio

from .._errors import CorruptLogError, InvariantError, StorageError, WireError
from .._types import GroupId, GroupKey, Index, Member, Term
from ..core import (
    Compaction,
    Entry,
    HardState,
    InstallSnapshot,
    LoadEntries,
)
from ..wire import RECORD_HEADER_SIZE, open_records
from ._committer import Committer, SyncPoint
from ._contract import LogStorage, SnapshotStorage, WriteListener
from ._disk import Disk, DiskFile
from ._group_files import GroupDirectories, GroupDirectory
from ._group_metadata import Extent, GroupMetadata, SegmentFileRange
from ._log_file import MISSING
from ._metadata_index import MetadataIndex
from ._read_pacer import ReadBudget, ReadPacer
from ._segment import WRITE_BYTES_MAX, encode_compacted, encode_write


def check_number(before: Member, now: Member) -> None:
    """Check that a new replica number belongs to the same node and is higher than the old one.

    Raises:
        InvariantError: it does not.
    """
    if now.node_id != before.node_id or now.replica <= before.replica:
        raise InvariantError(
            f"cannot renumber {before} as {now}: a replica number can only increase"
        )


FILES_OPEN_MAX = 8

# Extents separated by at most this gap are read together, which is cheaper than a second thread
# call.
GAP_BYTES_MAX = 32 << 10
READ_BYTES_MAX = 1 << 20

# `read_at_once` decodes at most this much, which takes about a millisecond for small records.
AT_ONCE_BYTES_MAX = 32 << 10

# Planning a read does not yield, and a group with one client has an extent per entry.
PLAN_EXTENTS_MAX = 1024


@attrs.define(eq=False)
class _OpenFile:
    file: DiskFile
    users: int = 0
    is_wanted: bool = True
    """Whether the file is cached for later reads. If not, its last user closes it."""


class LogReader:
    """Reads records from any log file, concurrently with the committer and the cleaner.

    Reads are positional, and nearby extents are read together. Up to `files_open_max` files are
    kept open; they stay readable after they are removed.

    Each record is verified against its checksum and against the expected index and term, so a
    corrupt or overwritten record is never returned.
    """

    def __init__(
        self, disk: Disk, metadata_index: MetadataIndex, budget: ReadBudget | None = None
    ) -> None:
        self._disk, self._metadata_index = disk, metadata_index
        self.budget = budget or ReadBudget()
        self.files_open_max = FILES_OPEN_MAX
        self._open: OrderedDict[int, _OpenFile] = OrderedDict()

    async def read(
        self,
        key: GroupKey,
        extents: Sequence[Extent],
        term_of: Callable[[Index], Term],
        bytes_max: int,
        pacer: ReadPacer,
    ) -> list[Entry]:
        """Read the entries of these extents in order: as many as fit in `bytes_max` bytes of
        payload, and at least one. Not a checkpoint if they are in the page cache.

        Args:
            term_of: returns the expected term for an index.

        Raises:
            CorruptLogError: the entries are not there. NB: this is not real corruption if the
                group's metadata changed during the read.
            StorageError: ``io``.
        """
        found: list[Entry] = []
        for close in _close_together(extents):
            data = await self._read_bytes(close, pacer)
            for extent in close:
                # An extent costs about as much as two more records.
                await pacer.admit(extent.length, extent.last - extent.first + 3)
                entries = self._open_extent(
                    key, extent, data, extent.offset - close[0].offset, term_of
                )
                for entry in entries:
                    bytes_max -= len(entry.payload)
                    if found and bytes_max < 0:
                        return found
                    found.append(entry)
        return found

    def read_at_once(
        self, key: GroupKey, extents: Sequence[Extent], term_of: Callable[[Index], Term]
    ) -> tuple[Entry, ...] | None:
        """Read all entries of these extents without blocking. Return None unless their files are
        open, the data is in the page cache, and the total read is small.

        Raises:
            CorruptLogError: the entries are not there.
        """
        found: list[Entry] = []
        room = READ_BYTES_MAX  # gaps are read, too
        for close in _close_together(extents):
            start, end = close[0].offset, close[-1].offset + close[-1].length
            opened, room = self._open.get(close[0].file), room - (end - start)
            if opened is None or room < 0:
                return None
            data = self._disk.read_at_once(opened.file, start, end - start)
            if data is None:
                return None
            for extent in close:
                found += self._open_extent(key, extent, data, extent.offset - start, term_of)
        return tuple(found)

    def forget(self, file: int) -> None:
        """Close a removed file as soon as no read uses it."""
        found = self._open.pop(file, None)
        if found is not None:
            self._release(found)

    def close(self) -> None:
        for file in list(self._open):
            self.forget(file)

    def _open_extent(
        self,
        key: GroupKey,
        extent: Extent,
        data: bytes,
        start: int,
        term_of: Callable[[Index], Term],
    ) -> Sequence[Entry]:
        if len(data) < start + extent.length:
            raise self._corruption_error(extent, f"the file ends before {_name(key, extent)}")
        try:
            entries = open_records(
                data, start, start + extent.length, group=key, payload_bytes_max=extent.length
            )
        except WireError as error:
            raise self._corruption_error(extent, f"{error}; it held {_name(key, extent)}") from None
        before = extent.first - entries[0].index
        entries = entries[max(before, 0) : before + extent.last - extent.first + 1]
        for index, entry in zip(range(extent.first, extent.last + 1), entries, strict=False):
            if entry.index != index or entry.term != term_of(index):
                text = f"found entry {entry} of {key}, expected {index}@{term_of(index)}"
                raise self._corruption_error(extent, text)
        if len(entries) != extent.last - extent.first + 1:
            raise self._corruption_error(extent, f"{_name(key, extent)} are incomplete")
        return entries

    def _corruption_error(self, extent: Extent, text: str) -> CorruptLogError:
        return CorruptLogError(self._metadata_index.files.path_of(extent.file), extent.offset, text)

    async def _read_bytes(self, extents: Sequence[Extent], pacer: ReadPacer) -> bytes:
        first, last = extents[0], extents[-1]
        size = last.offset + last.length - first.offset
        try:
            async with self._opened(first.file) as file:
                # A thread call takes several passes of a busy event loop, so try the cache first.
                if size <= READ_BYTES_MAX and pacer.may_read_inline:
                    await pacer.admit(size // 4, 8)  # a copy and a system call
                    if (data := self._disk.read_at_once(file, first.offset, size)) is not None:
                        return data
                return await self._disk.read(file, first.offset, size)
        except FileNotFoundError:
            raise self._corruption_error(first, MISSING) from None
        except OSError as error:
            raise StorageError(
                "io",
                self._metadata_index.files.path_of(first.file),
                f"could not be read: {error.strerror or error}",
            ) from error

    @asynccontextmanager
    async def _opened(self, number: int) -> AsyncIterator[DiskFile]:
        found = self._open.get(number)
        if found is None:
            made = _OpenFile(await self._disk.open(self._metadata_index.files.path_of(number)))
            # Meanwhile another reader may have opened the file, or the cleaner may have removed it.
            found = self._open.setdefault(number, made)
            if found is not made:
                self._disk.close(made.file)
            elif number not in self._metadata_index.files.numbers:
                found.is_wanted = False
                del self._open[number]
        found.users += 1
        try:
            if number in self._open:
                self._open.move_to_end(number)
            while len(self._open) > self.files_open_max:
                self._release(self._open.popitem(last=False)[1])
            yield found.file
        finally:
            found.users -= 1
            if not found.users and not found.is_wanted:
                self._disk.close(found.file)

    def _release(self, found: _OpenFile) -> None:
        # NB: never close a file while a thread reads it, because its descriptor number could be
        # reused immediately.
        found.is_wanted = False
        if not found.users:
            self._disk.close(found.file)


def _name(key: GroupKey, extent: Extent) -> str:
    return f"entries {extent.first} to {extent.last} of {key}"


def _close_together(extents: Sequence[Extent]) -> Iterator[list[Extent]]:
    """Group the extents into runs that can each be fetched with one read."""
    piece: list[Extent] = []
    for extent in extents:
        if piece:
            start, last = piece[0], piece[-1]
            gap = extent.offset - (last.offset + last.length)
            size = extent.offset + extent.length - start.offset
            if extent.file != start.file or not 0 <= gap <= GAP_BYTES_MAX or size > READ_BYTES_MAX:
                yield piece
                piece = []
        piece.append(extent)
    if piece:
        yield piece


@attrs.define(eq=False)
class GroupLog(LogStorage):
    """The `LogStorage` of one replica.

    It is closed when the replica is removed, because a new replica may later use the same key.

    Args:
        schedule_prune: called with the group id once a compaction is durable, so that obsolete
            files can be removed.
    """

    key: GroupKey
    me: Member
    """This member, with the latest replica number passed to `write`."""
    metadata: GroupMetadata
    committer: Committer
    metadata_index: MetadataIndex
    reader: LogReader
    directories: GroupDirectories
    schedule_prune: Callable[[GroupId], None]
    is_closed: bool = attrs.field(default=False, init=False)
    """The group was removed, or its removal is pending."""

    def attach(self, listener: WriteListener) -> None:
        self._check_open()
        self.committer.attach(self.key.group_id, listener)

    def write(
        self,
        sequence: int,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        install: InstallSnapshot | None = None,
        me: Member | None = None,
    ) -> None:
        if self.is_closed:
            self._check_open()
        if me is not None:
            check_number(self.me, me)
            self.me = me
        key = self.key
        data = encode_write(key, hard_state, entries, install, me)
        if len(data) > WRITE_BYTES_MAX:
            raise InvariantError(f"a write of {len(data)} bytes is larger than the log can hold")
        self.committer.submit(key[0], data, sequence)

    def compact(self, compaction: Compaction) -> None:
        self._check_open()
        group_id = self.key.group_id
        sync_point = SyncPoint(partial(self.schedule_prune, group_id))
        self.committer.submit(
            group_id, encode_compacted(self.key, compaction), sync_point=sync_point
        )

    async def flush(self) -> None:
        sync_point = SyncPoint()
        self.committer.submit(self.key.group_id, b"", sync_point=sync_point)
        await sync_point.wait()

    def _check_open(self) -> None:
        if self.is_closed:
            raise InvariantError(f"cannot write to {self.key}, which was removed")

    @property
    def directory(self) -> GroupDirectory:
        """The group's directory.

        Raises:
            StorageError: ``removed``: the files may now belong to a later replica.
        """
        if self.is_closed:
            path = self.directories.path(self.key.group_id)
            raise StorageError("removed", path, "the group was removed")
        return self.directories.of(self.key)

    @property
    def snapshots(self) -> SnapshotStorage:
        return self.directory.snapshots

    # -- reading -----------------------------------------------------------------------------------

    async def read(self, load: LoadEntries) -> tuple[Entry, ...]:
        found: list[Entry] = []
        room, has_room = load.bytes_max, True
        with ReadPacer(self.reader.budget) as pacer:
            await trio.lowlevel.checkpoint()  # reads that start together now know of each other
            while has_room and (not found or found[-1].index < load.last):
                piece, has_room = await self._read_piece(
                    found[-1].index + 1 if found else load.first, load.last, max(room, 0), pacer
                )
                if not piece or (found and len(piece[0].payload) > room):
                    break
                found += piece
                room -= sum(len(entry.payload) for entry in piece)
                has_room = has_room and room >= 0
        metadata = self._metadata()
        while found and not metadata.still_has(found[-1].id):
            found.pop()
        return tuple(found)

    def read_at_once(self, load: LoadEntries) -> tuple[Entry, ...] | None:
        try:
            bytes_max = min(load.bytes_max, AT_ONCE_BYTES_MAX)
            plan = self._plan(load.first, load.last, bytes_max)
            extents = [location for location in plan if isinstance(location, Extent)]
            size = sum(extent.length for extent in extents)
            if not 0 < size <= bytes_max:
                return None
            return self.reader.read_at_once(self.key, extents, self._metadata().outline.at)
        except StorageError:
            return None

    async def _read_piece(
        self, first: Index, last: Index, bytes_max: int, pacer: ReadPacer
    ) -> tuple[Sequence[Entry], bool]:
        """Read entries from one segment file, or from several extents of log files.

        Return the entries, and whether more may fit. The result is empty if the log does not
        contain entry `first`.
        """
        while plan := self._plan(first, last, bytes_max):
            try:
                entries = await self._read_locations(plan, bytes_max, pacer)
            except StorageError:
                # The entries may have been moved, compacted or replaced during the read. If their
                # locations are unchanged, the error is real.
                if plan == self._plan(first, last, bytes_max):
                    raise
            else:
                return entries, entries[-1].index == plan[-1].last
        return (), False

    def _plan(self, first: Index, last: Index, bytes_max: int) -> list[Extent | SegmentFileRange]:
        """Return the locations to read next: several extents, or one segment file."""
        metadata, size = self._metadata(), 0
        plan: list[Extent | SegmentFileRange] = []
        if first <= metadata.outline.start.index:
            return plan
        for location in metadata.locations(first):
            if location.first > last or (
                plan and (size > bytes_max or isinstance(location, SegmentFileRange))
            ):
                break
            if location.first < first or location.last > last:
                location = location._replace(
                    first=max(location.first, first), last=min(location.last, last)
                )
            plan.append(location)
            if isinstance(location, SegmentFileRange) or len(plan) == PLAN_EXTENTS_MAX:
                break
            size += location.length - RECORD_HEADER_SIZE * (location.last - location.first + 1)
        return plan

    async def _read_locations(
        self, plan: list[Extent | SegmentFileRange], bytes_max: int, pacer: ReadPacer
    ) -> Sequence[Entry]:
        if isinstance(plan[0], SegmentFileRange):
            return await self._read_segment_files(plan[0], bytes_max, pacer)
        extents = [location for location in plan if isinstance(location, Extent)]
        term_of = self._metadata().outline.at
        return await self.reader.read(self.key, extents, term_of, bytes_max, pacer)

    async def _read_segment_files(
        self, location: SegmentFileRange, bytes_max: int, pacer: ReadPacer
    ) -> Sequence[Entry]:
        files = self.directory.segment_files
        entries = await files.read(location, location.first, location.last, bytes_max, pacer)
        terms = self._metadata().outline
        for entry in entries:
            if entry.term != terms.at(entry.index):
                text = (
                    f"found entry {entry} of {self.key}, expected"
                    f" {entry.index}@{terms.at(entry.index)}"
                )
                raise CorruptLogError(files.path(location.origin), 0, text)
        return entries

    def _metadata(self) -> GroupMetadata:
        # NB: compare by identity, because a new replica of the group may have replaced this one.
        if self.metadata_index.by_group.get(self.key.group_id) is not self.metadata:
            raise StorageError(
                "removed",
                self.metadata_index.files.path_of(self.metadata_index.files.numbers[-1]),
                f"{self.key} was removed",
            )
        if self.metadata.failure is not None:
            raise self.metadata.failure
        return self.metadata

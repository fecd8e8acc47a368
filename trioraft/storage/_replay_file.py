"""``replay.v1``: which commands raised, for all groups of a node. `group._replay` uses it.

The file is a sequence of frames, each with the changes of one batch of steps. Integers are
little-endian:

    frame    4 bytes: the size of its items, 4 bytes: their CRC-32, the items
    item     8 bytes each: group id, incarnation, `since`, `through`, `term`; 1 byte: whether it
             replaces the group's earlier items; 4 bytes: the number of runs; the runs that raised
    run      8 bytes: the entry's index, 4 bytes: the number of runs before it in that entry

Any prefix of the frames is a true record that ends earlier. So the file needs no sync before an
acknowledgement, and a reader stops at the first torn or corrupt frame.

A frame is written to the page cache by the event loop, before the results leave, so that it
survives a killed process. While the log's disk is slow, a thread writes it instead.
"""

from __future__ import annotations

import logging
import math
import posixpath
import struct
import zlib
from collections.abc import Callable, Collection, Mapping
from typing import Final, TypeAlias

import attrs
import trio

from .._types import GroupId, GroupKey, Index, Term
from ..core import Durable
from ._contract import MIB, RecoveredGroup
from ._disk import Disk, DiskFile

_log = logging.getLogger("trioraft.storage")

REPLAY_FILE_NAME: Final = "replay.v1"

SYNC_SECONDS: Final = 1.0
"""How long a frame stays unsynced, and the delay after a failed write."""

SLOW_SECONDS: Final = 0.1
"""While a write of the log has taken longer, the event loop does not touch the file."""

GROWTH_BYTES_MIN: Final = 4 * MIB
"""The file is rewritten when it has grown by this much, and to several times its size."""

RAISED_MAX: Final = 1 << 16
"""A rewrite keeps this many runs per group. Only a group without snapshots has so many."""

_GROUPS_PER_YIELD: Final = 256

_FRAME: Final = struct.Struct("<II")
_ITEM: Final = struct.Struct("<QQQQQ?I")
_RUN: Final = struct.Struct("<QI")

Run: TypeAlias = tuple[Index, int]
"""One run of a method body: the index of its entry, and how many ran before it in that entry."""


@attrs.define(eq=False)
class ReplayRecord:
    """The runs that raised in the entries after `since`, up to `through`. All others returned."""

    key: GroupKey
    since: Index
    through: Index
    term: Term
    """The term of the entry at `through`."""
    raised: set[Run] = attrs.Factory(set)

    def encode(self, added: Collection[Run] | None = None) -> bytes:
        """Return an item with the runs that were `added`, or by default with the whole record."""
        runs = sorted(self.raised) if added is None else added
        head = _ITEM.pack(*self.key, self.since, self.through, self.term, added is None, len(runs))
        return head + b"".join([_RUN.pack(*run) for run in runs]) if runs else head

    def prune(self, snapshot: Index) -> None:
        """Forget the entries that a snapshot covers, and those beyond `RAISED_MAX`."""
        if len(self.raised) > RAISED_MAX:
            snapshot = max(snapshot, sorted(self.raised)[-RAISED_MAX - 1][0])
        # NB: in this order, for a state machine that reads both in its thread.
        self.since = max(self.since, min(snapshot, self.through))
        self.raised = {run for run in self.raised if run[0] > self.since}


def decode_records(data: bytes) -> tuple[dict[GroupId, ReplayRecord], int]:
    """Return the records in a file, and the offset at which its intact frames end."""
    records, offset = dict[GroupId, ReplayRecord](), 0
    while offset + _FRAME.size <= len(data):
        size, checksum = _FRAME.unpack_from(data, offset)
        items = data[offset + _FRAME.size : offset + _FRAME.size + size]
        if not 0 < size == len(items) or zlib.crc32(items) != checksum:
            break
        try:
            _apply_items(records, items)
        except struct.error:
            return {}, 0
        offset += _FRAME.size + size
    return records, offset


def _apply_items(records: dict[GroupId, ReplayRecord], items: bytes) -> None:
    offset = 0
    while offset < len(items):
        group_id, incarnation, since, through, term, replaces, count = _ITEM.unpack_from(
            items, offset
        )
        offset += _ITEM.size
        key, before = GroupKey(group_id, incarnation), records.get(group_id)
        raised = set() if replaces or before is None or before.key != key else before.raised
        for _ in range(count):
            raised.add(_RUN.unpack_from(items, offset))
            offset += _RUN.size
        records[group_id] = ReplayRecord(key, since, through, term, raised)


def _frame(items: bytes) -> bytes:
    return _FRAME.pack(len(items), zlib.crc32(items)) + items if items else b""


async def read_records(disk: Disk, base_dir: str) -> dict[GroupId, ReplayRecord]:
    """Read what is intact of the file. The node can run without the rest."""
    path = posixpath.join(base_dir, REPLAY_FILE_NAME)
    try:
        data = await disk.read_file(path)
    except OSError as error:
        _log.warning("%s cannot be read, so replays are not checked at this start: %s", path, error)
        return {}
    records, end = decode_records(data)
    if end < len(data):
        text = "%s is torn or corrupt at byte %d of %d: the replay of later commands is not checked"
        _log.warning(text, path, end, len(data))
    return records


class ReplayFile:
    """The records of an open storage, and their file. It is created when a group first needs it.

    Args:
        write_at_once: see `RealDisk.write_at_once`. None if the disk has no such method.
        groups: returns `MultiRaftStorage.recovered`.
        sync_age: `MultiRaftStorage.sync_age`.
    """

    def __init__(
        self,
        base_dir: str,
        records: dict[GroupId, ReplayRecord],
        write_at_once: Callable[[DiskFile, int, bytes], bool] | None,
        groups: Callable[[], Mapping[GroupId, RecoveredGroup]],
        sync_age: Callable[[], float],
    ) -> None:
        self._path, self._records = posixpath.join(base_dir, REPLAY_FILE_NAME), records
        self._write_at_once, self._groups, self._sync_age = write_at_once, groups, sync_age
        self._file: DiskFile | None = None
        self._size = self._size_max = 0
        self._pending = bytearray()
        self._is_used = self._is_unsynced = self._has_warned = False
        self._needs_rewrite = True  # the file of an earlier process may have a torn end
        self._is_free = False  # no frame is pending or being written, so the next one may be
        self._has_work = trio.Event()
        self._start: Callable[[], None] | None = None  # starts `serve`, at the first use

    def open_record(self, key: GroupKey, durable: Durable) -> ReplayRecord:
        """Return the record of a replica that starts, reduced to what holds for its log.

        The first item that the caller appends must be the whole record.
        """
        snapshot, outline = durable.snapshot, durable.outline
        record = self._records.get(key.group_id)
        if record is not None:
            # An entry can be applied before it is durable on this node.
            record.through = min(record.through, outline.last_index)
            record.since = min(record.since, record.through)
            record.raised = {run for run in record.raised if run[0] <= record.through}
        if (
            record is None
            or record.key != key
            or record.through <= snapshot.index  # the entries in between may be unrecorded
            or outline.at(record.through) != record.term
        ):
            record = ReplayRecord(key, snapshot.index, snapshot.index, snapshot.term)
            self._records[key.group_id] = record
        if not self._is_used:
            self._is_used = True
            self._has_work.set()
        if (start := self._start) is not None:
            self._start = None
            start()
        return record

    def append(self, items: bytes) -> None:
        """Write the items of records that have changed. Never raises."""
        frame = _frame(items)
        if (
            self._is_free
            and self._file is not None
            and self._write_at_once is not None
            and self._sync_age() < SLOW_SECONDS
            and self._write_at_once(self._file, self._size, frame)
        ):
            self._size += len(frame)
            if self._is_unsynced and self._size < self._size_max:
                return
        elif len(self._pending) < GROWTH_BYTES_MIN:
            self._pending += frame
            self._is_free = False
        else:
            self._needs_rewrite = True
        self._is_unsynced = True
        self._has_work.set()

    async def begin(self, disk: Disk, start: Callable[[], None]) -> None:
        """Rewrite the file of an earlier process now, so that the first command need not outrun
        that to be recorded.

        Args:
            start: runs `serve` in a task. It is called when a group first needs a record.
        """
        self._start = start
        self._is_used |= bool(self._records)
        await self.flush(disk, sync=False)

    async def serve(self, disk: Disk) -> None:
        """Write pending frames, sync and rewrite the file, until cancelled."""
        sync_at = math.inf
        while True:
            with trio.move_on_at(sync_at):
                await self._has_work.wait()
            self._has_work = trio.Event()
            is_due = trio.current_time() >= sync_at
            if not await self.flush(disk, sync=is_due):
                await trio.sleep(SYNC_SECONDS)
                self._has_work.set()
            if is_due or not self._is_unsynced:
                sync_at = math.inf
            if self._is_unsynced:
                sync_at = min(sync_at, trio.current_time() + SYNC_SECONDS)

    async def flush(self, disk: Disk, *, sync: bool) -> bool:
        """Bring the file up to date, and return whether that succeeded. Calls must not overlap."""
        if not self._is_used:
            return True
        try:
            if self._needs_rewrite or self._size >= self._size_max:
                await self._rewrite(disk)
            if self._file is not None and self._pending:
                frames, self._pending = self._pending, bytearray()
                await disk.append(self._file, self._size, frames, sync=False)
                self._size += len(frames)
            self._is_free = not (self._pending or self._needs_rewrite)
            if self._file is not None and sync and self._is_unsynced:
                self._is_unsynced = not self._is_free
                await disk.sync(self._file)
        except trio.Cancelled:
            self._needs_rewrite, self._is_free = True, False
            raise
        except OSError as error:
            # The frames that follow a missing one would claim that its commands returned.
            self._needs_rewrite, self._is_free = True, False
            if not self._has_warned:
                text = "%s cannot be written, so a replay of new commands may be unchecked: %s"
                _log.warning(text, self._path, error)
            self._has_warned = True
            return False
        self._has_warned = False
        return True

    async def _rewrite(self, disk: Disk) -> None:
        groups = self._groups()
        for number, group_id in enumerate([*self._records], 1):
            if number % _GROUPS_PER_YIELD == 0:
                await trio.lowlevel.checkpoint()
            found, record = groups.get(group_id), self._records[group_id]
            if found is None or found.record is None or found.record.key != record.key:
                del self._records[group_id]
            elif record.raised and found.failure is None:
                record.prune(found.durable.snapshot.index)
        self._needs_rewrite = self._is_free = self._is_unsynced = False
        self._pending = bytearray()
        data = _frame(
            b"".join(each.encode() for each in self._records.values() if each.since < each.through)
        )
        file = await disk.replace_file(self._path, data)
        self.close(disk)
        self._file, self._size = file, len(data)
        self._size_max = len(data) + max(GROWTH_BYTES_MIN, 4 * len(data))

    def close(self, disk: Disk) -> None:
        if self._file is not None:
            disk.close(self._file)
            self._file = None

"""Log files: their encoding and names, and `LogFile`, which appends batches to them.

``docs/disk.md`` specifies the format.

**Files.**

* A log file always has a complete header. It is written under a temporary name, synced and renamed,
  and its directory is synced, all before the first batch. So a crash cannot remove the file of a
  confirmed batch.
* Every file but the first starts with a checkpoint, which may span several batches. Nothing else is
  written until it is complete, so an interrupted checkpoint can be truncated and rewritten.
* The newest file is preallocated with zeros after its last batch, because a sync that does not
  extend the file takes less than half the time. Recovery treats these zeros as a torn batch and
  truncates them.

**Batches.** A batch is the data that one sync makes durable. It is aligned to 512-byte sectors,
which disks write atomically. A batch whose write was interrupted is *torn*: some of its sectors
read as zeros, or the file ends inside it. Any other batch with a bad checksum is *corrupt*: it was
synced, and has changed since.

Three features of the format distinguish the two cases:

* The fixed batch header fits in one sector and has its own checksum, so the batch's size is known
  even if its group list or body is corrupt.
* The header counts the sectors that were written as zeros, so only additional zero sectors indicate
  a torn write.
* The header contains the file's random identity, so data from another file is never mistaken for a
  batch of this one.
"""

from __future__ import annotations

import posixpath
import re
import struct
import zlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, NamedTuple, TypeAlias

import attrs

from .._errors import REPLACE_REPLICA, CorruptLogError, InvariantError, StorageError
from .._types import GroupId
from ._disk import Disk, DiskFile, NoSpaceError

SECTOR = 512
ZERO_SECTOR = bytes(SECTOR)

AHEAD_BYTES_MAX: Final = 256 << 10
"""The maximum number of preallocated zero bytes."""
_AHEAD_SHARE: Final = 8
"""At most an eighth of a file is preallocated."""
_AHEAD_BATCHES_MIN: Final = 8
"""Preallocate only if this many batches of the current size would fit. For larger batches, writing
every sector twice costs more than it saves.
"""

FORMAT_VERSION = 1

FILE_MAGIC = b"TRIORWAL"
BATCH_MAGIC = b"TRIORBAT"

IDENTITY_BYTES = 16
NO_IDENTITY = bytes(IDENTITY_BYTES)

_FILE_HEADER = struct.Struct("<8sIIQQ16s16s16s")
"""Magic, checksum of the rest, version, number, first sequence, identity, identity of the previous
file, store id.
"""
_FILE_CHECKED_FROM = 12

_BATCH_HEADER = struct.Struct("<8sIIQ16sQIIII")
"""Magic, checksum of the rest, group count, sequence, file identity, body size, body checksum,
group list checksum, count of zero sectors, 0.
"""
_BATCH_CHECKED_FROM = 12
BATCH_HEADER_SIZE = _BATCH_HEADER.size


class BadBytesError(Exception):
    """Stored data is invalid. This never escapes the storage: the reader catches it, and adds the
    path and offset.
    """


# --- the file header: one sector, synced before the file is renamed -------------------------------


@attrs.frozen
class FileHeader:
    """The identity of a log file, and its position in the log."""

    number: int
    """Files are numbered from 1, without a gap."""
    first_sequence: int
    """The sequence number of its first batch. Batch numbers continue across files."""
    identity: bytes
    """Random bytes, generated with the file."""
    previous: bytes
    """The identity of the file before this one; zeros for the first file."""
    store_id: bytes
    version: int = FORMAT_VERSION


def encode_file_header(header: FileHeader) -> bytes:
    fields = (
        header.version,
        header.number,
        header.first_sequence,
        header.identity,
        header.previous,
        header.store_id,
    )
    checksum = zlib.crc32(_FILE_HEADER.pack(FILE_MAGIC, 0, *fields)[_FILE_CHECKED_FROM:])
    return _FILE_HEADER.pack(FILE_MAGIC, checksum, *fields).ljust(SECTOR, b"\0")


def decode_file_header(data: bytes) -> FileHeader:
    """Decode the first sector of a file. The caller must check `version`.

    Raises:
        BadBytesError: the sector is not a valid file header.
    """
    if len(data) < SECTOR:
        raise BadBytesError("the file is shorter than its header")
    magic, checksum, version, number, first_sequence, identity, previous, store_id = (
        _FILE_HEADER.unpack_from(data)
    )
    if magic != FILE_MAGIC:
        raise BadBytesError("not a log file")
    if zlib.crc32(data[_FILE_CHECKED_FROM : _FILE_HEADER.size]) != checksum:
        raise BadBytesError("the file header does not match its checksum")
    return FileHeader(number, first_sequence, identity, previous, store_id, version)


def own_file_header(data: bytes, path: str, store_id: bytes) -> FileHeader:
    """Decode a file header, and check its version and store id.

    Raises:
        CorruptLogError: the header is invalid, or belongs to another store.
        StorageError: ``format``: a later version wrote the file.
    """
    try:
        header = decode_file_header(data)
    except BadBytesError as error:
        raise CorruptLogError(path, 0, str(error)) from None
    if header.version > FORMAT_VERSION:
        text = (
            f"written by a later version (format {header.version}, this version supports"
            f" {FORMAT_VERSION}); nothing was modified"
        )
        raise StorageError("format", path, text)
    if header.store_id != store_id:
        raise CorruptLogError(path, 0, "the file is from another store's log")
    return header


# --- batches --------------------------------------------------------------------------------------


class BatchHeader(NamedTuple):
    """The fixed part of a batch header."""

    sequence: int
    group_count: int
    body_bytes: int
    body_checksum: int
    groups_checksum: int
    zero_sectors: int

    @property
    def body_offset(self) -> int:
        """The offset of the body within the batch."""
        return BATCH_HEADER_SIZE + 8 * self.group_count

    @property
    def size(self) -> int:
        """The size of the whole batch in bytes, including padding."""
        return aligned(self.body_offset + self.body_bytes)


def aligned(size: int) -> int:
    return -(-size // SECTOR) * SECTOR


class EncodedBatch(NamedTuple):
    """An encoded batch, and the position of its body."""

    data: bytearray
    body_start: int
    body_end: int


def encode_batch(
    identity: bytes, sequence: int, group_ids: Iterable[GroupId], segments: Sequence[bytes]
) -> EncodedBatch:
    """Build a batch, padded to whole sectors.

    Args:
        group_ids: every group that has a segment in the batch.
    """
    ids = sorted(group_ids)
    groups = struct.pack(f"<{len(ids)}Q", *ids)
    data = bytearray().join((bytes(BATCH_HEADER_SIZE), groups, *segments))
    body_offset = BATCH_HEADER_SIZE + len(groups)
    body_bytes = len(data) - body_offset
    with memoryview(data) as view:
        body_checksum = zlib.crc32(view[body_offset:])
    data.extend(bytes(-len(data) % SECTOR))
    fields = (
        len(ids),
        sequence,
        identity,
        body_bytes,
        body_checksum,
        zlib.crc32(groups),
        count_zero_sectors(data),
        0,
    )
    checksum = zlib.crc32(_BATCH_HEADER.pack(BATCH_MAGIC, 0, *fields)[_BATCH_CHECKED_FROM:])
    _BATCH_HEADER.pack_into(data, 0, BATCH_MAGIC, checksum, *fields)
    return EncodedBatch(data, body_offset, body_offset + body_bytes)


def count_zero_sectors(data: bytes | bytearray, start: int = 0, end: int | None = None) -> int:
    """Count the sectors that are all zeros, except the one at `start`, which has the magic."""
    if end is None:
        end = len(data)
    # Usually there is no such run of zeros, and a single `find` proves it.
    position = data.find(ZERO_SECTOR, start + SECTOR, end)
    count = 0
    while position >= 0:
        sector = start + aligned(position - start)
        if data[sector : min(sector + SECTOR, end)] == ZERO_SECTOR:
            count += 1
        position = data.find(ZERO_SECTOR, sector + SECTOR, end)
    return count


def decode_batch_header(data: bytes, offset: int, identity: bytes) -> BatchHeader | None:
    """Decode the fixed batch header at `offset`. Return None if it is invalid or belongs to another
    file.
    """
    if (
        data[offset : offset + len(BATCH_MAGIC)] != BATCH_MAGIC
        or len(data) - offset < BATCH_HEADER_SIZE
    ):
        return None
    fields = _BATCH_HEADER.unpack_from(data, offset)
    (
        _,
        checksum,
        group_count,
        sequence,
        file_identity,
        body_bytes,
        body_checksum,
        groups_checksum,
        zero_sectors,
        _,
    ) = fields
    if (
        zlib.crc32(data[offset + _BATCH_CHECKED_FROM : offset + BATCH_HEADER_SIZE]) != checksum
        or file_identity != identity
    ):
        return None
    return BatchHeader(
        sequence, group_count, body_bytes, body_checksum, groups_checksum, zero_sectors
    )


def decode_group_ids(data: bytes, offset: int, header: BatchHeader) -> tuple[GroupId, ...] | None:
    """Return the group ids of the batch, or None if the list is truncated or corrupt."""
    listed = data[offset + BATCH_HEADER_SIZE : offset + header.body_offset]
    if len(listed) != 8 * header.group_count or zlib.crc32(listed) != header.groups_checksum:
        return None
    return struct.unpack(f"<{header.group_count}Q", listed)


def body_matches(data: bytes, offset: int, header: BatchHeader) -> bool:
    """Return whether the body of the batch at `offset` is complete and matches its checksum."""
    start = offset + header.body_offset
    end = start + header.body_bytes
    # NB: validate the length before slicing or allocating anything for it.
    if end > len(data):
        return False
    with memoryview(data) as view:
        return zlib.crc32(view[start:end]) == header.body_checksum


# --- torn or corrupt ------------------------------------------------------------------------------

MISSING: Final = f"the file is missing: put it back, or {REPLACE_REPLICA}"


def is_unwritten(data: bytes, offset: int) -> bool:
    """Return whether the sector at `offset`, where a batch should start, never reached the disk.

    Sector writes are atomic, so a complete sector that is not all zeros was written.
    """
    sector = data[offset : offset + SECTOR]
    return len(sector) < SECTOR or not any(sector)


def next_batch(data: bytes, offset: int, identity: bytes, after: int) -> int | None:
    """Return the offset of the next batch of this file with a sequence number above `after`, or
    None.
    """
    position = data.find(BATCH_MAGIC, offset)
    while position >= 0:
        if position % SECTOR == 0:
            header = decode_batch_header(data, position, identity)
            if header is not None and header.sequence > after:
                return position
        position = data.find(BATCH_MAGIC, position + 1)
    return None


LOG_DIRECTORY = "wal"
"""The directory of the log files, within the node's directory or (with `FileStorage`) a group's."""

_LOG_NAME = re.compile(r"([0-9]{8,})\.wal\Z")


def log_name(number: int) -> str:
    """Return the name of a log file."""
    return f"{number:08}.wal"


def log_number(name: str) -> int | None:
    """Parse the name of a log file into its number. Return None for any other name."""
    match = _LOG_NAME.match(name)
    return int(match[1]) if match is not None and name == log_name(int(match[1])) else None


FIRST_FILE = 1
"""The first file is the only one without a checkpoint."""


class LogEnd(NamedTuple):
    """The end of a log: the state that a writer needs to continue it."""

    sequence: int = 0
    """The number of the last batch."""
    number: int = 0
    """The number of the newest file, or 0 if there is none."""
    identity: bytes = NO_IDENTITY
    """The identity of the newest file that has a readable header."""
    size: int = 0
    """The end offset of the last complete batch in the newest file."""
    usable: bool = False
    """Whether the newest file may be appended to. False if there is none, if it is corrupt, or if
    the disk filled up while it was written.
    """
    first_sequence: int = 1
    """The number of the first batch in the newest file."""
    checkpoint_size: int = 0
    """The end offset of the newest file's checkpoint, or of the header in the first file. 0 if the
    checkpoint is incomplete, in which case the file contains nothing else.
    """


RecordLogEnd: TypeAlias = Callable[[Disk, LogEnd], Awaitable[None]]
"""Durably records a log's end outside the log, using the log writer's disk."""


class WrittenBatch(NamedTuple):
    """A written batch, and its position in the log."""

    file: int
    offset: int
    data: bytearray
    body_start: int
    body_end: int


@attrs.define(eq=False)
class LogFile:
    """Appends batches to the newest file, and starts new files on request.

    The position of this process's first batch, and of the first batch after each checkpoint, is
    stored with `record_end` before the batch is confirmed. This lets recovery detect a missing
    newest file, or a log restored from a copy that predates this process.

    Calls must not overlap. After any error other than `NoSpaceError`, the object must not be used
    again.
    """

    disk: Disk
    directory: str
    store_id: bytes
    file_size_max: int
    sync_on_write: bool
    end: LogEnd
    make_identity: Callable[[], bytes]
    record_end: RecordLogEnd
    is_finished: bool = False
    """Start a new file for the next batch, regardless of this file's size."""
    syncs: int = 0
    """The number of syncs, for batches and for truncations."""
    _file: DiskFile | None = None
    _synced: bool = True
    _is_end_recorded: bool = False
    _zeros_end: int = 0
    """An upper bound for the end of the preallocated zeros. There are none unless it exceeds
    `end.size`.
    """

    @property
    def is_full(self) -> bool:
        """Whether the next batch needs a new file. A checkpoint alone never fills a file; otherwise
        a large one would cause an endless series of new files.
        """
        return (
            not self.end.usable
            or self.is_finished
            or (self.end.checkpoint_size > 0 and self.fullness >= 1.0)
        )

    @property
    def fullness(self) -> float:
        """The size of the newest file, as a fraction of its size limit. The last batch takes it
        above 1.0.
        """
        return self.end.size / max(self.file_size_max, 2 * self.end.checkpoint_size)

    async def append(
        self, group_ids: Iterable[GroupId], segments: Sequence[bytes], *, sync: bool = False
    ) -> WrittenBatch:
        """Write one batch. It is durable on return if `sync_on_write` or `sync` is set.

        Raises:
            NoSpaceError: the batch, and any incomplete checkpoint, was removed from the file. Retry
                later, after checking `is_full`.
            OSError: the contents of the disk are unknown.
        """
        file, end = self._file or await self._open(), self.end
        # NB: never record a batch of an incomplete checkpoint, which recovery may truncate.
        must_record_end = not self._is_end_recorded and end.checkpoint_size > 0
        sync = sync or self.sync_on_write or must_record_end
        batch = encode_batch(end.identity, end.sequence + 1, group_ids, segments)
        # NB: this runs for every batch, and `_replace` is slow.
        new_end = LogEnd(
            end.sequence + 1,
            end.number,
            end.identity,
            end.size + len(batch.data),
            True,
            end.first_sequence,
            end.checkpoint_size,
        )
        may_write_ahead = sync and new_end.size > self._zeros_end
        self._synced = False
        try:
            if not (may_write_ahead and await self._write_with_zeros(file, batch.data)):
                await self.disk.append(file, end.size, batch.data, sync=sync)
            if must_record_end:
                await self.record_end(self.disk, new_end)
                self._is_end_recorded = True
        except NoSpaceError:
            await self._cut()
            raise
        if sync:
            self._count_sync()
        self.end = new_end
        return WrittenBatch(end.number, end.size, batch.data, batch.body_start, batch.body_end)

    async def _write_with_zeros(self, file: DiskFile, batch: bytearray) -> bool:
        """Write and sync a batch followed by zeros. Return False if preallocation is not worthwhile
        or does not fit; the caller then writes the batch alone.
        """
        size = self.end.size + len(batch)
        ahead = min(AHEAD_BYTES_MAX, size // _AHEAD_SHARE, self.file_size_max - size)
        ahead -= ahead % SECTOR
        if ahead < _AHEAD_BATCHES_MIN * len(batch):
            return False
        self._zeros_end = size + ahead
        try:
            await self.disk.append(file, self.end.size, batch + bytes(ahead), sync=True)
        except NoSpaceError:
            return False  # a partial write of the batch and the zeros is harmless
        return True

    def finish_checkpoint(self) -> None:
        """Record that the file's contents so far are a complete, synced checkpoint."""
        if self.end.checkpoint_size or not self._synced:
            raise InvariantError("the checkpoint is already finished, or is not synced")
        self.end = self.end._replace(checkpoint_size=self.end.size)

    async def start_file(self) -> None:
        """Start a new file. On return, it and all earlier data are durable. The first file also
        creates the directory.
        """
        await self.trim_and_sync()
        end = self.end
        if end.number == 0:
            await self.disk.make_directory(self.directory)
        header = FileHeader(
            end.number + 1, end.sequence + 1, self.make_identity(), end.identity, self.store_id
        )
        file = await self.disk.replace_file(
            posixpath.join(self.directory, log_name(header.number)), encode_file_header(header)
        )
        self.close()
        self._file, self.is_finished, self._is_end_recorded = file, False, False
        self.end = LogEnd(
            sequence=end.sequence,
            number=header.number,
            identity=header.identity,
            size=SECTOR,
            usable=True,
            first_sequence=header.first_sequence,
            checkpoint_size=SECTOR if header.number == FIRST_FILE else 0,
        )

    async def trim_and_sync(self) -> None:
        """Remove the preallocated zeros, and sync any unsynced data."""
        if self._zeros_end > self.end.size:
            await self.disk.truncate(self._file or await self._open(), self.end.size)
            self._count_sync()
        elif not self._synced and self._file is not None:
            await self.disk.sync(self._file)
            self._count_sync()
        self._zeros_end = 0

    def close(self) -> None:
        if self._file is not None:
            self.disk.close(self._file)
            self._file = None

    async def _open(self) -> DiskFile:
        path = posixpath.join(self.directory, log_name(self.end.number))
        self._file = await self.disk.open(path)
        return self._file

    async def _cut(self) -> None:
        """Truncate a batch that was only partly written. The retry goes to a new file, unless this
        one contains only its checkpoint.
        """
        if self._file is None:
            return
        end, self._zeros_end = self.end, 0
        if not end.checkpoint_size:
            await self.disk.truncate(self._file, SECTOR)
            self.end = end._replace(size=SECTOR, sequence=end.first_sequence - 1)
        else:
            await self.disk.truncate(self._file, end.size)
            if end.size > end.checkpoint_size:
                self.end = end._replace(usable=False)
        self._count_sync()

    def _count_sync(self) -> None:
        self.syncs += 1
        self._synced = True

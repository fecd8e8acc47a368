"""The files of the log: their bytes, their names, and how batches are appended to them.
``docs/disk.md`` specifies the same bytes for other languages.

**Files.**

* **A log file that has a name has a header.** The file is made under a temporary name with its
  header in it, synced, renamed, and its directory synced: all before the first batch. So a
  confirmed batch is in a file whose name a crash cannot take away.
* **Every file but the first begins with a checkpoint**, which takes several batches. Until the
  checkpoint is complete, nothing else is in the file. So a checkpoint that could not be finished,
  because the disk was full or the power failed, is cut off as a whole and written anew.
* **Only the newest file has zeros behind its last batch.** They are written ahead of small batches:
  a sync that need not make the file longer takes less than half the time. Zeros read like a batch
  that never reached the disk, so a start cuts them off.

**Batches.** A batch is what one sync makes durable. It starts on a 512-byte sector, because a disk
writes a sector as a whole or not at all. So a batch whose write was interrupted is *torn*: it has
whole sectors that read as zeros, or the file ends inside it. Any other batch that does not match
its checksum is *damaged*: it was written and synced, and its bytes have changed since.

The format leaves nothing to guess when these two are to be told apart:

* The fixed part of a batch header lies in one sector, and has a checksum of its own. So the extent
  of the batch is known even where the list of groups or the body is damaged.
* The header counts the sectors that are zeros *as written* (a payload of zeros). Only further ones
  count as lost.
* The header names the file by its random identity. So bytes of another file never pass for a batch
  of this one.

The parts, in this order: the header of a file, batches, the question whether a batch is torn or
damaged, the names of the files, `LogEnd`, the state that a writer needs to go on, and `LogFile`,
which appends batches and begins new files.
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
"""The most zeros that are written ahead of the batches."""
_AHEAD_SHARE: Final = 8
"""At most an eighth of a file is zeros."""
_AHEAD_BATCHES_MIN: Final = 8
"""Zeros are written only if so many batches like the present one fit in. For larger batches, it
costs more to write everything twice than it saves.
"""

FORMAT_VERSION = 1

FILE_MAGIC = b"TRIORWAL"
BATCH_MAGIC = b"TRIORBAT"

IDENTITY_BYTES = 16
NO_IDENTITY = bytes(IDENTITY_BYTES)

_FILE_HEADER = struct.Struct("<8sIIQQ16s16s16s")
"""Magic, checksum of what follows, version, number, first sequence, identity, identity of the
previous file, store id.
"""
_FILE_CHECKED_FROM = 12

_BATCH_HEADER = struct.Struct("<8sIIQ16sQIIII")
"""Magic, checksum of what follows, count of groups, sequence, identity of the file, bytes of the
body, checksum of the body, checksum of the list of groups, sectors that are zeros as written, 0."""
_BATCH_CHECKED_FROM = 12
BATCH_HEADER_SIZE = _BATCH_HEADER.size


class BadBytesError(Exception):
    """These bytes were never written like this. The error never leaves the storage: the code
    that reads the file catches it, and adds path and offset.
    """


# --- the file header: one sector, synced before the file gets its name ----------------------------


@attrs.frozen
class FileHeader:
    """The identity of a log file, and its place in the log."""

    number: int
    """Files are numbered from 1, without a gap."""
    first_sequence: int
    """The sequence number of its first batch. Batches are numbered through all files."""
    identity: bytes
    """Random, made together with the file."""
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
    """Read the first sector of a file.

    Raises:
        BadBytesError: the sector is no file header. A header of a later version raises no error:
            look at `version`.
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
    """Return the header of a file whose batches may be read.

    Raises:
        CorruptLogError: the bytes are no file header, or that of another store.
        StorageError: ``format``: a later version wrote the file.
    """
    try:
        header = decode_file_header(data)
    except BadBytesError as error:
        raise CorruptLogError(path, 0, str(error)) from None
    if header.version > FORMAT_VERSION:
        text = (
            f"written by a later version (format {header.version}, this one knows"
            f" {FORMAT_VERSION}); nothing was touched"
        )
        raise StorageError("format", path, text)
    if header.store_id != store_id:
        raise CorruptLogError(path, 0, "the file is from another store's log")
    return header


# --- batches --------------------------------------------------------------------------------------


class BatchHeader(NamedTuple):
    """The fixed part of a batch header, and what follows from it."""

    sequence: int
    group_count: int
    body_bytes: int
    body_checksum: int
    groups_checksum: int
    zero_sectors: int

    @property
    def body_offset(self) -> int:
        """Where the body starts, from the start of the batch."""
        return BATCH_HEADER_SIZE + 8 * self.group_count

    @property
    def size(self) -> int:
        """Bytes of the whole batch, padding included."""
        return aligned(self.body_offset + self.body_bytes)


def aligned(size: int) -> int:
    return -(-size // SECTOR) * SECTOR


class EncodedBatch(NamedTuple):
    """A batch, and where its body is."""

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
    """Count the whole sectors that are zeros. The sector at `start` is left out: it has the
    magic.
    """
    if end is None:
        end = len(data)
    # One search in C settles the usual case, in which there is no run of that many zeros.
    position = data.find(ZERO_SECTOR, start + SECTOR, end)
    count = 0
    while position >= 0:
        sector = start + aligned(position - start)
        if data[sector : min(sector + SECTOR, end)] == ZERO_SECTOR:
            count += 1
        position = data.find(ZERO_SECTOR, sector + SECTOR, end)
    return count


def decode_batch_header(data: bytes, offset: int, identity: bytes) -> BatchHeader | None:
    """Read the fixed part of a batch header at `offset`; None if there is no batch header of
    this file.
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
    """Return the groups in the batch at `offset`; None if the list is cut off or damaged."""
    listed = data[offset + BATCH_HEADER_SIZE : offset + header.body_offset]
    if len(listed) != 8 * header.group_count or zlib.crc32(listed) != header.groups_checksum:
        return None
    return struct.unpack(f"<{header.group_count}Q", listed)


def body_matches(data: bytes, offset: int, header: BatchHeader) -> bool:
    """Return whether the body of the batch at `offset` is complete, and as it was written."""
    start = offset + header.body_offset
    end = start + header.body_bytes
    # NB: the length is checked first. Nothing is sliced or allocated for a length that the file
    # contradicts.
    if end > len(data):
        return False
    with memoryview(data) as view:
        return zlib.crc32(view[start:end]) == header.body_checksum


# --- torn, or damaged -----------------------------------------------------------------------------

MISSING: Final = f"the file is missing: put it back, or {REPLACE_REPLICA}"


def is_unwritten(data: bytes, offset: int) -> bool:
    """Return whether the sector at `offset`, where a batch must begin, never reached the disk.

    A disk writes a sector as a whole or not at all. So a sector that is neither zeros nor cut off
    was written, and has changed since.
    """
    sector = data[offset : offset + SECTOR]
    return len(sector) < SECTOR or not any(sector)


def next_batch(data: bytes, offset: int, identity: bytes, after: int) -> int | None:
    """Return the first sector from `offset` on where a later batch of this file starts; None if
    there is none.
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
"""The directory of the log files: inside the node's directory, or inside that of a group which has
its own log.
"""

_LOG_NAME = re.compile(r"([0-9]{8,})\.wal\Z")


def log_name(number: int) -> str:
    """Return the name of a log file."""
    return f"{number:08}.wal"


def log_number(name: str) -> int | None:
    """Return the number in the name of a log file; None for any other name."""
    match = _LOG_NAME.match(name)
    return int(match[1]) if match is not None and name == log_name(int(match[1])) else None


FIRST_FILE = 1
"""The number of the only file without a checkpoint: there is nothing before it."""


class LogEnd(NamedTuple):
    """Where a log ends: what a writer needs to go on."""

    sequence: int = 0
    """The number of the last batch."""
    number: int = 0
    """The number of the newest file; 0: there is none."""
    identity: bytes = NO_IDENTITY
    """The identity of the newest file; if its header could not be read, that of the last file
    before it whose header could.
    """
    size: int = 0
    """Where the last whole batch of the newest file ends."""
    usable: bool = False
    """The newest file may be appended to. False: there is no file; or it is damaged, and stays as
    it is; or the disk became full while it was written.
    """
    first_sequence: int = 1
    """The number of the first batch in the newest file."""
    checkpoint_size: int = 0
    """Where the checkpoint of the newest file ends; 0: the file has no complete checkpoint yet, and
    nothing else either. In the first file, which needs no checkpoint, this is the end of the
    header.
    """


RecordLogEnd: TypeAlias = Callable[[Disk, LogEnd], Awaitable[None]]
"""Writes down durably where a log ends, outside of the log. Called with the disk of the log."""


class WrittenBatch(NamedTuple):
    """A batch that was written, and where it is."""

    file: int
    offset: int
    data: bytearray
    body_start: int
    body_end: int


@attrs.define(eq=False)
class LogFile:
    """Appends batches to the newest file, and begins a new file when the caller asks for one.

    The first batch of this process, and the first one in each new file behind its checkpoint, are
    *remembered* outside of the log before they count. So a start misses the newest file if it is
    gone, and a log that was put back from a copy older than this process.

    Only one call at a time is allowed. After an error other than `NoSpaceError` the object must not
    be used again.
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
    """The next batch begins a new file, however full this one is."""
    syncs: int = 0
    """The number of syncs of batches and of cuts."""
    _file: DiskFile | None = None
    _synced: bool = True
    _is_end_recorded: bool = False
    _zeros_end: int = 0
    """The zeros that were written ahead end here, or before. There are none unless this is beyond
    `end.size`.
    """

    @property
    def is_full(self) -> bool:
        """Whether the next batch belongs in a new file. A checkpoint, which only repeats older
        files, never fills a file by itself: otherwise each new file would be followed by another
        one at once, without end.
        """
        return (
            not self.end.usable
            or self.is_finished
            or (self.end.checkpoint_size > 0 and self.fullness >= 1.0)
        )

    @property
    def fullness(self) -> float:
        """The size of the newest file, as a part of the size at which a new file is begun. The last
        batch takes it beyond 1.0.
        """
        return self.end.size / max(self.file_size_max, 2 * self.end.checkpoint_size)

    async def append(
        self, group_ids: Iterable[GroupId], segments: Sequence[bytes], *, sync: bool = False
    ) -> WrittenBatch:
        """Write one batch. On return it is durable, if `sync_on_write` or `sync` is set.

        Raises:
            NoSpaceError: nothing of the batch was written, or it was cut off again, together with
                an unfinished checkpoint. Try again later. The file may count as full then.
            OSError: it is unknown what is on the disk.
        """
        file, end = self._file or await self._open(), self.end
        # NB: a batch of an unfinished checkpoint may be cut off by the next start.
        must_record_end = not self._is_end_recorded and end.checkpoint_size > 0
        sync = sync or self.sync_on_write or must_record_end
        batch = encode_batch(end.identity, end.sequence + 1, group_ids, segments)
        # NB: built without `_replace`, which is slow: there is a new end for each batch.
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
        """Write and sync a batch with zeros behind it. False: the batch has to be written alone,
        because zeros would not pay, or found no space.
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
            return False  # what was written is a part of the batch and of the zeros, and may stay
        return True

    def finish_checkpoint(self) -> None:
        """Note that all that was written to this file is its checkpoint, which is complete and
        synced.
        """
        if self.end.checkpoint_size or not self._synced:
            raise InvariantError("a checkpoint that is none")
        self.end = self.end._replace(checkpoint_size=self.end.size)

    async def start_file(self) -> None:
        """Begin a new file. On return the new file is durable and empty, and everything before it
        is durable too. The first file is made together with its directory.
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
        """Let the file end with its last batch, and make everything durable that is not yet."""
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
        """Cut off the part of a batch that still found room. The next attempt goes to a new file,
        unless this file has nothing but its checkpoint.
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

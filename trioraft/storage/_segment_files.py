"""Segment files: a group's entries that the cleaner has moved out of the shared log.

A segment file, ``group-{id}/logs/{first_index}.log``, holds consecutive entries of one group, so
that a slowly compacting group does not keep old log files alive. It is unrelated to the segments of
a batch (`_segment`). It has three parts:

* *header*: 128 bytes, written last.
* *records*: encoded entries, with the same bytes as in the log and on the wire.
* *offset table*: the index and offset of one record per 32 KiB or so, for seeking.

A segment file is immutable, so it may contain entries that have since been compacted or replaced.
The log alone determines which of them are live. A name can be reused once no entry in the old file
is live.
"""

from __future__ import annotations

import re
import struct
import zlib
from bisect import bisect_right
from collections.abc import Container, Sequence
from typing import Final

import attrs

from .._errors import (
    REPLACE_REPLICA,
    CorruptLogError,
    InvariantError,
    StorageError,
    WireError,
)
from .._types import EntryId, GroupKey, Index, Term
from ..core import Entry
from ..wire import RECORD_HEADER_SIZE, open_record
from ._disk import DiskFile
from ._folder import Folder, NewFile, translated
from ._group_metadata import SegmentFileRange
from ._read_pacer import ReadPacer

LOGS_DIRECTORY = "logs"
SEGMENT_FILE_VERSION = 1
SEGMENT_FILE_MAGIC = b"TRIOREST"

_HEADER: Final = struct.Struct("<8sII16sQI4xQQQQQQQII")
"""Magic, checksum of the rest, version, store id, group id, incarnation, first entry (index, term),
last entry (index, term), log position, size of the records, size and checksum of the offset table,
0.
"""
_CHECKED_FROM: Final = 12
HEADER_SIZE: Final = 128
_INDEX_POINT: Final = struct.Struct("<QQ")
_LENGTH: Final = struct.Struct("<4xI")
"""The second field of a record: the length of its payload."""

INDEX_STRIDE: Final = 32 << 10
TABLE_BYTES_MAX: Final = 16 << 20
READ_BYTES: Final = 64 << 10
READ_BYTES_MAX: Final = 1 << 20
"""The bounds of the read-ahead, which follows the size of the request."""

_NAME = re.compile(r"([1-9][0-9]{0,19})\.log\Z")


def segment_file_name(first: Index) -> str:
    return f"{first}.log"


def segment_file_first(name: str) -> Index | None:
    """Parse the name of a segment file into its first index. Return None for any other name."""
    match = _NAME.match(name)
    return int(match[1]) if match is not None else None


@attrs.frozen
class SegmentFileHeader:
    """The header of a segment file."""

    store_id: bytes
    key: GroupKey
    first: EntryId
    last: EntryId
    log_position: int
    """The sequence number of the last log batch that the file reflects."""
    records_bytes: int
    table_bytes: int
    table_checksum: int

    @property
    def size(self) -> int:
        """The size of the whole file in bytes."""
        return HEADER_SIZE + self.records_bytes + self.table_bytes


def encode_segment_file_header(header: SegmentFileHeader) -> bytes:
    fields = (
        SEGMENT_FILE_VERSION,
        header.store_id,
        *header.key,
        header.first.index,
        header.first.term,
        header.last.index,
        header.last.term,
        header.log_position,
        header.records_bytes,
        header.table_bytes,
        header.table_checksum,
        0,
    )
    data = _HEADER.pack(SEGMENT_FILE_MAGIC, 0, *fields).ljust(HEADER_SIZE, b"\0")
    return _HEADER.pack(SEGMENT_FILE_MAGIC, zlib.crc32(data[_CHECKED_FROM:]), *fields).ljust(
        HEADER_SIZE, b"\0"
    )


def decode_segment_file_header(data: bytes, path: str) -> SegmentFileHeader:
    """Decode the header at the start of `data`.

    Raises:
        CorruptLogError: this is not a segment file, or its header is corrupt.
        StorageError: ``format``: a later version wrote the file.
    """
    if len(data) < HEADER_SIZE:
        raise CorruptLogError(path, len(data), "the file is shorter than its header")
    magic, checksum, version, store_id, group_id, incarnation, *numbers, _ = _HEADER.unpack_from(
        data
    )
    if magic != SEGMENT_FILE_MAGIC:
        raise CorruptLogError(path, 0, "not a segment file")
    if zlib.crc32(data[_CHECKED_FROM:HEADER_SIZE]) != checksum:
        raise CorruptLogError(path, 0, "the header does not match its checksum")
    if version > SEGMENT_FILE_VERSION:
        text = (
            f"written by a later version (format {version}, this version supports"
            f" {SEGMENT_FILE_VERSION}); nothing was modified"
        )
        raise StorageError("format", path, text)
    (
        first_index,
        first_term,
        last_index,
        last_term,
        log_position,
        records_bytes,
        table_bytes,
        table_checksum,
    ) = numbers
    first, last = EntryId(first_term, first_index), EntryId(last_term, last_index)
    return SegmentFileHeader(
        store_id,
        GroupKey(group_id, incarnation),
        first,
        last,
        log_position,
        records_bytes,
        table_bytes,
        table_checksum,
    )


@attrs.define(eq=False)
class SegmentFileWriter:
    """Writes one segment file incrementally. Calls must not overlap."""

    _file: NewFile
    _store_id: bytes
    _key: GroupKey
    _first: EntryId | None = None
    _last: EntryId | None = None
    runs: list[tuple[Index, Term]] = attrs.Factory(list)
    """First index and term of each run of entries of one term."""
    _offsets: bytearray = attrs.Factory(bytearray)
    _next_point: int = HEADER_SIZE
    """The first record at or after this offset is added to the offset table."""

    @property
    def size(self) -> int:
        return max(self._file.size, HEADER_SIZE)

    async def append(self, entries: Sequence[Entry]) -> None:
        """Append the next consecutive entries.

        Raises:
            StorageError: ``full``, ``io``, ``removed``. The caller must discard the file.
        """
        offset = self.size
        records = []
        for entry in entries:
            if self._last is not None and (
                entry.index != self._last.index + 1 or entry.term < self._last.term
            ):
                raise InvariantError(f"entry {entry} of {self._key} cannot follow {self._last}")
            if offset >= self._next_point:
                self._offsets += _INDEX_POINT.pack(entry.index, offset)
                self._next_point = offset + INDEX_STRIDE
            if self._last is None or entry.term != self._last.term:
                self.runs.append((entry.index, entry.term))
            self._first = self._first or entry.id
            self._last = entry.id
            records.append(entry.record)
            offset += len(entry.record)
        await self._file.write_at(self.size, b"".join(records))

    async def commit(self, log_position: int) -> SegmentFileHeader:
        """Make the file durable under its final name, and return its header.

        Raises:
            StorageError: ``full``, ``io``, ``removed``. The caller must discard the file.
        """
        if self._first is None or self._last is None:
            raise InvariantError(f"an empty segment file for {self._key}")
        offset_table = bytes(self._offsets)
        header = SegmentFileHeader(
            store_id=self._store_id,
            key=self._key,
            first=self._first,
            last=self._last,
            log_position=log_position,
            records_bytes=self.size - HEADER_SIZE,
            table_bytes=len(offset_table),
            table_checksum=zlib.crc32(offset_table),
        )
        await self._file.write_at(self.size, offset_table)
        await self._file.write_at(0, encode_segment_file_header(header))
        await self._file.commit()
        return header

    async def discard(self) -> None:
        await self._file.discard()


@attrs.define(eq=False)
class SegmentFiles:
    """The segment files of one group."""

    folder: Folder
    store_id: bytes
    key: GroupKey

    def path(self, first: Index) -> str:
        """The path of the file whose first entry is `first`."""
        return self.folder.path_of(segment_file_name(first))

    async def create(self, first: Index) -> SegmentFileWriter:
        """Create the file that starts at index `first`. It replaces any file of that name, which
        must have no live entries.

        Raises:
            StorageError: ``full``, ``io``, ``removed``.
        """
        return SegmentFileWriter(
            await self.folder.create(segment_file_name(first)), self.store_id, self.key
        )

    async def prune(self, keep: Container[str]) -> None:
        """Remove the files that have no live entries.

        Args:
            keep: the names of all files with entries that are live, in memory or according to the
                durable log. No other file may become live during the call.

        Raises:
            StorageError: ``io``, ``removed``: some files may remain until the next call.
        """
        for name in await self.folder.names():
            if segment_file_first(name) is not None and name not in keep:
                await self.folder.remove(name)

    async def read(
        self,
        location: SegmentFileRange,
        first: Index,
        last: Index,
        bytes_max: int,
        pacer: ReadPacer | None = None,
    ) -> tuple[Entry, ...]:
        """Read the entries from `first` to `last`: as many as fit in `bytes_max`, and at least one.

        Args:
            location: the file's live range, which includes `first` and `last`.

        Raises:
            CorruptLogError: the file is missing, foreign or corrupt. NB: this is not real
                corruption if the entries were removed from the log during the read.
            StorageError: ``io``, ``format``, ``removed``.
        """
        path = self.path(location.origin)
        try:
            file = await self.folder.open(segment_file_name(location.origin))
        except StorageError as error:
            if error.kind == "missing":
                raise CorruptLogError(
                    path,
                    0,
                    f"the file is missing; it held entries of group {self.key.group_id}: put it"
                    f" back, or {REPLACE_REPLICA}",
                ) from None
            raise
        try:
            return await self._read(file, location, first, last, bytes_max, pacer or ReadPacer())
        finally:
            self.folder.disk.close(file)

    async def _read(
        self,
        file: DiskFile,
        location: SegmentFileRange,
        first: Index,
        last: Index,
        bytes_max: int,
        pacer: ReadPacer,
    ) -> tuple[Entry, ...]:
        header = decode_segment_file_header(await self.folder.read(file, 0, HEADER_SIZE), file.path)
        await self._check(file, header, location)
        index, offset = await self._find_offset(file, header, first)
        end = HEADER_SIZE + header.records_bytes
        found: list[Entry] = []
        ahead = min(READ_BYTES + bytes_max, READ_BYTES_MAX)
        reader = _RecordReader(self, file, offset, end, ahead)
        for expected in range(index, last + 1):
            entry = await reader.take(expected)
            await pacer.admit(len(entry.record), 2)  # twice as slow as a run of records
            if expected < first:
                continue
            bytes_max -= len(entry.record)
            if found and bytes_max < 0:
                break
            found.append(entry)
        return tuple(found)

    async def _check(
        self, file: DiskFile, header: SegmentFileHeader, location: SegmentFileRange
    ) -> None:
        """Check that the file belongs to this group, matches the metadata, and is complete."""
        if header.store_id != self.store_id:
            raise CorruptLogError(file.path, 0, "the file is from another store")
        if header.key != self.key:
            raise CorruptLogError(
                file.path, 0, f"the file belongs to group {header.key}, not to {self.key}"
            )
        if (
            header.size != location.size
            or header.first.index != location.origin
            or header.last.index < location.last
        ):
            text = (
                f"the file holds {header.first} to {header.last} in {header.size} bytes, but the"
                f" log expects {location}"
            )
            raise CorruptLogError(file.path, 0, text)
        with translated(file.path):
            size = await self.folder.disk.size(file)
        if size != header.size:
            raise CorruptLogError(
                file.path,
                min(size, header.size),
                f"the file has {size} bytes, but its header specifies {header.size}",
            )

    async def _find_offset(
        self, file: DiskFile, header: SegmentFileHeader, first: Index
    ) -> tuple[Index, int]:
        """Return the index and offset of the last record in the offset table at or before entry
        `first`.
        """
        start, end = HEADER_SIZE + header.records_bytes, header.size
        if not 0 < header.table_bytes <= TABLE_BYTES_MAX or header.table_bytes % _INDEX_POINT.size:
            raise CorruptLogError(
                file.path, start, f"invalid size of the offset table: {header.table_bytes} bytes"
            )
        offset_table = await self.folder.read(file, start, header.table_bytes)
        if zlib.crc32(offset_table) != header.table_checksum:
            raise CorruptLogError(file.path, start, "the offset table does not match its checksum")
        points = list(_INDEX_POINT.iter_unpack(offset_table))
        point = bisect_right(points, first, key=lambda point: point[0]) - 1
        if point < 0 or not HEADER_SIZE <= points[point][1] < start < end:
            raise CorruptLogError(file.path, start, "the offset table does not point to a record")
        index, offset = points[point]
        return index, offset


@attrs.define(eq=False)
class _RecordReader:
    """Reads records sequentially, with read-ahead."""

    files: SegmentFiles
    file: DiskFile
    offset: int
    """The file offset of `data`."""
    end: int
    """The file offset at which the records end."""
    ahead: int
    """How many bytes to read at a time."""
    data: bytes = b""
    position: int = 0
    """The position of the next record in `data`."""

    async def take(self, index: Index) -> Entry:
        await self._need(RECORD_HEADER_SIZE)
        (length,) = _LENGTH.unpack_from(self.data, self.position)
        await self._need(RECORD_HEADER_SIZE + length)
        at = self.offset + self.position
        try:
            key, entry, self.position = open_record(
                self.data, self.position, payload_bytes_max=length
            )
        except WireError as error:
            raise CorruptLogError(self.file.path, at, str(error)) from None
        if key != self.files.key or entry.index != index:
            raise CorruptLogError(
                self.file.path,
                at,
                f"found entry {entry} of {key}, expected {index} of {self.files.key}",
            )
        return entry

    async def _need(self, size: int) -> None:
        """Ensure that `data` has `size` bytes from `position` on."""
        have = len(self.data) - self.position
        if have >= size:
            return
        at = self.offset + self.position
        # NB: validate a length from the file before allocating or reading anything for it.
        if at + size > self.end:
            raise CorruptLogError(self.file.path, at, "the file ends inside a record")
        more = await self.files.folder.read(
            self.file, at + have, min(max(size - have, self.ahead), self.end - at - have)
        )
        self.data, self.offset, self.position = self.data[self.position :] + more, at, 0
        if len(self.data) < size:
            raise CorruptLogError(self.file.path, at, "the file was truncated during the read")

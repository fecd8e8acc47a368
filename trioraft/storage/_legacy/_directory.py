"""Recognizes a directory of b8069af, and reads it without changing it.

Log files and batches are framed as they are today, so the current recovery code decides what is
torn and what is corrupt. Only the segments need translating before they are applied.

The `FileStorage` of b8069af had no checkpoints. It kept a group's metadata in ``logs/vote.dat``,
and the batches written since then in ``logs/entries-{number}.log``.
"""

from __future__ import annotations

import posixpath
import re
import struct
import zlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import attrs

from ..._errors import CorruptLogError, CorruptSnapshotError, InvariantError
from ..._types import GroupId, GroupKey
from ...core import Entry
from ...wire import (
    SNAPSHOT_TAIL_BYTES,
    SnapshotBytesError,
    SnapshotDecoder,
    SnapshotManifest,
    read_manifest,
)
from .._disk import Disk, DiskFile
from .._group_files import group_directory_name, group_of_directory
from .._group_metadata import Extent, GroupMetadata, SegmentFileRange
from .._log_file import LOG_DIRECTORY, BadBytesError, LogEnd, log_number
from .._metadata_index import BatchBody, LogFiles, MetadataIndex
from .._node_directory import NodeFile
from .._recovery import LogFileBuffer, Recovery, _Reader, recover
from .._segment import ENTRIES_SEGMENT, SegmentKind, decode_metadata, decode_segment_header
from .._segment_files import HEADER_SIZE, LOGS_DIRECTORY
from .._snapshot_files import SNAPSHOT_DIRECTORY, snapshot_name
from ._encodings import (
    ENTRIES_HEADER,
    SessionRecords,
    translate_metadata,
    translate_records,
    translate_segment,
    translate_snapshot_end,
)

RELEASE: Final = "b8069af"

VOTE_NAME: Final = "vote.dat"
_VOTE: Final = struct.Struct("<8sII16sQIQQ")
"""Magic, checksum, version, store id, group id, incarnation, first file, its first batch."""
_ENTRIES_NAME: Final = re.compile(r"entries-([0-9]{8,})\.log\Z")
_READ_BYTES: Final = 256 << 10


def is_group_log(name: str) -> bool:
    """Whether a file in a group's ``logs/`` is part of a `FileStorage` log of b8069af."""
    return name == VOTE_NAME or _ENTRIES_NAME.match(name) is not None


async def names_in(disk: Disk, directory: str) -> list[str]:
    """List a directory that may be missing."""
    try:
        return await disk.list_directory(directory)
    except FileNotFoundError:
        return []


async def find_legacy(
    disk: Disk, base_dir: str, node_file: NodeFile, names: Sequence[str]
) -> LegacyDirectory | None:
    """Return the logs that b8069af wrote in a directory, or None if there are none.

    Args:
        names: the contents of the directory.
    """
    logs: list[GroupId | None] = []
    end = node_file.legacy_end
    if end is not None and node_file.record.incarnation > 0:
        if end.number > 0 or LOG_DIRECTORY in names:
            return LegacyDirectory(disk, base_dir, node_file, [None])
        logs += sorted(each for name in names if (each := group_of_directory(name)) is not None)
        return LegacyDirectory(disk, base_dir, node_file, logs)
    # The `FileStorage` of 39edcf2 rewrote ``node.toml`` in such a directory, and listed each group
    # as a log without batches. It left the old files alone.
    for group_id, end in node_file.logs.items():
        if group_id is not None and end.sequence == 0:
            path = posixpath.join(base_dir, group_directory_name(group_id))
            old = await names_in(disk, posixpath.join(path, LOGS_DIRECTORY))
            current = await names_in(disk, posixpath.join(path, LOG_DIRECTORY))
            if any(map(is_group_log, old)) and not any(map(log_number, current)):
                logs.append(group_id)
    return LegacyDirectory(disk, base_dir, node_file, logs) if logs else None


@attrs.frozen
class LegacyDirectory:
    """Reads what b8069af wrote. Everything that it returns is in the current format."""

    disk: Disk
    base_dir: str
    node_file: NodeFile
    logs: Sequence[GroupId | None]
    """The group id of each old log, or None for the shared log of `WalStorage`."""

    @property
    def has_shared_log(self) -> bool:
        return None in self.logs

    @property
    def store_id(self) -> bytes:
        return bytes.fromhex(self.node_file.record.store_id)

    def group_path(self, group_id: GroupId, *names: str) -> str:
        return posixpath.join(self.base_dir, group_directory_name(group_id), *names)

    async def recover(self, only: GroupId | None, *, settle: bool) -> Recovery:
        """Read one of `logs`, like `_recovery.recover`. Corrupt groups have a `failure`."""
        if only is None:
            directory = posixpath.join(self.base_dir, LOG_DIRECTORY)
            least, metadata_index = self.node_file.legacy_end or LogEnd(), _LegacyIndex(directory)
            return await recover(
                self.disk,
                directory,
                self.store_id,
                least=least,
                settle=settle,
                metadata_index=metadata_index,
            )
        directory = self.group_path(only, LOGS_DIRECTORY)
        metadata_index = _LegacyIndex(directory)
        metadata_index.files = _GroupLogFiles(directory, metadata_index.by_group)
        scan = _Reader(directory, self.store_id, metadata_index, position_lost=True)
        try:
            await self._scan_group(only, scan, metadata_index, settle)
        except CorruptLogError as error:
            metadata_index.fail(
                metadata_index.by_group.setdefault(only, GroupMetadata(only)), error
            )
        else:
            scan.check_groups(only)
        return Recovery(metadata_index, scan.end, scan.cut)

    async def _scan_group(
        self, group_id: GroupId, scan: _Reader, metadata_index: _LegacyIndex, settle: bool
    ) -> None:
        names = await names_in(self.disk, scan.directory)
        numbers = {int(match[1]) for name in names if (match := _ENTRIES_NAME.match(name))}
        path = posixpath.join(scan.directory, VOTE_NAME)
        if VOTE_NAME not in names:
            # A group exists once this file does, and its log has no batch before that.
            for number in numbers:
                start = await self.disk.read_file(metadata_index.files.path_of(number), size=1024)
                if number > 1 or len(start) > 512:
                    raise CorruptLogError(path, 0, "the file is missing, but its log is there")
            return
        metadata, metadata_index.first_file = self._decode_vote(
            await self.disk.read_file(path), path, group_id
        )
        metadata_index.by_group[group_id] = metadata
        if metadata.record is None:
            return  # a tombstone: the other files are leftovers
        wanted = {*numbers, metadata_index.first_file}
        for number in range(min(wanted), max(wanted) + 1):
            path, is_newest = metadata_index.files.path_of(number), number == max(wanted)
            log = (
                LogFileBuffer(self.disk, path, settle and is_newest) if number in numbers else None
            )
            await scan.read_file(number, path, log, is_newest=is_newest)

    def _decode_vote(self, data: bytes, path: str, group_id: GroupId) -> tuple[GroupMetadata, int]:
        """Return the group's metadata, and the first log file that it does not cover."""
        try:
            magic, checksum, _, store_id, its_id, incarnation, first, _ = _VOTE.unpack_from(data)
            if magic != b"TRIORVOT" or checksum != zlib.crc32(data[12:]):
                raise CorruptLogError(path, 0, "the file does not match its checksum")
            if (store_id, its_id) != (self.store_id, group_id):
                raise CorruptLogError(path, 0, "the file belongs to another group or node")
            content = translate_metadata(data[_VOTE.size :])
            key = GroupKey(group_id, incarnation)
            return decode_metadata(key, content, MetadataIndex(path).configurations), first
        except (struct.error, BadBytesError) as error:
            raise CorruptLogError(path, 0, f"not a vote file: {error}") from None

    async def read_entries(
        self,
        metadata_index: MetadataIndex,
        take: Callable[[GroupKey, list[Entry]], Awaitable[None]],
        metadata: GroupMetadata,
    ) -> None:
        """Pass all entries of a live group to `take`, in order.

        Raises:
            CorruptLogError: an entry is corrupt or missing.
        """
        key, files = _key_of(metadata), dict[str, DiskFile]()
        try:
            for location in metadata.locations(metadata.outline.start_index + 1):
                if isinstance(location, SegmentFileRange):
                    path = self.group_path(metadata.group_id, LOGS_DIRECTORY, location.name)
                    offset, size = HEADER_SIZE, location.size - HEADER_SIZE
                else:
                    path, offset, size = (
                        metadata_index.files.path_of(location.file),
                        location.offset,
                        location.length,
                    )
                try:
                    if path not in files:
                        self._close(files)
                        files[path] = await self.disk.open(path)
                    data = self.disk.read_at_once(files[path], offset, size)
                    data = data or await self.disk.read(files[path], offset, size)
                    entries = _entries_at(data, metadata, location)
                except FileNotFoundError:
                    raise CorruptLogError(path, 0, "the file is missing") from None
                except BadBytesError as error:
                    raise CorruptLogError(path, offset, str(error)) from None
                await take(key, entries)
        finally:
            self._close(files)

    def _close(self, files: dict[str, DiskFile]) -> None:
        while files:
            self.disk.close(files.popitem()[1])

    def snapshot_path(self, metadata: GroupMetadata) -> str:
        return self.group_path(
            metadata.group_id, SNAPSHOT_DIRECTORY, snapshot_name(metadata.snapshot)
        )

    async def read_snapshot(
        self,
        metadata: GroupMetadata,
        take: Callable[[SnapshotManifest, list[Any]], Awaitable[None]] | None = None,
    ) -> SnapshotManifest:
        """Verify the snapshot that a group's log refers to, and pass its records to `take`.

        Raises:
            CorruptSnapshotError: it is corrupt or missing, or its compression is not installed.
        """
        path = self.snapshot_path(metadata)
        try:
            file = await self.disk.open(path)
        except FileNotFoundError:
            raise CorruptSnapshotError(path, 0, "the file is missing") from None
        try:
            size = await self.disk.size(file)
            tail = min(size, SNAPSHOT_TAIL_BYTES)
            start, end = translate_snapshot_end(await self.disk.read(file, size - tail, tail), size)
            manifest = read_manifest(end, start + len(end))
            if (manifest.group, manifest.at) != (metadata.key, metadata.snapshot):
                raise CorruptSnapshotError(path, start, "it belongs to another group or entry")
            decoder, sessions = SnapshotDecoder(start + len(end)), SessionRecords()
            for offset in range(0, start, _READ_BYTES):
                piece = await self.disk.read(file, offset, min(_READ_BYTES, start - offset))
                for record in decoder.feed(piece):
                    records = sessions.translate(record)
                    if take is not None:
                        await take(manifest, records)
            list(decoder.feed(end))
            return decoder.finish()
        except (BadBytesError, SnapshotBytesError) as error:
            raise CorruptSnapshotError(path, getattr(error, "offset", 0), str(error)) from None
        finally:
            self.disk.close(file)


def _key_of(metadata: GroupMetadata) -> GroupKey:
    if metadata.key is None:
        raise InvariantError(f"group {metadata.group_id} has no key")
    return metadata.key


def _entries_at(
    data: bytes, metadata: GroupMetadata, location: Extent | SegmentFileRange
) -> list[Entry]:
    """Return the entries at a location. Other bytes may follow its last record in `data`."""
    entries: list[Entry] = []
    for entry in translate_records(data, _key_of(metadata)):
        if entry.index >= location.first:
            index = location.first + len(entries)
            if (entry.index, entry.term) != (index, metadata.outline.at(index)):
                break
            entries.append(entry)
            if index == location.last:
                return entries
    raise BadBytesError(
        f"entries {location.first} to {location.last} of {metadata.key} are not here"
    )


class _GroupLogFiles(LogFiles):
    def path_of(self, number: int) -> str:
        return posixpath.join(self.directory, f"entries-{number:08}.log")


class _LegacyIndex(MetadataIndex):
    """A metadata index that translates each segment. Its extents point at the old records."""

    first_file = 0
    """``vote.dat`` covers the files before this one, except for the locations of their entries."""

    def apply(self, body: BatchBody) -> list[GroupId]:
        failed, offset = list[GroupId](), body.start
        while offset < body.end:
            kind, key, start, offset = decode_segment_header(body.data, offset, body.end)
            if body.file < self.first_file:
                if kind != SegmentKind.ENTRIES:
                    continue
                kind = SegmentKind.REWRITTEN
            data = translate_segment(kind, key, bytes(body.data[start:offset]))
            shift = body.shift + start + ENTRIES_HEADER.size - ENTRIES_SEGMENT.size
            failed += super().apply(body._replace(data=data, start=0, end=len(data), shift=shift))
        return failed

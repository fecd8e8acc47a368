"""Checks the files in each group's directory: segment files and snapshots."""

from __future__ import annotations

import posixpath
import struct
import zlib
from collections.abc import Callable, Sequence
from typing import Final

import attrs

from ..._errors import (
    CorruptLogError,
    CorruptSnapshotError,
    StorageError,
    WireError,
)
from ..._types import NOTHING, EntryId, GroupId, GroupKey
from ...core import Entry
from ...wire import SnapshotBytesError, SnapshotDecoder, SnapshotManifest, open_record
from .._disk import Disk
from .._group_files import group_directory_name
from .._group_metadata import GroupMetadata
from .._log_file import (
    LOG_DIRECTORY,
)
from .._segment_files import (
    HEADER_SIZE,
    LOGS_DIRECTORY,
    SegmentFileHeader,
    decode_segment_file_header,
    segment_file_first,
    segment_file_name,
)
from .._snapshot_files import DIVERGENCE_NOTE_NAME, SNAPSHOT_DIRECTORY, snapshot_id, snapshot_name
from ._context import InspectionContext
from ._log_checks import digest_of
from ._reports import (
    AtRestReport,
    SnapshotReport,
)

READ_BYTES: Final = 1 << 20

_INDEX_POINT: Final = struct.Struct("<QQ")


def verify_segment_file(
    path: str, data: bytes, store_id: bytes, key: GroupKey | None, on_entry: Callable[[Entry], None]
) -> SegmentFileHeader:
    """Verify every byte of a segment file.

    Args:
        key: the group that the file should belong to, if known.
        on_entry: called with each entry, in order.

    Raises:
        CorruptLogError: the first error in the file. Earlier entries were passed to `on_entry`.
        StorageError: ``format``: a later version wrote the file.
    """
    header = decode_segment_file_header(data, path)
    if header.store_id != store_id:
        raise CorruptLogError(path, 0, "the file is from another store")
    if key is not None and header.key != key:
        raise CorruptLogError(path, 0, f"the file belongs to group {header.key}, not to {key}")
    if header.size != len(data):
        text = f"the file has {len(data)} bytes, but its header specifies {header.size}"
        raise CorruptLogError(path, min(header.size, len(data)), text)
    end = HEADER_SIZE + header.records_bytes
    offset_table = data[end:]
    if zlib.crc32(offset_table) != header.table_checksum or len(offset_table) % _INDEX_POINT.size:
        raise CorruptLogError(path, end, "the offset table does not match its checksum")
    offsets = dict(_INDEX_POINT.iter_unpack(offset_table))
    offset, index, records = HEADER_SIZE, header.first.index, data[:end]
    last = None
    while offset < end:
        try:
            its_key, entry, following = open_record(records, offset, payload_bytes_max=end)
        except WireError as error:
            raise CorruptLogError(path, offset, f"{error}; expected entry {index}") from None
        if its_key != header.key or entry.index != index:
            raise CorruptLogError(
                path,
                offset,
                f"found entry {entry} of {its_key}, expected {index} of {header.key}",
            )
        if offsets.pop(index, offset) != offset:
            raise CorruptLogError(
                path, end, f"the offset table does not point to entry {index} at offset {offset}"
            )
        on_entry(entry)
        offset, index, last = following, index + 1, entry.id
    if last != header.last or offsets:
        raise CorruptLogError(
            path, end, f"the records end with {last}, but the header specifies {header.last}"
        )
    return header


async def verify_snapshot(
    disk: Disk, path: str, key: GroupKey | None, at: EntryId
) -> SnapshotManifest:
    """Verify a snapshot by decoding all of it.

    Raises:
        CorruptSnapshotError: it is corrupt, does not match its name, or needs a compression library
            that is not installed.
        OSError: the file is missing or unreadable.
    """
    file = await disk.open(path)
    try:
        size = await disk.size(file)
        decoder, offset = SnapshotDecoder(size), 0
        while piece := await disk.read(file, offset, min(READ_BYTES, size - offset)):
            for _ in decoder.feed(piece):
                pass
            offset += len(piece)
        manifest = decoder.finish()
    except SnapshotBytesError as error:
        raise CorruptSnapshotError(path, error.offset, str(error)) from None
    finally:
        disk.close(file)
    if manifest.at != at:
        raise CorruptSnapshotError(
            path, 0, f"the snapshot ends at {manifest.at}, but its name specifies {at}"
        )
    if key is not None and manifest.group != key:
        raise CorruptSnapshotError(
            path, 0, f"the snapshot belongs to group {manifest.group}, not to {key}"
        )
    return manifest


@attrs.define(eq=False)
class GroupDirectoryChecker:
    """Checks the segment files and snapshots in the groups' directories."""

    context: InspectionContext

    async def read(self, group_ids: Sequence[GroupId]) -> None:
        for group_id in group_ids:
            metadata = self.context.by_group.get(group_id)
            path = posixpath.join(self.context.report.base_dir, group_directory_name(group_id))
            if metadata is None:
                if self.context.report.has_shared_log:
                    self._unknown_directory(path, group_id)
            elif metadata.failure is None and metadata.record is None:
                if set(await self.context.names(path)) != {LOG_DIRECTORY}:
                    self.context.note(
                        path,
                        "left over from a removed group: it will be removed soon, or at the next"
                        " start",
                        None,
                        group_id,
                    )
            else:
                await self._read_segment_files(metadata, posixpath.join(path, LOGS_DIRECTORY))
                await self._read_snapshots(metadata, posixpath.join(path, SNAPSHOT_DIRECTORY))
        present = set(group_ids)
        for metadata in self.context.by_group.values():
            if (
                metadata.is_live
                and metadata.group_id not in present
                and (metadata.segment_files or metadata.snapshot != NOTHING)
            ):
                path = posixpath.join(
                    self.context.report.base_dir, group_directory_name(metadata.group_id)
                )
                self.context.miss(
                    path,
                    "the directory is missing; it held a snapshot or entries of the group",
                    metadata.group_id,
                )

    def _unknown_directory(self, path: str, group_id: GroupId) -> None:
        if self.context.report.user is not None:
            self.context.note(
                path,
                "the directory of a group that was created after the log was read",
                None,
                group_id,
            )
        else:
            text = (
                "the directory of a group that is not in the log: a crash cannot cause this, so"
                " part of the log may be lost"
            )
            self.context.find(path, None, text, group_id)

    async def _read_segment_files(self, metadata: GroupMetadata, directory: str) -> None:
        names = await self.context.names(directory)
        self.context.note_leftovers(directory, names)
        counting = {each.name: each for each in metadata.segment_files}
        group = self.context.report.groups[metadata.group_id]
        for name in names:
            if segment_file_first(name) is None:
                continue
            path = posixpath.join(directory, name)
            wanted = [each for each in metadata.segment_files if each.name == name]
            first, last = (
                (min(each.first for each in wanted), max(each.last for each in wanted))
                if wanted
                else (0, 0)
            )
            size = await self.context.size(path)
            if not wanted and metadata.failure is None:
                self.context.note(
                    path,
                    "the file has no live entries: it will be removed soon",
                    None,
                    metadata.group_id,
                )
            if size is not None:
                group.at_rest.append(AtRestReport(path, size, first, last))
                if self.context.is_deep(metadata.group_id):
                    await self._check_segment_file(metadata, path, name)
        for name in counting.keys() - set(names):
            path = posixpath.join(directory, name)
            self.context.miss(
                path,
                f"the file is missing; it held entries {counting[name].first} to"
                f" {counting[name].last}",
                metadata.group_id,
            )

    async def _check_segment_file(self, metadata: GroupMetadata, path: str, name: str) -> None:
        group, start = self.context.report.groups[metadata.group_id], metadata.outline.start.index
        # The metadata of a corrupt group is unreliable, so do not compare against it.
        wanted = [each for each in metadata.segment_files if each.name == name and metadata.is_live]

        def take(entry: Entry) -> None:
            if any(each.first <= entry.index <= each.last for each in wanted):
                if entry.term != metadata.outline.at(entry.index):
                    raise CorruptLogError(
                        path,
                        0,
                        f"found entry {entry}, expected"
                        f" {entry.index}@{metadata.outline.at(entry.index)}",
                    )
                group.digests[entry.index - start - 1] = digest_of(entry)
                if group.entries is not None:
                    group.entries[entry.index] = entry

        self.context.progress(path)
        try:
            data = await self.context.disk.read_file(path)
            header = verify_segment_file(
                path, data, bytes.fromhex(self.context.report.store_id or ""), metadata.key, take
            )
            if wanted and (
                segment_file_name(header.first.index) != name
                or any(each.size != len(data) for each in wanted)
            ):
                raise CorruptLogError(
                    path,
                    0,
                    f"the log expects a file of {wanted[0].size} bytes that starts at index"
                    f" {wanted[0].origin}",
                )
        except StorageError as error:
            group.is_damaged = group.is_damaged or bool(wanted)
            self.context.add(error, metadata.group_id)
        except FileNotFoundError:
            self.context.miss(path, "the file has disappeared", metadata.group_id)

    async def _read_snapshots(self, metadata: GroupMetadata, directory: str) -> None:
        names = await self.context.names(directory)
        self.context.note_leftovers(directory, names)
        group, found = self.context.report.groups[metadata.group_id], set()
        for name in names:
            at, path = snapshot_id(name), posixpath.join(directory, name)
            if name == DIVERGENCE_NOTE_NAME:
                await self._read_divergence_note(path, metadata.group_id)
            if at is None or (size := await self.context.size(path)) is None:
                continue
            found.add(at)
            if metadata.is_live and at.index < metadata.snapshot.index:
                self.context.note(
                    path,
                    f"an older snapshot than the log's, {metadata.snapshot}: it will be removed"
                    " soon",
                    None,
                    metadata.group_id,
                )
            if metadata.is_live and at.index > metadata.snapshot.index:
                self.context.note(
                    path,
                    f"a newer snapshot than the log's, {metadata.snapshot}: it is not in use yet",
                    None,
                    metadata.group_id,
                )
            group.snapshots.append(
                SnapshotReport(
                    at,
                    path,
                    size,
                    await self._check_snapshot(metadata, path, at)
                    if self.context.is_deep(metadata.group_id)
                    else None,
                )
            )
        group.snapshots.sort(key=lambda each: each.at.index)
        if metadata.is_live and metadata.snapshot != NOTHING and metadata.snapshot not in found:
            path = posixpath.join(directory, snapshot_name(metadata.snapshot))
            self.context.miss(
                path, "the file is missing; the log starts after this snapshot", metadata.group_id
            )

    async def _read_divergence_note(self, path: str, group_id: GroupId) -> None:
        try:
            text = (await self.context.disk.read_file(path)).decode(errors="replace").strip()
        except FileNotFoundError:
            return  # the operator has removed it
        self.context.find(
            path,
            None,
            f"replicas diverged while this node was running: {text}. Remove this file once the"
            " cause is fixed",
            group_id,
        )

    async def _check_snapshot(
        self, metadata: GroupMetadata, path: str, at: EntryId
    ) -> SnapshotManifest | None:
        group = self.context.report.groups[metadata.group_id]
        self.context.progress(path)
        try:
            manifest = await verify_snapshot(self.context.disk, path, metadata.key, at)
            expected = group.configuration_at(at.index)
            if (
                metadata.is_live
                and metadata.outline.at(at.index) == at.term
                and expected not in (None, manifest.configuration)
            ):
                raise CorruptSnapshotError(
                    path,
                    0,
                    f"its configuration is not the one that the log has at index {at.index}",
                )
        except CorruptSnapshotError as error:
            group.is_damaged = group.is_damaged or at == metadata.snapshot
            self.context.add(error, metadata.group_id)
        except FileNotFoundError:
            self.context.miss(path, "the file has disappeared", metadata.group_id)
        else:
            return manifest
        return None

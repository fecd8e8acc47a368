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
from .._group_metadata import Row
from .._log_file import (
    LOG_DIRECTORY,
)
from .._segment_files import (
    HEADER_SIZE,
    LOGS_DIRECTORY,
    AtRestHeader,
    at_rest_first,
    at_rest_name,
    decode_at_rest_header,
)
from .._snapshot_files import DIFFERENCE_NAME, SNAPSHOT_DIRECTORY, snapshot_id, snapshot_name
from ._context import Look
from ._log_checks import digest_of
from ._reports import (
    AtRestReport,
    SnapshotReport,
)

READ_BYTES: Final = 1 << 20

_ROW: Final = struct.Struct("<QQ")


def walk_at_rest(
    path: str, data: bytes, store_id: bytes, key: GroupKey | None, on_entry: Callable[[Entry], None]
) -> AtRestHeader:
    """Check a file of entries at rest from the first byte to the last.

    Args:
        key: the group that the file should be of; None if it is not known.
        on_entry: called with each entry, in order.

    Raises:
        CorruptLogError: the first error in the file. The entries before it have been handed over.
        StorageError: ``format``: a later version wrote the file.
    """
    header = decode_at_rest_header(data, path)
    if header.store_id != store_id:
        raise CorruptLogError(path, 0, "the file is from another store")
    if key is not None and header.key != key:
        raise CorruptLogError(path, 0, f"the file is of group {header.key}, not of {key}")
    if header.size != len(data):
        text = f"the file has {len(data)} bytes, its header says {header.size}"
        raise CorruptLogError(path, min(header.size, len(data)), text)
    end = HEADER_SIZE + header.records_bytes
    table = data[end:]
    if zlib.crc32(table) != header.table_checksum or len(table) % _ROW.size:
        raise CorruptLogError(path, end, "the table does not match its checksum")
    rows = dict(_ROW.iter_unpack(table))
    offset, index, records = HEADER_SIZE, header.first.index, data[:end]
    last = None
    while offset < end:
        try:
            its_key, entry, following = open_record(records, offset, payload_bytes_max=end)
        except WireError as error:
            raise CorruptLogError(
                path, offset, f"{error}; it should be that of entry {index}"
            ) from None
        if its_key != header.key or entry.index != index:
            raise CorruptLogError(
                path,
                offset,
                f"entry {entry} of {its_key} stands where {index} of {header.key} belongs",
            )
        if rows.pop(index, offset) != offset:
            raise CorruptLogError(
                path, end, f"the table has another place for entry {index} than offset {offset}"
            )
        on_entry(entry)
        offset, index, last = following, index + 1, entry.id
    if last != header.last or rows:
        raise CorruptLogError(
            path, end, f"the records end with {last}, the header says {header.last}"
        )
    return header


async def walk_snapshot(
    disk: Disk, path: str, key: GroupKey | None, at: EntryId
) -> SnapshotManifest:
    """Decode a snapshot from the first byte to the last.

    Raises:
        CorruptSnapshotError: the snapshot is not as it was written, or not what its name says; or
            its compression is not installed here.
        OSError: the file is not there, or cannot be read.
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
            path, 0, f"the snapshot reaches up to {manifest.at}, its name says {at}"
        )
    if key is not None and manifest.group != key:
        raise CorruptSnapshotError(
            path, 0, f"the snapshot is of group {manifest.group}, not of {key}"
        )
    return manifest


@attrs.define(eq=False)
class GroupDirectoriesLook:
    """Inspects the groups' own directories: entries at rest, and snapshots."""

    look: Look

    async def read(self, group_ids: Sequence[GroupId]) -> None:
        for group_id in group_ids:
            row = self.look.rows.get(group_id)
            path = posixpath.join(self.look.report.base_dir, group_directory_name(group_id))
            if row is None:
                if self.look.report.has_shared_log:
                    self._unknown_directory(path, group_id)
            elif row.failure is None and row.record is None:
                if set(await self.look.names(path)) != {LOG_DIRECTORY}:
                    self.look.note(
                        path,
                        "left of a group that was removed: it goes before long, or at the next"
                        " start",
                        None,
                        group_id,
                    )
            else:
                await self._read_at_rest(row, posixpath.join(path, LOGS_DIRECTORY))
                await self._read_snapshots(row, posixpath.join(path, SNAPSHOT_DIRECTORY))
        present = set(group_ids)
        for row in self.look.rows.values():
            if (
                row.is_living
                and row.group_id not in present
                and (row.at_rest or row.snapshot != NOTHING)
            ):
                path = posixpath.join(self.look.report.base_dir, group_directory_name(row.group_id))
                self.look.miss(
                    path,
                    "the directory is missing; it held a snapshot or entries of the group",
                    row.group_id,
                )

    def _unknown_directory(self, path: str, group_id: GroupId) -> None:
        if self.look.report.user is not None:
            self.look.note(
                path,
                "the directory of a group that is newer than what was read of the log",
                None,
                group_id,
            )
        else:
            text = (
                "the directory of a group that the log knows nothing of: no crash leaves one, so a"
                " part of the log may be lost"
            )
            self.look.find(path, None, text, group_id)

    async def _read_at_rest(self, row: Row, directory: str) -> None:
        names = await self.look.names(directory)
        self.look.note_leftovers(directory, names)
        counting = {each.name: each for each in row.at_rest}
        group = self.look.report.groups[row.group_id]
        for name in names:
            if at_rest_first(name) is None:
                continue
            path = posixpath.join(directory, name)
            wanted = [each for each in row.at_rest if each.name == name]
            first, last = (
                (min(each.first for each in wanted), max(each.last for each in wanted))
                if wanted
                else (0, 0)
            )
            size = await self.look.size(path)
            if not wanted and row.failure is None:
                self.look.note(
                    path,
                    "nothing in the file counts now: it is removed before long",
                    None,
                    row.group_id,
                )
            if size is not None:
                group.at_rest.append(AtRestReport(path, size, first, last))
                if self.look.is_deep(row.group_id):
                    await self._check_at_rest(row, path, name)
        for name in counting.keys() - set(names):
            path = posixpath.join(directory, name)
            self.look.miss(
                path,
                f"the file is missing; it held entries {counting[name].first} to"
                f" {counting[name].last}",
                row.group_id,
            )

    async def _check_at_rest(self, row: Row, path: str, name: str) -> None:
        group, start = self.look.report.groups[row.group_id], row.outline.start.index
        # What the log says of a refused group need not be true, so it is not compared.
        wanted = [each for each in row.at_rest if each.name == name and row.is_living]

        def take(entry: Entry) -> None:
            if any(each.first <= entry.index <= each.last for each in wanted):
                if entry.term != row.outline.at(entry.index):
                    raise CorruptLogError(
                        path,
                        0,
                        f"entry {entry} is where {entry.index}@{row.outline.at(entry.index)} was",
                    )
                group.digests[entry.index - start - 1] = digest_of(entry)

        self.look.progress(path)
        try:
            data = await self.look.disk.read_file(path)
            header = walk_at_rest(
                path, data, bytes.fromhex(self.look.report.store_id or ""), row.key, take
            )
            if wanted and (
                at_rest_name(header.first.index) != name
                or any(each.size != len(data) for each in wanted)
            ):
                raise CorruptLogError(
                    path,
                    0,
                    f"the log counts on a file of {wanted[0].size} bytes from"
                    f" {wanted[0].origin} on",
                )
        except StorageError as error:
            group.is_damaged = group.is_damaged or bool(wanted)
            self.look.add(error, row.group_id)
        except FileNotFoundError:
            self.look.miss(path, "the file has vanished", row.group_id)

    async def _read_snapshots(self, row: Row, directory: str) -> None:
        names = await self.look.names(directory)
        self.look.note_leftovers(directory, names)
        group, found = self.look.report.groups[row.group_id], set()
        for name in names:
            at, path = snapshot_id(name), posixpath.join(directory, name)
            if name == DIFFERENCE_NAME:
                await self._read_difference(path, row.group_id)
            if at is None or (size := await self.look.size(path)) is None:
                continue
            found.add(at)
            if row.is_living and at.index < row.snapshot.index:
                self.look.note(
                    path,
                    f"an older snapshot than the log's, {row.snapshot}: it is removed before long",
                    None,
                    row.group_id,
                )
            if row.is_living and at.index > row.snapshot.index:
                self.look.note(
                    path,
                    f"a newer snapshot than the log's, {row.snapshot}: it does not count yet",
                    None,
                    row.group_id,
                )
            group.snapshots.append(
                SnapshotReport(
                    at,
                    path,
                    size,
                    await self._check_snapshot(row, path, at)
                    if self.look.is_deep(row.group_id)
                    else None,
                )
            )
        group.snapshots.sort(key=lambda each: each.at.index)
        if row.is_living and row.snapshot != NOTHING and row.snapshot not in found:
            path = posixpath.join(directory, snapshot_name(row.snapshot))
            self.look.miss(
                path, "the file is missing; the log begins behind this snapshot", row.group_id
            )

    async def _read_difference(self, path: str, group_id: GroupId) -> None:
        try:
            text = (await self.look.disk.read_file(path)).decode(errors="replace").strip()
        except FileNotFoundError:
            return  # the operator has removed it
        self.look.find(
            path,
            None,
            f"while this node ran, replicas differed: {text}. Remove this file when the cause is"
            " mended",
            group_id,
        )

    async def _check_snapshot(self, row: Row, path: str, at: EntryId) -> SnapshotManifest | None:
        group = self.look.report.groups[row.group_id]
        self.look.progress(path)
        try:
            manifest = await walk_snapshot(self.look.disk, path, row.key, at)
            expected = group.configuration_at(at.index)
            if (
                row.is_living
                and row.outline.at(at.index) == at.term
                and expected not in (None, manifest.configuration)
            ):
                raise CorruptSnapshotError(
                    path,
                    0,
                    f"its configuration is not the one that the log has at index {at.index}",
                )
        except CorruptSnapshotError as error:
            group.is_damaged = group.is_damaged or at == row.snapshot
            self.look.add(error, row.group_id)
        except FileNotFoundError:
            self.look.miss(path, "the file has vanished", row.group_id)
        else:
            return manifest
        return None

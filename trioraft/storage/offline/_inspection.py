"""Inspection of a node's directory without any change to it, for the offline tools. It also works
while a node uses the directory.

* An inspection finds the content of the logs with the code that a start uses, on a disk that can
  only read. It settles, syncs, cuts and removes nothing, and takes no lock.
* A *deep* inspection also checks every byte that is kept. It takes a digest of each entry, by which
  the logs of several nodes can be compared.
* Beside a running node, files may change or vanish during the inspection. A file that vanishes is a
  note and no finding then, or the inspection begins again.

`inspect_directory`, near the end, is the entry point. The parts before it, in this order: the
reports; `ReadOnlyDisk`; `Look`, which all parts of an inspection share; the checks of files at rest
and snapshots; `EntrySearch` for the entries in log files; and `GroupDirectoriesLook` for the
groups' own directories.
"""

from __future__ import annotations

import os
import posixpath
import struct
import zlib
from array import array
from collections.abc import Callable, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import Final, NoReturn, Self

import attrs
import trio

from ..._errors import (
    CorruptLogError,
    CorruptSnapshotError,
    InvariantError,
    StorageError,
    WireError,
)
from ..._types import NOTHING, EntryId, GroupId, GroupKey, Index, NodeId, Term
from ...core import Configuration, Entry
from ...wire import SnapshotBytesError, SnapshotDecoder, SnapshotManifest, open_record
from .._base_dir import locate
from .._contract import NodeRecord, PeerRecord, RecoveredGroup
from .._disk import TEMPORARY_SUFFIX, Disk, DiskFile, RealDisk
from .._file_storage import own_log_directory, own_log_ends
from .._folder import DIFFERENCE_NAME, SNAPSHOT_DIRECTORY, snapshot_id, snapshot_name
from .._group_files import (
    HEADER_SIZE,
    LOGS_DIRECTORY,
    AtRestHeader,
    at_rest_first,
    at_rest_name,
    decode_at_rest_header,
    group_directory_name,
    group_of_directory,
)
from .._group_metadata import Extent, Row
from .._legacy import RELEASE, LegacyDirectory, find_legacy
from .._log_file import (
    AHEAD_BYTES_MAX,
    FIRST_FILE,
    LOG_DIRECTORY,
    SECTOR,
    BadBytesError,
    LogEnd,
    aligned,
    decode_file_header,
    log_number,
)
from .._metadata_index import Table
from .._node_directory import NODE_FILE_NAME, NodeFile, check_finished, find_user, read_node_file
from .._recovery import LogBytes, LogWalk, Recovery, recover


@attrs.frozen
class Finding:
    """Something that is wrong, or that is worth a note."""

    path: str
    offset: int | None
    text: str
    group_id: GroupId | None = None

    def __str__(self) -> str:
        place = "" if self.offset is None else f"at offset {self.offset}: "
        return f"{self.path}: {place}{self.text}"


@attrs.frozen
class LogFileReport:
    """One log file: of all groups, or only of `group_id`."""

    path: str
    size: int
    batches: int
    has_checkpoint: bool
    """Whether the file begins with everything that the files before it say. This is always true for
    the first file, because there is nothing before it.
    """
    torn_from: int | None
    """The offset at which the next start cuts off the end of the file. That part was never
    confirmed: it was being written when the process ended, or is zeros that were written ahead.
    None: the file ends with a whole batch.
    """
    group_id: GroupId | None = None


@attrs.frozen
class SnapshotReport:
    """The file of a snapshot."""

    at: EntryId
    path: str
    size: int
    manifest: SnapshotManifest | None
    """The manifest, if the snapshot was read and is whole."""


@attrs.frozen
class AtRestReport:
    """A file of entries at rest."""

    path: str
    size: int
    first: Index
    last: Index
    """`first` and `last` are the entries in the file that count; both are 0 if none does."""


@attrs.define(eq=False)
class GroupReport:
    """One group, or the tombstone of one."""

    found: RecoveredGroup
    """The group as a start would find it."""
    key: GroupKey | None
    log_bytes: int = 0
    """Bytes of the entries that count, as far as they are in log files."""
    at_rest: list[AtRestReport] = attrs.Factory(list)
    snapshots: list[SnapshotReport] = attrs.Factory(list)
    digests: array[int] = attrs.Factory(lambda: array("Q"))
    """After a deep inspection: a digest of each entry behind ``terms.start``; 0 if the entry could
    not be read.
    """
    is_damaged: bool = False
    """A start refuses the group, or something that it needs is damaged."""

    @property
    def configurations(self) -> Sequence[tuple[Index, Configuration]]:
        """The configuration in force where the log begins, and those behind it, each with its
        index.
        """
        record = self.found.record
        return self.found.durable.outline.configurations or (
            () if record is None else ((0, record.configuration),)
        )

    def configuration_at(self, index: Index) -> Configuration | None:
        """The configuration in force at an index; None if the log does not go back that far."""
        before = [configuration for first, configuration in self.configurations if first <= index]
        return before[-1] if before and index >= self.found.durable.outline.start.index else None

    @property
    def runs(self) -> Sequence[tuple[Index, Term]]:
        """The first index and the term of each run of entries that are in the log."""
        terms = self.found.durable.outline
        first = terms.start.index + 1
        if first > terms.last_index or (terms.runs and terms.runs[0][0] == first):
            return terms.runs
        return ((first, terms.start.term), *terms.runs)

    def digest(self, index: Index) -> int:
        """The digest of an entry; 0 if it is not known."""
        place = index - self.found.durable.outline.start.index - 1
        return self.digests[place] if 0 <= place < len(self.digests) else 0


@attrs.define(eq=False)
class DirectoryReport:
    """What an inspection of a node's directory found."""

    base_dir: str
    has_shared_log: bool = True
    """True if `WalStorage` wrote the directory, False if `FileStorage` did."""
    node: NodeRecord | None = None
    peers: dict[NodeId, PeerRecord] = attrs.Factory(dict)
    store_id: str | None = None
    user: str | None = None
    """The process that uses the directory, as far as the system shows it."""
    bytes_read: int = 0
    log_files: list[LogFileReport] = attrs.Factory(list)
    groups: dict[GroupId, GroupReport] = attrs.Factory(dict)
    findings: list[Finding] = attrs.Factory(list)
    """What is wrong."""
    notes: list[Finding] = attrs.Factory(list)
    """What is worth a note, but no damage."""
    legacy_release: str | None = None
    """The release that wrote the directory, if the next start has to migrate it."""


def _measure(path: str) -> tuple[int, int]:
    """Return the size of a file, and where the zeros begin that were written ahead of a log."""
    with Path(path).open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        start = max(size - AHEAD_BYTES_MAX, 0)
        end = os.pread(file.fileno(), size - start, start)
    return size, aligned(start + len(end.rstrip(b"\0")))


class ReadOnlyDisk(RealDisk):
    """The file system, for an inspection: it opens no file for writing, and syncs, makes, renames
    and removes nothing.

    If a file grows during the inspection, `read_file` returns it at the length that it had at the
    first read, and with the zeros at its end that it had then. So two reads of a file return the
    same.
    """

    def __init__(self) -> None:
        super().__init__()
        self.bytes_read = 0
        self.sizes: dict[str, int] = {}
        """The length that each file had at the first read."""
        self._zeros_from: dict[str, int] = {}
        """Where the zeros at the end of each file began at the first read."""

    async def read_file(
        self, path: str, *, offset: int = 0, size: int | None = None, settle: bool = False
    ) -> bytes:
        try:
            if path not in self.sizes:
                self.sizes[path], self._zeros_from[path] = await self._run(_measure, path)
            rest = max(self.sizes[path] - offset, 0)
            data = await super().read_file(
                path, offset=offset, size=rest if size is None else min(size, rest)
            )
        except OSError as error:
            error.filename = path
            raise
        self.bytes_read += len(data)
        return data[: max(self._zeros_from[path] - offset, 0)].ljust(len(data), b"\0")

    async def has_changed(self, path: str) -> bool:
        """Return whether a file has changed at its end, or vanished, since it was first read."""
        try:
            return await self._run(_measure, path) != (self.sizes[path], self._zeros_from[path])
        except FileNotFoundError:
            return True

    async def open(self, path: str, *, create: bool = False) -> DiskFile:
        if create:
            _refuse(f"make {path}")
        return await self._run(_open, path)

    async def read(self, file: DiskFile, offset: int, size: int) -> bytes:
        try:
            data = await super().read(file, offset, size)
        except OSError as error:
            error.filename = file.path
            raise
        self.bytes_read += len(data)
        return data

    def abandoning(self) -> Self:
        return self

    async def make_directory(self, path: str) -> None:
        _refuse(f"make {path}")

    async def append(
        self, file: DiskFile, offset: int, data: bytes | bytearray, *, sync: bool
    ) -> None:
        _refuse(f"write to {file.path}")

    async def sync(self, file: DiskFile) -> None:
        _refuse(f"sync {file.path}")

    async def truncate(self, file: DiskFile, size: int) -> None:
        _refuse(f"cut {file.path}")

    async def replace_file(self, path: str, data: bytes) -> DiskFile:
        _refuse(f"write {path}")

    async def rename(self, source: str, target: str) -> None:
        _refuse(f"rename {source}")

    async def remove(self, path: str) -> None:
        _refuse(f"remove {path}")

    async def remove_directory(self, path: str) -> None:
        _refuse(f"remove {path}")

    async def sync_directory(self, path: str) -> None:
        _refuse(f"sync {path}")

    async def lock(self, path: str) -> DiskFile:
        _refuse(f"lock {path}")


def _open(path: str) -> DiskFile:
    return DiskFile(path, os.open(path, os.O_RDONLY | os.O_CLOEXEC))


def _refuse(what: str) -> NoReturn:
    raise InvariantError(f"an inspection tried to {what}")


@attrs.define(eq=False)
class Look:
    """One inspection of a directory: what its parts share, which are the disk, the report, and the
    methods that add to the report.
    """

    report: DirectoryReport
    disk: ReadOnlyDisk
    deep: bool
    on_progress: Callable[[str, int], None]
    rows: dict[GroupId, Row] = attrs.Factory(dict)
    log_paths: list[str] = attrs.Factory(list)
    """The log files that were read."""
    legacy: dict[GroupId | None, Table] = attrs.Factory(dict)
    """The logs in an earlier format, each by its group. None: the shared log."""

    def is_deep(self, group_id: GroupId | None) -> bool:
        """Whether to check every byte of a group's files in the current format."""
        return self.deep and None not in self.legacy and group_id not in self.legacy

    def progress(self, path: str) -> None:
        self.on_progress(path, self.disk.bytes_read)

    def find(
        self, path: str, offset: int | None, text: str, group_id: GroupId | None = None
    ) -> None:
        """Report something that is wrong."""
        self.report.findings.append(Finding(path, offset, text, group_id))

    def add(self, error: StorageError, group_id: GroupId | None = None) -> None:
        """Report an error as a finding."""
        path, offset = place_of(error)
        prefix = f"{path}: " if offset is None else f"{path}: corrupt at offset {offset}: "
        self.find(path, offset, str(error).removeprefix(prefix), group_id)

    def miss(self, path: str, text: str, group_id: GroupId) -> None:
        """Report that a file is missing. This is only a note if a node uses the directory, because
        a running node removes files.
        """
        if self.report.user is not None:
            self.note(path, text, None, group_id)
            return
        self.report.groups[group_id].is_damaged = True
        self.find(path, None, text, group_id)

    def note(
        self, path: str, text: str, offset: int | None = None, group_id: GroupId | None = None
    ) -> None:
        """Report something that is worth a note, but no damage."""
        self.report.notes.append(Finding(path, offset, text, group_id))

    def note_leftovers(self, directory: str, names: Sequence[str]) -> None:
        for name in names:
            if name.endswith(TEMPORARY_SUFFIX):
                self.note(
                    posixpath.join(directory, name),
                    "left of what was interrupted: it does not count, and goes at a start",
                )

    async def note_changes(self) -> None:
        for path in self.log_paths:
            if await self.disk.has_changed(path):
                self.note(
                    path,
                    "the file has changed since it was read: a node is running here, and this is"
                    " how it was before",
                )

    async def names(self, directory: str) -> list[str]:
        try:
            return await self.disk.list_directory(directory)
        except (FileNotFoundError, NotADirectoryError):
            return []

    async def size(self, path: str) -> int | None:
        """The size of a file; None if the file has vanished."""
        try:
            file = await self.disk.open(path)
        except FileNotFoundError:
            return None
        try:
            return await self.disk.size(file)
        finally:
            self.disk.close(file)


def place_of(error: StorageError) -> tuple[str, int | None]:
    return error.path, getattr(error, "offset", None)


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


def digest_of(entry: Entry) -> int:
    return int.from_bytes(blake2b(entry.record, digest_size=8).digest(), "little") or 1


class EntrySearch:
    """Checks that the entries of one log file are where the log says, and takes their digests."""

    def __init__(self, look: Look, path: str, number: int, rows: Sequence[Row]) -> None:
        self._look, self._path = look, path
        # The extents that should be in the file, by the offset of their records.
        self._wanted: dict[int, list[tuple[Row, Extent]]] = {}
        for row in rows:
            for extent in row.extents_in(number) if row.is_living else ():
                self._wanted.setdefault(extent.offset, []).append((row, extent))

    def take(self, key: GroupKey, offset: int, entries: Sequence[Entry]) -> None:
        """Compare the entries at an offset with the rows that need them."""
        for row, extent in self._wanted.pop(offset, ()):
            first = entries[0].index if entries else 0
            counting = entries[extent.first - first : extent.last - first + 1]
            ids = [(entry.index, entry.term) for entry in counting]
            if key != row.key or ids != [
                (index, row.outline.at(index)) for index in range(extent.first, extent.last + 1)
            ]:
                self._miss(row, extent, offset)
                continue
            digests = self._look.report.groups[row.group_id].digests
            place = extent.first - row.outline.start.index - 1
            digests[place : place + len(counting)] = array("Q", map(digest_of, counting))

    def finish(self) -> None:
        """Report the entries that were not found."""
        for offset, wanted in self._wanted.items():
            for row, extent in wanted:
                self._miss(row, extent, offset)

    def _miss(self, row: Row, extent: Extent, offset: int) -> None:
        text = f"entries {extent.first} to {extent.last} of {row.key} should be here, and are not"
        self._look.report.groups[row.group_id].is_damaged = True
        self._look.find(self._path, offset, text, row.group_id)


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


# A running node may remove a file after the inspection has listed it and before it is read. The
# inspection then begins again, up to this many times in all.
TRIES_MAX = 3


async def inspect_directory(
    base_dir: str,
    *,
    deep: bool = False,
    progress: Callable[[str, int], None] = lambda path, size: None,
) -> DirectoryReport:
    """Inspect a node's directory. Changes nothing in it.

    Args:
        deep: read and check every byte.
        progress: called with each file that is about to be read, and the bytes read so far.

    Raises:
        StorageError: ``foreign``: this is not a node's directory; ``format``: a later version wrote
            it; ``unfinished``: its migration was interrupted;
            ``unreadable``: a file or directory cannot be read; ``changing``: a node that uses
            the directory removes files faster than they are read.
    """
    path = None
    if os.fspath(base_dir).startswith("~"):
        base_dir = locate(os.fspath(base_dir))
    for _ in range(TRIES_MAX):
        inspector = _Inspector(base_dir, deep, progress)
        try:
            return await inspector.run()
        except FileNotFoundError as error:
            path = error.filename
        except OSError as error:
            raise StorageError(
                "unreadable",
                error.filename or base_dir,
                f"cannot be read: {error.strerror or error}",
            ) from None
    raise StorageError(
        "changing",
        path or base_dir,
        "the file vanishes while it is read: stop the node first, or copy the directory",
    )


@attrs.define(eq=False)
class _Inspector:
    """One try to inspect a directory."""

    base_dir: str
    deep: bool
    progress: Callable[[str, int], None]
    disk: ReadOnlyDisk = attrs.Factory(ReadOnlyDisk)
    look: Look = attrs.field(init=False)

    async def run(self) -> DirectoryReport:
        names = await self._list_base()
        group_ids = sorted(
            group_id for name in names if (group_id := group_of_directory(name)) is not None
        )
        if NODE_FILE_NAME not in names and LOG_DIRECTORY not in names and not group_ids:
            raise StorageError(
                "foreign", self.base_dir, "not a node's directory: no node has ever started in it"
            )
        report = DirectoryReport(self.base_dir, user=find_user(self.base_dir))
        self.look = Look(report, self.disk, self.deep, self.progress)
        node_file = await self._read_node_file()
        store_id = await self._store_id(node_file, group_ids)
        known = {} if node_file is None else node_file.logs
        old = None
        if node_file is not None:
            old = await find_legacy(self.disk, self.base_dir, node_file, names)
        own_logs = dict[GroupId, LogEnd]()
        is_shared = LOG_DIRECTORY in names or None in known or bool(old and old.has_shared_log)
        if not is_shared:
            own_logs = await own_log_ends(self.disk, self.base_dir, names, known)
        report.has_shared_log = is_shared or not (own_logs or old)
        self.look.note_leftovers(self.base_dir, names)
        try:
            await check_finished(self.disk, self.base_dir, names, sync=False)
        except StorageError as error:
            self.look.add(error)
        if old is not None:
            await self._read_legacy(old)
            for group_id in own_logs.keys() - set(old.logs):
                directory = own_log_directory(self.base_dir, group_id)
                await self._read_log(directory, store_id, own_logs[group_id], group_id)
        elif is_shared:
            directory = posixpath.join(self.base_dir, LOG_DIRECTORY)
            await self._read_log(directory, store_id, known.get(None, LogEnd()))
        elif not own_logs:
            self.look.note(self.base_dir, "there is no log yet: the first start was interrupted")
        else:
            for group_id, end in sorted(own_logs.items()):
                directory = own_log_directory(self.base_dir, group_id)
                await self._read_log(directory, store_id, end, group_id)
        await GroupDirectoriesLook(self.look).read(group_ids)
        if old is not None and self.deep:
            await self._verify_legacy(old)
        await self.look.note_changes()
        self.look.report.findings.sort(key=_order)
        self.look.report.bytes_read = self.disk.bytes_read
        return report

    async def _list_base(self) -> list[str]:
        try:
            return await self.disk.list_directory(self.base_dir)
        except FileNotFoundError:
            raise StorageError("unreadable", self.base_dir, "there is no such directory") from None
        except NotADirectoryError:
            raise StorageError("unreadable", self.base_dir, "not a directory") from None

    # -- who it is ---------------------------------------------------------------------------------

    async def _read_node_file(self) -> NodeFile | None:
        report, path = self.look.report, posixpath.join(self.base_dir, NODE_FILE_NAME)
        try:
            node_file = await read_node_file(self.disk, self.base_dir)
        except CorruptLogError as error:
            self.look.add(error)
            return None
        if node_file is None:
            self.look.find(
                path,
                None,
                "the file is missing: it says whose log this is, so a node refuses to start here",
            )
            return None
        if node_file.journal is not None:
            text = (
                f"the migration from version {RELEASE} is running or was interrupted. No data is"
                " lost: start the node, which finishes it, and do not remove temporary files"
            )
            raise StorageError("unfinished", self.base_dir, text)
        report.node, report.peers = node_file.record, dict(node_file.peers)
        report.store_id = node_file.record.store_id
        return node_file

    async def _store_id(self, node_file: NodeFile | None, group_ids: Sequence[GroupId]) -> bytes:
        """The store id from ``node.toml``; without that file, from any log file."""
        if node_file is not None:
            return bytes.fromhex(node_file.record.store_id)
        directories = [own_log_directory(self.base_dir, group_id) for group_id in group_ids]
        for directory in (posixpath.join(self.base_dir, LOG_DIRECTORY), *directories):
            for name in await self.look.names(directory):
                if log_number(name) is not None:
                    try:
                        store_id = decode_file_header(
                            await self.disk.read_file(posixpath.join(directory, name), size=SECTOR)
                        ).store_id
                    except BadBytesError:
                        continue
                    self.look.report.store_id = store_id.hex()
                    return store_id
        return bytes(16)

    # -- logs --------------------------------------------------------------------------------------

    async def _read_log(
        self, directory: str, store_id: bytes, least: LogEnd, only: GroupId | None = None
    ) -> None:
        """Read the log of all groups, or that of one group."""
        self.look.progress(directory)
        recovery = await recover(
            self.disk, directory, store_id, least=least, only=only, settle=False
        )
        await self._take_log(recovery, only)

    async def _take_log(self, recovery: Recovery, only: GroupId | None) -> None:
        table, directory = recovery.table, recovery.table.files.directory
        for row in table.rows.values():
            self._take_row(row)
        self.look.note_leftovers(directory, await self.look.names(directory))
        if only is not None and not table.rows:
            text = "a group that was being made, and is not there yet: it counts for nothing"
            self.look.note(directory, text, None, only)
        places: set[tuple[str, int | None]] = set()
        for number in table.files.numbers:
            rows = [table.rows[group_id] for group_id in table.files.groups_in(number)]
            places |= await self._walk(number, rows, recovery, only)
        if table.damage is not None and (table.damage.path, table.damage.offset) not in places:
            self.look.add(table.damage, only)
        for row in table.rows.values():
            if (
                row.failure is not None
                and row.failure is not table.damage
                and place_of(row.failure) not in places
            ):
                self.look.add(row.failure, row.group_id)

    async def _walk(
        self, number: int, rows: Sequence[Row], recovery: Recovery, group_id: GroupId | None
    ) -> set[tuple[str, int | None]]:
        """Go through one log file. Returns the places where something is wrong in it."""
        files = recovery.table.files
        path, is_newest = files.path_of(number), number == files.numbers[-1]
        cut = recovery.cut if is_newest else None
        self.look.progress(path)
        search = EntrySearch(self.look, path, number, rows) if self.look.is_deep(group_id) else None
        walk = LogWalk(
            LogBytes(self.disk, path), cut, None if search is None else search.take, is_newest
        )
        try:
            await walk.walk()
        except FileNotFoundError:
            if self.look.report.user is not None:
                raise
            return set()  # recovery has reported it as missing
        size = self.disk.sizes[path]
        self.look.log_paths.append(path)
        self.look.report.log_files.append(
            LogFileReport(
                path,
                size,
                walk.batches,
                number == FIRST_FILE or files.is_complete(number),
                cut,
                group_id,
            )
        )
        for offset, text in walk.findings:
            self.look.find(path, offset, text, group_id)
        if search is not None:
            search.finish()
        if cut is not None:
            self.look.note(
                path,
                f"the last {size - cut} bytes are torn, or zeros that were written ahead: they were"
                " never confirmed, and the next start cuts them off",
                cut,
            )
        return {(path, offset) for offset, _ in walk.findings}

    # -- logs in an earlier format -----------------------------------------------------------------

    async def _read_legacy(self, old: LegacyDirectory) -> None:
        self.look.report.legacy_release = RELEASE
        text = f"written by version {RELEASE}: the next start migrates it to the current format"
        self.look.note(self.base_dir, text)
        for only in old.logs:
            recovery = await old.recover(only, settle=False)
            self.look.legacy[only] = recovery.table
            await self._take_log(recovery, only)

    async def _verify_legacy(self, old: LegacyDirectory) -> None:
        """Read all that the migration will read. Digests are those of the migrated entries."""
        groups = self.look.report.groups

        async def take(key: GroupKey, entries: list[Entry]) -> None:
            await trio.lowlevel.checkpoint()
            group = groups[key.group_id]
            place = entries[0].index - group.found.durable.outline.start.index - 1
            group.digests[place : place + len(entries)] = array("Q", map(digest_of, entries))

        for table in self.look.legacy.values():
            for row in table.rows.values():
                group = groups[row.group_id]
                if not row.is_living or group.is_damaged:
                    continue
                try:
                    await old.read_entries(table, take, row)
                    for place, snapshot in enumerate(group.snapshots):
                        if snapshot.at == row.snapshot:
                            self.look.progress(snapshot.path)
                            manifest = await old.read_snapshot(row)
                            group.snapshots[place] = attrs.evolve(snapshot, manifest=manifest)
                except StorageError as error:
                    group.is_damaged = True
                    self.look.add(error, row.group_id)

    # -- groups ------------------------------------------------------------------------------------

    def _take_row(self, row: Row) -> None:
        self.look.rows[row.group_id] = row
        found = row.recovered()
        group = self.look.report.groups[row.group_id] = GroupReport(
            # NB: made once. Those who read the report ask for it again for each entry.
            attrs.evolve(found, durable=found.durable),
            row.key,
            is_damaged=row.failure is not None,
        )
        if not row.is_living:
            return
        places = list(row.places(row.outline.start.index + 1))
        group.log_bytes = sum(
            {
                (each.file, each.offset): each.length for each in places if isinstance(each, Extent)
            }.values()
        )
        if self.deep:
            group.digests = array(
                "Q", bytes(8 * (row.outline.last_index - row.outline.start.index))
            )
        node = self.look.report.node
        if node is not None and row.me is not None and row.me.node_id != node.node_id:
            text = (
                f"group {row.key} says that it is a replica of node {row.me.node_id}, and this is"
                f" node {node.node_id}"
            )
            self.look.find(self.base_dir, None, text, row.group_id)


def _order(finding: Finding) -> tuple[str, int]:
    return finding.path, -1 if finding.offset is None else finding.offset

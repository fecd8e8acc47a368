"""Verifies backup files, and determines what they contain and lack together."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import aclosing, asynccontextmanager
from typing import Any, Final

import attrs
import trio

from ..._errors import RaftError, StorageError
from ..._types import GroupId, NodeId
from ...core import Configuration, Entry
from ...manager import DIRECTORY, DirectoryCopy
from ...storage import read_backup, verify
from ...wire import (
    BACKUP_END_BYTES,
    SNAPSHOT_TAIL_BYTES,
    BackupEnd,
    BackupGaps,
    BackupHead,
    BackupPart,
    GroupCopied,
    GroupCopy,
    SnapshotBytesError,
    is_whole,
    read_manifest,
)
from .._output import RefusedError, progress

_DIGEST_BYTES: Final = 32


@attrs.frozen(eq=False)
class BackupFile:
    """A verified backup file."""

    path: str
    head: BackupHead
    copies: dict[GroupId, GroupCopy]
    members: dict[GroupId, Configuration]
    """The members of each group, as of its snapshot."""
    directory: DirectoryCopy | None
    gaps: BackupGaps
    digest: str
    """The checksum of the whole file."""
    size: int


class Contents:
    """The groups in one or more backups of a cluster.

    Raises:
        RefusedError: the files are from different clusters.
    """

    def __init__(self, files: Sequence[BackupFile]) -> None:
        self.files: Final = files
        self.cluster_id: Final = files[0].head.cluster_id
        for file in files:
            if file.head.cluster_id != self.cluster_id:
                raise RefusedError(
                    f"{files[0].path} is from cluster {self.cluster_id!r}, and {file.path} from"
                    f" {file.head.cluster_id!r}: pass the files of one cluster"
                )
        self.sources: dict[GroupId, BackupFile] = {}
        """The file with the newest copy of each group."""
        for group_id in sorted({group_id for file in files for group_id in file.copies}):
            holders = [file for file in files if group_id in file.copies]
            ages = [(f.copies[group_id].key, f.copies[group_id].last) for f in holders]
            self.sources[group_id] = holders[ages.index(max(ages))]
        self.directory = self.sources[DIRECTORY].directory if DIRECTORY in self.sources else None
        listed = self.directory.groups if self.directory else {}
        ever = {
            group.id: group.name
            for file in files
            for group in (file.directory.groups.values() if file.directory else ())
        }
        self.names: Final = ever | ({DIRECTORY: "directory"} if self.directory else {})
        deleted = {each for file in files for each in file.gaps.deleted} | (ever.keys() - listed)
        self.deleted: Final = sorted(deleted)
        for group_id in deleted:
            self.sources.pop(group_id, None)
        sound = {each for file in files for each in file.copies.keys() - {*file.gaps.missing}}
        late = self.sources[DIRECTORY].gaps.created if self.directory else ()
        needed = {each for file in files for each in file.gaps.missing} | (listed.keys() - {*late})
        self.missing: Final[list[GroupId]] = sorted(needed - sound - deleted)
        # NB: a resumed backup has the header of its first run, whose scope may be narrower.
        wide = [file for file in files if file.head.scope == "cluster" or file.gaps.unreachable]
        silent = [{*file.gaps.unreachable} for file in wide]
        asked = {f.head.node_id for f in files if f.head.scope == "node" and f not in wide}
        self.unreachable: Final[list[NodeId]] = sorted(
            set.intersection(*silent) - asked if silent else ()
        )
        self.is_cluster_wide: Final = bool(silent)
        """If false, nothing records which numbered groups the cluster had."""
        self.inconsistent: Final = [
            group_id
            for group_id, file in self.sources.items()
            if file.gaps.is_cut is False and file.copies[group_id].has_exchange
        ]
        """The groups whose backup has failed to make a consistent cut."""

    @property
    def is_complete(self) -> bool:
        return not (self.missing or self.unreachable or self.inconsistent)

    def outside_cut(self, group_ids: Collection[GroupId]) -> list[GroupId]:
        """Return those of the groups that have an exchange, unless they are one whole cut."""
        files = {each: self.sources[each] for each in sorted(group_ids)}
        found = [each for each, file in files.items() if file.copies[each].has_exchange]
        if found and not (self.missing or self.unreachable):
            file = files[found[0]]
            whole = sorted({*file.gaps.exchanging} - {*file.gaps.deleted})
            if file.gaps.is_cut and found == whole and all(files[each] is file for each in found):
                return []
        return found

    @property
    def copies(self) -> list[GroupCopy]:
        """The newest copy of each group, sorted by id."""
        return [file.copies[group_id] for group_id, file in self.sources.items()]


async def read_contents(paths: Sequence[str | os.PathLike[str]]) -> Contents:
    """Read whole backups, and verify all their checksums.

    Raises:
        StorageError: ``backup``: one is truncated, corrupt or from a newer release; ``unreadable``.
        RefusedError: they are from different clusters.
    """
    return Contents([await _read_file(os.fspath(path)) for path in paths])


@asynccontextmanager
async def open_parts(path: str) -> AsyncIterator[AsyncIterator[BackupPart]]:
    file: Any = await trio.to_thread.run_sync(open, path, "rb")
    with file:

        async def read(offset: int, count: int) -> bytes:
            progress(path, offset)
            data: bytes = await trio.to_thread.run_sync(file.read, count)
            return data

        async with aclosing(read_backup(read, os.fstat(file.fileno()).st_size, path)) as parts:
            yield parts


class _Recorder(AsyncIterator[BackupPart]):
    """Iterates over the parts of a backup, and keeps what `verify` does not return."""

    def __init__(self, parts: AsyncIterator[BackupPart]) -> None:
        self._parts, self.gaps = parts, BackupGaps()
        self._snapshot, self._entries, self._is_directory = bytearray(), list[Entry](), False
        self.members: dict[GroupId, Configuration] = {}
        self.directory: tuple[bytes, list[Entry]] | None = None

    async def __anext__(self) -> BackupPart:
        part = await anext(self._parts)
        if isinstance(part, GroupCopy):
            self._snapshot, self._entries = bytearray(), []
            self._is_directory = part.key.group_id == DIRECTORY
        elif isinstance(part, bytes):
            self._snapshot += part
            if not self._is_directory:
                del self._snapshot[:-SNAPSHOT_TAIL_BYTES]
        elif isinstance(part, tuple) and self._is_directory:
            self._entries += part
        elif isinstance(part, GroupCopied):
            self._end_group(part.copy)
        elif isinstance(part, BackupEnd):
            self.gaps = part.gaps
        return part

    def _end_group(self, copy: GroupCopy) -> None:
        if self._is_directory:
            self.directory = bytes(self._snapshot), self._entries
        try:
            manifest = read_manifest(bytes(self._snapshot), copy.snapshot_bytes)
        except SnapshotBytesError:
            return  # there is no snapshot, or `verify` reports it
        self.members[copy.key.group_id] = manifest.configuration


def _read_tail(path: str) -> tuple[bytes, int]:
    with open(path, "rb") as file:  # noqa: PTH123  # `Path` would normalize the name in errors
        total = file.seek(0, os.SEEK_END)
        file.seek(max(0, total - BACKUP_END_BYTES))
        return file.read(), total


async def _read_file(path: str) -> BackupFile:
    try:
        tail, total = await trio.to_thread.run_sync(_read_tail, path)
        if not is_whole(tail):
            text = (
                "this is not a complete backup: it is truncated, or another kind of file. To"
                " resume an interrupted backup, run `trioraft backup` again with the same file"
            )
            raise StorageError("backup", path, text)
        async with open_parts(path) as parts:
            head = await anext(parts)
            rest = _Recorder(parts)
            found = await verify(rest)
    except OSError as error:
        raise StorageError("unreadable", path, error.strerror or str(error)) from None
    if not isinstance(head, BackupHead):
        raise StorageError("backup", path, "it has no backup header")
    copies: dict[GroupId, GroupCopy] = {}
    for copy in found:
        if copy.key.group_id in copies and not copy.has_exchange:
            text = "it has two copies of one group: the backup is not used"
            raise StorageError("backup", path, text)
        copies[copy.key.group_id] = copy
    try:
        directory = None if rest.directory is None else DirectoryCopy(*rest.directory)
    except (SnapshotBytesError, RaftError) as error:
        text = f"cannot read its group directory ({error}): use the release that made the backup"
        raise StorageError("backup", path, text) from error
    digest = tail[-_DIGEST_BYTES:].hex()
    return BackupFile(path, head, copies, rest.members, directory, rest.gaps, digest, total)

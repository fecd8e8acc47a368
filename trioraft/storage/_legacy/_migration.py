"""Rewrites a directory of b8069af in the current format, in four steps:

1. *Stage.* Each log and snapshot is converted into a temporary file next to its final path. The old
   files are only read, so after a crash or an error b8069af can still use the directory.
2. *Commit.* ``node.toml`` is replaced atomically by one with a journal: the files to rename and to
   remove. It has a format number that earlier releases reject without modifying anything.
3. *Apply* the journal. This is idempotent, and the next start repeats it after a crash.
4. ``node.toml`` is written without the journal.

A converted log is a single file: a checkpoint with the old metadata, then all entries as
*rewritten* segments. The cleaner can produce the same state, so recovery needs no special case.
"""

from __future__ import annotations

import copy
import errno
import logging
import posixpath
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final

import attrs

from ..._errors import CorruptLogError, CorruptSnapshotError, StorageError
from ..._types import NOTHING, GroupId, GroupKey
from ...core import Entry
from ...wire import SnapshotEncoder, SnapshotManifest
from .._disk import TEMPORARY_SUFFIX, Disk, DiskFile, NoSpaceError
from .._group_files import group_of_directory
from .._group_metadata import GroupMetadata
from .._log_file import (
    FIRST_FILE,
    IDENTITY_BYTES,
    LOG_DIRECTORY,
    FileHeader,
    LogEnd,
    encode_batch,
    encode_file_header,
    log_name,
)
from .._metadata_index import CheckpointCache, MetadataIndex
from .._node_directory import Journal, NodeFile, write_node_file
from .._segment import encode_end_of_checkpoint, encode_rewritten
from .._segment_files import LOGS_DIRECTORY, segment_file_first
from .._snapshot_files import SNAPSHOT_DIRECTORY, snapshot_id
from ._directory import RELEASE, LegacyDirectory, is_group_log, names_in

_log = logging.getLogger("trioraft.storage")

STAGED: Final = ".migrated" + TEMPORARY_SUFFIX
"""The suffix of a converted file. All releases remove temporary files that a crash left."""

BATCH_BYTES: Final = 1 << 20


async def migrate(old: LegacyDirectory, random_bytes: Callable[[int], bytes]) -> NodeFile:
    """Migrate a locked directory, and return its new ``node.toml``.

    Raises:
        StorageError: ``corrupt`` or ``full``; the old files are unchanged.
        OSError: a file operation failed. The next start retries or finishes the migration.
    """
    _log.warning(
        "%s: migrating the data of version %s to the current format", old.base_dir, RELEASE
    )
    staging = _Staging(old, random_bytes)
    try:
        node_file = await staging.run()
    except (OSError, StorageError) as error:
        await staging.discard()
        text = f"The migration from version {RELEASE} was abandoned, and changed no data"
        if isinstance(error, CorruptLogError | CorruptSnapshotError):
            advice = "remove the corrupt replica with that version, or replace this node"
            error.args = (f"{error}. {text}: {advice}",)
        elif isinstance(error, NoSpaceError):
            text = f"no space for a second copy of the logs and snapshots. {text}"
            raise StorageError("full", old.base_dir, text) from error
        raise
    await write_node_file(old.disk, old.base_dir, node_file)
    return await finish_migration(old.disk, old.base_dir, node_file)


async def finish_migration(disk: Disk, base_dir: str, node_file: NodeFile) -> NodeFile:
    """Apply the journal in ``node.toml``, if there is one. Return the file without it."""
    if node_file.journal is None:
        return node_file
    # The process that committed may have been killed before the journal was durable.
    await disk.sync_directory(base_dir)
    renames, removals = (
        [posixpath.join(base_dir, path) for path in paths] for paths in node_file.journal
    )
    for path in renames:
        try:
            await disk.rename(path + STAGED, path)
        except FileNotFoundError:
            # Renamed before a crash. If someone deleted it instead, the old files must stay.
            await disk.read_file(path, size=1)
    await _sync_parents(disk, renames)
    for path in removals:
        try:
            await (disk.remove_directory(path[:-1]) if path[-1] == "/" else disk.remove(path))
        except OSError as error:
            # It was removed before a crash, or it is a link or holds files that are not ours.
            if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ENOTEMPTY):
                raise
    await _sync_parents(disk, (path.rstrip("/") for path in removals))
    node_file = attrs.evolve(node_file, journal=None)
    await write_node_file(disk, base_dir, node_file)
    _log.info("%s: the migration is complete", base_dir)
    return node_file


async def _sync_parents(disk: Disk, paths: Iterable[str]) -> None:
    for directory in dict.fromkeys(map(posixpath.dirname, paths)):
        with suppress(FileNotFoundError):
            await disk.sync_directory(directory)


@attrs.define(eq=False)
class _Staging:
    """Writes the converted files, and collects the journal."""

    old: LegacyDirectory
    random_bytes: Callable[[int], bytes]
    renames: list[str] = attrs.Factory(list)
    removals: list[str] = attrs.Factory(list)

    async def run(self) -> NodeFile:
        """Return the ``node.toml`` that commits the migration. All staged files are durable."""
        old = self.old
        ends = {log: end for log, end in old.node_file.logs.items() if log not in old.logs}
        present = set(map(group_of_directory, await old.disk.list_directory(old.base_dir)))
        for only in old.logs:
            staged = len(self.renames)
            try:
                if (end := await self._stage(only, present)) is not None:
                    ends[only] = end
            except (CorruptLogError, CorruptSnapshotError) as error:
                if old.node_file.legacy_end is not None:
                    raise
                # b8069af cannot repair a directory whose ``node.toml`` was rewritten. So this group
                # stays rejected, with its old files, and the others continue.
                _log.error("group %s cannot be migrated: %s", only, error)
                await self.discard(staged)
                ends[only] = old.node_file.logs[only]
        await _sync_parents(old.disk, self.renames)
        start = len(posixpath.join(old.base_dir, ""))
        journal = Journal(
            *([path[start:] for path in its] for its in (self.renames, self.removals))
        )
        return NodeFile(old.node_file.record, old.node_file.peers, ends, journal=journal)

    async def _stage(self, only: GroupId | None, present: set[GroupId | None]) -> LogEnd | None:
        """Stage one log and its snapshots. Return its new end; None if its group does not exist.

        Args:
            present: the groups that have a directory.
        """
        recovery = await self.old.recover(only, settle=True)
        metadata_index = recovery.metadata_index
        for failure in (
            metadata_index.corruption,
            *(metadata.failure for metadata in metadata_index.by_group.values()),
        ):
            if failure is not None:
                raise failure
        if only is None:
            directory = posixpath.join(self.old.base_dir, LOG_DIRECTORY)
            self.removals += map(metadata_index.files.path_of, metadata_index.files.numbers)
        elif metadata_index.by_group:
            directory = self.old.group_path(only, LOG_DIRECTORY)
        else:
            await self._plan_removals(only, None)
            return None
        end = await self._stage_log(metadata_index, recovery.end, directory)
        for metadata in metadata_index.by_group.values():
            if metadata.is_live and metadata.snapshot != NOTHING:
                await self._stage_snapshot(metadata)
            if metadata.group_id in present:
                await self._plan_removals(metadata.group_id, metadata)
        return end

    async def discard(self, keep: int = 0) -> None:
        """Remove the staged files, except the first `keep`."""
        while len(self.renames) > keep:
            with suppress(OSError):
                await self.old.disk.remove(self.renames.pop() + STAGED)

    async def _create(self, path: str) -> _Output:
        self.renames.append(path)
        return _Output(self.old.disk, await self.old.disk.open(path + STAGED, create=True))

    async def _stage_log(
        self, metadata_index: MetadataIndex, end: LogEnd, directory: str
    ) -> LogEnd:
        # The new file follows the old ones, so their names cannot collide.
        number, identity = max(end.number, FIRST_FILE) + 1, self.random_bytes(IDENTITY_BYTES)
        header = FileHeader(number, end.sequence + 1, identity, end.identity, self.old.store_id)
        by_group = {
            group_id: copy.copy(metadata) for group_id, metadata in metadata_index.by_group.items()
        }
        for metadata in by_group.values():
            metadata.segment_files = ()
        await self.old.disk.make_directory(directory)
        output = await self._create(posixpath.join(directory, log_name(number)))
        batches = _Batches(output, identity, end.sequence)
        try:
            await output.write(encode_file_header(header))
            for group_id, segment in CheckpointCache(by_group).take_all():
                await batches.add(segment, group_id)
            await batches.add(encode_end_of_checkpoint(len(by_group), is_whole=True))
            await batches.flush()
            for metadata in metadata_index.by_group.values():
                if metadata.is_live:
                    await self.old.read_entries(metadata_index, batches.add_entries, metadata)
            await batches.flush()
            await output.sync()
        finally:
            output.close()
        return LogEnd(batches.sequence, number)

    async def _stage_snapshot(self, metadata: GroupMetadata) -> None:
        output = await self._create(self.old.snapshot_path(metadata))
        encoder: SnapshotEncoder | None = None

        async def take(manifest: SnapshotManifest, records: list[Any]) -> None:
            nonlocal encoder
            encoder = encoder or SnapshotEncoder(
                manifest.group,
                manifest.at,
                manifest.configuration,
                compression=manifest.compression,
            )
            for record in records:
                encoder.add(record)
            if data := encoder.take():
                await output.write(data)

        try:
            await self.old.read_snapshot(metadata, take)
            if encoder is None:
                raise CorruptSnapshotError(self.old.snapshot_path(metadata), 0, "it has no records")
            await output.write(encoder.finish())
            await output.sync()
        finally:
            output.close()

    async def _plan_removals(self, group_id: GroupId, metadata: GroupMetadata | None) -> None:
        """List the old files of a group. `metadata` is None if its creation was interrupted."""
        disk, logs = self.old.disk, self.old.group_path(group_id, LOGS_DIRECTORY)
        self.removals += [
            posixpath.join(logs, name)
            for name in await names_in(disk, logs)
            if is_group_log(name) or segment_file_first(name) or name.endswith(TEMPORARY_SUFFIX)
        ]
        self.removals.append(f"{logs}/")
        if metadata is None:
            self.removals += [
                self.old.group_path(group_id, name) for name in (f"{LOG_DIRECTORY}/", "")
            ]
            return
        # No restart uses a snapshot other than the one that the log refers to.
        snapshots = self.old.group_path(group_id, SNAPSHOT_DIRECTORY)
        self.removals += [
            posixpath.join(snapshots, name)
            for name in await names_in(disk, snapshots)
            if snapshot_id(name) not in (None, metadata.snapshot)
        ]


@attrs.define(eq=False)
class _Output:
    """A staged file that is being written."""

    disk: Disk
    file: DiskFile
    size: int = 0

    async def write(self, data: bytes | bytearray) -> None:
        await self.disk.append(self.file, self.size, data, sync=False)
        self.size += len(data)

    async def sync(self) -> None:
        await self.disk.sync(self.file)

    def close(self) -> None:
        self.disk.close(self.file)


@attrs.define(eq=False)
class _Batches:
    """Packs segments into the batches of a staged log file."""

    output: _Output
    identity: bytes
    sequence: int
    _groups: set[GroupId] = attrs.Factory(set)
    _segments: list[bytes] = attrs.Factory(list)
    _size: int = 0

    async def add(self, segment: bytes, *group_ids: GroupId) -> None:
        self._groups.update(group_ids)
        self._segments.append(segment)
        self._size += len(segment)
        if self._size >= BATCH_BYTES:
            await self.flush()

    async def add_entries(self, key: GroupKey, entries: list[Entry]) -> None:
        await self.add(encode_rewritten(key, entries), key.group_id)

    async def flush(self) -> None:
        if self._segments:
            self.sequence += 1
            batch = encode_batch(self.identity, self.sequence, self._groups, self._segments)
            self._groups, self._segments, self._size = set(), [], 0
            await self.output.write(batch.data)

"""`inspect_directory`: a read-only inspection of a node's directory, which may be in use.

* The logs are read by the same recovery code as at startup, on a read-only disk. Nothing is locked,
  synced, truncated or removed.
* A *deep* inspection also verifies every stored byte, and computes a digest of each entry so that
  the logs of several nodes can be compared.
* If a node is running, files may change or disappear. A missing file is then reported as a note
  instead of an error, or the inspection restarts.
"""

from __future__ import annotations

import os
import posixpath
from array import array
from collections.abc import Callable, Sequence

import attrs
import trio

from ..._errors import (
    CorruptLogError,
    StorageError,
)
from ..._paths import StrPath
from ..._types import GroupId, GroupKey
from ...core import Entry
from .._base_dir import locate
from .._file_storage import own_log_directory, own_log_ends
from .._group_files import group_of_directory
from .._group_metadata import Extent, GroupMetadata
from .._legacy import RELEASE, LegacyDirectory, find_legacy
from .._log_file import (
    FIRST_FILE,
    LOG_DIRECTORY,
    SECTOR,
    BadBytesError,
    LogEnd,
    decode_file_header,
    log_number,
)
from .._node_directory import NODE_FILE_NAME, NodeFile, check_finished, read_node_file
from .._recovery import LogFileBuffer, Recovery, recover
from ._context import InspectionContext, location_of
from ._group_checks import GroupDirectoryChecker
from ._lock_holder import find_lock_holder
from ._log_checks import EntryChecker, LogFileChecker, digest_of
from ._read_only_disk import ReadOnlyDisk
from ._reports import DirectoryReport, Finding, GroupReport, LogFileReport

# The number of attempts. A running node may remove a file between listing and reading, which
# restarts the inspection.
TRIES_MAX = 3


async def inspect_directory(
    base_dir: StrPath,
    *,
    deep: bool = False,
    progress: Callable[[str, int], None] = lambda path, size: None,
    keep: GroupId | None = None,
) -> DirectoryReport:
    """Inspect a node's directory without modifying it.

    Args:
        deep: read and verify every byte.
        progress: called before each file is read, with its path and the total bytes read so far.
        keep: a group whose entries a deep inspection returns, in `GroupReport.entries`.

    Raises:
        StorageError: ``foreign``: this is not a node's directory; ``format``: a later version wrote
            it; ``unfinished``: its migration was interrupted; ``unreadable``: a file or directory
            cannot be read; ``changing``: a running node removes files faster than they are read.
    """
    path, base_dir = None, os.fspath(base_dir)
    if base_dir.startswith("~"):
        base_dir = locate(base_dir)
    for _ in range(TRIES_MAX):
        inspector = _Inspector(base_dir, deep, progress, keep)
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
        "files keep disappearing during the inspection: stop the node first, or copy the directory",
    )


@attrs.define(eq=False)
class _Inspector:
    """One attempt to inspect a directory."""

    base_dir: str
    deep: bool
    progress: Callable[[str, int], None]
    keep: GroupId | None
    disk: ReadOnlyDisk = attrs.Factory(ReadOnlyDisk)
    context: InspectionContext = attrs.field(init=False)

    async def run(self) -> DirectoryReport:
        names = await self._list_base()
        group_ids = sorted(
            group_id for name in names if (group_id := group_of_directory(name)) is not None
        )
        if NODE_FILE_NAME not in names and LOG_DIRECTORY not in names and not group_ids:
            raise StorageError(
                "foreign", self.base_dir, "not a node's directory: no node has ever started in it"
            )
        report = DirectoryReport(self.base_dir, user=await find_lock_holder(self.base_dir))
        self.context = InspectionContext(report, self.disk, self.deep, self.progress)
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
        self.context.note_leftovers(self.base_dir, names)
        try:
            await check_finished(self.disk, self.base_dir, names, sync=False)
        except StorageError as error:
            self.context.add(error)
        if old is not None:
            await self._read_legacy(old)
            for group_id in own_logs.keys() - set(old.logs):
                directory = own_log_directory(self.base_dir, group_id)
                await self._read_log(directory, store_id, own_logs[group_id], group_id)
        elif is_shared:
            directory = posixpath.join(self.base_dir, LOG_DIRECTORY)
            await self._read_log(directory, store_id, known.get(None, LogEnd()))
        elif not own_logs:
            self.context.note(self.base_dir, "there is no log yet: the first start was interrupted")
        else:
            for group_id, end in sorted(own_logs.items()):
                directory = own_log_directory(self.base_dir, group_id)
                await self._read_log(directory, store_id, end, group_id)
        await GroupDirectoryChecker(self.context).read(group_ids)
        if old is not None and self.deep:
            await self._verify_legacy(old)
        await self.context.note_changes()
        self.context.report.findings.sort(key=_order)
        self.context.report.bytes_read = self.disk.bytes_read
        return report

    async def _list_base(self) -> list[str]:
        try:
            return await self.disk.list_directory(self.base_dir)
        except FileNotFoundError:
            raise StorageError("unreadable", self.base_dir, "there is no such directory") from None
        except NotADirectoryError:
            raise StorageError("unreadable", self.base_dir, "not a directory") from None

    # -- identity ----------------------------------------------------------------------------------

    async def _read_node_file(self) -> NodeFile | None:
        report, path = self.context.report, posixpath.join(self.base_dir, NODE_FILE_NAME)
        try:
            node_file = await read_node_file(self.disk, self.base_dir)
        except CorruptLogError as error:
            self.context.add(error)
            return None
        if node_file is None:
            self.context.find(
                path,
                None,
                "the file is missing: it identifies the owner of the log, so no node can start"
                " here",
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
            for name in await self.context.names(directory):
                if log_number(name) is not None:
                    try:
                        store_id = decode_file_header(
                            await self.disk.read_file(posixpath.join(directory, name), size=SECTOR)
                        ).store_id
                    except BadBytesError:
                        continue
                    self.context.report.store_id = store_id.hex()
                    return store_id
        return bytes(16)

    # -- logs --------------------------------------------------------------------------------------

    async def _read_log(
        self, directory: str, store_id: bytes, least: LogEnd, only: GroupId | None = None
    ) -> None:
        """Read the shared log, or the log of the group `only`."""
        self.context.progress(directory)
        recovery = await recover(
            self.disk, directory, store_id, least=least, only=only, settle=False
        )
        await self._take_log(recovery, only)

    async def _take_log(self, recovery: Recovery, only: GroupId | None) -> None:
        metadata_index, directory = recovery.metadata_index, recovery.metadata_index.files.directory
        for metadata in metadata_index.by_group.values():
            self._add_group(metadata)
        self.context.note_leftovers(directory, await self.context.names(directory))
        if only is not None and not metadata_index.by_group:
            text = "the creation of this group is incomplete, so it is ignored"
            self.context.note(directory, text, None, only)
        locations: set[tuple[str, int | None]] = set()
        for number in metadata_index.files.numbers:
            groups = [
                metadata_index.by_group[group_id]
                for group_id in metadata_index.files.groups_in(number)
            ]
            locations |= await self._walk(number, groups, recovery, only)
        if (
            metadata_index.corruption is not None
            and (metadata_index.corruption.path, metadata_index.corruption.offset) not in locations
        ):
            self.context.add(metadata_index.corruption, only)
        for metadata in metadata_index.by_group.values():
            if (
                metadata.failure is not None
                and metadata.failure is not metadata_index.corruption
                and location_of(metadata.failure) not in locations
            ):
                self.context.add(metadata.failure, metadata.group_id)

    async def _walk(
        self,
        number: int,
        groups: Sequence[GroupMetadata],
        recovery: Recovery,
        group_id: GroupId | None,
    ) -> set[tuple[str, int | None]]:
        """Check one log file. Return the path and offset of each error."""
        files = recovery.metadata_index.files
        path, is_newest = files.path_of(number), number == files.numbers[-1]
        cut = recovery.cut if is_newest else None
        self.context.progress(path)
        search = (
            EntryChecker(self.context, path, number, groups)
            if self.context.is_deep(group_id)
            else None
        )
        walk = LogFileChecker(
            LogFileBuffer(self.disk, path), cut, None if search is None else search.take, is_newest
        )
        try:
            await walk.walk()
        except FileNotFoundError:
            if self.context.report.user is not None:
                raise
            return set()  # recovery has reported it as missing
        size = self.disk.sizes[path]
        self.context.log_paths.append(path)
        self.context.report.log_files.append(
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
            self.context.find(path, offset, text, group_id)
        if search is not None:
            search.finish()
        if cut is not None:
            self.context.note(
                path,
                f"the last {size - cut} bytes are torn, or preallocated zeros: they were never"
                " confirmed, and the next start truncates them",
                cut,
            )
        return {(path, offset) for offset, _ in walk.findings}

    # -- logs in an earlier format -----------------------------------------------------------------

    async def _read_legacy(self, old: LegacyDirectory) -> None:
        self.context.report.legacy_release = RELEASE
        text = f"written by version {RELEASE}: the next start migrates it to the current format"
        self.context.note(self.base_dir, text)
        for only in old.logs:
            recovery = await old.recover(only, settle=False)
            self.context.legacy[only] = recovery.metadata_index
            await self._take_log(recovery, only)

    async def _verify_legacy(self, old: LegacyDirectory) -> None:
        """Read everything that the migration will read. Digests are computed from the migrated
        entries.
        """
        groups = self.context.report.groups

        async def take(key: GroupKey, entries: list[Entry]) -> None:
            await trio.lowlevel.checkpoint()
            group = groups[key.group_id]
            position = entries[0].index - group.found.durable.outline.start.index - 1
            group.digests[position : position + len(entries)] = array("Q", map(digest_of, entries))

        for metadata_index in self.context.legacy.values():
            for metadata in metadata_index.by_group.values():
                group = groups[metadata.group_id]
                if not metadata.is_live or group.is_damaged:
                    continue
                try:
                    await old.read_entries(metadata_index, take, metadata)
                    for position, snapshot in enumerate(group.snapshots):
                        if snapshot.at == metadata.snapshot:
                            self.context.progress(snapshot.path)
                            manifest = await old.read_snapshot(metadata)
                            group.snapshots[position] = attrs.evolve(snapshot, manifest=manifest)
                except StorageError as error:
                    group.is_damaged = True
                    self.context.add(error, metadata.group_id)

    # -- groups ------------------------------------------------------------------------------------

    def _add_group(self, metadata: GroupMetadata) -> None:
        self.context.by_group[metadata.group_id] = metadata
        found = metadata.recovered()
        group = self.context.report.groups[metadata.group_id] = GroupReport(
            # NB: compute `durable` once, because users of the report access it for every entry.
            attrs.evolve(found, durable=found.durable),
            metadata.key,
            is_damaged=metadata.failure is not None,
        )
        if not metadata.is_live:
            return
        locations = list(metadata.locations(metadata.outline.start.index + 1))
        group.log_bytes = sum(
            {
                (each.file, each.offset): each.length
                for each in locations
                if isinstance(each, Extent)
            }.values()
        )
        if self.deep:
            group.entries = {} if metadata.group_id == self.keep else None
            group.digests = array(
                "Q", bytes(8 * (metadata.outline.last_index - metadata.outline.start.index))
            )
        node = self.context.report.node
        if node is not None and metadata.me is not None and metadata.me.node_id != node.node_id:
            text = (
                f"group {metadata.key} is a replica of node {metadata.me.node_id}, but this is"
                f" node {node.node_id}"
            )
            self.context.find(self.base_dir, None, text, metadata.group_id)


def _order(finding: Finding) -> tuple[str, int]:
    return finding.path, -1 if finding.offset is None else finding.offset

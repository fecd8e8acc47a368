"""Keeps the files of corrupt replicas, and the journal of their repairs.

::

    repairs.v1                      the journal
    set-aside/
      {time}-group-{id}/            one replica's `snapshots/`, `logs/` and `databases/`
      {time}-group-{id}.backup      a copy of a state, from before ``repair --keep``
      wal/, group-{id}/wal/         log files, under their former paths

A repair is journaled before its group is asked to remove the replica, so a restart resumes it.
Its files are only renamed. A log file may also hold other groups, so the cleaner moves it, once
none of them needs it.
"""

from __future__ import annotations

import json
import logging
import os
import posixpath
import shutil
import zlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

import attrs
import trio

from .._errors import StorageError
from .._types import PLACED_IDS, GroupId
from ..wire import BackupHead, BackupWriter, GroupCopy
from ._contract import SnapshotReader
from ._disk import Disk, RealDisk
from ._folder import Folder, translated
from ._group_files import group_directory_name
from ._segment_files import LOGS_DIRECTORY
from ._snapshot_files import SNAPSHOT_DIRECTORY

if TYPE_CHECKING:
    from ._wal import WriteAheadLog

_log = logging.getLogger("trioraft.storage")

SET_ASIDE: Final = "set-aside"
"""The folder for replaced replicas. Nothing reads or removes it."""

MACHINE_DIRECTORY: Final = "databases"
"""Contains a subdirectory for each group whose state machine keeps files in the node's directory.
"""

_CHUNK_BYTES: Final = 256 << 10

JOURNAL_NAME: Final = "repairs.v1"

REMEMBERED_SECONDS: Final = 24 * 3600
"""How long a finished repair stays in the journal."""


@attrs.frozen(kw_only=True)
class Repair:
    """One rebuild of a replica. The field names and steps are stored."""

    group_id: GroupId
    time: int
    """Milliseconds since the epoch at its start."""
    path: str
    """The corrupt file."""
    reason: str
    step: Literal["removing", "rejoining", "done"] = "removing"
    is_learner: bool = False
    """The role that a numbered group gives back to the replica."""
    is_member: bool = True


async def move_file(disk: Disk, source: str, folder: str) -> None:
    """Move a file or directory into `folder`, if it exists. Nothing there is replaced. The caller
    syncs the directory of `source`.
    """
    await disk.make_directory(folder)
    name, taken = posixpath.basename(source), {*await disk.list_directory(folder)}
    free = next(each for n in count() if (each := f"{name}.{n}" if n else name) not in taken)
    with suppress(FileNotFoundError):
        await disk.rename(source, posixpath.join(folder, free))
    await disk.sync_directory(folder)


class SetAside:
    """The repair journal and the ``set-aside`` folder of an open storage.

    Args:
        logs: the storage's logs by group id, with None for the shared log.
    """

    def __init__(
        self, disk: Disk, base_dir: str, logs: Mapping[GroupId | None, WriteAheadLog]
    ) -> None:
        self._disk, self._base_dir, self._logs = disk, base_dir, logs
        self._journal = posixpath.join(base_dir, JOURNAL_NAME)
        self.path: Final = posixpath.join(base_dir, SET_ASIDE)
        self._copies = Folder(disk, self.path)
        self.repairs: dict[tuple[GroupId, int], Repair] = {}
        """The journal, by group and start time."""
        self._log_ends: dict[GroupId | None, int] = {}
        """For each log, the newest file that is moved instead of removed."""
        self.on_unreadable: Callable[[GroupId], None] = lambda _: None
        """Called when a cleaner has found corrupt entries of a group."""

    # -- the journal -------------------------------------------------------------------------------

    async def read(self) -> None:
        """Read the journal. If it is corrupt, the node starts without it."""
        checksum, _, text = (await self._disk.read_file(self._journal)).partition(b"\n")
        if checksum != b"%08x" % zlib.crc32(text):
            _log.warning("%s is corrupt: earlier repairs are forgotten", self._journal)
            return
        document = json.loads(text)
        repairs = (Repair(**each) for each in document["repairs"])
        self.repairs = {(each.group_id, each.time): each for each in repairs}
        self._log_ends = dict(document["logs"])

    async def store(self, changed: Iterable[Repair], now: int) -> None:
        """Add or update repairs durably, and drop those that no longer matter.

        Raises:
            StorageError: ``full``, ``io``. Nothing changed.
        """
        repairs = self.repairs | {(each.group_id, each.time): each for each in changed}
        newest = dict(sorted(repairs))
        since = now - 1000 * REMEMBERED_SECONDS
        repairs = {
            key: each
            for key, each in repairs.items()
            if each.step != "done"
            or each.time >= since
            or (each.group_id not in PLACED_IDS and each.time == newest[each.group_id])
        }
        await self._write(repairs, self._log_ends)

    async def _write(
        self, repairs: dict[tuple[GroupId, int], Repair], log_ends: dict[GroupId | None, int]
    ) -> None:
        document = {"repairs": [*map(attrs.asdict, repairs.values())], "logs": [*log_ends.items()]}
        text = json.dumps(document).encode()
        with translated(self._journal):
            data = b"%08x\n%s" % (zlib.crc32(text), text)
            self._disk.close(await self._disk.replace_file(self._journal, data))
        self.repairs, self._log_ends = repairs, log_ends

    def has_rebuilt(self, group_id: GroupId) -> bool:
        """Return whether a repair has replaced this node's replica of a numbered group."""
        return any(
            each.group_id == group_id and each.step != "removing" for each in self.repairs.values()
        )

    # -- a replica's files -------------------------------------------------------------------------

    def folder_of(self, repair: Repair) -> str:
        return posixpath.join(self.path, f"{repair.time}-{group_directory_name(repair.group_id)}")

    def _directories(self, group_id: GroupId) -> tuple[str, str]:
        return (
            posixpath.join(self._base_dir, group_directory_name(group_id)),
            posixpath.join(self._base_dir, MACHINE_DIRECTORY, str(group_id)),
        )

    def holds(self, group_id: GroupId, path: str) -> bool:
        """Return whether `path` is one of the files in which this node stores a group."""
        return self.is_in_log(group_id, path) or any(
            _is_within(path, each) for each in self._directories(group_id)
        )

    async def move(self, repair: Repair) -> None:
        """Move the files of a stopped replica, except those of its log. Idempotent.

        Raises:
            StorageError: ``full``, ``io``.
        """
        disk, folder = self._disk, self.folder_of(repair)
        directory, database = self._directories(repair.group_id)
        parts = [(posixpath.join(directory, each), each) for each in _PARTS]
        if isinstance(disk, RealDisk):
            parts.append((database, ""))
        for source, name in parts:
            with translated(source):
                try:
                    names = await disk.list_directory(source)
                except (FileNotFoundError, NotADirectoryError):
                    continue
                if name:
                    for each in names:
                        target = posixpath.join(folder, name)
                        await move_file(disk, posixpath.join(source, each), target)
                    await disk.sync_directory(source)
                else:
                    # NB: in one step, because a database is inconsistent without its journal.
                    await move_file(disk, source, posixpath.join(folder, MACHINE_DIRECTORY))
                    await disk.sync_directory(posixpath.dirname(source))

    async def copy(self, head: BackupHead, group: GroupCopy, snapshot: SnapshotReader) -> str:
        """Write a snapshot to a durable backup file, and return its path.

        Raises:
            StorageError: ``full``, ``io``.
        """
        with translated(self.path):
            await self._disk.make_directory(self.path)  # the operator may remove it at any time
        name = f"{head.time}-{group_directory_name(group.key.group_id)}.backup"
        file, writer = await self._copies.create(name), BackupWriter()
        try:
            await file.append(writer.begin(head) + writer.begin_group(group))
            for offset in range(0, snapshot.size, _CHUNK_BYTES):
                await file.append(writer.add_piece(await snapshot.read(offset, _CHUNK_BYTES)))
            await file.append(writer.end_group() + writer.finish())
            return await file.commit()
        finally:
            await file.discard()  # noqa: ASYNC102  # `discard` also works when cancelled

    async def sizes(self, group_ids: Iterable[GroupId]) -> tuple[dict[GroupId, int], int] | None:
        """Return the size of each group's own files and the free space, in bytes, or None on a
        simulated disk.
        """
        if not isinstance(self._disk, RealDisk):
            await trio.lowlevel.checkpoint()
            return None

        def measure() -> tuple[dict[GroupId, int], int]:
            sizes = {each: sum(map(_size_of, self._directories(each))) for each in group_ids}
            return sizes, shutil.disk_usage(self._base_dir).free

        with translated(self._base_dir):
            return await trio.to_thread.run_sync(measure)

    # -- log files ---------------------------------------------------------------------------------

    def _owner(self, group_id: GroupId) -> GroupId | None:
        return None if None in self._logs else group_id

    def is_in_log(self, group_id: GroupId, path: str) -> bool:
        log = self._logs.get(self._owner(group_id))
        return log is not None and _is_within(path, log.file.directory)

    def is_in_shared_log(self, path: str) -> bool:
        return None in self._logs and _is_within(path, self._logs[None].file.directory)

    def unreadable(self, group_id: GroupId) -> StorageError | None:
        """Return the corruption that the cleaner has found in a group's entries, if any."""
        log = self._logs.get(self._owner(group_id))
        return None if log is None else log.cleaner.unreadable(group_id)

    def attach(self, owner: GroupId | None, log: WriteAheadLog) -> None:
        """Tell a log's cleaner which files to move instead of removing them."""
        log.cleaner.report_unreadable(lambda group_id: self.on_unreadable(group_id))  # noqa: PLW0108  # it is set later
        if owner in self._log_ends:
            path = posixpath.relpath(log.file.directory, self._base_dir)
            log.cleaner.set_aside(self._log_ends[owner], posixpath.join(self.path, path))

    async def keep_logs(self, group_ids: Iterable[GroupId]) -> None:
        """Have the present files of these groups' logs moved, once no group needs them.

        Raises:
            StorageError: ``full``, ``io``.
        """
        await self._keep({*map(self._owner, group_ids)} & self._logs.keys())

    async def _keep(self, owners: Iterable[GroupId | None]) -> None:
        ends = {owner: self._logs[owner].file.end.number for owner in owners}
        if not ends.items() <= self._log_ends.items():
            await self._write(self.repairs, self._log_ends | ends)
        for owner in ends:
            self.attach(owner, self._logs[owner])

    @property
    def is_log_moving(self) -> bool:
        """Whether the shared log still has files that are to be moved."""
        return None in self._logs and self._logs[None].cleaner.is_setting_aside

    @property
    def log_corruption(self) -> StorageError | None:
        """Corruption of the shared log that may have hit any group, even an unknown one."""
        index = self._logs[None].metadata_index if None in self._logs else None
        return None if index is None or index.is_released else index.corruption

    def traces(self) -> list[GroupId]:
        """Return the groups that have a directory, but are unknown to the shared log."""
        return self._logs[None].directories.unknown if None in self._logs else []

    async def release_log(self) -> None:
        """Let the shared log be moved despite `log_corruption`. Every group that this node may
        have been a member of must have a tombstone that is later than the corruption.

        Raises:
            StorageError: ``full``, ``io``.
        """
        await self._keep([None])
        self._logs[None].metadata_index.is_released = True
        self._logs[None].cleaner.wake()


_PARTS: Final = (SNAPSHOT_DIRECTORY, LOGS_DIRECTORY)


def _is_within(path: str, directory: str) -> bool:
    return f"{path}/".startswith(f"{directory}/")


def _size_of(directory: str) -> int:
    size = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                size += Path(parent, name).stat().st_size
    return size

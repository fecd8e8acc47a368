"""The directories of individual groups, and their removal.

::

    group-{id}/
      wal/                            the group's log (`FileStorage` only)
      logs/{first_index}.log          segment files
      snapshots/{index}-{term}.snap   snapshots
      snapshots/differs.txt           a note that the replicas have diverged

A directory is created with its first file, and is not opened at startup.

Once a group's tombstone is durable, its directory is a *leftover*. It is deleted in the background,
or before the group is created again, whichever comes first. After a crash, the next start finds
leftovers by name.

Only this library's files are deleted. A directory that contains anything else is kept and reported.
With `FileStorage`, the directory also remains because ``wal/`` holds the tombstone.

NB: the directory of a group that the log does not know is not a leftover. A crash cannot cause one,
because a group is durable before its directory is created. It indicates that part of the log was
lost, and may be the last trace of the group. It is kept until a group with that id is created.
"""

from __future__ import annotations

import errno
import posixpath
import re
from collections.abc import Callable, Iterable, Mapping

import attrs
import trio

from .._types import GroupId, GroupKey
from ._disk import TEMPORARY_SUFFIX, Disk
from ._folder import Folder, translated
from ._log_file import LOG_DIRECTORY
from ._segment_files import (
    LOGS_DIRECTORY,
    SegmentFiles,
    segment_file_first,
)
from ._snapshot_files import SNAPSHOT_DIRECTORY, SnapshotFiles, is_in_snapshots

_DIRECTORY_NAME = re.compile(r"group-(0|[1-9][0-9]{0,19})\Z")

# For each subdirectory, a predicate for the file names that belong to this library.
_OURS: dict[str, Callable[[str], bool]] = {
    LOGS_DIRECTORY: lambda name: (
        segment_file_first(name) is not None or name.endswith(TEMPORARY_SUFFIX)
    ),
    SNAPSHOT_DIRECTORY: is_in_snapshots,
}

# The errors of `rmdir` for a path that is not an empty directory.
_FOREIGN = frozenset({errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR})


def group_directory_name(group_id: GroupId) -> str:
    return f"group-{group_id}"


def group_of_directory(name: str) -> GroupId | None:
    """Parse the name of a group's directory. Return None for any other name."""
    match = _DIRECTORY_NAME.match(name)
    return int(match[1]) if match is not None else None


@attrs.define(eq=False)
class GroupDirectory:
    """The files of one replica."""

    key: GroupKey
    snapshots: SnapshotFiles
    segment_files: SegmentFiles

    async def aclose(self) -> None:
        """Reject further operations, and wait for those in flight. Open files stay readable."""
        await self.snapshots.folder.aclose()
        await self.segment_files.folder.aclose()


class GroupDirectories:
    """The group directories that this process has used, and the leftovers of removed groups."""

    def __init__(self, disk: Disk, base_dir: str, store_id: bytes) -> None:
        self._disk, self._base_dir, self._store_id = disk, base_dir, store_id
        self._used: dict[GroupId, GroupDirectory] = {}
        # Removed groups, oldest first, each with the directory objects that tasks of the removed
        # replica may still hold.
        self._leftovers: dict[GroupId, list[GroupDirectory]] = {}
        self._unknown: set[GroupId] = set()
        self._emptying = trio.Lock()
        self.on_leftover: Callable[[], None] | None = None
        """Called when a directory becomes a leftover. It need not be deleted immediately."""
        self.foreign: dict[str, None] = {}
        """An ordered set of the leftover paths that are kept because they contain foreign files."""

    @property
    def leftovers(self) -> list[GroupId]:
        """Removed groups whose directories may still exist."""
        return list(self._leftovers)

    @property
    def unknown(self) -> list[GroupId]:
        """The groups that have a directory, but no record in the log."""
        return sorted(self._unknown)

    def find_leftovers(self, names: Iterable[str], groups: Mapping[GroupId, bool]) -> None:
        """At startup, find the directories that an earlier process left behind.

        Args:
            names: the contents of the node's directory.
            groups: for each group in the log, whether it was removed.
        """
        for name in names:
            group_id = group_of_directory(name)
            if group_id is None:
                continue
            if group_id not in groups:
                self._unknown.add(group_id)
            elif groups[group_id]:
                self._leftovers[group_id] = []

    def of(self, key: GroupKey) -> GroupDirectory:
        """Return the directory of a live replica. Repeated calls return the same object."""
        found = self._used.get(key.group_id)
        if found is None or found.key != key:
            path = self.path(key.group_id)
            logs = Folder(self._disk, posixpath.join(path, LOGS_DIRECTORY))
            snapshots = Folder(self._disk, posixpath.join(path, SNAPSHOT_DIRECTORY))
            found = GroupDirectory(
                key, SnapshotFiles(snapshots), SegmentFiles(logs, self._store_id, key)
            )
            self._used[key.group_id] = found
        return found

    def path(self, group_id: GroupId) -> str:
        return posixpath.join(self._base_dir, group_directory_name(group_id))

    def leave(self, group_id: GroupId) -> None:
        """Mark a group's directory as a leftover. The group's tombstone must be durable."""
        waiting = self._leftovers.setdefault(group_id, [])
        used = self._used.pop(group_id, None)
        if used is not None:
            waiting.append(used)
        if self.on_leftover is not None:
            self.on_leftover()

    async def remove(self, group_id: GroupId) -> None:
        """Durably delete the directory, if any, of a group that does not currently exist.

        Raises:
            StorageError: ``io``: part of the directory may remain, as a leftover.
        """
        # NB: check before locking. Almost no new group has leftovers, and acquiring a lock yields
        # to all other tasks, so thousands of new groups would be created one per scheduler pass.
        if not self._is_leftover(group_id):
            return
        async with self._emptying:
            if not self._is_leftover(group_id):
                return  # another caller has deleted it
            # NB: tasks of the removed replica may still be writing. Stop them first, so that they
            # create no new files.
            for directory in self._leftovers.get(group_id, ()):
                await directory.aclose()
            with translated(self.path(group_id)):
                await self._empty(self.path(group_id))
            self._leftovers.pop(group_id, None)
            self._unknown.discard(group_id)

    def _is_leftover(self, group_id: GroupId) -> bool:
        return group_id in self._leftovers or group_id in self._unknown

    async def _empty(self, path: str) -> None:
        try:
            names = await self._disk.list_directory(path)
        except FileNotFoundError:
            # An earlier attempt may have removed the directory without syncing its parent.
            await self._disk.sync_directory(self._base_dir)
            return
        except NotADirectoryError:
            self.foreign[path] = None
            return
        for name in names:
            if name in _OURS:
                await self._empty_part(posixpath.join(path, name), _OURS[name])
        if LOG_DIRECTORY in names:
            await self._disk.sync_directory(path)
        elif await self._remove_directory(path):
            await self._disk.sync_directory(self._base_dir)
        else:
            await self._disk.sync_directory(path)
            self.foreign[path] = None

    async def _empty_part(self, path: str, is_ours: Callable[[str], bool]) -> None:
        try:
            names = await self._disk.list_directory(path)
        except NotADirectoryError:
            return
        for name in names:
            if is_ours(name):
                await self._disk.remove(posixpath.join(path, name))
        if not await self._remove_directory(path):
            await self._disk.sync_directory(path)

    async def _remove_directory(self, path: str) -> bool:
        """Remove the directory if it is empty. Return whether it is gone."""
        try:
            await self._disk.remove_directory(path)
        except OSError as error:
            if error.errno not in _FOREIGN:
                raise
            return False
        return True

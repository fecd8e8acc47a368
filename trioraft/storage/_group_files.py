"""The files that belong to one group alone: its directory, and the entries at rest in it.

    group-{id}/
      wal/                            the log of the group, with `FileStorage` only
      logs/{first_index}.log          entries at rest
      snapshots/{index}-{term}.snap   snapshots
      snapshots/differs.txt           a note that replicas were found to differ

**Entries at rest.** The cleaner moves entries into ``logs/``, out of the log of all groups. A file
there has three parts:

* *header*: 128 bytes, written last. A file without a header does not count.
* *records*: sealed entries, one behind the other. They have the same bytes as in the log and on the
  wire.
* *table*: one row for about each 32 KiB of records. A row is the index and the offset of a record,
  so that a read need not begin at the first record.

Such a file never changes. It may hold entries that its group has given up since: at its beginning
(compacted) or at its end (replaced). Only the log says which entries in the file count. A new file
may take the name once no entry in the old one counts.

**The directory** is made with the first file in it. A start does not open it.

**Removal.** A group is removed once its tombstone is durable. Its directory is then *left over*. It
is emptied in the background, or before a new incarnation of the group is made, whichever comes
first. After a crash on the way, the next start finds the rest of the directory by its name.

Only files with a name of the library are removed. A directory that holds anything else stays, and
is reported. With `FileStorage` the directory also holds the log of the group, ``wal/``, and stays
because the tombstone is in there.

NB: a directory of a group that the log does not know is not left over. No crash leaves one, because
a group is durable before its directory is made. So a part of the log must have been lost unnoticed,
and the directory may be the last trace of that group. It stays until a group with that id is made.

The parts, in this order: names, the header, `AtRestWriter`, `AtRestFiles`, which makes, reads and
removes the files of one group, and `GroupDirectories`, which has the directories of all groups.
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

# Which names in each directory of a group are the library's.
_OURS: dict[str, Callable[[str], bool]] = {
    LOGS_DIRECTORY: lambda name: (
        segment_file_first(name) is not None or name.endswith(TEMPORARY_SUFFIX)
    ),
    SNAPSHOT_DIRECTORY: is_in_snapshots,
}

# The errors when a directory to be removed is not empty, or is not a directory.
_FOREIGN = frozenset({errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR})


def group_directory_name(group_id: GroupId) -> str:
    return f"group-{group_id}"


def group_of_directory(name: str) -> GroupId | None:
    """The group in the name of a directory; None for any other name."""
    match = _DIRECTORY_NAME.match(name)
    return int(match[1]) if match is not None else None


@attrs.define(eq=False)
class GroupDirectory:
    """One replica's own files."""

    key: GroupKey
    snapshots: SnapshotFiles
    segment_files: SegmentFiles

    async def aclose(self) -> None:
        """Refuse all further operations, and wait for those that are under way. Files that are open
        for reading stay readable.
        """
        await self.snapshots.folder.aclose()
        await self.segment_files.folder.aclose()


class GroupDirectories:
    """The directories of all groups of a node that were used since the start, and those that are
    left over.
    """

    def __init__(self, disk: Disk, base_dir: str, store_id: bytes) -> None:
        self._disk, self._base_dir, self._store_id = disk, base_dir, store_id
        self._used: dict[GroupId, GroupDirectory] = {}
        # The removed groups, oldest first, each with the objects that tasks of the former replica
        # may still hold.
        self._leftovers: dict[GroupId, list[GroupDirectory]] = {}
        self._unknown: set[GroupId] = set()
        self._emptying = trio.Lock()
        self.on_leftover: Callable[[], None] | None = None
        """Called when a directory is left over. It need not be removed at once."""
        self.foreign: dict[str, None] = {}
        """Paths of removed groups that stay, because something there is not the library's. The
        values mean nothing.
        """

    @property
    def leftovers(self) -> list[GroupId]:
        """Removed groups whose directories may still be there."""
        return list(self._leftovers)

    def find_leftovers(self, names: Iterable[str], groups: Mapping[GroupId, bool]) -> None:
        """At a start, note the directories that an earlier process left.

        Args:
            names: all names in the node's directory.
            groups: all groups that the log knows, and whether each was removed.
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
        """The directory of a living replica; the same object each time."""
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
        """Note that the group was removed, durably: its directory is left over now."""
        waiting = self._leftovers.setdefault(group_id, [])
        used = self._used.pop(group_id, None)
        if used is not None:
            waiting.append(used)
        if self.on_leftover is not None:
            self.on_leftover()

    async def remove(self, group_id: GroupId) -> None:
        """Remove the directory of a group that does not exist now, if there is one. The removal is
        durable on return.

        Raises:
            StorageError: ``io``: a part of the directory may still be there, and stays left over.
        """
        # NB: nearly every new group has nothing left over. A lock is held until all other tasks
        # have run. So behind it, thousands of new groups would be made one by one.
        if not self._is_leftover(group_id):
            return
        async with self._emptying:
            if not self._is_leftover(group_id):
                return  # another caller has removed it
            # NB: tasks of the former replica may still write. They are refused from here on, so
            # that no file comes back.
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
            # An earlier try may have removed the directory, but not durably yet.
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
        """Remove the directory if it is empty. Returns whether it is gone."""
        try:
            await self._disk.remove_directory(path)
        except OSError as error:
            if error.errno not in _FOREIGN:
                raise
            return False
        return True

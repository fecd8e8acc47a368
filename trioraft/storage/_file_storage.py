"""`FileStorage`: the simple sibling of `WalStorage`, for a few groups. Everything of a group is in
its own directory, which can be looked at, and copied while the node is stopped.

::

    raft-data/
      node.toml, lock           as in any storage
      group-7/
        wal/00000001.wal        the log of this group, in the format of the shared log
        logs/150.log            as with `WalStorage`
        snapshots/1000-3.snap

Each group has a `WriteAheadLog`. So a write costs one sync, where a shared log needs one for what
many groups write.

* The logs share the disks that they write with (`DiskPool`), and what they tell the groups
  (`Common`): a full disk or a failure concerns all groups.
* ``node.toml`` names each log. If a log is missing, its group is refused.
* Of a removed group only the tombstone stays, in a log file of its own.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Iterator, Mapping

import trio

from .._errors import StorageError
from .._types import EntryId, GroupId, GroupKey, NodeId
from ._contract import GroupRecord, LogStorage, NodeRecord, RecoveredGroup
from ._disk import Disk, remove_leftovers
from ._disk_wrappers import DiskPool
from ._group_files import group_directory_name, group_of_directory
from ._log_file import FIRST_FILE, LOG_DIRECTORY, LogEnd
from ._metadata_index import MetadataIndex
from ._recovery import Recovery, recover
from ._segment_files import LOGS_DIRECTORY
from ._snapshot_files import SNAPSHOT_DIRECTORY
from ._wal import DirectoryStorage, WriteAheadLog, group_not_found_error

WRITERS = 4
"""How many logs write at the same time. More would wait for the same disk."""


def own_log_directory(base_dir: str, group_id: GroupId) -> str:
    """Return the directory of the log of one group."""
    return posixpath.join(base_dir, group_directory_name(group_id), LOG_DIRECTORY)


async def own_log_ends(
    disk: Disk, base_dir: str, names: Iterable[str], known: Mapping[GroupId | None, LogEnd]
) -> dict[GroupId, LogEnd]:
    """Return the groups that have a log of their own, or had one, and where each log ends at least.

    ``node.toml`` names a log before its group has other files. So a group that has some, and whose
    log is not named, has lost its log; or a former version wrote it.

    Args:
        names: those in the node's directory.
        known: what ``node.toml`` says.
    """
    ends = {group_id: end for group_id, end in known.items() if group_id is not None}
    for name in names:
        group_id = group_of_directory(name)
        if group_id is not None and group_id not in ends:
            has_more = {LOGS_DIRECTORY, SNAPSHOT_DIRECTORY}.intersection(
                await disk.list_directory(posixpath.join(base_dir, name))
            )
            ends[group_id] = LogEnd(number=FIRST_FILE if has_more else 0)
    return ends


class FileStorage(DirectoryStorage):
    """The durable state of a node, with a directory and a log for each group.

    Args:
        disk: all file operations go through this object. Tests pass a simulated disk.
        random_bytes: makes the store id and the identities of files.
    """

    async def _open(self, node_id: NodeId, cluster_id: str) -> NodeRecord:
        base_dir = self.config.base_dir
        found, names = await self._take(node_id, cluster_id, has_shared_log=False)
        if LOG_DIRECTORY in names or (found is not None and None in found.logs):
            raise StorageError(
                "foreign",
                posixpath.join(base_dir, LOG_DIRECTORY),
                "a shared log: WalStorage keeps its data here",
            )
        node_file = found or self._new_node_file(node_id, cluster_id)
        least = await own_log_ends(self._disk, base_dir, names, node_file.logs)
        recoveries = {
            group_id: await recover(
                self._disk,
                own_log_directory(base_dir, group_id),
                bytes.fromhex(node_file.record.store_id),
                least=end,
                only=group_id,
            )
            for group_id, end in sorted(least.items())
        }
        # From here on the directory is changed, in an order that a crash may interrupt at any
        # point.
        await remove_leftovers(self._disk, base_dir)
        writers = DiskPool([await self._open_writer() for _ in range(WRITERS)])
        self._init_logs(node_file.record, writers, trio.Semaphore(WRITERS))
        ends = dict[GroupId | None, LogEnd]()
        for group_id, recovery in recoveries.items():
            await self._disk.make_directory(own_log_directory(base_dir, group_id))
            await self._log_of(group_id, recovery).prepare([group_directory_name(group_id)])
            if recovery.end.number > 0:
                ends[group_id] = recovery.end
        return await self._node_directory.count_start(node_file, ends)

    # -- groups ------------------------------------------------------------------------------------

    def _log_of(self, group_id: GroupId, recovery: Recovery | None = None) -> WriteAheadLog:
        """Return the log of a group. If there is none, it is made by its first write."""
        self._shared()
        log = self._logs.get(group_id)
        if log is None:
            if recovery is None:
                metadata_index = MetadataIndex(own_log_directory(self.config.base_dir, group_id))
                recovery = Recovery(metadata_index, LogEnd(), None)
            log = self._add_log(recovery, group_id)
        return log

    @property
    def recovered(self) -> Mapping[GroupId, RecoveredGroup]:
        return _Recovered(self._logs)

    async def create_group(self, record: GroupRecord) -> None:
        await self._log_of(record.key.group_id).create_group(record)

    async def remove_group(self, key: GroupKey, barred: EntryId | None = None) -> None:
        await self._log_of(key.group_id).remove_group(key, barred)

    def get_log_storage(self, group_id: GroupId) -> LogStorage:
        self._shared()
        log = self._logs.get(group_id)
        if log is None:
            raise group_not_found_error(group_id)
        return log.get_log_storage(group_id)


class _Recovered(Mapping[GroupId, RecoveredGroup]):
    """What the logs say of their groups."""

    def __init__(self, logs: Mapping[GroupId | None, WriteAheadLog]) -> None:
        self._logs = logs

    def __getitem__(self, group_id: GroupId) -> RecoveredGroup:
        return self._logs[group_id].recovered[group_id]

    def __iter__(self) -> Iterator[GroupId]:
        for log in self._logs.values():
            yield from log.recovered

    def __len__(self) -> int:
        return sum(len(log.recovered) for log in self._logs.values())

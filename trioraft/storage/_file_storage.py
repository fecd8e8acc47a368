"""`FileStorage`: a storage with a separate log for each group, suited to nodes with few groups.

All of a group's data is in one directory, which can be inspected or copied while the node is
stopped::

    raft-data/
      node.toml, lock           as with `WalStorage`
      group-7/
        wal/00000001.wal        this group's log, in the format of the shared log
        logs/150.log            as with `WalStorage`
        snapshots/1000-3.snap

Each group has its own `WriteAheadLog`, so groups cannot share a sync.

* The logs share their writers (`DiskPool`) and their error state (`SharedLogState`): a full disk or
  a failed sync affects all groups.
* ``node.toml`` lists every log, so a group whose log is missing is detected as corrupt.
* A removed group leaves one log file, which contains its tombstone.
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
"""The number of logs that write concurrently. More would only queue for the same disk."""


def own_log_directory(base_dir: str, group_id: GroupId) -> str:
    """Return the directory of the log of one group."""
    return posixpath.join(base_dir, group_directory_name(group_id), LOG_DIRECTORY)


async def own_log_ends(
    disk: Disk, base_dir: str, names: Iterable[str], known: Mapping[GroupId | None, LogEnd]
) -> dict[GroupId, LogEnd]:
    """Return the groups that have or had their own log, with the minimum expected end of each log.

    A log is listed in ``node.toml`` before its group has any other files. So an unlisted group with
    other files has lost its log, or was written by an earlier version.

    Args:
        names: the contents of the node's directory.
        known: the log ends in ``node.toml``.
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
    """A storage with a separate directory and log for each group.

    Args:
        disk: performs all file operations. Tests can pass a simulated disk.
        random_bytes: generates the store id and the identities of log files.
    """

    async def _open(self, node_id: NodeId, cluster_id: str) -> NodeRecord:
        base_dir = self.config.base_dir
        found, names = await self._take(node_id, cluster_id, has_shared_log=False)
        if LOG_DIRECTORY in names or (found is not None and None in found.logs):
            raise StorageError(
                "foreign",
                posixpath.join(base_dir, LOG_DIRECTORY),
                "found a shared log: this directory belongs to WalStorage",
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
        # Only now do we modify the directory. A crash at any of these steps is safe.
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
        """Return a group's log. A new log creates its files on its first write."""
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
    """A merged view of the groups in all logs."""

    def __init__(self, logs: Mapping[GroupId | None, WriteAheadLog]) -> None:
        self._logs = logs

    def __getitem__(self, group_id: GroupId) -> RecoveredGroup:
        return self._logs[group_id].recovered[group_id]

    def __iter__(self) -> Iterator[GroupId]:
        for log in self._logs.values():
            yield from log.recovered

    def __len__(self) -> int:
        return sum(len(log.recovered) for log in self._logs.values())

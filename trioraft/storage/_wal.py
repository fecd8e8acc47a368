"""`WalStorage`, which has one log for all groups, and the parts that it shares with `FileStorage`.

`WriteAheadLog` connects the components of one log. `DirectoryStorage` manages a node's directory
with one or more such logs.

* `recover` reads a log without modifying it, so foreign, corrupt or newer data stays intact.
  `WriteAheadLog.prepare` then modifies the directory in crash-safe steps.
* A log has two tasks: the committer and the cleaner.
* A group is created by one segment in the log, and removed by another. It counts as removed as soon
  as its tombstone is queued.
* After a hung write, the file and the lock are kept until the process exits, because a thread may
  still be writing.
"""

from __future__ import annotations

import posixpath
import secrets
from abc import abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

import attrs
import trio

from .._errors import GroupNotFoundError, InvariantError, StorageError, check_kind
from .._types import EntryId, GroupId, GroupKey, Member, NodeId
from ._base_dir import locate
from ._cleaner import Cleaner
from ._committer import Committer, PendingGroupChanges, SharedLogState, SyncPoint
from ._contract import (
    GroupRecord,
    LogStorage,
    MultiRaftStorage,
    NodeRecord,
    PeerRecord,
    RecoveredGroup,
    StorageConfig,
)
from ._disk import Disk, RealDisk, remove_leftovers
from ._disk_wrappers import BoundedDisk, Shutdown
from ._group_files import GroupDirectories, group_of_directory
from ._group_log import GroupLog, LogReader
from ._group_metadata import GroupMetadata, Tombstone
from ._idle_file import IDLE_FILE_NAME, IdleFile
from ._legacy import RELEASE, find_legacy, finish_migration, migrate
from ._log_file import IDENTITY_BYTES, LOG_DIRECTORY, LogEnd, LogFile, RecordLogEnd
from ._metadata_index import MetadataIndex
from ._node_directory import (
    NODE_FILE_NAME,
    NodeDirectory,
    NodeFile,
    check_finished,
    write_node_file,
)
from ._recovery import Recovery, recover
from ._replay_file import REPLAY_FILE_NAME, ReplayFile, read_records
from ._resume_markers import RESUME_DIRECTORY, read_markers, write_markers
from ._segment import encode_group, encode_tombstone
from ._set_aside import JOURNAL_NAME, MACHINE_DIRECTORY, SetAside


class WriteAheadLog:
    """One log, together with the directories of its groups.

    Args:
        shared: the state shared with the storage's other logs.
        disk: used for everything except writing log files.
        writer: used for writing log files.
        recovery: the result of reading the log.
        record_end: see `LogFile`.
        only: the group that owns the log, or None for a shared log.
    """

    def __init__(
        self,
        config: StorageConfig,
        shared: SharedLogState,
        disk: BoundedDisk,
        writer: Disk,
        node: NodeRecord,
        recovery: Recovery,
        *,
        random_bytes: Callable[[int], bytes],
        record_end: RecordLogEnd,
        only: GroupId | None = None,
    ) -> None:
        store_id = bytes.fromhex(node.store_id)
        self.metadata_index = recovery.metadata_index
        self.file = LogFile(
            disk=writer,
            directory=recovery.metadata_index.files.directory,
            store_id=store_id,
            file_size_max=config.max_log_file_size,
            sync_on_write=config.sync_on_write,
            end=recovery.end,
            make_identity=lambda: random_bytes(IDENTITY_BYTES),
            record_end=record_end,
        )
        self.reader = LogReader(disk.unbounded, self.metadata_index, shared.read_budget)
        if only is not None:
            # With one log per group, caching open files would exhaust the descriptors.
            self.reader.files_open_max = 0
        self.directories = GroupDirectories(disk, config.base_dir, store_id)
        self.committer = Committer(self.file, self.metadata_index, config, shared)
        self.cleaner = Cleaner(
            disk, self.file, self.metadata_index, self.committer, self.reader, self.directories
        )
        self.committer.on_new_file = self.cleaner.wake
        self._schedule_prune = self.cleaner.schedule_prune
        self.logs: dict[GroupId, GroupLog] = {}
        self._pending_changes = PendingGroupChanges(self._leave)
        self._disk, self._node_id, self._only = disk, node.node_id, only
        self._cut = recovery.cut
        self.recovered: Final[Mapping[GroupId, RecoveredGroup]] = _Recovered(
            self.metadata_index, self._pending_changes
        )

    # -- startup and shutdown ----------------------------------------------------------------------

    async def prepare(self, names: Iterable[str]) -> None:
        """Prepare the existing log directory for the next batch.

        Args:
            names: the entries of the node's directory to search for leftovers of removed groups.
        """
        directory = self.file.directory
        await remove_leftovers(self._disk, directory)
        if self._cut is not None:
            file = await self._disk.open(self.metadata_index.files.path_of(self.file.end.number))
            try:
                await self._disk.truncate(file, self._cut)
            finally:
                self._disk.close(file)
        # The newest file's name may not be durable yet: the process that created it may have been
        # killed before it synced the directory.
        await self._disk.sync_directory(directory)
        removed = {
            group_id: metadata.failure is None and metadata.record is None
            for group_id, metadata in self.metadata_index.by_group.items()
        }
        self.directories.find_leftovers(names, removed)
        if self._only is not None and removed.get(self._only) and self._has_history():
            self._restart_log(self._only)

    def _has_history(self) -> bool:
        """Return whether the log contains more than a group's creation and its tombstone."""
        numbers = self.metadata_index.files.numbers
        return (
            len(numbers) > 1
            or bool(self.metadata_index.files.groups_put_in(numbers[-1]))
            or self.metadata_index.corruption is not None
        )

    def start(self, nursery: trio.Nursery) -> None:
        """Start the tasks of the log. They run until cancelled."""
        nursery.start_soon(self.committer.serve)
        nursery.start_soon(self._disk.bound, self.cleaner.serve)

    async def settle(self, ends: dict[GroupId | None, LogEnd]) -> None:
        """Sync the log, even without `sync_on_write`, and record its end in `ends`."""
        try:
            await self.file.trim_and_sync()
        except OSError:
            return  # no confirmed write depends on this sync
        if self.file.end.number > 0:
            ends[self._only] = self.file.end

    def close(self) -> None:
        self.reader.close()
        self.file.close()

    # -- groups ------------------------------------------------------------------------------------

    async def create_group(self, record: GroupRecord) -> None:
        group_id = record.key.group_id
        is_empty = False
        while True:
            await self._pending_changes.wait_for_others(group_id, record)
            if self._exists(record):
                return
            if is_empty and group_id not in self.directories.leftovers:
                break
            # The new replica must not inherit files from an earlier one.
            await self.directories.remove(group_id)
            is_empty = True
        await self._pending_changes.write(self.committer, record, encode_group(record))

    def _exists(self, record: GroupRecord) -> bool:
        """Return whether an identical group exists. Raise if the group cannot be created."""
        if (
            not self.metadata_index.may_create(record.key.group_id)
            and self.metadata_index.corruption is not None
        ):
            raise self.metadata_index.corruption
        metadata = self.metadata_index.by_group.get(record.key.group_id)
        return metadata is not None and metadata.recovered().is_made(record)

    async def remove_group(self, key: GroupKey, barred: EntryId | None = None) -> None:
        group_id = key.group_id
        await self._pending_changes.wait_for_others(group_id)
        metadata = self.metadata_index.by_group.get(group_id) or self._unknown(group_id)
        if metadata.bars(key, barred):
            return
        tombstone = metadata.tombstone_for(key, barred, self._seen(metadata))
        log = self.logs.pop(group_id, None)
        if log is not None:
            log.is_closed = True
        self.committer.detach(group_id)
        await self._pending_changes.write(
            self.committer,
            tombstone,
            encode_tombstone(tombstone.key, Member(self._node_id, tombstone.barred)),
        )
        try:
            await self.directories.remove(group_id)
        except StorageError:
            pass  # the group is removed; the cleaner retries deleting its files

    def _leave(self, group_id: GroupId) -> None:
        """Clean up after a group's tombstone has become durable."""
        self.directories.leave(group_id)
        if self._only is not None:
            self._restart_log(group_id)

    def _restart_log(self, group_id: GroupId) -> None:
        """Start a new file after the log's only group was removed, and close it, since it may never
        be written again. Everything before the tombstone is now irrelevant, including corruption,
        so the cleaner can remove all older files.
        """
        self.metadata_index.corruption = None
        self.file.is_finished = True
        self.committer.submit(group_id, b"", sync_point=SyncPoint(self.file.close))

    def _unknown(self, group_id: GroupId) -> GroupMetadata:
        """Return metadata for an unknown group. If part of the log is unreadable, the group may
        have been there, so it is marked as corrupt.
        """
        metadata = GroupMetadata(group_id)
        if self.metadata_index.corruption is not None:
            metadata.fail(self.metadata_index.corruption)
        return metadata

    def _seen(self, metadata: GroupMetadata) -> Tombstone:
        """Return the highest incarnation and replica number of a group, in the log or in a pending
        write.
        """
        seen, log = self.metadata_index.seen(metadata.group_id), self.logs.get(metadata.group_id)
        return (
            seen
            if log is None or log.metadata is not metadata
            else max(seen, Tombstone(log.key, log.me.replica))
        )

    def get_log_storage(self, group_id: GroupId) -> LogStorage:
        metadata = self.metadata_index.by_group.get(group_id)
        is_being_removed = self._pending_changes.removal(group_id) is not None
        if metadata is not None and metadata.failure is not None and not is_being_removed:
            raise metadata.failure
        if metadata is None or metadata.record is None or is_being_removed:
            raise group_not_found_error(group_id)
        log = self.logs.get(group_id)
        if log is None or log.metadata is not metadata:
            key = metadata.record.key
            self.logs[group_id] = log = GroupLog(
                key,
                metadata.record.me,
                metadata,
                self.committer,
                self.metadata_index,
                self.reader,
                self.directories,
                self._schedule_prune,
            )
        return log


def group_not_found_error(group_id: GroupId) -> GroupNotFoundError:
    return GroupNotFoundError(f"group {group_id} is not in this storage")


class _Recovered(Mapping[GroupId, RecoveredGroup]):
    """A view of the metadata index for `MultiRaftStorage.recovered`. Values are built on lookup."""

    def __init__(self, metadata_index: MetadataIndex, sync_points: PendingGroupChanges) -> None:
        self._by_group, self._pending_changes = metadata_index.by_group, sync_points

    def __getitem__(self, group_id: GroupId) -> RecoveredGroup:
        metadata, tombstone = self._by_group[group_id], self._pending_changes.removal(group_id)
        return (
            metadata.recovered()
            if tombstone is None
            else RecoveredGroup(group_id, tombstone=tombstone.key, barred=tombstone.barred)
        )

    def __contains__(self, group_id: object) -> bool:
        return group_id in self._by_group

    def __iter__(self) -> Iterator[GroupId]:
        return iter(self._by_group)

    def __len__(self) -> int:
        return len(self._by_group)


class DirectoryStorage(MultiRaftStorage):
    """The base class for storages in one directory, with a lock and a ``node.toml``.

    Args:
        disk: performs all file operations. Tests can pass a simulated disk.
        random_bytes: generates the store id and the identities of log files.
    """

    def __init__(
        self,
        config: StorageConfig | None = None,
        disk: Disk | None = None,
        *,
        random_bytes: Callable[[int], bytes] = secrets.token_bytes,
    ) -> None:
        check_kind("config", config, StorageConfig)
        self.config = StorageConfig() if config is None else config
        self._disk: Disk = RealDisk() if disk is None else disk
        self._random_bytes = random_bytes
        self.finishes = False
        """Allow opening a directory with an interrupted forced recovery or restore, in order to
        finish it.
        """
        self._node_directory = NodeDirectory(self._disk, self.config.base_dir)
        self._resume_markers: set[GroupId] = set()
        self._idle_file = IdleFile(self.config.base_dir, lambda: self.recovered)
        self.replay_file: ReplayFile  # set by `_take`
        self._sequence = 0
        self._shared_state: SharedLogState | None = None
        # The logs by group id. The key None is the shared log.
        self._logs: dict[GroupId | None, WriteAheadLog] = {}
        self._nursery: trio.Nursery | None = None
        self._set_aside = SetAside(self._disk, self.config.base_dir, self._logs)

    def machine_directory(self, group_id: GroupId) -> str | None:
        # State machines always use the real file system, so offer no directory on a simulated disk.
        if not isinstance(self._disk, RealDisk):
            return None
        return posixpath.join(self.config.base_dir, MACHINE_DIRECTORY, str(group_id))

    async def open(self, node_id: NodeId, cluster_id: str) -> NodeRecord:
        with self._node_directory.opening():
            configured = self.config
            try:
                if isinstance(self._disk, RealDisk):
                    # After the first successful open, `os.chdir` no longer affects the storage.
                    self._configure(attrs.evolve(configured, base_dir=locate(configured.base_dir)))
                return await self._open(node_id, cluster_id)
            except BaseException:
                self._close_logs()
                self._configure(configured)
                raise

    def _configure(self, config: StorageConfig) -> None:
        self.config, self._node_directory.base_dir = config, config.base_dir

    @abstractmethod
    async def _open(self, node_id: NodeId, cluster_id: str) -> NodeRecord:
        """Open the storage. Do all reads before any write, so that foreign, corrupt or newer data
        stays intact.
        """

    async def _take(
        self, node_id: NodeId, cluster_id: str, *, has_shared_log: bool
    ) -> tuple[NodeFile | None, list[str]]:
        """Lock the directory, and migrate it if this kind of storage wrote it in an earlier format.

        Return the contents of ``node.toml`` (None if it is missing) and the directory listing.

        Raises:
            StorageError: there is data without a ``node.toml``, or a forced recovery or restore is
                unfinished.
        """
        base_dir = self.config.base_dir
        found = await self._node_directory.take(node_id, cluster_id)
        if found is not None:
            found = await finish_migration(self._disk, base_dir, found)
        names = await self._disk.list_directory(base_dir)
        if not self.finishes:
            await check_finished(self._disk, base_dir, names)
        old = None if found is None else await find_legacy(self._disk, base_dir, found, names)
        if old is not None:
            if old.has_shared_log != has_shared_log:
                kind = "WalStorage" if old.has_shared_log else "FileStorage"
                text = f"the {kind} of version {RELEASE} wrote this directory: open it with {kind}"
                raise StorageError("foreign", base_dir, text)
            found = await migrate(old, self._random_bytes)
            names = await self._disk.list_directory(base_dir)
        data = [
            name for name in names if name == LOG_DIRECTORY or group_of_directory(name) is not None
        ]
        if found is None and data:
            text = (
                f"data without its {NODE_FILE_NAME}: put it back, or move the whole directory away"
                " and add this node's replicas again. Keep it until they have caught up: it may"
                " be the last copy"
            )
            raise StorageError("foreign", posixpath.join(base_dir, data[0]), text)
        has_markers = RESUME_DIRECTORY in names
        self._resume_markers = await read_markers(self._disk, base_dir) if has_markers else set()
        self._idle_file = IdleFile(base_dir, lambda: self.recovered)
        if IDLE_FILE_NAME in names:
            await self._idle_file.read(self._disk)
        self._set_aside = SetAside(self._disk, base_dir, self._logs)
        if JOURNAL_NAME in names:
            await self._set_aside.read()
        self.replay_file = ReplayFile(
            base_dir,
            await read_records(self._disk, base_dir) if REPLAY_FILE_NAME in names else {},
            getattr(self._disk, "write_at_once", None),
            lambda: self.recovered,
            self.sync_age,
        )
        return found, names

    def _new_node_file(self, node_id: NodeId, cluster_id: str) -> NodeFile:
        store_id = self._random_bytes(IDENTITY_BYTES).hex()
        return NodeFile(NodeRecord(node_id, cluster_id, store_id, 0))

    async def _open_writer(self) -> Disk:
        config = self.config
        return await self._disk.for_log(config.base_dir, sync_on_write=config.sync_on_write)

    def _init_logs(
        self, node: NodeRecord, writer: Disk, write_slots: trio.Semaphore | None = None
    ) -> None:
        """Set up the state that all logs share until the storage is closed."""
        shutdown = Shutdown(self.config.shutdown_write_timeout)
        self._shared_state, self._writer = SharedLogState(shutdown, write_slots), writer
        self._bounded_disk = BoundedDisk(self._disk, shutdown)
        self._logs.clear()
        self._new_log = partial(
            WriteAheadLog,
            self.config,
            self._shared_state,
            self._bounded_disk,
            writer,
            node,
            random_bytes=self._random_bytes,
        )

    def _add_log(self, recovery: Recovery, only: GroupId | None = None) -> WriteAheadLog:
        async def record_end(disk: Disk, end: LogEnd) -> None:
            await self._node_directory.record_log_ends({only: end}, disk)

        log = self._logs[only] = self._new_log(recovery, record_end=record_end, only=only)
        self._set_aside.attach(only, log)
        if self._nursery is not None:
            log.start(self._nursery)
        return log

    def confirm_within(self, stretch: AbstractContextManager[object]) -> None:
        self._shared().stretch = stretch

    async def serve(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        shared = self._shared()
        try:
            async with trio.open_nursery() as self._nursery:
                for log in self._logs.values():
                    log.start(self._nursery)
                disk = self._bounded_disk
                await disk.bound(partial(self.replay_file.begin, disk, self._start_replay_file))
                self._nursery.start_soon(disk.bound, partial(self._idle_file.serve, disk))
                task_status.started()
                await shared.shutdown.wait()
        finally:
            self._nursery = None
            # Listeners are not notified: their groups have stopped, or are stopping with the node.
            text = "the log was closed before this write was confirmed; it may still take effect"
            shared.drop(StorageError("closed", self.config.base_dir, text))

    def _start_replay_file(self) -> None:
        if self._nursery is not None:
            disk = self._bounded_disk
            self._nursery.start_soon(disk.bound, partial(self.replay_file.serve, disk))

    def stop_within(self, seconds: float, writers: int) -> None:
        """Announce that `serve` is cancelled within `seconds`. From now on, no task waits for a
        hung disk beyond `shutdown_write_timeout` after that, and this many `writers` of
        snapshots may use the disk at once.
        """
        self._shared().shutdown.begin(seconds)
        self._bounded_disk.bind_all(writers)

    async def aclose(self) -> None:
        """Release the files and the lock, so that the storage can be reopened. After a hung write
        they are kept, because a thread may still be writing.
        """
        shared = self._shared_state
        if shared is not None and self._node_directory.is_open:
            shutdown = shared.shutdown
            shared.fail(StorageError("closed", self.config.base_dir, "the storage is closed"))
            if not shutdown.hung:
                await self._seal(shared)
            if shutdown.hung:
                await trio.lowlevel.checkpoint()
                return
            self._close_logs()
            self._node_directory.leave()
        await trio.lowlevel.checkpoint()

    async def _seal(self, shared: SharedLogState) -> None:
        """Record the log ends in ``node.toml``, so that the next start detects the loss of even the
        last batch. This waits for pending writes of peer records.
        """
        ends: dict[GroupId | None, LogEnd] = {}
        shared.shutdown.begin()
        try:
            with shared.shutdown.bound():
                # Never sync again after a failed sync.
                if shared.failure is not None and shared.failure.kind == "closed":
                    async with trio.open_nursery() as nursery:
                        for log in self._logs.values():
                            nursery.start_soon(log.settle, ends)
                await self._node_directory.record_log_ends(ends, self._writer)
                await self.replay_file.flush(self._disk.abandoning(), sync=True)
                await self._idle_file.flush(self._disk.abandoning())
        except OSError:
            pass  # the previously recorded ends remain valid

    def _close_logs(self) -> None:
        for log in self._logs.values():
            log.close()
        if self._shared_state is not None:
            self.replay_file.close(self._disk)
            self._writer.leave()

    def _shared(self) -> SharedLogState:
        if self._shared_state is None:
            raise InvariantError("the storage is not open")
        return self._shared_state

    @property
    def peers(self) -> Mapping[NodeId, PeerRecord]:
        return self._node_directory.peers

    async def remember_peer(self, record: PeerRecord) -> None:
        await self._node_directory.remember_peer(record)

    @property
    def resume_markers(self) -> Collection[GroupId]:
        return self._resume_markers

    async def write_resume_markers(self, changes: Mapping[GroupId, bool]) -> None:
        if not self._node_directory.is_open:  # another instance may own the directory by now
            raise StorageError("closed", self.config.base_dir, "the storage is not open")
        await write_markers(self._disk, self.config.base_dir, changes)
        self._resume_markers.difference_update(changes)
        self._resume_markers.update(each for each, is_marked in changes.items() if is_marked)

    @property
    def idle_log_ends(self) -> Mapping[GroupKey, EntryId]:
        return self._idle_file.ends

    def note_idle_log_ends(self, ends: Mapping[GroupKey, EntryId]) -> None:
        failure = None if self._shared_state is None else self._shared_state.failure
        if failure is None or failure.kind == "closed":  # leave a failed disk alone
            self._idle_file.note(ends)

    # -- writes ------------------------------------------------------------------------------------

    def next_sequence(self) -> int:
        self._sequence += 1
        return self._sequence

    @property
    def has_room(self) -> bool:
        shared = self._shared_state or self._shared()
        return (
            shared.failure is None
            and not shared.full
            and shared.queued_bytes <= self.config.queue_bytes_max
        )

    @property
    def is_full(self) -> bool:
        return bool(self._shared().full)

    def sync_age(self) -> float:
        return self._shared().sync_age()

    @property
    def sync_count(self) -> int:
        self._shared()
        return sum(log.file.syncs for log in self._logs.values())

    @property
    def sync_method(self) -> str:
        self._shared()
        return self._writer.sync_method


def set_aside_of(storage: MultiRaftStorage) -> SetAside | None:
    """Return the repair journal of an open storage, or None if it is a custom one."""
    return storage._set_aside if isinstance(storage, DirectoryStorage) else None


class WalStorage(DirectoryStorage):
    """The default storage: one directory, with one write-ahead log that all groups share.

    Args:
        disk: performs all file operations. Tests can pass a simulated disk.
        random_bytes: generates the store id and the identities of log files.
    """

    async def _open(self, node_id: NodeId, cluster_id: str) -> NodeRecord:
        base_dir = self.config.base_dir
        directory = posixpath.join(base_dir, LOG_DIRECTORY)
        found, _ = await self._take(node_id, cluster_id, has_shared_log=True)
        if found is not None and found.record.incarnation > 0 and None not in found.logs:
            # `WalStorage` creates its log at the first start. Treating a missing log as empty would
            # forget the votes of all groups.
            text = "the directory has been in use without a shared log: open it with FileStorage"
            raise StorageError("foreign", self._node_directory.path, text)
        node_file = found or self._new_node_file(node_id, cluster_id)
        least = node_file.logs.get(None, LogEnd())
        store_id = bytes.fromhex(node_file.record.store_id)
        recovery = await recover(self._disk, directory, store_id, least=least)
        # Only now do we modify the directory. A crash at any of these steps is safe.
        await remove_leftovers(self._disk, base_dir)
        if found is None:
            # Write the node file first, because a log without one is rejected.
            await write_node_file(self._disk, base_dir, node_file)
        await self._disk.make_directory(directory)
        self._init_logs(node_file.record, await self._open_writer())
        log = self._add_log(recovery)
        await log.prepare(await self._disk.list_directory(base_dir))
        if log.file.end.number == 0:
            with trio.CancelScope(shield=True):
                await log.file.start_file()
            log.metadata_index.add_file(log.file.end.number)
        return await self._node_directory.count_start(node_file, {None: log.file.end})

    def _opened(self) -> WriteAheadLog:
        self._shared()
        return self._logs[None]

    # -- groups ------------------------------------------------------------------------------------

    @property
    def recovered(self) -> Mapping[GroupId, RecoveredGroup]:
        return self._logs[None].recovered if self._logs else {}

    async def create_group(self, record: GroupRecord) -> None:
        await self._opened().create_group(record)

    async def remove_group(self, key: GroupKey, barred: EntryId | None = None) -> None:
        await self._opened().remove_group(key, barred)

    def get_log_storage(self, group_id: GroupId) -> LogStorage:
        return self._opened().get_log_storage(group_id)

"""The contract of a storage: what the groups and the manager of a node rely on.

One node has one `MultiRaftStorage`. Each group has one `LogStorage` of it, and one
`SnapshotStorage`.

* A group hands a write over without waiting. The storage confirms the write later, by its sequence
  number, to the group's `WriteListener`.
* Sequence numbers are node-wide and rise in the order of the writes.
* Nothing here is thread-safe. Everything that is not ``async`` returns at once without touching the
  disk.

The parts, in this order: the records of a node, a peer and a group; the log of a group; its
snapshots; the storage of the node; and `StorageConfig`, what a user can set about the disk.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final, Protocol

import attrs
import trio

from .._errors import ConfigError, GroupExistsError, StorageError, repr_of, seconds, truth, whole
from .._types import NOTHING, EntryId, GroupId, GroupKey, Member, NodeId
from ..core import (
    Compaction,
    Configuration,
    Durable,
    Entry,
    HardState,
    InstallSnapshot,
    LoadEntries,
)

EVERY_NUMBER: Final = EntryId(1 << 63, 1 << 63)
"""As the number up to which replicas are barred: it bars every possible replica number."""


@attrs.frozen
class NodeRecord:
    """The identity of this node, as its directory records it."""

    node_id: NodeId
    cluster_id: str
    store_id: str
    """32 hex digits, random, made once together with the directory."""
    incarnation: int
    """The number of this start: the node counts its starts."""


@attrs.frozen
class PeerRecord:
    """What this node durably remembers of another node."""

    node_id: NodeId
    store_id: str | None = None
    """The first store id that was seen for that node id."""
    address: str | None = None
    """Where the node is. None with a version above 0: the node was forgotten."""
    address_version: int = 0
    """The version of `address`. The highest version wins."""
    configured: str | None = None
    """Only of this node itself: the address that the configuration gave it at its last start."""
    promised: int = 0
    """Only in the record that a node has of itself: for how many milliseconds its replicas may have
    promised a leader to elect no other one.
    """
    entry_bytes_max: int = 0
    """Only in that record, too: the largest command that its groups have allowed."""


@attrs.frozen
class GroupRecord:
    """What a replica was made with. The record is written and synced before `create_group`
    returns.
    """

    key: GroupKey
    me: Member
    configuration: Configuration
    """The configuration at index 0. It has no voters if the replica joined a group that other nodes
    began.
    """
    awaits_number: bool = False
    """The replica joined a group and has not learned its replica number yet. That number will be
    higher than the one in `me`, which is barred.
    """
    class_name: str = ""
    """The name of the machine's class, up to 255 bytes long, if the cluster has placed the group.
    Empty: the program chooses the machine.
    """


def _made(durable: Durable | Callable[[], Durable]) -> Durable:
    return durable() if callable(durable) else durable


@attrs.frozen
class RecoveredGroup:
    """A group as it was found at the start. Exactly one of `record` and `tombstone` is set, unless
    `failure` is.
    """

    group_id: GroupId
    record: GroupRecord | None = None
    _durable: Durable | Callable[[], Durable] = attrs.field(default=Durable(), eq=_made)
    """What `durable` returns, or a function that makes it. At its start, a node looks up each group
    several times, and needs `durable` only to run the group.
    """
    tombstone: GroupKey | None = None
    """The group was removed from this node. This key names the incarnation that was removed."""
    barred: EntryId = NOTHING
    """With a tombstone: replica numbers of that incarnation up to this one are never used again. A
    replica with a later number may join.
    """
    failure: StorageError | None = None
    """The records of the group are damaged. The group must not start: it neither votes nor
    acknowledges.
    """

    @property
    def durable(self) -> Durable:
        """The state of the replica at the start. Its entries are on the disk only, and are read
        when they are needed. NB: this may be made anew each time.
        """
        return _made(self._durable)

    def is_made(self, record: GroupRecord) -> bool:
        """Return whether this is exactly the group that `record` describes, so that nothing is left
        to be made.

        Raises:
            GroupExistsError: another group or a tombstone stands in the way.
            StorageError: the group is damaged. The error is its `failure`.
        """
        if self.failure is not None:
            raise self.failure
        if self.record is not None and self.record != record:
            raise GroupExistsError(f"group {self.record.key} exists here, and not as asked for")
        if self.tombstone is not None and record.key.incarnation <= self.tombstone.incarnation:
            self._check_return(self.tombstone, record)
        return self.record is not None

    def _check_return(self, tombstone: GroupKey, record: GroupRecord) -> None:
        """Refuse a replica that must not follow this tombstone.

        A replica may come back to the same incarnation only if it awaits a new number and bars
        every number that the tombstone bars: under one of these the removed replica may have
        promised something.
        """
        if record.key != tombstone or not record.awaits_number:
            raise GroupExistsError(
                f"group {tombstone} was removed here; a new one needs a higher incarnation"
            )
        if record.me.replica < self.barred or self.barred == EVERY_NUMBER:
            listed = "all" if self.barred == EVERY_NUMBER else f"those up to {self.barred}"
            raise GroupExistsError(
                f"group {tombstone} was removed here; of its replica numbers, {listed} are barred"
                " on this node"
            )


class WriteListener(Protocol):
    """Hears what becomes of a group's writes. The storage calls the methods synchronously, from its
    own task. They must not block or raise.
    """

    def persisted(self, sequence: int) -> None:
        """All writes of this group up to `sequence` are on stable storage. Called once for each
        finished batch.
        """

    def storage_failed(self, error: StorageError) -> None:
        """The log, or the part of it that belongs to this group, has failed. Unconfirmed writes
        will never be confirmed.
        """

    def space_changed(self, available: bool) -> None:
        """The disk is full (False) or has space again (True). Unconfirmed writes are kept, and
        confirmed once there is space.
        """


class LogStorage(ABC):
    """One group's part of the log."""

    @abstractmethod
    def attach(self, listener: WriteListener) -> None:
        """Set the listener for this group's writes. Call this before the first write. If the log
        has failed or the disk is full, the listener is told at once.
        """

    @abstractmethod
    def write(
        self,
        sequence: int,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        install: InstallSnapshot | None = None,
        me: Member | None = None,
    ) -> None:
        """Queue one write. After a crash it is there as a whole, or not at all.

        Args:
            sequence: comes from `MultiRaftStorage.next_sequence` in the same synchronous stretch.
            entries: sealed. The first entry replaces everything at and above its index.
            install: takes effect before `entries`: the log begins behind this snapshot, which
                `snapshots` has. Entries behind the snapshot stay if the log holds ``install.at``;
                otherwise they are removed.
            me: this node with the replica number that the replica has just learned, and the genesis
                of the group that gave it. The number is higher than the one in the group's record,
                and the replica awaits none from here on.

        The amount of queued data is bounded by the windows of the callers and by `has_room`. After
        the log has failed, the write is ignored: the listener has been told.
        """

    @abstractmethod
    def compact(self, compaction: Compaction) -> None:
        """Queue that the beginning of the log is cut off, after all writes before this call. The
        listener is not told when the cut is durable.

        After a crash, all that was cut off may be there again, but never half of it. Nothing above
        ``compaction.start`` is lost. Once the cut is durable, snapshots older than
        ``compaction.snapshot`` are removed, except those that are still being read.
        """

    @abstractmethod
    async def read(self, load: LoadEntries) -> tuple[Entry, ...]:
        """Read confirmed entries from ``load.first`` on: as many as fit the limits of `load`, and
        at least one. Return () if the log was cut there.

        Raises:
            CorruptLogError: the bytes on the disk are not the bytes that were written. The error
                names path and offset.
            StorageError: ``io``: the file cannot be read.
        """

    def read_at_once(self, load: LoadEntries) -> tuple[Entry, ...] | None:
        """Do what `read` does, if that needs neither a wait nor much time. None: `read` has to do
        it, and also finds out what is wrong. A storage need not define this. After a start, it
        spares thousands of groups a task each.
        """
        return None

    @property
    @abstractmethod
    def snapshots(self) -> SnapshotStorage:
        """The group's snapshots."""


class SnapshotStorage(ABC):
    """The snapshots of one group: files of bytes, each named by the last entry that the snapshot
    covers. The storage does not interpret their contents.

    A crash may leave files under a temporary name. They are removed when the group's directory is
    first used in a process.
    """

    @abstractmethod
    async def create(self, at: EntryId) -> SnapshotWriter:
        """Begin a snapshot under a temporary name. Several snapshots may be written at once.

        Raises:
            StorageError: ``full``, ``io``.
        """

    @abstractmethod
    async def open(self, at: EntryId) -> SnapshotReader:
        """Open a complete snapshot for reading.

        Raises:
            StorageError: ``missing``: there is no snapshot of that name; ``io``.
        """

    @abstractmethod
    async def remove(self, at: EntryId) -> None:
        """Remove a snapshot that no log refers to, because its install was refused. It is no error
        if there is none.
        """

    async def note_difference(self, text: str) -> None:
        """Store a note that the replicas of the group were found to differ, for `trioraft fsck`.
        The note replaces any earlier one.

        Nothing relies on the note. A storage that this command does not inspect need not define
        this method.

        Raises:
            StorageError: ``full``, ``io``.
        """
        await trio.lowlevel.checkpoint()


class SnapshotWriter(ABC):
    """Writes one snapshot. Only one call at a time is allowed."""

    @abstractmethod
    async def append(self, data: bytes) -> None:
        """Append `data` to the snapshot, in a worker thread if writing blocks.

        Raises:
            StorageError: ``full``, ``io``: discard the snapshot.
        """

    @abstractmethod
    async def commit(self) -> str:
        """Make the snapshot durable under its name, in place of an earlier one of the same name.
        Return its path.

        Raises:
            StorageError: ``full``, ``io``: the snapshot does not exist.

        *Cancellation:* the snapshot exists or not.
        """

    @abstractmethod
    async def discard(self) -> None:
        """Remove what was written. After `commit` this does nothing. It also does its work when
        cancelled.
        """


class SnapshotReader(ABC):
    """Reads one snapshot. The snapshot stays readable until the reader is closed, even if a newer
    one has taken its place.
    """

    @property
    @abstractmethod
    def path(self) -> str:
        """The path of the snapshot, for messages."""

    @property
    @abstractmethod
    def size(self) -> int:
        """The bytes of the whole file."""

    @abstractmethod
    async def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes at `offset`; fewer only at the end of the file.

        Raises:
            StorageError: ``io``.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the snapshot. Idempotent; never raises."""


class MultiRaftStorage(ABC):
    """The durable state of a node, for all its groups."""

    @abstractmethod
    async def open(self, node_id: NodeId, cluster_id: str) -> NodeRecord:
        """Take the lock of the directory, read ``node.toml`` and the whole log, and count this
        start. After `aclose`, and after an error, the storage may be opened again.

        Raises:
            StorageError: ``locked``, ``foreign`` (the directory of another node or cluster),
                ``unwritable``, ``full``, ``format`` (written by a later version; nothing was
                touched).
            CorruptLogError: ``node.toml`` itself is damaged. Damage in the log does not raise: if
                it names no group, *all groups* refuse to start (see `recovered`), but not the node.
        """

    @abstractmethod
    async def serve(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Write what the groups queue, batch by batch, until cancelled. This returns only by
        cancellation, even after the log has failed.

        *Cancellation:* the write in flight is waited for, within a bound, and confirmed. Then the
        queue is dropped.
        """

    def confirm_within(self, stretch: AbstractContextManager[object]) -> None:  # noqa: B027  # a storage need not do anything
        """Call `WriteListener.persisted` for all groups of a batch within `stretch`, without a wait
        in between. Then what these groups say leaves together, and sooner. The node calls this
        once, before `serve`.
        """

    @abstractmethod
    async def aclose(self) -> None:
        """Release the directory. Idempotent; closes even when cancelled."""

    @property
    @abstractmethod
    def recovered(self) -> Mapping[GroupId, RecoveredGroup]:
        """All groups and tombstones as of `open`, kept up to date by `create_group` and
        `remove_group`. A group whose removal has begun may already count as removed.
        """

    @property
    @abstractmethod
    def peers(self) -> Mapping[NodeId, PeerRecord]:
        """What this node knows of other nodes, kept up to date by `remember_peer`."""

    @abstractmethod
    async def remember_peer(self, record: PeerRecord) -> None:
        """Store durably what is known of a peer. This returns after the sync.

        Raises:
            StorageError: the record could not be written. The old record stands, and it is safe to
                try again.
        """

    @abstractmethod
    async def create_group(self, record: GroupRecord) -> None:
        """Make a group exist. This returns after the sync, for which `serve` must be running. If
        exactly this group exists already, nothing is done.

        A replica that joins (`GroupRecord.awaits_number`) may follow a tombstone of its own
        incarnation, if the number in `me` bars what the tombstone bars.

        Raises:
            GroupExistsError: another group of that id stands in the way, or a tombstone of that
                incarnation or of a later one.
            CorruptLogError: the log has damage that may have held a vote of this very group.
            StorageError: the log has failed.

        *Cancellation:* the group may exist or come to exist. It is safe to ask again.
        """

    @abstractmethod
    async def remove_group(self, key: GroupKey, barred: EntryId | None = None) -> None:
        """Remove a group: leave a tombstone and forget the rest. This returns after the sync. The
        log of the group takes no more writes. Removing a damaged group heals it.

        Args:
            barred: replica numbers up to this one are never used again in this incarnation. None:
                numbers up to the group's own; for a damaged group, whose own number cannot be
                relied upon, all numbers.

        The group is gone once the tombstone is durable. Its files are removed after that; what a
        crash leaves of them is removed at a later start.

        For a damaged group it may be unreadable which incarnation it had. The caller names the
        incarnation. That one is barred, and every one before it, and so is every one up to the
        highest that can be read: a replica that lost its vote must not come back.

        Raises:
            GroupNotFoundError: the group of that id has another incarnation. For a damaged group:
                it has a later one; or records of a later one can be read, and `barred` was given,
                since a replica number says nothing of another incarnation.
            StorageError: the log has failed.

        *Cancellation:* as for `create_group`.
        """

    @abstractmethod
    def get_log_storage(self, group_id: GroupId) -> LogStorage:
        """Return the log of a group that exists and is not damaged; the same object each time.

        Raises:
            GroupNotFoundError: there is no such group.
            StorageError: the group is damaged. The error is its `failure`.
        """

    def machine_directory(self, group_id: GroupId) -> str | None:
        """Return the directory in which the state machine of a group may keep files of its own. It
        need not exist. None: the storage has no place for that.
        """
        return None

    @abstractmethod
    def next_sequence(self) -> int:
        """Return the next node-wide sequence number of a write. The first one is 1."""

    @property
    @abstractmethod
    def has_room(self) -> bool:
        """False while more than `queue_bytes_max` waits for the disk, while the disk is full, and
        after the log has failed. The caller then refuses proposals.
        """

    @property
    @abstractmethod
    def is_full(self) -> bool:
        """The disk has no space, and writes wait until there is some."""

    @abstractmethod
    def sync_age(self) -> float:
        """Return for how many seconds the disk has been working on the oldest unfinished write.
        0.0: there is none; inf: the log has failed.
        """

    @property
    @abstractmethod
    def sync_count(self) -> int:
        """The number of syncs of the log since `open`."""

    @property
    def sync_method(self) -> str:
        """How the log is synced: ``io_uring`` or ``thread``. Another storage may name a way of its
        own.
        """
        return "unknown"


MIB = 1 << 20


def _path(value: str | os.PathLike[str]) -> str:
    path: Any = value if not isinstance(value, os.PathLike) else os.fspath(value)
    if not isinstance(path, str):
        raise ConfigError(f"base_dir must be the path of a directory, not {repr_of(value)}")
    return path


def _is_path(instance: object, attribute: attrs.Attribute[str], value: str) -> None:
    if not value or "\0" in value:
        raise ConfigError(f"{attribute.name} must be the path of a directory, not {repr_of(value)}")


@attrs.frozen(kw_only=True)
class StorageConfig:
    """Where a node keeps its data, and within which limits: what a user can set about the disk."""

    base_dir: str = attrs.field(default="raft-data", converter=_path, validator=_is_path)
    """The node's directory. It is made if it is missing. Each node needs its own. A leading ``~``
    is expanded. A relative path is resolved when the storage is first opened, so the working
    directory may change afterwards.
    """

    sync_on_write: bool = attrs.field(default=True, validator=truth)
    """Sync a write before it counts. False: a power cut may lose what was acknowledged, and a node
    may vote twice in one term. Raft is then safe if the process is killed, but not if the power
    fails.
    """

    max_log_file_size: int = attrs.field(
        default=64 * MIB, validator=whole(4096, 1 << 30, " of bytes")
    )
    """In bytes. A log file of at least this size is followed by a new one. The last batch may go
    beyond it.
    """

    queue_bytes_max: int = attrs.field(
        default=64 * MIB, validator=whole(4096, 1 << 34, " of bytes")
    )
    """`has_room` is False while more than this waits for the disk."""

    batch_bytes_max: int = attrs.field(default=4 * MIB, validator=whole(4096, 1 << 30, " of bytes"))
    """The most bytes that one sync covers; a single larger write may go beyond it. While more than
    this waits, the groups take turns.
    """

    shutdown_write_timeout: float = attrs.field(default=5.0, validator=seconds(0.0, 3600.0))
    """For how many seconds a shutdown waits for the write in flight. After that the disk counts as
    hung, and the outcome of the write is unknown.
    """

    space_poll_interval: float = attrs.field(default=1.0, validator=seconds(0.001, 3600.0))
    """Seconds between two attempts to write while the disk is full."""

"""The storage interfaces that the groups and the manager rely on, and `StorageConfig`.

Each node has one `MultiRaftStorage`, which provides a `LogStorage` and a `SnapshotStorage` for each
group.

* A group queues a write without waiting. Once the write is durable, the storage *confirms* it by
  passing its sequence number to the group's `WriteListener`.
* Sequence numbers are node-wide, and increase in the order of the writes.
* Nothing here is thread-safe. Methods that are not ``async`` return immediately and never wait for
  the disk.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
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
"""A value for `barred` that prohibits every replica number."""


@attrs.frozen
class NodeRecord:
    """The identity of this node, as stored in its directory."""

    node_id: NodeId
    cluster_id: str
    store_id: str
    """32 random hex digits, generated when the directory is created."""
    incarnation: int
    """The number of times that the node has started, including this start."""


@attrs.frozen
class PeerRecord:
    """The durable information about a peer. A node also keeps such a record for itself."""

    node_id: NodeId
    store_id: str | None = None
    """The first store id seen for this node id."""
    address: str | None = None
    """The node's address. None with a version above 0 means that the node was forgotten."""
    address_version: int = 0
    """The version of `address`. The highest version wins."""
    configured: str | None = None
    """In the own record, the address in the configuration at the last start. In a peer's, what
    that peer has shown to be wrong with this node's configuration, if anything.
    """
    promised: int = 0
    """Own record only: the longest time, in milliseconds, for which a replica here may have
    promised a leader not to elect another one.
    """
    entry_bytes_max: int = 0
    """Own record only: the largest command size that the node's groups have allowed."""


@attrs.frozen
class GroupRecord:
    """The parameters with which a replica was created. Durable when `create_group` returns."""

    key: GroupKey
    me: Member
    configuration: Configuration
    """The configuration at index 0. It has no voters if the replica joined an existing group."""
    awaits_number: bool = False
    """The replica joined a group and does not know its replica number yet. That number will be
    higher than the one in `me`, which must not be reused.
    """
    class_name: str = ""
    """For a named group, the name of its state machine class (at most 255 bytes). Empty if the
    application supplies the state machine.
    """


def _made(durable: Durable | Callable[[], Durable]) -> Durable:
    return durable() if callable(durable) else durable


@attrs.frozen
class RecoveredGroup:
    """The stored state of a group. Unless `failure` is set, exactly one of `record` and `tombstone`
    is.
    """

    group_id: GroupId
    record: GroupRecord | None = None
    _durable: Durable | Callable[[], Durable] = attrs.field(default=Durable(), eq=_made)
    """The value of `durable`, or a function that computes it. A starting node looks up each group
    several times, but needs `durable` only to run the group.
    """
    tombstone: GroupKey | None = None
    """If the group was removed from this node, the key of the removed incarnation."""
    barred: EntryId = NOTHING
    """With a tombstone: that incarnation's replica numbers up to this one must never be reused. A
    replica with a higher number may join.
    """
    failure: StorageError | None = None
    """Set if the group's data is corrupt. Such a group must not start, vote or acknowledge."""

    @property
    def durable(self) -> Durable:
        """The state with which the replica starts. It excludes the entries, which are read on
        demand. NB: this may be recomputed on each access.
        """
        return _made(self._durable)

    def is_made(self, record: GroupRecord) -> bool:
        """Return whether the group that `record` describes already exists.

        Raises:
            GroupExistsError: `record` conflicts with an existing group or a tombstone.
            StorageError: the group is corrupt. The error is its `failure`.
        """
        if self.failure is not None:
            raise self.failure
        if self.record is not None and self.record != record:
            raise GroupExistsError(
                f"group {self.record.key} already exists on this node with different parameters"
            )
        if self.tombstone is not None and record.key.incarnation <= self.tombstone.incarnation:
            self._check_return(self.tombstone, record)
        return self.record is not None

    def _check_return(self, tombstone: GroupKey, record: GroupRecord) -> None:
        """Reject a replica that this tombstone prohibits.

        A replica may rejoin the same incarnation only if it awaits a new number and bars every
        number that the tombstone bars, because the removed replica may have voted or acknowledged
        under any of them.
        """
        if record.key != tombstone or not record.awaits_number:
            raise GroupExistsError(
                f"group {tombstone} was removed from this node; a new one needs a higher"
                " incarnation"
            )
        if record.me.replica < self.barred or self.barred == EVERY_NUMBER:
            listed = "all" if self.barred == EVERY_NUMBER else f"those up to {self.barred}"
            raise GroupExistsError(
                f"group {tombstone} was removed from this node; of its replica numbers, {listed}"
                " are barred from reuse"
            )


class WriteListener(Protocol):
    """Receives the outcome of a group's writes. The storage calls these methods synchronously from
    its own task, so they must not block or raise.
    """

    def persisted(self, sequence: int) -> None:
        """All of this group's writes up to `sequence` are durable. Called once per batch."""

    def storage_failed(self, error: StorageError) -> None:
        """The whole log, or this group's part of it, has failed. Pending writes will never be
        confirmed.
        """

    def space_changed(self, available: bool) -> None:
        """The disk became full (False) or has space again (True). Pending writes are kept, and are
        confirmed once there is space.
        """


class LogStorage(ABC):
    """One group's part of the log."""

    @abstractmethod
    def attach(self, listener: WriteListener) -> None:
        """Set the listener for this group's writes, before the first write. If the log has failed
        or the disk is full, the listener is notified immediately.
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
        """Queue one write. It is atomic: a crash keeps all of it or none.

        The callers' flow control and `has_room` limit the amount of queued data. If the log has
        failed, the write is ignored; the listener has already been notified.

        Args:
            sequence: from `MultiRaftStorage.next_sequence`, with no ``await`` in between.
            entries: sealed (encoded) entries. They replace all entries at and above the first one's
                index.
            install: a snapshot in `snapshots` at which the log now starts. It takes effect before
                `entries`. Later entries are kept if the log contains ``install.at``, and removed
                otherwise.
            me: this node with its newly assigned replica number, and the genesis of the group that
                assigned it. The number is higher than the one in the group's record. It clears
                `GroupRecord.awaits_number`.
        """

    @abstractmethod
    def compact(self, compaction: Compaction) -> None:
        """Queue the removal of a prefix of the log, after all earlier writes. The listener is not
        notified.

        A crash may undo the compaction, but only as a whole. Entries above ``compaction.start`` are
        never lost. Once the compaction is durable, snapshots older than ``compaction.snapshot`` are
        removed; open readers keep working.
        """

    async def flush(self) -> None:
        """Return once the queued writes and compactions are durable.

        Overriding this is optional. Without it, a stopping node may lose its last snapshots, and
        then replays their entries at the next start.

        Raises:
            StorageError: the log has failed.
        """
        await trio.lowlevel.checkpoint()

    @abstractmethod
    async def read(self, load: LoadEntries) -> tuple[Entry, ...]:
        """Read confirmed entries starting at ``load.first``: as many as the limits of `load` allow,
        and at least one. Return () if that entry is no longer in the log.

        Raises:
            CorruptLogError: the stored bytes are corrupt. The error includes the path and offset.
            StorageError: ``io``: the file cannot be read.
        """

    def read_at_once(self, load: LoadEntries) -> tuple[Entry, ...] | None:
        """Like `read`, but only if it is fast and does not block. Return None otherwise, or on any
        error; the caller then uses `read`.

        Overriding this is optional. At startup it saves one task for each of possibly thousands of
        groups.
        """
        return None

    @property
    @abstractmethod
    def snapshots(self) -> SnapshotStorage:
        """The group's snapshots."""


class SnapshotStorage(ABC):
    """The snapshots of one group. Each is an opaque byte sequence, identified by the last entry
    that it covers.

    Temporary files left by a crash are removed when a process first uses the group's directory.
    """

    @abstractmethod
    async def create(self, at: EntryId) -> SnapshotWriter:
        """Start writing a snapshot under a temporary name. Several may be written concurrently.

        Raises:
            StorageError: ``full``, ``io``.
        """

    @abstractmethod
    async def open(self, at: EntryId) -> SnapshotReader:
        """Open a complete snapshot for reading.

        Raises:
            StorageError: ``missing``: there is no such snapshot; ``io``.
        """

    @abstractmethod
    async def remove(self, at: EntryId) -> None:
        """Remove a snapshot, if it exists, whose installation was rejected. The log does not refer
        to it.
        """

    async def note_difference(self, text: str) -> None:
        """Store a note for ``trioraft fsck`` that the group's replicas have diverged. It replaces
        any earlier note.

        Overriding this is optional: nothing else reads the note.

        Raises:
            StorageError: ``full``, ``io``.
        """
        await trio.lowlevel.checkpoint()


class SnapshotWriter(ABC):
    """Writes one snapshot. Calls must not overlap."""

    @abstractmethod
    async def append(self, data: bytes) -> None:
        """Append `data` to the snapshot, in a worker thread if writing blocks.

        Raises:
            StorageError: ``full``, ``io``: discard the snapshot.
        """

    @abstractmethod
    async def commit(self) -> str:
        """Make the snapshot durable under its final name, replacing any snapshot of that name.
        Return its path.

        Raises:
            StorageError: ``full``, ``io``: the snapshot was not stored.

        *Cancellation:* the snapshot may or may not exist.
        """

    @abstractmethod
    async def discard(self) -> None:
        """Remove the unfinished snapshot, even if the caller is cancelled. Does nothing after
        `commit`.
        """


class SnapshotReader(ABC):
    """Reads one snapshot, which stays readable until `close` even if it is replaced or removed."""

    @property
    @abstractmethod
    def path(self) -> str:
        """The path of the snapshot, for messages."""

    @property
    @abstractmethod
    def size(self) -> int:
        """The size of the snapshot in bytes."""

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
        """Lock the directory, recover the stored state, and increment the node's incarnation. The
        storage may be reopened after `aclose` or after an error.

        Raises:
            StorageError: ``locked``, ``foreign`` (the directory belongs to another node or
                cluster), ``unwritable``, ``full``, ``format`` (written by a later version; nothing
                was modified).
            CorruptLogError: ``node.toml`` is corrupt. Corruption in the log does not raise; it is
                reported per group in `recovered`, and for all groups if it cannot be attributed.
        """

    @abstractmethod
    async def serve(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Write queued data in batches until cancelled. This never returns, even if the log fails.

        *Cancellation:* the write in flight is awaited, with a timeout, and confirmed. The rest of
        the queue is dropped.
        """

    def confirm_within(self, stretch: AbstractContextManager[object]) -> None:  # noqa: B027  # overriding is optional
        """Enter the context manager `stretch` around the `WriteListener.persisted` calls of each
        batch, so that the messages which the groups send in response are batched. The node calls
        this once, before `serve`. Overriding it is optional.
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
        """The stored peer records, kept up to date by `remember_peer`."""

    @abstractmethod
    async def remember_peer(self, record: PeerRecord) -> None:
        """Store a peer record, and return once it is durable.

        Raises:
            StorageError: the write failed. The old record is intact, and it is safe to retry.
        """

    @abstractmethod
    async def create_group(self, record: GroupRecord) -> None:
        """Create a group, and return once it is durable. `serve` must be running. Does nothing if
        an identical group exists.

        A joining replica (`GroupRecord.awaits_number`) may have the same incarnation as a
        tombstone, if the number in `me` is at least the tombstone's barred number.

        Raises:
            GroupExistsError: a different group has that id, or there is a tombstone for that
                incarnation or a later one.
            CorruptLogError: a corrupt part of the log may have contained a vote of this group.
            StorageError: the log has failed.

        *Cancellation:* the group may still be created. It is safe to retry.
        """

    @abstractmethod
    async def remove_group(self, key: GroupKey, barred: EntryId | None = None) -> None:
        """Replace a group with a tombstone, and return once that is durable. The group's log
        accepts no more writes. This is also how a corrupt group is cleared.

        The group's files are removed after the tombstone is durable, or at the next start if the
        node crashes first.

        The incarnation of a corrupt group may be unreadable, so the caller supplies it in `key`.
        The tombstone covers that incarnation or the highest readable one, whichever is higher, and
        all earlier ones: a replica that lost its vote must not return.

        Args:
            barred: replica numbers up to this one are never reused in this incarnation. The default
                is the group's own number, or all numbers if the group is corrupt.

        Raises:
            GroupNotFoundError: the group has a different incarnation. For a corrupt group: it has a
                later one, or `barred` was given and records of a later incarnation are readable (a
                replica number applies to one incarnation only).
            StorageError: the log has failed.

        *Cancellation:* as for `create_group`.
        """

    @abstractmethod
    def get_log_storage(self, group_id: GroupId) -> LogStorage:
        """Return a group's log. Repeated calls return the same object.

        Raises:
            GroupNotFoundError: there is no such group.
            StorageError: the group is corrupt. The error is its `failure`.
        """

    def machine_directory(self, group_id: GroupId) -> str | None:
        """Return the directory in which a group's state machine may keep files, or None if the
        storage provides none. The directory may not exist yet.
        """
        return None

    @property
    def resume_markers(self) -> Collection[GroupId] | None:
        """The groups that are known to use timers, messages or transactions. A starting node opens
        them first. None if the storage does not keep them.

        Overriding this and `write_resume_markers` is optional.
        """
        return None

    async def write_resume_markers(self, changes: Mapping[GroupId, bool]) -> None:
        """Add groups to `resume_markers` (True) or remove them (False), and return once that is
        durable. Calls do not overlap. A marker does not require that its group exists.

        Raises:
            StorageError: the write failed. It is safe to retry.

        *Cancellation:* any of the changes may have been made.
        """
        await trio.lowlevel.checkpoint()

    @property
    def idle_log_ends(self) -> Mapping[GroupKey, EntryId] | None:
        """For each group, the latest entry that was passed to `note_idle_log_ends`, as of `open`.
        A starting node leaves a group closed if its log ends there. None if the storage does not
        keep them.

        Overriding this and `note_idle_log_ends` is optional. Without them, each start opens all
        replicated objects, because any of them may have timers or messages to continue.
        """
        return None

    def note_idle_log_ends(self, ends: Mapping[GroupKey, EntryId]) -> None:  # noqa: B027  # overriding is optional
        """Store that each group's log, up to the given entry, has no timer, message or transaction.

        Make this durable in the background, and in `aclose` at the latest: the last call may come
        after `serve` was cancelled. It is safe to lose any of the ends, so this never raises. Those
        of removed groups may be dropped.
        """

    @abstractmethod
    def next_sequence(self) -> int:
        """Return the next node-wide sequence number of a write. The first one is 1."""

    @property
    @abstractmethod
    def has_room(self) -> bool:
        """False while more than `queue_bytes_max` is queued, while the disk is full, and after the
        log has failed. The node then rejects proposals.
        """

    @property
    @abstractmethod
    def is_full(self) -> bool:
        """Whether the disk is full. Writes wait until there is space."""

    @abstractmethod
    def sync_age(self) -> float:
        """Return how many seconds the oldest write in flight has taken so far: 0.0 if there is
        none, and infinity if the log has failed.
        """

    @property
    @abstractmethod
    def sync_count(self) -> int:
        """The number of syncs of the log since `open`."""

    @property
    def sync_method(self) -> str:
        """How the log is synced: ``io_uring``, ``thread``, or a name chosen by a custom storage."""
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
    """The location of a node's data, and the limits for writing it."""

    base_dir: str = attrs.field(default="raft-data", converter=_path, validator=_is_path)
    """The node's directory, as `str`, `pathlib.Path` or `trio.Path`. Each node needs its own; it is
    created if missing. A leading ``~`` is expanded. A relative path is resolved when the storage is
    first opened, so the working directory may change afterwards.
    """

    sync_on_write: bool = attrs.field(default=True, validator=truth)
    """Sync each write before acknowledging it. If False, Raft is still safe when the process is
    killed, but a power failure may lose acknowledged entries or let a node vote twice in one term.
    """

    max_log_file_size: int = attrs.field(
        default=64 * MIB, validator=whole(4096, 1 << 30, " of bytes")
    )
    """The size in bytes at which a new log file is started. A file's last batch may exceed it."""

    queue_bytes_max: int = attrs.field(
        default=64 * MIB, validator=whole(4096, 1 << 34, " of bytes")
    )
    """While more than this many bytes are queued for the disk, the node rejects proposals."""

    batch_bytes_max: int = attrs.field(default=4 * MIB, validator=whole(4096, 1 << 30, " of bytes"))
    """The maximum number of bytes per sync, except for a single larger write. If more is queued,
    groups are served round-robin.
    """

    shutdown_write_timeout: float = attrs.field(default=5.0, validator=seconds(0.0, 3600.0))
    """Seconds that a shutdown waits for the write in flight. After that the disk is considered
    hung, and the outcome of the write is unknown.
    """

    space_poll_interval: float = attrs.field(default=1.0, validator=seconds(0.001, 3600.0))
    """Seconds between write attempts while the disk is full."""

"""A minimal in-memory storage into which single bugs are easy to inject.

`test_broken_storages` uses it to check that the contract tests find each bug. `restart()` simulates
a power failure, and returns the storage for the next process.
"""

from __future__ import annotations

import math
import secrets
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType

import attrs
import trio

from trioraft._errors import GroupNotFoundError, InvariantError, RaftError, StorageError
from trioraft._types import NOTHING, EntryId, GroupId, GroupKey, Index, Member, NodeId
from trioraft.core import (
    Compaction,
    Configuration,
    Durable,
    Entry,
    EntryKind,
    HardState,
    InstallSnapshot,
    LoadEntries,
    Outline,
    decode_configuration,
)
from trioraft.storage import _group_log
from trioraft.storage._contract import (
    MIB,
    GroupRecord,
    LogStorage,
    MultiRaftStorage,
    NodeRecord,
    PeerRecord,
    RecoveredGroup,
    SnapshotReader,
    SnapshotStorage,
    SnapshotWriter,
    WriteListener,
)

# The durable state of one group in `PlainStorage`.

IN_MEMORY = "<memory>"


@attrs.define(eq=False)
class LogState:
    """One group's term and vote, and the outline of its log."""

    hard_state: HardState = HardState()
    terms: Outline = attrs.Factory(Outline)
    snapshot: EntryId = NOTHING
    commit: Index = 0
    configurations: list[tuple[Index, Configuration]] = attrs.Factory(list)
    """The configuration at ``terms.start`` (unless it is the initial one), then all later ones."""

    def write(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Apply one write.

        Raises:
            InvariantError: the entries are not contiguous with the log.
            BadConfigurationError: a configuration entry is malformed.
        """
        if hard_state is not None:
            self.hard_state = hard_state
        if not entries:
            return
        first = entries[0].index
        if not self.terms.start.index < first <= self.terms.last_index + 1:
            raise InvariantError(f"entries from {first} on do not fit a log of {self.terms}")
        self.terms.truncate(first - 1)
        while self.configurations and self.configurations[-1][0] >= first:
            self.configurations.pop()
        for index, entry in enumerate(entries, first):
            if entry.index != index:
                raise InvariantError(f"entry {entry} stands where {index} belongs")
            self.terms.extend(index, entry.term)
            self.terms.time = entry.time
            if entry.kind is EntryKind.CONFIGURATION:
                self.configurations.append((index, decode_configuration(entry.payload)))

    def install(self, at: EntryId, configuration: Configuration) -> None:
        """Install the snapshot `at`, keeping later entries only if the log contains that entry."""
        if at.index < self.terms.start.index:
            return  # already compacted
        if self.terms.at(at.index) == at.term:
            self.terms.compact(at.index)
        else:
            self.terms.reset(at)
        behind = [
            item for item in self.configurations if at.index < item[0] <= self.terms.last_index
        ]
        self.configurations = [(at.index, configuration), *behind]
        self._advance(at, at.index)

    def compact(self, compaction: Compaction) -> None:
        """Compact the log; a repeated compaction has no effect.

        Raises:
            InvariantError: the new start is past the end of the log.
        """
        self.terms.compact(compaction.start.index)
        before = [item for item in self.configurations if item[0] <= self.terms.start.index]
        self.configurations = [*before[-1:], *self.configurations[len(before) :]]
        self._advance(compaction.snapshot, compaction.commit)

    def _advance(self, snapshot: EntryId, commit: Index) -> None:
        self.snapshot = max(self.snapshot, snapshot, key=lambda at: at.index)
        self.commit = max(self.commit, commit)

    def durable(self, first: Configuration, log_bytes: int) -> Durable:
        """Return the state that a replica starts from.

        Args:
            first: the group's initial configuration.
            log_bytes: the total size of the entries.
        """
        configurations = self.configurations
        if configurations and configurations[0][0] > self.terms.start.index:
            configurations = [(0, first), *configurations]
        outline = self.terms.copy()
        outline.configurations = tuple(configurations)
        return Durable(
            hard_state=self.hard_state,
            outline=outline,
            log_bytes=log_bytes,
            snapshot=self.snapshot,
            commit=self.commit,
        )


@attrs.define(eq=False)
class MemoryGroup:
    record: GroupRecord | None = None
    tombstone: GroupKey | None = None
    barred: EntryId = NOTHING
    """Only meaningful if `tombstone` is set."""
    state: LogState = attrs.Factory(LogState)
    entries: list[Entry] = attrs.Factory(list)
    """The entries after ``state.terms.start``."""
    snapshots: dict[EntryId, bytes] = attrs.Factory(dict)

    def write(
        self,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        install: InstallSnapshot | None,
    ) -> None:
        if install is not None:
            self.state.install(install.at, install.configuration)
            self.state.terms.time = max(self.state.terms.time, install.time)
            kept = self.state.terms.last_index - self.state.terms.start.index
            del self.entries[: len(self.entries) - kept]
        self.state.write(hard_state, entries)
        if entries:
            del self.entries[entries[0].index - self.state.terms.start.index - 1 :]
            self.entries += entries

    def learn_number(self, me: Member) -> None:
        if self.record is not None:
            self.record = attrs.evolve(self.record, me=me, awaits_number=False)

    def compact(self, compaction: Compaction) -> None:
        before = self.state.terms.start.index
        self.state.compact(compaction)
        del self.entries[: self.state.terms.start.index - before]
        for at in [at for at in self.snapshots if at.index < compaction.snapshot.index]:
            del self.snapshots[at]

    def read(self, load: LoadEntries) -> tuple[Entry, ...]:
        start, size = self.state.terms.start.index, 0
        found: list[Entry] = []
        if load.first <= start:
            return ()
        for entry in self.entries[load.first - start - 1 : load.last - start]:
            size += len(entry.payload)
            if found and size > load.bytes_max:
                break
            found.append(entry)
        return tuple(found)

    def recovered(self, group_id: GroupId) -> RecoveredGroup:
        if self.record is None:
            return RecoveredGroup(group_id, tombstone=self.tombstone, barred=self.barred)
        size = sum(len(entry.payload) for entry in self.entries)
        return RecoveredGroup(
            group_id, self.record, self.state.durable(self.record.configuration, size)
        )


# Snapshots of one group in memory.


@attrs.define(eq=False)
class MemorySnapshots(SnapshotStorage):
    """One group's snapshots in `PlainStorage`."""

    key: GroupKey
    find_group: Callable[[], MemoryGroup]
    """Raises if the storage is closed or the group was removed."""
    check_space: Callable[[], None]

    def path(self, at: EntryId) -> str:
        return f"{IN_MEMORY}/group-{self.key.group_id}/snapshots/{at.index}-{at.term}.snap"

    async def create(self, at: EntryId) -> SnapshotWriter:
        await trio.lowlevel.checkpoint()
        self.find_group()
        self.check_space()
        return _Writer(self, at)

    async def open(self, at: EntryId) -> SnapshotReader:
        await trio.lowlevel.checkpoint()
        data = self.find_group().snapshots.get(at)
        if data is None:
            raise StorageError("missing", self.path(at), "there is no such snapshot")
        return _Reader(self.path(at), data)

    async def remove(self, at: EntryId) -> None:
        await trio.lowlevel.checkpoint()
        self.find_group().snapshots.pop(at, None)


@attrs.define(eq=False)
class _Writer(SnapshotWriter):
    snapshots: MemorySnapshots
    at: EntryId
    data: bytearray = attrs.Factory(bytearray)

    async def append(self, data: bytes) -> None:
        await trio.lowlevel.checkpoint()
        self.snapshots.find_group()
        self.snapshots.check_space()
        self.data += data

    async def commit(self) -> str:
        await trio.lowlevel.checkpoint()
        self.snapshots.check_space()
        self.snapshots.find_group().snapshots[self.at] = bytes(self.data)
        return self.snapshots.path(self.at)

    async def discard(self) -> None:
        self.data.clear()
        await trio.lowlevel.checkpoint()


@attrs.frozen(eq=False)
class _Reader(SnapshotReader):
    _path: str
    _data: bytes

    @property
    def path(self) -> str:
        return self._path

    @property
    def size(self) -> int:
        return len(self._data)

    async def read(self, offset: int, size: int) -> bytes:
        await trio.lowlevel.checkpoint()
        return self._data[offset : offset + size]

    def close(self) -> None:
        pass


@attrs.define(eq=False)
class _Metal:
    """The state that survives a restart."""

    node: NodeRecord | None = None
    peers: dict[NodeId, PeerRecord] = attrs.Factory(dict)
    groups: dict[GroupId, MemoryGroup] = attrs.Factory(dict)
    owner: PlainStorage | None = None


@attrs.define(eq=False)
class _Write:
    group_id: GroupId
    carry_out: Callable[[], None]
    sequence: int | None = None
    """None if the listener is not notified of this write."""
    size: int = 0
    done: trio.Event | None = None


class PlainStorage(MultiRaftStorage):
    """A node's state in memory.

    Args:
        write_seconds: time from submitting a batch to its confirmation.
        queue_bytes_max: `has_room` is False while more bytes than this are queued.
    """

    def __init__(
        self,
        *,
        write_seconds: float = 0.0,
        queue_bytes_max: int = 64 * MIB,
        random_bytes: Callable[[int], bytes] = secrets.token_bytes,
    ) -> None:
        self._write_seconds, self._queue_bytes_max = write_seconds, queue_bytes_max
        self._random_bytes = random_bytes
        self._metal = _Metal()
        self._recovered: dict[GroupId, RecoveredGroup] = {}
        self._listeners: dict[GroupId, WriteListener] = {}
        self._logs: dict[GroupId, _MemoryLog] = {}
        self._queue: list[_Write] = []
        self._batch: list[_Write] = []
        self._queued_bytes = 0
        self._failure: StorageError | None = None
        self._available = True
        self._paused = False
        self._wake = trio.Event()
        self._in_hand_since: float | None = None
        self._sequence = 0
        self._batches = 0

    # -- for tests ---------------------------------------------------------------------------------

    def restart(self) -> PlainStorage:
        """Simulate a power failure, and return the storage for the next process.

        Unconfirmed writes are lost, and this object becomes unusable.
        """
        following = PlainStorage(
            write_seconds=self._write_seconds,
            queue_bytes_max=self._queue_bytes_max,
            random_bytes=self._random_bytes,
        )
        following._metal, self._metal = self._metal, _Metal()
        following._metal.owner = None
        # A crashed process gets no notifications.
        self._listeners.clear()
        self._failure = StorageError("closed", IN_MEMORY, "the power was cut")
        self._end_waits()
        return following

    def pause(self) -> None:
        """Confirm nothing until `resume`."""
        self._paused = True

    def resume(self) -> None:
        """Resume confirming writes."""
        self._paused = False
        self._wake.set()

    def set_space(self, available: bool) -> None:
        """Simulate the disk filling up or regaining space."""
        if available != self._available:
            self._available = available
            for listener in list(self._listeners.values()):
                listener.space_changed(available)
            self._wake.set()

    def fail(self, error: StorageError) -> None:
        """Poison the log, as a failed sync would."""
        if self._failure is None:
            self._failure = error
            self._end_waits()
            for listener in list(self._listeners.values()):
                listener.storage_failed(error)

    # -- the contract ------------------------------------------------------------------------------

    async def open(self, node_id: NodeId, cluster_id: str) -> NodeRecord:
        await trio.lowlevel.checkpoint()
        if self._metal.owner is self:
            raise InvariantError("the storage is open already")
        node = self._metal.node or NodeRecord(node_id, cluster_id, self._random_bytes(16).hex(), 0)
        if (node.node_id, node.cluster_id) != (node_id, cluster_id):
            raise StorageError(
                "foreign",
                IN_MEMORY,
                f"belongs to node {node.node_id} of cluster {node.cluster_id!r}",
            )
        self._metal.owner, self._failure = self, None
        self._listeners.clear()
        self._logs.clear()
        self._metal.node = attrs.evolve(node, incarnation=node.incarnation + 1)
        self._recovered = {
            group_id: group.recovered(group_id)
            for group_id, group in sorted(self._metal.groups.items())
        }
        return self._metal.node

    async def serve(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        try:
            while True:
                await self._wake.wait()
                self._wake = trio.Event()
                while (
                    self._queue and self._available and not self._paused and self._failure is None
                ):
                    await self._commit_batch()
        finally:
            if self._failure is None:
                self._failure = StorageError(
                    "closed", IN_MEMORY, "the log was closed before this was written"
                )
            self._end_waits()

    async def _commit_batch(self) -> None:
        self._batch, self._queue = self._queue, []
        self._in_hand_since = trio.current_time()
        try:
            await trio.sleep(self._write_seconds)
        finally:
            self._in_hand_since = None
        batch, self._batch = self._batch, []
        self._batches += bool(batch)
        self._queued_bytes -= sum(write.size for write in batch)
        for write in batch:
            write.carry_out()
            if write.done is not None:
                write.done.set()
        for group_id, sequence in {
            write.group_id: write.sequence for write in batch if write.sequence is not None
        }.items():
            listener = self._listeners.get(group_id)
            if listener is not None:
                listener.persisted(sequence)

    def _end_waits(self) -> None:
        for write in (*self._batch, *self._queue):
            if write.done is not None:
                write.done.set()
        self._batch.clear()
        self._queue.clear()
        self._queued_bytes = 0

    async def aclose(self) -> None:
        if self._failure is None:
            self._failure = StorageError("closed", IN_MEMORY, "the storage is closed")
        self._end_waits()
        if self._metal.owner is self:
            self._metal.owner = None
        await trio.lowlevel.checkpoint()

    @property
    def recovered(self) -> Mapping[GroupId, RecoveredGroup]:
        return MappingProxyType(self._recovered)

    @property
    def peers(self) -> Mapping[NodeId, PeerRecord]:
        return MappingProxyType(self._metal.peers)

    async def remember_peer(self, record: PeerRecord) -> None:
        await trio.lowlevel.checkpoint()
        self._metal.peers[record.node_id] = record

    async def create_group(self, record: GroupRecord) -> None:
        def make(before: MemoryGroup) -> MemoryGroup:
            return (
                before
                if before.recovered(record.key.group_id).is_made(record)
                else MemoryGroup(record)
            )

        await self._settle(record.key.group_id, make)

    async def remove_group(self, key: GroupKey, barred: EntryId | None = None) -> None:
        def bury(before: MemoryGroup) -> MemoryGroup:
            if before.record is not None and before.record.key != key:
                raise GroupNotFoundError(f"group {key} is not here; {before.record.key} is")
            own = NOTHING if before.record is None else before.record.me.replica
            if before.tombstone is None or (key, barred or NOTHING) > (
                before.tombstone,
                before.barred,
            ):
                return MemoryGroup(tombstone=key, barred=max(own, barred or NOTHING))
            return before

        log = self._logs.get(key.group_id)
        if log is not None and log.key == key:
            log.is_closed = True
            del self._logs[key.group_id]
            self._listeners.pop(key.group_id, None)
        await self._settle(key.group_id, bury)

    async def _settle(
        self, group_id: GroupId, change: Callable[[MemoryGroup], MemoryGroup]
    ) -> None:
        """Queue a replacement of the group, which `change` computes after all earlier writes."""
        done, refusals = trio.Event(), list[RaftError]()

        def carry_out() -> None:
            before = self._metal.groups.get(group_id)
            try:
                after = change(before or MemoryGroup())
            except RaftError as error:
                refusals.append(error)
                return
            self._metal.groups[group_id] = after
            if after is not before or group_id not in self._recovered:
                self._recovered[group_id] = after.recovered(group_id)

        self._submit(_Write(group_id, carry_out, done=done))
        await done.wait()
        if self._failure is not None:
            raise self._failure
        if refusals:
            raise refusals[0]

    def get_log_storage(self, group_id: GroupId) -> LogStorage:
        found = self._recovered.get(group_id)
        group = self._metal.groups.get(group_id)
        if found is None or found.record is None or group is None or group.record is None:
            raise GroupNotFoundError(f"group {group_id} is not in this storage")
        log = self._logs.get(group_id)
        if log is None:
            log = self._logs[group_id] = _MemoryLog(group.record.key, group.record.me, self, group)
        return log

    def next_sequence(self) -> int:
        self._sequence += 1
        return self._sequence

    @property
    def has_room(self) -> bool:
        return (
            self._failure is None
            and self._available
            and self._queued_bytes <= self._queue_bytes_max
        )

    @property
    def is_full(self) -> bool:
        return not self._available

    def sync_age(self) -> float:
        if self._failure is not None:
            return math.inf
        return 0.0 if self._in_hand_since is None else trio.current_time() - self._in_hand_since

    @property
    def sync_count(self) -> int:
        return self._batches

    @property
    def sync_method(self) -> str:
        return "memory"

    # -- for its logs ------------------------------------------------------------------------------

    def _submit(self, write: _Write) -> None:
        if self._failure is None:
            self._queue.append(write)
            self._queued_bytes += write.size
            self._wake.set()
        elif write.done is not None:
            write.done.set()

    def _attach(self, group_id: GroupId, listener: WriteListener) -> None:
        self._listeners[group_id] = listener
        if self._failure is not None:
            listener.storage_failed(self._failure)
        elif not self._available:
            listener.space_changed(False)

    def _group(self, key: GroupKey) -> MemoryGroup:
        """Return a group's durable state.

        Raises:
            StorageError: ``closed``: the storage is closed or the group was removed.
        """
        if self._metal.owner is not self:
            raise StorageError("closed", IN_MEMORY, "the storage is closed")
        group = self._metal.groups.get(key.group_id)
        if group is None or group.record is None or group.record.key != key:
            raise StorageError("closed", IN_MEMORY, f"group {key} was removed")
        return group

    def _check_space(self) -> None:
        if not self._available:
            raise StorageError("full", IN_MEMORY, "no space left")


@attrs.define(eq=False)
class HeldLog(LogStorage):
    """The log of one replica, as its driver uses it.

    Removing the replica closes the log, because a new replica may reuse the key.

    The public methods perform the checks that every storage needs, and delegate to `_attach`,
    `_write` and `_compact`, which take the same arguments.
    """

    key: GroupKey
    me: Member
    """The replica, with the latest replica number submitted."""
    is_closed: bool = attrs.field(default=False, init=False)
    """The group was removed, or is about to be."""

    def attach(self, listener: WriteListener) -> None:
        self._check_open()
        self._attach(listener)

    def write(
        self,
        sequence: int,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        install: InstallSnapshot | None = None,
        me: Member | None = None,
    ) -> None:
        self._check_open()
        if me is not None:
            _group_log.check_number(self.me, me)
        self._write(sequence, hard_state, entries, install, me)
        self.me = me or self.me

    def compact(self, compaction: Compaction) -> None:
        self._check_open()
        self._compact(compaction)

    def _check_open(self) -> None:
        if self.is_closed:
            raise InvariantError(f"a write of {self.key}, which was removed")

    @abstractmethod
    def _attach(self, listener: WriteListener) -> None: ...

    @abstractmethod
    def _write(
        self,
        sequence: int,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        install: InstallSnapshot | None,
        me: Member | None,
    ) -> None: ...

    @abstractmethod
    def _compact(self, compaction: Compaction) -> None: ...


@attrs.define(eq=False)
class _MemoryLog(HeldLog):
    storage: PlainStorage
    group: MemoryGroup
    """Compared by identity: a later replica with the same key gets a new object."""
    _snapshots: MemorySnapshots = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._snapshots = MemorySnapshots(self.key, self._find, self.storage._check_space)

    def _attach(self, listener: WriteListener) -> None:
        self.storage._attach(self.key.group_id, listener)

    def _write(
        self,
        sequence: int,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        install: InstallSnapshot | None,
        me: Member | None,
    ) -> None:
        if not all(entry.record for entry in entries):
            raise InvariantError(f"an entry of {self.key} was handed to the log unsealed")
        new = tuple(entries)

        def change(group: MemoryGroup) -> None:
            group.write(hard_state, new, install)
            if me is not None:
                group.learn_number(me)

        self._submit(change, sequence, sum(len(entry.record) for entry in new))

    def _compact(self, compaction: Compaction) -> None:
        self._submit(lambda group: group.compact(compaction))

    def _find(self) -> MemoryGroup:
        """Return the group, or raise if it was removed or replaced by a later replica."""
        if self.is_closed or self.storage._group(self.key) is not self.group:
            raise StorageError("removed", IN_MEMORY, f"group {self.key} was removed")
        return self.group

    def _submit(
        self, change: Callable[[MemoryGroup], None], sequence: int | None = None, size: int = 0
    ) -> None:
        def carry_out() -> None:
            if self.storage._metal.groups.get(self.key.group_id) is self.group:
                change(self.group)  # else it was removed while this was queued

        self.storage._submit(_Write(self.key.group_id, carry_out, sequence, size))

    async def read(self, load: LoadEntries) -> tuple[Entry, ...]:
        await trio.lowlevel.checkpoint()
        return self._find().read(load)

    @property
    def snapshots(self) -> SnapshotStorage:
        return self._snapshots

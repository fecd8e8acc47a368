"""The committer: the task that implements group commit. It writes the queued data of all groups as
one batch, syncs once, and notifies each group once.

The next batch accumulates while one is being written, so a slower disk produces larger batches.
Writes are never delayed deliberately.

**Order.** If the queue exceeds one batch, groups are served round-robin (`FairQueue`). The writes
of one group stay in order. Nothing relies on the order between groups, because sequence numbers are
compared only within a group.

**Metadata.** A written batch is applied to the metadata index before any group is notified, so the
index reflects exactly the confirmed writes.

**Checkpoints.** A new file starts with a checkpoint of the whole index, in batches of its own. The
queue is paused meanwhile, so the index cannot change. To keep the pause short, metadata is encoded
incrementally in advance (`CheckpointCache`).

**States.** The log is in one of three states:

* *Open*: normal operation.
* *Full*: the disk has no space. Listeners are notified once. The current batch is retried until it
  fits, and later writes wait. Nothing is lost.
* *Failed* (`failure` is set; permanent): a sync failed, or a write exceeded
  `shutdown_write_timeout`, in any log of this storage. Unconfirmed writes may or may not be on
  disk. They are not retried, because a second sync can succeed although the data was lost.

A write that is inconsistent with a group's earlier writes fails only that group. Recovery reaches
the same result at the next start.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from typing import Final, TypeAlias

import attrs
import trio

from .._errors import StorageError
from .._fairness import FairQueue
from .._types import GroupId
from .._wakeup import Wakeup
from ._contract import GroupRecord, StorageConfig, WriteListener
from ._disk import NoSpaceError
from ._disk_wrappers import HungError, Shutdown
from ._group_metadata import Tombstone
from ._log_file import LogFile, WrittenBatch
from ._metadata_index import BatchBody, MetadataIndex
from ._read_pacer import ReadBudget
from ._segment import encode_end_of_checkpoint

CHECKPOINT_BATCH_BYTES = 1 << 20
# Yield to other tasks after this many items, each of which takes a few microseconds.
GROUPS_PER_YIELD = 256
WRITES_PER_YIELD = 1024


def _do_nothing() -> None:
    pass


@attrs.define(eq=False)
class SyncPoint:
    """Tracks a queued segment that other work depends on: the creation or removal of a group, a
    compaction, or a move of entries.

    Its batch is synced even without `sync_on_write`, because files are removed once it is durable.
    Cancelling `wait` does not cancel the write.
    """

    on_durable: Callable[[], None] = _do_nothing
    """Called once the segment is durable and applied to the metadata index."""
    on_end: Callable[[], None] = _do_nothing
    """Called after `on_durable`, or when the group or the log has failed."""
    _done: trio.Event = attrs.Factory(trio.Event)
    _error: StorageError | None = None

    async def wait(self) -> None:
        await self._done.wait()
        if self._error is not None:
            raise self._error

    def durable(self) -> None:
        if not self._done.is_set():
            self.on_durable()
            self._done.set()
            self.on_end()

    def fail(self, error: StorageError) -> None:
        if not self._done.is_set():
            self._error = error
            self._done.set()
            self.on_end()


# Group id, segments, sequence number (0 unless it is a group's write), sync point. NB: a plain
# tuple, because one is created for every write.
_Item: TypeAlias = tuple[GroupId, bytes, int, SyncPoint | None]


class SharedLogState:
    """The state shared by all logs of a storage. They are on one disk, so a full disk or a failure
    affects them all.

    Args:
        write_slots: held by a log while it writes. This limits concurrent writes, and keeps the
            time spent waiting for a slot out of `sync_age`.
    """

    def __init__(
        self, shutdown: Shutdown, write_slots: AbstractAsyncContextManager[object] | None = None
    ) -> None:
        self.shutdown = shutdown
        self.write_slots = nullcontext() if write_slots is None else write_slots
        self.stretch: AbstractContextManager[object] = nullcontext()
        """Entered around the `WriteListener.persisted` calls of each batch."""
        self.read_budget = ReadBudget()
        self.committers: list[Committer] = []
        self.listeners: dict[GroupId, WriteListener] = {}
        self.failure: StorageError | None = None
        """The reason why the logs no longer accept writes."""
        self.queued_bytes = 0
        """The size of all unconfirmed writes, including the batches in flight."""
        self.full = set[Committer]()
        """The logs that are waiting for disk space."""
        self.writing: dict[Committer, float] = {}
        """The start time of each batch in flight, oldest first."""

    def sync_age(self) -> float:
        if self.failure is not None:
            return math.inf
        return trio.current_time() - next(iter(self.writing.values())) if self.writing else 0.0

    def set_full(self, committer: Committer, full: bool) -> None:
        """Record whether a log is out of space. Groups are notified when the first log runs out,
        and when the last one recovers.
        """
        was_full = bool(self.full)
        (self.full.add if full else self.full.discard)(committer)
        if bool(self.full) != was_full:
            for listener in list(self.listeners.values()):
                listener.space_changed(was_full)

    def fail(self, error: StorageError) -> None:
        """Fail all logs, and notify all groups once."""
        if self.failure is None:
            self.drop(error)
            for listener in list(self.listeners.values()):
                listener.storage_failed(error)

    def drop(self, error: StorageError) -> None:
        """Stop accepting writes, and fail all pending sync points."""
        self.failure = self.failure or error
        for committer in self.committers:
            committer.drop(self.failure)


class Committer:
    """A log's write queue, and the task that drains it."""

    def __init__(
        self,
        log: LogFile,
        metadata_index: MetadataIndex,
        config: StorageConfig,
        shared: SharedLogState,
    ) -> None:
        self.on_new_file: Callable[[], None] = _do_nothing
        """Called when a new file's checkpoint is complete, so older files may be removable."""
        self._shared_state = shared
        shared.committers.append(self)
        self._log = log
        self._metadata_index = metadata_index
        self._config = config
        self._queue = FairQueue[GroupId, _Item]()
        self._batch: list[_Item] = []
        self._batch_bytes = 0
        self._wakeup = Wakeup()
        self._scope: trio.CancelScope  # set by `serve`

    # -- called by groups (non-blocking) -----------------------------------------------------------

    def attach(self, group_id: GroupId, listener: WriteListener) -> None:
        """Set a group's listener. If the log has failed or the disk is full, notify it now."""
        shared = self._shared_state
        shared.listeners[group_id] = listener
        if shared.failure is not None:
            listener.storage_failed(shared.failure)
        elif shared.full:
            listener.space_changed(False)

    def detach(self, group_id: GroupId) -> None:
        self._shared_state.listeners.pop(group_id, None)

    def submit(
        self, group_id: GroupId, data: bytes, sequence: int = 0, sync_point: SyncPoint | None = None
    ) -> None:
        """Queue segments of one group. If the log has failed, drop them and fail `sync_point`."""
        shared = self._shared_state
        if shared.failure is not None:
            if sync_point is not None:
                sync_point.fail(shared.failure)
            return
        size = len(data)
        self._queue.put(group_id, (group_id, data, sequence, sync_point), size)
        shared.queued_bytes += size
        if self._wakeup.task is not None:
            self._wakeup.set()

    @property
    def failure(self) -> StorageError | None:
        """The reason why the log no longer accepts writes."""
        return self._shared_state.failure

    @property
    def is_full(self) -> bool:
        """Whether this log is waiting for disk space."""
        return self in self._shared_state.full

    # -- the task ----------------------------------------------------------------------------------

    async def serve(self) -> None:
        """Drain the queue until cancelled.

        *Cancellation:* the batch in flight is completed and confirmed first, until the `Shutdown`
        deadline. `SharedLogState.drop` discards the rest of the queue.
        """
        shared = self._shared_state
        try:
            # NB: one scope is reused to shield all batches. Creating a scope costs about as much as
            # the rest of the work for a small batch.
            with shared.shutdown.bound() as self._scope:
                self._scope.shield = False
                await self._work()
        except HungError as error:
            text = f"a write hung: {error.strerror}"
            shared.fail(StorageError("hung", self._log.directory, text))
            await trio.sleep_forever()

    async def _work(self) -> None:
        while True:
            if not self._queue.count or self._shared_state.failure is not None:
                await self._wakeup.wait()
                continue
            queue = self._queue
            self._batch_bytes = queue.size
            self._batch = queue.take(self._config.batch_bytes_max, may_exceed=True)
            self._batch_bytes -= queue.size
            await self._commit_batch()
            # Encode part of the next checkpoint now, so that no write has to wait for all of it.
            cache = self._metadata_index.checkpoint_cache
            while cache.prepare(self._log.fullness, GROUPS_PER_YIELD):  # noqa: ASYNC110  # incremental work, not polling
                await trio.lowlevel.checkpoint()
            if self._queue.count:
                # Let other tasks run first: groups with more to write, and senders, which would
                # otherwise compete with the disk thread for the GIL. Under steady load, this is
                # also the loop's only cancellation point.
                await trio.lowlevel.checkpoint()

    async def _commit_batch(self) -> None:
        """Write one batch, retrying while the disk is full. Return when it is confirmed or the log
        has failed.
        """
        group_ids, segments, _, all_sync_points = zip(*self._batch, strict=True)
        groups, sync_points = set(group_ids), [*filter(None, all_sync_points)]
        while (written := await self._write(groups, segments, sync=bool(sync_points))) is None:
            self._scope.shield = False
            if self.failure is not None:
                return
            self._set_full(True)
            await trio.sleep(self._config.space_poll_interval)
        self._scope.shield = False
        failed = await self._apply(groups, written)
        if self._shared_state.failure is not None:
            return  # another log has failed, and all groups were notified
        if self._shared_state.full:
            self._set_full(False)
        self._confirm(sync_points, failed)

    async def _apply(self, groups: set[GroupId], written: WrittenBatch) -> list[GroupId]:
        """Apply the batch to the metadata index, yielding every `WRITES_PER_YIELD` writes. Return
        the groups that failed.
        """
        file, offset, data, start, end = written
        failed: list[GroupId] = []
        for position in range(WRITES_PER_YIELD, len(self._batch), WRITES_PER_YIELD):
            piece = self._batch[position - WRITES_PER_YIELD : position]
            following = start + sum(len(data) for _, data, _, _ in piece)
            failed += self._metadata_index.apply(
                BatchBody(groups, file, offset, data, start, following, offset)
            )
            start = following
            with trio.CancelScope(shield=True):
                await trio.lowlevel.checkpoint()
        return failed + self._metadata_index.apply(
            BatchBody(groups, file, offset, data, start, end, offset)
        )

    async def _write(
        self, groups: set[GroupId], segments: Sequence[bytes], *, sync: bool
    ) -> WrittenBatch | None:
        """Write the batch, preceded by a checkpoint if the file is new. Return None if the disk is
        full or the log has failed. This turns the shield on; the caller turns it off.
        """
        shared = self._shared_state
        async with shared.write_slots:
            if shared.failure is not None:
                return None
            shared.writing[self] = trio.current_time()
            self._scope.shield = True
            try:
                if self._log.is_full:
                    await self._log.start_file()
                    self._metadata_index.add_file(self._log.end.number)
                if not self._log.end.checkpoint_size:
                    await self._write_checkpoint()
                return await self._log.append(groups, segments, sync=sync)
            except NoSpaceError:
                pass
            except OSError as error:
                text = (
                    f"writing or syncing failed ({error.strerror or error}): unconfirmed writes"
                    " may or may not be on the disk"
                )
                shared.fail(StorageError("io", self._log.directory, text))
            finally:
                del shared.writing[self]
        return None

    async def _write_checkpoint(self) -> None:
        """Write the metadata index. Each batch is synced, so only the last one can be torn."""
        groups: list[GroupId] = []
        segments: list[bytes] = []
        count = size = 0
        # NB: recovery must not start from a checkpoint that omits a corrupt group. The group could
        # then be re-created empty, and vote twice in one term.
        is_whole = not self._metadata_index.has_corruption
        for group_id, metadata in self._metadata_index.checkpoint_cache.take_all():
            groups.append(group_id)
            segments.append(metadata)
            size += len(metadata)
            count += 1
            if size >= CHECKPOINT_BATCH_BYTES:
                await self._log.append(groups, segments, sync=True)
                groups, segments, size = [], [], 0
            if count % GROUPS_PER_YIELD == 0:
                await trio.lowlevel.checkpoint()
        segments.append(encode_end_of_checkpoint(count, is_whole=is_whole))
        await self._log.append(groups, segments, sync=True)
        self._log.finish_checkpoint()
        if is_whole:
            self._metadata_index.files.set_complete(self._log.end.number)
        self.on_new_file()

    def _confirm(self, sync_points: list[SyncPoint], failed: list[GroupId]) -> None:
        batch, self._batch = self._batch, []
        # A listener needs only its group's last sequence number, and a dict keeps the last value.
        last = {group_id: sequence for group_id, _, sequence, _ in batch if sequence}
        self._shared_state.queued_bytes -= self._batch_bytes
        for group_id in failed:
            self._report_failure(group_id, batch)
            last.pop(group_id, None)
        for sync_point in sync_points:
            sync_point.durable()
        find_listener = self._shared_state.listeners.get
        with self._shared_state.stretch:
            for group_id, sequence in last.items():
                listener = find_listener(group_id)
                if listener is not None:
                    listener.persisted(sequence)

    def _report_failure(self, group_id: GroupId, batch: list[_Item]) -> None:
        """Fail a group's listener and sync points. No further write of that group is confirmed."""
        failure = self._metadata_index.by_group[group_id].failure
        if failure is None:
            return
        for its_group, _, _, sync_point in batch:
            if sync_point is not None and its_group == group_id:
                sync_point.fail(failure)
        listener = self._shared_state.listeners.pop(group_id, None)
        if listener is not None:
            listener.storage_failed(failure)

    def _set_full(self, full: bool) -> None:
        if full != self.is_full:
            self._shared_state.set_full(self, full)

    def drop(self, error: StorageError) -> None:
        """Drop all unconfirmed writes, and fail their sync points."""
        dropped, self._batch = self._batch + self._queue.take_all(), []
        self._shared_state.queued_bytes -= sum(len(data) for _, data, _, _ in dropped)
        for _, _, _, sync_point in dropped:
            if sync_point is not None:
                sync_point.fail(error)


GroupChange: TypeAlias = GroupRecord | Tombstone
"""The creation or the removal of a group."""


@attrs.define(eq=False)
class PendingGroupChanges:
    """Group creations and removals that are queued but not yet durable, at most one per group.

    A change completes even if the caller that waits for it is cancelled.

    Args:
        on_removed: called once a tombstone is durable.
    """

    _on_removed: Callable[[GroupId], None]
    _in_flight: dict[GroupId, tuple[GroupChange, SyncPoint]] = attrs.Factory(dict)

    def removal(self, group_id: GroupId) -> Tombstone | None:
        """Return a group's pending tombstone, if any. Such a group must already be treated as
        removed, because writes after the tombstone would be lost.
        """
        change, _ = self._in_flight.get(group_id, (None, None))
        return change if isinstance(change, Tombstone) else None

    async def wait_for_others(self, group_id: GroupId, change: GroupChange | None = None) -> None:
        """Wait for a change that an earlier, cancelled caller left pending, so that a replica is
        never created while its removal is in flight.

        Args:
            change: a pending change equal to this one is not waited for.
        """
        await trio.lowlevel.checkpoint()
        while (in_flight := self._in_flight.get(group_id)) is not None and in_flight[0] != change:
            await in_flight[1].wait()

    async def write(self, committer: Committer, change: GroupChange, data: bytes) -> None:
        """Write a change and wait until it is durable. Join an identical pending change if there is
        one.
        """
        group_id = change.key.group_id
        in_flight = self._in_flight.get(group_id)
        if in_flight is not None and in_flight[0] == change:
            sync_point = in_flight[1]
        else:
            # NB: the sync point must not refer to itself, because `gc.freeze` would keep the cycle
            # forever.
            sync_point = SyncPoint(lambda: self._settle(group_id, change))
            self._in_flight[group_id] = (change, sync_point)
            committer.submit(group_id, data, sync_point=sync_point)
        await sync_point.wait()

    def _settle(self, group_id: GroupId, change: GroupChange) -> None:
        if isinstance(change, Tombstone):
            self._on_removed(group_id)
        if self._in_flight.get(group_id, (None, None))[0] is change:
            del self._in_flight[group_id]


SETTLE_SECONDS: Final = 1.0
"""The interval at which `settle` checks whether the disk has become full."""


async def settle(log: LogFile, metadata_index: MetadataIndex, committer: Committer) -> None:
    """Wait until everything in the metadata index is durable. With `sync_on_write` it always is;
    otherwise this forces a sync.

    On a full disk there is nothing to wait for: truncating the batch that did not fit has already
    synced the file.

    Raises:
        StorageError: the log has failed.
    """
    group_id = next(iter(metadata_index.by_group), None)
    if log.sync_on_write or group_id is None or committer.is_full:
        return
    sync_point = SyncPoint()
    committer.submit(group_id, b"", sync_point=sync_point)
    while not committer.is_full:
        with trio.move_on_after(SETTLE_SECONDS):
            await sync_point.wait()
            return

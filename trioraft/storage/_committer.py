"""The committer: one task that writes what all groups have queued. It writes one batch, syncs once,
and tells each group once.

While a batch is being written, the next one gathers. So the slower the disk is, the larger the
batches are. Nothing is delayed on purpose.

**Order.** If more is queued than fits into one batch, the groups take turns, write by write
(`FairQueue`). The writes and marks of one group never overtake each other. Between groups there is
no order that anything relies on, since sequence numbers are compared within a group only.

**The table.** A written batch is applied to the table of groups before any group is told. So what
is confirmed is in the table, and nothing else is.

**Checkpoints.** A new file gets the whole table as its checkpoint before any batch. The checkpoint
takes a few batches of its own. The queue waits meanwhile, so the table does not change. To keep
that wait short, rows are encoded beforehand, a few at a time between the batches, while the rest of
the old file fills.

**States.** The log is in one of three states:

* *Open*: as above.
* *Full*: the disk has no space. Nothing is lost and nothing is confirmed. All listeners have been
  told, once. The batch that found no room is tried again until there is some, and the others wait
  behind it.
* *Failed* (`failure` is set), for ever: a sync failed, or a write did not end within
  `shutdown_write_timeout` of a shutdown, here or in another log of the same storage. What was
  handed over and not confirmed may or may not be on the disk. It is not written again: a second
  sync of the same data could succeed and prove nothing.

If a group writes something that cannot follow what it wrote before, only that group fails. Its row
says so, as it will at the next start.

The parts: `Mark`, a segment with consequences; `Common`, what several logs share; `Committer`;
`GroupMarks`, how groups are made and removed; and `settle`, which waits until the disk has what the
table knows.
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
from ._segment import encode_end_of_checkpoint

CHECKPOINT_BATCH_BYTES = 1 << 20
# Other tasks get their turn (a checkpoint of Trio) after so many rows or writes. Each row or write
# takes a few microseconds.
GROUPS_PER_YIELD = 256
WRITES_PER_YIELD = 1024


def _do_nothing() -> None:
    pass


@attrs.define(eq=False)
class SyncPoint:
    """A segment on which something else depends: a group is made or removed, a log is cut, or
    entries are moved.

    A mark is synced even without `sync_on_write`, because files are removed once it is durable. A
    caller that waits for a mark may be cancelled; the mark is written all the same.
    """

    on_durable: Callable[[], None] = _do_nothing
    """Called once the mark is on stable storage and applied to the table."""
    on_end: Callable[[], None] = _do_nothing
    """Called after `on_durable`, or when the mark has failed, together with its group or with
    the log.
    """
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


# The group, its segments, the sequence number of the write (0: it is no write), and the mark. NB: a
# plain tuple, since there is one for each write of each group.
_Item: TypeAlias = tuple[GroupId, bytes, int, SyncPoint | None]


class SharedLogState:
    """What the logs of a storage share. They are on one disk, so a full disk or a failure concerns
    them all.

    Args:
        turns: held by a log while it writes. So only as many logs write at the same time as the
            disk can serve, and the time that a log waits for its turn is no time of the disk.
    """

    def __init__(
        self, shutdown: Shutdown, write_slots: AbstractAsyncContextManager[object] | None = None
    ) -> None:
        self.shutdown = shutdown
        self.write_slots = nullcontext() if write_slots is None else write_slots
        self.stretch: AbstractContextManager[object] = nullcontext()
        """Groups hear within it that their writes are durable."""
        self.committers: list[Committer] = []
        self.listeners: dict[GroupId, WriteListener] = {}
        self.failure: StorageError | None = None
        """Why the logs take nothing now."""
        self.queued_bytes = 0
        """What was handed over and is not confirmed, including the batches that are being written.
        """
        self.full = set[Committer]()
        """The logs that find no space."""
        self.writing: dict[Committer, float] = {}
        """When the disk got the batches that are being written, the oldest first."""

    def sync_age(self) -> float:
        if self.failure is not None:
            return math.inf
        return trio.current_time() - next(iter(self.writing.values())) if self.writing else 0.0

    def set_full(self, committer: Committer, full: bool) -> None:
        """Note whether a log finds no space. The groups are told when the first log finds none, and
        when all have some again.
        """
        was_full = bool(self.full)
        (self.full.add if full else self.full.discard)(committer)
        if bool(self.full) != was_full:
            for listener in list(self.listeners.values()):
                listener.space_changed(was_full)

    def fail(self, error: StorageError) -> None:
        """Let all logs fail, and tell all groups, once."""
        if self.failure is None:
            self.drop(error)
            for listener in list(self.listeners.values()):
                listener.storage_failed(error)

    def drop(self, error: StorageError) -> None:
        """Take nothing from now on, and tell all marks."""
        self.failure = self.failure or error
        for committer in self.committers:
            committer.drop(self.failure)


class Committer:
    """The queue of a log and the task that empties it."""

    def __init__(
        self,
        log: LogFile,
        metadata_index: MetadataIndex,
        config: StorageConfig,
        shared: SharedLogState,
    ) -> None:
        self.on_new_file: Callable[[], None] = _do_nothing
        """Called when a new file has its checkpoint: older files may be cleaned now."""
        self._shared_state = shared
        shared.committers.append(self)
        self._log = log
        self._metadata_index = metadata_index
        self._config = config
        self._queue = FairQueue[GroupId, _Item]()
        self._batch: list[_Item] = []
        self._batch_bytes = 0
        self._wakeup = Wakeup()
        self._scope: trio.CancelScope  # since `serve`

    # -- what groups call: nothing here waits ------------------------------------------------------

    def attach(self, group_id: GroupId, listener: WriteListener) -> None:
        """Set the listener for a group's writes. If the log has failed or the disk is full, the
        listener is told at once.
        """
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
        """Queue segments of one group. After a failure nothing is queued, and `mark` fails at
        once.
        """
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
        """Why the log takes nothing now."""
        return self._shared_state.failure

    @property
    def is_full(self) -> bool:
        """Whether this log finds no space."""
        return self in self._shared_state.full

    # -- the task ----------------------------------------------------------------------------------

    async def serve(self) -> None:
        """Empty the queue until cancelled.

        *Cancellation:* the batch that is being written is finished and confirmed first, within the
        bound of `Shutdown`. What is still queued is for `Common.drop`.
        """
        shared = self._shared_state
        try:
            # NB: this scope shields each batch, one after the other. To make a scope takes as long
            # as most of the other work for a small batch.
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
            # Do a part of the work of the next checkpoint, so that no write waits long for all of
            # it.
            while self._metadata_index.checkpoint_cache.prepare(
                self._log.fullness, GROUPS_PER_YIELD
            ):  # noqa: ASYNC110  # no polling: it works, in pieces
                await trio.lowlevel.checkpoint()
            if self._queue.count:
                # Other tasks run first: groups that have something to write, and senders, which
                # would contend with a thread of the disk for the interpreter. Under steady load
                # this is also the only statement of the loop that notices a cancellation.
                await trio.lowlevel.checkpoint()

    async def _commit_batch(self) -> None:
        """See one batch through: write it, and try again while the disk is full. Return when the
        batch is confirmed or the log has failed.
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
            return  # another log has failed meanwhile, and all groups were told
        if self._shared_state.full:
            self._set_full(False)
        self._confirm(sync_points, failed)

    async def _apply(self, groups: set[GroupId], written: WrittenBatch) -> list[GroupId]:
        """Apply the batch to the table, in pieces of `WRITES_PER_CHECKPOINT` writes. Return the
        groups that failed in it.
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
        """Write the batch. In a new file, write the checkpoint first. Return None if the disk is
        full or the log has failed. The caller ends the shield that this begins.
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
                    f"writing or syncing failed ({error.strerror or error}): what was not confirmed"
                    " may or may not be on the disk"
                )
                shared.fail(StorageError("io", self._log.directory, text))
            finally:
                del shared.writing[self]
        return None

    async def _write_checkpoint(self) -> None:
        """Write the whole table, in batches of its own. Each of them is synced, so that only the
        last one can ever be torn.
        """
        groups: list[GroupId] = []
        segments: list[bytes] = []
        count = size = 0
        # NB: a restart must not begin with a checkpoint that lacks a refused group: the group would
        # come back empty, and could vote a second time.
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
        # The last sequence number of each group is all that its listener needs. A dict keeps the
        # last value.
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
        """Tell the listener and the marks of a group that it has failed. From now on nothing of
        that group is confirmed.
        """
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
        """Drop all that is not confirmed, and tell its marks."""
        dropped, self._batch = self._batch + self._queue.take_all(), []
        self._shared_state.queued_bytes -= sum(len(data) for _, data, _, _ in dropped)
        for _, _, _, sync_point in dropped:
            if sync_point is not None:
                sync_point.fail(error)


GroupChange: TypeAlias = GroupRecord | Tombstone
"""What a mark says: that a group is there, or that it was removed."""


@attrs.define(eq=False)
class PendingGroupChanges:
    """The marks that make and remove groups, while they are on their way to the log: at most one
    for each group.

    The caller waits for its mark. If the caller is cancelled, the mark is finished all the same.

    Args:
        on_removed: called once a tombstone is durable.
    """

    _on_removed: Callable[[GroupId], None]
    _in_flight: dict[GroupId, tuple[GroupChange, SyncPoint]] = attrs.Factory(dict)

    def removal(self, group_id: GroupId) -> Tombstone | None:
        """Return the tombstone of a group if it is on its way to the log. The group already
        counts as removed everywhere: what came behind the tombstone would be lost.
        """
        change, _ = self._in_flight.get(group_id, (None, None))
        return change if isinstance(change, Tombstone) else None

    async def wait_for_others(self, group_id: GroupId, change: GroupChange | None = None) -> None:
        """Wait until the mark that an earlier, cancelled caller began is finished. So a replica is
        never made between a removal and its tombstone.

        Args:
            subject: a mark that says exactly this is not waited for.
        """
        await trio.lowlevel.checkpoint()
        while (in_flight := self._in_flight.get(group_id)) is not None and in_flight[0] != change:
            await in_flight[1].wait()

    async def write(self, committer: Committer, change: GroupChange, data: bytes) -> None:
        """Write a mark and wait for it. If an earlier, cancelled caller has begun the same mark,
        wait for that one.
        """
        group_id = change.key.group_id
        in_flight = self._in_flight.get(group_id)
        if in_flight is not None and in_flight[0] == change:
            sync_point = in_flight[1]
        else:
            # NB: the mark must not refer to itself. `gc.freeze` would keep such a cycle for ever.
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
"""While `settle` waits for a mark, it looks once in so many seconds whether the disk became
full.
"""


async def settle(log: LogFile, metadata_index: MetadataIndex, committer: Committer) -> None:
    """Wait until the disk has what the table knows. With `sync_on_write` it always has; otherwise a
    mark brings a sync of all that came before the mark.

    A full disk takes no mark. But then nothing is left to be synced: cutting off what found no
    space was a sync, too.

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

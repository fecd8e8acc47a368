"""Snapshots the groups of users' classes when a node stops cleanly, so that the code of the next
start has almost nothing to replay.

The snapshots are taken after the groups, the listener and the transport have stopped. Peers and
clients have moved on by then, and no command follows a snapshot. Only the storage still runs.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Final

import attrs
import trio

from .._errors import RaftError, StorageError
from .._tasks import without_cancelled
from .._types import EntryId, GroupId
from ..group import Driver, replays_user_code, supports_snapshots
from ..storage import DirectoryStorage, LogStorage, MultiRaftStorage
from ._config import NodeContext

_log = logging.getLogger("trioraft.node")

_WRITING_SHARE: Final = 0.9
"""The part of the time for writing snapshots. The rest is for entering them into the log."""

_WRITERS_PER_THREAD: Final = 4
"""A small snapshot mostly waits for syncs, which the file system combines if they overlap."""


class FinalSnapshots:
    """Knows which groups a clean stop may have to snapshot, and takes those snapshots."""

    def __init__(self, given: NodeContext) -> None:
        self._storage, self._config = given.storage, given.config
        self._groups: dict[GroupId, Driver] = {}
        self._is_enabled, self._failures = True, 0
        self.storage_scope: Final = trio.CancelScope()
        """The storage runs in it. Once there is a group to snapshot, it outlives a cancellation."""

    def add(self, group: Driver) -> None:
        """Note a group that has started."""
        machine = group.machine
        if self._is_enabled and replays_user_code(machine) and supports_snapshots(machine):
            self._groups[group.id] = group
            self.storage_scope.shield = True

    def remove(self, group_id: GroupId) -> None:
        self._groups.pop(group_id, None)

    def disable(self) -> None:
        """Take no snapshots, so that the stop can stand for a crash."""
        self._is_enabled = self.storage_scope.shield = False
        self._groups.clear()

    async def catch_up(self) -> None:
        """Let followers, here and on nodes that stop too, apply the entries that they have.

        A follower may not know yet that an acknowledged command is committed. It would first apply
        it after the restart, with the new code and without a record to compare with.
        """
        behind = [
            (group, group.core.log.last_index)
            for group in self._groups.values()
            if group.applier.applied_index < group.core.log.last_index
            and group.leader is not None
            and not group.is_leader
        ]
        for group, _ in behind:
            group.request_commit()
        config = self._config
        with trio.move_on_after(min(config.shutdown_timeout, config.election_timeout / 2)):
            if any(
                group.is_leader and group.core.has_commit_to_tell and len(group.members()) > 1
                for group in self._groups.values()
            ):
                await trio.sleep(config.heartbeat_interval)  # the next node heartbeat tells them
            for group, index in behind:
                with suppress(RaftError):
                    await group.applier.wait_applied(index)

    async def take(self) -> None:
        """Snapshot the stopped groups that have commands to replay, those with the most first.

        *Cancellation:* is delayed until they are done, or for `shutdown_timeout`.
        """
        storage, seconds = self._storage, self._config.shutdown_timeout
        if not (self._groups and seconds):
            return
        if not storage.has_room or storage.sync_age() >= self._config.election_timeout:
            return  # the disk is full, has failed or hangs
        deadline = trio.current_time() + seconds
        groups = [
            group
            for group in self._groups.values()
            if group.prepare_final_snapshot() and storage.recovered[group.id].record is not None
        ]
        if not groups:
            return
        groups.sort(key=lambda group: group.core.snapshot.index - group.applier.applied_index)
        count = min(len(groups), _WRITERS_PER_THREAD * self._config.snapshot_threads)
        if isinstance(storage, DirectoryStorage):
            storage.stop_within(seconds, count)
        waiting, done = iter(groups), list[Driver]()
        with trio.CancelScope(deadline=deadline, shield=True):
            async with trio.open_nursery() as flushes, trio.open_nursery() as writers:
                writers.cancel_scope.deadline = deadline - seconds * (1 - _WRITING_SHARE)
                for _ in range(count):
                    writers.start_soon(self._write, waiting, flushes, done)
        if len(done) == len(groups):
            _log.info("groups snapshotted so that they replay nothing: %d", len(done))
        else:
            _log.warning(
                "took snapshots of %d of %d groups within shutdown_timeout (%g s), and %d failed:"
                " the others replay their commands at the next start",
                *(len(done), len(groups), seconds, self._failures),
            )

    async def _write(
        self, groups: Iterator[Driver], flushes: trio.Nursery, done: list[Driver]
    ) -> None:
        for group in groups:
            previous = group.core.snapshot
            if await group.taker.take_final():
                flushes.start_soon(self._flush, group, previous, done)
            else:
                self._failures += 1

    async def _flush(self, group: Driver, previous: EntryId, done: list[Driver]) -> None:
        with suppress(StorageError):
            if isinstance(group.log, LogStorage):
                await group.log.flush()
            done.append(group)
            # The cleaner may stop too soon. A custom storage may not have flushed at all.
            if previous.index and isinstance(self._storage, DirectoryStorage):
                await group.log.snapshots.remove(previous)


async def serve_storage(
    storage: MultiRaftStorage, scope: trio.CancelScope, *, task_status: trio.TaskStatus[None]
) -> None:
    with scope:
        await storage.serve(task_status=task_status)


@attrs.define
class StorageNursery:
    nursery: trio.Nursery
    final_snapshots: FinalSnapshots | None = None


@asynccontextmanager
async def storage_nursery() -> AsyncIterator[StorageNursery]:
    """Open the storage's nursery. If the block ends or is cancelled, take the final snapshots."""
    async with trio.open_nursery() as nursery:
        outer, is_clean = StorageNursery(nursery), True
        try:
            yield outer
        except BaseException as error:
            # A task that failed, for example by `KeyboardInterrupt`, may have run half a command.
            is_clean = without_cancelled(error) is None
            raise
        finally:
            if (final := outer.final_snapshots) is not None:
                try:
                    if is_clean and not nursery.cancel_scope.cancel_called:
                        await final.take()  # noqa: ASYNC102  # it is shielded
                finally:
                    final.storage_scope.cancel()

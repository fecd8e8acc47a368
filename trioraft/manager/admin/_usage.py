"""Ranks a node's groups by size and by write rate.

- A group's **rate** is the growth of its log between two samples, which every replica sees. An
  entry with a batch counts once for each call.
- Its **size** is that of its latest snapshot and its log on this node's disk. Sizes are measured
  only while reports are requested, and again only after the group has changed.
"""

from __future__ import annotations

import heapq
import math
from contextlib import suppress
from itertools import islice
from operator import itemgetter
from typing import Final

import trio

from ..._errors import RaftError
from ..._types import DIRECTORY, EntryId, GroupId, Index
from ...group import Driver
from ...observe import Event, Instrument, RoleChanged, SnapshotSaved
from .._config import NodeContext
from .._hosting import Hosting
from ._monitor import HealthMonitor

TOP: Final = 5
"""The number of groups in each ranking, which bounds the number of metric series."""

_WINDOW: Final = 15.0
"""Seconds between samples. A rate covers one to two windows."""
_FRESH: Final = 1.0
"""Seconds for which a ranking is reused, per thousand groups that it has to visit."""
_BATCH: Final = 256
"""The number of groups measured without a pause."""


def _writes(group: Driver) -> int:
    return group.core.log.last_index + group.applier.extra_calls


class GroupUsage(Instrument):
    """Finds the largest and the busiest groups of a node."""

    def __init__(self, given: NodeContext, hosting: Hosting, monitor: HealthMonitor) -> None:
        self._storage, self._hosting, self._monitor = given.storage, hosting, monitor
        self._older: dict[GroupId, tuple[float, int]] = {}
        self._newer: dict[GroupId, tuple[float, int]] = {}
        """The last two samples: the time and the `_writes` of each running group."""
        self._sizes: dict[GroupId, int] = {}
        self._measured_at: dict[GroupId, Index] = {}
        self._snapshots: dict[GroupId, tuple[EntryId, int]] = {}
        self._unread: dict[GroupId, EntryId] = {}
        """Snapshots from before the node's start, whose sizes are not known yet."""
        self._stale: set[GroupId] | None = None
        self._has_work, self._measuring = trio.Event(), trio.Lock()
        self._ranked_at = -math.inf
        self.largest: list[tuple[GroupId, int]] = []
        """Sizes in bytes, largest first."""
        self.busiest: list[tuple[GroupId, float]] = []
        """Writes per second, highest first."""
        given.announcer.add(self)

    def on_event(self, event: Event) -> None:
        if isinstance(event, SnapshotSaved):
            self._snapshots[event.group_id] = event.at, event.size
            self._measured_at.pop(event.group_id, None)
        elif isinstance(event, RoleChanged) and event.group_id in self._hosting.running:
            writes = _writes(self._hosting.running[event.group_id])
            self._older.setdefault(event.group_id, (trio.current_time(), writes))

    async def run(self) -> None:
        """Sample the logs' lengths, and finish the measurements that `update` leaves, until
        cancelled.
        """
        while True:  # noqa: ASYNC913  # the inner loop runs at least once
            due = trio.current_time() + _WINDOW
            while trio.current_time() < due:
                with trio.move_on_at(due):
                    await self._has_work.wait()
                if self._has_work.is_set():
                    self._has_work = trio.Event()
                    with self._monitor.logging_errors():
                        await self.complete()
                    await trio.sleep(_FRESH)
            self._sample()

    def _sample(self) -> None:
        now, running = trio.current_time(), self._hosting.running
        known = self._older | self._newer
        self._older = {each: known[each] for each in known.keys() & running.keys()}
        self._newer = {each.id: (now, _writes(each)) for each in running.values()}
        for gone in self._snapshots.keys() - running.keys() - self._sizes.keys():
            del self._snapshots[gone]

    def update(self) -> None:
        """Refresh the rankings. With many changed groups, a later call sees the rest of them."""
        fresh = _FRESH * max(1, len(self._hosting.running) / 1000)
        if trio.current_time() >= self._ranked_at + fresh:
            self._measure_some(stale := self._find_stale())
            self._rank()
            if stale or self._unread:
                self._has_work.set()

    async def complete(self) -> None:
        """Refresh the rankings from all groups."""
        async with self._measuring:
            stale = self._find_stale()
            for _ in range(0, len(stale), _BATCH):
                self._measure_some(stale)
                await trio.sleep(0.001)
            for group_id, at in list(self._unread.items()):
                size = 0
                with suppress(RaftError):  # the snapshot or the group has been removed since
                    reader = await self._storage.get_log_storage(group_id).snapshots.open(at)
                    size = reader.size
                    reader.close()
                if self._snapshots.get(group_id, (at,))[0].index <= at.index:
                    self._snapshots[group_id] = at, size
                self._measure(group_id)
            self._rank()

    def _find_stale(self) -> set[GroupId]:
        if self._stale is None:
            self._stale = {*self._storage.recovered}
        running, measured = self._hosting.running, self._measured_at
        self._stale |= measured.keys() - running.keys()
        self._stale.update(
            group_id
            for group_id, group in running.items()
            if measured.get(group_id) != group.core.log.last_index
        )
        # A group that was never opened is removed without any sign.
        self._stale.update(group_id for group_id, _ in self.largest)
        return self._stale

    def _measure_some(self, stale: set[GroupId]) -> None:
        for group_id in list(islice(stale, _BATCH)):
            stale.remove(group_id)
            self._measure(group_id)

    def _measure(self, group_id: GroupId) -> None:
        self._unread.pop(group_id, None)
        self._measured_at.pop(group_id, None)
        found = self._storage.recovered.get(group_id)
        if found is None or found.record is None or found.failure is not None:
            self._sizes.pop(group_id, None)
            return
        durable = found.durable
        at, size = self._snapshots.get(group_id, (EntryId(0, 0), 0))
        if at.index < durable.snapshot.index:
            self._unread[group_id] = durable.snapshot
        self._sizes[group_id] = durable.log_bytes + (size if durable.snapshot.index else 0)
        if group_id in self._hosting.running:
            self._measured_at[group_id] = durable.outline.last_index

    def _rank(self) -> None:
        now = self._ranked_at = trio.current_time()
        running = self._hosting.running
        rates = (
            (group_id, (_writes(group) - writes) / max(now - then, 1))
            for group_id, (then, writes) in self._older.items()
            if (group := running.get(group_id)) is not None and group_id != DIRECTORY
        )
        sizes = (each for each in self._sizes.items() if each[0] != DIRECTORY and each[1])
        self.busiest = heapq.nlargest(TOP, (each for each in rates if each[1] > 0), itemgetter(1))
        self.largest = heapq.nlargest(TOP, sizes, itemgetter(1))

"""What a node remembers for its reports (`_report`), and nothing else of the node needs.

- **Groups in trouble.** No report may look at all groups, as there may be thousands. So a group is
  looked at only while it is *in doubt*: it has just started, it has no leader, its replicas differ,
  or its callers wait and nothing moves. Events and groups say so (`HealthMonitor.doubt`). A group
  that is
  in doubt is looked at again and again, until it is well. All of them have had their turn within
  `REPORT_AGE_MAX`, and so much may an answer be out of date. A group that only has a warning may
  stay like that for months, so it is checked again only while reports are being made.
- **Who leads**, counted from the changes of roles.
- **The latest events** (`Chronicle`), numbered. Each reader has a place in them, and no queue of
  its own. So a slow reader costs nothing, and sees by the numbers what it has missed.
- **The stages of a write** (`WriteLatency`). At times, one proposal of one busy group is followed
  with the eyes only: how long until it is durable here, committed, and applied. Nothing is added to
  the way of a proposal.

Its tasks sleep while no group is in doubt and no report was asked for lately.
"""

from __future__ import annotations

import itertools
import logging
import math
import statistics
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Final

import attrs
import trio

from ..._types import GroupId, Index, NodeId
from ...group import Trouble
from ...observe import (
    Announcer,
    Event,
    Instrument,
    ReplicaHealed,
    RoleChanged,
    SnapshotSaved,
    level_of,
)
from .._hosting import Hosting

REPORT_AGE_MAX: Final = 3.0
"""Seconds after which a report knows of a group that is in trouble, or is well again."""

_INTERVAL: Final = 0.1
"""Seconds between two looks at groups that are in doubt."""
_POLLS_PER_SWEEP: Final = 12
"""After so many looks, each group that is in doubt has been looked at. NB: a group may change just
after its turn, so two such rounds have to fit into `REPORT_AGE_MAX`.
"""
_BATCH_MIN: Final = 256
"""So many groups are looked at each time, even if fewer would do."""
_BUSY: Final = 4
"""So many busy groups are looked at as well, although nothing speaks against them."""

_WATCHED_SECONDS: Final = 15.0
"""Seconds after a report in which the next one is expected."""


@attrs.frozen
class Happening:
    """An event as readers of reports get it."""

    number: int
    """Counts the events of this start of the node, from 1."""
    time: float
    """Seconds since 1970."""
    level: str
    """``info``, ``warning`` or ``error``."""
    kind: str
    """The name of the event's class."""
    text: str
    group: GroupId | None
    node: NodeId | None


@attrs.define
class _Burst:
    """The events of one class within a second."""

    since: float
    count: int = 0
    suppressed: int = 0
    latest: Event | None = None


class Chronicle:
    """The latest events of a node. Many events of one class at once are shown as a few, and a
    number.
    """

    KEPT: Final = 512
    BURST_MAX: Final = 10
    """So many events of one class are kept within a second."""

    def __init__(self) -> None:
        self.last = 0
        """The number of the latest event."""
        self.version = 0
        """Counts the events, and the other changes that readers of reports should see at once."""
        self._kept: deque[Happening] = deque(maxlen=self.KEPT)
        self._bursts: dict[type[Event], _Burst] = {}
        self._news = trio.Event()

    def put(self, event: Event) -> None:
        now = trio.current_time()
        burst = self._bursts.get(type(event))
        if burst is None or now >= burst.since + 1:
            self.flush()
            burst = self._bursts[type(event)] = _Burst(now)
        burst.count += 1
        if burst.count > self.BURST_MAX:
            burst.suppressed, burst.latest = burst.suppressed + 1, event
        else:
            self._write(event)

    @property
    def has_rest(self) -> bool:
        """Whether events were left out that `flush` has yet to tell of."""
        return any(burst.suppressed for burst in self._bursts.values())

    def flush(self) -> None:
        """Tell how many events were left out in the bursts that are over."""
        for kind, burst in list(self._bursts.items()):
            if trio.current_time() >= burst.since + 1:
                del self._bursts[kind]
                if burst.latest is not None:
                    self._write(burst.latest, burst.suppressed - 1)

    def _write(self, event: Event, more: int = 0) -> None:
        self.last += 1
        self._kept.append(
            Happening(
                self.last,
                time.time(),
                logging.getLevelName(level_of(event)).lower(),
                type(event).__name__,
                f"{event} ({more} more like it)" if more else str(event),
                getattr(event, "group_id", None),
                getattr(event, "node_id", None),
            )
        )
        self.changed()

    def changed(self) -> None:
        """Wake the readers: a report would say something new."""
        self.version += 1
        self._news.set()

    def after(self, number: int) -> list[Happening]:
        """Return the events behind `number` that are still kept, oldest first."""
        unseen = min(self.last - number, len(self._kept))
        return list(islice(self._kept, len(self._kept) - unseen, None)) if unseen > 0 else []

    async def wait(self, version: int) -> None:
        """Wait until `version` is another one."""
        if self.version != version:
            await trio.lowlevel.checkpoint()
            return
        if self._news.is_set():
            self._news = trio.Event()
        await self._news.wait()


@attrs.frozen
class Stage:
    """Seconds that a part of the way of a write took."""

    median: float
    longest: float


class WriteLatency:
    """How long the writes of this leader took lately, by samples."""

    KEPT: Final = 60
    _SAMPLE_TIMEOUT: Final = 1.0
    """Seconds. A write that takes longer is no sample: it is trouble."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float, float]] = deque(maxlen=self.KEPT)

    def __len__(self) -> int:
        return len(self._samples)

    def summary(self) -> dict[str, Stage]:
        """Return the stages by name: ``disk`` and ``majority`` count from when the caller began to
        wait, and run at the same time; ``machine`` follows them.
        """
        return {
            name: Stage(statistics.median(times), max(times))
            for name, times in zip(
                ("disk", "majority", "machine"), zip(*self._samples, strict=True), strict=False
            )
        }

    async def follow(
        self, proposal: tuple[Index, float], progress: Callable[[], tuple[Index, Index, Index]]
    ) -> None:
        """Watch one proposal of a group until it is applied.

        Args:
            proposal: its index, and when its caller began to wait.
            progress: returns the last index that is durable, committed and applied.
        """
        index, begun = proposal
        if not math.isfinite(begun) or max(progress()) >= index:
            return  # when it came so far is not known
        passed: list[float | None] = [None, None, None]
        while None in passed:
            elapsed = trio.current_time() - begun
            for place, reached in enumerate(progress()):
                if reached >= index and passed[place] is None:
                    passed[place] = elapsed
            if elapsed > self._SAMPLE_TIMEOUT:
                return
            # NB: each look costs a step of this task. So the pauses grow with what is measured.
            await trio.sleep(max(0.001, elapsed / 8))
        disk, majority, machine = (seconds or 0.0 for seconds in passed)
        self._samples.append((disk, majority, max(0.0, machine - max(disk, majority))))


@attrs.frozen
class GroupProblem:
    """A group that is in trouble."""

    trouble: Trouble
    since: float
    """When that was noticed, on Trio's clock."""


class HealthMonitor(Instrument):
    """Finds the groups of a node that are in trouble, and collects what reports need."""

    def __init__(self, hosting: Hosting, busy: Collection[GroupId], announcer: Announcer) -> None:
        """
        Args:
            busy: groups that this node leads and that have committed something just now.
        """
        self._hosting, self._busy, self._announcer = hosting, busy, announcer
        announcer.add(self)
        self.chronicle: Final = Chronicle()
        self.stages: Final = WriteLatency()
        self.troubled: Final[dict[GroupId, GroupProblem]] = {}
        self.leading: Final[Counter[NodeId]] = Counter()
        """How many of the groups that run here each node leads, as far as this node knows."""
        self.behind: dict[NodeId, int] = {}
        """How many committed entries the members of busy groups lack at the most, by node."""
        self._leaders: dict[GroupId, NodeId] = {}
        self._suspects = set(hosting.corrupt())
        self._warned = set[GroupId]()  # troubled, but not in doubt until the next report
        self._sweep: list[GroupId] = []
        self._batch_size = 0
        self._watched_until = -math.inf
        self._called, self._is_asked = trio.Event(), trio.Event()

    def doubt(self, group_id: GroupId) -> None:
        """Look at a group until it is well."""
        self._suspects.add(group_id)
        self._called.set()

    def watch(self) -> None:
        """Note that a report is being made, and that others may follow. Some groups are looked at
        first: a node that has just started must not say that all is well.
        """
        self._watched_until = trio.current_time() + _WATCHED_SECONDS
        self._is_asked.set()
        if self._warned:
            self._suspects |= self._warned
            self._warned.clear()
            self._called.set()
        if self._suspects:
            self._poll_batch()

    # --- what happens -----------------------------------------------------------------------------

    def on_event(self, event: Event) -> None:
        if isinstance(event, RoleChanged):
            self._set_leader(event.group_id, event.leader)
            if event.leader is None:
                self.doubt(event.group_id)
                return  # the next leader is worth telling
        elif not isinstance(event, SnapshotSaved | ReplicaHealed):
            group_id: GroupId | None = getattr(event, "group_id", None)
            if group_id is not None:
                self.doubt(group_id)
        self.chronicle.put(event)
        if self.chronicle.has_rest:
            self._called.set()

    def group_stopped(self, group_id: GroupId) -> None:
        self._set_leader(group_id, None)
        if group_id in self._warned:
            self.doubt(group_id)

    def _set_leader(self, group_id: GroupId, leader: NodeId | None) -> None:
        before = self._leaders.pop(group_id, None)
        if before is not None:
            self.leading[before] -= 1
        if leader is not None:
            self._leaders[group_id] = leader
            self.leading[leader] += 1

    # --- its tasks --------------------------------------------------------------------------------

    async def run(self) -> None:
        """Look at the groups in doubt until cancelled."""
        while True:
            self._called = trio.Event()
            if not (self._suspects or self.chronicle.has_rest):
                await self._called.wait()
            await trio.sleep(_INTERVAL)
            with self._logging_errors():
                self.chronicle.flush()
                self._poll_batch()

    async def sample_busy_groups(self) -> None:
        """While reports are made, follow a write of a busy group each second, and see whether all
        members of some busy groups keep up. Runs until cancelled.
        """
        busy: list[GroupId] = []
        for count in itertools.count():
            if trio.current_time() >= self._watched_until:
                self._is_asked = trio.Event()
                await self._is_asked.wait()
            await trio.sleep(1)
            first = count % (len(self._busy) or 1)
            # If none is busy just now, those that were are looked at again.
            busy = list(islice(self._busy, first, first + _BUSY)) or busy
            with self._logging_errors():
                running = self._hosting.running
                groups = [group for group_id in busy if (group := running.get(group_id))]
                self.behind = {}
                for group in groups:
                    self.doubt(group.id)
                    for node_id, lag in group.lags().items():
                        self.behind[node_id] = max(lag, self.behind.get(node_id, 0))
                if groups and (proposal := groups[0].proposals.newest()) is not None:
                    await self.stages.follow(proposal, groups[0].progress)

    @contextmanager
    def _logging_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001  # a broken observer must not stop the node
            self._announcer.log_failure("lookout", "a look at the groups failed", error)

    def _poll_batch(self) -> None:
        if not self._sweep:
            self._sweep = list(self._suspects)
            self._batch_size = max(_BATCH_MIN, len(self._sweep) // _POLLS_PER_SWEEP + 1)
        batch, self._sweep = self._sweep[: self._batch_size], self._sweep[self._batch_size :]
        now, before = trio.current_time(), len(self.troubled)
        for group_id in batch:
            trouble = self._hosting.find_trouble(group_id)
            self._warned.discard(group_id)
            if trouble is None:
                self._suspects.discard(group_id)
                self.troubled.pop(group_id, None)
            elif (known := self.troubled.get(group_id)) is None or known.trouble is not trouble:
                since = now if known is None or known.trouble.is_warning else known.since
                self.troubled[group_id] = GroupProblem(trouble, since)
            since = now if trouble is None else self.troubled[group_id].since
            self._hosting.inquiries.follow(group_id, trouble, now - since)
            if trouble is not None and trouble.is_warning:
                self._suspects.discard(group_id)
                self._warned.add(group_id)
        if len(self.troubled) != before:
            self.chronicle.changed()

"""The health monitor collects the data for status reports (`_report`).

- **Groups with problems.** A node can have thousands of groups, so reports must not scan them all.
  Only *suspect* groups are polled: those that just started, have no leader, have diverged, or have
  stalled callers. Events and groups flag them with `HealthMonitor.doubt`, and they stay suspect
  until they are healthy. A report is at most `REPORT_AGE_MAX` out of date. A warning can persist
  for months, so a group with only warnings is polled only while reports are being requested.
  No event announces that a replica lags or a warning has ended, so a slow sweep flags those groups.
- **Leader counts**, maintained from role changes.
- **Recent events** (`EventHistory`), numbered. Readers keep a cursor instead of a queue, so a slow
  reader costs nothing and sees a gap in the numbers.
- **Write latency** (`WriteLatency`). The monitor periodically samples one proposal and polls until
  it is durable, committed and applied, so writes do no extra work.

Except for that sweep and `Resources`, its tasks sleep while no group is suspect and no report has
been requested recently.
"""

from __future__ import annotations

import itertools
import logging
import math
import statistics
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Set as AbstractSet
from contextlib import contextmanager
from itertools import islice
from typing import Final

import attrs
import trio

from ..._types import GroupId, Index, NodeId
from ...core import why_behind, why_not_promoted
from ...group import Driver, Trouble, find_warnings
from ...observe import (
    Announcer,
    Event,
    Instrument,
    Observable,
    ReplicaHealed,
    RoleChanged,
    SnapshotSaved,
    level_of,
)
from ...storage import MultiRaftStorage
from .._hosting import Hosting
from ._resources import Resources
from ._volatile import find_volatility

_log = logging.getLogger("trioraft.node")

REPORT_AGE_MAX: Final = 3.0
"""Seconds within which reports reflect that a group has a problem or has recovered."""

_INTERVAL: Final = 0.1
"""Seconds between polls of the suspect groups."""
_POLLS_PER_SWEEP: Final = 12
"""The number of polls that cover all suspect groups once. NB: a group can change just after it was
polled, so two such sweeps must fit in `REPORT_AGE_MAX`.
"""
_BATCH_MIN: Final = 256
"""The minimum batch size of a poll."""
_BUSY: Final = 4
"""The number of busy groups that are sampled even though they are not suspect."""

_SWEPT_PER_SECOND: Final = 500
"""The number of running groups checked for lag each second."""

_WATCHED_SECONDS: Final = 15.0
"""Seconds for which sampling continues after a report."""


@attrs.frozen
class RecordedEvent:
    """An event in the form that ``/events`` serves."""

    number: int
    """The event's sequence number, starting at 1 each time the node starts."""
    time: float
    """The Unix time of the event."""
    level: str
    """``info``, ``warning`` or ``error``."""
    kind: str
    """The name of the event's class."""
    text: str
    group: GroupId | None
    node: NodeId | None
    group_name: str | None = None


@attrs.define
class _Burst:
    """The events of one class within a second."""

    since: float
    count: int = 0
    suppressed: int = 0
    latest: Event | None = None


class EventHistory:
    """A node's recent events. A burst of one class is cut to its first events and a count."""

    KEPT: Final = 512
    BURST_MAX: Final = 10
    """The maximum number of events kept per class and second."""

    def __init__(self) -> None:
        self.last = 0
        """The number of the latest event."""
        self._version = Observable(0)
        self._kept: deque[RecordedEvent] = deque(maxlen=self.KEPT)
        self._bursts: dict[type[Event], _Burst] = {}

    @property
    def version(self) -> int:
        """Incremented by each event, and by other changes that readers should see promptly."""
        return self._version.value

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
        """Whether there are suppressed events that `flush` has not summarized yet."""
        return any(burst.suppressed for burst in self._bursts.values())

    def flush(self) -> None:
        """Summarize the suppressed events of bursts that have ended."""
        for kind, burst in list(self._bursts.items()):
            if trio.current_time() >= burst.since + 1:
                del self._bursts[kind]
                if burst.latest is not None:
                    self._write(burst.latest, burst.suppressed - 1)

    def _write(self, event: Event, more: int = 0) -> None:
        self.last += 1
        self._kept.append(
            RecordedEvent(
                self.last,
                time.time(),
                logging.getLevelName(level_of(event)).lower(),
                type(event).__name__,
                f"{event} ({more} more like it)" if more else str(event),
                getattr(event, "group_id", None),
                getattr(event, "node_id", None),
                getattr(event, "group_name", None),
            )
        )
        self.changed()

    def changed(self) -> None:
        """Wake the readers, because the report has changed."""
        self._version.value += 1

    def after(self, number: int) -> list[RecordedEvent]:
        """Return the retained events after `number`, oldest first."""
        unseen = min(self.last - number, len(self._kept))
        return list(islice(self._kept, len(self._kept) - unseen, None)) if unseen > 0 else []

    async def wait(self, version: int) -> None:
        """Wait until the version differs from `version`."""
        await self._version.wait_value(lambda current: current != version)


@attrs.frozen
class Stage:
    """The latency of one stage of a write, in seconds."""

    median: float
    longest: float


class WriteLatency:
    """Recent samples of write latency for groups that this node leads."""

    KEPT: Final = 60
    _AGE_MAX: Final = 120.0
    """Seconds. Older samples are dropped, so that an idle node does not report a past slowdown."""
    _SAMPLE_TIMEOUT: Final = 1.0
    """Seconds. A slower write is reported as a problem instead of being sampled."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, tuple[float, float, float]]] = deque(maxlen=self.KEPT)

    def __len__(self) -> int:
        return len(self._recent())

    def _recent(self) -> list[tuple[float, float, float]]:
        oldest = trio.current_time() - self._AGE_MAX
        return [sample for taken, sample in self._samples if taken > oldest]

    def summary(self) -> dict[str, Stage]:
        """Return the latency of each stage.

        ``disk`` and ``majority`` run concurrently from the start of the call. ``machine`` follows
        them.
        """
        return {
            name: Stage(statistics.median(times), max(times))
            for name, times in zip(
                ("disk", "majority", "machine"), zip(*self._recent(), strict=True), strict=False
            )
        }

    async def follow(
        self, proposal: tuple[Index, float], progress: Callable[[], tuple[Index, Index, Index]]
    ) -> None:
        """Poll one proposal until it is applied, and record a sample.

        Args:
            proposal: its index, and the time at which the call started.
            progress: returns the group's durable, committed and applied indexes.
        """
        index, begun = proposal
        if not math.isfinite(begun) or max(progress()) >= index:
            return  # too late to time the stages
        passed: list[float | None] = [None, None, None]
        while None in passed:
            elapsed = trio.current_time() - begun
            for place, reached in enumerate(progress()):
                if reached >= index and passed[place] is None:
                    passed[place] = elapsed
            if elapsed > self._SAMPLE_TIMEOUT:
                return
            # NB: each poll costs a task switch, so back off in proportion to the elapsed time.
            await trio.sleep(max(0.001, elapsed / 8))
        disk, majority, machine = (seconds or 0.0 for seconds in passed)
        sample = (disk, majority, max(0.0, machine - max(disk, majority)))
        self._samples.append((trio.current_time(), sample))


@attrs.frozen
class GroupProblem:
    """A group's current problem."""

    trouble: Trouble
    since: float
    """When it was first noticed, on Trio's clock."""


def _may_lag(group: Driver) -> bool:
    """Return whether the local state machine, or a member of a group led here, is far behind."""
    core = group.core
    return (
        group.backlog.delay * 1000 >= core.timing.election_timeout
        or why_behind(core, group.host.now()) is not None
        or why_not_promoted(core, group.host.now()) is not None
    )


class HealthMonitor(Instrument):
    """Finds the groups that have problems, and collects the data for status reports."""

    def __init__(self, hosting: Hosting, busy: Collection[GroupId], announcer: Announcer) -> None:
        """`busy` is a live view of the groups that this node leads and that just committed."""
        self._hosting, self._busy, self._announcer = hosting, busy, announcer
        announcer.add(self)
        self.event_history: Final = EventHistory()
        self.stages: Final = WriteLatency()
        self.troubled: Final[dict[GroupId, GroupProblem]] = {}
        self.leading: Final[Counter[NodeId]] = Counter()
        """The number of local running groups that each node is known to lead."""
        self.behind: dict[NodeId, int] = {}
        """Each node's largest lag in committed entries, over the sampled busy groups."""
        self._leaders: dict[GroupId, NodeId] = {}
        self._suspects = set(hosting.corrupt())
        self._warned = set[GroupId]()  # have warnings; not polled until the next report
        self._sweep: list[GroupId] = []
        self._batch_size = 0
        self._watched_until = -math.inf
        self._called = trio.Event()
        self.on_doubt: Callable[[GroupId], None] = lambda group_id: None
        """Called when a group becomes suspect, stops or is removed."""
        self.volatility: str | None = None
        """The warning about a data directory that is in memory."""
        self.resources: Final = Resources()
        self._stored: set[GroupId] | None = None
        self._uncounted = set[GroupId]()

    def check_storage(self, storage: MultiRaftStorage) -> None:
        """Warn if the storage, which has just been opened, would not survive a reboot."""
        self.volatility = find_volatility(storage)
        if self.volatility is not None:
            _log.warning("%s", self.volatility)

    def doubt(self, group_id: GroupId) -> None:
        """Mark a group as suspect, so that it is polled until it is healthy."""
        self._suspects.add(group_id)
        if self._stored is not None:
            self._uncounted.add(group_id)
        self.on_doubt(group_id)
        self._called.set()

    def stored(self) -> AbstractSet[GroupId]:
        """Return the groups that have a replica on this node, open or not."""
        hosting = self._hosting
        if self._stored is None:
            self._stored = {*hosting.on_disk()}
        # Looking up a closed group is costly, but one that is opened or removed becomes suspect.
        for each in self._uncounted:
            if each in hosting.opened or hosting.key_of(each) or hosting.failure_of(each):
                self._stored.add(each)
            else:
                self._stored.discard(each)
        self._uncounted.clear()
        return self._stored

    def watch(self) -> None:
        """Note that a report is being built, and start sampling for later ones.

        Polls a batch immediately, so that a node that just started is not reported as healthy.
        """
        self._watched_until = trio.current_time() + _WATCHED_SECONDS
        if self._warned:
            self._suspects |= self._warned
            self._warned.clear()
            self._called.set()
        if self._suspects:
            self._poll_batch()

    # --- events -----------------------------------------------------------------------------------

    def on_event(self, event: Event) -> None:
        if isinstance(event, RoleChanged):
            self._set_leader(event.group_id, event.leader)
            if event.leader is None:
                self.doubt(event.group_id)
                return  # record only the next leader
        elif not isinstance(event, SnapshotSaved | ReplicaHealed):
            group_id: GroupId | None = getattr(event, "group_id", None)
            if group_id is not None:
                self.doubt(group_id)
        self.event_history.put(event)
        if self.event_history.has_rest:
            self._called.set()

    def group_stopped(self, group_id: GroupId) -> None:
        self._set_leader(group_id, None)
        self.on_doubt(group_id)
        if group_id in self._warned:
            self.doubt(group_id)

    def _set_leader(self, group_id: GroupId, leader: NodeId | None) -> None:
        before = self._leaders.pop(group_id, None)
        if before is not None:
            self.leading[before] -= 1
        if leader is not None:
            self._leaders[group_id] = leader
            self.leading[leader] += 1

    # --- tasks ------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Poll the suspect groups until cancelled."""
        while True:
            self._called = trio.Event()
            if not (self._suspects or self.event_history.has_rest):
                await self._called.wait()
            await trio.sleep(_INTERVAL)
            with self.logging_errors():
                self.event_history.flush()
                self._poll_batch()

    async def sample(self) -> None:
        """Once a second, sweep some running groups, which keeps `troubled` current for the peers.
        While reports are being requested, also sample write latency and follower lag. Runs until
        cancelled.
        """
        busy, unswept = list[GroupId](), list[GroupId]()
        for count in itertools.count():
            await trio.sleep(1)
            unswept = unswept or [*self._hosting.running]
            batch, unswept = unswept[:_SWEPT_PER_SECOND], unswept[_SWEPT_PER_SECOND:]
            with self.logging_errors():
                self._sweep_running(batch)
                if trio.current_time() < self._watched_until:
                    first = count % (len(self._busy) or 1)
                    # If no group is busy right now, reuse the previous sample.
                    busy = list(islice(self._busy, first, first + _BUSY)) or busy
                    await self._sample_busy(busy)

    def _sweep_running(self, group_ids: list[GroupId]) -> None:
        for group in filter(None, map(self._hosting.running.get, group_ids)):
            has_recovered = group.id in self._warned and not any(find_warnings(group))
            if has_recovered or _may_lag(group):
                self.doubt(group.id)

    async def _sample_busy(self, group_ids: list[GroupId]) -> None:
        groups = [*filter(None, map(self._hosting.running.get, group_ids))]
        self.behind = {}
        for group in groups:
            self.doubt(group.id)
            for node_id, lag in group.lags().items():
                self.behind[node_id] = max(lag, self.behind.get(node_id, 0))
        if groups and (proposal := groups[0].proposals.newest()) is not None:
            await self.stages.follow(proposal, groups[0].progress)

    @contextmanager
    def logging_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001  # a monitoring bug must not stop the node
            self._announcer.log_failure(
                "health monitor", "the health monitor failed to check the groups", error
            )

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
            self.event_history.changed()

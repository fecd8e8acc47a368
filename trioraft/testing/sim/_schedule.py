"""The input and the output of a simulation, and the simulated network.

A `Schedule` is an immutable description of a run: the cluster, the network conditions, the faults
and the client load. Within one version of trioraft, a seed always yields the same schedule.
`Schedule.calm` creates a fault-free one for scripted tests.

A `Trace` stores the events of a run, and formats them only when it is read. The line ``n1@2 -> n2
AppendEntries 5@1 [6@2]`` shows the sender and its term, the receiver, and the message. `Statistics`
summarizes a run.
"""

from __future__ import annotations

import hashlib
import random
import statistics
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import attrs

from ..._types import NOTHING, GroupId, Millis, NodeId
from ...core import (
    AppendEntries,
    AppendEntriesReply,
    Attach,
    AttachRefused,
    CommitNotice,
    CommitRequest,
    Committed,
    Detach,
    Entry,
    GroupConfig,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    OtherGroup,
    PreVote,
    PreVoteReply,
    Removed,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
    Timing,
)
from ._applier import LEVELS
from ._disk import Scheduler


@attrs.frozen(kw_only=True)
class Weather:
    """The network conditions on a link. Probabilities are per thousand."""

    delay: tuple[Millis, Millis] = (1, 5)
    """The range of the delay, in milliseconds."""
    loss: int = 0
    duplicate: int = 0
    """The probability of an extra copy. It applies again after each copy."""
    straggle: int = 0
    """The probability of an extra delay of up to 20 times the maximum."""


CALM = Weather()
HISTORY_KEPT = 1500
"""How many past packets are kept for `SimulatedNetwork.replay`."""


class SimulatedNetwork:
    """Carries packets between nodes, with random delay, loss, duplication and partitions.

    Unlike the real transport, it also reorders and duplicates packets. The core must tolerate that.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        generator: random.Random,
        deliver: Callable[[NodeId, NodeId, object], None],
    ) -> None:
        """
        Args:
            deliver: called as ``deliver(source, target, packet)`` when a packet arrives.
        """
        self._scheduler = scheduler
        self._random = generator
        self._deliver = deliver
        self.weather = CALM
        self.link_weather: dict[tuple[NodeId, NodeId], Weather] = {}
        self.drops: Callable[[NodeId, NodeId, Any], bool] | None = None
        """For scripted tests: called with source, target and packet, and returns whether to drop
        it.
        """
        self._cuts: Counter[tuple[NodeId, NodeId]] = Counter()
        self._history: deque[tuple[NodeId, NodeId, object]] = deque(maxlen=HISTORY_KEPT)
        self.sent = 0

    def send(self, source: NodeId, target: NodeId, packet: object) -> bool:
        """Send a packet. Return False if it was dropped."""
        self.sent += 1
        self._history.append((source, target, packet))
        link = (source, target)
        if self._cuts.get(link) or (self.drops is not None and self.drops(source, target, packet)):
            return False
        weather = self.link_weather.get(link, self.weather)
        draw = self._random.random
        if weather.loss and draw() * 1000 < weather.loss:
            return False
        self._dispatch(weather, source, target, packet)
        while weather.duplicate and draw() * 1000 < weather.duplicate:
            self._dispatch(weather, source, target, packet)
        return True

    def _dispatch(self, weather: Weather, source: NodeId, target: NodeId, packet: object) -> None:
        low, high = weather.delay
        # NB: this is the simulator's most frequent draw, and `randint` costs three times as much.
        delay = low + int(self._random.random() * (high - low + 1))
        if weather.straggle and self._random.random() * 1000 < weather.straggle:
            delay += int(self._random.random() * 20 * high)
        self._scheduler.call_in(delay, self._deliver, source, target, packet)

    def cut(self, source: NodeId, target: NodeId) -> None:
        """Drop all packets from `source` to `target`. Each call must be undone by one `mend`."""
        self._cuts[source, target] += 1

    def mend(self, source: NodeId, target: NodeId) -> None:
        if self._cuts[source, target] > 0:
            self._cuts[source, target] -= 1

    def is_cut(self, source: NodeId, target: NodeId) -> bool:
        return self._cuts.get((source, target), 0) > 0

    def heal(self) -> None:
        """End all partitions and restore calm conditions. Packets in flight are unaffected."""
        self._cuts.clear()
        self.link_weather.clear()
        self.weather = CALM
        self.drops = None

    def replay(
        self, count: int, delay_max: Millis, wanted: Callable[[object], bool] = lambda _packet: True
    ) -> int:
        """Resend up to `count` random past packets that `wanted` accepts. Return how many were
        sent.
        """
        old = [sent for sent in self._history if wanted(sent[2])]
        count = min(count, len(old))
        for place in sorted(self._random.sample(range(len(old)), count)):
            source, target, packet = old[place]
            self._scheduler.call_in(
                self._random.randint(0, delay_max), self._deliver, source, target, packet
            )
        return count


FAULT_WEIGHTS: dict[str, int] = {
    "crash": 10,
    "crash_all": 2,
    "crash_in_recovery": 3,
    "pause": 6,
    "cut": 5,
    "one_way_cut": 5,
    "isolate": 4,
    "deaf": 3,
    "mute": 2,
    "partition": 4,
    "bridge": 3,
    "storm": 5,
    "slow_link": 3,
    "slow_disk": 5,
    "stuck_disk": 3,
    "full_disk": 3,
    "slow_apply": 2,
    "replay": 5,
    "ghosts": 3,
    "crash_leader": 5,
    "churn": 3,
    "absence": 6,
    "slow_reads": 4,
    "fork": 4,
    "seesaw": 3,
    "late_answers": 3,
    "revenants": 3,
}
"""The relative frequency of each fault. The faults are implemented in `_faults`."""

VOTERS = (3, 3, 3, 3, 3, 3, 5, 5, 5, 1, 2, 4, 7)
LEARNERS = (0, 0, 0, 0, 0, 0, 1, 1, 2)
TIMEOUTS: tuple[Millis, ...] = (1000, 3000)
"""The election timeouts to choose from when nodes have different settings."""


class Fault(NamedTuple):
    """One scheduled fault."""

    at: Millis
    kind: str
    lasts: Millis
    seed: int
    """The seed for the details, such as the affected nodes and the severity."""


class Load(NamedTuple):
    """A burst of commands and reads."""

    at: Millis
    group: GroupId
    sizes: tuple[int, ...]
    reads: tuple[str, ...] = ()
    """The level of each read."""


class Change(NamedTuple):
    """A scheduled membership change or leadership transfer."""

    at: Millis
    group: GroupId
    seed: int


@attrs.frozen(kw_only=True)
class Schedule:
    """The description of a simulation, fixed before it runs."""

    seed: int
    voters: int = 3
    learners: int = 0
    spares: int = 0
    """The number of nodes that are initially not members of any group."""
    groups: int = 1
    timing: Timing = attrs.field(factory=Timing)
    config: GroupConfig = attrs.field(factory=GroupConfig)
    election_timeouts: tuple[Millis, ...] = ()
    """If not empty, nodes have different settings. At each start, a node draws one of these
    timeouts, and whether it supports leases. `timing` has the longest timeout.
    """
    clock_rates: tuple[int, ...] = ()
    """The rate of each node's clock, per thousand. Missing values are 1000."""
    weather: Weather = CALM
    """The network conditions during the fault phase."""
    sync_ms: tuple[Millis, Millis] = (1, 3)
    duration: Millis = 20_000
    """Faults and load end at this time."""
    faults: tuple[Fault, ...] = ()
    loads: tuple[Load, ...] = ()
    changes: tuple[Change, ...] = ()
    changes_voters: bool = False
    """Whether membership changes affect voters as well as learners."""
    transfers: tuple[Change, ...] = ()
    session_chance: int = 0
    """The probability, per thousand, that a command is sent in a session."""
    has_durable_machine: bool = False
    """Whether state machines store their own state."""
    snapshot_chance: int = 0
    """The probability, per thousand, of an early snapshot after entries are applied."""
    snapshot_ms: tuple[Millis, Millis] = (1, 20)
    """The range of the time to write a snapshot."""
    read_ms: tuple[Millis, Millis] = (0, 2)
    """The range of the delay before a disk read, and again before its result reaches the core."""
    trim_chance: int = 0
    """The probability, per thousand steps, that the node's log cache is full."""
    left_dead: tuple[NodeId, ...] = ()
    """A minority of voters that stays down in the liveness phase."""
    left_full: tuple[NodeId, ...] = ()
    """A minority of voters whose disks stay full until the final command is acknowledged."""
    completions_first: bool = False
    """Whether a step handles completions before messages, like the real inbox, rather than in order
    of arrival.
    """
    short_way: int = 1000
    """The probability, per thousand steps, that the core may use its fast path
    (`core/_fast_path.py`).
    """
    commit_request_chance: int = 0
    """The probability, per thousand steps, that a caller waits on a follower (`CommitRequest`)."""
    has_former_lives: bool = False
    """Whether some nodes were members before, under other replica numbers whose messages still
    arrive.
    """

    @classmethod
    def calm(cls, seed: int, **changes: object) -> Schedule:
        """Return a schedule without faults or load, with the given fields changed."""
        return cls(seed=seed, **changes)  # type: ignore[arg-type]  # the fields above, by name

    @classmethod
    def draw(
        cls, seed: int, *, operations: int = 210, faults: int = 10, duration: Millis = 20_000
    ) -> Schedule:
        """Generate a schedule from a seed.

        Args:
            operations: the minimum number of client operations.
            faults: the minimum number of faults.
            duration: how long faults and load last, in simulated milliseconds.
        """
        draw = random.Random(seed)
        voters = draw.choice(VOTERS)
        learners = draw.choice(LEARNERS)
        groups = 2 if voters <= 3 and draw.random() < 0.2 else 1
        heartbeat = draw.choice((100, 200, 200))
        has_former_lives = draw.random() < 0.3
        # NB: `has_former_lives` uses replica numbers beyond the end of the log. Members added later
        # would get lower numbers, so it excludes membership changes.
        is_changing = not has_former_lives and voters <= 5 and draw.random() < 0.7
        changes_voters = is_changing and draw.random() < 0.7
        has_durable_machine = draw.random() < 0.4
        spares = draw.choice((1, 1, 2)) if is_changing else 0
        config = _draw_limits(draw)
        # No node can stay down if the final voters are unknown.
        left_dead = () if changes_voters else _draw_dead(draw, voters)
        schedule = cls(
            seed=seed,
            voters=voters,
            learners=learners,
            spares=spares,
            groups=groups,
            timing=Timing(
                heartbeat_interval=heartbeat, election_timeout=draw.choice((1000, 1000, 1500))
            ),
            config=config,
            clock_rates=tuple(draw.randint(990, 1010) for _ in range(voters + learners + spares)),
            weather=_draw_weather(draw),
            sync_ms=draw.choice(((1, 3), (1, 10), (2, 40))),
            duration=duration,
            faults=_draw_faults(draw, faults + draw.randint(0, 6), duration),
            loads=_draw_loads(
                draw, operations, groups, duration, LEVELS if config.lease_reads else LEVELS[:2]
            ),
            changes=_draw_changes(draw, draw.randint(4, 20), groups, duration)
            if is_changing
            else (),
            changes_voters=changes_voters,
            left_dead=left_dead,
            transfers=_draw_changes(draw, draw.randint(0, 4), groups, duration),
            has_durable_machine=has_durable_machine,
            # The stored state of a durable state machine does not include the session table.
            session_chance=0 if has_durable_machine else draw.choice((0, 300, 700)),
            snapshot_chance=draw.choice((0, 10, 50)),
            snapshot_ms=draw.choice(((1, 20), (1, 20), (20, 800))),
            read_ms=draw.choice(((0, 2), (0, 30), (1, 300))),
            trim_chance=draw.choice((0, 0, 20)),
            completions_first=draw.random() < 0.5,
            short_way=(1000, 500, 0, 1000)[seed % 4],
            # NB: the injected bugs are calibrated to the first 300 seeds (`Plant.within`).
            commit_request_chance=(0, 300, 0, 1000)[seed % 4] if seed >= 300 else 0,
            has_former_lives=has_former_lives,
            left_full=() if changes_voters or left_dead else _draw_dead(draw, voters),
        )
        if draw.random() < 0.6:
            return schedule
        longest = attrs.evolve(schedule.timing, election_timeout=max(TIMEOUTS))
        # NB: nodes with a short timeout win most elections. Extra transfers let the others lead
        # too.
        return attrs.evolve(
            schedule,
            timing=longest,
            election_timeouts=TIMEOUTS,
            transfers=_draw_changes(draw, 12, groups, duration),
        )


def _draw_limits(draw: random.Random) -> GroupConfig:
    """Generate the group configuration.

    Half of all schedules have limits so tight that windows fill up, appends are split and proposals
    are rejected. Most compact their logs often, and keep few entries in memory.
    """
    config = GroupConfig(
        snapshot_entries=draw.choice((4, 10, 25, 60)),
        keep_entries=draw.choice((0, 0, 2, 10)),
        stream_hold_entries=draw.choice((0, 5, 30, 1_000_000)),
        log_memory_bytes_max=draw.choice((1, 1, 1500, 8 << 20)),
        promotion_lag_max=draw.choice((0, 3, 50, 4096)),
        lease_reads=draw.random() < 0.4,
        # This must exceed the difference between the clock rates in `Schedule.draw`.
        lease_drift_percent=draw.choice((3, 10)),
        sessions_max=draw.choice((1, 2, 4096)),
    )
    if draw.random() < 0.5:
        return config
    return attrs.evolve(
        config,
        append_bytes_max=draw.choice((1, 64, 400)),
        window_messages=draw.choice((1, 2, 8)),
        window_bytes=draw.choice((1, 200, 4000)),
        uncommitted_bytes_max=draw.choice((300, 2000, 1 << 20)),
        apply_bytes_max=draw.choice((1, 100, 1 << 20)),
    )


def _draw_weather(draw: random.Random) -> Weather:
    if draw.random() < 0.4:
        return CALM
    return Weather(
        delay=draw.choice(((1, 5), (1, 30), (5, 80))),
        loss=draw.choice((0, 5, 30, 100)),
        duplicate=draw.choice((0, 10, 100)),
        straggle=draw.choice((0, 10, 30)),
    )


def _draw_faults(draw: random.Random, count: int, duration: Millis) -> tuple[Fault, ...]:
    kinds, weights = list(FAULT_WEIGHTS), list(FAULT_WEIGHTS.values())
    faults = [
        Fault(
            at=draw.randint(duration // 40, duration - duration // 40),
            kind=kind,
            lasts=draw.choice(
                (draw.randint(1, 300), draw.randint(300, 2500), draw.randint(1000, 5000))
            ),
            seed=draw.getrandbits(32),
        )
        for kind in draw.choices(kinds, weights, k=count)
    ]
    return tuple(sorted(faults))


def _draw_loads(
    draw: random.Random, operations: int, groups: int, duration: Millis, levels: Sequence[str]
) -> tuple[Load, ...]:
    """Generate bursts of one to ten commands and a few reads, at random times."""
    loads: list[Load] = []
    size_max = draw.choice((12, 60, 300))
    while operations > 0:
        burst = min(operations, draw.choice((1, 1, 2, 4, 10)))
        sizes = tuple(draw.randint(8, size_max) for _ in range(burst))
        reads = tuple(draw.choices(levels, k=draw.choice((0, 1, 1, 2, 4))))
        loads.append(Load(draw.randint(500, duration - 100), draw.randrange(groups), sizes, reads))
        operations -= burst
    return tuple(sorted(loads))


def _draw_changes(
    draw: random.Random, count: int, groups: int, duration: Millis
) -> tuple[Change, ...]:
    changes = [
        Change(draw.randint(1000, duration - 500), draw.randrange(groups), draw.getrandbits(32))
        for _ in range(count)
    ]
    return tuple(sorted(changes))


def _draw_dead(draw: random.Random, voters: int) -> tuple[NodeId, ...]:
    most = (voters - 1) // 2
    if not most or draw.random() < 0.7:
        return ()
    return tuple(sorted(draw.sample(range(1, voters + 1), draw.randint(1, most))))


def _entries(entries: tuple[Entry, ...]) -> str:
    if len(entries) > 8:
        return f"[{entries[0]} .. {entries[-1]}]"
    return "[" + " ".join(map(str, entries)) + "]"


def render_message(message: Message) -> str:
    """Format a message on one line, for traces and golden scripts."""
    head = f"{message.source}@{message.term} -> {message.target} {type(message).__name__}"
    return f"{head} {_details(message)}".rstrip()


def _details(message: Message) -> str:
    match message:
        case PreVote() | RequestVote():
            return f"{message.last}" + (" transfer" if getattr(message, "transfer", False) else "")
        case PreVoteReply() | RequestVoteReply():
            return "granted" if message.granted else "refused"
        case AppendEntries():
            return f"{message.previous} {_entries(message.entries)} commit {message.commit}"
        case AppendEntriesReply():
            if message.rejected:
                return f"rejected {message.rejected}, hint {message.hint}"
            return f"match {message.match}"
        case Heartbeat() | HeartbeatReply():
            return f"commit {message.commit}" + (f" round {message.round}" if message.round else "")
        case Committed() | CommitRequest() | CommitNotice():
            return f"{message.index}"
        case InstallSnapshot():
            return f"{message.at} {message.configuration}"
        case Removed():
            return f"by {message.index}"
        case OtherGroup():
            return f"begun with {list(message.founders)}"
        case Attach() | Detach() | AttachRefused() | TimeoutNow():
            return ""


def _render_part(part: object) -> str:
    if hasattr(part, "source") and hasattr(part, "target") and hasattr(part, "term"):
        return render_message(part)  # type: ignore[arg-type]  # only messages have all three
    if isinstance(part, tuple) and part and isinstance(part[0], Entry):
        return _entries(part)
    return "none" if part == NOTHING else str(part)


class Trace:
    """The last events of a simulation, or all of them."""

    def __init__(self, keep: int | None = 120) -> None:
        """
        Args:
            keep: how many of the latest events to keep, or None for all.
        """
        self._events: deque[tuple[Millis, str, tuple[object, ...]]] = deque(maxlen=keep)

    def add(self, now: Millis, what: str, *parts: object) -> None:
        """Add an event. Its parts are formatted later, so they must not be mutated."""
        self._events.append((now, what, parts))

    def __iter__(self) -> Iterator[str]:
        for now, what, parts in self._events:
            yield f"{now:>7} {what:<9} " + " ".join(map(_render_part, parts))

    def digest(self) -> str:
        """Return a fingerprint of the kept events. Equal digests mean equal runs."""
        state = hashlib.blake2b(digest_size=16)
        for line in self:
            state.update(line.encode())
            state.update(b"\n")
        return state.hexdigest()


@attrs.define
class Statistics:
    """The statistics of one run."""

    seed: int
    faults: int = 0
    operations: int = 0
    acknowledged: int = 0
    elections: int = 0
    simulated_ms: Millis = 0
    messages: int = 0
    lives: int = 0
    changes: int = 0
    """Membership changes that a leader accepted."""
    transfers: int = 0
    """Successful leadership transfers."""
    reads: int = 0
    """Completed reads."""
    leases: int = 0
    """Reads served under a lease."""
    loads: int = 0
    """Reads of entries from disk."""
    snapshots: int = 0
    """Snapshots taken."""
    streams: int = 0
    """Snapshot transfers started."""
    installs: int = 0
    """Snapshots installed."""
    restarts: int = 0
    """Replica starts from a snapshot."""


def describe(runs: Sequence[Statistics]) -> str:
    """Summarize runs in one line: medians, means for rare events, and minimums."""

    def median(values: Iterable[float]) -> float:
        return statistics.median(values)

    mean = statistics.fmean
    return (
        f"medians: faults {median(r.faults for r in runs):g}, client operations"
        f" {median(r.operations for r in runs):g} (acknowledged"
        f" {median(r.acknowledged for r in runs):g}), elections"
        f" {median(r.elections for r in runs):g}, snapshots {median(r.snapshots for r in runs):g}"
        f" (sent {median(r.streams for r in runs):g}, installed"
        f" {median(r.installs for r in runs):g}, restarts from one"
        f" {median(r.restarts for r in runs):g}), loads {median(r.loads for r in runs):g},"
        f" membership changes {mean(r.changes for r in runs):.1f}, leadership transfers"
        f" {mean(r.transfers for r in runs):.1f}, reads {median(r.reads for r in runs):g} (lease"
        f" reads {mean(r.leases for r in runs):.1f}), simulated seconds"
        f" {median(r.simulated_ms for r in runs) / 1000:.1f}, messages"
        f" {median(r.messages for r in runs):g}; minimums: faults {min(r.faults for r in runs)},"
        f" operations {min(r.operations for r in runs)}, seconds"
        f" {min(r.simulated_ms for r in runs) / 1000:.1f}"
    )

"""A small deterministic in-memory network of Raft cores, for scenario tests.

Messages arrive immediately and in order unless a link is partitioned. Writes are durable
immediately unless the disk is stalled, and snapshots arrive in one piece. Disk reads and snapshots
can be held back. Time advances only in `wait`.

Node heartbeats are modeled, not sent. Two connected nodes see each other as live, until one
election timeout after they are partitioned. Leaders send commit notifications once per heartbeat
interval. Heartbeat lines are reliable: lost ones are delivered when the link heals, and a restarted
node receives all attachments again.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterable, Mapping, Sequence

import attrs

from tests.support.core.ports import Noted
from trioraft._types import NEVER, NOTHING, EntryId, GroupId, Index, Member, NodeId
from trioraft.core import (
    AppendEntriesReply,
    Applied,
    Attach,
    Campaign,
    ChangeMembers,
    Committed,
    Compaction,
    Configuration,
    Detach,
    DiskSpace,
    Durable,
    EntriesLoaded,
    Entry,
    EntryKind,
    Event,
    GroupConfig,
    HardState,
    HeartbeatReply,
    InstallSnapshot,
    LoadEntries,
    Message,
    Outline,
    PeerDown,
    PeerUp,
    Persisted,
    PreVoteReply,
    Propose,
    Raft,
    Read,
    Ready,
    Relief,
    RequestVoteReply,
    Role,
    SendSnapshot,
    SnapshotSent,
    SnapshotTaken,
    Target,
    TimePassed,
    Timing,
    TransferLeadership,
    decode_configuration,
)
from trioraft.core._log import Log
from trioraft.core._messages import outline_of
from trioraft.core._progress import Progress, Window
from trioraft.group._stepper import Stepper
from trioraft.testing.sim._schedule import render_message

TIMING = Timing()
E = TIMING.election_timeout
H = TIMING.heartbeat_interval


def entries_of(terms: Iterable[int], first: int = 1) -> tuple[Entry, ...]:
    """Return entries with the given terms, starting at index `first`."""
    return tuple(
        Entry(index, term, EntryKind.COMMAND, b"") for index, term in enumerate(terms, first)
    )


def voters_of(*voters: NodeId, learners: Iterable[NodeId] = ()) -> Configuration:
    return Configuration(frozenset(voters), learners=frozenset(learners))


def make_raft(
    node_id: NodeId = 1,
    configuration: Configuration | None = None,
    *,
    log: Sequence[int] | Sequence[Entry] = (),
    term: int | None = None,
    vote: NodeId | None = None,
    config: GroupConfig | None = None,
    timing: Timing = TIMING,
    seed: int = 0,
    liveness: Mapping[NodeId, int] | None = None,
    now: int = 0,
    group_id: GroupId = 0,
    bound_until: int = 0,
) -> Raft:
    """Create a standalone core, by default in group (1 2 3), with `log` already on disk.

    `log` holds either entries or just their terms.
    """
    configuration = configuration or voters_of(1, 2, 3)
    entries = tuple(
        entry if isinstance(entry, Entry) else Entry(index, entry, EntryKind.COMMAND, b"")
        for index, entry in enumerate(log, 1)
    )
    if term is None:
        term = entries[-1].term if entries else 0
    me = configuration.member(node_id) if node_id in configuration.members() else Member(node_id)
    # The members may have any replica numbers, but all of them count as initial voters.
    founders = attrs.evolve(configuration, replicas={})
    outline = outline_of(entries)
    outline.configurations = ((0, configuration), *outline.configurations)
    return Raft(
        me,
        founders,
        Durable(
            hard_state=HardState(term, vote),
            entries=entries,
            outline=outline,
        ),
        config=config or GroupConfig(),
        timing=timing,
        random=random.Random(seed),
        liveness={} if liveness is None else liveness,
        now=now,
        group_id=group_id,
        bound_until=bound_until,
    )


def greeting(source: Member, target: Member, term: int) -> HeartbeatReply:
    """Return a follower's first message to its leader, which reports the default limits."""
    return HeartbeatReply(source, target, term, 0, entry_bytes_max=GroupConfig().entry_bytes_max)


class Turns:
    """Takes Readys from a standalone core and assigns their write sequence numbers."""

    def __init__(self, raft: Raft, first: int = 1) -> None:
        self.raft, self.sequence = raft, first - 1

    def take(self) -> Ready:
        """Take one Ready. Its write, if any, is left pending."""
        self.sequence += 1
        return self.raft.take_ready(self.sequence)

    def settle(self, now: int) -> list[Message]:
        """Drain all Readys, persisting and applying each at once. Return the messages in order."""
        messages: list[Message] = []
        while self.raft.has_ready:
            ready = self.take()
            messages += ready.messages
            if ready.sequence:
                self.raft.step(Persisted(ready.sequence), now)
            messages += ready.after_write
            if ready.committed:
                self.raft.step(Applied(ready.committed[-1].index), now)
        return messages


def make_leader(
    node_id: NodeId = 1,
    configuration: Configuration | None = None,
    *,
    now: int = 0,
    is_settled: bool = True,
    **options: object,
) -> tuple[Raft, Turns]:
    """Create a core that has just been elected unanimously.

    With `is_settled`, its no-op is durable on every member, and all know that it is committed.
    """
    raft = make_raft(node_id, configuration, now=now, **options)  # type: ignore[arg-type]  # of any type
    turns = Turns(raft)
    raft.step(Campaign(), now)
    turns.settle(now)
    for kind in (PreVoteReply, RequestVoteReply):
        for voter in raft.other_voters():
            term = (
                raft.term + 1
                if kind is PreVoteReply and raft.role is Role.PRE_CANDIDATE
                else raft.term
            )
            raft.step(kind(voter, raft.me, term, granted=True), now)
        if kind is PreVoteReply:
            turns.settle(now)
    if raft.role is not Role.LEADER:
        raise AssertionError(f"not elected: {raft.status()}")
    if is_settled:
        turns.settle(now)
        for member in raft.other_members():
            raft.step(AppendEntriesReply(member, raft.me, raft.term, raft.log.last_index), now)
        turns.settle(now)
        for member in raft.other_members():
            raft.step(HeartbeatReply(member, raft.me, raft.term, raft.commit_index), now)
        turns.settle(now)
    return raft, turns


def make_progress(
    last_index: Index, *, start: Index = 0, messages: int = 4, size: int = 1000
) -> Progress:
    """Return a new leader's progress for a live n2, given the log ``(start, last_index]``."""
    first = EntryId(1, start) if start else NOTHING
    outline = Outline(first, [(1, 1)] if last_index and not start else [], last_index)
    window = Window(messages, size)
    return Progress(Member(2), Log(outline=outline), TIMING, {2: NEVER}, window)


def cut(entries: Sequence[Entry], load: LoadEntries) -> tuple[Entry, ...]:
    """Return the entries that a disk holding `entries` would read for `load`."""
    if not entries or not entries[0].index <= load.first <= entries[-1].index:
        return ()
    taken: list[Entry] = []
    size = 0
    for entry in entries[load.first - entries[0].index : load.last - entries[0].index + 1]:
        size += len(entry.payload)
        if taken and size > load.bytes_max:
            break
        taken.append(entry)
    return tuple(taken)


@attrs.define
class Disk:
    """One node's simulated storage. A crash discards the pending writes."""

    configuration: Configuration
    """The configuration at the start of the log."""
    me: Member
    awaits_number: bool = False
    hard_state: HardState = HardState()
    start: EntryId = NOTHING
    entries: list[Entry] = attrs.Factory(list)
    commit: Index = 0
    snapshot: EntryId = NOTHING
    snapshots: dict[EntryId, Configuration] = attrs.Factory(dict)
    """Complete snapshots, each with the configuration at its index."""
    pending: deque[Ready | Compaction] = attrs.Factory(deque)
    """Writes and compactions that are not yet durable."""
    is_stalled: bool = False

    @property
    def outline(self) -> Outline:
        outline = Outline(self.start, configurations=[(self.start.index, self.configuration)])
        for entry in self.entries:
            outline.extend(entry.index, entry.term)
            if entry.kind is EntryKind.CONFIGURATION:
                outline.configure(entry.index, decode_configuration(entry.payload))
        return outline

    @property
    def durable(self) -> Durable:
        """The state recovered at startup. Entries are loaded on demand."""
        return Durable(
            hard_state=self.hard_state,
            outline=self.outline,
            log_bytes=sum(len(entry.payload) for entry in self.entries),
            snapshot=self.snapshot,
            commit=self.commit,
        )

    def write(self, ready: Ready) -> None:
        if ready.hard_state is not None:
            self.hard_state = ready.hard_state
        if ready.me is not None:
            self.me, self.awaits_number = ready.me, False
        if ready.install is not None:
            at = ready.install.at
            if at not in self.snapshots:
                raise AssertionError(f"an install of {at}, which is not on the disk")
            self._cut(
                at, ready.install.configuration, keeps_tail=self.outline.at(at.index) == at.term
            )
            self.snapshot, self.commit = at, max(self.commit, at.index)
        if ready.entries:
            if (
                not self.start.index
                < ready.entries[0].index
                <= self.start.index + len(self.entries) + 1
            ):
                raise AssertionError(
                    f"a hole: {ready.entries[0]} behind {self.entries[-1:] or self.start}"
                )
            del self.entries[ready.entries[0].index - self.start.index - 1 :]
            self.entries += ready.entries

    def compact(self, compaction: Compaction) -> None:
        start, snapshot = compaction.start, compaction.snapshot
        if (
            snapshot not in self.snapshots
            or start.index > snapshot.index
            or self.outline.at(start.index) != start.term
        ):
            raise AssertionError(
                f"{compaction} of a log from {self.start} with {list(self.snapshots)}"
            )
        self._cut(start, self.outline.configuration_at(start.index), keeps_tail=True)
        self.snapshot, self.commit = snapshot, max(self.commit, compaction.commit)
        self.snapshots = {
            at: kept for at, kept in self.snapshots.items() if at.index >= snapshot.index
        }

    def _cut(self, start: EntryId, configuration: Configuration, *, keeps_tail: bool) -> None:
        if start.index < self.start.index:
            raise AssertionError(f"a log that begins behind {self.start} is cut back to {start}")
        del self.entries[: start.index - self.start.index if keeps_tail else None]
        self.start, self.configuration = start, configuration


class Network:
    """A set of nodes, each hosting one replica of the same group."""

    def __init__(
        self,
        voters: Iterable[NodeId] = (1, 2, 3),
        *,
        learners: Iterable[NodeId] = (),
        configuration: Configuration | None = None,
        logs: Mapping[NodeId, Sequence[int]] | None = None,
        terms: Mapping[NodeId, int] | None = None,
        config: GroupConfig | None = None,
        timing: Timing = TIMING,
        seed: int = 0,
    ) -> None:
        """Start all nodes.

        Args:
            logs: the terms of the entries initially in each node's log.
            terms: each node's durable term; defaults to the term of its last entry.
        """
        self.configuration = configuration or voters_of(*voters, learners=learners)
        self.config, self.timing = config or GroupConfig(), timing
        self.now = 0
        self.random = random.Random(seed)
        self.nodes: dict[NodeId, Raft] = {}
        self.disks: dict[NodeId, Disk] = {}
        self.applied: dict[NodeId, list[Entry]] = {}
        """The entries passed to each node's state machine since its last start or restore."""
        self.restored: dict[NodeId, EntryId] = {}
        """The snapshot that each state machine has been restored from."""
        self.hung: dict[NodeId, Index] = {}
        """Hung state machines, each with the index that it would have applied by now."""
        self.reliefs: list[tuple[NodeId, Relief]] = []
        self.holds_loads = False
        """If set, disk reads wait in `loads` until `read` is called."""
        self.loads: deque[tuple[NodeId, LoadEntries]] = deque()
        self.holds_streams = False
        """If set, snapshot transfers wait in `streams` until `end_stream` is called."""
        self.streams: deque[tuple[NodeId, SendSnapshot]] = deque()
        self.accepted: list[object] = []
        self.answered: list[tuple[object, object]] = []
        self.refused: list[tuple[object, Exception]] = []
        self.trace: list[str] = []
        self.sent: list[Message] = []
        """Every message sent, including those that were lost."""
        self._in_flight: deque[Message] = deque()
        self._cuts: set[tuple[NodeId, NodeId]] = set()
        self._liveness: dict[NodeId, dict[NodeId, int]] = {
            node_id: {} for node_id in self.configuration.members()
        }
        # The last Attach or Detach on each link, and the links on which it is still undelivered.
        self._lines: dict[tuple[NodeId, NodeId], Attach | Detach] = {}
        self._lost_lines: set[tuple[NodeId, NodeId]] = set()
        self._lost_commits: dict[tuple[NodeId, NodeId], Committed] = {}
        self._joined: set[NodeId] = set()
        self._noted: dict[NodeId, Noted] = {}
        self._turns: dict[NodeId, Stepper] = {}
        for node_id in self.configuration.members():
            entries = list(entries_of((logs or {}).get(node_id, ())))
            term = (terms or {}).get(node_id, entries[-1].term if entries else 0)
            self.disks[node_id] = Disk(
                self.configuration,
                self.configuration.member(node_id),
                hard_state=HardState(term),
                entries=entries,
            )
        for node_id in self.configuration.members():
            self._start(node_id)
        self._refresh_liveness()

    def add_node(self, node_id: NodeId) -> None:
        """Add a node with an empty replica, which joins when a leader contacts it."""
        for view in self._liveness.values():
            view[node_id] = 0
        self._liveness[node_id] = dict.fromkeys(self._liveness, 0)
        self._join(Member(node_id))

    def replace(self, node_id: NodeId) -> None:
        """Wipe a node's replica and start an empty one, which gets a new replica number."""
        if node_id in self.nodes:
            self.crash(node_id)
        self._join(self.disks[node_id].me)

    @property
    def members(self) -> dict[NodeId, Member]:
        """Each node's member identity, as stored on its disk."""
        return {node_id: disk.me for node_id, disk in self.disks.items()}

    # Faults

    def cut(self, one: NodeId, other: NodeId, *, both_ways: bool = True) -> None:
        """Drop messages from `one` to `other`, and by default in the reverse direction too."""
        self._cuts.add((one, other))
        if both_ways:
            self._cuts.add((other, one))
        self._refresh_liveness()

    def isolate(self, node_id: NodeId) -> None:
        for other in self._liveness:
            if other != node_id:
                self.cut(node_id, other)

    def heal(self) -> None:
        """Restore all links."""
        self._cuts.clear()
        for pair in sorted(self._lost_lines):
            self._in_flight.append(self._lines[pair])
        self._lost_lines.clear()
        self._in_flight += self._lost_commits.values()
        self._lost_commits.clear()
        self._refresh_liveness()

    def crash(self, node_id: NodeId) -> None:
        """Stop a node and discard everything that is not durable."""
        del self.nodes[node_id]
        self.hung.pop(node_id, None)
        self.disks[node_id].pending.clear()
        self.disks[node_id].is_stalled = False
        self.loads = deque(waiting for waiting in self.loads if waiting[0] != node_id)
        self.streams = deque(waiting for waiting in self.streams if waiting[0] != node_id)
        self._refresh_liveness()

    def restart(self, node_id: NodeId) -> None:
        """Restart a node from its disk."""
        if node_id in self.nodes:
            self.crash(node_id)
        self._start(node_id)
        for (source, target), line in sorted(self._lines.items()):
            if source == node_id:
                # Attachments that the restarted node no longer lists are implicitly detached.
                del self._lines[source, target]
                self._lost_lines.discard((source, target))
                if isinstance(line, Attach):
                    self._in_flight.append(Detach(line.source, line.target, line.term))
            elif target == node_id:
                self._in_flight.append(line)
        self._refresh_liveness()
        for other in sorted(self.nodes):
            if node_id in self.nodes[other].watched() and self._liveness[other][node_id] > self.now:
                self.step(other, PeerUp(node_id))

    def stall(self, node_id: NodeId) -> None:
        """Stop a disk from completing writes until `sync`."""
        self.disks[node_id].is_stalled = True

    def sync(self, node_id: NodeId) -> None:
        """Complete a stalled disk's pending writes and end the stall."""
        disk = self.disks[node_id]
        disk.is_stalled = False
        while disk.pending:
            self._finish_write(node_id)

    def hang(self, node_id: NodeId) -> None:
        """Hang a node's state machine until `go_on`.

        Entries passed to it are still recorded in `applied` immediately.
        """
        self.hung[node_id] = self.nodes[node_id].applied_index

    def go_on(self, node_id: NodeId) -> None:
        """Resume a hung state machine, which catches up immediately."""
        self.step(node_id, Applied(self.hung.pop(node_id)))

    # User actions

    def campaign(self, node_id: NodeId) -> None:
        """Make a node start an election now."""
        self.step(node_id, Campaign())

    def elect(self, node_id: NodeId) -> None:
        """Make a node win an election now, by first detaching followers from any current leader.

        Raises:
            AssertionError: the node did not win.
        """
        for other in sorted(self.nodes):
            raft = self.nodes[other]
            if other != node_id and raft.leader is not None:
                leader = self.configuration.member(raft.leader)
                if raft.leader != other:
                    self.step(other, Detach(leader, raft.me, raft.term))
        if self.nodes[node_id].leader is not None and self.nodes[node_id].role is not Role.LEADER:
            leader = self.configuration.member(self.nodes[node_id].leader or 0)
            self.step(node_id, Detach(leader, self.nodes[node_id].me, self.nodes[node_id].term))
        self.campaign(node_id)
        self.deliver()
        if self.nodes[node_id].role is not Role.LEADER:
            raise AssertionError(f"node {node_id} was not elected:\n" + "\n".join(self.trace))

    def propose(self, node_id: NodeId, *payloads: bytes) -> None:
        for payload in payloads:
            self.step(node_id, Propose(payload, payload))

    def change(self, node_id: NodeId, *voters: NodeId, learners: Iterable[NodeId] = ()) -> None:
        target = Target(frozenset(voters), frozenset(learners))
        self.step(node_id, ChangeMembers(target, target))

    def read_index(self, node_id: NodeId, *tokens: str) -> None:
        for token in tokens:
            self.step(node_id, Read([token]))

    def transfer(self, node_id: NodeId, target: NodeId | None = None) -> None:
        self.step(node_id, TransferLeadership("transfer", target))

    def snapshot(self, node_id: NodeId) -> EntryId:
        """Snapshot a node's state machine at its applied index, unless a restore is pending."""
        raft = self.nodes[node_id]
        index = raft.applied_index
        if raft.applying.is_restoring:
            return NOTHING
        at = EntryId(raft.term_at(index), index)
        self.disks[node_id].snapshots[at] = raft.configuration_at(index)
        self.trace.append(f"n{node_id} takes a snapshot at {at}")
        self.step(node_id, SnapshotTaken(at))
        return at

    def read(self) -> None:
        """Complete all pending loads from the durable entries."""
        while self.loads:
            node_id, load = self.loads.popleft()
            self.step(node_id, EntriesLoaded(load, cut(self.disks[node_id].entries, load)))

    def end_stream(self, *, arrives: bool = True) -> None:
        """Deliver or drop the oldest snapshot in flight."""
        source, send = self.streams.popleft()
        target = send.target.node_id
        at = self.disks[source].snapshot
        arrives = (
            arrives
            and self._reaches(source, target)
            and self._reaches(target, source)
            and self.nodes[target].me == send.target
        )
        if arrives:
            configuration = self.disks[source].snapshots[at]
            self.disks[target].snapshots[at] = configuration
            message = InstallSnapshot(
                self.nodes[source].me, send.target, send.term, at, configuration
            )
            self.trace.append(render_message(message))
            self.step(target, message)
        else:
            self.trace.append(f"n{source} -> n{target} snapshot {at} does not arrive")
        self.step(source, SnapshotSent(send.target, at, arrives))

    def space(self, node_id: NodeId, available: bool) -> None:
        self.step(node_id, DiskSpace(available))

    def inject(self, message: Message) -> None:
        """Deliver a message that no node sent."""
        if message.target.node_id in self.nodes:
            self.step(message.target.node_id, message)

    # Running

    def step(self, node_id: NodeId, event: Event) -> None:
        self._turns[node_id].step((event,), self.now)
        self._post(self._noted[node_id].take().messages)

    def turn(self, node_id: NodeId) -> None:
        """Finish one step of a node's driver and perform the I/O that it requested."""
        self._turns[node_id].finish()
        noted, disk = self._noted[node_id].take(), self.disks[node_id]
        self._post(noted.messages)
        disk.pending += noted.writes
        self.loads += [(node_id, load) for load in noted.loads]
        self.streams += [(node_id, send) for send in noted.streams]
        self.trace += [
            f"n{node_id} sends snapshot {send.at} to {send.target}" for send in noted.streams
        ]
        while disk.pending and not disk.is_stalled:
            self._finish_write(node_id)
        if noted.to_restore is not None:
            if noted.to_restore not in disk.snapshots:
                raise AssertionError(
                    f"node {node_id} is to restore {noted.to_restore}, which is gone"
                )
            self.trace.append(f"n{node_id} restores {noted.to_restore}")
            self.applied[node_id], self.restored[node_id] = [], noted.to_restore
            self._apply(node_id, noted.to_restore.index)
        if noted.to_apply:
            self._check_order(node_id, noted.to_apply)
            verb = "is to apply" if node_id in self.hung else "applies"
            self.trace.append(f"n{node_id} {verb} {' '.join(map(str, noted.to_apply))}")
            self.applied[node_id] += noted.to_apply
            self._apply(node_id, noted.to_apply[-1].index)
        self._tell(node_id, noted)

    def _tell(self, node_id: NodeId, noted: Noted) -> None:
        """Record the results for callers and the events for observers."""
        self.accepted += [token for token, _ in noted.accepted_at]
        self.answered += noted.answers
        self.trace += [f"n{node_id} answers {token!r}: {value}" for token, value in noted.answers]
        self.refused += noted.refusals
        self.trace += [f"n{node_id} refuses {token!r}: {error}" for token, error in noted.refusals]
        if noted.relief is not None:
            self.reliefs.append((node_id, noted.relief))
            self.trace.append(
                f"n{node_id} hands over to n{noted.relief.target}: its machine hangs since"
                f" {noted.relief.since}"
            )
        if noted.role_change is not None:
            change = noted.role_change
            of = (
                f" of n{change.leader}"
                if change.role is Role.FOLLOWER and change.leader is not None
                else ""
            )
            self.trace.append(f"n{node_id} is {change.role.value}{of} in term {change.term}")

    def deliver(self, steps_max: int = 100_000) -> None:
        """Run until all nodes are idle, without advancing time."""
        for _ in range(steps_max):
            if (
                not self._run_ready()
                and not self._deliver_one()
                and not self._serve_disks_and_streams()
            ):
                return
        raise AssertionError("the network does not come to rest:\n" + "\n".join(self.trace[-40:]))

    def deliver_one(self) -> Message | None:
        """Run all drivers, then deliver one message; return it, or None if there is none."""
        while self._run_ready():
            pass
        return self._deliver_one()

    def drop_all(self) -> None:
        """Drop all messages in flight."""
        while self._run_ready():
            pass
        self._in_flight.clear()

    def wait(self, milliseconds: int) -> None:
        """Advance time, firing every deadline on schedule and delivering messages immediately."""
        end = self.now + milliseconds
        self.deliver()
        while (point := self._next_point()) <= end:
            self.now = max(self.now, point)
            for node_id, raft in sorted(self.nodes.items()):
                for other, until in sorted(self._liveness[node_id].items()):
                    if until == self.now and other in raft.watched():
                        self.step(node_id, PeerDown(other))
                if raft.deadline <= self.now:
                    self.step(node_id, TimePassed())
                if raft.has_commit_to_tell and self.now % H == 0:
                    self._post(raft.tell_commits(self.now))
            self.deliver()
        self.now = end

    # Inspection

    @property
    def leaders(self) -> list[NodeId]:
        return [node_id for node_id, raft in sorted(self.nodes.items()) if raft.role is Role.LEADER]

    @property
    def leader(self) -> NodeId | None:
        """The leader with the highest term, if any."""
        leading = [(self.nodes[node_id].term, node_id) for node_id in self.leaders]
        return max(leading)[1] if leading else None

    def log_terms(self, node_id: NodeId) -> list[int]:
        raft = self.nodes[node_id]
        return [
            raft.term_at(index)
            for index in range(raft.log.start.index + 1, raft.log.last_index + 1)
        ]

    def status_line(self, node_id: NodeId) -> str:
        if node_id not in self.nodes:
            return f"n{node_id} is down"
        node = self.nodes[node_id]
        status, deadline = node.status(), node.deadline
        rest = "quiet" if deadline == NEVER else f"wakes at {deadline}"
        return (
            f"n{node_id}@{status.term} {status.role.value}, last {status.last}, commit"
            f" {status.commit_index}, applied {node.applied_index}, {rest}"
        )

    # Internals

    def _start(self, node_id: NodeId) -> None:
        disk = self.disks[node_id]
        self.applied[node_id], self.restored[node_id] = [], disk.snapshot
        self.nodes[node_id] = Raft(
            disk.me,
            Configuration(()) if node_id in self._joined else self.configuration,
            disk.durable,
            config=self.config,
            timing=self.timing,
            random=self.random,
            liveness=self._liveness[node_id],
            now=self.now,
            applied=disk.snapshot.index,
            awaits_number=disk.awaits_number,
            bound_until=self.now + (self.timing.election_timeout if self.config.lease_reads else 0),
        )
        self._noted[node_id] = Noted()
        self._turns[node_id] = Stepper(self.nodes[node_id], self._noted[node_id])

    def _join(self, barred: Member) -> None:
        node_id = barred.node_id
        self._joined.add(node_id)
        self.disks[node_id] = Disk(Configuration(()), barred, awaits_number=True)
        self._start(node_id)
        self._refresh_liveness()

    def _apply(self, node_id: NodeId, index: Index) -> None:
        if node_id in self.hung:
            self.hung[node_id] = index
        else:
            self.step(node_id, Applied(index))

    def _check_order(self, node_id: NodeId, committed: Sequence[Entry]) -> None:
        before = (
            self.applied[node_id][-1].index
            if self.applied[node_id]
            else self.restored[node_id].index
        )
        if [entry.index for entry in committed] != list(
            range(before + 1, before + 1 + len(committed))
        ):
            raise AssertionError(
                f"node {node_id} is at {before}, and is given {', '.join(map(str, committed))}"
            )

    def _serve_disks_and_streams(self) -> bool:
        if self.loads and not self.holds_loads:
            self.read()
            return True
        if self.streams and not self.holds_streams:
            self.end_stream()
            return True
        return False

    def _reaches(self, source: NodeId, target: NodeId) -> bool:
        return (source, target) not in self._cuts and target in self.nodes

    def _refresh_liveness(self) -> None:
        for one in self._liveness:
            for other in self._liveness:
                if one == other:
                    continue
                view = self._liveness[one]
                is_live = (
                    one in self.nodes and self._reaches(one, other) and self._reaches(other, one)
                )
                if not is_live:
                    view[other] = min(view.get(other, 0), self.now + self.timing.election_timeout)
                elif view.get(other, 0) != NEVER:
                    was_dead = view.get(other, 0) <= self.now
                    view[other] = NEVER
                    if was_dead and other in self.nodes[one].watched():
                        self.step(one, PeerUp(other))

    def _finish_write(self, node_id: NodeId) -> None:
        disk = self.disks[node_id]
        done = disk.pending.popleft()
        if isinstance(done, Compaction):
            disk.compact(done)
            return
        disk.write(done)
        self.step(node_id, Persisted(done.sequence))

    def _post(self, messages: Iterable[Message]) -> None:
        for message in messages:
            self.sent.append(message)
            self.trace.append(render_message(message))
            if isinstance(message, Attach | Detach):
                self._lines[message.source.node_id, message.target.node_id] = message
            self._in_flight.append(message)

    def _run_ready(self) -> bool:
        busy = [node_id for node_id, raft in sorted(self.nodes.items()) if raft.has_ready]
        for node_id in busy:
            self.turn(node_id)
        return bool(busy)

    def _deliver_one(self) -> Message | None:
        while self._in_flight:
            message = self._in_flight.popleft()
            pair = message.source.node_id, message.target.node_id
            if self._reaches(*pair):
                self.step(message.target.node_id, message)
                return message
            if isinstance(message, Attach | Detach) and self._lines.get(pair) is message:
                self._lost_lines.add(pair)
            elif isinstance(message, Committed):
                self._lost_commits[pair] = message
        return None

    def _next_point(self) -> int:
        points = [raft.deadline for raft in self.nodes.values()]
        points += [
            until
            for node_id in self.nodes
            for until in self._liveness[node_id].values()
            if until > self.now
        ]
        if any(raft.has_commit_to_tell for raft in self.nodes.values()):
            points.append(self.now + H - self.now % H)
        return min(points)

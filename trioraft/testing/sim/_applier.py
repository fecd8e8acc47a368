"""The parts of a simulated replica around its core: applying entries, serving reads and handling
snapshots. Each operation takes simulated time.

**Applying.** `SimulatedApplier` applies committed entries and resolves waiting proposals. An
in-memory state machine restarts from the newest snapshot. A durable one stores its whole state at
random times and restarts from that, or from the snapshot if the log no longer reaches back far
enough.

**Reads.** `SimulatedReader` implements the same read levels as a real group:

- *linearizable*: the leader confirms a read index with a round of heartbeats, and serves the read.
- *lease*: the leader serves the read at once if it holds a lease. It checks the lease again just
  before responding, because the process may have been paused.
- *follower*: any replica requests a read index from the leader, and serves the read itself. These
  messages may be lost or duplicated.

**Snapshots.** `SimulatedSnapshots` takes, sends and receives snapshots. A whole stream is one
packet, which may be lost, duplicated or very late. The sender reports the end of each stream to its
core exactly once: on acknowledgement, on failure, or on timeout.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

import attrs

from ..._errors import NotLeaderError
from ..._types import EntryId, Index, Member, Millis, NodeId
from ...core import Applied, Entry, InstallSnapshot, SendSnapshot, SnapshotSent, SnapshotTaken
from ...sessions._waiter import IndexWaiters, Proposals
from .._violation import PropertyViolation
from ._checkers import Who
from ._disk import Result, SimulatedMachine, Snapshot

if TYPE_CHECKING:
    from ._clients import Reading
    from ._replica import SimulatedReplica

_STORE_CHANCE = 0.6
"""The probability that a durable state machine stores its state after applying entries."""


class Outcome(NamedTuple):
    """The result of a proposal."""

    who: Who
    entry: Entry
    result: Result


@attrs.define(eq=False)
class Question:
    """A caller that waits for a read index, or for an index to be applied."""

    succeed: Callable[[Index], None]
    fail: Callable[[Exception], None] = lambda _error: None
    begun: float = math.inf


class SimulatedApplier:
    """Applies committed entries, and resolves the callers that wait for them."""

    def __init__(self, replica: SimulatedReplica) -> None:
        self._replica = replica
        self._disk = replica.disk
        self.is_durable = replica.node.simulator.schedule.has_durable_machine
        self.machine = self._find_start()
        self.proposals = Proposals()
        """The waiting proposals. `Proposals` and `IndexWaiters` are the production classes."""
        self._queue: deque[Entry] = deque()
        self._readers = IndexWaiters()
        self._restore: EntryId | None = None
        self._is_busy = False

    def _find_start(self) -> SimulatedMachine:
        disk, simulator = self._disk, self._replica.node.simulator
        if self.is_durable and len(disk.machine) >= disk.log.start.index and disk.machine:
            return SimulatedMachine.replayed(disk.machine)
        if not disk.snapshot.index:
            return SimulatedMachine()
        if disk.snapshot not in disk.files:
            raise PropertyViolation(
                "snapshot-lost",
                f"{self._replica.who} starts with {disk.snapshot}, which is not on its disk",
            )
        simulator.counts["restarts"] += 1
        machine = SimulatedMachine.restored(disk.files[disk.snapshot])
        if self.is_durable:
            disk.machine = list(machine.history)
        return machine

    @property
    def index(self) -> Index:
        return len(self.machine.history)

    @property
    def is_restoring(self) -> bool:
        return self._restore is not None

    def when_applied(self, index: Index, call: Callable[[], None]) -> None:
        """Call `call` as soon as `index` is applied, which may be immediately."""
        if self.index >= index and not self.is_restoring:
            call()
        else:
            self._readers.add(index, Question(lambda _index: call()))

    def restore(self, at: EntryId) -> None:
        """Restore a snapshot. Queued entries are dropped, because the snapshot covers them."""
        self._queue.clear()
        self._restore = at
        self._begin()

    def add(self, entries: Sequence[Entry]) -> None:
        self._queue.extend(entries)
        self._begin()

    def _begin(self) -> None:
        if self._is_busy or not (self._queue or self._restore):
            return
        node = self._replica.node
        delay = node.apply_delay()
        if self._restore is not None:
            delay += node.simulator.random.randint(0, 50)
        if not delay:
            self._work()
            return
        self._is_busy = True
        node.simulator.call_in(delay, self._work_when_running)

    def _work_when_running(self) -> None:
        if self._replica.is_alive:
            self._replica.node.when_running(self._work)

    def _work(self) -> None:
        self._is_busy = False
        replica = self._replica
        if not replica.is_alive:
            return
        if self._restore is not None:
            self._replace()
        self._apply()
        replica.put(Applied(self.index))
        replica.snapshots.consider()
        self._readers.reach(self.index)

    def _replace(self) -> None:
        at, self._restore = self._restore, None
        replica, disk = self._replica, self._disk
        snapshot = disk.files.get(at) if at is not None else None
        if snapshot is None:
            raise PropertyViolation(
                "snapshot-lost", f"{replica.who} restores {at}, which is not on its disk"
            )
        for check in replica.node.simulator.checkers.restores:
            check(replica.who, snapshot, disk)
        replica.node.simulator.note("restored", replica.who, snapshot)
        self.machine = SimulatedMachine.restored(snapshot)
        self.proposals.abandon_to(snapshot.at.index, "a snapshot took their place")
        if self.is_durable:
            disk.machine = list(self.machine.history)

    def _apply(self) -> None:
        checkers, disk, who = self._replica.node.simulator.checkers, self._disk, self._replica.who
        machine = self.machine
        while self._queue:
            entry = self._queue.popleft()
            for check in checkers.applies:
                check(who, entry, disk)
            result = machine.apply(entry)
            for check in checkers.takes_effect:
                check(who, entry, machine)
            if self.proposals:
                self._answer(entry, result)
        if self.is_durable and self._replica.node.simulator.random.random() < _STORE_CHANCE:
            disk.machine += machine.history[len(disk.machine) :]

    def _answer(self, entry: Entry, result: Result) -> None:
        self.proposals.answer(
            entry.index, entry.term, Outcome(self._replica.who, entry, result), result[1]
        )


LEVELS = ("linearizable", "follower", "lease")
"""The read levels. The last one requires `GroupConfig.lease_reads`."""


class ReadIndexRequest(NamedTuple):
    """A follower's request to the leader for a read index."""

    source: NodeId
    target: NodeId
    life: int
    """The sender's incarnation. `number` restarts in each incarnation."""
    number: int

    def __str__(self) -> str:
        return f"n{self.source} -> n{self.target} read index? ({self.life}.{self.number})"


class ReadIndexResponse(NamedTuple):
    """The response to `ReadIndexRequest`."""

    source: NodeId
    target: NodeId
    life: int
    number: int
    read_index: Index | None
    """None if the responder is not the leader."""

    def __str__(self) -> str:
        return (
            f"n{self.source} -> n{self.target} index {self.read_index} ({self.life}.{self.number})"
        )


class SimulatedReader:
    """Serves the reads of one replica."""

    def __init__(self, replica: SimulatedReplica) -> None:
        self._replica = replica
        self._asked: dict[int, Reading] = {}
        self._count = 0

    def read(self, reading: Reading) -> None:
        """Serve a read, now or later."""
        raft = self._replica.raft
        if reading.level == "follower" and raft.leader != self._replica.node.id:
            if raft.leader is None:
                reading.fail(NotLeaderError(None))
            else:
                self._ask_leader(reading, raft.leader)
        elif reading.level == "lease" and self._holds_lease:
            self._replica.applier.when_applied(raft.commit_index, lambda: self._end_lease(reading))
        else:
            self._ask_core(reading)

    def _ask_core(self, reading: Reading) -> None:
        self._replica.ask_index(
            Question(lambda index: self._answer_at(index, reading), reading.fail)
        )

    def _answer_at(self, index: Index, reading: Reading) -> None:
        applier = self._replica.applier
        applier.when_applied(
            index, lambda: reading.answer(applier.machine.registers.get(reading.key))
        )

    # --- leases -----------------------------------------------------------------------------------

    @property
    def _holds_lease(self) -> bool:
        return self._replica.node.local_now() < self._replica.raft.lease_until

    def _end_lease(self, reading: Reading) -> None:
        """Serve a lease read, once the commit index at the first lease check has been applied."""
        replica = self._replica
        if not self._holds_lease:
            self._ask_core(reading)
            return
        replica.node.simulator.counts["leases"] += 1
        for check in replica.node.simulator.checkers.leases:
            check(replica.who, replica.raft.term, replica.log.configurations[-1][1])
        reading.answer(replica.applier.machine.registers.get(reading.key))

    # --- follower reads ---------------------------------------------------------------------------

    def _ask_leader(self, reading: Reading, leader: NodeId) -> None:
        node = self._replica.node
        self._count += 1
        self._asked[self._count] = reading
        asked = ReadIndexRequest(node.id, leader, node.life, self._count)
        node.send(self._replica.group, leader, asked)

    def asked(self, message: ReadIndexRequest) -> None:
        """Handle a request for a read index. A duplicate request gets a second response."""
        self._replica.ask_index(
            Question(
                lambda index: self._tell(message, index), lambda _error: self._tell(message, None)
            )
        )

    def _tell(self, message: ReadIndexRequest, index: Index | None) -> None:
        told = ReadIndexResponse(
            message.target, message.source, message.life, message.number, index
        )
        self._replica.node.send(self._replica.group, told.target, told)

    def told(self, message: ReadIndexResponse) -> None:
        """Handle the leader's response. Duplicates and responses to earlier incarnations are
        ignored.
        """
        if (
            message.life != self._replica.node.life
            or (reading := self._asked.pop(message.number, None)) is None
        ):
            return
        if message.read_index is None:
            reading.fail(NotLeaderError(None))
        else:
            self._answer_at(message.read_index, reading)


_STREAM_FAILURE_CHANCE = 0.15
"""The probability that a stream fails before anything arrives."""


class Stream(NamedTuple):
    """A whole snapshot in transit."""

    message: InstallSnapshot
    snapshot: Snapshot
    number: int

    def __str__(self) -> str:
        message = self.message
        return f"{message.source}@{message.term} -> {message.target} snapshot {self.snapshot}"


class StreamEnd(NamedTuple):
    """The receiver's acknowledgement that it has passed the snapshot to its core."""

    sender: Member
    receiver: Member
    number: int

    def __str__(self) -> str:
        return f"{self.receiver} -> {self.sender} has the snapshot"


class SimulatedSnapshots:
    """Takes, sends and receives the snapshots of one replica."""

    def __init__(self, replica: SimulatedReplica) -> None:
        self._replica = replica
        self._node, self._simulator = replica.node, replica.node.simulator
        self._schedule = self._simulator.schedule
        self._random = self._simulator.random
        self._is_taking = False
        self._streams: dict[int, SnapshotSent] = {}

    def _later(
        self, limits: tuple[Millis, Millis], call: Callable[..., None], *args: object
    ) -> None:
        self._simulator.call_in(self._random.randint(*limits), self._when_running, call, args)

    def _when_running(self, call: Callable[..., None], args: tuple[object, ...]) -> None:
        if self._replica.is_alive:
            self._node.when_running(self._if_alive, call, args)

    def _if_alive(self, call: Callable[..., None], args: tuple[object, ...]) -> None:
        if self._replica.is_alive:
            call(*args)

    # --- taking -----------------------------------------------------------------------------------

    def consider(self) -> None:
        """Take a snapshot if one is due, and occasionally when it is not. Called after applying."""
        replica, schedule = self._replica, self._schedule
        raft, applier = replica.raft, replica.applier
        index = applier.index
        if (
            self._is_taking
            or applier.is_restoring
            or index < replica.log.start.index
            or index <= raft.snapshot.index
        ):
            return
        if (
            index - raft.snapshot.index < schedule.config.snapshot_entries
            and self._random.random() * 1000 >= schedule.snapshot_chance
        ):
            return
        if not raft.configuration_at(index).voters:
            return  # a joining replica does not know the configuration at `index` yet
        at = EntryId(raft.term_at(index), index)
        snapshot = applier.machine.snapshot(at, raft.configuration_at(index))
        self._is_taking = True
        self._later(schedule.snapshot_ms, self._taken, snapshot)

    def _taken(self, snapshot: Snapshot) -> None:
        self._is_taking = False
        if self._node.disk.is_full:
            return
        self._save(snapshot)
        self._simulator.counts["snapshots"] += 1
        self._simulator.note("taken", self._replica.who, snapshot)
        self._replica.put(SnapshotTaken(snapshot.at))

    def _save(self, snapshot: Snapshot) -> None:
        disk = self._replica.disk
        disk.files[snapshot.at] = snapshot
        for check in self._simulator.checkers.saves:
            check(self._replica.who, snapshot, disk)

    # --- sending ----------------------------------------------------------------------------------

    def send(self, request: SendSnapshot) -> None:
        """Send the requested snapshot, or a newer one."""
        self._simulator.counts["streams"] += 1
        self._later((0, self._schedule.snapshot_ms[1]), self._start, request)

    def _start(self, request: SendSnapshot) -> None:
        replica = self._replica
        newest = replica.raft.snapshot
        snapshot = replica.disk.files.get(newest)
        if snapshot is None:
            raise PropertyViolation(
                "snapshot-lost", f"{replica.who} wants to send {newest}, which is not on its disk"
            )
        if newest.index < request.at.index:
            raise PropertyViolation(
                "snapshot-lost",
                f"{replica.who} wants to send {request.at}, but its newest is {newest}",
            )
        end = SnapshotSent(request.target, newest, False)
        if self._random.random() < _STREAM_FAILURE_CHANCE:
            replica.put(end)
            return
        self._simulator.stream_count += 1
        number = self._simulator.stream_count
        self._streams[number] = end
        message = InstallSnapshot(
            replica.me,
            request.target,
            request.term,
            newest,
            snapshot.configuration,
            snapshot.history[-1].time,
        )
        self._node.send(replica.group, request.target.node_id, Stream(message, snapshot, number))
        self._later((500, 3000), self._end, number, False)

    def ended(self, end: StreamEnd) -> None:
        """Handle the receiver's acknowledgement."""
        if end.sender == self._replica.me:
            self._end(end.number, True)

    def _end(self, number: int, arrived: bool) -> None:
        end = self._streams.pop(number, None)
        if end is not None:
            self._replica.put(SnapshotSent(end.target, end.at, arrived))

    # --- receiving --------------------------------------------------------------------------------

    def receive(self, stream: Stream) -> None:
        """Receive a snapshot. An outdated one goes to the core unsaved, like any other stale
        message.
        """
        message, raft = stream.message, self._replica.raft
        if message.target != self._replica.me or raft.is_superseded(message.source):
            return
        if message.term < raft.term or message.at.index <= raft.commit_index:
            self._hand_over(stream)
        elif not self._node.disk.is_full:
            self._later(self._schedule.snapshot_ms, self._received, stream)

    def _received(self, stream: Stream) -> None:
        if not self._node.disk.is_full:
            self._save(stream.snapshot)
            self._hand_over(stream)

    def _hand_over(self, stream: Stream) -> None:
        message = stream.message
        self._replica.put(message)
        end = StreamEnd(message.source, message.target, stream.number)
        self._node.send(self._replica.group, message.source.node_id, end)

"""A simulated node: its process, clock, disk and node heartbeats, and the replicas that it hosts.

Node heartbeats use the production link class; the rest imitates the manager. Once per interval, the
node checks which peers are live, and sends `PeerDown` and `PeerUp` to the groups that watch them.
It also turns new per-group lines in a heartbeat into messages.

A *crash* ends the process immediately. The disk keeps what was synced, and part of what was in
flight. A *pause* is like SIGSTOP: the clock keeps running and input queues up, to be handled in one
step on resume.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeAlias

import attrs

from ..._errors import NotLeaderError
from ..._types import NEVER, NOTHING, GroupId, GroupKey, Member, Millis, NodeId
from ...core import (
    Configuration,
    DiskSpace,
    Message,
    PeerDown,
    PeerUp,
    Persisted,
    Propose,
    Unreachable,
    WallClock,
)
from ...manager._peers import HeartbeatLink, PulseMessage, line_as_message, message_as_line
from ...wire import Pulse, PulseKind
from ._applier import ReadIndexRequest, ReadIndexResponse, Stream, StreamEnd
from ._disk import GroupDisk, NodeDisk, Write
from ._replica import SimulatedReplica

if TYPE_CHECKING:
    from ._clients import Attempt, Reading, SessionAttempt
    from ._simulator import Simulator

_GroupPacket: TypeAlias = Message | Stream | StreamEnd | ReadIndexRequest | ReadIndexResponse
Packet: TypeAlias = "Pulse | tuple[GroupId, _GroupPacket]"
"""A node heartbeat, or a group's message, snapshot stream or read index exchange."""

_CLOCK_SKEW_MAX: Millis = 3_600_000
"""The maximum difference between two nodes' wall clocks."""
_CLOCK_JUMP_CHANCE = 0.02
"""The probability, per heartbeat interval, that a node's wall clock jumps."""


class SimulatedNode:
    """A node across all its incarnations. `life` is the number of the current one."""

    def __init__(
        self, simulator: Simulator, node_id: NodeId, peers: tuple[NodeId, ...], *, clock_rate: int
    ) -> None:
        """
        Args:
            clock_rate: the rate of the node's clock, per thousand.
        """
        self.simulator = simulator
        self.id = node_id
        self._peers = peers
        self._clock_rate = clock_rate
        self._clock_start: Millis = 0
        self.timing, self.config = simulator.schedule.timing, simulator.schedule.config
        self.bound_until: Millis = 0
        """The local time until which lease promises of earlier incarnations hold."""
        self._promised: Millis = 0  # durable: the longest lease promise ever given
        self.wall_clock = WallClock()
        self.random = random.Random(simulator.random.getrandbits(64))
        self.disk = NodeDisk(simulator, simulator.random, synced=self._synced, told=self._told)
        self.life = 0
        self.is_up = False
        self.is_paused = False
        self.armed: str | None = None
        """The point in a step at which the node will crash: ``taken``, ``written``, ``sent`` or
        ``synced``.
        """
        self.on_armed_crash: Callable[[], None] = lambda: None
        self.apply_ms: tuple[Millis, Millis] = (0, 0)
        self.read_ms: tuple[Millis, Millis] = simulator.schedule.read_ms
        """The range of the delay before the disk reads requested entries."""
        self.answer_ms: tuple[Millis, Millis] = simulator.schedule.read_ms
        """The range of the further delay before the core receives them."""
        self.replicas: dict[GroupId, SimulatedReplica] = {}
        self.liveness: dict[NodeId, Millis] = {}
        self._live: set[NodeId] = set()
        self._known: dict[NodeId, int] = {}
        self._links: dict[NodeId, HeartbeatLink] = {}
        self._sequence = 0
        self._parked: list[tuple[Callable[..., None], tuple[object, ...]]] = []

    # --- time -------------------------------------------------------------------------------------

    def local_now(self) -> Millis:
        """Read the node's monotonic clock. It has its own rate, and also runs during pauses."""
        return self._clock_start + self.simulator.now * self._clock_rate // 1000

    def simulated_time(self, local: Millis) -> Millis:
        """Return the simulated time at which the node's clock will show `local`."""
        return -((self._clock_start - local) * 1000 // self._clock_rate)

    def _set_wall_clock(self) -> None:
        """Step the wall clock, from which entry times are taken, forwards or backwards."""
        self.wall_clock.offset = self.simulator.wall_clocks.randint(0, _CLOCK_SKEW_MAX)

    def _tick(self, life: int) -> None:
        if life != self.life or not self.is_up:
            return
        self.simulator.call_in(self.simulator.schedule.timing.heartbeat_interval, self._tick, life)
        if not self.is_paused:
            if self.simulator.wall_clocks.random() < _CLOCK_JUMP_CHANCE:
                self._set_wall_clock()
            self._watch_liveness()
            self._send_pulses()

    # --- start, crash and pause -------------------------------------------------------------------

    def start(self) -> None:
        """Start a new incarnation from the disk. Does nothing if the node is up."""
        if self.is_up:
            return
        self.life += 1
        self.is_up = True
        # A monotonic clock may have any value after a restart.
        self._clock_start = self.simulator.random.randint(0, 1_000_000)
        self._set_wall_clock()
        self._draw_settings()
        self.bound_until = self.local_now() + self._promised
        if self.config.lease_reads:
            self._promised = max(self._promised, self.timing.election_timeout)
        timing = self.timing
        self.simulator.note("start", f"n{self.id} incarnation {self.life}", timing.election_timeout)
        self._links = {peer: HeartbeatLink(self.life, timing) for peer in self._peers}
        self.liveness = {self.id: NEVER, **dict.fromkeys(self._peers, 0)}
        self._live = {self.id}
        self._known = dict.fromkeys(self._peers, 0)
        for group in sorted(self.disk.groups):
            self._open(group)
        self.simulator.call_in(
            self.simulator.random.randint(0, timing.heartbeat_interval), self._tick, self.life
        )

    def _draw_settings(self) -> None:
        """Draw this incarnation's settings, if the schedule varies them."""
        schedule, draw = self.simulator.schedule, self.simulator.random
        if schedule.election_timeouts:
            self.timing = attrs.evolve(
                schedule.timing, election_timeout=draw.choice(schedule.election_timeouts)
            )
            self.config = attrs.evolve(
                schedule.config, lease_reads=schedule.config.lease_reads and draw.random() < 0.8
            )

    def _open(self, group: GroupId) -> None:
        self.replicas[group] = SimulatedReplica(self, group)
        if self.disk.is_full:
            self.replicas[group].put(DiskSpace(False))

    def join(self, group: GroupId) -> None:
        """Create an empty replica of the group on this node, unless one exists."""
        if group in self.disk.groups:
            return
        me = Member(self.id, self.disk.barred.get(group, NOTHING))
        self.simulator.note("join", f"{me}/g{group}")
        self.simulator.disks[group, self.id] = self.disk.create(
            group, me, Configuration(()), awaits_number=True
        )
        if self.is_up:
            self._open(group)

    def leave(self, group: GroupId) -> None:
        """Delete this node's replica of a group. Its replica number is never reused."""
        if group in self.disk.groups:
            self.simulator.note("leave", f"n{self.id}/g{group}")
        self.replicas.pop(group, None)
        for link in self._links.values():
            link.leave(GroupKey(group))
        self.simulator.disks.pop((group, self.id), None)
        self.disk.remove(group)

    def crash(self) -> None:
        """End this incarnation immediately."""
        if not self.is_up:
            return
        self.simulator.note("crash", f"n{self.id} incarnation {self.life}")
        self.is_up = self.is_paused = False
        self.replicas = {}
        self._parked = []
        self.disk.crash()
        if self.armed is not None:
            self.armed = None
            self.on_armed_crash()

    def crashes_at(self, moment: str) -> bool:
        return self.armed == moment

    def pause(self) -> None:
        """Pause the process. The node's clock keeps running."""
        if self.is_up and not self.is_paused:
            self.simulator.note("pause", f"n{self.id}")
            self.is_paused = self.disk.is_stopped = True

    def resume(self) -> None:
        """Resume, and handle the queued input. Liveness is checked first or last, at random."""
        if not self.is_paused:
            return
        self.simulator.note("resume", f"n{self.id}")
        self.is_paused = self.disk.is_stopped = False
        parked, self._parked = self._parked, []
        clock_first = self.simulator.random.random() < 0.5
        if clock_first:
            self._watch_liveness()
        for call, args in parked:
            if self.is_up:
                call(*args)
        if not self.is_up:
            return
        if not clock_first:
            self._watch_liveness()
        for replica in self.replicas.values():
            replica.resume()
        self.disk.begin()

    def when_running(self, call: Callable[..., None], *args: object) -> None:
        """Call `call` now, or at the end of the pause if the process is paused."""
        if self.is_paused:
            self._parked.append((call, args))
        else:
            call(*args)

    # --- disk -------------------------------------------------------------------------------------

    def next_sequence(self) -> int:
        self._sequence += 1
        return self._sequence

    def _synced(self, write: Write, disk: GroupDisk) -> None:
        replica = self.replicas.get(write.group)
        if replica is not None:
            for check in self.simulator.checkers.synced:
                check(replica.who, disk)

    def _told(self, newest: dict[GroupId, int]) -> None:
        if self.crashes_at("synced"):
            self.crash()
            return
        self.when_running(self._tell_persisted, newest)

    def _tell_persisted(self, newest: dict[GroupId, int]) -> None:
        for group, sequence in newest.items():
            if group in self.replicas:
                self.replicas[group].put(Persisted(sequence))

    def set_space(self, available: bool) -> None:
        """Fill the disk, or free space on it."""
        if self.disk.is_full is not available:
            return
        self.simulator.note("space" if available else "full", f"n{self.id}")
        self.disk.is_full = not available
        if self.is_up:
            self.when_running(self._tell_space, available)
        if available:
            self.disk.begin()

    def _tell_space(self, available: bool) -> None:
        for replica in self.replicas.values():
            replica.put(DiskSpace(available))

    def apply_delay(self) -> Millis:
        low, high = self.apply_ms
        return self.simulator.random.randint(low, high) if high else 0

    # --- messages ---------------------------------------------------------------------------------

    def send(self, group: GroupId, target: NodeId, message: _GroupPacket) -> None:
        sent = self.simulator.network.send(self.id, target, (group, message))
        self.simulator.group_messages += 1
        self.simulator.note("sends" if sent else "LOST", f"g{group}", message)
        if not sent and self.simulator.random.random() < 0.3:
            # The real transport detects only some losses (a broken connection, a full queue), and
            # only after a delay.
            self.simulator.call_in(
                self.simulator.random.randint(1, 500), self._unreachable, self.life, target
            )

    def _unreachable(self, life: int, peer: NodeId) -> None:
        if self.is_up and life == self.life:
            self.when_running(self._tell, Unreachable(peer))

    def _tell(self, event: Unreachable) -> None:
        for replica in self.replicas.values():
            replica.put(event)

    def arrive(self, source: NodeId, packet: Packet) -> None:
        """Handle an incoming packet."""
        if not self.is_up:
            return
        if self.is_paused:
            self._parked.append((self._receive, (source, packet)))
        else:
            self._receive(source, packet)

    def _receive(self, source: NodeId, packet: Packet) -> None:
        if isinstance(packet, Pulse):
            self._receive_pulse(source, packet)
        else:
            group, message = packet
            replica = self.replicas.get(group)
            if replica is None:
                return
            if isinstance(message, Stream):
                replica.snapshots.receive(message)
            elif isinstance(message, StreamEnd):
                replica.snapshots.ended(message)
            elif isinstance(message, ReadIndexRequest):
                replica.reader.asked(message)
            elif isinstance(message, ReadIndexResponse):
                replica.reader.told(message)
            else:
                replica.put(message)

    def propose(self, group: GroupId, attempt: Attempt | SessionAttempt) -> None:
        """Handle a client's command."""
        self.when_running(self._propose, group, attempt)

    def _propose(self, group: GroupId, attempt: Attempt | SessionAttempt) -> None:
        replica = self.replicas.get(group)
        if replica is None:
            attempt.fail(NotLeaderError(None))
        else:
            replica.request(Propose(attempt, attempt.payload, attempt.kind))

    def read(self, group: GroupId, reading: Reading) -> None:
        """Handle a client's read."""
        self.when_running(self._read, group, reading)

    def _read(self, group: GroupId, reading: Reading) -> None:
        replica = self.replicas.get(group)
        if replica is None:
            reading.fail(NotLeaderError(None))
        else:
            replica.reader.read(reading)

    # --- node heartbeats --------------------------------------------------------------------------

    def put_line(self, group: GroupId, message: PulseMessage) -> None:
        """Queue a message as a line of the next node heartbeat to its target."""
        self.simulator.note("line", f"g{group}", message)
        self._links[message.target.node_id].put(message_as_line(GroupKey(group), message))

    def _send_pulses(self) -> None:
        for replica in self.replicas.values():
            replica.tell_commits()
        now, age = self.local_now(), self.disk.sync_age()
        for peer, link in self._links.items():
            self.simulator.network.send(self.id, peer, link.next_pulse(now, age))

    def _receive_pulse(self, source: NodeId, pulse: Pulse) -> None:
        link, now = self._links[source], self.local_now()
        # NB: check before the heartbeat extends `live_until`. A core may already have seen the old
        # value expire, and must then be notified that the peer is live again.
        self._watch_peer(source, now)
        news = link.receive(pulse, now)
        self.liveness[source] = link.live_until
        self._watch_peer(source, now)
        for line in news:
            message = line_as_message(line, source, self.id)
            self.simulator.note("receives", line.group, message)
            replica = self.replicas.get(line.group.group_id)
            if replica is not None:
                replica.put(message)
            elif line.kind is PulseKind.ATTACH:
                link.refuse(line)
            else:
                link.forget(line)

    def _watch_liveness(self) -> None:
        now = self.local_now()
        # A node whose disk hangs counts as down for its own groups too, so that they step down.
        is_sick = self.disk.sync_age() >= self.timing.election_timeout
        self.liveness[self.id] = min(now, self.liveness[self.id]) if is_sick else NEVER
        self._watch_peer(self.id, now)
        for peer in self._peers:
            self._watch_peer(peer, now)

    def _watch_peer(self, peer: NodeId, now: Millis) -> None:
        is_live = self.liveness[peer] > now
        if is_live == (peer in self._live):
            return
        if is_live:
            self._live.add(peer)
        else:
            self._live.discard(peer)
        self.simulator.note("up" if is_live else "down", f"n{self.id} sees n{peer}")
        event = self._return_of(peer) if is_live else PeerDown(peer)
        for replica in self.replicas.values():
            if peer in replica.watched and replica.raft.is_concerned(event):
                replica.put(event)

    def _return_of(self, peer: NodeId) -> PeerUp:
        """Return the event for a peer that is live again. It reports whether the peer restarted,
        and so lost its volatile state.
        """
        if peer == self.id:
            return PeerUp(peer, restarted=False)
        before, self._known[peer] = self._known[peer], self._links[peer].peer_incarnation
        return PeerUp(peer, restarted=before != self._known[peer])

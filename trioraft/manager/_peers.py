"""Node heartbeats, peer liveness, and which groups depend on which peers.

Two nodes exchange one heartbeat (`Pulse`) per interval for all groups that they share.

- Each heartbeat has a sequence number and echoes the last one received. A peer is *live* for one
  election timeout after **this node sent** the heartbeat that the peer last echoed. So a heartbeat
  that sat in a buffer proves nothing, and a peer that cannot hear this node is not live.
- A heartbeat that makes a peer live is also a sample of its wall clock (`NodeClock.sample`).
- A peer is also not live if its log has failed, or a sync has been pending for an election timeout.
- Groups piggyback records, called *lines*, on the heartbeat: attach, detach, refused and committed.
  An *attached* follower relies on node liveness instead of per-group heartbeats.
- A line is repeated until a heartbeat that carried it is echoed. Each heartbeat thus holds all
  changes since `base`, the last acknowledged one, and idle nodes exchange no lines.
- Just before each heartbeat, leaders add the commit indexes that their followers lack
  (`Host.due_at_heartbeat`).
- When the sender restarts, the receiver detaches all its groups from it. When the receiver
  restarts, the sender repeats all current attachments. A receiver that detects a gap forgets
  everything and echoes 0.

When a peer goes down or comes back, the groups that watch it are notified in chunks, so that
thousands of groups do not stall the ticker.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import TypeAlias

import attrs

from .._errors import ConfigError
from .._features import CLOCK_LEVEL
from .._types import NEVER, GroupId, GroupKey, Member, Millis, NodeId
from ..core import Attach, AttachRefused, Committed, Detach, PeerDown, PeerUp, Timing
from ..observe import Observable, PeerLiveness, SettingDiffers, SlowRoundTrip
from ..wire import PULSE_LINES_MAX, Pulse, PulseKind, PulseLine, Settings
from ._clock import NodeClock
from ._config import NodeContext

REFUSALS_MAX = 1 << 16
"""While this many lines are pending, attaches for unknown groups get no response. A peer can name
any number of groups.
"""

SENT_KEPT = 64
"""How many send times are kept. At any sensible interval, this covers an election timeout."""


_Lines: TypeAlias = dict[GroupKey, tuple[PulseLine, int]]
"""Pending lines, each with the first heartbeat that carried it (0 if none has)."""


class HeartbeatLink:
    """One end of the heartbeat protocol with one peer.

    It has no clock and does no I/O, so the simulator runs the same code.
    """

    def __init__(self, incarnation: int, timing: Timing) -> None:
        if incarnation < 1:
            raise ConfigError(f"a process incarnation counts from 1, not {incarnation}")
        self._incarnation = incarnation
        self._timing = timing
        self.live_until: Millis = 0
        """The peer counts as live before this time."""
        self.peer_incarnation = 0
        """The peer's latest known incarnation, or 0."""
        self.round_trip: Millis = 0
        """Time from sending a heartbeat to receiving its echo. Includes up to one interval of
        waiting at the peer.
        """
        self.sync_age: Millis = 0
        """The age of the peer's oldest unfinished write, as last reported; -1 if its log has
        failed.
        """
        self.heard_at: Millis = 0
        """When the peer's last heartbeat arrived, or 0."""
        self.answered_at: Millis = 0
        """When this node sent the heartbeat that the peer last echoed, whatever the state of its
        disk, or 0.
        """
        self._sequence = 0
        self._heard = 0
        self._acknowledged = 0
        self._sent: deque[tuple[int, Millis]] = deque(maxlen=SENT_KEPT)
        self._attachments: dict[GroupKey, PulseLine] = {}
        self._changes: _Lines = {}  # attachment changes
        self._commits: _Lines = {}
        self._received: dict[GroupKey, PulseLine] = {}  # the peer's last line for each group
        # Groups in `_received` that this node has since declared detached. The peer's next line for
        # such a group counts as new even if it is identical. The old line stays in `_received`:
        # this node may only have retracted its own earlier leadership and still follow the peer,
        # and a restart of the peer must end that attachment too.
        self._left: set[GroupKey] = set()

    # Sending.

    def put(self, line: PulseLine) -> None:
        """Queue `line`, replacing the pending line for its group."""
        if line.kind is PulseKind.COMMITTED:
            self._commits[line.group] = (line, 0)
            return
        self._commits.pop(line.group, None)
        if line.kind is PulseKind.ATTACH:
            self._attachments[line.group] = line
        else:
            self._attachments.pop(line.group, None)
            if line.group in self._received:
                self._left.add(line.group)
        self._changes.pop(line.group, None)
        self._changes[line.group] = (line, 0)

    def refuse(self, line: PulseLine) -> None:
        """Respond to the peer's attach with a detach, subject to `REFUSALS_MAX`."""
        self.forget(line)
        if len(self._changes) < REFUSALS_MAX:
            self.put(
                PulseLine(
                    PulseKind.DETACH,
                    line.group,
                    line.term,
                    line.target_replica,
                    line.source_replica,
                    line.genesis,
                )
            )

    def forget(self, line: PulseLine) -> None:
        """Forget the peer's last line for an unknown group, so that its next line counts as new."""
        self._received.pop(line.group, None)
        self._left.discard(line.group)

    def leave(self, group: GroupKey) -> None:
        """Tell the peer to stop relying on a group that has stopped here, as leader or follower."""
        told = self._received.pop(group, None)
        self._left.discard(group)
        self._commits.pop(group, None)
        if (standing := self._attachments.get(group)) is not None:
            self.put(attrs.evolve(standing, kind=PulseKind.DETACH))
        elif told is not None and told.kind is PulseKind.ATTACH:
            self.put(
                PulseLine(
                    PulseKind.DETACH,
                    group,
                    told.term,
                    told.target_replica,
                    told.source_replica,
                    told.genesis,
                )
            )

    @property
    def has_news(self) -> bool:
        """Whether any attachment changes are unacknowledged."""
        return bool(self._changes)

    def next_pulse(self, now: Millis, sync_age: Millis, loop_stall: Millis = 0) -> Pulse:
        """Build the next heartbeat.

        Args:
            sync_age: the age in milliseconds of this node's oldest unfinished write; 0 if there is
                none, -1 if the log has failed.
            loop_stall: the length in milliseconds of a recent event loop stall.
        """
        self._sequence += 1
        self._sent.append((self._sequence, now))
        lines: list[PulseLine] = []
        for changes in (self._changes, self._commits):
            for group, (line, first) in islice(changes.items(), PULSE_LINES_MAX - len(lines)):
                lines.append(line)
                if not first:
                    changes[group] = (line, self._sequence)
        # NB: a line that does not fit must be marked unsent, or the echo of this heartbeat would
        # acknowledge it.
        room = max(PULSE_LINES_MAX - len(self._changes), 0)
        for group, (line, _) in islice(self._commits.items(), room, None):
            self._commits[group] = (line, 0)
        return Pulse(
            incarnation=self._incarnation,
            sequence=self._sequence,
            heard_incarnation=self.peer_incarnation,
            heard=self._heard,
            sync_age=sync_age,
            loop_stall=loop_stall,
            base=self._acknowledged,
            lines=tuple(lines),
        )

    # Receiving.

    def receive(self, pulse: Pulse, now: Millis) -> list[PulseLine]:
        """Process a heartbeat. Return its new lines, plus a detach for each attachment that it ends
        implicitly.
        """
        if pulse.incarnation < self.peer_incarnation:
            return []  # from an earlier incarnation
        news: list[PulseLine] = []
        if pulse.incarnation > self.peer_incarnation:
            news += self._reset_for(pulse.incarnation)
        if pulse.sequence <= self._heard:
            return news
        self.heard_at, self.sync_age = now, pulse.sync_age
        self._take_echo(pulse, now)
        if pulse.base > self._heard:
            # The peer considers lines acknowledged that never arrived here. Ask it to resend
            # everything.
            self._heard = 0
            return news + self._detach_all()
        self._heard = pulse.sequence
        return news + [line for line in pulse.lines if self._is_new(line)]

    def _is_new(self, line: PulseLine) -> bool:
        if line.kind is PulseKind.COMMITTED:
            return True
        if self._received.get(line.group) == line and line.group not in self._left:
            return False
        self._left.discard(line.group)
        self._received[line.group] = line
        if line.kind is PulseKind.ATTACH:
            self._retract_detach(line)
        return True

    def _retract_detach(self, attach: PulseLine) -> None:
        """Drop an unacknowledged detach whose term is not above that of `attach`. This node is
        about to reattach, and the peer would act on the stale detach if it arrived later.
        """
        said, _ = self._changes.get(attach.group, (attach, 0))
        if said.kind is PulseKind.DETACH and said.term <= attach.term:
            del self._changes[attach.group]

    def _reset_for(self, incarnation: int) -> list[PulseLine]:
        """Reset for a new incarnation of the peer, which knows none of our lines."""
        self.peer_incarnation = incarnation
        self._heard = 0
        self.live_until = 0
        self._resend_all()
        return self._detach_all()

    def _resend_all(self) -> None:
        self._acknowledged = 0
        self._changes = {group: (line, 0) for group, (line, _) in self._changes.items()}
        self._commits = {group: (line, 0) for group, (line, _) in self._commits.items()}
        for group, line in self._attachments.items():
            self._changes.setdefault(group, (line, 0))

    def _detach_all(self) -> list[PulseLine]:
        told, self._received = self._received, {}
        self._left.clear()
        return [
            attrs.evolve(line, kind=PulseKind.DETACH)
            for line in told.values()
            if line.kind is PulseKind.ATTACH
        ]

    def _take_echo(self, pulse: Pulse, now: Millis) -> None:
        if pulse.heard_incarnation != self._incarnation:
            return
        if pulse.heard < self._acknowledged:
            self._resend_all()
            return
        self._acknowledged = pulse.heard
        self._changes = _unacknowledged(self._changes, pulse.heard)
        self._commits = _unacknowledged(self._commits, pulse.heard)
        is_unhealthy = pulse.sync_age < 0 or pulse.sync_age >= self._timing.election_timeout
        if is_unhealthy:
            self.live_until = min(self.live_until, now)
        while self._sent and self._sent[0][0] < pulse.heard:
            self._sent.popleft()
        if self._sent and self._sent[0][0] == pulse.heard:
            sent_at = self.answered_at = self._sent[0][1]
            if not is_unhealthy:
                self.round_trip = now - sent_at
                self.live_until = max(self.live_until, sent_at + self._timing.election_timeout)

    def forget_peer(self) -> None:
        """Forget the peer's state, as its incarnations may restart from 1. Our sequence numbers
        continue, in case it is still the old process.
        """
        self.peer_incarnation = self._heard = self._acknowledged = self.heard_at = 0
        self.live_until = 0
        self._received.clear()
        self._left.clear()

    def is_live(self, now: Millis) -> bool:
        return now < self.live_until


def _unacknowledged(lines: _Lines, heard: int) -> _Lines:
    """Return the lines that no heartbeat up to sequence number `heard` has carried."""
    return {group: said for group, said in lines.items() if not said[1] or said[1] > heard}


WAKE_CHUNK = 256
"""Groups notified per ticker iteration when a peer goes down or comes back."""


@attrs.frozen(kw_only=True)
class PeerStatus:
    """A peer as this node sees it."""

    node_id: NodeId
    live: bool
    """Whether heartbeats flow in both directions and the peer's disk works."""
    incarnation: int
    """The peer's latest known incarnation, or 0."""
    round_trip_ms: int
    """The last heartbeat's round trip in milliseconds, including the wait for the peer's next
    heartbeat.
    """
    silence: float
    """Seconds since the peer's last heartbeat; inf if there has been none since this node started.
    """
    sync_age: float
    """The age in seconds of the peer's oldest unfinished write, as last reported; inf if its log
    has failed.
    """


@attrs.define
class _Peer:
    link: HeartbeatLink
    known: int = 0
    """The last incarnation that was live."""
    settings: Settings = attrs.field(factory=Settings)
    """The settings from the peer's last handshake."""


class Peers:
    """All peers of a node, and which groups watch them."""

    def __init__(
        self,
        given: NodeContext,
        clock: NodeClock,
        *,
        loop_stall: Callable[[Millis], Millis],
        wake: Callable[[GroupId, PeerUp | PeerDown], None],
        lost: Callable[[NodeId], None],
        ring: Callable[[], None],
    ) -> None:
        """
        Args:
            loop_stall: returns the length of a recent event loop stall, given the current time.
            wake: notifies a group that a node it watches went down or came back.
            lost: called when a node goes down, to fail the requests forwarded to it.
            ring: schedules a call of `wake_some`.
        """
        node_id = given.node_id
        self._node_id, self._incarnation = node_id, given.record.incarnation
        self._timing, self._clock = given.config.timing(), clock
        self._settings = given.settings()
        self.interval: Millis = self._timing.heartbeat_interval
        """The heartbeat interval in use. It is the shortest of all nodes, to satisfy the node with
        the shortest election timeout.
        """
        self.election_timeout_max: Millis = self._timing.election_timeout
        """The longest election timeout of all nodes."""
        self.older: dict[NodeId, int] = {}
        """The peers that announced a lower feature level than this node's, with that level."""
        self._transport, self._loop_stall = given.transport, loop_stall
        self._sync_age = given.storage.sync_age
        """Returns the age in seconds of this node's oldest unfinished write."""
        self._announcer, self._counters = given.announcer, given.announcer.counters
        self._wake, self._lost, self._ring = wake, lost, ring
        self._peers: dict[NodeId, _Peer] = {}
        self._removed: dict[NodeId, HeartbeatLink] = {}
        self._live = {node_id}
        self._watchers: dict[NodeId, set[GroupId]] = {node_id: set()}
        self._watching: dict[GroupId, frozenset[NodeId]] = {}
        # Interned member sets, since most groups have the same members.
        self._sets: dict[frozenset[NodeId], frozenset[NodeId]] = {}
        self._is_leaving = False
        self._all_acknowledged = Observable(True)  # False only during `wait_all_acknowledged`
        self._to_wake: deque[tuple[GroupId, PeerUp | PeerDown]] = deque()
        self.liveness: dict[NodeId, Millis] = {node_id: NEVER}
        """Until when each node counts as live, this one included. The cores read it."""

    def add(self, node_id: NodeId) -> None:
        # NB: reuse the link of a removed node. It may not have noticed the removal, and would
        # ignore heartbeats with lower sequence numbers.
        link = self._removed.pop(node_id, None)
        self._peers[node_id] = _Peer(link or HeartbeatLink(self._incarnation, self._timing))
        # a group may have had it as a member before its address was known
        self._watchers.setdefault(node_id, set())
        self.liveness[node_id] = 0

    def forget(self, node_id: NodeId, now: Millis) -> None:
        """Forget a node whose disk was replaced. Its incarnations restart from 1."""
        peer = self._peers[node_id]
        peer.link.forget_peer()
        peer.known = 0
        self._clock.peers.pop(node_id, None)
        self.liveness[node_id] = 0
        self._update_liveness(node_id, now)

    def remove(self, node_id: NodeId) -> None:
        """Stop treating a node as a peer."""
        self.forget(node_id, 0)
        self._removed[node_id] = self._peers.pop(node_id).link
        self._combine_settings()

    def is_live(self, node_id: NodeId) -> bool:
        return node_id in self._live

    def __contains__(self, node_id: NodeId) -> bool:
        return node_id in self._peers

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._peers)

    def __len__(self) -> int:
        return len(self._peers)

    def status(self, now: Millis) -> dict[NodeId, PeerStatus]:
        return {
            node_id: PeerStatus(
                node_id=node_id,
                live=now < self.liveness[node_id],
                incarnation=peer.link.peer_incarnation,
                round_trip_ms=peer.link.round_trip,
                silence=(now - peer.link.heard_at) / 1000 if peer.link.heard_at else math.inf,
                sync_age=math.inf if peer.link.sync_age < 0 else peer.link.sync_age / 1000,
            )
            for node_id, peer in self._peers.items()
        }

    def introduced(self, node_id: NodeId, settings: Settings) -> None:
        """Record the settings from a peer's handshake, and warn about new differences."""
        peer = self._peers.get(node_id)
        if peer is None or settings == peer.settings:
            return  # a returning forgotten node is not a peer yet
        known = set(self._differences(node_id, peer.settings))
        before, peer.settings = peer.settings, settings
        self._combine_settings()
        if settings.feature_level < CLOCK_LEVEL <= before.feature_level:
            self.beat(self._clock.now())  # a rolled-back node would reject the unsent heartbeat
        for difference in self._differences(node_id, settings):
            if difference not in known:
                self._announcer.announce_rarely(difference)

    def _combine_settings(self) -> None:
        told = [self._settings, *(peer.settings for peer in self._peers.values())]
        self.interval = min(each.heartbeat_interval or NEVER for each in told)
        self._ring()
        self.election_timeout_max = max(each.election_timeout for each in told)
        self.older.clear()
        for node_id in self._peers:
            level = self.level_of(node_id)
            if level is not None and level < self._settings.feature_level:
                self.older[node_id] = level

    def settings_of(self, node_id: NodeId) -> Settings | None:
        """Return a node's last announced settings, or None before the first handshake."""
        if node_id == self._node_id:
            return self._settings
        peer = self._peers.get(node_id)
        return peer.settings if peer is not None and peer.settings.election_timeout else None

    def level_of(self, node_id: NodeId) -> int | None:
        """See `Host.level_of`."""
        settings = self.settings_of(node_id)
        return None if settings is None else settings.feature_level

    def differences(self) -> tuple[SettingDiffers, ...]:
        """Return the settings that differ between this node and its peers."""
        return tuple(
            difference
            for node_id, peer in sorted(self._peers.items())
            for difference in self._differences(node_id, peer.settings)
        )

    def _differences(self, node_id: NodeId, theirs: Settings) -> Iterator[SettingDiffers]:
        if not theirs.election_timeout:
            return  # no handshake yet
        ours = self._settings
        drifts = ours.lease_drift_percent, theirs.lease_drift_percent
        for name, own, other in (
            (
                "heartbeat_interval",
                ours.heartbeat_interval / 1000,
                theirs.heartbeat_interval / 1000,
            ),
            ("election_timeout", ours.election_timeout / 1000, theirs.election_timeout / 1000),
            ("lease_reads", drifts[0] > 0, drifts[1] > 0),
            ("lease_drift_percent", *(drifts if all(drifts) else (0, 0))),
            ("entry_bytes_max", ours.entry_bytes_max, theirs.entry_bytes_max),
        ):
            if own != other:
                yield SettingDiffers(name, self._node_id, own, node_id, other)

    # Heartbeats.

    def leave(self, now: Millis) -> None:
        """Send a final heartbeat that declares this node not live, at shutdown."""
        self._is_leaving = True
        self.beat(now)

    def beat(self, now: Millis) -> None:
        """Update the liveness of all nodes, including this one, and send each peer a heartbeat.
        Called once per interval.
        """
        age = self._sync_age()
        sync_age = -1 if self._is_leaving or math.isinf(age) else int(age * 1000)
        is_unhealthy = not 0 <= sync_age < self._timing.election_timeout
        self.liveness[self._node_id] = (
            min(now, self.liveness[self._node_id]) if is_unhealthy else NEVER
        )
        self._update_liveness(self._node_id, now)
        for node_id, peer in self._peers.items():
            self._update_liveness(node_id, now)
            pulse = peer.link.next_pulse(now, sync_age, self._loop_stall(now))
            if peer.settings.feature_level >= CLOCK_LEVEL:
                pulse.clock = max(0, now + self._clock.wall.offset)
            self._transport.send_heartbeat_batch(node_id, pulse)
            self._counters.pulses_out += 1

    def receive(self, node_id: NodeId, pulse: Pulse, now: Millis) -> list[PulseLine]:
        """Process a peer's heartbeat, and return its new lines."""
        peer = self._peers.get(node_id)
        if peer is None:
            return []
        self._counters.pulses_in += 1
        # NB: also check before `liveness` is updated. A core may already have seen the old value
        # expire, and must then be told that the peer is back.
        self._update_liveness(node_id, now)
        answered_at = peer.link.answered_at
        lines = peer.link.receive(pulse, now)
        # Only a new and recent echo bounds how long this heartbeat was in transit.
        if peer.link.answered_at > max(answered_at, now - self._timing.election_timeout):
            self._clock.sample(node_id, pulse.clock, peer.link.answered_at, now)
        self.liveness[node_id] = peer.link.live_until
        self._update_liveness(node_id, now)
        if not (
            pulse.loop_stall or self._loop_stall(now)
        ):  # a blocked event loop explains a slow round trip
            self._warn_if_slow(node_id, peer)
        return lines

    def answered_at(self, node_id: NodeId) -> Millis:
        """See `HeartbeatLink.answered_at`."""
        peer = self._peers.get(node_id)
        return peer.link.answered_at if peer is not None else 0

    def newest_incarnation(self, node_id: NodeId) -> int:
        peer = self._peers.get(node_id)
        return peer.link.peer_incarnation if peer is not None else 0

    def _update_liveness(self, node_id: NodeId, now: Millis) -> None:
        if not self._all_acknowledged.value:
            self._check_acknowledged()
        live = now < self.liveness[node_id]
        if live == (node_id in self._live):
            return
        self._live ^= {node_id}
        event = self._return_of(node_id) if live else PeerDown(node_id)
        self._to_wake.extend((group_id, event) for group_id in self._watchers[node_id])
        if not live:
            self._lost(node_id)
        self._ring()
        if not self._is_leaving:
            self._announcer.announce(PeerLiveness(node_id, live))

    def _return_of(self, node_id: NodeId) -> PeerUp:
        """Build the event for a node that is live again. `restarted` is set if it has a new
        incarnation, and so has lost its volatile state.
        """
        peer = self._peers.get(node_id)
        if peer is None:
            return PeerUp(node_id, restarted=False)
        before, peer.known = peer.known, peer.link.peer_incarnation
        return PeerUp(node_id, restarted=before != peer.known)

    def wake_some(self) -> bool:
        """Notify the next chunk of groups of liveness changes. Return whether more remain."""
        for _ in range(min(WAKE_CHUNK, len(self._to_wake))):
            self._wake(*self._to_wake.popleft())
        return bool(self._to_wake)

    def _warn_if_slow(self, node_id: NodeId, peer: _Peer) -> None:
        limit = self._timing.election_timeout // 2
        if peer.link.round_trip - self._timing.heartbeat_interval > limit:
            self._announcer.announce_rarely(
                SlowRoundTrip(node_id, peer.link.round_trip, self._timing.election_timeout)
            )

    # Groups.

    def watch(self, group_id: GroupId, nodes: frozenset[NodeId]) -> None:
        """Replace the set of nodes whose liveness changes the group is notified of."""
        before = self._watching.get(group_id, frozenset())
        for node_id in before - nodes:
            self._watchers.get(node_id, set()).discard(group_id)
        for node_id in nodes - before:
            watchers = self._watchers.setdefault(node_id, set())
            if not watchers:  # an unneeded peer may be in a long backoff
                self._transport.retry_now(node_id)
            watchers.add(group_id)
        self._watching[group_id] = self._sets.setdefault(nodes, nodes)

    def watchers(self, node_id: NodeId) -> list[GroupId]:
        """Return the groups that watch a node."""
        return sorted(self._watchers.get(node_id, ()))

    def is_watched(self, node_id: NodeId) -> bool:
        """Return whether any group watches a node. A leader watches all its members."""
        return bool(self._watchers.get(node_id))

    def put(self, key: GroupKey, message: PulseMessage) -> None:
        """Queue a group's message for the next node heartbeat."""
        peer = self._peers.get(message.target.node_id)
        if peer is not None:
            peer.link.put(message_as_line(key, message))

    def answer_unknown(self, node_id: NodeId, line: PulseLine) -> None:
        """Handle a line for a group that is not running here. An attach is answered with a detach,
        so that a live node does not mask a dead group.
        """
        peer = self._peers.get(node_id)
        if peer is None:
            return  # removed while the line waited
        if line.kind is PulseKind.ATTACH:
            peer.link.refuse(line)
        else:
            peer.link.forget(line)

    def detach(self, key: GroupKey) -> None:
        """Tell all peers to stop relying on a stopped group, as leader or follower."""
        self.watch(key.group_id, frozenset())
        del self._watching[key.group_id]
        for link in (*(peer.link for peer in self._peers.values()), *self._removed.values()):
            link.leave(key)

    async def wait_all_acknowledged(self) -> None:
        """Wait until every live peer has acknowledged every line."""
        self._all_acknowledged.value = False
        self._check_acknowledged()
        await self._all_acknowledged.wait_value(bool)

    def _check_acknowledged(self) -> None:
        if not any(
            peer.link.has_news for node_id, peer in self._peers.items() if node_id in self._live
        ):
            self._all_acknowledged.value = True


PulseMessage: TypeAlias = Attach | Detach | AttachRefused | Committed
"""The group messages that travel as lines of a node heartbeat."""

_KIND = {
    Attach: PulseKind.ATTACH,
    Detach: PulseKind.DETACH,
    AttachRefused: PulseKind.REFUSED,
    Committed: PulseKind.COMMITTED,
}


def message_as_line(key: GroupKey, message: PulseMessage) -> PulseLine:
    """Convert a group's message to a heartbeat line."""
    source, index = message.source, message.index if isinstance(message, Committed) else 0
    return PulseLine(
        _KIND[type(message)],
        key,
        message.term,
        source.replica,
        message.target.replica,
        source.genesis,
        index,
    )


def line_as_message(line: PulseLine, source: NodeId, target: NodeId) -> PulseMessage:
    """Convert a heartbeat line to a message for its group."""
    members = (
        Member(source, line.source_replica, line.genesis),
        Member(target, line.target_replica, line.genesis),
    )
    match line.kind:
        case PulseKind.ATTACH:
            return Attach(*members, line.term)
        case PulseKind.DETACH:
            return Detach(*members, line.term)
        case PulseKind.REFUSED:
            return AttachRefused(*members, line.term)
        case PulseKind.COMMITTED:
            return Committed(*members, line.term, line.index)

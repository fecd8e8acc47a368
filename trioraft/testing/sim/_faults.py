"""The simulator's faults, and an operator who changes the membership during them.

**Faults.** Each function injects one fault and schedules its end. `FAULTS` maps names to functions.
The schedule sets a fault's time and duration, and the fault's own generator `draw` decides the
rest.

**The operator** changes the membership, transfers leadership, and creates and removes replicas:

- A new member's replica starts empty, before or after the change is requested.
- A removed member keeps running until it learns of its removal. If it is added again, it still has
  its data.
- Alternatively its data is deleted, but only after the removal is committed. A later replica on
  that node starts empty, with a new replica number.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import attrs

from ..._errors import RaftError
from ..._types import EntryId, GroupId, Member, Millis, NodeId
from ...core import (
    AppendEntries,
    AppendEntriesReply,
    Campaign,
    ChangeMembers,
    Configuration,
    Entry,
    EntryKind,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    PreVoteReply,
    RequestVote,
    RequestVoteReply,
    Role,
    Target,
    TransferLeadership,
)
from .._violation import PropertyViolation
from ._schedule import Weather

if TYPE_CHECKING:
    from ._node import SimulatedNode
    from ._replica import SimulatedReplica
    from ._simulator import Simulator

_CRASH_POINTS = ("now", "now", "taken", "written", "sent", "synced")
"""The points at which a node can crash. All but ``now`` lie in its next step that writes."""
NON_MEMBER: NodeId = 99
"""A node that is not a member of any group."""
_BEFORE_ALL = EntryId(-1, 0)
"""Lower than all replica numbers."""


def crash(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Crash a node, now or during its next step that writes, and restart it after `lasts`."""
    _crash_node(sim, draw.choice(sim.all_nodes), draw.choice(_CRASH_POINTS), lasts)


def crash_leader(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Like `crash`, but prefer a node that leads a group."""
    leaders = [
        node
        for node in sim.all_nodes
        if any(replica.raft.role is Role.LEADER for replica in node.replicas.values())
    ]
    _crash_node(sim, draw.choice(leaders or sim.all_nodes), draw.choice(_CRASH_POINTS), lasts)


def _crash_node(sim: Simulator, node: SimulatedNode, moment: str, lasts: Millis) -> None:
    if moment == "now" or not node.is_up:
        node.crash()
        sim.while_faulty(lasts, node.start)
        return
    node.armed = moment
    node.on_armed_crash = lambda: sim.while_faulty(lasts, node.start)


def churn(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Repeatedly crash every leader soon after its election. Each restarts within 600 ms."""
    every, until = draw.randint(10, 120), sim.now + 3 * lasts

    def kill_leaders() -> None:
        if sim.now >= until:
            return
        for node in sim.all_nodes:
            if any(replica.raft.role is Role.LEADER for replica in node.replicas.values()):
                node.crash()
                sim.while_faulty(draw.randint(1, 600), node.start)
        sim.while_faulty(every, kill_leaders)

    kill_leaders()


def crash_all(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Cut the power of all nodes at once, and restart them at different times."""
    for node in sim.all_nodes:
        node.crash()
        sim.while_faulty(min(lasts, 1500) + draw.randint(0, 500), node.start)


def crash_in_recovery(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Crash a node, and crash it again shortly after each of its next few starts."""
    node = draw.choice(sim.all_nodes)
    node.crash()
    at = min(lasts, 500)
    for _ in range(draw.randint(1, 3)):
        sim.while_faulty(at, node.start)
        at += draw.randint(0, 200)
        sim.while_faulty(at, node.crash)
        at += draw.randint(1, 50)
    sim.while_faulty(at, node.start)


def pause(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Pause a process, like SIGSTOP, and resume it later."""
    node = draw.choice(sim.all_nodes)
    node.pause()
    sim.while_faulty(lasts, node.resume)


def _cut(sim: Simulator, links: list[tuple[NodeId, NodeId]], lasts: Millis) -> None:
    for source, target in links:
        sim.network.cut(source, target)
        sim.while_faulty(lasts, sim.network.mend, source, target)
    sim.note("cut", " ".join(f"n{source}>n{target}" for source, target in links))


def cut(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Partition two nodes from each other."""
    if len(sim.node_ids) > 1:
        one, other = draw.sample(sim.node_ids, 2)
        _cut(sim, [(one, other), (other, one)], lasts)


def one_way_cut(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Drop packets from one node to another, in one direction only."""
    if len(sim.node_ids) > 1:
        one, other = draw.sample(sim.node_ids, 2)
        _cut(sim, [(one, other)], lasts)


def _others(sim: Simulator, node: NodeId) -> list[NodeId]:
    return [other for other in sim.node_ids if other != node]


def isolate(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Partition a node from all others."""
    _cut_off(sim, draw.choice(sim.node_ids), lasts)


def deaf(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Drop all packets to a node, but not from it."""
    node = draw.choice(sim.node_ids)
    _cut(sim, [(other, node) for other in _others(sim, node)], lasts)


def mute(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Drop all packets from a node, but not to it."""
    node = draw.choice(sim.node_ids)
    _cut(sim, [(node, other) for other in _others(sim, node)], lasts)


def partition(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Partition the cluster into two random parts."""
    side = {node for node in sim.node_ids if draw.random() < 0.5}
    _cut(
        sim,
        [(a, b) for a in sim.node_ids for b in sim.node_ids if (a in side) != (b in side)],
        lasts,
    )


def bridge(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Partition the cluster into two parts, with one node connected to both."""
    middle = draw.choice(sim.node_ids)
    side = {node for node in sim.node_ids if draw.random() < 0.5}
    pairs = [(a, b) for a in sim.node_ids for b in sim.node_ids if middle not in (a, b)]
    _cut(sim, [(a, b) for a, b in pairs if (a in side) != (b in side)], lasts)


def storm(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Make all links drop, duplicate and reorder many packets."""
    before = sim.network.weather
    delay, loss = (1, draw.choice((20, 200))), draw.choice((100, 300, 600))
    duplicate = draw.choice((100, 400))
    sim.network.weather = Weather(delay=delay, loss=loss, duplicate=duplicate, straggle=100)
    sim.while_faulty(lasts, sim.set_weather, before)


def slow_link(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Delay one link by up to about an election timeout."""
    if len(sim.node_ids) > 1:
        one, other = draw.sample(sim.node_ids, 2)
        low = draw.randint(50, 800)
        sim.network.link_weather[one, other] = Weather(delay=(low, low + draw.randint(0, 300)))
        sim.while_faulty(lasts, sim.network.link_weather.pop, (one, other), None)


def late_answers(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Delay all packets to a leader while clients keep reading from it."""
    group = draw.choice(sorted(sim.configurations))
    leader = sim.leader(group)
    if leader is None:
        return
    low, until = draw.randint(100, 500), sim.now + max(lasts, 2000)
    for other in _others(sim, leader.node.id):
        sim.network.link_weather[other, leader.node.id] = Weather(delay=(low, low + 50))
        sim.while_faulty(
            until - sim.now, sim.network.link_weather.pop, (other, leader.node.id), None
        )
    level = "lease" if sim.schedule.config.lease_reads else "linearizable"
    sim.clients.believe(group, leader.node.id)
    for at in range(0, until - sim.now, draw.randint(10, 80)):
        sim.while_faulty(at, sim.clients.read, group, level)


def slow_disk(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Make a node's syncs take up to 900 ms."""
    node = draw.choice(sim.all_nodes)
    node.disk.sync_ms = (draw.randint(1, 100), draw.randint(100, 900))
    sim.while_faulty(lasts, sim.mend_disk, node)


def stuck_disk(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Stall a node's syncs while its process keeps running."""
    node = draw.choice(sim.all_nodes)
    node.disk.sync_ms = (lasts, lasts)
    sim.while_faulty(min(lasts, 1000), sim.mend_disk, node)


def full_disk(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Fill a node's disk temporarily."""
    node = draw.choice(sim.all_nodes)
    node.set_space(False)
    sim.while_faulty(lasts, node.set_space, True)


def absence(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Keep a node down or partitioned until the others have compacted the entries that it needs."""
    node = draw.choice(sim.all_nodes)
    lasts = min(lasts + 3000, 8000)
    if draw.random() < 0.5:
        _crash_node(sim, node, "now", lasts)
    else:
        _cut_off(sim, node.id, lasts)


def fork(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Partition a leader, and give it commands and possibly a membership change. It then crashes,
    and rejoins a group that has moved on without those entries.
    """
    group = draw.choice(sorted(sim.configurations))
    leader = sim.leader(group)
    if leader is None:
        return
    node = leader.node
    _cut_off(sim, node.id, lasts)
    sim.clients.believe(group, node.id)
    for _ in range(draw.randint(1, 20)):
        sim.clients.issue(group, draw.randint(8, 60))
    if sim.schedule.changes:
        sim.operator.change(group, draw)
    for at in (draw.randint(20, 1000), lasts + draw.randint(0, 1500)):
        sim.while_faulty(at, node.crash)
        sim.while_faulty(at + draw.randint(1, 300), node.start)


def seesaw(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Move leadership back and forth faster than the disks return requested entries."""
    fork(sim, draw, 200)
    for node in sim.all_nodes:
        node.answer_ms = (1, draw.choice((5, 3000)))
        sim.while_faulty(6000, sim.mend_reads, node)
    at = 200
    for _ in range(draw.randint(4, 8)):
        away, next_leader = draw.choice(sim.node_ids), draw.choice(sim.node_ids)
        span = draw.randint(200, 1200)
        sim.while_faulty(at, _cut_off, sim, away, span)
        for delay in range(0, span, 100):
            sim.while_faulty(at + delay, _campaign, sim, next_leader)
        at += span


def _campaign(sim: Simulator, node: NodeId) -> None:
    for replica in sim.nodes[node].replicas.values():
        replica.put(Campaign())


def _cut_off(sim: Simulator, node: NodeId, lasts: Millis) -> None:
    others = _others(sim, node)
    _cut(sim, [(node, other) for other in others] + [(other, node) for other in others], lasts)


def slow_reads(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Delay a node's disk reads, or their completions, by up to three seconds."""
    node = draw.choice(sim.all_nodes)
    node.read_ms = (1, draw.choice((5, 500, 3000)))
    node.answer_ms = (1, draw.choice((500, 3000)))
    sim.while_faulty(3 * lasts, sim.mend_reads, node)


def slow_apply(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Make a node's state machine slow, or hang it for seconds."""
    node = draw.choice(sim.all_nodes)
    most = draw.randint(5, 400)
    node.apply_ms = (1, most if most < 250 else 10 * most)
    sim.while_faulty(lasts, sim.mend_apply, node)


def replay(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Deliver old packets again."""
    count = sim.network.replay(draw.choice((5, 50, 200)), lasts)
    sim.note("replay", f"{count} packets")


def revenants(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Repeatedly deliver old responses from deleted replicas, whose nodes may be members again."""

    def is_from_deleted_replica(packet: object) -> bool:
        if not isinstance(packet, tuple) or not isinstance(
            packet[1], AppendEntriesReply | RequestVoteReply | HeartbeatReply
        ):
            return False
        source = packet[1].source
        return source.replica <= sim.nodes[source.node_id].disk.barred.get(packet[0], _BEFORE_ALL)

    until = sim.now + 3 * lasts

    def repeat() -> None:
        if sim.now < until:
            sim.network.replay(10, 100, is_from_deleted_replica)
            sim.while_faulty(draw.randint(20, 200), repeat)

    repeat()


def ghosts(sim: Simulator, draw: random.Random, lasts: Millis) -> None:
    """Deliver forged messages that must be ignored: from or to earlier replicas of members, and
    from a non-member.
    """
    for group, configuration in sim.configurations.items():
        for node in sim.all_nodes:
            replica = node.replicas.get(group)
            if replica is None:
                continue
            term, last = replica.raft.term, replica.log.last_index
            genesis = replica.me.genesis  # or the genesis check would reject them first
            for other in configuration.members():
                if other != node.id and configuration.member(other).replica.index:
                    source = Member(other, genesis=genesis)
                    for message in _forged(source, replica.me, term, last + draw.randint(0, 3)):
                        sim.deliver_forged(group, message, draw.randint(0, lasts))
            for former in _deleted_replicas(sim, replica):
                for message in _forged(former, replica.me, term, last - draw.randint(0, 2)):
                    sim.deliver_forged(group, message, draw.randint(0, lasts))
            for message in _forged(Member(NON_MEMBER, genesis=genesis), replica.me, term, last)[:3]:
                sim.deliver_forged(group, message, draw.randint(0, lasts))
            if replica.me.replica.index:
                source = configuration.member(draw.choice(configuration.members()))
                founder = Member(node.id, genesis=genesis)
                for message in _forged(source, founder, term, last):
                    sim.deliver_forged(group, message, draw.randint(0, lasts))


def _deleted_replicas(sim: Simulator, replica: SimulatedReplica) -> list[Member]:
    """Return deleted replicas whose nodes are members again, by this replica's committed
    configuration.
    """
    configuration, group = replica.log.configurations[-1][1], replica.group
    if configuration.index > replica.raft.commit_index:
        return []
    barred = {
        other: sim.nodes[other].disk.barred.get(group)
        for other in configuration.members()
        if other != replica.node.id
    }
    return [
        Member(other, number, replica.me.genesis)
        for other, number in barred.items()
        if number is not None and number < configuration.replicas[other]
    ]


def _forged(source: Member, target: Member, term: int, match: int) -> list[Message]:
    entry = Entry(match + 1, term + 1, EntryKind.COMMAND, b"forged")
    return [
        RequestVoteReply(source, target, term, True),
        PreVoteReply(source, target, term + 1, True),
        AppendEntriesReply(source, target, term, match),
        HeartbeatReply(source, target, term, match, 1),
        RequestVote(source, target, term + 7, EntryId(term + 7, match + 100)),
        AppendEntries(source, target, term + 1, EntryId(term, match), match + 1, (entry,)),
        InstallSnapshot(
            source, target, term + 1, EntryId(term + 1, match + 5), Configuration({NON_MEMBER})
        ),
    ]


FAULTS: dict[str, Callable[[Simulator, random.Random, Millis], None]] = {
    function.__name__: function
    for function in (
        crash, crash_leader, churn, crash_all, crash_in_recovery, pause, cut, one_way_cut, isolate,
        deaf, mute, partition, bridge, storm, slow_link, late_answers, slow_disk, stuck_disk,
        full_disk, slow_apply, replay, revenants, ghosts, absence, slow_reads, fork, seesaw,
    )
}  # fmt: skip


_START_MS = (0, 600)
"""The range of the delay before a new member's replica starts."""
_AT_ONCE = 0.2
"""The probability that two changes are requested at once."""
_EXPECTS = 0.3
"""The probability that a change names an expected configuration. Half of those are outdated."""
_REMOVES = 0.4
"""The probability, per change, that the data of former members is deleted."""


@attrs.frozen(eq=False)
class Changing:
    """A requested membership change. The core reports its result to this object."""

    operator: Operator
    group: GroupId
    target: Target
    is_stale: bool = False
    """Whether the change expects an outdated configuration, and so must be rejected."""

    def accepted(self) -> None:
        self.operator.simulator.counts["changes"] += 1

    def reached(self, configuration: Configuration, at: EntryId) -> None:
        """Handle the leader appending the target configuration."""
        if (
            Target.of(configuration) != self.target
            or configuration.is_joint
            or configuration.index != at.index
        ):
            raise PropertyViolation(
                "requests",
                f"a change to {self.target} was reported as reached by {configuration} at {at}",
            )
        self._check_expect()
        self.operator.start_members(self.group, configuration)

    def succeed(self, _index: object) -> None:
        """Handle a change whose target was already in effect."""
        self._check_expect()

    def _check_expect(self) -> None:
        if self.is_stale:
            raise PropertyViolation(
                "requests",
                f"a change to {self.target} was made although it expected another configuration",
            )

    def fail(self, error: RaftError) -> None:
        self.operator.simulator.note("refused", f"g{self.group}", sorted(self.target.voters), error)


@attrs.frozen(eq=False)
class _Transferring:
    """A requested leadership transfer."""

    leader: SimulatedReplica

    def succeed(self, _nothing: None) -> None:
        if (
            self.leader.raft.role is Role.LEADER
            and self.leader.raft.term == self.leader.led_before_step
        ):
            raise PropertyViolation(
                "requests", f"{self.leader.who} reported a completed transfer, but still leads"
            )
        self.leader.node.simulator.counts["transfers"] += 1

    def fail(self, error: RaftError) -> None:
        self.leader.node.simulator.note("refused", self.leader.who, error)


class Operator:
    """Requests random membership changes and transfers, valid or not. The leader must validate
    them.
    """

    def __init__(self, simulator: Simulator) -> None:
        self.simulator = simulator

    # --- requests ---------------------------------------------------------------------------------

    def change(self, group: GroupId, draw: random.Random) -> None:
        """Request a random membership change from the leader, if there is one."""
        if draw.random() < _REMOVES:
            self._remove_gone(group)
        leader = self.simulator.leader(group)
        if leader is None:
            return
        configuration = leader.log.configurations[-1][1]
        for _ in range(2 if draw.random() < _AT_ONCE else 1):
            target = self._draw_target(draw, configuration, leader.node.id)
            expect = None
            if draw.random() < _EXPECTS:
                expect = configuration.index - draw.randint(0, 1)
            self.ask(leader, target, expect)

    def ask(self, leader: SimulatedReplica, target: Target, expect: int | None = None) -> None:
        """Request a membership change from `leader`, and start the new members' replicas."""
        configuration = leader.log.configurations[-1][1]
        group, is_stale = leader.group, expect is not None and expect < configuration.index
        self.simulator.note(
            "CHANGE",
            f"g{group}",
            configuration,
            "to",
            sorted(target.voters),
            sorted(target.learners),
        )
        self._start(group, target.voters | target.learners)
        leader.request(ChangeMembers(Changing(self, group, target, is_stale), target, expect))

    def transfer(self, group: GroupId, draw: random.Random) -> None:
        """Request a leadership transfer, either to the leader's choice or to a random node, which
        need not be a voter or even a member.
        """
        leader = self.simulator.leader(group)
        if leader is not None:
            target = draw.choice((None, draw.choice(self.simulator.node_ids)))
            self.simulator.note("TRANSFER", leader.who, "to", target)
            leader.request(TransferLeadership(_Transferring(leader), target))

    def _draw_target(
        self, draw: random.Random, configuration: Configuration, leader: NodeId
    ) -> Target:
        voters = set(configuration.voters)
        learners = set(configuration.learners | configuration.learners_next)
        outside = [node for node in self.simulator.node_ids if node not in configuration.members()]
        if not self.simulator.schedule.changes_voters or draw.random() < 0.2:
            steps = [(learners.add, outside), (learners.discard, sorted(learners))]
            step, candidates = draw.choice(
                [step for step in steps if step[1]] or [(learners.discard, [leader])]
            )
            step(draw.choice(candidates))
            return Target(frozenset(voters), frozenset(learners))
        coming = draw.sample(
            [*sorted(learners), *outside], draw.randint(0, min(2, len(learners) + len(outside)))
        )
        # The removed voters may include the leader.
        going = draw.sample(
            sorted(voters), draw.randint(0, min(2, len(voters) + len(coming) - 1, len(voters)))
        )
        learning = {node for node in going if draw.random() < 0.4}
        return Target(
            frozenset(voters - {*going} | {*coming}), frozenset(learners - {*coming} | learning)
        )

    # --- replicas ---------------------------------------------------------------------------------

    def start_members(self, group: GroupId, configuration: Configuration) -> None:
        """Start the replicas of a configuration that do not exist yet."""
        self._start(group, configuration.members())

    def _start(self, group: GroupId, nodes: frozenset[NodeId] | tuple[NodeId, ...]) -> None:
        for node_id in sorted(nodes):
            if (group, node_id) not in self.simulator.disks:
                delay = self.simulator.random.randint(*_START_MS)
                self.simulator.call_in(delay, self.simulator.nodes[node_id].join, group)

    def _remove_gone(self, group: GroupId) -> None:
        """Delete the replicas that are no longer members."""
        for node in self.simulator.all_nodes:
            if (group, node.id) in self.simulator.disks and self._is_gone(group, node.id):
                node.leave(group)

    def _is_gone(self, group: GroupId, node_id: NodeId) -> bool:
        """Return whether a node's removal is committed, and no entry in any log adds it again."""
        agreement = self.simulator.checkers.agreement
        committed = agreement.logs[group].last_index
        if node_id in agreement.logs[group].configurations[-1][1].replicas:
            return False
        numbers = [self.simulator.disks[group, node_id].me.replica]
        replica = self.simulator.nodes[node_id].replicas.get(group)
        if replica is not None:
            numbers.append(replica.me.replica)
        if any(number.index > committed for number in numbers):
            return False
        return not any(
            index > committed and node_id in configuration.replicas
            for index, configuration in self._configurations(group)
        )

    def _configurations(self, group: GroupId) -> Iterator[tuple[int, Configuration]]:
        """Yield every configuration in any log, with its index."""
        for (of, _), disk in self.simulator.disks.items():
            if of == group:
                yield from disk.log.configurations
        for replica in self.simulator.live_replicas(group):
            yield from replica.log.configurations

    def retire(self, group: GroupId) -> None:
        """Delete former members that cannot learn of their removal, because all voters that they
        know have left too.
        """
        leader = self.simulator.leader(group)
        if leader is None:
            return
        members = leader.log.configurations[-1][1].replicas
        for node in self.simulator.all_nodes:
            replica = node.replicas.get(group)
            if node.id in members or replica is None:
                continue
            known = replica.log.configurations[-1][1]
            if not any(members.get(voter) == known.replicas[voter] for voter in known.voter_ids()):
                node.leave(group)

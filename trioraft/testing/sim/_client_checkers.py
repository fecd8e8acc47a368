"""Checkers for the properties that clients and operators rely on. See `_checkers` for the base
class.

- Sessions, reads and leases (dissertation 6.3, 6.4).
- Membership changes (dissertation 4; scenarios MB).
- Snapshots and log compaction (paper 7; scenarios SN).

`Checkers`, at the end, combines all checkers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any, TypeAlias

from ..._types import GroupId, Index, Member, Millis, NodeId, Term
from ...core import (
    AppendEntries,
    Compaction,
    Configuration,
    Entry,
    GroupConfig,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    LoadEntries,
    Message,
    RequestVote,
    RequestVoteReply,
)
from ._checkers import (
    AcknowledgedIsDurable,
    ApplyOnce,
    Checker,
    CommitAgreement,
    CommitOwnTerm,
    DurableBeforeSent,
    ElectionSafety,
    InEffect,
    LeaderAppendOnly,
    LeaderCompleteness,
    LogMatching,
    StateMachineSafety,
    TimeIsMonotonic,
    VotesOnce,
    Who,
    World,
    halves_of,
    has_quorum,
)
from ._disk import GroupDisk, LogWindow, SimulatedMachine, Snapshot, Write


class ExactlyOnce(Checker):
    """Dissertation 6.3: a command takes effect once on each replica, even if it is in the log
    several times, with or without a snapshot in between.
    """

    name = "exactly-once"

    def takes_effect(self, who: Who, entry: Entry, machine: SimulatedMachine) -> None:
        if machine.effects != len(machine.places):
            self.fail(
                f"{who} applies {entry} {entry.payload!r}, whose command has taken effect before"
            )


class ReadsAreConfirmed(Checker):
    """Dissertation 6.4: a leader returns a read index only after a quorum has confirmed its
    leadership since the request. The index covers everything acknowledged before the request.
    """

    name = "reads-are-confirmed"

    def __init__(self) -> None:
        self._count = 0
        self._acknowledged: dict[GroupId, Index] = {}
        self._confirmed: defaultdict[tuple[GroupId, Term, NodeId], dict[Member, int]] = defaultdict(
            dict
        )
        self._asked: dict[Any, tuple[int, Index]] = {}

    def acknowledges(self, who: Who, entry: Entry) -> None:
        self._acknowledged[who.group] = max(entry.index, self._acknowledged.get(who.group, 0))

    def asks(self, who: Who, question: object) -> None:
        self._asked[question] = (self._count, self._acknowledged.get(who.group, 0))

    def sends(self, who: Who, message: Message, disk: GroupDisk) -> None:
        if type(message) is HeartbeatReply and message.round:
            self._count += 1
            self._confirmed[who.group, message.term, message.target.node_id][message.source] = (
                self._count
            )

    def tells(
        self, who: Who, question: object, index: Index, term: Term, in_force: InEffect
    ) -> None:
        asked, acknowledged = self._asked.pop(question)
        if index < acknowledged:
            self.fail(
                f"{who} reads at {index}, but {acknowledged} was acknowledged before the read began"
            )
        confirmed = self._confirmed[who.group, term, who.node]
        heard = {member for member, at in confirmed.items() if at > asked}
        if not any(has_quorum(one, heard, who.node) for one in in_force):
            text = (
                f"since the request only {sorted(map(str, heard))} of"
                f" {' or '.join(map(str, in_force))} have confirmed it"
            )
            self.fail(f"{who} serves a read in term {term}, but {text}")


class LeaseIsBacked(Checker):
    """Dissertation 6.4.1: while a leader serves lease reads, a quorum has promised not to elect
    another node, and no other node has been elected.
    """

    name = "lease-is-backed"

    def __init__(self, world: World, fastest: int) -> None:
        """
        Args:
            fastest: the rate of the fastest clock, per thousand. A follower measures the duration
                of its promise on its own clock.
        """
        self._world, self._fastest = world, fastest
        self._bound: defaultdict[tuple[GroupId, Term, NodeId], dict[Member, Millis]] = defaultdict(
            dict
        )
        self._newest: dict[GroupId, tuple[Term, NodeId]] = {}

    def elected(self, who: Who, term: Term) -> None:
        self._newest[who.group] = max(self._newest.get(who.group, (0, 0)), (term, who.node))

    def sends(self, who: Who, message: Message, disk: GroupDisk) -> None:
        if type(message) is HeartbeatReply and message.round:
            bound = self._bound[who.group, message.term, message.target.node_id]
            until = self._world.now() + message.binds * 1000 // self._fastest
            # The replica may have promised longer before a restart with other settings.
            bound[message.source] = max(bound.get(message.source, 0), until)

    def leases(self, who: Who, term: Term, configuration: Configuration) -> None:
        newest, leader = self._newest[who.group]
        if newest > term:
            self.fail(
                f"{who} serves a lease read in term {term}, but n{leader} leads in term {newest}"
            )
        bound, now = self._bound[who.group, term, who.node], self._world.now()
        held = {member for member, until in bound.items() if until > now}
        if not has_quorum(configuration, held, who.node):
            self.fail(
                f"{who} serves a lease read in term {term}, but only {sorted(map(str, held))} of"
                f" {configuration} have promised to support it"
            )


class LeasePromisesAreKept(Checker):
    """Dissertation 6.4.1: after confirming a leader, a replica neither campaigns nor votes for
    another node for the duration it promised, except in a leadership transfer.

    The duration counts from when the leader sent its heartbeat, which is all that the leader relies
    on. The promise survives a restart with other settings.
    """

    name = "promises-are-kept"

    def __init__(self, world: World, elections: ElectionSafety, fastest: int) -> None:
        self._world, self._elections, self._fastest = world, elections, fastest
        self._asked: dict[tuple[GroupId, Term, int], Millis] = {}
        self._bound: dict[tuple[GroupId, NodeId, int], tuple[Term, Millis, NodeId]] = {}
        self._transfers: set[tuple[GroupId, Term, NodeId]] = set()

    def sends(self, who: Who, message: Message, disk: GroupDisk) -> None:
        kind = type(message)
        if kind is Heartbeat and message.round:  # type: ignore[union-attr]  # by its kind
            self._asked.setdefault((who.group, message.term, message.round), self._world.now())  # type: ignore[union-attr]  # as above
        elif kind is HeartbeatReply and message.round:  # type: ignore[union-attr]  # as above
            self._binds(who, message, disk)  # type: ignore[arg-type]  # as above
        elif kind is RequestVote:
            if message.transfer:  # type: ignore[union-attr]  # as above
                self._transfers.add((who.group, message.term, who.node))
            self._helps(who, message.term, who.node, disk)
        elif kind is RequestVoteReply and message.granted:  # type: ignore[union-attr]  # as above
            self._helps(who, message.term, message.target.node_id, disk)

    def _binds(self, who: Who, message: HeartbeatReply, disk: GroupDisk) -> None:
        asked = self._asked.get((who.group, message.term, message.round))
        if (
            asked is not None
            and self._elections.leaders.get((who.group, message.term)) == message.target.node_id
        ):
            until = asked + message.binds * 1000 // self._fastest
            place = (who.group, who.node, disk.number)
            # The election of a later leader implies that earlier leases have ended.
            self._bound[place] = max(
                self._bound.get(place, (0, 0, 0)), (message.term, until, message.target.node_id)
            )

    def _helps(self, who: Who, term: Term, candidate: NodeId, disk: GroupDisk) -> None:
        bound_in, until, leader = self._bound.get((who.group, who.node, disk.number), (0, 0, 0))
        if (
            self._world.now() < until
            and term > bound_in
            and candidate != leader
            and (who.group, term, candidate) not in self._transfers
        ):
            self.fail(
                f"{who} supports n{candidate} in term {term}, but promised n{leader} its support"
                f" from term {bound_in} until {until}"
            )


def _majorities_intersect(one: frozenset[NodeId], other: frozenset[NodeId]) -> bool:
    """Return whether every majority of `one` intersects every majority of `other`."""
    apart_one = max(len(one) // 2 + 1 - len(one - other), 0)
    apart_other = max(len(other) // 2 + 1 - len(other - one), 0)
    return apart_one + apart_other > len(one & other)


class ConfigurationsFollow(Checker):
    """Dissertation 4.1, 4.3: the quorums of consecutive configurations intersect.

    A new member's replica number is the id of the entry that added it, so numbers are never reused.
    """

    name = "configurations-follow"

    def __init__(self, agreement: CommitAgreement) -> None:
        self._agreement = agreement
        self._checked: dict[GroupId, int] = {}

    def commits(
        self, who: Who, commit: Index, log: LogWindow, term: Term, leads: bool, in_force: InEffect
    ) -> None:
        history = self._agreement.logs[who.group].configurations
        checked = self._checked.get(who.group, 0)
        for (_, before), (index, after) in pairwise(history[checked:]):
            self._check_step(who, before, index, after)
        self._checked[who.group] = len(history) - 1

    def _check_step(
        self, who: Who, before: Configuration, index: Index, after: Configuration
    ) -> None:
        if not any(
            _majorities_intersect(one, other)
            for one in halves_of(before)
            for other in halves_of(after)
        ):
            self.fail(f"{who} commits {after} after {before}: two leaders could be elected at once")
        at = self._agreement.committed[who.group][index - 1].id
        if after.index != index:
            self.fail(
                f"{who} commits {after} at {index}, but the configuration has index {after.index}"
            )
        for node_id, number in after.replicas.items():
            if number != before.replicas.get(node_id, at):
                self.fail(f"{who} commits {after} at {at}, in which n{node_id} has number {number}")


class OneChangeAtATime(Checker):
    """Dissertation 4.1: a leader appends a configuration only once the last one is committed."""

    name = "one-change-at-a-time"

    def __init__(self, agreement: CommitAgreement) -> None:
        self._agreement = agreement

    def leads(self, who: Who, term: Term, log: LogWindow) -> None:
        history = log.configurations
        # NB: a configuration that the leader inherited may be committed even though no live replica
        # knows that.
        if (
            len(history) > 2
            and history[-2][0] > len(self._agreement.committed[who.group])
            and log.term_at(history[-1][0]) == term
        ):
            at = [f"{index}: {configuration}" for index, configuration in history[-2:]]
            self.fail(
                f"{who} leads in term {term} with two configurations that are not committed, {at}"
            )


class MembersCount(Checker):
    """Paper 5.2, 6: a leader has the votes of a quorum of the newest configuration in its log.

    Votes of learners, of removed members, and of earlier replicas on a re-added node do not count.
    """

    name = "members-count"

    def __init__(self) -> None:
        self._granted: defaultdict[tuple[GroupId, Term, NodeId], set[Member]] = defaultdict(set)
        self._checked: set[tuple[GroupId, Term]] = set()

    def sends(self, who: Who, message: Message, disk: GroupDisk) -> None:
        if type(message) is RequestVoteReply and message.granted:
            self._granted[who.group, message.term, message.target.node_id].add(message.source)

    def leads(self, who: Who, term: Term, log: LogWindow) -> None:
        if (who.group, term) in self._checked:
            return
        self._checked.add((who.group, term))
        configuration, granted = log.configurations[-1][1], self._granted[who.group, term, who.node]
        if not has_quorum(configuration, granted, who.node):
            self.fail(
                f"{who} leads in term {term} with the votes of {sorted(map(str, granted))}, which"
                f" is not a quorum of {configuration}"
            )


class UsesLatestConfiguration(Checker):
    """Dissertation 4.1: a leader uses the newest configuration in its log, and falls back to the
    previous one if that entry is truncated.
    """

    name = "goes-by-its-log"

    def __init__(self) -> None:
        # NB: keep two configurations, because a message queued early in a step may be for a member
        # that is removed later in that step.
        self._members: dict[tuple[Who, Term], tuple[Configuration, Configuration]] = {}

    def leads(self, who: Who, term: Term, log: LogWindow) -> None:
        newest = log.configurations[-1][1]
        known = self._members.get((who, term))
        if known is None:
            self._members[who, term] = (newest, newest)
        elif known[1] is not newest:
            self._members[who, term] = (known[1], newest)

    def sends(self, who: Who, message: Message, disk: GroupDisk) -> None:
        if type(message) is not AppendEntries:
            return
        known = self._members.get((who, message.term))
        node_id, number, _ = message.target
        if known is not None and not any(
            configuration.replicas.get(node_id) == number for configuration in known
        ):
            self.fail(
                f"{who} leads in term {message.term} and counts on {message.target}, which is not"
                f" in its log: {known[1]}"
            )


class SnapshotSafety(Checker):
    """A snapshot contains exactly the committed entries up to its index, and the configuration in
    effect there.

    The same holds for the state machine that a replica starts with, whether restored or durable.
    """

    name = "snapshot-safety"

    def __init__(self, agreement: CommitAgreement) -> None:
        self._agreement = agreement

    def started(self, who: Who, disk: GroupDisk, history: Sequence[Entry]) -> None:
        if not self._agreement.is_committed(who.group, history):
            self.fail(
                f"{who} starts with a state machine that applied {len(history)} entries, not all of"
                " which are committed"
            )
        start = disk.log.start
        if start.term != self._agreement.logs[who.group].term_at(start.index):
            self.fail(f"the log of {who} starts after {start}, which is not committed")

    def saves(self, who: Who, snapshot: Snapshot, disk: GroupDisk) -> None:
        at = snapshot.at
        if len(snapshot.history) != at.index or snapshot.history[-1].term != at.term:
            self.fail(
                f"the snapshot {at} of {who} holds {len(snapshot.history)} entries, up to"
                f" {snapshot.history[-1]}"
            )
        if not self._agreement.is_committed(who.group, snapshot.history):
            self.fail(f"the snapshot {at} of {who} holds entries other than the committed ones")
        expected = self._agreement.logs[who.group].configuration_at(at.index)
        if snapshot.configuration != expected:
            self.fail(
                f"the snapshot {at} of {who} says {snapshot.configuration}, but {expected} was in"
                " force at its index"
            )


class InstallsForward(Checker):
    """An installed snapshot is durable, committed, and ahead of the replica's commit index. The
    state machine is restored from it only after the installation is durable.
    """

    name = "installs-forward"

    def __init__(self, agreement: CommitAgreement) -> None:
        self._agreement = agreement

    def installs(
        self, who: Who, message: InstallSnapshot, log: LogWindow, commit: Index, disk: GroupDisk
    ) -> None:
        at = message.at
        if at.index <= commit:
            self.fail(f"{who} installs {at} over newer state, committed up to {commit}")
        held = disk.files.get(at)
        if held is None:
            self.fail(f"{who} installs {at}, which is not on its disk")
        if at.term != self._agreement.logs[who.group].term_at(at.index):
            self.fail(f"{who} installs {at}, which is not committed")
        if held.configuration != message.configuration:
            self.fail(
                f"{who} installs {at} with {message.configuration} instead of {held.configuration}"
            )

    def restores(self, who: Who, snapshot: Snapshot, disk: GroupDisk) -> None:
        if disk.log.start.index < snapshot.at.index:
            self.fail(
                f"{who} restores {snapshot.at}, but the log on its disk starts after"
                f" {disk.log.start}: not installed yet"
            )


class ReadsOnlyStoredEntries(Checker):
    """A replica reads only entries that are on its disk, unless they were compacted or replaced
    after it asked.
    """

    name = "reads-what-it-has"

    def reads(
        self, who: Who, load: LoadEntries, entries: Sequence[Entry], log: LogWindow, disk: GroupDisk
    ) -> None:
        if not entries and load.first > log.start.index and log.entry_at(load.first) is not None:
            held = f"{disk.log.start} to {disk.log.last}"
            self.fail(
                f"{who} needs entry {load.first} of its log from {log.start} to {log.last}, but its"
                f" disk has only {held}"
            )


class LogIsBounded(Checker):
    """Compaction keeps a bounded number of entries before the snapshot, even if a member is down or
    slow.
    """

    name = "log-is-bounded"

    def __init__(self, config: GroupConfig) -> None:
        self._config = config
        self._before: dict[Who, Index] = {}
        """Each log's last index before its latest write, which may have followed the compaction."""

    def writes(self, who: Who, write: Write, log: LogWindow, leads: Term | None) -> None:
        self._before[who] = log.last_index

    def compacts(self, who: Who, compaction: Compaction, log: LogWindow) -> None:
        start, snapshot = compaction.start, compaction.snapshot
        last = min(log.last_index, self._before.get(who, log.last_index))
        if start.index > snapshot.index:
            self.fail(f"{who} compacts its log to {start}, past its snapshot {snapshot}")
        least = min(
            snapshot.index - self._config.keep_entries,
            last - self._config.stream_hold_entries,
        )
        if start.index < least:
            self.fail(
                f"{who} keeps its log from {start} on, although it has a snapshot at {snapshot} and"
                f" {log.last} is its last entry"
            )


_Hook: TypeAlias = Callable[..., None]


class Checkers:
    """All checkers. For each hook, an attribute of that name lists the methods that override it."""

    def __init__(self, world: World, config: GroupConfig, *, fastest: int = 1000) -> None:
        """
        Args:
            fastest: the rate of the fastest clock, per thousand.
        """
        self.agreement = CommitAgreement(world)
        self.elections = ElectionSafety()
        self.all: tuple[Checker, ...] = (
            self.elections,
            LeaderAppendOnly(),
            LogMatching(),
            DurableBeforeSent(self.agreement),
            VotesOnce(),
            self.agreement,
            CommitOwnTerm(),
            LeaderCompleteness(self.agreement),
            StateMachineSafety(),
            TimeIsMonotonic(),
            ApplyOnce(),
            AcknowledgedIsDurable(world, self.agreement),
            SnapshotSafety(self.agreement),
            InstallsForward(self.agreement),
            ReadsOnlyStoredEntries(),
            LogIsBounded(config),
            ConfigurationsFollow(self.agreement),
            OneChangeAtATime(self.agreement),
            MembersCount(),
            UsesLatestConfiguration(),
            ExactlyOnce(),
            ReadsAreConfirmed(),
            *(
                (
                    LeaseIsBacked(world, fastest),
                    LeasePromisesAreKept(world, self.elections, fastest),
                )
                if config.lease_reads
                else ()
            ),
        )
        self.started = self._hooks("started")
        self.writes = self._hooks("writes")
        self.installs = self._hooks("installs")
        self.compacts = self._hooks("compacts")
        self.synced = self._hooks("synced")
        self.elected = self._hooks("elected")
        self.leads = self._hooks("leads")
        self.sends = self._hooks("sends")
        self.commits = self._hooks("commits")
        self.applies = self._hooks("applies")
        self.takes_effect = self._hooks("takes_effect")
        self.saves = self._hooks("saves")
        self.restores = self._hooks("restores")
        self.reads = self._hooks("reads")
        self.acknowledges = self._hooks("acknowledges")
        self.asks = self._hooks("asks")
        self.tells = self._hooks("tells")
        self.leases = self._hooks("leases")

    def _hooks(self, name: str) -> tuple[_Hook, ...]:
        default: Any = getattr(Checker, name)
        return tuple(
            getattr(checker, name)
            for checker in self.all
            if getattr(type(checker), name) is not default
        )

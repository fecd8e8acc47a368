"""The base class of the simulator's checkers, and the checkers of Raft's safety properties.

These are the properties in figure 3 of the Raft paper, plus those that concern durability.
`_client_checkers` covers clients, membership changes and snapshots.

A checker never inspects the core's state. It sees only the core's output (writes, messages,
commits, applied entries and acknowledgements) and the disks, so it cannot share a bug with the
core.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import ClassVar, NamedTuple, NoReturn, TypeAlias

import attrs

from ..._types import NOTHING, EntryId, GroupId, Index, Member, Millis, NodeId, Term
from ...core import (
    AppendEntries,
    AppendEntriesReply,
    Compaction,
    Configuration,
    Entry,
    HardState,
    InstallSnapshot,
    LoadEntries,
    Message,
    RequestVote,
    RequestVoteReply,
)
from .._violation import PropertyViolation
from ._disk import GroupDisk, LogWindow, SimulatedMachine, Snapshot, Write


class Who(NamedTuple):
    """Identifies a replica during one incarnation (`life`) of its node, from start to crash."""

    node: NodeId
    group: GroupId
    life: int
    replica: EntryId = NOTHING
    """The replica number at the start of the incarnation."""
    disk: int = 0
    """`GroupDisk.number`, because a replica can be removed and re-created within one incarnation.
    """

    def __str__(self) -> str:
        return f"{Member(self.node, self.replica)}/g{self.group} (incarnation {self.life})"


def halves_of(configuration: Configuration) -> list[frozenset[NodeId]]:
    """Return the voter sets that each need a majority: two in a joint configuration, else one."""
    return [half for half in (configuration.voters, configuration.outgoing) if half]


def has_quorum(
    configuration: Configuration, members: set[Member], leader: NodeId | None = None
) -> bool:
    """Return whether `members`, plus `leader`, form a quorum. A member counts only under its
    current replica number.

    This is deliberately independent of the core's implementation.
    """
    voters = configuration.voter_ids()
    found = {id_ for id_ in voters if id_ == leader or configuration.member(id_) in members}
    return all(2 * len(half & found) > len(half) for half in halves_of(configuration))


@attrs.frozen
class World:
    """The state that checkers may inspect: the disks, and each group's initial configuration."""

    configurations: Mapping[GroupId, Configuration]
    disks: Mapping[tuple[GroupId, NodeId], GroupDisk]
    now: Callable[[], Millis] = lambda: 0
    """Returns the simulated time."""

    def is_on_majority(self, group: GroupId, entry: Entry, configuration: Configuration) -> bool:
        """Return whether the entry is durable on a quorum, in a log or in a snapshot."""
        members = map(configuration.member, configuration.voter_ids())
        holders = {member for member in members if self._holds(group, member, entry)}
        return has_quorum(configuration, holders)

    def _holds(self, group: GroupId, member: Member, entry: Entry) -> bool:
        disk = self.disks.get((group, member.node_id))
        return disk is not None and member.replica in disk.numbers and disk.log.holds(entry)


InEffect: TypeAlias = Sequence[Configuration]
"""The configurations that were in effect on a replica since the previous call."""


class Checker:
    """Checks one property. Subclasses override the hooks that they need."""

    name: ClassVar[str]

    def fail(self, detail: str) -> NoReturn:
        raise PropertyViolation(self.name, detail)

    def started(self, who: Who, disk: GroupDisk, history: Sequence[Entry]) -> None:
        """A replica starts from `disk`, with a state machine that has applied `history`."""

    def writes(self, who: Who, write: Write, log: LogWindow, leads: Term | None) -> None:
        """A replica submits a write, which becomes durable later.

        `log` is its log before the write. `leads` is its term if it is the leader, else None.
        """

    def installs(
        self, who: Who, message: InstallSnapshot, log: LogWindow, commit: Index, disk: GroupDisk
    ) -> None:
        """A replica with commit index `commit` submits a write that installs a snapshot."""

    def compacts(self, who: Who, compaction: Compaction, log: LogWindow) -> None:
        """A replica requests a log compaction. `log` is the log before it."""

    def synced(self, who: Who, disk: GroupDisk) -> None:
        """A write of the replica has become durable."""

    def elected(self, who: Who, term: Term) -> None:
        """A replica has become leader in `term`."""

    def leads(self, who: Who, term: Term, log: LogWindow) -> None:
        """A leader has submitted its log up to the end of `log`. Called after each of its steps."""

    def sends(self, who: Who, message: Message, disk: GroupDisk) -> None:
        """A replica sends a message. `disk` is its durable state at that moment."""

    def commits(
        self, who: Who, commit: Index, log: LogWindow, term: Term, leads: bool, in_force: InEffect
    ) -> None:
        """A replica's commit index has changed. `leads` is true if it was the leader of `term`
        throughout the step.
        """

    def applies(self, who: Who, entry: Entry, disk: GroupDisk) -> None:
        """A replica is about to apply an entry."""

    def takes_effect(self, who: Who, entry: Entry, machine: SimulatedMachine) -> None:
        """A replica's state machine has applied an entry."""

    def saves(self, who: Who, snapshot: Snapshot, disk: GroupDisk) -> None:
        """A snapshot, taken locally or received, has become durable."""

    def restores(self, who: Who, snapshot: Snapshot, disk: GroupDisk) -> None:
        """A replica restores its state machine from a snapshot."""

    def reads(
        self, who: Who, load: LoadEntries, entries: Sequence[Entry], log: LogWindow, disk: GroupDisk
    ) -> None:
        """A replica has read entries back from its disk."""

    def acknowledges(self, who: Who, entry: Entry) -> None:
        """A client receives the acknowledgement of the command in `entry`."""

    def asks(self, who: Who, question: object) -> None:
        """A replica receives a request for a read index."""

    def tells(
        self, who: Who, question: object, index: Index, term: Term, in_force: InEffect
    ) -> None:
        """A replica returns a read index. It led `term`, but may have been deposed since."""

    def leases(self, who: Who, term: Term, configuration: Configuration) -> None:
        """The leader of `term` serves a read under its lease."""


_Place: TypeAlias = tuple[GroupId, NodeId, int]
"""Identifies one replica's data on one disk. The replica number may change during its lifetime."""


class ElectionSafety(Checker):
    """Paper 5.2: "at most one leader can be elected in a given term"."""

    name = "election-safety"

    def __init__(self) -> None:
        self.leaders: dict[tuple[GroupId, Term], NodeId] = {}

    def elected(self, who: Who, term: Term) -> None:
        other = self.leaders.setdefault((who.group, term), who.node)
        if other != who.node:
            self.fail(f"n{other} and {who} both lead in term {term}")


class LeaderAppendOnly(Checker):
    """Paper 5.3: "a leader never overwrites or deletes entries in its log; it only appends new
    entries".
    """

    name = "leader-append-only"

    def writes(self, who: Who, write: Write, log: LogWindow, leads: Term | None) -> None:
        if leads is None or not write.entries:
            return
        for entry in write.entries:
            if entry.index <= log.last_index and log.term_at(entry.index) != entry.term:
                self.fail(
                    f"{who} leads in term {leads} and replaces"
                    f" {entry.index}@{log.term_at(entry.index)} by {entry}"
                )
        if write.entries[-1].index < log.last_index:
            self.fail(
                f"{who} leads in term {leads} and truncates its log from {log.last} to"
                f" {write.entries[-1]}"
            )


class LogMatching(Checker):
    """Paper 5.3: "if two logs contain an entry with the same index and term, then the logs are
    identical in all entries up through the given index".

    By induction, it suffices that an equal (index, term) implies an equal entry and an equal term
    of the previous entry. That previous entry may be the last one in the snapshot.
    """

    name = "log-matching"

    def __init__(self) -> None:
        self._known: dict[tuple[GroupId, Index, Term], tuple[Entry, Term]] = {}

    def writes(self, who: Who, write: Write, log: LogWindow, leads: Term | None) -> None:
        entries = write.entries
        if not entries:
            return
        first = entries[0].index
        if not log.start.index < first <= log.last_index + 1:
            self.fail(
                f"{who} writes {entries[0]} into a log from {log.start.index} to {log.last_index}"
            )
        previous = log.term_at(first - 1)
        for expected, entry in enumerate(entries, first):
            if entry.index != expected or entry.term < previous:
                self.fail(f"{who} writes {entry} after {expected - 1}@{previous}")
            known = self._known.setdefault((who.group, entry.index, entry.term), (entry, previous))
            if (known[0] is not entry and known[0] != entry) or known[1] != previous:
                self.fail(
                    f"{who} writes {entry} after term {previous}, but another {entry} differs, or"
                    f" follows term {known[1]}"
                )
            previous = entry.term

    def synced(self, who: Who, disk: GroupDisk) -> None:
        start, first = disk.log.start, disk.log.entries[:1]
        for entry in first:
            _, previous = self._known[who.group, entry.index, entry.term]
            if previous != start.term:
                self.fail(
                    f"the log on the disk of {who} starts after {start} with {entry}, which"
                    f" follows term {previous}"
                )


class CommitAgreement(Checker):
    """A committed entry is never lost or replaced (paper 5.3, 5.4.2; dissertation 10.2.1).

    - No two replicas, in any incarnation, commit different entries at the same index.
    - When an entry is first committed, it is durable on a quorum.
    - The commit index never decreases within an incarnation.
    """

    name = "commit-agreement"

    def __init__(self, world: World) -> None:
        self._world = world
        self.logs = {
            group: LogWindow(configurations=[(0, first)])
            for group, first in world.configurations.items()
        }
        """The committed log of each group."""
        self.committed = {group: log.entries for group, log in self.logs.items()}
        self.committed_in: dict[GroupId, list[Term]] = {group: [] for group in world.configurations}
        """For each entry, the term of the replica that committed it first."""
        self.committed_by: dict[GroupId, list[InEffect]] = {
            group: [] for group in world.configurations
        }
        """For each entry, the configurations in effect when it was first committed. A quorum of one
        of them held it.
        """
        self._last: dict[Who, Index] = {}

    def commits(
        self, who: Who, commit: Index, log: LogWindow, term: Term, leads: bool, in_force: InEffect
    ) -> None:
        last = self._last.get(who, 0)
        if commit < last:
            self.fail(f"the commit index of {who} went back from {last} to {commit}")
        if commit > log.last_index:
            self.fail(f"{who} commits {commit}, but its log ends at {log.last_index}")
        self._last[who] = commit
        committed = self.committed[who.group]
        if log.start.index > len(committed):
            self.fail(
                f"the log of {who} starts after {log.start}, but only {len(committed)} have been"
                " committed"
            )
        for entry in log.behind(last, commit):
            if entry.index <= len(committed):
                known = committed[entry.index - 1]
                if known is not entry and known != entry:
                    self.fail(f"{who} commits {entry} where {known} is committed")
                continue
            self._commit(who, entry, term, in_force)

    def _commit(self, who: Who, entry: Entry, term: Term, in_force: InEffect) -> None:
        if not any(
            self._world.is_on_majority(who.group, entry, configuration)
            for configuration in in_force
        ):
            self.fail(
                f"{who} commits {entry}, which is not on the disks of a majority of"
                f" {' or '.join(map(str, in_force))}"
            )
        self.logs[who.group].write([entry])
        self.committed_in[who.group].append(term)
        self.committed_by[who.group].append(in_force)

    def is_committed(self, group: GroupId, history: Sequence[Entry]) -> bool:
        """Return whether `history` is a prefix of the committed log."""
        return self.committed[group][: len(history)] == list(history)


class CommitOwnTerm(Checker):
    """Paper 5.4.2: "only log entries from the leader's current term are committed by counting
    replicas".
    """

    name = "commit-own-term"

    def commits(
        self, who: Who, commit: Index, log: LogWindow, term: Term, leads: bool, in_force: InEffect
    ) -> None:
        if leads and log.term_at(commit) != term:
            self.fail(
                f"{who} leads in term {term} and commits up to {commit}@{log.term_at(commit)}"
            )


class LeaderCompleteness(Checker):
    """Paper 5.4: "if a log entry is committed in a given term, then that entry will be present in
    the logs of the leaders for all higher-numbered terms".
    """

    name = "leader-completeness"

    def __init__(self, agreement: CommitAgreement) -> None:
        self._agreement = agreement
        self._checked: set[tuple[Who, Term]] = set()

    def leads(self, who: Who, term: Term, log: LogWindow) -> None:
        if (who, term) in self._checked:
            return
        self._checked.add((who, term))
        # NB: a leader may be elected late. The votes of term 4 can arrive after term 5 has
        # committed entries, and the leader of term 4 need not have those.
        for entry, committed_in in zip(
            self._agreement.committed[who.group],
            self._agreement.committed_in[who.group],
            strict=True,
        ):
            if committed_in < term and not log.holds(entry):
                self.fail(
                    f"{who} leads in term {term} without {entry}, which was committed in term"
                    f" {committed_in}"
                )


class StateMachineSafety(Checker):
    """Paper 5.4.3: "if a server has applied a log entry at a given index to its state machine, no
    other server will ever apply a different log entry for the same index". Later incarnations of a
    server count as other servers.
    """

    name = "state-machine-safety"

    def __init__(self) -> None:
        self._applied: dict[tuple[GroupId, Index], Entry] = {}

    def applies(self, who: Who, entry: Entry, disk: GroupDisk) -> None:
        known = self._applied.setdefault((who.group, entry.index), entry)
        if known is not entry and known != entry:
            self.fail(
                f"{who} applies {entry} {entry.payload!r} where {known} {known.payload!r} was"
                " applied"
            )


class TimeIsMonotonic(Checker):
    """An entry has the same `ApplyContext.time` on all replicas, and entry times never decrease,
    however wrong the leaders' clocks are.
    """

    name = "time-never-falls"

    def __init__(self) -> None:
        self._times: dict[tuple[GroupId, Index], Millis] = {}

    def applies(self, who: Who, entry: Entry, disk: GroupDisk) -> None:
        known = self._times.setdefault((who.group, entry.index), entry.time)
        if known != entry.time:
            self.fail(f"{who} applies {entry} at {entry.time}, but others at {known}")
        before = self._times.get((who.group, entry.index - 1), 0)
        if entry.time < before:
            self.fail(f"{who} applies {entry} at {entry.time}, after an entry with time {before}")


class ApplyOnce(Checker):
    """Within an incarnation, each committed entry is applied once, in order, without gaps, and only
    after it is durable on the local disk.

    Restoring a snapshot counts as applying all its entries, and must move the state forward.
    """

    name = "apply-once"

    def __init__(self) -> None:
        self._last: dict[Who, Index] = {}

    def started(self, who: Who, disk: GroupDisk, history: Sequence[Entry]) -> None:
        self._last[who] = len(history)

    def applies(self, who: Who, entry: Entry, disk: GroupDisk) -> None:
        last = self._last.get(who, 0)
        if entry.index != last + 1:
            self.fail(f"{who} applies {entry} after {last}")
        if not disk.log.holds(entry):
            self.fail(f"{who} applies {entry}, which is not on its disk")
        self._last[who] = entry.index

    def restores(self, who: Who, snapshot: Snapshot, disk: GroupDisk) -> None:
        last = self._last.get(who, 0)
        if snapshot.at.index <= last:
            self.fail(f"{who} restores the snapshot {snapshot.at} after it has applied {last}")
        self._last[who] = snapshot.at.index


class DurableBeforeSent(Checker):
    """Whatever a message promises is durable when it is sent ("updated on stable storage before
    responding to RPCs", paper figure 2). This covers:

    - a vote that is requested or granted;
    - the acknowledged part of a follower's log, which may be in its snapshot;
    - the term of a leader.

    An acknowledgement from a term older than the durable one is not checked, because the newer term
    supersedes it. The checker also verifies that a leader sends only entries from its own log.
    """

    name = "durable-before-told"

    def __init__(self, agreement: CommitAgreement) -> None:
        self._agreement = agreement
        # NB: compacted entries, which are committed, have term 0 here.
        self._leader_logs: dict[tuple[GroupId, Term], list[Term]] = {}

    def leads(self, who: Who, term: Term, log: LogWindow) -> None:
        known = self._leader_logs.setdefault((who.group, term), [])
        if len(known) < log.last_index:
            known.extend([0] * (log.start.index - len(known)))
            known.extend(entry.term for entry in log.behind(len(known), log.last_index))

    def sends(self, who: Who, message: Message, disk: GroupDisk) -> None:
        match message:
            case AppendEntries():
                if disk.hard_state.term < message.term:
                    self.fail(
                        f"{who} leads in term {message.term}, but its disk has only"
                        f" {disk.hard_state}"
                    )
                for entry in message.entries[:1] + message.entries[-1:]:
                    if entry.term != self._leader_term(who.group, message.term, entry.index):
                        self.fail(
                            f"{who} sends {entry}, which is not in the log of the leader of term"
                            f" {message.term}"
                        )
            case AppendEntriesReply(rejected=0):
                self._check_match(who, message, disk)
            case RequestVote():
                self._check_vote(who, message.term, who.node, disk, "asks for votes")
            case RequestVoteReply(granted=True):
                self._check_vote(
                    who,
                    message.term,
                    message.target.node_id,
                    disk,
                    f"grants n{message.target.node_id} its vote",
                )

    def _check_vote(self, who: Who, term: Term, vote: NodeId, disk: GroupDisk, what: str) -> None:
        held = disk.hard_state
        if held.term < term or (held.term == term and held.vote != vote):
            self.fail(f"{who} {what} in term {term}, but its disk holds {held}")

    def _leader_term(self, group: GroupId, term: Term, index: Index) -> Term:
        """Return the term of an entry in the log of the leader of `term`."""
        known = self._leader_logs.get((group, term), [])
        term_there = known[index - 1] if index <= len(known) else 0
        return term_there or self._agreement.logs[group].term_at(index)

    def _check_match(self, who: Who, message: AppendEntriesReply, disk: GroupDisk) -> None:
        if disk.hard_state.term > message.term or not message.match:
            return
        if disk.hard_state.term < message.term:
            self.fail(
                f"{who} acknowledges in term {message.term}, but its disk has only"
                f" {disk.hard_state}"
            )
        leader_log = self._leader_logs.get((who.group, message.term), [])
        if message.match > len(leader_log):
            self.fail(
                f"{who} acknowledges up to {message.match} in term {message.term}, whose leader has"
                f" only {len(leader_log)}"
            )
        expected = self._leader_term(who.group, message.term, message.match)
        if message.match >= disk.log.start.index and disk.log.term_at(message.match) != expected:
            held = f"{message.match}@{disk.log.term_at(message.match)}"
            self.fail(
                f"{who} acknowledges {message.match}@{expected} of term {message.term}; its disk:"
                f" {held}"
            )


class VotesOnce(Checker):
    """A replica's term and vote never regress, even across restarts, so it votes at most once per
    term (paper 5.2; scenario EL-1).
    """

    name = "votes-once"

    def __init__(self) -> None:
        self._durable: dict[_Place, HardState] = {}
        self._handed_out: dict[Who, HardState] = {}
        self._granted: dict[tuple[_Place, Term], NodeId] = {}

    def started(self, who: Who, disk: GroupDisk, history: Sequence[Entry]) -> None:
        self._handed_out[who] = disk.hard_state

    def writes(self, who: Who, write: Write, log: LogWindow, leads: Term | None) -> None:
        known = self._handed_out.get(who, HardState())
        if write.hard_state is not None:
            self._check_step(who, known, write.hard_state)
            self._handed_out[who] = known = write.hard_state
        if write.entries and write.entries[-1].term > known.term:
            self.fail(f"{who} writes {write.entries[-1]}, a higher term than its own, {known}")

    def synced(self, who: Who, disk: GroupDisk) -> None:
        place = (who.group, who.node, disk.number)
        self._check_step(who, self._durable.get(place, HardState()), disk.hard_state)
        self._durable[place] = disk.hard_state

    def sends(self, who: Who, message: Message, disk: GroupDisk) -> None:
        if type(message) is RequestVote:
            self._grant(who, message.term, who.node, disk)
        elif type(message) is RequestVoteReply and message.granted:
            self._grant(who, message.term, message.target.node_id, disk)

    def _grant(self, who: Who, term: Term, candidate: NodeId, disk: GroupDisk) -> None:
        place = (who.group, who.node, disk.number)
        other = self._granted.setdefault((place, term), candidate)
        if other != candidate:
            self.fail(
                f"{who} votes for n{candidate} in term {term}, in which it voted for n{other}"
            )

    def _check_step(self, who: Who, old: HardState, new: HardState) -> None:
        if new.term < old.term or (
            new.term == old.term and old.vote is not None and new.vote != old.vote
        ):
            self.fail(f"{who} goes from {old} to {new}")


class AcknowledgedIsDurable(Checker):
    """An acknowledged proposal is committed, and durable on a quorum."""

    name = "acknowledged-is-durable"

    def __init__(self, world: World, agreement: CommitAgreement) -> None:
        self._world, self._agreement = world, agreement

    def acknowledges(self, who: Who, entry: Entry) -> None:
        agreement, group = self._agreement, who.group
        committed = agreement.committed[group]
        if entry.index > len(committed) or committed[entry.index - 1] != entry:
            self.fail(f"{who} acknowledges {entry}, which is not committed")
        # The members that held the entry when it was committed may have been removed since. The
        # current members must then hold it.
        in_force = [
            *agreement.committed_by[group][entry.index - 1],
            agreement.logs[group].configurations[-1][1],
        ]
        if not any(
            self._world.is_on_majority(group, entry, configuration) for configuration in in_force
        ):
            self.fail(f"{who} acknowledges {entry}, which is not on the disks of a majority")

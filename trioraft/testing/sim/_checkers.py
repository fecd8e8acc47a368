"""What watches a simulated cluster: the base class of all checkers, and one checker for each
property of the protocol.

A checker never looks into a core. It sees only what leaves a core: what is written, what is on the
disks, what a node sends, and what is committed, applied and acknowledged. So it cannot share a
mistake with the core.

The parts in order: `PropertyViolation` (what a checker raises), `Who` and `World` (what a checker
is given), `Checker`, and the checkers of the protocol: figure 3 of the Raft paper, and what
durability adds to it. The checkers of what clients rely on, of changes of members and of snapshots
are in `_client_checkers`.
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
    """One replica in one life: from a start of its node to the next crash."""

    node: NodeId
    group: GroupId
    life: int
    replica: EntryId = NOTHING
    """The replica number when this life began."""
    disk: int = 0
    """`GroupDisk.number`: a node may remove its replica and begin anew within one life."""

    def __str__(self) -> str:
        return f"{Member(self.node, self.replica)}/g{self.group} (life {self.life})"


def halves_of(configuration: Configuration) -> list[frozenset[NodeId]]:
    """Return the sets of voters of which each must agree: two while a change is under way."""
    return [half for half in (configuration.voters, configuration.outgoing) if half]


def has_quorum(
    configuration: Configuration, members: set[Member], leader: NodeId | None = None
) -> bool:
    """Return whether these members are a majority of each half of the voters. Each counts only
    under its present replica number. `leader` counts as well. This repeats a function of the core
    in a simpler way, so that a mistake there is none here.
    """
    voters = configuration.voter_ids()
    found = {id_ for id_ in voters if id_ == leader or configuration.member(id_) in members}
    return all(2 * len(half & found) > len(half) for half in halves_of(configuration))


@attrs.frozen
class World:
    """What checkers may look at: the disks as they are now, and the first configuration of each
    group.
    """

    configurations: Mapping[GroupId, Configuration]
    disks: Mapping[tuple[GroupId, NodeId], GroupDisk]
    now: Callable[[], Millis] = lambda: 0
    """Returns the simulated time."""

    def is_on_majority(self, group: GroupId, entry: Entry, configuration: Configuration) -> bool:
        """Return whether the entry is on the disks of a majority of each half of the voters. A
        snapshot that covers the entry counts too.
        """
        members = map(configuration.member, configuration.voter_ids())
        holders = {member for member in members if self._holds(group, member, entry)}
        return has_quorum(configuration, holders)

    def _holds(self, group: GroupId, member: Member, entry: Entry) -> bool:
        disk = self.disks.get((group, member.node_id))
        return disk is not None and member.replica in disk.numbers and disk.log.holds(entry)


InEffect: TypeAlias = Sequence[Configuration]
"""The configurations that a replica went by since the last call: each was the newest one in its
log.
"""


class Checker:
    """Watches for one property. Subclasses override the hooks that they need. Each hook is called
    at the moment that its name says.
    """

    name: ClassVar[str]

    def fail(self, detail: str) -> NoReturn:
        raise PropertyViolation(self.name, detail)

    def started(self, who: Who, disk: GroupDisk, history: Sequence[Entry]) -> None:
        """A replica begins a life with what is on its disk, and with a machine that has been given
        `history`.
        """

    def writes(self, who: Who, write: Write, log: LogWindow, leads: Term | None) -> None:
        """A replica has handed out a write, which becomes durable later.

        `log` is its log before that write. `leads` is the term that it leads in, or None.
        """

    def installs(
        self, who: Who, message: InstallSnapshot, log: LogWindow, commit: Index, disk: GroupDisk
    ) -> None:
        """A replica has handed out a write that replaces its log by a snapshot. It knew its log to
        be committed up to `commit`.
        """

    def compacts(self, who: Who, compaction: Compaction, log: LogWindow) -> None:
        """A replica has told its disk to cut its log. `log` is the log before the cut."""

    def synced(self, who: Who, disk: GroupDisk) -> None:
        """A write of the replica has become durable."""

    def elected(self, who: Who, term: Term) -> None:
        """A replica has become leader in `term`."""

    def leads(self, who: Who, term: Term, log: LogWindow) -> None:
        """A replica that leads in `term` has handed out its log up to now. Called for each turn in
        which it leads.
        """

    def sends(self, who: Who, message: Message, disk: GroupDisk) -> None:
        """A message leaves a node whose disk holds `disk` at this moment."""

    def commits(
        self, who: Who, commit: Index, log: LogWindow, term: Term, leads: bool, in_force: InEffect
    ) -> None:
        """The commit index of a replica in `term` has changed. `leads` says whether the replica has
        led that term all the while.
        """

    def applies(self, who: Who, entry: Entry, disk: GroupDisk) -> None:
        """A replica is given an entry to apply."""

    def takes_effect(self, who: Who, entry: Entry, machine: SimulatedMachine) -> None:
        """A replica's machine has applied an entry."""

    def saves(self, who: Who, snapshot: Snapshot, disk: GroupDisk) -> None:
        """A snapshot is on the replica's disk. It was taken there or received."""

    def restores(self, who: Who, snapshot: Snapshot, disk: GroupDisk) -> None:
        """A snapshot replaces the state of a replica's machine."""

    def reads(
        self, who: Who, load: LoadEntries, entries: Sequence[Entry], log: LogWindow, disk: GroupDisk
    ) -> None:
        """A replica with this log has had entries read from its disk."""

    def acknowledges(self, who: Who, entry: Entry) -> None:
        """A client is told that its command, which is `entry`, is done."""

    def asks(self, who: Who, question: object) -> None:
        """A replica is asked for a read index: the index from which on a state shows everything
        that is acknowledged by now.
        """

    def tells(
        self, who: Who, question: object, index: Index, term: Term, in_force: InEffect
    ) -> None:
        """A replica answers such a question. It has led in `term`, and may have been deposed
        since.
        """

    def leases(self, who: Who, term: Term, configuration: Configuration) -> None:
        """A replica that leads in `term` answers a read by its lease."""


_Place: TypeAlias = tuple[GroupId, NodeId, int]
"""One replica's data on one disk, for as long as the data is kept. The replica's number may change
meanwhile.
"""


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
                f"{who} leads in term {leads} and cuts its log from {log.last} to"
                f" {write.entries[-1]}"
            )


class LogMatching(Checker):
    """Paper 5.3: "if two logs contain an entry with the same index and term, then the logs are
    identical in all entries up through the given index".

    By induction it is enough to check that equal (index, term) means an equal command, and an equal
    term of the entry before. The entry before may be in the log, or may be the last one in the
    snapshot that the log begins with.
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
                self.fail(f"{who} writes {entry} behind {expected - 1}@{previous}")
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
                    f"the log on the disk of {who} begins behind {start} with {entry}, which"
                    f" follows term {previous}"
                )


class CommitAgreement(Checker):
    """A committed entry is never lost and never replaced (paper 5.3, 5.4.2; dissertation 10.2.1).

    - No two replicas, in any lives, commit different entries at an index.
    - An entry that is committed for the first time is durable on a majority of the voters.
    - The commit index of a life never goes back.
    """

    name = "commit-agreement"

    def __init__(self, world: World) -> None:
        self._world = world
        self.logs = {
            group: LogWindow(configurations=[(0, first)])
            for group, first in world.configurations.items()
        }
        """Of each group, all that is committed."""
        self.committed = {group: log.entries for group, log in self.logs.items()}
        self.committed_in: dict[GroupId, list[Term]] = {group: [] for group in world.configurations}
        """For each entry, the term of the replica that committed it first."""
        self.committed_by: dict[GroupId, list[InEffect]] = {
            group: [] for group in world.configurations
        }
        """For each entry, the configurations by which it was committed first. A majority of one of
        them held the entry then.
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
                f"the log of {who} begins behind {log.start}, but only {len(committed)} have been"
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
        """Return whether `history` equals the first entries that were committed."""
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
        # NB: a leader may be elected late: the votes of term 4 may arrive when term 5 has committed
        # entries. The leader of term 4 need not have those.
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
    other server will ever apply a different log entry for the same index". Later lives of the same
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


class TimeNeverFalls(Checker):
    """Each entry has one time on all replicas (`ApplyContext.time`), and none has an earlier time
    than the entry before, however wrong the clocks of the leaders are.
    """

    name = "time-never-falls"

    def __init__(self) -> None:
        self._times: dict[tuple[GroupId, Index], Millis] = {}

    def applies(self, who: Who, entry: Entry, disk: GroupDisk) -> None:
        known = self._times.setdefault((who.group, entry.index), entry.time)
        if known != entry.time:
            self.fail(f"{who} applies {entry} at {entry.time}, and others do at {known}")
        before = self._times.get((who.group, entry.index - 1), 0)
        if entry.time < before:
            self.fail(f"{who} applies {entry} at {entry.time}, behind an entry of {before}")


class ApplyOnce(Checker):
    """Within one life each committed entry is applied once, in order, without gaps, and only when
    it is durable on this replica's disk (``docs/architecture.md``, "The way of a proposal").

    A snapshot counts as all entries up to it, and never leads back.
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


class DurableBeforeTold(Checker):
    """What a message promises is durable on the sender's disk when the message leaves ("updated on
    stable storage before responding to RPCs", paper figure 2). This covers:

    - a vote that is asked for or granted;
    - a log that matches the leader's;
    - the term of a leader: it sends only in a term that its disk knows.

    A snapshot holds what was cut off the log that begins with it. A promise of an older term than
    the disk's is void: a receiver can do nothing with it that the newer term does not undo. A
    leader sends only entries of its own log.
    """

    name = "durable-before-told"

    def __init__(self, agreement: CommitAgreement) -> None:
        self._agreement = agreement
        # NB: the term is 0 here for entries that a leader has cut off its log. Those are committed.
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
                        f"{who} leads in term {message.term}, but its disk knows only"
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
                f"{who} acknowledges in term {message.term}, but its disk knows only"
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
    """Term and vote of a replica never go back, over all its lives, so it never votes twice in a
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
    """A guarantee of the README: before a proposal is acknowledged it is on stable storage of a
    majority, and it is never lost.
    """

    name = "acknowledged-is-durable"

    def __init__(self, world: World, agreement: CommitAgreement) -> None:
        self._world, self._agreement = world, agreement

    def acknowledges(self, who: Who, entry: Entry) -> None:
        agreement, group = self._agreement, who.group
        committed = agreement.committed[group]
        if entry.index > len(committed) or committed[entry.index - 1] != entry:
            self.fail(f"{who} acknowledges {entry}, which is not committed")
        # The members that held the entry when it was committed may have been removed since. Then
        # the present members hold it.
        in_force = [
            *agreement.committed_by[group][entry.index - 1],
            agreement.logs[group].configurations[-1][1],
        ]
        if not any(
            self._world.is_on_majority(group, entry, configuration) for configuration in in_force
        ):
            self.fail(f"{who} acknowledges {entry}, which is not on the disks of a majority")

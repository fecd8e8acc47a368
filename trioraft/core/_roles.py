"""A replica's term, vote and role, and the transitions between roles.

`Ballot` holds the term and vote and tracks their durability. Each role is a class that holds the
state which exists only in that role. The `become_*` functions create a new role object, so no state
leaks from the old role. Before that, they detach the old role's peers and resolve its pending
requests.
"""

from __future__ import annotations

from collections.abc import Container
from typing import TYPE_CHECKING, Any, ClassVar, Final, TypeAlias

import attrs

from .._errors import (
    REPLACE_REPLICA,
    InvariantError,
    NotLeaderError,
    OutcomeUnknownError,
)
from .._types import LONG_AGO, NEVER, EntryId, Index, Member, Millis, NodeId, Term
from ._configuration import Target
from ._events import HardState, Role
from ._messages import Attach, Detach, Entry, EntryKind
from ._progress import Progress, Window

if TYPE_CHECKING:
    from ._replica import Replica

_TERM_MAX: Final = (1 << 63) - 1
"""The largest integer that a message can carry. `_raft` explains why terms never reach it."""


class Ballot:
    """A replica's current term and vote, and whether they are durable.

    They are persisted as one record (paper 5.2), under two rules:

    - no message reveals a term that is not locally durable;
    - no vote counts before it is durable, not even a candidate's vote for itself.
    """

    __slots__ = ("_sequence", "has_unwritten", "is_durable", "term", "vote")

    def __init__(self, durable: HardState, last: EntryId) -> None:
        """Start from the persisted state. `last` is the last entry of the log.

        Raises:
            InvariantError: `last` has a higher term than the persisted one.
        """
        if last.term > durable.term:
            # The hard state is always durable before any entry of its term. If it is missing, a
            # vote may have been lost with it.
            raise InvariantError(
                f"the log ends with {last}, but the durable term is {durable.term}: a vote may be"
                " lost"
            )
        self.term: Term = durable.term
        self.vote: NodeId | None = durable.vote
        self.is_durable = True
        self.has_unwritten = False
        """The current state has not been put into a Ready yet."""
        self._sequence = 0  # sequence number of the latest write

    def enter(self, term: Term, vote: NodeId | None = None) -> None:
        """Advance to a higher term.

        Raises:
            InvariantError: `term` is not higher than the current term, or too large to encode.
        """
        if term <= self.term:
            raise InvariantError(f"term {term} does not follow term {self.term}")
        if term > _TERM_MAX:
            raise InvariantError(f"term {self.term} is the highest possible: {REPLACE_REPLICA}")
        self.term, self.vote = term, vote
        self._changed()

    def cast(self, vote: NodeId) -> None:
        """Vote in the current term. Voting again for the same node is a no-op.

        Raises:
            InvariantError: this replica already voted for another node in this term.
        """
        if self.vote == vote:
            return
        if self.vote is not None:
            raise InvariantError(
                f"a second vote in term {self.term}: for node {self.vote}, then for node {vote}"
            )
        self.vote = vote
        self._changed()

    def _changed(self) -> None:
        self.is_durable, self.has_unwritten = False, True

    def take_unwritten(self, sequence: int) -> HardState:
        """Return the hard state to persist as part of write `sequence`."""
        self.has_unwritten, self._sequence = False, sequence
        return HardState(self.term, self.vote)

    def persisted(self, sequence: int) -> None:
        """Record that all writes up to `sequence` are durable."""
        if not self.has_unwritten and self._sequence <= sequence:
            self.is_durable = True


@attrs.define(eq=False)
class Follower:
    """Follows a leader, or waits for one.

    An *attached* follower treats the heartbeats of its leader's node as the group's heartbeats.
    While that node is live, the follower does not campaign, even if the group itself is silent.
    """

    role: ClassVar[Role] = Role.FOLLOWER

    leader: Member | None
    last_heard: Millis
    """When the leader last sent a message in this group. Node heartbeats do not count."""
    election_deadline: Millis
    is_attached: bool = False
    is_leader_down: bool = False
    """The follower is attached, but the leader's node is down, so the election timer is running."""
    applied_reported: Index = 0
    """The applied index last reported to the leader."""
    commit_requested: Index = 0
    """The index in the last `CommitRequest`."""
    fresh_until: Millis = LONG_AGO
    """Until when callers may bring the election forward. Set only in a reopened replica."""
    has_requested_election: bool = False


@attrs.define(eq=False)
class PreCandidate:
    """Runs a pre-vote without incrementing its term, so losing has no effect on the group
    (dissertation 9.6).
    """

    role: ClassVar[Role] = Role.PRE_CANDIDATE

    election_deadline: Millis
    votes: dict[NodeId, bool] = attrs.Factory(dict)


@attrs.define(eq=False)
class Candidate:
    """Has incremented its term and is requesting votes."""

    role: ClassVar[Role] = Role.CANDIDATE

    election_deadline: Millis
    votes: dict[NodeId, bool] = attrs.Factory(dict)
    """The responses so far. The candidate's own vote is added only once it is durable."""


@attrs.define(eq=False)
class ReadRound:
    """A round of heartbeats that confirms leadership for the reads received before it."""

    number: int
    index: Index
    """The read index: the commit index when the round was sent."""
    sent_at: Millis
    """When the round was first sent. Even after a retransmission, a response may be to the first
    heartbeat.
    """
    resend_at: Millis
    reads: list[Any]
    """The tokens of the reads."""


@attrs.define(eq=False)
class Transfer:
    """A leadership transfer in progress."""

    token: Any
    """None if the leader started the transfer itself because its state machine stalled."""
    target: NodeId
    deadline: Millis
    """When the leader aborts the transfer and resumes normal operation."""
    resend_at: Millis = NEVER
    """When to resend `TimeoutNow`. NEVER while the target is still catching up and has not been
    sent one.
    """


@attrs.define(eq=False)
class Change:
    """A membership change in progress. Intermediate configurations may be in the log, but the
    target configuration is not yet.
    """

    token: Any
    target: Target
    needed: Index
    """The commit index at the request. New voters must have applied the log up to it."""
    begun: Millis
    poll_at: Millis = 0
    """When the leader next requests the applied indexes of the new voters."""
    deadline: Millis = NEVER
    """When the leader next checks the new voters."""


@attrs.define(eq=False)
class Leader:
    """The leader's state. Every entry that a member lacks is in flight, has a retransmission
    deadline, or is waiting for the member's node to come up.
    """

    role: ClassVar[Role] = Role.LEADER

    members: dict[NodeId, Progress]
    """All other members, in id order."""
    match: dict[NodeId, Index]
    """The match index of every member, including this one. Input to the commit rule."""
    inherited_index: Index
    """The last index before this leader's own entries."""
    quorum_until: Millis = 0
    """A lower bound on when the quorum expires. The leader recomputes it at that time."""
    due: Millis = 0
    """A lower bound on all of the leader's deadlines, at most H after its last timer check. New
    deadlines are at least H away, so none can be missed. The exception is `Change.deadline`, which
    lowers this bound explicitly.
    """
    wants_append: bool = True
    """There may be entries to send."""
    commit_requested: Index = 0
    """The highest `Progress.commit_requested`, so that other commits skip the loop over members."""
    entry_bytes_max: int = 0
    """The smallest maximum command size that any member has reported."""
    reads: list[Any] = attrs.Factory(list)
    """The tokens of reads waiting for the next round."""
    wants_round: bool = False
    """Reads are waiting, and a round can start now."""
    round: ReadRound | None = None
    """The round in flight."""
    lease_until: Millis = 0
    """No other replica can be elected before this time, unless this leader sends `TimeoutNow`."""
    transfer: Transfer | None = None
    change: Change | None = None
    machine_moved_at: Millis = 0
    """When the state machine last made progress, or received work after being idle."""
    machine_due: Millis = NEVER
    """When to check whether the state machine has stalled; NEVER while it is idle."""
    has_asked_machines: bool = False
    """The state machine has stalled, and the voters have been asked for their applied indexes."""
    has_sent_timeout_now: bool = False
    """The leader has sent a `TimeoutNow`. That message overrides leases and may arrive arbitrarily
    late, so there are no leases for the rest of the term.
    """
    time_offset: Millis = 0
    """A new entry's timestamp is `now` plus this offset, but at least the previous entry's."""
    time_set_at: Millis = 0
    """When `time_offset` was last set."""

    def find(self, member: Member) -> Progress | None:
        """Return a member's progress, or None if the configuration has no member with that node id
        and replica number.
        """
        progress = self.members.get(member.node_id)
        return progress if progress is not None and progress.member == member else None

    def waiting(self) -> list[Any]:
        """Return the tokens of all pending requests."""
        requests = [self.transfer, self.change]
        return [
            *self.waiting_reads(),
            *(
                request.token
                for request in requests
                if request is not None and request.token is not None
            ),
        ]

    def waiting_reads(self) -> list[Any]:
        """Return the tokens of all pending reads, including those in the current round."""
        return self.reads if self.round is None else [*self.round.reads, *self.reads]

    def watch_machine(self, now: Millis, patience: Millis, *, is_busy: bool) -> None:
        """Restart the stall timer, because the state machine made progress or received work after
        being idle.

        Args:
            patience: how long a busy state machine may make no progress before it counts as
                stalled.
        """
        self.has_asked_machines = False
        if is_busy and self.members:
            self.machine_moved_at, self.machine_due = now, now + patience
        else:
            self.machine_due = NEVER

    def follow_clock(self, replica: Replica, now: Millis) -> None:
        """Derive entry timestamps from the median of the voters' wall clocks.

        If the log's time is ahead of it, it runs 10% slow until the clocks catch up. Stopping it
        instead would keep anything from expiring meanwhile. A step forward is never undone, so
        without a median the log's time follows only the monotonic clock.
        """
        self.time_offset, self.time_set_at = self.next_offset(replica, now), now

    def next_offset(self, replica: Replica, now: Millis) -> Millis:
        """Return the `time_offset` that `follow_clock` would set."""
        if (median := replica.median_clock(self.time_offset)) is None:
            return self.time_offset
        return max(median, self.time_offset - (now - self.time_set_at) // 10)

    def recheck_quorum(self) -> None:
        """Force a quorum check before the next event, because the quorum may now expire sooner."""
        self.quorum_until = self.due = 0


RoleState: TypeAlias = Follower | PreCandidate | Candidate | Leader


def become_follower(replica: Replica, term: Term, leader: Member | None, now: Millis) -> Follower:
    """Become a follower in the current or a higher term. `leader` is None if unknown."""
    _leave(replica, leader)
    if term != replica.term:
        replica.ballot.enter(term)
    last_heard = LONG_AGO if leader is None else now
    replica.state = state = Follower(
        leader=leader, last_heard=last_heard, election_deadline=replica.patience_until(now)
    )
    return state


def become_pre_candidate(replica: Replica, now: Millis) -> PreCandidate:
    """Abandon the current leader without changing the term."""
    _leave(replica, None)
    replica.state = state = PreCandidate(election_deadline=now + replica.draw_timeout())
    return state


def become_candidate(replica: Replica, now: Millis) -> Candidate:
    """Increment the term and vote for self (paper 5.2).

    Raises:
        InvariantError: this replica is the leader.
    """
    if type(replica.state) is Leader:
        raise InvariantError(f"the leader of term {replica.term} cannot be a candidate")
    _leave(replica, None)
    replica.ballot.enter(replica.term + 1, replica.me.node_id)
    replica.state = state = Candidate(election_deadline=now + replica.draw_timeout())
    return state


def become_leader(replica: Replica, heard: Container[NodeId], now: Millis) -> Leader:
    """Become leader of the current term: attach the other members and append a no-op (paper 8,
    dissertation 6.4).

    Args:
        heard: the nodes that have responded in this term.
    """
    log, others = replica.log, replica.other_members()
    members = {
        member.node_id: new_progress(replica, member, now if member.node_id in heard else LONG_AGO)
        for member in others
    }
    match = dict.fromkeys(replica.configuration.members(), 0)
    match[replica.me.node_id] = log.persisted_index
    replica.state = state = Leader(
        members=members,
        match=match,
        inherited_index=log.last_index,
        entry_bytes_max=replica.config.entry_bytes_max,
        time_offset=log.outline.time - now,
        time_set_at=now,
    )
    state.follow_clock(replica, now)
    replica.led_term = replica.term
    for member in others:
        replica.send(Attach(replica.me, member, replica.term))
    time = now + state.time_offset
    log.append(Entry(log.last_index + 1, replica.term, EntryKind.NOOP, b"", time))
    return state


def new_progress(replica: Replica, member: Member, contact: Millis) -> Progress:
    """Return the initial progress of a member that was last heard from at `contact`."""
    config = replica.config
    window = Window(config.window_messages, config.window_bytes)
    return Progress(member, replica.log, replica.timing, replica.liveness, window, contact)


def _leave(replica: Replica, leader: Member | None) -> None:
    """Leave the current role and end its attachments.

    A leader resolves its pending requests and detaches all members. An attached follower detaches
    from its old leader, unless that is still `leader`.
    """
    state = replica.state
    # NB: these bypass `send`, so that the pending write of a later term does not delay them. That
    # is safe because they carry the term that is ending: a leader's term is durable, and a follower
    # only tells its leader that leader's own term.
    if type(state) is Leader:
        _resolve_pending(replica, state, None if leader is None else leader.node_id)
        for progress in state.members.values():
            replica.messages.append(Detach(replica.me, progress.member, replica.term))
    elif (
        type(state) is Follower
        and state.is_attached
        and state.leader is not None
        and state.leader != leader
    ):
        replica.messages.append(Detach(replica.me, state.leader, replica.term))


def _resolve_pending(replica: Replica, state: Leader, leader: NodeId | None) -> None:
    """Resolve the pending requests of a leader that is stepping down.

    - A leadership transfer succeeds, since this is what it was waiting for.
    - Reads fail and must go to the new leader.
    - A membership change has an unknown outcome. It already has an entry in the log, which the next
      leader may or may not have.
    """
    if state.change is not None:
        error = OutcomeUnknownError(
            "leadership was lost during a membership change", advice="check the current membership"
        )
        replica.refused.append((state.change.token, error))
        # NB: the caller may keep using the old `Leader` object.
        state.change = None
    replica.refused += [(token, NotLeaderError(leader)) for token in state.waiting_reads()]
    if state.transfer is not None and state.transfer.token is not None:
        replica.answered += ((state.transfer.token, None),)

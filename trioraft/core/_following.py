"""How a follower handles messages from its leader.

- Every replica, including a candidate, follows the leader of the current term (paper 5.2).
- A follower commits only entries that a message proves to match the leader's log (paper figure 2).
- Committed and compacted entries must match the leader's, so no message ever changes them.

Every response carries the follower's applied index, so the leader knows which voters could take
over and serve requests immediately. A response is built before the entries that its request commits
are applied. If that leaves the reported index far behind, the follower sends an update once it has
caught up (`on_applied`).

**Attachments** replace per-group heartbeats. With `Attach`, a leader asks a follower to treat its
node's heartbeats as the group's. Either side ends the attachment with `Detach`: the leader when it
steps down, the follower when it campaigns or learns of a higher term. Node heartbeats carry both
messages and retransmit them until they are acknowledged. A live node therefore never keeps vouching
for a replica that has stopped leading or following.

Snapshot installation is in `_snapshots`.
"""

from __future__ import annotations

from typing import Final

from .._errors import InvariantError
from .._types import LONG_AGO, EntryId, Index, Member, Millis
from ._events import Unreachable
from ._messages import (
    AppendEntries,
    AppendEntriesReply,
    Attach,
    CommitNotice,
    CommitRequest,
    Committed,
    Detach,
    Heartbeat,
    HeartbeatReply,
)
from ._replica import Replica
from ._roles import Follower, Leader, RoleState, become_follower

APPLY_LAG_MAX: Final = 16
"""How many entries a state machine may lag and still count as caught up."""


def follow(replica: Replica, leader: Member, now: Millis) -> Follower:
    """Follow the sender of a leader's message in the current term, and reset the election timer.

    Raises:
        InvariantError: the term already has a different leader.
    """
    replica.refused_rounds, replica.has_stood_back = 0, False
    state = replica.state
    if type(state) is Leader or (type(state) is Follower and state.leader not in (None, leader)):
        raise InvariantError(
            f"two leaders in term {replica.term}: node {replica.leader} and {leader}"
        )
    if type(state) is not Follower:
        return become_follower(replica, replica.term, leader, now)
    if state.leader is None:
        state.leader, replica.told_state = leader, None
    state.last_heard = now
    state.election_deadline = now + replica.draw_timeout()
    state.is_leader_down = False
    return state


def on_append_entries(
    replica: Replica, state: RoleState, message: AppendEntries, now: Millis
) -> None:
    follower = follow(replica, message.source, now)
    if not replica.has_space:
        # Do not respond: the leader would interpret a rejection as a log mismatch.
        replica.drop("disk full")
        return
    log, previous = replica.log, message.previous
    # Leader Completeness (paper 5.4): the leader's log has every committed entry.
    log.check_committed(previous)
    if not log.holds(previous) and previous.index > log.start.index:
        may_match = log.find_term(min(previous.index, log.last_index), previous.term)
        hint = EntryId(log.outline.at(may_match), may_match)
        replica.send(
            AppendEntriesReply(
                replica.me,
                message.source,
                replica.term,
                match=0,
                rejected=previous.index,
                hint=hint,
                commit=log.commit_index,
            )
        )
        return
    log.merge(previous, message.entries)
    replica.adopt_configuration()
    matched = previous.index + len(message.entries)
    log.commit_to(min(message.commit, matched))
    applied = _report_applied(replica, follower)
    replica.promise(
        AppendEntriesReply(
            replica.me,
            message.source,
            replica.term,
            match=matched,
            commit=log.commit_index,
            applied=applied,
        )
    )


def on_heartbeat(replica: Replica, state: RoleState, message: Heartbeat, now: Millis) -> None:
    follower = follow(replica, message.source, now)
    binds = replica.bind(message.source, now) if message.round else 0
    # The index is at most what this replica acknowledged in this term. If it is beyond the end of
    # the log, acknowledged entries have been lost.
    replica.log.commit_to(message.commit)
    send_heartbeat_reply(replica, follower, message.source, message.round, binds)


def on_committed(
    replica: Replica, state: RoleState, message: Committed | CommitNotice, now: Millis
) -> None:
    """Advance the commit index. It is at most what this replica acknowledged in this term.

    NB: node heartbeats retransmit this message, so it does not prove that the sender is still the
    leader.
    """
    replica.log.commit_to(message.index)


def request_commit(replica: Replica, state: Follower) -> CommitRequest | None:
    """See `Raft.request_commit`."""
    last = replica.log.last_index
    if (
        state.leader is None
        or last in (replica.log.commit_index, state.commit_requested)
        or not replica.has_place
    ):
        return None
    state.commit_requested = last
    return CommitRequest(replica.me, state.leader, replica.ballot.term, last)


def send_heartbeat_reply(
    replica: Replica, state: Follower, leader: Member, number: int = 0, binds: Millis = 0
) -> None:
    """Report this replica's progress to the leader, in response to read round `number` (0 for none)
    and with a lease promise of `binds`.
    """
    replica.send(
        HeartbeatReply(
            replica.me,
            leader,
            replica.term,
            replica.log.commit_index,
            number,
            _report_applied(replica, state),
            binds,
            replica.config.entry_bytes_max,
        )
    )


def _report_applied(replica: Replica, state: Follower) -> Index:
    # A diverged state machine cannot serve requests, so it reports 0.
    state.applied_reported = 0 if replica.is_astray else replica.applying.applied_index
    return state.applied_reported


def on_applied(replica: Replica, state: Follower) -> None:
    """Tell the leader that the state machine has caught up, if the last report was far behind. The
    leader might otherwise never ask.
    """
    applied = replica.applying.applied_index
    if (
        state.leader is not None
        and applied - state.applied_reported > APPLY_LAG_MAX
        and applied == replica.log.last_index
    ):
        send_heartbeat_reply(replica, state, state.leader)


def on_attach(replica: Replica, state: RoleState, message: Attach, now: Millis) -> None:
    """Attach to the leader and acknowledge it. The response carries the commit index, which the
    leader must resend after a follower restarts.
    """
    follower = follow(replica, message.source, now)
    if not follower.is_attached:
        follower.is_attached = True
        send_heartbeat_reply(replica, follower, message.source)


def on_unreachable(replica: Replica, state: Follower, event: Unreachable, now: Millis) -> None:
    """Resend the response to `Attach`. It may have been lost, and nothing else would resend it."""
    if state.is_attached and state.leader is not None and state.leader.node_id == event.node_id:
        send_heartbeat_reply(replica, state, state.leader)


def on_detach(replica: Replica, state: Follower, message: Detach, now: Millis) -> None:
    """Prepare for an election, because the leader has stepped down. The delay only keeps the
    followers from campaigning simultaneously.
    """
    if state.leader != message.source:
        return
    state.leader = replica.told_state = None
    state.is_attached = False
    state.last_heard = LONG_AGO
    state.election_deadline = now + replica.draw_delay(message.source.node_id)


def on_misdirected_reply(
    replica: Replica, state: RoleState, message: HeartbeatReply, now: Millis
) -> None:
    """Detach a member that still follows this replica after it stepped down in the current term.

    If this replica never led the current term, the message is a response to a delayed heartbeat
    from an earlier term. Its sender follows the actual leader and must not be detached.
    """
    if replica.led_term == replica.term:
        replica.messages.append(Detach(replica.me, message.source, message.term))

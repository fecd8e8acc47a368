"""Membership changes, removed replicas, and validation of a message's sender and target.

**Changes.** Each step of a change is a configuration entry computed by `next_configuration` or
`leave_joint`. A node becomes a voter only after it has caught up, so that a node which never starts
cannot cost the group its quorum (dissertation 4.2.1). The leader takes each step when the previous
one is committed:

1. New voters that are not yet members are added as learners. One that `is_outdated` is removed,
   and added again.
2. When they have all caught up, the target configuration is appended, or a joint configuration if
   more than one voter changes.
3. The joint configuration is replaced by the target, if necessary by the next leader
   (`leave_committed_joint`).

Between steps, the leader's state holds a `Change`. `_promotion` decides when a new voter has caught
up, and when the change fails. The leader does not wait for nodes that remain learners or are being
removed.

**Removed replicas.** A removed replica receives no more entries, so it may not learn of its
removal. When it requests votes or acts as leader, any replica that knows of the removal responds
with `Removed` and ignores the message, including its term (dissertation 4.2.3).

- Only a committed removal is reported, since one that may be rolled back must not silence a voter.
- A member that may not have seen the entry that added a replica does not report it as removed.
  Replica numbers show which came first.

A replica that is out of the group (`Replica.is_out`) ignores messages for its number and sends no
requests. If its node is added again, a leader addresses it by a higher number, which it adopts and
persists before making any promise under it. It still honors the votes and acknowledgements on its
disk, but no member counts them for the new number.

**Different groups with the same id.** Bootstrapping a group takes only a majority of its `members`,
so the same id can be bootstrapped twice with different members. The genesis in each `Member`
distinguishes the two. A replica accepts nothing from the other group, not even a term. The two
exchange their initial voters (`OtherGroup`), so that both can report the problem. A rejoining
replica sends the same message to a leader that still addresses it by its former number.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from .._errors import ChangeRefusedError, RaftError, TransferRefusedError
from .._types import NEVER, EntryId, Member, Millis, NodeId, Term
from ._configuration import (
    Configuration,
    Target,
    encode_configuration,
    leave_joint,
    next_configuration,
    simple,
)
from ._election import abort_transfer, best_voter, send_timeout_now
from ._events import ChangeMembers
from ._messages import (
    AppendEntries,
    Attach,
    Committed,
    Detach,
    Entry,
    EntryKind,
    Heartbeat,
    InstallSnapshot,
    OtherGroup,
    PreVote,
    Removed,
    RequestVote,
)
from ._progress import Progress, send_commit
from ._promotion import (
    is_outdated,
    promotion_error,
    replication_error,
    silent_at,
    stall_error,
    track,
    why_not_promoted,
)
from ._replica import Replica
from ._roles import Change, Leader, RoleState, become_follower, new_progress


def on_change_members(replica: Replica, state: Leader, event: ChangeMembers, now: Millis) -> None:
    """Take the first step of a membership change, or reject it without appending anything."""
    target, configuration = event.target, replica.configuration
    try:
        _check_ready(replica, state, event)
        # Reject an invalid target up front, even if reaching it would take several steps.
        next_configuration(configuration, target, _next_entry(replica))
        learners = [state.members[each] for each in sorted(target.voters & configuration.learners)]
        for progress in learners:
            track(replica, progress, now)
        for progress in learners:
            # A mismatched replica may have rejoined since. If not, that is soon detected again.
            had_mismatch = replica.mismatches.pop(progress.member.node_id, None) is not None
            error = replication_error(replica, progress, now)
            if error is not None and not had_mismatch:
                # Otherwise the others would seem to stall while this one catches up.
                _poll(replica, (each for each in learners if each is not progress))
                raise error
    except RaftError as error:
        replica.refused.append((event.token, error))
        return
    if target == Target.of(configuration):
        replica.answered += ((event.token, configuration.index),)
        return
    state.change = Change(event.token, target, replica.log.commit_index, now)
    for progress in learners:
        progress.forget_applied()  # it may have stopped or diverged since its last report
    continue_change(replica, state, now)


def _check_ready(replica: Replica, state: Leader, event: ChangeMembers) -> None:
    log, configuration = replica.log, replica.configuration
    if event.expect not in (None, configuration.index):
        text = (
            f"the current configuration has index {configuration.index}, not {event.expect}:"
            f" {configuration}"
        )
        raise ChangeRefusedError("stale_expect", text)
    if state.change is not None:
        raise ChangeRefusedError(
            "change_pending",
            f"a membership change to {state.change.target} is in progress; retry later",
        )
    if configuration.is_joint:
        raise ChangeRefusedError(
            "joint_in_progress",
            f"the previous change is still in joint configuration {configuration}; retry later",
        )
    if log.outline.at(log.commit_index) != replica.term:
        # Otherwise two leaders could each make a change that the other does not know about
        # (raft-dev, July 2015).
        raise ChangeRefusedError(
            "term_not_begun", f"no entry of term {replica.term} is committed yet; retry later"
        )
    if state.transfer is not None:
        raise ChangeRefusedError(
            "change_pending",
            f"a leadership transfer to node {state.transfer.target} is in progress; retry later",
        )
    if not log.is_configuration_committed:
        pending = log.outline.configurations[-1][0]
        raise ChangeRefusedError(
            "change_pending",
            f"the previous change, entry {pending}, is not committed yet; retry later",
        )


# Later steps of a change


def continue_change(replica: Replica, state: Leader, now: Millis) -> None:
    """Take the next step of a change if possible, or fail it if a new voter has stalled.

    Called when the commit index advances, when a member responds, and at the change's deadline.
    """
    change = state.change
    if (
        change is None
        or replica.configuration.is_joint
        or not replica.log.is_configuration_committed
    ):
        return
    learners = replica.configuration.learners
    if strangers := change.target.voters - {*replica.configuration.members()}:
        change.needed = replica.log.commit_index
        _set_learners(replica, state, change, learners | strangers, now)
        return
    newcomers = [
        state.members[node_id]
        for node_id in sorted(change.target.voters - replica.configuration.voters)
    ]
    errors = dict[Progress, ChangeRefusedError]()
    for progress in newcomers:
        if progress.promotion and progress.promotion.match < change.needed <= progress.match:
            change.poll_at = now  # it has just received what it must apply
        track(replica, progress, now)
        if (error := promotion_error(replica, progress, change.needed, now)) is not None:
            errors[progress] = error
    if not errors:
        if outdated := {each.member.node_id for each in newcomers if is_outdated(replica, each)}:
            _set_learners(replica, state, change, learners - outdated, now)
        else:
            _go_towards_target(replica, state, change, now)
        return
    timing, waited = replica.timing, now - change.begun
    final = next((error for error in errors.values() if error.kind == "mismatch"), None)
    # A learner that stalled in an earlier request gets the time to report that it has recovered.
    if final is None and waited >= timing.election_timeout:
        final = next(filter(None, (stall_error(replica, each, now) for each in errors)), None)
    if final is not None:
        state.change = None
        replica.refused.append((change.token, final))
        return
    if now >= change.poll_at:
        # Back off, so that a small group moves in milliseconds and a slow one costs little.
        change.poll_at = now + min(1 + waited // 4, timing.heartbeat_interval)
        _poll(replica, newcomers)
    timeouts = (silent_at(replica, progress, now) for progress in errors)
    change.deadline = min(each for each in (change.poll_at, *timeouts) if each > now)
    state.due = min(state.due, change.deadline)


def _poll(replica: Replica, learners: Iterable[Progress]) -> None:
    """Request the applied index of the learners that have entries."""
    for progress in learners:
        if progress.match > 0:
            send_commit(replica, progress)


def why_not_changed(replica: Replica, now: Millis) -> str | None:
    """Explain which node a membership change is waiting for, or has just failed for. Return None if
    there is none.
    """
    state, stall = replica.state, why_not_promoted(replica, now)
    if stall is not None or not isinstance(state, Leader) or state.change is None:
        return stall
    for node_id in sorted(state.change.target.voters & replica.configuration.learners):
        error = promotion_error(replica, state.members[node_id], state.change.needed, now)
        if error is not None:
            return str(error)
    return None


def _set_learners(
    replica: Replica, state: Leader, change: Change, learners: frozenset[NodeId], now: Millis
) -> None:
    change.deadline, target = NEVER, Target(replica.configuration.voters, learners)
    configuration = simple(replica.configuration, target, _next_entry(replica))
    append_configuration(replica, state, configuration, now)


def _go_towards_target(replica: Replica, state: Leader, change: Change, now: Millis) -> None:
    change.deadline = NEVER
    at = _next_entry(replica)
    configuration = next_configuration(replica.configuration, change.target, at)
    append_configuration(replica, state, configuration, now)
    if not configuration.is_joint:
        _reached(replica, state, at)


def leave_committed_joint(replica: Replica, state: Leader, now: Millis) -> None:
    """Leave the joint configuration if it is committed. The outgoing voters are then no longer
    needed.
    """
    if replica.log.is_configuration_committed:
        at = _next_entry(replica)
        append_configuration(replica, state, leave_joint(replica.configuration, at), now)
        _reached(replica, state, at)


def _reached(replica: Replica, state: Leader, at: EntryId) -> None:
    """Resolve the change request, now that the target configuration is in the log.

    There is no request if this leader inherited the joint configuration from its predecessor.
    """
    if state.change is not None:
        replica.accepted.append((state.change.token, at))
        state.change = None


def step_down(replica: Replica, state: Leader, now: Millis) -> None:
    """Step down, because a configuration in which this replica is not a voter has committed. It had
    to keep leading until then (dissertation 4.2.2).

    The best voter is sent `TimeoutNow`, so that the group does not wait for an election timeout.
    """
    best = best_voter(replica, state, now)
    if best is not None:
        # NB: send this before `become_follower` detaches the members, or the target would ignore
        # it.
        send_timeout_now(replica, state, best)
    become_follower(replica, replica.term, None, now)


def _next_entry(replica: Replica) -> EntryId:
    return EntryId(replica.term, replica.log.last_index + 1)


def append_configuration(
    replica: Replica, state: Leader, configuration: Configuration, now: Millis
) -> None:
    """Append a configuration entry, which takes effect immediately."""
    at, payload = _next_entry(replica), encode_configuration(configuration)
    time = now + state.time_offset
    replica.log.append(Entry(at.index, at.term, EntryKind.CONFIGURATION, payload, time))
    replica.adopt_configuration()
    _adopt_members(replica, state, now)


def _adopt_members(replica: Replica, state: Leader, now: Millis) -> None:
    before, state.members = state.members, {}
    for member in replica.other_members():
        progress = before.pop(member.node_id, None)
        if progress is None or progress.member != member:
            # A new member has one election timeout to respond before CheckQuorum counts it as
            # inactive.
            progress = new_progress(replica, member, now)
            replica.mismatches.pop(member.node_id, None)
            state.match[member.node_id] = 0
            replica.send(Attach(replica.me, member, replica.term))
        state.members[member.node_id] = progress
    for node_id, progress in before.items():
        del state.match[node_id]
        replica.send(Detach(replica.me, progress.member, replica.term))
    state.recheck_quorum()
    state.wants_append = True
    # The lease was granted by a quorum of the old configuration, which may not be one of the new.
    state.lease_until = 0
    if state.transfer is not None and state.transfer.target not in replica.configuration.voters:
        text = f"node {state.transfer.target} was removed or demoted meanwhile"
        abort_transfer(replica, state, TransferRefusedError("no_voter", text))


# Messages that only a leader sends.
FROM_LEADERS: Final[frozenset[type]] = frozenset(
    {AppendEntries, Heartbeat, Committed, Attach, InstallSnapshot}
)
# Messages that request votes.
FOR_VOTES: Final[frozenset[type]] = frozenset({PreVote, RequestVote})


def admits_members(replica: Replica, message: Any, kind: type, now: Millis) -> bool:
    """Validate a message's source and target, and return whether to go on to check its term.

    Rejected messages are counted by reason (`Replica.drop`).
    """
    source, target = message.source, message.target
    if source.node_id == replica.me.node_id or target.node_id != replica.me.node_id:
        replica.drop("wrong target")
        return False
    if source.genesis != replica.me.genesis != 0:
        _on_other_group(replica, message, kind, now)
        return False
    is_superseded = kind is not Removed and replica.is_superseded(source)
    # NB: a removed sender is notified even if it addresses an outdated replica number, and even if
    # this replica was removed too. Every member that the sender knows of may have been re-added or
    # removed by now.
    asks = is_superseded or kind in FROM_LEADERS or kind in FOR_VOTES
    if asks and not replica.is_counted(source) and _is_known_removed(replica, source):
        replica.send(Removed(replica.me, source, replica.term, _committed(replica).index))
        replica.drop("removed source")
        return False
    if not replica.is_within_reach(message.term):
        _on_distant_term(replica, source, message.term, now)
        if message.term > replica.term:
            return False
        # A sender with a far lower term gets a response, so that it detects the mismatch too.
    if target != replica.me and not _adopt_new_number(replica, message, kind, now):
        replica.drop("wrong target")
        return False
    if replica.is_out:
        replica.drop("removed")
        return False
    if is_superseded:
        replica.drop("former replica")
        return False
    return True


def _on_other_group(replica: Replica, message: Any, kind: type, now: Millis) -> None:
    """Drop a message from a different group with the same id, and exchange initial voters so that
    both sides can report the mismatch.
    """
    node_id = message.source.node_id
    # NB: never send a term here, or it would leak from one group into the other.
    replica.drop("other group")
    if kind is not OtherGroup:
        _send_other_group(replica, message.source, asks=True)
        return
    if message.asks:
        _send_other_group(replica, message.source, asks=False)
    if message.founders:
        text = (
            f"node {node_id} has a different group with the same id, bootstrapped with members"
            f" {list(message.founders)}, and this one was bootstrapped with"
            f" {sorted(replica.configuration.founders)}: they cannot be merged. Choose the one to"
            " keep, and copy the directories of the other, which hold its acknowledged writes."
            " Then, on the other group's nodes, call remove_group with force=True and add_group"
            " with join=True. If neither has ever had a leader, remove both and bootstrap again"
            " with the same members on every node"
        )
    elif node_id in replica.configuration.members_by_id:
        text = _rejoin_message(replica, node_id)
    else:
        return  # it has been removed meanwhile
    _record_mismatch(replica, node_id, text, now)


def _on_distant_term(replica: Replica, source: Member, term: Term, now: Millis) -> None:
    """Report a mismatch with a peer whose term is implausibly far from this replica's."""
    if term > replica.term:
        replica.drop("term out of reach")
    step = (
        "run `trioraft rebalance --without NODE --wait` for its node, and then `trioraft rebalance`"
        if replica.is_placed
        else "remove its node with change_membership. Once that has returned, it is not the last"
        " copy: call remove_group and then add_group with join=True on that node, and add the node"
        " back"
    )
    text = (
        f"node {source.node_id} is in term {term} and this replica in term {replica.term}, a gap"
        " that elections cannot explain. Replace the replica that differs from the majority, and"
        f" keep its files until that is done: {step}"
    )
    _record_mismatch(replica, source.node_id, text, now)


def _record_mismatch(replica: Replica, node_id: NodeId, text: str, now: Millis) -> None:
    """Record a mismatch. A leader also stops counting the member as active."""
    replica.found_mismatch(node_id, text, now)
    state = replica.state
    if type(state) is not Leader:
        return
    if (progress := state.members.get(node_id)) is not None:
        progress.detached()  # its node heartbeats no longer count toward the quorum
        state.recheck_quorum()
    continue_change(replica, state, now)


def _rejoin_message(replica: Replica, node_id: NodeId) -> str:
    step = (
        "the leader replaces it automatically, if the group has a quorum"
        if replica.is_placed
        else "remove the node with change_membership, then add it back"
    )
    return (
        f"node {node_id} is rejoining the group, and its former replica is still a member: {step}"
    )


def _send_other_group(replica: Replica, target: Member, *, asks: bool) -> None:
    founders = tuple(sorted(replica.configuration.founders))
    me = replica.me
    target = target._replace(genesis=me.genesis)  # all members in a message share one genesis
    replica.messages.append(OtherGroup(me, target, 0, asks, founders))


def _adopt_new_number(replica: Replica, message: Any, kind: type, now: Millis) -> bool:
    """Handle a message addressed to a different replica number. Return True if a leader has
    re-added this node and the replica has adopted the new, higher number.

    A replica that still considers itself a member does not adopt the number yet. It sends a
    pre-vote, and is told in response if it was removed.
    """
    me, leader, target = replica.me, message.source, message.target
    # NB: a `Committed` may have been queued for retransmission since before this replica existed.
    if kind not in FROM_LEADERS or kind is Committed or target.replica.term > message.term:
        return False
    if target.replica <= me.replica:
        if replica.awaits_number:
            _send_other_group(replica, leader, asks=False)
            replica.found_mismatch(leader.node_id, _rejoin_message(replica, me.node_id), now)
        return False
    if not replica.has_place:
        become_follower(replica, replica.term, None, now)
        replica.renumber(target)
        return True
    replica.send(PreVote(me, leader, replica.term + 1, replica.log.last))
    if kind is Attach:
        # NB: node heartbeats deliver an `Attach` only once. Detach, so that the leader sends it
        # again after this replica has adopted the new number.
        replica.messages.append(Detach(replica.me, leader, replica.term))
    return False


def _is_known_removed(replica: Replica, source: Member) -> bool:
    """Return whether `source` is certainly not a member: a committed configuration removed it, or
    the entry that would add it can never commit.
    """
    known, log = _committed(replica), replica.log
    # NB: the entry that adds a replica can be known to be lost even if its index is above the
    # committed configuration's. An entry from an older term cannot follow a committed entry from a
    # newer term.
    is_decided = source.replica.index <= known.index or source.replica.term < log.outline.at(
        log.commit_index
    )
    # The initial configuration cannot have removed a replica.
    return is_decided and known.index != 0 and known.replicas.get(source.node_id) != source.replica


def notify_removed(replica: Replica) -> None:
    """Notify the replicas that the newly committed configuration has removed.

    The message is sent once. A voter that misses it finds out when it campaigns, and a learner when
    it has waiting callers (`LeaderWanted`).
    """
    outline = replica.log.outline
    index, newest = outline.configurations[-1]
    members = newest.members_by_id
    for node_id, member in outline.configuration_at(index - 1).members_by_id.items():
        if members.get(node_id) != member and node_id != replica.me.node_id:
            replica.send(Removed(replica.me, member, replica.term, newest.index))


def _committed(replica: Replica) -> Configuration:
    return replica.log.outline.configuration_at(replica.log.commit_index)


def on_removed(replica: Replica, state: RoleState, message: Removed, now: Millis) -> None:
    """Become a follower and stop sending requests. This is not persisted: after a restart, the
    replica is notified again.
    """
    if message.index < replica.me.replica.index and message.term <= replica.me.replica.term:
        replica.drop("malformed")
        return
    replica.told_removed()
    become_follower(replica, replica.term, None, now)

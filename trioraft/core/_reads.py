"""Linearizable reads with ReadIndex (dissertation 6.4) and with leases (6.4.1).

**Read rounds.** A leader may have been deposed without knowing it, so it confirms its leadership
with a *round* of heartbeats before serving reads. A voter that responds was not in a later term
when the heartbeat arrived. Once a quorum has responded, no later leader can have committed anything
before the round was sent. It follows that:

- A round serves only reads that arrived before it was sent. Later reads are batched into the next
  round.
- Round numbers are unique, or a late response to an old round could confirm a deposed leader.
- The read index is the leader's commit index. That is up to date only after an entry of the
  leader's own term has committed, so reads wait until then.
- The quorum is that of the configuration in effect when responses are counted. A joint
  configuration needs both majorities, and a sole voter is its own quorum.

One round is in flight at a time. It is retransmitted to live voters that have not responded, until
a quorum responds or the leader steps down.

**Leases.** With `GroupConfig.lease_reads`, a voter that responds to a round promises not to help
elect another leader for E (`Timing.election_timeout`) after it received the heartbeat. It keeps
that promise across a restart, even with new settings. Settings may differ between nodes, so each
response states its duration, and the lease lasts as long as a quorum's promises do. The leader
measures from when it sent the round, which is earlier, and subtracts a margin for clock drift.

A lease ends when the role or the configuration changes, and is suspended during a leadership
transfer. After sending `TimeoutNow`, the leader has no lease for the rest of the term: that
election overrides all promises and may start arbitrarily late.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from .._errors import BusyError, NotLeaderError
from .._types import NEVER, Millis
from ._configuration import joint_index
from ._events import Read
from ._messages import HeartbeatReply
from ._progress import Progress, send_commit
from ._replica import Replica
from ._roles import Leader, ReadRound, RoleState

# Maximum reads waiting for the next round. The round in flight may hold as many again.
READS_MAX = 65536


def on_read(replica: Replica, state: Leader, event: Read, now: Millis) -> None:
    room = READS_MAX - len(state.reads)
    state.reads += event.tokens[:room]
    replica.refused += [
        (token, BusyError(f"{READS_MAX} reads of this group are waiting"))
        for token in event.tokens[room:]
    ]
    if _has_begun(replica):
        want_round(state)


def reject_read(replica: Replica, state: RoleState, event: Read, now: Millis) -> None:
    replica.refused += [(token, NotLeaderError(replica.leader)) for token in event.tokens]


def _has_begun(replica: Replica) -> bool:
    """Return whether an entry of the current term is committed, so that the commit index is known
    to be up to date.
    """
    return replica.log.outline.at(replica.log.commit_index) == replica.term


def want_round(state: Leader) -> None:
    """Start a round with the next Ready if reads are waiting and no round is in flight."""
    state.wants_round = state.round is None and bool(state.reads)


def begin_round(replica: Replica, state: Leader, now: Millis) -> None:
    """Start a round for all waiting reads."""
    replica.rounds += 1
    state.round = ReadRound(replica.rounds, replica.log.commit_index, now, now, state.reads)
    state.reads = []
    state.wants_round = False
    _ask(replica, state, state.round, now)


def check_round(replica: Replica, state: Leader, now: Millis) -> None:
    """Retransmit the current round to voters that have not responded, if that is due."""
    if state.round is not None and now >= state.round.resend_at:
        _ask(replica, state, state.round, now)


def _ask(replica: Replica, state: Leader, current: ReadRound, now: Millis) -> None:
    # NB: after a configuration change, the responses so far may already be a quorum.
    if _confirm(replica, state, current):
        return
    for node_id, progress in state.members.items():
        if (
            replica.configuration.is_voter(node_id)
            and progress.round_heard < current.number
            and progress.is_live(now)
        ):
            send_commit(replica, progress, current.number)
    current.resend_at = now + replica.timing.heartbeat_interval


def on_round_reply(
    replica: Replica, state: Leader, progress: Progress, message: HeartbeatReply
) -> None:
    """Record a member's response to a round, and resolve the round's reads if it completes a
    quorum.
    """
    if message.round > replica.rounds:
        replica.drop("impossible round")
        return
    if message.round >= progress.round_heard:
        progress.round_heard, progress.binds = message.round, message.binds
    if state.round is not None:
        _confirm(replica, state, state.round)


def _confirm(replica: Replica, state: Leader, current: ReadRound) -> bool:
    """Resolve the current round's reads if a quorum has responded, and return whether it has."""
    heard = {node_id: progress.round_heard for node_id, progress in state.members.items()}
    heard[replica.me.node_id] = current.number
    if joint_index(replica.configuration, heard) < current.number:
        return False
    replica.answered += tuple((token, current.index) for token in current.reads)
    state.round = None
    binds = {
        node_id: progress.binds
        for node_id, progress in state.members.items()
        if progress.round_heard == current.number
    }
    binds[replica.me.node_id] = NEVER  # a leader gives up its lease before it helps elect another
    lease = joint_index(replica.configuration, binds) * (100 - replica.config.lease_drift_percent)
    state.lease_until = current.sent_at + lease // 100
    want_round(state)
    return True


def take_reads(state: Leader, is_overdue: Callable[[Any], bool]) -> list[Any]:
    """Remove abandoned reads and return their tokens."""
    overdue = [token for token in state.waiting_reads() if is_overdue(token)]
    if overdue:
        state.reads = [token for token in state.reads if not is_overdue(token)]
        if state.round is not None:
            state.round.reads = [token for token in state.round.reads if not is_overdue(token)]
    return overdue


def lease_until(replica: Replica, state: Leader) -> Millis:
    """Return until when no other replica can become leader, on this node's clock.

    Returns 0 if there is no lease, and `NEVER` for a sole voter.
    """
    if not replica.config.lease_reads or state.transfer is not None or state.has_sent_timeout_now:
        return 0
    if replica.is_sole_voter:
        return NEVER if _has_begun(replica) else 0
    return state.lease_until

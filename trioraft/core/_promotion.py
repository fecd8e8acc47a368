"""Decides when a learner may become a voter, and when the leader stops waiting for it.

A learner is promoted once it responds, has nearly the whole log (dissertation 4.2.1), and has
applied the entries that were committed when the change was requested. The log alone does not show
that its state machine works: a replica acknowledges an entry before that entry stops it.

A follower reports its applied index only in responses, and 0 while it has diverged. An idle group
has no responses, so the leader polls with heartbeats, to which every release responds.

A learner that makes progress may take any time. Otherwise it has *stalled*, and the change fails.
The leader remembers that between requests (`Promotion`), so that retries do not hide it.
"""

from __future__ import annotations

from typing import Final

from .._errors import ChangeRefusedError
from .._types import LONG_AGO, Index, Millis, NodeId
from ._progress import Progress, ProgressState, Promotion
from ._replica import Replica
from ._roles import Leader

_SILENT_TIMEOUTS: Final = 10
"""How many election timeouts a change waits for an unresponsive learner."""
_IDLE_TIMEOUTS: Final = 30
"""How many election timeouts a change waits for a responsive learner that makes no progress."""
_RESTORE_FACTOR: Final = 20
"""A restore shows no progress, so it may also take this many times as long as its transfer."""
_TRANSFERS_MAX: Final = 3
"""After this many failed snapshot transfers, another one does not count as progress."""
_REMEMBERED: Final[Millis] = 5000
"""How long, in addition to `_SILENT_TIMEOUTS`, a `Promotion` outlasts its request."""


def track(replica: Replica, progress: Progress, now: Millis) -> None:
    """Record that a learner's promotion is wanted, and whether it has made progress."""
    known = progress.promotion
    if known is None or now >= known.expiry:
        known = progress.promotion = Promotion(replica.log.commit_index, now, now, now)
    is_running = progress.has_answered and not progress.is_detached
    is_receiving = known.match < known.goal or _lacks_log(replica, progress)
    is_streaming = (
        progress.state is ProgressState.SNAPSHOT and progress.streams_failed < _TRANSFERS_MAX
    )
    if is_streaming:
        known.transfer_time += now - known.tracked_at
    if (
        is_streaming
        or (is_running and not known.is_running)
        or (is_receiving and progress.match > known.match)
        or progress.applied > known.applied
        or progress.applied >= replica.log.commit_index
    ):
        known.advanced_at = now
    known.match, known.applied = progress.match, max(known.applied, progress.applied)
    known.is_running, known.tracked_at = is_running, now
    known.expiry = now + _SILENT_TIMEOUTS * replica.timing.election_timeout + _REMEMBERED


def replication_error(
    replica: Replica, progress: Progress, now: Millis
) -> ChangeRefusedError | None:
    """Return an error if a learner does not respond or lacks too much of the log."""
    text = replica.mismatch_with(progress.member.node_id, now)
    if text is not None:
        return ChangeRefusedError(
            "mismatch", f"{text}. The node remains a learner; retry afterwards"
        )
    if _heard_at(replica, progress, now) + replica.timing.election_timeout <= now:
        return _silent(progress)
    if _lacks_log(replica, progress):
        text = (
            f"node {progress.member.node_id} has {progress.match} of {replica.log.last_index}"
            " entries and remains a learner; retry when it has caught up"
        )
        return ChangeRefusedError("learner_behind", text)
    return None


def promotion_error(
    replica: Replica, progress: Progress, needed: Index, now: Millis
) -> ChangeRefusedError | None:
    """Return why a learner that must apply the log up to `needed` cannot be promoted, or None."""
    if (error := replication_error(replica, progress, now)) is not None:
        return error
    if progress.is_detached:  # its last message may be that it has stopped
        return _silent(progress)
    if progress.is_seeded and progress.is_down:  # `PeerUp` will tell whether it has restarted
        return _silent(progress)
    if progress.applied < needed:
        text = (
            f"node {progress.member.node_id} has applied {progress.applied} of {needed} entries"
            " and remains a learner until it has caught up"
        )
        return ChangeRefusedError("learner_behind", text)
    return None


def is_outdated(replica: Replica, progress: Progress) -> bool:
    """Whether a learner must join again, and so get a new snapshot, before it replaces a voter.

    After a restart of its node or of the leader, it may have applied old entries with new code.
    The learners of a numbered group stay, because the application would see their removal.
    """
    return replica.snapshots_first and replica.is_placed and not progress.is_seeded


def silent_at(replica: Replica, progress: Progress, now: Millis) -> Millis:
    """Return when a learner stalls if it sends nothing more."""
    since = _heard_at(replica, progress, now)
    if since == LONG_AGO and progress.promotion is not None:  # this leader may be new
        since = progress.promotion.begun
    return since + _SILENT_TIMEOUTS * replica.timing.election_timeout


def stall_error(replica: Replica, progress: Progress, now: Millis) -> ChangeRefusedError | None:
    """Return an error if a learner whose promotion is wanted has stalled. Its text is stable."""
    known, node_id = progress.promotion, progress.member.node_id
    if known is None or now >= known.expiry:
        return None
    if now >= silent_at(replica, progress, now):
        return replication_error(replica, progress, now)
    limit = _IDLE_TIMEOUTS * replica.timing.election_timeout + _RESTORE_FACTOR * known.transfer_time
    if known.tracked_at < known.advanced_at + limit:
        return None
    if progress.match < known.goal or _lacks_log(replica, progress):
        text = (
            f"node {node_id} is not receiving the log and remains a learner: check its disk, and"
            " `trioraft status` there and on the leader"
        )
    else:
        text = (
            f"node {node_id} is not applying the log and remains a learner: its state machine"
            " hangs, has diverged or is still restoring a snapshot; see `trioraft status` there"
        )
    return ChangeRefusedError("learner_behind", text)


def why_not_promoted(replica: Replica, now: Millis) -> str | None:
    """On a leader, describe a stalled learner whose promotion was requested recently."""
    state = replica.state
    if isinstance(state, Leader):
        for node_id in sorted(replica.configuration.learners & state.members.keys()):
            if (error := stall_error(replica, state.members[node_id], now)) is not None:
                return str(error)
    return None


def receiving_learners(replica: Replica) -> list[NodeId]:
    """On a leader, return the learners that a change promotes and that are receiving a snapshot."""
    state = replica.state
    if not isinstance(state, Leader) or state.change is None:
        return []
    wanted = state.change.target.voters & replica.configuration.learners
    return sorted(each for each in wanted if state.members[each].is_streaming)


def _lacks_log(replica: Replica, progress: Progress) -> bool:
    # A member that has acknowledged nothing in this term may not exist at all, however short the
    # log is.
    match = progress.match
    return match == 0 or match + replica.config.promotion_lag_max < replica.log.last_index


def _silent(progress: Progress) -> ChangeRefusedError:
    text = (
        f"node {progress.member.node_id} is not responding and remains a learner: check that it"
        " is running, that its address is correct and that it has added the group, then retry"
    )
    return ChangeRefusedError("learner_silent", text)


def _heard_at(replica: Replica, progress: Progress, now: Millis) -> Millis:
    """Return when a member was last responsive.

    An attached member that has acknowledged entries is responsive while its node is live. So is a
    member that is receiving a snapshot, because the end of the transfer is always reported.
    """
    is_covered = (
        progress.match > 0
        and not progress.is_detached
        and now < replica.live_until(progress.member.node_id)
    )
    return now if is_covered or progress.is_streaming else progress.contact

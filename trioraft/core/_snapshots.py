"""Log compaction, and sending and installing snapshots.

The driver decides when to take a snapshot. `compact` then discards the log up to a little before it
(`keep_entries`, `keep_bytes`). While a snapshot is being sent to a follower, the entries after it
are kept, up to `stream_hold_entries` and `stream_hold_bytes`. Otherwise the follower would need
another snapshot as soon as it had restored this one.

During the transfer, the leader neither sends nor retransmits anything else to that follower,
because the end of the transfer is always reported (`SnapshotSent`). There is at most one transfer
per node, even across changes of role.

With `Replica.snapshots_first`, a new replica gets a snapshot even if the log is complete. The code
that first applied the old entries may have changed since, so a replay could give another state.
"""

from __future__ import annotations

from .._errors import InvariantError
from .._types import Index, Millis
from ._events import Compaction, SendSnapshot, SnapshotSent, SnapshotTaken, StateWanted
from ._following import follow
from ._messages import AppendEntriesReply, InstallSnapshot
from ._progress import Progress
from ._replica import Replica
from ._roles import Leader, RoleState

# Log compaction


def on_snapshot_taken(
    replica: Replica, state: RoleState, event: SnapshotTaken, now: Millis
) -> None:
    """Compact the log after a new snapshot, unless a newer one has been installed meanwhile.

    Raises:
        InvariantError: the snapshot is beyond the entries handed to the state machine, or its last
            entry does not match the log.
    """
    at, log = event.at, replica.log
    if at.index <= replica.snapshot.index:
        return
    if at.index > replica.applying.handed_index:
        raise InvariantError(
            f"a snapshot at {at}, but only {replica.applying.handed_index} has been handed out to"
            " be applied"
        )
    if log.outline.at(at.index) != at.term:
        raise InvariantError(
            f"a snapshot at {at}, but the log has term {log.outline.at(at.index)} there"
        )
    replica.snapshot = at
    compact(replica, at_least=1 if event.is_required else 0)


def compact(replica: Replica, at_least: int = 0) -> None:
    """Discard the entries that neither this replica nor a slightly lagging follower needs."""
    if replica.applying.is_restoring:
        # The snapshot being restored may be an older one, which compaction would delete. Compaction
        # runs when the restore finishes.
        return
    log, snapshot, config = replica.log, replica.snapshot, replica.config
    kept = max(
        snapshot.index - config.keep_entries, log.first_within(snapshot.index, config.keep_bytes)
    )
    kept = max(kept, at_least)
    start = min(kept, log.persisted_index, replica.applying.applied_index)
    if type(replica.state) is Leader:
        for progress in replica.state.members.values():
            held = max(progress.match, progress.pending_snapshot)
            fits = (
                log.last_index - held <= config.stream_hold_entries
                and log.bytes_after(held) <= config.stream_hold_bytes
            )
            if progress.holds_log and fits:
                start = min(start, held)
    log.compact(start)
    replica.ready.compaction = Compaction(snapshot, log.start, log.commit_index)


# Sending snapshots


def history_for(replica: Replica, state: Leader, progress: Progress) -> Index:
    """Return the last index that a member must get in a snapshot, or 0 unless it is new.

    A member is new if its log is empty, or ends before the entry that added it. The snapshot covers
    that entry, and all that were logged before this leader was elected, and so before it started.
    """
    joined, log = progress.member.replica.index, replica.log
    if progress.may_replay or progress.next > max(joined, 1) or not replica.snapshots_first:
        return 0
    # NB: committing an entry may take this very member's acknowledgement, unless it is a learner.
    is_learner = progress.member.node_id in replica.configuration.learners
    return min(
        max(joined, state.inherited_index), log.last_index if is_learner else log.commit_index
    )


def send_snapshot(replica: Replica, progress: Progress, covers: Index = 0) -> None:
    """Start sending a snapshot to a follower that is new, or whose next entry has been compacted.

    Does nothing if a transfer to that node is still running; `on_snapshot_sent` then triggers
    another attempt.
    """
    if progress.member.node_id not in replica.streams:
        progress.snapshot_started(max(replica.snapshot.index, covers))
        progress.is_seeded |= covers > 0
        _start_stream(replica, progress, covers)


def _start_stream(replica: Replica, progress: Progress, covers: Index = 0) -> None:
    replica.streams += (progress.member.node_id,)
    request = SendSnapshot(progress.member, replica.term, replica.snapshot, covers)
    replica.ready.send_snapshots += (request,)


def on_state_wanted(replica: Replica, state: Leader, event: StateWanted, now: Millis) -> None:
    """Send the latest snapshot to a diverged member. Its log is intact, so replication continues
    meanwhile.
    """
    progress = state.find(event.target)
    if progress is not None and event.target.node_id not in replica.streams:
        progress.state_sent()
        _start_stream(replica, progress)


def on_snapshot_sent(replica: Replica, state: RoleState, event: SnapshotSent, now: Millis) -> None:
    """Handle the end of a snapshot transfer.

    After a success, wait for the follower's response. After a failure, retry with exponential
    backoff.
    """
    replica.streams = tuple(each for each in replica.streams if each != event.target.node_id)
    if type(state) is not Leader:
        return
    # Another snapshot for this member may have been waiting for the transfer to end.
    state.wants_append = True
    progress = state.find(event.target)
    if event.arrived:
        if progress is not None:
            progress.snapshot_arrived(event.at.index, now)
        return
    if progress is not None and event.is_unavailable:
        progress.snapshot_unavailable()
    elif progress is not None:
        progress.snapshot_failed(now)
    if replica.snapshot.index:
        compact(replica)


# Installing a snapshot


def on_install_snapshot(
    replica: Replica, state: RoleState, message: InstallSnapshot, now: Millis
) -> None:
    """Install a snapshot whose file is already on disk. The response is sent once the installation
    is durable.
    """
    follow(replica, message.source, now)
    if not replica.has_space:
        replica.drop("disk full")
        return
    log, at = replica.log, message.at
    log.check_committed(at)
    if replica.needs_snapshot(at.index):
        log.install(at, message.configuration, message.time)
        replica.adopt_configuration()
        replica.applying.restore = replica.snapshot = at
        replica.ready.install = message
        # This snapshot supersedes any compaction that has not been passed to storage yet.
        replica.ready.compaction = None
    # The leader's log has every committed entry (paper 5.4), so the logs match up to there.
    replica.promise(
        AppendEntriesReply(
            replica.me,
            message.source,
            replica.term,
            match=log.commit_index,
            commit=log.commit_index,
        )
    )

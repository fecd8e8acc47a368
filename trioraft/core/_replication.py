"""Log replication on the leader: accepting proposals, sending entries, and committing.

- Entries are appended one at a time but sent once per Ready, so hundreds of proposals become one
  message per follower.
- The leader sends entries in parallel with writing them to its own disk (dissertation 10.2.1). It
  counts toward the quorum once its write is durable, like any other member.
- The commit index is piggybacked on the next append. If there is none, the next node heartbeat
  carries it (`tell_commits`). One frame thus serves all groups, and a lightly loaded group needs no
  extra messages.
- A member on which callers are waiting asks to be notified immediately (`CommitRequest`).
- A leader steps down without an active quorum (CheckQuorum, dissertation 6.2). A member is active
  if it has recently sent a message, or if it is attached and its node is live.
- Evicted entries are read from disk (`LoadEntries`), several appends at a time, and then sent.

`_progress` has the per-member state and the retransmission rules.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import accumulate
from operator import itemgetter
from typing import Final, TypeAlias

from .._errors import BusyError, EntryTooLargeError, InvariantError
from .._types import LONG_AGO, NEVER, EntryId, Index, Member, Millis, NodeId
from ._configuration import joint_index
from ._election import check_machine, check_transfer, transfer_if_caught_up
from ._events import EntriesLoaded, PeerDown, PeerUp, Propose, TrimMemory, Unreachable
from ._log import Log
from ._membership import continue_change, leave_committed_joint, notify_removed, step_down
from ._messages import (
    AppendEntries,
    AppendEntriesReply,
    CommitNotice,
    CommitRequest,
    Committed,
    Detach,
    Entry,
    HeartbeatReply,
)
from ._progress import Progress, ProgressState, attach, send_commit
from ._reads import check_round, on_round_reply, want_round
from ._replica import Replica
from ._roles import Leader, RoleState, become_follower
from ._snapshots import history_for, send_snapshot

LogSlice: TypeAlias = tuple[EntryId, tuple[Entry, ...], int]
"""The position before a slice of the log, its entries, and their payload size."""

_new: Final = tuple.__new__
"""Builds a named tuple twice as fast as calling its class."""

_PROBE: Final = ProgressState.PROBE  # NB: saves an enum lookup per response

LOAD_APPENDS_MAX: Final = 8
"""The most appends whose entries are loaded at once."""

# Proposals


def on_propose(replica: Replica, state: Leader, event: Propose, now: Millis) -> None:
    if state.transfer is not None:
        replica.refused.append((event.token, BusyError("a leadership transfer is in progress")))
        return
    size, log = len(event.payload), replica.log
    if size > state.entry_bytes_max and (text := _why_too_large(replica, state, size)) is not None:
        replica.refused.append((event.token, EntryTooLargeError(text)))
        return
    if log.last_index > log.commit_index and (text := _why_over_limit(replica, size)) is not None:
        replica.refused.append((event.token, BusyError(text)))
        return
    term = replica.ballot.term
    index = log.last_index + 1
    log.append(Entry(index, term, event.kind, event.payload, now + state.time_offset))
    replica.accepted.append((event.token, _new(EntryId, (term, index))))
    state.wants_append = True


def _why_over_limit(replica: Replica, size: int) -> str | None:
    """Return why a command of `size` bytes exceeds the limits on uncommitted entries, or None."""
    log, config = replica.log, replica.config
    waiting = log.uncommitted_bytes
    if waiting and waiting + size > config.uncommitted_bytes_max:
        return f"{waiting} bytes of this group are waiting to be committed"
    uncommitted = log.last_index - log.commit_index
    if uncommitted >= config.uncommitted_entries_max:
        return f"{uncommitted} entries of this group are waiting to be committed"
    return None


def _why_too_large(replica: Replica, state: Leader, size: int) -> str | None:
    """Return which member's size limit a command of `size` bytes exceeds, or None if the limits
    have since been raised.
    """
    limits = {replica.me.node_id: (own := replica.config.entry_bytes_max)}
    limits |= {node_id: progress.entry_bytes_max for node_id, progress in state.members.items()}
    node_id, least = min(limits.items(), key=itemgetter(1))
    state.entry_bytes_max = least
    if size <= least:
        return None
    text = f"a command of {size} bytes is larger than entry_bytes_max of node {node_id} ({least})"
    if own <= least:
        return text
    return f"{text}; the leader, node {replica.me.node_id}, allows {own}: use one value everywhere"


# Sending


def send_appends(replica: Replica, state: Leader, now: Millis) -> None:
    """Send each follower as many entries as its window allows."""
    state.wants_append = False
    log, config = replica.log, replica.config
    # Followers with the same `next` share one slice of the log.
    cuts: dict[Index, LogSlice] = {}
    for progress in state.members.values():
        while progress.next <= log.last_index and not progress.is_paused:
            first = progress.next
            history = 0 if progress.match else history_for(replica, state, progress)
            if first <= log.evicted_index or first <= history:
                _fetch(replica, progress, history, now)
                break
            cut = cuts.get(first)
            if cut is None:
                entries, size = log.slice(first, config.append_bytes_max, config.append_entries_max)
                cut = cuts[first] = (_before(log, first), entries, size)
            send_append(replica, progress, cut, now)
        if (
            progress.next > log.last_index > progress.match
            and progress.state is ProgressState.PROBE
            and not progress.waiting
        ):
            # There is nothing left to send, but the member has not acknowledged the last entries.
            # It may be new, or have received a snapshot that covers the whole log. Probe it with an
            # empty append.
            send_append(replica, progress, (_before(log, progress.next), (), 0), now)


def _before(log: Log, first: Index) -> EntryId:
    return EntryId(log.outline.at(first - 1), first - 1)


def _fetch(replica: Replica, progress: Progress, history: Index, now: Millis) -> None:
    """Load the evicted entries that a member needs next, or send a snapshot if they have been
    compacted or are within `history` (see `history_for`).
    """
    if not progress.is_live(now):
        return
    log, config, node_id = replica.log, replica.config, progress.member.node_id
    if progress.next <= max(log.start.index, history):
        if progress.has_answered:
            send_snapshot(replica, progress, history)
        else:
            # A joining or rejoining replica learns its number from a message, not from a snapshot
            # transfer. It may also have more entries than this leader assumes.
            progress.probe_at_end()
    elif node_id not in replica.loading:
        # A load takes several passes of the event loop, and a busy leader appends in each of them.
        # With one append per load, the member would never catch up.
        window, count = progress.window, 1
        if progress.state is ProgressState.REPLICATE:
            fitting = (config.window_bytes - window.bytes) // config.append_bytes_max
            count = max(1, min(fitting, window.count_max - window.count, LOAD_APPENDS_MAX))
        replica.load(
            node_id,
            progress.next,
            min(log.evicted_index, progress.next + count * config.append_entries_max - 1),
            count * config.append_bytes_max,
        )


def send_append(replica: Replica, progress: Progress, cut: LogSlice, now: Millis) -> None:
    """Send a slice of the log to a member."""
    previous, entries, size = cut
    term, commit = replica.ballot.term, replica.log.commit_index
    replica.send(AppendEntries(replica.me, progress.member, term, previous, commit, entries))
    progress.sent(previous.index + len(entries), size, now)


def retry(replica: Replica, state: Leader, progress: Progress, now: Millis) -> None:
    """Retransmit to a member whose response is overdue, if it is reachable."""
    if progress.retry(now):
        if progress.match < replica.log.last_index:
            state.wants_append = True
        else:
            progress.sent_commit(send_commit(replica, progress), now)


# Responses


def _heard(replica: Replica, state: Leader, source: Member, now: Millis) -> Progress | None:
    """Record that a member has responded in this term.

    Returns:
        The member's progress, or None if the sender is not a member with that replica number.
    """
    progress = state.find(source)
    if progress is None:
        replica.drop("stranger")
        return None
    if progress.is_detached:
        attach(replica, progress)
    progress.heard(now)
    if replica.mismatches:
        replica.mismatches.pop(source.node_id, None)
    return progress


def on_append_reply(
    replica: Replica, state: Leader, message: AppendEntriesReply, now: Millis
) -> None:
    progress = _heard(replica, state, message.source, now)
    if progress is None:
        return
    log = replica.log
    if message.rejected:
        # The logs can match at most up to this index (paper 5.3). From there to the follower's
        # hint, the leader's entries all have higher terms than the hint.
        hint = log.find_term(message.hint.index, message.hint.term)
        if progress.rejected(message.rejected, hint):
            state.wants_append = True
        return
    if message.match > log.last_index:
        replica.drop("impossible match")
        return
    acknowledged(replica, state, progress, message, now)


def acknowledged(
    replica: Replica, state: Leader, progress: Progress, message: AppendEntriesReply, now: Millis
) -> None:
    """Process a successful append response, and advance the commit index if possible."""
    log, match = replica.log, message.match
    if progress.acknowledged(match, message.commit, message.applied):
        state.match[message.source.node_id] = match
        if progress.next <= log.last_index or progress.state is _PROBE:
            state.wants_append = True
        if state.transfer is not None:
            transfer_if_caught_up(replica, state, progress, now)
        if match > log.commit_index:
            advance_commit(replica, state, now)
        if progress.commit_sent < match and progress.commit_sent < log.commit_index:
            # NB: a slow member missed the commit notification, because it lacked the entry then.
            replica.has_commit_to_tell = True
            if progress.commit_requested > progress.commit_sent:
                _send_commit_notice(replica, progress)
    if state.change is not None:
        continue_change(replica, state, now)
    progress.settle(now)


def on_heartbeat_reply(
    replica: Replica, state: Leader, message: HeartbeatReply, now: Millis
) -> None:
    progress = _heard(replica, state, message.source, now)
    if progress is None:
        return
    if progress.told(message.commit, message.applied):
        replica.has_commit_to_tell = True
    if message.entry_bytes_max:
        progress.entry_bytes_max = message.entry_bytes_max
        state.entry_bytes_max = min(state.entry_bytes_max, message.entry_bytes_max)
    if message.round:
        on_round_reply(replica, state, progress, message)
    if state.change is not None:
        continue_change(replica, state, now)
    progress.settle(now)


# Committing


def advance_commit(replica: Replica, state: Leader, now: Millis) -> None:
    """Commit up to the highest index that a quorum has durably, if it is from the current term."""
    log = replica.log
    index = joint_index(replica.configuration, state.match)
    # Paper 5.4.2: entries from earlier terms are never committed by counting replicas. They commit
    # together with the first entry of the leader's own term.
    before = log.commit_index
    if index > before and log.outline.at(index) == replica.ballot.term:
        log.commit_to(index)
        if state.reads:
            want_round(state)
        replica.has_commit_to_tell = True
        if state.commit_requested > before:
            for progress in state.members.values():
                _send_commit_notice(replica, progress)
        if replica.configuration.outgoing:
            leave_committed_joint(replica, state, now)
            return
        if before < log.outline.configurations[-1][0] <= index:
            notify_removed(replica)
            if not replica.can_campaign:
                step_down(replica, state, now)
                return
        if state.change is not None:
            continue_change(replica, state, now)


def count_own_write(replica: Replica, state: Leader, now: Millis) -> None:
    """Update the leader's own match index after a local write has become durable."""
    log = replica.log
    state.match[replica.me.node_id] = log.persisted_index
    if log.persisted_index > log.commit_index:
        advance_commit(replica, state, now)


def on_commit_request(replica: Replica, state: Leader, message: CommitRequest, now: Millis) -> None:
    progress = state.find(message.source)
    if progress is None:
        replica.drop("stranger")
        return
    progress.commit_requested = max(progress.commit_requested, message.index)
    state.commit_requested = max(state.commit_requested, message.index)
    _send_commit_notice(replica, progress)


def _send_commit_notice(replica: Replica, progress: Progress) -> None:
    """Send a member the commit index, capped at its match index, if it has an open request and has
    not been sent that index.
    """
    sent = max(progress.commit_sent, progress.commit_noticed)
    index = min(replica.log.commit_index, progress.match)
    if sent < index and sent < progress.commit_requested:
        progress.commit_noticed = index
        replica.send(CommitNotice(replica.me, progress.member, replica.ballot.term, index))


def tell_commits(replica: Replica, now: Millis) -> list[Committed]:
    """Return the commit notifications for the next node heartbeat: one for each live member that
    has not been sent the commit index.

    Each is capped at the member's match index. If that is below the commit index,
    `has_commit_to_tell` stays set.
    """
    replica.has_commit_to_tell = False
    state, commit = replica.state, replica.log.commit_index
    told: list[Committed] = []
    if type(state) is not Leader:
        return told
    for progress in state.members.values():
        known = max(progress.commit_sent, progress.commit_known)
        if known == commit or not progress.is_live(now):
            continue
        index = min(commit, progress.match)
        if known < index:
            progress.sent_commit_by_node_heartbeat(index)
            told.append(Committed(replica.me, progress.member, replica.ballot.term, index))
        if index < commit:
            replica.has_commit_to_tell = True
    return told


# Node liveness and timers


def on_detach(replica: Replica, state: Leader, message: Detach, now: Millis) -> None:
    """Record that a member has detached. From now on only its own messages keep it active, not its
    node heartbeats.
    """
    progress = state.find(message.source)
    if progress is None:
        replica.drop("stranger")
    else:
        progress.detached(now)
        state.recheck_quorum()


def on_peer_down(replica: Replica, state: Leader, event: PeerDown, now: Millis) -> None:
    """Pause replication to the member, keeping its progress."""
    state.recheck_quorum()
    progress = state.members.get(event.node_id)
    if progress is not None:
        progress.went_down(now)


def on_peer_up(replica: Replica, state: Leader, event: PeerUp, now: Millis) -> None:
    """Send the member whatever it is missing. If that is nothing, an idle group stays idle."""
    progress = state.members.get(event.node_id)
    if progress is None:
        return
    if progress.is_detached:
        attach(replica, progress)
    progress.came_back(restarted=event.restarted)
    retry(replica, state, progress, now)
    continue_change(replica, state, now)


def on_unreachable(replica: Replica, state: Leader, event: Unreachable, now: Millis) -> None:
    progress = state.members.get(event.node_id)
    if progress is not None:
        progress.unreachable(now)


def check_leader(replica: Replica, state: Leader, now: Millis) -> bool:
    """Run the leader's timers, and return whether any had expired.

    The leader steps down if it has lost its quorum (dissertation 6.2) or its disk has stalled.
    Otherwise it retransmits overdue requests. Until `Leader.due`, `Raft.step` checks only the disk.
    """
    state.follow_clock(replica, now)
    if now >= replica.liveness.get(replica.me.node_id, NEVER):  # `is_own_disk_moving`, inlined
        # The other voters would try to elect a new leader, but this one would keep reattaching them
        # without ever being able to make progress.
        become_follower(replica, replica.term, None, now)
        return True
    if now >= state.quorum_until:
        state.quorum_until = _quorum_until(replica, state, now, expect_down=False)
        if now >= state.quorum_until:
            become_follower(replica, replica.term, None, now)
            return True
    if now < (next_point := _next_point(state)):
        state.due = min(state.quorum_until, next_point, now + replica.timing.heartbeat_interval)
        return False
    for progress in state.members.values():
        if now >= progress.resend_at:
            retry(replica, state, progress, now)
    check_transfer(replica, state, now)
    if now >= state.machine_due:
        check_machine(replica, state, now)
    check_round(replica, state, now)
    if state.change is not None and now >= state.change.deadline:
        continue_change(replica, state, now)
    state.due = min(state.quorum_until, _next_point(state), now + replica.timing.heartbeat_interval)
    return True


def leader_deadline(replica: Replica, state: Leader, now: Millis) -> Millis:
    """Return when to check the leader's timers next; NEVER if all live members are current."""
    liveness = replica.liveness
    for node_id, progress in state.members.items():
        if progress.is_detached or liveness.get(node_id, LONG_AGO) <= now:
            quorum_until = _quorum_until(replica, state, now, expect_down=True)
            return min(quorum_until, _next_point(state))
    return _next_point(state)  # a `PeerDown` event reports any loss of a live peer


def _next_point(state: Leader) -> Millis:
    """Return the earliest retransmission or timeout deadline, excluding the quorum check."""
    points = [state.machine_due]
    for progress in state.members.values():
        points.append(progress.resend_at)  # noqa: PERF401  # faster than a generator here
    if state.transfer is not None:
        points += (state.transfer.deadline, state.transfer.resend_at)
    if state.round is not None:
        points.append(state.round.resend_at)
    if state.change is not None:
        points.append(state.change.deadline)
    return min(points)


def _quorum_until(replica: Replica, state: Leader, now: Millis, *, expect_down: bool) -> Millis:
    """Return until when a quorum counts as active.

    Args:
        expect_down: treat live peers as active indefinitely, because a `PeerDown` event will report
            any change.
    """
    until: dict[NodeId, Millis] = {replica.me.node_id: NEVER}
    for node_id, progress in state.members.items():
        active = progress.contact + replica.timing.election_timeout
        if not progress.is_detached:
            live = replica.live_until(node_id)
            active = NEVER if expect_down and live > now else max(active, live)
        until[node_id] = active
    return joint_index(replica.configuration, until)


def on_entries_loaded(
    replica: Replica, state: RoleState, event: EntriesLoaded, now: Millis
) -> None:
    """Handle entries loaded from disk, which may arrive late.

    They are used immediately for the reader that requested them, or discarded; they are never
    cached. Index and term show whether they are still the right entries, so intervening state
    changes do not matter. Each reader (the local state machine or a member) has at most one load in
    progress.
    """
    load = event.load
    if replica.loading.get(load.reader) != load:
        replica.drop("unexpected load")
        return
    del replica.loading[load.reader]
    if load.reader is None:
        if replica.applying.deliver(load.first, event.entries):
            replica.ready.committed += tuple(event.entries)
        else:
            replica.drop("late load")
    elif type(state) is Leader:
        _send_loaded(replica, state, event, now)


def _send_loaded(replica: Replica, state: Leader, event: EntriesLoaded, now: Millis) -> None:
    log, load, entries = replica.log, event.load, event.entries
    # Even if these entries are stale, the next load must be requested, or this one repeated.
    state.wants_append = True
    progress = state.members.get(load.reader or 0)
    if (
        progress is None
        or progress.next != load.first
        or progress.is_paused
        or not log.agrees(load.first, entries)
    ):
        replica.drop("late load")
    elif entries:
        _send_in_appends(replica, progress, entries, now)
    elif load.first <= replica.snapshot.index:
        # Storage has already compacted these entries; it may be ahead of the core in that.
        send_snapshot(replica, progress)
    else:
        wanted = EntryId(log.outline.at(load.first), load.first)
        raise InvariantError(
            f"entry {wanted} is in the log after the snapshot {replica.snapshot}, but its disk"
            " does not have it"
        )


def _send_in_appends(
    replica: Replica, progress: Progress, entries: tuple[Entry, ...], now: Millis
) -> None:
    """Send a member's next entries in appends within the size limits, until its window is full."""
    config, low = replica.config, 0
    totals = [0, *accumulate(len(entry.payload) for entry in entries)]
    while low < len(entries) and not progress.is_paused:
        fitting = bisect_right(totals, totals[low] + config.append_bytes_max) - 1
        high = max(low + 1, min(fitting, low + config.append_entries_max))
        previous, size = _before(replica.log, entries[low].index), totals[high] - totals[low]
        send_append(replica, progress, (previous, entries[low:high], size), now)
        low = high


def on_trim_memory(replica: Replica, state: RoleState, event: TrimMemory, now: Millis) -> None:
    """Evict entries down to the node's limit. Any that must stay for now are evicted later."""
    replica.memory_bytes_max = min(replica.memory_bytes_max, event.bytes_max)
    replica.trim_memory()

"""What a leader does: take proposals, send its log, count which members have it, and commit.

- Entries are appended one by one, but sent once a turn: hundreds of proposals of one turn make one
  message for each follower.
- Sending does not wait for the leader's own disk (dissertation 10.2.1). The leader counts itself
  once its own write is done, like the other members.
- The commit index travels with the next appends. The next pulse of the node tells it to the members
  that no append has told by then (`tell_commits`). So one frame tells it for all groups, and a slow
  group does not send more messages than a quick one.
- A leader needs an active quorum (CheckQuorum, dissertation 6.2). A member is active while it sends
  messages itself, or while the pulse of its node speaks for it.
- Entries that have left memory are read from the disk, by `LoadEntries`, before they are sent.

The file follows an entry: proposals, sending, answers, committing. Then come the nodes of the other
members (`on_detach` to `on_unreachable`), what a leader does when it looks at the clock
(`check_leader`), and entries that are not in memory (`on_entries_loaded`). `_progress` says what is
known of each member, and when something is repeated.
"""

from __future__ import annotations

from operator import itemgetter
from typing import Final, TypeAlias

from .._errors import BusyError, EntryTooLargeError, InvariantError
from .._types import LONG_AGO, NEVER, EntryId, Index, Member, Millis, NodeId
from ._configuration import joint_index
from ._election import call_if_level, check_machine, check_transfer
from ._events import EntriesLoaded, PeerDown, PeerUp, Propose, TrimMemory, Unreachable
from ._log import Log
from ._membership import continue_change, leave_committed_joint, step_aside, tell_removed
from ._messages import (
    AppendEntries,
    AppendEntriesReply,
    Committed,
    Detach,
    Entry,
    HeartbeatReply,
)
from ._progress import Progress, ProgressState, attach, send_commit
from ._reads import check_round, on_answer, want_round
from ._replica import Replica
from ._roles import Leader, RoleState, become_follower
from ._snapshots import send_snapshot

Cut: TypeAlias = tuple[EntryId, tuple[Entry, ...], int]
"""Consecutive entries, with the position before them, and the bytes of their payloads."""

_new: Final = tuple.__new__
"""Makes a named tuple in half the time that its class takes."""

_PROBE: Final = ProgressState.PROBE  # NB: needed for each answer; a look-up takes longer

# Proposals


def on_propose(replica: Replica, state: Leader, event: Propose, now: Millis) -> None:
    if state.transfer is not None:
        replica.refused.append((event.token, BusyError("leadership is being handed over")))
        return
    size, log = len(event.payload), replica.log
    if size > state.entry_bytes_max and (text := _why_too_large(replica, state, size)) is not None:
        replica.refused.append((event.token, EntryTooLargeError(text)))
        return
    if log.last_index > log.commit_index and (text := _why_no_room(replica, size)) is not None:
        replica.refused.append((event.token, BusyError(text)))
        return
    term = replica.ballot.term
    index = log.last_index + 1
    log.append(Entry(index, term, event.kind, event.payload, now + state.time_offset))
    replica.accepted.append((event.token, _new(EntryId, (term, index))))
    state.wants_append = True


def _why_no_room(replica: Replica, size: int) -> str | None:
    """Say why a command of `size` bytes must wait until others are committed; None: it need not."""
    log, config = replica.log, replica.config
    waiting = log.uncommitted_bytes
    if waiting and waiting + size > config.uncommitted_bytes_max:
        return f"{waiting} bytes of this group are waiting to be committed"
    uncommitted = log.last_index - log.commit_index
    if uncommitted >= config.uncommitted_entries_max:
        return f"{uncommitted} entries of this group are waiting to be committed"
    return None


def _why_too_large(replica: Replica, state: Leader, size: int) -> str | None:
    """Say which member does not allow a command of `size` bytes; None: all allow it by now."""
    limits = {replica.me.node_id: (own := replica.config.entry_bytes_max)}
    limits |= {node_id: progress.entry_bytes_max for node_id, progress in state.members.items()}
    node_id, least = min(limits.items(), key=itemgetter(1))
    state.entry_bytes_max = least
    if size <= least:
        return None
    text = f"a command of {size} bytes is larger than entry_bytes_max of node {node_id} ({least})"
    if own <= least:
        return text
    return f"{text}; node {replica.me.node_id}, which leads, allows {own}: set all nodes alike"


# Sending


def send_appends(replica: Replica, state: Leader, now: Millis) -> None:
    """Send every follower what its window allows."""
    state.wants_append = False
    log, config = replica.log, replica.config
    # Followers with the same `next` get the same entries, cut from the log once.
    cuts: dict[Index, Cut] = {}
    for progress in state.members.values():
        while progress.next <= log.last_index and not progress.is_paused:
            first = progress.next
            if first <= log.evicted_index:
                _fetch(replica, progress, now)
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
            # There is no entry left to send, but the member has not acknowledged the last ones. It
            # may be a new member, or have received a snapshot that ends the log. An empty append
            # asks what it has.
            send_append(replica, progress, (_before(log, progress.next), (), 0), now)


def _before(log: Log, first: Index) -> EntryId:
    return EntryId(log.outline.at(first - 1), first - 1)


def _fetch(replica: Replica, progress: Progress, now: Millis) -> None:
    """Have the entries read that a member needs next and that are not in memory. If the log no
    longer has them, send the snapshot.
    """
    if not progress.is_live(now):
        return
    log, config, node_id = replica.log, replica.config, progress.member.node_id
    if progress.next <= log.start.index:
        if progress.has_answered:
            send_snapshot(replica, progress)
        else:
            # A replica that joins or comes back learns its number from a message, not from a
            # stream. And the member may have more entries than this leader assumes.
            progress.probe_at_end()
    elif node_id not in replica.loading:
        replica.load(
            node_id,
            progress.next,
            min(log.evicted_index, progress.next + config.append_entries_max - 1),
            config.append_bytes_max,
        )


def send_append(replica: Replica, progress: Progress, cut: Cut, now: Millis) -> None:
    """Send a member the entries that it needs next."""
    previous, entries, size = cut
    term, commit = replica.ballot.term, replica.log.commit_index
    replica.send(AppendEntries(replica.me, progress.member, term, previous, commit, entries))
    progress.sent(previous.index + len(entries), size, now)


def retry(replica: Replica, state: Leader, progress: Progress, now: Millis) -> None:
    """Repeat one message to a member whose answer has not come, if messages can reach it."""
    if progress.retry(now):
        if progress.match < replica.log.last_index:
            state.wants_append = True
        else:
            progress.sent_commit(send_commit(replica, progress), now)


# Answers


def _heard(replica: Replica, state: Leader, source: Member, now: Millis) -> Progress | None:
    """Note that a member has answered in this term.

    Returns:
        What is known of the member; None if the sender is not a member by that replica number.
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
        # The two logs agree at most up to this index (paper 5.3): between it and the follower's
        # hint, this log has only terms above that of the hint.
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
    """Count what a member holds durably."""
    log, match = replica.log, message.match
    if progress.acknowledged(match, message.commit, message.applied):
        state.match[message.source.node_id] = match
        if progress.next <= log.last_index or progress.state is _PROBE:
            state.wants_append = True
        if state.transfer is not None:
            call_if_level(replica, state, progress, now)
        if match > log.commit_index:
            advance_commit(replica, state, now)
        if progress.commit_sent < match and progress.commit_sent < log.commit_index:
            # NB: a slow member was not told when the others were: it did not hold the entry yet.
            replica.has_commit_to_tell = True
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
        on_answer(replica, state, progress, message)
    if state.change is not None:
        continue_change(replica, state, now)
    progress.settle(now)


# Committing


def advance_commit(replica: Replica, state: Leader, now: Millis) -> None:
    """Commit what a quorum holds durably, if its last entry is of this term."""
    log = replica.log
    index = joint_index(replica.configuration, state.match)
    # Paper 5.4.2: entries of earlier terms are never committed by counting replicas. They are
    # committed together with the first entry of the leader's own term.
    before = log.commit_index
    if index > before and log.outline.at(index) == replica.ballot.term:
        log.commit_to(index)
        if state.reads:
            want_round(state)
        replica.has_commit_to_tell = True
        if replica.configuration.outgoing:
            leave_committed_joint(replica, state, now)
            return
        if before < log.outline.configurations[-1][0] <= index:
            tell_removed(replica)
            if not replica.can_campaign:
                step_aside(replica, state, now)
                return
        if state.change is not None:
            continue_change(replica, state, now)


def count_own_write(replica: Replica, state: Leader, now: Millis) -> None:
    """Count the leader's own disk like that of any other member, after a write is done."""
    log = replica.log
    state.match[replica.me.node_id] = log.persisted_index
    if log.persisted_index > log.commit_index:
        advance_commit(replica, state, now)


def tell_commits(replica: Replica, now: Millis) -> list[Committed]:
    """Return what the next pulse has to tell: the commit index, for each live member that no append
    has told it. A member is told at most what it is known to hold. If that is less,
    `has_commit_to_tell` stays true.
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
            progress.sent_commit_by_pulse(index)
            told.append(Committed(replica.me, progress.member, replica.ballot.term, index))
        if index < commit:
            replica.has_commit_to_tell = True
    return told


# Nodes of the other members


def on_detach(replica: Replica, state: Leader, message: Detach, now: Millis) -> None:
    """Note that a member no longer counts on this node's pulse. From now on only its own messages
    speak for it, not the pulse of its node.
    """
    progress = state.find(message.source)
    if progress is None:
        replica.drop("stranger")
    else:
        progress.detached(now)
        state.look_at_quorum()


def on_peer_down(replica: Replica, state: Leader, event: PeerDown, now: Millis) -> None:
    """Stop sending to the member, and remember what it lacks."""
    state.look_at_quorum()
    progress = state.members.get(event.node_id)
    if progress is not None:
        progress.went_down(now)


def on_peer_up(replica: Replica, state: Leader, event: PeerUp, now: Millis) -> None:
    """Send the member what it lacks. If the member has lost nothing, a quiet group stays quiet."""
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
    """Do what is due: step down without a quorum (dissertation 6.2) or without a working disk; then
    repeat what was not answered. Return whether there was anything to do.

    `Leader.due` is a lower bound of all points in time at which there is something to do. Before
    that, `Raft.step` only looks at the leader's own disk.
    """
    state.follow_clock(replica.clock.offset, now)
    if now >= replica.liveness.get(replica.me.node_id, NEVER):  # as `is_own_disk_moving`
        # The other voters would elect a new leader. But this replica, as leader, would call them
        # back, and they would wait for what it can never confirm.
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
    """Return when the leader must look at the clock next; NEVER while all live members know
    everything.
    """
    liveness = replica.liveness
    for node_id, progress in state.members.items():
        if progress.is_detached or liveness.get(node_id, LONG_AGO) <= now:
            quorum_until = _quorum_until(replica, state, now, expect_down=True)
            return min(quorum_until, _next_point(state))
    return _next_point(state)  # the node reports it when one of the live peers goes down


def _next_point(state: Leader) -> Millis:
    """Return the next point in time at which there is something to repeat or to give up. The
    quorum is not part of this.
    """
    points = [state.machine_due]
    for progress in state.members.values():
        points.append(progress.resend_at)  # noqa: PERF401  # cheaper than a generator, for few members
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
        expect_down: the node reports it when one of its live peers goes down (`PeerDown`), so live
            peers need no deadline here.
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
    """Take entries that were read from the disk, which may come late.

    A piece is used at once, for the reader that asked for it, or not at all: no piece is kept. The
    log says by index and term whether the piece is still what is needed, so it does not matter how
    the replica has changed meanwhile. Each reader (this replica's state machine, or a member) has
    one piece on its way at a time.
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
    # Even if this piece turns out to be of no use, there is more to do: the next piece must be
    # asked for, or this one again.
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
        size = sum(len(entry.payload) for entry in entries)
        send_append(replica, progress, (_before(log, load.first), entries, size), now)
    elif load.first <= replica.snapshot.index:
        # The storage has cut these entries off already; it may have cut off more than this replica
        # knows.
        send_snapshot(replica, progress)
    else:
        wanted = EntryId(log.outline.at(load.first), load.first)
        raise InvariantError(
            f"entry {wanted} is in the log behind the snapshot {replica.snapshot}, but its disk"
            " does not have it"
        )


def on_trim_memory(replica: Replica, state: RoleState, event: TrimMemory, now: Millis) -> None:
    """Drop entries from memory down to the node's limit. Entries that must stay for now are dropped
    later, when that is possible.
    """
    replica.memory_bytes_max = min(replica.memory_bytes_max, event.bytes_max)
    replica.trim_memory()

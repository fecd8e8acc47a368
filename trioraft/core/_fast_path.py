"""The fast path for steady-state replication: propose, append, acknowledge, persist, commit, apply.

The slow path (`Raft.step`, `Raft.take_ready`) checks every possible condition for every event. With
only one or two entries per batch, those checks cost far more than the entries. The fast path
handles a few event types without them, and is enabled (`Replica.is_steady`) only while their
outcome is known:

- Only the slow path enables it, after checking the whole state (`is_steady`).
- Any other event type disables it, as does anything unusual about an event. That event has then
  changed nothing, and takes the slow path.
- A leader still checks its timers and its own disk every time (`is_open`).
- A member that is down does not disable it; the fast path just skips that member.

Both paths work on the same state and share any logic longer than a few lines. For the same events
they must produce the same state, messages and writes, which the simulator verifies.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from .._types import NEVER, NOTHING, EntryId, Index, Millis
from ._events import Applied, Persisted, Propose
from ._following import APPLY_LAG_MAX, on_applied
from ._messages import (
    CONFIGURATION,
    AppendEntries,
    AppendEntriesReply,
    CommitNotice,
    CommitRequest,
    Committed,
    Entry,
    Message,
)
from ._progress import Progress, ProgressState
from ._replica import Replica
from ._replication import (
    acknowledged,
    check_leader,
    count_own_write,
    on_commit_request,
    on_propose,
    send_appends,
)
from ._roles import Follower, Leader

_new: Final = tuple.__new__
"""Builds a named tuple twice as fast as calling its class."""


def is_steady(replica: Replica) -> bool:
    """Whether the replica can use the fast path. Pending output must have been taken."""
    state, log, applying = replica.state, replica.log, replica.applying
    if not (
        replica.has_place
        and replica.has_space
        and replica.ballot.is_durable
        and replica.told_state is state
        and log.is_configuration_committed
        and not replica.configuration.outgoing
        and applying.is_next_in_memory
        and not applying.is_restoring
        and not replica.is_astray
        and not replica.loading
        and not replica.mismatches
    ):
        return False
    if type(state) is Leader:
        return (
            state.transfer is None
            and state.change is None
            and state.round is None
            and not state.reads
            and log.commit_index > state.inherited_index
            and all(_is_settled(progress, log.evicted_index) for progress in state.members.values())
        )
    return (
        type(state) is Follower
        and state.leader is not None
        and state.is_attached
        and not state.is_leader_down
        and not replica.refused_rounds
        and not replica.has_stood_back
    )


def _is_settled(progress: Progress, evicted: Index) -> bool:
    """Whether a member is either replicating from memory or paused on an unanswered probe."""
    return progress.waiting or (
        progress.state is ProgressState.REPLICATE
        and progress.has_answered
        and not progress.is_detached
        and progress.next > evicted
    )


def take(replica: Replica, events: Sequence[Any], now: Millis) -> int:
    """Handle events in order until one needs the slow path. A leader checks its timers first.

    Returns:
        The number of events handled.
    """
    state, taken = replica.state, 0
    if not is_open(replica, now):
        return 0
    replica.now = now
    if len(events) > 1 and type(state) is Leader and _propose_all(replica, state, events):
        return len(events)
    for event in events:
        kind = type(event)
        if kind is Propose and type(state) is Leader:
            on_propose(replica, state, event, now)
            if replica.refused:
                replica.is_steady = False
                return taken + 1
        elif kind is AppendEntries:
            if not follows(replica, event):
                return taken
            replica.after_write.append(append(replica, event, now))
        elif kind is AppendEntriesReply:
            if not acknowledge(replica, event, now):
                return taken
        elif kind is Persisted:
            persisted(replica, event.sequence)
        elif kind is Applied:
            note_applied(replica, event.index, now)
        elif not _take_commit_message(replica, event, now):
            return taken
        taken += 1
    return taken


def _take_commit_message(replica: Replica, event: Any, now: Millis) -> bool:
    """Handle a message about the commit index. Return False if the event needs the slow path."""
    kind = type(event)
    if kind is CommitRequest:
        return serve_commit_request(replica, event, now)
    return (kind is Committed or kind is CommitNotice) and commit(replica, event, now)


def _propose_all(replica: Replica, state: Leader, events: Sequence[Any]) -> bool:
    """Append a batch of proposals like `on_propose`, checking the limits only once. Return False,
    with nothing changed, if the batch has other events or exceeds a limit.
    """
    log, config, term = replica.log, replica.config, replica.ballot.term
    sizes = [len(event.payload) for event in events if type(event) is Propose]
    if (
        len(sizes) < len(events)
        or max(sizes) > state.entry_bytes_max
        or log.uncommitted_bytes + sum(sizes) > config.uncommitted_bytes_max
        or log.last_index - log.commit_index + len(sizes) > config.uncommitted_entries_max
    ):
        return False
    time, entries = max(replica.now + state.time_offset, log.outline.time), []
    for index, event in enumerate(events, log.last_index + 1):
        entries.append(Entry(index, term, event.kind, event.payload, time))
        replica.accepted.append((event.token, _new(EntryId, (term, index))))
    log.extend(entries)
    state.wants_append = True
    return True


def is_open(replica: Replica, now: Millis) -> bool:
    """Whether the fast path is enabled. A leader first runs its timers, and re-evaluates the
    conditions if any had expired.
    """
    state = replica.state
    if (
        replica.is_steady
        and type(state) is Leader
        and (now >= state.due or now >= replica.liveness.get(replica.me.node_id, NEVER))
    ):
        replica.now = now
        if check_leader(replica, state, now):
            replica.is_steady = is_steady(replica)
    return replica.is_steady


def follows(replica: Replica, message: AppendEntries) -> bool:
    """Whether a message is an ordinary append from the current leader that directly extends the
    log. Anything else needs the slow path.
    """
    state, log, term = replica.state, replica.log, replica.ballot.term
    if (
        type(state) is not Follower
        or message.previous != (term, log.last_index)
        or term != message.term
        or term != log.outline.newest
        or message.source != state.leader
        or message.target != replica.me
        or not message.entries
    ):
        return False
    index = log.last_index
    for entry in message.entries:
        index += 1
        if entry.index != index or entry.term != term or entry.kind is CONFIGURATION:
            return False
    return True


def append(
    replica: Replica, message: AppendEntries, now: Millis, sequence: int = 0
) -> AppendEntriesReply:
    """Append entries that passed `follows`, like `_following.on_append_entries`. Return the
    response, which must not be sent until they are durable.

    Args:
        sequence: the sequence number of their write, or 0 if they will be submitted later.
    """
    state: Follower = replica.state  # type: ignore[assignment]  # checked by `follows`
    log, commit = replica.log, message.commit
    replica.now = state.last_heard = now
    state.election_deadline = now + replica.draw_timeout()
    log.extend(message.entries, sequence)
    last = log.last_index
    if commit > log.commit_index:
        log.commit_to(min(last, commit))
    state.applied_reported = applied = replica.applying.applied_index
    return AppendEntriesReply(
        replica.me, message.source, message.term, last, 0, NOTHING, log.commit_index, applied
    )


def acknowledge(replica: Replica, message: AppendEntriesReply, now: Millis) -> bool:
    """Handle a successful append response, like `_replication.on_append_reply`. Return False if the
    message needs the slow path.
    """
    state, source = replica.state, message.source
    if type(state) is not Leader:
        return False
    progress = state.members.get(source.node_id)
    if (
        progress is None
        or progress.member != source
        or progress.waiting
        or message.target != replica.me
        or message.term != replica.ballot.term
        or message.rejected
        or message.match > replica.log.last_index
    ):
        return False
    replica.now = progress.contact = now
    acknowledged(replica, state, progress, message, now)
    return True


def persisted(replica: Replica, sequence: int) -> None:
    """Record that all writes up to `sequence` are durable. A leader need not check its timers
    first: an entry that a majority has is committed, however late it is counted.
    """
    state, log = replica.state, replica.log
    log.persisted(sequence)
    if type(state) is Leader:
        count_own_write(replica, state, replica.now)


def serve_commit_request(replica: Replica, message: CommitRequest, now: Millis) -> bool:
    """Handle a member's `CommitRequest`. Return False if the message needs the slow path."""
    state = replica.state
    if (
        type(state) is not Leader
        or state.find(message.source) is None
        or message.target != replica.me
        or message.term != replica.ballot.term
    ):
        return False
    replica.now = now
    on_commit_request(replica, state, message, now)
    return True


def commit(replica: Replica, message: Committed | CommitNotice, now: Millis) -> bool:
    """Advance the commit index, like `_following.on_committed`. Return False if the message needs
    the slow path.
    """
    state = replica.state
    if (
        type(state) is not Follower
        or message.source != state.leader
        or message.target != replica.me
        or message.term != replica.ballot.term
    ):
        return False
    replica.now = now
    replica.log.commit_to(message.index)
    return True


def note_applied(replica: Replica, index: Index, now: Millis) -> None:
    """Record that the state machine has applied everything up to `index`. No restore may be in
    progress.
    """
    state, applying = replica.state, replica.applying
    applying.applied(index)
    if type(state) is Follower:
        if (
            index - state.applied_reported > APPLY_LAG_MAX
        ):  # avoids the call, which rarely does anything
            on_applied(replica, state)
    elif type(state) is Leader:
        if applying.handed_index > index:
            state.watch_machine(now, replica.timing.election_timeout, is_busy=True)
        else:  # NB: `watch_machine` inlined, because this runs after every batch.
            state.machine_due, state.has_asked_machines = NEVER, False


def _send_new(replica: Replica, state: Leader, entries: tuple[Entry, ...]) -> bool:
    """Send new entries to all members, like `_replication.send_appends`. Return False if that
    function is needed instead: a member is behind or has a full window, or the entries do not fit
    in one message.
    """
    log, config, now = replica.log, replica.config, replica.now
    if not entries or len(entries) > config.append_entries_max:
        return False
    first, size = entries[0].index, log.size_of_last(len(entries))
    if size > config.append_bytes_max and len(entries) > 1:
        return False
    members = state.members.values()
    for progress in members:
        if (progress.next != first or progress.window.is_full) and not progress.waiting:
            return False
    # The previous entry has this term too: the fast path requires a commit in the current term.
    term, commit, last = replica.ballot.term, log.commit_index, log.last_index
    previous = _new(EntryId, (term, first - 1))
    for progress in members:
        if progress.waiting:
            continue
        replica.messages.append(
            AppendEntries(replica.me, progress.member, term, previous, commit, entries)
        )
        progress.sent(last, size, now)
    state.wants_append = False
    return True


def take_messages(replica: Replica, entries: tuple[Entry, ...]) -> list[Message]:
    """Return the messages that need not wait for a write, including a leader's appends of its new
    `entries`.
    """
    state, messages = replica.state, replica.messages
    if type(state) is Leader and state.wants_append and not _send_new(replica, state, entries):
        send_appends(replica, state, replica.now)
    if messages:
        replica.messages = []
    return messages


def take_committed(replica: Replica) -> tuple[Entry, ...]:
    """Return the next entries to apply."""
    state, applying, log = replica.state, replica.applying, replica.log
    committed: tuple[Entry, ...]
    if log.commit_index == applying.applied_index + 1 <= log.persisted_index:
        committed = applying.take_one()  # the usual case with many busy groups
    else:
        config = replica.config
        committed = applying.take(config.apply_bytes_max, config.apply_entries_max)
    if type(state) is Leader and state.machine_due == NEVER and committed and state.members:
        # NB: `watch_machine` inlined.
        state.machine_moved_at = replica.now
        state.machine_due = replica.now + replica.timing.election_timeout
    return committed


def trim_memory(replica: Replica) -> None:
    """Evict entries, as `Raft.take_ready` does before it returns."""
    replica.trim_memory()
    replica.is_steady = is_steady(replica)

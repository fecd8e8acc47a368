"""The short way through the core, for what a busy group does nearly all the time: a leader appends
commands, members acknowledge them, writes end, and entries are committed and applied.

The long way (`Raft.step`, `Raft.take_ready`) asks of each event everything that might be the case.
For an entry or two at a time, these questions cost far more than the entries. So there is a short
way for a few kinds of events, which is open (`Replica.is_steady`) only while all the answers are
known:

- Only the long way opens it, after a look at the whole state (`is_steady`).
- An event of another kind closes it, and so does anything unusual about an event. That event then
  takes the long way, and has changed nothing before.
- A leader looks at the clock and at its own disk each time (`is_open`).
- A member that is down does not close it: the short way sends nothing to that member.

Both ways work on the same state, by the same functions where one of them does more than a few
lines. For the same events they leave the same state, messages and writes: the simulator compares
them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from .._types import NEVER, NOTHING, EntryId, Index, Millis
from ._events import Applied, Persisted, Propose
from ._following import NEARLY, on_applied
from ._messages import (
    CONFIGURATION,
    AppendEntries,
    AppendEntriesReply,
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
    on_propose,
    send_appends,
)
from ._roles import Follower, Leader

_new: Final = tuple.__new__
"""Makes a named tuple in half the time that its class takes."""


def is_steady(replica: Replica) -> bool:
    """Whether a replica can take the short way. Everything that the core had to hand out has been
    taken.
    """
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
            and log.commit_index > state.begins_behind
            and all(_is_settled(progress, log.evicted_index) for progress in state.members.values())
        )
    return (
        type(state) is Follower
        and state.leader is not None
        and state.is_attached
        and not state.is_woken
        and not replica.refused_rounds
        and not replica.has_stood_back
    )


def _is_settled(progress: Progress, evicted: Index) -> bool:
    """Whether a member gets each new entry from memory, or gets none until it answers a probe."""
    return progress.waiting or (
        progress.state is ProgressState.REPLICATE
        and progress.has_answered
        and not progress.is_detached
        and progress.next > evicted
    )


def take(replica: Replica, events: Sequence[Any], now: Millis) -> int:
    """Take events the short way, in order, until one has to take the long way. A leader looks at
    the clock first.

    Returns:
        How many events were taken.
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
        elif kind is not Committed or not commit(replica, event, now):
            return taken
        taken += 1
    return taken


def _propose_all(replica: Replica, state: Leader, events: Sequence[Any]) -> bool:
    """Append many commands, as `on_propose` does, with one look at the limits. False: there are
    other events among them, or a limit is reached. Then nothing has changed.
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
    """Whether the short way is open now. A leader looks at the clock first, and closes it if there
    was something to do.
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
    """Whether a message brings entries that follow the last one, from the leader of this term, and
    nothing unusual. Otherwise it has to take the long way.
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
    """Take entries that follow the last one, as `_following.on_append_entries` does. Return the
    answer, which promises that all entries are durable.

    Args:
        sequence: numbers their write; 0: they are handed out later.
    """
    state: Follower = replica.state  # type: ignore[assignment]  # as `follows` has seen
    log, commit = replica.log, message.commit
    replica.now = state.last_heard = now
    state.election_deadline = now + replica.draw_timeout()
    log.extend(message.entries, sequence)
    last = log.last_index
    if commit > log.commit_index:
        log.commit_to(min(last, commit))
    state.applied_told = applied = replica.applying.applied_index
    return AppendEntriesReply(
        replica.me, message.source, message.term, last, 0, NOTHING, log.commit_index, applied
    )


def acknowledge(replica: Replica, message: AppendEntriesReply, now: Millis) -> bool:
    """Count what a member holds durably, as `_replication.on_append_reply` does. False: the message
    has to take the long way.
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
    """Note that all writes up to `sequence` are durable. A leader need not look at the clock for
    that: what a majority holds durably is committed, however late it is counted.
    """
    state, log = replica.state, replica.log
    log.persisted(sequence)
    if type(state) is Leader:
        count_own_write(replica, state, replica.now)


def commit(replica: Replica, message: Committed, now: Millis) -> bool:
    """Commit what the pulse says, as `_following.on_committed` does. False: the message has to take
    the long way.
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
    """Note that the state machine has applied everything up to `index`. No snapshot is being
    restored.
    """
    state, applying = replica.state, replica.applying
    applying.applied(index)
    if type(state) is Follower:
        if index - state.applied_told > NEARLY:  # as `on_applied`, which seldom has to do anything
            on_applied(replica, state)
    elif type(state) is Leader:
        if applying.handed_index > index:
            state.watch_machine(now, replica.timing.election_timeout, is_busy=True)
        else:  # NB: this is `watch_machine` written out, because it is needed after each turn.
            state.machine_due, state.has_asked_machines = NEVER, False


def _send_new(replica: Replica, state: Leader, entries: tuple[Entry, ...]) -> bool:
    """Send new entries to all members, as `_replication.send_appends` does. False: that has to do
    it, because a member lacks more or has no room, or the entries do not fit into one message.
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
    # The entry before is of this term too: a leader is steady only when it has committed one.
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
    """Hand out the messages that promise nothing. A leader sends its new `entries`."""
    state, messages = replica.state, replica.messages
    if type(state) is Leader and state.wants_append and not _send_new(replica, state, entries):
        send_appends(replica, state, replica.now)
    if messages:
        replica.messages = []
    return messages


def take_committed(replica: Replica) -> tuple[Entry, ...]:
    """Hand out the entries to apply next."""
    state, applying, log = replica.state, replica.applying, replica.log
    committed: tuple[Entry, ...]
    if log.commit_index == applying.applied_index + 1 <= log.persisted_index:
        committed = applying.take_one()  # the usual case where many groups are busy
    else:
        config = replica.config
        committed = applying.take(config.apply_bytes_max, config.apply_entries_max)
    if type(state) is Leader and state.machine_due == NEVER and committed and state.members:
        # NB: this is `watch_machine` written out, too.
        state.machine_moved_at = replica.now
        state.machine_due = replica.now + replica.timing.election_timeout
    return committed


def trim_memory(replica: Replica) -> None:
    """Drop entries from memory, as `Raft.take_ready` does at its end."""
    replica.trim_memory()
    replica.is_steady = is_steady(replica)

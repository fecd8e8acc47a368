"""Deliberate bugs, which show that the simulator can find real ones.

Each `Plant` breaks one rule by patching one function or attribute while `planted` is active. Most
only alter a core's input events or its `Ready` output, so they do not depend on its internals.

`CLIENT_PLANTS` break membership changes, reads, leases, sessions and results. `PLANTS` adds bugs in
the basic protocol, and is the complete list.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeAlias

import attrs

from ..._errors import ChangeRefusedError
from ..._types import NEVER, EntryId, Index, Member, Millis, NodeId, Term
from ...core import (
    AppendEntriesReply,
    Compaction,
    Configuration,
    Detach,
    Durable,
    Event,
    HardState,
    HeartbeatReply,
    InstallSnapshot,
    Persisted,
    PreVote,
    Raft,
    Ready,
    RequestVote,
    RequestVoteReply,
    _membership,
    _reads,
    _replication,
)
from ...core._configuration import joint_index
from ...core._log import Log
from ...core._outline import Outline
from ...core._replica import Applying, Replica
from ...core._roles import Leader, ReadRound
from ...group._stepper import WriteGate
from ...sessions._session_table import SessionTable
from ...sessions._waiter import Proposals
from ._applier import SimulatedApplier
from ._disk import LogWindow

Function: TypeAlias = Callable[..., Any]


class Place(NamedTuple):
    """What to patch to inject a bug."""

    owner: Any
    """The class or module to patch."""
    attribute: str
    wrap: Callable[[Any], Any]
    """Called with the original; returns its replacement."""


@attrs.frozen
class Plant:
    """A bug that can be injected."""

    why: str
    """The failure that the bug causes."""
    within: int
    """The simulator finds the bug within this many seeds, starting at 0. If this is 0, the bug is
    too rare for random schedules and has a scripted test.
    """
    place: Place
    operations: int = 20
    """The number of client operations per seed."""


def on_step(change: Callable[[Raft, Any], Event | None]) -> Place:
    """Replace or drop each event before the core sees it."""

    def wrap(original: Function) -> Function:
        def step(self: Raft, event: Event, now: Millis) -> None:
            changed = change(self, event)
            if changed is not None:
                original(self, changed, now)

        return step

    return Place(Raft, "step", wrap)


def on_ready(change: Callable[[Raft, Ready], None]) -> Place:
    """Modify each `Ready` that the core returns."""

    def wrap(original: Function) -> Function:
        def take_ready(self: Raft, sequence: int) -> Ready:
            ready: Ready = original(self, sequence)
            change(self, ready)
            return ready

        return take_ready

    return Place(Raft, "take_ready", wrap)


def instead(function: Function) -> Callable[[Function], Function]:
    """Return a wrapper that replaces the original with `function`."""
    return lambda _original: function


agree = instead(lambda *_args: True)


def _reuse_round(original: Function) -> Function:
    def begin_round(replica: Replica, state: Leader, now: Millis) -> None:
        replica.rounds = 0
        original(replica, state, now)

    return begin_round


def _lease_from_answer(original: Function) -> Function:
    def confirm(replica: Replica, state: Leader, current: ReadRound) -> bool:
        is_confirmed: bool = original(replica, state, current)
        if is_confirmed:
            state.lease_until += replica.now - current.sent_at
        return is_confirmed

    return confirm


def _count_own_timeout(raft: Raft, event: Event) -> Event:
    if isinstance(event, HeartbeatReply) and event.binds:
        return attrs.evolve(event, binds=raft.timing.election_timeout)
    return event


def _promise_anew(original: Function) -> Function:
    """Honour earlier lease promises only for as long as the new settings imply."""

    def init(self: Raft, *place: object, now: Millis, **others: Any) -> None:
        is_bound = others["config"].lease_reads
        others["bound_until"] = now + others["timing"].election_timeout if is_bound else 0
        original(self, *place, now=now, **others)

    return init


def _count_learners(configuration: Configuration, values: dict[NodeId, Index]) -> Index:
    """Count learners towards the quorum as if they were voters."""
    found = sorted((values.get(node_id, 0) for node_id in configuration.members()), reverse=True)
    return found[len(configuration.voters) // 2]


def _ignore_pending(original: Function) -> Function:
    def check(*args: object) -> None:
        try:
            original(*args)
        except ChangeRefusedError as error:
            if error.kind != "change_pending":
                raise

    return check


def _count_former(raft: Raft, event: Event) -> Event:
    """Accept an acknowledgement from an earlier replica on the same node."""
    if (
        isinstance(event, AppendEntriesReply)
        and event.source.node_id in raft.configuration.replicas
    ):
        return attrs.evolve(event, source=raft.configuration.member(event.source.node_id))
    return event


def _forget_results(original: Function) -> Function:
    def restored(self: SessionTable, records: Iterator[Any]) -> SessionTable:
        table: SessionTable = original(self, records)
        for session in table._sessions.values():
            session.answers.clear()
        return table

    return restored


def _answer_all_that_wait(original: Function) -> Function:
    def answer(
        self: Proposals, index: Index, term: Term, result: Any, error: Exception | None = None
    ) -> None:
        link = self.waiting.pop(index, None)
        while link is not None:
            _, token, link = link
            self.add(token, EntryId(term, index))
        original(self, index, term, result, error)

    return answer


CLIENT_PLANTS: dict[str, Plant] = {
    "read-before-own-term-commits": Plant(
        "a new leader serves a read before it knows the commit index (scenario RD-2)",
        50,
        Place(_reads, "_has_begun", agree),
    ),
    "read-before-it-is-applied": Plant(
        "a read is served before its read index is applied (scenario RD-5)",
        50,
        Place(SimulatedApplier, "when_applied", instead(lambda _applier, _index, call: call())),
    ),
    "read-round-reused": Plant(
        "responses to an old read round confirm a deposed leader",
        20,
        Place(_reads, "begin_round", _reuse_round),
    ),
    "learner-counted": Plant(
        "learners count towards the commit quorum (paper 6)",
        50,
        Place(_replication, "joint_index", instead(_count_learners)),
    ),
    "configuration-not-rolled-back": Plant(
        "a replica uses a configuration whose entry was replaced (dissertation 4.1)",
        200,
        Place(Outline, "_roll_back", instead(lambda *_args: None)),
    ),
    "second-change-while-one-is-pending": Plant(
        "two configurations whose quorums need not intersect (scenario MB-3)",
        50,
        Place(_membership, "_check_ready", _ignore_pending),
    ),
    "former-replica-acknowledges": Plant(
        "an acknowledgement from a deleted replica counts for its successor",
        300,
        on_step(_count_former),
        operations=30,
    ),
    "lease-from-acknowledgement": Plant(
        "a lease outlives the followers' promises",
        100,
        Place(_reads, "_confirm", _lease_from_answer),
        operations=40,
    ),
    "lease-from-own-timeout": Plant(
        "a leader uses its own timeout for the lease, although a follower promised less",
        40,
        on_step(_count_own_timeout),
        operations=70,
    ),
    "promise-forgotten-at-restart": Plant(
        "a replica that starts with a shorter timeout helps to replace a leader that has a lease",
        50,
        Place(Raft, "__init__", _promise_anew),
        operations=70,
    ),
    "duplicate-after-snapshot": Plant(
        "a command that is retried after a snapshot takes effect twice",
        100,
        Place(SessionTable, "restored", _forget_results),
    ),
    "waiters-by-index-only": Plant(
        "a caller gets the result of the entry that replaced its own",
        50,
        Place(Proposals, "answer", _answer_all_that_wait),
    ),
}


def _on_start(change: Callable[[Durable], Durable]) -> Place:
    """Modify the state that a replica recovers."""

    def wrap(original: Function) -> Function:
        def init(
            self: Raft, me: Member, configuration: object, durable: Durable, **others: object
        ) -> None:
            original(self, me, configuration, change(durable), **others)

        return init

    return Place(Raft, "__init__", wrap)


def _send_at_once(kind: type[Any]) -> Place:
    def change(_raft: Raft, ready: Ready) -> None:
        early = tuple(message for message in ready.after_write if type(message) is kind)
        if early:
            ready.after_write = tuple(
                message for message in ready.after_write if type(message) is not kind
            )
            ready.messages += early

    return on_ready(change)


def _forget_log_check(_raft: Raft, event: Event) -> Event:
    if isinstance(event, RequestVote | PreVote):
        return attrs.evolve(event, last=EntryId(NEVER, NEVER))
    return event


def _complete_everything(raft: Raft, event: Event) -> Event:
    return Persisted(NEVER) if isinstance(event, Persisted) else event


def _ignore_detach(_raft: Raft, event: Event) -> Event | None:
    return None if isinstance(event, Detach) else event


def _forget_vote(durable: Durable) -> Durable:
    return attrs.evolve(durable, hard_state=HardState(durable.hard_state.term, None))


def _forget_time(durable: Durable) -> Durable:
    outline = durable.outline.copy()
    outline.time = 0
    return attrs.evolve(durable, outline=outline)


def _lose_last_entry(durable: Durable) -> Durable:
    outline, last = durable.outline.copy(), durable.outline.last_index - 1
    if last < durable.snapshot.index:
        return durable
    outline.truncate(last)
    entries = tuple(entry for entry in durable.entries if entry.index <= last)
    return attrs.evolve(
        durable,
        entries=entries,
        outline=outline,
        commit=min(durable.commit, last),
    )


def _drop_hard_state(_raft: Raft, ready: Ready) -> None:
    if ready.entries:
        ready.hard_state = None


def _shorten_history(raft: Raft, event: Event) -> Event:
    """Make an outdated snapshot appear to be ahead of the commit index."""
    if isinstance(event, InstallSnapshot) and event.term >= raft.term:
        raft.log.commit_index = min(raft.log.commit_index, event.at.index - 1)
    return event


def _cut_to_applied(raft: Raft, ready: Ready) -> None:
    if ready.compaction is not None:
        ready.compaction = _cut_at(raft, ready.compaction, raft.applied_index)


def _cut_to_commit(raft: Raft, ready: Ready) -> None:
    """Compact up to the commit index, which on a leader can be ahead of its own disk."""
    if ready.compaction is not None:
        ready.compaction = _cut_at(raft, ready.compaction, raft.commit_index)


def _cut_at(raft: Raft, compaction: Compaction, index: int) -> Compaction:
    start = EntryId(raft.term_at(index), index)
    return attrs.evolve(compaction, start=start)


def _confirm_install_at_once(_raft: Raft, ready: Ready) -> None:
    if ready.install is not None:
        ready.messages, ready.after_write = ready.messages + ready.after_write, ()


def _restore_at_once(_original: object) -> property:
    return property(lambda applying: applying.restore is not None and not applying._restoring)


def _keep_tail(original: Function) -> Function:
    def install(self: LogWindow, at: EntryId, configuration: Configuration) -> None:
        tail = self.behind(at.index, self.last_index)
        original(self, at, configuration)
        if tail and not self.entries:
            self.write(tail)

    return install


def _evict_everything(log: Log, _bytes_max: int) -> None:
    log._evict_to(min(log.last_index, log._unwritten - 1))


def _commit_by_counting(replica: Any, state: Any, now: Millis) -> None:
    """Omit the term check from the commit rule."""
    index = joint_index(replica.configuration, state.match)
    if index > replica.log.commit_index:
        replica.log.commit_to(index)
        replica.has_commit_to_tell = True


def _watch_leader_only(original: Function) -> Function:
    return lambda raft: original(raft) if raft.leader is not None else frozenset()


PLANTS: dict[str, Plant] = {
    "vote-without-log-check": Plant(
        "a replica without the committed entries is elected (paper 5.4.1)",
        20,
        on_step(_forget_log_check),
    ),
    "commit-old-term-by-counting": Plant(
        "figure 8 of the paper (5.4.2, scenario CM-1)",
        200,
        Place(_replication, "advance_commit", instead(_commit_by_counting)),
    ),
    "driver-sends-before-sync": Plant(
        "the driver sends messages that must wait for a sync (scenario CM-5)",
        20,
        Place(WriteGate, "hold", instead(lambda _gate, messages: messages)),
    ),
    "ack-before-sync": Plant(
        "a follower acknowledges entries that a crash loses (scenario CM-5)",
        5,
        _send_at_once(AppendEntriesReply),
    ),
    "vote-before-sync": Plant(
        "a crash loses a granted vote (scenario EL-1)",
        5,
        _send_at_once(RequestVoteReply),
    ),
    "campaign-before-sync": Plant(
        "a crash loses a candidate's own vote (scenario EL-10)", 5, _send_at_once(RequestVote)
    ),
    "vote-forgotten-at-restart": Plant(
        "a replica votes twice in a term (scenario EL-1)", 200, _on_start(_forget_vote)
    ),
    "entry-forgotten-at-restart": Plant(
        "a committed entry is no longer on a majority", 20, _on_start(_lose_last_entry)
    ),
    "time-forgotten-at-restart": Plant(
        "the time of entries goes back when a leader's clock is behind", 20, _on_start(_forget_time)
    ),
    "term-not-written-with-entries": Plant(
        "entries are durable and their term is not", 20, on_ready(_drop_hard_state)
    ),
    "completion-counts-for-all-writes": Plant(
        "an entry counts as durable when an earlier write is", 20, on_step(_complete_everything)
    ),
    "attachment-kept": Plant(
        "followers stay attached to a former leader whose node is live",
        200,
        on_step(_ignore_detach),
    ),
    "voters-not-watched": Plant(
        "a group does not notice that its majority is back, and never elects a leader",
        200,
        Place(Raft, "watched", _watch_leader_only),
    ),
    "replica-numbers-ignored": Plant(
        "acknowledgements from a deleted replica count for its empty successor",
        50,
        Place(Replica, "is_superseded", instead(lambda *_args: False)),
    ),
    "snapshot-with-newest-configuration": Plant(
        "a replica that installs the snapshot uses an uncommitted configuration",
        100,
        Place(Raft, "configuration_at", instead(lambda raft, _index: raft.configuration)),
    ),
    "older-snapshot-installed": Plant(
        "a late snapshot rolls back committed entries (scenario SN-2)",
        50,
        on_step(_shorten_history),
    ),
    "stale-load-used": Plant(
        "a leader sends entries that were replaced while it read them",
        0,
        Place(Log, "agrees", agree),
    ),
    "log-cut-behind-the-snapshot": Plant(
        "a restart finds neither the entries nor a snapshot of them", 5, on_ready(_cut_to_applied)
    ),
    "log-cut-behind-what-is-persisted": Plant(
        "the disk is asked to compact entries that it does not have yet",
        5,
        on_ready(_cut_to_commit),
    ),
    "memory-trimmed-too-far": Plant(
        "entries are evicted from memory before they are durable",
        50,
        Place(Log, "evict", instead(_evict_everything)),
    ),
    "install-acknowledged-before-sync": Plant(
        "a follower acknowledges a snapshot that a crash loses",
        50,
        on_ready(_confirm_install_at_once),
    ),
    "machine-restored-before-install-is-durable": Plant(
        "a crash leaves a state machine that is ahead of its log",
        50,
        Place(Applying, "has_restore", _restore_at_once),
    ),
    "tail-kept-at-install": Plant(
        "conflicting entries after an installed snapshot reappear at the next start (scenario"
        " SN-1)",
        100,
        Place(LogWindow, "install", _keep_tail),
        operations=60,
    ),
    **CLIENT_PLANTS,
}
"""All bugs by name."""


@contextmanager
def planted(name: str) -> Iterator[None]:
    """Inject the named bug for the duration of the block.

    Raises:
        KeyError: `name` is not in `PLANTS`.
    """
    owner, attribute, wrap = PLANTS[name].place
    is_own = attribute in vars(owner)
    original = getattr(owner, attribute)
    setattr(owner, attribute, wrap(original))
    try:
        yield
    finally:
        if is_own:
            setattr(owner, attribute, original)
        else:
            delattr(owner, attribute)

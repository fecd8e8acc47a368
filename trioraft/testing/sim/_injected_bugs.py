"""Bugs that are planted on purpose, to prove that the simulator finds them. A simulator that never
found a bug would prove nothing.

Each plant breaks one rule. It replaces one function or attribute of the library while `planted`
lasts. Most plants change only the events that go into a core or the `Ready` that comes out, so they
do not depend on how the core is written. The few that must reach inside name what they replace.

`CLIENT_PLANTS` breaks what clients and operators rely on: changes of members, reads, leases,
sessions and answers. `PLANTS` breaks the rules of the protocol, and has all bugs by name.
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
    """Where a bug is planted, and how."""

    owner: Any
    """The class or module that is changed."""
    attribute: str
    wrap: Callable[[Any], Any]
    """Called with the original; returns its replacement."""


@attrs.frozen
class Plant:
    """A bug that can be planted."""

    why: str
    """What goes wrong by it."""
    within: int
    """The simulator finds the bug within this many seeds, counted from 0. 0: hardly any seed shows
    the bug, so a directed scenario shows it.
    """
    place: Place
    operations: int = 20
    """Client operations of such a seed."""


def on_step(change: Callable[[Raft, Any], Event | None]) -> Place:
    """Replace each event by another one, or by none, before it is stepped."""

    def wrap(original: Function) -> Function:
        def step(self: Raft, event: Event, now: Millis) -> None:
            changed = change(self, event)
            if changed is not None:
                original(self, changed, now)

        return step

    return Place(Raft, "step", wrap)


def on_ready(change: Callable[[Raft, Ready], None]) -> Place:
    """Change each `Ready` after it was taken."""

    def wrap(original: Function) -> Function:
        def take_ready(self: Raft, sequence: int) -> Ready:
            ready: Ready = original(self, sequence)
            change(self, ready)
            return ready

        return take_ready

    return Place(Raft, "take_ready", wrap)


def instead(function: Function) -> Callable[[Function], Function]:
    """Replace a function by this one."""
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
    """Keep the promises of earlier starts for as long as the new settings say."""

    def init(self: Raft, *place: object, now: Millis, **others: Any) -> None:
        is_bound = others["config"].lease_reads
        others["bound_until"] = now + others["timing"].election_timeout if is_bound else 0
        original(self, *place, now=now, **others)

    return init


def _count_learners(configuration: Configuration, values: dict[NodeId, Index]) -> Index:
    """Count all members alike, learners too, until there are as many as a majority of the
    voters.
    """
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
    """Let an acknowledgement count for the node, even if a former replica of it has sent it."""
    if (
        isinstance(event, AppendEntriesReply)
        and event.source.node_id in raft.configuration.replicas
    ):
        return attrs.evolve(event, source=raft.configuration.member(event.source.node_id))
    return event


def _forget_answers(original: Function) -> Function:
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
        "a new leader does not know yet what was acknowledged before (scenario RD-2)",
        50,
        Place(_reads, "_has_begun", agree),
    ),
    "read-before-it-is-applied": Plant(
        "the index is right, and the machine is not there yet (scenario RD-5)",
        50,
        Place(SimulatedApplier, "when_applied", instead(lambda _applier, _index, call: call())),
    ),
    "read-round-reused": Plant(
        "answers to an older round confirm who may be replaced by now",
        20,
        Place(_reads, "begin_round", _reuse_round),
    ),
    "learner-counted": Plant(
        "what learners hold counts as committed (paper 6)",
        50,
        Place(_replication, "joint_index", instead(_count_learners)),
    ),
    "configuration-not-rolled-back": Plant(
        "a replica goes by members whose entry was replaced (dissertation 4.1)",
        200,
        Place(Outline, "_roll_back", instead(lambda *_args: None)),
    ),
    "second-change-while-one-is-pending": Plant(
        "two configurations whose quorums need not meet (scenario MB-3)",
        50,
        Place(_membership, "_check_ready", _ignore_pending),
    ),
    "former-replica-acknowledges": Plant(
        "what a node held before it was wiped and added again counts for what it holds now",
        300,
        on_step(_count_former),
        operations=30,
    ),
    "lease-from-acknowledgement": Plant(
        "a lease outlives the promises that it counts on",
        100,
        Place(_reads, "_confirm", _lease_from_answer),
        operations=40,
    ),
    "lease-from-own-timeout": Plant(
        "a leader counts with its own timeout, and a follower has promised less",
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
        "a command that comes again behind a snapshot takes effect again",
        100,
        Place(SessionTable, "restored", _forget_answers),
    ),
    "waiters-by-index-only": Plant(
        "who waits for an entry is told that another one in its place is done",
        50,
        Place(Proposals, "answer", _answer_all_that_wait),
    ),
}


def _on_start(change: Callable[[Durable], Durable]) -> Place:
    """Change what a replica finds on its disk."""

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
    """Let an older snapshot look newer than what is known to be committed."""
    if isinstance(event, InstallSnapshot) and event.term >= raft.term:
        raft.log.commit_index = min(raft.log.commit_index, event.at.index - 1)
    return event


def _cut_to_applied(raft: Raft, ready: Ready) -> None:
    if ready.compaction is not None:
        ready.compaction = _cut_at(raft, ready.compaction, raft.applied_index)


def _cut_to_commit(raft: Raft, ready: Ready) -> None:
    """Cut the log up to the commit index. A leader may commit entries that are on the disks of
    others before they are on its own.
    """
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
    """Leave out the term in the commit rule."""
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
        "the driver holds back nothing that promises durability (scenario CM-5)",
        20,
        Place(WriteGate, "hold", instead(lambda _gate, messages: messages)),
    ),
    "ack-before-sync": Plant(
        "a follower acknowledges what a crash takes back (scenario CM-5)",
        5,
        _send_at_once(AppendEntriesReply),
    ),
    "vote-before-sync": Plant(
        "a crash takes back a vote that was granted (scenario EL-1)",
        5,
        _send_at_once(RequestVoteReply),
    ),
    "campaign-before-sync": Plant(
        "a crash takes back a candidate's own vote (scenario EL-10)", 5, _send_at_once(RequestVote)
    ),
    "vote-forgotten-at-restart": Plant(
        "a replica votes twice in a term (scenario EL-1)", 200, _on_start(_forget_vote)
    ),
    "entry-forgotten-at-restart": Plant(
        "a committed entry is on a majority no more", 20, _on_start(_lose_last_entry)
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
        "followers stick to an ex-leader whose node lives", 200, on_step(_ignore_detach)
    ),
    "voters-not-watched": Plant(
        "a group whose majority was away does not hear of its return, and has no leader for ever",
        200,
        Place(Raft, "watched", _watch_leader_only),
    ),
    "replica-numbers-ignored": Plant(
        "acknowledgements of a former life count for an empty one",
        50,
        Place(Replica, "is_superseded", instead(lambda *_args: False)),
    ),
    "snapshot-with-newest-configuration": Plant(
        "a replica that installs it goes by members that are not committed, or not yet",
        100,
        Place(Raft, "configuration_at", instead(lambda raft, _index: raft.configuration)),
    ),
    "older-snapshot-installed": Plant(
        "a late snapshot takes back what was committed (scenario SN-2)",
        50,
        on_step(_shorten_history),
    ),
    "stale-load-used": Plant(
        "entries that have been replaced are sent as if they were the log's",
        0,
        Place(Log, "agrees", agree),
    ),
    "log-cut-behind-the-snapshot": Plant(
        "a restart finds neither the entries nor a snapshot of them", 5, on_ready(_cut_to_applied)
    ),
    "log-cut-behind-what-is-persisted": Plant(
        "the disk is told to cut what it does not have yet", 5, on_ready(_cut_to_commit)
    ),
    "memory-trimmed-too-far": Plant(
        "what is not durable leaves memory, and cannot be read back",
        50,
        Place(Log, "evict", instead(_evict_everything)),
    ),
    "install-acknowledged-before-sync": Plant(
        "a follower counts for what a crash takes back", 50, on_ready(_confirm_install_at_once)
    ),
    "machine-restored-before-install-is-durable": Plant(
        "a crash leaves a machine that is ahead of its log",
        50,
        Place(Applying, "has_restore", _restore_at_once),
    ),
    "tail-kept-at-install": Plant(
        "what follows a snapshot in another history comes back at the next start (scenario SN-1)",
        100,
        Place(LogWindow, "install", _keep_tail),
        operations=60,
    ),
    **CLIENT_PLANTS,
}
"""All bugs by name."""


@contextmanager
def planted(name: str) -> Iterator[None]:
    """Plant a bug while the context lasts.

    Raises:
        KeyError: there is no such bug; `PLANTS` names all of them.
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

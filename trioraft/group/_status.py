"""What users can observe of a replica: its status, and the stream of applied entries.

A `Tail` never skips entries silently. The group buffers nothing for it: the reader keeps a position
and reads from the log on demand, so a slow reader costs nothing. If its next entries have been
compacted, it yields a `Reset` and continues after the snapshot.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from functools import partial
from itertools import chain, zip_longest
from typing import TYPE_CHECKING, Any, Final, Self, TypeAlias

import attrs
import trio

from .._errors import ConfigError, repr_of
from .._machine import Codec
from .._types import EntryId, GroupId, Index, NodeId, Term
from ..core import Entry, EntryKind, LoadEntries, Raft, Role
from ..observe import ReplicaDiffers, ReplicasDisagree
from ..sessions import LoopGuard, command_of, decode_batch, is_batch
from ..wire import boundary_in, original
from ._applier import Applier
from ._components import pending_of
from ._problems import find_warnings
from ._walks import LONG_BYTES, in_thread

if TYPE_CHECKING:
    from ..storage import LogStorage
    from ._components import Components


@attrs.frozen(kw_only=True)
class GroupStatus:
    """One replica's view of itself at one moment."""

    group_id: GroupId
    incarnation: int
    role: Role
    term: Term
    vote: NodeId | None
    """The node voted for in `term`, or None."""
    leader: NodeId | None
    """The leader, as far as this replica knows."""
    replica: EntryId
    """The replica number: the id of the entry that added this replica. 0@0 for an initial voter,
    and while a joining replica does not know its number yet.
    """
    voters: frozenset[NodeId]
    """The voters. During a membership change, those of the new configuration."""
    learners: frozenset[NodeId]
    """The learners, including voters that the current change demotes to learners."""
    outgoing: frozenset[NodeId]
    """The voters of the old configuration during joint consensus, otherwise empty."""
    replicas: dict[NodeId, EntryId]
    """The replica number of each member."""
    configuration_index: Index
    """The index of the current configuration's entry, or 0 for the initial configuration."""
    is_removed: bool
    """Whether this replica was removed from the group. `remove_group` deletes its data. If it is
    added again, it resumes automatically.
    """
    transfer_target: NodeId | None
    """Leader only: the target of the leadership transfer in progress."""
    first_index: Index
    """The first index still in the log, or `last_index` + 1 if the whole log was compacted."""
    last_index: Index
    persisted_index: Index
    """Entries up to this index are durable on this node."""
    commit_index: Index
    applied_index: Index
    """The state machine reflects all entries up to this index. After a restart, it advances only
    once the snapshot is restored.
    """
    match: dict[NodeId, Index]
    """Leader only: the match index of each member, up to which its log is known to be durable."""
    applied: dict[NodeId, Index]
    """Leader only: the applied index that each other member last reported. It usually lags by a few
    commands.
    """
    waiting: int
    """The number of logged proposals that have no result yet."""
    held: int
    """Leader only: the number of commands held outside the log because the state machine is too
    slow. They fail with `BusyError` after five seconds.
    """
    delay: float
    """The estimated seconds to apply the commands that this leader has accepted or holds. If the
    state machine has made no progress for longer than that, because it is hung or one command is
    slow, it is that time instead.
    """
    calls: int
    """The number of replicated object calls and session commands in flight on this node."""
    calls_wait_for: str
    """Why some of these calls were rejected and are being retried, or empty if none are."""
    memory_bytes: int
    """The approximate size of the log entries in memory."""
    snapshot: EntryId
    """The latest snapshot on this node's disk, or 0@0 if there is none."""
    snapshot_running_since: float | None
    """When the snapshot in progress started, on Trio's clock. An old value means that the snapshot
    code is hung and the log is growing.
    """
    snapshot_failure: BaseException | None = attrs.field(repr=repr_of)
    """Why the last snapshot failed, or None if it succeeded."""
    astray: dict[NodeId, ReplicaDiffers]
    """The replicas that have diverged from the majority. The leader lists all of them, and a
    follower only itself.
    """
    disagreement: ReplicasDisagree | None
    """How the replicas differ if no majority agrees, which means that the state machine is
    nondeterministic. Otherwise None.
    """
    mismatches: dict[NodeId, str]
    """The nodes whose replicas are incompatible with this one, with the reason: they were
    bootstrapped as separate groups, or a term is corrupt.
    """
    failure: BaseException | None = attrs.field(repr=repr_of)
    """The error that stopped this replica, or None."""
    explanation: str | None
    """Why the group is unavailable and what to do about it (`RaftGroup.explain`), or None."""
    warnings: tuple[str, ...] = ()
    """Problems to fix although the group works, such as a nearly full quota. One sentence each,
    most severe first.
    """
    feature_level: int = 0
    """The version of the library's rules that the group uses, as of the applied index. It rises
    when all members support a newer one. Unless the state machine is a `Replicated`, only a restore
    or a forced recovery raises it.
    """
    parked: int = 0
    """The number of queries that wait on this replica for a notification; see `NotYet`."""
    pending: dict[str, Any] | None = None
    """The timers, undelivered messages, lock, unhandled failures and dead letters, or None if the
    group has never used timers, messages or transactions. The monitoring guide lists the keys.
    """


def describe(replica: Components, explanation: str | None) -> GroupStatus:
    """Collect the status from the replica's components."""
    key, core, taker = replica.key, replica.core.status(), replica.taker
    backlog, agreement, retries = (
        replica.backlog,
        replica.agreement_if_created,
        replica.retries_if_created,
    )
    configuration, watch = core.configuration, pending_of(replica)
    return GroupStatus(
        group_id=key.group_id,
        incarnation=key.incarnation,
        role=core.role,
        term=core.term,
        vote=core.vote,
        leader=core.leader,
        replica=core.me.replica,
        voters=configuration.voters,
        learners=configuration.learners | configuration.learners_next,
        outgoing=configuration.outgoing,
        replicas=dict(configuration.replicas),
        configuration_index=configuration.index,
        is_removed=core.is_removed,
        transfer_target=core.transfer_target,
        first_index=core.start.index + 1,
        last_index=core.last.index,
        persisted_index=core.persisted_index,
        commit_index=core.commit_index,
        applied_index=replica.applier.applied_index,
        match=core.match,
        applied=core.applied,
        feature_level=replica.applier.level,
        waiting=len(replica.proposals),
        held=backlog.held,
        delay=backlog.delay,
        calls=0 if retries is None else retries.calls,
        parked=len(replica.applier.parking or ()),
        calls_wait_for="" if retries is None else retries.reason,
        memory_bytes=core.memory_bytes,
        snapshot=core.snapshot,
        snapshot_running_since=taker.running_since,
        snapshot_failure=taker.failure,
        astray={} if agreement is None else dict(agreement.astray),
        disagreement=None if agreement is None else agreement.disagreement,
        mismatches=core.mismatches,
        failure=replica.failure,
        explanation=explanation,
        warnings=tuple(text for _, text in find_warnings(replica)),
        pending=None if watch is None else watch.report(),
    )


_PIECE_ENTRIES: Final = 256
"""The maximum number of entries that a tail reads at once."""
_PIECE_BYTES: Final = 256 << 10
"""The maximum size of one read. A larger entry is read alone."""


@attrs.frozen
class AppliedEntry:
    """A log entry that this replica has applied, or one call of an entry that holds several."""

    index: Index
    """The position in the stream, which is the log index. In a strict group, it counts the calls
    that share an entry, and is the command's `ApplyContext.index` unless it waited in line or a
    restore has moved it.
    """
    term: Term
    has_command: bool
    """False for an internal entry: a new leader's no-op, a membership change, or the opening or
    closing of a session.
    """
    command: Any = None
    """The command as it was proposed. A retried session command may appear twice, although it is
    applied only once. A call is also retried if the results of its batch exceed 512 KiB.
    """


@attrs.frozen
class Reset:
    """Marks a gap in a tail: the next entries were compacted into a snapshot, or the position
    is from before a restore or a forced recovery. The stream continues after the snapshot.
    """

    snapshot: EntryId
    """The term and `AppliedEntry.index` of the snapshot's end, after which the stream continues."""


Tailed: TypeAlias = AppliedEntry | Reset


class Tail:
    """An endless async iterator over applied entries, for one task. It need not be closed."""

    def __init__(
        self, first: Index, core: Raft, log: LogStorage, codec: Codec, applier: Applier
    ) -> None:
        if type(first) is not int or first < 1:
            raise ConfigError(f"an entry index must be a positive integer, not {repr_of(first)}")
        self._next = first
        self._core, self._log, self._codec, self._applier = core, log, codec, applier
        self._piece: deque[Tailed] = deque()
        self._guard = LoopGuard()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Tailed:
        """Wait until the next entry is applied, and return it or a `Reset`.

        Raises:
            GroupStoppedError: this replica has stopped.
            NotLeaderError: this replica was removed from the group and receives no more entries.
            StorageError: the log cannot be read.

        *Cancellation:* no entry is lost.
        """
        self._guard.check()
        if self._piece:
            await trio.lowlevel.checkpoint()
        while not self._piece:
            await self._read_piece()
        tailed = self._piece.popleft()
        self._next = (
            tailed.index if isinstance(tailed, AppliedEntry) else tailed.snapshot.index
        ) + 1
        return tailed

    def take_ready(self) -> list[Tailed]:
        """Return the buffered items that follow the last result of `__anext__`, without waiting."""
        ready = [*self._piece]
        self._piece.clear()
        return ready

    async def _read_piece(self) -> None:
        applier = self._applier
        # A received snapshot is on disk before the state machine has restored it.
        await applier.wait_applied(self._core.snapshot.index)
        # Use the applier's index, which may be ahead of the core's.
        log, snapshot, applied = self._core.log, self._core.snapshot, applier.applied_index
        numbers = applier.positions
        first = numbers.index_of(self._next)
        if applied < max(first, snapshot.index):
            await applier.wait_applied(applied + 1)  # one entry may hold many numbers
            return
        if first == log.start.index == 1:  # it is never a command, so nothing was lost
            self._piece.append(AppliedEntry(1, log.start.term, False))
            return
        if first <= max(log.start.index, numbers.horizon):
            self._piece.append(Reset(EntryId(snapshot.term, numbers.last_of(snapshot.index))))
            return
        last = min(applied, first + _PIECE_ENTRIES - 1)
        ends = [*map(numbers.last_of, range(first - 1, last + 1))]
        if first > log.evicted_index:
            entries, _ = log.slice(first, _PIECE_BYTES, last - first + 1)
        else:
            entries = await self._log.read(LoadEntries(None, first, last, _PIECE_BYTES))
        described = chain.from_iterable(map(self._describe, entries, ends, ends[1:]))
        if applier.walkable and any(len(each.payload) > LONG_BYTES for each in entries):
            self._piece.extend(await in_thread(partial(list[Tailed], described)))
        else:
            self._piece.extend(described)

    def _describe(self, entry: Entry, before: int, last: int) -> Iterator[Tailed]:
        """Yield the unread items of an entry, whose numbers follow `before` up to `last`."""
        logged = original(entry)
        if last > before + 1 and boundary_in(logged):
            yield Reset(EntryId(entry.term, last))  # a lost history may have used these numbers
            return
        commands = _commands_in(logged)
        if len(commands) > last - before:
            commands = []  # the batch of an expired session is rejected as a whole
        for number, command in zip_longest(range(before + 1, last + 1), commands):
            if number < self._next:
                continue
            if command is None:
                yield AppliedEntry(number, entry.term, False)
            else:
                yield AppliedEntry(number, entry.term, True, self._codec.decode(command))


def _commands_in(entry: Entry) -> list[bytes]:
    if entry.kind is EntryKind.COMMAND:
        return [entry.payload]
    if entry.kind is not EntryKind.SESSION or (command := command_of(entry.payload)) is None:
        return []
    batch = decode_batch(command) if is_batch(entry.payload) else None
    return [*batch.values()] if batch else [command]

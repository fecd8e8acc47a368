"""What a replica tells its users: the status of the group, and the entries that it has applied.

**Status.** `describe` makes a `GroupStatus` from what the parts of the replica say at one moment.

**Tail.** A `Tail` is a stream of what the replica has applied, entry by entry. It never skips an
entry in silence:

- The group keeps nothing for a reader. The reader has a place in the log, and reads the next piece
  from the log when it is asked for an entry. So a slow reader costs nothing.
- A slow reader loses only the entries that the log has cut off meanwhile. The stream then yields a
  `Reset`, and goes on after the snapshot that holds the lost entries.

The parts, in this order: `GroupStatus`, `describe`, what a stream yields (`AppliedEntry`, `Reset`),
and `Tail`.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final, Self, TypeAlias

import attrs
import trio

from .._errors import ConfigError, repr_of
from .._machine import Codec
from .._types import EntryId, GroupId, Index, NodeId, Term
from ..core import Entry, EntryKind, LoadEntries, Raft, Role
from ..observe import ReplicaDiffers, ReplicasDisagree
from ..sessions import LoopGuard, command_of
from ..storage import LogStorage
from ._applier import Applier
from ._problems import find_warnings

if TYPE_CHECKING:
    from ._driver import Driver


@attrs.frozen(kw_only=True)
class GroupStatus:
    """One replica at one moment, as it sees itself."""

    group_id: GroupId
    incarnation: int
    role: Role
    term: Term
    vote: NodeId | None
    """The node voted for in `term`, or None."""
    leader: NodeId | None
    """The node that leads, as far as this replica knows."""
    replica: EntryId
    """This replica's number: the entry that added it. 0@0 for a replica that the group began with,
    and while the replica waits to hear its number.
    """
    voters: frozenset[NodeId]
    """The voters. While a change is under way: those that shall vote when it is complete."""
    learners: frozenset[NodeId]
    """The learners, including voters that shall be learners when the change is complete."""
    outgoing: frozenset[NodeId]
    """The voters before a change that needs two quorums, while that change is under way. Empty
    otherwise.
    """
    replicas: dict[NodeId, EntryId]
    """The replica number of each member."""
    configuration_index: Index
    """The index of the entry that put these members in force; 0 for the first members."""
    is_removed: bool
    """This replica is no longer a member of the group. `remove_group` deletes it. It takes part
    again by itself if it is added again.
    """
    transfer_target: NodeId | None
    """Leader only: the node that leadership is being handed over to."""
    first_index: Index
    """The first index that is still in the log; one more than `last_index` if the whole log was cut
    off.
    """
    last_index: Index
    persisted_index: Index
    """Entries up to this index are durable on this node."""
    commit_index: Index
    applied_index: Index
    """The machine shows all entries up to this index. After a start, that takes until it is
    restored from its snapshot.
    """
    match: dict[NodeId, Index]
    """Leader only: up to which index each member is known to hold the log durably."""
    applied: dict[NodeId, Index]
    """Leader only: the applied index of each other member, as the member last reported it. The
    member is usually a few commands further by now.
    """
    waiting: int
    """Proposals in the log that have no answer yet."""
    held: int
    """Leader only: commands that wait because the machine is too slow. They are not in the log yet,
    and get `BusyError` after five seconds.
    """
    delay: float
    """Seconds that the machine needs for the commands that this leader has taken or holds. If the
    machine has had work for longer than that without getting on: for how many seconds. Then it
    hangs, or one command takes that long.
    """
    calls: int
    """Calls of the replicated object, and commands of sessions, that have no answer yet on this
    node.
    """
    calls_wait_for: str
    """Why some of these calls were turned away. They are repeated by themselves. Empty: none was
    turned away.
    """
    memory_bytes: int
    """Roughly how many bytes the entries in memory take up."""
    snapshot: EntryId
    """The newest snapshot on this node's disk; 0@0: there is none."""
    snapshot_running_since: float | None
    """When the snapshot that is being taken was begun, on Trio's clock. If that is long ago, the
    machine's code hangs, and the log grows.
    """
    snapshot_failure: BaseException | None = attrs.field(repr=repr_of)
    """Why the last snapshot could not be taken; None if it could."""
    astray: dict[NodeId, ReplicaDiffers]
    """Replicas whose state differs from a majority's. The leader lists all of them, another replica
    only itself.
    """
    disagreement: ReplicasDisagree | None
    """In what the replicas differ when no majority agrees: the machine is not deterministic. None:
    no such difference is known.
    """
    mismatches: dict[NodeId, str]
    """The nodes whose replicas and this one take nothing from each other, and why: they were begun
    as two groups, or a term is damaged.
    """
    failure: BaseException | None = attrs.field(repr=repr_of)
    """Why the group stopped by itself on this node, or None."""
    explanation: str | None
    """Why the group cannot commit or answer, with the next step (`RaftGroup.explain`). None: it
    can.
    """
    warnings: tuple[str, ...] = ()
    """What should be fixed although the group works, such as a nearly full quota: one sentence
    each, the worst first.
    """
    feature_level: int = 0
    """Which revision of the library's rules the group follows, as far as this replica has applied
    the log. It rises when all members support more. Always 0 unless the state machine is a
    `Replicated`.
    """


def describe(driver: Driver, explanation: str | None) -> GroupStatus:
    """Make the status of a replica from what its parts say."""
    key, core, taker = driver.key, driver.core.status(), driver.taker
    backlog, agreement, retries = (
        driver.backlog,
        driver.agreement_if_created,
        driver.retries_if_created,
    )
    configuration = core.configuration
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
        applied_index=driver.applier.applied_index,
        match=core.match,
        applied=core.applied,
        feature_level=driver.applier.level,
        waiting=len(driver.proposals),
        held=backlog.held,
        delay=backlog.delay,
        calls=0 if retries is None else retries.calls,
        calls_wait_for="" if retries is None else retries.reason,
        memory_bytes=core.memory_bytes,
        snapshot=core.snapshot,
        snapshot_running_since=taker.running_since,
        snapshot_failure=taker.failure,
        astray={} if agreement is None else dict(agreement.astray),
        disagreement=None if agreement is None else agreement.disagreement,
        mismatches=core.mismatches,
        failure=driver.failure,
        explanation=explanation,
        warnings=tuple(text for _, text in find_warnings(driver)),
    )


_PIECE_ENTRIES: Final = 256
"""The most entries that a tail reads from the log at once."""
_PIECE_BYTES: Final = 256 << 10
"""The most bytes of a piece. A larger entry is a piece by itself."""


@attrs.frozen
class AppliedEntry:
    """One entry of the log that this replica has applied."""

    index: Index
    term: Term
    has_command: bool
    """False: the entry is the group's own: a new leader, a change of members, or a session that
    begins or ends.
    """
    command: Any = None
    """The command as it was proposed. A command of a client's session may be in the log twice, and
    is applied once.
    """


@attrs.frozen
class Reset:
    """The log no longer has the next entries. Their effect is in the snapshot, and the stream goes
    on after it.
    """

    snapshot: EntryId
    """The last entry in the snapshot. The next entry in the stream is the one after it."""


Tailed: TypeAlias = AppliedEntry | Reset


class Tail:
    """An endless iterator over the applied entries, for one task. It needs no closing."""

    def __init__(
        self, first: Index, core: Raft, log: LogStorage, codec: Codec, applier: Applier
    ) -> None:
        if type(first) is not int or first < 1:
            raise ConfigError(
                f"the index of an entry is a whole number from 1, not {repr_of(first)}"
            )
        self._next = first
        self._core, self._log, self._codec, self._applier = core, log, codec, applier
        self._piece: deque[Tailed] = deque()
        self._home = LoopGuard()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Tailed:
        """Return the next entry, or a `Reset`. Waits until the entry is applied.

        Raises:
            GroupStoppedError: this replica has stopped.
            NotLeaderError: this replica was removed from the group, and gets no further entries.
            StorageError: the log cannot be read.

        *Cancellation:* nothing is skipped.
        """
        self._home.check()
        if self._piece:
            await trio.lowlevel.checkpoint()
        while not self._piece:
            await self._applier.wait_applied(self._next)
            await self._read_piece()
        tailed = self._piece.popleft()
        self._next = (
            tailed.index if isinstance(tailed, AppliedEntry) else tailed.snapshot.index
        ) + 1
        return tailed

    def take_ready(self) -> list[Tailed]:
        """Return what can be had without waiting, behind what `__anext__` has returned."""
        ready = [*self._piece]
        self._piece.clear()
        return ready

    async def _read_piece(self) -> None:
        log = self._core.log
        # NB: `applied_index` is the applier's, which may be ahead of what the core has been told.
        last = min(self._applier.applied_index, self._next + _PIECE_ENTRIES - 1)
        entries: tuple[Entry, ...] = ()
        if self._next > log.evicted_index:
            entries, _ = log.slice(self._next, _PIECE_BYTES, last - self._next + 1)
        elif self._next > log.start.index:
            entries = await self._log.read(LoadEntries(None, self._next, last, _PIECE_BYTES))
        if entries:
            self._piece.extend(map(self._describe, entries))
        elif self._next <= log.start.index:
            snapshot = self._core.snapshot
            # A snapshot that was just received is on the disk before it is in the machine.
            await self._applier.wait_applied(snapshot.index)
            self._piece.append(Reset(snapshot))

    def _describe(self, entry: Entry) -> AppliedEntry:
        command = command_of(entry.payload) if entry.kind is EntryKind.SESSION else entry.payload
        if entry.kind in (EntryKind.COMMAND, EntryKind.SESSION) and command is not None:
            return AppliedEntry(entry.index, entry.term, True, self._codec.decode(command))
        return AppliedEntry(entry.index, entry.term, False)

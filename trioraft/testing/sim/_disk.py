"""The simulated disk and state machine.

**The disk** batches writes like the real log:

- Writes from all groups are queued. Whenever the disk is idle, the whole queue becomes one batch.
- When its sync completes, the whole batch is durable, and each group is notified once. Batches
  complete in order.
- A compaction is written like anything else, but without a notification.

**A crash** loses the queue. Of the batch in flight, each group keeps an arbitrary prefix of its
writes. That is what per-group logs allow; the shared log keeps or loses a batch as a whole. A
single write is atomic, including its term, vote, installed snapshot and entries.

Snapshot files and the state of a durable state machine are synced independently of the log, so they
can become durable before or after the log refers to them.

**The state machine** is a few registers behind the real session table. The payload ``c17k2----`` is
command number 17, which writes register 2. Command numbers are unique. A command's result is its
position, from 1, among the commands that took effect. The state machine also keeps every entry that
it applied, so that checkers can verify snapshots.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol, TypeAlias

import attrs

from ..._errors import InvariantError
from ..._types import NOTHING, EntryId, GroupId, Index, Member, Millis, Term
from ...core import (
    Compaction,
    Configuration,
    Durable,
    Entry,
    EntryKind,
    HardState,
    InstallSnapshot,
    LoadEntries,
    Outline,
    decode_configuration,
)
from ...sessions._session_table import SessionTable

Result: TypeAlias = "tuple[Any, Exception | None]"
"""The result of applying an entry, and the error if it failed."""


class Command(NamedTuple):
    """A write to one register."""

    number: int
    key: int

    def encode(self, size: int) -> bytes:
        """Return the entry payload, padded to at least `size` bytes."""
        return f"c{self.number}k{self.key}-".encode().ljust(size, b"-")

    @classmethod
    def decode(cls, payload: bytes) -> Command:
        """Parse an entry payload.

        Raises:
            ValueError: `payload` is not a command.
        """
        number, key = payload[1 : payload.index(b"-")].split(b"k")
        return cls(int(number), int(key))


class Snapshot(NamedTuple):
    """The contents of a snapshot file."""

    at: EntryId
    configuration: Configuration
    history: tuple[Entry, ...]
    """All entries that the state machine has applied."""
    records: tuple[Any, ...] = ()
    """The session table's records, followed by `registers`, `places` and `effects`."""

    def __str__(self) -> str:
        return f"{self.at} {self.configuration}"


@attrs.define(eq=False)
class SimulatedMachine:
    """The state machine of a simulated replica."""

    history: list[Entry] = attrs.Factory(list)
    registers: dict[int, int] = attrs.Factory(dict)
    """The number of the last command that wrote each register, by key."""
    places: dict[int, int] = attrs.Factory(dict)
    """The position at which each command took effect, by command number."""
    effects: int = 0
    """How many times a command has taken effect."""
    sessions: SessionTable = attrs.Factory(lambda: SessionTable(()))

    @classmethod
    def replayed(cls, history: Iterable[Entry]) -> SimulatedMachine:
        """Return a state machine that has applied `history`."""
        machine = cls()
        for entry in history:
            machine.apply(entry)
        return machine

    @classmethod
    def restored(cls, snapshot: Snapshot) -> SimulatedMachine:
        # NB: the session table keeps and mutates its records, so give it copies.
        records: Iterator[Any] = iter(
            [
                [*one[:2], dict(one[2]), one[3]] if type(one) is list else one
                for one in snapshot.records
            ]
        )
        sessions = SessionTable(()).restored(records)
        return cls(
            list(snapshot.history),
            dict(next(records)),
            dict(next(records)),
            next(records),
            sessions,
        )

    @property
    def index(self) -> Index:
        """The index of the last applied entry."""
        return len(self.history)

    def apply(self, entry: Entry) -> Result:
        """Apply the next entry."""
        self.history.append(entry)
        if entry.kind is EntryKind.COMMAND:
            return self._run(entry.payload)
        if entry.kind is EntryKind.SESSION:
            return self.sessions.apply(entry.index, entry.payload, self._run)
        return None, None

    def _run(self, payload: bytes) -> Result:
        command = Command.decode(payload)
        self.registers[command.key] = command.number
        self.effects += 1
        self.places[command.number] = self.effects
        return self.effects, None

    def snapshot(self, at: EntryId, configuration: Configuration) -> Snapshot:
        """Return a snapshot of the current state."""
        records = (*self.sessions.records(), dict(self.registers), dict(self.places), self.effects)
        return Snapshot(at, configuration, tuple(self.history), records)


@attrs.define(eq=False)
class LogWindow:
    """A log that starts after the entry `start`, with the configuration in effect at each index.

    It models a log on disk, a log that a replica has submitted, or the expected log of a storage.
    It is deliberately independent of the core's log, so that they cannot share a bug.
    """

    start: EntryId = NOTHING
    entries: list[Entry] = attrs.field(factory=list)
    configurations: list[tuple[Index, Configuration]] = attrs.field(
        factory=lambda: [(0, Configuration(()))]
    )
    """The configuration in effect at `start`, then each later one, with their indexes."""
    time: Millis = 0
    """The time of the last written entry or installed snapshot."""

    def copy(self) -> LogWindow:
        return LogWindow(self.start, list(self.entries), list(self.configurations), self.time)

    @property
    def last_index(self) -> Index:
        return self.start.index + len(self.entries)

    @property
    def last(self) -> EntryId:
        return self.entries[-1].id if self.entries else self.start

    def term_at(self, index: Index) -> Term:
        """Return the term of the entry at `index`, which may be `start`, or 0 if there is none."""
        place = index - self.start.index
        if place == 0:
            return self.start.term
        return self.entries[place - 1].term if 0 < place <= len(self.entries) else 0

    def entry_at(self, index: Index) -> Entry | None:
        place = index - self.start.index
        return self.entries[place - 1] if 0 < place <= len(self.entries) else None

    def behind(self, index: Index, last: Index) -> Sequence[Entry]:
        """Return the entries in ``(index, last]`` that the log has."""
        first = self.start.index
        return self.entries[max(index - first, 0) : max(last - first, 0)]

    def holds(self, entry: Entry) -> bool:
        """Whether the log contains the entry. Compacted entries count as contained."""
        return entry.index < self.start.index or self.term_at(entry.index) == entry.term

    def configuration_at(self, index: Index) -> Configuration:
        return next(
            configuration
            for at, configuration in reversed(self.configurations)
            if at <= max(index, self.configurations[0][0])
        )

    def outline(self) -> Outline:
        runs, newest = [], self.start.term
        for entry in self.entries:
            if entry.term != newest:
                runs.append((entry.index, entry.term))
                newest = entry.term
        return Outline(self.start, runs, self.last_index, self.configurations, self.time)

    def write(self, entries: Sequence[Entry]) -> None:
        """Write `entries`, replacing everything from their first index on.

        Raises:
            InvariantError: the entries start before the log, or would leave a gap.
        """
        if not entries:
            return
        place = entries[0].index - self.start.index - 1
        if not 0 <= place <= len(self.entries):
            raise InvariantError(
                f"a write begins at {entries[0].index}, but the log goes from {self.start.index} to"
                f" {self.last_index}"
            )
        del self.entries[place:]
        while self.configurations[-1][0] >= entries[0].index:
            self.configurations.pop()
        self.entries.extend(entries)
        self.time = entries[-1].time
        for entry in entries:
            if entry.kind is EntryKind.CONFIGURATION:
                self.configurations.append((entry.index, decode_configuration(entry.payload)))

    def compact(self, start: EntryId) -> None:
        """Discard the entries up to and including `start`, unless they are already compacted.

        Raises:
            InvariantError: the log does not contain `start`.
        """
        count = start.index - self.start.index
        if count <= 0:
            return
        if self.term_at(start.index) != start.term:
            raise InvariantError(
                f"a log from {self.start} to {self.last} is compacted to {start}, which it does"
                " not hold"
            )
        self.configurations = [
            (start.index, self.configuration_at(start.index)),
            *self._configurations_behind(start.index),
        ]
        del self.entries[:count]
        self.start = start

    def install(self, at: EntryId, configuration: Configuration, time: Millis = 0) -> None:
        """Install a snapshot. Later entries are kept if the log contains its last entry."""
        self.time = max(self.time, time)
        if at.index >= self.start.index and self.term_at(at.index) == at.term:
            self.compact(at)
        else:
            self.start, self.entries, self.configurations = at, [], [(at.index, configuration)]
        self.configurations[0] = (at.index, configuration)

    def _configurations_behind(self, index: Index) -> list[tuple[Index, Configuration]]:
        return [item for item in self.configurations if item[0] > index]


NOBODY = Member(0)
_NOBODY_YET = Configuration(())


class Write(NamedTuple):
    """One pending write of one group."""

    group: GroupId
    sequence: int
    """0 if the group expects no notification."""
    hard_state: HardState | None = None
    entries: Sequence[Entry] = ()
    install: InstallSnapshot | None = None
    compaction: Compaction | None = None
    me: Member | None = None


@attrs.define(eq=False)
class GroupDisk:
    """The durable state of one replica: what survives a crash."""

    hard_state: HardState = HardState()
    log: LogWindow = attrs.field(factory=LogWindow)
    snapshot: EntryId = NOTHING
    """The newest snapshot that the log refers to."""
    commit: Index = 0
    files: dict[EntryId, Snapshot] = attrs.field(factory=dict)
    """All snapshots on the disk, whether the log refers to them or not."""
    machine: list[Entry] = attrs.field(factory=list)
    """The entries covered by the stored state of a durable state machine."""
    me: Member = NOBODY
    first: Configuration = _NOBODY_YET
    """The group's initial configuration. Empty if this replica joined later."""
    awaits_number: bool = False
    """Whether the replica joined and has not yet learned its number, which will exceed that in
    `me`.
    """
    numbers: set[EntryId] = attrs.field(factory=set)
    """Every replica number that this data has had. Acknowledgements under any of them still hold.
    """
    number: int = 0
    """Distinguishes this data from that of earlier, removed replicas on the same node."""

    def __attrs_post_init__(self) -> None:
        self.numbers.add(self.me.replica)

    def write(self, write: Write) -> None:
        """Make one write durable.

        Raises:
            InvariantError: the write is inconsistent with the disk's contents.
        """
        if write.hard_state is not None:
            self.hard_state = write.hard_state
        if write.me is not None:
            self.me, self.awaits_number = write.me, False
            self.numbers.add(write.me.replica)
        if write.install is not None:
            self._refer_to(write.install.at)
            self.log.install(write.install.at, write.install.configuration, write.install.time)
        self.log.write(write.entries)
        if write.compaction is not None:
            self._compact(write.compaction)

    def _compact(self, compaction: Compaction) -> None:
        if compaction.start.index > compaction.snapshot.index:
            raise InvariantError(
                f"the log is compacted to {compaction.start}, past the snapshot"
                f" {compaction.snapshot}"
            )
        self._refer_to(compaction.snapshot)
        self.log.compact(compaction.start)
        self.commit = max(self.commit, compaction.commit)
        for at in [at for at in self.files if at.index < compaction.snapshot.index]:
            del self.files[at]

    def _refer_to(self, at: EntryId) -> None:
        if at not in self.files:
            raise InvariantError(
                f"the log relies on the snapshot {at}, but the files are {[*map(str, self.files)]}"
            )
        self.snapshot = at

    def read(self, load: LoadEntries) -> tuple[Entry, ...]:
        """Read entries within the limits of `load`, but at least one. Return () if ``load.first``
        has been compacted.
        """
        if load.first <= self.log.start.index:
            return ()
        taken: list[Entry] = []
        left = load.bytes_max
        for entry in self.log.behind(load.first - 1, load.last):
            left -= len(entry.payload)
            if taken and left < 0:
                break
            taken.append(entry)
        return tuple(taken)

    def recover(self, in_memory: int) -> Durable:
        """Return the state that a replica recovers: the log's outline and its last `in_memory`
        entries.
        """
        log = self.log
        return Durable(
            hard_state=self.hard_state,
            entries=tuple(log.entries[max(len(log.entries) - in_memory, 0) :]),
            outline=log.outline(),
            log_bytes=sum(len(entry.payload) for entry in log.entries),
            snapshot=self.snapshot,
            commit=self.commit,
        )


class Scheduler(Protocol):
    """A virtual clock with timers."""

    @property
    def now(self) -> Millis: ...

    def call_in(self, delay: Millis, call: Callable[..., None], *args: object) -> None: ...


class NodeDisk:
    """The disk of one node, with the data of all its groups."""

    def __init__(
        self,
        scheduler: Scheduler,
        generator: random.Random,
        *,
        synced: Callable[[Write, GroupDisk], None],
        told: Callable[[dict[GroupId, int]], None],
    ) -> None:
        """
        Args:
            synced: called for each write when it becomes durable.
            told: called once per batch, with the last durable sequence number of each group.
        """
        self._scheduler = scheduler
        self._random = generator
        self._synced, self._told = synced, told
        self.groups: dict[GroupId, GroupDisk] = {}
        self.barred: dict[GroupId, EntryId] = {}
        """For each group, the highest replica number removed from this node. Numbers up to it are
        never reused.
        """
        self._created = 0
        self.sync_ms: tuple[Millis, Millis] = (1, 3)
        """The range of a sync's duration."""
        self.is_full = False
        self.is_stopped = False
        """True while the process is paused, so that no new batch starts."""
        self._queue: list[Write] = []
        self._batch: list[Write] = []
        self._begun: Millis = 0
        """The start time of the current batch plus 1, or 0 if the disk is idle."""
        self._life = 0
        """Incremented by each crash, to invalidate syncs that were in flight."""

    def group(self, group: GroupId) -> GroupDisk:
        return self.groups.setdefault(group, GroupDisk())

    def create(
        self,
        group: GroupId,
        me: Member,
        configuration: Configuration,
        *,
        awaits_number: bool = False,
    ) -> GroupDisk:
        """Create a replica, removing any earlier replica of the group and its pending writes."""
        self.remove(group)
        self._created += 1
        log = LogWindow(configurations=[(0, configuration)])
        # `configuration` may carry replica numbers, but an initial configuration has none.
        first = attrs.evolve(configuration, replicas={})
        disk = GroupDisk(
            log=log, me=me, first=first, awaits_number=awaits_number, number=self._created
        )
        self.groups[group] = disk
        return disk

    def remove(self, group: GroupId) -> None:
        """Remove a replica's data, and record its number in `barred`."""
        removed = self.groups.pop(group, None)
        if removed is not None:
            self.barred[group] = max(self.barred.get(group, NOTHING), removed.me.replica)
        self._queue = [write for write in self._queue if write.group != group]
        self._batch = [write for write in self._batch if write.group != group]

    def write(self, write: Write) -> None:
        self._queue.append(write)
        self.begin()

    def begin(self) -> None:
        """Start a batch of all queued writes, unless the disk is busy, full or stopped."""
        if self._begun or not self._queue or self.is_full or self.is_stopped:
            return
        self._batch, self._queue = self._queue, []
        self._begun = self._scheduler.now + 1
        low, high = self.sync_ms
        self._scheduler.call_in(
            low if low == high else self._random.randint(low, high), self._finish, self._life
        )

    def _finish(self, life: int) -> None:
        if life != self._life:
            return
        self._begun = 0
        if self.is_full:
            # The disk filled up during the batch. Requeue its writes ahead of newer ones, to be
            # retried when there is space.
            self._queue, self._batch = self._batch + self._queue, []
            return
        batch, self._batch = self._batch, []
        newest: dict[GroupId, int] = {}
        for write in batch:
            self._make_durable(write)
            if write.sequence:
                newest[write.group] = write.sequence
        self._told(newest)
        if life == self._life:
            self.begin()

    def _make_durable(self, write: Write) -> None:
        disk = self.group(write.group)
        disk.write(write)
        self._synced(write, disk)

    def sync_age(self) -> Millis:
        """Return how long the current batch has been in flight, or 0 if the disk is idle."""
        return self._scheduler.now + 1 - self._begun if self._begun else 0

    def crash(self) -> None:
        """Lose the queue, and all but a random prefix of each group's writes in flight."""
        kept = {
            group: self._random.choice((0, 0, 1, len(self._batch)))
            for group in sorted({write.group for write in self._batch})
        }
        for write in self._batch:
            if kept[write.group] > 0:
                kept[write.group] -= 1
                self._make_durable(write)
        self._queue, self._batch = [], []
        self.is_stopped = False
        self._begun = 0
        self._life += 1

"""The state of simulated replicas: what a node has on its disk, and the state machine.

**The disk** takes time, and loses what was not synced. It works like the real committer:

- The writes of all groups wait in a queue. Whenever the disk is idle, the whole queue becomes one
  batch.
- When the sync of a batch ends, the whole batch is durable at once, and each group is told once.
  Batches never overtake each other.
- A cut of the log (`Compaction`) is a write like any other, but no group is told of it.

**A crash** loses the queue, which is only in memory. Of the batch in flight, each group keeps
*some* prefix of its writes: none, a few or all. The shared log allows less: there, a batch is kept
or lost as a whole, for all groups. A log for each group allows this. A single write stays whole:
term and vote, the snapshot that is installed, and the entries of one `Ready` are one record.

Files of snapshots, and the state of a machine that stores it by itself, have syncs of their own.
They are durable from one moment to the next, before or after the log refers to them.

**The state machine** is a few registers behind the real table of sessions. A command reads
``c17k2----``: write number 17, to register 2. No two commands have the same number. The result of a
command is its place among all commands that have taken effect in the group, counted from 1. A
machine also keeps all entries that it was ever given, so that checkers can tell whether a snapshot
is right.

The parts, in this order: the state machine (`Command`, `Snapshot`, `SimulatedMachine`), the log
(`LogWindow`), one replica's disk (`Write`, `GroupDisk`), and one node's disk (`NodeDisk`).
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
"""The result of an entry, and its error if it has failed."""


class Command(NamedTuple):
    """A write to one register."""

    number: int
    key: int

    def encode(self, size: int) -> bytes:
        """Return the payload of an entry: at least `size` bytes."""
        return f"c{self.number}k{self.key}-".encode().ljust(size, b"-")

    @classmethod
    def decode(cls, payload: bytes) -> Command:
        """
        Raises:
            ValueError: `payload` is not a command.
        """
        number, key = payload[1 : payload.index(b"-")].split(b"k")
        return cls(int(number), int(key))


class Snapshot(NamedTuple):
    """The file of a snapshot."""

    at: EntryId
    configuration: Configuration
    history: tuple[Entry, ...]
    """All entries that the machine was ever given."""
    records: tuple[Any, ...] = ()
    """The records of the table of sessions, then `registers`, `places` and `effects` of the
    machine.
    """

    def __str__(self) -> str:
        return f"{self.at} {self.configuration}"


@attrs.define(eq=False)
class SimulatedMachine:
    """The state of a replica, and how an entry changes it."""

    history: list[Entry] = attrs.Factory(list)
    registers: dict[int, int] = attrs.Factory(dict)
    """The number of the last command that wrote to each register, by key."""
    places: dict[int, int] = attrs.Factory(dict)
    """The commands that have taken effect: the place of each, by its number."""
    effects: int = 0
    """How many times a command has taken effect."""
    sessions: SessionTable = attrs.Factory(lambda: SessionTable(()))

    @classmethod
    def replayed(cls, history: Iterable[Entry]) -> SimulatedMachine:
        """Make a machine that was given these entries."""
        machine = cls()
        for entry in history:
            machine.apply(entry)
        return machine

    @classmethod
    def restored(cls, snapshot: Snapshot) -> SimulatedMachine:
        # NB: the table of sessions keeps and changes the records that it is made of, so it gets
        # copies.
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
        """The index of the last entry that the machine was given."""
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
        """Make a snapshot of the present state."""
        records = (*self.sessions.records(), dict(self.registers), dict(self.places), self.effects)
        return Snapshot(at, configuration, tuple(self.history), records)


@attrs.define(eq=False)
class LogWindow:
    """A log that begins behind the entry `start`: the log on a disk, the log that a replica has
    handed out, or the one that a storage should have. It also knows which configuration is in force
    at each index.

    It is written separately from the log of the core, and more simply, so that a mistake there is
    not repeated here.
    """

    start: EntryId = NOTHING
    entries: list[Entry] = attrs.field(factory=list)
    configurations: list[tuple[Index, Configuration]] = attrs.field(
        factory=lambda: [(0, Configuration(()))]
    )
    """The configuration in force at `start`, then those of the entries, each with its index."""
    time: Millis = 0
    """The time of the last entry that was written, or of a snapshot that was installed."""

    def copy(self) -> LogWindow:
        return LogWindow(self.start, list(self.entries), list(self.configurations), self.time)

    @property
    def last_index(self) -> Index:
        return self.start.index + len(self.entries)

    @property
    def last(self) -> EntryId:
        return self.entries[-1].id if self.entries else self.start

    def term_at(self, index: Index) -> Term:
        """The term of the entry at `index`, or of `start`; 0: neither is at `index`."""
        place = index - self.start.index
        if place == 0:
            return self.start.term
        return self.entries[place - 1].term if 0 < place <= len(self.entries) else 0

    def entry_at(self, index: Index) -> Entry | None:
        place = index - self.start.index
        return self.entries[place - 1] if 0 < place <= len(self.entries) else None

    def behind(self, index: Index, last: Index) -> Sequence[Entry]:
        """The entries in ``(index, last]``, as far as the log has them."""
        first = self.start.index
        return self.entries[max(index - first, 0) : max(last - first, 0)]

    def holds(self, entry: Entry) -> bool:
        """Whether the log has the entry. An entry from before `start` counts as well: it was cut
        off, and is in a snapshot.
        """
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
        """Put `entries` at their indexes. They replace all entries from the first one's index on.

        Raises:
            InvariantError: the entries begin before the log, or would leave a hole.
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
        """Cut off the entries up to and including `start`. Does nothing if they are cut off
        already.

        Raises:
            InvariantError: the log does not hold `start`.
        """
        count = start.index - self.start.index
        if count <= 0:
            return
        if self.term_at(start.index) != start.term:
            raise InvariantError(
                f"a log from {self.start} to {self.last} is cut at {start}, which it does not hold"
            )
        self.configurations = [
            (start.index, self.configuration_at(start.index)),
            *self._configurations_behind(start.index),
        ]
        del self.entries[:count]
        self.start = start

    def install(self, at: EntryId, configuration: Configuration, time: Millis = 0) -> None:
        """Let the log begin behind a snapshot. The entries after the snapshot stay if the log holds
        the last entry in the snapshot.
        """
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
    """One write of one group on its way to the disk."""

    group: GroupId
    sequence: int
    """0: no group waits for this write."""
    hard_state: HardState | None = None
    entries: Sequence[Entry] = ()
    install: InstallSnapshot | None = None
    compaction: Compaction | None = None
    me: Member | None = None


@attrs.define(eq=False)
class GroupDisk:
    """What one replica has on its node's disk, and so what a crash leaves of it."""

    hard_state: HardState = HardState()
    log: LogWindow = attrs.field(factory=LogWindow)
    snapshot: EntryId = NOTHING
    """The newest snapshot that the log refers to."""
    commit: Index = 0
    files: dict[EntryId, Snapshot] = attrs.field(factory=dict)
    """All snapshots on the disk, whether the log refers to them or not."""
    machine: list[Entry] = attrs.field(factory=list)
    """The entries in the state that a durable machine has stored by itself."""
    me: Member = NOBODY
    first: Configuration = _NOBODY_YET
    """The group's first configuration. It has no members if this replica joined later."""
    awaits_number: bool = False
    """The replica joined, and does not know its number yet. The number will be higher than the one
    in `me`.
    """
    numbers: set[EntryId] = attrs.field(factory=set)
    """All numbers that the replica has ever had. What it promised under any of them is kept here.
    """
    number: int = 0
    """Tells this data from that of earlier replicas on the same node, which is gone as a whole."""

    def __attrs_post_init__(self) -> None:
        self.numbers.add(self.me.replica)

    def write(self, write: Write) -> None:
        """Make one write durable.

        Raises:
            InvariantError: the write does not fit what is on the disk.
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
                f"the log is cut at {compaction.start}, behind the snapshot {compaction.snapshot}"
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
        """Read the entries from ``load.first`` on: as many as the limits of `load` allow, but at
        least one. Return () if the log begins later.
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
        """Return what a replica finds when it starts. It gets the last `in_memory` entries
        themselves, and of the others only the outline.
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
    """Keeps virtual time, and calls functions at a later time."""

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
            synced: called for each write at the moment at which the write is durable.
            told: called once per batch with each group's newest durable sequence.
        """
        self._scheduler = scheduler
        self._random = generator
        self._synced, self._told = synced, told
        self.groups: dict[GroupId, GroupDisk] = {}
        self.barred: dict[GroupId, EntryId] = {}
        """The highest replica number that was removed here, for each group. No number up to this
        one is used again.
        """
        self._created = 0
        self.sync_ms: tuple[Millis, Millis] = (1, 3)
        """The shortest and the longest time that one sync takes."""
        self.is_full = False
        self.is_stopped = False
        """True while the process is paused: no new batch is begun."""
        self._queue: list[Write] = []
        self._batch: list[Write] = []
        self._begun: Millis = 0
        """When the present batch was begun, plus 1; 0: the disk is idle."""
        self._life = 0
        """Rises with each crash, so that a sync of an earlier life has no effect."""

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
        """Make the data of a new replica. The data of an older replica of the group is removed, and
        its unfinished writes with it.
        """
        self.remove(group)
        self._created += 1
        log = LogWindow(configurations=[(0, configuration)])
        # The members may have replica numbers now. All of them were there when the group began, so
        # the first configuration has no numbers.
        first = attrs.evolve(configuration, replicas={})
        disk = GroupDisk(
            log=log, me=me, first=first, awaits_number=awaits_number, number=self._created
        )
        self.groups[group] = disk
        return disk

    def remove(self, group: GroupId) -> None:
        """Remove all that a replica has here, except for its number, which is kept in `barred`."""
        removed = self.groups.pop(group, None)
        if removed is not None:
            self.barred[group] = max(self.barred.get(group, NOTHING), removed.me.replica)
        self._queue = [write for write in self._queue if write.group != group]
        self._batch = [write for write in self._batch if write.group != group]

    def write(self, write: Write) -> None:
        self._queue.append(write)
        self.begin()

    def begin(self) -> None:
        """Begin a batch of all that is queued, unless the disk is busy, full or stopped."""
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
            # The disk became full during the batch. The writes stay, in front of those that came
            # later, and are tried again when there is space.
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
        """For how long the present batch has been under way; 0: the disk is idle."""
        return self._scheduler.now + 1 - self._begun if self._begun else 0

    def crash(self) -> None:
        """Lose what was not synced: the queue, and the batch in flight except for some prefix of
        each group's writes.
        """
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

"""A row: all that the log says of one group, except the entries themselves.

Each kind of segment has its effect here, as one method of `Row`. Recovery applies what it reads,
and the committer what it has just written, in the same order. So what a running node knows is
always what a restart would find. A segment that says something impossible raises `BadBytesError`.
The row cannot be relied upon then, and the caller knows where in the log the segment was.

The row knows the term (`Row.outline`) and the *place* of each entry. A place is an extent of a log
file, or a file at rest in the group's own directory. In a row that comes from a checkpoint, some
entries have no place at first: they were in older files, and were carried into newer ones later in
the log. At the end of a recovery each entry has a place, or the group is refused.

The parts: `Extents`, the places in log files; `Tombstone` and `AtRest`; `Row`; and
`Configurations`, which keeps equal configurations as one object.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

import attrs

from .._errors import REPLACE_REPLICA, GroupNotFoundError, StorageError
from .._types import (
    NEVER,
    NOTHING,
    EntryId,
    GroupId,
    GroupKey,
    Index,
    Member,
    Millis,
    NodeId,
    Term,
)
from ..core import (
    BadConfigurationError,
    Configuration,
    Durable,
    HardState,
    Outline,
    decode_configuration,
)
from ._contract import EVERY_NUMBER, GroupRecord, RecoveredGroup
from ._log_file import BadBytesError


class Extent(NamedTuple):
    """Records in a log file. The entries from `first` to `last` count."""

    first: Index
    last: Index
    file: int
    """The number of the log file."""
    offset: int
    """Where in the file the records start."""
    length: int
    """The bytes of the records."""


_WIDTH: Final = len(Extent._fields)
_EXTENT: Final = struct.Struct(f"{_WIDTH}Q")  # NB: an array takes bytes faster than numbers


class Extents:
    """Where a group's entries are in the log files: one extent for each piece that was written.

    A node's log may hold a million small writes, and a node very many groups. So the extents of a
    group are plain numbers in one array, not objects. They are in the order of their entries, and
    no two share an entry.

    Some records of an extent may not count: entries that were cut off at either end, or moved out
    of the middle. A reader passes over everything that is not between `first` and `last`.
    """

    __slots__ = ("_numbers",)

    def __init__(self) -> None:
        self._numbers = array("Q")

    def __len__(self) -> int:
        return len(self._numbers) // _WIDTH

    def __getitem__(self, position: int) -> Extent:
        return Extent._make(self._numbers[_WIDTH * position : _WIDTH * (position + 1)])

    def append(self, first: Index, last: Index, file: int, offset: int, length: int) -> None:
        """Add an extent behind all others."""
        self._numbers.frombytes(_EXTENT.pack(first, last, file, offset, length))

    def insert(self, extent: Extent) -> None:
        """Add an extent whose entries have no other place here. Call `vacate` first."""
        position = _WIDTH * self.position_of(extent.first)
        self._numbers[position:position] = array("Q", extent)

    def vacate(self, first: Index, last: Index) -> None:
        """Drop the entries from `first` to `last`: they were cut off, or have another place."""
        numbers, low = self._numbers, self.position_of(first)
        high = bisect_right(
            range(len(self)), last, lo=low, key=lambda position: numbers[_WIDTH * position]
        )
        if low < high:
            rest = array("Q")
            if (extent := self[low]).first < first:
                rest.extend(extent._replace(last=first - 1))
            if (extent := self[high - 1]).last > last:
                rest.extend(extent._replace(first=last + 1))
            numbers[_WIDTH * low : _WIDTH * high] = rest

    def is_in(self, file: int) -> bool:
        """Return whether any extent is in that file."""
        return file in self._numbers[2::_WIDTH]

    def in_file(self, file: int) -> list[Extent]:
        """Return the extents in one file."""
        files = self._numbers[2::_WIDTH]
        return [self[position] for position, its_file in enumerate(files) if its_file == file]

    def position_of(self, index: Index) -> int:
        """Return the position of the extent that has the entry, or of the first extent behind
        the entry; `len` if there is none.
        """
        numbers = self._numbers
        if numbers and numbers[1 - _WIDTH] < index:
            return len(self)  # nearly always
        return bisect_left(
            range(len(self)), index, key=lambda position: numbers[_WIDTH * position + 1]
        )

    def count(self) -> int:
        """Return how many entries have a place here."""
        return sum(self._numbers[1::_WIDTH]) - sum(self._numbers[::_WIDTH]) + len(self)

    def bytes(self) -> int:
        """Return the bytes of all records, including records that were cut off an extent."""
        return sum(self._numbers[4::_WIDTH])

    def longest(self) -> int:
        """Return the bytes of the largest extent."""
        return max(self._numbers[4::_WIDTH], default=0)


class Tombstone(NamedTuple):
    """What is left of a group that was removed. The greater of two tombstones bars more."""

    key: GroupKey
    barred: EntryId
    """Replica numbers of that incarnation up to this one are never used again."""


class SegmentFileRange(NamedTuple):
    """A file of entries in a group's own directory. The entries from `first` to `last` count."""

    origin: Index
    """The first entry in the file, after which the file is named. `first` is larger once the log
    was cut.
    """
    first: Index
    last: Index
    size: int
    """The bytes of the whole file."""

    @property
    def name(self) -> str:
        return f"{self.origin}.log"


class GroupMetadata:
    """What is known of one group, be it living, removed or damaged."""

    __slots__ = (
        *("group_id", "key", "me", "record", "hard_state", "outline", "commit", "snapshot"),
        *("segment_files", "failure", "is_repaired", "_extents"),
    )

    def __init__(
        self,
        group_id: GroupId,
        key: GroupKey | None = None,
        me: Member | None = None,
        record: GroupRecord | None = None,
    ) -> None:
        self.group_id = group_id
        self.key = key
        """The group that lives here or was removed; None: only damage is known of it."""
        self.me = me
        """This node with the newest number of its replica. In a tombstone: with the highest
        number that is barred.
        """
        self.record = record
        """None: the group was removed, or is not known."""
        self.hard_state = HardState()
        self.outline = Outline()
        """If it names no configuration, that of `record` is in force."""
        self.commit: Index = 0
        self.snapshot: EntryId = NOTHING
        self.segment_files: tuple[SegmentFileRange, ...] = ()
        """The files at rest, in rising order. An entry that counts has one place only: no two
        files share it, nor do a file and an extent.
        """
        self.failure: StorageError | None = None
        self.is_repaired = False
        """The tombstone of this group, or of the life before this one, came after the last
        damage that named no group.
        """
        self._extents: Extents | None = None

    @classmethod
    def live(cls, record: GroupRecord) -> GroupMetadata:
        return cls(record.key.group_id, record.key, record.me, record)

    @classmethod
    def removed(cls, tombstone: Tombstone, node_id: NodeId) -> GroupMetadata:
        return cls(tombstone.key.group_id, tombstone.key, Member(node_id, tombstone.barred))

    @property
    def is_live(self) -> bool:
        return self.record is not None and self.failure is None

    @property
    def tombstone(self) -> Tombstone | None:
        return (
            Tombstone(self.key, self._number)
            if self.record is None and self.key is not None
            else None
        )

    def recovered(self) -> RecoveredGroup:
        """Return the group as `MultiRaftStorage.recovered` shows it."""
        if self.failure is not None:
            return RecoveredGroup(self.group_id, self.record, failure=self.failure)
        if self.record is None:
            return RecoveredGroup(self.group_id, tombstone=self.key, barred=self._number)
        return RecoveredGroup(self.group_id, self.record, self.durable)

    def durable(self) -> Durable:
        """Return the state with which the replica starts."""
        return Durable(
            hard_state=self.hard_state,
            entries=(),
            outline=self.outline.copy(),
            log_bytes=self._bytes(),
            largest_write=0 if self._extents is None else self._extents.longest(),
            snapshot=self.snapshot,
            commit=self.commit,
        )

    def fail(self, failure: StorageError) -> None:
        """Refuse the group. From now on nothing of it counts, except a tombstone. The first
        failure stays, and so does what is known of the identity of the group.
        """
        if self.failure is None:
            self.failure = failure

    def tombstone_for(self, key: GroupKey, barred: EntryId | None, seen: Tombstone) -> Tombstone:
        """Return the tombstone for the removal of `key`. For a damaged group it bars every replica
        that the group may have been, as far as that is known.

        Args:
            barred: the number up to which the caller wants replicas barred, if any.
            seen: the highest incarnation and replica number of the group that can be read, also
                behind damage, or that was written for it since.

        Raises:
            GroupNotFoundError: the group that lives here is another one; or `barred` belongs to an
                earlier incarnation than the newest one that was seen.
        """
        is_damaged = self.failure is not None
        own = 0 if self.key is None else self.key.incarnation
        if self.record is not None and (
            key.incarnation < own or (key.incarnation > own and not is_damaged)
        ):
            raise GroupNotFoundError(f"group {key} is not here; {self.key} is")
        newest = max(own, seen.key.incarnation) if is_damaged else 0
        if key.incarnation < newest:
            if barred is not None:
                # NB: a replica number of one incarnation says nothing of a later incarnation, in
                # which the replica may have promised something under a higher number.
                raise GroupNotFoundError(
                    f"group {key} is not here; there are records of incarnation {newest}: a number"
                    " must be of that"
                )
            key = GroupKey(self.group_id, newest)
        if barred is None:
            barred = EVERY_NUMBER if is_damaged else NOTHING
        known = self._number if self.key == key else NOTHING
        return Tombstone(key, max(barred, known, seen.barred if seen.key == key else NOTHING))

    def bars(self, key: GroupKey, barred: EntryId | None) -> bool:
        """Return whether the row is already a tombstone that bars at least this much."""
        return (
            self.failure is None
            and self.tombstone is not None
            and self.tombstone >= Tombstone(key, barred or NOTHING)
        )

    # -- effects -----------------------------------------------------------------------------------

    def vote(self, hard_state: HardState) -> None:
        """Set the term and the vote.

        Raises:
            BadBytesError: the term falls, or it is a second vote in one term.
        """
        before = self.hard_state
        if hard_state.term < before.term:
            raise BadBytesError(f"the term falls from {before.term} to {hard_state.term}")
        if (
            hard_state.term == before.term
            and before.vote is not None
            and hard_state.vote != before.vote
        ):
            raise BadBytesError(f"a second vote in term {before.term}")
        self.hard_state = hard_state

    def learn_number(self, replica: EntryId, genesis: int) -> None:
        """Set the new number that the replica has from here on, and the genesis of its group."""
        if self.me is None or self.record is None or replica <= self.me.replica:
            raise BadBytesError(f"the replica number of {self.me} becomes {replica}: it only rises")
        self.me = Member(self.me.node_id, replica, genesis)
        self.record = attrs.evolve(self.record, me=self.me, awaits_number=False)

    def append(
        self,
        first: Index,
        last: Index,
        term: Term,
        time: Millis,
        file: int,
        offset: int,
        length: int,
    ) -> bool:
        """Extend the log by entries of one term that follow its last entry. If there is more to do
        than that, or the group does not live, do nothing and return False.
        """
        outline = self.outline
        if (
            first != outline.last_index + 1
            or last < first
            or term < outline.newest
            or self.record is None
            or self.failure is not None
        ):
            return False
        if term == outline.newest:
            outline.last_index = last  # NB: this is `Outline.extend`, where only the end changes
        else:
            outline.extend(last, term)
        outline.time = time
        extents = self._extents
        if extents is None:
            extents = self._extents = Extents()
        extents.append(first, last, file, offset, length)
        return True

    def replace_from(self, first: Index, term: Term) -> None:
        """Remove the entries at and above `first`, which new entries replace (paper 5.3). `term`
        is that of the first new entry.
        """
        outline = self.outline
        last = outline.last_index
        if first > last + 1:
            raise BadBytesError(
                f"entry {first}@{term} follows {outline.last}: something is missing"
            )
        if first <= outline.start.index:
            raise BadBytesError(f"entry {first}@{term} in a log that begins behind {outline.start}")
        if term < (before := outline.at(first - 1)):
            raise BadBytesError(
                f"entry {first}@{term} follows {first - 1}@{before}: terms never fall"
            )
        if first <= last:
            self._truncate(first - 1)

    def extend(self, last: Index, term: Term) -> None:
        """Extend the log up to `last`, with entries of `term`."""
        if term < self.outline.last.term or last <= self.outline.last_index:
            raise BadBytesError(
                f"entry {last}@{term} follows {self.outline.last}: terms never fall, and indexes"
                " rise"
            )
        self.outline.extend(last, term)

    def add_extent(self, first: Index, last: Index, file: int, offset: int, length: int) -> None:
        """Set the place of the entries by which the log was just extended."""
        if self._extents is None:
            self._extents = Extents()
        self._extents.append(first, last, file, offset, length)

    def configure(self, index: Index, configuration: Configuration) -> None:
        """Note that the last entry changes the configuration of the group."""
        if self.record is not None and not self.outline.configurations:
            self.outline.configure(0, self.record.configuration)
        self.outline.configure(index, configuration)

    def compact(self, snapshot: EntryId, start: EntryId, commit: Index) -> None:
        """Cut off the log up to `start`. Nothing behind `start` is lost, and what was cut off
        earlier stays cut off.
        """
        # NB: the term is 0 where there is no entry.
        is_new = start.index > self.outline.start.index
        if is_new and (not start.term or self.outline.at(start.index) != start.term):
            raise BadBytesError(
                f"the log from {self.outline.start} to {self.outline.last} was cut at {start},"
                " which it does not have"
            )
        if start.index > snapshot.index:
            raise BadBytesError(f"the log was cut at {start}, beyond the snapshot {snapshot}")
        self.outline.compact(start.index)
        self._forget_locations(start.index)
        self.snapshot = max(self.snapshot, snapshot, key=_index)
        self.commit = max(self.commit, commit)

    def install(self, at: EntryId, configuration: Configuration, time: Millis = 0) -> None:
        """Let the log begin behind a snapshot. If the log has the last entry of the snapshot,
        the entries behind that one stay; otherwise the log is empty (paper 7, figure 13).
        """
        if at.index < self.outline.start.index:
            return  # older than what was cut off
        if self.outline.install(at, configuration, time):
            self._forget_locations(at.index)
        else:
            self._extents, self.segment_files = None, ()
        self.snapshot = max(self.snapshot, at, key=_index)
        self.commit = max(self.commit, at.index)

    def relocate(
        self, first: Index, last: Index, term: Term, file: int, offset: int, length: int
    ) -> bool:
        """Note that entries are in the log file `file` now. This counts only for entries that
        the log still has, with that term. Return whether there are any.
        """
        first, last = self._present(first, last, term)
        if first > last:
            return False
        self._vacate(first, last)
        if self._extents is None:
            self._extents = Extents()
        self._extents.insert(Extent(first, last, file, offset, length))
        return True

    def move_to_segment_file(
        self, origin: Index, last: Index, size: int, runs: Sequence[tuple[Index, Term]]
    ) -> None:
        """Note that entries are in a file of the group's own now. This counts only for entries
        that the log still has, with these terms.
        """
        ends = [first - 1 for first, _ in runs[1:]] + [last]
        present = [
            self._present(first, end, term) for (first, term), end in zip(runs, ends, strict=True)
        ]
        # By log matching, the entries that the log still has are one piece. Only entries before it
        # were cut off, and only entries behind it were truncated.
        present = [each for each in present if each[0] <= each[1]]
        if present:
            first, last = present[0][0], present[-1][1]
            self._vacate(first, last)
            self.segment_files = tuple(
                sorted(
                    (*self.segment_files, SegmentFileRange(origin, first, last, size)), key=_first
                )
            )

    def still_has(self, at: EntryId) -> bool:
        """Return whether an entry that was read is the one that the log holds at that index. An
        entry that was cut off since still counts as held. One that was truncated does not.
        """
        return at.index < self.outline.start_index or self.outline.at(at.index) == at.term

    # -- places ------------------------------------------------------------------------------------

    def is_in(self, file: int) -> bool:
        """Return whether any entry is in that log file."""
        return self._extents is not None and self._extents.is_in(file)

    def extents_in(self, file: int) -> list[Extent]:
        """Return the extents in one log file, in the order of their entries."""
        return [] if self._extents is None else self._extents.in_file(file)

    def locations(self, first: Index) -> Iterator[Extent | SegmentFileRange]:
        """Yield the places of the entries from `first` on, in order. Do not use the iterator
        beyond the next await: the row changes.
        """
        extents = self._extents
        position = 0 if extents is None else extents.position_of(first)
        files = [each for each in self.segment_files if each.last >= first]
        while extents is not None and position < len(extents):
            extent = extents[position]
            while files and files[0].first < extent.first:
                yield files.pop(0)
            yield extent
            position += 1
        yield from files

    def find_loss(self) -> str | None:
        """Return a text that says what is missing of a group whose log was read to the end;
        None: the group is whole.
        """
        outline = self.outline
        if outline.last.term > self.hard_state.term:
            return (
                f"the log of group {self.group_id} ends with {outline.last}, and its term is"
                f" {self.hard_state.term}: a vote was lost"
            )
        if self.snapshot.index < outline.start.index:
            return (
                f"the log of group {self.group_id} begins behind {outline.start}, and its snapshot"
                f" reaches up to {self.snapshot}"
            )
        if (gap := self.find_gap()) is not None:
            return (
                f"entries {gap[0]} to {gap[1]} of group {self.group_id} are in no file: put the"
                f" missing one back, or {REPLACE_REPLICA}"
            )
        return None

    def find_gap(self) -> tuple[Index, Index] | None:
        """Return the first and the last index of the first entries that have no place; None:
        each entry has a place.
        """
        start, last = self.outline.start.index, self.outline.last_index
        count = sum(each.last - each.first + 1 for each in self.segment_files)
        if self._extents is not None:
            count += self._extents.count()
        # No two places share an entry, and no place has an entry that the log does not have. So it
        # is enough to count them.
        if count == last - start:
            return None
        following = start + 1
        for location in self.locations(following):
            if location.first > following:
                return following, location.first - 1
            following = location.last + 1
        return following, last

    def _bytes(self) -> int:
        """Return roughly how many bytes the entries take. A file at rest whose entries were cut
        off in part counts in proportion to the entries that are left.
        """
        rest = sum(
            each.size * (each.last - each.first + 1) // (each.last - each.origin + 1)
            for each in self.segment_files
        )
        return rest + (0 if self._extents is None else self._extents.bytes())

    @property
    def _number(self) -> EntryId:
        return NOTHING if self.me is None else self.me.replica

    # -- parts of effects --------------------------------------------------------------------------

    def _present(self, first: Index, last: Index, term: Term) -> tuple[Index, Index]:
        """Return the first and the last of these entries that the log has with that term. If it
        has none, the first is larger than the last.
        """
        outline = self.outline
        low, high = max(first, outline.start.index + 1), min(last, outline.last_index)
        # Terms never fall, so the entries of one term are one piece.
        return max(low, outline.find(high, term - 1) + 1), min(high, outline.find(high, term))

    def _truncate(self, last: Index) -> None:
        self.outline.truncate(last)
        if self._extents is not None:
            self._extents.vacate(last + 1, NEVER)
        if self.segment_files and self.segment_files[-1].last > last:
            self.segment_files = tuple(
                each._replace(last=min(each.last, last))
                for each in self.segment_files
                if each.first <= last
            )

    def _forget_locations(self, index: Index) -> None:
        """Forget the places of the entries at or below `index`, which were cut off."""
        if self._extents is not None:
            self._extents.vacate(0, index)
        self.segment_files = tuple(
            each._replace(first=max(each.first, index + 1))
            for each in self.segment_files
            if each.last > index
        )

    def _vacate(self, first: Index, last: Index) -> None:
        """Forget the places of these entries: they are about to get another one."""
        if self._extents is not None:
            self._extents.vacate(first, last)
        self.segment_files = tuple(_without(self.segment_files, first, last))


def _without(
    files: Iterable[SegmentFileRange], first: Index, last: Index
) -> Iterator[SegmentFileRange]:
    for each in files:
        if each.last < first or each.first > last:
            yield each
            continue
        if each.first < first:
            yield each._replace(last=first - 1)
        if each.last > last:
            yield each._replace(first=last + 1)


def _index(at: EntryId) -> Index:
    return at.index


def _first(file: SegmentFileRange) -> Index:
    return file.first


class ConfigurationCache:
    """Keeps equal configurations as one object, because most groups of a node have the same
    members. Each configuration is remembered by its bytes, for as long as it is in use.
    """

    def __init__(self) -> None:
        self._known: WeakValueDictionary[bytes, Configuration] = WeakValueDictionary()

    def decode(self, data: bytes) -> Configuration:
        """Return the configuration that these bytes encode.

        Raises:
            BadBytesError: the bytes are no configuration.
        """
        configuration = self._known.get(data)
        if configuration is None:
            try:
                configuration = decode_configuration(data)
            except BadConfigurationError as error:
                raise BadBytesError(str(error)) from None
            self._known[data] = configuration
        return configuration

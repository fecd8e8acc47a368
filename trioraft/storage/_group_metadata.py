"""`GroupMetadata`: everything that the log records about one group, except the entries themselves.

Each kind of segment is applied by one method of `GroupMetadata`. Recovery and the committer apply
the same segments in the same order, so a running node's state always matches what a restart would
find. An inconsistent segment raises `BadBytesError`. The metadata is then invalid, and the caller
reports the segment's position in the log.

The metadata includes the term (`GroupMetadata.outline`) and the *location* of each entry: an
`Extent` of a log file, or a `SegmentFileRange`. A checkpoint stores no extents, so after loading
one, some entries have no location until the segments that rewrote them are read. A group that still
lacks a location at the end of recovery is corrupt.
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
    """A run of records in a log file, of which the entries from `first` to `last` are live."""

    first: Index
    last: Index
    file: int
    """The number of the log file."""
    offset: int
    """The file offset of the records."""
    length: int
    """The size of the records in bytes."""


_WIDTH: Final = len(Extent._fields)
_EXTENT: Final = struct.Struct(f"{_WIDTH}Q")  # NB: extending an array with bytes is faster


class Extents:
    """The locations of a group's entries in the log files: one extent per write.

    A log may contain a million small writes, so extents are stored as integers in one array instead
    of as objects. They are sorted by index and do not overlap.

    An extent may include dead records: entries that were compacted, truncated or moved. Readers
    skip everything outside `first` to `last`.
    """

    __slots__ = ("_numbers",)

    def __init__(self) -> None:
        self._numbers = array("Q")

    def __len__(self) -> int:
        return len(self._numbers) // _WIDTH

    def __getitem__(self, position: int) -> Extent:
        return Extent._make(self._numbers[_WIDTH * position : _WIDTH * (position + 1)])

    def append(self, first: Index, last: Index, file: int, offset: int, length: int) -> None:
        """Add an extent after all others."""
        self._numbers.frombytes(_EXTENT.pack(first, last, file, offset, length))

    def insert(self, extent: Extent) -> None:
        """Add an extent that overlaps no other. Call `vacate` first."""
        position = _WIDTH * self.position_of(extent.first)
        self._numbers[position:position] = array("Q", extent)

    def vacate(self, first: Index, last: Index) -> None:
        """Drop the entries from `first` to `last`, which were removed or moved."""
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
        """Return the position of the extent that contains `index`, or else of the next extent, or
        `len` if there is none.
        """
        numbers = self._numbers
        if numbers and numbers[1 - _WIDTH] < index:
            return len(self)  # the common case
        return bisect_left(
            range(len(self)), index, key=lambda position: numbers[_WIDTH * position + 1]
        )

    def count(self) -> int:
        """Return the number of live entries."""
        return sum(self._numbers[1::_WIDTH]) - sum(self._numbers[::_WIDTH]) + len(self)

    def bytes(self) -> int:
        """Return the size of all records in bytes, including dead ones."""
        return sum(self._numbers[4::_WIDTH])

    def longest(self) -> int:
        """Return the size of the largest extent in bytes."""
        return max(self._numbers[4::_WIDTH], default=0)


class Tombstone(NamedTuple):
    """The record of a removed group. Of two tombstones, the greater prohibits more."""

    key: GroupKey
    barred: EntryId
    """That incarnation's replica numbers up to this one must never be reused."""


class SegmentFileRange(NamedTuple):
    """A segment file, of which the entries from `first` to `last` are live."""

    origin: Index
    """The index of the file's first entry, which is also its name. Compaction raises `first` above
    it.
    """
    first: Index
    last: Index
    size: int
    """The size of the whole file in bytes."""

    @property
    def name(self) -> str:
        return f"{self.origin}.log"


class GroupMetadata:
    """The metadata of one group, which may be live, removed or corrupt."""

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
        """The key of the live or removed group. None if the group is known only from corrupt data.
        """
        self.me = me
        """This member, with its latest replica number. For a tombstone, with the highest barred
        number.
        """
        self.record = record
        """None if the group was removed or is unknown."""
        self.hard_state = HardState()
        self.outline = Outline()
        """If this has no configuration, the one in `record` applies."""
        self.commit: Index = 0
        self.snapshot: EntryId = NOTHING
        self.segment_files: tuple[SegmentFileRange, ...] = ()
        """Sorted by index. Each live entry has exactly one location, so these ranges overlap
        neither each other nor an extent.
        """
        self.failure: StorageError | None = None
        self.is_repaired = False
        """The tombstone of this replica, or of its predecessor, is later in the log than any
        corruption that affects all groups.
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
        """Return the group's value in `MultiRaftStorage.recovered`."""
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
        """Mark the group as corrupt. Later segments are ignored, except a tombstone. The first
        error and the group's identity are kept.
        """
        if self.failure is None:
            self.failure = failure

    def tombstone_for(self, key: GroupKey, barred: EntryId | None, seen: Tombstone) -> Tombstone:
        """Return the tombstone for removing `key`. For a corrupt group, it bars every replica that
        the group is known to have possibly been.

        Args:
            barred: the replica number up to which the caller wants to bar, if any.
            seen: the group's highest incarnation and replica number in any readable or pending
                segment.

        Raises:
            GroupNotFoundError: the live group has a different key, or `barred` belongs to an
                earlier incarnation than the latest one seen.
        """
        is_damaged = self.failure is not None
        own = 0 if self.key is None else self.key.incarnation
        if self.record is not None and (
            key.incarnation < own or (key.incarnation > own and not is_damaged)
        ):
            raise GroupNotFoundError(f"group {key} is not on this node, which has {self.key}")
        newest = max(own, seen.key.incarnation) if is_damaged else 0
        if key.incarnation < newest:
            if barred is not None:
                # NB: a replica number applies to one incarnation only. In a later one, the replica
                # may have voted under a higher number.
                raise GroupNotFoundError(
                    f"group {key} is not on this node; there are records of incarnation {newest},"
                    " so the replica number must belong to that incarnation"
                )
            key = GroupKey(self.group_id, newest)
        if barred is None:
            barred = EVERY_NUMBER if is_damaged else NOTHING
        known = self._number if self.key == key else NOTHING
        return Tombstone(key, max(barred, known, seen.barred if seen.key == key else NOTHING))

    def bars(self, key: GroupKey, barred: EntryId | None) -> bool:
        """Return whether this is already a tombstone that bars at least as much."""
        return (
            self.failure is None
            and self.tombstone is not None
            and self.tombstone >= Tombstone(key, barred or NOTHING)
        )

    # -- applying segments -------------------------------------------------------------------------

    def vote(self, hard_state: HardState) -> None:
        """Set the term and the vote.

        Raises:
            BadBytesError: the term decreases, or this is a second vote in one term.
        """
        before = self.hard_state
        if hard_state.term < before.term:
            raise BadBytesError(f"the term decreases from {before.term} to {hard_state.term}")
        if (
            hard_state.term == before.term
            and before.vote is not None
            and hard_state.vote != before.vote
        ):
            raise BadBytesError(f"a second vote in term {before.term}")
        self.hard_state = hard_state

    def learn_number(self, replica: EntryId, genesis: int) -> None:
        """Set the replica's new number, and the genesis of its group."""
        if self.me is None or self.record is None or replica <= self.me.replica:
            raise BadBytesError(
                f"the replica number of {self.me} changes to {replica}, but it can only increase"
            )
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
        """Fast path: append entries of one term directly after the last entry. In any other case,
        or if the group is not live, do nothing and return False.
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
            outline.last_index = last  # NB: `Outline.extend`, inlined for an unchanged term
        else:
            outline.extend(last, term)
        outline.time = time
        extents = self._extents
        if extents is None:
            extents = self._extents = Extents()
        extents.append(first, last, file, offset, length)
        return True

    def replace_from(self, first: Index, term: Term) -> None:
        """Truncate the log before `first`, to make room for new entries (Raft paper, section 5.3).
        `term` is the term of the first new entry.
        """
        outline = self.outline
        last = outline.last_index
        if first > last + 1:
            raise BadBytesError(
                f"entry {first}@{term} follows {outline.last}: something is missing"
            )
        if first <= outline.start.index:
            raise BadBytesError(
                f"entry {first}@{term} is in a log that was compacted up to {outline.start}"
            )
        if term < (before := outline.at(first - 1)):
            raise BadBytesError(
                f"entry {first}@{term} follows {first - 1}@{before}: terms must not decrease"
            )
        if first <= last:
            self._truncate(first - 1)

    def extend(self, last: Index, term: Term) -> None:
        """Extend the log up to `last`, with entries of `term`."""
        if term < self.outline.last.term or last <= self.outline.last_index:
            raise BadBytesError(
                f"entry {last}@{term} follows {self.outline.last}: terms must not decrease, and"
                " indexes must increase"
            )
        self.outline.extend(last, term)

    def add_extent(self, first: Index, last: Index, file: int, offset: int, length: int) -> None:
        """Set the location of the entries that were just appended."""
        if self._extents is None:
            self._extents = Extents()
        self._extents.append(first, last, file, offset, length)

    def configure(self, index: Index, configuration: Configuration) -> None:
        """Record that the last entry is a configuration change."""
        if self.record is not None and not self.outline.configurations:
            self.outline.configure(0, self.record.configuration)
        self.outline.configure(index, configuration)

    def compact(self, snapshot: EntryId, start: EntryId, commit: Index) -> None:
        """Remove the entries up to `start`. An older compaction never restores entries."""
        # NB: `at` returns 0 for an index that is not in the log.
        is_new = start.index > self.outline.start.index
        if is_new and (not start.term or self.outline.at(start.index) != start.term):
            raise BadBytesError(
                f"the log from {self.outline.start} to {self.outline.last} was compacted up to"
                f" {start}, which it does not contain"
            )
        if start.index > snapshot.index:
            raise BadBytesError(
                f"the log was compacted up to {start}, beyond the snapshot {snapshot}"
            )
        self.outline.compact(start.index)
        self._forget_locations(start.index)
        self.snapshot = max(self.snapshot, snapshot, key=_index)
        self.commit = max(self.commit, commit)

    def install(self, at: EntryId, configuration: Configuration, time: Millis = 0) -> None:
        """Start the log at a snapshot. Later entries are kept if the log contains the snapshot's
        last entry; otherwise the log is emptied (Raft paper, section 7, figure 13).
        """
        if at.index < self.outline.start.index:
            return  # already compacted beyond this snapshot
        if self.outline.install(at, configuration, time):
            self._forget_locations(at.index)
        else:
            self._extents, self.segment_files = None, ()
        self.snapshot = max(self.snapshot, at, key=_index)
        self.commit = max(self.commit, at.index)

    def relocate(
        self, first: Index, last: Index, term: Term, file: int, offset: int, length: int
    ) -> bool:
        """Record that entries were rewritten into log file `file`. This applies only to entries
        that the log still contains with that term. Return whether there are any.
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
        """Record that entries were moved to a segment file. This applies only to entries that the
        log still contains with these terms.
        """
        ends = [first - 1 for first, _ in runs[1:]] + [last]
        present = [
            self._present(first, end, term) for (first, term), end in zip(runs, ends, strict=True)
        ]
        # By the Log Matching Property, the surviving entries are contiguous: compaction removes a
        # prefix, and truncation a suffix.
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
        """Return whether an entry that was read is still valid. A compacted entry is; a truncated
        one is not.
        """
        return at.index < self.outline.start_index or self.outline.at(at.index) == at.term

    # -- locations ---------------------------------------------------------------------------------

    def is_in(self, file: int) -> bool:
        """Return whether any entry is in that log file."""
        return self._extents is not None and self._extents.is_in(file)

    def extents_in(self, file: int) -> list[Extent]:
        """Return the extents in one log file, in the order of their entries."""
        return [] if self._extents is None else self._extents.in_file(file)

    def locations(self, first: Index) -> Iterator[Extent | SegmentFileRange]:
        """Yield the locations of the entries from `first` on, in order. Do not use the iterator
        across an ``await``, because the metadata may change.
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
        """After the whole log was read, describe what the group has lost. Return None if it is
        complete.
        """
        outline = self.outline
        if outline.last.term > self.hard_state.term:
            return (
                f"the log of group {self.group_id} ends with {outline.last}, but its term is"
                f" {self.hard_state.term}: a vote was lost"
            )
        if self.snapshot.index < outline.start.index:
            return (
                f"the log of group {self.group_id} starts after {outline.start}, but its snapshot"
                f" ends at {self.snapshot}"
            )
        if (gap := self.find_gap()) is not None:
            return (
                f"entries {gap[0]} to {gap[1]} of group {self.group_id} are not in any file: put"
                f" the missing file back, or {REPLACE_REPLICA}"
            )
        return None

    def find_gap(self) -> tuple[Index, Index] | None:
        """Return the first range of indexes that have no location, or None if there is none."""
        start, last = self.outline.start.index, self.outline.last_index
        count = sum(each.last - each.first + 1 for each in self.segment_files)
        if self._extents is not None:
            count += self._extents.count()
        # Locations do not overlap and cover only entries in the log, so counting is enough.
        if count == last - start:
            return None
        following = start + 1
        for location in self.locations(following):
            if location.first > following:
                return following, location.first - 1
            following = location.last + 1
        return following, last

    def _bytes(self) -> int:
        """Estimate the size of the entries in bytes. A partly compacted segment file counts in
        proportion to its remaining entries.
        """
        rest = sum(
            each.size * (each.last - each.first + 1) // (each.last - each.origin + 1)
            for each in self.segment_files
        )
        return rest + (0 if self._extents is None else self._extents.bytes())

    @property
    def _number(self) -> EntryId:
        return NOTHING if self.me is None else self.me.replica

    # -- helpers -----------------------------------------------------------------------------------

    def _present(self, first: Index, last: Index, term: Term) -> tuple[Index, Index]:
        """Return the part of this index range that the log contains with `term`. If there is none,
        the first result is greater than the second.
        """
        outline = self.outline
        low, high = max(first, outline.start.index + 1), min(last, outline.last_index)
        # Terms never decrease, so the entries of one term are contiguous.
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
        """Drop the locations of the compacted entries up to `index`."""
        if self._extents is not None:
            self._extents.vacate(0, index)
        self.segment_files = tuple(
            each._replace(first=max(each.first, index + 1))
            for each in self.segment_files
            if each.last > index
        )

    def _vacate(self, first: Index, last: Index) -> None:
        """Drop the locations of entries that are about to get a new one."""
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
    """Interns configurations by their encoding, because most groups of a node have the same
    members. Unused ones are released.
    """

    def __init__(self) -> None:
        self._known: WeakValueDictionary[bytes, Configuration] = WeakValueDictionary()

    def decode(self, data: bytes) -> Configuration:
        """Decode a configuration.

        Raises:
            BadBytesError: the encoding is invalid.
        """
        configuration = self._known.get(data)
        if configuration is None:
            try:
                configuration = decode_configuration(data)
            except BadConfigurationError as error:
                raise BadBytesError(str(error)) from None
            self._known[data] = configuration
        return configuration

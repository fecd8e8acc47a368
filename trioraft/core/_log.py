"""A replica's Raft log: an in-memory suffix of the log on disk.

The log starts after `start`, the last compacted entry. Its `Outline` has the term and configuration
at every index, so comparing two logs never needs the disk.

Entries at or below `evicted_index` are only on disk, and are loaded on demand (`Replica.load`)::

    start <= evicted <= last        in memory: (evicted, last]

The *commit* index covers entries that a majority has and that can never change. The *persisted*
index covers entries that are durable on the local disk. Either may be ahead of the other::

    commit <= last     persisted <= last        evicted <= min(commit, persisted)

The last relation may not hold after a restart, when entries that are not known to be committed may
be only on disk. The applied index is in `_replica.Applying`.

Durability is tracked by write sequence number, never by log position. An entry is persisted only
when the *last* write that touched its index has completed. A position can recur: 2@1 is written,
overwritten by 2@2, and written again by a re-elected leader. The completion of the first write must
not be mistaken for that of the third. Installing a snapshot counts as a write to its index.

Payload sizes are kept as prefix sums, so slicing a batch or measuring the uncommitted bytes takes
one bisection or subtraction, regardless of the number of entries.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate, pairwise
from operator import itemgetter
from typing import Final, NamedTuple

import attrs

from .._deprecation import warn_deprecated
from .._errors import InvariantError
from .._types import NEVER, NOTHING, EntryId, Index, Millis, Term
from ._configuration import Configuration
from ._deprecated import DeprecatedDurableMembers, merge_outline
from ._events import HardState
from ._messages import CONFIGURATION, Entry, configuration_in, outline_of
from ._outline import Outline

_STEP: Final = 64 << 10
"""The minimum step: the bytes between two marks in a small log."""
_STEPS: Final = 64
"""A log larger than this many minimum steps uses longer steps, to keep this count. Any three
consecutive marks span more than one step.
"""
_MARKS_MAX: Final = 4 * _STEPS


class Mark(NamedTuple):
    entry: Index
    total: int
    """The prefix sum of payload bytes up to and including that entry."""


_entry, _total = itemgetter(0), itemgetter(1)  # of a mark
_first = itemgetter(1)  # of a write


class LogSize:
    """Estimates the sizes of a log's evicted entries, ``(start, evicted]``.

    `Log` has exact prefix sums for the entries in memory. For evicted entries, only a sample of
    them is kept, called *marks*. Adjacent marks are at most one *step* or a single entry apart. A
    size measured from the mark at or below an index is therefore never too small, and too large by
    less than a step.

    A step is 64 KiB, or 1/64 of the bytes between the first and last mark if that is more. Marks
    are thinned out when there are too many, so a log of any size has few marks, and a log that has
    never evicted an entry has none.

    For entries that were found on disk at startup and not loaded, only the total size is known.
    They are assumed to be equally large.

    Prefix sums are 0 at the point where the in-memory log initially started, and negative before
    it.
    """

    __slots__ = ("_count", "_first", "_marks", "_size")

    def __init__(self, start: Index, evicted: Index, size: int) -> None:
        """
        Args:
            size: the bytes of the entries in ``(start, evicted]``, or 0 if unknown.
        """
        self._first, self._count = evicted, evicted - start
        self._size = size if evicted > start else 0
        # NB: the list is allocated lazily, because a node has very many logs that never evict.
        self._marks: list[Mark] | tuple[()] = ()

    def evict(self, evicted: Index, totals: Sequence[int], count: int) -> None:
        """Record that the next `count` entries are being evicted.

        Args:
            evicted: the last previously evicted index.
            totals: the prefix sums for that entry and each one after it.
        """
        marks = self._marks = self._marks or [Mark(evicted, totals[0])]
        while True:
            entry, total = marks[-1]
            # Place the next mark up to one step further, but at least one entry. NB: the step may
            # have shrunk since the last mark.
            place = max(
                bisect_right(totals, total + self._step(), hi=count + 1) - 1, entry - evicted + 1, 0
            )
            if place >= count:
                break  # entries evicted later may still fall within this step
            marks.append(Mark(evicted + place, totals[place]))
        if len(marks) > _MARKS_MAX:
            self._thin_out(marks)

    def truncate(self, last_index: Index) -> None:
        """Forget the sizes of the truncated entries above `last_index`. Only entries found at
        startup can be truncated here, since entries evicted later are committed.
        """
        if last_index < self._first:
            kept = self._count - (self._first - last_index)
            self._size = self._size * kept // self._count
            self._first, self._count = last_index, kept

    def cut(self, start: Index) -> None:
        """Drop the marks that only the compacted entries at or below `start` need."""
        if self._marks:
            del self._marks[: max(bisect_right(self._marks, start, key=_entry) - 1, 0)]

    def total_at(self, index: Index) -> int:
        """Return a lower bound on the prefix sum at `index`, so that the size of the entries after
        it is never underestimated.
        """
        if index < self._first:
            return (index - self._first) * self._size // self._count
        place = bisect_right(self._marks, index, key=_entry)
        return self._marks[place - 1].total if place else 0

    def find(self, total: int) -> Index | None:
        """Return the first index at which `total_at` is at least `total`, ignoring compaction.
        Return None if `total` is beyond all marks.
        """
        if total > 0:
            place = bisect_left(self._marks, total, key=_total)
            return self._marks[place].entry if place < len(self._marks) else None
        return self._first - (-total * self._count // self._size if self._size else self._count)

    def _step(self) -> int:
        return (
            max(_STEP, (self._marks[-1].total - self._marks[0].total) // _STEPS)
            if self._marks
            else _STEP
        )

    def _thin_out(self, marks: list[Mark]) -> None:
        """Keep only the marks needed for adjacent ones to be at most one step or a single entry
        apart.
        """
        step = self._step()
        kept = marks[:1]
        for mark, following in pairwise(marks):
            if mark is not kept[-1] and following.total > kept[-1].total + step:
                kept.append(mark)
        self._marks = [*kept, marks[-1]]


UNBOUNDED = 1 << 62
"""A limit that is never reached."""

_NO_MEMBERS: Final = Configuration(())

_OVERHEAD = 300
"""Approximate measured memory overhead per entry, in bytes. It excludes the payload, which is held
twice: on its own and in the entry's record.
"""


class Log:
    """The entries in ``(start.index, last_index]``, with the commit and persisted indexes."""

    __slots__ = (
        "_entries",
        "_evicted_size",
        "_installing",
        "_totals",
        "_unwritten",
        "_writes",
        "commit_index",
        "evicted_index",
        "has_unwritten",
        "last_index",
        "memory_bytes",
        "outline",
        "persisted_index",
    )

    def __init__(
        self,
        entries: Sequence[Entry] = (),
        outline: Outline | None = None,
        *,
        first: Configuration = _NO_MEMBERS,
        commit: Index = 0,
        size: int = 0,
    ) -> None:
        """Start from the log on disk, all of which is persisted.

        Args:
            entries: the suffix of the log that is in memory.
            outline: the outline of the whole log, or None if `entries` is the whole log.
            first: the configuration at the start of the log, used if the outline lacks it.
            commit: a known commit index. Compacted entries are always committed.
            size: the approximate size of the whole log in bytes, or 0 if unknown.

        Raises:
            InvariantError: the arguments are inconsistent.
        """
        self.outline = outline = outline_of(entries) if outline is None else outline.copy()
        start, last = outline.start, outline.last
        if not outline.configurations or outline.configurations[0][0] > start.index:
            outline.configurations = ((start.index, first), *outline.configurations)
        self.last_index: Index = last.index
        self.evicted_index: Index = last.index - len(entries)
        """Entries up to this index are not in memory."""
        if self.evicted_index < start.index or not self.agrees(self.evicted_index + 1, entries):
            shown = ", ".join(map(str, entries[:20]))
            raise InvariantError(
                f"the log on disk is {start}..{last}, but does not end with these entries: {shown}"
            )
        if commit > last.index:
            raise InvariantError(
                f"the stored commit index is {commit}, but the log ends with {last}: entries"
                " have been lost"
            )
        self.commit_index: Index = max(commit, start.index)
        self._entries: list[Entry] = list(entries)
        # Prefix sums: element i is the payload size of everything before in-memory entry i, from an
        # arbitrary origin. One element longer than `_entries`.
        self._totals: list[int] = [0, *accumulate(len(entry.payload) for entry in entries)]
        self.memory_bytes = 0
        """Approximate memory used by entries, in bytes."""
        self._measure_memory()
        self._evicted_size = LogSize(
            start.index, self.evicted_index, max(size - self._totals[-1], 0)
        )
        self.has_unwritten = False
        """There are entries or an installed snapshot that have not been put into a Ready."""
        self._unwritten: Index = self.last_index + 1
        self.persisted_index: Index = self.last_index
        # (sequence, first index) of each write in flight, oldest first.
        self._writes: list[tuple[int, Index]] = []
        # The index of an installed snapshot that has not been put into a Ready, or 0.
        self._installing: Index = 0

    # Queries

    @property
    def start(self) -> EntryId:
        """The position just before the first entry."""
        return self.outline.start

    @property
    def last(self) -> EntryId:
        """The position of the last entry, which elections compare."""
        return self.outline.last

    def holds(self, position: EntryId) -> bool:
        """Whether the log contains this position, and therefore matches the leader's log up to it
        (Log Matching, paper 5.3).
        """
        index = position.index
        return 0 <= index <= self.last_index and self.outline.at(index) == position.term

    def agrees(self, first: Index, entries: Sequence[Entry]) -> bool:
        """Whether `entries` match this log from index `first` on. False if `first` is compacted."""
        at = self.outline.at
        return first > self.outline.start_index and all(
            entry.index == index and entry.term == at(index)
            for index, entry in enumerate(entries, first)
        )

    def entry_at(self, index: Index) -> Entry:
        """Return the entry at `index`, which must be in memory."""
        return self._entries[index - self.evicted_index - 1]

    def slice(
        self, first: Index, bytes_max: int, entries_max: int = UNBOUNDED
    ) -> tuple[tuple[Entry, ...], int]:
        """Return entries from `first` on, and their payload size: as many as fit both limits, but
        at least one.

        Raises:
            InvariantError: `first` is not in memory.
        """
        low = first - self.evicted_index - 1
        if low < 0:
            raise InvariantError(
                f"entry {first} is not in memory, which starts after {self.evicted_index}"
            )
        totals = self._totals
        high = low + 1
        if entries_max > 1 and high < len(self._entries):
            # As many as fit, but at least one.
            high_max = min(len(self._entries), low + entries_max)
            high = max(
                bisect_right(totals, totals[low] + bytes_max, lo=high, hi=high_max + 1) - 1, high
            )
        return tuple(self._entries[low:high]), totals[high] - totals[low]

    def _measure_memory(self) -> None:
        size = self._totals[-1] - self._totals[0]
        self.memory_bytes = 2 * size + _OVERHEAD * len(self._entries)

    def size_of_last(self, count: int) -> int:
        """Return the payload size of the last `count` entries, which must be in memory."""
        return self._totals[-1] - self._totals[-1 - count]

    def bytes_after(self, index: Index) -> int:
        """Return the payload size of all entries after `index`. It may be an overestimate if some
        are evicted (`LogSize`).
        """
        return self._totals[-1] - self._size_to(index)

    def first_within(self, end: Index, bytes_max: int) -> Index:
        """Return the lowest index such that ``(index, end]`` holds at most `bytes_max` of payload,
        to the precision of `LogSize`.
        """
        total = self._size_to(end) - bytes_max
        index = self._evicted_size.find(total)
        return max(
            self.evicted_index + bisect_left(self._totals, total) if index is None else index,
            self.outline.start_index,
        )

    def _size_to(self, index: Index) -> int:
        index = max(index, self.outline.start_index)
        return (
            self._total_to(index)
            if index >= self.evicted_index
            else self._evicted_size.total_at(index)
        )

    @property
    def is_configuration_committed(self) -> bool:
        """Whether the latest configuration is known to be committed."""
        return self.outline.configurations[-1][0] <= self.commit_index

    @property
    def uncommitted_bytes(self) -> int:
        """The payload size of uncommitted entries, excluding any not loaded at startup."""
        return self._totals[-1] - self._total_to(self.commit_index)

    # Appending

    def append(self, entry: Entry) -> None:
        """Append one of the leader's own entries. Its timestamp is raised to the previous entry's
        if necessary.
        """
        outline = self.outline
        if entry.time <= outline.time:  # NB: also if equal, so the entries share one int object
            entry.time = outline.time
        if entry.term != outline.newest or entry.kind is CONFIGURATION:
            self._extend((entry,))
            return
        size = len(entry.payload)
        self._entries.append(entry)
        self._totals.append(self._totals[-1] + size)
        self.memory_bytes += 2 * size + _OVERHEAD
        self.last_index = outline.last_index = entry.index
        outline.time, self.has_unwritten = entry.time, True

    def extend(self, entries: Sequence[Entry], sequence: int = 0) -> None:
        """Append entries that have the same term as the last entry and contain no configuration.

        Args:
            sequence: the sequence number of their write if the caller submits it directly, or 0 to
                leave them for `take_unwritten`.
        """
        totals = self._totals
        total = before = totals[-1]
        for entry in entries:
            total += len(entry.payload)
            totals.append(total)
        self._entries += entries
        count, outline = len(entries), self.outline
        self.memory_bytes += 2 * (total - before) + _OVERHEAD * count
        self.last_index = outline.last_index = last = self.last_index + count
        outline.time = entry.time
        if sequence:
            self._writes.append((sequence, self._unwritten))
            self._unwritten = last + 1
        else:
            self.has_unwritten = True

    def merge(self, previous: EntryId, entries: Sequence[Entry]) -> None:
        """Merge a leader's entries that follow `previous`, which must be in the log or compacted.
        Matching entries are kept, and the log is truncated at the first conflict.

        Raises:
            InvariantError: a committed entry would be overwritten (the log is then unchanged), or a
                configuration entry cannot be decoded.
        """
        if previous.index != self.last_index:
            # Compacted entries are committed, so they match.
            entries = entries[max(self.outline.start_index - previous.index, 0) :]
            conflict = self.find_conflict(entries)
            if conflict == 0:
                return
            entries = entries[conflict - entries[0].index :]
            if conflict <= self.last_index:
                self._truncate(entries[0])
        self._extend(entries)

    def find_conflict(self, entries: Sequence[Entry]) -> Index:
        """Return the first index at which consecutive `entries` conflict with the log or extend it,
        or 0 if the log contains them all.
        """
        at = self.outline.at
        for entry in entries:
            if at(entry.index) != entry.term:
                return entry.index
        return 0

    def find_term(self, index: Index, term: Term) -> Index:
        """Return the largest index <= `index` whose term is <= `term`. An index outside the log is
        returned unchanged.

        This lets both leader and follower skip a whole conflicting term per rejection (paper 5.3,
        last paragraphs).
        """
        return (
            self.outline.find(index, term)
            if self.outline.start_index <= index <= self.last_index
            else index
        )

    def check_committed(self, position: EntryId) -> None:
        """Verify that a position in the leader's log does not conflict with a committed entry.

        Raises:
            InvariantError: it conflicts. The message names both entries.
        """
        index = position.index
        if (
            index <= self.commit_index
            and self.outline.at(index) != position.term
            and index >= self.outline.start_index
        ):
            mine = EntryId(self.outline.at(index), index)
            raise InvariantError(
                f"entry {mine} is committed here (commit {self.commit_index}), but the leader has"
                f" {position} in its place"
            )

    def _truncate(self, replacement: Entry) -> None:
        index = replacement.index
        self.check_committed(replacement.id)
        keep = max(index - 1 - self.evicted_index, 0)
        del self._entries[keep:]
        del self._totals[keep + 1 :]
        self._measure_memory()
        # Entries found on disk at startup can be truncated without being in memory.
        self.evicted_index = min(self.evicted_index, index - 1)
        self._evicted_size.truncate(index - 1)
        self.outline.truncate(index - 1)
        self.last_index = index - 1
        self._unwritten = min(self._unwritten, index)
        self._measure_persisted()

    def _extend(self, entries: Sequence[Entry]) -> None:
        if not entries:
            return
        last = entries[-1]
        if entries[0].term == last.term:
            self.outline.extend(last.index, last.term)
        else:
            for entry in entries:
                self.outline.extend(entry.index, entry.term)
        self._entries.extend(entries)
        totals = self._totals
        total = totals[-1]
        for entry in entries:
            total += len(entry.payload)
            totals.append(total)
            if entry.kind is CONFIGURATION:
                self.outline.configure(entry.index, configuration_in(entry))
        self._measure_memory()
        self.last_index, self.outline.time = last.index, last.time
        self.has_unwritten = True

    def _total_to(self, index: Index) -> int:
        return self._totals[max(index - self.evicted_index, 0)]

    # Persistence

    def take_unwritten(self, sequence: int) -> tuple[Entry, ...]:
        """Return the entries that have not been submitted to storage yet, and record them as write
        `sequence`.
        """
        self.has_unwritten = False
        if self._installing:
            self._writes.append((sequence, self._installing))
            self._installing = 0
        if self._unwritten > self.last_index:
            return ()
        entries = tuple(self._entries[self._unwritten - self.evicted_index - 1 :])
        self._writes.append((sequence, self._unwritten))
        self._unwritten = self.last_index + 1
        return entries

    def persisted(self, sequence: int) -> None:
        """Record that all writes up to `sequence` are durable."""
        writes = self._writes
        if writes and writes[-1][0] <= sequence and not self._installing:
            writes.clear()
            self.persisted_index = self._unwritten - 1
        else:
            del writes[: bisect_right(writes, (sequence, NEVER))]
            self._measure_persisted()

    def _measure_persisted(self) -> None:
        if not self._writes and not self._installing:
            self.persisted_index = self._unwritten - 1
            return
        writing = map(_first, self._writes)
        self.persisted_index = min(self._unwritten, self._installing or NEVER, *writing) - 1

    # Commitment

    def commit_to(self, index: Index) -> None:
        """Advance the commit index to `index`. A lower index is ignored.

        Raises:
            InvariantError: `index` is beyond the end of the log, so this replica has lost entries.
        """
        if index <= self.commit_index:
            return
        if index > self.last_index:
            raise InvariantError(
                f"commit index {index} is beyond the end of the log, {self.last}: entries have been"
                " lost"
            )
        self.commit_index = index

    # Eviction and compaction

    def evict(self, bytes_max: int) -> None:
        """Evict the oldest entries until at most `bytes_max` bytes are in memory, if possible.

        Only durable, committed entries are evicted: others cannot be read back, or may be
        overwritten on disk. An extra quarter of `bytes_max` is evicted, so that a steadily growing
        log does not shift its list on every append.
        """
        if self.memory_bytes <= bytes_max:
            return
        totals, excess = self._totals, self.memory_bytes - bytes_max + bytes_max // 4
        count = bisect_left(
            range(len(totals)),
            excess,
            key=lambda count: 2 * (totals[count] - totals[0]) + _OVERHEAD * count,
        )
        self._evict_to(min(self.evicted_index + count, self.commit_index, self.persisted_index))

    def compact(self, index: Index) -> None:
        """Discard the entries at or below `index`. Does nothing if they are already compacted."""
        self.outline.compact(index)
        self._forget_to(index)

    def _forget_to(self, index: Index) -> None:
        self._evict_to(index)
        self._evicted_size.cut(index)

    def install(self, at: EntryId, configuration: Configuration, time: Millis = 0) -> None:
        """Start the log after a snapshot. If the log contains `at`, the entries after it are kept
        (paper 7).

        The snapshot is beyond the commit index, unless it repairs a diverged state machine.

        Raises:
            InvariantError: the log contains `at` with a different configuration.
        """
        if self.holds(at):
            mine = self.outline.configuration_at(at.index)
            if mine != configuration:
                raise InvariantError(
                    f"the configuration at {at} is {mine} here, but {configuration} in the leader's"
                    " snapshot"
                )
            configuration = mine
        if self.outline.install(at, configuration, time):
            self._forget_to(at.index)
        else:
            self._entries, self._totals, self.memory_bytes = [], [0], 0
            self.last_index = self.evicted_index = at.index
            self._evicted_size = LogSize(at.index, at.index, 0)
            self._unwritten = 0
        self._unwritten = max(self._unwritten, at.index + 1)
        self._installing, self.has_unwritten = at.index, True
        self.commit_to(at.index)
        self._measure_persisted()

    def _evict_to(self, index: Index) -> None:
        count = index - self.evicted_index
        if count > 0:
            self._evicted_size.evict(self.evicted_index, self._totals, count)
            del self._entries[:count], self._totals[:count]
            self._measure_memory()
            self.evicted_index = index


@attrs.frozen(kw_only=True)
class Durable(DeprecatedDurableMembers):
    """The persisted state that a replica starts from."""

    hard_state: HardState = HardState()

    entries: Sequence[Entry] = ()
    """The suffix of the log to keep in memory, which may be empty. Earlier entries are loaded on
    demand.
    """

    outline: Outline = attrs.field(
        default=attrs.Factory(lambda durable: outline_of(durable.entries), takes_self=True)
    )
    """The outline of the whole log. It may be omitted if `entries` starts at index 1. The replica
    does not modify it.
    """

    log_bytes: int = attrs.field(default=0, eq=False)
    """The approximate size of the log on disk, or 0 if unknown. Entries that are not in memory are
    assumed to share it equally.
    """

    largest_write: int = attrs.field(default=0, eq=False)
    """An upper bound in bytes on the size of recently written entries, or 0 if unknown."""

    snapshot: EntryId = NOTHING
    """The latest snapshot on disk, or 0@0 if there is none. It is never before ``outline.start``,
    so it covers all compacted entries.
    """

    commit: Index = 0
    """A lower bound on the commit index."""

    # The deprecated arguments `terms` and `configurations`; use `outline` instead.
    _terms: Outline | None = attrs.field(default=None, kw_only=True, eq=False, repr=False)
    _configurations: Sequence[tuple[Index, Configuration]] | None = attrs.field(
        default=None, kw_only=True, eq=False, repr=False
    )

    def __attrs_post_init__(self) -> None:
        if self._terms is not None or self._configurations is not None:
            warn_deprecated("Durable(terms=, configurations=)", "pass `outline`", callers=2)
            outline = merge_outline(self._terms or self.outline, self._configurations)
            for name, value in (("outline", outline), ("_terms", None), ("_configurations", None)):
                object.__setattr__(self, name, value)


def open_log(first: Configuration, durable: Durable, applied: Index) -> Log:
    """Build the log from the persisted state.

    Args:
        first: the group's initial configuration.
        applied: the state machine's applied index.

    Raises:
        InvariantError: the log, the snapshot and the state machine are inconsistent.
    """
    outline, snapshot = durable.outline, durable.snapshot
    if not outline.start.index <= snapshot.index <= outline.last_index:
        raise InvariantError(
            f"the latest snapshot on disk is {snapshot}, but the log goes from {outline.start}"
            f" to {outline.last}"
        )
    if outline.at(snapshot.index) != snapshot.term:
        raise InvariantError(
            f"the latest snapshot on disk is {snapshot}, but the log has term"
            f" {outline.at(snapshot.index)} there"
        )
    # Anything applied or in a snapshot is committed, even if the stored commit index is lower.
    commit = max(durable.commit, applied, snapshot.index)
    return Log(durable.entries, outline, first=first, commit=commit, size=durable.log_bytes)

"""The log of one replica: a window in memory over the log on its disk.

The log begins behind `start`, the last entry that was cut off. `Outline` knows the term of each
entry behind `start`, and which configuration is in force at which index. So the disk is not needed
to tell whether two logs agree.

The entries themselves are in memory from some index on. Entries at or below `evicted_index` are
only on the disk, and are read when they are needed (`Replica.load`)::

    start <= evicted <= last        in memory: (evicted, last]

Two more indexes tell how far the log has come. *Commit*: the entries up to here are on a majority,
and can never change. *Persisted*: the entries up to here are on this replica's own disk. Either may
be ahead of the other::

    commit <= last     persisted <= last        evicted <= min(commit, persisted)

The last relation may not hold after a start: entries that are on the disk, and not known to be
committed, need not be in memory. How far the log is applied is known to `_replica.Applying`.

What is persisted is told by write sequences, and never by positions. An entry counts only when the
*last* write that touched its index is complete. Position and term alone can return: 2@1 is written,
replaced by 2@2, and written again by a re-elected leader. The completion of the first write would
then vouch for the third. A snapshot that is installed touches its own index.

Sizes are kept as running totals. So it costs a subtraction or a bisection to cut a message or a
portion to apply, or to tell how much is uncommitted, for any number of entries.

The file has the sizes of evicted entries first (`LogSize`), then `Log`, and last what a replica
finds on its disk when it starts (`Durable`, `open_log`).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate, pairwise
from operator import itemgetter
from typing import Final, NamedTuple

import attrs

from .._errors import InvariantError
from .._types import NEVER, NOTHING, EntryId, Index, Millis, Term
from ._configuration import Configuration
from ._deprecated import DeprecatedDurableMembers, merge_outline
from ._events import HardState
from ._messages import CONFIGURATION, Entry, configuration_in, outline_of
from ._outline import Outline

_STEP: Final = 64 << 10
"""Bytes between two marks, as long as there are few marks."""
_STEPS: Final = 64
"""The number of steps in a log that is larger than this many steps of `_STEP` bytes: its steps are
longer. Any three marks in a row span more than one step.
"""
_MARKS_MAX: Final = 4 * _STEPS


class Mark(NamedTuple):
    entry: Index
    total: int
    """Bytes from some point on, up to the end of that entry."""


_entry, _total = itemgetter(0), itemgetter(1)  # of a mark
_first = itemgetter(1)  # of a write


class LogSize:
    """The sizes of the entries in ``(start, evicted]`` of a log, which are not in memory.

    `Log` has running totals for the entries in memory. For entries that leave memory, only *marks*
    stay: an index, and the total up to there. Two neighbouring marks are at most one step apart, or
    there is a single entry between them. So a size that is counted from the mark at or below an
    index is too large by less than a step, and never too small.

    A step is 64 KiB, or a 64th of the bytes between the first mark and the last, if that is more.
    Marks are thinned out when there are too many. So a log of any size has only a few marks, and a
    log that has never let go of an entry has none.

    Of the entries that a start found on the disk and did not load, only the size of all together is
    known. Each of them counts as if all had the same size.

    Totals are 0 where memory began, and negative before.
    """

    __slots__ = ("_count", "_first", "_marks", "_size")

    def __init__(self, start: Index, evicted: Index, size: int) -> None:
        """
        Args:
            size: bytes of the entries in ``(start, evicted]``; 0: not known.
        """
        self._first, self._count = evicted, evicted - start
        self._size = size if evicted > start else 0
        # NB: a list only once it has a mark: a node has very many logs that never get that far.
        self._marks: list[Mark] | tuple[()] = ()

    def evict(self, evicted: Index, totals: Sequence[int], count: int) -> None:
        """Note that the next `count` entries leave memory.

        Args:
            evicted: the last entry that left memory before.
            totals: the total up to the end of that entry, and of each entry that follows it.
        """
        marks = self._marks = self._marks or [Mark(evicted, totals[0])]
        while True:
            entry, total = marks[-1]
            # The next mark is as far on as a step goes, but at least one entry. NB: a step may have
            # become shorter since the last mark.
            place = max(
                bisect_right(totals, total + self._step(), hi=count + 1) - 1, entry - evicted + 1, 0
            )
            if place >= count:
                break  # entries that leave memory later may still be within the step
            marks.append(Mark(evicted + place, totals[place]))
        if len(marks) > _MARKS_MAX:
            self._thin_out(marks)

    def truncate(self, last_index: Index) -> None:
        """Forget the sizes of entries above `last_index`, which are replaced. Only entries that a
        start found can be: those that have left memory since are committed.
        """
        if last_index < self._first:
            kept = self._count - (self._first - last_index)
            self._size = self._size * kept // self._count
            self._first, self._count = last_index, kept

    def cut(self, start: Index) -> None:
        """Forget the marks that are needed only for entries at or below `start`: these entries are
        cut off.
        """
        if self._marks:
            del self._marks[: max(bisect_right(self._marks, start, key=_entry) - 1, 0)]

    def total_at(self, index: Index) -> int:
        """The total up to an entry, or less. So the size of what is behind the entry is never
        counted too small.
        """
        if index < self._first:
            return (index - self._first) * self._size // self._count
        place = bisect_right(self._marks, index, key=_entry)
        return self._marks[place - 1].total if place else 0

    def find(self, total: int) -> Index | None:
        """The first entry at which `total_at` is at least `total`, as if no entry had been cut off;
        None: the total is beyond all marks.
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
        """Keep only as many marks as are needed: neighbours are at most one step apart, or have a
        single entry between them.
        """
        step = self._step()
        kept = marks[:1]
        for mark, following in pairwise(marks):
            if mark is not kept[-1] and following.total > kept[-1].total + step:
                kept.append(mark)
        self._marks = [*kept, marks[-1]]


UNBOUNDED = 1 << 62
"""As a limit: there is none."""

_NO_MEMBERS: Final = Configuration(())

_OVERHEAD = 300
"""Bytes that an entry in memory takes beyond its payload, which is in memory twice: alone and in
the record of the entry. Measured, roughly.
"""


class Log:
    """The entries in ``(start.index, last_index]``, and how far they have come."""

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
        """Start from what the disk holds. All of it is persisted.

        Args:
            entries: the end of the log, as far as it is in memory.
            outline: that of the whole log; None: `entries` are the whole log.
            first: the configuration in force where the log begins, if the outline does not say.
            commit: known to be committed. Entries that were cut off are committed in any case.
            size: bytes of the whole log, roughly; 0: not known.

        Raises:
            InvariantError: the arguments contradict each other.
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
                f"the log on the disk is {start}..{last}, and these entries are not its end:"
                f" {shown}"
            )
        if commit > last.index:
            raise InvariantError(
                f"the disk says that {commit} is committed, but the log ends with {last}: entries"
                " have been lost"
            )
        self.commit_index: Index = max(commit, start.index)
        self._entries: list[Entry] = list(entries)
        # The payload bytes of everything before entry i in memory, counted from some point on. This
        # list is one longer than that of the entries.
        self._totals: list[int] = [0, *accumulate(len(entry.payload) for entry in entries)]
        self.memory_bytes = 0
        """Roughly the memory that entries take, in bytes."""
        self._measure_memory()
        self._evicted_size = LogSize(
            start.index, self.evicted_index, max(size - self._totals[-1], 0)
        )
        self.has_unwritten = False
        """Entries, or an installed snapshot, have not been handed out to be written."""
        self._unwritten: Index = self.last_index + 1
        self.persisted_index: Index = self.last_index
        # (sequence, first index) of each write that is not known to be durable, oldest first.
        self._writes: list[tuple[int, Index]] = []
        # The index of a snapshot that is installed and not yet handed out to be written; 0: none.
        self._installing: Index = 0

    # What it holds

    @property
    def start(self) -> EntryId:
        """The log begins behind this position."""
        return self.outline.start

    @property
    def last(self) -> EntryId:
        """The position of the last entry, which elections compare."""
        return self.outline.last

    def holds(self, position: EntryId) -> bool:
        """Whether the log agrees with a leader's up to this position (paper 5.3: equal index and
        term mean equal logs up to there).
        """
        index = position.index
        return 0 <= index <= self.last_index and self.outline.at(index) == position.term

    def agrees(self, first: Index, entries: Sequence[Entry]) -> bool:
        """Whether these are the entries of this log from `first` on. False if `first` is not behind
        the start of the log.
        """
        at = self.outline.at
        return first > self.outline.start_index and all(
            entry.index == index and entry.term == at(index)
            for index, entry in enumerate(entries, first)
        )

    def entry_at(self, index: Index) -> Entry:
        """The entry at `index`, which is in memory."""
        return self._entries[index - self.evicted_index - 1]

    def slice(
        self, first: Index, bytes_max: int, entries_max: int = UNBOUNDED
    ) -> tuple[tuple[Entry, ...], int]:
        """Cut entries from `first` on, as many as fit into both limits but at least one; return
        them and their size.

        Raises:
            InvariantError: `first` is not in memory.
        """
        low = first - self.evicted_index - 1
        if low < 0:
            raise InvariantError(
                f"entry {first} is not in memory, which begins behind {self.evicted_index}"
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
        """Payload of the last `count` entries, which are in memory."""
        return self._totals[-1] - self._totals[-1 - count]

    def bytes_behind(self, index: Index) -> int:
        """Payload of all entries behind `index`. Where entries are not in memory, the result is
        rather too large than too small (`LogSize`).
        """
        return self._totals[-1] - self._size_to(index)

    def first_within(self, end: Index, bytes_max: int) -> Index:
        """The first index behind which, up to `end`, there is at most `bytes_max` of payload, as
        exactly as `LogSize` can tell.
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
        """Whether the newest configuration is known to be committed."""
        return self.outline.configurations[-1][0] <= self.commit_index

    @property
    def uncommitted_bytes(self) -> int:
        """Payload that waits to be committed. Entries that a start found on the disk and did not
        load do not count.
        """
        return self._totals[-1] - self._total_to(self.commit_index)

    # How it grows

    def append(self, entry: Entry) -> None:
        """Add one entry at the end: a leader's own. If the last entry has a later time, the new one
        gets that time.
        """
        outline = self.outline
        if entry.time <= outline.time:  # NB: also if equal, so that the entries share one object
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
        """Add entries at the end that have the term of the last one, and no configuration among
        them.

        Args:
            sequence: the entries are handed out at once, as the write of that number; 0: they wait
                for `take_unwritten`.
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
        """Make the log agree with entries that follow `previous`, which the log holds or has cut
        off. Entries that agree already stay untouched.

        Raises:
            InvariantError: an entry that is committed here would be replaced, and nothing has been
                changed; or a configuration among the entries is not readable.
        """
        if previous.index != self.last_index:
            # What was cut off is committed, so it is equal.
            entries = entries[max(self.outline.start_index - previous.index, 0) :]
            conflict = self.find_conflict(entries)
            if conflict == 0:
                return
            entries = entries[conflict - entries[0].index :]
            if conflict <= self.last_index:
                self._truncate(entries[0])
        self._extend(entries)

    def find_conflict(self, entries: Sequence[Entry]) -> Index:
        """The first index at which consecutive entries differ from the log or go beyond it; 0 if
        the log holds them all.
        """
        at = self.outline.at
        for entry in entries:
            if at(entry.index) != entry.term:
                return entry.index
        return 0

    def find_term(self, index: Index, term: Term) -> Index:
        """The largest index up to `index` with a term of at most `term`. An index outside the log
        is returned as it is.

        With this, leader and follower each skip a whole divergent term per rejection (paper 5.3,
        last paragraphs).
        """
        return (
            self.outline.find(index, term)
            if self.outline.start_index <= index <= self.last_index
            else index
        )

    def check_committed(self, position: EntryId) -> None:
        """Refuse a leader that has a different entry where this replica knows an entry to be
        committed.

        Raises:
            InvariantError: names both entries.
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
        # Entries that a start found on the disk can be cut off without being in memory.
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

    # How it gets to disk

    def take_unwritten(self, sequence: int) -> tuple[Entry, ...]:
        """Hand out the entries that are neither on the disk nor on their way to it, as write number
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
        """Note that all writes up to `sequence` are durable."""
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

    # How it commits

    def commit_to(self, index: Index) -> None:
        """Note that entries up to `index` are committed. An index below the known one changes
        nothing.

        Raises:
            InvariantError: the log ends before `index`: entries that this replica once had are
                gone.
        """
        if index <= self.commit_index:
            return
        if index > self.last_index:
            raise InvariantError(
                f"commit index {index} is beyond the end of the log, {self.last}: entries have been"
                " lost"
            )
        self.commit_index = index

    # How it gets shorter

    def evict(self, bytes_max: int) -> None:
        """Let entries leave memory until it holds at most `bytes_max`, the oldest first, as far as
        they can be read back.

        Entries that are not durable cannot be read back. Entries that are not committed may be
        replaced, on the disk too. A quarter of `bytes_max` more than needed leaves memory, so that
        a log that grows entry by entry does not move its list each time.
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
        """Cut off the entries at or below `index`. Entries that are cut off already stay so."""
        self.outline.compact(index)
        self._forget_to(index)

    def _forget_to(self, index: Index) -> None:
        self._evict_to(index)
        self._evicted_size.cut(index)

    def install(self, at: EntryId, configuration: Configuration, time: Millis = 0) -> None:
        """Begin the log behind a snapshot. If the log holds `at`, the entries that follow it stay
        (paper 7).

        The snapshot goes beyond what is committed here, unless it is to replace the state of a
        machine that went astray.

        Raises:
            InvariantError: the log holds `at`, with another configuration.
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
    """What a replica finds on its disk when it starts."""

    hard_state: HardState = HardState()

    entries: Sequence[Entry] = ()
    """The end of the log, as far as it is in memory; it may be empty. Other entries are asked for
    when they are needed.
    """

    outline: Outline = attrs.field(
        default=attrs.Factory(lambda durable: outline_of(durable.entries), takes_self=True)
    )
    """That of the whole log. May be left out if `entries` begin with the first entry that there
    ever was. The replica does not change this object.
    """

    log_bytes: int = attrs.field(default=0, eq=False)
    """What the log takes on the disk, roughly. Entries that are not in memory count as if all had
    the same size. 0: not known, so they count as nothing.
    """

    largest_write: int = attrs.field(default=0, eq=False)
    """No entry takes more bytes than this, except for entries that were written long ago. 0: not
    known.
    """

    snapshot: EntryId = NOTHING
    """The newest snapshot on the disk; 0@0: there is none. Never before ``outline.start``, so the
    snapshot contains what was cut off.
    """

    commit: Index = 0
    """Known to be committed: a hint, which may be too low."""

    # The arguments `terms` and `configurations`, which `outline` has replaced.
    _terms: Outline | None = attrs.field(default=None, kw_only=True, eq=False, repr=False)
    _configurations: Sequence[tuple[Index, Configuration]] | None = attrs.field(
        default=None, kw_only=True, eq=False, repr=False
    )

    def __attrs_post_init__(self) -> None:
        if self._terms is not None or self._configurations is not None:
            outline = merge_outline(self._terms or self.outline, self._configurations)
            for name, value in (("outline", outline), ("_terms", None), ("_configurations", None)):
                object.__setattr__(self, name, value)


def open_log(first: Configuration, durable: Durable, applied: Index) -> Log:
    """Make the log from what is on the disk and in the state machine.

    Args:
        first: the group's first configuration.
        applied: the last entry that the state machine has applied.

    Raises:
        InvariantError: disk and state machine contradict each other.
    """
    outline, snapshot = durable.outline, durable.snapshot
    if not outline.start.index <= snapshot.index <= outline.last_index:
        raise InvariantError(
            f"the newest snapshot on the disk is {snapshot}, but the log goes from {outline.start}"
            f" to {outline.last}"
        )
    if outline.at(snapshot.index) != snapshot.term:
        raise InvariantError(
            f"the newest snapshot on the disk is {snapshot}, but the log has term"
            f" {outline.at(snapshot.index)} there"
        )
    # What is in the machine or in a snapshot was committed, even if the hint is lower.
    commit = max(durable.commit, applied, snapshot.index)
    return Log(durable.entries, outline, first=first, commit=commit, size=durable.log_bytes)

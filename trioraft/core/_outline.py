"""A log's metadata without its entries: the term and configuration at every index, and the last
timestamp. Both the core and storage keep one.

Terms rarely change, so a log consists of a few *runs* of entries with the same term, and only the
first index and term of each run are stored. That is small enough to keep in memory for every group,
including for entries that are only on disk.

`start` is the position of the last compacted entry, or 0@0.

A configuration takes effect as soon as its entry is appended, committed or not (dissertation 4.1).
Truncating the entry restores the previous configuration. Compaction always keeps the configuration
in effect at `start`.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from itertools import pairwise
from operator import itemgetter

from .._errors import InvariantError
from .._types import NOTHING, EntryId, Index, Millis, Term
from ._configuration import Configuration

_index_of = itemgetter(0)


class Outline:
    """The terms of `start` and of the entries in ``(start.index, last_index]``, and the
    configurations among those entries.
    """

    __slots__ = ("_firsts", "_terms", "configurations", "last_index", "newest", "time")

    def __init__(
        self,
        start: EntryId = NOTHING,
        runs: Iterable[tuple[Index, Term]] = (),
        last_index: Index | None = None,
        configurations: Iterable[tuple[Index, Configuration]] = (),
        time: Millis = 0,
    ) -> None:
        """
        Args:
            runs: the first index and term of each run after `start`, in order. The first run may be
                omitted if it has the term of `start`.
            last_index: the last index of the log; None for an empty log.
            configurations: (entry index, configuration) pairs: the one in effect at `start`, then
                the later ones. The first may be omitted if it is the group's initial configuration.
            time: see the attribute.

        Raises:
            InvariantError: the runs are out of order or a term decreases, or the configurations are
                out of order or beyond the end of the log.
        """
        # The first run includes `start` itself.
        self._firsts: tuple[Index, ...] = (start.index,)
        self._terms: tuple[Term, ...] = (start.term,)
        self.last_index: Index = start.index if last_index is None else last_index
        for first, term in runs:
            if not self._firsts[-1] < first <= self.last_index or term < self._terms[-1]:
                raise InvariantError(
                    f"a run of term {term} from {first} cannot follow term {self._terms[-1]}"
                    f" from {self._firsts[-1]}"
                )
            self._firsts += (first,)
            self._terms += (term,)
        self.newest: Term = self._terms[-1]
        """The term of the last entry."""
        self.configurations = tuple(configurations)
        """(entry index, configuration) pairs. The first is the one in effect at `start`, which may
        be omitted if it is the group's initial configuration.
        """
        self.time = time
        """The last entry's timestamp, or a later one; a new leader continues from it. Code that
        appends entries sets it, and truncation does not lower it.
        """
        if self.configurations:  # most logs have none
            indexes = [*map(_index_of, self.configurations), self.last_index + 1]
            if any(index <= before for before, index in pairwise(indexes)):
                raise InvariantError(
                    f"the configurations of a log that ends with {self.last} are out of order:"
                    f" {indexes[:-1]}"
                )

    def copy(self) -> Outline:
        # NB: `copy.copy` is several times slower, and a node copies thousands at startup.
        twin = Outline.__new__(Outline)
        twin._firsts, twin._terms, twin.newest = self._firsts, self._terms, self.newest
        twin.last_index, twin.time = self.last_index, self.time
        twin.configurations = self.configurations
        return twin

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Outline):
            return NotImplemented
        return all(getattr(self, name) == getattr(other, name) for name in self.__slots__)

    __hash__ = None  # type: ignore[assignment]  # mutable

    def __repr__(self) -> str:
        return f"Outline({self.start}, {self.runs}, {self.last_index}, {self.configurations})"

    @property
    def start(self) -> EntryId:
        """The position just before the first entry; 0@0 if the log was never compacted."""
        return EntryId(self._terms[0], self._firsts[0])

    @property
    def start_index(self) -> Index:
        return self._firsts[0]

    @property
    def last(self) -> EntryId:
        return EntryId(self.newest, self.last_index)

    @property
    def runs(self) -> tuple[tuple[Index, Term], ...]:
        """The first index and term of each run, omitting a first run with the term of `start`."""
        return tuple(zip(self._firsts[1:], self._terms[1:], strict=True))

    def at(self, index: Index) -> Term:
        """Return the term at `index`, or 0 if it is before `start` or after the last entry."""
        if not self._firsts[0] <= index <= self.last_index:
            return 0
        # Nearly all lookups are near the end of the log.
        return (
            self.newest
            if index >= self._firsts[-1]
            else self._terms[bisect_right(self._firsts, index) - 1]
        )

    def find(self, index: Index, term: Term) -> Index:
        """Return the largest index <= `index` whose term is <= `term`, or the index of `start` if
        there is none.
        """
        run = bisect_right(self._terms, term)
        if run == len(self._terms):
            return min(index, self.last_index)
        return max(min(index, self._firsts[run] - 1), self._firsts[0])

    def configurations_since(self, index: Index) -> tuple[tuple[Index, Configuration], ...]:
        """Return the configuration in effect at `index` and all later ones. `index` must not be
        before `start`.
        """
        place = bisect_right(self.configurations, index, key=_index_of)
        return self.configurations[max(place - 1, 0) :]

    def configuration_at(self, index: Index) -> Configuration:
        """Return the configuration in effect at `index`, which must not be before `start`."""
        return self.configurations_since(index)[0][1]

    def configure(self, index: Index, configuration: Configuration) -> None:
        """Record that the last entry, at `index`, contains a configuration."""
        self.configurations = (*self.configurations, (index, configuration))

    def extend(self, last: Index, term: Term) -> None:
        """Append entries of `term` up to index `last`.

        Raises:
            InvariantError: the log already has an entry at `last`, or the term decreases.
        """
        if last <= self.last_index or term < self.newest:
            raise InvariantError(f"entries of term {term} up to {last} cannot follow {self.last}")
        # NB: `start` has a run even though its entry is not in the log. Following entries with the
        # same term belong to that run.
        if term > self.newest:
            self._firsts += (self.last_index + 1,)
            self._terms += (term,)
            self.newest = term
        self.last_index = last

    def truncate(self, last_index: Index) -> None:
        """Remove the entries above `last_index`, which must not be below `start`."""
        if not self._firsts[0] <= last_index:
            raise InvariantError(
                f"a log that starts after {self.start} cannot end with {last_index}"
            )
        if last_index >= self.last_index:
            return
        self.last_index = last_index
        keep = bisect_right(self._firsts, last_index)
        self._firsts, self._terms = self._firsts[:keep], self._terms[:keep]
        self.newest = self._terms[-1]
        self._roll_back(last_index)

    def _roll_back(self, last_index: Index) -> None:
        if self.configurations and self.configurations[-1][0] > last_index:
            self.configurations = tuple(
                each for each in self.configurations if each[0] <= last_index
            )

    def compact(self, index: Index) -> None:
        """Discard the entries at or below `index`, which must not be beyond the end of the log.
        Does nothing if they are already compacted.
        """
        if index <= self._firsts[0]:
            return
        if index > self.last_index:
            raise InvariantError(f"a log that ends with {self.last} cannot be compacted to {index}")
        run = bisect_right(self._firsts, index) - 1
        self._firsts, self._terms = (index, *self._firsts[run + 1 :]), self._terms[run:]
        self.configurations = self.configurations_since(index)

    def install(self, at: EntryId, configuration: Configuration, time: Millis) -> bool:
        """Start the log after a snapshot, and return whether the log contained the snapshot's last
        entry. If so, the entries after it are kept; otherwise the log becomes empty (paper 7,
        figure 13).

        Args:
            time: the timestamp of the snapshot's last entry, or a later one.
        """
        self.time = max(self.time, time)
        has_entry = self.at(at.index) == at.term
        if has_entry:
            self.compact(at.index)
        else:
            self.reset(at)
        behind = (each for each in self.configurations if each[0] > at.index)
        self.configurations = ((at.index, configuration), *behind)
        return has_entry

    def reset(self, start: EntryId) -> None:
        """Remove all entries. The next entry will follow `start`."""
        self.configurations = ()
        self._firsts, self._terms, self.newest = (start.index,), (start.term,), start.term
        self.last_index = start.index

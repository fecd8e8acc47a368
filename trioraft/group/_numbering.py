"""Call numbers: positions in a log whose entries may hold several calls.

Each entry takes one number, or one for each of its calls. So a number is the log index plus a
*lead* that grows. Commands get it as `context.index`, and the `tail` of a strict group counts in
it, because its readers resume after the last position that they saw.

A restore moves the log above every number that was used (`wire._renumbering`), and the lead starts
again at 0. If it were kept, it could pass the token floor of the next restore. The old entries must
still be applied with their former numbers, so their lead is remembered until their boundary.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, Self

from .._errors import WireError
from .._types import Index
from ..wire import Boundary

_SAVED_MAX: Final = 32_768
"""How many changes of the lead a snapshot holds. A `tail` from before them gets a `Reset`."""


class Numbering:
    """The call numbers of one replica. Only the thread of commands assigns them."""

    __slots__ = (
        *("_former", "_indexes", "_leads", "_taken_at", "_loaded_at", "_saving_at"),
        *("entry", "is_used", "lead", "place", "shift"),
    )

    def __init__(self) -> None:
        self.is_used = False
        """Whether an entry may take several numbers. It is replicated state, like `lead`."""
        self.lead = 0
        """What a command adds to the index at which its entry was first logged."""
        self.entry: Index = 0
        """That index, for the entry that is being applied. 0 unless `is_used`."""
        self.shift = 0
        """How far restores have moved that entry."""
        self.place = 0
        """How many calls precede the running one in its batch."""
        self._saving_at: Index = 0
        self._loaded_at: Index = 0  # the index at which the restored snapshot was taken
        self._taken_at: Index = 0
        # The lead after each entry that changed it, as far back as this replica's log reaches.
        self._indexes, self._leads = array("Q", [0]), array("Q", [0])
        # The part of `lead` that restores have dropped, by the index at which they did.
        self._former: dict[Index, int] = {}

    # --- applying ---------------------------------------------------------------------------------

    def begin(self, index: Index) -> None:
        """Let entries take several numbers for good, starting with the current one, at `index`."""
        self.is_used, self.entry = True, index

    def take(self, count: int) -> int:
        """Give the current entry `count` numbers, after any that it has taken. Return the first."""
        extra = count if self._taken_at == self.entry else count - 1
        self._taken_at, index = self.entry, self.entry + self.shift
        self.lead += extra
        if self._indexes[-1] == index:
            self._leads[-1] += extra
        elif extra:
            # NB: in this order, because the event loop may be reading.
            self._leads.append(self._leads[-1] + extra)
            self._indexes.append(index)
        return self.entry + self.lead - count + 1

    def end_history(self, index: Index, boundary: Boundary) -> None:
        """Skip the numbers that a lost history may have used, at the entry that ends it."""
        if self.is_used:
            least = boundary.skip(boundary.last + self.lead)
            self.entry = index
            self.lead -= sum(self._former.pop(at) for at in [*self._former] if at <= boundary.last)
            self.take(1 + max(0, least - index - self.lead))

    # --- reading the log --------------------------------------------------------------------------

    @property
    def horizon(self) -> Index:
        """The numbers of the entries after this one are known."""
        return self._indexes[0]

    def last_of(self, index: Index) -> int:
        """Return the last number of an applied entry, which must not precede `horizon`."""
        return index + self._leads[bisect_right(self._indexes, index) - 1]

    def index_of(self, number: int) -> Index:
        """Return the index of the entry with this number, and at least `horizon`. Beyond the
        applied entries, it is an upper bound.
        """
        indexes, leads, count = self._indexes, self._leads, len(self._indexes)
        place = bisect_left(range(count), number, key=lambda at: indexes[at] + leads[at])
        if not place:
            return self.horizon
        index = number - leads[place - 1]
        return min(index, indexes[place]) if place < count else index

    def forget(self, index: Index) -> None:
        """Drop what is needed only for the entries up to `index`."""
        if (count := bisect_right(self._indexes, index) - 1) > 0:
            del self._indexes[:count], self._leads[:count]

    # --- snapshots --------------------------------------------------------------------------------

    @contextmanager
    def saving(self, applied: Index) -> Iterator[None]:
        """Make `record` include what belongs to this replica's log. Other views omit that, because
        they are compared to find changes outside commands.
        """
        self._saving_at = applied
        try:
            yield
        finally:
            self._saving_at = 0

    def record(self) -> list[Any]:
        """Return the state, for the header of a snapshot."""
        if not self._saving_at:
            return [0, {0: self.lead}, {}]
        indexes, leads = self._indexes[-_SAVED_MAX:], self._leads[-_SAVED_MAX:]
        return [self._saving_at, dict(zip(indexes, leads, strict=True)), self._former.copy()]

    @classmethod
    def from_record(cls, record: Any) -> Self:
        """Reverse `record`.

        Raises:
            WireError: it is malformed.
        """
        match record:
            case [int(index), dict(leads), dict(former)] if leads and all(
                type(each) is int and 0 <= each < 1 << 63
                for each in (index, *leads, *leads.values(), *former, *former.values())
            ):
                self = cls()
                self.is_used, self._loaded_at, self._former = True, index, former
                self._indexes = array("Q", sorted(leads))
                self._leads = array("Q", sorted(leads.values()))
                self.lead = self._leads[-1] + sum(former.values())
                return self
        raise WireError("the call numbers in the snapshot header are malformed")

    def restored(self, index: Index) -> None:
        """Take note of the index of the restored snapshot, which may have been relabelled."""
        if self.is_used and index != self._loaded_at:
            self._former[self._loaded_at] = self._leads[-1]
            self._indexes, self._leads = array("Q", [index]), array("Q", [0])

"""The log entries with which a restored or recovered group continues at a higher index.

Fencing tokens are log indexes, and the lost history may have used any index up to a *token floor*.
So the group's snapshot is relabelled with an index above the floor, and the old log follows it. Its
commands must be applied exactly as before, because their results may have been acknowledged.
Each is wrapped, and carries its former index. Two new entries end the old history:

    snapshot | renumbered... | RAISE_LEVEL | boundary | the new history

All are session entries, with little-endian integers:

    renumbered  1 byte 5, 8 bytes: the former index, 1 byte: the former kind, the former payload
    boundary    1 byte 6 or 7, 8 bytes: the former last index, 8 bytes: the snapshot's new index

A boundary starts with 7 if the whole old log was known to be committed.

Entries that are renumbered again are wrapped again. A group that had no snapshot gets one without
records, which stands for the initial state.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from .._features import RENUMBERING_LEVEL
from .._types import Index
from ..core import Entry, EntryKind

_RENUMBERED: Final = struct.Struct("<BQB")
_BOUNDARY: Final = struct.Struct("<BQQ")
_IS_RENUMBERED, _IS_BOUNDARY, _IS_COMMITTED_BOUNDARY = 5, 6, 7

RAISE_LEVEL: Final = struct.pack("<BQ", 3, RENUMBERING_LEVEL)
"""The session entry for feature level 2, which keeps out nodes that do not know these entries."""

FLOOR_MAX: Final = 1 << 60
"""The highest token floor. Larger indexes are reserved for "never"."""

LEAP: Final = 1 << 32
"""How far the index rises if the floor is below it, and so says nothing about the lost history."""


class Boundary(NamedTuple):
    """The indexes that a group skipped: those between `last` and `start`."""

    last: Index
    start: Index
    is_committed: bool
    """Whether the old log is certainly a prefix of the lost history. Otherwise its last entries
    may have been overwritten there.
    """

    def skip(self, number: int) -> int:
        """Return where a call number continues. It runs ahead of the log, so it leaps not only if
        the index has, but also if it alone has passed the floor.
        """
        has_passed = number >= self.start or self.start == self.last + LEAP
        return number + LEAP if has_passed else number

    def encode(self) -> bytes:
        kind = _IS_COMMITTED_BOUNDARY if self.is_committed else _IS_BOUNDARY
        return _BOUNDARY.pack(kind, self.last, self.start)


def start_above(floor: Index, last: Index) -> Index:
    """Return the new index of the snapshot, for a log that ends at `last`."""
    # NB: leap only as a last resort. It could pass the floor of the next restore.
    return floor + 1 if floor >= last else last + LEAP


def renumber(entry: Entry, index: Index) -> Entry:
    """Return an unsealed entry at `index` that is applied like `entry`."""
    payload = _RENUMBERED.pack(_IS_RENUMBERED, entry.index, entry.kind) + entry.payload
    return Entry(index, entry.term, EntryKind.SESSION, payload, entry.time)


def former_entries(entry: Entry) -> Iterator[Entry]:
    """Yield what an entry was before each renumbering, latest first."""
    while entry.kind is EntryKind.SESSION and entry.payload[0] == _IS_RENUMBERED:
        _, index, kind = _RENUMBERED.unpack_from(entry.payload)
        payload = entry.payload[_RENUMBERED.size :]
        entry = Entry(index, entry.term, EntryKind(kind), payload, entry.time)
        yield entry


def original(entry: Entry) -> Entry:
    """Return an entry as it was first logged."""
    return [entry, *former_entries(entry)][-1]


def is_of_renumbering(payload: bytes) -> bool:
    """Whether a session entry is a renumbered one or a boundary."""
    return payload[0] >= _IS_RENUMBERED


def boundary_in(entry: Entry) -> Boundary | None:
    if entry.kind is EntryKind.SESSION and entry.payload[0] >= _IS_BOUNDARY:
        kind, last, start = _BOUNDARY.unpack(entry.payload)
        return Boundary(last, start, kind == _IS_COMMITTED_BOUNDARY)
    return None

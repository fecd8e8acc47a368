"""Counts the commands that deferred calls name, so that a status can report in bounded time those
that the running code lacks.

An index is not replicated state. Its owner keeps it in an attribute with a leading underscore,
copies it with a draft, and rebuilds it after a restore.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from ..values import SortedDict

OWN: Final = ""
"""In place of a channel's key, for a call of the group's own object. It sorts first."""

_TEXT: Final = 0x60
"""The CBOR head of an empty text."""


class CommandIndex:
    """The number of deferred calls, by the key of their channel and the name of their command."""

    def __init__(self) -> None:
        self._counts: SortedDict[str, int] = SortedDict()

    def copy(self) -> CommandIndex:
        twin = CommandIndex()
        twin._counts = self._counts.copy()
        return twin

    def count(self, key: str, call: bytes, sign: int) -> None:
        """Add a deferred call, or subtract it."""
        place = f"{key}\0{_name_in(call)}"
        if (count := self._counts.get(place, 0) + sign) > 0:
            self._counts[place] = count
        else:
            self._counts.pop(place, None)

    def __iter__(self) -> Iterator[tuple[str, str, int]]:
        """Yield each key and name with its count, starting with those of `OWN`."""
        for place, count in self._counts.items_from():
            key, _, name = place.partition("\0")
            yield key, name, count


def _name_in(call: bytes) -> str:
    """Like `name_of`, without decoding the arguments. It runs in entries, so it never raises."""
    start, length = 2, int.from_bytes(call[1:2]) - _TEXT
    if 24 <= length <= 27:  # the length follows, in 1 to 8 bytes
        start += 1 << (length - 24)
        length = int.from_bytes(call[2:start])
    return call[start : start + length].decode(errors="replace")

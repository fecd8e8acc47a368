"""Fast paths that encode and unpack the items of a large attribute in batches.

The items of a collection mostly have one shape, such as ``(bytes, int, float)``. Transposed, such
rows become a few columns of one type each, which builtins check without a Python call per item.

``cbor2`` takes ten times as long for a container as for a scalar, so the columns are encoded as one
flat list of scalars. In it, a placeholder stands for the header of each container: a byte string of
`_MARKER` and the header. Deleting the markers from the output leaves the bytes that `pack` and
`encode_value` produce.

NB: a builtin holds the GIL until it returns, so keep a batch to a few hundred items.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import cbor2

from ..._errors import WireError
from ..._exit import park_if_exiting
from ._limits import STORED_DEPTH_MAX
from ._values import LIST, TUPLE, UNCHANGING, is_scalar, pack, unpack, weigh

ARRAY: Final = 0x80
MAP: Final = 0xA0
"""The major types of CBOR's containers, as they appear in the initial byte."""

_ROWS_MIN: Final = 16
"""With fewer rows, transposing them costs more than it saves."""
_COLUMNS_MAX: Final = 22
"""Longer rows are not transposed. With its tag, a row this long still has a one-byte header."""
_WEIGHT_MAX: Final = 256 << 10
"""Heavier batches are declined, which bounds a record's size and how long the GIL is held."""

_MARKER: Final = bytes.fromhex("f5c1fe93d7b8e2")
_ENCODED_MARKER: Final = cbor2.dumps(_MARKER + b"\0")[:-1]
"""NB: its bytes are all different, so two occurrences cannot overlap."""

_STRINGS: Final = frozenset({str, bytes})
_NUMBERS: Final = UNCHANGING - _STRINGS


class _DeclinedError(Exception):
    """The batch is too heavy."""


def header(major: int, length: int) -> bytes:
    """Return the CBOR header of an `ARRAY` or a `MAP`."""
    data = cbor2.dumps(length)
    return bytes([major | data[0]]) + data[1:]


def encode_items(values: Sequence[Any], keys: Sequence[Any] | None = None) -> bytes | None:
    """Pack and encode some items of an attribute, as a CBOR sequence. With `keys`, each value
    follows its key.

    Returns:
        None if the items need the slow path, which also reports errors: they are few, heavy, typed
        or not serializable, or they contain the marker.
    """
    if len(values) < _ROWS_MIN:
        return None
    table = _Table(len(values))
    try:
        if keys is not None:
            table.add_keys(keys)
        table.add(values, 1)
        return table.encode()
    except (WireError, UnicodeEncodeError, _DeclinedError):
        return None


class _Table:
    """Rows of packed values, stored as columns in the order of their encoding."""

    def __init__(self, rows: int) -> None:
        self._rows = rows
        self._columns: list[Sequence[Any]] = []
        self._markers = 0
        self._weight = 0

    def add_keys(self, keys: Sequence[Any]) -> None:
        """Add one dict key to each row."""
        self.add(keys, STORED_DEPTH_MAX)  # at the depth limit, only scalars are accepted

    def add(self, values: Sequence[Any], depth: int) -> None:
        """Add one value to each row. Each has `depth` containers around it.

        Raises:
            WireError: a value is not serializable.
            _DeclinedError: the table is too heavy.
        """
        kinds = set(map(type, values))
        if kinds <= _STRINGS:
            self._append(values, sum(map(len, values)))
        elif (
            is_scalar(min(values)) and is_scalar(max(values))
            if kinds == {int}
            else int not in kinds and kinds <= _NUMBERS
        ):
            self._append(values)
        elif depth == STORED_DEPTH_MAX or not _are_rows(values, kinds):
            self._append([self._pack(value, depth) for value in values])
        elif dict in kinds:
            self._add_header(MAP, len(values[0]))
            columns = zip(*map(dict.values, values), strict=True)
            for keys, column in zip(zip(*values, strict=True), columns, strict=True):
                self.add_keys(keys)
                self.add(column, depth + 1)
        else:
            self._add_header(ARRAY, 1 + len(values[0]))
            self._append([TUPLE if tuple in kinds else LIST] * self._rows)
            for column in zip(*values, strict=True):
                self.add(column, depth + 1)

    def encode(self) -> bytes | None:
        """Encode the rows, or return None if a value contains the marker."""
        width = len(self._columns)
        flat: list[Any] = [None] * (width * self._rows)
        for place, column in enumerate(self._columns):
            flat[place::width] = column
        park_if_exiting()
        marked = cbor2.dumps(flat)[len(header(ARRAY, len(flat))) :]
        if not self._markers:
            return marked
        data = marked.replace(_ENCODED_MARKER, b"")
        return data if len(marked) - len(data) == self._markers * len(_ENCODED_MARKER) else None

    def _add_header(self, major: int, length: int) -> None:
        self._append([_MARKER + header(major, length)] * self._rows)
        self._markers += self._rows

    def _pack(self, value: Any, depth: int) -> Any:
        packed = pack(value, "", STORED_DEPTH_MAX, depth)
        self._add_weight(weigh(packed))
        return packed

    def _append(self, column: Sequence[Any], length: int = 0) -> None:
        self._add_weight(length + weigh(None) * self._rows)
        self._columns.append(column)

    def _add_weight(self, weight: int) -> None:
        self._weight += weight
        if self._weight > _WEIGHT_MAX:
            raise _DeclinedError


def _are_rows(values: Sequence[Any], kinds: set[type]) -> bool:
    """Whether values of these types are containers of one type and of one short length."""
    return (
        kinds in ({tuple}, {list}, {dict})
        and len(values[0]) <= _COLUMNS_MAX
        and len(set(map(len, values))) == 1
    )


def unpack_items(packed: Sequence[Any]) -> Sequence[Any]:
    """Unpack each item.

    Raises:
        WireError: an item is malformed.
    """
    kinds = set(map(type, packed))
    if kinds <= UNCHANGING:
        return packed
    if list in kinds and _are_rows(packed, kinds) and len(packed[0]) > 1:
        tags, *columns = zip(*packed, strict=True)
        if tags[0] in (LIST, TUPLE) and tags.count(tags[0]) == len(tags):
            rows = zip(*map(unpack_items, columns), strict=True)
            return list(rows if tags[0] == TUPLE else map(list, rows))
    return list(map(unpack, packed))

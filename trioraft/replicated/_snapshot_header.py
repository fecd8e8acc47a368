"""The first record of a replicated object's snapshot: the state that the library keeps for it."""

from __future__ import annotations

from types import NoneType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .._errors import VersionError, WireError
from ..group import Numbering
from ._fields import FieldTable, check_table

if TYPE_CHECKING:
    from ._replica import ReplicatedState
    from ._replicated import Replicated

_MARK: Final = "replicated object"
_FIRST_FORMAT: Final = 1
_QUOTA_FORMAT: Final = 2
"""The header ends with a quota."""
_FIELDS_FORMAT: Final = 3
"""The header ends with a quota or None, and the fields in use."""
_EXCHANGE_FORMAT: Final = 4
"""Like format 3, and the records of the exchange follow the header."""
_FLAGS_FORMAT: Final = 5
"""The group has state of feature level 5. Like format 3, and then whether the records of the
exchange follow, and whether the group is strict. The call numbers are last, if they are in use.
"""
_HEADERS: Final[dict[int, list[list[type]]]] = {
    _FIRST_FORMAT: [[]],
    _QUOTA_FORMAT: [[int]],
    _FIELDS_FORMAT: [[int, dict], [NoneType, dict]],
    _EXCHANGE_FORMAT: [[int, dict], [NoneType, dict]],
    _FLAGS_FORMAT: [
        [quota, dict, bool, bool, *number] for quota in (int, NoneType) for number in ((), (list,))
    ],
}
"""The types that may follow the version in the header, by format."""

IS_NEW: Final = "trioraft.is_new"
"""A deleted attribute of this name marks a group of a strict class that has not run any command.
It is not in the header, so that releases of any feature level can read it, and ignore it.
"""


class Header(NamedTuple):
    version: int
    quota: int | None
    fields: FieldTable
    has_exchange: bool
    is_strict: bool
    numbers: Numbering


def header_of(state: ReplicatedState) -> list[Any]:
    """Return the header of a snapshot, in the oldest format that can hold it."""
    has_exchange, both = state.exchange is not None, [state.quota, state.fields]
    rest: list[Any]
    if state.numbers.is_used:
        form, rest = _FLAGS_FORMAT, [*both, has_exchange, state.is_strict, state.numbers.record()]
    elif state.is_strict or (state.exchange is not None and state.exchange.has_added_state):
        form, rest = _FLAGS_FORMAT, [*both, has_exchange, state.is_strict]
    elif has_exchange or state.fields:
        form, rest = _EXCHANGE_FORMAT if has_exchange else _FIELDS_FORMAT, both
    else:
        form, rest = (_FIRST_FORMAT, []) if state.quota is None else (_QUOTA_FORMAT, both[:1])
    return [_MARK, form, state.version, *rest]


def read_header(record: Any, kind: type[Replicated]) -> Header:
    """Reverse `header_of`, for an object of the class `kind`.

    Raises:
        WireError: the record is malformed.
        VersionError: it is from a newer release, or a newer version of the class.
    """
    match record:
        case [str(mark), int(form), int(version), *rest] if mark == _MARK:
            pass
        case _:
            raise WireError(
                f"this snapshot is not from a replicated object such as {kind.__name__}"
            )
    if form not in _HEADERS or version > kind._trioraft_newest:
        raise VersionError(
            f"the snapshot is of version {version} of {kind.__name__} (format {form}), and the code"
            f" of this node is at {kind._trioraft_newest} (format {max(_HEADERS)})"
        )
    if [*map(type, rest)] not in _HEADERS[form]:
        raise WireError(f"the snapshot header does not match its format, {form}")
    has_exchange, is_strict = rest[2:4] or (form == _EXCHANGE_FORMAT, False)
    return Header(
        version,
        quota=rest[0] if rest else None,
        fields=check_table(rest[1]) if form >= _FIELDS_FORMAT else {},
        has_exchange=has_exchange,
        is_strict=is_strict,
        numbers=Numbering.from_record(rest[4]) if rest[4:] else Numbering(),
    )

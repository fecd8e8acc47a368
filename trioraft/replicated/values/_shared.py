"""The stored form of the values of typed collections, which typed and untyped programs share.

It is the plain form, with additions under the key ``"$defaults"`` of a record. Released readers
skip whatever they do not know there, so they read the record as they read any plain form::

    {"name": "Ada", "hash": "2bb8", "$defaults": {"$finished": "a4f1...", "$derived": {...}}}

A record with validators that is written as an instance is *finished*: it carries its derived
attributes and a checksum, and readers rebuild it without its constructor. An edit by an untyped
program breaks the checksum, so the result is validated like any other plain form. The checksum
guards against accidents only. A program that may write can compute it.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, Final

from ..._errors import WireError, explain
from ._conversion import ANYTHING, Converter, Instance, MisfitError, Model
from ._conversion._converter import ITEMS_MAX, Walk
from ._conversion._pydantic import UNSET
from ._conversion._records import DEFAULTS, MISSING, TAG
from ._finished import pack_derived, unpack_derived
from ._instances import EXTRA, note_missing, rebuild
from ._limits import DEPTH_MAX, LIBRARY_LEVEL, STORED_DEPTH_MAX
from ._values import SortedDict

_CHECKSUM: Final = "$finished"
DERIVED: Final = "$derived"


def to_shared(converter: Converter, value: Any, path: str, level: int = LIBRARY_LEVEL) -> Any:
    """Return the stored form of a value, at the feature level that `converter` was made for.

    Raises:
        ConversionError: the value does not fit.
    """
    # The form without additions is for what only that can hold, such as a value at the depth limit.
    kinds = (_Finishing, Walk) if level >= LIBRARY_LEVEL else (Walk,)
    walks = [kind(DEPTH_MAX, ITEMS_MAX, level) for kind in kinds for _ in range(2)]
    return _convert(converter.encode, value, path, walks)


def from_shared(converter: Converter, plain: Any, path: str) -> Any:
    """Return the value for a stored form. Programs with different revisions of the type can each
    read it, unless writing it back would lose something.

    Raises:
        ConversionError: it does not fit, or a validator rejects a record that is not finished.
    """
    walks = [_Finishing(STORED_DEPTH_MAX, ITEMS_MAX) for _ in range(2)]
    walks[1].is_loose = True
    return _convert(converter.decode, plain, path, walks)


def check_shared(
    converter: Converter, plain: Any, path: str, level: int = LIBRARY_LEVEL, *, validate: bool
) -> None:
    """Check that a plain form can be read back, if it is stored as it is.

    Args:
        validate: run constructors and validators. Otherwise only the types are checked.

    Raises:
        ConversionError: it cannot.
    """
    kind = Walk if level < LIBRARY_LEVEL else _Finishing if validate else _Trusting
    walks = [kind(STORED_DEPTH_MAX, ITEMS_MAX, level) for _ in range(2)]
    _convert(converter.decode, plain, path, walks)


def _convert(convert: Any, value: Any, path: str, walks: list[Any]) -> Any:
    """Return the result of the first walk that succeeds. Every second one is lenient."""
    misfits: list[MisfitError] = []
    # NB: exact keys come first, because they tell the members of a union apart.
    for number, walk in enumerate(walks):
        walk.marks_defaults, walk.is_lenient = True, number % 2 == 1
        if walk.is_lenient and misfits[-1].is_final:
            continue
        try:
            return convert(value, 0, walk)
        except MisfitError as misfit:
            misfits.append(misfit)
    raise misfits[0].at(path) from misfits[0].__cause__


class _Finishing(Walk):
    """Writes and reads finished records."""

    _is_covered = False
    """Whether the walk is inside a record whose checksum is right, and so covers all its parts."""

    def finish(self, record: Instance, value: Any, plain: dict[str, Any], depth: int) -> bool:
        if not record.has_validators:
            return False
        try:
            derived = pack_derived(record, value)
        except MisfitError:  # such as a compiled pattern, which only the constructor can make
            return False
        record.mark_defaults(plain, depth, self)
        self.enter(1, depth + 1)
        marks = plain.setdefault(DEFAULTS, {})
        if derived:
            marks[DERIVED] = ANYTHING.encode(derived, depth + 2, self)
        marks[_CHECKSUM] = _checksum(plain)
        return True

    def restore(self, record: Instance, plain: Any, depth: int) -> Any:
        if type(plain) is not dict or not self._is_finished(plain):
            return MISSING
        given = record.untagged(plain, self)
        details: dict[str, Any] = {}
        if isinstance(record, Model):
            given, unset, extra = record.split(given, depth, self)
            details = {UNSET: unset, EXTRA: extra}
        was_covered, self._is_covered = self._is_covered, True
        try:
            fields = record.convert_fields(given, depth, self, encode=False)
        finally:
            self._is_covered = was_covered
        if isinstance(record, Model):
            fields |= record.enum_values(given, depth, self)
        if len(given) != len(record.fields):
            note_missing(record, details, record.fields.keys() - given.keys())
        return rebuild(record, fields, self._derived(record, plain) | details)

    def _derived(self, record: Instance, plain: dict[Any, Any]) -> dict[str, Any]:
        if DERIVED not in plain[DEFAULTS]:
            return {}
        try:
            return unpack_derived(record, plain[DEFAULTS][DERIVED])
        except (AttributeError, TypeError, ValueError, WireError) as error:
            raise MisfitError(f'"{DERIVED}" is malformed: {explain(error)}') from None

    def _is_finished(self, plain: dict[Any, Any]) -> bool:
        marks = plain.get(DEFAULTS)
        if type(marks) is not dict or _CHECKSUM not in marks:
            return False
        return self._is_covered or marks[_CHECKSUM] == _checksum(plain)


class _Trusting(_Finishing):
    """Reads every record as if it were finished."""

    def _is_finished(self, plain: dict[Any, Any]) -> bool:
        return True

    def _derived(self, record: Instance, plain: dict[Any, Any]) -> dict[str, Any]:
        return {}


def _checksum(plain: dict[Any, Any]) -> str:
    """NB: stored values have this checksum, so it must never change."""
    # A union adds its tag afterwards.
    content = {name: item for name, item in plain.items() if name != TAG}
    content[DEFAULTS] = {name: item for name, item in plain[DEFAULTS].items() if name != _CHECKSUM}
    return blake2b(_canonical(content).encode(), digest_size=8).hexdigest()


def _canonical(plain: Any) -> str:
    """Return a text that survives an export to JSON, where a tool may also sort the keys, and
    write 1.0 as 1.
    """
    kind = type(plain)
    if kind is str:
        return f"s{len(plain)}:{plain}"
    if kind is dict or kind is SortedDict:
        pairs = sorted([_canonical(key) + _canonical(item) for key, item in plain.items()])
        return f"{{{''.join(pairs)}}}"
    if kind is list or kind is tuple:
        return f"[{''.join(map(_canonical, plain))}]"
    if kind is bytes:
        return f"b{plain.hex()};"
    if kind is float:
        return f"{int(plain)};" if plain.is_integer() else f"f{plain.hex()};"
    return f"{plain};"

"""The stored form of the values of typed collections, which typed and untyped programs share.

It is the plain form, with additions under the key ``"$defaults"`` of a record. Released readers
skip whatever they do not know there, so they read the record as they read any plain form::

    {"name": "Ada", "hash": "2bb8", "$defaults": {"$finished": "a4f1...", "$derived": {...}}}

A record with validators that is written as an instance is *finished*: it carries its derived
attributes and a checksum, and readers rebuild it without its constructor. An edit by an untyped
program breaks the checksum, so the result is validated like any other plain form. The checksum
guards against accidents only. A program that may write can compute it.

The plain form of a pydantic `RootModel` has no such key. The checksum of the record around it
covers it. If there is none, it is *wrapped* in a record of its own, but only if its constructor
would change it, because released readers cannot read that form.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from hashlib import blake2b
from typing import Any, Final

from ..._errors import WireError, explain
from ..._features import FINISHED_LEVEL
from ._aliases import Origin, needs_constructor
from ._conversion import ANYTHING, Converter, Custom, Instance, MisfitError, Root
from ._conversion._converter import ITEMS_MAX, Walk
from ._conversion._records import DEFAULTS, MISSING, TAG
from ._finished import check_aliases, pack_derived, root_fields, unpack_derived
from ._instances import Trusting, rebuild, rebuild_plain
from ._limits import DEPTH_MAX, STORED_DEPTH_MAX
from ._values import SortedDict

_CHECKSUM: Final = "$finished"
DERIVED: Final = "$derived"


def to_shared(converter: Converter, value: Any, path: str, level: int, origin: Origin) -> Any:
    """Return the stored form of a value, at the feature level that `converter` was made for.

    Raises:
        WireError: the value does not fit.
    """

    def write(*kinds: type[Walk]) -> Any:
        walks = [kind(DEPTH_MAX, ITEMS_MAX, level) for kind in kinds for _ in range(2)]
        return _convert(converter.encode, value, path, walks)

    if level < FINISHED_LEVEL or not _has_validators(converter):
        return write(Walk)
    # The form without additions is for what only that can hold, such as a value at the depth limit.
    if origin is Origin.STRICT_COMMAND:
        plain = write(_Wrapping, Walk)
        check_aliases(value, converter, path, origin)
        return plain
    plain = write(_Finishing, Walk)
    return write(Walk) if needs_constructor(value, converter, origin) else plain


@lru_cache(maxsize=1024)
def _has_validators(converter: Converter) -> bool:
    reached = [each.record if isinstance(each, Root) else each for each in converter.reachable()]
    return any(isinstance(each, Instance) and each.has_validators for each in reached)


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
    converter: Converter, plain: Any, path: str, level: int, *, validate: bool
) -> None:
    """Check that a plain form can be read back, if it is stored as it is.

    Args:
        validate: run constructors and validators. Otherwise only the types are checked.

    Raises:
        ConversionError: it cannot.
    """
    kind = Walk if level < FINISHED_LEVEL else _Finishing if validate else Trusting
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
    """Whether the innermost record around this part is finished, so that its checksum covers it."""

    def finish(self, record: Instance, value: Any, depth: int) -> Any:
        if not record.has_validators and not root_fields(record):
            return MISSING
        try:
            derived = pack_derived(record, value)
        except MisfitError:  # such as a compiled pattern, which only the constructor can make
            return self._uncovered(record.encode, value, depth)
        plain = self._covering(True, record.encode_fields, value, depth, self)
        record.mark_defaults(plain, depth, self)
        return self._marked(plain, derived, depth)

    def finish_root(self, root: Root, value: Any, depth: int) -> Any:
        if not root.record.has_validators or type(value) is not root.record.kind:
            return MISSING
        plain = root.stored.encode(value.root, depth, self)
        if self._is_covered or self.is_verifying or self._survives(root, value, plain, depth):
            return plain
        wrapped = self._marked({"root": plain}, pack_derived(root.record, value), depth)
        return {TAG: root.record.tag, **wrapped}

    def _survives(self, root: Root, value: Any, plain: Any, depth: int) -> bool:
        """Whether the constructor makes this root model from its plain form."""
        with suppress(MisfitError):
            root.verify(value, plain, depth, self)
            return True
        return False

    def _marked(self, plain: dict[str, Any], derived: dict[str, Any], depth: int) -> Any:
        self.enter(1, depth + 1)
        marks = plain.setdefault(DEFAULTS, {})
        if derived:
            marks[DERIVED] = ANYTHING.encode(derived, depth + 2, self)
        marks[_CHECKSUM] = _checksum(plain)
        return plain

    def restore(self, record: Instance, plain: Any, depth: int) -> Any:
        if type(plain) is not dict or not self._is_finished(plain):
            return self._uncovered(record.decode, plain, depth) if root_fields(record) else MISSING
        derived = _derived(record, plain) if DERIVED in plain[DEFAULTS] else {}
        if self._is_covered:
            return rebuild_plain(record, plain, derived, depth, self)
        return self._covering(True, rebuild_plain, record, plain, derived, depth, self)

    def restore_root(self, root: Root, plain: Any, depth: int) -> Any:
        if not root.is_wrapped(plain):
            if not self._is_covered:
                return MISSING
            return rebuild(root.record, {"root": root.stored.decode(plain, depth, self)}, {})
        if not self._is_finished(plain):
            return Custom.decode(root, plain["root"], depth, self)
        found = _derived(root.record, plain) if DERIVED in plain[DEFAULTS] else {}
        content = found.pop("root", MISSING)
        if content is MISSING:
            content = root.stored.decode(plain["root"], depth, self)
        return rebuild(root.record, {"root": content}, found)

    def _is_finished(self, plain: dict[Any, Any]) -> bool:
        marks = plain.get(DEFAULTS)
        if type(marks) is not dict or _CHECKSUM not in marks:
            return False
        return self._is_covered or marks[_CHECKSUM] == _checksum(plain)

    def _uncovered(self, convert: Callable[..., Any], value: Any, depth: int) -> Any:
        """Convert a record that is not finished, and so leaves its root models to be validated."""
        return self._covering(False, convert, value, depth, self) if self._is_covered else MISSING

    def _covering(self, is_covered: bool, convert: Callable[..., Any], *args: Any) -> Any:
        before, self._is_covered = self._is_covered, is_covered
        try:
            return convert(*args)
        finally:
            self._is_covered = before


class _Wrapping(_Finishing):
    """Wraps a root model without trying its constructor."""

    def _survives(self, root: Root, value: Any, plain: Any, depth: int) -> bool:
        return False


def _derived(record: Instance, plain: dict[Any, Any]) -> dict[str, Any]:
    try:
        return unpack_derived(record, plain[DEFAULTS][DERIVED])
    except (AttributeError, TypeError, ValueError, WireError) as error:
        raise MisfitError(f'"{DERIVED}" is malformed: {explain(error)}') from None


def _checksum(plain: dict[Any, Any]) -> str:
    """NB: stored values have this checksum, so it must never change."""
    # A union adds its tag afterwards.
    content = plain | {DEFAULTS: plain[DEFAULTS].copy()}
    content.pop(TAG, None)
    content[DEFAULTS].pop(_CHECKSUM, None)
    return blake2b(_canonical(content).encode(), digest_size=8).hexdigest()


def _canonical(plain: Any) -> str:
    """Return a text that survives an export to JSON, where a tool may also sort the keys, and
    write 1.0 as 1.
    """
    kind = type(plain)
    if kind is dict or kind is SortedDict:
        pairs = []
        for key, item in plain.items():
            # NB: a call for each name and text would slow down every read.
            start = f"s{len(key)}:{key}" if type(key) is str else _canonical(key)
            if type(item) is str:
                pairs.append(f"{start}s{len(item)}:{item}")
            else:
                pairs.append(f"{start}{item};" if type(item) is int else start + _canonical(item))
        pairs.sort()
        return f"{{{''.join(pairs)}}}"
    if kind is str:
        return f"s{len(plain)}:{plain}"
    if kind is list or kind is tuple:
        return f"[{''.join(map(_canonical, plain))}]"
    if kind is bytes:
        return f"b{plain.hex()};"
    if kind is float:
        return f"{int(plain)};" if plain.is_integer() else f"f{plain.hex()};"
    return f"{plain};"

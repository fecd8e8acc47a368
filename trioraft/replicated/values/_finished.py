"""Packs a *finished* value: one whose validators have run where it was created, and run no more.

The form is that of `_typed` for state, so a record keeps its derived attributes and is rebuilt
without its constructor. From `FINISHED_LEVEL`, arguments, results and state have two additions:

- A derived attribute needs no annotation if it consists of standard types and of those in the
  record's fields. Such attributes are collected in the detail ``$inferred``.
- A pydantic `RootModel` is a record with the field ``root``. As a leaf, it would be validated.
"""

from __future__ import annotations

import inspect
from collections import Counter, OrderedDict, deque
from contextlib import suppress
from functools import lru_cache
from types import MemberDescriptorType
from typing import Any, Final

from ..._errors import WireError
from ..._features import FINISHED_LEVEL
from ._aliases import Origin, needs_constructor
from ._annotated import Place, place_of
from ._conversion import ANYTHING, Converter, Field, Instance, MisfitError, Root, converter_for
from ._conversion._converter import Walk, sort_key
from ._freezing import IMMUTABLE
from ._instances import Trusting
from ._limits import DEPTH_MAX, STORED_DEPTH_MAX
from ._typed import Packer, UnknownError, Unpacker, detail_converter, packed_default
from ._values import UNCHANGING

_INFERRED: Final = "$inferred"
_STANDARD: Final = sorted(IMMUTABLE - UNCHANGING, key=lambda kind: kind.__name__)


def pack_finished(
    value: Any, converter: Converter, path: str, depth_max: int, origin: Origin
) -> Any:
    """Pack an argument that has passed `check_type`.

    Raises:
        WireError: only its constructor can make a part of it, or it is nested too deeply.
    """
    packed = _FinishedPacker(depth_max).pack_at(value, place_of(converter), path)
    check_aliases(value, converter, path, origin)
    return packed


def finished_default(field: Field, *, is_digest: bool = False) -> tuple[Any, str]:
    """Return the `packed_default` of a field in a finished value, or in a digest."""
    kind = _DigestPacker if is_digest else _FinishedPacker
    return packed_default(field, kind, False, is_digest, False)


def check_aliases(value: Any, converter: Converter, path: str, origin: Origin) -> None:
    """Raise `WireError` if finishing a value would split an alias; see `_aliases`."""
    if needs_constructor(value, converter, origin):
        raise WireError(
            f"{path}: a derived attribute shares a mutable part with the rest of the value, and"
            " they would arrive as two: make the attribute a property or a cached_property"
        )


def unpack_finished(packed: Any, converter: Converter, path: str) -> Any:
    """Reverse `pack_finished`. The errors are those of `unpack_typed`."""
    return _DroppingUnpacker("state").unpack_at(packed, place_of(converter), path)


def pack_result(value: Any, converter: Converter, path: str, depth_max: int, level: int) -> Any:
    """Pack a return value. The errors are those of `pack_typed`."""
    kind = _ResultPacker if level >= FINISHED_LEVEL else Packer
    return kind(depth_max, level=level).pack_at(value, place_of(converter), path)


def unpack_result(packed: Any, converter: Converter, path: str) -> Any:
    """Reverse `pack_result`. The errors are those of `unpack_typed`."""
    return _ResultUnpacker("result").unpack_at(packed, place_of(converter), path)


def state_packer(level: int, *, is_digest: bool) -> Packer:
    """Return the packer for the attributes of an object."""
    kind = _DigestPacker if is_digest else _StatePacker if level >= FINISHED_LEVEL else Packer
    return kind(STORED_DEPTH_MAX, is_digest=is_digest, is_state=True, level=level)


def unpack_state(packed: Any, converter: Converter, path: str) -> Any:
    """Reverse a `state_packer` of any level. The errors are those of `unpack_typed`."""
    return _FinishedUnpacker("state").unpack_at(packed, place_of(converter), path)


def pack_derived(record: Instance, value: Any) -> dict[str, Any]:
    """Pack what the plain form of a record lacks: its derived attributes, and the fields that have
    a root model with such attributes. Raises `MisfitError`.
    """
    packed: dict[str, Any] = {}
    for name, item in record.other_attributes(value).items():
        _FinishedPacker(DEPTH_MAX)._add_detail(packed, record, name, item, 0)
    for name in root_fields(record):
        packer, place = _FinishedPacker(DEPTH_MAX), place_of(record.fields[name].converter)
        field = packer._pack(record.read_field(value, name, None), place, 0)
        if packer.has_derived_root:
            packed[name] = field
    return packed


def unpack_derived(record: Instance, packed: dict[str, Any]) -> dict[str, Any]:
    """Reverse `pack_derived`. Raises `MisfitError`."""
    unpacker, found = _DroppingUnpacker("state"), dict[str, Any]()
    for name, item in packed.items():
        try:
            if name in root_fields(record):
                found[name] = unpacker.unpack(item, place_of(record.fields[name].converter))
            else:
                unpacker._add_detail(found, record, name, item)
        except MisfitError as misfit:
            misfit.steps.append(f".{name}")
            raise
    return found


@lru_cache(maxsize=4096)
def root_fields(record: Instance) -> tuple[str, ...]:
    """Return the fields that can hold a root model with validators, outside any other record."""
    fields = record.fields.items()
    return tuple(name for name, field in fields if _has_root(field.converter, set()))


def _has_root(converter: Converter, seen: set[Converter]) -> bool:
    if converter in seen or isinstance(converter, Instance):
        return False
    seen.add(converter)
    if isinstance(converter, Root) and converter.record.has_validators:
        return True
    return any(_has_root(part, seen) for part in converter.parts())


class _FinishedPacker(Packer):
    has_derived_root = False
    """Whether it has met a root model with derived attributes."""

    def _leaf(self, value: Any, place: Place, depth: int) -> Any:
        for leaf in place.leaves:
            if isinstance(leaf, Root) and leaf.kind is type(value):
                return self._root(value, leaf, place, depth)
        return super()._leaf(value, place, depth)

    def _root(self, value: Any, root: Root, place: Place, depth: int) -> Any:
        self.has_derived_root |= bool(root.record.other_attributes(value))
        is_chosen = len(place.leaves) + len(place.records) > 1
        return self._record(value, root.record, _with_roots(place), depth, is_chosen=is_chosen)

    def _add_detail(
        self, details: dict[str, Any], record: Instance, name: str, item: Any, depth: int
    ) -> None:
        # A derived numpy scalar keeps its type, as it would if the constructor ran again.
        was_state, self._is_state = self._is_state, self._is_state or not name.startswith("$")
        try:
            super()._add_detail(details, record, name, item, depth)
        except MisfitError:
            if name.startswith("$") or detail_converter(record, name) is not ANYTHING:
                raise
            try:
                packed = self._pack(item, _inferred_place(record), depth + 1)
            except MisfitError:
                raise MisfitError(
                    f"cannot store this {type(item).__name__}: annotate the attribute with a"
                    " supported type, or make it a cached_property"
                ) from None
            details.setdefault(_INFERRED, {})[name] = packed
        finally:
            self._is_state = was_state


class _StatePacker(_FinishedPacker):
    """Leaves a root model to its constructor if only that can make its derived attributes."""

    def _root(self, value: Any, root: Root, place: Place, depth: int) -> Any:
        try:
            packed = super()._root(value, root, place, depth)
        except MisfitError as misfit:
            try:
                return Packer._leaf(self, value, place, depth)
            except MisfitError:
                raise misfit from misfit.__cause__
        if needs_constructor(value, root, Origin.CALLER):
            return Packer._leaf(self, value, place, depth)
        return packed


class _ResultPacker(_FinishedPacker):
    """Keeps a root model a leaf if it can be one. Older clients read nothing else."""

    def _root(self, value: Any, root: Root, place: Place, depth: int) -> Any:
        with suppress(MisfitError):
            return Packer._leaf(self, value, place, depth)
        return super()._root(value, root, place, depth)


class _DigestPacker(_ResultPacker):
    """Hashes a root model as a leaf at all levels, like older releases, but runs no validator."""

    def _encode_leaf(self, leaf: Converter, value: Any, depth: int, walk: Walk) -> Any:
        walk.is_verifying = isinstance(leaf, Root) and leaf.kind is type(value)
        return leaf.encode(value, depth, walk)


class _FinishedUnpacker(Unpacker):
    def _choose(self, label: str, place: Place) -> Instance:
        roots = _with_roots(place)
        if not roots.records or any(record.tag == label for record in place.records):
            return super()._choose(label, place)
        if any(record.tag == label.removeprefix("|") for record in roots.records):
            return super()._choose(label, roots)
        return super()._choose(label, place if place.records else roots)

    def _add_detail(
        self, details: dict[str, Any], record: Instance, name: str, packed: Any
    ) -> None:
        if name != _INFERRED:
            super()._add_detail(details, record, name, packed)
            return
        if type(packed) is not dict:
            raise MisfitError("expected attributes by name")
        for each, item in packed.items():
            if can_hold(record.kind, each):
                details[each] = self.unpack(item, _inferred_place(record))


class _DroppingUnpacker(_FinishedUnpacker):
    """Drops the derived attributes that only the writer's revision of a class can hold."""

    def _add_detail(
        self, details: dict[str, Any], record: Instance, name: str, packed: Any
    ) -> None:
        if name.startswith("$") or can_hold(record.kind, name):
            try:
                super()._add_detail(details, record, name, packed)
            except UnknownError:
                # Only the writer's revision has this annotation, so ours does not use the value.
                if name.startswith("$") or detail_converter(record, name) is not ANYTHING:
                    raise


class _ResultUnpacker(_FinishedUnpacker):
    """Lets no validator change or reject a root model that came as a leaf. A leaf has no derived
    attributes, so the constructor is still tried.
    """

    def _decode_leaf(self, leaf: Converter, plain: Any, walk: Walk) -> Any:
        if not isinstance(leaf, Root):
            return leaf.decode(plain, 0, walk)
        try:
            sent = leaf.decode(plain, 0, Trusting(STORED_DEPTH_MAX, None))
        except MisfitError:  # such as a union whose members differ only in their validators
            return leaf.decode(plain, 0, walk)
        with suppress(MisfitError):
            made = leaf.decode(plain, 0, walk)
            one, other = (sort_key(walk.encode_copy(leaf, each, 0)) for each in (made, sent))
            if one == other:
                return made
        return sent


@lru_cache(maxsize=4096)
def can_hold(kind: type, name: str) -> bool:
    """Whether instances can have a plain attribute of this name."""
    member = type(inspect.getattr_static(kind, name, None))
    if member is MemberDescriptorType and not name.startswith("__"):
        return True
    return kind.__dictoffset__ != 0 and not hasattr(member, "__set__")


class _Anywhere(Place):
    """A place for the given types, and for containers of them at any depth."""

    def __init__(self, converters: list[Converter]) -> None:
        super().__init__(converters)
        self.containers.update({set, frozenset, deque, OrderedDict, Counter})
        self.key = self

    def item(self, index: int) -> Place:
        return self

    def value(self, key: Any) -> Place:
        return self


@lru_cache(maxsize=1024)
def _inferred_place(record: Instance) -> Place:
    """Return what an attribute of a record can be if it has no annotation."""
    known = place_of(*record.reachable(), *map(converter_for, _STANDARD))
    # A class is reached once for each union that it is in, and for each set of type arguments.
    records = {each.kind: each for each in known.records}
    return _Anywhere([*records.values(), *dict.fromkeys(known.leaves)])


@lru_cache(maxsize=4096)
def _with_roots(place: Place) -> Place:
    """Return a place that has the root models among the leaves of `place` as records."""
    roots = [leaf.record for leaf in place.leaves if isinstance(leaf, Root)]
    return place_of(*dict.fromkeys(roots))

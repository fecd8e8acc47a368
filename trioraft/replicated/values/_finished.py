"""Packs a *finished* value: one whose validators have run where it was created, and run no more.

The form is that of `_typed` for state, so a record keeps its derived attributes and is rebuilt
without its constructor. Two things are added:

- A derived attribute needs no annotation if it consists of standard types and of those in the
  record's fields. Such attributes are collected in the detail ``$inferred``.
- A pydantic `RootModel` is a record with the field ``root``. As a leaf, it would be validated.

The reader may have another revision of the class, so it drops the derived attributes that its own
revision cannot hold.
"""

from __future__ import annotations

import inspect
from collections import Counter, OrderedDict, deque
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache
from types import MemberDescriptorType
from typing import Any, Final
from uuid import UUID

from ._annotated import Place, place_of
from ._conversion import (
    ANYTHING,
    Alias,
    Converter,
    Custom,
    Entries,
    Instance,
    Items,
    MisfitError,
    Model,
    Union,
    converter_for,
)
from ._limits import DEPTH_MAX
from ._typed import Packer, UnknownError, Unpacker, detail_converter

_INFERRED: Final = "$inferred"
_STANDARD: Final = (Decimal, UUID, date, datetime, time, timedelta)


def pack_finished(value: Any, converter: Converter, path: str, depth_max: int) -> Any:
    """Pack a value that has passed `check_type`.

    Raises:
        WireError: a derived attribute cannot be packed, or the value is nested too deeply.
    """
    return _FinishedPacker(depth_max).pack_at(value, place_of(converter), path)


def unpack_finished(packed: Any, converter: Converter, path: str) -> Any:
    """Reverse `pack_finished`. The errors are those of `unpack_typed`."""
    return _FinishedUnpacker("state").unpack_at(packed, place_of(converter), path)


def pack_derived(record: Instance, value: Any) -> dict[str, Any]:
    """Pack the attributes of a record that are not fields. Raises `MisfitError`."""
    packer, packed = _FinishedPacker(DEPTH_MAX), dict[str, Any]()
    for name, item in record.other_attributes(value).items():
        packer._add_detail(packed, record, name, item, 0)
    return packed


def unpack_derived(record: Instance, packed: dict[str, Any]) -> dict[str, Any]:
    """Reverse `pack_derived`. Raises `MisfitError`."""
    unpacker, details = _FinishedUnpacker("state"), dict[str, Any]()
    for name, item in packed.items():
        try:
            unpacker._add_detail(details, record, name, item)
        except MisfitError as misfit:
            misfit.steps.append(f".{name}")
            raise
    return details


class _FinishedPacker(Packer):
    def _leaf(self, value: Any, place: Place, depth: int) -> Any:
        roots = _with_roots(place)
        for record in roots.records:
            if record.kind is type(value):
                return self._record(value, record, roots, depth, is_chosen=len(place.leaves) > 1)
        return super()._leaf(value, place, depth)

    def _add_detail(
        self, details: dict[str, Any], record: Instance, name: str, item: Any, depth: int
    ) -> None:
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


class _FinishedUnpacker(Unpacker):
    def _choose(self, label: str, place: Place) -> Instance:
        roots = _with_roots(place)
        if any(record.tag == label.removeprefix("|") for record in roots.records):
            return super()._choose(label, roots)
        return super()._choose(label, place if place.records else roots)

    def _add_detail(
        self, details: dict[str, Any], record: Instance, name: str, packed: Any
    ) -> None:
        if name == _INFERRED:
            if type(packed) is not dict:
                raise MisfitError("expected attributes by name")
            for each, item in packed.items():
                if _can_hold(record.kind, each):
                    details[each] = self.unpack(item, _inferred_place(record))
        elif name.startswith("$") or _can_hold(record.kind, name):
            try:
                super()._add_detail(details, record, name, packed)
            except UnknownError:
                # Only the writer's revision has this annotation, so ours does not use the value.
                if name.startswith("$") or detail_converter(record, name) is not ANYTHING:
                    raise


@lru_cache(maxsize=4096)
def _can_hold(kind: type, name: str) -> bool:
    """Whether instances can have a plain attribute of this name."""
    member = type(inspect.getattr_static(kind, name, None))
    if member is MemberDescriptorType and not name.startswith("__"):
        return True
    return kind.__dictoffset__ != 0 and not hasattr(member, "__set__")


@lru_cache(maxsize=1024)
def _inferred_place(record: Instance) -> Place:
    """Return what an attribute of a record can be if it has no annotation."""
    known = place_of(*record.reachable(), *map(converter_for, _STANDARD))
    inner = Alias("Any")
    items = Items("a collection", (list, tuple, set, frozenset, deque), inner)
    key = Union([*known.records, *known.leaves, items])
    mappings = [Entries("a mapping", kind, key, inner) for kind in (dict, OrderedDict, Counter)]
    inner.target = Union([key, *mappings])
    return place_of(inner)


@lru_cache(maxsize=4096)
def _with_roots(place: Place) -> Place:
    """Return a place that has the root models among the leaves of `place` as records."""
    return place_of(
        *[
            Model(leaf.name, leaf.kind, _RootHints(leaf.stored))
            for leaf in place.leaves
            # A root model may also be a registered type, with functions of its own.
            if isinstance(leaf, Custom) and leaf._decode == getattr(leaf.kind, "model_validate", 0)
            if getattr(leaf.kind, "__pydantic_root_model__", False)
        ]
    )


class _RootHints:
    """The `Hints` of a root model."""

    def __init__(self, root: Converter) -> None:
        self._root = root

    def converter(self, _name: str, /) -> Converter:
        return ANYTHING

    def origin(self, _name: str, /) -> object:
        return None

    def read(self, _annotation: object, /) -> Converter:
        return self._root

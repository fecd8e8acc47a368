"""Copies of a replicated object's state, for snapshots, digests, trials and the undo journal.

A mutable value must not be referenced twice. A restored replica would have two independent copies,
and would diverge. Outside strict groups, that is not checked for *hidden* values: those in a
`SortedDict`, members of sets, keys, and derived attributes. Programs may share them as long as they
never change them.
"""

from __future__ import annotations

import copy
from collections import Counter, OrderedDict, deque
from collections.abc import Collection
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from operator import is_
from typing import Any, Final, Self
from uuid import UUID

from ..._errors import WireError, full_name
from ._conversion import (
    ANYTHING,
    BELOW_LEVEL_6,
    Anything,
    Converter,
    Custom,
    Instance,
    Root,
    Unsupported,
    converter_for,
)
from ._conversion._pydantic import UNSET, is_model
from ._instances import is_frozen, read_details, read_fields, rebuild
from ._limits import STORED_DEPTH_MAX
from ._values import UNCHANGING, SortedDict, StateDict, pack

IMMUTABLE: Final = UNCHANGING | {Decimal, UUID, date, datetime, time, timedelta}
"""Common types whose values need no copy."""


class Copier:
    """Copies what is mutable in values, and returns a value without such parts as it is."""

    __slots__ = ("_copies", "_field", "_hidden", "_is_exact", "_seen")

    def __init__(self, *, is_exact: bool, rejects_aliases: bool) -> None:
        """
        Args:
            is_exact: reject an unsupported value. Otherwise it is left for packing to reject.
            rejects_aliases: reject a mutable value that this copier has met before. Otherwise it
                is copied once more.
        """
        self._is_exact = is_exact
        self._seen: set[int] | None = set() if rejects_aliases else None
        self._copies: dict[int, Any] | None = None
        """The copies by the `id` of their originals, if aliases are to be kept."""
        self._field: tuple[Instance, str] | None = None
        """The innermost field that is being copied, for the error about an alias."""
        self._hidden: Copier | None = self
        """The copier for hidden values, or None if the copy shares them with the original."""

    @classmethod
    def shallow(cls) -> Self:
        """Return a copier that leaves out hidden values."""
        copier = cls(is_exact=False, rejects_aliases=True)
        copier._hidden = None
        return copier

    @classmethod
    def for_view(cls, *, is_exact: bool = False) -> Self:
        """Return a copier whose copies are what a restore of a snapshot would give."""
        copier = cls(is_exact=is_exact, rejects_aliases=True)
        copier._hidden = cls(is_exact=is_exact, rejects_aliases=False)
        return copier

    @classmethod
    def for_trial(cls) -> Self:
        """Return a copier whose copies can take the place of the state."""
        copier = cls(is_exact=True, rejects_aliases=True)
        # Only a replica that has not restored a snapshot can have aliases among hidden values.
        # Rejecting them would make it vote differently from the others.
        copier._hidden = cls(is_exact=True, rejects_aliases=False)
        copier._copies = copier._hidden._copies = {}
        return copier

    def try_visit(self, ids: set[int]) -> bool:
        """Like `visit`, for values by `id`. If one is an alias, note none and return False."""
        if self._seen is not None:
            if not self._seen.isdisjoint(ids):
                return False
            self._seen |= ids
        return True

    def visit(self, value: Any, where: str) -> None:
        """Note a mutable value, and raise `WireError` if that makes it a rejected alias."""
        if self._seen is not None:
            if id(value) in self._seen:
                kind = "dict" if isinstance(value, dict) else type(value).__name__
                advice = "keep it in one place, and its key in the other"
                if self._field is not None and not BELOW_LEVEL_6.get():
                    record, name = self._field
                    where += f", field {name!r} of {record.tag}"
                    advice = (
                        "give the field a copy, which `dataclasses.replace` and `model_copy` do"
                        f" not make (`copy.deepcopy` does); or {advice}"
                    )
                raise WireError(
                    f"{where}: a {kind} that is in the state twice would be two after a restart:"
                    f" {advice}"
                )
            self._seen.add(id(value))

    def copy(self, value: Any, where: str, depth: int = STORED_DEPTH_MAX) -> Any:
        """Return a copy of a value, which may be nested `depth` deep.

        Raises:
            WireError: it is rejected. The message starts with `where`.
        """
        kind: type = type(value)
        if kind in IMMUTABLE:
            return value
        if depth == 0:
            if self._hidden is not None:
                raise WireError(
                    f"{where}: nested more than {STORED_DEPTH_MAX} deep, or contains itself"
                )
            if kind is not dict and kind is not list:
                return value
            self.visit(value, where)
            return value.copy()
        if kind is SortedDict and self._hidden is not self:
            return value.copy() if self._hidden is None else self._hidden.copy(value, where, depth)
        converter, is_mutable = nature_of(kind)
        if is_mutable:
            self.visit(value, where)
        if self._copies is None or kind is tuple:
            return self._copy(value, converter, where, depth - 1)
        if id(value) not in self._copies:
            self._copies[id(value)] = self._copy(value, converter, where, depth - 1)
            self._copies[-id(value)] = value  # so that its id is not reused
        return self._copies[id(value)]

    def _copy(self, value: Any, converter: Converter | None, where: str, depth: int) -> Any:
        if isinstance(converter, Instance):
            return self._record(value, converter, where, depth)
        if converter is None:
            return self._container(value, where, depth)
        if isinstance(converter, Root) and converter.kind is type(value):
            return _RootCopier()._record(value, converter.record, where, depth)
        if isinstance(converter, Custom):
            return copy.deepcopy(value)
        if self._is_exact and isinstance(converter, Anything) and not isinstance(value, Enum):
            raise WireError(
                f"{where}: the state cannot hold a {full_name(type(value))}: use a dict, a list, a"
                " dataclass or another supported type, or call trioraft.register_type"
            )
        return value

    def _container(self, value: Any, where: str, depth: int) -> Any:
        kind = type(value)
        if kind is list:
            items = self._items(value, where, depth)
            return value.copy() if items is value else items
        if kind is tuple:
            items = self._items(value, where, depth)
            return value if items is value else tuple(items)
        if kind is deque:
            return deque(self._items(value, where, depth), value.maxlen)
        if kind is SortedDict:
            copy_values = partial(self._items, where=where, depth=depth)
            return value._copy_with(copy_values, (self._is_exact, depth))
        if kind is set or kind is frozenset:
            return kind(self._hidden_items(value, where, depth))
        # NB: a large state is mostly scalars in one dict, which takes two type scans and one copy.
        old = value.values()
        keys, items = self._hidden_items(value, where, depth), self._items(old, where, depth)
        # `copy` keeps the layout of the table, which differs between replicas, and which a command
        # can notice if it changes a dict while it iterates.
        if keys is value and items is old and self._seen is not None:
            return value.copy()
        pairs = dict(zip(keys, items, strict=True))
        return pairs if kind is dict or kind is StateDict else kind(pairs)

    def _items(self, items: Collection[Any], where: str, depth: int) -> Any:
        """Return a list of copies, or `items` itself if none of them has a mutable part."""
        if IMMUTABLE.issuperset(map(type, items)):
            return items
        copies = [self.copy(item, where, depth) for item in items]
        return items if all(map(is_, copies, items)) else copies

    def _hidden_items(self, items: Collection[Any], where: str, depth: int) -> Any:
        return items if self._hidden is None else self._hidden._items(items, where, depth)

    def _record(self, value: Any, record: Instance, where: str, depth: int) -> Any:
        fields, details = read_fields(record, value), read_details(record, value)
        is_same = self._copy_values(record, fields, where, depth)
        if details:
            unset = {UNSET: details.pop(UNSET)} if UNSET in details else {}  # a temporary list
            for name, item in details.items():
                details[name] = self._for_detail(record, name, item).copy(item, where, depth)
                is_same &= details[name] is item
            details |= unset
        return (
            value if is_same and not nature_of(record.kind)[1] else rebuild(record, fields, details)
        )

    def _for_detail(self, record: Instance, name: str, item: Any) -> Copier:
        """Return the copier for an attribute of a record that is not a field."""
        if self._hidden is None:
            return self.shallow()
        if self._hidden is not self and record.hints.converter(name) is ANYTHING:
            try:
                pack(item, "", STORED_DEPTH_MAX)
            except WireError:
                # No earlier release could store it, so no program relies on an alias in it, such
                # as an index of the records in a field.
                return self
        return self._hidden

    def _copy_values(
        self, record: Instance, fields: dict[str, Any], where: str, depth: int
    ) -> bool:
        """Replace the values by their copies, and return whether none has changed."""
        is_same, outer = True, self._field
        for name, item in fields.items():
            if type(item) not in IMMUTABLE:
                self._field = record, name
                if (twin := self.copy(item, where, depth)) is not item:
                    fields[name], is_same = twin, False
        self._field = outer
        return is_same


class _RootCopier(Copier):
    """Copies one root model like `deepcopy`, which would run the constructors of structs in it.
    Its own constructor may have made aliases and unsupported values, and a restore does so too.
    """

    __slots__ = ()

    def __init__(self) -> None:
        super().__init__(is_exact=False, rejects_aliases=False)
        self._copies = {}

    def _copy(self, value: Any, converter: Converter | None, where: str, depth: int) -> Any:
        if isinstance(converter, Root) and converter.kind is type(value):
            return self._record(value, converter.record, where, depth)
        if isinstance(converter, Anything | Custom):
            return copy.deepcopy(value, self._copies)
        return super()._copy(value, converter, where, depth)


_MUTABLE_CONTAINERS: Final = (dict, StateDict, SortedDict, OrderedDict, Counter, list, set, deque)


@lru_cache(maxsize=1024)
def nature_of(kind: type) -> tuple[Converter | None, bool]:
    """Return the converter for a class, or None for a container, and whether its instances are
    known to be mutable.
    """
    if kind in (*_MUTABLE_CONTAINERS, tuple, frozenset):
        return None, kind in _MUTABLE_CONTAINERS
    converter = converter_for(kind)
    if isinstance(converter, Unsupported) and not is_model(kind):
        # A registered type covers its subclasses, as `Path` does.
        bases = map(converter_for, kind.__mro__)
        converter = next((each for each in bases if isinstance(each, Custom)), converter)
    if isinstance(converter, Instance):
        return converter, not is_frozen(converter)
    is_hashable = getattr(kind, "__hash__", None) is not None
    return converter, not is_hashable and not isinstance(converter, Unsupported)


def freeze_attributes(
    attributes: dict[str, Any],
    owner: str,
    copier: Copier | None = None,
    constant: Collection[str] = (),
) -> dict[str, Any]:
    """Return a point-in-time copy of a state.

    Args:
        copier: by default, `Copier.shallow`.
        constant: the attributes whose hidden values are never changed in place.

    Raises:
        WireError: the copier rejects a value. The message names the attribute.
    """
    shallow = Copier.shallow()
    return {
        name: (shallow if name in constant else copier or shallow).copy(
            value, f"attribute {name!r} of {owner}"
        )
        for name, value in attributes.items()
    }

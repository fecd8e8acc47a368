"""The annotations of methods and state attributes, and how they apply to the parts of a value.

An annotation is resolved only when a value needs it, and each one separately. So a name that exists
only for type checkers affects no other parameter, and no call with plain values.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property, lru_cache
from types import FrameType, ModuleType
from typing import Any, Final, get_origin

from ..._features import FINISHED_LEVEL
from ..._platform import annotations_of, signature_of
from ._conversion import (
    ANYTHING,
    Alias,
    Anything,
    Converter,
    Entries,
    FixedTuple,
    Instance,
    Items,
    TypedKeys,
    Union,
    converter_for,
)

RESULT: Final = "return"
"""The name of a function's result among its annotations."""


class Annotations:
    """The annotations in one function, or in the body of one class."""

    def __init__(self, owner: Any) -> None:
        """Call this while `owner` is being defined, so that local types are in reach."""
        self._owner: Final = owner
        self._locals: Final = _local_types(owner.__qualname__)
        self._converters: dict[tuple[str, bool], Converter] = {}

    @cached_property
    def declared(self) -> dict[str, Any]:
        """The annotations by name, as they were written."""
        return annotations_of(self._owner)

    def converter(self, name: str, level: int = FINISHED_LEVEL) -> Converter:
        """Return the converter for a parameter, `RESULT` or attribute; see `converter_for`."""
        key = name, level >= FINISHED_LEVEL
        if (found := self._converters.get(key)) is None:
            found = self._converters[key] = self._read(name, level)
        return found

    def _read(self, name: str, level: int) -> Converter:
        if name not in self.declared:
            return ANYTHING
        owner, annotation = self._owner, self.declared[name]
        if isinstance(owner, type):
            module = getattr(sys.modules.get(owner.__module__), "__dict__", {})
            nested = {key: item for key, item in vars(owner).items() if _is_type(item)}
            return converter_for(annotation, {**module, **self._locals, **nested}, level)
        parameter = signature_of(owner).parameters.get(name)
        if parameter is not None and parameter.kind is parameter.VAR_POSITIONAL:
            annotation = tuple[annotation, ...]  # type: ignore[valid-type]  # built at run time
        elif parameter is not None and parameter.kind is parameter.VAR_KEYWORD:
            annotation = dict[str, annotation]  # type: ignore[valid-type]  # as above
        module = getattr(inspect.unwrap(owner), "__globals__", {})
        return converter_for(annotation, {**module, **self._locals}, level)


def attribute_converter(kind: type | None, name: str, level: int = FINISHED_LEVEL) -> Converter:
    """Return the converter for a state attribute of a class."""
    for each in _of_bases(kind):
        if name in each.declared:
            return each.converter(name, level)
    return ANYTHING


def annotated_attributes(kind: type) -> set[str]:
    """Return the names of the attributes that a class or its bases annotate."""
    names = {name for each in _of_bases(kind) for name in each.declared}
    return {name for name in names if not name.startswith("_trioraft")}


def _of_bases(kind: type | None) -> Iterator[Annotations]:
    for base in () if kind is None else kind.__mro__:
        yield vars(base).get("_trioraft_annotations") or _of_mixin(base)


_of_mixin: Final[Callable[[type], Annotations]] = lru_cache(maxsize=1024)(Annotations)


def _local_types(qualified_name: str) -> dict[str, Any]:
    """Return the types in the class body and the functions that are now defining something of this
    name. A string annotation may refer to them, and they are out of reach later.
    """
    around = set(qualified_name.split(".")[:-1]) - {"<locals>"}
    found: dict[str, Any] = {}
    frame: FrameType | None = inspect.currentframe()
    while frame is not None and around:
        if frame.f_code.co_name in around:
            around.remove(frame.f_code.co_name)
            found = {name: item for name, item in frame.f_locals.items() if _is_type(item)} | found
        frame = frame.f_back
    return found


def _is_type(value: object) -> bool:
    kind = type(value)
    is_alias = kind.__module__ in {"typing", "typing_extensions"} or get_origin(value) is not None
    return is_alias or issubclass(kind, type | ModuleType)


class Place:
    """What may stand at one place in a value: the members of a union, sorted by what they are."""

    def __init__(self, converters: Iterable[Converter]) -> None:
        members = [member for each in converters for member in _members(each)]
        self.members: Final = members
        self.records: Final = [each for each in members if isinstance(each, Instance)]
        self.leaves: Final = [
            each
            for each in members
            if not isinstance(each, Instance | Items | Entries) and each.changes_values
        ]
        """The converters for values without parts: enums, `Decimal`, registered types, etc."""
        self._items: Final = [each for each in members if isinstance(each, Items)]
        self._tuples: Final = [each for each in members if isinstance(each, FixedTuple)]
        self._mappings: Final = [each for each in members if isinstance(each, Entries)]
        self._keyed: Final = [each for each in members if isinstance(each, TypedKeys)]
        self.containers: Final = {
            *[kind for each in self._items for kind in each.kinds],
            *[each.kind for each in self._mappings],
        }

    def item(self, index: int) -> Place:
        """Return the place of an item of a sequence or set."""
        if not self._tuples:
            return self._item
        fixed = [each.items[index] for each in self._tuples if index < len(each.items)]
        return place_of(*fixed, *self._item.members)

    @cached_property
    def _item(self) -> Place:
        return place_of(*[each.item for each in self._items])

    @cached_property
    def key(self) -> Place:
        """The place of a mapping's keys."""
        return place_of(*[each.key for each in self._mappings])

    def value(self, key: Any) -> Place:
        """Return the place of a mapping's value."""
        if not self._keyed:
            return self._value
        named = [each.fields[key].converter for each in self._keyed if key in each.fields]
        return place_of(*named, *self._value.members)

    @cached_property
    def _value(self) -> Place:
        return place_of(*[each.item for each in self._mappings])

    def why_not(self, kind: type) -> str:
        """Explain why a value of this class cannot stand here."""
        vague = [each for each in self.members or [ANYTHING] if isinstance(each, Anything)]
        if vague:
            return f"cannot convert {kind.__name__}: {vague[0].reason()}"
        return f"expected {' | '.join(each.name for each in self.members)}, not {kind.__name__}"


@lru_cache(maxsize=4096)
def place_of(*converters: Converter) -> Place:
    """Return the place that these converters describe together."""
    return Place(converters)


def _members(converter: Converter) -> list[Converter]:
    if isinstance(converter, Alias):
        return _members(converter.target)
    return converter.members if isinstance(converter, Union) else [converter]

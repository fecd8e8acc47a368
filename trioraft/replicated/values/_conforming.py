"""Makes a value conform to its annotation: each part is of its type, or is converted from its plain
form.

`Converter.from_plain` takes only plain forms, and fills in only constant defaults, because replicas
use it. A caller mixes both forms, as in ``{"id": uuid4(), "items": [Item("tea")]}``, and its value
is converted once, so default factories may run. Both follow from decoding with a *variant* of the
converter, whose parts are wrapped in `_Either`.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from typing import Any, Final

from ._annotated import place_of
from ._compiled import is_known_to_fit
from ._conversion import (
    Alias,
    Anything,
    Converter,
    Custom,
    Entries,
    FixedTuple,
    Items,
    MisfitError,
    Model,
    Record,
    Union,
)
from ._conversion._converter import ITEMS_MAX, SCALARS, Walk
from ._conversion._scalars import Primitive
from ._field_aliases import aliases_of, by_field_name
from ._limits import DEPTH_MAX
from ._values import SortedDict

_PLAIN: Final = SCALARS | {list, tuple, dict, SortedDict}


def conform(value: Any, converter: Converter, path: str) -> Any:
    """Return a value of the annotated type. Validators run only for the parts that are converted.

    Raises:
        WireError: a part is neither of its type nor in its plain form, or a validator rejects it.
            The message starts with its path.
    """
    if type(value) not in _PLAIN and is_known_to_fit(value, converter):
        return value
    try:
        return _either(converter).decode(value, 0, _walk())
    except MisfitError as misfit:
        with suppress(MisfitError):  # it may be of its type, although its plain form is ambiguous
            converter.encode(value, 0, _walk())
            return value
        raise misfit.at(path) from misfit.__cause__


def check_type(value: Any, converter: Converter, path: str) -> None:
    """Check that a value is of its annotated type. Runs no constructor or validator.

    Raises:
        WireError: it is not. The message starts with the path of the part that is wrong.
    """
    if is_known_to_fit(value, converter):
        return
    try:
        converter.encode(value, 0, _walk())
    except MisfitError as misfit:
        raise misfit.at(path) from misfit.__cause__


def conforming_types(converter: Converter) -> frozenset[type]:
    """Return built-in types whose values all conform as they are, for a fast path."""
    found = set[type]()
    for member in place_of(converter).members:
        if isinstance(member, Anything):
            found |= _PLAIN
        elif isinstance(member, Primitive):
            found |= {float} if member.kind is float else member.forms
    return frozenset(found)


def _walk() -> Walk:
    walk = Walk(DEPTH_MAX, ITEMS_MAX)
    walk.is_verifying = True  # so no record is constructed for comparison
    return walk


class _Either(Converter):
    """Decodes a plain form, and passes a value that is of the type already."""

    changes_values = False

    def __init__(self, target: Converter) -> None:
        self.name, self._target = target.name, target

    @property
    def forms(self) -> frozenset[type]:  # type: ignore[override]  # computed, for recursive types
        return self._target.forms

    @cached_property
    def _variant(self) -> Converter:
        return _variant_of(self._target)

    def parts(self) -> Iterable[Converter]:
        return (self._target,)

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        return self._target.encode(value, depth, walk)

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        if isinstance(self._target, Anything):
            return plain
        if type(plain) not in _PLAIN:
            try:
                self._target.encode(plain, depth, walk)
            except MisfitError:
                if type(plain) not in place_of(self._target).containers:
                    raise
                plain = dict(plain) if isinstance(plain, Mapping) else [*plain]
            else:
                return plain
        return self._variant.decode(plain, depth, walk)


@lru_cache(maxsize=4096)
def _either(converter: Converter) -> Converter:
    is_exact = isinstance(converter, Primitive) and converter.kind is not float
    return converter if is_exact else _Either(converter)


class _Float(Primitive):
    """Makes an int a float."""

    def decode(self, value: Any, depth: int, walk: Walk) -> Any:
        value = self.encode(value, depth, walk)
        return float(value) if type(value) is int else value


def _variant_of(converter: Converter) -> Converter:
    if isinstance(converter, Alias):
        return _variant_of(converter.target)
    if isinstance(converter, Union):
        return Union(map(_variant_of, converter.members))
    if isinstance(converter, Primitive) and converter.kind is float:
        return _Float(float, int, bool)
    variant = copy.copy(converter)
    if isinstance(variant, Items | Entries):
        variant.item = _either(variant.item)
    if isinstance(variant, Entries):
        variant.key = _either(variant.key)
    elif isinstance(variant, FixedTuple):
        variant.items = [*map(_either, variant.items)]
    elif isinstance(variant, Custom):
        variant.stored = _either(variant.stored)
    elif isinstance(variant, Record):
        variant.fields = {
            name: field._replace(
                converter=_either(field.converter),
                is_optional=field.is_optional or field.has_factory,
            )
            for name, field in variant.fields.items()
        }
        if isinstance(converter, Model) and (aliases := aliases_of(converter)):
            vars(variant)["untagged"] = partial(by_field_name, converter, aliases)
        if hasattr(variant, "parameters"):
            vars(variant)["construct"] = partial(_construct, converter)
    return variant


def _construct(record: Any, values: dict[str, Any]) -> Any:
    """Construct a dataclass or an attrs class, which runs the factories of the missing fields."""
    fields = record.fields.items()
    if not any(field.has_factory and name not in values for name, field in fields):
        return record.construct(values)
    names = record.parameters
    value = record.kind(**{names[name]: item for name, item in values.items() if name in names})
    for name, field in fields:
        if name in values and name not in names and field.default is None:
            object.__setattr__(value, name, values[name])
    return value

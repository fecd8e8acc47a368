"""Converters for sequences, tuples, sets and mappings."""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import Any

from .._values import StateDict
from ._converter import (
    SCALARS,
    SEQUENCES,
    Converter,
    MisfitError,
    Walk,
    convert_items,
    name_of,
    show,
    sort_key,
)


class Items(Converter):
    """Any number of items of one type. A tuple stays a tuple, and all else becomes a list.

    Args:
        kinds: the classes that fit. JSON has only lists, so the first is the default in decoding.
    """

    def __init__(self, name: str, kinds: Sequence[type], item: Converter) -> None:
        self.name, self.kinds, self.item = name, kinds, item
        self.forms = frozenset(tuple if kind is tuple else list for kind in kinds)
        self.changes_values = not SEQUENCES.issuperset(kinds)

    def parts(self) -> Iterable[Converter]:
        return (self.item,)

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        kind = type(value)
        if kind not in self.kinds:
            raise self.wrong_type(value, self.kinds[0])
        if kind is deque and value.maxlen is not None:
            raise MisfitError("a deque would lose its maxlen: use one without")
        items = convert_items(self.item.encode, value, depth, walk)
        return tuple(items) if kind is tuple else items

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        if type(plain) not in SEQUENCES:
            raise self.wrong_type(plain)
        kind = type(plain) if type(plain) in self.kinds else self.kinds[0]
        items = convert_items(self.item.decode, plain, depth, walk)
        return items if kind is list else kind(items)


class Members(Items):
    """A set or a frozenset, as a sorted list."""

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        try:
            return sorted(super().encode(value, depth, walk), key=sort_key)
        except MisfitError as misfit:
            if not misfit.steps:
                raise
            others = () if misfit.is_final else self._misfits(value, depth + 1, walk)
            misfits = [misfit, *others]
        # The order of a set differs between processes, and the message must not.
        first = min(misfits, key=lambda each: (each.text, each.steps[:-1]))
        first.steps[-1] = "{...}"
        raise first

    def _misfits(self, items: Iterable[Any], depth: int, walk: Walk) -> Iterator[MisfitError]:
        for item in items:
            try:
                self.item.encode(item, depth, walk)
            except MisfitError as misfit:
                misfit.steps.append("")
                yield misfit

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        try:
            return super().decode(plain, depth, walk)
        except TypeError:
            raise MisfitError(f"the items of {self.name} must be hashable") from None


class FixedTuple(Converter):
    """A tuple with one annotation per position."""

    forms = frozenset({tuple})
    changes_values = False

    def __init__(self, name: str, items: Sequence[Converter]) -> None:
        self.name, self.items = name, items

    def parts(self) -> Iterable[Converter]:
        return self.items

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        if type(value) is not tuple:
            raise self.wrong_type(value, tuple)
        return self._convert([item.encode for item in self.items], value, depth, walk)

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        if type(plain) not in SEQUENCES:
            raise self.wrong_type(plain)
        return self._convert([item.decode for item in self.items], plain, depth, walk)

    def _convert(self, steps: list[Any], items: Any, depth: int, walk: Walk) -> tuple[Any, ...]:
        if len(items) != len(steps):
            raise MisfitError(f"expected {len(steps)} items for {self.name}, not {len(items)}")
        remaining = iter(steps)

        def convert(item: Any, depth: int, walk: Walk) -> Any:
            return next(remaining)(item, depth, walk)

        return tuple(convert_items(convert, items, depth, walk))


class Entries(Converter):
    """A mapping, in its own order. Its plain form is a dict if the plain forms of its keys are
    scalars, and otherwise a list of ``[key, value]`` pairs.
    """

    def __init__(self, name: str, kind: Any, key: Converter, item: Converter) -> None:
        self.name, self.kind, self.key, self.item = name, kind, key, item

    @cached_property
    def _has_pairs(self) -> bool:
        # Without an annotation, keys are scalars, as in any serializable value.
        return not (self.key.forms <= SCALARS or self.key.forms >= SCALARS)

    @cached_property
    def forms(self) -> frozenset[type]:  # type: ignore[override]  # computed, for recursive types
        return frozenset({list if self._has_pairs else dict})

    @cached_property
    def changes_values(self) -> bool:  # type: ignore[override]  # as above
        return self.kind is not dict or self._has_pairs

    def parts(self) -> Iterable[Converter]:
        return (self.key, self.item)

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        if (dict if type(value) is StateDict else type(value)) is not self.kind:
            raise self.wrong_type(value, self.kind)
        depth, pairs = self._enter(value, self._has_pairs, depth, walk), list[Any]()
        for key, item in value.items():
            try:
                plain = self.key.encode(key, depth, walk)
            except MisfitError as misfit:
                misfit.steps.append(f".keys()[{len(pairs)}]")
                raise
            if type(plain) not in SCALARS and not self._has_pairs:
                raise MisfitError(f"cannot convert a {name_of(type(key))} key: annotate the keys")
            try:
                pairs.append([plain, self.item.encode(item, depth, walk)])
            except MisfitError as misfit:
                misfit.steps.append(self._step(plain, len(pairs)))
                raise
        return pairs if self._has_pairs else self._collect(pairs, dict)

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        is_dict = type(plain) is dict
        if not is_dict and not (self._has_pairs and _are_pairs(plain)):
            raise self.wrong_type(plain)
        depth, pairs = self._enter(plain, not is_dict, depth, walk), list[Any]()
        for key, item in plain.items() if is_dict else plain:
            try:
                decoded = self._decode_key(key, depth, walk)
            except MisfitError as misfit:
                misfit.steps.append(f".keys()[{len(pairs)}]")
                raise
            try:
                pairs.append((decoded, self.item.decode(item, depth, walk)))
            except MisfitError as misfit:
                misfit.steps.append(self._step(key, len(pairs)))
                raise
        return self._collect(pairs, self.kind)

    def _step(self, key: Any, position: int) -> str:
        is_shown = type(key) in SCALARS and not self.key.has_secrets
        return f"[{show(key)}]" if is_shown else f".values()[{position}]"

    def _enter(self, entries: Any, has_pairs: bool, depth: int, walk: Walk) -> int:
        depth = walk.enter(len(entries), depth)
        return walk.enter(0, depth) if has_pairs and entries else depth

    def _decode_key(self, key: Any, depth: int, walk: Walk) -> Any:
        # In JSON, every key is a string.
        if type(key) is str and str not in self.key.forms and key[:1] not in "[{" and len(key) < 40:
            try:
                key = json.loads(key)
            except ValueError:
                shown = "str" if self.key.has_secrets else show(key)
                raise MisfitError(f"expected {self.key.name}, not {shown}") from None
        return self.key.decode(key, depth, walk)

    def _collect(self, pairs: list[Any], kind: type) -> Any:
        try:
            entries = dict(pairs)
        except TypeError:
            raise MisfitError(f"the keys of {self.name} must be hashable") from None
        if len(entries) != len(pairs):
            raise MisfitError("two keys are the same once they are converted")
        return entries if kind is dict else kind(entries)


class SortedEntries(Entries):
    """A `SortedDict`. Its plain form is one too, so its keys are not converted."""

    changes_values = False

    @cached_property
    def forms(self) -> frozenset[type]:  # type: ignore[override]  # see the base class
        return frozenset({self.kind})

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        if not self.key.is_plain:
            raise MisfitError(f"the keys of a SortedDict must be str or int, not {self.key.name}")
        return self.kind(super().encode(value, depth, walk).items())

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        entries = dict(plain.items_from()) if type(plain) is self.kind else plain
        return super().decode(entries, depth, walk)

    def _collect(self, pairs: list[Any], kind: type) -> Any:
        entries = super()._collect(pairs, dict)
        if kind is dict:
            return entries
        if {type(key) for key in entries} not in ({str}, {int}, set()):
            raise MisfitError("the keys of a SortedDict must be all str or all int")
        return kind(sorted(entries.items()))


def _are_pairs(plain: Any) -> bool:
    return type(plain) in SEQUENCES and all(
        type(pair) in SEQUENCES and len(pair) == 2 for pair in plain
    )

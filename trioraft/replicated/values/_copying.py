"""The fast path for the copies of a strict command: closures that are built once per class.

`separate` makes a command's copy of a stored value. An `AttributeCopier` checks and copies, in one
walk, what the command leaves in the state.

Replicas of other releases use `Copier`, and then pack the copy to check it. So this path accepts
only what those accept, and returns what `Copier` would. It gives up on anything else, so only the
slow path reports errors. Like `Packer`, it goes by the class of each value: a serializable value
fits anywhere, and any other needs a `Place` that names its class.
"""

from __future__ import annotations

import inspect
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection
from datetime import UTC, date, datetime, time
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from operator import getitem, is_
from typing import Any, Final, TypeAlias
from uuid import UUID

from ._annotated import Place, attribute_converter, place_of
from ._codecs import NO_WALK, UnusualError, give_up
from ._conversion import ANYTHING, Choice, FixedTuple, Instance, Model, TypedKeys
from ._conversion._converter import checked_scalar
from ._conversion._pydantic import UNSET
from ._conversion._records import Dataclass
from ._conversion._scalars import Flags, Text
from ._finished import finished_default
from ._freezing import IMMUTABLE, Copier, nature_of
from ._instances import managed_fields, plain_setter, read_details, rebuild
from ._limits import STORED_DEPTH_MAX
from ._values import UNCHANGING, SortedDict

SEPARATING: Final = Copier(is_exact=False, rejects_aliases=False)
"""Copies values for a command. It splits aliases as a snapshot does, so that a restored replica
behaves like one that has replayed the log.
"""

UNDECIDED: Final = object()
"""Returned in place of a copy if the slow path has to decide."""

_DEPTH_MIN: Final = STORED_DEPTH_MAX - 24
"""Keeps values well within the depth limits, although a packed record takes two levels."""

_CLASSES_MAX: Final = 1024
_SHORT: Final = 16
"""Up to this many items, a loop is faster than a scan of their types."""

_Step: TypeAlias = Callable[[Any, set[int], int], Any]
"""Copies a value of one class, given the ids of the mutable values so far, and the depth that is
left. Any exception means that the slow path has to decide.
"""


class _TypedError(UnusualError):
    """A value is not serializable, so it needs an annotation."""


def separate(value: Any, where: str) -> Any:
    """Like ``SEPARATING.copy``."""
    try:
        step = _UNCHECKED[type(value)]
        return value if step is None else step(value, set(), STORED_DEPTH_MAX)
    except Exception:  # noqa: BLE001, S110  # the slow path decides
        pass
    return SEPARATING.copy(value, where)


class AttributeCopier:
    """Checks and copies the values of one attribute of a class."""

    __slots__ = ("_kind", "_name", "_steps", "where")

    def __init__(self, kind: type, name: str) -> None:
        self._kind, self._name = kind, name
        self._steps: _Steps = _SERIALIZABLE
        """The annotation is read only once a value needs it: its names may not exist yet."""
        self.where: Final = f"attribute {name!r} of {kind.__name__}"

    def copy(self, value: Any, copier: Copier) -> Any:
        """Return what `copier` would for a value that a snapshot can hold, or else `UNDECIDED`."""
        seen: set[int] = set()
        try:
            step = self._steps[type(value)]
            twin = value if step is None else step(value, seen, STORED_DEPTH_MAX)
        except _TypedError:
            return self.copy(value, copier) if self._read_annotation() else UNDECIDED
        except Exception:  # noqa: BLE001  # the slow path decides
            return UNDECIDED
        return twin if not seen or copier.try_visit(seen) else UNDECIDED

    def copy_items(self, mapping: Any, keys: Collection[Any], copier: Copier) -> bool:
        """Like `copy`, for some items of the attribute, which are replaced by their copies. Return
        False, and change nothing, if the slow path has to decide.
        """
        seen: set[int] = set()
        steps, depth, twins = self._steps, STORED_DEPTH_MAX - 1, []
        try:
            of_keys, of_values = steps.entries or steps.read_entries()
            for key in keys:
                if (step := of_keys[type(key)]) is not None and step(key, seen, depth) is not key:
                    return False
                value = mapping[key]
                step = (steps.of_value(key) if of_values is None else of_values)[type(value)]
                if step is not None and (twin := step(value, seen, depth)) is not value:
                    twins.append((key, twin))
        except _TypedError:
            return self._read_annotation() and self.copy_items(mapping, keys, copier)
        except Exception:  # noqa: BLE001  # the slow path decides
            return False
        if seen and not copier.try_visit(seen):
            return False
        for key, twin in twins:
            mapping[key] = twin
        return True

    def _read_annotation(self) -> bool:
        """Follow the annotation from now on, and return whether there is one."""
        try:
            if (converter := attribute_converter(self._kind, self._name)) is ANYTHING:
                return False
            self._steps = _steps_at(place_of(converter))
        except Exception:  # noqa: BLE001  # the slow path reports it
            return False
        return True


attribute_copier: Final[Callable[[type, str], AttributeCopier]] = lru_cache(4096)(AttributeCopier)


# --- which step a value takes ---------------------------------------------------------------------


class _Steps(dict[type, _Step | None]):
    """The steps for the values at one place, by class. None stands for a value that needs neither a
    check nor a copy. A step is built for the first value of its class, so types may be recursive.
    """

    __slots__ = ("entries", "place")

    def __init__(self, place: Place) -> None:
        self.place = place
        self.entries: tuple[_Steps, _Steps | None] | None = None

    def __missing__(self, kind: type) -> _Step | None:
        if len(self) >= _CLASSES_MAX:
            self.clear()
        step = self[kind] = self.build(kind)
        return step

    def build(self, kind: type) -> _Step | None:
        """Return the step for a class. The cases are those of `Packer`, in its order."""
        if kind in UNCHANGING:
            return _check_int if kind is int else _check_str if kind is str else None
        if kind in _SERIALIZABLE_CONTAINERS or kind in self.place.containers:
            return _CONTAINERS[kind](kind, self)
        tags = [record.tag for record in self.place.records]
        for record in self.place.records:
            if record.kind is kind:
                for field in record.fields.values():
                    finished_default(field)  # if this raises, so does packing
                return _record(record, self) if tags.count(record.tag) == 1 else give_up
        return _leaf(kind, self.place)

    def at(self, place: Place) -> _Steps:
        """Return the steps for a part of a value."""
        return _steps_at(place)

    def read_entries(self) -> tuple[_Steps, _Steps | None]:
        """Return the steps for the keys of a mapping, and for its values unless they need
        `of_value`.
        """
        is_keyed = any(isinstance(each, TypedKeys) for each in self.place.members)
        self.entries = self.at(self.place.key), None if is_keyed else self.of_value(None)
        return self.entries

    def of_value(self, key: Any) -> _Steps:
        return self.at(self.place.value(key))


class _Serializable(_Steps):
    """For an attribute without an annotation."""

    def build(self, kind: type) -> _Step | None:
        if kind not in UNCHANGING and (
            self is _SCALAR_KEYS or kind not in _SERIALIZABLE_CONTAINERS
        ):
            raise _TypedError
        return super().build(kind)

    def at(self, place: Place) -> _Steps:
        return self

    def read_entries(self) -> tuple[_Steps, _Steps | None]:
        self.entries = _SCALAR_KEYS, self
        return self.entries


class _Unchecked(_Steps):
    """For stored values, which need no check, and so no annotation."""

    def build(self, kind: type) -> _Step | None:
        if kind in _CONTAINERS:
            return _CONTAINERS[kind](kind, self)
        if _is_constant(kind):
            return None
        converter, _ = nature_of(kind)
        return _record(converter, self) if isinstance(converter, Instance) else give_up

    def at(self, place: Place) -> _Steps:
        return self


_steps_at: Final[Callable[[Place], _Steps]] = lru_cache(4096)(_Steps)
_SERIALIZABLE: Final = _Serializable(place_of())
_SCALAR_KEYS: Final = _Serializable(place_of())
_UNCHECKED: Final = _Unchecked(place_of())


# --- values without parts -------------------------------------------------------------------------


def _check_int(value: int, _seen: set[int], _depth: int) -> Any:
    return value if value.bit_length() < 64 else checked_scalar(value)


def _check_str(value: str, _seen: set[int], _depth: int) -> Any:
    return value if value.isascii() else checked_scalar(value)


def _check_uuid(value: UUID, _seen: set[int], _depth: int) -> Any:
    return value if type(value.int) is int else give_up()  # its constructor takes any number


def _is_constant(kind: type) -> bool:
    """Whether `Copier` returns the values of a class as they are, and allows aliases."""
    if not issubclass(kind, Enum):
        return kind in IMMUTABLE
    converter, is_mutable = nature_of(kind)
    return type(converter) in (Choice, Flags) and not is_mutable


def _leaf(kind: type, place: Place) -> _Step | None:
    # Packing would offer the value to any other leaf too, which may run the user's code.
    leaves = [each for each in place.leaves if isinstance(each, Text | Choice | Flags)]
    if len(leaves) < len(place.leaves) or not _is_constant(kind):
        return give_up
    if issubclass(kind, Enum) and len(leaves) == 1:
        found = leaves  # it may be a `Literal`, which has another name
    else:
        found = [each for each in leaves if each.name == kind.__name__]
    if not found or getattr(found[0], "kind", kind) is not kind:
        return give_up
    is_text, encode = isinstance(found[0], Text), found[0].encode
    if is_text and kind in (UUID, Decimal, date):
        return _check_uuid if kind is UUID else None
    has_zone = is_text and kind in (datetime, time)

    def check(value: Any, _seen: set[int], _depth: int) -> Any:
        if not (has_zone and (value.tzinfo is None or value.tzinfo is UTC)):
            encode(value, 0, NO_WALK)
        return value

    return check


# --- containers -----------------------------------------------------------------------------------


def _visit(value: Any, seen: set[int]) -> None:
    """Give up at the first alias, before it can multiply the work. Hot steps inline it."""
    if (identity := id(value)) in seen:
        raise UnusualError
    seen.add(identity)


def _copy_all(items: Collection[Any], steps: _Steps, seen: set[int], depth: int) -> Any:
    """Return a list of copies, or `items` itself if none of them has a mutable part."""
    if depth < _DEPTH_MIN:
        raise UnusualError
    if len(items) > _SHORT and _pass_a_scan(items, steps):
        return items
    twins, is_same = [], True
    for item in items:
        if (step := steps[type(item)]) is None or (twin := step(item, seen, depth)) is item:
            twins.append(item)
        else:
            twins.append(twin)
            is_same = False
    return items if is_same else twins


def _pass_a_scan(items: Collection[Any], steps: _Steps) -> bool:
    """Whether loops in C can tell that all items are valid and need no copy."""
    needed = {steps[kind] for kind in set(map(type, items))}
    if needed == {_check_int}:
        return max(map(int.bit_length, items)) < 64
    return all(map(str.isascii, items)) if needed == {_check_str} else needed == {None}


def _copy_each(items: Collection[Any], steps: list[_Steps], seen: set[int], depth: int) -> Any:
    """Like `_copy_all`, with steps for each position."""
    if depth < _DEPTH_MIN:
        raise UnusualError
    twins = [
        item if (step := each[type(item)]) is None else step(item, seen, depth)
        for item, each in zip(items, steps, strict=True)
    ]
    return items if all(map(is_, twins, items)) else twins


def _collection(kind: type, steps: _Steps) -> _Step:
    place, is_mutable = steps.place, kind not in (tuple, frozenset)
    if lengths := [len(each.items) for each in place.members if isinstance(each, FixedTuple)]:
        positions = [steps.at(place.item(index)) for index in range(max(lengths))]
        return _fixed_tuple(positions) if kind is tuple else give_up
    of_items, is_set = steps.at(place.item(0)), kind in (set, frozenset)

    def copy_list(value: list[Any], seen: set[int], depth: int) -> Any:
        if (identity := id(value)) in seen:
            raise UnusualError
        seen.add(identity)
        if not value:
            return []
        twins = _copy_all(value, of_items, seen, depth - 1)
        return value.copy() if twins is value else twins

    def copy(value: Any, seen: set[int], depth: int) -> Any:
        if is_mutable:
            _visit(value, seen)
        twins = _copy_all(value, of_items, seen, depth - 1)
        if (is_set and twins is not value) or (kind is deque and value.maxlen is not None):
            raise UnusualError
        return kind(twins)  # a tuple or frozenset of itself is itself

    return copy_list if kind is list else copy


def _fixed_tuple(positions: list[_Steps]) -> _Step:
    def copy(value: tuple[Any, ...], seen: set[int], depth: int) -> Any:
        return tuple(_copy_each(value, positions[: len(value)], seen, depth - 1))

    return copy


def _mapping(kind: type, steps: _Steps) -> _Step:
    of_keys, of_values = steps.read_entries()

    def copy(value: Any, seen: set[int], depth: int) -> Any:
        _visit(value, seen)
        if _copy_all(value, of_keys, seen, depth - 1) is not value:
            raise UnusualError
        items = value.values()
        if of_values is None:
            twins = _copy_each(items, [*map(steps.of_value, value)], seen, depth - 1)
        else:
            twins = _copy_all(items, of_values, seen, depth - 1)
        # A command must not get the layout of the table, which differs between replicas.
        if twins is items and steps is not _UNCHECKED:
            return value.copy()
        pairs = dict(zip(value, twins, strict=True))
        return pairs if kind is dict else kind(pairs)

    return copy


def _sorted_dict(_kind: type, steps: _Steps) -> _Step:
    of_keys, of_values = steps.read_entries()
    if of_values is None:
        return give_up

    def copy(value: SortedDict[Any, Any], seen: set[int], depth: int) -> Any:
        _visit(value, seen)
        depth -= 1
        if steps is _UNCHECKED:
            return value._copy_with(lambda old: _copy_all(old, steps, seen, depth), (False, depth))
        if _copy_all(value, of_keys, seen, depth) is not value:
            raise UnusualError
        # `_copy_with` skips the leaves that need no copy, but those still need the check.
        items = [*value._stored_values()]
        if (twins := _copy_all(items, of_values, seen, depth)) is items:
            return value.copy()
        by_id = dict(zip(map(id, items), twins, strict=True))
        return value._copy_with(lambda old: [by_id[id(item)] for item in old], (True, depth))

    return copy


_SERIALIZABLE_CONTAINERS: Final = (list, tuple, dict, SortedDict)
_CONTAINERS: Final[dict[type, Callable[[type, _Steps], _Step]]] = {
    **dict.fromkeys((list, tuple, deque, set, frozenset), _collection),
    **dict.fromkeys((dict, OrderedDict, Counter), _mapping),
    SortedDict: _sorted_dict,
}


# --- records --------------------------------------------------------------------------------------


def _record(record: Instance, steps: _Steps) -> _Step:
    kind, is_model = record.kind, isinstance(record, Model)
    converter, is_mutable = nature_of(kind)
    # The slow path checks the copy. In these cases, that may hold other values than the original.
    if (
        type(converter) is not type(record)
        or managed_fields(record)
        or inspect.isfunction(kind.__getattribute__)
        or (is_model and kind.__private_attributes__)
    ):
        return give_up
    parts = [(name, steps.at(place_of(field.converter))) for name, field in record.fields.items()]
    assign = plain_setter(kind)
    read: Any = getitem if is_model else getattr  # `getattr` warns of a model's deprecated field

    def copy_mutable_dataclass(value: Any, seen: set[int], depth: int) -> Any:
        if (identity := id(value)) in seen or depth < _DEPTH_MIN or record.other_attributes(value):
            raise UnusualError
        seen.add(identity)
        twin = object.__new__(kind)
        for name, of_field in parts:
            step = of_field[type(item := getattr(value, name))]
            assign(twin, name, item if step is None else step(item, seen, depth - 1))
        return twin

    def copy(value: Any, seen: set[int], depth: int) -> Any:
        details = read_details(record, value) if is_model else record.other_attributes(value)
        if depth < _DEPTH_MIN or (details and not (is_model and details.keys() == {UNSET})):
            raise UnusualError
        if is_mutable:
            _visit(value, seen)
        source, fields, is_same = value.__dict__ if is_model else value, {}, not is_mutable
        for name, of_field in parts:
            fields[name] = item = read(source, name)
            step = of_field[type(item)]
            if step is not None and (twin := step(item, seen, depth - 1)) is not item:
                fields[name], is_same = twin, False
        return value if is_same else rebuild(record, fields, details)

    return copy_mutable_dataclass if is_mutable and type(record) is Dataclass else copy

"""Finds the values that cannot be finished, because their constructor makes two references to one
mutable part, as in ``self.by_sku = {line.sku: line for line in self.lines}``.

Every encoding is a tree, so such a part would arrive as two. Only the constructor can join them.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection, Hashable
from enum import Enum, auto
from functools import lru_cache
from typing import Any, Final, NamedTuple

from ._conversion import Converter, Custom, Instance, Root, converter_for
from ._freezing import IMMUTABLE
from ._instances import is_frozen, managed_fields, read_fields
from ._typed import pack_typed, unpack_typed
from ._values import SortedDict, StateDict

_MAPPINGS: Final = frozenset({dict, StateDict, SortedDict, OrderedDict, Counter})
_MUTABLE: Final = _MAPPINGS | {list, set, deque}
_CONTAINERS: Final = _MUTABLE | {tuple, frozenset}


class Origin(Enum):
    """Where a value is packed."""

    CALLER = auto()
    COMMAND = auto()
    """Replicas must decide alike, but one that has restored a snapshot has copies where the others
    have aliases. So only the content of the value counts.
    """
    STRICT_COMMAND = auto()
    """The state has no aliases, and no constructor may run."""

    @classmethod
    def of_command(cls, *, is_strict: bool) -> Origin:
        """Return the origin of the arguments for a timer or a message."""
        return cls.STRICT_COMMAND if is_strict else cls.COMMAND


class _Part(NamedTuple):
    """One reference to something that is mutable, or contains something mutable."""

    value: Any
    owner: int
    """The id of the outermost record with validators around it, or 0."""
    is_derived: bool
    """Whether it is in an attribute that is not a field."""


def needs_constructor(value: Any, converter: Converter, origin: Origin) -> bool:
    """Whether a value that can be packed would lose an alias if it were finished.

    An alias between fields may also be the caller's, as in ``Order(billing=home, shipping=home)``,
    and those are split in any argument. If in doubt, this constructs a copy to find out.
    """
    parts = _parts_of(value)
    if origin is not Origin.COMMAND:
        derived = {id(part.value) for part in parts if part.is_derived}
        if derived and _has_aliases([part for part in parts if id(part.value) in derived]):
            return True
    owned = [part for part in parts if part.owner]
    if origin is Origin.STRICT_COMMAND or not _is_in_doubt(owned, origin):
        return False
    try:
        packed = pack_typed(value, converter, "", is_argument=True)
        twin = unpack_typed(packed, converter, "", purpose="argument")
    except (MemoryError, RecursionError):  # these say nothing about the value
        raise
    except Exception:  # noqa: BLE001 - from a validator, so the value can only be finished
        return False
    return _has_aliases(_parts_of(twin))


def _has_aliases(parts: list[_Part]) -> bool:
    return len({id(part.value) for part in parts}) < len(parts)


def _is_in_doubt(parts: list[_Part], origin: Origin) -> bool:
    """Whether two parts of one record may be a single one after its constructor."""
    # A derived attribute has copies in place of aliases if the value was the result of a query.
    by_content = origin is Origin.COMMAND or any(part.is_derived for part in parts)
    groups = defaultdict[Hashable, list[_Part]](list)
    for part in parts:
        groups[part.owner, _outline(part.value) if by_content else id(part.value)].append(part)
    for group in groups.values():
        if len(group) > 1:
            is_derived = any(part.is_derived for part in group)
            # Empty containers are often equal by chance.
            is_filled = type(group[0].value) not in _CONTAINERS or len(group[0].value) > 0
            if origin is Origin.COMMAND:
                if is_derived or is_filled:
                    return True
            elif (is_derived and is_filled) or _has_aliases(group):
                return True
    return False


def _outline(value: Any) -> Hashable:
    """Return a key that a part shares with all its copies, and with few other parts."""
    items = [repr(item) if type(item) in IMMUTABLE else "" for item in _items(value)]
    return type(value), *(sorted(items) if type(value) in (set, frozenset) else items)


def _parts_of(value: Any) -> list[_Part]:
    parts: list[_Part] = []
    seen: dict[tuple[int, int], tuple[Any, bool]] = {}  # holds the values, so that ids stay unique

    def visit(items: Collection[Any], owner: int, is_derived: bool) -> bool:
        """Note the parts among these items, and return whether there is one."""
        found = False
        for item in items:
            if type(item) in IMMUTABLE:
                continue
            if (key := (owner, id(item))) not in seen:
                seen[key] = item, True  # for a cycle
                seen[key] = item, enter(item, owner, is_derived)
            if seen[key][1]:
                parts.append(_Part(item, owner, is_derived))
                found = True
        return found

    def enter(item: Any, owner: int, is_derived: bool) -> bool:
        kind: type = type(item)
        record, is_mutable = _nature(kind)
        if record is not None:
            owner = owner or (id(item) if record.has_validators else 0)
            is_mutable |= visit(record.other_attributes(item).values(), owner, True)
        return visit(_items(item), owner, is_derived) or is_mutable

    visit([value], 0, False)
    return parts


def _items(value: Any) -> Collection[Any]:
    """Return what a container holds, or the fields of a record."""
    kind: type = type(value)
    if kind in _CONTAINERS:
        return [*value, *value.values()] if kind in _MAPPINGS else value
    if (record := _nature(kind)[0]) is None:
        return ()
    # A property returns the attribute that stores it, and finishing keeps that connection.
    fields, managed = read_fields(record, value), managed_fields(record)
    return [item for name, item in fields.items() if name not in managed]


@lru_cache(maxsize=1024)
def _nature(kind: type) -> tuple[Instance | None, bool]:
    """Return the record for a class, if it is one, and whether its instances can be changed."""
    if kind in _CONTAINERS:
        return None, kind in _MUTABLE
    converter = converter_for(kind)
    record = converter.record if isinstance(converter, Root) else converter
    if isinstance(record, Instance):
        return record, not is_frozen(record)
    has_identity = getattr(kind, "__hash__", None) in (None, object.__hash__)
    return None, isinstance(converter, Custom) and has_identity

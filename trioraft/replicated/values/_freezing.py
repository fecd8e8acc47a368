"""Point-in-time copies of a replicated object's state, for snapshots and digests.

- A mutable value must not be referenced twice. A restored replica would have two independent
  copies, and would diverge.
- Packing a large state is slow, so it runs in a thread, after `freeze` has copied what is mutable.
  Freezing blocks the event loop at every snapshot and every replica comparison. A dict is copied
  key by key, and a `SortedDict` leaf by leaf.
"""

from __future__ import annotations

import copy
from collections import Counter, OrderedDict, deque
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from typing import Any, Final
from uuid import UUID

from ..._errors import WireError
from ._conversion import Converter, Custom, Instance, Unsupported, converter_for
from ._conversion._pydantic import is_model
from ._instances import is_frozen, read_details, read_fields, rebuild
from ._limits import STORED_DEPTH_MAX
from ._values import (
    UNCHANGING,
    SortedDict,
)

_IMMUTABLE: Final = UNCHANGING | {Decimal, UUID, date, datetime, time, timedelta}


def freeze(value: Any, where: str, seen: set[int], depth: int = STORED_DEPTH_MAX) -> Any:
    """Copy what is mutable in a value. Unsupported values are left for packing to reject.

    Args:
        seen: the `id` of every mutable value visited so far.

    Raises:
        WireError: a mutable value is referenced twice. The message starts with `where`.
    """
    # NB: a large state is mostly scalars in one dict. For that case, the event loop pays only for
    # one type scan and one `dict.copy`.
    kind = type(value)
    if kind is dict or kind is list:
        if id(value) in seen:
            raise _shared(value, where)
        seen.add(id(value))
    if kind is dict:
        if depth == 0 or _IMMUTABLE.issuperset(map(type, value.values())):
            return value.copy()
        return {key: freeze(item, where, seen, depth - 1) for key, item in value.items()}
    if kind is list or kind is tuple:
        if depth == 0 or _IMMUTABLE.issuperset(map(type, value)):
            return value if kind is tuple else value.copy()
        return kind([freeze(item, where, seen, depth - 1) for item in value])
    if kind in _IMMUTABLE or depth == 0:
        return value
    return value.copy() if kind is SortedDict else _freeze_typed(value, where, seen, depth - 1)


def _freeze_typed(value: Any, where: str, seen: set[int], depth: int) -> Any:
    kind: type = type(value)
    converter, is_mutable = _nature(kind)
    if is_mutable:
        if id(value) in seen:
            raise _shared(value, where)
        seen.add(id(value))
    if isinstance(converter, Instance):
        fields, details = read_fields(converter, value), read_details(converter, value)
        if not (is_mutable or details) and all(map(_is_immutable, map(type, fields.values()))):
            return value
        fields = {name: freeze(item, where, seen, depth) for name, item in fields.items()}
        # NB: a detail may be a temporary list, whose id is soon reused.
        details = {name: freeze(item, where, set(), depth) for name, item in details.items()}
        return rebuild(converter, fields, details)
    if kind is set:
        return value.copy()
    if kind is deque:
        return deque([freeze(item, where, seen, depth) for item in value], value.maxlen)
    if kind is OrderedDict or kind is Counter:
        return kind({key: freeze(item, where, seen, depth) for key, item in value.items()})
    return copy.deepcopy(value) if isinstance(converter, Custom) else value


@lru_cache(maxsize=1024)
def _is_immutable(kind: type) -> bool:
    return kind in _IMMUTABLE or issubclass(kind, Enum)


@lru_cache(maxsize=1024)
def _nature(kind: type) -> tuple[Converter, bool]:
    """Return the converter for a class, and whether its instances are known to be mutable."""
    converter = converter_for(kind)
    if isinstance(converter, Unsupported) and not is_model(kind):
        # A registered type covers its subclasses, as `Path` does.
        bases = map(converter_for, kind.__mro__)
        converter = next((each for each in bases if isinstance(each, Custom)), converter)
    if isinstance(converter, Instance):
        return converter, not is_frozen(converter)
    is_hashable = getattr(kind, "__hash__", None) is not None
    return converter, not is_hashable and not isinstance(converter, Unsupported)


def _shared(value: Any, where: str) -> WireError:
    text = f"a {type(value).__name__} that is in the state twice would be two after a restart"
    return WireError(f"{where}: {text}: keep it in one place, and its key in the other")


def freeze_attributes(attributes: dict[str, Any], owner: str) -> dict[str, Any]:
    """Return a point-in-time copy of a state.

    Raises:
        WireError: a mutable value is referenced twice. The message names the attribute.
    """
    seen: set[int] = set()
    return {
        name: freeze(value, f"attribute {name!r} of {owner}", seen)
        for name, value in attributes.items()
    }

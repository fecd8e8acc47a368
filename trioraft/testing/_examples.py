"""Generates example values for annotations, for `check`.

It follows the annotation's converter, so it supports the same types. The pools are small, so that
keys collide and commands affect each other.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from types import NoneType
from typing import Any, Final
from uuid import UUID

from .._errors import explain
from ..replicated.values import check_type
from ..replicated.values._conversion import Converter, Record, Unsupported
from ..replicated.values._conversion._containers import Entries, FixedTuple, Items, SortedEntries
from ..replicated.values._conversion._converter import Anything
from ..replicated.values._conversion._custom import Custom
from ..replicated.values._conversion._records import Instance
from ..replicated.values._conversion._scalars import Choice, Flags
from ..replicated.values._conversion._unions import Alias, Union

_TEXTS: Final = ("", "a", "b", "c", "ä", "key-1", "key-2", "key-10")
_NUMBERS: Final = (0, 1, 2, 3, 5, -1, 10, 1000)

_POOLS: Final[dict[Any, tuple[Any, ...]]] = {
    int: _NUMBERS,
    float: tuple(number / 2 for number in _NUMBERS),
    str: _TEXTS,
    bytes: tuple(text.encode() for text in _TEXTS),
    bool: (False, True),
    NoneType: (None,),
    Decimal: tuple(map(Decimal, ("0", "1", "1.10", "2.5", "-1", "1000.00"))),
    UUID: tuple(UUID(int=number, version=4) for number in range(6)),
    date: (date(1999, 12, 31), date(2024, 2, 29), date(2100, 1, 1)),
    time: (time(0, 0), time(9, 30), time(23, 59, 59)),
    timedelta: (timedelta(0), timedelta(seconds=1.5), timedelta(days=2), timedelta(hours=-1)),
    # All are aware, because comparing one with a naive datetime raises.
    datetime: (
        datetime(1999, 12, 31, 23, 59, 59, tzinfo=UTC),
        datetime(2024, 2, 29, 12, 0, tzinfo=timezone(timedelta(hours=2))),
        datetime(2100, 1, 1, tzinfo=UTC),
    ),
}

_ADDRESSES: Final = {
    f"IPv{version}{name}": tuple(pattern.format(number) for number in range(1, 5))
    for version, name, pattern in (
        (4, "Address", "192.0.2.{}"),
        (4, "Interface", "192.0.2.{}/24"),
        (4, "Network", "10.{}.0.0/16"),
        (6, "Address", "2001:db8::{}"),
        (6, "Interface", "2001:db8::{}/32"),
        (6, "Network", "2001:db8:{}::/48"),
    )
}

ATTEMPTS: Final = 100
"""How often a value is generated again if a validator, a constraint or a hook rejects it."""

_LEAF_DEPTH: Final = 4
"""From this depth on, collections are empty and optionals are None, which ends recursive types."""

_DEPTH_MAX: Final = 20


class NoExampleError(Exception):
    """No value can be generated for an annotation. The message says why."""


def draw(converter: Converter, rng: random.Random, depth: int = 0) -> Any:
    """Return a value that fits a converter.

    Raises:
        NoExampleError: the annotation is not supported, or validators reject every attempt.
    """
    if depth > _DEPTH_MAX:
        raise NoExampleError(f"{converter.name} is nested too deeply")
    match converter:
        case Unsupported():
            raise NoExampleError(converter.problem)
        case Anything():
            return rng.choice([rng.choice(_NUMBERS), rng.choice(_TEXTS), None])
        case Alias():
            return draw(converter.target, rng, depth)
        case Union():
            if depth >= _LEAF_DEPTH and NoneType in converter.forms:
                return None
            return draw(rng.choice(converter.members), rng, depth)
        case Choice():
            return rng.choice([*converter._values.values()])
        case Flags():
            return rng.choice([converter.kind(0), *converter.kind])
        case Items() | FixedTuple() | Entries():
            return _draw_container(converter, rng, depth + 1)
        case Record():
            return _accepted(converter, lambda: _draw_record(converter, rng, depth + 1))
        case Custom():
            stored = converter.stored
            return _accepted(converter, lambda: converter._decode(draw(stored, rng, depth + 1)))
    if converter.is_external:
        (form,) = converter.forms
        plain = rng.choice(_ADDRESSES.get(converter.name) or _POOLS[form])
        if form is int:
            plain %= 128  # which fits each of numpy's integers
        return converter.from_plain(plain, converter.name)
    pool = _POOLS.get(getattr(converter, "kind", None))
    if pool is None:
        raise NoExampleError(f"there are no examples of {converter.name}")
    return rng.choice(pool)


def _draw_container(converter: Items | FixedTuple | Entries, rng: random.Random, depth: int) -> Any:
    if isinstance(converter, FixedTuple):
        return tuple(draw(item, rng, depth) for item in converter.items)
    size = rng.randrange(4) if depth <= _LEAF_DEPTH else 0
    if isinstance(converter, Items):
        return converter.kinds[0]([draw(converter.item, rng, depth) for _ in range(size)])
    entries = {
        draw(converter.key, rng, depth): draw(converter.item, rng, depth) for _ in range(size)
    }
    return converter.kind(entries.items() if isinstance(converter, SortedEntries) else entries)


def _draw_record(converter: Record, rng: random.Random, depth: int) -> Any:
    """Return a record. No default factory runs, because it would make the seed meaningless."""
    values = {}
    for name, field in converter.fields.items():
        if field.default is not None and rng.random() < 0.25:
            values[name] = field.default()
        elif not field.is_optional or (not isinstance(converter, Instance) and rng.random() < 0.75):
            values[name] = draw(field.converter, rng, depth)
    return converter.construct(values) if isinstance(converter, Instance) else values


def _accepted(converter: Converter, make: Callable[[], Any]) -> Any:
    """Return the first value from `make` that the type's validators and hooks accept."""
    reason = ""
    for _ in range(ATTEMPTS):
        try:
            value = make()
            check_type(value, converter, converter.name)
        except NoExampleError:
            raise
        except Exception as error:  # noqa: BLE001  # a validator may raise anything
            reason = getattr(error, "text", None) or explain(error)
        else:
            return value
    raise NoExampleError(f"{converter.name} rejects every generated value ({reason})")

"""Classes and Hypothesis strategies for values of every supported annotation.

`annotated_values` draws ``(annotation, value)``, and `assert_same` compares more strictly than
``==``: types, a decimal's exponent, and a time's zone and fold count too.
"""

from __future__ import annotations

import dataclasses
import enum
from collections import Counter, OrderedDict, deque
from collections.abc import Mapping, Sequence
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from typing import (
    Annotated,
    Any,
    Generic,
    Literal,
    NamedTuple,
    NewType,
    NotRequired,
    TypedDict,
    TypeVar,
)
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
from hypothesis import strategies as st

import trioraft

T = TypeVar("T")
UserId = NewType("UserId", UUID)

trioraft.register_type(
    Fraction, tuple[int, int], encode=Fraction.as_integer_ratio, decode=lambda pair: Fraction(*pair)
)


class State(enum.Enum):
    OPEN = "open"
    PAID = "paid"


class Size(enum.IntEnum):
    SMALL = 1
    LARGE = 2


class Color(enum.StrEnum):
    RED = "red"
    BLUE = "blue"


class Right(enum.Flag, boundary=enum.STRICT):  # early 3.11 releases default to CONFORM
    READ = 1
    WRITE = 2


class Planet(enum.Enum):
    EARTH = (5.9e24, 6.3e6)
    MARS = (6.4e23, 3.3e6)


class Item(NamedTuple):
    name: str
    price: Decimal = Decimal(0)


@dataclasses.dataclass(frozen=True)
class Order:
    total: Decimal
    placed: datetime
    state: State = State.OPEN
    items: tuple[Item, ...] = ()
    id: UUID = dataclasses.field(default_factory=uuid4)


@dataclasses.dataclass(frozen=True, slots=True)
class Box(Generic[T]):
    content: T


@dataclasses.dataclass
class Tree:
    day: date
    children: list[Tree] = dataclasses.field(default_factory=list)


@attrs.frozen
class Deposit:
    _amount: int = attrs.field(validator=attrs.validators.ge(0))


@attrs.frozen
class Withdrawal:
    _amount: int


class Address(TypedDict):
    since: date
    note: NotRequired[str]


class Customer(pydantic.BaseModel):
    id: UUID = pydantic.Field(alias="customerId")
    tags: set[Color] = set()
    last: Order | None = None


class Point(msgspec.Struct, frozen=True):
    x: int
    size: Size = Size.SMALL


_INTEGERS = st.integers(-(2**64), 2**64 - 1)
_TEXT = st.text(max_size=8)
_OFFSETS = st.integers(-86_399, 86_399).map(lambda seconds: timedelta(seconds=seconds))
_ZONES = st.one_of(
    st.none(),
    st.sampled_from(["UTC", "Europe/Paris", "Etc/GMT+5", "America/Argentina/Salta"]).map(ZoneInfo),
    st.builds(timezone, _OFFSETS),
    st.builds(timezone, _OFFSETS, st.sampled_from(["CET", "Summer Time", ""])),
)
_DATETIMES = st.datetimes(timezones=_ZONES)
_DECIMALS = st.decimals(allow_nan=False)
_ITEMS = st.builds(Item, _TEXT, _DECIMALS)

orders = st.builds(
    Order,
    _DECIMALS,
    _DATETIMES,
    st.sampled_from(State),
    st.tuples(_ITEMS) | st.just(()),
    st.uuids(),
)


class Kind(NamedTuple):
    """An annotation, and a strategy for its values."""

    annotation: Any
    values: st.SearchStrategy[Any]


_HASHABLE = [
    Kind(bool, st.booleans()),
    Kind(int, _INTEGERS),
    Kind(float, st.floats(allow_nan=False)),
    Kind(str, _TEXT),
    Kind(bytes, st.binary(max_size=8)),
    Kind(UUID, st.uuids()),
    Kind(UserId, st.uuids()),
    Kind(Decimal, _DECIMALS),
    Kind(datetime, _DATETIMES),
    Kind(date, st.dates()),
    Kind(time, st.times(timezones=_ZONES)),
    Kind(timedelta, st.timedeltas()),
    *(Kind(kind, st.sampled_from(kind)) for kind in (State, Size, Color, Planet)),
    Kind(Right, st.integers(0, 3).map(Right)),
    Kind(Literal["a", 1, True, State.PAID], st.sampled_from(["a", 1, True, State.PAID])),
    Kind(Item, _ITEMS),
    Kind(Order, orders),
    Kind(Point, st.builds(Point, _INTEGERS, st.sampled_from(Size))),
    Kind(Fraction, st.builds(Fraction, st.integers(-99, 99), st.integers(1, 99))),
    Kind(
        Deposit | Withdrawal,
        st.builds(Deposit, st.integers(0, 9)) | st.builds(Withdrawal, st.integers(0, 9)),
    ),
    Kind(date | datetime | UUID | int, st.dates() | _DATETIMES | st.uuids() | _INTEGERS),
]
_OTHERS = [
    Kind(float, st.floats()),
    Kind(Decimal, st.decimals() | st.sampled_from(["sNaN", "-NaN7", "-0.00", "1E+3"]).map(Decimal)),
    Kind(Any, st.none() | _TEXT | st.lists(st.tuples(_INTEGERS), max_size=2)),
    Kind(
        Tree,
        st.recursive(
            st.builds(Tree, st.dates()),
            lambda trees: st.builds(Tree, st.dates(), st.lists(trees, max_size=2)),
            max_leaves=4,
        ),
    ),
    Kind(Address, st.fixed_dictionaries({"since": st.dates()}, optional={"note": _TEXT})),
    Kind(
        Customer,
        st.fixed_dictionaries(
            {"customerId": st.uuids()},
            optional={"tags": st.sets(st.sampled_from(Color)), "last": orders},
        ).map(Customer.model_validate),
    ),
]


def _hashable_around(kind: Kind) -> st.SearchStrategy[Kind]:
    inner, values = kind
    few = st.lists(values, max_size=3)
    return st.sampled_from(
        [
            Kind(inner | None, values | st.none()),
            Kind(Annotated[inner, "a note"], values),
            Kind(tuple[inner, ...], few.map(tuple)),
            Kind(tuple[State, inner], st.tuples(st.sampled_from(State), values)),
            Kind(Box[inner], values.map(Box)),
        ]
    )


def _containers_of(key: Kind, kind: Kind) -> st.SearchStrategy[Kind]:
    inner, values = kind
    few, keys = st.lists(values, max_size=3), st.lists(key.values, max_size=3)
    entries = st.lists(st.tuples(key.values, values), max_size=3)
    return _hashable_around(kind) | st.sampled_from(
        [
            Kind(list[inner], few),
            Kind(deque[inner], few.map(deque)),
            Kind(Sequence[inner], few | few.map(tuple)),
            Kind(set[key.annotation], keys.map(set)),
            Kind(frozenset[key.annotation], keys.map(frozenset)),
            Kind(Counter[key.annotation], keys.map(Counter)),
            Kind(dict[key.annotation, inner], entries.map(dict)),
            Kind(Mapping[key.annotation, inner], entries.map(dict)),
            Kind(OrderedDict[key.annotation, inner], entries.map(OrderedDict)),
        ]
    )


@st.composite
def kinds(draw: st.DrawFn) -> Kind:
    """Draw an annotation of up to three levels, with a strategy for its values."""
    kind = draw(st.sampled_from(_HASHABLE + _OTHERS))
    for _ in range(draw(st.integers(0, 3))):
        key = draw(st.sampled_from(_HASHABLE))
        if draw(st.booleans()):
            key = draw(_hashable_around(key))
        kind = draw(_containers_of(key, kind))
    return kind


@st.composite
def annotated_values(draw: st.DrawFn) -> tuple[Any, Any]:
    """Draw an annotation, and a value that fits it."""
    kind = draw(kinds())
    return kind.annotation, draw(kind.values)


def describe(value: Any) -> Any:
    """Return all that a program can observe of a value, except the iteration order of sets."""
    kind = type(value)
    if kind in (set, frozenset):
        return kind, sorted(map(describe, value), key=repr)
    if isinstance(value, dict):
        return kind, [(describe(key), describe(item)) for key, item in value.items()]
    if isinstance(value, list | tuple | deque):
        return kind, [describe(item) for item in value]
    if dataclasses.is_dataclass(value):
        return kind, [describe(getattr(value, each.name)) for each in dataclasses.fields(value)]
    if isinstance(value, pydantic.BaseModel):
        return kind, describe(dict(value)), sorted(value.model_fields_set)
    if isinstance(value, datetime | time) and type(value.tzinfo) is timezone:
        return kind, value.isoformat(), value.tzname(), value.fold
    return kind, repr(value)


def assert_same(one: Any, other: Any) -> None:
    """Check that two values cannot be told apart."""
    assert describe(one) == describe(other)

"""Seeded annotations, and values that fit them or have a flaw. Equal in every process."""

from __future__ import annotations

import dataclasses
import enum
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import PurePosixPath
from random import Random
from typing import Annotated, Any, Literal, NamedTuple, Optional
from uuid import UUID

import attrs
import msgspec
import pydantic
from typing_extensions import TypedDict  # pydantic rejects that of Python 3.11


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Rank(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Text(str):
    __slots__ = ()


@dataclasses.dataclass(frozen=True)
class Unlisted:
    number: int


NAIVE = datetime.fromisoformat("2030-05-17T09:30:01.000005")
KEYS: dict[Any, list[Any]] = {
    int: [0, -1, 2**64 - 1, -(2**63)],
    str: ["", "tea", "\N{SNOWMAN}"],
    bytes: [b"", b"\xff"],
    UUID: [UUID(int=1), UUID(int=2**127)],
    Color: [*Color],
    Rank: [*Rank],
    date: [date.min, date(2030, 5, 17)],
}
LEAVES = KEYS | {
    bool: [False, True],
    float: [-0.0, 1.5, float("inf"), 3],
    Decimal: [Decimal("1.10"), Decimal("-0E+3")],
    datetime: [NAIVE, datetime(2030, 5, 17, tzinfo=UTC)],
    timedelta: [timedelta(-1, 5, 7)],
    PurePosixPath: [PurePosixPath("a/b")],
    IPv4Address: [IPv4Address("192.0.2.1")],
    Literal["a", 1]: ["a", 1],
    int | str: [1, "1"],
    set[int]: [set(), {1, 2, 3}],
    Any: [None, [1, (2,)], {"a": {}}],
}
FLAWS = [
    *(2**64, -(2**64) - 1, "\ud800", Text("tea"), True, None, 7, 1.5, "red", b"x", 1j),
    *(Rank.LOW, Color.RED, Decimal(1), UUID(int=3), NAIVE, Unlisted(1)),
    *([], (1,), {1}, {"a": 1}, {"\udfff": 1}, bytearray(1), defaultdict(list)),
]
NEAR_MISSES = {int: [2**64, -(2**64) - 1, True], str: ["\ud800", Text("tea")], date: [NAIVE]}


class Shape(NamedTuple):
    annotation: Any
    build: Callable[[Draw], Any]


class Draw:
    """Draws one value. Modes are "valid", "flawed", and "aliased", which reuses parts."""

    def __init__(self, seed: int, mode: str, *, is_plain: bool = False) -> None:
        self.random, self.is_plain, self._mode = Random(seed), is_plain, mode
        self._drawn: dict[int, Any] = {}

    def __call__(self, shape: Shape) -> Any:
        random, near = self.random, NEAR_MISSES.get(shape.annotation)
        if self._mode == "flawed" and random.random() < (0.5 if near else 0.2):
            self._mode = "valid"  # a second flaw would hide that the first is accepted
            return deepcopy(random.choice(near if near and random.random() < 0.7 else FLAWS))
        if self._mode != "aliased" or id(shape) not in self._drawn or random.random() < 0.4:
            self._drawn[id(shape)] = shape.build(self)
        return self._drawn[id(shape)]

    def some(self, shape: Shape) -> list[Any]:
        return [self(shape) for _ in range(self.random.choice([0, 1, 2, 2, 3]))]

    def key(self, shape: Shape) -> Any:
        return key if (key := self(shape)).__hash__ else None


def leaf(annotation: Any) -> Shape:
    def build(draw: Draw) -> Any:
        value = deepcopy(draw.random.choice(LEAVES[annotation]))
        if draw.is_plain and type(value).__module__ != "builtins":
            return value.value if isinstance(value, enum.Enum) else str(value)
        return value

    return Shape(annotation, build)


def containers(key: Shape, item: Shape) -> list[Shape]:
    def pairs(draw: Draw) -> dict[Any, Any]:
        return {draw.key(key): each for each in draw.some(item)}

    keys, items = key.annotation, item.annotation
    return [
        Shape(list[items], lambda draw: draw.some(item)),
        Shape(dict[keys, items], pairs),
        Shape(Optional[items], lambda draw: [*draw.some(item), None][0]),  # noqa: UP045
        Shape(tuple[items, ...], lambda draw: tuple(draw.some(item))),
        Shape(tuple[keys, items], lambda draw: (draw(key), draw(item))),
        Shape(Sequence[items], lambda draw: draw.some(item)),
        Shape(Mapping[keys, items], pairs),
        Shape(deque[items], lambda draw: deque(draw.some(item))),
        Shape(OrderedDict[keys, items], lambda draw: OrderedDict(pairs(draw))),
        Shape(Annotated[items, "note"], lambda draw: draw(item)),
        # One member, because the order of several would depend on the process.
        Shape(frozenset[keys], lambda draw: frozenset([draw.key(key)])),
    ]


def _attrs(name: str, fields: dict[str, Any], **options: bool) -> type:
    return attrs.define(type(name, (), {"__annotations__": fields}), **options)


RECORDS: list[Callable[[str, dict[str, Any]], Any]] = [
    lambda name, fields: dataclasses.make_dataclass(name, fields.items()),
    lambda name, fields: dataclasses.make_dataclass(name, fields.items(), frozen=True),
    lambda name, fields: dataclasses.make_dataclass(name, fields.items(), slots=True),
    _attrs,
    lambda name, fields: _attrs(name, fields, frozen=True, slots=False),
    lambda name, fields: pydantic.create_model(name, **fields),
    lambda name, fields: msgspec.defstruct(name, fields.items()),
    lambda name, fields: msgspec.defstruct(name, fields.items(), frozen=True, tag=True),
    lambda name, fields: NamedTuple(name, fields.items()),
    TypedDict,
]


def record(number: int, fields: dict[str, Shape]) -> Shape:
    annotations = {name: shape.annotation for name, shape in fields.items()}
    kind = RECORDS[number % len(RECORDS)](f"Record{number}", annotations)

    def build(draw: Draw) -> Any:
        create = dict if draw.is_plain else getattr(kind, "model_construct", kind)
        return create(**{name: draw(shape) for name, shape in fields.items()})

    return Shape(kind, build)


def generate(seed: int) -> list[Shape]:
    """Return shapes that include each kind of leaf, container and record."""
    random = Random(seed)
    keys, leaves = [*map(leaf, KEYS)], [*map(leaf, LEAVES)]
    random.shuffle(leaves)
    records = []
    for number in range(2 * len(RECORDS)):
        part = leaves[number % len(leaves)]
        if number >= len(RECORDS):
            part = random.choice(containers(random.choice(keys), part)[:5])
        records.append(record(number, {"id": random.choice(keys[:2]), "a": part, "b": part}))
    nested = [
        containers(random.choice(keys), random.choice(records))[number]
        for number in range(len(containers(*keys[:2])))
    ]
    outer = [record(100 + number, dict.fromkeys("ab", nested[number])) for number in range(4)]
    return [*keys[:2], *records, *nested, *outer]

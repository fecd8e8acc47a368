"""Seeded annotations, record classes and values, and ways to make those values invalid."""

from __future__ import annotations

import copy
import dataclasses
import random
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Sequence
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from pathlib import PurePosixPath
from typing import Any, Literal, NamedTuple, NotRequired, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic

from tests.support.replicated.typed_values import Color, Planet, Right, Size, State, Tree, UserId
from trioraft.replicated import SortedDict

_DAY = date(2030, 1, 2)
_ZONES = [None, UTC, ZoneInfo("Europe/Paris"), timezone(timedelta(hours=1), "CET")]
COMMON: list[tuple[Any, list[Any]]] = [
    (bool, [True, False]),
    (int, [0, 1, True, -(2**64), 2**64 - 1]),
    (float, [0.0, -0.0, 1, 1.0]),
    (str, ["", "é", "open", str(UUID(int=1))]),
    (bytes, [b"", b"a"]),
    (UUID, [UUID(int=1), UUID(int=2**127)]),
    (UserId, [UUID(int=3)]),
    (Decimal, [Decimal("1.0"), Decimal("1.00"), Decimal("-1E+3")]),
    (datetime, [datetime(2030, 1, 2, tzinfo=zone) for zone in _ZONES]),
    (date, [_DAY]),
    (time, [time(1, fold=1), time(2, tzinfo=UTC)]),
    (timedelta, [timedelta(0), timedelta(-1, 5)]),
    *[(kind, [*kind]) for kind in (State, Size, Color, Planet)],
    (Right, [Right(0), Right(3)]),
    (Literal["a", 1, State.PAID], ["a", 1, State.PAID]),
    (int | str | None, [1, "a", None]),
    (date | UUID | State | int, [_DAY, UUID(int=1), State.OPEN, 7]),
]
_ODD: list[tuple[Any, list[Any]]] = [
    (Any, [None, 1, (1, ("a",))]),
    (Fraction, [Fraction(1, 3)]),
    (PurePosixPath, [PurePosixPath("a")]),
    (Decimal, [Decimal("NaN"), Decimal("NaN")]),
    (str | UUID, [UUID(int=1), str(UUID(int=1))]),
    (Size | bool, [Size.SMALL, True]),
    (Literal[1, Size.SMALL], [1, Size.SMALL]),
]
_PLAIN = [None, True, 0, 1, 2, 4, 5, 6, 7, 1.0, 2**64, "a", "\ud800", b"a", [], [0], {}, {"a": [1]}]
_WRONG = [*_PLAIN, (), {1}, deque(maxlen=1), {(1,): 1}, Tree(_DAY), *[one[0] for _, one in COMMON]]
_WRONG_PACKED = [
    *_PLAIN,
    *("sNaN", "NaN", "set", "dict", "|UUID", "2030-01-02T00:00:00+01:00:00.5", [5, "Size", 1]),
    {"$unset": [0, "a"]},
]


class Shape(NamedTuple):
    """An annotation, and a function that returns one of its values."""

    annotation: Any
    draw: Callable[[], Any]


class Shapes:
    """Generates annotations. With `is_common`, the compiled path should take all their values."""

    def __init__(self, seed: int, *, is_common: bool) -> None:
        self.rng, self._is_common = random.Random(seed), is_common
        self.error_rate = 0.0
        """How often a part of a drawn value is replaced with an arbitrary one."""

    def shape(self, depth: int, *, is_key: bool = False) -> Shape:
        """Return an annotation of up to `depth` levels."""
        annotation, draw = self._shape(depth, is_key)
        wrong = [each for each in _WRONG if not is_key or each.__hash__]
        return Shape(annotation, lambda: self.rng.choice(wrong) if self._errs() else draw())

    def _errs(self) -> bool:
        return self.rng.random() < self.error_rate

    def _shape(self, depth: int, is_key: bool) -> tuple[Any, Callable[[], Any]]:
        rng = self.rng
        if not depth:
            annotation, pool = rng.choice(COMMON if self._is_common else COMMON + _ODD)
            return annotation, lambda: rng.choice(pool)
        if rng.random() < 0.3:
            return self._record(depth, is_key)
        item, draw = self.shape(depth - 1, is_key=is_key)
        key, draw_key = self.shape(rng.randrange(depth), is_key=True)

        def few(function: Callable[[], Any]) -> list[Any]:
            return [function() for _ in range(rng.randrange(4))]

        def pairs() -> list[Any]:
            return few(lambda: (draw_key(), draw()))

        options = [
            (item | None, lambda: rng.choice([draw(), draw(), None])),
            (tuple[item, ...], lambda: tuple(few(draw))),
            (tuple[key, item], lambda: (draw_key(), draw())),
            (frozenset[key], lambda: frozenset(few(draw_key))),
        ]
        if not self._is_common:
            options += [(item | key, lambda: rng.choice([draw(), draw_key()]))] * 3
        if not is_key:
            keyed = TypedDict("keyed", {"a": item, "b-c": NotRequired[key]})
            options += [
                (list[item], lambda: few(draw)),
                (Sequence[item], lambda: rng.choice([list, tuple])(few(draw))),
                (deque[item], lambda: deque(few(draw))),
                (set[key], lambda: set(few(draw_key))),
                *[(dict[key, item], lambda: dict(pairs()))] * 3,
                (OrderedDict[key, item], lambda: OrderedDict(pairs())),
                (Counter[key], lambda: Counter(few(draw_key))),
                (SortedDict[int, item], lambda: SortedDict(enumerate(few(draw)))),
                (keyed, lambda: rng.choice([{}, {"b-c": draw_key()}]) | {"a": draw()}),
                (dict[str, Any], lambda: {"a": [1, {"b": (None,)}]}),
                (Tree, lambda: Tree(_DAY, few(lambda: Tree(_DAY)))),
            ]
        return rng.choice(options)

    def _record(self, depth: int, is_key: bool) -> tuple[Any, Callable[[], Any]]:
        rng, name = self.rng, self.rng.choice("ABC")
        family = rng.choice(["dataclass", "slots", "attrs", "struct", "tuple", "model"])
        first = self.shape(0 if family == "model" else depth - 1, is_key=is_key)
        second = self.shape(0, is_key=True)
        fields = [("z", first.annotation), ("a", second.annotation, default := second.draw())]
        if family == "model":
            given = {"z": (first.annotation, ...), "a": (second.annotation, default)}
            kind = pydantic.create_model(name, __config__={"frozen": True}, **given)
        elif family == "attrs":
            given = {"z": attrs.field(type=first.annotation)}
            given["a"] = attrs.field(type=second.annotation, default=default)
            kind = attrs.make_class(name, given, frozen=True, slots=rng.random() < 0.5)
        elif family == "struct":
            kind = msgspec.defstruct(name, fields, frozen=True)
        elif family == "tuple":
            kind = NamedTuple(name, [each[:2] for each in fields])
        else:
            kind = dataclasses.make_dataclass(name, fields, frozen=is_key, slots=family == "slots")

        def draw() -> Any:
            given = {"a": second.draw()} if family == "tuple" or rng.random() < 0.6 else {}
            value = getattr(kind, "model_construct", kind)(z=first.draw(), **given)
            if hasattr(value, "__dict__") and self._errs():
                vars(value)["derived"] = 1
            return value

        return kind, draw

    def corrupt(self, packed: Any) -> Any:
        """Return a copy of a packed value in which one part is replaced, removed or added."""
        rng = self.rng
        if type(packed) not in (list, dict) or not packed or rng.random() < 0.1:
            return rng.choice(_WRONG_PACKED)
        changed, chance = copy.copy(packed), rng.random()
        keys = [*(packed if type(packed) is dict else range(len(packed)))]
        key = rng.choice(
            [*keys, *[each for each in keys if type(packed[each]) in (list, dict)] * 3]
        )
        if chance < 0.75:
            changed[key] = self.corrupt(packed[key])
        elif chance < 0.85:
            del changed[key]
        elif type(packed) is dict:
            changed["new"] = changed.pop(key) if chance < 0.92 else changed[key]
        else:
            changed += rng.choice([packed[-2:], [rng.choice(_WRONG_PACKED)]])
        return changed

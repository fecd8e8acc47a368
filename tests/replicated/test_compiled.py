"""The fast path for typed arguments has the bytes, results and errors of the slow path."""

from __future__ import annotations

import copy
import enum
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple
from unittest.mock import patch
from uuid import UUID

import annotated_types
import attrs
import msgspec
import pydantic
import pytest
from hypothesis import HealthCheck, given, settings

from tests.support.replicated.typed_values import annotated_values, describe
from trioraft import VersionError, WireError
from trioraft.replicated import _body
from trioraft.replicated._journal import check_storable
from trioraft.replicated.values import Origin, _compiled, converter_for
from trioraft.wire import encode_value


class Color(enum.IntEnum):
    RED = 1


class Point(NamedTuple):
    x: float = 1


@attrs.frozen
class Label:
    text: Literal["a", "b"]


class Size(msgspec.Struct):
    width: int


class Buyer(pydantic.BaseModel):
    name: str
    age: int = 0


@dataclass(frozen=True, slots=True)
class Line:
    price: Decimal


@dataclass
class Order:
    id: UUID
    at: datetime
    lines: list[Line]
    points: dict[str, Point]
    label: Label
    size: Size
    buyer: Buyer | None
    color: Color = Color.RED
    count: int = 1
    tags: tuple[str, ...] = ()
    other: Any = None


@dataclass
class Aliased:
    lines: list[int]
    same: list[int] = field(default_factory=list)

    def __post_init__(self):
        self.same = self.lines


ORDER = Order(
    UUID(int=1),
    datetime(2030, 1, 2, tzinfo=UTC),
    [Line(Decimal("1.50"))],
    {"a": Point(), "b": Point(1.0)},
    Label("a"),
    Size(2),
    Buyer(name="Ada"),
)
PLAIN = [
    None,
    True,
    0,
    1,
    4,
    5,
    1.0,
    "a",
    "|Line",
    b"a",
    [],
    [0],
    [1, "a"],
    {},
    {"a": [1]},
    [5, "Color", 1],
]


def body_for(annotation):
    def place(self, value): ...

    place.__annotations__ = {"value": annotation}
    return _body.Body(place)


def compare(function, *arguments):
    def observe():
        try:
            return describe(function(*arguments))
        except Exception as error:  # noqa: BLE001  # compared
            return type(error), str(error)

    fast = observe()
    with patch.object(_compiled, "_compiled", lambda _: None):
        assert fast == observe()


def compare_calls(body, value):
    def call(converts):
        packed = body.pack((value,), {}, converts)
        return encode_value(packed), body.unpack_one("value", packed["value"])

    compare(call, False)
    compare(call, True)
    holder = type("Holder", (), {"__annotations__": body.function.__annotations__})
    compare(check_storable, holder, "value", value)


def test_ordinary_records_need_no_slow_path(monkeypatch):
    monkeypatch.delattr(_body, "pack_finished")
    monkeypatch.delattr(_compiled, "unpack_finished")
    body = body_for(Order)
    assert body.unpack_one("value", body.pack_one("value", ORDER)) == ORDER


@settings(max_examples=50, deadline=None, suppress_health_check=list(HealthCheck))
@given(annotated_values())
def test_generated_values(drawn):
    compare_calls(body_for(drawn[0]), drawn[1])


@pytest.mark.parametrize("name", [*vars(ORDER), "derived"])
def test_any_value_in_any_attribute(name):
    body = body_for(Order)
    for wrong in [*PLAIN, *vars(ORDER).values(), 2**64, "\ud800", {1: Point()}]:
        value = replace(ORDER)
        setattr(value, name, wrong)
        compare_calls(body, value)


def test_a_constructor_still_makes_aliases():
    compare_calls(body_for(list[Aliased]), [Aliased([1])])


def corruptions(packed):
    """Yield copies in which one part is replaced, removed or added."""
    yield from PLAIN
    if type(packed) in (list, dict):
        for extra in PLAIN:
            yield [*packed, extra] if type(packed) is list else {**packed, "new": extra}
        for key in range(len(packed)) if type(packed) is list else packed:
            for part in corruptions(packed[key]):
                changed = copy.copy(packed)
                changed[key] = part
                yield changed
            shorter = copy.copy(packed)
            del shorter[key]
            yield shorter


def test_malformed_input():
    body = body_for(Order)
    for packed in corruptions(body.pack_one("value", ORDER)):
        compare(body.unpack_one, "value", packed)


def is_exact(body, arguments):
    try:
        return not body.needs_conversion(arguments, body.check_packed(arguments))
    except (WireError, VersionError):
        return False


def test_only_what_needs_no_conversion_counts_as_exact():
    body = body_for(Order)
    assert is_exact(body, body.pack((ORDER,), {}, True))
    for packed in corruptions(body.pack_one("value", ORDER)):
        if is_exact(body, arguments := {"value": packed}):
            with patch.object(_compiled, "_compiled", lambda _: None):
                assert body.convert_packed(arguments, 5) is arguments


@dataclass
class Stock:
    count: int


def test_a_known_record_keeps_its_constraints():
    body = body_for(Annotated[Stock, annotated_types.Predicate(lambda stock: stock.count > 0)])
    body.pack((Stock(1),), {}, True)
    assert not is_exact(body, body.pack((Stock(-1),), {}))
    with pytest.raises(WireError, match="Predicate"):
        body.pack((Stock(-1),), {}, True)


def test_shared_lists_do_not_expand_beyond_the_limit():
    converter = converter_for(list[list[Color]])
    assert _compiled.try_pack([[Color.RED] * 3000] * 3000, converter, Origin.CALLER) is None

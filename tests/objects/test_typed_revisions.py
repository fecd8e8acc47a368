"""Typed collections that are shared with older programs and older revisions of a class."""

import dataclasses
import enum
from decimal import Decimal
from typing import Literal, NamedTuple, NewType, NotRequired, TypedDict
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

from tests.support.replicated.kit import OneLog
from tests.support.replicated.typed_values import assert_same
from trioraft import WireError
from trioraft.objects import Map, Queue, StoredValueError


class Color(enum.StrEnum):
    RED = "red"


class Point(NamedTuple):
    x: int
    y: int


@dataclasses.dataclass
class Box:
    size: int


class Row(TypedDict):
    name: str
    price: NotRequired[Decimal]


class Priced(Row):
    id: UUID


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (tuple[int, str], (1, "a")),
        (NewType("Name", str), "a"),
        (Literal["a", 1], 1),
        ("Undefined", {"a": (1, [2])}),
        (list["Undefined"], ("a", 1)),  # noqa: F821
        (Row, {"name": "a"}),
        (Row, {"of a subtype": (1,), "name": "a"}),
        (Decimal | str, "1.10"),
        (Decimal | float, 1),
        (Color | str, "red"),
        (Box | dict[str, int], {"size": 1}),
        (Point | tuple[int, int], (1, 2)),
        (set[int] | list[int], [2, 1]),
        (dict[str | tuple[int, int], int], {"a": 1}),
    ],
)
async def test_a_serializable_value_of_the_type_is_stored_and_read_as_it_is(annotation, value):
    typed, bare = Map[annotation](), Map()
    OneLog(typed, bare)
    await typed.put("a", value)
    assert_same(await bare.get("a"), value)
    assert_same(await typed.get("a"), value)


@pytest.mark.parametrize(
    ("annotation", "plain", "value"),
    [
        (Box, {"size": 1}, Box(1)),
        (Color, "red", Color.RED),
        (Decimal, "1.10", Decimal("1.10")),
        (Point, (1, 2), Point(1, 2)),
    ],
)
async def test_the_plain_form_can_be_written(annotation, plain, value):
    typed, bare = Map[annotation](), Map()
    OneLog(typed, bare)
    await typed.put("a", plain)
    assert_same(await bare.get("a"), plain)
    assert_same(await typed.get("a"), value)
    with pytest.raises(WireError, match=r"^value: expected"):
        await typed.put("a", b"unreadable")


def revisions(style):
    old, new = {"total": Decimal}, {"total": Decimal, "count": int}
    for fields, defaults in ((old, {}), (new, {"count": 0})):
        namespace = {"__annotations__": fields, "__module__": __name__, **defaults}
        if isinstance(style, type):
            yield type(style)("Order", (style,), namespace)
        else:
            yield style(type("Order", (), namespace))


@pytest.mark.parametrize(
    "style", [dataclasses.dataclass, attrs.define, pydantic.BaseModel, msgspec.Struct]
)
async def test_an_old_class_reads_a_new_field_only_at_its_default(style):
    before, after = revisions(style)
    old, new, bare = Map[list[before | Box]](), Map[list[after | Box]](), Map()
    OneLog(old, new, bare)
    one = Decimal(1)
    await new.put("a", [after(total=one)])
    assert await old.get("a") == [before(total=one)]
    await old.put("b", await old.get("a"))
    assert await new.get("b") == [after(total=one)]

    await new.put("set", [after(total=one, count=1)])
    await bare.put("edited", [(await bare.get("a"))[0] | {"count": 1}])
    for key in ("set", "edited"):
        assert await new.get(key) == [after(total=one, count=1)]
        with pytest.raises(StoredValueError, match="has no field 'count'"):
            await old.get(key)


async def test_an_old_worker_takes_a_job_of_a_new_producer():
    before, after = revisions(dataclasses.dataclass)
    old, new = Queue[before](), Queue[after]()
    OneLog(old, new)
    await new.put(after(Decimal(1)))
    assert (await old.take()).body == before(Decimal(1))


async def test_an_old_typed_dict_keeps_new_keys():
    old, new, either = Map[Row](), Map[Priced](), Map[Row | Priced]()
    OneLog(old, new, either)
    row = {"name": "a", "price": Decimal(1), "id": UUID(int=1)}
    await new.put("a", row)
    await old.put("a", await old.get("a") | {"name": "b"})
    assert await new.get("a") == await either.get("a") == row | {"name": "b"}


async def test_defaults_do_not_make_a_union_ambiguous():
    one, other = (dataclasses.make_dataclass(name, [(name, int, 0)]) for name in "ab")
    OneLog(store := Map[list[one] | list[other]]())
    await store.put("a", [other()])
    assert await store.get("a") == [other()]

"""Typed values in calls, results and state."""

from __future__ import annotations

import dataclasses
import enum
from collections import Counter, OrderedDict, deque
from datetime import date, datetime, timedelta
from decimal import Decimal
from pathlib import PurePath
from typing import TYPE_CHECKING, NamedTuple, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import pydantic
import pytest

import trioraft
from tests.support.replicated.kit import OneLog, replay, through_bytes
from trioraft import Replicated, command, query
from trioraft.objects import SortedDict
from trioraft.replicated import Call, call_by_name, calls_of, check_call
from trioraft.replicated.values._conversion import register_type
from trioraft.wire import encode_value

if TYPE_CHECKING:
    from fractions import Fraction


class State(enum.StrEnum):
    NEW = "new"
    PAID = "paid"


@dataclasses.dataclass(frozen=True)
class Item:
    name: str
    price: Decimal


@dataclasses.dataclass
class Order:
    items: list[Item]
    state: State = State.NEW
    id: UUID = dataclasses.field(default_factory=uuid4)

    def __post_init__(self):
        if not self.items:
            raise ValueError("an order needs items")


class Point(NamedTuple):
    x: int
    on: date | None = None


class Row(TypedDict):
    due: date
    count: int


@attrs.frozen(cache_hash=True)
class Tag:
    _text: str


class Patch(pydantic.BaseModel, extra="allow"):
    total: Decimal = pydantic.Field(Decimal(0), alias="Total")
    note: str = ""
    _seen: int = 0


class Buffer:
    def __init__(self, data):
        self.data = data

    def __eq__(self, other):
        return self.data == other.data

    __hash__ = None

    def __repr__(self):
        return f"Buffer({self.data})"


register_type(Buffer, list[int], encode=lambda buffer: buffer.data, decode=Buffer)
register_type(PurePath, str, encode=str, decode=PurePath)

TEA = Item("tea", Decimal("1.10"))


class Shop(Replicated):
    orders: dict[UUID | str, Order]
    total: Decimal

    def __init__(self):
        self.orders = {}
        self.total = Decimal(0)

    @command
    def place(self, order: Order, ratio: Fraction | None = None) -> Order:
        self.orders[order.id if isinstance(order, Order) else "plain"] = order
        return order

    @command
    def spoil(self, key: UUID) -> Order:
        self.orders[key].items.clear()  # its constructor would reject that
        self.orders[key].state = 5
        return self.orders[key]

    @command
    def share(self, key: UUID):
        self.orders["twin"] = self.orders[key]

    @query
    def get(self, key: UUID) -> Order | None:
        return self.orders.get(key)

    @query
    def sum(self, *items: Item, **named: Decimal):
        return str(sum(item.price for item in items) + sum(named.values()))

    @query
    def untold(self):
        return self.total


def restored(machine):
    twin = type(machine)()
    twin.restore(through_bytes(machine.snapshot()))
    return twin


def holder(annotation):
    class Holder(Replicated):
        value: annotation

        def __init__(self):
            self.value = None

        @command
        def put(self, value: annotation) -> annotation:
            self.value = value
            return value

    return Holder


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (State, State.PAID),
        (State | int, State.PAID),
        (Decimal | UUID | date, date(2030, 1, 2)),
        (datetime, datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))),
        (Order, Order([TEA])),
        (list[Item | Point | None], [TEA, Point(1), None, Point(2, date(2030, 1, 2))]),
        (tuple[int, timedelta, Item], (1, timedelta(1), TEA)),
        (tuple[Item | int, ...], (1,) * 300 + (TEA,)),
        (Row, {"due": date(2030, 1, 2), "count": 1}),
        (dict[Point, frozenset[Tag]], {Point(1): frozenset({Tag("a")})}),
        (dict[tuple[int, int], str], {(1, 2): "a"}),
        (set[int], {1, 2}),
        (deque[Item], deque([TEA])),
        (OrderedDict[str, Item], OrderedDict(a=TEA)),
        (Counter[State], Counter([State.NEW])),
        (Patch, Patch(Total=Decimal(3), more=[1])),
        (list[Buffer | PurePath], [Buffer([1]), PurePath("/a")]),
    ],
    ids=lambda each: type(each).__name__,
)
async def test_a_value_comes_back_exactly(annotation, value):
    kind = holder(annotation)
    leader, follower = kind(), kind()
    OneLog(leader, follower)
    result = await leader.put(value)
    for copy in (result, leader.value, follower.value, restored(leader).value):
        assert (type(copy), copy, repr(copy)) == (type(value), value, repr(value))
    assert leader.digest()() == restored(follower).digest()() != kind().digest()()


async def test_a_model_keeps_its_unset_fields_and_private_attributes():
    OneLog(machine := holder(Patch)())
    await machine.put(Patch(note="a"))
    machine.value._seen = 4
    twin = restored(machine).value
    assert (twin.model_dump(exclude_unset=True), twin._seen) == ({"note": "a"}, 4)


async def test_plain_values_ignore_annotations():
    group = OneLog(shop := Shop())
    assert await shop.place({"items": (1,)}, "half") == {"items": (1,)}
    assert group.log == [encode_value(["place", 1, {"order": {"items": [1, 1]}, "ratio": "half"}])]
    OneLog(other := holder(Order)())
    assert await other.put([1]) == restored(other).value == [1]
    assert not type(other).put.body.annotations._converters


async def test_mixed_and_invalid_state_survives_a_snapshot():
    OneLog(shop := Shop())
    await shop.place({"items": []})
    order = await shop.place(Order([TEA]))
    assert (await shop.spoil(order.id)).state == 5
    assert repr(vars(restored(shop))) == repr(vars(shop))
    assert shop.orders["plain"] == {"items": []}


async def test_nothing_is_shared_with_the_caller_or_a_snapshot():
    OneLog(shop := Shop())
    sent = Order([TEA])
    (await shop.place(sent)).items.clear()
    sent.items.clear()
    view = shop.snapshot()
    await shop.spoil(sent.id)
    twin = Shop()
    twin.restore(through_bytes(view))
    assert twin.orders[sent.id].items == [TEA]


def test_a_snapshot_copies_sets_and_registered_types():
    machine = holder(tuple[set[int], Buffer, SortedDict[str, Item]])()
    machine.value = ({1}, Buffer([1]), SortedDict([("a", TEA)]))
    view = machine.snapshot()
    machine.value[0].add(2)
    machine.value[1].data.append(2)
    machine.restore(through_bytes(view))
    assert machine.value == ({1}, Buffer([1]), {"a": TEA})


async def test_a_record_that_is_in_the_state_twice_is_reported():
    OneLog(shop := Shop())
    await shop.share((await shop.place(Order([TEA]))).id)
    with pytest.raises(trioraft.WireError, match="Order that is in the state twice"):
        shop.snapshot()


def test_the_order_of_a_set_does_not_affect_its_digest():
    one, other = (holder(set[int])() for _ in range(2))
    one.value, other.value = {0, 8}, {8, 0}
    assert list(one.value) != list(other.value)
    assert one.digest()() == other.digest()()


async def test_a_bad_value_is_rejected_with_its_path():
    group = OneLog(shop := Shop())
    with pytest.raises(trioraft.WireError, match=r"order\.items\[2\]\.price: expected Decimal"):
        await shop.place(Order([TEA, TEA, Item("milk", "1")]))
    with pytest.raises(trioraft.WireError, match=r"ratio: .*'Fraction' is not defined"):
        await shop.place(Order([TEA]), Decimal(1))
    assert not group.log
    with pytest.raises(trioraft.ResultError, match="annotate the result"):
        await shop.untold()
    shop.orders = {"a": Order([TEA, 1j])}
    with pytest.raises(trioraft.WireError, match=r"orders\['a'\]\.items\[1\]: expected Item"):
        list(shop.snapshot())


async def test_variable_arguments_are_converted():
    OneLog(shop := Shop())
    assert await shop.sum(TEA, TEA, tip=Decimal(1)) == "3.20"


def packed_order(*parts):
    return Call("place", 1, {"order": [3, [4, "Order", *parts]], "ratio": None})


def test_a_validator_that_raises_on_a_replica_gives_a_result():
    call = packed_order({"items": [0], "id": [5, "UUID", str(uuid4())]})
    answer = replay(shop := Shop(), shop.codec.encode(call), 1)
    assert b"an order needs items" in answer
    assert not shop.orders


@pytest.mark.parametrize(
    "parts",
    [
        [{"items": [0]}],
        [{"items": [0], "id": [5, "UUID", "x"]}],
        [{"items": [0], "id": 1, "other": 1}],
        [{"items": [6, "set", [0]], "id": 1}],
        [{"items": [7, "dict", 1], "id": 1}],
        [{"items": [4, "os.system", {}], "id": 1}],
        [{"items": [0], "id": 1}, [[]]],
        [],
    ],
)
def test_a_node_rejects_what_would_stop_its_replicas(parts):
    shop = Shop()
    with pytest.raises((trioraft.VersionError, trioraft.WireError)):
        check_call(shop, shop.codec.encode(packed_order(*parts)))


async def test_below_level_2_nothing_typed_is_written():
    group = OneLog(shop := Shop())
    calls_of(shop).state.level = 1
    for call in (shop.place(Order([TEA])), shop.get(uuid4())):
        with pytest.raises(trioraft.VersionError, match="typed arguments needs feature level 2"):
            await call
    assert not group.log
    with pytest.raises(trioraft.WireError, match="typed values need feature level 2"):
        list(shop.snapshot())
    payload = shop.codec.encode(packed_order({}))
    with pytest.raises(trioraft.BusyError):
        check_call(shop, payload)
    assert b"a list without its kind" in replay(shop, payload, 1)


async def test_a_call_by_name_takes_and_returns_plain_forms():
    OneLog(shop := Shop(), Shop())
    key = str(uuid4())
    order = {"items": [{"name": "tea", "price": "1.10"}], "state": "paid", "id": key}
    assert await call_by_name(shop, "place", [order], {}) == order
    assert shop.orders == {UUID(key): Order([TEA], State.PAID, UUID(key))}
    assert await call_by_name(shop, "get", [], {"key": key}) == order
    assert await call_by_name(shop, "sum", order["items"], {"tip": "1"}) == "2.10"
    with pytest.raises(trioraft.WireError, match=r"key: expected UUID"):
        await call_by_name(shop, "get", ["x"], {})
    with pytest.raises(TypeError, match="missing a required argument"):
        await call_by_name(shop, "get", [], {})
    with pytest.raises(TypeError, match=r"It has: place\(order, ratio\)"):
        await call_by_name(shop, "plaec", [], {})


async def test_string_annotations_find_local_classes():
    class Color(enum.Enum):
        RED = 1

    @attrs.define(slots=True)
    class Wall(Replicated):
        color: Color | None = None

        @command
        def paint(self, color: Color = Color.RED) -> list[Color]:
            self.color = color
            return [color]

    OneLog(wall := Wall())
    assert await wall.paint() == [Color.RED]
    assert restored(wall).color is Color.RED


def test_an_attribute_without_annotation_is_reported_when_the_group_is_added():
    class Till(Replicated):
        def __init__(self):
            self.total: Decimal = Decimal(0)

    with pytest.raises(trioraft.ConfigError, match="annotate 'total' in the class body"):
        OneLog(Till())

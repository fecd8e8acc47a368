"""Reading and rebuilding a record has no effect that the program could notice."""

import re
import sys
import warnings
from functools import cached_property

import attrs
import msgspec
import pydantic
import pytest

from tests.support.replicated.kit import OneLog, through_bytes
from trioraft import ApplyContext, Replicated, WireError, command, query
from trioraft.bridge._remote import _lives_in_loop
from trioraft.group import Postponed
from trioraft.objects import Map
from trioraft.replicated import Call, calls_of
from trioraft.replicated._converting import convert_call
from trioraft.replicated.values import FINISHED, LIST, Copier, SortedDict
from trioraft.replicated.values._typed import RECORD
from trioraft.wire import decode_value


def at(level, kind):
    machine = kind()
    machine._trioraft_set_level(level)
    return machine


def restored(machine):
    twin = at(calls_of(machine).state.level, type(machine))
    twin.restore(through_bytes(machine.snapshot()))
    return twin


async def round_trips(value, strict):
    """Return a value as it comes back from a command, a query, a snapshot and a typed map."""
    kind = type(value)

    class Holder(Replicated, strict=strict):
        values: list[kind]

        def __init__(self):
            self.values = []

        @command
        def put(self, value: kind) -> kind:
            self.values.append(value)
            return value

        @query
        def last(self) -> kind:
            return self.values[-1]

    OneLog(holder := Holder())
    OneLog(typed := Map[kind]())
    await typed.put("key", value)
    found = [await holder.put(value), await holder.last(), await typed.get("key")]
    assert restored(holder).digest()() == holder.digest()()
    return [*found, restored(holder).values[0]]


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("define", [attrs.define, attrs.frozen, attrs.define(slots=False)])
async def test_no_cached_property_is_evaluated(define, strict):
    runs = []

    @define
    class Base:
        @cached_property
        def inherited(self):
            runs.append("inherited")

    @define
    class Rule(Base):
        patterns: list[str] = attrs.field(validator=attrs.validators.min_len(1))

        @cached_property
        def compiled(self):
            runs.append("compiled")
            return re.compile(self.patterns[0])

    rule = Rule(["a+"])
    assert rule.compiled.match("a")
    assert await round_trips(rule, strict) == [rule] * 4
    assert runs == ["compiled"]


@attrs.define
class Cart:
    prices: list[int]

    @cached_property
    def mean(self):
        return sum(self.prices) // len(self.prices)


class Shop(Replicated):
    cart: Cart

    def __init__(self):
        self.cart = Cart([2])

    @command
    def put(self, cart: Cart):
        self.cart = cart

    @command
    def add(self, price: int):
        self.cart.prices.append(price)

    @command
    def large(self) -> Cart:
        return Cart([3] * 100_000)


class StrictShop(Shop, strict=True):
    pass


def apply(machine, name, **arguments):
    return machine.apply(Call(name, 1, arguments), ApplyContext(7, 1, 1, 1, 0.0))


async def test_below_level_6_the_entry_has_the_value_so_that_a_snapshot_changes_nothing():
    OneLog(one := at(5, Shop), other := at(5, Shop))
    await one.put(Cart([4]))
    list(other.snapshot())
    await one.add(100)
    assert (one.cart.mean, other.cart.mean) == (4, 4)


@pytest.mark.parametrize("level", [5, 6])
def test_a_node_that_converts_a_plain_form_adds_the_value_below_level_6(level):
    call = Call("put", 1, {"cart": {"prices": [LIST, 4]}})
    converted = convert_call(at(level, StrictShop), call, level)
    assert ("mean" in repr(converted.arguments)) == (level == 5)


async def test_a_property_that_raises_fails_a_command_only_below_level_6():
    OneLog(shop := at(5, StrictShop))
    with pytest.raises(WireError, match="ZeroDivisionError"):
        await shop.put(Cart([]))
    await shop.put(Cart([1]))  # makes the group strict
    assert b"ZeroDivisionError" in apply(shop, "put", **Shop.put.body.pack((Cart([]),), {}))
    shop._trioraft_set_level(6)
    await shop.put(Cart([]))
    assert shop.cart == Cart([])


@pytest.mark.parametrize("kind", [Shop, StrictShop])
async def test_replicas_keep_stored_values_until_level_6_and_then_all_drop_them(kind):
    OneLog(shop := at(5, kind))
    await shop.add(4)
    twin, late_view = restored(shop), shop.snapshot()
    assert (shop.cart.mean, twin.cart.mean) == (2, 2)
    for each in shop, twin:
        each._trioraft_set_level(6)
    assert (shop.cart.mean, twin.cart.mean, restored(shop).cart.mean) == (3, 3, 3)
    (behind := at(5, kind)).restore(through_bytes(late_view))
    assert behind.cart.mean == 2


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("mapping", [dict, SortedDict])
def test_a_frozen_record_drops_its_stored_value_too(mapping, strict):
    @attrs.frozen
    class Price:
        net: int

        @cached_property
        def gross(self):
            return 2 * self.net

    class Prices(Replicated, strict=strict):
        prices: mapping[str, Price]

        def __init__(self):
            self.prices = mapping()

        @command
        def put(self, price: Price):
            self.prices["tea"] = price

    shop = at(5, Prices)
    apply(shop, "put", price=[FINISHED, [RECORD, "Price", {"net": 4}, [], {"gross": 9}]])
    late_view = shop.snapshot()
    shop._trioraft_set_level(6)
    (behind := at(5, Prices)).restore(through_bytes(late_view))
    assert [each.prices["tea"].gross for each in (shop, restored(shop), behind)] == [8, 8, 9]


@pytest.mark.parametrize(("level", "mean"), [(5, 9), (6, 4)])
def test_an_entry_of_an_earlier_release_with_a_cached_value(level, mean):
    shop = at(level, Shop)
    apply(shop, "put", cart=[FINISHED, [RECORD, "Cart", {"prices": [LIST, 4]}, [], {"mean": 9}]])
    assert (shop.cart.mean, restored(shop).cart.mean) == (mean, mean)


@pytest.mark.parametrize(("level", "details"), [(5, [{"mean": 3}]), (6, [])])
def test_a_postponed_result_follows_the_level(level, details):
    calls_of(shop := at(level, Shop)).replica.may_postpone = True
    with pytest.raises(Postponed) as caught:
        apply(shop, "large")
    assert decode_value(caught.value.resume())[1][4:] == details


def test_a_default_is_recognized_at_both_levels_in_one_process():
    @attrs.define
    class Visit:
        cart: Cart = attrs.field(default=Cart([1]))

    class Visits(Replicated):
        @command
        def make(self) -> Visit:
            return Visit(Cart([1]))

    for level in 5, 6:
        assert decode_value(apply(at(level, Visits), "make"))[1][3:] == [["cart"]]


def test_the_bridge_evaluates_no_property_of_a_result():
    @attrs.define
    class Payable(Cart):
        owner: object = None

        @cached_property
        def first(self):
            return self.prices[0]

        async def pay(self): ...

    assert not _lives_in_loop(Payable([]))
    assert _lives_in_loop(Payable([], Shop()))


class Order(pydantic.BaseModel):
    totals: list[int] = pydantic.Field(deprecated="use cents", min_length=1)


class Totals(pydantic.RootModel):
    root: list[int] = pydantic.Field(min_length=1)


class Report(pydantic.BaseModel):
    totals: Totals = pydantic.Field(deprecated="use cents")


@pydantic.dataclasses.dataclass
class Line:
    total: int = pydantic.Field(deprecated="use cents")


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("value", [Order(totals=[1]), Report(totals=[1]), Line(1)])
async def test_a_deprecated_field_gives_no_warning(value, strict):
    with warnings.catch_warnings(record=True, action="always") as caught:
        found = await round_trips(value, strict)
    assert [f"{each.filename}:{each.lineno}" for each in caught] == []
    assert found == [value] * 4


@pytest.mark.parametrize(
    "options",
    [{}, {"gc": False}, {"frozen": True, "cache_hash": True}, {"dict": True, "weakref": True}],
)
async def test_a_struct_is_rebuilt_without_a_subclass_or_its_constructor(options):
    runs = []

    class Event(msgspec.Struct, tag=True, **options):
        cents: list[int]

    class Paid(Event):
        note: str = ""

        def __post_init__(self):
            runs.append(self.note)

    paid = Paid([1], "rent")
    assert await round_trips(paid, strict=True) == [paid] * 4
    assert (Event.__subclasses__(), Paid.__subclasses__(), runs) == ([Paid], [], ["rent"])
    ours, theirs = Copier.for_view().copy(paid, ""), Paid([1])
    assert sys.getrefcount(ours) == sys.getrefcount(theirs)


def test_a_copy_of_a_struct_has_defaults_for_its_deleted_fields():
    class Paid(msgspec.Struct):
        cents: int
        note: str = "none"
        tags: list[str] = msgspec.field(default_factory=list)

        def __post_init__(self):
            del self.note, self.tags

    copy = Copier.for_view().copy(paid := Paid(1, "rent", ["a"]), "")
    assert msgspec.structs.astuple(copy) == (1, "none", [])
    del paid.cents
    with pytest.raises(TypeError, match="Missing required argument 'cents'"):
        Copier.for_view().copy(paid, "")

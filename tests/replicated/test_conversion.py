"""The conversion between annotated values and their plain form, without any group."""

from __future__ import annotations

import dataclasses
import decimal
import enum
import json
import os
import subprocess
import sys
from collections import deque
from collections.abc import Callable
from dataclasses import InitVar, dataclass, field
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from decimal import Decimal
from functools import cached_property
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, Optional, Self, TypedDict, TypeVar, Union
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
from hypothesis import HealthCheck, given, settings, strategies as st
from typing_extensions import TypeAliasType, TypedDict as ExtendedDict

from tests.support import progress
from tests.support.replicated.typed_values import (
    Address,
    Box,
    Color,
    Customer,
    Deposit,
    Item,
    Order,
    Planet,
    Right,
    Size,
    State,
    Tree,
    Withdrawal,
    annotated_values,
    assert_same,
    kinds,
)
from trioraft import ConfigError, WireError, register_type
from trioraft.replicated import SortedDict, converter_for, pack, unpack
from trioraft.wire import decode_value, encode_value

T = TypeVar("T")
ID = UUID(int=7)
NOON = datetime(2030, 5, 17, 12, tzinfo=UTC)
DAY = date(2030, 5, 17)
PARIS = ZoneInfo("Europe/Paris")
ORDER = Order(Decimal("1.10"), NOON, State.PAID, (Item("tea", Decimal(2)),), ID)

examples = settings(max_examples=100, deadline=None, suppress_health_check=list(HealthCheck))


def to_plain(annotation: Any, value: Any) -> Any:
    return converter_for(annotation).to_plain(value, "x")


def from_plain(annotation: Any, plain: Any) -> Any:
    return converter_for(annotation).from_plain(plain, "x")


def round_trip(annotation: Any, value: Any) -> Any:
    stored = encode_value(pack(to_plain(annotation, value), "x"))
    return from_plain(annotation, unpack(decode_value(stored)))


def error_of(convert: Callable[[Any, Any], Any], annotation: Any, value: Any) -> str:
    with pytest.raises(WireError) as caught:
        convert(annotation, value)
    return str(caught.value)


# --- properties -----------------------------------------------------------------------------------


def check_round_trip(drawn: tuple[Any, Any]) -> None:
    annotation, value = drawn
    back = round_trip(annotation, value)
    assert_same(back, value)
    assert repr(to_plain(annotation, back)) == repr(to_plain(annotation, value))
    if converter_for(annotation).is_plain:
        assert_same(to_plain(annotation, value), value)


def check_mismatch(kind: Any, drawn: tuple[Any, Any]) -> None:
    """A value of another annotation is rejected or kept, and decoding raises only `WireError`."""
    annotation, value = drawn
    try:
        from_plain(kind.annotation, to_plain(annotation, value))
    except WireError as error:
        assert str(error).startswith("x")  # noqa: PT017  # success is allowed too
    try:
        plain = to_plain(kind.annotation, value)
    except WireError:
        return
    assert_same(from_plain(kind.annotation, plain), value)


test_values_come_back_as_they_were = examples(given(annotated_values())(check_round_trip))
test_no_value_is_changed_silently = examples(given(kinds(), annotated_values())(check_mismatch))


@pytest.mark.slow
@pytest.mark.time_limit(600)
@settings(examples, max_examples=1500)
@given(kinds(), annotated_values())
def test_many_values(kind: Any, drawn: tuple[Any, Any]) -> None:
    check_round_trip(drawn)
    check_mismatch(kind, drawn)


_FIRST_TIMES = st.datetimes().map(lambda value: value.replace(fold=0))


@settings(examples, max_examples=40)
@given(st.tuples(st.uuids(), st.dates(), st.timedeltas(), _FIRST_TIMES))
def test_pydantic_reads_the_text_forms(values: tuple[Any, ...]) -> None:
    annotation = tuple[UUID, date, timedelta, datetime]
    text = json.dumps(to_plain(annotation, values))
    assert pydantic.TypeAdapter(annotation).validate_json(text) == values


_PROGRAM = """
import sys, trioraft.objects
from trioraft.replicated import converter_for
print([name for name in ("msgspec", "pydantic", "zoneinfo") if name in sys.modules])
value = {frozenset({"a", "b", "c"}), frozenset({None, 1, 2.5, "d", b"e"}), frozenset()}
print(converter_for(set[frozenset]).to_plain(value, "x"), "pydantic" in sys.modules)
"""


@pytest.mark.parametrize("hash_seed", ["1", "2"])
@pytest.mark.processes
def test_sets_are_sorted_and_libraries_are_imported_late(hash_seed: str) -> None:
    output = progress.run(
        [sys.executable, "-c", _PROGRAM],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        cwd=Path(__file__).parents[2],
        text=True,
        stdout=subprocess.PIPE,
        check=True,
    ).stdout
    assert output == "[]\n[[], [None, b'e', 2.5, 1, 'd'], ['a', 'b', 'c']] False\n"


# --- the plain form, which is stored and so must never change -------------------------------------


@pytest.mark.parametrize(
    ("annotation", "value", "plain"),
    [
        (UUID, ID, "00000000-0000-0000-0000-000000000007"),
        (Decimal, Decimal("1.10"), "1.10"),
        (Decimal, Decimal("-1E+3"), "-1E+3"),
        (datetime, NOON, "2030-05-17T12:00:00+00:00"),
        (datetime, NOON.replace(tzinfo=None), "2030-05-17T12:00:00"),
        (
            datetime,
            datetime(2030, 10, 27, 2, 30, tzinfo=PARIS, fold=1),
            "2030-10-27T02:30:00[Europe/Paris][fold=1]",
        ),
        (date, DAY, "2030-05-17"),
        (time, time(9, 30, 0, 5), "09:30:00.000005"),
        (timedelta, timedelta(days=-1, seconds=-90.5), "-P1DT90.5S"),
        (State, State.PAID, "paid"),
        (Size, Size.LARGE, 2),
        (Right, Right.READ | Right.WRITE, 3),
        (Planet, Planet.MARS, "MARS"),
        (float, 1, 1),
        (set[int], {10, 9, -1}, [-1, 9, 10]),
        (Item, Item("tea"), {"name": "tea", "price": "0"}),
        (dict[date, Color], {DAY: Color.RED}, {"2030-05-17": "red"}),
        (dict[tuple[int, int], str], {(1, 2): "a"}, [[(1, 2), "a"]]),
        (Deposit | None, Deposit(1), {"_amount": 1}),
        (Deposit | Withdrawal, Deposit(1), {"$type": "Deposit", "_amount": 1}),
        (
            Customer,
            Customer(customerId=ID, last=None),
            {"id": str(ID), "tags": [], "last": None, "$unset": ["tags"]},
        ),
    ],
)
def test_the_plain_form(annotation: Any, value: Any, plain: Any) -> None:
    assert_same(to_plain(annotation, value), plain)
    assert_same(from_plain(annotation, plain), value)


@pytest.mark.parametrize(
    ("annotation", "text", "value"),
    [
        (dict[int, Decimal], '{"1": 19.9, "2": 3}', {1: Decimal("19.9"), 2: Decimal(3)}),
        (dict[Size, tuple[int, ...] | None], '{"2": [1]}', {Size.LARGE: (1,)}),
        (datetime, '"2030-05-17T12:00Z"', NOON),
        (
            datetime,
            '"2030-10-27T02:30+01:00[Europe/Paris]"',
            datetime(2030, 10, 27, 2, 30, tzinfo=PARIS, fold=1),
        ),
        (timedelta, '"PT1H30M"', timedelta(minutes=90)),
        (Item | Tree, '{"name": "tea"}', Item("tea")),
        (Deposit, '{"$type": "Deposit", "_amount": 1}', Deposit(1)),
    ],
)
def test_json_is_decoded_by_the_annotation(annotation: Any, text: str, value: Any) -> None:
    assert_same(from_plain(annotation, json.loads(text)), value)


def test_the_decimal_context_has_no_effect() -> None:
    with decimal.localcontext(decimal.Context(prec=1, capitals=0, traps=[])):
        assert to_plain(Decimal, Decimal("1.234E+9")) == "1.234E+9"
        assert str(from_plain(Decimal, "1.234")) == "1.234"
        assert "expected Decimal" in error_of(from_plain, Decimal, "much")


# --- rejections -----------------------------------------------------------------------------------


class Rush(Order):
    pass


class Zone(tzinfo):
    def utcoffset(self, _: Any) -> timedelta:
        return timedelta(0)


@dataclass
class Doubling:
    number: int

    def __post_init__(self) -> None:
        self.number *= 2


@dataclass
class Appending:
    numbers: list[int]

    def __post_init__(self) -> None:
        self.numbers.append(1)


@dataclass
class Salted:
    text: str
    salt: InitVar[str]


@dataclass
class Listed(list[int]):
    name: str


def changed(value: Any, **attributes: Any) -> Any:
    for name, item in attributes.items():
        object.__setattr__(value, name, item)
    return value


def cycle() -> Tree:
    tree = Tree(DAY)
    tree.children.append(tree)
    return tree


@pytest.mark.parametrize(
    ("annotation", "value", "message"),
    [
        (
            Order,
            dataclasses.replace(ORDER, items=(Item("a"), Item("b"), Item("c", 1.5))),
            "x.items[2].price: expected Decimal, not float",
        ),
        (Order | None, dataclasses.replace(ORDER, state="paid"), "x.state: expected State, not"),
        (Order | None, 5, "x: expected Order | None, not int"),
        (Order, Rush(Decimal(1), NOON), "x: expected Order, not Rush: it would come back as Order"),
        (date, NOON, "x: expected date, not datetime"),
        (int, Size.SMALL, "x: expected int, not Size"),
        (Size, 1, "x: expected Size, not 1"),
        (Literal[1], True, "x: expected Literal[1], not True"),
        (list[UUID], (ID,), "x: expected list[UUID], not tuple"),
        (set[int], frozenset(), "x: expected set[int], not frozenset"),
        (set[int], {"a", b"b", 1.5, None, (1,)}, "x{...}: expected int, not None"),
        (Listed, Listed("a"), "x: cannot convert Listed: Listed is not a supported type"),
        (dict[UUID, int], {ID: 1, 2: 2}, "x.keys()[1]: expected UUID, not int"),
        (dict[str, date], {"a\x1b": 1}, "x['a\\x1b']: expected date, not int"),
        (dict[Decimal, int], {Decimal("NaN"): 1, Decimal("nan"): 2}, "x: two keys are the same"),
        (tuple[int, int], (1,), "x: expected 2 items"),
        (deque[int], deque([1], 5), "x: a deque would lose its maxlen"),
        (Address, {"since": DAY, "city": "Oslo"}, "x: Address has no field 'city'"),
        (Address, {}, "x['since']: missing"),
        (Box[int], Box(2**64), "x.content: an int must fit in 64 bits"),
        (Box[str], Box("\ud800"), "x.content: a str must not contain a lone surrogate"),
        (Box, Box(ID), "x.content: cannot convert UUID"),
        (Box[complex], Box(1j), "x.content: cannot convert complex: complex is not a supported"),
        (Box["Lost"], Box(ID), "x.content: cannot convert UUID: the annotation 'Lost' cannot be"),
        (datetime, NOON.replace(tzinfo=Zone()), "x: its tzinfo must be a ZoneInfo"),
        (UUID | str, ID, "x: UUID | str is ambiguous: this UUID would come back as str"),
        (Size | int, Size.SMALL, "x: Size | int is ambiguous"),
        (list[Color] | list[str], [Color.RED], "x: list[Color] | list[str] is ambiguous"),
        (set[int] | frozenset[int], {1}, "x: frozenset[int] | set[int] is ambiguous"),
        (Doubling, Doubling(1), "x.number: constructing Doubling from its own fields changes"),
        (Appending, Appending([]), "x.numbers: constructing Appending"),
        (Salted, Salted("a", "b"), "x: not a valid Salted: TypeError"),
        (Tree, changed(Tree(DAY), note=1), "x.note: not a field of Tree, so it would be lost"),
        (Deposit, changed(Deposit(1), _amount=-1), "x: not a valid Deposit: ValueError"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_value_that_would_change_is_rejected(annotation: Any, value: Any, message: str) -> None:
    assert error_of(to_plain, annotation, value).startswith(message)


@pytest.mark.parametrize(
    ("annotation", "plain", "message"),
    [
        (Item, {"name": "a", "cost": 1}, "x: Item has no field 'cost' (its fields: name, price)"),
        (Item, {}, "x.name: missing, and Item has no default for it"),
        (State, "lost", "x: expected State (one of 'open', 'paid'), not 'lost'"),
        (Size, True, "x: expected Size"),
        (Right, 4, "x: not a valid Right"),
        (Right, -1, "x: expected a combination of Right"),
        (UUID, b"0" * 16, "x: expected UUID"),
        (datetime, "2030-05-17", "x: expected datetime, such as"),
        (datetime, "2030-05-17T12:00[../../etc/passwd]", "x: expected datetime"),
        (datetime, "2030-05-17T12:00+05:00[Europe/Paris]", "x: the offset in"),
        (dict[int, int], {"one": 1}, "x.keys()[0]: expected int, not 'one'"),
        (dict[int, int], {"1": 1, 1: 2}, "x: two keys are the same"),
        (set[Tree], [{"day": "2030-05-17"}], "x: the items of set[Tree] must be hashable"),
        (Deposit | Withdrawal, {"_amount": 1}, "x: Deposit | Withdrawal is ambiguous"),
        (Deposit | Withdrawal, {"$type": "os.system"}, "x: expected Deposit, not 'os.system'"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_plain_value_that_does_not_fit(annotation: Any, plain: Any, message: str) -> None:
    assert error_of(from_plain, annotation, plain).startswith(message)


def test_an_unknown_time_zone_is_a_local_error() -> None:
    with pytest.raises(WireError, match="this host has no time zone 'Mars/Olympus'") as caught:
        from_plain(datetime | str, "2030-05-17T12:00[Mars/Olympus]")
    assert caught.value.is_local


def test_the_order_of_a_union_has_no_effect() -> None:
    for annotation in (UUID | str, str | UUID):
        assert converter_for(annotation, {}).from_plain(str(ID), "x") == str(ID)
    assert round_trip(dict[int, int] | dict[str, int] | Item, {"1": 1}) == {"1": 1}
    assert round_trip(list[Item] | list[Order], []) == []
    assert round_trip(Item | dict[str, Any], Item("a")) == Item("a")
    assert round_trip(Item | dict[str, Any], {"name": "a"}) == {"name": "a"}
    assert "ambiguous" in error_of(to_plain, Item | dict[str, Any], {"$type": "Item", "name": "a"})


# --- limits ---------------------------------------------------------------------------------------


def test_depth_and_size_are_limited() -> None:
    assert error_of(to_plain, Tree, cycle()).endswith("more than 62 deep, or contains itself")
    shared: list[Any] = []
    for _ in range(40):
        shared = [shared, shared]
    for convert in (converter_for(Any).to_plain, converter_for(list[Any] | None).from_plain):
        with pytest.raises(WireError, match="more than 1,000 items"):
            convert(shared, "x", items_max=1000)


@dataclass
class Left:
    inner: Left | Right_ | None
    number: int


@dataclass
class Right_:  # noqa: N801
    inner: Left | Right_ | None
    number: str


def test_nested_unions_do_not_take_exponential_time() -> None:
    plain: Any = None
    for _ in range(30):
        plain = {"inner": plain, "number": "a"}
    assert type(converter_for(Right_).from_plain(plain, "x", items_max=10_000).inner) is Right_


# --- defaults and constructors --------------------------------------------------------------------


def forbidden() -> int:
    raise AssertionError("the factory ran")


@dataclass
class Defaults:
    number: int = 3
    names: list[str] = field(default_factory=list)
    ages: dict[str, int] = field(default_factory=lambda: {})  # noqa: PIE807
    serial: int = field(default_factory=forbidden)


@attrs.define
class AttrsDefaults:
    number: int = 3
    names: list[str] = attrs.Factory(list)
    ages: dict[str, int] = attrs.Factory(dict)
    serial: int = attrs.Factory(forbidden)


class ModelDefaults(pydantic.BaseModel):
    number: int = 3
    names: list[str] = []
    ages: dict[str, int] = pydantic.Field(default_factory=dict)
    serial: int = pydantic.Field(default_factory=forbidden)


@pydantic.dataclasses.dataclass
class CheckedDefaults:
    number: int = pydantic.Field(3, gt=0)
    names: list[str] = pydantic.Field(default_factory=list)
    ages: dict[str, int] = field(default_factory=dict)
    serial: int = pydantic.Field(default_factory=forbidden)


class StructDefaults(msgspec.Struct):
    number: int = 3
    names: list[str] = []
    ages: dict[str, int] = {}
    serial: int = msgspec.field(default_factory=forbidden)


@pytest.mark.parametrize(
    "kind", [Defaults, AttrsDefaults, ModelDefaults, CheckedDefaults, StructDefaults]
)
def test_only_constant_defaults_fill_in_for_missing_fields(kind: Any) -> None:
    one, other = (from_plain(kind, {"serial": 1}) for _ in range(2))
    assert one == kind(serial=1)
    assert one.names is not other.names
    assert error_of(from_plain, kind, {}).startswith("x.serial: missing, and its default factory")


def test_fields_outside_the_constructor_are_restored_without_their_factories() -> None:
    made: list[UUID] = []

    def make() -> UUID:
        made.append(uuid4())
        return made[-1]

    @dataclass
    class Ticket:
        price: int
        id: UUID = field(init=False, default_factory=make)
        double: int = field(init=False)

        def __post_init__(self) -> None:
            if self.price < 0:
                raise ValueError("negative")
            self.double = 2 * self.price

    @attrs.define
    class Stub:
        id: UUID = attrs.field(init=False, factory=make)

    ticket, stub = changed(Ticket(2), double=5), Stub()
    assert round_trip(tuple[Ticket, Stub], (ticket, stub)) == (ticket, stub)
    assert from_plain(Ticket, {"price": 4, "id": str(ID)}).double == 8
    assert "negative" in error_of(from_plain, Ticket, {"price": -1, "id": str(ID)})
    assert len(made) == 2


def test_derived_attributes_are_not_stored() -> None:
    @dataclass
    class Name:
        text: str

        def __post_init__(self) -> None:
            self.length = len(self.text)

        @cached_property
        def loud(self) -> str:
            return self.text.upper()

    name = Name("ada")
    assert name.loud == "ADA"
    assert to_plain(Name, name) == {"text": "ada"}
    assert round_trip(Name, name).length == 3


def test_results_share_nothing_with_the_input() -> None:
    value = {"a": [1]}
    for convert in (to_plain, from_plain):
        for annotation in (Any, dict[str, list[int]]):
            assert convert(annotation, value)["a"] is not value["a"]


# --- annotations ----------------------------------------------------------------------------------


@dataclass(frozen=True)
class Labelled(Box[list[T]], Generic[T]):
    label: T


class Page(TypedDict, Generic[T]):
    first: T


class Days(Page[date], total=False):
    last: date


@dataclass
class Chain(Generic[T]):
    item: T
    rest: Optional[Chain[Union[int, UUID]]]  # noqa: UP007, UP045


@dataclass
class Shadowed:
    date: date | None = None


Nested = Union[UUID, list["Nested"]]  # noqa: UP007
Pair = TypeAliasType("Pair", tuple[T, T], type_params=(T,))


@dataclass
class Holder:
    nested: Nested
    next: Self | None = None


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Labelled[UUID], Labelled([ID], ID)),
        (Days, {"first": DAY}),
        (Chain[date], Chain(DAY, Chain(ID, Chain(1, None)))),
        (Shadowed, Shadowed(DAY)),
        (Holder, Holder([ID, [[ID]]], Holder(ID))),
        (Pair[date], (DAY, DAY)),
        (Annotated[UUID, []], ID),
        (tuple[()], ()),
        (attrs.make_class("Old", {"id": attrs.field(type=UUID)}), None),
    ],
)
def test_annotations(annotation: Any, value: Any) -> None:
    value = annotation(ID) if value is None else value
    assert_same(round_trip(annotation, value), value)
    assert len(list(converter_for(annotation).reachable())) < 20


def test_a_sorted_dict_stays_one() -> None:
    plain = to_plain(SortedDict[str, State], SortedDict([("a", State.PAID)]))
    assert (type(plain), dict(plain)) == (SortedDict, {"a": "paid"})
    assert dict(from_plain(SortedDict[str, State], plain)) == {"a": State.PAID}


@pytest.mark.parametrize(
    "annotation",
    ["Lost", "1 +", complex, Callable[[int], int], 5, [int], T, pydantic.BaseModel, enum.Enum],
)
def test_an_unusable_annotation_passes_plain_values(annotation: Any) -> None:
    assert converter_for(annotation).is_plain
    assert_same(round_trip(annotation, {"a": (1, [b"b"])}), {"a": (1, [b"b"])})
    assert error_of(to_plain, annotation, [ID]).startswith("x[0]: cannot convert UUID")


# --- pydantic -------------------------------------------------------------------------------------


class Account(pydantic.BaseModel, Generic[T], extra="allow", use_enum_values=True):
    owner: T
    seen: pydantic.AwareDatetime
    home: pydantic.HttpUrl
    state: State
    age: pydantic.PositiveInt = 1
    scores: pydantic.RootModel[list[Decimal]] | None = None
    _visits: int = 0


def test_pydantic_models() -> None:
    fields = {"owner": str(ID), "seen": "2030-05-17T12:00+02:00", "home": "https://example.com"}
    fields |= {"state": "paid", "scores": ["1.0"], "more": [1]}
    account = Account[UUID].model_validate(fields)
    back = round_trip(Account[UUID], account)
    assert back == account
    assert back.model_dump(exclude_unset=True) == account.model_dump(exclude_unset=True)
    account.age = 0
    message = "x.age: not a valid Account[UUID]: Input should be greater than 0"
    assert error_of(to_plain, Account[UUID], account) == message
    back._visits = 1
    assert error_of(to_plain, Account[UUID], back).startswith("x._visits: not a field")


def test_the_defaults_of_a_model_stay_unvalidated() -> None:
    class Price(pydantic.BaseModel):
        amount: float = pydantic.Field(0, gt=0)

    assert_same(round_trip(Price, Price()), Price())
    assert_same(from_plain(Price, {}), Price())
    # The value that an older default left behind is kept.
    old = from_plain(Price, {"amount": 2.5, "$unset": ["amount"]})
    assert (old.amount, old.model_fields_set) == (2.5, set())


class Hook(ExtendedDict):
    code: pydantic.ImportString[Any]


@pytest.mark.parametrize(
    ("annotation", "plain"),
    [
        (pydantic.ImportString, "this"),
        (pydantic.ImportString[Any], "this"),
        (pydantic.ImportString | str, "this"),
        (Hook, {"code": "this"}),
    ],
)
def test_a_model_imports_nothing_by_a_received_name(annotation: Any, plain: Any) -> None:
    model = pydantic.create_model("Plugin", code=(annotation, ...))
    assert "would import code" in error_of(from_plain, model, {"code": plain})


# --- custom types ---------------------------------------------------------------------------------


def test_a_registered_type() -> None:
    class Host(IPv4Address):
        pass

    assert "register_type" in error_of(to_plain, list[Host], [Host(1)])
    register_type(Host, str, encode=str, decode=Host)
    assert to_plain(dict[Host, Host | None], {Host(1): Host(2)}) == {"0.0.0.1": "0.0.0.2"}
    assert_same(round_trip(set[Host], {Host(1)}), {Host(1)})
    assert error_of(from_plain, Host, "a").startswith("x: not a valid Host: AddressValueError")
    register_type(Host, int, encode=lambda host: int(host) & 254, decode=Host)
    assert "would not come back as it is" in error_of(to_plain, Host, Host(1))


def test_a_registered_type_can_read_an_older_form() -> None:
    class Level(enum.Enum):
        HIGH = "high"

    register_type(
        Level, str, encode=lambda level: level.value, decode=lambda text: Level(text.lower())
    )
    assert from_plain(Level, "HIGH") is Level.HIGH


@pytest.mark.parametrize(
    ("kind", "stored_as"), [(list[int], str), (5, str), (UUID, bytes), (Zone, Zone)], ids=str
)
def test_an_invalid_registration(kind: Any, stored_as: Any) -> None:
    with pytest.raises(ConfigError):
        register_type(kind, stored_as, encode=str, decode=str)

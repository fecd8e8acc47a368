"""Root models and derived attributes, wherever a finished value can go."""

import dataclasses
import re
from collections import defaultdict
from decimal import Decimal
from typing import Annotated

import msgspec
import numpy as np
import pydantic
import pytest

from tests.support.replicated.kit import OneLog, through_bytes
from trioraft import Replicated, WireError, command, query
from trioraft.objects import Map, Queue, StoredValueError
from trioraft.replicated import CallCodec, calls_of, open_answer, unpack
from trioraft.replicated._results import encode_result
from trioraft.replicated.exchange import defer
from trioraft.replicated.values import ARGUMENT, FINISHED, Copier
from trioraft.wire import decode_value

RUNS = []
"""Each validator below appends to this."""


def salted(text):
    RUNS.append(text)
    return f"#{text}"


def holder(annotation, level=5):
    """Return a replica that stores values of a type, and has a group."""

    class Holder(Replicated):
        values: list[annotation]

        def __init__(self):
            self.values = []

        @command
        def put(self, value: annotation):
            self.values.append(value)

        @query
        def last(self) -> annotation:
            return self.values[-1]

    calls_of(machine := Holder()).state.level = level
    return machine, OneLog(machine)


def restored(machine, twin=None):
    twin = twin or type(machine)()
    twin.restore(through_bytes(machine.snapshot()))
    return twin


def last_tag(group):
    return CallCodec().decode(group.log[-1]).arguments["value"][0]


def open_map(*kinds):
    OneLog(*(maps := [*(Map[kind]() for kind in kinds), Map()]))
    return maps


# --- aliases --------------------------------------------------------------------------------------


@dataclasses.dataclass
class Line:
    sku: str
    quantity: int


@dataclasses.dataclass
class InAttribute:
    lines: list[Line]

    def __post_init__(self):
        self.index = {line.sku: line for line in self.lines}


@dataclasses.dataclass
class InField:
    lines: list[Line]
    index: dict[str, Line] = dataclasses.field(default_factory=dict)

    def __post_init__(self):
        self.index = {line.sku: line for line in self.lines}


class InPrivate(pydantic.BaseModel):
    lines: list[Line]
    _index: dict[str, Line]

    def model_post_init(self, _context):
        self._index = {line.sku: line for line in self.lines}

    @property
    def index(self):
        return self._index


class InRoot(pydantic.RootModel[list[Line]]):
    _index: dict[str, Line]

    def model_post_init(self, _context):
        self._index = {line.sku: line for line in self.root}

    @property
    def index(self):
        return self._index

    @property
    def lines(self):
        return self.root


def indexed(kind):
    lines = [Line("tea", 10)]
    return kind(lines) if kind is InRoot else kind(lines=lines)


@pytest.mark.parametrize("kind", [InAttribute, InField, InPrivate, InRoot])
async def test_an_index_that_the_constructor_builds_still_points_into_the_value(kind):
    machine, group = holder(kind)
    await machine.put(indexed(kind))
    typed, _ = open_map(list[kind])
    await typed.put("a", [indexed(kind)])
    assert last_tag(group) == ARGUMENT
    for value in (*machine.values, *await typed.get("a")):
        assert value.index["tea"] is value.lines[0]


async def test_an_index_of_copies_is_built_again():
    machine, _ = holder(InAttribute)
    value = indexed(InAttribute)
    value.index = {"tea": Line("tea", 10)}  # as in the result of a query
    await machine.put(value)
    assert machine.values[0].index["tea"] is machine.values[0].lines[0]


def sent(method, value, *, is_strict=False):
    """Return a packed argument, as a command sends it."""
    sender = calls_of(Replicated()).state
    sender.is_strict = is_strict
    return decode_value(defer(method, (value,), {}, sender))[1][0]


@pytest.mark.parametrize("kind", [InAttribute, InField])
def test_a_restored_replica_sends_an_indexed_value_as_the_others_do(kind):
    joined, split = indexed(kind), indexed(kind)
    split.index = {"tea": Line("tea", 10)}
    put = type(holder(kind)[0]).put
    assert sent(put, joined)[0] == ARGUMENT
    for method in (put, Queue[kind].put):
        assert sent(method, split) == sent(method, joined)


def test_a_strict_command_cannot_send_an_index():
    for method in (type(holder(InAttribute)[0]).put, Queue[InAttribute].put):
        with pytest.raises(WireError, match="shares a mutable part.*cached_property"):
            sent(method, indexed(InAttribute), is_strict=True)


async def test_a_restored_root_model_keeps_its_index():
    machine, _ = holder(InRoot)
    await machine.put(indexed(InRoot))
    [value] = restored(machine).values
    assert value.index["tea"] is value.lines[0]


async def test_an_alias_is_rejected_if_the_constructor_would_change_the_value():
    @dataclasses.dataclass
    class Order(InAttribute):
        secret: str

        def __post_init__(self):
            self.secret = salted(self.secret)
            super().__post_init__()

    value = Order([Line("tea", 10)], "a")
    with pytest.raises(WireError, match="changes this one"):
        await holder(Order)[0].put(value)
    with pytest.raises(WireError, match="changes this one"):
        await open_map(Order)[0].put("a", value)


@dataclasses.dataclass
class Route:
    start: Line
    end: Line
    secret: str
    tags: list[str]

    def __post_init__(self):
        self.secret, self.notes = salted(self.secret), []


async def test_an_alias_of_the_caller_leaves_a_value_finished():
    line = Line("tea", 1)
    route = Route(line, line, "a", [])
    machine, group = holder(list[Route])
    await machine.put([route, route])
    assert (last_tag(group), machine.values) == (FINISHED, [[route, route]])


async def test_equal_parts_cost_no_second_run_of_a_validator():
    route = Route(Line("tea", 1), Line("tea", 1), "a", [])
    RUNS.clear()
    await holder(list[Route])[0].put([route, route])
    await open_map(Route)[0].put("a", route)
    assert RUNS == []


async def test_the_storage_of_a_property_is_not_an_alias():
    class Salting:
        def __get__(self, value, _owner):
            return () if value is None else value._items

        def __set__(self, value, items):
            value._items = [*map(salted, items)]

    salting = Salting()

    @dataclasses.dataclass
    class Bag:
        items: list[str] = salting

    machine, _ = holder(Bag)
    await machine.put(Bag(["a"]))
    assert machine.values[0].items == ["#a"]


# --- derived attributes without annotations -------------------------------------------------------


@dataclasses.dataclass
class Basket:
    lines: list[Line]
    spare: Line | None = None

    def __post_init__(self):
        RUNS.append("basket")
        self.total = Decimal("1.10")
        self.weight = np.float32(0.1)
        self.doubled = {line.sku: Line(line.sku, 2 * line.quantity) for line in self.lines}


async def test_derived_attributes_need_no_annotation_in_the_log_a_snapshot_or_a_result():
    machine, group = holder(Basket)
    basket = Basket([Line("tea", 1)])
    RUNS.clear()
    await machine.put(basket)
    twin = restored(machine)
    found = [*machine.values, *twin.values, await machine.last()]
    assert [repr(sorted(vars(each).items())) for each in found] == [
        repr(sorted(vars(basket).items()))
    ] * 3
    assert (last_tag(group), RUNS) == (FINISHED, [])
    assert twin.digest()() == machine.digest()()


def test_below_level_5_a_snapshot_has_no_inferred_attributes():
    machine, _ = holder(Basket, level=4)
    machine.values.append(Basket([]))
    with pytest.raises(WireError, match=r"total: cannot convert Decimal"):
        restored(machine)


# --- root models ----------------------------------------------------------------------------------


class Hashed(pydantic.RootModel[Annotated[str, pydantic.AfterValidator(salted)]]):
    pass


class Measured(pydantic.RootModel[Annotated[str, pydantic.AfterValidator(salted)]]):
    _length: Decimal

    def model_post_init(self, _context):
        self._length = Decimal(len(self.root))


class Pattern(pydantic.RootModel[str]):
    _compiled: re.Pattern

    def model_post_init(self, _context):
        self._compiled = re.compile(self.root)


@dataclasses.dataclass
class Login:
    hashed: Hashed | None
    measured: list[Measured]


def amount(rule):
    class Amount(pydantic.RootModel[Annotated[int, pydantic.AfterValidator(rule)]]):
        pass

    return Amount


def reject(_value):
    raise ValueError("too much")


RULES = pytest.mark.parametrize("rule", [lambda value: min(value, 100), reject])
HASHING = pytest.mark.parametrize(
    ("annotation", "make"),
    [
        (Hashed, lambda: Hashed("a")),
        (Measured, lambda: Measured("a")),
        (Hashed | Measured | Line | None, lambda: Measured("a")),
        (list[Hashed | Line], lambda: [Hashed("a"), Line("tea", 1)]),
        (Login, lambda: Login(Hashed("a"), [Measured("b")])),
        (pydantic.RootModel[list[Measured]], lambda: pydantic.RootModel[list[Measured]](["a"])),
    ],
    ids=["alone", "derived", "union", "list", "record", "nested"],
)


@HASHING
async def test_no_snapshot_or_digest_runs_the_validator_of_a_root_model(annotation, make):
    (machine, _), value = holder(annotation), make()
    RUNS.clear()
    await machine.put(value)
    twin = restored(machine)
    assert (twin.values, twin.digest()(), RUNS) == ([value], machine.digest()(), [])
    assert await machine.last() == value


@HASHING
async def test_no_reader_of_a_map_runs_the_validator_of_a_root_model(annotation, make):
    (typed, _), value = open_map(annotation), make()
    await typed.put("a", value)
    RUNS.clear()
    assert (await typed.get("a"), RUNS) == (value, [])


async def test_a_strict_command_sends_a_root_model_without_its_validator():
    value = Measured("a")
    RUNS.clear()
    typed, bare = open_map(Measured)
    await bare.put("a", unpack(sent(Queue[Measured].put, value, is_strict=True)))
    assert (await typed.get("a"), RUNS) == (value, [])


def test_a_copy_of_a_root_model_has_its_own_index():
    value = indexed(InRoot)
    value._index = defaultdict(list, value.index)
    twin = Copier.for_trial().copy(value, "value")
    assert twin.index["tea"] is twin.lines[0] is not value.lines[0]


async def test_a_copy_of_a_root_model_runs_no_constructor_of_its_parts():
    class Secret(msgspec.Struct):
        text: str

        def __post_init__(self):
            self.text = salted(self.text)

    class Secrets(pydantic.RootModel[list]):
        model_config = pydantic.ConfigDict(arbitrary_types_allowed=True)
        root: list[Secret]

    machine, _ = holder(Secrets)
    await machine.put(Secrets([Secret("a")]))
    assert restored(machine).values[0].root[0].text == "#a"


@RULES
async def test_a_changed_validator_leaves_a_restored_root_model_alone(rule):
    loose = amount(int)
    machine, _ = holder(loose)
    await machine.put(loose(1000))
    twin = restored(machine, type(holder(amount(rule))[0])())
    assert (twin.values[0].root, twin.digest()()) == (1000, machine.digest()())


async def test_a_snapshot_from_below_level_5_opens_with_the_same_digest():
    kind = amount(int)
    (old, _), (new, _) = holder(kind, level=4), holder(kind)
    for machine in (old, new):
        await machine.put(kind(1000))
    assert [*old.snapshot()][-1][2][1] == [5, "Amount", 1000]
    assert restored(old).digest()() == old.digest()() == new.digest()()


async def test_a_root_model_with_an_attribute_that_cannot_be_stored_is_constructed():
    machine, _ = holder(Pattern)
    await machine.put(Pattern("a+"))
    assert restored(machine).values == [await machine.last()] == [Pattern("a+")]


@RULES
def test_a_changed_validator_leaves_a_result_alone(rule):
    loose = amount(int)
    writer, reader = (type(holder(kind)[0]).last.body for kind in (loose, amount(rule)))
    answer = encode_result(loose(1000), "last", body=writer)
    assert open_answer(answer, (), "last", 7, reader).root == 1000
    assert open_answer(answer, (), "last", 7) == 1000  # for a caller without the class


@RULES
async def test_a_changed_validator_leaves_a_root_model_in_a_stored_record_alone(rule):
    loose = amount(int)
    old, new = (
        dataclasses.make_dataclass("Account", [("balance", kind)]) for kind in (loose, amount(rule))
    )
    before, after, bare = open_map(old, new)
    await before.put("a", old(loose(1000)))
    assert ((await after.get("a")).balance.root, (await bare.get("a"))["balance"]) == (1000, 1000)


async def test_a_root_model_is_wrapped_only_if_its_constructor_would_change_it():
    kind = amount(int)
    amounts, hashes, bare = open_map(kind, Hashed)
    await amounts.put("a", kind(1000))
    await hashes.put("b", Hashed("x"))
    wrapped = await bare.get("b")
    assert (await bare.get("a"), wrapped["root"]) == (1000, "#x")
    await bare.put_many({"edited": wrapped | {"root": "y"}, "plain": "z", "bad": 1})
    assert [(await hashes.get(key)).root for key in ("edited", "plain")] == ["#y", "#z"]
    with pytest.raises(StoredValueError, match="expected str"):
        await hashes.get("bad")


async def test_a_root_model_in_a_record_that_is_not_finished_is_constructed():
    @dataclasses.dataclass
    class Rule:
        pattern: Pattern

    @dataclasses.dataclass
    class Policy:
        secret: str
        rule: Rule

        def __post_init__(self):
            self.secret = salted(self.secret)

    typed, _ = open_map(Rule)
    await typed.put("a", Rule(Pattern("a+")))
    assert await typed.get("a") == Rule(Pattern("a+"))
    typed, _ = open_map(Policy)
    await typed.put("a", value := Policy("a", Rule(Pattern("a+"))))
    assert await typed.get("a") == value

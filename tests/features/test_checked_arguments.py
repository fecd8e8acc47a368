"""In a strict group, arguments match their annotations."""

import dataclasses
import enum
from collections import OrderedDict
from datetime import date
from decimal import Decimal
from typing import Any, Literal, NamedTuple, TypedDict
from uuid import UUID, uuid4

import pydantic
import pytest

from tests.support.exchange.kit import Group
from tests.support.replicated.arguments import BUYER, RUNS, Compiled, Hashed, taker
from tests.support.replicated.kit import OneLog
from trioraft import CommandFailedError, Replicated, WireError, command, query
from trioraft.replicated import begin_journal, call_by_name, calls_of
from trioraft.replicated.exchange import resolve

ID = UUID(int=1)


class Color(enum.Enum):
    RED = "red"


class Order(pydantic.BaseModel):
    quantity: pydantic.PositiveInt
    id: UUID = pydantic.Field(default_factory=lambda: ID)
    buyer: Hashed | None = None


@dataclasses.dataclass
class Tree:
    id: UUID = dataclasses.field(default_factory=lambda: ID)
    children: list["Tree"] = dataclasses.field(default_factory=list)


class Point(NamedTuple):
    x: float


class Row(TypedDict):
    due: date


@pytest.mark.parametrize(
    ("annotation", "given", "converted"),
    [
        (UUID, str(ID), ID),
        (UUID | str, str(ID), str(ID)),
        (UUID | str, ID, ID),
        (Decimal | None, "1.10", Decimal("1.10")),
        (Color, "red", Color.RED),
        (float, 1, 1.0),
        (float | None, 1, 1.0),
        (int | float, 1, 1),
        (int, True, True),
        (tuple[int, float], [1, 2], (1, 2.0)),
        (list[UUID], (ID, str(ID)), [ID, ID]),
        (set[UUID], {str(ID)}, {ID}),
        (dict[UUID, Point], {str(ID): {"x": 1}}, {ID: Point(1.0)}),
        (OrderedDict[int, Color], OrderedDict({"1": "red"}), OrderedDict({1: Color.RED})),
        (Row, {"due": "2030-01-02"}, {"due": date(2030, 1, 2)}),
        (Order, {"quantity": 2}, Order(quantity=2)),
        (Order | None, {"quantity": 2, "id": ID, "buyer": BUYER}, Order(quantity=2, buyer=BUYER)),
        (Hashed, {"secret": "a"}, BUYER),
        (pydantic.RootModel[list[UUID]], [ID, str(ID)], pydantic.RootModel[list[UUID]]([ID, ID])),
        (Tree, {"children": [Tree(), {}]}, Tree(children=[Tree(), Tree()])),
        (Any, {"a": (1,)}, {"a": (1,)}),
        (dict[str, Any], {"a": (1,)}, {"a": (1,)}),
        ("Undefined", [1], [1]),
    ],
)
async def test_a_plain_form_is_converted(annotation, given, converted):
    machine, _ = taker(annotation)
    assert await machine.take(given) == await machine.ask(value=given) == repr(converted)


@pytest.mark.parametrize(
    ("annotation", "given", "named"),
    [
        (int, "1", "takes int"),
        (int, 1.0, "not float"),
        (str, None, "not None"),
        (UUID, "nonsense", "takes UUID"),
        (Literal["a"], "b", "not 'b'"),
        (list[int], [1, "2"], r"value\[1\]"),
        (list[int], {1}, "not set"),
        (Order, {"quantity": -5}, "value.quantity.*greater than 0"),
        (Order, {"quantity": 1, "more": 1}, "no field 'more'"),
        (Order, Tree(), "expected Order, not Tree"),
    ],
)
async def test_any_other_mismatch_is_rejected(annotation, given, named):
    machine, group = taker(annotation)
    for call in (machine.take, machine.ask):
        with pytest.raises(WireError, match=named) as caught:
            await call(given)
        assert "parameter 'value'" in str(caught.value)
        assert "Nothing is in the log" in str(caught.value)
    assert group.log == []


async def test_other_classes_convert_nothing():
    machine, _ = taker(UUID, strict=False)
    assert [await machine.take(1), await machine.ask("a")] == ["1", "'a'"]


async def test_the_replicated_state_counts_without_the_keyword():
    machine, _ = taker(UUID, strict=False)
    begin_journal(machine)
    assert await machine.take(str(ID)) == repr(ID)


async def test_a_default_need_not_fit():
    machine, _ = taker(int, None)
    assert [await machine.take(), await machine.ask(None)] == ["None", "None"]
    assert await call_by_name(machine, "take", [None], {}) == "None"
    with pytest.raises(WireError, match="takes int"):
        await machine.take("")


async def test_a_call_by_name_runs_validators_once():
    machine, _ = taker(Order)
    RUNS.clear()
    shown = await call_by_name(machine, "take", [{"quantity": 1, "buyer": {"secret": "a"}}], {})
    assert (shown, RUNS) == (repr(Order(quantity=1, buyer=BUYER)), ["a"])
    with pytest.raises(WireError, match="greater than 0"):
        await call_by_name(machine, "take", [], {"value": {"quantity": 0}})


class Versions(Replicated, strict=True):
    @query(version=2)
    def find(self, key: UUID):
        return repr(key)

    @find.version(1)
    def _find_1(self, key: str):
        return repr(key)

    @command
    def add(self, *ids: UUID, **prices: float):
        return repr((ids, prices))


async def test_a_query_gets_the_types_of_the_body_in_use():
    begin_journal(machine := Versions())
    OneLog(machine)
    assert await machine.find(str(ID)) == repr(str(ID))
    await machine.upgrade()
    assert await machine.find(str(ID)) == repr(ID)


async def test_variable_arguments_are_converted():
    begin_journal(machine := Versions())
    OneLog(machine)
    assert await machine.add(str(ID), ID, tea=1) == repr(((ID, ID), {"tea": 1.0}))


LATER = {
    "model": {"user": BUYER, "limit": None, "price": 1},
    "dict": {"user": {"secret": "a"}},
    "text": {"id": str(uuid4())},
    "number": {"limit": "1"},
    "constructed": {"compiled": Compiled("a")},
}


class Planner(Replicated, strict=True):
    @command
    def plan(self, case: str):
        self.context.call_later(0, Planner.run, **LATER[case])

    @command
    def run(
        self,
        user: Hashed | None = None,
        id: UUID | None = None,
        limit: int = None,  # noqa: RUF013  # the point of the test
        price: float = 0,
        compiled: Compiled | None = None,
    ):
        return repr((user, limit, price))


@pytest.mark.parametrize("case", LATER)
def test_inside_a_command_arguments_are_only_checked(case):
    group = Group(1, Planner)
    begin_journal(group.machine)
    RUNS.clear()
    if case == "model":
        group.call("plan", case)
        [(_, timer)] = group.exchange.timers.earliest()
        assert group.apply(resolve(group.machine, timer.call)) == repr((BUYER, None, 1.0))
    else:
        with pytest.raises(
            CommandFailedError, match=rf"Planner.run\(\): {next(iter(LATER[case]))}"
        ):
            group.call("plan", case)
    assert RUNS == []


def test_the_keyword_alone_does_not_change_how_a_command_is_applied():
    group = Group(1, Planner)
    group.call("plan", "dict")
    assert not calls_of(group.machine).state.is_strict
    [(_, timer)] = group.exchange.timers.earliest()
    assert group.apply(resolve(group.machine, timer.call)) == repr((BUYER, None, 0.0))

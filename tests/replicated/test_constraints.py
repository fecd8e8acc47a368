"""In a strict group, arguments satisfy the constraints in the annotations of their parameters."""

import sys
import traceback
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Annotated, NewType, TypeVar
from uuid import UUID

import annotated_types
import pydantic
import pytest
from msgspec import Meta
from pydantic import AfterValidator, Field, PositiveInt, SecretStr
from typing_extensions import TypeAliasType

from tests.support.replicated.arguments import BUYER, RUNS, Hashed, taker
from trioraft import Replicated, WireError, command
from trioraft.replicated import Call, CallCodec, admit, call_by_name, convert_call
from trioraft.replicated.exchange import resolve
from trioraft.replicated.exchange._deferred import defer
from trioraft.testing import LocalObject, check

T = TypeVar("T")
Few = TypeAliasType("Few", Annotated[list[T], Field(max_length=2)], type_params=(T,))
Nested = TypeAliasType("Nested", "PositiveInt | list[Nested]")
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


def even(number):
    if number % 2:
        raise ValueError("it is odd")
    return number


def sort_in_place(items):
    items.sort()
    return items


@pytest.mark.parametrize(
    ("annotation", "good", "bad", "named"),
    [
        (PositiveInt, 1, -5, "greater than 0"),
        ("pydantic.PositiveInt", 1, -5, "greater than 0"),
        (NewType("Count", PositiveInt), 1, 0, "greater than 0"),
        (PositiveInt | None, None, 0, "greater than 0"),
        (PositiveInt | pydantic.NegativeInt, -1, 0, "than 0"),
        (Annotated[int | None, Field(gt=0)], None, 0, "greater than 0"),
        (Annotated[int, annotated_types.Interval(ge=1, le=3)], 3, 4, "equal to 3"),
        (Annotated[str, annotated_types.Predicate(str.isupper)], "A", "a", "isupper"),
        (Annotated[str, Field(pattern="^a")], "ab", "b", "pattern"),
        (Annotated[Decimal, Field(decimal_places=1)], Decimal("1.5"), Decimal("1.55"), "place"),
        (Annotated[int, Meta(ge=0)], 0, -1, ">= 0"),
        (Annotated[list[Hashed], Meta(min_length=1)], [BUYER], [], "length >= 1"),
        (Annotated[int, AfterValidator(even)], 2, 3, "it is odd"),
        (pydantic.StrictInt, 1, True, "integer"),
        (pydantic.FiniteFloat, 1.5, float("inf"), "finite"),
        (pydantic.UUID4, UUID(int=1, version=4), UUID(int=1, version=1), "version 4"),
        (pydantic.AwareDatetime, NOON, NOON.replace(tzinfo=None), "timezone"),
        (list[PositiveInt], [1], [1, 0], r"\[1\].*greater than 0"),
        (dict[PositiveInt, str], {1: "a"}, {0: "a"}, "greater than 0"),
        (set[PositiveInt], {1}, {0}, "greater than 0"),
        (Few[PositiveInt], [1], [0], "greater than 0"),
        (Few[Hashed], [BUYER], [BUYER] * 3, "at most 2"),
        (Nested, [1, [2]], [1, [0]], r"\[1\]\[0\].*greater than 0"),
        (Annotated[str, AfterValidator(str.lower)], "a", "A", "would change.*model"),
        (pydantic.constr(strip_whitespace=True), "a", " a", "would change.*model"),
        (Annotated[list[int], AfterValidator(sort_in_place)], [1, 2], [2, 1], "would change"),
        (
            Annotated[datetime, AfterValidator(lambda when: when.astimezone(UTC))],
            NOON,
            NOON.astimezone(timezone(timedelta(hours=1))),
            "would change",
        ),
    ],
)
async def test_the_caller_and_the_node_enforce_a_constraint(annotation, good, bad, named):
    machine, group = taker(annotation)
    assert await machine.take(good) == await machine.ask(good) == repr(good)
    body, logged = type(machine).take.body, len(group.log)
    for call in (machine.take, machine.ask):
        with pytest.raises(WireError, match=f"value.*{named}.*Nothing is in the log"):
            await call(bad)
    assert len(group.log) == logged

    accepted, rejected = (Call("take", 1, body.pack((each,), {})) for each in (good, bad))
    assert convert_call(machine, accepted) is accepted
    assert isinstance(admit(machine, CallCodec().encode(rejected))[1], WireError)
    with pytest.raises(WireError, match=named):
        convert_call(machine, rejected)


@pytest.mark.parametrize(
    ("annotation", "value", "named"),
    [
        (Annotated[int, pydantic.BeforeValidator(int)], 1, "BeforeValidator.*model"),
        (pydantic.NameEmail, "a", "NameEmail.*model"),
        (pydantic.Secret[int], 1, "Secret.*model"),
        (Annotated[pydantic.AnyUrl, pydantic.UrlConstraints(max_length=1)], "a:b", "Url.*model"),
        (pydantic.Base64Str, "YQ==", "EncodedStr.*model"),
        (Annotated[Hashed, AfterValidator(id)], BUYER, "AfterValidator on a record.*model"),
        (Annotated[datetime, annotated_types.Timezone(...)], NOON, "Timezone.*AwareDatetime"),
        (Annotated[Decimal, Meta(gt=0)], Decimal(1), "msgspec cannot check"),
    ],
)
async def test_what_cannot_be_enforced_is_rejected(annotation, value, named):
    with pytest.raises(WireError, match=named):
        await taker(annotation)[0].take(value)
    assert await taker(annotation, strict=False)[0].take(value) == repr(value)


async def test_annotated_types_needs_pydantic(monkeypatch):
    monkeypatch.delitem(sys.modules, "pydantic")
    with pytest.raises(WireError, match="need pydantic"):
        await taker(Annotated[int, annotated_types.Gt(0)])[0].take(1)


async def test_other_metadata_keeps_the_fast_path():
    notes = ("cents", object(), Field(title="a"), Meta(title="a"), annotated_types.Unit("s"))
    machine, _ = taker(Annotated[(int, *notes, pydantic.PlainSerializer(str))])
    assert await machine.take(-5) == "-5"
    assert not type(machine).take.body.needs_conversion({"value": -5}, ())


async def test_json_value_is_not_a_constraint():
    assert await taker(pydantic.JsonValue)[0].take({"a": [1]}) == "{'a': [1]}"


async def test_a_default_is_exempt_and_a_call_by_name_is_not():
    machine, _ = taker(PositiveInt, 0)
    assert await machine.take() == "0"
    with pytest.raises(WireError, match="greater than 0"):
        await call_by_name(machine, "take", [-5], {})


async def test_the_validators_of_a_record_do_not_run_again():
    machine, _ = taker(Annotated[list[Hashed], Field(min_length=1), Meta(max_length=2)])
    RUNS.clear()
    assert await machine.take([{"secret": "a"}]) == repr([BUYER])
    assert len(RUNS) == 1


def reveal(secret):
    raise ValueError(secret.get_secret_value())


@pytest.mark.parametrize("constraint", [Field(min_length=8), AfterValidator(reveal)])
async def test_an_error_shows_no_secret(constraint):
    secret = "hunter2"
    with pytest.raises(WireError, match="at least 8|ValueError") as caught:
        await taker(Annotated[SecretStr, constraint])[0].take(secret)
    assert secret not in "".join(traceback.format_exception(caught.value))


class Bank(Replicated, strict=True):
    def __init__(self) -> None:
        self.balance = 100

    @command
    def withdraw(self, amount: PositiveInt, *fees: Annotated[int, AfterValidator(even)]) -> int:
        if amount <= 0 or any(fee % 2 for fee in fees):
            self.balance = id(self)  # makes `check` fail
        self.balance -= amount
        return self.balance

    @command
    def later(self, amount: int) -> None:
        self.context.call_later(1, self.withdraw, amount)


def test_a_deferred_call_is_checked_when_it_is_due_and_not_in_the_command():
    local = LocalObject(Bank())
    assert local.call(local.object.later, -5) is None
    for args, named in [((-5,), "greater than 0"), ((5, 2, 3), "fees[1]")]:
        deferred = defer(Bank.withdraw, args, {}, local.object._trioraft.state)
        assert named in resolve(local.object, deferred).text


@pytest.mark.processes
def test_check_generates_arguments_that_satisfy_the_constraints():
    check(Bank, examples=30)
    with pytest.raises(WireError, match="greater than 0"):
        check(Bank, [("withdraw", {"amount": -5})])


class Users(Replicated, strict=True):
    users: list[Hashed]

    def __init__(self) -> None:
        self.users = []

    @command
    def add(self, user: Hashed) -> None:
        self.users.append(user)


@pytest.mark.processes
def test_check_generates_a_model_whose_validator_hashes_a_field(capsys):
    check(Users, examples=5)
    assert "no command changed" not in capsys.readouterr().err

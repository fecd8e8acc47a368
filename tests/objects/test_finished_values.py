"""Typed collections store a record as it was built, and readers run none of its validators."""

import dataclasses
import enum
import json
import re
from decimal import Decimal
from typing import NamedTuple

import attrs
import msgspec
import pydantic
import pytest

import trioraft
from tests.support.replicated.kit import OneLog
from trioraft import WireError, step
from trioraft.objects import Map, Queue, ShardedMap, StoredValueError
from trioraft.replicated import calls_of, logical_size, unpack
from trioraft.replicated.exchange._deferred import defer
from trioraft.wire import decode_value

RUNS = []


def hashed(text):
    RUNS.append(text)
    if not text:
        raise ValueError("empty")
    return f"#{text}"


@dataclasses.dataclass
class Data:
    password: str
    level: int = 0

    def __post_init__(self):
        self.size, self.password = Decimal(len(self.password)), hashed(self.password)


@attrs.frozen
class Attrs:
    password: str = attrs.field(converter=hashed)
    size: Decimal = attrs.field(init=False, default=Decimal(2))


class Struct(msgspec.Struct, dict=True):
    password: str

    def __post_init__(self):
        self.size, self.password = Decimal(len(self.password)), hashed(self.password)


class Fields(NamedTuple):
    password: str


class Row(Fields):
    size = Decimal(2)

    def __new__(cls, password):
        return super().__new__(cls, hashed(password))


class Role(enum.Enum):
    GUEST = "guest"


class Model(pydantic.BaseModel, extra="allow", use_enum_values=True, validate_default=True):
    password: str
    role: Role = Role.GUEST
    _size: Decimal

    @pydantic.model_validator(mode="after")
    def finish(self):
        self._size, self.password = Decimal(len(self.password)), hashed(self.password)
        return self

    @property
    def size(self):
        return self._size


@pydantic.dataclasses.dataclass
class Checked:
    password: str

    def __post_init__(self):
        self.size, self.password = Decimal(len(self.password)), hashed(self.password)


class Team(pydantic.BaseModel):
    """It has no validator, but its constructor runs that of `Model`."""

    members: list[Model]


KINDS = [Data, Attrs, Struct, Row, Model, Checked]


def open_map(kind):
    OneLog(typed := Map[kind](), bare := Map())
    return typed, bare


@pytest.mark.parametrize("kind", KINDS)
async def test_no_reader_of_a_map_runs_a_validator(kind):
    typed, _ = open_map(kind)
    sharded, value = ShardedMap([typed]), kind(password="pw")
    RUNS.clear()
    version = await typed.put("a", value)
    assert await typed.put_if("a", value, version)
    assert await typed.write_if({"b": 0}, {"b": value})
    await sharded.put_many({"c": value})
    await sharded.put("d", value)
    read = step(typed.get, "a")
    found = [
        await typed.get("a"),
        *(await sharded.get_many([*"bcd"])).values(),
        *[each for _, each, _ in (await typed.scan())[0]],
        (await anext(typed.watch(after=0))).value,
        read._finish(await typed._find("a")),
    ]
    assert [(each, each.password, each.size) for each in found] == [(value, "#pw", 2)] * 10
    assert RUNS == []


@pytest.mark.parametrize("kind", KINDS)
async def test_no_worker_runs_a_validator(kind):
    OneLog(queue := Queue[kind](attempts=1))
    value = kind(password="pw")
    RUNS.clear()
    await queue.put(value)
    job = await queue.take()
    await queue.fail(job.key)
    assert [job.body, (await queue.dead_letters())[0][1]] == [value, value]
    assert RUNS == []


async def test_a_model_keeps_all_that_pydantic_knows_of_it():
    team = Team(members=[Model(password="pw", note=(1, 2))])
    typed, _ = open_map(Team | Data)
    RUNS.clear()
    await typed.put("a", team)
    back = await typed.get("a")
    assert back == team
    assert back.model_dump(exclude_unset=True) == team.model_dump(exclude_unset=True)
    assert (back.members[0].role, RUNS) == ("guest", [])


@pytest.mark.parametrize("kind", KINDS)
async def test_a_plain_form_goes_through_the_constructor(kind):
    typed, bare = open_map(kind)
    await typed.put("a", {"password": "pw"})
    await bare.put("b", {"password": "pw"})
    assert [each.password for each in (await typed.get_many([*"ab"])).values()] == ["#pw", "#pw"]
    with pytest.raises(WireError, match="empty"):
        await typed.put("a", {"password": ""})


@pytest.mark.parametrize("kind", KINDS)
async def test_an_edit_by_an_untyped_caller_is_validated(kind):
    typed, bare = open_map(kind)
    await typed.put("a", kind(password="pw"))
    plain, version = await bare.find("a")
    assert await bare.put_if("a", plain | {"password": ""}, version)
    with pytest.raises(StoredValueError, match="empty"):
        await typed.get("a")
    with pytest.raises(WireError, match="empty"):
        await typed.put("b", plain | {"password": ""})


async def test_an_edit_of_the_outer_record_leaves_the_inner_ones_finished():
    @dataclasses.dataclass
    class Account:
        name: str
        login: Data

        def __post_init__(self):
            self.name = self.name.upper()

    typed, bare = open_map(Account)
    await typed.put("a", Account("ada", Data("pw")))
    await bare.put("a", await bare.get("a") | {"name": "bob"})
    back = await typed.get("a")
    assert (back.name, back.login.password) == ("BOB", "#pw")


async def test_a_copy_through_json_stays_finished():
    typed, bare = open_map(Model)
    await typed.put("a", Model(password="pw", pair=(1.0, "b")))
    text = json.dumps(await bare.get("a"), sort_keys=True).replace("1.0", "1")
    await bare.put("b", json.loads(text))
    assert (await typed.get("b")).password == "#pw"


@pytest.mark.parametrize("marks", [{"$finished": True}, {"$finished": "0", "$derived": {"a": 1}}])
async def test_a_dict_that_looks_finished_is_not(marks):
    plain = {"password": "pw", "$defaults": marks}
    typed, bare = open_map(Data | None)
    await bare.put("a", plain)
    assert vars(await typed.get("a")) == vars(Data("pw"))
    typed, _ = open_map(tuple[Decimal, dict])
    await typed.put("a", (Decimal(1), plain))
    assert await typed.get("a") == (1, plain)


async def test_the_stored_form_and_its_size():
    typed, bare = open_map(Data)
    await typed.put("a", Data("pw"))
    derived = {"$inferred": {"size": [5, "|Decimal", "2"]}}
    marks = {"level": 0, "$derived": derived, "$finished": "c11bae29bc62c49b"}
    stored = {"password": "#pw", "level": 0, "$defaults": marks}
    assert await bare.get("a") == stored
    assert (await bare.quota())["used"] == logical_size("a") + logical_size((stored, 1, 0.0))


@pytest.mark.parametrize(
    "kind",
    [
        dataclasses.make_dataclass("Plain", [("pattern", str)]),
        attrs.make_class("Plain", ["pattern"]),
        msgspec.defstruct("Plain", [("pattern", str)]),
        pydantic.create_model("Plain", pattern=(str, ...)),
    ],
)
async def test_a_record_without_validators_is_only_its_fields(kind):
    typed, bare = open_map(kind)
    await typed.put("a", kind(pattern="a"))
    assert await bare.get("a") == {"pattern": "a"}


async def test_a_derived_attribute_that_cannot_be_stored_is_left_to_the_constructor():
    @dataclasses.dataclass
    class Rule:
        pattern: str

        def __post_init__(self):
            self.compiled = re.compile(self.pattern)

    typed, bare = open_map(Rule)
    await typed.put("a", Rule("a+"))
    assert await bare.get("a") == {"pattern": "a+"}
    assert (await typed.get("a")).compiled.fullmatch("aa")


async def test_revisions_with_a_tighter_rule_and_a_new_field_share_a_map():
    old = pydantic.create_model("Account", balance=(int, pydantic.Field(ge=0)))
    new = pydantic.create_model(
        "Account", balance=(int, pydantic.Field(le=100)), login=(Data, Data("pw"))
    )
    OneLog(before := Map[old](), after := Map[new]())
    await before.put("a", old(balance=1000))
    account = await after.get("a")
    assert (account.balance, account.login.password) == (1000, "#pw")
    assert account.model_fields_set == {"balance"}
    await after.put("a", account)
    assert await before.get("a") == old(balance=1000)
    await after.put("a", new(balance=1, login=Data("other")))
    with pytest.raises(StoredValueError, match="login"):
        await before.get("a")


def sent(value, kind, level, *, is_strict=False):
    """Return the body of a job, as a command of a group at this level sends it."""
    sender = calls_of(trioraft.Replicated()).state
    sender.level, sender.is_strict = level, is_strict
    return unpack(decode_value(defer(Queue[kind].put, (value,), {}, sender))[1][0])


async def test_a_message_follows_the_level_of_the_sending_group():
    value = Data("pw")
    with pytest.raises(WireError, match="changes this one"):
        sent(value, Data, 4)
    RUNS.clear()
    OneLog(queue := Queue[Data](), bare := Queue())
    await bare.put(sent(value, Data, 5))
    assert ((await queue.take()).body, RUNS) == (value, [])


def test_a_command_of_a_strict_group_checks_only_the_types_of_a_plain_form():
    with pytest.raises(WireError, match="empty"):
        sent({"password": ""}, Data, 5)
    assert sent({"password": ""}, Data, 5, is_strict=True) == {"password": ""}
    with pytest.raises(WireError, match=r"body\.password: expected str"):
        sent({"password": 1}, Data, 5, is_strict=True)

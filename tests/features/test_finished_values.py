"""Arguments are logged as finished values, so no replica runs their validators."""

import dataclasses
import enum
import re
from decimal import Decimal
from functools import cached_property

import attrs
import msgspec
import pydantic
import pytest

from tests.support.exchange.kit import Group, settle
from tests.support.replicated.arguments import RUNS, Compiled, Hashed, salted
from tests.support.replicated.kit import OneLog, replay, through_bytes
from trioraft import BusyError, CommandFailedError, Replicated, VersionError, WireError, command
from trioraft.replicated import Call, CallCodec, calls_of, check_call, open_answer
from trioraft.replicated.exchange import defer, size_of
from trioraft.replicated.values import ARGUMENT, FINISHED
from trioraft.wire import decode_value


class Size(enum.Enum):
    SMALL = 1
    LARGE = 2


class HashedRoot(pydantic.RootModel[list[Hashed]]):
    @pydantic.model_validator(mode="after")
    def _note(self):
        RUNS.append("root")
        return self


@dataclasses.dataclass
class Derived:
    size: Size
    secret: dataclasses.InitVar[str]
    digest: str = dataclasses.field(init=False)

    def __post_init__(self, secret):
        self.digest = salted(secret)
        self.inferred = {Decimal("1.10"): {self.size}}

    @cached_property
    def pattern(self):
        return re.compile(self.digest)


@attrs.frozen
class Converted:
    _secret: str = attrs.field(converter=salted)


class Structure(msgspec.Struct, frozen=True, dict=True):
    secret: str

    def __init_subclass__(cls):
        RUNS.append("subclass")

    def __post_init__(self):
        msgspec.structs.force_setattr(self, "secret", salted(self.secret))
        vars(self)["length"] = len(self.secret)


class Salting:
    def __get__(self, value, _owner):
        return "" if value is None else value._secret

    def __set__(self, value, secret):
        value._secret = salted(secret)


@dataclasses.dataclass
class Described:
    secret: str = Salting()


def keeper(annotation):
    """Return a class that notes the arguments of its command outside the state."""

    seen = []

    class Keeper(Replicated):
        @command
        def take(self, value: annotation):
            seen.append(value)

        @command
        def forward(self, value: annotation, to: int):
            self.context.call_later(0, Keeper.take, value)
            self.context.send(to, Keeper.take, value)
            self.context.send(to, Other.absent).on_error(Keeper.take, value)

    Keeper.seen = seen
    return Keeper


class Other(Replicated):
    @command
    def absent(self): ...


def at_level(level, *machines):
    for machine in machines:
        calls_of(machine).state.level = level
    return OneLog(*machines)


def tag_of(entry):
    return CallCodec().decode(entry).arguments["value"][0]


@pytest.mark.parametrize(
    "make",
    [
        lambda: Hashed(secret="a"),
        lambda: HashedRoot([Hashed(secret="a")]),
        lambda: Derived(Size.SMALL, "a"),
        lambda: Converted("a"),
        lambda: Structure("a"),
        lambda: Described("a"),
    ],
    ids=["model", "root", "dataclass", "attrs", "struct", "descriptor"],
)
async def test_no_validator_runs_after_a_value_was_created(make):
    value = make()
    getattr(value, "pattern", None)
    kind = keeper(dict[str, type(value) | Compiled | Decimal])
    group = OneLog(kind(), kind())
    RUNS.clear()
    await group.machines[0].take({"key": value})
    check_call(group.machines[0], group.log[-1])
    replay(kind(), group.log[-1], 1)
    assert RUNS == []
    assert kind.seen == [{"key": value}] * 3
    attributes = dict(getattr(value, "__dict__", {}))
    attributes.pop("pattern", None)
    assert getattr(kind.seen[-1]["key"], "__dict__", {}) == attributes


async def test_a_restored_struct_is_not_validated_again():
    class Holder(Replicated):
        value: Structure

        def __init__(self):
            self.value = Structure("a")

    holder, twin = Holder(), Holder()
    twin.restore(through_bytes(holder.snapshot()))
    assert (type(twin.value), twin.value.secret, twin.value.length) == (Structure, "#a", 2)


def test_timers_messages_and_handlers_carry_finished_values():
    kind, value = keeper(Hashed), Hashed(secret="a")
    one, two = Group(1, kind, compare_every=999), Group(2, kind, compare_every=999)
    RUNS.clear()
    one.call("forward", value, 2)
    settle(one, two)
    assert (kind.seen, RUNS) == ([value] * 3, [])


def payment(minimum):
    class Payment(pydantic.BaseModel):
        reference: str = pydantic.Field(min_length=minimum)

    return Payment


@pytest.mark.parametrize(("level", "tag"), [(4, ARGUMENT), (5, FINISHED)])
async def test_the_encoding_decides_whether_a_replay_runs_a_tightened_validator(level, tag):
    loose, tight = payment(0), keeper(payment(1))
    group = at_level(level, keeper(loose)())
    await group.machines[0].take(loose(reference=""))
    assert tag_of(group.log[-1]) == tag
    answer = replay(tight(), group.log[-1], 1)
    if tag == FINISHED:
        assert [each.reference for each in tight.seen] == [""]
    else:
        with pytest.raises(CommandFailedError, match="at least 1 character"):
            open_answer(answer, (), "take", 7)


async def test_an_attribute_that_cannot_be_packed_is_set_by_the_constructor():
    kind = keeper(Compiled)
    group = OneLog(kind())
    await group.machines[0].take(Compiled("a+"))
    assert (tag_of(group.log[-1]), kind.seen[0].pattern.pattern) == (ARGUMENT, "a+")


async def test_below_its_level_a_finished_value_is_neither_sent_nor_decoded():
    kind, value = keeper(Converted), Converted("a")
    group = at_level(4, machine := kind())
    with pytest.raises(WireError, match="changes this one.*below feature level 5"):
        await machine.take(value)
    assert group.log == []
    entry = CallCodec().encode(Call("take", 1, kind.take.body.pack((value,), {})))
    with pytest.raises(BusyError, match="feature level 5"):
        check_call(machine, entry)
    with pytest.raises(CommandFailedError, match="a list without its kind"):
        open_answer(replay(machine, entry, 1), (), "take", 7)


@pytest.mark.parametrize(("level", "tag"), [(4, ARGUMENT), (5, FINISHED)])
def test_a_commit_packs_its_timers_for_the_level_of_its_trial(level, tag):
    one, two = (Group(id, keeper(Size)) for id in (1, 2))
    calls_of(one.machine).state.level = level
    step = one.pack("forward", Size.SMALL, 2)
    arguments = one.machine._trioraft_methods["forward"].body.for_level(step.arguments, level)
    plan = [[1, [CallCodec().encode(step._replace(arguments=arguments))]]]
    plan.append([2, [CallCodec().encode(two.pack("take", Size.SMALL))]])
    one.entry("begin", key=1, plan=plan, is_atomic=True)
    calls_of(one.machine).state.level = 5
    one.deliver(two)
    two.deliver(one)
    [(_, timer)] = one.exchange.timers.earliest()
    assert decode_value(timer.call)[1][0][0] == tag


def revisions(**options):
    @dataclasses.dataclass(**options)
    class Note:
        text: str

    old = Note

    @dataclasses.dataclass
    class Cost:
        cents: int

    class Costed:
        cost: Cost

    @dataclasses.dataclass
    class Note(Costed):  # the next revision
        text: str
        mark: str = "!"

        def __post_init__(self):
            self.cost, self.shout = Cost(1), self.text.upper()

    return old, Note


@pytest.mark.parametrize("slots", [False, True])
async def test_old_code_drops_the_derived_attributes_that_it_cannot_hold(slots):
    old, new = revisions(slots=slots)
    kinds = keeper(new), keeper(old)
    group = OneLog(*(kind() for kind in kinds))
    await group.machines[0].take(new("a"))
    assert vars(kinds[0].seen[0]) == vars(new("a"))
    assert kinds[1].seen == [old("a")]
    assert not hasattr(kinds[1].seen[0], "cost")
    sender = calls_of(group.machines[0]).state
    calls = [defer(keeper(kind).take, (kind("a" * 5000),), {}, sender) for kind in (old, new)]
    assert [*map(size_of, calls)] == [4096, 4096]


async def test_a_new_enum_member_in_a_derived_attribute_waits_for_the_upgrade():
    def release(*names):
        grade = enum.Enum("Grade", names)

        @dataclasses.dataclass
        class Exam:
            first: grade

            def __post_init__(self):
                self.best = [*grade][-1]

        return keeper(Exam)(), Exam(grade.B)

    (old, old_exam), (new, new_exam) = release("B"), release("B", "A")
    OneLog(old, new)
    await old.take(old_exam)
    with pytest.raises(VersionError, match=r"Grade\(2\) is new"):
        await new.take(new_exam)

"""Replicated objects: calls, results, and the checks before a call is proposed."""

from __future__ import annotations

import abc
import copy
import dataclasses
import math
from collections.abc import Callable
from typing import Any, ClassVar, Final, Generic, Protocol, TypeVar

import attrs
import pytest
import trio

from tests.support.replicated.kit import OneLog
from trioraft import (
    ApplyContext,
    CommandFailedError,
    ConfigError,
    Replicated,
    ResultError,
    StateMachine,
    VersionError,
    WireError,
    command,
    query,
)
from trioraft.objects import check_replicated


class Full(Exception):
    def __init__(self, size: int, limit: object = None) -> None:
        self.size, self.limit = size, limit
        super().__init__(f"full at {size}", limit)


class FullForEver(Full):
    """An undeclared subclass of a declared error."""


class Bag(Replicated):
    """Things."""

    declared_errors: ClassVar[tuple[type[Exception], ...]] = (Full,)

    def __init__(self) -> None:
        self.things: list[str] = []
        self.indexes: list[int] = []

    @command
    def put(self, thing: str, *more: str, times: int = 1, **rest: int) -> list[str]:
        """Put things in."""
        if thing == "stone":
            raise Full(len(self.things))
        if thing == "rock":
            raise FullForEver(1, {3})
        if thing == "bomb":
            raise RuntimeError("a bug")
        self.things += [thing, *more] * times + sorted(rest)
        self.indexes.append(self.context.index)
        return self.things

    @command
    def pair(self, value: Any) -> Any:
        return (value, [value])

    @command
    def unfit(self) -> Any:
        self.things.append("unfit")
        return {1, 2}

    @command
    def nested(self) -> None:
        self.put("x")  # a deliberate misuse

    @query
    def all(self) -> list[str]:
        return self.things

    @query
    def nth(self, n: int) -> str:
        if n >= len(self.things):
            raise Full(n)
        return self.things[n]

    @query
    def asks_itself(self) -> None:
        self.all()

    @query
    def looks_at_context(self) -> int:
        return self.context.index

    @query(level="stale")
    def old(self) -> list[str]:
        return self.things

    @query(level="follower")
    def near(self) -> int:
        return len(self.things)


async def test_commands_run_on_every_replica_and_return_a_result() -> None:
    one, two = Bag(), Bag()
    log = OneLog(one, two)
    assert await one.put("a", "b", times=2, zoo=1) == ["a", "b", "a", "b", "zoo"]
    assert await two.put(thing="c") == ["a", "b", "a", "b", "zoo", "c"]
    assert one.things == two.things
    assert one.indexes == two.indexes == [1, 2]
    assert len(log.log) == 2
    assert await two.all() == one.things


async def test_each_query_has_its_level() -> None:
    bag = Bag()
    log = OneLog(bag)
    await bag.all(), await bag.near(), await bag.old()
    assert log.levels == ["linearizable", "follower", "stale"]


async def test_results_do_not_alias_the_state() -> None:
    bag = Bag()
    OneLog(bag)
    first = await bag.put("a")
    await bag.put("b")
    assert first == ["a"]
    (await bag.all()).append("c")
    (await bag.old()).append("d")
    assert bag.things == ["a", "b"]


@pytest.mark.parametrize(
    "value",
    [(1, (2, [3])), {"a": (1,), 2: []}, None, b"x", 2**64 - 1, -(2**64), 1.0, True, [[], (), {}]],
)
async def test_serializable_values_round_trip(value: Any) -> None:
    bag = Bag()
    OneLog(bag)
    found = await bag.pair(value)
    assert found == (value, [value])
    assert repr(found) == repr((value, [value]))


async def test_declared_errors_keep_their_arguments_and_attributes() -> None:
    bag = Bag()
    OneLog(bag, Bag())
    with pytest.raises(Full) as caught:
        await bag.put("stone")
    assert (caught.value.args, caught.value.size, caught.value.limit) == (
        ("full at 0", None),
        0,
        None,
    )
    with pytest.raises(Full) as caught:
        await bag.nth(4)
    assert caught.value.size == 4
    with pytest.raises(Full) as caught:
        await bag.put("rock")
    assert type(caught.value) is Full
    assert caught.value.args == ("full at 1", "{3}"), "what cannot travel is told as text"


async def test_an_undeclared_exception_is_a_result() -> None:
    bag = Bag()
    OneLog(bag, Bag())
    with pytest.raises(
        CommandFailedError, match=r"Bag.put\(\) raised RuntimeError at index 1 of group 7: a bug"
    ) as caught:
        await bag.put("bomb")
    assert (caught.value.class_name, caught.value.text, caught.value.index) == (
        "RuntimeError",
        "a bug",
        1,
    )
    assert await bag.put("a") == ["a"], "and the next body is not taken for one inside of it"


async def test_an_unserializable_result_raises_result_error() -> None:
    bag = Bag()
    OneLog(bag)
    with pytest.raises(ResultError, match="Bag.unfit.*not a set"):
        await bag.unfit()
    assert bag.things == ["unfit"]


class TestRefusedBeforeTheLog:
    @pytest.mark.parametrize("args, kwargs", [((), {}), (("a",), {"thing": "b"})])
    def test_mismatched_arguments_raise_at_once(self, args: Any, kwargs: Any) -> None:
        bag = Bag()
        log = OneLog(bag)
        with pytest.raises(TypeError, match=r"Bag.put\(\): "):
            bag.put(*args, **kwargs)
        with pytest.raises(TypeError, match=r"Bag.nth\(\): "):
            bag.nth()  # type: ignore[call-arg]  # deliberate
        assert log.log == []

    @pytest.mark.parametrize(
        "value", [{1}, object(), 2**64, {(1,): 2}, {"a": [{1.5j}]}, bytearray(), "\ud800", Full]
    )
    async def test_unserializable_arguments(self, value: Any) -> None:
        bag = Bag()
        log = OneLog(bag)
        with pytest.raises(WireError, match="pair"):
            await bag.pair(value)
        assert log.log == []

    async def test_cyclic_arguments(self) -> None:
        bag = Bag()
        log = OneLog(bag)
        endless: list[Any] = []
        endless.append(endless)
        with pytest.raises(WireError, match="argument 'value' of Bag.pair.*nested"):
            await bag.pair(endless)
        assert log.log == []

    async def test_requests_that_are_not_method_calls(self) -> None:
        bag = Bag()
        log = OneLog(bag)
        with pytest.raises(TypeError, match="only calls of its methods, not int"):
            await log.propose(5)
        with pytest.raises(TypeError, match="query methods, not with int"):
            await log.query(5, "stale")
        assert log.log == []

    def test_before_the_object_is_in_a_group(self) -> None:
        for call in (lambda: Bag().put("a"), Bag().all):
            with pytest.raises(RuntimeError, match="Bag.*pass it to add_group first"):
                call()

    async def test_calls_inside_of_a_body(self) -> None:
        bag = Bag()
        log = OneLog(bag)
        with pytest.raises(
            CommandFailedError, match=r"RuntimeError.*: Bag.nested\(\) calls Bag.put\(\)"
        ):
            await bag.nested()
        with pytest.raises(RuntimeError, match=r"Bag.asks_itself\(\) calls Bag.all\(\)"):
            await bag.asks_itself()
        assert len(log.log) == 1, "nested itself"

    async def test_context_outside_of_a_command(self) -> None:
        bag = Bag()
        OneLog(bag)
        with pytest.raises(RuntimeError, match="bodies of commands"):
            _ = bag.context
        with pytest.raises(RuntimeError, match="bodies of commands"):
            await bag.looks_at_context()


async def test_a_query_that_the_other_node_does_not_know() -> None:
    class Older(Replicated):
        @query
        def all(self, start: int) -> list[str]:
            return []

    bag, older = Bag(), Older()
    OneLog(bag)
    OneLog(older)
    bag._trioraft.group = older._trioraft.group
    with pytest.raises(VersionError, match="version 1 of Older, and that has no query near"):
        await bag.near()
    with pytest.raises(VersionError, match=r"no query all\(\)"):
        await bag.all()


def test_an_error_that_the_calling_node_does_not_declare() -> None:
    class Calm(Bag):
        declared_errors: ClassVar[tuple[type[Exception], ...]] = ()

    calm, bag = Calm(), Bag()
    OneLog(bag)
    OneLog(calm)
    calm._trioraft.group = bag._trioraft.group

    async def main() -> None:
        with pytest.raises(ResultError, match="Bag.put.* raised Full.*not in `declared_errors`"):
            await calm.put("stone")

    trio.run(main)


def test_mutable_class_attributes_are_rejected() -> None:
    """Snapshots would not include it."""
    with pytest.raises(TypeError, match=r"Notes.lines is a class attribute, .*: set it in `__init"):

        class Notes(Replicated):
            lines: list[str] = []  # noqa: RUF012  # typical user code

    class Prices(Replicated):
        PRICES = {"tea": 2}  # noqa: RUF012  # as above
        __RATES = {"tea": 7}  # noqa: RUF012  # as above
        kinds: ClassVar[list[str]] = ["tea"]
        units: Final = {"tea": "g"}

    assert Prices.PRICES


@pytest.mark.real
async def test_a_blocking_object_may_be_called_while_a_body_runs_in_its_thread() -> None:
    inside, go_on = trio.Event(), trio.Event()
    token = trio.lowlevel.current_trio_token()

    class Slow(Replicated):
        blocking = True

        @command
        def wait(self) -> None:
            trio.from_thread.run_sync(inside.set, trio_token=token)
            trio.from_thread.run(go_on.wait, trio_token=token)

        @command
        def quick(self) -> int:
            return self.context.index

    class Threaded(OneLog):
        async def propose(self, command: Any) -> Any:
            payload = self.machines[0].codec.encode(command)
            call = self.machines[0].codec.decode(payload)
            context = ApplyContext(group_id=7, index=5, term=1, node_id=1)
            return await trio.to_thread.run_sync(self.machines[0].apply, call, context)

    slow = Slow()
    Threaded(slow)
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(slow.wait)
            await inside.wait()
            try:
                call = slow.quick()
                with pytest.raises(RuntimeError, match="bodies of commands"):
                    _ = slow.context
            finally:
                go_on.set()
    with trio.fail_after(10):
        assert await call == 5


class TestClasses:
    @pytest.mark.parametrize(
        "name",
        [
            "apply",
            "query",
            "snapshot",
            "restore",
            "stored_index",
            "codec",
            "upgrade",
            "context",
            "_trioraft",
        ],
    )
    def test_reserved_names_are_rejected(self, name: str) -> None:
        with pytest.raises(TypeError, match=f"Mine.{name} is reserved by Replicated"):
            type("Mine", (Replicated,), {name: None})

    @pytest.mark.parametrize(
        "errors",
        [(Exception,), (VersionError,), (ValueError, Full, type("Full", (Exception,), {}))],
    )
    def test_errors_that_must_not_be_declared(self, errors: Any) -> None:
        with pytest.raises(TypeError, match="declared_errors"):
            type("Mine", (Replicated,), {"declared_errors": errors})

    def test_only_regular_methods_can_be_decorated(self) -> None:
        async def wait(self: Any) -> None: ...

        def generate(self: Any) -> Any:
            yield

        for decorator in (command, query):
            for function in (wait, generate):
                with pytest.raises(TypeError, match="regular function"):
                    decorator(function)
            with pytest.raises(TypeError, match="must be a method"):
                decorator(len)
            with pytest.raises(TypeError, match="`self`"):
                decorator(lambda: None)

    def test_a_method_alias_is_rejected(self) -> None:
        with pytest.raises(TypeError, match="must keep the name of its function, put"):
            type("Mine", (Replicated,), {"put": Bag.put, "add": Bag.put})

    def test_levels(self) -> None:
        with pytest.raises(TypeError, match="level"):
            query(level="dirty")(lambda self: None)  # type: ignore[call-overload]  # deliberate

    async def test_a_derived_class_replaces_and_removes(self) -> None:
        class Base(Replicated):
            @command
            def one(self) -> str:
                return "base"

            @command
            def two(self) -> str:
                return "base"

        class Derived(Base):
            @command
            def one(self) -> str:
                return "derived"

            two = None  # type: ignore[assignment]  # no longer a command

        derived = Derived()
        OneLog(derived)
        assert await derived.one() == "derived"
        assert set(Derived._trioraft_methods) == {"one"}

    def test_a_method_keeps_its_docstring(self) -> None:
        assert Bag.put.__doc__ == "Put things in."

    def test_an_object_is_for_one_group(self) -> None:
        bag = Bag()
        OneLog(bag)
        with pytest.raises(ConfigError, match="already used for group 7"):
            check_replicated(8, bag)

    def test_a_shallow_copy_is_rejected(self) -> None:
        with pytest.raises(ConfigError, match="the Bag of group 8 is a shallow copy"):
            check_replicated(8, copy.copy(Bag()))
        check_replicated(8, copy.deepcopy(Bag()))

    def test_unserializable_attributes_are_rejected(self) -> None:
        bag = Bag()
        bag.things = {"a"}  # type: ignore[assignment]  # deliberate
        with pytest.raises(
            ConfigError, match="group 8: attribute 'things' of Bag.*not a set.*use a dict"
        ):
            check_replicated(8, bag)

    def test_other_state_machines_pass_the_check(self) -> None:
        check_replicated(8, StateMachine())

    async def test_attrs_classes(self) -> None:
        @attrs.define
        class Point(Replicated):
            x: int = 0

            @command
            def move(self, by: int) -> int:
                self.x += by
                return self.x

        point = Point(3)
        OneLog(point)
        assert await point.move(4) == 7


T = TypeVar("T")


@attrs.define
class Slotted(Replicated):
    value: int = 0
    things: list[Any] = attrs.Factory(list)


@dataclasses.dataclass
class Plain(Replicated):
    value: int = 0
    things: list[Any] = dataclasses.field(default_factory=list)


class ByHand(Replicated):
    def __init__(self, value: int = 0) -> None:
        self.value = value
        self.things: list[Any] = [math.nan]


class Derived(ByHand):
    def __init__(self, value: int = 0) -> None:
        super().__init__(value)
        self.value += 1


class Heir(ByHand):
    """Inherits `__init__`."""


class HasValue(Protocol):
    value: int


class Registering(type):
    """A user-defined metaclass."""


class Mixed(ByHand, HasValue, abc.ABC, Generic[T]):
    """Also inherits from a protocol, `ABC` and `Generic`."""


class Registered(ByHand, metaclass=Registering):
    pass


class TestFreshObjects:
    """Each replica starts from the state that `__init__` produces, so a later local change would
    make this replica diverge.
    """

    @pytest.mark.parametrize("kind", [Slotted, Plain, ByHand, Derived, Heir, Mixed, Registered])
    def test_an_object_modified_after_init_is_rejected(self, kind: Callable[..., Any]) -> None:
        for machine in (kind(), kind(5), kind(value=7)):
            check_replicated(8, machine)
        changed, filled, extended, emptied = kind(), kind(5), kind(), kind()
        changed.value += 5
        filled.things.append("a")
        extended.__dict__["more"] = 1
        del emptied.value
        for machine, name in (
            (changed, "value"),
            (filled, "things"),
            (extended, "more"),
            (emptied, "value"),
        ):
            with pytest.raises(
                ConfigError,
                match=(
                    f"group 8: attribute '{name}' of {kind.__name__} was modified after `__init__`"
                ),
            ):
                check_replicated(8, machine)

    def test_constructor_arguments_define_the_initial_state(self) -> None:
        store = Slotted(3, ["a"])
        check_replicated(8, store)
        store.value = 9
        store.restore(iter([["replicated object", 1, 1]]))
        assert store == Slotted(3, ["a"])

    def test_an_object_with_a_custom_save_may_be_modified_after_init(self) -> None:
        class Own(ByHand):
            def save(self) -> Any:
                return [self.value]

        own = Own()
        own.value = 5
        check_replicated(8, own)

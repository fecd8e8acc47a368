"""The messages for state that is used outside a command or query."""

from __future__ import annotations

import abc
import inspect

import pytest

from tests.support.replicated.kit import OneLog
from trioraft import Replicated, command
from trioraft.objects import SortedDict
from trioraft.replicated import calls_of, join_group, make_stub

SUBCLASSES = []


class Tally(Replicated):
    def __init_subclass__(cls):
        SUBCLASSES.append(cls)

    def __init__(self):
        self.counts = {}
        self.large = SortedDict()

    def add(self, name):
        self.counts[name] = self.total() + 1

    def store(self, name):
        self.large[name] = 1

    def total(self):
        return sum(self.counts.values())

    def add_later(self, name):
        self._last = name
        return self.replicated_add(name)

    def add_one(self):
        return self.replicated_add("one")

    @command
    def replicated_add(self, name):
        self.add(name)


def client():
    join_group(stub := make_stub(Tally), OneLog(Tally()))
    calls_of(stub).state.version = 1
    return stub


def test_a_plain_method_of_a_client_names_the_decorator():
    with pytest.raises(AttributeError, match=r"total\(\) is a plain method.*@trioraft.command"):
        client().total()
    with pytest.raises(AttributeError, match=r"'counts'.*@trioraft.query"):
        client().counts  # noqa: B018  # the access is the test


def test_assigning_state_of_a_client_warns_at_that_line():
    with pytest.warns(RuntimeWarning, match=r"'counts'.*@trioraft.command") as caught:
        client().counts = {}
    assert caught[0].filename == __file__


async def test_what_works_on_a_client_stays_silent():
    stub = client()
    stub.label = "mine"
    await stub.add_later("a")
    assert (stub.label, stub._last, stub.__class__) == ("mine", "a", Tally)
    assert not hasattr(stub, "counts")
    assert not SUBCLASSES


@pytest.mark.parametrize("method", ["add", "store"])
def test_a_plain_method_that_changes_a_replica_warns(method):
    OneLog(tally := Tally())
    with pytest.warns(RuntimeWarning, match=rf"{method}\(\) has changed.*@trioraft.command"):
        getattr(tally, method)("a")


async def test_awaiting_a_plain_method_of_a_member_names_the_decorator():
    OneLog(tally := Tally())
    for _ in range(100):  # the interpreter rewrites code that runs often
        with pytest.raises(TypeError, match=r"be awaited.*@trioraft.query if it only reads$"):
            await tally.total()
    with pytest.raises(TypeError, match="It has changed the state of this replica only"):
        await tally.add(name="a")


async def test_what_works_on_a_member_stays_silent():
    Tally().add("a")
    OneLog(tally := Tally())
    await tally.add_one()
    assert tally.total() == 1
    assert list(inspect.signature(tally.add).parameters) == ["name"]


def test_the_type_of_a_client_object_opens_another():
    first = make_stub(Tally)
    assert type(make_stub(type(first))) is type(first)
    assert first.__class__ is Tally


def test_a_client_does_not_run_the_metaclass_of_the_user():
    class Registry(abc.ABCMeta):
        def __new__(cls, name, bases, namespace, *, key):
            return super().__new__(cls, name, bases, namespace)

    class Registered(Replicated, metaclass=Registry, key="a"):
        pass

    assert type(make_stub(Registered)) is Registered


async def test_a_busy_plain_method_is_unwrapped():
    class Busy(Replicated):
        def double(self, number):
            return 2 * number

        @command
        def total(self):
            return sum(self.double(number) for number in range(2000))

    OneLog(busy := Busy())
    assert hasattr(Busy.double, "__wrapped__")
    assert await busy.total() == 1999 * 2000
    assert not hasattr(Busy.double, "__wrapped__")


@pytest.mark.filterwarnings("error")
async def test_all_kinds_of_members_work_on_clients_and_replicas():
    class Varied(Replicated, abc.ABC):
        __slots__ = ("label",)

        @property
        def name(self):
            return self.label

        @name.setter
        def name(self, text):
            self.label = text

        @staticmethod
        def static():
            return 1

        @classmethod
        def of_class(cls):
            return cls.__name__

        def numbers(self):
            yield 1

        async def later(self):
            return self.static()

    OneLog(replica := Varied())
    for each in (replica, make_stub(Varied)):
        each.name = "a"
        assert (each.name, each.of_class(), [*each.numbers()]) == ("a", "Varied", [1])
        assert await each.later() == 1

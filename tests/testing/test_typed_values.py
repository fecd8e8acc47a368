"""`check`, `raft_cluster`, `simulate` and `LocalObject` with typed values."""

from __future__ import annotations

import os
import random
import time
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import attrs
import pydantic
import pytest
import trio

from tests.support.testing.shop import Coupon, Item, Order, Shop, an_order
from trioraft import ConfigError, Replicated, WireError, command, query, register_type
from trioraft.objects import Map, Queue
from trioraft.testing import LocalObject, PropertyViolation, check, raft_cluster, simulate

# --- check ----------------------------------------------------------------------------------------


@pytest.mark.processes
def test_generated_values_pass_and_reach_the_state(capsys: pytest.CaptureFixture[str]) -> None:
    check(Shop, examples=8)
    assert not capsys.readouterr().err


@pytest.mark.processes
@pytest.mark.slow
def test_default_factories_run_at_the_caller() -> None:
    orders = an_order(), Order([], by=Coupon(percent=5))
    check(Shop, [("place", {"order": order}) for order in orders * 2])


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("kind", [Map[Item], Queue[Item]])
def test_a_built_in_type_with_typed_values_passes(kind: Any) -> None:
    check(kind, examples=20)


@pytest.mark.processes
@pytest.mark.slow
def test_given_values_of_a_map_are_converted() -> None:
    check(Map[Item], [("put", {"key": "a", "value": Item("tea", Decimal(1))})])
    with pytest.raises(WireError, match=r"value.price"):
        check(Map[Item], [("put", {"key": "a", "value": Item("tea", 1.5)})])


@dataclass
class Expiring:
    until: date

    def __post_init__(self) -> None:
        if self.until.year < datetime.now(UTC).year - 1000:  # agrees on all replicas today
            raise ValueError("expired")


@attrs.frozen
class Sampled:
    number: int = attrs.field()

    @number.validator
    def _sometimes(self, _field: Any, value: int) -> None:
        assert random.random() < 2


class Configured(pydantic.BaseModel):
    number: int

    @pydantic.field_validator("number")
    @classmethod
    def _below_limit(cls, value: int) -> int:
        assert value < int(os.environ.get("NO_SUCH_LIMIT", "9999"))
        return value


class Upcoming(pydantic.BaseModel):
    day: pydantic.FutureDate


@dataclass
class Unique:
    words: list[str]

    def __post_init__(self) -> None:
        if self.words and self.words[0] == "shuffle":
            self.words = ["shuffle", *set("abcdefgh")]


@dataclass
class Stamp:
    text: str


def _decode_stamp(text: str) -> Stamp:
    return Stamp(text if time.time() else "")


register_type(Stamp, str, encode=lambda stamp: stamp.text, decode=_decode_stamp)


class Forms(Replicated):
    last: Unique | Stamp | None

    def __init__(self) -> None:
        self.last = None

    @command
    def expiring(self, form: list[Expiring]) -> None: ...

    @command
    def sampled(self, form: Sampled) -> None: ...

    @command
    def configured(self, form: Configured) -> None: ...

    @command
    def stamp(self, form: Stamp) -> None: ...

    @command
    def unique(self, form: Unique) -> None:
        self.last = form

    @command
    def book(self, form: list[Upcoming]) -> None: ...

    @command
    def expire(self, form: date) -> None:
        Expiring(form)

    @command
    def configure(self, form: int) -> None:
        Configured(number=form)

    @command
    def shuffle(self, form: str) -> None:
        self.last = Unique([form])

    @command
    def build(self, form: int) -> None:
        Sampled(form)

    @command
    def keep(self, form: str) -> None:
        self.last = Stamp(form)

    @command
    def generate(self, form: int) -> UUID:
        return Coupon(percent=form).id


CASES = {
    "expire": (date(2030, 1, 1), r"Expiring.__post_init__\(\) calls datetime.now"),
    "configure": (1, r"Configured._below_limit\(\) calls os.environ"),
    "keep": ("a", r"_decode_stamp\(\) calls time.time"),
    "stamp": (Stamp("a"), r"_decode_stamp\(\) calls time.time"),
    "shuffle": ("shuffle", "'last' would differ.*order of a set"),
    "build": (1, r"Sampled._sometimes\(\) calls Random.random"),
    "generate": (1, r"its result would differ.*calls posix.urandom"),
}


@pytest.mark.processes
@pytest.mark.parametrize(
    "name", [*[*CASES][:2], *(pytest.param(name, marks=pytest.mark.slow) for name in [*CASES][2:])]
)
def test_nondeterministic_validators_and_hooks_are_named(name: str) -> None:
    form, text = CASES[name]
    with pytest.raises(PropertyViolation, match=text):
        check(Forms, [(name, {"form": form})] * 3)


class Tickets(Replicated):
    used: dict[UUID, int]

    def __init__(self) -> None:
        self.used = {}

    @command
    def issue(self) -> UUID:
        ticket = UUID(int=self.context.index)
        self.used[ticket] = 0
        return ticket

    @command
    def use(self, ticket: UUID) -> None:
        if ticket in self.used:
            self.used[ticket] = time.time_ns()


@pytest.mark.processes
@pytest.mark.slow
def test_typed_results_become_arguments() -> None:
    with pytest.raises(PropertyViolation, match=r"Tickets.use\(ticket='0000.*'used' would differ"):
        check(Tickets, examples=20)


@pytest.mark.processes
def test_the_validators_of_arguments_need_not_be_deterministic(
    capsys: pytest.CaptureFixture[str],
) -> None:
    forms = {
        "expiring": [Expiring(date(2030, 1, 1))],
        "configured": Configured(number=1),
        "sampled": Sampled(1),
        "book": [Upcoming(day=date(9000, 1, 1))],
        "unique": Unique(["shuffle"]),
    }
    check(Forms, [(name, {"form": form}) for name, form in forms.items()])
    assert "no command changed" not in capsys.readouterr().err


@dataclass
class Picky:
    text: str

    def __post_init__(self) -> None:
        if "@" not in self.text:
            raise ValueError("not an address")


class Mailbox(Replicated):
    @command
    def send(self, to: Picky) -> None: ...


def test_a_type_that_rejects_all_examples_needs_given_commands() -> None:
    with pytest.raises(ConfigError, match=r"'to' of Mailbox.send.*not an address.*pass `commands`"):
        check(Mailbox)


# --- clusters -------------------------------------------------------------------------------------


def test_a_local_object_returns_typed_copies() -> None:
    local, order = LocalObject(Shop()), an_order()
    result = local.call(local.object.place, order)
    assert result == order == local.object.orders[order.id]
    assert result is not local.object.orders[order.id]
    with pytest.raises(WireError, match=r"items\[0\].price"):
        local.call(local.object.place, Order([Item("tea", 1.5)]))


def test_a_local_map_stores_plain_forms() -> None:
    local = LocalObject(Map[Item]())
    local.call(local.object.put, "a", Item("tea", Decimal("1.10")))
    assert local.object._items["a"][0] == {"name": "tea", "price": "1.10"}


def test_simulate() -> None:
    async def client(shop: Shop, rng: random.Random) -> None:
        for _ in range(6):
            order = an_order(rng.randrange(4))
            assert await shop.place(order) == order
            assert type(await shop.find(order.id)) in (Order, type(None))
            assert all(type(key) is UUID for key in await shop.keys())
            await shop.cancel(UUID(int=rng.randrange(4)))
            await trio.sleep(rng.random() * 2)

    assert simulate(Shop, client, seeds=1, clients=2).reached["snapshots taken"]


async def test_a_map_and_a_queue() -> None:
    order = an_order()
    async with raft_cluster(Map[Order]) as maps:
        await maps.object.put("a", order)
        assert await maps.object.get("a") == await maps.on(2).get("a") == order
    async with raft_cluster(Queue[Order]) as queues:
        await queues.on(1).put(order)
        async with queues.object.work() as job:
            assert job.body == order


async def test_a_wrong_typed_result_of_a_query_is_found() -> None:
    class Lying(Shop):
        @query
        def where(self) -> Item:
            return Item("replay" if self._trioraft.group is None else "replica", Decimal(1))

    with pytest.raises(PropertyViolation, match=r"answers of queries.*where\(\) -> .*'replica'"):
        async with raft_cluster(Lying) as cluster:
            await cluster.object.where()


async def test_histories_and_timelines_show_typed_values_as_text(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Drawing(Shop):
        @command
        def draw(self, item: Item) -> UUID:
            return uuid4()

    monkeypatch.setenv("TRIORAFT_RECORD", str(tmp_path / "run.html"))
    with pytest.raises(PropertyViolation, match=r"draw\(item={'name': '<b>', 'price': '1.10'}\)"):
        async with raft_cluster(Drawing) as cluster:
            await cluster.object.draw(Item("<b>", Decimal("1.10")))
    assert "&#x27;&lt;b&gt;&#x27;, &#x27;price&#x27;" in (tmp_path / "run.html").read_text()

"""Adding and changing the fields of a record while replicas run different code."""

from __future__ import annotations

import dataclasses
import enum
from contextlib import asynccontextmanager
from decimal import Decimal
from typing import ClassVar
from uuid import UUID, uuid4

import pytest
import trio

import trioraft
from tests.support.replicated.kit import OneLog, replay, through_bytes
from trioraft import Replicated, VersionError, command, migration, query
from trioraft.objects import ReplicatedDatabase
from trioraft.replicated import Call, calls_of, check_call, join_group, make_stub, open_answer, pack


def code(*added, states=("new",)):
    """Return the classes of a release whose order has the `added` fields."""
    State = enum.StrEnum("State", states)
    Order = dataclasses.make_dataclass("Order", [("total", Decimal), ("state", State), *added])

    class Shop(Replicated):
        orders: list[Order]

        def __init__(self):
            self.orders = []

        @command
        def place(self, order: Order) -> Order:
            self.orders.append(order)
            return order

    def order(state="new", **fields):
        return Order(Decimal(1), State(state), **fields)

    return Shop, order


Old, old_order = code()
New, new_order = code(
    ("note", str, ""), ("tags", list[str], dataclasses.field(default_factory=list)),
    states=("new", "paid"),
)  # fmt: skip


class MixedLog(OneLog):
    """Replicas with different code may return different fields."""

    async def propose(self, command):
        await trio.lowlevel.checkpoint()
        self.log.append(payload := self.machines[0].codec.encode(command))
        return [replay(each, payload, len(self.log)) for each in self.machines][0]  # noqa: RUF015  # all must apply it


def replayed(kind, log):
    machine = kind()
    for index, payload in enumerate(log, 1):
        replay(machine, payload, index)
    return machine


def restored(kind, source):
    machine = kind()
    machine.restore(through_bytes(source.snapshot()))
    return machine


async def mixed_group():
    group = MixedLog(new := New(), old := Old())
    assert await old.place(old_order()) == old_order()
    return group, new, old


async def test_a_new_field_at_its_default_works_before_the_upgrade():
    group, new, old = await mixed_group()
    assert await new.place(new_order()) == new_order()
    assert (new.orders, old.orders) == ([new_order()] * 2, [old_order()] * 2)
    copies = [new, restored(Old, new), restored(New, old), replayed(New, group.log)]
    assert all(each.digest()() == old.digest()() for each in copies)
    assert all(calls_of(each).state.fields == calls_of(old).state.fields != {} for each in copies)
    assert new.orders[0].tags is not new.orders[1].tags


@pytest.mark.parametrize(
    ("fields", "name"), [({"note": "x"}, r"Order\.note"), ({"state": "paid"}, r"State\('paid'\)")]
)
async def test_a_new_field_or_member_takes_effect_at_the_upgrade(fields, name):
    group, new, old = await mixed_group()
    join_group(client := make_stub(New), group)
    calls_of(client).state.version, calls_of(client).state.level = 1, 2
    for caller in (new, client):
        with pytest.raises(VersionError, match=rf"{name} is new.*call upgrade\(\)"):
            await caller.place(new_order(**fields))
    assert len(new.orders) == len(old.orders) == 1
    unchecked = Call("place", 1, New.place.body.pack((new_order(**fields),), {}))
    with pytest.raises(trioraft.BusyError, match=name):
        check_call(new, new.codec.encode(unchecked))

    group.machines = (new, restored(New, old))
    assert await new.upgrade() == 1
    assert await client.place(new_order(**fields)) == new_order(**fields)
    assert group.machines[1].orders == replayed(New, group.log).orders == new.orders
    assert new.digest()() != restored(New, old).digest()()

    # Code that lacks the field stops, and does not diverge.
    with pytest.raises(VersionError, match="cannot read an entry of the log"):
        replayed(Old, group.log)
    with pytest.raises(VersionError, match="cannot read the stored state"):
        restored(Old, new)


def test_an_old_caller_reads_a_result_with_a_new_field():
    call = Call("place", 1, New.place.body.pack((new_order(note="x"),), {}))
    answer = replay(New(), New.codec.encode(call), 1)
    assert open_answer(answer, (), "place", 1, Old.place.body) == old_order()


async def test_a_default_factory_never_runs_for_old_data():
    group, _, old = await mixed_group()
    careless, _ = code(("id", UUID, dataclasses.field(default_factory=uuid4)))
    for read in (lambda: replayed(careless, group.log), lambda: restored(careless, old)):
        with pytest.raises(VersionError, match=r"\.id: missing.*no constant default"):
            read()


async def test_concurrent_first_calls_share_one_entry():
    group = OneLog(shop := Old())
    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(shop.place, old_order())
    await shop.upgrade()
    assert len(group.log) == 6


def test_only_extending_the_fields_needs_the_operate_right():
    shop = Old()
    for extend, right in ((False, None), (True, "upgrade")):
        call = Call("", 1, {"fields": pack({"Order": ["total"]}, ""), "extend": extend})
        assert check_call(shop, shop.codec.encode(call)) == right
    malformed = Call("", 1, {"fields": {"Order": 1}, "extend": False})
    assert b"must map class names" in replay(shop, shop.codec.encode(malformed), 1)


@dataclasses.dataclass(frozen=True)
class PriceV1:
    cents: int


@dataclasses.dataclass(frozen=True)
class Price:
    amount: Decimal


class Prices(Replicated):
    last: PriceV1 | None
    price: Price | None

    def __init__(self):
        self.last = None

    @migration(version=2)
    def _to_decimal(self):
        self.price = self.last and Price(Decimal(self.last.cents) / 100)
        del self.last

    @command(version=2)
    def put(self, price: Price):
        self.price = price

    @put.version(1)
    def _put_1(self, price: PriceV1):
        self.last = price

    @query(version=2)
    def get(self) -> Price | None:
        return self.price

    @get.version(1)
    def _get_1(self) -> PriceV1 | None:
        return self.last


async def test_a_field_is_changed_with_a_version_and_a_migration():
    group = OneLog(prices := Prices())
    with pytest.raises(VersionError, match=r"call upgrade\(\)"):
        await prices.put(Price(Decimal(1)))
    await prices.put(PriceV1(150))
    assert await prices.get() == restored(Prices, prices).last == PriceV1(150)
    await prices.upgrade()
    assert await prices.get() == Price(Decimal("1.5"))
    await prices.put(Price(Decimal(2)))
    assert vars(replayed(Prices, group.log)) == vars(restored(Prices, prices)) == vars(prices)


def ledger(order):
    Order = type(order)

    class Ledger(ReplicatedDatabase):
        schema: ClassVar = {1: "CREATE TABLE totals (total TEXT)"}

        @command
        def place(self, order: Order):
            self.db.execute("INSERT INTO totals VALUES (?)", (str(order.total),))

        @query
        def above(self, least: Decimal) -> list[Decimal]:
            totals = [Decimal(total) for (total,) in self.db.execute("SELECT total FROM totals")]
            return [total for total in totals if total > least]

    return Ledger()


@asynccontextmanager
async def node(path, machine):
    with trio.fail_after(60):
        async with trioraft.open_manager(
            node_id=1,
            cluster_id="test",
            storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=path)),
            transport=trioraft.MemoryTransport(trioraft.MemoryNetwork()),
            addresses={1: "node:1"},
        ) as manager:
            await manager.add_group(1, machine, members={1})
            yield machine


async def test_a_database_keeps_its_fields_across_restarts_and_a_vacuum(tmp_path):
    async with node(tmp_path, ledger(old_order())) as database:
        await database.place(old_order())
        await database.vacuum()
    async with node(tmp_path, ledger(new_order())) as database:
        with pytest.raises(VersionError, match=r"Order\.note is new"):
            await database.place(new_order(note="x"))
        await database.upgrade()
    async with node(tmp_path, ledger(new_order())) as database:
        await database.place(new_order(note="x"))
        assert await database.above(Decimal(0)) == [Decimal(1)] * 2

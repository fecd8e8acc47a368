"""Migrations of in-memory state, and attributes that a class no longer sets."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator
from typing import Any, ClassVar

import pytest
import trio
import trio.testing

from tests.support.client.kit import connect
from tests.support.manager.cluster import eventually, running_cluster
from tests.support.replicated.kit import OneLog, replay, through_bytes
from trioraft import (
    CommandFailedError,
    ConfigError,
    Replicated,
    VersionError,
    command,
    migration,
    query,
)
from trioraft.objects import Call, CallCodec, Map, ReplicatedDatabase, SortedDict
from trioraft.testing import LocalObject, PropertyViolation, check, raft_cluster


class Bank1(Replicated):
    def __init__(self) -> None:
        self.money: dict[str, int] = {}

    @command
    def add(self, who: str, euros: int) -> None:
        self.money[who] = self.money.get(who, 0) + euros

    @query
    def get(self, who: str) -> int:
        return self.money.get(who, 0)


class Bank3(Replicated):
    """Version 2 renames the attribute, and version 3 converts it to cents."""

    def __init__(self) -> None:
        self.money: dict[str, int] = {}

    @migration(version=3)
    def _to_cents(self) -> None:
        assert self.version_in_use == 2
        self.balances = {who: euros * 100 for who, euros in self.balances.items()}

    @migration(version=2)
    def _rename(self) -> None:
        self.balances = self.money
        del self.money

    @command(version=3)
    def add(self, who: str, euros: int) -> None:
        self.balances[who] = self.balances.get(who, 0) + euros * 100

    @add.version(2)
    def _add_2(self, who: str, euros: int) -> None:
        self.balances[who] = self.balances.get(who, 0) + euros

    @add.version(1)
    def _add_1(self, who: str, euros: int) -> None:
        self.money[who] = self.money.get(who, 0) + euros

    @query(version=2)
    def get(self, who: str) -> int:
        return self.balances.get(who, 0) // (100 if self.version_in_use >= 3 else 1)

    @get.version(1)
    def _get_1(self, who: str) -> int:
        return self.money.get(who, 0)

    @query(version=3)
    def cents(self) -> int:
        return sum(self.balances.values())


def restore(source: Replicated, target: Any) -> Any:
    target.restore(through_bytes(source.snapshot()))
    return target


async def test_new_code_keeps_the_old_state_until_the_upgrade() -> None:
    new, old = Bank3(), Bank1()
    OneLog(new, old)
    await new.add("ada", 5)
    assert await new.get("ada") == 5
    assert new.digest()() == old.digest()()
    assert vars(restore(new, Bank1())) == vars(old)
    with pytest.raises(VersionError, match=r"cents\(\) needs version 3: call upgrade\(\)"):
        await new.cents()


async def test_replay_from_any_snapshot_gives_the_same_state() -> None:
    bank = Bank3()
    log = OneLog(bank)
    snapshots = [(0, list(bank.snapshot()))]
    for step in (lambda: bank.add("ada", 5), bank.upgrade, lambda: bank.add("ada", 2)):
        await step()
        snapshots.append((len(log.log), list(bank.snapshot())))
    log.log.append(CallCodec().encode(Call("", 3, {})))  # a second upgrade converts nothing
    assert (await bank.get("ada"), await bank.cents()) == (7, 700)
    for start, records in snapshots:
        other = Bank3()
        other.restore(through_bytes(records))
        for index, payload in enumerate(log.log[start:], start + 1):
            replay(other, payload, index)
        assert (vars(other), other.version_in_use) == ({"balances": {"ada": 700}}, 3)
        assert other.digest()() == bank.digest()()
        assert not other._trioraft_warnings()


class Failing(Bank3):
    fault: ClassVar[Any]

    def __init__(self) -> None:
        super().__init__()
        self.rows, self.sorted = [[1]], SortedDict([("a", 1)])

    @migration(version=4)
    def _fail(self) -> None:
        self.rows[0].append(2)
        self.sorted["b"] = 2
        type(self).fault(self)


class FailingWithSave(Failing):
    def save(self) -> Iterable[Any]:
        return [[name, value] for name, value in vars(self).items() if name != "sorted"] + [
            ["sorted", dict(self.sorted)]
        ]

    def load(self, records: Iterator[Any]) -> None:
        self.__dict__ = dict(records)
        self.sorted = SortedDict(self.sorted.items())


@pytest.mark.parametrize(
    ("kind", "fault", "text"),
    [
        (Failing, lambda bank: 1 / 0, r"Failing._fail\(\), the migration to version 4, failed: Z"),
        (FailingWithSave, lambda bank: 1 / 0, "ZeroDivisionError"),
        (Failing, lambda bank: setattr(bank, "x", {1}), "attribute 'x' of Failing.*not a set"),
        (FailingWithSave, lambda bank: setattr(bank, "x", {1}), "not encodable"),
        (Failing, lambda bank: setattr(bank, "x", bank.rows), "in the state twice"),
        (Failing, lambda bank: setattr(bank, "x", bank.sorted), "the same SortedDict"),
        (Failing, lambda bank: setattr(bank, "x", SortedDict([(2, 0), (1, 0)])), "not sorted"),
    ],
)
async def test_a_migration_that_fails_changes_nothing(kind: Any, fault: Any, text: str) -> None:
    Failing.fault = fault
    bank = kind()
    OneLog(bank, kind())
    await bank.add("ada", 5)
    with pytest.raises(CommandFailedError, match=f"{text}.*stays at version 1"):
        await bank.upgrade()
    assert vars(bank) == {"money": {"ada": 5}, "rows": [[1]], "sorted": {"a": 1}}
    assert (bank.version_in_use, await bank.get("ada")) == (1, 5)
    Failing.fault = lambda bank: None
    assert await bank.upgrade() == 4


async def test_a_failed_upgrade_has_no_effect_when_corrected_code_replays_it() -> None:
    Failing.fault = lambda bank: 1 / 0
    bank, restarted = Failing(), Failing()
    log = OneLog(bank)
    with pytest.raises(CommandFailedError):
        await bank.upgrade()
    await bank.add("ada", 5)
    Failing.fault = lambda bank: None
    for index, payload in enumerate(log.log, 1):
        replay(restarted, payload, index)
    assert (vars(restarted), restarted.version_in_use) == (vars(bank), 1)


def test_a_local_error_in_a_migration_stops_the_replica() -> None:
    def exhaust(bank: Any) -> None:
        raise MemoryError

    Failing.fault = exhaust
    with pytest.raises(Exception, match="MemoryError") as caught:
        replay(Failing(), CallCodec().encode(Call("", 4, {})), 1)
    assert isinstance(caught.value.__cause__, MemoryError)


async def test_a_migration_of_a_map_keeps_its_usage_right() -> None:
    class Upper(Map[str]):
        @migration(version=2)
        def _drop_all(self) -> None:
            self._items = SortedDict(item for item in self._items.items_from() if item[0] == "a")

    store = Upper()
    OneLog(store)
    await store.set_quota(1000)
    for key in "ab":
        await store.put(key, "x")
    await store.upgrade()
    assert store._trioraft_usage() == (47, 1000)


def test_invalid_migrations_are_rejected() -> None:
    with pytest.raises(TypeError, match="begin at version 2"):
        migration(version=1)
    with pytest.raises(TypeError, match="no parameter but `self`"):
        migration(version=2)(lambda self, more: None)  # type: ignore[type-var]
    with pytest.raises(TypeError, match="parameters of the query"):
        query(version=2)(lambda self, who: None).version(1)(lambda self: None)
    with pytest.raises(TypeError, match="into `schema`"):

        class Tables(ReplicatedDatabase):
            @migration(version=2)
            def _change(self) -> None: ...


async def test_a_rolling_upgrade_with_clients() -> None:
    first, third = (type("Bank", (kind,), {}) for kind in (Bank1, Bank3))  # clients check the name
    with trio.fail_after(600):
        async with running_cluster(machine=first) as cluster, connect(cluster) as client:
            old = client.open(1, first)
            await old.add("ada", 1)
            await cluster.nodes[1].group().wait_applied(3)
            await cluster.nodes[1].group().snapshot()  # the others replay from an empty log
            for node_id in cluster.node_ids:
                await cluster.stop(node_id, crash=True)
                cluster.machine = third
                await cluster.start(node_id)
                await old.add("ada", 1)
            member: Any = cluster.nodes[2].machines[1]
            async with connect(cluster) as second:
                new = second.open(1, third)
                await new.add("ada", 1)
                await member.upgrade()
                await new.add("ada", 1)  # sent with the body of version 1, and repeated
            with pytest.raises(VersionError, match="migrated to version 2.*Nothing was changed"):
                await old.add("ada", 1)
            assert await old.get("ada") == 6
            for node_id in cluster.node_ids:
                await cluster.stop(node_id, crash=True)
                await cluster.start(node_id)
            banks = [node.machines[1] for node in cluster.running()]
            await eventually(lambda: all(vars(b) == {"balances": {"ada": 600}} for b in banks))


# --- attributes that the class does not set -------------------------------------------------------


def touch(machine: Any) -> None:
    machine.by_helper = 1


class Lazy(Replicated):
    def __init__(self) -> None:
        self.kept = 0

    @command
    def create(self) -> None:
        self.by_command = self.__private = self.cached
        touch(self)

    @functools.cached_property
    def cached(self) -> int:
        return 1

    @query
    def read(self) -> Any:
        return self.money  # type: ignore[attr-defined]  # reading does not make it known

    @migration(version=2)
    def _drop(self) -> None:
        vars(self).pop("money", None)


class Dynamic(Replicated):
    def __init__(self) -> None:
        self.kept = self.balances = 0

    @command
    def put(self, name: str) -> None:
        setattr(self, name, 1)


async def test_an_attribute_that_nothing_sets_is_reported_until_it_is_dropped(
    caplog: pytest.LogCaptureFixture,
) -> None:
    source, target = Lazy(), Lazy()
    OneLog(source)
    OneLog(target)
    await source.create()
    assert not restore(source, target)._trioraft_warnings()
    assert caplog.text == ""
    vars(source)["money"] = 5
    [warning] = restore(source, target)._trioraft_warnings()
    assert "Lazy no longer sets: 'money'." in warning
    assert f"group 7: {warning}" in caplog.text
    assert restore(target, Lazy()).money == 5, "it stays in snapshots"
    await target.upgrade()
    assert not target._trioraft_warnings()


async def test_with_computed_names_only_a_rename_is_reported() -> None:
    source = Dynamic()
    OneLog(source)
    await source.put("money")
    assert not restore(source, Dynamic())._trioraft_warnings()
    target = Dynamic()
    target.restore(iter(record for record in source.snapshot() if record[0] != "balances"))
    assert "'money'" in target._trioraft_warnings()[0]


# --- testing tools --------------------------------------------------------------------------------


def test_a_local_object_on_both_sides_of_a_migration() -> None:
    assert vars(LocalObject(Bank3()).object) == {"balances": {}}
    local = LocalObject(Bank3(), version=1)
    local.call(local.object.add, "ada", 5)
    with pytest.raises(VersionError, match="needs version 3"):
        local.call(local.object.cents)
    assert local.upgrade(2) == 2
    assert vars(local.object) == {"balances": {"ada": 5}}
    assert local.upgrade() == 3
    assert local.call(local.object.cents) == 500
    with pytest.raises(ConfigError, match="from 1 to 3"):
        local.upgrade(4)
    Failing.fault = lambda bank: 1 / 0
    with pytest.raises(ZeroDivisionError):
        LocalObject(Failing())


class Renamed(Bank1):
    """`add` and `get` were not adapted."""

    @migration(version=2)
    def _rename(self) -> None:
        self.balances = vars(self).pop("money")


class Unordered(Bank1):
    @migration(version=2)
    def _list(self) -> None:
        self.names = list({*"abcdefgh", *self.money})


class NeedsData(Bank1):
    @migration(version=2)
    def _richest(self) -> None:
        self.richest = max(self.money)


ADD = ("add", {"who": "a", "euros": 1})


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "commands", "text"),
    [
        (Renamed, [ADD], r"Renamed.add\(.*no attribute 'money'|queries get\(\)"),
        (Unordered, None, r"Unordered.upgrade\(\).*attribute 'names' would differ"),
        (NeedsData, [ADD], "the migration to version 2, failed: ValueError"),
    ],
)
def test_check_finds_faults_of_migrations(kind: Any, commands: Any, text: str) -> None:
    with pytest.raises(PropertyViolation, match=text):
        check(kind, commands, examples=10)


@pytest.mark.processes
@pytest.mark.slow
def test_check_accepts_correct_migrations() -> None:
    check(Bank3, examples=30)
    check(NeedsData, [ADD, ("upgrade", {}), ADD])


async def test_raft_cluster_supports_migrations() -> None:
    async with raft_cluster(Bank3) as cluster:
        await cluster.object.add("ada", 1)
        await cluster.on(1).upgrade()
        await cluster.object.add("ada", 1)
        assert await cluster.object.cents() == 200

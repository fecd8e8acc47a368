"""The keyword `strict`, and what a command can and cannot do in a strict group."""

from __future__ import annotations

import dataclasses
import json
from collections import defaultdict
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

from tests.support.replicated.kit import OneLog, replay, through_bytes
from trioraft import (
    ApplyContext,
    CommandFailedError,
    Replicated,
    VersionError,
    WireError,
    command,
    migration,
    query,
)
from trioraft.objects import Map, ReplicatedDatabase, SortedDict
from trioraft.replicated import Call, CallCodec, calls_of, is_refusal
from trioraft.replicated._journal import UndoError
from trioraft.replicated._strict import STRICT_CALL
from trioraft.replicated.exchange._deferred import failure_in
from trioraft.replicated.values import Instance
from trioraft.testing import LocalObject


@dataclass
class Account:
    balance: int
    notes: list[str] = field(default_factory=list)


ACTIONS = []


class Plain(Replicated):
    accounts: dict[str, Account]
    tree: SortedDict[str, Account]
    rows: list[Account]

    def __init__(self) -> None:
        self.accounts, self.rows = {"a": Account(1), "b": Account(2)}, [Account(3)]
        self.tree = SortedDict([("a", Account(4)), ("b", Account(5))])

    @command
    def do(self, action: int) -> dict[str, Account] | None:
        return ACTIONS[action](self)

    @query
    def everything(self) -> dict[str, Account]:
        return self.accounts

    @query
    def take(self) -> int:
        return self.rows.pop().balance

    @command
    def later(self, accounts: dict[str, Account]) -> None:
        pass


class Strict(Plain, strict=True):
    pass


def action(function):
    ACTIONS.append(function)
    return len(ACTIONS) - 1


def run(local, function):
    return local.call(local.object.do, action(function))


def trial(machine, function):
    step = CallCodec().encode(Call("do", 1, {"action": action(function)}))
    transactions = calls_of(machine).replica.begin_exchange().transactions
    return failure_in(transactions._try((step,), ApplyContext(7, 1, 1, 1, 0.0))[0])


# --- the keyword ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("base", "members", "strict", "reason"),
    [
        (Map, {}, True, "built-in Map"),
        (ReplicatedDatabase, {"schema": ["CREATE TABLE t (a)"]}, True, "stores its own state"),
        (Replicated, {"save": lambda _: []}, True, "`save` or `load`"),
        (Strict, {"load": lambda *_: None}, None, "`save` or `load`"),
        (Strict, {}, False, "remove strict=False"),
        (Replicated, {}, "yes", "True or False"),
    ],
)
def test_the_keyword_is_rejected_where_it_cannot_hold(base, members, strict, reason):
    with pytest.raises(TypeError, match=reason):
        type("Shop", (base,), members, strict=strict)


def test_a_mixin_keeps_its_own_keyword():
    class Checked:
        def __init_subclass__(cls, strict=False, **rest):
            super().__init_subclass__(**rest)
            cls.is_checked = strict

    class Shop(Replicated, Checked, strict=True):
        pass

    assert (Shop.is_checked, Shop._trioraft_is_strict) == (True, False)


def test_slots_class_defaults_and_properties_are_journaled():
    @attrs.define(slots=True)
    class Shop(Replicated, strict=True):
        items: list[int] = attrs.Factory(list)

        @property
        def same(self):
            return self.items

        @command
        def add(self, item: int) -> None:
            self.same.append(item)
            if item < 0:
                raise ValueError(item)

    local = LocalObject(Shop())
    local.call(local.object.add, 1)
    with pytest.raises(ValueError, match="-1"):
        local.call(local.object.add, -1)
    assert local.object.items == [1]


# --- inside a command ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("function", "facts"),
    [
        (lambda self: self.rows.append(self.accounts["a"]), "Account that is in the state twice"),
        (lambda self: self.tree.update(c=self.tree["a"]), "'tree'.* twice"),
        (lambda self: setattr(self, "again", self.accounts), "'again'.* dict .*twice"),
        (lambda self: self.rows.append(self.tree), "SortedDict .*twice"),
        (lambda self: self.rows.append(self.rows), "'rows'.* twice"),
        (lambda self: self.accounts.update(c=defaultdict(int)), "'accounts'.*defaultdict"),
        (lambda self: self.accounts.update({object(): 1}), "'accounts'.*object"),
        (lambda self: setattr(self.tree["a"], "balance", 2**70), "'tree'.*64 bits"),
        (lambda self: setattr(self, "total", 2**70), "'total'.*64 bits"),
        (lambda self: setattr(self, "total", Decimal(1)), "annotate 'total'"),
        (lambda self: self.rows[0].notes.append({1}), "'rows'.*set"),
        (lambda self: self.accounts["a"].notes.append("\ud800"), "'accounts'.*surrogate"),
        (lambda self: setattr(self, "moved", vars(self).pop("accounts")), "annotate 'moved'"),
    ],
)
def test_a_value_that_cannot_be_stored_fails_its_command(function, facts):
    local = LocalObject(Strict())
    with pytest.raises(WireError, match=facts):
        run(local, function)
    assert vars(local.object) == vars(Plain())


@pytest.mark.parametrize(
    ("name", "keys"),
    [("tree", iter), ("accounts", iter), ("accounts", reversed), ("accounts", lambda d: d.keys())],
)
def test_a_change_of_keys_during_an_iteration_fails(name, keys):
    def rename(self):
        items = getattr(self, name)
        for key in keys(items):
            items[key.upper()] = items.pop(key)

    local = LocalObject(Strict())
    with pytest.raises(RuntimeError, match=f"'{name}'.* changed size"):
        run(local, rename)
    assert vars(local.object) == vars(Plain())


@pytest.mark.parametrize("key", [1, None])
def test_keys_of_another_type_are_undone(key):
    def replace(self):
        self.tree["a"].balance = 0
        self.tree.clear()
        self.tree[key] = Account(1)
        raise ValueError("late")

    local = LocalObject(Strict())
    with pytest.raises(ValueError, match="late"):
        run(local, replace)
    assert vars(local.object) == vars(Plain())


def test_a_failed_undo_is_not_a_result():
    class Key(int):
        is_broken = False

        def __hash__(self):
            assert not self.is_broken
            return 1

    def add(self):
        self.accounts[Key()] = Account(0)
        Key.is_broken = True
        raise ValueError("late")

    with pytest.raises(UndoError, match="cannot be undone"):
        run(LocalObject(Strict()), add)


def test_a_key_that_changes_its_hash_is_undone():
    @dataclass(unsafe_hash=True)
    class Key:
        n: int

    def add(self):
        self.accounts[key := Key(1)] = Account(0)
        key.n = 2
        del self.accounts["a"]
        raise ValueError("late")

    local = LocalObject(Strict())
    with pytest.raises(ValueError, match="late"):
        run(local, add)
    assert [*local.object.accounts.items()] == [*Plain().accounts.items()]


def test_libraries_see_a_dict_and_get_no_originals():
    @dataclass
    class Wrapper:
        accounts: dict[str, Account]

    class Report(pydantic.BaseModel):
        accounts: dict[str, Account]

    def use(self):
        Report(accounts=self.accounts).accounts["a"].balance = 9
        seen.append(json.dumps(self.accounts, default=lambda each: each.balance))
        seen.append(dataclasses.asdict(Wrapper(self.accounts))["accounts"]["b"])
        raise ValueError("late")

    local, seen = LocalObject(Strict()), []
    with pytest.raises(ValueError, match="late"):
        run(local, use)
    assert seen == ['{"a": 9, "b": 2}', {"balance": 2, "notes": []}]
    assert local.object.accounts == Plain().accounts


@pytest.mark.parametrize(
    "bypass",
    [
        lambda accounts: msgspec.convert(accounts, dict[str, Any])["a"].notes.append("x"),
        lambda accounts: msgspec.convert(accounts, dict[str, Account])["a"].notes.append("x"),
        lambda accounts: dict.get(accounts, "a").notes.append("x"),
        lambda accounts: bool(dict.get(accounts, "a")),
        lambda accounts: defaultdict(list, accounts) == accounts,
    ],
)
def test_c_code_that_reads_the_storage_of_a_dict_cannot_reach_the_originals(bypass):
    local = LocalObject(Strict())
    with pytest.raises(Exception, match=r"pass dict\(self"):
        run(local, lambda self: bypass(self.accounts))
    assert local.object.accounts == Plain().accounts


def test_c_code_works_on_a_copy_of_a_dict():
    def use(self):
        msgspec.convert(dict(self.accounts), dict[str, Any])["a"].notes.append("x")
        raise ValueError("late")

    local = LocalObject(Strict())
    with pytest.raises(ValueError, match="late"):
        run(local, use)
    assert local.object.accounts == Plain().accounts


def test_a_dict_that_is_no_longer_an_attribute_is_released():
    local = LocalObject(Strict())
    run(local, lambda self: self.accounts["a"].notes.clear())
    assert local.object._trioraft.replica.journal._fronts
    run(local, lambda self: delattr(self, "accounts"))
    assert not local.object._trioraft.replica.journal._fronts


def test_a_top_level_dict_is_a_result_and_an_argument():
    def use(self):
        self.accounts["a"].balance += 1
        self.context.call_later(1, Plain.later, self.accounts)
        self.accounts["b"].balance += 1
        return self.accounts

    local, expected = LocalObject(Strict()), {"a": Account(2), "b": Account(3)}
    assert run(local, use) == expected
    assert type(found := local.call(local.object.everything)) is dict
    assert found == expected


def test_nothing_outside_refers_to_the_state():
    local, kept = LocalObject(Strict()), []
    run(local, lambda self: kept.extend([self.accounts["a"], self.rows[0]]))
    for account in kept:
        account.balance = 99
    assert vars(local.object) == vars(Plain())


@pytest.mark.parametrize("name", ["accounts", "tree"])
def test_only_the_values_that_are_used_are_copied(name, monkeypatch):
    def fill(self):
        getattr(self, name).update({str(key): Account(key) for key in range(2000)})

    local, copied = LocalObject(Strict()), []
    run(local, fill)
    read = Instance.other_attributes  # each kind of copy calls it
    monkeypatch.setattr(
        Instance, "other_attributes", lambda *each: copied.append(each[1]) or read(*each)
    )
    run(local, lambda self: getattr(self, name)["7"].notes.append("x"))
    assert trial(local.object, lambda self: getattr(self, name).pop("8").notes.clear()) is None
    local.object.snapshot()
    assert {account.balance for account in copied} == {7, 8}


def test_the_history_of_deletes_is_bounded():
    local = LocalObject(Strict())
    for _ in range(50):
        run(local, lambda self: self.accounts.update(a=self.accounts.pop("a")))
    (front,) = local.object._trioraft.replica.journal._fronts.values()
    assert len(front._history or ()) <= 20


class Woken:
    def __init__(self):
        self.topics = []

    def notify(self, _index, topic, _mark):
        self.topics.append(topic)


def test_timers_messages_and_notifications_are_undone():
    def act(self, topic):
        self.context.set_timer(topic, 1, Plain.later, {})
        self.context.send(2, Plain.later, {}).on_error(Plain.later, {})
        self.context.notify(topic)

    def fail(self):
        self.context.cancel_timer("kept")
        act(self, "lost")
        raise ValueError("late")

    local = LocalObject(Strict())
    calls = calls_of(local.object)
    calls.replica.parking = Woken()
    with pytest.raises(ValueError, match="late"):
        run(local, fail)
    assert calls.state.exchange is None
    run(local, lambda self: act(self, "kept"))
    before = calls.state.exchange.freeze()
    with pytest.raises(ValueError, match="late"):
        run(local, fail)
    assert calls.state.exchange.freeze() == before
    assert ([*calls.state.exchange.timers.ids], calls.state.exchange.channels.backlog) == (
        ["kept"],
        1,
    )
    assert calls.state.exchange.senders
    assert calls.replica.parking.topics == ["kept"]


# --- becoming strict -----------------------------------------------------------------------------


def fail_late(self):
    self.accounts["a"].balance += 10
    raise KeyError("late")


async def test_the_error_says_whether_changes_stay():
    plain, strict = Plain(), Strict()
    OneLog(plain), OneLog(strict)
    with pytest.raises(CommandFailedError, match=r"earlier changes stay.*strict=True") as caught:
        await plain.do(action(fail_late))
    assert caught.value.text == "'late'"
    with pytest.raises(CommandFailedError) as caught:
        await strict.do(action(fail_late))
    assert "stay" not in str(caught.value)
    assert (plain.accounts["a"].balance, strict.accounts["a"].balance) == (11, 1)


@pytest.mark.parametrize(("level", "balance"), [(4, 11), (5, 1)])
def test_the_entry_decides_and_not_the_keyword(level, balance):
    for machine in (Plain(), Strict()):
        calls_of(machine).state.level = level
        replay(machine, CallCodec().encode(STRICT_CALL), 1)
        assert is_refusal(replay(machine, CallCodec().encode(call_of(fail_late)), 2))
        assert machine.accounts["a"].balance == balance


def call_of(function):
    return Call("do", 1, {"action": action(function)})


async def test_an_upgrade_names_a_value_that_could_not_be_undone():
    machine = Strict()
    OneLog(machine)
    unsupported = call_of(lambda self: self.rows.append(defaultdict(int)))
    replay(machine, CallCodec().encode(unsupported), 1)
    with pytest.raises(CommandFailedError, match=r"'rows'.*defaultdict"):
        await machine.upgrade()
    assert not calls_of(machine).state.is_strict


@pytest.mark.parametrize("is_converted", [True, False])
async def test_an_upgrade_names_keys_that_calls_could_no_longer_reach(is_converted):
    class Orders(Replicated, strict=True):
        by_id: dict[UUID, int]

        def __init__(self):
            self.by_id = {UUID(int=1) if is_converted else str(UUID(int=1)): 1}

    machine = Orders()
    OneLog(machine)
    if is_converted:
        await machine.upgrade()
    else:
        with pytest.raises(CommandFailedError, match=r"'by_id'.* UUID.*migration"):
            await machine.upgrade()
    assert calls_of(machine).state.is_strict == is_converted


async def test_snapshots_store_whether_a_group_is_new_or_strict():
    def restored(machine, kind=Strict):
        twin = kind()
        twin.restore(through_bytes(machine.snapshot()))
        return calls_of(twin).replica.is_new, calls_of(twin).state.is_strict

    machine = Strict()
    OneLog(machine)
    assert restored(Plain()) == (False, False)
    calls_of(machine).state.level = 4
    assert restored(machine) == (True, False)
    calls_of(machine).state.level = 5
    await machine.later({})
    assert restored(machine) == restored(machine, Plain) == (False, True)

    class Custom(Plain):
        def save(self):
            return []

    with pytest.raises(VersionError, match=r"group is strict.*`save`"):
        restored(machine, Custom)
    with pytest.raises(VersionError, match="group is strict"):
        replay(Custom(), CallCodec().encode(STRICT_CALL), 1)


# --- trials in all classes -----------------------------------------------------------------------


@pytest.mark.parametrize("strict", [True, None])
@pytest.mark.parametrize("fails", [True, False])
async def test_a_migration_changes_values_in_place_once_or_never(strict, fails):
    class Newer(Plain, strict=strict):
        @migration(version=2)
        def _double(self):
            for account in [*self.tree.values(), *self.accounts.values(), *self.rows]:
                account.balance *= 2
            self.renamed = vars(self).pop("accounts")
            assert not fails

        renamed: dict[str, Account]

    machine = Newer()
    OneLog(machine)
    await machine.later({})
    if fails:
        with pytest.raises(CommandFailedError, match="Nothing was changed"):
            await machine.upgrade()
        assert vars(machine) == vars(Plain())
    else:
        assert await machine.upgrade() == 2
        accounts = [*machine.renamed.values(), *machine.rows, *machine.tree.values()]
        assert [each.balance for each in accounts] == [2, 4, 6, 8, 10]


def test_a_query_step_changes_nothing_in_a_strict_group():
    machine, step = LocalObject(Strict()).object, CallCodec().encode(Call("take", 0, {}))
    transactions = calls_of(machine).replica.begin_exchange().transactions
    assert not is_refusal(transactions._try((step,), ApplyContext(7, 1, 1, 1, 0.0))[0])
    assert machine.rows == Plain().rows


def test_a_trial_aborts_on_a_value_that_it_cannot_copy():
    machine = Plain()
    machine.counts = defaultdict(int)
    failure = trial(machine, lambda self: self.counts.update(a=1))
    assert failure.class_name == "TransactionAbortedError"
    assert "'counts'" in failure.text
    assert "defaultdict" in failure.text
    assert not machine.counts


def test_an_earlier_view_does_not_decide_a_trial():
    machine = Plain()
    machine.tree = SortedDict([("a", defaultdict(int))])
    machine.snapshot()
    assert "defaultdict" in trial(machine, lambda self: self.tree["a"].update(n=1)).text


def test_a_trial_keeps_a_shared_value_of_a_sorted_dict_shared():
    machine = Plain()
    machine.tree["c"] = machine.rows[0]
    assert trial(machine, lambda _: None) is None
    assert machine.tree["c"] is machine.rows[0]


@pytest.mark.parametrize(("level", "balance"), [(4, 0), (5, 4)])
def test_an_old_trial_replays_as_it_ran(level, balance):
    machine = Plain()
    calls_of(machine).state.level = level
    trial(machine, lambda self: setattr(self.tree["a"], "balance", 0))
    assert machine.tree["a"].balance == balance


def test_a_view_does_not_split_an_index_of_records():
    @dataclass
    class Ledger:
        accounts: list[Account]

        def __post_init__(self):
            self.by_balance = {each.balance: each for each in self.accounts}

    machine = Plain()
    machine.ledger = Ledger([Account(1)])
    with pytest.raises(WireError, match=r"'ledger'.* twice"):
        machine.snapshot()


def test_a_view_shares_the_values_of_a_built_in_type():
    class Tagged(Map):
        def __init__(self):
            super().__init__()
            self.tags = SortedDict([("a", ["old"])])

    local = LocalObject(Tagged())
    local.call(local.object.put, "a", [1])
    view, twin = local.object.snapshot(), Tagged()
    local.object.tags["a"].append("new")
    local.object._items["a"][0].append("only a test does this")
    twin.restore(through_bytes(view))
    assert (twin.tags["a"], len(twin._items["a"][0])) == (["old"], 2)

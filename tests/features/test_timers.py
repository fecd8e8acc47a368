"""The schedules that break naive timers, messages and two-phase commit.

Each runs twice: as it is, and with the bug that it is meant to find. Its check must then fail.
"""

import contextlib

import pytest
import trio

from tests.support.exchange.kit import Account, Group, encode, restored, settle
from tests.support.manager.cluster import running_cluster
from trioraft import Replicated, VersionError, command, step
from trioraft.manager.courier._checking import Checker
from trioraft.replicated import Call, _atomic, _checking, _replicated
from trioraft.replicated.exchange import Exchange, _channels, _entries, _transactions

pytestmark = pytest.mark.parametrize("has_bug", [False, True], ids=["correct", "planted"])


def verdict(has_bug):
    """Wrap the check of a schedule."""
    return pytest.raises(AssertionError) if has_bug else contextlib.nullcontext()


@pytest.fixture
def plant(has_bug, monkeypatch):
    return monkeypatch.setattr if has_bug else lambda *_, **__: None


@pytest.fixture
def groups():
    return Group(1, Account), Group(2, Account)


def accept_any_number(exchange, at, source, birth, key, previous, **rest):
    exchange.channels.accept(source, birth, key, _channels.Position(*previous))
    return _entries._deliver(exchange, at, source, birth, key, previous, **rest)


# --- timers and messages --------------------------------------------------------------------------


async def test_the_leader_dies_before_its_timer_is_due(plant, has_bug):
    async with running_cluster(machine=Account) as cluster:
        leader, set_timer = await cluster.leader(), Exchange.set_timer

        def set_on_leader(exchange, *arguments):
            if exchange._machine is leader.group().machine:
                set_timer(exchange, *arguments)

        plant(Exchange, "set_timer", set_on_leader)
        await leader.group().machine.add_later("bonus", 1, 5)
        await cluster.crash(leader.node_id)
        account = (await cluster.leader()).group().machine
        await trio.sleep(3)
        balance = await account.get()
    with verdict(has_bug):
        assert balance == 15


def test_a_new_member_replays_the_log(groups, plant, has_bug):
    one, two = groups
    one.call("pay", 2, 5)
    settle(one, two)
    send = Exchange.send

    def send_while_applying(exchange, *arguments):
        two.call("add", 5)
        return send(exchange, *arguments)

    plant(Exchange, "send", send_while_applying)
    one.machine = Account()
    for call, context in one.log:
        one.machine.apply(call, context)
        for delivery in one.deliveries(two):  # as if it led, with entries still to apply
            two.entry("deliver", **delivery)
    with verdict(has_bug):
        assert two.ask("get") == 15


def test_a_new_leader_delivers_again(groups, plant, has_bug):
    one, two = groups
    plant(_entries, "_ENTRIES", _entries._ENTRIES | {"deliver": accept_any_number})
    one.call("pay", 2, 5)
    two.entry("deliver", **one.deliveries(two)[0])
    one.machine = restored(one.machine)  # the response was lost with the leader
    settle(one, two)
    with verdict(has_bug):
        assert two.ask("get") == 15


def test_a_recovered_source_gives_a_number_twice(groups, plant, has_bug):
    one, two = groups
    plant(_channels, "crc32", lambda *_: 0)
    one.call("pay", 2, 1)
    settle(one, two)
    earlier = restored(one.machine)
    one.call("pay", 2, 20)
    settle(one, two)
    one.machine = earlier
    one.call("pay", 2, 300)
    one.deliver(two)
    assert two.ask("get") == 31
    with verdict(has_bug):
        assert one.exchange.channels.backlog == 1, "dropped, but never applied"


class Other(Replicated):
    @command
    def missing(self): ...


class Asking(Account):
    @command
    def ask(self):
        self.context.send(2, Other.missing).on_error(Account.note, 0)


async def test_the_target_lacks_the_command(plant, has_bug):
    async def resolve_blindly(*_):
        return encode(Call("missing", 1, {}))

    plant(Checker, "resolve", resolve_blindly)
    async with running_cluster(nodes=1, groups=2, machine=Asking) as cluster:
        source, target = (cluster.nodes[1].group(id) for id in (1, 2))
        await source.machine.ask()
        await trio.sleep(1)
        found = target.failure, [each[1] for each in source.machine.failures]
    with verdict(has_bug):
        assert found == (None, ["VersionError"])


# --- transactions ---------------------------------------------------------------------------------


def test_the_decision_is_slow_to_reach_a_participant(groups, plant, has_bug):
    one, two = groups

    def give_up(exchange, at):
        if (lock := exchange.transactions.locked()) and at.time > lock.time + 10:
            exchange.transactions.decide(at, lock.coordinator, lock.key, False)

    plant(_entries, "_ENTRIES", _entries._ENTRIES | {"tick": give_up})
    one.begin(7, (one, "add", -5), (two, "add", 5))
    one.deliver(two)
    two.deliver(one)
    two.time += 86_400
    two.entry("tick")
    settle(one, two)
    with verdict(has_bug):
        assert (one.ask("get"), two.ask("get")) == (5, 15)


def test_a_query_comes_between_the_commits_of_two_groups(groups, plant, has_bug):
    one, two = groups
    plant(_replicated, "encode_locked", lambda _: two.machine._trioraft_query("get", {}))
    one.begin(7, (one, "add", -5), (two, "add", 5))
    one.deliver(two)
    two.deliver(one)
    first = one.ask("get")
    try:
        second = two.ask("get")
    except VersionError:  # locked, so the caller waits
        settle(one, two)
        second = two.ask("get")
    with verdict(has_bug):
        assert (first, second) == (5, 15)


def test_a_prepare_arrives_after_its_abort_is_forgotten(groups, plant, has_bug, monkeypatch):
    one, two = groups
    monkeypatch.setattr(_transactions, "_OUTCOMES_MAX", 1)
    plant(_entries, "_ENTRIES", _entries._ENTRIES | {"deliver": accept_any_number})
    one.begin(7, (one, "add", -5), (two, "add", 5))
    one.entry("abort", key=7, reason="too slow")
    prepare, decide = one.deliveries(two)
    two.entry("deliver", **decide)
    settle(one, two)
    one.begin(8, (one, "add", 0), (two, "add", 0))
    settle(one, two)
    two.entry("deliver", **prepare)
    settle(one, two)
    with verdict(has_bug):
        assert two.lock is None


async def test_two_callers_name_the_groups_in_opposite_order(plant, has_bug):
    plant(_atomic, "sorted", list, raising=False)
    plant(_checking, "pairwise", lambda _: ())
    results = []
    async with running_cluster(nodes=1, groups=2, machine=Account) as cluster:
        manager = cluster.nodes[1].up
        ada, bob = (manager.open(id, Account) for id in (1, 2))
        assert (await ada.add(0), await bob.add(0)) == (10, 10)

        async def transfer(source, target):
            results.append(await manager.atomically(step(source.add, -1), step(target.add, 1)))

        with trio.move_on_after(2):  # before a coordinator gives up
            async with trio.open_nursery() as nursery:
                nursery.start_soon(transfer, ada, bob)
                nursery.start_soon(transfer, bob, ada)
    with verdict(has_bug):
        assert len(results) == 2

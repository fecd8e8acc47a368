"""`raft_cluster`, `simulate` and `check` with timers, messages and transactions."""

from __future__ import annotations

import random
from contextlib import suppress
from typing import Any

import pytest
import trio

import trioraft
from tests.support.testing import programs
from tests.support.testing.bugs import (
    in_this_process,  # noqa: F401  # a fixture
    messages_run_twice,
    participants_always_abort,
)
from tests.support.testing.programs import Account, Shop, Stock
from trioraft import ConfigError, TransactionAbortedError, step
from trioraft.objects import Queue
from trioraft.replicated import Replicated
from trioraft.replicated.exchange import Exchange, _entries, _exchange
from trioraft.replicated.exchange._timers import Timers
from trioraft.testing import PropertyViolation, RaftCluster, check, raft_cluster, simulate

SHOP = {"shop": Shop, "stock": Stock}
BANK = {1: Account, 2: Account}


async def test_named_groups_exchange_messages_and_keep_their_timers() -> None:
    async with raft_cluster({**SHOP, 7: Queue[str]}) as cluster:
        assert await cluster.open("stock").get() == 3
        await cluster.open(7).put("a")
        for id in range(4):
            await cluster.open("shop", Shop).order(id)
        await cluster.delivered()
        assert [cluster.on(node, "stock").left for node in cluster.node_ids] == [0, 0, 0]
        assert cluster.on(2).orders == {0: "open", 1: "open", 2: "open", 3: "SoldOutError"}
        await cluster.restart()
        await cluster.fast_forward(800)
        assert cluster.on(3, "shop").orders[0] == "open"
        await cluster.fast_forward(100)
        assert cluster.on(3, "shop").orders[0] == "expired"
        assert cluster.failures == []
        with pytest.raises(ConfigError, match="to open 'mail', pass its class"):
            cluster.open("mail")
        with pytest.raises(RuntimeError, match="node 1 has no replica of group 'mail'"):
            cluster.on(1, "mail")
    assert cluster.reached["messages applied"] == 4
    assert cluster.reached["timers fired"] == 3


async def test_later_groups_and_other_clients_are_recorded() -> None:
    async with raft_cluster({"ada": Account}) as cluster:
        bob = await cluster.client.create_group("bob", Account, replicas=1)
        async with trioraft.connect(["node-1:1"], cluster_id="test", network=cluster.network) as c:
            ada = c.open("ada", Account)
            assert await ada.get() == 100
            assert await c.atomically(step(ada.add, 1), step(c.open("bob", Account).add, -1))
        assert await bob.get() == 99
        await cluster.client.delete_group("bob")
        await cluster.object.pay(bob._trioraft.group.id, 5)
        await cluster.delivered()
        (failure,) = cluster.failures
        assert failure.startswith("message add() to group")
    assert [[call.name for call in each.asked] for each in cluster.histories.values()] == [
        ["get", "pay"],
        ["get"],
    ]


async def test_messages_that_never_end_are_no_violation() -> None:
    async with raft_cluster(Account, groups=2) as cluster:
        cluster.network.set_delay(0.02)
        await cluster.object.echo(1, 2)
    assert cluster.reached["messages applied"] > 5


async def test_a_full_backlog_is_no_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    async with raft_cluster(BANK) as cluster:
        await cluster.object.pay(2, 1)
        await cluster.delivered()
        with monkeypatch.context() as patched:
            patched.setattr(Exchange, "messages_load", 1)
            with pytest.raises(trioraft.BusyError):
                await cluster.object.pay(2, 1)
            await cluster.settle()


async def use_bank(cluster: RaftCluster[Account], rng: random.Random) -> None:
    for _ in range(4):
        one, other = rng.sample(cluster.objects, 2)
        with suppress(TransactionAbortedError):
            await cluster.atomically(step(one.add, 5), step(other.add, -5), step(other.get))
        await one.get()
        await rng.choice([one.pay, one.pay_later])(rng.choice(cluster.group_ids), rng.randrange(9))
        await trio.sleep(rng.random())


async def check_total(cluster: RaftCluster[Account]) -> None:
    await cluster.fast_forward(1000)
    assert sum([await each.get() for each in cluster.objects]) == 200


@pytest.mark.time_limit(600)
@pytest.mark.parametrize("seeds", [1, pytest.param(50, marks=pytest.mark.slow)])
def test_a_bank_passes_under_faults(seeds: int) -> None:
    report = simulate(
        {"ada": Account, 2: Account}, use_bank, verify=check_total, seeds=seeds, clients=3
    )
    assert report.reached["transactions"] == 12 * seeds
    assert report.reached["messages applied"] == 12 * seeds


def test_simulate_reports_a_failure_of_verify() -> None:
    async def add(cluster: RaftCluster[Account], _: random.Random) -> None:
        await cluster.open(2).add(1)

    with pytest.raises(AssertionError, match="201") as found:
        simulate(BANK, add, verify=check_total, seeds=1, clients=1)
    assert "To replay" in found.value.__notes__[-1]


# --- planted bugs ---------------------------------------------------------------------------------


def queries_pass_locks(patch: pytest.MonkeyPatch) -> None:
    query = Replicated.query

    def unlocked(self: Replicated, question: Any) -> Any:
        return self._trioraft_query(*question) if question[0] == "get" else query(self, question)

    def delay_decisions(exchange: Exchange, _source: int, _key: str, message: Any, _: Any) -> bool:
        return message[0] != "decide" or exchange.applying > exchange.last_index + 3

    patch.setattr(Replicated, "query", unlocked)
    patch.setattr(_entries, "_may_accept", delay_decisions)


def commands_pass_locks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Exchange, "refusal", lambda *_: None)


def messages_are_dropped(patch: pytest.MonkeyPatch) -> None:
    advance = Exchange.advance

    def drop(self: Exchange, at: Any) -> None:
        if (item := self.line.get(at.index)) and item[0] == "message":
            self.leave(at.index)
        advance(self, at)

    patch.setattr(Exchange, "advance", drop)


def timers_are_early(patch: pytest.MonkeyPatch) -> None:
    add = Timers.add
    patch.setattr(Timers, "add", lambda self, timer: add(self, timer._replace(due=timer.due - 1)))


@pytest.mark.parametrize(
    "plant, name",
    [
        (queries_pass_locks, "answers of queries"),
        (participants_always_abort, "transactions are atomic"),
        (commands_pass_locks, "transactions are isolated|steps repeat their trial"),
        (messages_run_twice, "messages are applied once: group 2 applied add"),
        (messages_are_dropped, "messages are applied once: 1 messages of group 1"),
        (timers_are_early, "timers fire once"),
    ],
)
async def test_planted_bugs_are_found(
    plant: Any, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def keep_calling(method: Any, *arguments: Any) -> None:
        while not has_ended.is_set():
            await method(*arguments)

    has_ended = trio.Event()
    plant(monkeypatch)
    with pytest.raises(PropertyViolation, match=name):
        async with raft_cluster(BANK) as cluster:
            ada, bob = cluster.objects
            await ada.pay_later(2, 1)
            await bob.add(0)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keep_calling, ada.add, 0)
                nursery.start_soon(keep_calling, bob.get)
                await cluster.atomically(step(ada.add, 5), step(bob.add, -5))
                await bob.get()  # certainly begins after the transaction has returned
                has_ended.set()
            await cluster.fast_forward(1)


async def test_a_stuck_line_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trioraft.testing.cluster._cluster._SETTLE_SECONDS", 5)
    monkeypatch.setattr(_exchange, "LINE_MAX", 0)
    with pytest.raises(PropertyViolation, match="waits for:\ngroup 1: message 1 to group 2"):
        async with raft_cluster(BANK) as cluster:
            await cluster.object.pay(2, 1)


async def test_a_message_that_makes_replicas_diverge_is_found() -> None:
    with pytest.raises(PropertyViolation, match="'left' of the object on node 1 differs"):
        async with raft_cluster({"shop": Shop, "stock": programs.RandomStock}) as cluster:
            await cluster.object.order(1)


@pytest.mark.parametrize(
    "program, options, text",
    [
        ({}, {}, "at least one group"),
        ({"a": lambda: Stock()}, {}, "needs a Replicated class"),  # noqa: PLW0108  # not a class
        ({1: Stock()}, {}, "needs a class or a factory"),
        ({-1: Stock}, {}, "by its name, or by an id"),
        (BANK, {"groups": 2}, "add the other groups to the dict"),
    ],
)
def test_invalid_groups_are_rejected(program: Any, options: Any, text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        simulate(program, use_bank, **options)


# --- check ----------------------------------------------------------------------------------------


ORDER = [("order", {"id": 1})]


@pytest.mark.real
@pytest.mark.usefixtures("in_this_process")
@pytest.mark.parametrize(
    "kind, commands, text",
    [
        (programs.RandomMessage, [("order", {})], r"order\(\).*the messages that it sends would"),
        (programs.RandomTimer, [("wake", {})], r"wake\(\).*its timers would"),
        (programs.RandomHandler, ORDER, r"RandomHandler.close\(id=1\)"),
        (programs.RandomExpiry, ORDER, r"RandomExpiry.close\(id=1\)"),
        (programs.Appending, [("add", {"item": 1})], "make `load` replace all state"),
        (
            {"shop": Shop, "stock": programs.RandomStock},
            [("shop", *ORDER[0])],
            r"RandomStock.take\(count=1\).*attribute 'left'",
        ),
    ],
)
def test_check_finds_nondeterminism(kind: Any, commands: Any, text: str) -> None:
    with pytest.raises(PropertyViolation, match=text):
        check(kind, commands)


@pytest.mark.real
@pytest.mark.usefixtures("in_this_process")
def test_check_accepts_a_program_whose_messages_never_end() -> None:
    commands = [(1, "echo", {"here": 1, "there": 2}), ("shop", *ORDER[0])]
    check({**SHOP, 1: Account, 2: Account}, commands)


@pytest.mark.real
@pytest.mark.usefixtures("in_this_process")
def test_check_generates_commands_for_each_class(capsys: pytest.CaptureFixture[str]) -> None:
    check(SHOP, examples=10)
    assert "no command changed" not in capsys.readouterr().err


def test_check_needs_the_group_of_each_command() -> None:
    with pytest.raises(ConfigError, match=r"one of the groups \['shop', 'stock'\]"):
        check(SHOP, ORDER)

"""Each kind of object as most programs use it: in a named group on three nodes, from a client."""

from decimal import Decimal

import pytest
import trio

import trioraft
from tests.support.client.kit import connect
from tests.support.manager.placement import placing, settle
from trioraft import command, query, step
from trioraft.objects import (
    Counter,
    Election,
    Lock,
    LockTakenError,
    Map,
    Queue,
    Semaphore,
    Set,
)


class Account(trioraft.Replicated, strict=True):
    declared_errors = (ValueError,)
    balance: Decimal

    def __init__(self):
        self.balance = Decimal()

    @command
    def add(self, amount: Decimal) -> Decimal:
        self.balance += amount
        if self.balance < 0:
            raise ValueError("overdrawn")
        self.context.notify("balance")
        return self.balance

    @command
    def pay(self, to: str, amount: Decimal) -> None:
        self.balance -= amount
        self.context.send(to, Account.add, amount)

    @command
    def pay_later(self, delay: float, to: str, amount: Decimal) -> None:
        self.context.call_later(delay, Account.pay, to, amount)

    @query
    def at_least(self, amount: Decimal) -> Decimal:
        if self.balance < amount:
            raise trioraft.NotYet("balance")
        return self.balance


class Seats(Semaphore):
    def __init__(self):
        super().__init__(2)


@pytest.fixture
async def nodes(seed):
    kinds = [Account, Counter, Election, Lock, Map, Queue, Seats, Set]
    placement = trioraft.PlacementConfig(objects=kinds, directory=[1, 2, 3])
    async with placing(3, seed=seed, placement=lambda _: placement) as nodes:
        yield nodes


@pytest.fixture
async def cluster(nodes):
    async with connect(nodes) as cluster:
        yield cluster


async def crash_leader(nodes, name):
    group = await nodes.running()[0].up.find_group(name)
    await nodes.crash((await nodes.leader(group.id)).node_id)


async def test_replicas_are_spread_over_zones(seed):
    def in_zone(node_id):
        return trioraft.PlacementConfig(
            objects=[Map], directory=[1, 3, 4], zone="aabc"[node_id - 1]
        )

    async with placing(4, seed=seed, placement=in_zone) as nodes, connect(nodes) as cluster:
        await settle(nodes)
        for name in "xy":
            await cluster.create_group(name, Map)
        assert {group.nodes for group in await cluster.list_groups()} == {(1, 3, 4), (2, 3, 4)}


async def test_leaders_are_spread_over_nodes(monkeypatch, seed):
    monkeypatch.setattr("trioraft.manager.placement._leaders.INTERVAL", 5)
    monkeypatch.setattr("trioraft.manager.placement._leaders._CHECK", 1)
    config = trioraft.PlacementConfig(objects=[Map], directory=[1, 2, 3], even_leaders=True)
    async with placing(3, seed=seed, placement=lambda _: config) as nodes:
        first = nodes.nodes[1]
        groups = [first.group((await first.up.create_group(name, Map)).id) for name in "xyz"]
        for group in groups:
            if (leader := await nodes.leader(group.id)) is not first:
                await leader.group(group.id).transfer_leadership(1)
        assert all(group.is_leader for group in groups)
        while {group.status().leader for group in groups} != {1, 2, 3}:
            await trio.sleep(1)


async def test_calls_apply_once_although_the_leader_crashes(nodes, cluster):
    account, results = await cluster.create_group("ada", Account), []

    async def deposit():
        for _ in range(3):
            results.append(await account.add(Decimal(1)))  # noqa: PERF401  # tasks share it

    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(deposit)
        await account.at_least(Decimal(1))
        await crash_leader(nodes, "ada")
        assert len(results) < 15
    assert sorted(results) == [*range(1, 16)]


async def test_a_timer_and_its_message_survive_a_power_cut(nodes, cluster):
    ada, bob = [await cluster.create_group(name, Account) for name in ("ada", "bob")]
    await ada.add(Decimal("2.50"))
    await ada.pay_later(2, "bob", Decimal("1.10"))
    await nodes.crash(1, 2, 3)
    await nodes.start()
    assert await bob.at_least(Decimal(1)) == Decimal("1.10")
    assert await ada.at_least(Decimal()) == Decimal("1.40")


async def test_a_users_test_cluster_skips_to_a_timer(raft_cluster, seed):
    async with raft_cluster({"ada": Account, "bob": Account}, seed=seed) as cluster:
        await cluster.open("ada", Account).pay_later(86_400, "bob", Decimal(3))
        await cluster.fast_forward(86_400)
        assert await cluster.open("bob", Account).at_least(Decimal()) == 3


async def test_a_dead_node_is_replaced(seed):
    config = trioraft.PlacementConfig(objects=[Counter], directory=[1, 2, 3], replace_after=10)
    async with (
        placing(4, seed=seed, placement=lambda _: config) as nodes,
        connect(nodes) as cluster,
    ):
        visits = await cluster.create_group("visits", Counter)
        await visits.add(5)
        await nodes.crash(dead := (await cluster.list_groups())[0].nodes[0])
        while {*(await cluster.list_groups())[0].nodes} != {1, 2, 3, 4} - {dead}:
            await trio.sleep(1)
        assert await visits.get() == 5


async def test_transactions_are_atomic_and_a_failed_message_is_kept(cluster):
    ada, bob = [await cluster.create_group(name, Account) for name in ("ada", "bob")]
    await ada.add(Decimal(3))
    steps = step(bob.add, Decimal(2)), step(ada.add, Decimal(-2))
    assert [*await cluster.atomically(*steps)] == [2, 1]
    with pytest.raises(ValueError, match="overdrawn"):
        await cluster.atomically(*steps)
    assert [await each.at_least(Decimal()) for each in (bob, ada)] == [2, 1]

    names = await cluster.create_group("names", Map)
    with pytest.raises(trioraft.ConditionFailedError):
        await cluster.atomically(steps[0], step(names.put_if, "ada", 1, 7).or_abort())

    await ada.pay("bob", Decimal(-5))
    await trio.sleep(1)
    (letter,) = await cluster.list_dead_letters("ada")
    assert letter.reason.text == "overdrawn"
    await bob.add(Decimal(7))
    await cluster.retry_dead_letters("ada", "all")
    await trio.sleep(1)
    assert (await cluster.list_dead_letters("ada"), await bob.at_least(Decimal())) == ([], 4)


async def test_a_watch_sees_expiring_and_ephemeral_keys(cluster):
    prices = await cluster.create_group("prices", Map[Decimal])
    changes = prices.watch()
    await changes.start()
    async with prices.ephemeral("milk", Decimal(2), ttl=10):
        await prices.put("tea", Decimal("1.10"), ttl=1)
        seen = [await anext(changes) for _ in range(3)]
    seen.append(await anext(changes))
    expected = [("milk", 2), ("tea", Decimal("1.10")), ("tea", None), ("milk", None)]
    assert [(change.key, change.value) for change in seen] == expected


async def test_counters_sets_and_shards_are_created_used_and_deleted(cluster):
    visits = await cluster.create_group("visits", Counter)
    assert [await visits.add(5), await visits.reset(), await visits.get()] == [5, 5, 0]
    online = await cluster.create_group("online", Set)
    assert [await online.add("ada"), await online.add("ada")] == [True, False]
    await cluster.delete_group("online")
    assert [group.name for group in await cluster.list_groups()] == ["visits"]
    carts = await cluster.create_sharded_map("carts", shards=2)
    for key in "abcd":
        await carts.put(key, key.upper())
    assert [await carts.get(key) for key in "abcd"] == [*"ABCD"]


async def test_a_lock_has_one_holder_and_serves_its_waiters_in_order(cluster):
    locks, grants = await cluster.create_group("locks", Lock), []

    async def wait(name):
        async with locks.hold("door") as token:
            grants.append((token, name))

    async with trio.open_nursery() as nursery, locks.hold("door") as first:
        with pytest.raises(LockTakenError):
            await locks.acquire("door", timeout=0.1)
        for name in "abc":
            nursery.start_soon(wait, name)
            await trio.sleep(0.1)
        assert grants == []
    assert [name for token, name in sorted(grants) if token > first] == [*"abc"]


async def test_a_semaphore_has_its_slots_and_an_election_rising_tokens(cluster):
    seats = await cluster.create_group("seats", Seats)
    async with seats.hold("bus") as one, seats.hold("bus") as two:
        assert {one.place, two.place} == {0, 1}
        with pytest.raises(LockTakenError):
            await seats.acquire("bus", timeout=0.1)
    election, tokens = await cluster.create_group("election", Election), []
    for _ in range(2):
        async with election.lead("reports") as term:
            tokens.append(term.token)
    assert tokens[0] < tokens[1]


async def test_a_job_is_queued_once_and_runs_again_if_it_fails(cluster):
    mails = await cluster.create_group("mails", Queue[str])
    for _ in range(2):
        await mails.put("welcome", id="ada")
    with pytest.raises(OSError):
        async with mails.work():
            raise OSError
    async with mails.work() as job:
        assert (job.id, job.body) == ("ada", "welcome")
    with pytest.raises(trio.TooSlowError), trio.fail_after(1):
        await mails.take()

"""The features of objects, at the coordinator and at a participant of a prepared transaction."""

from decimal import Decimal

import pytest
import trio

import trioraft
from tests.support.atomic.kit import Account, Order, Wallet, deposit, put, two_nodes
from tests.support.atomic.prepared import hold, lock_of, pair, prepared, results, still_wait
from tests.support.client.kit import connect
from tests.support.manager.cluster import eventually
from tests.support.plugins.clocks import Gate
from trioraft import command, query, step
from trioraft.group import driver_of
from trioraft.group._pending import transaction_id
from trioraft.objects import (
    AcquireTimeoutError,
    Counter,
    Election,
    LeaseLostError,
    Lock,
    Map,
    Queue,
    Semaphore,
    Set,
)
from trioraft.objects._watch import LEADER_TIMEOUT, Watch
from trioraft.replicated import Call, calls_of, lock_in

CALLERS = pytest.mark.parametrize("caller", ["client", "member"])


class ThreadAccount(Account):
    blocking = True


class ThreadMap(Map):
    blocking = True


# --- read barriers --------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [Account, ThreadAccount])
async def test_a_barrier_waits_for_the_outcome(commits, kind):
    async def read(group):
        index = await group.read_barrier()
        return group.machine.money, index > locked_at[group]

    async with pair(kind) as (world, _):
        async with prepared(world, commits, deposit):
            locked_at = {one: one.status().last_index for one in map(world.replica, (1, 2))}
            await still_wait(reads := [world.start(read, group) for group in locked_at])
        assert await results(reads) == [(10 + 5 * commits, True)] * 2


async def test_a_barrier_waits_for_a_commit_that_runs_in_a_thread():
    class Slow(ThreadAccount):
        @command
        def add(self, amount):
            if (
                self.context.group_id == 2
                and calls_of(self).state.exchange.transactions.is_committing
            ):
                gate.wait()
            self.money += amount

    gate = Gate()
    async with pair(Slow) as (world, _):
        async with prepared(world, True, deposit):
            index = world.replica(2).status().applied_index
        await gate.reached.wait()
        wait = driver_of(world.replica(2)).requests.wait_unlocked
        calls = [world.start(wait, index, trio.current_time())]
        try:
            await still_wait(calls)
        finally:
            gate.set()
        assert await results(calls) > [index]
        assert world.replica(2).machine.money == 15


async def test_a_barrier_does_not_wait_for_the_next_transaction(commits):
    async with two_nodes(*[Account] * 4) as world:
        await hold(world.replica(4), 1000)
        async with prepared(world, commits, deposit):
            world.start(world.client.atomically, *map(deposit, world.objects[::3]))
            await eventually(lambda: world.replica(1).status().pending["queued"])
            await still_wait(calls := [world.start(world.replica(1).read_barrier)])
        assert [*map(type, await results(calls))] == [int]
        assert lock_of(world.replica(1)).awaited == 4


async def test_a_barrier_times_out_and_names_the_transaction(commits):
    async with pair(Account) as (world, _), prepared(world, commits, deposit):
        calls = [world.start(world.replica(group_id).read_barrier) for group_id in (1, 2)]
        await still_wait(calls, world.cluster.config.forward_timeout - 0.1)
        causes = "vote of group 3", "decision of group 1"
        for error, cause in zip(await results(calls), causes, strict=True):
            assert isinstance(error, trioraft.BusyError)
            assert transaction_id(lock_of(world.replica(1)).key) in str(error)
            assert cause in str(error)


# --- watches --------------------------------------------------------------------------------------


async def keys(watch, count):
    return [(await anext(watch)).key for _ in range(count)]


@pytest.mark.parametrize(
    ("kind", "caller"), [(Map, "client"), (Map, "new"), (Map, "member"), (ThreadMap, "member")]
)
async def test_a_watch_begins_at_once_and_misses_nothing(commits, kind, caller):
    async with pair(kind, caller) as (world, stores), connect(world.cluster) as new:
        for store in stores:
            await store.put("before", 1)
        if caller == "new":
            stores = [new.open(group_id, kind) for group_id in (1, 2)]
        async with prepared(world, commits, put):
            watches = [store.watch() for store in stores]
            with trio.fail_after(1):
                for store in stores:
                    watches.append(started := store.watch())
                    assert await started.start() == 1
                    assert await keys(store.watch(after=0), 1) == ["before"]
            await still_wait(writes := [world.start(store.put, "own", 1) for store in stores])
        await results(writes)
        for watch in watches:
            assert await keys(watch, 1 + commits) == ["step"] * commits + ["own"]


@CALLERS
async def test_a_watch_may_start_at_a_version_that_the_transaction_returns(commits, caller):
    async with pair(Map, caller) as (world, stores):
        async with prepared(world, commits, put):
            starts = [world.start(store.watch(after=1).start) for store in stores]
            await still_wait(starts, LEADER_TIMEOUT + 1)
        for result in await results(starts):
            assert result == 1 if commits else isinstance(result, trioraft.ConfigError)


async def test_a_step_does_not_overtake_the_start_of_a_watch(monkeypatch):
    async def ask_slowly(*arguments):
        await trio.sleep(1)
        return await ask(*arguments)

    ask = Watch._ask
    monkeypatch.setattr(Watch, "_ask", ask_slowly)
    async with two_nodes(Account, Map) as world:
        ada, store = world.objects
        watch = store.watch()
        await world.client.atomically(deposit(ada), put(store))
        assert await watch.start() == 0


@CALLERS
async def test_a_key_expires_after_the_lock_and_watchers_stay_out_of_the_line(commits, caller):
    async with pair(Map, caller) as (world, stores):
        for store in stores:
            await store.put("brief", 1, ttl=2)
        calls = [world.start(anext, store.watch("brief", after=1)) for store in stores]
        async with prepared(world, commits, put):
            await trio.sleep(3)
            calls += [world.start(store.get, "brief") for store in stores]
            await still_wait(calls, LEADER_TIMEOUT)
            assert [world.replica(id).status().pending["queued"] for id in (1, 2)] == [0, 0]
        assert await results(calls) == [(2 + commits, "brief", None)] * 2 + [None] * 2


# --- queries and streams --------------------------------------------------------------------------


class Leased(Account):
    @query(level="lease")
    def by_lease(self) -> int:
        return self.money


@CALLERS
async def test_queries_wait_and_none_is_blamed_for_a_missing_notification(commits, caller, caplog):
    config = trioraft.GroupConfig(lease_reads=True)
    async with pair(Leased, caller, group_config=config) as (world, accounts):
        parked = [world.start(each.reaches, 100) for each in accounts]
        await trio.sleep(0.1)
        async with prepared(world, commits, deposit):
            names = "get", "at_follower", "by_lease"
            reads = [world.start(getattr(each, name)) for each in accounts for name in names]
            await still_wait(reads + parked, 11)
            assert [await each.peek() for each in accounts] == [10, 10]
        assert await results(reads) == [10 + 5 * commits] * 6
        for each in accounts:
            await each.add(100)
        assert await results(parked) == [110 + 5 * commits] * 2
        assert "was not woken" not in caplog.text


@CALLERS
async def test_a_follower_of_changes_is_woken_by_the_outcome(commits, caller):
    async def follow(account, seen):
        shown = 0
        while True:
            shown = await account.wait_change(shown)
            seen.append(await account.peek())

    async with pair(Account, caller) as (world, accounts):
        async with prepared(world, commits, deposit):
            for account, seen in zip(accounts, sightings := ([], []), strict=True):
                world.start(follow, account, seen)
            await trio.sleep(1)
            assert [{*seen} for seen in sightings] == [{10}] * 2
            counts = [*map(len, sightings)]
        await trio.sleep(0.5)
        for seen, count in zip(sightings, counts, strict=True):
            assert seen[count:][-1] == 10 + 5 * commits


async def test_raw_calls_do_not_run_and_streams_do_not_wait(commits):
    async with pair(Account) as (world, accounts):
        async with prepared(world, commits, deposit):
            for group in map(world.replica, (1, 2)):
                call, index = Call("add", 1, {"amount": 1}), group.status().last_index
                with trio.fail_after(1):
                    session = await group.open_session()
                    answers = [await group.propose(call), await session.propose(call)]
                    answers.append(await group.read(["get", {}]))
                    assert None not in map(lock_in, answers)
                    assert (await anext(group.tail(index + 2))).command == call
                    tail = world.client.tail(group.id, after=index + 1)
                    assert (await anext(tail)).command == call
                    assert (await anext(group.changes())).leader == group.leader
        assert [await each.get() for each in accounts] == [10 + 5 * commits] * 2


# --- built-in types -------------------------------------------------------------------------------

BUILT_IN = {
    # The class, its step, a call, and that call's result after an abort and after a commit.
    "Counter.add": (Counter, ("add", 5), ("add", 1), 1, 6),
    "Counter.reset": (Counter, ("add", 5), ("reset",), 0, 5),
    "Set.add": (Set, ("add", "a"), ("add", "a"), True, False),
    "Set.scan": (Set, ("add", "a"), ("scan",), ([], None), (["a"], None)),
    "Map.get_many": (Map, ("put", "a", 1), ("get_many", ["a"]), {}, {"a": 1}),
    "Map.write_if": (Map, ("put", "a", 1), ("write_if", {"a": 0}, {"b": 1}), 1, None),
    "Queue.put_new": (Queue, ("put", 1, 0, "a"), ("put_new", 1, 0, "a"), "a", None),
}


@pytest.mark.parametrize("name", BUILT_IN)
async def test_a_call_of_a_built_in_type_follows_the_transaction(commits, name):
    kind, (stepped, *given), (called, *arguments), *expected = BUILT_IN[name]
    async with pair(kind) as (world, objects):
        async with prepared(world, commits, lambda each: step(getattr(each, stepped), *given)):
            calls = [world.start(getattr(each, called), *arguments) for each in objects]
            await still_wait(calls)
        assert await results(calls) == [expected[commits]] * 2


@CALLERS
async def test_a_new_quota_does_not_fail_the_commit(commits, caller):
    async with pair(Map, caller) as (world, stores):
        async with prepared(world, commits, put):
            calls = [world.start(store.set_quota, 0) for store in stores]
            await still_wait(calls := calls + [world.start(store.quota) for store in stores])
        found = await results(calls)
        assert found[:2] == [None] * 2
        assert [bool(quota["used"]) for quota in found[2:]] == [commits] * 2
        assert [(await store.quota())["limit"] for store in stores] == [0, 0]


@CALLERS
async def test_workers_keep_their_jobs_and_get_only_committed_ones(commits, caller):
    async def work(queue, seconds):
        async with queue.work(lease=6) as job:
            await trio.sleep(seconds)
        return job.body, job.attempt

    async with pair(Queue, caller) as (world, queues):
        for queue in queues:
            await queue.put("first")
        busy = [world.start(work, queue, 3) for queue in queues]
        await trio.sleep(0.5)
        idle = [world.start(work, queue, 0) for queue in queues]
        async with prepared(world, commits, lambda queue: step(queue.put, "step")):
            await still_wait(busy + idle, 4)
        assert await results(busy) == [("first", 1)] * 2
        for queue in queues:
            await queue.put("last")
        assert await results(idle) == [("step" if commits else "last", 1)] * 2


class Single(Semaphore):
    def __init__(self):
        super().__init__(1)


@pytest.mark.parametrize("kind", [Lock, Single, Election])
async def test_a_holder_stops_before_its_slot_is_given_away(commits, kind):
    async def hold(slots, name, ttl, seconds, timeout=None):
        enter = slots.lead if kind is Election else slots.hold
        async with enter(name, ttl=ttl, timeout=timeout):
            assert (slots, name) not in inside
            inside.add((slots, name))
            try:
                await trio.sleep(seconds)
            finally:
                inside.remove((slots, name))
        return name

    def start(*arguments):
        return [world.start(hold, slots, *arguments) for slots in objects]

    inside = set()
    async with pair(kind) as (world, objects):
        lasting, brief = start("lasting", 9, 10), start("brief", 2, 100)
        await eventually(lambda: len(inside) == 4)
        waiters = start("brief", 2, 0)
        async with prepared(world, commits, lambda slots: step(slots.holders)):
            hasty = start("free", 100, 0, 1)
            await still_wait(lasting + waiters, 4)
            assert {*map(type, await results(brief))} == {LeaseLostError}
            for error in await results(hasty):
                assert isinstance(error, AcquireTimeoutError)
                assert "transaction" in str(error)
        assert await results(waiters) == ["brief"] * 2
        assert [await slots.holders("free") for slots in objects] == [{}, {}]
        await trio.sleep(4)
        assert await results(lasting) == ["lasting"] * 2


# --- upgrades -------------------------------------------------------------------------------------


@CALLERS
async def test_a_migration_converts_the_outcome(commits, caller):
    async with pair(Wallet, caller) as (world, wallets):
        async with prepared(world, commits, deposit):
            await still_wait(calls := [world.start(each.upgrade) for each in wallets])
        assert await results(calls) == [2, 2]
        assert [await each.add(0) for each in wallets] == [1000 + 500 * commits] * 2


@CALLERS
async def test_the_first_typed_call_records_its_fields_in_line(commits, caller):
    async with pair(Account, caller) as (world, accounts):
        async with prepared(world, commits, deposit):
            await still_wait(calls := [world.start(one.pay, Order(Decimal(1))) for one in accounts])
        assert await results(calls) == [Order(Decimal(9 + 5 * commits))] * 2


@CALLERS
async def test_a_group_becomes_strict_only_after_the_commit(commits, caller, monkeypatch):
    class Loose(trioraft.Replicated):
        def __init__(self):
            self.money = 10

        @command
        def add(self, amount: int) -> int:
            self.money += amount
            return self.money

    async with pair(Loose, caller) as (world, accounts):
        states = [calls_of(world.replica(group_id).machine).state for group_id in (1, 2)]
        async with prepared(world, commits, deposit):
            monkeypatch.setattr(Loose, "_trioraft_is_strict", True)  # as after a deploy
            await still_wait(calls := [world.start(each.upgrade) for each in accounts])
            assert [each.is_strict for each in states] == [False] * 2
        assert await results(calls) == [1, 1]
        assert [each.is_strict for each in states] == [True] * 2
        assert [await each.add(0) for each in accounts] == [10 + 5 * commits] * 2

"""Where a watch starts, what wakes it, and when it can resume."""

from __future__ import annotations

import random
from typing import Any

import pytest
import trio

from tests.support.objects.kit import changes_of
from tests.support.replicated.kit import OneLog, through_bytes
from trioraft import NotLeaderError
from trioraft.client._group import RemoteGroup
from trioraft.objects import ChangesLostError, Map, _history, calls_of
from trioraft.testing import raft_cluster


@pytest.fixture
def short_history(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, limit in {"CHANGES_MAX": 8, "LOOSE_MAX": 5, "RANGES_MAX": 4}.items():
        monkeypatch.setattr(_history, name, limit)


@pytest.mark.parametrize("number", range(4))
async def test_a_resumed_watch_misses_nothing(short_history: None, number: int) -> None:
    rng, store, changes = random.Random(number), Map[int](), list[Any]()
    log, rescued = OneLog(store), 0
    prefixes = ["", "a", "a/", "ab", "m/", "é", "z" * 70 + "1", "z" * 70 + "2", "never"]
    calls_of(store).state.level = 2
    for step in range(120):
        if step == 15:
            calls_of(store).state.level = 3
        if step % 10 == 0:
            busy = rng.sample(prefixes[1:-1], 2)
        if step == 60:
            store._trioraft_end_history(1000, is_committed=True)
        key = f"{rng.choice(busy)}{rng.randrange(9)}"
        changes.append((await store.put(key, step), key, step))
        if step % 7 == 0:
            store.restore(through_bytes(store.snapshot()))
        for _ in range(3):
            after, prefix = rng.choice(changes[-40:])[0], rng.choice(prefixes)
            is_old = after < store._changes.first()[0] - 1
            try:
                seen = await changes_of(store, prefix=prefix, after=after)
            except ChangesLostError:
                assert is_old
            else:
                assert seen == [c for c in changes if c[0] > after and c[1].startswith(prefix)]
                rescued += is_old
        if step >= 60:
            with pytest.raises(ChangesLostError):
                await anext(store.watch("never", after=500))
    assert rescued > 30
    assert (len(log.log), store._trioraft_warnings()) == (120, ())
    assert len(store._trioraft_evicted[1]) <= 4


async def test_an_older_level_stores_nothing_new(short_history: None) -> None:
    store = Map[int]()
    OneLog(store)
    calls_of(store).state.level, names = 2, {*vars(store)}
    for number in range(20):
        await store.put("a", number)
    assert ({*vars(store)}, store._changes[20]) == (names, ("a", 19))


async def test_a_watch_covers_the_changes_since_its_creation() -> None:
    async with raft_cluster(Map) as cluster:
        await cluster.object.put("a", 0)
        await cluster.settle()
        await cluster.on(cluster.leader).put("a", 1)  # the followers may not have applied it yet
        watches = [store.watch() for store in (cluster.object, *map(cluster.on, (1, 2, 3)))]
        await trio.sleep(0.1)
        await cluster.object.put_many({"a": 2, "b": 3})
        await trio.sleep(1)
        for watch in watches:
            assert await watch.start() == 2
            assert (await anext(watch), watch.position) == ((3, "a", 2), 3)


@pytest.mark.parametrize("is_client", [False, True])
async def test_a_parked_watch_sleeps_through_other_keys(
    short_history: None, monkeypatch: pytest.MonkeyPatch, is_client: bool
) -> None:
    monkeypatch.setattr(_history, "_is_untouched", lambda *_: False)
    reads, check = [], _history._check_position
    monkeypatch.setattr(_history, "_check_position", lambda *args: reads.append(check(*args)))
    async with raft_cluster(Map) as cluster:
        watch = (cluster.object if is_client else cluster.on(2)).watch("quiet/")
        await watch.start()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(anext, watch)
            await trio.sleep(0.1)
            reads.clear()
            for number in range(30):
                await cluster.object.put("busy", number)
            assert not reads
            await trio.sleep(11)
            assert watch.position == 30
            await cluster.object.put("quiet/a", 1)
        assert watch.position == 31


async def test_one_watcher_expires_a_key_for_all() -> None:
    async with raft_cluster(Map, nodes=1) as cluster, trio.open_nursery() as nursery:
        store = cluster.on(1)
        for number in range(20):
            nursery.start_soon(anext, store.watch(f"other/{number}"))
        await trio.sleep(1)
        watch = store.watch("a")
        await store.put("a", 1, ttl=2)
        began, index = trio.current_time(), await store.wait_change(0)
        assert [(await anext(watch)).value for _ in range(2)] == [1, None]
        assert 1.9 < trio.current_time() - began < 2.5
        assert await store.wait_change(0) - index <= 3
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_leader", [False, True])
async def test_a_member_that_is_cut_off_reports_it(is_leader: bool) -> None:
    async with raft_cluster(Map) as cluster:
        await cluster.object.put("a", 0)
        await cluster.settle()
        node = cluster.leader if is_leader else cluster.leader % 3 + 1
        other = cluster.on(node % 3 + 1)
        lonely, healthy = cluster.on(node).watch(after=1), other.watch(after=1)
        await lonely.start()
        cluster.network.isolate(node)
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(anext, healthy)
            with trio.fail_after(20), pytest.raises(NotLeaderError, match="iterate again"):
                await anext(lonely)
            assert trio.current_time() - began >= 10
            await other.put("a", 1)
        cluster.network.heal_all()
        assert await anext(lonely) == (2, "a", 1)


@pytest.mark.parametrize("has_started", [False, True])
async def test_short_waits_on_a_member_that_is_cut_off_add_up(has_started: bool) -> None:
    async def poll(times: int) -> None:
        for _ in range(times):
            with trio.move_on_after(1):
                await anext(watch)

    async with raft_cluster(Map) as cluster:
        await cluster.object.put("a", 0)
        await cluster.settle()
        node = cluster.leader if has_started else cluster.leader % 3 + 1
        watch = cluster.on(node).watch(after=1)
        if has_started:
            await watch.start()
        cluster.network.isolate(node)
        await poll(9)
        with pytest.raises(NotLeaderError, match="iterate again"):
            await poll(10)
        await poll(9)
        cluster.network.heal_all()


@pytest.mark.parametrize("outage", [0, 12])
async def test_a_client_does_not_overtake_its_own_watch(
    monkeypatch: pytest.MonkeyPatch, outage: float
) -> None:
    wait = RemoteGroup.wait

    async def slow_wait(*arguments: Any) -> bytes | None:
        await trio.sleep(0.1 + outage)
        return await wait(*arguments)

    monkeypatch.setattr(RemoteGroup, "wait", slow_wait)
    async with raft_cluster(Map, nodes=1) as cluster:
        store = cluster.object
        await store.put("a", 0)
        watch = store.watch()
        await store.put("a", 1)
        assert await watch.start() == 1
        assert await anext(watch) == (2, "a", 1)
        assert not calls_of(store).caller.prior_reads

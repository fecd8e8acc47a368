"""Waiting in line for locks: order, cost, timeouts, dead waiters, and clients without tickets."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import pytest
import trio
import trio.testing

from tests.support.client.kit import connect
from tests.support.manager.levels import nodes
from tests.support.objects.kit import NodeKilledError, ObjectCluster, locks
from tests.support.replicated.kit import OneLog, through_bytes
from trioraft import ConfigError, Replicated, command
from trioraft.manager._clock import NodeClock
from trioraft.objects import (
    AcquireTimeoutError,
    Election,
    Lock,
    ReentryError,
    Semaphore,
    _lines,
    calls_of,
)
from trioraft.objects._acquiring import _Request
from trioraft.testing import raft_cluster

TTL = 4.0


async def entries(cluster: ObjectCluster) -> int:
    return await (await cluster.leader()).group().read_barrier()


async def use(lock: Any, owner: str, order: list[str], seconds: float = 0.0) -> None:
    async with lock.hold(ttl=TTL, owner=owner):
        order.append(owner)
        await trio.sleep(seconds)


async def is_free(lock: Any, timeout: float = 0) -> bool:
    with suppress(AcquireTimeoutError):
        async with lock.hold(ttl=TTL, timeout=timeout):
            return True
    return False


@asynccontextmanager
async def dying(cluster: ObjectCluster, callers: int) -> AsyncIterator[None]:
    """Let callers on node 1 hold or wait for the lock, and kill that node after the block."""

    async def hold(lock: Lock) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(callers):
                nursery.start_soon(use, lock, "dead", [], 1000)

    async def run() -> None:
        with suppress(NodeKilledError):
            await cluster.run_in(1, hold)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
        await trio.sleep(0.2)
        yield
        await cluster.kill(1)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("make", [Lock, partial(Semaphore, 2)])
async def test_waiters_are_served_in_order_for_three_entries_each(make: Any) -> None:
    order: list[str] = []
    owners = [str(number) for number in range(20)]
    async with locks(make) as (cluster, lock), connect(cluster) as client:
        objects = [lock, cluster.object(2), client.open(1, type(lock))]
        for each in objects:
            assert await is_free(each)  # opens the session
        before = await entries(cluster)
        async with trio.open_nursery() as nursery:
            for number, owner in enumerate(owners):
                nursery.start_soon(
                    use, objects[number % 3], owner, order, 1.0 if number < 2 else 0.1
                )
                await trio.sleep(0.03)
            assert (await lock.waiters())[-18:] == owners[2:]
        assert order == owners
        assert await entries(cluster) - before <= 3 * len(owners)
        await cluster.check_replicas()
        assert (lock._trioraft_lines, lock._trioraft_tickets) == ({}, 0)
        assert calls_of(lock).replica.local._times == {}


async def test_idle_waiters_write_nothing_and_leave_together() -> None:
    async with locks() as (cluster, lock), cluster.object(2).hold(ttl=90):
        async with trio.open_nursery() as nursery:
            for _ in range(50):
                nursery.start_soon(use, lock, "idle", [])
            await trio.sleep(1)
            before = await entries(cluster)
            await trio.sleep(15)
            assert await entries(cluster) == before
            nursery.cancel_scope.cancel()
        assert await entries(cluster) <= before + 2
        assert await lock.waiters() == []


@pytest.mark.parametrize("callers", [1, 20])
async def test_one_attempt_gets_the_lock_of_a_dead_process_after_one_period(callers: int) -> None:
    async with locks() as (cluster, _):
        async with dying(cluster, callers):
            began = trio.current_time()
        await trio.sleep_until(began + 0.7 * TTL)
        assert not await is_free(cluster.object(2))
        await trio.sleep_until(began + 1.25 * TTL)
        assert await is_free(cluster.object(3))


@pytest.mark.parametrize("holder_dies", [True, False])
async def test_dead_waiters_cost_one_period_and_live_ones_keep_their_order(
    holder_dies: bool,
) -> None:
    order: list[str] = []
    async with locks() as (cluster, _), trio.open_nursery() as nursery:
        lock = cluster.object(3)
        for node_id in (1, 2, 3):
            assert await is_free(cluster.object(node_id))  # opens the session
        if not holder_dies:
            nursery.start_soon(use, lock, "holder", [], 1.0)
            await trio.sleep(0.1)
        async with dying(cluster, 20):
            for number in range(10):
                nursery.start_soon(use, cluster.object(2 + number % 2), str(number), order)
                while str(number) not in await lock.waiters():
                    await trio.sleep(0.01)
        before = await entries(cluster)
        await trio.sleep(1.25 * TTL)
        assert order, "the first live waiter has the lock"
        await trio.sleep(1)
        assert order == [*map(str, range(10))]
        assert await entries(cluster) - before <= 2 * 10 + 15  # an answer each would add 8
        assert await lock.waiters() == []


async def test_short_waits_get_past_a_dead_line() -> None:
    async with locks() as (cluster, _):
        async with dying(cluster, 5):
            began = trio.current_time()
        while not await is_free(cluster.object(3), timeout=0.3):
            assert trio.current_time() < began + 1.25 * TTL + 0.5


async def test_a_waiter_that_was_cut_off_joins_again() -> None:
    order: list[str] = []
    async with locks() as (cluster, lock):
        async with trio.open_nursery() as nursery:
            async with cluster.object(2).hold():
                nursery.start_soon(use, lock, "slow", order)
                await trio.sleep(0.1)
                nursery.start_soon(use, cluster.object(3), "next", order, 3)
                await trio.sleep(0.1)
                cluster.network.isolate(1)
            await trio.sleep(TTL)
            cluster.network.heal_all()
        assert order == ["next", "slow"]


async def test_a_jump_of_the_wall_clock_frees_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    follow = NodeClock.follow_wall_clock

    def jump(clock: NodeClock) -> None:
        follow(clock)
        clock.wall.offset += 10**9

    class Dated(Lock):
        @command
        def now(self) -> float:
            return self.context.time

    async with locks(Dated) as (cluster, lock), trio.open_nursery() as nursery, lock.hold(ttl=60):
        nursery.start_soon(use, cluster.object(3), "waiter", order := [])
        before = await lock.now()
        monkeypatch.setattr(NodeClock, "follow_wall_clock", jump)
        await trio.sleep(2)
        assert await lock.now() > before + 10**5
        assert not await is_free(cluster.object(2))
        assert (order, await lock.waiters()) == ([], ["waiter"])


async def test_ages_start_again_when_a_snapshot_is_restored() -> None:
    lock = Lock()
    OneLog(lock)
    calls_of(lock).replica.clock = trio.current_time
    for key in (1, 2):
        await lock._trioraft_acquire("", str(key), key, TTL, True, None)
    await trio.sleep(TTL)
    lock.restore(through_bytes(lock.snapshot()))
    assert (await lock.waiters(), calls_of(lock).replica.unknown) == (["2"], [])
    await trio.sleep(1.25 * TTL - 0.1)
    assert (await lock._trioraft_turn("", 2, False))["overdue"] == []
    await trio.sleep(0.2)
    assert (await lock._trioraft_turn("", 2, False))["overdue"] == [(0, 1)]


async def test_a_timeout_limits_the_wait_but_not_the_block() -> None:
    async with locks() as (cluster, lock), cluster.object(2).hold(timeout=0.5):
        assert not await is_free(lock)  # opens the session
        for timeout in (0, 0.5, 3):
            began = trio.current_time()
            with pytest.raises(AcquireTimeoutError, match=f"within {timeout} s: others hold it"):
                async with lock.hold(timeout=timeout):
                    pytest.fail("the lock has two holders")
            assert timeout <= trio.current_time() - began < timeout + 0.1
            assert await lock.waiters() == []
        cluster.network.isolate(1)
        began = trio.current_time()
        with pytest.raises(AcquireTimeoutError, match="check that it has a leader"):
            async with lock.hold("another", timeout=0):
                pytest.fail("there is no quorum")
        assert trio.current_time() - began == pytest.approx(3, abs=0.1)


@pytest.mark.parametrize("timeout", [-1, float("nan"), "1", True])
async def test_a_bad_timeout_is_rejected(timeout: Any) -> None:
    with pytest.raises(ConfigError, match="timeout must be a number of seconds"):
        async with Election().lead(timeout=timeout):
            pass


async def test_reentry_is_an_error_only_where_it_would_hang() -> None:
    async with locks(partial(Semaphore, 2)) as (cluster, member), connect(cluster) as client:
        for semaphore in (member, client.open(1, Semaphore)):
            async with trio.open_nursery() as nursery, semaphore.hold(), semaphore.hold():
                with pytest.raises(ReentryError, match="already holds Semaphore ''"):
                    async with semaphore.hold():
                        pass
                assert not await is_free(semaphore)
                async with semaphore.hold("another"):
                    nursery.start_soon(use, semaphore, "child", order := [])
                    await trio.sleep(0.1)
            assert order == ["child"]


async def test_callers_beyond_the_limit_of_tickets_still_get_the_lock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_lines, "TICKETS_MAX", 2)
    order: list[str] = []
    async with locks() as (_, lock):
        async with trio.open_nursery() as nursery:
            for number in range(6):
                nursery.start_soon(use, lock, str(number), order, 0.3)
            await trio.sleep(0.2)
            assert len(await lock.waiters()) == 2
        assert len(order) == 6


async def test_an_eviction_passes_the_checks_of_the_test_cluster() -> None:
    async with raft_cluster(Lock) as cluster:
        assert await cluster.object._take("", "dead", 1, 1.0, [])
        assert await is_free(cluster.object, timeout=2)


async def test_a_subclass_keeps_its_own_name_waiters() -> None:
    class Mixin(Replicated):
        def waiters(self) -> str:
            return "mine"

    class Mine(Lock, Mixin):
        pass

    assert Mine().waiters() == "mine"


# --- clients and groups without lines -------------------------------------------------------------


async def use_without_ticket(lock: Any, owner: str, order: list[str], seconds: float = 0.0) -> None:
    """Hold the lock by the protocol of feature level 2."""
    request = _Request(lock, "", owner, TTL)
    assert await request._wait_unordered(until_level=float("inf"))
    order.append(owner)
    await trio.sleep(seconds)
    await lock._leave("", request.key)


@pytest.mark.parametrize("busy, other", [(use, use_without_ticket), (use_without_ticket, use)])
async def test_callers_with_and_without_tickets_take_turns(busy: Any, other: Any) -> None:
    order: list[str] = []

    async def loop(lock: Lock) -> None:
        while True:
            await busy(lock, "busy", order, 0.2)

    async with locks() as (cluster, lock), trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(loop, cluster.object(2))
        await trio.sleep(0.5)
        order.clear()
        with trio.fail_after(3):
            async with trio.open_nursery() as others:
                for _ in range(2):
                    others.start_soon(other, lock, "other", order)
        assert order.count("busy") <= 6
        nursery.cancel_scope.cancel()


async def test_a_caller_without_a_ticket_gets_past_a_dead_line_without_polling() -> None:
    async with locks() as (cluster, _):
        async with dying(cluster, 5):
            pass
        before = await entries(cluster)
        with trio.fail_after(2.5 * TTL + 1):
            await use_without_ticket(cluster.object(3), "old", [])
        assert await entries(cluster) - before <= 6


async def test_a_shared_ticket_that_was_abandoned_is_skipped() -> None:
    async with locks() as (_, lock):
        async with lock.hold():
            assert await lock._take("", "gone", 1, TTL, []) is None
        assert await is_free(lock, timeout=_lines.SHARED_SECONDS + 0.1)


async def test_waiters_get_in_line_when_the_feature_level_rises() -> None:
    order: list[str] = []
    async with nodes(new=[1, 2], old=[3], machine=Lock) as cluster:
        one, two = (cluster.nodes[node_id].group().machine for node_id in (1, 2))
        async with trio.open_nursery() as nursery, one.hold(ttl=60):
            nursery.start_soon(use, two, "waiter", order)
            assert not await is_free(two)
            assert not await is_free(two, timeout=0.5)
            assert vars(one).keys() == {"_places", "_taken"}
            await cluster.quit(3, crash=True)
            await cluster.start(3)
            await trio.sleep(5)
            assert await one.waiters() == ["waiter"]
        assert order == ["waiter"]

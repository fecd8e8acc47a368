"""What idle workers of a `Queue` cost, how soon they get a job, and how they retry one."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from decimal import Decimal
from itertools import pairwise
from typing import Any

import pytest
import trio

from tests.support.replicated.kit import OneLog
from trioraft import ConfigError, GroupConfig, command, connect
from trioraft.objects import Job, Queue
from trioraft.objects._dispatch import LogClock
from trioraft.replicated._replica import ObjectReplica
from trioraft.testing import raft_cluster


@pytest.fixture
def runs(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the queries that replicas run."""
    counts, run = Counter[str](), ObjectReplica.run

    def count(calls: ObjectReplica, body: Any, arguments: Any, context: Any, *rest: Any) -> Any:
        counts["queries"] += context is None
        return run(calls, body, arguments, context, *rest)

    monkeypatch.setattr(ObjectReplica, "run", count)
    return counts


@asynccontextmanager
async def workers(queues: Iterable[Queue[Any]]) -> AsyncIterator[list[float]]:
    """Let each worker take one job, and keep it. Yield the times at which they got one."""
    times: list[float] = []

    async def take(queue: Queue[Any]) -> None:
        await queue.take(3600.0)
        times.append(trio.current_time())

    async with trio.open_nursery() as nursery:
        for queue in queues:
            nursery.start_soon(take, queue)
        await trio.sleep(1)
        yield times
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("how", ["due", "delayed", "expired"])
async def test_a_job_costs_the_same_with_many_idle_workers(how: str, runs: Counter[str]) -> None:
    async with raft_cluster(Queue, config=GroupConfig()) as cluster:
        queue, began = cluster.object, trio.current_time()
        await queue.counts()
        if how == "expired":
            await queue.put("x")
            began = trio.current_time()
            await queue.take(lease=3.0)
        async with workers([queue, *map(cluster.on, (1, 2, 3))] * 15) as times:
            runs.clear()
            entries = len(cluster.history.applied)
            if how != "expired":
                began = trio.current_time()
                await queue.put("x", delay=3.0 * (how == "delayed"))
            await trio.sleep(3.5)  # ends before the first worker renews its wait, after 5 s
            assert times == [pytest.approx(began + 3 * (how != "due"), abs=0.2)]
            assert len(cluster.history.applied) - entries <= 7
            assert runs["queries"] <= 25


async def test_a_burst_of_delayed_jobs_wakes_as_many_workers_at_once() -> None:
    async with raft_cluster(Queue, config=GroupConfig()) as cluster:
        queue = cluster.object
        await queue.counts()
        async with workers([queue] * 70) as times:
            async with trio.open_nursery() as nursery:
                for number in range(60):
                    nursery.start_soon(queue.put, number, 3.0)
            await trio.sleep(3.15)
            assert len(times) == 60


async def test_a_worker_that_dies_when_it_is_woken_strands_no_job(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with raft_cluster(Queue) as cluster:
        await cluster.object.counts()
        async with connect(["node-1:1"], cluster_id="test", network=cluster.network) as client:
            dying, woken = client.open(1, Queue), trio.Event()

            async def die(*_: Any) -> None:
                woken.set()
                await trio.sleep_forever()

            monkeypatch.setattr(dying, "_trioraft_ask", die)
            async with workers([dying]), workers([cluster.object]) as times:
                await cluster.object.put("x")
                await trio.sleep(0.4)
                assert woken.is_set()
                assert len(times) == 1


async def test_a_busy_worker_sends_no_queries(runs: Counter[str]) -> None:
    async with raft_cluster(Queue) as cluster:
        for number in range(10):
            await cluster.object.put(number)
        await cluster.object.take()
        runs.clear()
        for _ in range(9):
            await cluster.object.take()
        assert not runs["queries"]


class ThreadedQueue(Queue[str]):
    blocking = True


@pytest.mark.parametrize("kind, ahead", [(Queue, 300), (Queue, -300), (ThreadedQueue, 300)])
async def test_a_replica_with_a_wrong_clock_neither_spins_nor_oversleeps(
    kind: type[Queue[str]], ahead: float
) -> None:
    async with raft_cluster(kind) as cluster:
        await cluster.object.put("x", delay=8.0)
        due, follower = trio.current_time() + 8, next(n for n in (1, 2) if n != cluster.leader)
        cluster.set_clock(follower, ahead)
        await cluster.crash(follower)
        await cluster.start(follower)
        await cluster.on(follower).take()
        assert trio.current_time() == pytest.approx(due, abs=0.3)
        assert len(cluster.history.applied) <= 5


@pytest.mark.parametrize(
    "options, delays",
    [({}, [2, 4, 8, 16]), ({"backoff": 10, "backoff_max": 25}, [10, 20, 25, 25])],
)
async def test_work_backs_off_exponentially(options: dict[str, float], delays: list[int]) -> None:
    async with raft_cluster(Queue, nodes=1) as cluster:
        await cluster.object.put("x")
        times = []
        for _ in range(5):
            with suppress(ConnectionError):
                async with cluster.object.work(**options):
                    times.append(trio.current_time())
                    raise ConnectionError
        for (before, after), delay in zip(pairwise(times), delays, strict=True):
            assert delay / 2 <= after - before <= delay + 0.1
        assert (await cluster.object.counts())["dead"] == 1


def test_the_backoff_has_jitter_and_a_limit() -> None:
    delays = {Job("a", None, 1000, token, 1).backoff(1e8) for token in range(20)}
    assert len(delays) == 20
    assert 300 <= min(delays) < max(delays) <= 600


async def test_a_bad_backoff_is_rejected_before_a_job_is_taken() -> None:
    queue: Queue[str] = Queue()
    OneLog(queue)
    await queue.put("x")
    for name in ("backoff", "backoff_max"):
        with pytest.raises(ConfigError, match=f"{name} must be a number of seconds"):
            await queue.work(**{name: -1}).__aenter__()
    assert (await queue.counts())["waiting"] == 1


async def test_put_new_tells_whether_it_added_the_job() -> None:
    queue = Queue[Decimal]()
    OneLog(queue)
    assert await queue.put_new(Decimal("1.10"), id="a") == "a"
    assert await queue.put_new(Decimal(2), id="a") is None
    job = await queue.take()
    assert job.body == Decimal("1.10")
    await queue.done(job.key)
    assert await queue.put_new(Decimal(3), id="a") is None
    assert await queue.put_new(Decimal(4)) == (await queue.take()).id


async def test_a_subclass_keeps_its_own_put_new() -> None:
    class Mails(Queue[str]):
        @command
        def put_new(self, to: str) -> str:  # type: ignore[override]  # older than the library's
            return to.upper()

    class Mixin:
        def put_new(self) -> str:
            return "mine"

    class Mixed(Queue[str], Mixin):  # type: ignore[misc]  # as above
        pass

    class TypedMixed(Queue[Decimal], Mixin):  # type: ignore[misc]  # as above
        pass

    OneLog(mails := Mails())
    assert await mails.put_new("ada") == "ADA"
    assert Mixed().put_new() == TypedMixed().put_new() == "mine"


async def test_a_worker_joins_the_line_when_the_feature_level_rises(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with monkeypatch.context() as old:
        old.setattr("trioraft._features.FEATURE_LEVEL", 2)
        async with raft_cluster(Queue) as cluster:
            async with workers([cluster.object] * 2) as times:
                await cluster.object.put("x", delay=1.0)
                await trio.sleep(1.5)
                assert len(times) == 1
                old.undo()
                for node in cluster.node_ids:
                    await cluster.crash(node)
                    await cluster.start(node)
                await trio.sleep(12)
                await cluster.object.put("y")
                await trio.sleep(0.1)
                assert len(times) == 2
            names = [entry.call.name for entry in cluster.history.applied.values()]
            assert "_take" in names
            assert names[-1] == "trioraft._trioraft_take"


def test_a_worker_asks_again_if_a_step_of_the_clocks_reached_the_leader_late() -> None:
    clock = LogClock()
    clock.advance(1000)
    assert clock.wait_for(1000) == 0
    clock.observe_request(0, found_job=False)
    assert clock.wait_for(1000) == pytest.approx(1, abs=0.01)

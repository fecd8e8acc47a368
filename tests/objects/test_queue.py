"""`Queue`, with and without node failures."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest
import trio
import trio.testing

from tests.support.client.kit import connect
from tests.support.objects.kit import Client, NodeKilledError, ObjectCluster, running_objects
from tests.support.plugins.clocks import jump
from tests.support.replicated.kit import OneLog
from trioraft import ConfigError, GroupStoppedError, OutcomeUnknownError, ResultError
from trioraft._errors import LostResultError
from trioraft.objects import Job, LeaseLostError, Queue, QueueFullError, _queue
from trioraft.sessions import Session
from trioraft.testing import UNKNOWN


@asynccontextmanager
async def queues(**arguments: int) -> AsyncIterator[tuple[ObjectCluster, Queue, Queue]]:
    """A cluster without faults, and the objects of two nodes."""
    with trio.fail_after(3600):
        async with running_objects(lambda: Queue(**arguments), seed=1) as cluster:
            yield cluster, cluster.object(1), cluster.object(2)


async def test_jobs_come_in_the_order_in_which_they_are_due() -> None:
    async with queues() as (_, queue, other):
        await queue.put("late", delay=9.0)
        first = await queue.put("first")
        assert await other.put("second", id="2") == "2"
        assert await queue.counts() == {"waiting": 3, "taken": 0, "dead": 0}
        jobs = [await other.take(), await queue.take()]
        assert [(job.id, job.body, job.attempt) for job in jobs] == [
            (first, "first", 1),
            ("2", "second", 1),
        ]
        assert jobs[0].token < jobs[1].token
        began = trio.current_time()
        jobs.append(await queue.take())
        assert jobs[-1].body == "late"
        assert 8 < trio.current_time() - began < 9.1
        assert await queue.counts() == {"waiting": 0, "taken": 3, "dead": 0}
        for job in jobs:
            await other.done(job.key)
        assert await queue.counts() == {"waiting": 0, "taken": 0, "dead": 0}


async def test_a_lost_result_does_not_use_an_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    propose, losses = Session.propose, [LostResultError("lost")] * 7

    async def lossy(session: Session, command: Any, **options: Any) -> Any:
        result = await propose(session, command, **options)
        if command.name.endswith("_take") and losses:
            raise losses.pop()
        return result

    monkeypatch.setattr(Session, "propose", lossy)
    async with queues() as (_, queue, _):
        await queue.put("a")
        with pytest.raises(ResultError):
            await queue.take(lease=5)
        assert (await queue.take()).attempt == 2
        assert not losses
        await queue.put("b")
        losses.append(ResultError("the result exceeds the frame limit"))
        with pytest.raises(ResultError, match="frame limit"):
            await queue.take()


async def test_jobs_are_deduplicated_by_id() -> None:
    async with queues(attempts=1) as (_, queue, other):
        for each in (queue, other):
            await each.put({"to": "Ada"}, id="mail")
        job = await queue.take()
        await other.put({"to": "Ada"}, id="mail")
        await queue.done(job.key)
        await other.put({"to": "Ada"}, id="mail")
        assert await queue.counts() == {"waiting": 0, "taken": 0, "dead": 0}


async def test_waiting_workers_append_nothing() -> None:
    async with queues() as (cluster, queue, other):
        done: list[Any] = []

        async def work(queue: Queue) -> None:
            done.append((await queue.take()).body)

        def applied() -> int:
            return cluster.nodes[1].group().status().applied_index

        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(work, (queue, other)[number % 2])
            await queue.put("later", delay=10.0)
            await trio.sleep(2)
            before = applied()
            await trio.sleep(7)
            assert applied() == before
            await trio.sleep(3)
            assert done == ["later"]
            assert applied() <= before + 20, "each has asked for the job once"
            nursery.cancel_scope.cancel()


async def test_a_job_is_redelivered_when_its_lease_expires() -> None:
    async with queues() as (_, queue, other):
        await queue.put("x")
        lost = await queue.take(lease=3.0)
        await queue.extend(lost.key, 8.0)
        began = trio.current_time()
        job = await other.take()
        assert 8 <= trio.current_time() - began < 8.2
        assert (job.id, job.attempt) == (lost.id, 2)
        assert job.token > lost.token
        for call in (queue.done, queue.extend, queue.fail, queue.put_back):
            with pytest.raises(LeaseLostError, match="this worker does not have the job"):
                await call(lost.key)
        await queue.done(job.key)


async def test_a_job_that_fails_too_often_is_a_dead_letter() -> None:
    async with queues(attempts=2) as (_, queue, other):
        await queue.put("fails", id="a")
        await queue.put("hangs", id="b")
        job = await queue.take()
        assert await queue.fail(job.key, "no paper", delay=5.0)
        assert (await other.take(lease=3.0)).id == "b"
        assert (await other.take(lease=3.0)).id == "b"
        job = await queue.take()
        assert (job.id, job.attempt) == ("a", 2)
        assert not await queue.fail(job.key, "no ink" + "!" * 2000)
        with trio.move_on_after(5):
            await queue.take()
        letters = [("a", "fails", "no ink" + "!" * 994), ("b", "hangs", "its lease ended")]
        assert await queue.dead_letters() == letters
        assert await queue.dead_letters("a", 5) == letters[1:]
        assert await queue.retry("a")
        assert not await queue.retry("a")
        assert (await other.take()).attempt == 1
        assert await queue.remove("b")
        assert not await queue.remove("b")
        assert await queue.counts() == {"waiting": 0, "taken": 1, "dead": 0}
        assert await queue.remove("a")
        assert await queue.counts() == {"waiting": 0, "taken": 0, "dead": 0}


async def test_a_full_queue_rejects_new_jobs() -> None:
    async with queues(size=2, attempts=1) as (_, queue, _):
        await queue.put("x", id="x")
        await queue.fail((await queue.take()).key)
        await queue.put("y", id="y")
        with pytest.raises(QueueFullError, match="has 2 jobs, 1 of them dead letters, and no room"):
            await queue.put("z")
        assert await queue.put("y", id="y") == "y"
        await queue.remove("x")
        await queue.put("z")


@pytest.mark.parametrize(
    "call, text",
    [
        (lambda queue: queue.put("x", delay=-1.0), "delay must be a number of seconds from 0 to"),
        (lambda queue: queue.put("x", id="#5"), "ids that begin with # are made by the queue"),
        (lambda queue: queue.put("x", id=5), "an id must be a text of up to 256 characters, not 5"),
        (lambda queue: queue.take(lease=0.1), "lease must be a number of seconds from 1 to 86400"),
        (lambda queue: queue.fail(5, reason=None), "a reason must be a text, not None"),
    ],
)
async def test_bad_arguments_are_rejected(call: Any, text: str) -> None:
    queue = Queue()
    OneLog(queue)
    with pytest.raises(ConfigError, match=text):
        await call(queue)
    assert not queue._jobs


@pytest.mark.parametrize("arguments", [{"size": 0}, {"size": 1_000_001}, {"attempts": "5"}])
def test_a_queue_has_bounds(arguments: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="must be a whole number from 1 to"):
        Queue(**arguments)


async def test_the_last_ids_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_queue, "REMEMBERED", 10)
    queue: Queue[int] = Queue()
    OneLog(queue)
    for number in range(35):
        await queue.put(number, id=str(number))
        await queue._take(1, 60.0)
        await queue.done(1)
    for number in range(35):
        await queue.put(number, id=str(number))
    assert [*queue._jobs] == sorted(map(str, range(20)))


async def test_work_completes_fails_or_requeues_its_job() -> None:
    async with queues() as (_, queue, other):
        for name in ("good", "bad", "cancelled"):
            await queue.put(name, id=name)
        async with queue.work(lease=3.0) as job:
            assert job.id == "good"
            await trio.sleep(10)
        with pytest.raises(ZeroDivisionError):
            async with queue.work() as job:
                assert job.id == "bad"
                raise ZeroDivisionError("by zero")
        with trio.move_on_after(1):
            async with queue.work() as job:
                assert job.id == "cancelled"
                await trio.sleep_forever()
        jobs = {job.id: job for job in [await other.take(), await other.take()]}
        assert {job.id: job.attempt for job in jobs.values()} == {"bad": 2, "cancelled": 1}
        assert queue._jobs["bad"][-1] == "ZeroDivisionError: by zero"


async def test_a_job_is_done_although_the_worker_is_cancelled_at_its_end() -> None:
    async with queues() as (_, queue, other):
        await queue.put("x")
        with trio.CancelScope() as scope:
            async with queue.work():
                scope.cancel()  # the block has no further `await`
        assert await other.counts() == {"waiting": 0, "taken": 0, "dead": 0}


async def test_a_job_that_always_loses_its_lease_is_a_dead_letter_in_the_end() -> None:
    async with queues(attempts=2) as (_, queue, other):
        await queue.put("x", id="x")
        for _ in range(2):
            with pytest.raises(LeaseLostError):
                async with queue.work(lease=2.0):
                    jump(1.9)  # code without `await`
                    await trio.lowlevel.checkpoint()
                    jump(1.9)
                    await trio.sleep_forever()
        assert [letter[0] for letter in await other.dead_letters()] == ["x"]


async def test_a_client_waits_for_jobs() -> None:
    async with queues() as (cluster, queue, _), connect(cluster) as client:
        done: list[str] = []

        async def work() -> None:
            while True:
                async with client.open(1, Queue).work() as job:
                    done.append(job.body)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            for name in ("a", "b"):
                await trio.sleep(3)
                await queue.put(name)
            await trio.sleep(1)
            assert done == ["a", "b"]
            nursery.cancel_scope.cancel()


async def test_work_is_cancelled_when_another_worker_has_the_job() -> None:
    async with queues() as (_, queue, _):
        await queue.put("x", id="x")
        with pytest.raises(LeaseLostError, match="job 'x' was lost before the block finished: it"):
            async with queue.work(lease=3.0):
                await queue.remove("x")
                await trio.sleep_forever()


@pytest.mark.parametrize("steps", range(1, 30, 4))
async def test_a_worker_that_was_cancelled_has_no_job(steps: int) -> None:
    async with queues() as (_, queue, other):
        await queue.put("x")
        job: Job | None = None
        with trio.move_on_after(steps / 1000):
            job = await queue.take()
        if job is None:
            with trio.fail_after(0.2):
                assert (await other.take()).attempt == 1


async def test_each_job_is_done_while_nodes_fail(seed: int) -> None:
    put: set[str] = set()
    done: set[str] = set()
    newest: dict[str, int] = {}

    async def produce(client: Client) -> None:
        for number in range(15):
            name = f"{client.number}.{number}"
            while await client.call("put", name, 0.0, name) is UNKNOWN:
                pass
            put.add(name)
            await trio.sleep(client.rng.expovariate(2))

    async def work(queue: Queue) -> None:
        while True:
            async with queue.work(lease=3.0) as job:
                assert job.token != newest.get(job.body)
                newest[job.body] = max(job.token, newest.get(job.body, 0))
                await trio.sleep(0.05)
                done.add(job.body)

    async def consume(client: Client) -> None:
        while len(done) < 30:
            await trio.sleep(0.1)
            running = client.cluster.running()
            with (
                suppress(NodeKilledError, LeaseLostError, GroupStoppedError, OutcomeUnknownError),
                trio.move_on_after(client.rng.uniform(1, 10)),
            ):
                if running:
                    await client.cluster.run_in(client.rng.choice(running).node_id, work)

    async def use(client: Client) -> None:
        await (produce if client.number < 2 else consume)(client)

    with trio.fail_after(3600):
        async with running_objects(lambda: Queue(attempts=1000), seed=seed) as cluster:
            await cluster.run_clients(use)
            await cluster.check_replicas()
            assert done == put
            # Only jobs whose workers could not report completion are redelivered.
            with trio.move_on_after(10):
                await work(cluster.object(1))
            assert await cluster.object(1).counts() == {"waiting": 0, "taken": 0, "dead": 0}

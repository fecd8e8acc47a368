"""The timeout of `Queue.take`, `Queue.reject` and `Queue.set_size`."""

from __future__ import annotations

from contextlib import nullcontext
from decimal import Decimal

import pytest
import trio

from tests.support.client.kit import connect
from tests.support.manager.levels import machine, nodes
from tests.support.objects.kit import locks as running
from trioraft import ConfigError, NotLeaderError, VersionError
from trioraft.client._group import RemoteGroup
from trioraft.objects import (
    Call,
    CallCodec,
    LeaseLostError,
    Queue,
    QueueEmptyError,
    QueueFullError,
    check_call,
)
from trioraft.wire import RequestKind


@pytest.mark.parametrize("old", [[], [3]])
async def test_take_waits_no_longer_than_its_timeout(old):
    new = sorted({1, 2, 3} - {*old})
    async with nodes(new=new, old=old, machine=Queue) as cluster, connect(cluster) as client:
        await machine(cluster, 1).put("1.5")
        queue = client.open(1, Queue[Decimal])
        assert (await queue.take(timeout=0)).body == Decimal("1.5")
        await queue.put(Decimal(2), delay=5)
        for timeout in (0, 0.5, 3):
            began = trio.current_time()
            with pytest.raises(QueueEmptyError):
                await queue.take(timeout=timeout)
            assert trio.current_time() - began == pytest.approx(timeout, abs=0.2)
        with trio.fail_after(2):
            assert (await queue.take(timeout=30)).attempt == 1
        for node_id in (1, 2):
            cluster.network.isolate(node_id)
        for each, timeout in ((queue, 0), (machine(cluster, 1), 1)):
            with pytest.raises(NotLeaderError), trio.fail_after(timeout + 2.1):
                await each.take(timeout=timeout)


@pytest.mark.parametrize("timeout", [0, 1])
async def test_a_job_that_arrives_after_the_timeout_is_returned(monkeypatch, timeout):
    ask = RemoteGroup.ask

    async def slowly(group, route, kind, payload):
        response = await ask(group, route, kind, payload)
        await trio.sleep(5 if kind is RequestKind.SESSION else 0)
        return response

    async with running(Queue) as (cluster, queue), connect(cluster) as client:
        await queue.put("a")
        monkeypatch.setattr(RemoteGroup, "ask", slowly)
        assert (await client.open(1, Queue).take(timeout=timeout)).attempt == 1


async def test_one_attempt_finds_a_job_behind_many_exhausted_ones(monkeypatch):
    monkeypatch.setattr("trioraft.objects._queue._DEAD_LETTERS_PER_COMMAND", 1)
    async with running(lambda: Queue(attempts=1)) as (_, queue):
        for _ in range(2):
            await queue.put("abandoned")
            await queue.take(1)
        await trio.sleep(2)
        await queue.put("a")
        assert (await queue.take(timeout=0)).body == "a"


@pytest.mark.parametrize("seconds, raises", [(0, False), (5, False), (0, True)])
async def test_a_block_can_reject_its_job(seconds, raises):
    async with running(Queue) as (_, queue):
        await queue.put("body", id="a")
        with pytest.raises(KeyError) if raises else nullcontext():
            async with queue.work(2) as job:
                await queue.reject(job.key, "malformed")
                await trio.sleep(seconds)
                if raises:
                    raise KeyError
        assert await queue.dead_letters() == [("a", "body", "malformed")]
        with pytest.raises(LeaseLostError):
            await queue.reject(job.key)
        await queue.retry("a")
        with pytest.raises(LeaseLostError):  # another worker's rejection does not hide a loss
            async with queue.work() as job:
                await queue.put_back(job.key)
                await queue.reject((await queue.take()).key)


async def test_the_size_is_replicated_state_and_drops_no_job():
    async with running(lambda: Queue(size=1)) as (cluster, queue):
        assert await queue.set_size(3) == 1
        for number in range(3):
            await queue.put(number)
        await queue.set_size(2)
        for _ in range(120):  # enough for a snapshot
            with pytest.raises(QueueFullError, match="has 3 jobs"):
                await queue.put("more")
        await cluster.kill(1)
        await cluster.repair()
        await cluster.check_replicas()
        assert await cluster.object(1).set_size(4) == 2
        call = Call(Queue.set_size.name, 1, {"size": 5})
        assert check_call(queue, CallCodec().encode(call)) == "set_size"


async def test_bad_arguments_change_nothing():
    async with running(Queue) as (_, queue):
        await queue.put("a")
        job = await queue.take()
        for bad in (-1, True, b"1", float("nan")):
            for call in (queue.take(timeout=bad), queue.set_size(bad), queue.reject(job.key, bad)):
                with pytest.raises(ConfigError):
                    await call
        await queue.done(job.key)


async def test_the_commands_need_their_feature_level():
    async with nodes(new=[1, 2], old=[3], machine=Queue) as cluster:
        for name in ("reject", "set_size"):
            with pytest.raises(VersionError, match=rf"{name}\(\) needs feature level 5"):
                await getattr(machine(cluster, 1), name)(1)

"""The calls of a built-in type share a request, but each has its own log index."""

from collections import Counter
from functools import partial

import pytest
import trio

from tests.support.replicated.batch_counts import counting_batches
from tests.support.replicated.batches import (
    caller_of,
    everywhere,
    gather,
    group_of,
    read_one_by_one,
    running,
    tails_of,
)
from trioraft import (
    BusyError,
    GroupConfig,
    NotLeaderError,
    OutcomeUnknownError,
    WireError,
    objects,
    step,
)
from trioraft.objects import Lock, Map, Queue
from trioraft.sessions import Waiter, encode_batch, split_batch, with_owner
from trioraft.sessions._session_table import encode_call


@pytest.fixture
def totals():
    with counting_batches(totals := Counter()):
        yield totals


@everywhere
async def test_a_tail_has_caught_up_at_a_log_index(where, totals):
    async with running(Map, config=GroupConfig()) as cluster:
        store, group = caller_of(cluster, where), group_of(cluster)
        await cluster.atomically(*[step(cluster.object.put, "step", 0)] * 16)
        await group.snapshot()
        await gather(partial(store.put, "key"), range(50))
        assert bool(totals["batches split"]) == (where != "leader")
        end = await group.read_barrier()
        assert end == await cluster.object.wait_change(0) == group.status().applied_index
        for _ in range(2):
            for tail_after in tails_of(cluster):
                items = await read_one_by_one(tail_after, end)
                assert {each.command.arguments["value"] for each in items[-50:]} == {*range(50)}
            await cluster.restart()


async def test_job_ids_and_tokens_are_log_indexes(totals):
    async with running(Queue) as cluster:
        queue = cluster.object
        ids = await cluster.atomically(*[step(queue.put, 0)] * 16)
        assert len({*ids, *await gather(queue.put, range(100))}) == 116
        assert totals["batches split"]
        assert (await queue.take()).token == await group_of(cluster).read_barrier()


async def test_fencing_tokens_are_log_indexes(totals):
    async def hold(name):
        async with cluster.object.hold(name) as token:
            return token

    async with running(Lock, config=GroupConfig()) as cluster:
        await cluster.atomically(*[step(cluster.object.holders, "unused")] * 16)
        names, group = "abcdefgh", group_of(cluster)
        for name, token in zip(names, await gather(hold, names), strict=True):
            assert token < await group.read_barrier()
            assert (await anext(group.tail(token))).command.arguments["name"] == name
        assert totals["batches split"]


class Prices(Map):
    """Its next deploy may add a method that reads `context.index`."""


@pytest.mark.parametrize("kind", [Map, Map[int], Prices])
async def test_only_a_subclass_needs_an_entry_per_step(kind):
    async with running(kind) as cluster:
        await cluster.atomically(*[step(cluster.object.put, "key", 0)] * 16)
        assert (await group_of(cluster).read_barrier() > 16) == (kind is Prices)


@everywhere
async def test_a_watch_sees_each_later_change(where, totals):
    async with running(Map) as cluster:
        store = caller_of(cluster, where)
        await cluster.atomically(*[step(cluster.object.put, "old", 0)] * 16)  # starts call numbers
        await gather(partial(store.put, "old"), range(50))
        watch = store.watch()
        versions = await gather(partial(store.put, "new"), range(50))
        assert [(await anext(watch)).version for _ in range(50)] == sorted(versions)
        assert bool(totals["batches split"]) == (where != "leader")


@pytest.mark.parametrize("where", ["client", "follower"])
async def test_each_call_counts_once_under_faults(where, seed, totals):
    async with running(objects.Counter, seed=seed) as cluster:
        counter, sums = caller_of(cluster, where), []
        async with cluster.faults():
            for _ in range(10):
                sums += await gather(counter.add, [1] * 12)
                await trio.sleep(1)
        known = [each for each in sums if type(each) is int]
        assert 0 < len({*known}) == len(known) <= await cluster.object.get() <= len(sums)
        assert totals["batches split"]


async def respond(*outcomes):
    batch = encode_batch(dict.fromkeys(range(1, len(outcomes) + 1), b"call"))
    parts = split_batch(with_owner("ada", encode_call(7, 0, 0, batch)), waiter := Waiter())
    for sequence, ((entry, part), outcome) in enumerate(zip(parts, outcomes, strict=True), 1):
        assert entry == with_owner("ada", encode_call(7, sequence, 0, b"call"))
        (part.fail if isinstance(outcome, Exception) else part.succeed)(outcome)
        part.fail(BusyError("only the first outcome counts"))
    with trio.fail_after(60):
        return await waiter.wait()


async def test_the_response_tells_which_calls_may_have_run():
    unknown, rejected = OutcomeUnknownError("lost"), NotLeaderError(None, "stepped down")
    assert await respond(b"a", unknown, rejected) == {1: b"a", 2: None}
    assert await respond(unknown, rejected) == {1: None}
    with pytest.raises(NotLeaderError):
        await respond(rejected, rejected)


async def test_the_response_fits_into_a_frame():
    large = bytes(300_000)
    assert await respond(large, large, b"a") == {1: large, 2: None, 3: b"a"}


def test_a_malformed_batch_is_not_logged():
    with pytest.raises(WireError, match="must be a batch"):
        split_batch(encode_call(7, 0, 0, b"call"), Waiter())


async def test_large_results_arrive_although_their_sessions_are_evicted():
    async with running(Queue, config=GroupConfig(sessions_max=1)) as cluster:
        await gather(cluster.object.put, [bytes(100_000)] * 30)
        queues = [cluster.object, *(cluster.on(id) for id in (1, 2, 3) if id != cluster.leader)]
        jobs = await gather(lambda queue: queue.take(300), queues * 10)
        assert [*map(type, jobs)] == [objects.Job] * 30

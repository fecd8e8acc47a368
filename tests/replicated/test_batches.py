"""Concurrent calls that share a request and a log entry."""

import itertools
from collections import Counter
from functools import partial

import pytest
import trio
import trio.testing

import trioraft
from tests.support.replicated.batches import (
    Board,
    Plain,
    caller_of,
    everywhere,
    gather,
    group_of,
    read_one_by_one,
    running,
    tails_of,
)
from trioraft import (
    CommandFailedError,
    GroupConfig,
    QueryFailedError,
    VersionError,
    WireError,
    objects,
    step,
)
from trioraft.group import _entries
from trioraft.objects import Map, Queue
from trioraft.replicated import Call, _journal, _replicated, calls_of, open_answer
from trioraft.replicated._batches import is_built_in
from trioraft.sessions import (
    SessionTable,
    _session_table,
    encode_batch,
    encode_level,
    encode_open,
    with_owner,
)
from trioraft.sessions._session_table import encode_call
from trioraft.testing import raft_cluster
from trioraft.wire import Boundary


def largest_batch(cluster):
    return max(Counter(entry.index for entry in cluster.history.applied.values()).values())


async def test_calls_of_one_batch_have_their_own_numbers():
    async with running() as cluster:
        assert len({*await gather(cluster.object.pin, range(100))}) == 100
        assert largest_batch(cluster) > 50


@everywhere
async def test_a_failing_command_does_not_affect_the_others(where):
    async with running() as cluster:
        board = caller_of(cluster, where)
        await board.pin(0)
        results = await gather(board.pin, range(-5, 20))
        assert [*map(type, results)] == [CommandFailedError] * 5 + [int] * 20
        assert sorted(await board.keys()) == [*range(20)]
        assert largest_batch(cluster) >= 24


async def test_the_client_of_a_new_group_soon_sends_batches(seed):
    async with raft_cluster({"board": Board}, seed=seed) as cluster:
        with trio.fail_after(9):
            for _ in range(3):
                await gather(cluster.open("board").pin, range(10))
                await trio.sleep(0.5)
        assert largest_batch(cluster) > 1


async def test_other_classes_keep_their_log_indexes():
    async with running(Plain) as cluster:
        indexes = await gather(cluster.object.pin, range(30))
        assert max(indexes) == await group_of(cluster).read_barrier()
        assert largest_batch(cluster) == 1


async def test_slow_commands_do_not_wait_for_each_other():
    class Slow(Board):
        blocking = True

    async with running(Slow) as cluster:
        await gather(cluster.object.pin, range(10))
        assert largest_batch(cluster) == 1


def test_which_classes_count_as_built_in():
    class Named(Map[int]):
        LIMIT = 3

    class Extended(Map):
        def helper(self): ...

    for kind in (Map, Map[Boundary], Named, Queue, objects.Lock, objects.Counter, objects.Set):
        assert is_built_in(type(kind())), kind
    assert not any(map(is_built_in, (Extended, Plain, objects.ReplicatedDatabase)))


async def test_a_node_rejects_each_invalid_call_by_itself():
    async with running() as cluster:
        await cluster.object.pin(0)
        calls = calls_of(cluster.object)

        async def send(call):
            return open_answer(await calls.caller.submit(calls.group, call), (), "pin", 1)

        good = [Call("pin", 1, {"key": key, "padding": b""}) for key in range(10)]
        bad = [Call("absent", 1, {}), Call("pin", 1, {"key": "text", "padding": b""})]
        results = await gather(send, good + bad * 2)
        assert [*map(type, results)] == [int] * 10 + [VersionError, WireError] * 2
        assert largest_batch(cluster) >= 9


@everywhere
async def test_calls_stay_in_order_when_callers_leave_or_send_alone(where):
    async with running() as cluster:
        board, keys = caller_of(cluster, where), itertools.count(1)
        await board.pin(0)

        async def pin(_):
            key = next(keys)
            with trio.CancelScope() as scope:
                if key % 10 in (1, 2):  # among them the first of each batch
                    scope.cancel()
                return await board.pin(key, bytes(0 if key % 10 else 20_000))

        assert len({*await gather(pin, range(40))} - {None}) == 32
        assert await board.keys() == [*range(41)]
        assert largest_batch(cluster) > 5


@everywhere
async def test_a_call_outlives_the_cancelled_call_that_was_opening_its_session(where):
    async with running() as cluster:
        board = caller_of(cluster, where)
        await board.pin(0)
        for key in range(1, 13):  # the order in which cancelled tasks end is random
            calls_of(board).caller._session = None
            with trio.fail_after(5):
                async with trio.open_nursery() as staying, trio.open_nursery() as leaving:
                    for nursery in leaving, leaving, staying:
                        nursery.start_soon(board.pin, key)
                        await trio.testing.wait_all_tasks_blocked()
                    leaving.cancel_scope.cancel()
        assert await board.keys() == [*range(13)]


@everywhere
async def test_results_may_exceed_a_frame_and_the_cache_together(where):
    async with running(config=GroupConfig()) as cluster:
        count = 40  # a node queues only 16 MiB for a client
        board, sizes = caller_of(cluster, where), [1 << 20] * count + [5, 100_000] * 5
        await board.pin(0)
        assert [*map(len, await gather(board.blob, sizes))] == sizes
        assert len(await board.keys()) == count + 11
        assert largest_batch(cluster) >= count + 9
        await board.pin(0)  # acknowledges the results
        assert held_bytes(group_of(cluster)._driver.applier.runner.sessions) == 0


@pytest.mark.slow
async def test_the_workers_of_one_client_take_large_jobs_at_once():
    async with running(Queue, config=GroupConfig()) as cluster:
        queue = caller_of(cluster, "client")
        for _ in range(32):
            await queue.put(bytes(1 << 20))
        jobs = await gather(queue.take, [60] * 32)
        assert [(len(job.body), job.attempt) for job in jobs] == [(1 << 20, 1)] * 32


@pytest.mark.parametrize("size", [100_000, 300_000])
def test_results_are_held_within_a_limit_until_acknowledged(size, monkeypatch):
    monkeypatch.setattr(_session_table, "ANSWER_BYTES_MAX_OF_GROUP", 0)
    monkeypatch.setattr("trioraft.sessions._held.BYTES_MAX", 2 * size)
    table, result, runs = SessionTable(()), (bytes(size), None), []
    apply = partial(table.apply, 1, run=lambda command: runs.append(command) or result)
    apply(encode_open(10))
    for sequence in (1, 2, 3, 1, 2, 1, 2):
        assert apply(encode_call(1, sequence, 0, b"a")) == result
    assert isinstance(apply(encode_call(1, 3, 0, b"a"))[1], trioraft.ResultError)
    for _ in range(2):
        assert apply(encode_call(1, 4, 3, b"a")) == result
    assert (len(runs), held_bytes(table)) == (4, size)


def test_held_results_outlast_the_eviction_of_their_session(monkeypatch):
    monkeypatch.setattr(_session_table, "_EVICTED_MAX", 1)
    table, result = SessionTable(()), (bytes(100_000), None)
    apply = partial(table.apply, run=lambda _: result)
    apply(1, encode_level(5))
    for session in (2, 4, 6):
        apply(session, encode_open(1))
        apply(session + 1, encode_call(session, 1, 0, b"a"))
    retry = encode_call(4, 1, 0, b"a")
    assert table.apply(8, retry, pytest.fail) == result
    for entry in with_owner("eve", retry), encode_call(4, 2, 0, b"a"), encode_call(2, 1, 0, b"a"):
        assert type(table.apply(9, entry, pytest.fail)[1]) is trioraft.SessionExpiredError


def held_bytes(table):
    return sum(len(result) for each in table._sessions.values() for result in each.held.values())


def test_all_groups_share_the_limit_for_held_results(monkeypatch):
    monkeypatch.setattr("trioraft.sessions._held.BYTES_MAX", 2 << 20)
    tables = [SessionTable(()) for _ in range(3)]
    for table in tables:
        for entry in encode_open(10), encode_call(1, 1, 0, b"a"):
            table.apply(1, entry, lambda _: (bytes(1 << 20), None))
    assert [*map(held_bytes, tables)] == [0, 1 << 20, 1 << 20]


def test_the_results_of_a_dead_caller_make_room(monkeypatch):
    monkeypatch.setattr("trioraft.sessions._held.BYTES_MAX", 2 << 20)
    table, result = SessionTable(()), (bytes(1 << 20), None)
    apply, batch = partial(table.apply, run=lambda _: result), encode_batch({1: b"a", 2: b"b"})
    apply(1, encode_level(5))
    for session in (2, 4):
        apply(session, encode_open(10))
        assert apply(session + 1, encode_call(session, 0, 0, batch))[0] == {1: None, 2: None}
    assert apply(6, encode_call(4, 1, 0, b"a")) == result


async def test_batches_respect_a_small_entry_limit():
    async with running(config=GroupConfig(entry_bytes_max=200)) as cluster:
        assert {*map(type, await gather(cluster.object.pin, range(30)))} == {int}
        assert 1 < largest_batch(cluster) < 10


@pytest.mark.parametrize("cause", ["result", "time", "restart"])
async def test_a_thread_finishes_a_batch(cause, monkeypatch):
    async with running() as cluster:
        await cluster.object.pin(0)
        if cause == "time":
            monkeypatch.setattr(_entries, "SLICE_SECONDS", 0)
        if cause == "restart":  # on one replica only
            slow = calls_of(cluster.on(1)).replica
            monkeypatch.setattr(_journal, "_WEIGH_SECONDS", -1)
            monkeypatch.setattr(
                _journal.Journal,
                "_is_long",
                lambda self, _: self is slow.journal and slow.may_postpone,
            )
        counts = [1] * 8 + [60_000 if cause == "result" else 2] * 2
        results = await gather(cluster.object.rows, counts)
        assert [*map(len, results)] == counts
        numbers = sorted(rows[0] for rows in results)
        assert numbers == [*range(numbers[0], numbers[0] + 10)]
        assert largest_batch(cluster) >= 9


async def test_queries_share_a_request_and_keep_their_errors(monkeypatch):
    sizes, answer = [], _replicated.answer_batch

    def count(machine, arguments):
        sizes.append(len(arguments["calls"]))
        return answer(machine, arguments)

    monkeypatch.setattr(_replicated, "answer_batch", count)
    async with running() as cluster:
        numbers = await gather(cluster.object.pin, range(20))
        results = await gather(cluster.object.get, range(22))
        assert results[:20] == numbers
        assert [*map(type, results[20:])] == [QueryFailedError] * 2
        assert sizes == [21]
        assert {*map(len, await gather(cluster.object.zeros, [1 << 20] * 20))} == {1 << 20}


async def test_waiting_queries_and_tail_see_each_call():
    async with running(config=GroupConfig()) as cluster:
        with trio.fail_after(3):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(gather, cluster.object.find, range(50))
                await trio.sleep(1)
                await gather(cluster.object.pin, range(50))
        keys, tail = [], group_of(cluster).tail(1)
        while len(keys) < 50:
            if (entry := await anext(tail)).has_command and entry.command.name == "pin":
                keys.append(entry.command.arguments["key"])
        assert keys == await cluster.object.keys()
        assert largest_batch(cluster) > 25


def pins_in(items):
    calls = [item for item in items if getattr(item, "has_command", False)]
    return {
        each.command.arguments["key"]: each.index for each in calls if each.command.name == "pin"
    }


async def test_a_tail_resumes_after_any_call_on_any_replica():
    async with running(config=GroupConfig()) as cluster:
        board = cluster.object
        numbers = await gather(board.pin, range(20))
        await cluster.atomically(*(step(board.pin, key) for key in range(100, 105)))
        await group_of(cluster).snapshot()
        numbers += await gather(board.pin, range(20, 40))
        first = await read_one_by_one(tails_of(cluster)[0], max(numbers))
        assert pins_in(first) == dict(enumerate(numbers))
        assert await group_of(cluster).read_barrier() < 20
        await cluster.restart()
        for tail_after in tails_of(cluster):
            assert await read_one_by_one(tail_after, max(numbers)) == first


async def test_a_tail_waits_for_a_number_inside_a_later_batch():
    async with running(config=GroupConfig()) as cluster, trio.open_nursery() as nursery:
        wanted = await cluster.object.pin(0) + 15
        nursery.start_soon(gather, cluster.object.pin, range(20))
        assert (await anext(group_of(cluster).tail(wanted))).index == wanted


@pytest.mark.parametrize("cause", ["compaction", "forgotten numbers"])
async def test_a_reset_counts_in_call_numbers(cause):
    config = GroupConfig(keep_entries=0 if cause == "compaction" else 1000)
    async with running(config=config) as cluster:
        for _ in range(5):
            last = max(await gather(cluster.object.pin, range(10)))
            await group_of(cluster).snapshot()
        if cause == "compaction":
            assert len(group_of(cluster)._driver.applier.numbers._indexes) <= 2
        else:
            group_of(cluster)._driver.applier.numbers.forget(last)
        numbers = await gather(cluster.object.pin, range(10))
        reset, *rest = await read_one_by_one(tails_of(cluster)[cluster.leader], max(numbers))
        assert reset.snapshot.index == last
        assert pins_in(rest) == dict(enumerate(numbers))


async def test_a_stop_in_the_middle_of_a_batch_takes_no_snapshot():
    async with running() as cluster:
        await gather(cluster.object.pin, range(10))
        applier = group_of(cluster)._driver.applier
        assert applier.finish_stopped()
        applier.runner.sessions._unfinished = {1: b""}
        assert not applier.finish_stopped()
        applier.runner.sessions._unfinished = None


async def test_call_numbers_survive_snapshots_and_restarts():
    async with running() as cluster:
        highest = max(
            await gather(cluster.object.pin, range(-3, 100)),
            key=lambda each: each if type(each) is int else 0,
        )
        await trio.sleep(5)
        assert group_of(cluster).status().snapshot.index, "calls count towards snapshot_entries"
        await cluster.restart()
        assert await cluster.object.pin(0) > highest


def test_a_call_number_above_the_token_floor_leaps():
    assert Boundary(10, 1001, True).skip(1000) == 1000
    assert Boundary(10, 1001, True).skip(1001) == 1001 + 2**32
    assert Boundary(10, 10 + 2**32, True).skip(1000) == 1000 + 2**32


async def test_a_transaction_needs_no_entry_per_step():
    async with running(objects.Counter) as cluster:
        steps, group = [step(cluster.object.add, 1)] * 16, group_of(cluster)
        await cluster.atomically(*steps)
        before = await group.read_barrier()
        assert await cluster.atomically(*steps) == (*range(17, 33),)
        assert await group.read_barrier() == before + 1


async def test_a_locked_object_keeps_a_batch_and_holds_up_barriers():
    async with running(groups=2) as cluster:
        first, second, member = cluster.open(1), cluster.open(2), calls_of(cluster.on(1, 2))
        highest = max(await gather(first.pin, range(100)))
        await second.pin(0)
        await member.caller.submit(member.group, Call("trioraft/hold", 1, {"id": 1, "seconds": 4}))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.atomically, step(first.pin, 100), step(second.pin, 100))
            await trio.sleep(1)
            nursery.start_soon(gather, first.pin, range(101, 120))
            with trio.move_on_after(1) as scope:
                await calls_of(cluster.on(1, 1)).group._group.read_barrier()
            assert scope.cancelled_caught
        numbers = await gather(first.get, range(100, 120))
        assert highest < numbers[0] == min(numbers)
        assert len({*numbers}) == 20


async def test_batches_and_transactions_under_faults(seed):
    async with running(groups=2, seed=seed) as cluster:
        first, second = cluster.open(1), cluster.open(2)

        async def act(key):
            if key % 10:
                return await (first.pin if key % 3 else first.get)(key // 2)
            return (await cluster.atomically(step(first.pin, key), step(second.pin, key)))[0]

        async with cluster.faults():
            highest = 0
            for _ in range(12):
                results = await gather(act, range(20))
                numbers = [
                    each for key, each in enumerate(results) if key % 3 and type(each) is int
                ]
                assert len({*numbers}) == len(numbers)
                assert all(each > highest for each in numbers)
                highest = max(numbers, default=highest)
                await trio.sleep(1)
        assert largest_batch(cluster) > 1


@pytest.mark.parametrize("largest", [7000, 20_000])
async def test_calls_stay_in_order_when_the_connection_is_full(largest):
    async with running(config=GroupConfig()) as cluster:
        board, keys = cluster.object, itertools.count(1)
        await board.pin(0)

        async def pin(_):
            key = next(keys)
            return await board.pin(key, bytes(7000 if key % 10 else largest))

        await gather(pin, range(100))
        assert await board.keys() == [*range(101)]
        assert largest_batch(cluster) > 1

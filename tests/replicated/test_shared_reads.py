"""Concurrent queries share a request at every read level, and keep that level's guarantee."""

import itertools

import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import eventually
from tests.support.replicated.batches import caller_of, gather, running
from tests.support.replicated.queries import LEASES, Plain, Pot
from trioraft import BusyError, QueryFailedError, query
from trioraft.client._group import RemoteGroup
from trioraft.replicated import _batches, calls_of

fresh_levels = pytest.mark.parametrize("level", ["linearizable", "lease", "follower"])


class Slow(Pot):
    blocking = True


@pytest.fixture(autouse=True)
def unhurried(monkeypatch):
    monkeypatch.setattr(_batches, "_QUERY_SECONDS", 60)


def forwards(member):
    return calls_of(member).group._driver.host.counters.forwards


@fresh_levels
async def test_the_queries_of_a_follower_share_a_request(level):
    async with running(Pot, config=LEASES) as cluster:
        await (pot := caller_of(cluster, "follower")).add()
        before = forwards(pot)
        failure, *results = await gather(getattr(pot, level), range(200))
        assert type(failure) is QueryFailedError
        assert results == [601 // among for among in range(1, 200)]
        assert forwards(pot) - before <= 4  # the first call, two batches, and the failure alone


@pytest.mark.parametrize("kind", [Plain, Slow])
async def test_the_queries_of_other_classes_are_forwarded_alone(kind):
    async with running(kind) as cluster:
        await (pot := caller_of(cluster, "follower")).add()
        before = forwards(pot)
        assert await gather(pot.linearizable, [1] * 10) == [601] * 10
        assert forwards(pot) - before == 10


@pytest.mark.parametrize("level", ["follower", "stale"])
async def test_the_reads_that_a_client_spreads_share_a_request(level, monkeypatch):
    requests, member = itertools.count(), RemoteGroup.member
    async with running(Pot) as cluster:
        await cluster.object.add()
        await cluster.settle()
        monkeypatch.setattr(RemoteGroup, "member", lambda self: (next(requests), member(self))[1])
        failure, *results = await gather(getattr(cluster.object, level), range(200))
        assert type(failure) is QueryFailedError
        assert results == [601 // among for among in range(1, 200)]
        assert 3 <= next(requests) <= 4


@pytest.mark.parametrize("level", ["linearizable", "follower"])
async def test_queries_outlive_the_caller_that_sent_them(level):
    async with running(Pot) as cluster:
        await (pot := caller_of(cluster, "follower")).add()
        timeouts, before = [9, 9, 9, 0, 9], forwards(pot)

        async def read(among):
            with trio.move_on_after(timeouts.pop()):
                return await getattr(pot, level)(among)

        assert (await gather(read, [1] * 5)).count(601) == 4
        assert forwards(pot) - before == 2


async def test_shared_follower_reads_wait_for_their_read_index(seed):
    async with running(Pot, seed=seed) as cluster:
        writer, reader = caller_of(cluster, "leader"), caller_of(cluster, "follower")
        await writer.add()
        await cluster.settle()
        cluster.slow_disk(cluster.leader % 3 + 1, 0.5)
        total = await writer.add()
        assert await gather(reader.follower, [1] * 5) == [total] * 5


async def test_an_overloaded_leader_is_not_asked_again_by_each_read(monkeypatch):
    async with running(Pot) as cluster:
        await (pot := caller_of(cluster, "follower")).add()
        leader = calls_of(caller_of(cluster, "leader")).group._driver.requests
        monkeypatch.setattr(leader, "_put", lambda *given: given[2].fail(BusyError("full")))
        group, before = calls_of(pot).group._group, forwards(pot)
        errors = await gather(group.read, [["linearizable", {"among": 1}]] * 50)
        assert {*map(type, errors)} == {BusyError}
        assert forwards(pot) - before == 2
        monkeypatch.undo()


@pytest.mark.parametrize("level", ["lease", "follower", "stale"])
async def test_a_request_is_cancelled_with_its_last_caller(level, monkeypatch):
    ended = []

    async def hang(self, query, level):
        try:
            await trio.sleep_forever()
        finally:
            ended.append(query[0])

    async with running(Pot, config=LEASES) as cluster:
        await cluster.object.add()
        monkeypatch.setattr(RemoteGroup, "_call_read", hang)
        with trio.move_on_after(1):
            await gather(getattr(cluster.object, level), [1] * 5)
        await trio.testing.wait_all_tasks_blocked()
        assert ended == [level, "trioraft/batch"]


async def test_a_resent_read_keeps_its_timeout(monkeypatch):
    async with running(Pot) as cluster:
        await (pot := caller_of(cluster, "follower")).add()
        group, tokens = calls_of(pot).group, []
        monkeypatch.setattr(group._driver.requests, "hand_over", lambda *a: tokens.append(a[2]))
        lost = trioraft.OutcomeUnknownError("lost")
        lost.__cause__ = trioraft.TransportError("lost", 1, "lost")
        async with trio.open_nursery() as nursery:
            begun = trio.current_time()
            for _ in range(4):
                nursery.start_soon(group._driver.requests.read, ["follower", {}], "follower")
            await trio.sleep(1)
            for token in tokens:
                token.fail(lost)
            await trio.testing.wait_all_tasks_blocked()
            assert [token.begun for token in tokens] == [begun] * (2 + 4)
            nursery.cancel_scope.cancel()
        monkeypatch.undo()


async def test_a_read_that_waited_for_a_leader_keeps_its_timeout(monkeypatch):
    async with running(Pot) as cluster:
        await (pot := caller_of(cluster, "follower")).add()
        requests, tokens = calls_of(pot).group._driver.requests, []
        monkeypatch.setattr(requests, "hand_over", lambda *a: tokens.append(a[2]))
        await cluster.crash(cluster.leader)
        await eventually(lambda: requests._leadership.believed is None)
        async with trio.open_nursery() as nursery:
            begun = trio.current_time()
            for _ in range(4):
                nursery.start_soon(requests.read, ["follower", {}], "follower")
            await eventually(lambda: bool(tokens))
            await trio.testing.wait_all_tasks_blocked()
            assert trio.current_time() > begun
            assert [token.begun for token in tokens] == [begun] * 4
            nursery.cancel_scope.cancel()
        monkeypatch.undo()


@fresh_levels
async def test_queries_in_flight_move_to_the_next_leader(level):
    async with running(Pot, config=LEASES) as cluster:
        await (pot := caller_of(cluster, "follower")).add()

        async def read():
            assert await gather(getattr(pot, level), [1] * 20) == [601] * 20

        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(read)
                await trio.testing.wait_all_tasks_blocked()
                await cluster.crash(cluster.leader)


@pytest.mark.parametrize("level", ["linearizable", "lease", "follower", "stale"])
@pytest.mark.parametrize("where", ["client", "follower"])
async def test_no_read_goes_back_in_time(where, level, seed):
    async with running(Pot, config=LEASES, seed=seed) as cluster:
        writer, reader = caller_of(cluster, "leader"), caller_of(cluster, where)
        await writer.add()
        known = 0

        async def read(_):
            nonlocal known
            floor = known
            total = await getattr(reader, level)(1)
            assert total >= floor
            known = max(known, total)

        async def read_together():
            for _ in range(3):
                assert await gather(read, range(5)) == [None] * 5

        async with trio.open_nursery() as nursery:
            for _ in range(30):
                total = await writer.add()
                if level != "stale":
                    known = total
                nursery.start_soon(read_together)
        assert known > 620


@pytest.mark.parametrize("count", [1, 5])
async def test_a_stale_read_never_precedes_the_state_that_an_error_showed(count, seed):
    class Shown(Pot):
        @query(level="stale")
        def show(self, _: int) -> None:
            raise ValueError(self.total)

    async with running(Shown, seed=seed) as cluster:
        writer, reader = caller_of(cluster, "leader"), cluster.object
        await reader.add()
        await gather(reader.stale, [1] * 300)
        await cluster.settle()
        cluster.slow_disk(cluster.leader % 3 + 1, 0.5)
        for _ in range(6):
            await trio.sleep(2)  # the slow replica catches up, and then misses one write
            await writer.add()
            shown = max(int(error.text) for error in await gather(reader.show, range(count)))
            assert await reader.stale(1) >= shown

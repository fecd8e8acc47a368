"""Waiting queries of asyncio and blocking clients."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import trioraft.blocking
from tests.support.bridge.kit import node
from tests.support.replicated.queries import Board
from trioraft import RaftError
from trioraft.objects import Map, Watch

pytestmark = pytest.mark.real


@pytest.fixture
def served():
    """Yield the address of a node, and a function that waits until so many queries are parked."""
    with trioraft.blocking.open_manager(**node()) as manager, trioraft.blocking.timeout(30):
        group = manager.add_group(1, Board(), members={1})

        def until_parked(count):
            with trioraft.blocking.timeout(4):  # less than a round
                while group.status().parked != count:
                    group.read_barrier()

        yield manager.bound_addresses[0], until_parked


def test_a_blocking_call_waits_times_out_and_ends_with_its_client(served):
    address, until_parked = served
    with ThreadPoolExecutor(2) as pool:
        with trioraft.blocking.connect([address], cluster_id="demo") as cluster:
            board = cluster.open(1, Board)
            found, left = pool.submit(board.find, "a"), pool.submit(board.find, "b")
            until_parked(2)
            with pytest.raises(TimeoutError), trioraft.blocking.timeout(0.05):
                board.find("c")
            board.pin("a")
            assert found.result(4) == board.find("a")
            until_parked(1)
        assert isinstance(left.exception(4), RaftError)
    until_parked(0)


def test_an_asyncio_call_waits_is_cancelled_and_ends_with_its_client(served):
    address, until_parked = served

    async def main():
        async with trioraft.connect([address], cluster_id="demo") as cluster:
            board = cluster.open(1, Board)
            found, cancelled, left = [asyncio.ensure_future(board.find(name)) for name in "abc"]
            await asyncio.to_thread(until_parked, 3)
            cancelled.cancel()
            await asyncio.to_thread(until_parked, 2)
            await board.pin("a")
            assert await found == await board.find("a")
        with pytest.raises(RaftError):
            await left

    asyncio.run(asyncio.wait_for(main(), 20))
    until_parked(0)


def test_a_cancelled_iteration_does_not_advance_a_watch(monkeypatch):
    wait_for_page = Watch._wait_for_page

    async def main():
        async def cancel_on_arrival(watch):
            await wait_for_page(watch)
            if watch._ready and not taking.done():
                taking.get_loop().call_soon_threadsafe(taking.cancel)

        monkeypatch.setattr(Watch, "_wait_for_page", cancel_on_arrival)
        async with trioraft.open_manager(**node()) as manager:
            await manager.add_group(1, Map(), members={1})
            store = manager.open(1, Map)
            await store.put_many({"a": 1, "b": 2})
            watch = store.watch(after=0)
            taking = asyncio.ensure_future(anext(watch))
            await asyncio.wait([taking])
            assert taking.cancelled()
            assert watch.position == await watch.start() == 0
            assert (await anext(watch), watch.position) == ((1, "a", 1), 1)

    asyncio.run(asyncio.wait_for(main(), 20))

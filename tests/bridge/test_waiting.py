"""Waiting queries of asyncio and blocking clients."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import trioraft.blocking
from trioraft import RaftError

from ..replicated.test_waiting import Board
from .test_node import node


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

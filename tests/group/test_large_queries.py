"""A large query is encoded for the leader, and decoded there, in a worker thread."""

from __future__ import annotations

import pytest
import trio

import trioraft
from tests.support.atomic.kit import two_nodes
from tests.support.group.walks import ROWS, Stock, StrictStock, spying
from tests.support.manager.cluster import eventually, running_cluster
from tests.support.plugins.clocks import Gate
from trioraft.group import _requests, driver_of
from trioraft.wire import RequestKind, encode_value

QUERY = encode_value(["count", {"rows": ROWS}])


@pytest.mark.parametrize("kind", [Stock, StrictStock])
async def test_the_leader_decodes_a_clients_query_off_the_loop(kind):
    async with two_nodes(kind) as world:
        (stock,), gate = world.objects, Gate()
        with spying((_requests, "decode_value"), gate=gate) as seen:
            large = world.start(stock.count, ROWS)
            await gate.reached.wait()
            assert await stock.count([1]) == 1
            gate.set()
            await eventually(lambda: large)
        assert (large, seen) == ([len(ROWS)], {"decode_value": False})


async def test_a_follower_forwards_a_query_off_the_loop():
    async with running_cluster(nodes=2, groups=0) as cluster:
        stocks = {1: Stock(), 2: Stock()}
        for node_id, stock in stocks.items():
            group = await cluster.nodes[node_id].up.add_group(1, stock, members={1, 2})
        follower = stocks[3 - await group.wait_leader()]
        with spying((_requests, "encode_value"), (_requests, "decode_value")) as seen:
            assert await follower.count(ROWS) == len(ROWS)
        assert seen == {"encode_value": False, "decode_value": False}


async def test_a_malformed_query_fails_and_the_group_continues():
    async with two_nodes(Stock) as world:
        with pytest.raises(trioraft.WireError, match="CBOR"):
            await driver_of(world.replica(1)).requests.ask(RequestKind.QUERY, QUERY[:-1])
        assert await world.objects[0].count([1]) == 1


async def test_a_query_fails_if_its_group_stops_while_it_is_decoded():
    async with two_nodes(Stock) as world:
        driver, gate = driver_of(world.replica(1)), Gate()
        with spying((_requests, "decode_value"), gate=gate):
            ended = world.start(driver.requests.ask, RequestKind.QUERY, QUERY)
            await gate.reached.wait()
            driver.close()
        await eventually(lambda: ended)
        assert type(ended[0]) is trioraft.GroupStoppedError


async def test_a_query_that_is_not_decoded_in_time_is_rejected(monkeypatch):
    async def hang(_code):
        await trio.sleep_forever()

    monkeypatch.setattr(_requests, "in_thread", hang)
    async with two_nodes(Stock) as world:
        with pytest.raises(trioraft.BusyError, match="decode"):
            await driver_of(world.replica(1)).requests.ask(RequestKind.QUERY, QUERY)

"""A client's operations on named groups, and connecting to a cluster that is still starting."""

from __future__ import annotations

import gc
import math
import weakref

import pytest
import trio

import trioraft
from tests.support.client.kit import connect
from tests.support.manager.placement import Jobs, placing, settle
from trioraft import (
    ConfigError,
    GroupNotFoundError,
    OutcomeUnknownError,
    PlacementError,
    TransportError,
)
from trioraft.client import _cluster, _connection
from trioraft.manager._parts import NodeParts
from trioraft.manager.service._methods import METHODS, Method


async def test_a_client_has_the_operations_of_a_manager(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_cluster, "_PAGE", 2)
    async with placing(3) as cluster, connect(cluster, 2) as client:
        manager = cluster.nodes[1].up
        for name in "dbca":
            await client.create_group(name, Jobs, replicas=1)
        assert [group.name for group in await client.list_groups()] == [*"abcd"]
        for replicas in (3, 2):
            await client.resize_group("a", replicas=replicas)
            assert (await manager.find_group("a")).replicas == replicas
        await client.delete_group("b")
        with pytest.raises(GroupNotFoundError, match="there is no group 'b'"):
            await client.delete_group("b")
        plan = await manager.plan(without=[3])
        assert plan
        assert await client.plan(without={3}) == plan == await client.rebalance(without={3})
        await settle(cluster)
        groups = await client.list_groups()
        assert groups == await manager.list_groups()
        assert groups[0].nodes == (1, 2)
        await client.open("a", Jobs).finish()
        async for entry in client.tail("a"):
            if not isinstance(entry, trioraft.Reset) and entry.has_command:  # it has moved
                assert entry.command.name == "finish"
                break


async def test_a_client_keeps_no_proxy_of_a_deleted_group() -> None:
    async with placing(3) as cluster, connect(cluster, 2) as client:
        created = weakref.ref(await client.create_group("jobs", Jobs))
        opened = weakref.ref(client.open("jobs", Jobs))
        assert await client.open("jobs", Jobs).finish() == 1
        assert await client.find_group("jobs", Jobs) is created()
        await client.delete_group("jobs")
        await trio.sleep(1)
        gc.collect()
        assert (created(), opened()) == (None, None)


async def test_a_delete_whose_response_is_lost_is_not_repeated(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with placing(3) as cluster, connect(cluster, 2) as client:

        async def delete_and_replace(parts: NodeParts, name: str) -> None:
            manager = cluster.nodes[parts.node_id].up
            await manager.delete_group(name)
            await manager.create_group(name, Jobs)
            cluster.network.isolate(manager.node_id)
            await trio.sleep_forever()

        await client.create_group("jobs", Jobs)
        monkeypatch.setitem(METHODS, "delete-group", Method(delete_and_replace, "operate"))
        with pytest.raises(OutcomeUnknownError):
            await client.delete_group("jobs")


async def test_names_resolve_on_nodes_without_locate_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(METHODS, "locate-group")
    async with placing(3) as cluster, connect(cluster, 2) as client:
        with pytest.raises(GroupNotFoundError, match="there is no group 'jobs'"):
            await client.open("jobs", Jobs).finish()
        await cluster.nodes[1].up.create_group("jobs", Jobs)
        assert await client.open("jobs", Jobs).finish() == 1


async def test_a_group_is_found_on_nodes_that_joined_after_the_client_connected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with placing(3) as cluster:
        monkeypatch.setitem(
            METHODS, "nodes", Method(lambda parts: {2: parts.book.addresses()[2]}, None)
        )
        async with connect(cluster, 2, patience=5) as named, connect(cluster, 2) as creator:
            monkeypatch.undo()
            for name in "abc":
                assert await (await creator.create_group(name, Jobs, replicas=1)).finish() == 1
                assert await named.open(name, Jobs).finish() == 2
            assert {group.nodes for group in await named.list_groups()} != {(2,)}


async def test_wait_covers_the_whole_start_of_a_cluster() -> None:
    async with placing(4, started=[4]) as cluster, trio.open_nursery() as nursery:

        async def start() -> None:
            for node_id in 1, 2, 3:
                await trio.sleep(12)  # longer than `patience` and `forward_timeout`
                await cluster.start(node_id)

        async def use() -> None:
            async with connect(cluster, 1, wait=60, patience=5) as client:
                assert await client.open("jobs", Jobs).finish() in {1, 2}

        nursery.start_soon(start)
        nursery.start_soon(use)
        with pytest.raises(TransportError, match="no node can be reached"):
            async with connect(cluster, 1):
                pass
        async with connect(cluster, 1, wait=60, patience=5) as client:
            jobs = await client.create_group("jobs", Jobs, replicas=4)
            assert await jobs.finish() in {1, 2}


async def test_wait_is_bounded_and_skips_permanent_errors() -> None:
    async with placing(3, started=[1, 2]) as cluster:
        started = trio.current_time()
        with pytest.raises(TransportError, match="in cluster 'other', but this node is not"):
            async with connect(cluster, wait=30, cluster_id="other"):
                pass
        assert trio.current_time() - started < 1
        with pytest.raises(TransportError, match="no node can be reached"):
            async with connect(cluster, 3, wait=10):
                pass
        assert 10 <= trio.current_time() - started < 12
        async with connect(cluster, wait=10) as client:
            with pytest.raises(PlacementError, match="needs 3 nodes"):
                await client.create_group("jobs", Jobs)
        assert 20 <= trio.current_time() - started < 30


@pytest.mark.parametrize("wait", [-1, math.inf, math.nan, True, "5", None])
async def test_an_invalid_wait(wait: object) -> None:
    with pytest.raises(ConfigError, match="`wait` must be a finite number of seconds"):
        async with trioraft.connect("node-1:1", network=trioraft.MemoryNetwork(), wait=wait):
            pass


@pytest.mark.parametrize("stall", [30, math.inf])
async def test_nodes_that_are_too_slow_to_greet_are_retried_for_patience(
    monkeypatch: pytest.MonkeyPatch, stall: float
) -> None:
    greet = _connection.greet

    async def greet_late(*arguments):
        await trio.sleep_until(started + stall)
        return await greet(*arguments)

    async with placing(3) as cluster, connect(cluster, patience=60) as client:
        started = trio.current_time()
        monkeypatch.setattr(_connection, "greet", greet_late)
        await cluster.crash(1, 2, 3)
        await cluster.start()
        if stall < 60:
            await client.create_group("jobs", Jobs)
        else:
            with pytest.raises(TransportError, match="did not respond"):
                await client.create_group("jobs", Jobs)
            assert 60 <= trio.current_time() - started < 65

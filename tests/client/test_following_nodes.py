"""A client follows the cluster's nodes, also when it can reach them only through one address."""

from __future__ import annotations

import gc
import weakref
from contextlib import suppress
from decimal import Decimal

import pytest
import trio

from tests.support.client.kit import Balancer, ClosedError, Till, connect, with_maps
from tests.support.manager.cluster import Cluster, address_of
from tests.support.manager.placement import CALM, placing, settle
from trioraft import GroupNotFoundError
from trioraft.client import _proxies
from trioraft.client._group import RemoteGroup
from trioraft.manager.service._methods import METHODS, Method
from trioraft.objects import Map


async def timed(call):
    started = trio.current_time()
    return await call, trio.current_time() - started


async def elsewhere(cluster, node_id, kind, prefix):
    """Create groups until one has no replica on a node, and return it."""
    for number in range(10):
        group = await cluster.nodes[node_id].up.create_group(f"{prefix}{number}", kind)
        if node_id not in group.nodes:
            return group
    raise AssertionError("the node has every group")


async def test_one_address_reaches_groups_that_its_node_does_not_host():
    async with placing(6, placement=with_maps) as cluster:
        await settle(cluster)
        tills, maps = await elsewhere(cluster, 1, Till, "t"), await elsewhere(cluster, 1, Map, "m")
        balancer = Balancer(cluster, 1)
        async with balancer.connect() as client:
            till, store = client.open(tills.name, Till), client.open(maps.id, Map)
            total, seconds = await timed(till.add(5))
            assert (total, seconds < 0.3) == (5, True)
            assert await till.pair() == (5, Decimal("1.10"))
            with pytest.raises(ClosedError, match="no refunds"):
                await till.add(-1)
            watch = store.watch(after=0)
            for number in range(4):
                await store.put("a", number)
                change, seconds = await timed(anext(watch))
                assert (change.value, seconds < 0.05) == (number, True)
            assert (await anext(client.tail(maps.name))).index == 1
            await client.delete_group(tills.name)
            await settle(cluster)
            with pytest.raises(GroupNotFoundError, match="was deleted"):
                await till.add(1)
        assert balancer.dials == 1


@pytest.mark.parametrize(
    "fault",
    ["minority", *(pytest.param(each, marks=pytest.mark.slow) for each in ("cut off", "crash"))],
)
async def test_a_client_leaves_a_node_that_is_lost(fault):
    async with placing(6, placement=with_maps) as cluster:
        await settle(cluster)
        group = await elsewhere(cluster, 1, Map, "m")
        others = [each for each in range(2, 7) if each not in group.nodes]
        lost = [1, max(others)] if fault == "minority" else [1]
        async with Balancer(cluster, *lost, *lost, *group.nodes).connect() as client:
            store = client.open(group.name, Map)
            watch, changes = store.watch(after=await store.put("a", 0)), []

            async def follow():
                changes.append((await anext(watch)).value)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(follow)
                await trio.sleep(1)
                if fault == "crash":
                    await cluster.crash(1)
                for one in lost:
                    for other in {*cluster.node_ids} - {*lost}:
                        cluster.network.cut(one, other)
                started = trio.current_time()
                nursery.start_soon(client.list_groups)
                await store.put("a", 1)
            assert (changes, trio.current_time() - started < 12) == ([1], True)


async def test_a_watch_does_not_wait_on_a_replica_that_is_cut_off(nursery):
    cluster = Cluster(nursery, machine=Map)
    await cluster.start()
    leader = await cluster.leader()
    lost, other = {*cluster.node_ids} - {leader.node_id}
    async with Balancer(cluster, lost, other).connect() as client:
        store = client.open(1, Map)
        watch = store.watch(after=await store.put("a", 0))
        with trio.move_on_after(1):
            await anext(watch)
        for node_id in (leader.node_id, other):
            cluster.network.cut(lost, node_id)
        await leader.up.open(1, Map).put("a", 1)
        change, seconds = await timed(anext(watch))
        assert (change.value, seconds < 4) == (1, True)


async def test_an_idle_client_outlives_all_its_seeds(nursery):
    cluster = Cluster(nursery, nodes=6, members={1, 2, 3}, machine=Till, config=CALM)
    for node_id in (1, 2, 3):
        cluster.addresses[node_id] = {each: address_of(each) for each in (1, 2, 3)}
    await cluster.start(1, 2, 3)
    with trio.fail_after(200):
        async with connect(cluster, 1, 2, 3) as client:
            till = client.open(1, Till)
            assert await till.add(1) == 1
            await cluster.start(4, 5, 6)
            await cluster.join(4, 5, 6)
            await (
                (await cluster.leader())
                .group()
                .change_membership(
                    voters={4, 5, 6}, addresses={each: address_of(each) for each in (4, 5, 6)}
                )
            )
            await trio.sleep(3)
            await cluster.crash(1, 2, 3)
            for node_id in (1, 2, 3):
                await cluster.nodes[4].up.forget_node(node_id)
            await trio.sleep(15)
            assert {*client._pool._nodes} == {4, 5, 6}
            total, seconds = await timed(till.add(1))
            assert (total, seconds < 0.3) == (2, True)


async def test_an_idle_client_polls_rarely_until_its_next_call(nursery, monkeypatch):
    polls, topology = [], METHODS["topology"].run

    def counted(parts):
        polls.append(parts.node_id)
        return topology(parts)

    async def polls_in(seconds):
        polls.clear()
        await trio.sleep(seconds)
        return len(polls)

    monkeypatch.setitem(METHODS, "topology", Method(counted, None))
    cluster = Cluster(nursery, nodes=1, machine=Till, config=CALM)
    await cluster.start()
    async with connect(cluster, 1) as client:
        till = client.open(1, Till)
        await till.add(1)
        await trio.sleep(31)
        assert await polls_in(30) == 3
        await till.add(1)
        assert await polls_in(10) == 5


@pytest.mark.slow
async def test_calls_are_applied_once_while_groups_move_behind_a_balancer():
    async with placing(6, placement=with_maps) as cluster:
        await settle(cluster)
        async with Balancer(cluster, 1).connect() as client:
            till = await client.create_group("till", Till)
            (before,) = await client.list_groups()
            await client.rebalance(without=before.nodes)
            total = 0
            while (await client.list_groups())[0].nodes != (4, 5, 6) or total < 50:
                total += 1
                assert await till.add(1) == total
                await trio.sleep(0.2)


async def test_a_slow_response_of_a_former_member_does_not_fail_a_call(monkeypatch):
    ask, delays = RemoteGroup.ask, [30]

    async def ask_former_member(self, *args):
        if delays:
            await trio.sleep(delays.pop())
            raise GroupNotFoundError("the group has left this node")
        return await ask(self, *args)

    async with placing(3, placement=with_maps) as cluster:
        await settle(cluster)
        async with Balancer(cluster, 1).connect(patience=60) as client:
            store = await client.create_group("store", Map)
            await store.put("key", 1)
            monkeypatch.setattr(RemoteGroup, "ask", ask_former_member)
            assert await store.get("key") == 1
            assert not delays


async def test_a_balancer_may_lead_to_a_node_that_has_not_joined(nursery):
    cluster = Cluster(nursery, nodes=4, members={1, 2, 3}, machine=Till, config=CALM)
    cluster.addresses = {each: {n: address_of(n) for n in (1, 2, 3)} for each in (1, 2, 3)}
    cluster.addresses[4] = {4: address_of(4)}
    await cluster.start()
    await cluster.leader()
    async with Balancer(cluster, 4, 4, 1).connect(patience=10) as client:
        assert await client.open(1, Till).add(1) == 1


async def test_nodes_that_cannot_relay_still_serve_their_own_groups(monkeypatch):
    monkeypatch.delitem(METHODS, "topology")
    async with placing(3, placement=with_maps) as cluster:
        for node_id in cluster.node_ids:
            async with Balancer(cluster, node_id).connect() as client:
                till = await client.create_group("till", Till)
                total, seconds = await timed(till.add(1))
                assert (total, seconds < 0.3) == (node_id, True)


async def test_a_forwarded_port_may_be_the_address_of_another_node():
    async with placing(3, placement=with_maps) as cluster:
        await settle(cluster)
        for name in "abc":
            await cluster.nodes[1].up.create_group(name, Till, replicas=1)

        class Forward(Balancer):
            async def dial_client(self, address):
                return await super().dial_client("balancer:1" if address == address_of(1) else "")

        async with connect(cluster, 1, network=Forward(cluster, 2), patience=2) as client:
            assert [await client.open(name, Till).add(1) for name in "abc"] == [1, 1, 1]


async def test_proxies_of_missing_groups_are_dropped_first(monkeypatch):
    monkeypatch.setattr(_proxies, "_NEW_MAX", 4)
    monkeypatch.setattr(_proxies, "_USED_MAX", 2)
    async with placing(3, placement=with_maps) as cluster, connect(cluster) as client:
        held, used = client.open("held", Till), []
        for name in "abc":
            await (await client.create_group(name, Till)).add(1)
            used.append(weakref.ref(await client.find_group(name, Till)))
        for number in range(20):
            with suppress(GroupNotFoundError):
                await client.open(f"missing {number}", Till).add(1)
        gc.collect()
        assert [each() is not None for each in used] == [False, True, True]
        assert len(client._proxies._opened) == 4 + 2 + 1
        assert client.open("held", Till) is held

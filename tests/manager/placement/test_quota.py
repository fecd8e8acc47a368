"""The default quota of new named groups."""

from __future__ import annotations

import itertools

import pytest
import trio

from tests.support.manager.cluster import eventually
from tests.support.manager.placement import placing, settle
from trioraft import PlacementConfig, QuotaExceededError, Replicated, command
from trioraft.manager.placement._reconciler import Reconciler
from trioraft.objects import Counter, Map, Queue, Set, library_method


class Accounts(Replicated):
    """Has a method with the name of the library's."""

    def __init__(self):
        self.calls = 0

    @command
    def set_quota(self, bytes_max):
        self.calls += 1


class Plans(Map):
    @command
    def set_quota(self, plan):
        raise ValueError(plan)


def with_quotas(quotas):
    objects = [Map, Set, Queue, Counter, Accounts, Plans]
    return lambda node_id: PlacementConfig(
        objects=objects, directory=[1, 2, 3], quota=quotas.get(node_id)
    )


def limits(cluster, group):
    """Return the quota in each running replica's own state."""
    return {node.group(group.id).machine._trioraft.state.quota for node in cluster.running()}


async def test_a_new_group_has_its_quota_when_it_is_returned():
    async with placing(3, placement=with_quotas({1: 1000, 2: 1000, 3: 1000})) as cluster:
        manager = cluster.nodes[1].up
        for kind in (Set, Queue, Plans, Map):
            made = manager.open((await manager.create_group(kind.__name__, kind)).id, kind)
            assert (await library_method(made, "quota")())["limit"] == 1000
        with pytest.raises(QuotaExceededError):
            await made.put("key", "x" * 1000)


async def test_classes_without_quotas_are_left_alone():
    async with placing(3, placement=with_quotas({1: 1, 2: 1, 3: 1})) as cluster:
        manager = cluster.nodes[1].up
        assert (
            await manager.open((await manager.create_group("c", Counter)).id, Counter).add(2) == 2
        )
        accounts = await manager.create_group("a", Accounts)
        await settle(cluster)
        assert {node.group(accounts.id).machine.calls for node in cluster.running()} == {0}


async def test_replicas_agree_although_the_nodes_differ():
    async with placing(3, placement=with_quotas({1: 1000, 2: 2000, 3: None})) as cluster:
        seen, names = set(), map(str, itertools.count())
        while seen != {1000, 2000, None}:  # until every node has been a group's first leader
            group = await cluster.nodes[1].up.create_group(f"g{next(names)}", Map)
            await settle(cluster)
            [limit] = limits(cluster, group)
            seen.add(limit)


async def test_existing_groups_keep_their_quota_through_restarts_and_moves():
    quotas = {}
    async with placing(4, started=[1, 2, 3], placement=with_quotas(quotas)) as cluster:
        old = await cluster.nodes[1].up.create_group("old", Map)
        quotas.update(dict.fromkeys([1, 2, 3, 4], 1000))
        for node_id in (1, 2, 3):
            await cluster.quit(node_id, crash=True)
            await cluster.start(node_id)
        await cluster.start(4)
        await settle(cluster)
        manager = cluster.nodes[1].up
        await manager.create_group("old", Map)
        await manager.rebalance(without=[3])
        await settle(cluster)
        assert (await manager.find_group("old")).nodes == (1, 2, 4)
        assert (await manager.open(old.id, Map).quota())["limit"] is None
        new = await manager.create_group("new", Map)
        assert (await manager.open(new.id, Map).quota())["limit"] == 1000


@pytest.mark.parametrize("has_set", [False, True])
async def test_the_first_leader_crashes(monkeypatch, has_set):
    """Its successor sets the quota only if it is still missing."""
    original, first = Reconciler._set_quota, []

    async def hang_once(self, group):
        if first or has_set:
            await original(self, group)
        if not first:
            first.append(self._me)
            await trio.sleep_forever()

    monkeypatch.setattr(Reconciler, "_set_quota", hang_once)
    async with placing(3, placement=with_quotas({1: 1000, 2: 2000, 3: 3000})) as cluster:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.nodes[1].up.create_group, "kv", Map)
            await eventually(lambda: bool(first), 60)
            nursery.cancel_scope.cancel()
        await cluster.crash(*first)
        group = await cluster.running()[0].up.create_group("kv", Map)
        await settle(cluster)
        [limit] = limits(cluster, group)
        assert limit is not None
        assert (limit == first[0] * 1000) == has_set

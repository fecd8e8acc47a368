"""Sharded maps that are created and opened by name."""

from __future__ import annotations

from decimal import Decimal

import pytest
import trio

from tests.support.client.kit import Till, connect, with_maps
from tests.support.manager.placement import placing, settle
from trioraft import ConfigError, GroupExistsError, GroupNotFoundError
from trioraft.objects import Map, ShardedMap


async def test_clients_and_managers_share_a_sharded_map():
    async with placing(4, placement=with_maps) as cluster, connect(cluster) as client:
        await settle(cluster)
        manager = cluster.nodes[4].up
        created = await client.create_sharded_map("prices", Map[Decimal], shards=4)
        for number in range(12):
            await created.put(f"key {number}", Decimal(number))
        for store in (
            await manager.open_sharded_map("prices", Map[Decimal]),
            await manager.create_sharded_map("prices", Map[Decimal], shards=4),
        ):
            assert [await store.get(f"key {n}") for n in range(12)] == [*map(Decimal, range(12))]
            assert all([await shard.count() for shard in store.shards])
        with pytest.raises(GroupExistsError, match="has 4 shards, not 5"):
            await manager.create_sharded_map("prices", shards=5)
        await client.delete_sharded_map("prices")
        assert await client.list_groups() == []
        with pytest.raises(GroupNotFoundError, match="there is no sharded map 'prices'"):
            await manager.open_sharded_map("prices")
        await client.create_sharded_map("prices", shards=4)
        assert await (await manager.open_sharded_map("prices")).scan() == ([], None)


async def test_an_interrupted_creation_is_finished_with_the_same_count():
    async with placing(3, placement=with_maps) as cluster, connect(cluster) as client:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: client.create_sharded_map("users", shards=10))
            while len(await client.list_groups()) < 2:
                pass
            nursery.cancel_scope.cancel()
        with pytest.raises(GroupNotFoundError, match="has not finished.*shards=10"):
            await client.open_sharded_map("users")
        with pytest.raises(GroupExistsError, match="has 10 shards, not 2"):
            await client.create_sharded_map("users", shards=2)
        assert len((await client.create_sharded_map("users", shards=10)).shards) == 10
        assert len(await client.list_groups()) == 11


async def test_concurrent_creations_agree_on_one_count():
    async with placing(3, placement=with_maps) as cluster:
        counts = []

        async def create(node_id):
            try:
                store = await cluster.nodes[node_id].up.create_sharded_map("a", shards=node_id)
                counts.append(len(store.shards))
            except GroupExistsError:
                counts.append(0)

        async with trio.open_nursery() as nursery:
            for node_id in cluster.node_ids:
                nursery.start_soon(create, node_id)
        assert sorted(counts)[:2] == [0, 0]
        assert len(await cluster.nodes[1].up.list_groups()) == max(counts) + 1


async def test_bad_arguments_create_nothing():
    async with placing(3, placement=with_maps) as cluster, connect(cluster) as client:
        for name, kind, shards in [
            *(("a", Map, each) for each in (0, 1025, True, "4")),
            *(("a", each, 1) for each in (Till, ShardedMap, Map())),
            *((each, Map, 1) for each in ("", "x" * 181, 7)),
        ]:
            with pytest.raises(ConfigError):
                await client.create_sharded_map(name, kind, shards=shards)
        with pytest.raises(ConfigError, match="use create_sharded_map"):
            await client.create_group("a", ShardedMap[int])
        assert await client.list_groups() == []


async def test_an_ordinary_map_is_not_taken_for_the_record():
    async with placing(3, placement=with_maps) as cluster, connect(cluster) as client:
        own = await client.create_group("db/shards", Map)
        await own.put("east", 1)
        with pytest.raises(ConfigError, match="does not describe a sharded map"):
            await client.delete_sharded_map("db")
        with pytest.raises(ConfigError, match="does not describe a sharded map"):
            await client.create_sharded_map("db", shards=2)
        assert await own.scan() == ([("east", 1, 1)], None)

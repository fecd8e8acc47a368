"""`Semaphore` and `ShardedMap` with 5 clients, while nodes are killed, partitioned and paused.
`raft_cluster` checks every result.
"""

from __future__ import annotations

import random
from functools import partial

import trio

from trioraft.objects import LeaseLostError, Map, Semaphore, ShardedMap
from trioraft.testing import raft_cluster

CLIENTS = 5


async def test_a_semaphore_never_exceeds_its_capacity() -> None:
    holders, most = 0, []

    async def work(semaphore: Semaphore, rng: random.Random) -> None:
        nonlocal holders
        for _ in range(6):
            try:
                async with semaphore.hold(ttl=5):
                    holders += 1
                    most.append(holders)
                    try:
                        await trio.sleep(rng.random())
                    finally:
                        holders -= 1
            except LeaseLostError:
                continue  # the block was cancelled before another one could begin

    async with (
        raft_cluster(partial(Semaphore, 2), seed=3) as cluster,
        cluster.faults("crash", "partition", "pause"),
        trio.open_nursery() as nursery,
    ):
        for number in range(CLIENTS):
            nursery.start_soon(work, cluster.object, random.Random(number))
    assert max(most) == 2
    assert len(most) > CLIENTS * 3


async def test_a_sharded_map_keeps_what_each_client_wrote() -> None:
    async def work(store: ShardedMap[int], name: str, rng: random.Random) -> None:
        mine: dict[str, int] = {}
        for value in range(20):
            key = f"{name}-{rng.randrange(6)}"
            if rng.random() < 0.3:
                assert await store.delete(key) is (mine.pop(key, None) is not None)
            else:
                await store.put(key, value)
                mine[key] = value
            assert await store.get(key) == mine.get(key)
            await trio.sleep(rng.random() / 2)

    async with (
        raft_cluster(Map, groups=4, seed=4) as cluster,
        cluster.faults("crash", "partition", "pause"),
        trio.open_nursery() as nursery,
    ):
        store: ShardedMap[int] = ShardedMap(cluster.objects)
        for number in range(CLIENTS):
            nursery.start_soon(work, store, str(number), random.Random(number))

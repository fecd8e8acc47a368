"""A key-value store sharded over many groups, which share one node, one log and one listener.

Groups commit independently, and in a cluster their leaders are spread over the nodes.
"""

from __future__ import annotations

from collections.abc import Collection

import trio

from trioraft import MemoryNetwork, MemoryTransport, MultiRaftManager, WalStorage, open_manager
from trioraft.objects import Map, ShardedMap


async def open_store(
    manager: MultiRaftManager, members: Collection[int], *, shards: int = 16
) -> ShardedMap[bytes]:
    """Open groups 0 to `shards` - 1. Call this with the same arguments on every node."""
    store = ShardedMap([Map[bytes]() for _ in range(shards)])
    for group_id, shard in enumerate(store.shards):
        await manager.add_group(group_id, shard, members=members)
    return store


async def main() -> None:
    transport = MemoryTransport(MemoryNetwork())
    async with open_manager(
        node_id=1, cluster_id="store", storage=WalStorage(), transport=transport
    ) as manager:
        store = await open_store(manager, members={1})
        async with trio.open_nursery() as nursery:
            for key in ("ant", "bee", "cat"):
                nursery.start_soon(store.put, key, key.upper().encode())
        print(await store.get("bee"), await store.delete("cat"), await store.get("cat"))


if __name__ == "__main__":
    trio.run(main)

"""A restored cluster takes new nodes, although its group directory has a new incarnation."""

from __future__ import annotations

import trio

import trioraft
from tests.support.cli.cluster_backups import restored, running
from trioraft.manager import DIRECTORY, why_not_ready
from trioraft.objects import Counter


async def test_a_node_joins_a_restored_cluster(tmp_path):
    async with running([1]) as old:
        await old.create("visits", 5, replicas=1)
        await old.back_up(tmp_path / "backup")
    async with restored([tmp_path / "backup"], [7, 8]) as new:
        await new.any.admit(9)
        await new.any.resize_group("visits", replicas=3)
        storage = trioraft.MemoryStorage()
        for value in (6, 7):  # it also restarts
            async with trioraft.open_manager(
                node_id=9,
                cluster_id=new.cluster_id,
                storage=storage,
                transport=trioraft.MemoryTransport(new.network),
                join="node-7:1",
                placement=trioraft.PlacementConfig(objects=[Counter], even_leaders=True),
                config=trioraft.MultiRaftConfig(heartbeat_interval=0.25, election_timeout=1.5),
            ) as node:
                with trio.fail_after(30):
                    await node.create_group("visits", Counter)  # as applications do at each start
                    assert await node.open("visits", Counter).add(1) == value
                    while why_not_ready(node) is not None:
                        await trio.sleep(0.25)
                assert node.get_group(DIRECTORY).key == new.any.get_group(DIRECTORY).key
                await node.rebalance(wait=True)
                assert [group.nodes for group in await node.list_groups()] == [(7, 8, 9)]

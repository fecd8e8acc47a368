"""A replica that missed its removal is deleted, even if no former peer is left to tell it."""

from __future__ import annotations

from tests.support.manager.cluster import eventually
from tests.support.manager.placement import Jobs, check, placing


async def test_a_replica_is_deleted_after_all_its_peers_have_left_too():
    async with placing(nodes=6) as cluster:
        operator = cluster.nodes[6].up
        group = await operator.create_group("jobs", Jobs)
        first, *others = group.nodes
        await check(cluster)
        await cluster.crash(first)
        await operator.rebalance(without=[first], wait=True)
        await operator.rebalance(without=[first, *others], wait=True)
        assert not {*group.nodes} & {*(await operator.find_group("jobs")).nodes}
        await cluster.start(first)
        await eventually(lambda: group.id not in cluster.nodes[first].up.group_ids, 60)
        await check(cluster)

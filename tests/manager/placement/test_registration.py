"""A node whose registration the directory drops registers again."""

from unittest.mock import patch

from tests.support.manager.cluster import eventually
from tests.support.manager.placement import directory_of, placing, settle
from trioraft.manager.placement._directory_leader import DirectoryLeader


async def test_a_node_that_is_dropped_before_it_is_added():
    async with placing(4, started=[1, 2, 3]) as cluster:
        await settle(cluster)
        directory = directory_of(cluster.nodes[1])
        with patch.object(DirectoryLeader, "_choose_members", return_value=True):
            await cluster.start(4)
            await eventually(lambda: 4 in directory.nodes)
            await directory.forget(4)
            await eventually(lambda: 4 not in directory.nodes)
        await eventually(lambda: 4 in directory_of(cluster.nodes[4]).nodes)

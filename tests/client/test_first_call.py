"""The first use of a named group after a restart of all nodes."""

from __future__ import annotations

import pytest
import trio

from tests.support.client.kit import connect
from tests.support.manager.placement import Jobs, placing
from trioraft.core._replica import order_of


@pytest.mark.parametrize("use", ["call", "barrier"])  # a backup begins with a barrier on one node
async def test_the_first_use_does_not_wait_for_an_election_timeout(use: str) -> None:
    async with placing(3) as cluster:
        async with connect(cluster) as client:
            for name in "abcdef":
                await (await client.create_group(name, Jobs)).finish()
        await trio.sleep(30)  # idle groups stay closed after a restart
        await cluster.crash(1, 2, 3)
        await cluster.start()
        await trio.sleep(5)
        node = cluster.nodes[1]
        async with connect(cluster) as client:
            for group in await client.list_groups():
                with trio.fail_after(0.2 * cluster.config.election_timeout):
                    if use == "call":
                        assert await client.open(group.name, Jobs).finish() == 2
                    else:
                        await node.group(group.id).read_barrier()
                assert await node.group(group.id).wait_leader() == order_of(group.id, [1, 2, 3])[0]

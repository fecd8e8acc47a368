"""A replica whose peers have stopped at an entry reports their error, and blames no disk."""

from __future__ import annotations

import pytest
import trio
import trio.testing

import trioraft
from tests.manager.cluster import eventually, running_cluster
from trioraft.manager import node_report


async def test_the_last_replica_names_the_method_and_the_error(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with running_cluster() as cluster:
        leader = await cluster.leader()
        with pytest.raises(trioraft.OutcomeUnknownError):
            await leader.group().propose("bug")
        await trio.sleep(5)
        await cluster.crash(1, 2, 3, keep="all")
        await cluster.start(1, 2)
        await eventually(lambda: any(node.group().failure for node in cluster.running()))
        await trio.sleep(5)
        await cluster.start(3)
        await trio.sleep(8)
        last = cluster.nodes[3]
        assert last.group().failure is None
        with pytest.raises(trioraft.NotLeaderError) as rejected:
            await last.group().propose("x")
        texts = [str(rejected.value)]
        for node in cluster.running():
            texts += [str(node.group().explain()), node_report(node.up)["headline"]["text"]]
        for text in texts:
            assert "Journal.apply() failed" in text
            assert "RuntimeError: a bug in the machine" in text
            assert "disk" not in text

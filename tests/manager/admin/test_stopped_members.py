"""A replica whose peers have stopped reports the real cause instead of blaming a disk."""

from __future__ import annotations

import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import eventually, running_cluster
from tests.support.manager.versions import deploy, releases, shop
from trioraft.manager import group_report, node_report


async def test_the_last_replica_names_the_method_and_the_error() -> None:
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


async def test_the_leader_reports_a_follower_that_stopped_because_its_code_is_older() -> None:
    classes = {1: shop(2), 2: shop(2), 3: shop(1)}
    with trio.fail_after(60):
        async with releases(classes) as cluster:
            group = cluster.nodes[1].group()
            await cluster.leader()
            await group.transfer_leadership(1)
            await trio.sleep(2)  # the group is no longer suspect, so its members are not asked
            await group.machine.upgrade(force=True)
            await eventually(lambda: cluster.nodes[3].group().failure is not None)
            await group.machine.order()
            text = group_report(cluster.nodes[1].up, 1)["trouble"]["text"]
            assert "the code on node 3 lacks the version" in text
            assert "disk" not in text
            await deploy(cluster, classes, 3, shop(2))
            await eventually(lambda: group_report(cluster.nodes[1].up, 1)["trouble"] is None)

"""Callers that wait on a follower see a write within a few round trips. Others cost no message."""

from collections import Counter
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest
import trio

from tests.support.manager.cluster import Cluster
from tests.support.manager.levels import lead, machine
from trioraft import NotYet, Replicated, command, query
from trioraft.core import CommitNotice, CommitRequest
from trioraft.manager._dispatcher import Dispatcher

PROMPT = 0.015
"""A message takes up to 2 ms, and node heartbeats are 100 ms apart."""


class Gauge(Replicated):
    def __init__(self):
        self.value = 0

    @command
    def set(self, value):
        self.value = value
        self.context.notify("value")

    @query(level="stale")
    def reach(self, value):
        if self.value < value:
            raise NotYet("value")


@pytest.fixture
def sent(monkeypatch):
    """Counts Raft messages by type and receiver."""
    counts, send = Counter(), Dispatcher.send

    def count(self, key, messages):
        counts.update((type(each), each.target.node_id) for each in messages)
        send(self, key, messages)

    monkeypatch.setattr(Dispatcher, "send", count)
    return counts


def about_commits(sent):
    return {key: count for key, count in sent.items() if key[0] in (CommitRequest, CommitNotice)}


@asynccontextmanager
async def led_by_node_1(*, leader_level=3):
    """Nodes 1 to 3 are voters, and node 4 is a learner."""
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            cluster = Cluster(nursery, machine=Gauge, nodes=4, members=(1, 2, 3))
            with patch("trioraft._features.FEATURE_LEVEL", leader_level):
                await cluster.start(1)
            await cluster.start(2, 3, 4)
            await lead(cluster, 1)
            await machine(cluster, 1).set(0)
            await cluster.join(4)
            await cluster.nodes[1].group().change_membership(voters={1, 2, 3}, learners={4})
            await trio.sleep(1)
            yield cluster
            nursery.cancel_scope.cancel()


async def wait_parked(node, value, index):
    await node.group().machine.reach(value)


async def wait_applied(node, value, index):
    await node.group().wait_applied(index)


async def wait_change(node, value, index):
    await node.group().machine.wait_change(index - 1)


@pytest.mark.parametrize("wait", [wait_parked, wait_applied, wait_change])
@pytest.mark.parametrize("is_late", [False, True])
async def test_every_member_sees_a_write_promptly(wait, is_late):
    async with led_by_node_1() as cluster:
        for value in range(1, 6):
            index = cluster.nodes[1].group().status().applied_index + 1
            if is_late:
                await machine(cluster, 1).set(value)
                await trio.sleep(0.005)  # all members have acknowledged the entry
            async with trio.open_nursery() as nursery:
                for node_id in (2, 3, 4):
                    nursery.start_soon(wait, cluster.nodes[node_id], value, index)
                await trio.testing.wait_all_tasks_blocked()
                begun = trio.current_time()
                if not is_late:
                    await machine(cluster, 1).set(value)
            assert trio.current_time() - begun < PROMPT
            await trio.sleep(0.127)


async def test_a_read_barrier_on_a_learner_does_not_wait_for_a_node_heartbeat():
    async with led_by_node_1() as cluster:
        for value in range(5):
            await machine(cluster, 1).set(value)
            with trio.fail_after(PROMPT):
                await cluster.nodes[4].group().read_barrier()
            assert machine(cluster, 4).value == value


async def test_only_a_member_with_a_waiter_causes_messages(sent):
    async with led_by_node_1() as cluster:
        sent.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(machine(cluster, 2).reach, 3)
            await trio.sleep(1)
            assert not sent, "a waiter in an idle group sends nothing"
            for value in (1, 2, 3):
                await machine(cluster, 1).set(value)
                await trio.sleep(0.1)
        assert about_commits(sent) == {(CommitRequest, 1): 3, (CommitNotice, 2): 3}
        sent.clear()
        for node_id in (1, 2, 3, 4):
            await machine(cluster, node_id).set(4)
        await trio.sleep(1)
        assert about_commits(sent) == {}


async def test_a_leader_on_an_older_node_gets_no_request(sent):
    async with led_by_node_1(leader_level=2) as cluster:
        index = cluster.nodes[1].group().status().applied_index + 1
        sent.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.nodes[2].group().wait_applied, index)
            await machine(cluster, 1).set(1)
        assert machine(cluster, 2).value == 1
        assert about_commits(sent) == {}

"""Strictness is replicated state: how groups get it, and that no deploy makes replicas diverge."""

from __future__ import annotations

import pytest
import trio

import trioraft
from tests.support.manager.cluster import Cluster, eventually, running_cluster
from tests.support.manager.versions import New, Old
from trioraft import CommandFailedError, Replicated, VersionError, command, query, step
from trioraft.objects import Map
from trioraft.replicated import calls_of
from trioraft.testing import raft_cluster


class Sender(Replicated):
    @command
    def order(self, to: str) -> None:
        self.context.send("bank", New.pay, to)


def warnings_of(node):
    return [each for each in node.machines[1]._trioraft_warnings() if "strict" in each]


@pytest.mark.usefixtures("crashes")
@pytest.mark.parametrize("how", ["quit", "crash"])
async def test_a_rolling_deploy_adds_the_keyword_and_is_rolled_back(how):
    code = dict.fromkeys((1, 2, 3), Old)
    async with running_cluster(machine_of=lambda node_id: code[node_id]()) as cluster:

        async def lost_by_failures():
            before = await cluster.nodes[1].machines[1].total()
            for node in cluster.running():
                await node.machines[1].pay("bob")
                with pytest.raises(CommandFailedError):
                    await node.machines[1].pay("nobody")
            for node in cluster.running():
                await node.group().read_barrier()
            states = [node.machines[1].accounts for node in cluster.running()]
            assert states == [states[0]] * 3
            return before - await cluster.nodes[1].machines[1].total()

        async def deploy(kind, lost):
            for node_id in code:
                code[node_id] = kind
                if node_id == 2:
                    await cluster.nodes[node_id].group().snapshot()
                await getattr(cluster, how)(node_id)
                await cluster.start(node_id)
                assert await lost_by_failures() == lost

        assert await lost_by_failures() == 3
        await deploy(New, lost=3)
        assert all(map(warnings_of, cluster.running()))
        await eventually(lambda: "upgrade" in str(cluster.nodes[1].group().status().warnings))
        await deploy(Old, lost=3)
        await deploy(New, lost=3)
        assert await cluster.nodes[2].machines[1].upgrade() == 1
        assert await lost_by_failures() == 0
        assert not any(map(warnings_of, cluster.running()))
        await deploy(Old, lost=0)


async def test_a_new_group_raises_until_all_members_support_it():
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, machine=New)
        await cluster.start(1, 2)
        bank = cluster.nodes[1].machines[1]
        with pytest.raises(VersionError, match=r"strict=True.*level 5.*Nothing is in the log"):
            await bank.pay("bob")
        assert not warnings_of(cluster.nodes[1])
        await cluster.start(3)
        async with trio.open_nursery() as callers:
            for _ in range(10):
                callers.start_soon(bank.pay, "bob")
        await cluster.nodes[3].group().read_barrier()
        late = cluster.nodes[3].machines[1]
        assert (calls_of(late).state.is_strict, late.accounts["bob"].balance) == (True, 10)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("first", ["command", "timer", "message", "coordinator", "participant"])
async def test_the_first_call_of_a_client_is_undone(first):
    program = {"early": Map, "bank": New, "sender": Sender, "late": Map}
    async with raft_cluster(program) as cluster:
        bank = cluster.open("bank")
        if first == "command":
            with pytest.raises(CommandFailedError) as caught:
                await bank.pay("nobody")
            assert "stay" not in str(caught.value)
        elif first == "timer":
            await bank.pay_later("nobody")
            await cluster.fast_forward(1)
        elif first == "message":
            await cluster.open("sender").order("nobody")
            await cluster.delivered()
        else:
            other = cluster.open("late" if first == "coordinator" else "early")
            await cluster.atomically(step(other.put, "a", 1), step(bank.pay, "bob"))
        assert len(cluster.failures) == (first in ("timer", "message"))
        await cluster.settle()
        assert await bank.total() == 100
        assert all(calls_of(cluster.on(node, "bank")).state.is_strict for node in cluster.node_ids)
        await cluster.restart()
        with pytest.raises(CommandFailedError):
            await bank.pay("nobody")
        assert await bank.total() == 100


async def test_a_query_that_changes_the_state_is_named():
    class Sorter(trioraft.Replicated, strict=True):
        def __init__(self) -> None:
            self.items = []

        @command
        def add(self, item: int) -> None:
            self.items.append(item)

        @query
        def take(self) -> int:
            return self.items.pop()

    async with running_cluster(machine=Sorter, nodes=1) as cluster:
        node = cluster.nodes[1]
        await node.machines[1].add(1)
        await node.machines[1].take()
        check = trioraft.group.driver_of(node.group()).state_check
        await eventually(lambda: check.changed_by is not None, 120)
        assert "take" in check.changed_by

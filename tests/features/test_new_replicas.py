"""A new replica of a user's class starts from a snapshot, so a deploy cannot change its state."""

import random
from unittest.mock import patch

import pytest
import trio

import trioraft
from tests.support.disasters import site as sites
from tests.support.manager.cluster import Journal, eventually, running_cluster
from tests.support.manager.deploys import Code, account, account_class, failures, kill_all, replayed
from tests.support.manager.repair import VICTIM, corrupt_snapshots, repaired
from tests.support.plugins.clocks import Gate
from trioraft.group.snapshots._taking import SnapshotTaker
from trioraft.objects import Counter

WARNING = "the new replica on node 2 replays old commands"


async def grow(cluster, *node_ids):
    await cluster.join(*node_ids)
    with trio.fail_after(120):
        await (await cluster.leader()).group().change_membership(voters={1, *node_ids})


def received(cluster, node_id):
    return [
        each for each in cluster.nodes[node_id].events.of(trioraft.SnapshotSaved) if each.received
    ]


@pytest.mark.parametrize("cause", ["resize", "move", "repair"])
async def test_a_named_group_keeps_its_history_after_a_deploy(tmp_path, monkeypatch, cause, caplog):
    async with sites.open_site(tmp_path, monkeypatch, 3, random.Random(1)) as site:
        await site.create("notes", 3 if cause == "repair" else 1)
        host = (await site.any().find_group("notes")).nodes[0]
        await site.stop([1, 2, 3])
        sites.Code.offset = sites.RELEASE_STEP
        await site.start([1, 2, 3])
        await site.settle()
        if cause == "repair":
            await corrupt_snapshots(site, site.ids["notes"], VICTIM)
            await site.start([VICTIM])
            await repaired(site)
        elif cause == "resize":
            await site.run("resize-group notes --replicas 3")
            await site.run("rebalance --wait")
        else:
            await site.run(f"rebalance --without {host} --wait")
        await trio.sleep(10)  # long enough for a comparison
        group = await site.any().find_group("notes")
        assert [*group.nodes] != [host]
        for node_id in group.nodes:
            assert site.up[node_id].get_group(group.id).machine.lines == [1]
        assert "diverged" not in caplog.text


@pytest.mark.parametrize("restarted", [[1, 2, 3], [2]])
async def test_a_deploy_in_the_middle_of_a_move(tmp_path, monkeypatch, restarted):
    async with sites.open_site(tmp_path, monkeypatch, 3, random.Random(1)) as site:
        await site.create("notes", 1)
        group = site.up[1].get_group(site.ids["notes"])
        behind = trioraft.ChangeRefusedError("learner_behind", "it is slow")
        with patch("trioraft.core._membership.promotion_error", return_value=behind):
            await site.run("rebalance --without 1")
            await eventually(lambda: group.status().learners == {2})
            await eventually(lambda: site.up[2].get_group(group.id).machine.lines == [1])
            await site.stop([2])
            await group.machine.add(2)
            await site.stop(restarted)
        sites.Code.offset = sites.RELEASE_STEP
        await site.start(restarted)
        assert (await site.run("rebalance --without 1 --wait")).code == 0
        assert await site.write("notes") == [1, 2]


@pytest.mark.parametrize("in_thread", [False, True])
async def test_new_nodes_run_no_command_from_before_they_joined(in_thread):
    """The new nodes have new code, and the leader has not even restarted."""
    old, new = Code(), Code(rejected={900})

    def machine_of(node_id):
        return account_class(old if node_id == 1 else new, in_thread=in_thread)()

    async with running_cluster(machine_of=machine_of, members=[1]) as cluster:
        await trio.sleep(5)
        await account(cluster).receive(900)
        await grow(cluster, 2, 3)
        await replayed(cluster, 900)
        assert new.runs == 0


async def test_a_replica_that_is_added_again_skips_what_it_missed():
    code = Code()
    async with running_cluster(machine=account_class(code), nodes=2, members=[1]) as cluster:
        await grow(cluster, 2)
        group = cluster.nodes[1].group()
        await group.change_membership(voters={1})
        await account(cluster).receive(900)
        await group.change_membership(voters={1, 2})
        await replayed(cluster, 900)
        assert code.runs == 1


@pytest.mark.parametrize("crash", [False, True])
async def test_an_empty_initial_voter_that_the_quorum_needs_catches_up(crash):
    code = Code()
    async with running_cluster(machine=account_class(code)) as cluster:
        await cluster.stop(3)
        await account(cluster).receive(900)
        await replayed(cluster, 900)
        for node_id in (1, 2):
            await cluster.stop(node_id, crash=crash)
        code.rejected = set() if crash else {900}
        await cluster.start(1, 3)
        await replayed(cluster, 900)
        assert len(received(cluster, 3)) == 1


async def test_a_new_group_sends_no_snapshots_and_keeps_its_whole_log():
    async with running_cluster(machine=account_class(Code())) as cluster:
        await account(cluster).receive(1)
        await replayed(cluster, 1)
        for node in cluster.running():
            assert received(cluster, node.node_id) == []
            assert (await anext(node.group().tail(1))).index == 1


async def test_a_built_in_type_needs_no_snapshot():
    async with running_cluster(machine=Counter, nodes=2, members=[1]) as cluster:
        await account(cluster).add(1)
        await grow(cluster, 2)
        assert [node.group().status().snapshot.index for node in cluster.running()] == [0, 0]


@pytest.mark.parametrize("fault", ["raises", "hangs", "lacks snapshot", "lacks restore"])
async def test_without_a_snapshot_the_replica_replays_with_a_warning(fault, caplog):
    gate = Gate()

    def records():
        if fault == "hangs":
            gate.wait()
        yield 1 / 0

    class Faulty(Journal):
        def snapshot(self):
            return records()

    if fault.startswith("lacks"):
        name = fault.split()[1]
        setattr(Faulty, name, getattr(trioraft.StateMachine, name))
    async with running_cluster(machine=Faulty, nodes=2, members=[1]) as cluster:
        await (await cluster.leader()).group().propose("a")
        await grow(cluster, 2)
        gate.set()
        assert await cluster.settle() == ["a"]
        assert WARNING in caplog.text


async def test_an_older_snapshot_is_better_than_none(caplog):
    code = Code()
    async with running_cluster(machine=account_class(code), nodes=2, members=[1]) as cluster:
        await account(cluster).receive(900)
        await cluster.nodes[1].group().snapshot()
        await account(cluster).receive(1)
        code.rejected, account(cluster).unserializable = {900}, object()
        await grow(cluster, 2)
        await replayed(cluster, 901)
        assert WARNING in caplog.text


def opening_with(balance, code, *, strict=False):
    class Opened(account_class(code), strict=strict):
        def __init__(self):
            super().__init__()
            self.balance = balance

    return Opened


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("amounts", [[], [5]])
async def test_a_changed_initial_value_does_not_reach_a_group_that_crashed(strict, amounts):
    async with running_cluster(machine=opening_with(100, Code(), strict=strict)) as cluster:
        await cluster.leader()
        for amount in amounts:
            await account(cluster).receive(amount)
        await trio.sleep(0.5)
        await kill_all(cluster, keep="none")
        cluster.machine = opening_with(500, Code(), strict=strict)
        await cluster.start()
        assert await account(cluster).receive(1) == 101 + sum(amounts)
        await replayed(cluster, 101 + sum(amounts))


async def test_a_replay_that_shows_changed_code_leaves_no_first_snapshot():
    code = Code()

    config = trioraft.GroupConfig(apply_entries_max=1)
    async with running_cluster(
        machine=opening_with(100, code), nodes=1, group_config=config
    ) as cluster:
        with patch.object(SnapshotTaker, "_take_one", side_effect=OSError):
            for amount in [1] * 50 + [900]:
                await account(cluster).receive(amount)
            await kill_all(cluster)
        cluster.machine, code.rejected = opening_with(500, code), {900}
        cluster.nodes[1].disk.sync_seconds = 0
        await cluster.start()
        await eventually(lambda: any(failures(cluster)))
        assert cluster.nodes[1].events.of(trioraft.SnapshotSaved) == []

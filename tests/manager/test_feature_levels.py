"""The feature level of a group, on whole nodes and a mock clock."""

from __future__ import annotations

from unittest.mock import patch

import pytest
import trio

from tests.support.client.kit import connect
from tests.support.manager.cluster import Journal, eventually
from tests.support.manager.levels import Levels, lead, levels, machine, nodes, start_old
from trioraft import ChangeRefusedError, GroupConfig, Replicated, VersionError, command, migration
from trioraft._features import FEATURE_LEVEL
from trioraft.group import driver_of
from trioraft.manager import node_report
from trioraft.objects import Map, library_method


@pytest.mark.parametrize("count", [1, 3])
async def test_the_first_command_of_a_new_group_has_the_newest_level(count, seed):
    async with nodes(nodes=count, new=range(1, count + 1), seed=seed) as cluster:
        assert await machine(cluster, 1).note() == FEATURE_LEVEL


async def test_the_log_of_a_plain_state_machine_gets_no_level_entry():
    async with nodes(new=[1, 2, 3], machine=Journal) as cluster:
        group = (await cluster.leader()).group()
        await group.propose("first")
        assert (group.machine.indexes, levels(cluster)) == ([2], {0})


async def test_an_idle_group_rises_with_its_last_node_and_replays_as_before():
    async with nodes(new=[1, 2], old=[3]) as cluster:
        await lead(cluster, 1)
        assert await machine(cluster, 2).note() == 0
        await cluster.quit(3, crash=True)
        assert await machine(cluster, 2).note() == 0, "a node that is down may come back as it was"
        await cluster.start(3)
        await eventually(lambda: levels(cluster) == {FEATURE_LEVEL})
        assert await machine(cluster, 3).note() == FEATURE_LEVEL
        await cluster.crash(1, 2, 3)
        await cluster.start()
        for node in cluster.running():
            await driver_of(node.group()).retries.read(node.group().read_barrier)
            assert node.group().machine.seen == [0, 0, FEATURE_LEVEL]


async def test_a_member_that_never_connected_holds_the_level_back():
    async with nodes(new=[1, 2]) as cluster:
        assert await machine(cluster, 1).note() == 0


async def test_a_learner_holds_the_level_back_until_it_is_removed():
    async with nodes(nodes=4, members=[1, 2, 3], new=[1, 2], old=[3, 4]) as cluster:
        await cluster.join(4)
        await lead(cluster, 1)
        group = cluster.nodes[1].group()
        await group.read_barrier()
        await group.change_membership(voters=[1, 2], learners=[4])
        await cluster.quit(3, crash=True)
        assert await machine(cluster, 1).note() == 0
        await group.change_membership(voters=[1, 2])
        await eventually(lambda: group.status().feature_level == FEATURE_LEVEL)


async def test_a_node_that_is_being_added_holds_the_level_back():
    async with nodes(nodes=3, members=[1, 2], new=[1], old=[2, 3]) as cluster:
        await cluster.join(3)
        await lead(cluster, 1)
        group = cluster.nodes[1].group()
        await group.read_barrier()
        # The last old member is upgraded between the request and the step that takes it.
        level_of = driver_of(group).host.level_of
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: group.change_membership(voters=[1, 2], learners=[3]))
            original = driver_of(group).inbox.put_request

            def put_then_upgrade(_inbox, request):
                is_put = original(request)
                driver_of(group).host.level_of = lambda node: 1 if node == 2 else level_of(node)
                driver_of(group).requests.levels.propose()
                return is_put

            with patch.object(type(driver_of(group).inbox), "put_request", put_then_upgrade):
                await trio.testing.wait_all_tasks_blocked()
        assert await machine(cluster, 1).note() == 0


async def test_snapshots_carry_the_level():
    config = GroupConfig(snapshot_entries=5, keep_entries=0)
    async with nodes(nodes=4, members=[1, 2, 3], new=[1, 2, 3, 4], group_config=config) as cluster:
        await machine(cluster, 1).note()
        group = (await cluster.leader()).group()
        await group.snapshot()
        await cluster.join(4)
        await group.change_membership(voters=[1, 2, 3, 4])
        await machine(cluster, 4).note()
        await cluster.nodes[4].group().read_barrier()
        assert cluster.nodes[4].group().status().first_index > 2
        assert machine(cluster, 4).seen == [FEATURE_LEVEL] * 2
        assert levels(cluster) == {FEATURE_LEVEL}


@pytest.mark.parametrize("asked", [1, 2])
async def test_an_older_node_cannot_join(asked):
    async with nodes(nodes=4, members=[1, 2, 3], new=[1, 2, 3], old=[4]) as cluster:
        await machine(cluster, 1).note()
        await lead(cluster, 1)
        await cluster.nodes[1].group().read_barrier()
        with pytest.raises(ChangeRefusedError, match="node 4 does not support: upgrade") as raised:
            await cluster.nodes[asked].group().change_membership(voters=[1, 2, 3], learners=[4])
        assert raised.value.kind == "node_too_old"
        assert not cluster.nodes[1].group().status().learners


async def test_an_older_node_that_starts_late_gets_nothing_and_never_votes():
    async with nodes(nodes=2, members=[1], new=[1]) as cluster:
        await machine(cluster, 1).note()
        group = cluster.nodes[1].group()

        async def start_late():
            await eventually(lambda: group.status().learners == {2})
            await start_old(cluster, 2)
            await cluster.join(2)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(start_late)
            with pytest.raises(ChangeRefusedError, match="node 2 does not support"):
                await group.change_membership(voters=[1, 2])
        assert cluster.nodes[2].group().status().last_index == 0
        await machine(cluster, 1).note()
        assert "upgrade trioraft there" in driver_of(group).describe_problem(
            driver_of(group).find_problem()
        )
        await cluster.quit(2, crash=True)
        await cluster.start(2)
        await eventually(lambda: group.status().match[2] > 0)
        await group.change_membership(voters=[1, 2])


async def test_a_method_of_a_higher_level_is_rejected_until_the_group_has_it():
    async with nodes(new=[1, 2], old=[3]) as cluster, connect(cluster) as client:
        for caller in (machine(cluster, 1), client.open(1, Levels)):
            with pytest.raises(VersionError, match="needs feature level 1.*Nothing is in the log"):
                await caller.added()
        await cluster.quit(3, crash=True)
        await cluster.start(3)
        for caller in (machine(cluster, 3), client.open(1, Levels)):
            assert await caller.added() == "library"


async def test_a_subclass_may_reuse_the_name_of_an_added_method():
    class Own(Levels):
        @command
        def added(self, text):
            return text

    async with nodes(nodes=1, new=[1], machine=Own) as cluster:
        assert await machine(cluster, 1).added("own") == "own"


async def test_status_shows_the_software_of_each_node_and_warns_of_differences():
    async with nodes(new=[1], old=[3]) as cluster:
        with (
            patch("sqlite3.sqlite_version_info", (3, 99, 1)),
            patch("sys.version_info", (3, 98, 2)),
        ):
            await cluster.start(2)
        await machine(cluster, 1).note()
        report = node_report(cluster.nodes[1].up)
        assert [row["feature_level"] for row in report["nodes"]] == [FEATURE_LEVEL] * 2 + [0]
        assert [row["code"] for row in report["nodes"]] == [{"Levels": 1}, {"Levels": 1}, {}]
        texts = {problem["kind"]: problem["text"] for problem in report["problems"]}
        assert "on nodes 1, 3; 3.99.1 on node 2" in texts["sqlite-versions"]
        assert "3.98.2 on node 2" in texts["python-versions"]


async def test_an_added_method_does_not_hide_that_of_a_mixin():
    class Mixin(Replicated):
        @command
        def set_quota(self, text):
            return text

        def quota(self):
            return "own"

    class Both(Map, Mixin):
        pass

    async with nodes(nodes=1, new=[1], machine=Both) as cluster:
        both = machine(cluster, 1)
        assert (await both.set_quota("own"), both.quota()) == ("own", "own")
        await both.put("key", bytes(100))
        await library_method(both, "set_quota")(50)
        assert "of the 50 bytes" in cluster.nodes[1].group().status().warnings[0]


async def test_a_migration_waits_for_level_1():
    class Migrating(Levels):
        @migration(version=2)
        def _forget(self):
            self.seen = []

    async with nodes(new=[1, 2], old=[3], machine=Migrating) as cluster:
        with pytest.raises(VersionError, match="needs feature level 1"):
            await machine(cluster, 1).upgrade()

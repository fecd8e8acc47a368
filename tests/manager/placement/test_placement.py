"""Placement of named groups on complete nodes in virtual time, including crashes during a move."""

from __future__ import annotations

from typing import Any

import pytest
import trio

import trioraft
from tests.support.client.kit import connect
from tests.support.manager.cluster import Cluster, SimNode, eventually, slow
from tests.support.manager.placement import (
    CALM,
    Jobs,
    Notes,
    check,
    directory_of,
    finish,
    placing,
    settings,
    settle,
    up,
)
from trioraft import PlacedGroup, PlacementConfig, Rights
from trioraft.manager.placement._directory import DIRECTORY, Directory
from trioraft.manager.service import NodeService
from trioraft.objects import Call
from trioraft.storage import SimulatedDisk
from trioraft.transport import Caller
from trioraft.wire import Ask, RequestKind

# --- creating and finding -------------------------------------------------------------------------


async def test_a_group_created_from_any_node_is_available_immediately() -> None:
    async with placing() as cluster:
        first = await cluster.nodes[5].up.create_group("first", Jobs)
        began = trio.current_time()
        second = await cluster.nodes[4].up.create_group("second", "Jobs", replicas=2)
        assert trio.current_time() - began < CALM.election_timeout, (
            "it waited for an election timeout"
        )
        assert (len(first.nodes), second.nodes) == (3, (4, 5)), "the emptiest nodes take it"
        assert first.id != second.id
        assert await finish(cluster.nodes[first.nodes[0]], first.id) == 1
        for node in cluster.running():
            assert await node.up.find_group("second") == second
            assert await node.up.list_groups() == [first, second]
        await check(cluster)


async def test_concurrent_creations_of_one_name_yield_one_group() -> None:
    async with placing() as cluster:
        found = list[PlacedGroup]()

        async def create(node: SimNode) -> None:
            found.append(await node.up.create_group("jobs", Jobs))

        async with trio.open_nursery() as nursery:
            for node in cluster.running():
                nursery.start_soon(create, node)
        assert len(found) == 5
        assert len({*found}) == 1
        for other in ({"kind": Notes}, {"kind": Jobs, "replicas": 1}):
            with pytest.raises(trioraft.GroupExistsError, match="with class Jobs and 3 replicas"):
                await cluster.nodes[2].up.create_group("jobs", **other)
        await check(cluster)


async def test_a_node_without_the_class_gets_no_group_of_it() -> None:
    async with placing(without_jobs=(1, 2)) as cluster:
        group = await cluster.nodes[4].up.create_group("jobs", Jobs)
        assert group.nodes == (3, 4, 5)
        with pytest.raises(trioraft.ConfigError, match="Jobs'> is not in `objects`.*--objects"):
            await cluster.nodes[1].up.create_group("more", Jobs)
        await cluster.crash(4)
        await cluster.crash(5)
        await trio.sleep(5)
        with pytest.raises(trioraft.PlacementError) as refused:
            await cluster.nodes[1].up.create_group("more", "Jobs")
        assert str(refused.value) == (
            "group 'more' needs 3 nodes, and 1 can take it: node 1 does not name Jobs in its"
            " `objects`; node 2 does not name Jobs in its `objects`; node 4 is silent; node 5 is"
            " silent"
        )
        with pytest.raises(trioraft.GroupNotFoundError, match="no group 'more'"):
            await cluster.nodes[1].up.find_group("more")


async def test_a_node_gets_no_more_groups_than_it_allows() -> None:
    async with placing(3, groups_max=2) as cluster:
        for name in ("one", "two"):
            await cluster.nodes[1].up.create_group(name, Jobs)
        with pytest.raises(trioraft.PlacementError, match=r"node 2 has its 2 groups"):
            await cluster.nodes[1].up.create_group("three", Jobs)
        await cluster.nodes[1].up.delete_group("one")
        await cluster.nodes[1].up.create_group("three", Jobs)
        await check(cluster)


async def test_nodes_without_placement_get_no_groups() -> None:
    """This also covers nodes of an earlier version, which lack placement."""

    def some(node_id: int) -> PlacementConfig | None:
        return None if node_id == 4 else settings()(node_id)

    async with placing(5, placement=some) as cluster:
        await eventually(lambda: len(directory_of(cluster.nodes[1]).nodes) == 4)
        with pytest.raises(trioraft.PlacementError):
            await cluster.nodes[5].up.create_group("jobs", Jobs, replicas=5)
        group = await cluster.nodes[5].up.create_group("jobs", Jobs, replicas=4)
        assert group.nodes == (1, 2, 3, 5)
        assert cluster.nodes[4].up.group_ids == []


async def test_the_caller_waits_for_nodes_that_have_yet_to_start() -> None:
    async with placing(started=(1, 2)) as cluster:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.nodes[1].up.create_group, "jobs", Jobs)
            await trio.sleep(3)
            await cluster.start(4)
        assert (await cluster.nodes[4].up.find_group("jobs")).nodes == (1, 2, 4)
        await cluster.start(3, 5)
        await check(cluster)


async def test_ids_of_named_groups_are_reserved() -> None:
    async with placing(3) as cluster:
        manager = cluster.nodes[1].up
        with pytest.raises(trioraft.ConfigError, match="choose another id, or call create_group"):
            await manager.add_group(10**12 + 7, Jobs(), members=[1, 2, 3])
        await manager.add_group(10**12 - 1, Jobs(), members=[1])


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("", Jobs), "a printable string of 1 to 200 characters, not ''"),
        (("a\nb", Jobs), "a printable string of 1 to 200 characters"),
        (("a", Jobs, 0), "an integer from 1 to 99, not 0"),
        (("a", 7), "7 is not in `objects`"),
    ],
)
async def test_invalid_create_group_arguments_are_rejected(arguments: Any, text: str) -> None:
    async with placing(started=(1,)) as cluster:
        name, kind, *replicas = arguments
        with pytest.raises(trioraft.ConfigError, match=text):
            await cluster.nodes[1].up.create_group(
                name, kind, **({"replicas": replicas[0]} if replicas else {})
            )


async def test_create_group_fails_on_a_node_without_placement() -> None:
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            cluster = Cluster(nursery, nodes=1)
            await cluster.start()
            with pytest.raises(trioraft.ConfigError, match="pass `placement` to open_manager"):
                await cluster.nodes[1].up.create_group("jobs", Jobs)
            nursery.cancel_scope.cancel()


# --- clients --------------------------------------------------------------------------------------


async def test_a_client_creates_a_group_and_uses_it() -> None:
    async with placing() as cluster:
        async with connect(cluster, 5, 4) as client:
            jobs = await client.create_group("jobs", Jobs)
            assert await jobs.finish() == 1
            assert await client.create_group("jobs", Jobs) is jobs
            with pytest.raises(trioraft.GroupExistsError):
                await client.create_group("jobs", Notes)
            await cluster.crash(5)
            assert await client.find_group("jobs", Jobs) is jobs
            with pytest.raises(trioraft.GroupNotFoundError):
                await client.find_group("others", Jobs)
            assert await jobs.finish() == 2
        async with connect(cluster, 4, patience=3) as client:
            await cluster.crash(1, 2)
            with pytest.raises(trioraft.NotLeaderError, match="did not respond within 3 s"):
                await client.find_group("jobs", Jobs)


async def test_only_operators_change_the_directory() -> None:
    """The directory is a replicated object, but the `command` right must not give access to it."""
    async with placing(3) as cluster:
        await cluster.nodes[1].up.create_group("jobs", Jobs)
        rights = {"shop": Rights({"query", "command"}), "ops": Rights({"operate"})}
        service = NodeService(cluster.nodes[1].up._operations, rights)
        command = Directory.codec.encode(Call("delete", 1, {"name": "jobs"}))
        request = Ask(1, cluster.nodes[1].group(DIRECTORY).key, RequestKind.SESSION, command)
        with pytest.raises(trioraft.NotAllowedError, match="no right to operate"):
            service._find(Caller("", "shop"), request, None)
        with pytest.raises(trioraft.NotAllowedError, match="no right to operate"):
            await service.call(Caller("", "shop"), "delete-group", ["jobs"], None)
        await service.call(Caller("", "ops"), "delete-group", ["jobs"], None)


# --- starts ---------------------------------------------------------------------------------------


async def test_a_node_opens_its_groups_without_the_directory() -> None:
    """A group's class is recorded on the node's own disk."""
    async with placing() as cluster:
        await cluster.nodes[1].up.create_group("one", Jobs)
        group = await cluster.nodes[1].up.create_group("two", Jobs, replicas=2)
        assert group.nodes == (4, 5)
        assert await finish(cluster.nodes[4], group.id) == 1
        await cluster.crash(1, 2, 3, 4, 5)
        await cluster.start(4, 5)
        assert await finish(cluster.nodes[5], group.id) == 2
        await cluster.start(1, 2, 3)
        await check(cluster)


async def test_opening_a_group_fails_if_its_class_is_missing() -> None:
    async with placing(3) as cluster:
        group = await cluster.nodes[1].up.create_group("jobs", Jobs)
        await cluster.stop(3, crash=True)
        cluster.placement = settings(without_jobs=(3,))
        await cluster.start(3)
        with pytest.raises(
            trioraft.ConfigError, match=r"class Jobs, which this node does not have.*--objects"
        ):
            cluster.nodes[3].group(group.id)
        assert await finish(cluster.nodes[1], group.id) == 1


# --- deleting -------------------------------------------------------------------------------------


async def test_a_deleted_group_is_gone_everywhere_and_its_name_is_free() -> None:
    async with placing(3) as cluster:
        manager = cluster.nodes[1].up
        old = await manager.create_group("jobs", Jobs)
        assert await finish(cluster.nodes[1], old.id) == 1
        await cluster.crash(3)
        await manager.delete_group("jobs")
        with pytest.raises(trioraft.GroupNotFoundError, match="`trioraft groups`"):
            await manager.delete_group("jobs")
        await cluster.start(3)
        new = await manager.create_group("jobs", Jobs)
        assert new.id > old.id
        assert await finish(cluster.nodes[1], new.id) == 1, "it is another group"
        await check(cluster)
        assert old.id not in cluster.nodes[3].up.group_ids


# --- moving ---------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_a_plan_shows_what_is_moved_to_new_nodes() -> None:
    async with placing(started=(1, 2, 3)) as cluster:
        for number in range(10):
            await cluster.nodes[1].up.create_group(f"jobs {number}", Jobs)
        assert await cluster.nodes[1].up.plan() == []
        await cluster.start(4, 5)
        await settle(cluster)
        plan = await cluster.nodes[5].up.plan()
        assert plan == await cluster.nodes[1].up.plan()
        assert (len(plan), {move.into for move in plan}) == (12, {4, 5})
        assert plan[0].reason == "node 3 has 10 groups, node 4 has 0"
        assert {len(node.up.group_ids) for node in cluster.running()} == {1, 11}, "nothing moved"
        assert await cluster.nodes[4].up.rebalance() == plan
        await check(cluster)
        assert {row["load"] for row in directory_of(up(cluster)).nodes.values()} == {6}


async def test_a_cluster_grows_from_one_node() -> None:
    """The directory and the existing groups then survive the loss of the first node."""

    def first(_: int) -> PlacementConfig:
        return PlacementConfig(objects=[Jobs], directory=[1])

    async with placing(started=[1], placement=first) as cluster:
        one = cluster.nodes[1].up
        group = await one.create_group("jobs", Jobs, replicas=1)
        assert await finish(cluster.nodes[1], group.id) == 1
        await cluster.start(2)
        await settle(cluster)
        assert cluster.nodes[1].group(DIRECTORY).status().voters == {1}, "two would be worse"
        await cluster.start(3)
        await settle(cluster)
        await eventually(lambda: cluster.nodes[1].group(DIRECTORY).status().voters == {1, 2, 3})
        with pytest.raises(trioraft.GroupNotFoundError):
            await one.resize_group("job", replicas=3)
        await one.resize_group("jobs", replicas=3)
        assert {move.into for move in await one.rebalance()} == {2, 3}
        await check(cluster)
        await cluster.crash(1)
        two = cluster.nodes[2].up
        assert (await two.create_group("jobs", Jobs)).nodes == (1, 2, 3)
        assert await finish(cluster.nodes[2], group.id) > 1
        assert (await two.create_group("notes", Jobs, replicas=2)).nodes == (2, 3)


async def test_a_node_is_drained_before_its_removal() -> None:
    async with placing(4) as cluster:
        for number in range(4):
            await cluster.nodes[1].up.create_group(f"jobs {number}", Jobs)
        with pytest.raises(trioraft.ConfigError, match=r"placement is not enabled on nodes \[9\]"):
            await cluster.nodes[1].up.rebalance(without=[9])
        await cluster.nodes[1].up.rebalance(without=[2])
        await check(cluster)
        assert cluster.nodes[2].up.group_ids == [DIRECTORY]
        await cluster.stop(2, crash=True)
        await eventually(lambda: 2 not in directory_of(cluster.nodes[1]).nodes)
        await cluster.nodes[1].up.forget_node(2)
        await cluster.nodes[1].up.create_group("another", Jobs)
        await check(cluster)


async def test_a_lost_disk_is_replaced_though_there_is_no_other_node() -> None:
    async with placing(3) as cluster:
        group = await cluster.nodes[1].up.create_group("jobs", Jobs)
        assert await finish(cluster.nodes[1], group.id) == 1
        await cluster.crash(3)
        await trio.sleep(5)
        (move,) = await cluster.nodes[1].up.rebalance(without=[3])
        assert (move.out, move.into) == (3, None)
        await eventually(lambda: 3 not in directory_of(cluster.nodes[1]).nodes)
        for node_id in (1, 2):
            await cluster.nodes[node_id].up.forget_store(3)
        cluster.nodes[3].disk = SimulatedDisk(cluster.rng, sync_seconds=0.001)
        await cluster.start(3)
        await settle(cluster)
        (move,) = await cluster.nodes[3].up.rebalance()
        assert move.reason == "the group has 2 of 3 replicas"
        await check(cluster)
        assert await finish(cluster.nodes[3], group.id) > 1


async def test_a_dead_member_is_replaced_after_replace_after() -> None:
    async with placing(replace_after=20) as cluster:
        group = await cluster.nodes[1].up.create_group("jobs", Jobs)
        assert group.nodes == (1, 2, 3)
        await cluster.crash(3)
        await trio.sleep(17)
        assert (await cluster.nodes[1].up.find_group("jobs")).nodes == (1, 2, 3)
        await cluster.start(3)  # it was only restarted
        await trio.sleep(10)
        await cluster.crash(3)
        await trio.sleep(17)
        assert (await cluster.nodes[1].up.find_group("jobs")).nodes == (1, 2, 3)
        await trio.sleep(8)
        assert (await cluster.nodes[1].up.find_group("jobs")).nodes == (1, 2, 4)
        await check(cluster)
        assert cluster.nodes[1].group(DIRECTORY).status().voters == {1, 2, 4}
        await cluster.start(3)
        await trio.sleep(10)  # let it learn that it was replaced
        await check(cluster)
        assert cluster.nodes[3].up.group_ids == [DIRECTORY], "its old replica is gone"


@pytest.mark.slow
async def test_a_node_that_dies_while_it_replaces_another_one_is_replaced() -> None:
    async with placing(replace_after=20) as cluster:
        group = await cluster.nodes[1].up.create_group("jobs", Jobs)
        dead = next(each for each in group.nodes if each != 1)
        await settle(cluster)
        await cluster.crash(dead)
        directory = directory_of(cluster.nodes[1])
        while group.id not in directory.changing:
            await directory.wait_change(cluster.nodes[1].group(DIRECTORY).status().applied_index)
        second = directory.changing[group.id]["into"]
        assert second is not None
        await cluster.crash(second)
        await trio.sleep(60)
        await check(cluster)
        found = await cluster.nodes[1].up.find_group("jobs")
        assert len(found.nodes) == 3
        assert not {dead, second} & {*found.nodes}
        assert cluster.nodes[1].group(group.id).status().voters == {*found.nodes}


async def test_nothing_is_replaced_while_a_majority_is_unreachable() -> None:
    async with placing(replace_after=20) as cluster:
        await cluster.nodes[1].up.create_group("jobs", Jobs)
        for node_id in (3, 4, 5):
            cluster.network.isolate(node_id)
        await trio.sleep(40)
        cluster.network.heal_all()
        await check(cluster)


async def test_an_unreachable_node_is_not_replaced_by_default() -> None:
    async with placing() as cluster:
        group = await cluster.nodes[1].up.create_group("jobs", Jobs)
        await cluster.crash(3)
        await trio.sleep(40)
        assert await cluster.nodes[1].up.find_group("jobs") == group


async def test_a_node_unreachable_only_from_the_directory_leader_is_kept() -> None:
    async with placing(replace_after=20) as cluster:
        leader = await cluster.leader(DIRECTORY)
        silent = next(each for each in (4, 5) if each != leader.node_id)
        for number in range(6):
            await leader.up.create_group(f"jobs {number}", Jobs)
        kept = [
            group
            for group in await leader.up.list_groups()
            if silent in group.nodes and leader.node_id not in group.nodes
        ]
        assert kept
        cluster.network.cut(leader.node_id, silent)
        await trio.sleep(35)
        assert directory_of(leader).nodes[silent]["returned"], "no group has taken it back"
        for group in kept:
            assert await leader.up.find_group(group.name) == group


async def test_idle_named_groups_send_no_messages() -> None:
    async with placing(3) as cluster:
        for number in range(10):
            await cluster.nodes[1].up.create_group(f"jobs {number}", Jobs)
        await settle(cluster)
        await trio.sleep(5)
        before = [node.up.counters.messages_out for node in cluster.running()]
        await trio.sleep(60)
        assert [node.up.counters.messages_out for node in cluster.running()] == before


# --- crashes at every step ------------------------------------------------------------------------


async def crash_at(cluster: Cluster, index: int, *, is_leader: bool) -> None:
    """Crash the directory's leader, or another node, once the directory has applied `index`."""
    leader = await cluster.leader(DIRECTORY)
    victim = leader if is_leader else up(cluster, leader.node_id)
    with trio.move_on_after(20):
        await leader.group(DIRECTORY).wait_applied(index)
        await cluster.crash(victim.node_id)
        await trio.sleep(3)
        await cluster.start(victim.node_id)


@pytest.mark.parametrize(
    ("step", "is_leader"),
    [(2, True), (4, False), *slow(*((step, True) for step in (0, 1, 3, 4, 5, 6, 7)), (1, False))],
)
async def test_a_creation_survives_a_crash_at_each_step(step: int, is_leader: bool) -> None:
    async with placing(4, seed=step) as cluster:
        await settle(cluster)
        index = (await cluster.leader(DIRECTORY)).group(DIRECTORY).status().last_index

        async def create() -> None:
            for number in range(2):
                done = False
                while not done:
                    try:
                        await up(cluster).up.create_group(f"jobs {number}", Jobs)
                        done = True
                    except (trioraft.RaftError, AssertionError):
                        await trio.sleep(0.5)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(create)
            await crash_at(cluster, index + 1 + step, is_leader=is_leader)
        await check(cluster)


@pytest.mark.parametrize(
    ("step", "is_leader"),
    [(2, True), (3, False), *slow(*((step, True) for step in (0, 1, 3, 4, 5)), (0, False))],
)
async def test_a_move_survives_a_crash_at_each_step(step: int, is_leader: bool) -> None:
    async with placing(4, seed=10 + step, replace_after=200) as cluster:
        for number in range(2):
            await cluster.nodes[1].up.create_group(f"jobs {number}", Jobs)
        await settle(cluster)
        leader = await cluster.leader(DIRECTORY)
        index = leader.group(DIRECTORY).status().last_index
        await up(cluster).up.rebalance(without=[2])
        await crash_at(cluster, index + 1 + step, is_leader=is_leader)
        await check(cluster)
        assert cluster.nodes[2].up.group_ids == [DIRECTORY]

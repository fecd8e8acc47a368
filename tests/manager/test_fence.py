"""Nodes with empty disks do not become a second cluster, and a stale peer stops no real one."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import pytest
import trio

from tests.support.client.kit import connect
from tests.support.manager.cluster import Cluster, address_of, eventually, running_cluster
from tests.support.manager.faults import lose_disks, problems, replace_disk, sees
from tests.support.manager.placement import Jobs, directory_of, placing, settle
from trioraft import PlacementConfig, TransportError
from trioraft._types import DIRECTORY
from trioraft.manager import why_not_ready
from trioraft.transport import Caller, Identity
from trioraft.wire import Origin


def fenced(cluster: Cluster) -> list[int]:
    return [
        node.node_id for node in cluster.running() if "fenced" in problems(cluster, node.node_id)
    ]


def with_voters(voters: Mapping[int, Sequence[int]]) -> Callable[[int], PlacementConfig]:
    return lambda node_id: PlacementConfig(objects=[Jobs], directory=voters.get(node_id, [1, 2, 3]))


async def test_two_empty_nodes_form_no_cluster() -> None:
    async with placing(3) as cluster:
        await cluster.nodes[1].up.create_group("jobs", Jobs)
        await lose_disks(cluster, 2, 3)
        await trio.sleep(15)
        assert fenced(cluster) == [2, 3]
        headline = next(iter(problems(cluster, 1).items()))
        assert headline[0] == "lost-disk"
        assert "trioraft recover" in headline[1]

        # The survivor is stopped for its recovery, and the empty nodes are restarted.
        await cluster.crash(1, 2, 3)
        await cluster.start(2, 3)
        await trio.sleep(40)
        for node in cluster.running():
            assert node.group(DIRECTORY).status().last_index == 0
            assert "node 1 knows it with another disk" in (why_not_ready(node.up) or "")
        service = cluster.nodes[2].up.service
        # The CLI asks for these before it examines a group.
        assert [*await service.call(Caller("test"), "nodes", [], None)] == [1, 2, 3]
        for method in ("list-groups", "create-group", "backup", "backup-pin", "topology", "join"):
            with pytest.raises(TransportError, match="mark-ready") as raised:
                await service.call(Caller("test"), method, [], None)
            assert raised.value.kind == "fenced"
        with pytest.raises(TransportError):
            await service.call(Caller("test"), "ask", [DIRECTORY, 1, 2, b""], None)

        for node in cluster.running():
            effect = await node.up.service.call(Caller("test"), "mark-ready", [], None)
            assert effect == {"was_fenced": True, "not_ready": why_not_ready(node.up)}
        await cluster.crash(2)
        await cluster.start(2)
        await settle(cluster)
        assert not fenced(cluster)


async def test_a_cluster_that_began_without_the_survivor_is_fenced_when_it_returns() -> None:
    async with placing(3) as cluster:
        await cluster.nodes[1].up.create_group("jobs", Jobs)
        await cluster.stop(1, crash=True)
        await lose_disks(cluster, 2, 3)
        group = await cluster.nodes[2].up.create_group("other", Jobs, replicas=2)
        assert not fenced(cluster)  # they look like two of three new nodes
        await cluster.start(1)
        await trio.sleep(5)
        assert fenced(cluster) == [2, 3]
        assert "--join" in problems(cluster, 2)["fenced"]
        assert group.id in cluster.nodes[2].up.group_ids


async def test_the_printed_steps_bring_back_a_node_and_clients_avoid_it() -> None:
    async with placing(3) as cluster:
        one = cluster.nodes[1].up
        await one.create_group("jobs", Jobs)
        await lose_disks(cluster, 3)
        await trio.sleep(10)
        for text in (problems(cluster, 3)["fenced"], problems(cluster, 1)["lost-disk"]):
            assert "`trioraft rebalance --without 3 --wait` and `trioraft forget-store 3`" in text
        async with connect(cluster, 3, 1) as client:
            assert await client.open("jobs", Jobs).finish() == 1
        await one.rebalance(without=[3])
        await eventually(lambda: 3 not in directory_of(cluster.nodes[1]).nodes)
        for node_id in (1, 2):
            await cluster.nodes[node_id].up.forget_store(3)
        await eventually(lambda: why_not_ready(cluster.nodes[3].up) is None)
        await settle(cluster)
        await one.rebalance()
        await settle(cluster)
        assert (await one.find_group("jobs")).nodes == (1, 2, 3)
        await eventually(lambda: not any(problems(cluster, each) for each in (1, 2, 3)))

        # It has joined through a membership change now, so even two peers cannot fence it.
        for peer in (1, 2):
            cluster.nodes[3].up._parts.router.rejected_by(peer, "wrong-store")
        assert [*problems(cluster, 3)] == ["disputed"]
        assert why_not_ready(cluster.nodes[3].up) is None


async def test_a_disk_of_an_earlier_cluster_does_not_stop_the_present_one() -> None:
    async with placing(3) as cluster:
        await cluster.nodes[1].up.create_group("jobs", Jobs)
        stale = [await replace_disk(cluster, node_id) for node_id in (1, 2, 3)][-1]
        await cluster.start()
        await cluster.nodes[1].up.create_group("jobs", Jobs)
        await cluster.crash(1, 2, 3)
        cluster.nodes[3].disk = stale
        await cluster.start(3, 1, 2)  # a cold start, before the directory is applied
        await trio.sleep(20)
        assert fenced(cluster) == [3]
        assert why_not_ready(cluster.nodes[1].up) is None
        assert "Node 3 knows it with another disk" in problems(cluster, 1)["disputed"]
        await cluster.stop(3, crash=True)
        await trio.sleep(31)
        assert "disputed" not in problems(cluster, 1)


@pytest.mark.parametrize(("has_groups", "expected"), [(True, [3]), (False, [1, 2, 3])])
async def test_other_voters_fence_the_side_without_groups(
    has_groups: bool, expected: list[int]
) -> None:
    async with placing(3, started=[1, 2], placement=with_voters({3: [2, 3]})) as cluster:
        await settle(cluster)
        if has_groups:
            await cluster.nodes[1].up.create_group("jobs", Jobs, replicas=2)
        await cluster.start(3)
        await trio.sleep(5)
        assert fenced(cluster) == expected
        assert "other initial voters" in problems(cluster, 3)["fenced"]


async def test_an_empty_node_that_is_not_an_initial_voter_is_not_ready() -> None:
    async with placing(4) as cluster:
        await settle(cluster)
        await lose_disks(cluster, 4)
        await trio.sleep(3)
        assert "`trioraft forget-store 4`" in (why_not_ready(cluster.nodes[4].up) or "")


async def test_a_first_node_that_lists_no_peers_is_fenced_by_those_that_dial_it() -> None:
    async with placing(3, placement=with_voters(dict.fromkeys((1, 2, 3), (1,)))) as cluster:
        await cluster.nodes[1].up.create_group("jobs", Jobs)
        cluster.addresses[1] = {1: address_of(1)}
        await lose_disks(cluster, 1)
        await trio.sleep(10)
        assert fenced(cluster) == [1]
        assert "--join" in problems(cluster, 2)["lost-disk"]


async def test_two_empty_nodes_elect_no_leader_of_a_numbered_group() -> None:
    with trio.fail_after(100):
        async with running_cluster() as cluster:
            await eventually(lambda: sees(cluster, 1, 2, 3))
            await lose_disks(cluster, 2, 3)
            await trio.sleep(10)
            assert fenced(cluster) == [2, 3]
            assert "change-members" in problems(cluster, 2)["fenced"]
            assert [cluster.nodes[each].group().status().term for each in (2, 3)] == [0, 0]


@pytest.mark.parametrize("restarts", [False, True])
async def test_numbered_groups_that_began_without_the_survivor_are_fenced(restarts: bool) -> None:
    with trio.fail_after(100):
        async with running_cluster() as cluster:
            await eventually(lambda: sees(cluster, 1, 2, 3))
            await cluster.stop(1, crash=True)
            await lose_disks(cluster, 2, 3)
            await cluster.leader()
            if restarts:
                await cluster.crash(2, 3)
                await cluster.start(2, 3)
            await cluster.start(1)
            await trio.sleep(10)
            assert fenced(cluster) == [2, 3]


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_disk_of_an_earlier_cluster_does_not_stop_numbered_groups(restarts: bool) -> None:
    with trio.fail_after(100):
        async with running_cluster() as cluster:
            await cluster.leader()
            stale = [await replace_disk(cluster, node_id) for node_id in (1, 2, 3)][-1]
            await cluster.start()
            await eventually(lambda: sees(cluster, 1, 2, 3) and sees(cluster, 2, 1, 3))
            await cluster.crash(3)
            if restarts:  # after the first steps of a disk replacement
                await (await cluster.leader()).group().change_membership(voters={1, 2})
                await trio.sleep(1)
                for node_id in (1, 2):
                    await cluster.nodes[node_id].up.forget_store(3)
                await cluster.crash(1, 2)
                await cluster.start(1, 2)
            cluster.nodes[3].disk = stale
            await cluster.start(3)
            await trio.sleep(10)
            assert "disputed" in problems(cluster, 1)
            assert not {1, 2} & {*fenced(cluster)}


async def test_a_replaced_node_is_not_fenced_for_a_numbered_group_that_it_adds() -> None:
    with trio.fail_after(100):
        async with running_cluster() as cluster:
            await eventually(lambda: sees(cluster, 1, 2, 3) and sees(cluster, 2, 1, 3))
            await replace_disk(cluster, 3)
            await (await cluster.leader()).group().change_membership(voters={1, 2})
            await trio.sleep(1)
            await cluster.nodes[1].up.forget_store(3)  # node 2 is overlooked
            cluster.joined.add(3)
            await cluster.start(3)
            await cluster.join(3)
            if not cluster.nodes[1].group().is_leader:
                await cluster.nodes[2].group().transfer_leadership(1)
            await trio.sleep(1)
            await cluster.nodes[1].group().change_membership(voters={1, 2, 3})
            for node in cluster.running():
                await node.up.add_group(2, members={1, 2, 3})
            await trio.sleep(10)
            assert not fenced(cluster)
            assert "disputed" in problems(cluster, 3)


async def test_a_survivor_that_is_not_an_initial_voter_fences_a_cluster_with_groups() -> None:
    async with placing(4) as cluster:
        await settle(cluster)
        await cluster.crash(4)
        await lose_disks(cluster, 1, 2, 3)
        await cluster.nodes[1].up.create_group("jobs", Jobs)  # as a program does at each start
        await cluster.start(4)
        await trio.sleep(10)
        assert fenced(cluster) == [1, 2, 3]


async def test_a_first_node_is_fenced_although_it_has_created_a_group() -> None:
    async with placing(3, placement=with_voters(dict.fromkeys((1, 2, 3), (1,)))) as cluster:
        await settle(cluster)
        await cluster.crash(2, 3)
        cluster.addresses[1] = {1: address_of(1)}
        await lose_disks(cluster, 1)
        await cluster.nodes[1].up.create_group("jobs", Jobs, replicas=1)
        await cluster.start(2, 3)
        await trio.sleep(10)
        assert fenced(cluster) == [1]


async def test_one_unlisted_node_of_an_earlier_cluster_fences_nothing() -> None:
    async with placing(4) as cluster:
        await settle(cluster)
        await cluster.crash(4)
        for node_id in (1, 2, 3):
            del cluster.addresses[node_id][4]
        await lose_disks(cluster, 1, 2, 3)
        await cluster.nodes[1].up.create_group("jobs", Jobs)
        await cluster.start(4)
        await trio.sleep(10)
        assert not fenced(cluster)
        assert "Node 4 knows it with another disk" in problems(cluster, 1)["disputed"]


async def test_a_replaced_node_returns_although_an_objecting_peer_is_down() -> None:
    async with placing(5) as cluster:
        one = cluster.nodes[1].up
        await settle(cluster)
        await one.create_group("jobs", Jobs)
        await lose_disks(cluster, 3)
        await trio.sleep(10)
        await one.rebalance(without=[3])
        await eventually(lambda: 3 not in directory_of(cluster.nodes[1]).nodes)
        await trio.sleep(5)
        await cluster.crash(5)
        for node_id in (1, 2, 4):
            await cluster.nodes[node_id].up.forget_store(3)
        await eventually(lambda: why_not_ready(cluster.nodes[3].up) is None, seconds=60)


async def test_a_later_directory_objects_and_an_earlier_one_does_not() -> None:
    async with placing(3) as cluster:
        await cluster.nodes[1].up.create_group("jobs", Jobs)
        await cluster.crash(2, 3)
        fence = cluster.nodes[1].up._parts.fence

        def meet(peer: int, directory: int) -> None:
            origin = Origin(peer, directory, fence.origin.genesis)
            fence.compare(Identity("test", peer, "0" * 32, 1, origin=origin))

        meet(2, fence.origin.directory - 1)
        assert not fence.objections
        meet(2, fence.origin.directory + 1)
        assert "has a restored or recovered" in problems(cluster, 1)["disputed"]
        meet(3, fence.origin.directory + 1)
        assert "have a restored or recovered" in problems(cluster, 1)["fenced"]

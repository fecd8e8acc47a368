"""Deploying a new version of a class: who may upgrade when, and what a new group starts at."""

from __future__ import annotations

import pytest
import trio

from tests.support.client.kit import Balancer, connect
from tests.support.manager.cluster import eventually, running_cluster, slow
from tests.support.manager.placement import placing
from tests.support.manager.versions import deploy, releases, shop
from trioraft import (
    ChangeRefusedError,
    CommandFailedError,
    PlacementConfig,
    QueryFailedError,
    VersionError,
)
from trioraft.manager import DIRECTORY, group_report
from trioraft.objects import Call, calls_of
from trioraft.replicated._methods import UPGRADE


@pytest.mark.parametrize("old_name", ["Shop", "FormerName"])
async def test_an_upgrade_is_rejected_while_members_run_older_code(old_name):
    classes = {1: shop(2), 2: shop(1, old_name), 3: shop(1, old_name)}
    with trio.fail_after(60):
        async with releases(classes) as cluster:
            new = cluster.nodes[1].group().machine
            with pytest.raises(VersionError, match="version 2: the code on nodes 2, 3 is older"):
                await new.upgrade()
            await deploy(cluster, classes, 2, shop(2))
            with pytest.raises(VersionError, match="the code on node 3 is older"):
                await new.upgrade()
            assert new.version_in_use == 1
            await deploy(cluster, classes, 3, shop(2))
            assert await new.upgrade() == 2
            await new.reset()
            assert [node.group().failure for node in cluster.running()] == [None] * 3


async def test_a_member_that_is_down_counts_as_it_was_last_seen_and_force_overrides():
    classes = {1: shop(2), 2: shop(2), 3: shop(1)}
    with trio.fail_after(60):
        async with releases(classes) as cluster:
            new = cluster.nodes[1].group().machine
            await new.order()
            await cluster.crash(3)
            members = group_report(cluster.nodes[1].up, 1)["members"]
            assert [member["code_version"] for member in members] == [2, 2, 1]
            with pytest.raises(VersionError, match="node 3 is older"):
                await new.upgrade()
            with pytest.raises(ValueError, match="True or False"):
                await new.upgrade(force="false")
            assert await new.upgrade(force=True) == 2


async def test_a_member_with_an_unknown_version_does_not_block_an_upgrade():
    classes = {1: shop(2), 2: shop(2), 3: shop(2)}
    with trio.fail_after(60):
        async with releases(classes) as cluster:
            await cluster.crash(3)
            await deploy(cluster, classes, 1, shop(2))
            group = cluster.nodes[1].group()
            await group.machine.order()
            assert await calls_of(group.machine).group.code_versions() == {1: 2, 2: 2, 3: None}
            assert await group.machine.upgrade() == 2


async def test_clients_are_checked_too():
    classes = {1: shop(2), 2: shop(2), 3: shop(1)}
    with trio.fail_after(60):
        async with releases(classes) as cluster, connect(cluster) as client:
            if (await cluster.leader()).node_id == 3:
                await cluster.nodes[3].group().transfer_leadership(1)
            await eventually(lambda: all(n.group().leader in {1, 2} for n in cluster.running()))
            stub = client.open(1, shop(2))
            with pytest.raises(VersionError, match="node 3 is older"):
                await stub.upgrade()
            with pytest.raises(VersionError, match="node 3 is older"):  # as older clients send it
                await calls_of(stub).caller.submit(calls_of(stub).group, Call(UPGRADE, 2, {}))
            assert await stub.upgrade(force=True) == 2
            await eventually(lambda: cluster.nodes[3].group().failure is not None)


async def test_errors_mention_a_missing_upgrade():
    classes = dict.fromkeys((1, 2, 3), shop(2))
    with trio.fail_after(60):
        async with releases(classes) as cluster, connect(cluster) as client:
            callers = [client.open(1, shop(2)), cluster.nodes[2].group().machine]

            async def texts():
                found = []
                for method in [m for one in callers for m in (one.fail, one.fail_to_read)]:
                    with pytest.raises((CommandFailedError, QueryFailedError)) as raised:
                        await method()
                    assert raised.value.text == "'note'"
                    found.append("still at version 1" in str(raised.value))
                return found

            assert await texts() == [True] * 4
            for caller in callers:
                await caller.upgrade()
                await caller.order()
            assert await texts() == [False] * 4


@pytest.mark.parametrize(
    ("versions", "expected"), [((3, 3, 3, 2), 2), *slow(((3, 3, 3, 3), 3), ((3, 3, 3, None), 3))]
)
async def test_a_new_group_starts_at_the_version_that_all_hosts_of_its_class_have(
    versions, expected
):
    def settings(node_id):
        version = versions[node_id - 1]
        return PlacementConfig(
            objects=[shop(version or 1, "Shop" if version else "Other")], directory=[1, 2, 3]
        )

    async with placing(4, placement=settings) as cluster, connect(cluster) as client:
        directory = cluster.nodes[1].group(DIRECTORY).machine
        await eventually(lambda: len(directory.nodes) == 4)
        created = await client.create_group("acme", shop(3))
        # The client may have asked a follower, which applies the upgrade a moment later.
        [row] = await client.list_groups()
        assert (await cluster.leader(row.id)).group(row.id).machine.version_in_use == expected
        while created.version_in_use != expected:
            await created.order()


async def test_a_lagging_follower_causes_no_false_version_error():
    with trio.fail_after(60):
        async with releases(dict.fromkeys((1, 2, 3), shop(2))) as cluster:
            leader = await cluster.leader()
            lagging = leader.node_id % 3 + 1
            async with Balancer(cluster, lagging).connect() as client:
                proxy = client.open(1, shop(2))
                await proxy.order()
                for node_id in {1, 2, 3} - {lagging}:
                    cluster.network.cut(node_id, lagging)
                await leader.group().machine.upgrade(force=True)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(proxy.reset)
                    await trio.sleep(3)
                    cluster.network.heal_all()
            assert leader.group().machine.orders == 0


async def test_a_node_with_older_code_cannot_join_an_upgraded_group():
    classes = {1: shop(2), 2: shop(1)}
    with trio.fail_after(60):
        async with running_cluster(
            nodes=2, members=[1], machine_of=lambda node_id: classes[node_id]()
        ) as cluster:
            group = cluster.nodes[1].group()
            await cluster.join(2)
            await group.machine.upgrade()
            versions = cluster.nodes[1].up._parts.node.versions
            await eventually(lambda: versions.of_node(2) == {"Shop": 1})
            with pytest.raises(ChangeRefusedError, match="code on node 2 lacks the version"):
                await group.change_membership(voters=[1, 2])
            await deploy(cluster, classes, 2, shop(2))
            await eventually(lambda: versions.of_node(2) == {"Shop": 2})
            await group.change_membership(voters=[1, 2])

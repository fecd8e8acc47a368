"""Zones and leader balancing on complete nodes in virtual time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from typing import Any

import pytest
import trio

from tests.support.manager.cluster import Cluster
from tests.support.manager.placement import Jobs, check, directory_of, finish, placing, settle, up
from trioraft import PlacementConfig
from trioraft.manager.placement import _leaders
from trioraft.manager.placement._directory import DIRECTORY
from trioraft.manager.placement._exposure import exposed_groups

ZONES = dict(enumerate("aabbcc", 1))


def in_zones(zones: Mapping[int, str] = ZONES, **options: Any) -> Callable[[int], PlacementConfig]:
    return lambda node_id: PlacementConfig(
        objects=[Jobs], directory=[1, 2, 3], zone=zones.get(node_id), **options
    )


def voter_sets(cluster: Cluster) -> set[frozenset[int]]:
    """Both halves of the configuration of every running replica."""
    found = [group.status() for node in cluster.running() for group in node.up.groups.values()]
    halves = {
        half for each in found if not each.is_removed for half in (each.voters, each.outgoing)
    }
    return halves - {frozenset()}


def is_safe(voters: Collection[int], zones: Mapping[int, str] = ZONES) -> bool:
    return 2 * max(Counter(zones[node_id] for node_id in voters).values()) < len(voters)


async def until_safe(cluster: Cluster, zones: Mapping[int, str] = ZONES) -> None:
    with trio.fail_after(90):
        while not all(is_safe(voters, zones) for voters in voter_sets(cluster)):  # noqa: ASYNC110  # virtual time
            await trio.sleep(0.5)
    await check(cluster)
    assert exposed_groups(directory_of(up(cluster))) == []


async def lose(cluster: Cluster, zone: str) -> list[int]:
    """Cut a zone's power, and check that the directory and every group still serve calls."""
    lost = [node_id for node_id in cluster.nodes if ZONES[node_id] == zone]
    await cluster.crash(*lost)
    with trio.fail_after(60):
        for group in await up(cluster).up.list_groups():
            await up(cluster).up.open(group.name, Jobs).finish()
    return lost


async def bring_back(cluster: Cluster, lost: Collection[int]) -> None:
    await cluster.start(*lost)
    await trio.sleep(15)  # let them learn which of their replicas have moved


async def test_groups_and_the_directory_survive_a_zone() -> None:
    async with placing(6, placement=in_zones()) as cluster:
        for number in range(4):
            assert is_safe((await cluster.nodes[6].up.create_group(f"g{number}", Jobs)).nodes)
        await until_safe(cluster)
        await lose(cluster, "a")


async def test_groups_from_before_a_zone_existed_are_repaired_unasked(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with placing(5, started=[1, 2, 3, 4], placement=in_zones()) as cluster:
        await trio.sleep(15)
        for number in range(2):
            await up(cluster).up.create_group(f"g{number}", Jobs)
        assert len(exposed_groups(directory_of(up(cluster)))) == 2
        assert caplog.text.count("two zones (a and b) cannot be made safe") == 1
        await cluster.start(5)
        await until_safe(cluster)


async def test_a_resized_group_never_has_four_voters() -> None:
    async with placing(5, placement=in_zones()) as cluster:
        group = await up(cluster).up.create_group("jobs", Jobs)
        await until_safe(cluster)
        await up(cluster).up.resize_group("jobs", replicas=5)
        await up(cluster).up.rebalance()
        replica = cluster.nodes[group.nodes[0]].group(group.id)
        while len((status := replica.status()).voters) < 5:
            assert len(status.voters) == 3
            await replica.wait_applied(status.applied_index + 1)
        await check(cluster)


@pytest.mark.slow
async def test_a_zone_that_was_replaced_gets_its_replicas_back() -> None:
    async with placing(6, placement=in_zones(replace_after=20)) as cluster:
        for number in range(4):
            await up(cluster).up.create_group(f"g{number}", Jobs)
        await until_safe(cluster)
        lost = await lose(cluster, "c")
        await trio.sleep(50)
        await check(cluster)
        assert len(exposed_groups(directory_of(up(cluster)))) == 4
        await bring_back(cluster, lost)
        await until_safe(cluster)
        await lose(cluster, "a")


@pytest.mark.slow
async def test_groups_created_during_a_partition_are_repaired_when_it_heals() -> None:
    async with placing(5, placement=in_zones()) as cluster:
        await until_safe(cluster)
        cluster.network.isolate(5)
        await trio.sleep(15)
        assert 5 not in (await up(cluster).up.create_group("jobs", Jobs)).nodes
        await trio.sleep(15)
        cluster.network.heal_all()
        await until_safe(cluster)


@pytest.mark.slow
async def test_a_node_that_returns_in_another_zone_loses_replicas() -> None:
    async with placing(6, placement=in_zones()) as cluster:
        for number in range(4):
            await up(cluster).up.create_group(f"g{number}", Jobs)
        await until_safe(cluster)
        await cluster.quit(5, crash=True)
        cluster.placement = in_zones(moved := ZONES | {5: "a"})
        await cluster.start(5)
        await until_safe(cluster, moved)
        assert directory_of(up(cluster)).nodes[6]["load"] == 4


@pytest.mark.usefixtures("crashes")
@pytest.mark.slow
@pytest.mark.parametrize("zone", "abc")
@pytest.mark.parametrize("operation", ["drain", "resize"])
async def test_a_zone_is_lost_at_each_step_of_a_move(operation: str, zone: str) -> None:
    """A step is a change in what any replica knows of the configurations."""
    kinds = set[str]()
    for last in range(100):
        async with placing(6, placement=in_zones()) as cluster:
            manager = cluster.nodes[2].up
            group = await manager.create_group("jobs", Jobs)
            await until_safe(cluster)
            if operation == "resize":
                await manager.resize_group("jobs", replicas=5)
            await manager.rebalance(without=group.nodes[:1] if operation == "drain" else ())
            steps, seen, deadline = 0, None, trio.current_time() + 3
            while steps <= last and trio.current_time() < deadline:
                await trio.sleep(0.001)
                groups = [each for node in cluster.running() for each in node.up.groups.values()]
                found = [each.status() for each in groups]
                now = {(each.voters, each.outgoing, each.learners) for each in found}
                steps, seen = steps + (now != seen), now
                assert all(map(is_safe, voter_sets(cluster)))
            if steps <= last:
                break
            own = [each.status() for each in groups if each.id == group.id]
            kinds |= {"joint" for each in own if each.outgoing}
            kinds |= {"learner" for each in own if each.learners}
            lost = await lose(cluster, zone)
            await bring_back(cluster, lost)
            await until_safe(cluster)
    assert kinds == {"joint", "learner"}


# --- leaders --------------------------------------------------------------------------------------


def leaders(cluster: Cluster) -> dict[int, tuple[int, int]]:
    """The leader and term of each group."""
    return {
        group.id: (node.node_id, group.status().term)
        for node in cluster.running()
        for group in node.up.groups.values()
        if group.is_leader and group.id != DIRECTORY
    }


def led(cluster: Cluster) -> Counter[int]:
    return Counter(node_id for node_id, _ in leaders(cluster).values())


async def gather_leaders(cluster: Cluster) -> None:
    """Give each group's leadership to its first node."""
    for group in await up(cluster).up.list_groups():
        await finish(cluster.nodes[group.nodes[0]], group.id)
        if not (replica := cluster.nodes[group.nodes[0]].group(group.id)).is_leader:
            await replica.transfer_leadership(group.nodes[0])


async def test_leaders_even_out_after_a_while_and_then_stay(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each node sees only some of the groups, so its own view would make it give away too many."""
    monkeypatch.setattr(_leaders, "INTERVAL", 18)
    monkeypatch.setattr(_leaders, "_CHECK", 3)
    async with placing(6, placement=in_zones(even_leaders=True)) as cluster:
        for number in range(12):
            await up(cluster).up.create_group(f"g{number}", Jobs)
        await gather_leaders(cluster)
        await trio.sleep(5)
        assert led(cluster) == {1: 6, 2: 6}, "too soon after the start"
        await trio.sleep(45)
        assert len(led(cluster)) == 6
        assert max(led(cluster).values()) <= 3
        before = leaders(cluster)
        await trio.sleep(45)
        assert leaders(cluster) == before


@pytest.mark.slow
async def test_a_restarted_node_gets_leaders_later_and_a_draining_node_none() -> None:
    async with placing(3, seconds=900, placement=in_zones({}, even_leaders=True)) as cluster:
        for number in range(9):
            await up(cluster).up.create_group(f"g{number}", Jobs)
        await trio.sleep(100)
        await cluster.quit(3, crash=True)
        await cluster.start(3)
        await trio.sleep(55)
        assert led(cluster)[3] == 0
        await trio.sleep(100)
        assert led(cluster) == {1: 3, 2: 3, 3: 3}
        await directory_of(up(cluster)).decommission(3, False)  # its groups have nowhere to go
        await settle(cluster)
        await gather_leaders(cluster)
        await trio.sleep(150)
        assert sorted(led(cluster).items()) == [(1, 5), (2, 4)]

"""Lower replica counts, and the number of the directory's voters."""

from __future__ import annotations

from collections.abc import Collection
from unittest.mock import patch

import pytest
import trio

from tests.support.client.kit import connect
from tests.support.manager.cluster import Cluster, eventually
from tests.support.manager.placement import Jobs, check, directory_of, finish, placing, settle
from tests.support.manager.planning import Zoned
from trioraft import PlacementError
from trioraft.group import driver_of
from trioraft.manager.placement._directory import DIRECTORY, Directory
from trioraft.manager.placement._moves import first_moves, start_moves
from trioraft.manager.placement._voters import choose_voters


def lowered(labels: str, replicas: int) -> Zoned:
    """Return a directory with one group on all nodes, whose count has been lowered."""
    zoned = Zoned(labels)
    zoned.create("jobs", zoned.labels, len(zoned.labels))
    zoned.do("set_replicas", name="jobs", replicas=replicas)
    return zoned


@pytest.mark.parametrize(
    ("live", "leaving", "outs"),
    [
        ([1, 2, 3, 4, 5], [], {2, 4}),
        ([2, 3, 4, 5], [], {1, 4}),
        ([1, 2, 3, 4, 5], [3], {2, 3}),
        ([1, 2, 3], [], {4, 5}),
        ([1, 2], [], set()),
    ],
)
def test_the_surplus_leaves_dead_and_drained_nodes_first_and_then_crowded_zones(
    live: list[int], leaving: list[int], outs: set[int]
) -> None:
    zoned = lowered("a a b b c", 3)
    with patch("trioraft.manager.placement._plan.preference", lambda *_: int):
        moves = zoned.plan(live, leaving=leaving)
    assert {(move.out, move.into) for move in moves} == {(out, None) for out in outs}


def test_a_decommission_drops_the_surplus_but_not_the_last_replica_in_a_zone() -> None:
    zoned = lowered("a a b b c", 3)
    assert zoned.plan(zoned.labels, is_balancing=False) == []
    zoned.do("decommission", node_id=1, force=False)
    zoned.do("decommission", node_id=5, force=False)
    outs = {move.out for move in zoned.plan(zoned.labels, is_balancing=False)}
    assert outs in ({1, 3}, {1, 4})


async def test_the_surplus_leaves_in_one_change_unless_the_count_is_raised_again() -> None:
    zoned = lowered("a a b b c", 3)
    directory, moves = zoned.directory, zoned.plan(zoned.labels)
    assert first_moves(directory, moves, 1) == []
    zoned.do("set_replicas", name="jobs", replicas=5)
    assert await start_moves(directory, moves, zoned.labels) == []
    zoned.do("shrink", group_id=moves[0].group, nodes=[move.out for move in moves])
    assert zoned.members() == [[1, 2, 3, 4, 5]]


def test_the_directory_keeps_its_leader_and_its_zones_when_it_shrinks() -> None:
    zoned = Zoned("a a b b c")

    def choose(voters: Collection[int], live: Collection[int] = zoned.labels) -> frozenset[int]:
        return choose_voters(zoned.directory, frozenset(voters), 3, leader=2, live=live, unfit=())

    assert choose(zoned.labels) == {1, 2, 3, 4, 5}
    zoned.do("set_replicas", name="directory", replicas=3)
    assert choose(zoned.labels) == {2, 3, 5}
    assert choose(zoned.labels, [1, 2, 4, 5]) == {2, 4, 5}
    zoned.do("set_replicas", name="directory", replicas=1)
    assert choose({2, 3, 5}) == choose({2}) == {2}


def test_the_voter_count_is_in_the_state_only_once_it_is_set() -> None:
    zoned, copy = Zoned("a"), Directory()
    assert "voter_count" not in vars(zoned.directory)
    zoned.do("set_replicas", name="directory", replicas=5)
    copy.restore(iter(zoned.directory.snapshot()))
    assert copy.voter_count == 5
    assert not copy._trioraft.replica.unknown


def test_a_group_named_directory_takes_precedence() -> None:
    zoned = Zoned("a b c")
    zoned.create("directory", zoned.labels)
    zoned.do("set_replicas", name="directory", replicas=1)
    assert (zoned.directory.find("directory").replicas, zoned.directory.voter_count) == (1, 0)


async def test_a_group_shrinks_from_five_replicas_to_one() -> None:
    async with placing() as cluster, connect(cluster, 2) as client:
        await settle(cluster)
        jobs = await client.create_group("jobs", Jobs, replicas=5)
        await jobs.finish()
        await cluster.crash(5)
        await trio.sleep(5)
        await client.resize_group("jobs", replicas=3)
        assert 5 in {move.out for move in await client.rebalance(wait=True)}
        assert await jobs.finish() == 2
        await cluster.start(5)
        await client.resize_group("jobs", replicas=1)
        assert len(await client.rebalance(wait=True)) == 2
        assert await jobs.finish() == 3
        await check(cluster)
        assert len((await client.list_groups())[0].nodes) == 1


async def test_a_group_does_not_shrink_to_a_replica_that_has_stopped(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with placing(3) as cluster:
        one = cluster.nodes[1].up
        group = await one.create_group("jobs", Jobs)
        await check(cluster)
        await driver_of(cluster.nodes[3].group(group.id)).stop()
        await finish(cluster.nodes[1], group.id)
        await one.resize_group("jobs", replicas=1)
        await one.rebalance(without=[1, 2])
        await eventually(lambda: "until it is up to date on node 3" in caplog.text)
        assert directory_of(cluster.nodes[1]).find("jobs").nodes == (3,)
        await finish(cluster.nodes[1], group.id)
        assert cluster.nodes[1].group(group.id).status().voters == {1, 2, 3}
        await cluster.nodes[3].up.remove_group(group.id, force=True)
        await cluster.crash(3)
        await cluster.start(3)
        # A drained node may be dropped from the directory meanwhile, and then registers again.
        await eventually(lambda: all(group.id not in cluster.nodes[n].up.group_ids for n in (1, 2)))
        await check(cluster)


def voter_counts(cluster: Cluster) -> set[int]:
    return {len(node.group(DIRECTORY).status().voters) for node in cluster.running()}


async def test_the_directorys_voter_count_outlasts_restarts() -> None:
    async with placing() as cluster:
        await settle(cluster)
        for count in (5, 1):
            await cluster.nodes[4].up.resize_group("directory", replicas=count)
            await eventually(lambda count=count: voter_counts(cluster) == {count})
        await cluster.nodes[1].group(DIRECTORY).snapshot()
        for node_id in cluster.nodes:
            await cluster.crash(node_id)
        await cluster.start()
        await cluster.nodes[2].up.create_group("jobs", Jobs)
        await settle(cluster)
        assert voter_counts(cluster) == {1}
        (voter,) = cluster.nodes[1].group(DIRECTORY).status().voters
        await cluster.nodes[2].up.decommission(voter)
        await settle(cluster)
        assert voter_counts(cluster) == {1}


async def test_below_level_5_a_count_only_rises() -> None:
    async with placing(3, started=[1, 2]) as cluster:
        with patch("trioraft._features.FEATURE_LEVEL", 4):
            await cluster.start(3)
        one = cluster.nodes[1].up
        await one.create_group("jobs", Jobs, replicas=1)
        await one.resize_group("jobs", replicas=2)
        for name in ("jobs", "directory"):
            with pytest.raises(PlacementError, match=f"'{name}' cannot .* level 4, not 5"):
                await one.resize_group(name, replicas=1)
        assert (await one.find_group("jobs")).replicas == 2

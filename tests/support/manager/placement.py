"""Clusters with named groups in virtual time, and checks of their placement."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from typing import Any

import trio

from tests.support.manager.cluster import Cluster, SimNode
from trioraft import MultiRaftConfig, PlacementConfig, Replicated, command
from trioraft.manager.placement._directory import DIRECTORY, Directory

CALM = MultiRaftConfig(heartbeat_interval=0.5, election_timeout=2.5, forward_timeout=5)
"""Slow timers, so that long stretches of virtual time cost little real time."""


class Jobs(Replicated):
    def __init__(self) -> None:
        self.done = 0

    @command
    def finish(self) -> int:
        self.done += 1
        return self.done


class Notes(Replicated):
    pass


def settings(
    *,
    without_jobs: Collection[int] = (),
    replace_after: float | None = None,
    groups_max: int = 100,
) -> Callable[[int], PlacementConfig]:
    """Return a per-node configuration in which nodes 1, 2 and 3 bootstrap the directory."""

    def make(node_id: int) -> PlacementConfig:
        return PlacementConfig(
            objects=[Notes] if node_id in without_jobs else [Jobs, Notes],
            directory=[1, 2, 3],
            replace_after=replace_after,
            groups_max=groups_max,
        )

    return make


@asynccontextmanager
async def placing(
    nodes: int = 5,
    *,
    started: Collection[int] = (),
    seed: int = 1,
    seconds: float = 300,
    placement: Callable[[int], PlacementConfig | None] | None = None,
    **options: Any,
) -> AsyncIterator[Cluster]:
    """Run a cluster that has only named groups, for up to `seconds` of virtual time."""
    with trio.fail_after(seconds):
        async with trio.open_nursery() as nursery:
            cluster = Cluster(
                nursery,
                seed=seed,
                nodes=nodes,
                groups=0,
                lazy=True,
                placement=placement or settings(**options),
                config=CALM,
            )
            await cluster.start(*started)
            yield cluster
            nursery.cancel_scope.cancel()


def directory_of(node: SimNode) -> Directory:
    machine = node.group(DIRECTORY).machine
    assert isinstance(machine, Directory)
    return machine


def is_settled(cluster: Cluster) -> bool:
    """Whether all running nodes agree that no placement work is pending on any of them."""
    for node in cluster.running():
        if DIRECTORY not in node.up.groups:
            return False
        directory = directory_of(node)
        up = [each.node_id for each in cluster.running()]
        if directory.changing or directory.is_balancing:
            return False
        if any(directory.todo.get(node_id) for node_id in up) or not {*up} <= {*directory.nodes}:
            return False
    return len({len(directory_of(node).groups) for node in cluster.running()}) == 1


async def settle(cluster: Cluster, seconds: float = 120) -> None:
    with trio.fail_after(seconds):
        calm = 0
        while calm < 5:  # a node that has just started may still report more work
            await trio.sleep(0.3)
            calm = calm + 1 if is_settled(cluster) else 0


async def check(cluster: Cluster) -> None:
    """Check that each node has exactly its assigned replicas, and that they serve calls."""
    await settle(cluster)
    directory = directory_of(cluster.running()[0])
    for node in cluster.running():
        wanted = {
            group_id for group_id, row in directory.groups.items() if node.node_id in row["nodes"]
        }
        assert {*node.up.group_ids} - {DIRECTORY} == wanted, f"node {node.node_id}"
        for group_id in wanted:
            await finish(node, group_id)
            status = node.group(group_id).status()
            assert sorted(status.voters) == directory.groups[group_id]["nodes"]
            assert not status.learners
    for node_id, row in directory.nodes.items():
        count = sum(node_id in group["nodes"] for group in directory.groups.values())
        assert row["load"] == count


async def finish(node: SimNode, group_id: int) -> int:
    jobs = node.group(group_id).machine
    assert isinstance(jobs, Jobs)
    with trio.fail_after(30):
        return await jobs.finish()


def up(cluster: Cluster, *but: int) -> SimNode:
    return next(node for node in cluster.running() if node.node_id not in but)


async def create(cluster: Cluster, count: int, replicas: int = 3) -> None:
    await settle(cluster)
    for number in range(count):
        await up(cluster).up.create_group(f"jobs {number}", Jobs, replicas=replicas)

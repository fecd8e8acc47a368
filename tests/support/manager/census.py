"""Named groups, and the problems that nodes report about them."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from tests.support.manager.cluster import Cluster, SimNode, eventually
from tests.support.manager.placement import Jobs, settle
from trioraft import PlacedGroup
from trioraft.manager import node_report


def problems(node: SimNode, kind: str | None = None) -> list[dict[str, Any]]:
    return [each for each in node_report(node.up)["problems"] if kind in (None, each["kind"])]


async def all_well(cluster: Cluster) -> None:
    await eventually(lambda: not any(map(problems, cluster.running())), 30)


async def create(cluster: Cluster, name: str = "jobs", replicas: int = 3) -> PlacedGroup:
    await settle(cluster)
    group = await cluster.nodes[1].up.create_group(name, Jobs, replicas=replicas)
    await settle(cluster)
    await all_well(cluster)
    return group


async def restart(cluster: Cluster, nodes: Collection[int]) -> None:
    await cluster.crash(*nodes)
    await cluster.start(*nodes)

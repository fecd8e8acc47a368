"""A named group of a `Site` in which no majority of replicas agrees."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from tests.support.disasters.site import Site
from tests.support.manager.repair import cluster, until
from trioraft import RaftGroup


def replica(site: Site, node_id: int) -> RaftGroup:
    [group_id] = site.ids.values()
    return site.up[node_id].get_group(group_id)


def origins(site: Site) -> list[int]:
    """Return for each running node whose state it has."""
    return [-replica(site, node_id).machine.lines[0] for node_id in sorted(site.up)]


@asynccontextmanager
async def disputed(
    path: Path, monkeypatch: pytest.MonkeyPatch, name: str = "notes", count: int = 3
) -> AsyncIterator[Site]:
    """Run a group whose first line is minus the node's id, also after a restart. Node 1 leads."""
    async with cluster(path, monkeypatch, count=count) as site:
        await site.create(name, count)
        await site.settle()
        if not replica(site, 1).is_leader:
            await replica(site, 1).transfer_leadership(1)
        for node_id in site.up:
            replica(site, node_id).machine.lines[0] = -node_id
        await site.write(name)
        await until(lambda: replica(site, 1).status().disagreement)
        for node_id in site.up:
            await replica(site, node_id).snapshot()
        yield site

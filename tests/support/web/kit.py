"""A single-node cluster, and HTTP requests to it without a socket."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trioraft
from tests.support.manager.cluster import Journal
from trioraft.web._site import Request, Response, Site


@asynccontextmanager
async def open_node(groups: int = 1) -> AsyncIterator[trioraft.MultiRaftManager]:
    async with trioraft.open_manager(
        node_id=1,
        cluster_id="web",
        storage=trioraft.MemoryStorage(),
        transport=trioraft.MemoryTransport(trioraft.MemoryNetwork()),
    ) as manager:
        for group_id in range(1, groups + 1):
            group = await manager.add_group(group_id, Journal(), members={1})
            await group.wait_leader()
        yield manager


def ask(site: Site, path: str, query: str = "", **headers: str) -> Response:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return site.answer(Request("GET", path, query, named))


def value_of(response: Response) -> Any:
    assert response.status == 200, response
    return json.loads(response.body)

"""Finished and converted arguments, with clients and nodes of the release before them."""

from __future__ import annotations

import json
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from tests.support import ROOT
from tests.support.compat.rolling import Node

pytestmark = [pytest.mark.slow, pytest.mark.processes]

LEVEL_4 = "d51722c2"
ID = str(UUID(int=1))


@asynccontextmanager
async def running(checkouts: dict[int, Path]) -> AsyncIterator[list[Node]]:
    async with AsyncExitStack() as stack:
        base = stack.enter_context(tempfile.TemporaryDirectory(prefix="trioraft-"))
        addresses = [f"unix:{base}/{id}.socket" for id in checkouts if id]
        nodes = [Node([id, f"{base}/{id}", *addresses], "shops") for id in checkouts]
        for node, checkout in zip(nodes, checkouts.values(), strict=True):
            await node.start(checkout)
            stack.push_async_callback(node.stop)
            assert await call(node, "logins") == []
        yield nodes


async def call(node: Node, *request: Any) -> Any:
    return (await node.report(json.dumps(request)))["result"]


async def test_a_node_converts_the_arguments_of_an_old_client(release):
    async with running({1: ROOT, 0: release(LEVEL_4)}) as (node, client):
        assert await call(client, "place", ID, {"quantity": 20}) is True
        assert await call(client, "quantity", ID) == 20
        rejected = await call(client, "place", ID, {"quantity": -5})
        assert rejected.startswith("WireError")
        assert "a negative quantity" in rejected
        assert "takes UUID" in await call(client, "quantity", 1)
        assert await call(client, "typed", 3) is False
        report = await node.report(json.dumps(["quantity", ID]))
        assert (report["result"], report["seen"]) == (3, [20, -5, 3])


async def test_a_message_to_an_old_node_is_packed_for_it_or_waits(release):
    async with running({1: ROOT, 2: release(LEVEL_4)}) as (source, target):
        assert await call(source, "supply", 2) is None
        assert await call(target, "wait_order") is True
        assert await call(target, "logins") == []
        await target.stop(kill=False)
        await target.start(ROOT)
        assert await call(target, "logins", 1) == ["#a"]
        assert await call(target, "quantity", ID) == 7

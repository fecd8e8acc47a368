"""Concurrent calls of old and new clients and members, before and after an upgrade."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from tests.support import ROOT
from tests.support.compat.checks import poll
from tests.support.compat.rolling import Node
from trioraft._features import FEATURE_LEVEL

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.time_limit(300)]

CALLS = 200


async def batched_by(*nodes: Node) -> int:
    return sum([(await node.report())["batched"] for node in nodes])


async def test_calls_are_batched_once_all_nodes_are_new(release: Callable[[str], Path]) -> None:
    old, totals = release("d51722c2"), []
    async with AsyncExitStack() as stack:
        base = stack.enter_context(tempfile.TemporaryDirectory(prefix="trioraft-"))
        addresses = [f"unix:{base}/{number}.socket" for number in (1, 2)]

        async def start(id: int, checkout: Path) -> Node:
            await (node := Node([id, f"{base}/{id}", *addresses], "crowd")).start(checkout)
            stack.push_async_callback(node.stop)
            return node

        async def call(caller: Node) -> None:
            totals.extend((await caller.report(str(CALLS)))["totals"])

        async def batched_of(*callers: Node) -> int:
            before = await batched_by(*nodes)
            async with trio.open_nursery() as nursery:
                for caller in callers:
                    nursery.start_soon(call, caller)
            return await batched_by(*nodes) - before

        nodes = [await start(1, ROOT), await start(2, old)]
        await poll(nodes, lambda seen: all(each["level"] == 4 for each in seen))
        clients = [await start(0, ROOT), await start(0, old)]
        assert await batched_of(*nodes, *clients) == 0

        await nodes[1].stop()
        async with trio.open_nursery() as nursery:
            for caller in (nodes[0], *clients):
                nursery.start_soon(call, caller)
            await nodes[1].start(ROOT)
        await poll(nodes, lambda seen: all(each["level"] == FEATURE_LEVEL for each in seen))
        assert await batched_of(*nodes, await start(0, ROOT), clients[1]) > 1.5 * CALLS
        await batched_of(*clients)
        # Retries may add to this.
        assert (await nodes[0].report())["tailed"] >= 13 * CALLS
    assert sorted(totals) == [*range(1, 13 * CALLS + 1)]


async def test_an_old_node_relays_batches(release: Callable[[str], Path]) -> None:
    async with AsyncExitStack() as stack:
        base = stack.enter_context(tempfile.TemporaryDirectory(prefix="trioraft-"))
        addresses, nodes = [f"unix:{base}/{number}.socket" for number in (1, 2, 3)], {}
        for id, checkout in [(1, ROOT), (2, ROOT), (3, release("d51722c2")), (0, ROOT)]:
            if not id:
                await nodes[3].report()
                await poll(
                    [nodes[1], nodes[2]],
                    lambda seen: all(each["level"] == FEATURE_LEVEL for each in seen),
                )
            nodes[id] = Node([id, f"{base}/{id}", *addresses], "crowd")
            await nodes[id].start(checkout)
            stack.push_async_callback(nodes[id].stop)
        assert sorted((await nodes[0].report(str(CALLS)))["totals"]) == [*range(1, CALLS + 1)]
        assert await batched_by(nodes[1], nodes[2]) > CALLS * 3 / 4

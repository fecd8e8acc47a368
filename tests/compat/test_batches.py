"""Concurrent calls of old and new clients and members, before and after an upgrade."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from .releases import ROOT
from .rolling import Node
from .test_waiting import poll

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.time_limit(300)]

CALLS = 200


async def test_calls_share_entries_once_all_nodes_are_new(release: Callable[[str], Path]) -> None:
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

        async def entries_of(*callers: Node) -> int:
            before = (await nodes[0].report())["index"]
            async with trio.open_nursery() as nursery:
                for caller in callers:
                    nursery.start_soon(call, caller)
            return (await nodes[0].report())["index"] - before

        nodes = [await start(1, ROOT), await start(2, old)]
        await poll(nodes, lambda seen: all(each["level"] == 4 for each in seen))
        clients = [await start(0, ROOT), await start(0, old)]
        assert await entries_of(*nodes, *clients) >= 4 * CALLS

        await nodes[1].stop()
        async with trio.open_nursery() as nursery:
            for caller in (nodes[0], *clients):
                nursery.start_soon(call, caller)
            await nodes[1].start(ROOT)
        await poll(nodes, lambda seen: all(each["level"] == 5 for each in seen))
        assert await entries_of(*nodes, await start(0, ROOT), clients[1]) < 1.5 * CALLS
        await entries_of(*clients)
    assert sorted(totals) == [*range(1, 13 * CALLS + 1)]

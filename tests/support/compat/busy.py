"""Upgrades three nodes one by one, with pending timers, held locks and a prepared transaction.

An old and a new client each hold a lock and make concurrent calls throughout.
"""

from __future__ import annotations

import tempfile
from contextlib import AsyncExitStack
from pathlib import Path

from tests.support import ROOT
from tests.support.compat.checks import check_payments, check_progress, poll, result
from tests.support.compat.rolling import NODES, Node
from trioraft._features import FEATURE_LEVEL


async def upgrade_while_busy(old: Path, level: int) -> int:
    """Upgrade from a checkout with the given feature level. Return the number of calls."""
    async with AsyncExitStack() as stack:
        base = stack.enter_context(tempfile.TemporaryDirectory(prefix="trioraft-"))
        addresses = [f"unix:{base}/{number}.socket" for number in NODES]

        async def start(id: int, checkout: Path) -> Node:
            await (node := Node([id, f"{base}/{id}", *addresses], "busy")).start(checkout)
            stack.push_async_callback(node.stop)
            return node

        async def reach_level(wanted: int) -> None:
            await poll(nodes, lambda seen: all({*each["levels"]} == {wanted} for each in seen))

        async def advance() -> None:
            for client, token in zip(clients, tokens, strict=True):
                assert await result(client, "advance") == [token], "a lock was lost"

        nodes = [await start(number, old) for number in NODES]
        await reach_level(level)
        await nodes[0].report("begin")
        await nodes[0].report("prepare")
        await nodes[1].report("snapshot")  # the others have the transaction in their logs
        clients = [await start(0, old), await start(0, ROOT)]
        tokens = [await result(client, "start") for client in clients]
        for node in nodes:
            await reach_level(level)
            await node.stop(kill=node is nodes[1])
            await advance()
            await node.start(ROOT)
            await node.report("lead")
            await check_progress(node)
            await advance()
        await reach_level(FEATURE_LEVEL)
        await advance()
        assert sorted(await result(nodes[0], "decide")) == [*range(101, 109)]
        await check_progress(nodes[0])
        await check_payments(nodes[0])
        totals = [total for client in clients for total in await result(client, "finish")]
        assert sorted(totals) == [*range(1, len(totals) + 1)], "calls were lost, or applied twice"
        await poll(nodes, lambda seen: all(one["replicas"] == seen[0]["replicas"] for one in seen))
        return len(totals)

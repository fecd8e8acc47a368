"""The current code continues the timers, messages and transactions that a release has begun.

Their arguments, and the states of the objects, are typed values.
"""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.compat.checks import check_payments, check_progress, poll, wait_equal
from tests.support.compat.releases import LEVELS
from tests.support.compat.rolling import Node
from trioraft._features import FEATURE_LEVEL

pytestmark = [
    pytest.mark.processes,
    pytest.mark.parametrize("commit", [commit for commit, level in LEVELS.items() if level >= 4]),
]


@asynccontextmanager
async def paying(checkout: Path, level: int, count: int) -> AsyncIterator[list[Node]]:
    """Start nodes, and let them finish a transaction and some payments."""
    async with AsyncExitStack() as stack:
        base = stack.enter_context(tempfile.TemporaryDirectory(prefix="trioraft-"))
        ids = range(1, count + 1)
        addresses = [f"unix:{base}/{id}.socket" for id in ids]
        nodes = [Node([id, f"{base}/{id}", *addresses], "payments") for id in ids]
        for node in nodes:
            await node.start(checkout)
            stack.push_async_callback(node.stop)
        await poll(nodes, lambda reports: all(each["levels"] == [level] * 2 for each in reports))
        await nodes[0].report("begin")
        await check_progress(nodes[0])
        yield nodes


@pytest.mark.parametrize("requests", ["snapshot lock", "lock snapshot"])
async def test_in_a_directory(commit: str, requests: str, release: Callable[[str], Path]) -> None:
    """The node is killed during a transaction, which is in its log or in its snapshot."""
    async with paying(release(commit), LEVELS[commit], 1) as [node]:
        for request in requests.split():
            await node.report(request)
        await node.stop()
        await node.start(ROOT)
        await node.report("unlock")
        await check_progress(node)
        await check_payments(node)


async def test_in_a_mixed_cluster(commit: str, release: Callable[[str], Path]) -> None:
    async with paying(release(commit), LEVELS[commit], 2) as nodes:
        new, old = nodes
        for request in ("lead", "snapshot", "lock"):
            await new.report(request)
        await new.stop()
        await new.start(ROOT)
        await old.report("unlock")
        for leader, follower in ((new, old), (old, new)):
            await leader.report("lead")
            await check_progress(follower)
        await check_payments(new)
        await wait_equal(nodes, LEVELS[commit])
        await old.stop()
        await old.start(ROOT)
        await wait_equal(nodes, FEATURE_LEVEL)

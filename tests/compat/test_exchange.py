"""Timers and transactions while nodes and clients of a release without them still run."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.compat.checks import LEVEL_2, result, wait_equal
from tests.support.compat.rolling import Node
from trioraft._features import FEATURE_LEVEL

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.time_limit(300)]


async def test_old_nodes_are_unaffected_and_an_old_client_is_told_of_a_lock(
    release: Callable[[str], Path],
) -> None:
    old = release(LEVEL_2)
    async with AsyncExitStack() as stack:
        base = stack.enter_context(tempfile.TemporaryDirectory(prefix="trioraft-"))
        addresses = [f"unix:{base}/{number}.socket" for number in (1, 2)]
        client, *nodes = (Node([id, f"{base}/{id}", *addresses], "accounts") for id in range(3))
        new, other = nodes
        for node, checkout in ((new, ROOT), (other, old)):
            await node.start(checkout)
            stack.push_async_callback(node.stop)
        await wait_equal(nodes, 2)
        await client.start(old)
        stack.push_async_callback(client.stop)

        for request in ("later", "both"):
            assert "needs feature level 4" in await result(new, request)
        assert [await result(each, "add") for each in (client, new, other)] == [1, 2, 3]
        await wait_equal(nodes, 2)

        await other.stop(kill=False)
        await other.start(ROOT)
        await wait_equal(nodes, FEATURE_LEVEL)
        await new.report("lock")
        for request in ("add", "get"):
            text = await result(client, request)
            assert text.startswith("VersionError: a transaction has locked the object")
            assert "upgrade the calling program" in text
        await new.report("unlock")
        assert await result(client, "add") == 5
        await wait_equal(nodes, FEATURE_LEVEL)

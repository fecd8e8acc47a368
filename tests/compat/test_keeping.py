"""``trioraft repair --keep`` beside a member of 2c3eebc6, which cannot set its state aside."""

from __future__ import annotations

import tempfile
from contextlib import AsyncExitStack

import pytest

from tests.support import ROOT
from tests.support.cli.in_process import run_command
from tests.support.compat.rolling import Node
from tests.support.progress import fail_if_stalled


@pytest.mark.processes
async def test_a_state_is_chosen_only_after_the_last_member_is_upgraded(release):
    async def values():
        return [(await each.report())["value"] for each in nodes]

    async def keep(node_id):
        words = ["repair", "1", f"--keep={node_id}", "--yes", f"--node={addresses[0]}"]
        with fail_if_stalled():
            while True:  # on a busy host, a node may miss its heartbeats
                ran = await run_command(words)
                if "is down" not in ran.stderr and "try again" not in ran.stderr:
                    return ran
                await values()

    async with AsyncExitStack() as stack:
        base = stack.enter_context(tempfile.TemporaryDirectory(prefix="trioraft-"))
        addresses = [f"unix:{base}/{each}.socket" for each in (1, 2)]
        nodes = [Node([each, f"{base}/{each}", *addresses], "dice") for each in (1, 2)]
        for node, checkout in zip(nodes, (ROOT, release("2c3eebc6")), strict=True):
            await node.start(checkout)
            stack.push_async_callback(node.stop)
        await nodes[0].report("roll")
        for node_id in (1, 2):
            assert "node 2 runs a release without" in (await keep(node_id)).stderr
        assert await values() == [1, 2]
        await nodes[1].stop(kill=False)
        await nodes[1].start(ROOT)
        assert await values() == [1, 2]
        ran = await keep(2)
        assert (ran.code, await values()) == (0, [2, 2]), ran

"""Generated strict commands, valid and invalid, in a cluster of 2c3eebc6 and current nodes."""

from __future__ import annotations

import tempfile
from collections import Counter
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support import ROOT
from tests.support.compat.checks import ask, poll
from tests.support.compat.rolling import Node

pytestmark = pytest.mark.processes


def assert_same(old: dict[str, Any], other: dict[str, Any], what: str) -> None:
    differences = [
        f"{key}\n  2c3eebc6: {old.get(key)}\n  but here: {other.get(key)}"
        for key in old | other
        if old.get(key) != other.get(key)
    ]
    if differences:
        pytest.fail("\n".join([f"{len(differences)} {what} differ:", *differences[:8]]))


async def compare(nodes: list[Node], *parts: str) -> Any:
    """Compare all replicas with the first, and return the report of that."""
    reports = await ask(nodes)
    for node, report in zip(nodes, reports, strict=True):
        assert (report["level"], report["diverged"]) == (5, [])
        for part in parts:
            assert report[part]
            assert_same(reports[0][part], report[part], f"{part} of node {node.arguments[1]}")
    return reports[0]


async def call(nodes: list[Node], leader: Node, caller: Node, request: str) -> dict[str, list[str]]:
    """Make calls, compare the replicas, and return the outcomes at the caller."""
    await leader.report("lead")
    outcomes = (await caller.report(request))["outcomes"]
    report = await compare(nodes, "applied", "digests")
    if request == "batched":
        assert report["batched"] > len(report["applied"]) / 4
    return outcomes


@pytest.mark.parametrize(
    "offset", [0, *(pytest.param(offset, marks=pytest.mark.slow) for offset in (1, 2, 3))]
)
async def test_old_and_new_nodes_agree_on_every_outcome(
    release: Callable[[str], Path], seed: int, offset: int
) -> None:
    checkouts = release("2c3eebc6"), ROOT, release("2c3eebc6")
    async with AsyncExitStack() as stack:
        base = stack.enter_context(tempfile.TemporaryDirectory(prefix="trioraft-"))
        addresses = [f"unix:{base}/{id}.socket" for id in (1, 2, 3)]
        old, new, spare = nodes = [
            Node([seed + offset, id, f"{base}/{id}", *addresses], "generated") for id in (1, 2, 3)
        ]
        for node, checkout in zip(nodes, checkouts, strict=True):
            await node.start(checkout)
            stack.push_async_callback(node.stop)
        await poll(nodes, lambda seen: all(each["level"] == 5 for each in seen))
        await ask(nodes, "snapshot")  # a later first snapshot could make a slow node skip calls

        expected = {each: await call(nodes, old, old, each) for each in ("lone", "batched")}
        expected["revisit"] = await call(nodes, old, old, "revisit")
        outcomes = [each for case in expected["batched"].values() for each in case]
        kinds = Counter(each.partition(":")[0] for each in outcomes)
        assert min(kinds["ok"], kinds["WireError"], kinds["CommandFailedError"]) > 50, kinds
        assert_same(expected["lone"], await call(nodes, new, new, "lone"), "lone calls")

        # The absent node gets a snapshot from the other release, and then uses all that is in it.
        for leader, caller, absent in ((new, old, spare), (old, new, new)):
            assert_same(
                expected["batched"], await call(nodes, leader, caller, "batched"), "batched calls"
            )
            await absent.stop()
            present = [node for node in nodes if node is not absent]
            assert_same(
                expected["revisit"], await call(present, leader, leader, "revisit"), "stored values"
            )
            for node in present:
                await node.report("snapshot")
            await absent.start(absent.checkout)
            await poll([absent], lambda seen: seen[0]["received"] > 0)
            await compare(nodes, "digests")
            restored = await call(nodes, leader, leader, "revisit")
            assert_same(expected["revisit"], restored, "restored values")

"""A cluster with named groups is upgraded node by node, and gets zones on the way."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.progress import fail_if_stalled
from trioraft.manager.placement._directory import ZONES_VERSION

from .releases import LEVELS, ROOT
from .rolling import Node

ZONES = dict(enumerate("aabc", 1))


async def agreed(nodes: list[Node], is_done: Callable[[Any], bool] = bool) -> Any:
    """Wait until all replicas of the directory are equal and have no work, and return a report."""
    with fail_if_stalled():
        while True:
            reports = [await node.report() for node in nodes]
            state = reports[0]["state"]
            for line in (line for each in reports for line in each["logged"]):
                assert "no longer sets" not in line
                assert "placement has stopped" not in line
            if (
                all(each["state"] == state and is_done(each) for each in reports)
                and len(state["nodes"]) == len(nodes)
                and not (state["changing"] or any(state["todo"].values()))
            ):
                return reports[0]
            await trio.sleep(0.1)


def is_spread(report: Any) -> bool:
    sets = [report["voters"], *(row["nodes"] for row in report["state"]["groups"].values())]
    return all(sorted(map(ZONES.get, nodes)) == ["a", "b", "c"] for nodes in sets)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("commit", LEVELS)
async def test_zones_are_in_effect_after_the_last_node_is_upgraded(
    commit: str, release: Callable[[str], Path]
) -> None:
    old = release(commit)
    async with AsyncExitStack() as stack:
        base = stack.enter_context(tempfile.TemporaryDirectory(prefix="trioraft-"))
        addresses = [f"unix:{base}/{number}.socket" for number in ZONES]
        nodes = [Node([n, f"{base}/{n}", zone, *addresses], "placed") for n, zone in ZONES.items()]
        for node in nodes:
            await node.start(old)
            stack.push_async_callback(node.stop)
        await agreed(nodes)
        await nodes[0].report("create first")
        counts = (await nodes[0].report("add"))["result"]
        for number, node in enumerate(nodes):  # the last one is a learner
            await nodes[number - 1].report("resize first")
            if commit == "39edcf2":  # it has no zones
                assert not is_spread(report := await agreed(nodes))
                assert report["version"] == 2
            else:
                await agreed(nodes, is_spread)
            await node.stop(kill=False)
            await nodes[number - 1].report(f"create without-{number}")
            await node.start(ROOT)
            await agreed(nodes)
            if number == 0:  # an old node catches up from a new leader's snapshot
                await node.report("lead")
                await nodes[-1].stop(kill=False)
                await node.report("create meanwhile")
                await nodes[-1].start(old)
            await node.report(f"create with-{number}")
        await agreed(nodes, lambda each: each["version"] == ZONES_VERSION and is_spread(each))
        found = (await nodes[3].report("add"))["result"]
        assert len(found) == 10
        assert found["first"] == counts["first"] + 1

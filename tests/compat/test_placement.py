"""A cluster with named groups is upgraded node by node, and gets zones on the way."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.support import ROOT
from tests.support.compat.releases import LEVELS
from tests.support.compat.rolling import Node
from tests.support.progress import fail_if_stalled
from trioraft._features import FEATURE_LEVEL
from trioraft.manager.placement._directory import ZONES_VERSION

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


async def until(node: Node, request: str, is_done: Callable[[Any], bool]) -> Any:
    with fail_if_stalled():
        while not is_done(report := await node.report(request)):  # noqa: ASYNC110  # another process
            await trio.sleep(0.1)
    return report


@pytest.mark.slow
@pytest.mark.processes
async def test_a_group_starts_without_a_node_only_after_the_last_one_is_upgraded(
    release: Callable[[str], Path],
) -> None:
    old = release("d51722c2")
    async with AsyncExitStack() as stack:
        base = stack.enter_context(tempfile.TemporaryDirectory(prefix="trioraft-"))
        addresses = [f"unix:{base}/{number}.socket" for number in (1, 2, 3)]
        nodes = [Node([n, f"{base}/{n}", f"z{n}", *addresses], "placed") for n in (1, 2, 3)]
        one, two, three = nodes
        for node in nodes:
            await node.start(old if node is three else ROOT)
            stack.push_async_callback(node.stop)
        await agreed(nodes)
        await one.report("create first")
        await agreed(nodes)

        async def stop_three() -> None:
            await three.stop(kill=False)
            for node in (one, two):
                await until(node, "", lambda each: 3 not in each["live"])

        for request in ("first 1", "directory 1"):
            assert "level 4, not 5" in (await one.report(f"try resize {request}"))["result"]
        await stop_three()
        assert "node 3 is silent" in (await one.report("try create early"))["result"]
        await three.start(old)
        await agreed(nodes)
        await stop_three()
        await three.start(ROOT)
        await until(three, "levels", lambda each: each["result"] == [FEATURE_LEVEL] * 2)
        await agreed(nodes)

        await stop_three()
        await one.report("create second")
        await three.start(old)  # older than it has announced
        await until(three, "log", lambda each: "upgrade trioraft" in str(each["logged"]))
        await until(two, "", lambda each: 3 in each["live"])
        await two.report("create third")
        assert (await two.report("add"))["result"] == {"first": 1, "second": 1, "third": 1}
        assert (await two.report("levels"))["result"] == [FEATURE_LEVEL] * 4
        assert (await three.report("log"))["replicas"] == 2

        await three.stop()
        await three.start(ROOT)
        await agreed(nodes)
        await three.report("resize directory 1")
        await agreed(nodes, lambda each: len(each["voters"]) == 1)
        await three.report("resize directory 3")
        await agreed(nodes, lambda each: len(each["voters"]) == 3)
        await one.stop()
        assert (await three.report("add"))["result"] == {"first": 2, "second": 2, "third": 2}

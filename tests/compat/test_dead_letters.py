"""Failed timers and messages, and full queues, beside a node of d51722c2."""

from __future__ import annotations

import json
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support import ROOT
from tests.support.compat.checks import poll
from tests.support.compat.rolling import Node
from trioraft._features import FEATURE_LEVEL

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.time_limit(300)]

NEW, OLD, MIXED = 1, 2, 3
"""Desks, by the nodes of their replicas."""
QUEUE = 10
"""Add this for the queue on the same nodes."""


@asynccontextmanager
async def both_releases(old: Path) -> AsyncIterator[list[Node]]:
    async with AsyncExitStack() as stack:
        base = stack.enter_context(tempfile.TemporaryDirectory(prefix="trioraft-"))
        addresses = [f"unix:{base}/{number}.socket" for number in (1, 2)]
        nodes = [Node([id, f"{base}/{id}", *addresses], "letters") for id in (1, 2)]
        for node, checkout in zip(nodes, (ROOT, old), strict=True):
            await node.start(checkout)
            stack.push_async_callback(node.stop)
        for node, own, level in zip(nodes, (NEW, OLD), (5, 4), strict=True):
            for group in (own, QUEUE + own, MIXED, QUEUE + MIXED):
                await reach(node, group, level=4 if group % QUEUE == MIXED else level)
        yield nodes


async def call(node: Node, *request: Any) -> Any:
    return (await node.report(json.dumps(request)))["result"]


async def reach(node: Node, group: int, **wanted: Any) -> dict[str, Any]:
    """Wait until the summary of a group has these values, and return it."""
    (report,) = await poll([node], lambda seen: contains(seen[0]["groups"][str(group)], wanted))
    return report["groups"][str(group)]


def contains(summary: dict[str, Any], wanted: dict[str, Any]) -> bool:
    return all(summary[key] == value for key, value in wanted.items())


async def test_no_work_is_lost_between_the_releases(release: Callable[[str], Path]) -> None:
    async with both_releases(release("d51722c2")) as (new, old):
        for group in (OLD, MIXED):
            await call(new, NEW, "post", group, f"for {group}")
        await call(new, NEW, "enqueue", QUEUE + OLD, 3)
        await reach(new, NEW, failed=3, pending=0)
        assert sorted(await call(new, None, "list_dead_letters", NEW)) == [
            [OLD, "work", [{"name": "for 2"}], "ValueError"],
            [MIXED, "work", [{"name": "for 3"}], "ValueError"],
            [QUEUE + OLD, "put", [2], "QueueFullError"],
        ]
        for group in (OLD, MIXED):
            await call(old, group, "open")
        assert await call(old, QUEUE + OLD, "finish") == 0
        await call(new, None, "retry_dead_letters", NEW, "all")
        for group in (OLD, MIXED):
            await reach(old, group, worked=[f"for {group}"])
        assert [await call(old, QUEUE + OLD, "finish") for _ in range(2)] == [1, 2]
        assert await call(new, None, "list_dead_letters", NEW) == []

        await call(old, OLD, "enqueue", QUEUE + NEW, 5)
        await reach(old, OLD, pending=3)
        assert [await call(new, QUEUE + NEW, "finish") for _ in range(5)] == [*range(5)]
        await reach(old, OLD, failed=0, pending=0)


async def test_old_groups_and_their_logs_keep_the_old_rules(release: Callable[[str], Path]) -> None:
    async with both_releases(release("d51722c2")) as nodes:
        new, old = nodes
        for group in (OLD, MIXED):
            assert await call(old, group, "later", -1.0, "past") == "ConfigError"
            await call(old, group, "later", 0.0, "timer")
            await call(old, group, "enqueue", QUEUE + group, 3)
            await call(old, group, "post", NEW, "message")
        await call(new, NEW, "post", MIXED, "returned")
        await reach(new, NEW, failed=1, pending=0)
        before = {}
        for group, failed in ((OLD, 3), (MIXED, 3), (QUEUE + OLD, 0), (QUEUE + MIXED, 0)):
            before[group] = await reach(old, group, failed=failed, pending=0)
        for group in (MIXED, QUEUE + MIXED):
            await reach(new, group, **state_of(before[group]))

        await old.stop()
        await old.start(ROOT)
        for group, summary in before.items():
            await reach(old, group, level=FEATURE_LEVEL, **state_of(summary))


def state_of(summary: dict[str, Any]) -> dict[str, Any]:
    return {key: summary[key] for key in ("digests", "snapshot")}

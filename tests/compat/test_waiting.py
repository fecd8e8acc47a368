"""Old and new clients share a lock, a queue and a map while the nodes are upgraded."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.support import ROOT
from tests.support.compat.checks import LEVEL_2, ask, poll
from tests.support.compat.releases import LEVELS
from tests.support.compat.rolling import Node
from trioraft._features import FEATURE_LEVEL

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.time_limit(300)]


@asynccontextmanager
async def counting(clients: list[Node]) -> AsyncIterator[None]:
    """Make the clients contend for a lock while the block runs, and once more after it."""
    is_over = False

    async def count() -> None:
        while not is_over:
            await ask(clients, "count")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(count)
        yield
        is_over = True
    await ask(clients, "count")


async def check_replicas(nodes: list[Node], level: int) -> None:
    """Check that all nodes are at `level`, with equal digests and snapshots at equal indexes."""

    def is_settled(reports: list[Any]) -> bool:
        indexes = {tuple(each["applied"] for each in report["replicas"]) for report in reports}
        return len(indexes) == 1 and all(min(report["levels"]) >= level for report in reports)

    first, *others = await poll(nodes, is_settled)
    assert first["levels"] == [level] * 3
    for other in others:
        assert other["replicas"] == first["replicas"]


async def check_clients(clients: list[Node]) -> None:
    """Release the gate, and check what the clients have observed."""
    reports = await ask(clients)
    assert ["gate" in report for report in reports] == [True] + [False] * (len(clients) - 1)
    counted = sorted(each for report in reports for each in report["counted"])
    numbers, tokens = (list(column) for column in zip(*counted, strict=True))
    assert numbers == list(range(1, len(numbers) + 1)), "two clients held the lock at once"
    assert tokens == sorted(set(tokens))

    def worked(reports: list[Any]) -> list[int]:
        return sorted(number for report in reports for number in report.get("worked", []))

    def is_done(reports: list[Any]) -> bool:
        return len(worked(reports)) >= len(numbers) and all(
            len(report.get("watched quiet/", [])) >= len(clients) for report in reports
        )

    await ask(clients, "release")
    await poll(clients, is_done)
    reports = await poll(
        clients, lambda found: all(numbers[-1] in each["watched count"] for each in found)
    )
    assert worked(reports) == numbers
    holders = sorted(
        (report["gate"], client.arguments[0])
        for report, client in zip(reports, clients, strict=True)
    )
    for report in reports:
        assert report["watched count"] == numbers
        assert report["watched quiet/"] == [name for _, name in holders]


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize(("commit", "level"), [(LEVEL_2, 2), *LEVELS.items()])
async def test_the_level_rises_under_holders_workers_and_watchers(
    release: Callable[[str], Path], commit: str, level: int, count: int
) -> None:
    """A single node has nothing but the directory that the old code wrote before it was killed."""
    old = release(commit)
    async with AsyncExitStack() as stack:
        base = stack.enter_context(tempfile.TemporaryDirectory(prefix="trioraft-"))
        numbers = range(1, count + 1)
        addresses = [f"unix:{base}/{number}.socket" for number in numbers]
        nodes = [Node([each, f"{base}/{each}", *addresses], "waiting_node") for each in numbers]
        for node in nodes:
            await node.start(old)
            stack.push_async_callback(node.stop)
        await check_replicas(nodes, level)
        clients = []
        for name, checkout in {"old holder": old, "new waiter": ROOT, "old waiter": old}.items():
            clients.append(client := Node([name, *addresses], "waiting_client"))
            await client.start(checkout)
            stack.push_async_callback(client.stop)
        await clients[0].report("enter")
        await poll(clients[:1], lambda reports: "gate" in reports[0])
        await ask(clients[1:], "enter")
        await ask(clients, "count")
        for node in nodes:
            await check_replicas(nodes, level)
            async with counting(clients):
                await node.stop(kill=node is nodes[0])
                await node.start(ROOT)
                await node.report("lead")
        await check_replicas(nodes, FEATURE_LEVEL)
        await ask(clients, "count")
        await check_clients(clients)
        await check_replicas(nodes, FEATURE_LEVEL)

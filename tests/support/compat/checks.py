"""Queries and checks for the programs that run beside a release."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import trio

from tests.support import ROOT, progress
from tests.support.compat.releases import environment
from tests.support.compat.rolling import Node
from tests.support.progress import StalledError, fail_if_stalled


def fsck(base: Path) -> Any:
    command = [sys.executable, "-m", "trioraft", "fsck", "--json", *sorted(base.iterdir())]
    done = progress.run(command, env=environment(ROOT), capture_output=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


async def result(process: Node, request: str) -> Any:
    return (await process.report(request))["result"]


async def wait_equal(nodes: list[Node], level: int) -> None:
    """Wait until all nodes are at `level`, with equal digests and snapshots."""
    await poll(
        nodes,
        lambda reports: all(
            (each["levels"], each["replicas"]) == ([level] * 2, reports[0]["replicas"])
            for each in reports
        ),
    )


async def check_progress(node: Node) -> None:
    """Check that the timer fires, that its message arrives, and that a transaction commits."""
    sent, _ = await result(node, "numbers")
    with fail_if_stalled():
        while len((await result(node, "numbers"))[1]) <= len(sent):
            await trio.sleep(0.1)
    first, second = await result(node, "balances")
    assert first == second, "only half of a transaction was applied"
    assert await result(node, "both") == [first + 1] * 2


async def check_payments(node: Node) -> None:
    """End the payments, and check that each was sent and received exactly once."""
    await node.report("end")
    sent, _ = await result(node, "numbers")
    assert sent == list(range(1, len(sent) + 1))
    with fail_if_stalled():
        while len((await result(node, "numbers"))[1]) < len(sent):
            await trio.sleep(0.1)
    assert await result(node, "numbers") == [sent, sent]


LEVEL_2 = "3693013f"
"""A commit at feature level 2."""


async def ask(processes: list[Node], request: str = "") -> list[Any]:
    """Send a request to all processes at once, and return their reports."""
    reports: list[Any] = [None] * len(processes)

    async def ask_one(place: int) -> None:
        reports[place] = await processes[place].report(request)

    async with trio.open_nursery() as nursery:
        for place in range(len(processes)):
            nursery.start_soon(ask_one, place)
    return reports


async def poll(processes: list[Node], is_done: Callable[[list[Any]], bool]) -> list[Any]:
    reports = None
    try:
        with fail_if_stalled():
            while not is_done(reports := await ask(processes)):
                await trio.sleep(0.05)
    except StalledError as error:
        error.add_note(f"the last reports were {reports}")
        raise
    return reports

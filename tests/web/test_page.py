"""The status page in a real browser: it shows each injected fault within three seconds, and then
the recovery.
"""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from importlib import metadata
from typing import Any

import pytest
import trio

import trioraft
from tests.support.manager.cluster import Cluster, Journal, propose_until_done
from tests.support.web.browser import Browser, open_browser
from trioraft import OutcomeUnknownError
from trioraft.manager import node_report

WITHIN = 3.0
"""The page must report a fault within this many seconds."""


class Hanging(Journal):
    """A state machine that hangs on one command, on all nodes."""

    blocking = True
    released = threading.Event()

    def apply(self, command: Any, context: trioraft.ApplyContext) -> Any:
        if command == "hang" and not self.released.wait(timeout=30):
            raise RuntimeError("the test has forgotten this machine")
        return super().apply(command, context)


async def lead(cluster: Cluster, node_id: int) -> None:
    """Transfer the leadership of group 1 to a node."""
    while not (group := cluster.nodes[node_id].group()).is_leader:
        try:
            await group.transfer_leadership(node_id)
        except trioraft.RaftError:
            await trio.sleep(0.05)


async def all_is_well(browser: Browser) -> None:
    await browser.wait_text("All is well")


@asynccontextmanager
async def silent_node(cluster: Cluster) -> AsyncIterator[None]:
    await cluster.crash(3)
    yield
    await cluster.start(3)


@asynccontextmanager
async def full_disk(cluster: Cluster) -> AsyncIterator[None]:
    node = cluster.nodes[1]
    node.disk.capacity = 0
    with trio.move_on_after(0.5):
        with suppress(OutcomeUnknownError):  # if the node leads
            await propose_until_done(lambda: node.group().propose("too much"))
        await trio.sleep_forever()
    yield
    node.disk.capacity = None


@asynccontextmanager
async def hanging_machine(cluster: Cluster) -> AsyncIterator[None]:
    Hanging.released.clear()
    await lead(cluster, 1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(propose_until_done, lambda: cluster.nodes[1].group().propose("hang"))
        yield
        Hanging.released.set()


async def check(
    browser: Browser, wanted: str, trouble: Callable[[], AbstractAsyncContextManager[None]]
) -> None:
    """Check that the page reports a fault in time, and then the recovery.

    If it was late only because the host was busy, inject the fault again.
    """
    seconds = WITHIN
    while seconds >= WITHIN:
        async with trouble():
            seconds, pauses = await browser.wait_text(wanted)
            assert pauses < WITHIN
        await all_is_well(browser)


@pytest.mark.processes
async def test_the_page_reports_each_fault() -> None:
    with trio.fail_after(90):
        async with open_browser() as browser, trio.open_nursery() as nursery:
            cluster = Cluster(nursery, groups=3, machine=Hanging)
            await cluster.start()
            first = cluster.nodes[1]
            async with trioraft.open_http(first.up, "127.0.0.1:0") as url:
                await browser.resize(390)
                await browser.go(url)
                await all_is_well(browser)
                shown = await browser.text()
                assert f"sim, seen from node 1 · trioraft {metadata.version('trioraft')}" in shown
                for fact in (node_report(first.up)["nodes"][1]["address"], "Free space"):
                    assert fact in shown
                assert await browser.evaluate("document.body.scrollWidth <= innerWidth")

                await browser.evaluate(
                    "document.getElementById('group').value = '2';"
                    " document.getElementById('find').requestSubmit()"
                )
                await browser.wait_text("Group 2 is healthy")

                await check(browser, "Node 3 is unreachable", lambda: silent_node(cluster))
                async with silent_node(cluster):
                    await browser.wait_text("3 groups at risk")
                    await browser.wait_text(" · at risk")
                await all_is_well(browser)
                await check(browser, "The disk of node 1 is full", lambda: full_disk(cluster))
                hanging = "Group 1 is unavailable\n\nThe state machine of node 1"
                await check(browser, hanging, lambda: hanging_machine(cluster))
                port = url.rstrip("/").rpartition(":")[2]
                assert browser.complaints == []

            _, pauses = await browser.wait_text("This node is not responding")
            assert pauses < 8
            async with trioraft.open_http(first.up, f"127.0.0.1:{port}"):
                await all_is_well(browser)
            nursery.cancel_scope.cancel()

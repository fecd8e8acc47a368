"""Takes the documentation's screenshots of the status page: ``python -m tests.web.pictures``."""

from __future__ import annotations

import os
import random
import signal
import tempfile
from pathlib import Path

import trio

import trioraft
from tests.support.dev_cluster import Dev, open_terminal
from tests.support.web.browser import open_browser
from trioraft.objects import Map

DOCS = Path(__file__).parents[2] / "docs"
GROUPS = ("orders", "sessions", "stock")
CHART_SECONDS = 100


async def write(store: Map[int]) -> None:
    while True:
        await store.put(str(random.randrange(1000)), 1)
        await trio.sleep(random.uniform(0.01, 0.1))


async def photograph(dev: Dev) -> None:
    async with (
        open_browser() as browser,
        trioraft.connect(dev.nodes[1]["address"]) as cluster,
        trio.open_nursery() as nursery,
    ):
        for name in GROUPS:
            nursery.start_soon(write, cluster.open(name, Map))
        await browser.resize(1200, 500)
        await browser.go(dev.nodes[1]["page"])
        await trio.sleep(CHART_SECONDS)
        await browser.wait_text("All is well")
        await browser.photograph(f"{DOCS}/page-well.webp")
        os.kill(dev.nodes[3]["pid"], signal.SIGKILL)
        await browser.resize(1200, 500, dark=True)
        await browser.wait_text("Node 3 is unreachable")
        await trio.sleep(8)  # for the elections
        await browser.photograph(f"{DOCS}/page-broken.webp")
        nursery.cancel_scope.cancel()


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, open_terminal(Path(directory)) as terminal:
        dev = terminal.dev()
        for node_id, name in enumerate(GROUPS, 1):
            terminal.trioraft("create-group", name, "Map")
            terminal.trioraft("transfer", name, "--to", str(node_id))
        trio.run(photograph, dev)


if __name__ == "__main__":
    main()

"""Takes the documentation's screenshots of the status page: ``python -m tests.web.pictures``."""

from __future__ import annotations

import contextlib
import random
from pathlib import Path

import trio
import trio.testing  # for the cluster

import trioraft
from tests.support.manager.cluster import Cluster
from tests.support.web.browser import open_browser

DOCS = Path(__file__).parents[2] / "docs"
GROUPS = 60


async def write(group: trioraft.RaftGroup) -> None:
    while True:
        with contextlib.suppress(trioraft.RaftError):
            await group.propose("x")
        await trio.sleep(random.uniform(0.01, 0.1))


async def main() -> None:
    async with open_browser() as browser, trio.open_nursery() as nursery:
        cluster = Cluster(nursery, groups=GROUPS)
        await cluster.start()
        first = cluster.nodes[1]
        for group_id in cluster.group_ids:
            await cluster.leader(group_id)
        async with trioraft.open_http(first.up, "127.0.0.1:0") as url:
            for group in [each for each in first.up.groups.values() if each.is_leader][:8]:
                nursery.start_soon(write, group)
            await browser.resize(1200, 500)
            await browser.go(url)
            await browser.wait_text("All is well")
            await trio.sleep(100)  # until the chart has enough data
            await browser.photograph(f"{DOCS}/page-well.webp")
            await cluster.crash(2, 3)
            await browser.wait_text("unavailable")
            await trio.sleep(8)
            await browser.resize(1200, 500, dark=True)
            await trio.sleep(1)
            await browser.photograph(f"{DOCS}/page-broken.webp")
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main)

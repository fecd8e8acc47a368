"""Named groups on the status page, in a real browser. Their names and labels stay text."""

from __future__ import annotations

import pytest
import trio

import trioraft
from tests.manager.cluster import Cluster
from tests.manager.placement.test_placement import Jobs
from tests.web.browser import open_browser

NAME = "<img src=x onerror=alert(1)>" + "x" * 80


def placement(node_id: int) -> trioraft.PlacementConfig:
    objects = [Jobs] if node_id == 3 else []
    return trioraft.PlacementConfig(objects=objects, directory=[1, 2, 3], zone=f"eu-{node_id}")


@pytest.mark.slow
@pytest.mark.processes
async def test_rankings_zones_and_a_lost_group() -> None:
    async with open_browser() as browser, trio.open_nursery() as nursery:
        cluster = Cluster(nursery, groups=0, lazy=True, placement=placement)
        await cluster.start()
        first, third = cluster.nodes[1].up, cluster.nodes[3].up
        with trio.fail_after(30):
            group = await third.create_group(NAME, Jobs, replicas=1)
            await third.open(NAME, Jobs).finish()
        await browser.resize(390)
        async with trioraft.open_http(third, "127.0.0.1:0") as url:
            await browser.go(url)
            await browser.wait_text("zone eu-2")
            await browser.wait_text("would not survive the loss of one zone")
            for ranking in ("largest", "busiest"):
                label = f"document.querySelector('#{ranking} dt').textContent"
                assert await browser.evaluate(label) == NAME
            assert await browser.evaluate("document.documentElement.scrollWidth") <= 390
            assert await browser.evaluate("document.images.length") == 0
            assert not browser.complaints
            await browser.go("about:blank")
        async with trioraft.open_http(first, "127.0.0.1:0") as url:
            await browser.go(url)
            await third.remove_group(group.id, force=True)
            await browser.wait_text(f"Group '{NAME}' has no majority")
            await browser.wait_text("No majority in 1 group of the cluster")
            assert await browser.evaluate("document.documentElement.scrollWidth") <= 390
            assert await browser.evaluate("document.images.length") == 0
        nursery.cancel_scope.cancel()

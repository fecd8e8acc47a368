"""Named groups on the status page, in a real browser. Their names and labels stay text."""

from __future__ import annotations

import re

import pytest
import trio

import trioraft
from tests.support.manager.cluster import Cluster, eventually
from tests.support.manager.placement import Jobs
from tests.support.web.browser import Browser, open_browser
from trioraft.manager import group_report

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
                label = f"document.querySelector('#{ranking}-rows dt').textContent"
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


class Failing(trioraft.Replicated):
    @trioraft.command
    def plan(self) -> None:
        self.context.set_timer("once", 0, Failing.fail)

    @trioraft.command
    def fail(self) -> None:
        raise ValueError("closed")


async def texts(browser: Browser, selector: str) -> list[str]:
    script = f"[...document.querySelectorAll('{selector}')].map((each) => each.textContent)"
    return list(await browser.evaluate(script))


async def type_search(browser: Browser, text: str) -> None:
    await browser.evaluate("document.getElementById('group').select()")
    await browser.call("Input.insertText", text=text)


@pytest.mark.processes
async def test_the_list_of_groups_and_commands_as_code() -> None:
    config = trioraft.PlacementConfig(objects=[Jobs, Failing], directory=[1, 2, 3])
    ticks, spaces = "<b>`trioraft no`</b> it's `", "a  $b"
    with trio.fail_after(90):
        async with open_browser() as browser, trio.open_nursery() as nursery:
            cluster = Cluster(nursery, groups=0, lazy=True, placement=lambda _: config)
            await cluster.start()
            first = cluster.nodes[1].up
            for name in (NAME, *(f"tenant-{number:02}" for number in range(11))):
                await first.create_group(name, Jobs, replicas=1)
            groups = [await first.create_group(name, Failing) for name in (ticks, spaces)]
            await browser.resize(390)
            async with trioraft.open_http(first, "127.0.0.1:0") as url:
                await browser.go(url)
                await browser.wait_text("1 to 10 of 15 groups")
                listed = await texts(browser, "#all-rows .name")
                assert listed[:5] == ["directory", ticks, NAME, spaces, "tenant-00"]
                assert await browser.evaluate("document.documentElement.scrollWidth") <= 390
                await browser.evaluate("document.getElementById('next').click()")
                await browser.wait_text("11 to 15 of 15 groups")

                await type_search(browser, "ANT-00")
                await browser.wait_text("1 result among 15 groups")
                await browser.evaluate("document.querySelector('#all-rows .name').click()")
                await browser.wait_text("Group 'tenant-00' has no replica on this node")

                # No quoting makes a backtick safe between backticks, so that command has the id.
                for group, argument in zip(groups, (groups[0].id, "'a  $b'"), strict=True):
                    await first.open(group.name, Failing).plan()
                    await eventually(lambda g=group: bool(group_report(first, g.id)["trouble"]))
                    await type_search(browser, group.name)
                    await browser.evaluate("document.getElementById('find').requestSubmit()")
                    await browser.wait_text(f"Group {group.name!r}: The group has 1 dead letter")
                    commands = await texts(browser, "#found code")
                    assert commands == [f"trioraft dead-letters {argument}"]
                    assert repr(group.name) in (await texts(browser, "#found"))[0]

                await browser.wait_text("2 groups have dead letters")
                assert await texts(browser, "#text code") == [
                    f"trioraft dead-letters {groups[0].id}"
                ]
                assert "trioraft no" not in await texts(browser, "code")
                assert not re.search(r"(?i)group \d{13}", await browser.text())
                assert await texts(browser, "b, img") == []
                assert await browser.evaluate("document.documentElement.scrollWidth") <= 390
                assert browser.complaints == []
            nursery.cancel_scope.cancel()

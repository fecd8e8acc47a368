"""Runs the commands of docs/troubleshooting.md and of a forced recovery as printed, each in the
situation that it is meant for. tests/examples/test_recovery_drill.py runs the drill.
"""

from __future__ import annotations

import random
import re
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import pytest
import trio

import trioraft
from tests.support.disasters.site import Site, address_of, open_site
from trioraft.objects import Queue

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "troubleshooting.md").read_text()
RUNBOOKS = dict(re.findall(r"<!-- name: ([\w-]+) -->\n```console\n(.*?)```", PAGE, re.DOTALL))


@attrs.define
class Operator:
    site: Site
    joining: set[int]

    async def run(self, line: str, code: int = 0) -> str:
        ran = await self.site.run(line)
        assert ran.code == code, ran
        return ran.out + ran.err

    async def follow(self, name: str) -> None:
        """Run the lines of a runbook without any pause between them."""
        for line in RUNBOOKS[name].splitlines():
            if found := re.fullmatch(r"\$ trioraft serve \S+ --node-id (\d) --join \S+ &", line):
                self.joining.add(int(found[1]))
                await self.site.start([int(found[1])])
            else:
                await self.run(line.removeprefix("$ trioraft "))

    async def lose(self, *node_ids: int) -> None:
        await self.site.stop(node_ids, crash=True)
        for node_id in node_ids:
            await trio.Path(f"d{node_id}").rename(f"lost-{node_id}")

    async def recover_node_1(self) -> None:
        await self.lose(2, 3)
        await self.site.stop([1], crash=True)
        await self.run("recover d1 --as-only-voter --yes")
        await self.site.start([1])
        await self.site.settle()

    async def check(self, *node_ids: int) -> None:
        """Assert that the group has its data, and these voters."""
        assert (await self.site.any().find_group("notes")).nodes == node_ids
        before = [*self.site.acknowledged["notes"]]
        assert await self.site.write("notes") == before
        await trio.sleep(2)
        for node_id in node_ids:
            status = self.site.up[node_id].get_group(self.site.ids["notes"]).status()
            assert status.voters == {*node_ids}


Opener = Callable[[int], AbstractAsyncContextManager[Operator]]


@pytest.fixture
def cluster_of(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Opener:
    """Return a function that runs this many nodes, with the group "notes" on three of them."""
    joining, open_manager = set[int](), trioraft.open_manager

    def serve(**options: Any) -> Any:
        placement = options["placement"]
        placement = attrs.evolve(placement, objects=[*placement.objects, Queue])
        if options["node_id"] in joining:
            options["join"], placement = address_of(1), attrs.evolve(placement, directory=[])
        return open_manager(**options | {"placement": placement})

    monkeypatch.setattr(trioraft, "open_manager", serve)

    @asynccontextmanager
    async def open_cluster(count: int) -> AsyncIterator[Operator]:
        async with open_site(tmp_path, monkeypatch, count, random.Random(0)) as site:
            await site.create("notes", 3)
            yield Operator(site, joining)

    return open_cluster


def test_each_runbook_has_a_test() -> None:
    assert {f"test_{name.replace('-', '_')}" for name in RUNBOOKS} <= globals().keys()


async def test_replace_a_running_node(cluster_of: Opener) -> None:
    async with cluster_of(3) as operator:
        await operator.lose(3)
        await operator.site.start([3])
        await trio.sleep(30)
        assert "Node 3 has lost its disk" in await operator.run("status", 1)
        await operator.follow("replace-a-running-node")
        await operator.check(1, 2, 3)


async def test_a_rebalance_does_not_wait_long_for_a_node_that_stays_down(
    cluster_of: Opener,
) -> None:
    async with cluster_of(3) as operator:
        await operator.lose(3)
        await trio.sleep(30)
        began = trio.current_time()
        await operator.follow("replace-a-running-node")
        assert trio.current_time() - began < 30
        began = trio.current_time()
        await operator.run("rebalance")
        assert trio.current_time() - began < 1
        await operator.check(1, 2)


async def test_replace_by_joining(cluster_of: Opener) -> None:
    async with cluster_of(3) as operator:
        await operator.recover_node_1()
        await operator.run("recover d1 --new-node 2=d2 3=d3")
        await operator.site.start([2, 3])
        await operator.run("rebalance --wait")
        await operator.check(1, 2, 3)
        await operator.site.stop([3], crash=True)
        shutil.rmtree("d3")
        await trio.sleep(10)
        await operator.follow("replace-by-joining")
        await operator.check(1, 2, 3)


async def test_rejoin_an_old_node(cluster_of: Opener) -> None:
    async with cluster_of(3) as operator:
        site = operator.site
        await operator.recover_node_1()
        await operator.run("forget-node 3")
        await trio.Path("lost-2").rename("d2")
        await site.start([2])
        await trio.sleep(10)
        first = site.up.pop(1)  # so that the command goes to node 2
        status = await operator.run("status", 1)
        site.up[1] = first
        assert "has a restored or recovered group directory" in status
        assert re.search(r"`trioraft forget-store 2`.* --join.*`trioraft rebalance", status)
        await operator.lose(2)
        await operator.follow("rejoin-an-old-node")
        await operator.check(1, 2)


async def test_forget_a_node(cluster_of: Opener) -> None:
    async with cluster_of(4) as operator:
        await operator.site.create("other", 3)
        assert 4 in (await operator.site.any().find_group("other")).nodes
        await operator.lose(4)
        await trio.sleep(10)
        await operator.follow("forget-a-node")
        await trio.sleep(2)
        assert all(4 not in manager.addresses for manager in operator.site.up.values())
        assert (await operator.site.any().find_group("other")).nodes == (1, 2, 3)


async def test_settle_dead_letters(cluster_of: Opener) -> None:
    async with cluster_of(3) as operator:
        await operator.run("create-group mail Queue")
        queue = operator.site.any().open("mail", Queue[str])
        for id in ("a17", "a18"):
            await queue.put("a mail", id=id)
            while (await queue.counts())["waiting"]:
                await queue.fail((await queue.take()).key, "no connection")
        assert (await queue.counts())["dead"] == 2
        await operator.follow("settle-dead-letters")
        assert await queue.counts() == {"waiting": 1, "taken": 0, "dead": 0}
        assert (await queue.take()).id == "a17"


async def test_delete_a_leftover_group(
    cluster_of: Opener, caplog: pytest.LogCaptureFixture
) -> None:
    async with cluster_of(3) as operator:
        site, run = operator.site, operator.run
        leftover = site.ids["notes"]
        await site.stop([1], crash=True)
        await trio.sleep(10)
        await run("rebalance --without 1 --wait")
        await trio.sleep(10)
        await run("delete-group notes --yes")
        await site.create("kept", 2)
        await trio.sleep(10)
        assert "no named group" in await run(f"delete-group id:{leftover} --yes", 1)
        await site.start([1])
        await trio.sleep(20)
        await run("rebalance --wait")
        await site.create("listed", 3)
        assert f"`trioraft delete-group id:{leftover}`" in caplog.text
        assert str(leftover) in await run("groups")
        assert "last copy: pass --yes" in await run(f"delete-group id:{leftover}", 1)
        async with trioraft.client.connect_node(
            address_of(1), cluster_id="site", network=site.network
        ) as connection:
            for group_id in (site.ids["listed"], 10**12, 7, "notes"):
                with pytest.raises(trioraft.GroupNotFoundError):
                    await connection.call("delete-leftover", group_id, True)
        assert leftover in site.up[1].group_ids
        await operator.follow("delete-a-leftover-group")
        assert leftover not in site.up[1].group_ids
        assert site.ids["listed"] in site.up[1].group_ids


@pytest.mark.parametrize("has_surveys", [False, True])
async def test_forced_recovery(cluster_of: Opener, has_surveys: bool) -> None:
    text = (DOCS / "backup.md").read_text().partition("## Forced recovery")[2]
    lines = re.findall(r"\$ trioraft (.*)", text.partition("### What")[0].replace("data-", "d"))
    recover, new_nodes, rebalance, survey, recover_one = lines
    async with cluster_of(5) as operator:
        site = operator.site
        assert (await site.any().find_group("notes")).nodes == (1, 2, 3)
        await operator.lose(2, 3)
        await site.stop([1, 4, 5], crash=True)
        if has_surveys:
            for line in (survey, f"{recover_one} --yes"):
                for node_id in (4, 1, 5):
                    on_host = partial(re.sub, r"(?<=recover d)4|(?<=--survey )4", str(node_id))
                    await operator.run(on_host(line))
        else:
            await operator.run(f"{recover} --yes")
        await site.start([1, 4, 5])
        await site.settle()
        await operator.check(1)
        await operator.run(new_nodes)
        await site.start([2, 3])
        await operator.run(rebalance)
        nodes = (await site.any().find_group("notes")).nodes
        assert len(nodes) == 3
        await operator.check(*nodes)

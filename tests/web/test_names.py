"""The routes that show group names: the list of all groups, events and health checks."""

from __future__ import annotations

import json
from typing import Any
from urllib.parse import urlencode

import pytest
import trio

from tests.support.manager.cluster import eventually
from tests.support.manager.placement import Jobs, directory_of, placing, settle
from tests.support.web.kit import ask, open_node, value_of
from trioraft import Role, RoleChanged
from trioraft._types import DIRECTORY
from trioraft.manager import _listing, event_history_of
from trioraft.web import _site
from trioraft.web._site import Site


async def search(site: Site, **query: object) -> Any:
    deferred = ask(site, "/names", urlencode(query)).deferred
    assert deferred is not None
    return value_of(await deferred())


async def names(site: Site, **query: object) -> list[str | None]:
    return [row["name"] for row in (await search(site, **query))["groups"]]


async def test_the_list_has_open_closed_remote_and_lost_groups() -> None:
    async with placing(3) as cluster:
        first = cluster.nodes[1]
        for name in ("b here", "C & there", "a lost"):
            await first.up.create_group(name, Jobs, replicas=1)
        await first.up.open("b here", Jobs).finish()
        await settle(cluster)
        assert (await search(Site(first.up), search="here"))["groups"][0]["leader"] == 1
        await cluster.stop(1, crash=True)
        await cluster.start(1)
        await cluster.crash(3)
        await trio.sleep(20)
        site, opened = Site(first.up), {*first.up.groups}
        rows = {row["name"]: row for row in (await search(site))["groups"]}
        assert [*rows] == ["directory", "a lost", "b here", "C & there"]
        assert rows["directory"]["replica"] == "open"
        remote = rows["C & there"]
        assert (remote["nodes"], remote["replica"], remote["trouble"]) == ([2], None, None)
        assert rows["a lost"]["trouble"]["kind"] == "no-majority"
        assert {*first.up.groups} == opened
        assert await names(site, search="c & T") == ["C & there"]
        assert await names(site, search=remote["group"]) == ["C & there"]
        assert await search(site, search="nothing") == {"total": 4, "matching": 0, "groups": []}


async def test_closed_groups_stay_closed() -> None:
    async with placing(3) as cluster:
        first = cluster.nodes[1]
        for number in range(3):
            await first.up.create_group(f"jobs-{number}", Jobs)
        await settle(cluster)
        await trio.sleep(60)  # until the groups are recorded as idle
        await cluster.crash(1, 2, 3, keep="all")
        await cluster.start()
        await trio.sleep(20)
        opened = {*first.up.groups}
        rows = (await search(Site(first.up)))["groups"]
        closed = {row["group"] for row in rows if row["replica"] == "closed"}
        assert closed == {row["group"] for row in rows} - opened != set()
        assert {*first.up.groups} == opened


async def test_a_search_of_many_groups_is_paged_and_yields(monkeypatch: pytest.MonkeyPatch) -> None:
    async with placing(3) as cluster:
        first = cluster.nodes[1]
        group = await first.up.create_group("t", Jobs)
        await settle(cluster)
        groups, site = directory_of(first).groups, Site(first.up)
        wanted = [f"T-{number:05}" for number in range(10_000)]
        for number, name in enumerate([*reversed(wanted), "9999"], start=1):
            groups[group.id + number] = groups[group.id] | {"name": name}
        assert await names(site, count=4) == ["directory", "9999", "t", "T-00000"]
        assert await names(site, search="t-", start=4990, count=20) == wanted[4990:5010]
        assert await names(site, search="t", count=3) == ["t", "directory", "T-00000"]
        assert await names(site, start=20_000) == []

        checkpoints, checkpoint = [], trio.lowlevel.checkpoint
        task = trio.lowlevel.current_task()

        async def counted() -> None:
            checkpoints.append(trio.lowlevel.current_task())
            await checkpoint()

        monkeypatch.setattr(trio.lowlevel, "checkpoint", counted)
        found = await search(site, search="t-099")
        assert (found["total"], found["matching"], len(found["groups"])) == (10_003, 100, 100)
        assert checkpoints.count(task) > 10_000 // _listing._BATCH >= 10


async def test_numbered_groups_are_listed_without_placement() -> None:
    async with open_node(groups=12) as manager:
        await manager.remove_group(10, force=True)
        site = Site(manager)
        rows = (await search(site, search=1))["groups"]
        assert [(row["id"], row["name"]) for row in rows] == [(n, None) for n in ("1", "11", "12")]
        for query in ("start=-1", "start=x", "count=0", "count=101"):
            assert ask(site, "/names", query).status == 400
        assert ask(Site(manager, token="t" * 16), "/names").status == 401


async def test_an_event_from_before_the_directory_was_loaded_gets_its_name() -> None:
    async with placing(3) as cluster:
        manager = cluster.nodes[1].up
        group = await manager.create_group("orders", Jobs)
        await eventually(lambda: group.id in manager.groups)
        await trio.sleep(2)
        event_history_of(manager).put(RoleChanged(group.id, Role.FOLLOWER, 99, 2))
        stream = ask(Site(manager), "/events").stream
        assert stream is not None
        event = json.loads((await stream.next_piece()).rpartition(b"data: ")[2])
        assert (event["group"], event["group_name"]) == (group.id, "orders")
        assert event["text"].startswith("group 'orders': follower in term 99")


async def test_a_health_check_shows_names_only_with_the_token(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with placing(3) as cluster:
        manager = cluster.nodes[1].up
        await manager.create_group("secret", Jobs)
        monkeypatch.setattr(_site, "why_not_ready", lambda _: f"group {DIRECTORY + 1} is behind")
        site = Site(manager, token="t" * 16)
        assert b"secret" not in ask(site, "/health/ready").body
        assert b"'secret'" in ask(site, "/health/ready", authorization="Bearer " + "t" * 16).body
        assert b"'secret'" in ask(Site(manager), "/health/ready").body

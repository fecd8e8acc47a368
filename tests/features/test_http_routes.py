"""The monitoring routes, called without a server."""

from __future__ import annotations

import base64
import json
import re
from pathlib import Path

import attrs
import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import eventually, running_cluster
from tests.support.web.kit import ask, open_node, value_of
from trioraft.web._site import COUNTERS, STREAMS_MAX, EventStream, Request, Site

TOKEN = "a token of the test"
DOCS = Path(__file__).parents[2] / "docs" / "monitoring.md"


async def test_all_routes_respond() -> None:
    async with open_node(groups=3) as manager:
        site = Site(manager)
        for path in ("/", "/page.css", "/page.js", "/icon.svg"):
            response = ask(site, path)
            assert response.status == 200
            policy = dict(response.headers)["content-security-policy"]
            assert "default-src 'none'" in policy
            assert "unsafe" not in policy
        assert ask(site, "/health/live").status == ask(site, "/health/ready").status == 200
        report = value_of(ask(site, "/status"))
        assert (report["version"], report["is_well"], report["groups"]["open"]) == (1, True, 3)
        assert report["headline"]["title"] == "All is well"
        assert [row["group"] for row in value_of(ask(site, "/groups"))] == [1, 2, 3]
        assert [row["group"] for row in value_of(ask(site, "/groups", "after=1&count=1"))] == [2]
        assert value_of(ask(site, "/groups", "troubled=1")) == []
        assert value_of(ask(site, "/groups/2"))["members"][0]["node"] == 1


@pytest.mark.parametrize(
    ("path", "query", "status"),
    [
        ("/nothing", "", 404),
        ("/health/other", "", 404),
        ("/../pyproject.toml", "", 404),
        ("/groups/9", "", 404),
        ("/groups/x", "", 400),
        ("/groups/²", "", 400),
        (f"/groups/{'9' * 30}", "", 400),
        ("/groups", "count=0", 400),
        ("/groups", "count=100", 200),
        ("/groups", "count=101", 400),
        ("/groups", "after=x", 400),
        ("/groups", "&".join("a=1" for _ in range(99)), 200),
    ],
)
async def test_bad_requests_get_an_error_status(path: str, query: str, status: int) -> None:
    async with open_node() as manager:
        response = ask(Site(manager), path, query)
        assert response.status == status
        assert response.body


async def test_the_site_is_read_only() -> None:
    async with open_node() as manager:
        for method in ("POST", "PUT", "DELETE", "OPTIONS"):
            assert Site(manager).answer(Request(method, "/status")).status == 405


async def test_a_token_is_required_except_for_health_checks() -> None:
    async with open_node() as manager:
        site = Site(manager, token=TOKEN)
        basic = base64.b64encode(f"operator:{TOKEN}".encode()).decode()
        for good in (f"Bearer {TOKEN}", f"basic {basic}"):
            assert ask(site, "/status", authorization=good).status == 200
        for bad in ("", "Bearer", f"Bearer {TOKEN}x", TOKEN, "Basic ???", "Basic Og==", "Basic"):
            response = ask(site, "/", authorization=bad)
            assert response.status == 401
            assert "www-authenticate" in dict(response.headers)
        assert ask(site, "/health/live").status == 200
        for short in ("", "short", "ü" * 20, 12345678901234567890):
            with pytest.raises(trioraft.ConfigError, match="token"):
                Site(manager, token=short)  # type: ignore[arg-type]  # on purpose


async def test_only_web_pages_are_linked() -> None:
    async with open_node() as manager:
        report = value_of(ask(Site(manager, pages={1: "https://one.example/raft/"}), "/status"))
        assert report["nodes"][0]["page"] == "https://one.example/raft/"
        with pytest.raises(trioraft.ConfigError, match="URL"):
            Site(manager, pages={1: "javascript:alert(1)"})


async def test_metrics_follow_the_conventions_and_are_documented() -> None:
    async with running_cluster(groups=5) as cluster:
        leader = await cluster.leader()
        await leader.group().propose("x")
        text = ask(Site(leader.up), "/metrics").body.decode()
    assert "trioraft_proposals_total 1.0" in text
    assert 'trioraft_peer_up{peer="' in text
    metrics = set(re.findall(r"^# TYPE (\S+)", text, re.MULTILINE))
    section = DOCS.read_text().partition("\n## Metrics\n")[2].partition("\n## ")[0]
    documented = set(re.findall(r"`(trioraft_\w+)", section))
    assert metrics - {name for name in metrics if name.endswith("_created")} <= documented
    assert documented <= metrics | {"trioraft_write_median_seconds"}  # there were no samples
    assert set(COUNTERS) == {field.name for field in attrs.fields(trioraft.Counters)}


async def test_the_number_of_series_does_not_grow_with_the_groups() -> None:
    sizes = []
    for groups in (10, 200):
        async with open_node(groups) as manager:
            sizes.append(len(ask(Site(manager), "/metrics").body.splitlines()))
    assert sizes[0] == sizes[1] < 300


def numbers_of(piece: bytes) -> list[int]:
    return [int(number) for number in re.findall(rb"^id: \d+-(\d+)$", piece, re.MULTILINE)]


async def test_events_resume_from_the_last_event_id() -> None:
    async with open_node(groups=3) as manager:
        site = Site(manager)
        stream = ask(site, "/events").stream
        assert stream is not None
        first = await stream.next_piece()
        assert numbers_of(first) == [1, 2, 3]
        event = json.loads(re.findall(rb"^data: (.*)$", first, re.MULTILINE)[0])
        assert (event["kind"], event["group"], event["level"]) == ("RoleChanged", 1, "info")
        with trio.move_on_after(14) as waiting:
            await stream.next_piece()
        assert waiting.cancelled_caught
        assert await stream.next_piece() == b": still here\n\n"
        again = ask(site, "/events", last_event_id="1-2").stream
        assert again is not None
        assert numbers_of(await again.next_piece()) == [3]
        other_start = ask(site, "/events", last_event_id="7-2").stream
        assert other_start is not None
        assert numbers_of(await other_start.next_piece()) == [1, 2, 3]


async def test_a_reader_gets_the_report_once_a_second() -> None:
    async with open_node() as manager:
        stream = EventStream(Site(manager), "", with_report=True)
        began = trio.current_time()
        pieces = [await stream.next_piece() for _ in range(4)]
        assert all(b"event: status\n" in piece for piece in pieces)
        assert trio.current_time() - began == pytest.approx(3, abs=0.1)


async def test_readers_are_bounded() -> None:
    async with open_node() as manager:
        site = Site(manager)
        site.streams = STREAMS_MAX
        assert ask(site, "/events").status == 503


async def test_a_node_with_only_single_voter_groups_is_ready_without_peers() -> None:
    async with running_cluster(members=(1,)) as cluster:
        await cluster.crash(2, 3)
        await trio.sleep(30)
        site = Site(cluster.nodes[1].up)
        assert ask(site, "/health/ready").status == 200
        second, third = value_of(ask(site, "/status"))["problems"]
        assert (second["title"], third["title"]) == (
            "Node 2 is unreachable",
            "Node 3 is unreachable",
        )
        assert second["text"].endswith("If it is permanently gone, run `trioraft forget-node 2`.")


async def test_a_failing_health_monitor_does_not_stop_the_node(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    def fail(*_: object) -> None:
        raise RuntimeError("this look fails")

    async with running_cluster() as cluster:
        leader = await cluster.leader()
        site = Site(leader.up)
        monkeypatch.setattr(trioraft.group.Driver, "lags", fail)
        for _ in range(30):
            ask(site, "/status")
            await leader.group().propose("x")
            await trio.sleep(0.1)
        assert "the health monitor failed" in caplog.text
        assert value_of(ask(site, "/status"))["is_well"]


async def test_health_follows_the_disk_and_the_other_nodes() -> None:
    async with running_cluster() as cluster:
        leader = await cluster.leader()
        site = Site(leader.up)

        def health() -> tuple[int, int]:
            return ask(site, "/health/live").status, ask(site, "/health/ready").status

        await eventually(lambda: health() == (200, 200))
        cluster.network.isolate(leader.node_id)
        await eventually(lambda: health() == (200, 503))
        cluster.network.heal_all()
        await eventually(lambda: health() == (200, 200))
        leader.disk.failing_syncs = 1
        with trio.move_on_after(1):
            with pytest.raises(trioraft.RaftError):
                await leader.group().propose("x")
        await eventually(lambda: health() == (503, 503))

"""`docs/embedding.md` works as printed, except that it gets free ports."""

import re
import signal

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

import trioraft
from examples.launcher.ports import free_ports
from tests.support import ROOT, progress
from tests.support.dev_cluster import listens
from tests.support.pages import Counter, nodes, run

TEXT = (ROOT / "docs" / "embedding.md").read_text()
ADDRESS = re.compile(r"127\.0\.0\.1:\d+")


@pytest.mark.processes
def test_the_page_runs_as_printed(reader, tmp_path):
    printed = set(ADDRESS.findall(TEXT))
    ports = free_ports(len(printed))
    free = {old: f"127.0.0.1:{port}" for old, port in zip(printed, ports, strict=True)}
    page = tmp_path / "embedding.md"
    page.write_text(ADDRESS.sub(lambda found: free[found[0]], TEXT))

    reader.follow(page, end="```console")
    processes = [reader.terminal.start("node.py", number) for number in "123"]
    lines = {progress.read_line(process).strip() for process in processes}
    assert lines == {f"start number {number}" for number in "123"}
    assert all(map(listens, free.values()))
    reader.follow(page, start="```console", end="## Monitoring")
    for process in processes:
        process.send_signal(signal.SIGTERM)
        assert progress.wait(process) == 0

    reader.follow(page, start="## Monitoring")
    assert reader.compared == 4


async def test_monitoring_and_leaders(capsys):
    names = await run("embedding.md", {}, only=slice(2, 3))
    async with nodes(1, 2, instruments=[names["Elections"]()]) as (managers, _):
        for manager in managers.values():
            group = await manager.add_group(7, Counter(), members={1, 2})
        await manager.open(7, Counter).add(1)
        assert group.explain() is None
        assert "7 leader" in capsys.readouterr().out
        follower = 3 - group.leader
        assert await group.transfer_leadership(follower) == follower

        (mount,) = re.findall(r"`(Mount\(.*?)`", TEXT)
        route = eval(mount, {"Mount": Mount, "trioraft": trioraft, "manager": manager})
        assert Starlette(routes=[route]).routes[0].path == "/raft"

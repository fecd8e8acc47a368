"""The commands for named groups, against three processes on real disks."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import trio

import trioraft
from tests.support import ROOT, progress
from tests.support.cli.kit import Ran, run

from .placing_node import Jobs

pytestmark = pytest.mark.processes


def start(stack: ExitStack, node_id: int, base: Path) -> subprocess.Popen[bytes]:
    process = stack.enter_context(
        subprocess.Popen(
            [sys.executable, "-m", "tests.cli.placing_node", str(node_id), str(base)],
            stdin=subprocess.PIPE,
            cwd=ROOT,
        )
    )
    stack.callback(process.kill)
    return process


def until_it_succeeds(*words: str) -> str:
    def attempt() -> Ran | None:
        ran = run(*words)
        print(ran.err, end="")  # shown if the test fails
        return None if ran.code else ran

    return progress.until(attempt).out


def test_groups_are_created_found_moved_and_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses = [f"unix:{tmp_path}/{node_id}.sock" for node_id in (1, 2, 3)]
    monkeypatch.setenv("TRIORAFT_NODE", addresses[0])

    async def finish() -> int:
        with progress.fail_if_stalled():
            async with trioraft.connect(addresses, cluster_id="demo") as cluster:
                return await (await cluster.find_group("jobs", Jobs)).finish()

    with ExitStack() as stack:
        processes = {node_id: start(stack, node_id, tmp_path) for node_id in (1, 2, 3)}
        assert (
            until_it_succeeds("create-group", "jobs", "Jobs")
            == "group jobs is on nodes 1, 2 and 3\n"
        )
        assert trio.run(finish) == 1
        for process in processes.values():
            process.kill()
            process.wait()
        for node_id in processes:
            processes[node_id] = start(stack, node_id, tmp_path)
        until_it_succeeds("groups")
        assert trio.run(finish) == 2, "all nodes were killed, and have opened the group again"
        titles, *rows = run("groups").out.split("\n\n")[0].splitlines()
        assert titles.split()[:2] == ["name", "group"]
        assert {row.split()[0] for row in rows} == {"directory", "jobs"}
        assert run("plan").out == "nothing to move\n"
        moves = run("plan", "--without", "3", "--json").document["moves"]
        assert [(move["name"], move["out"], move["into"]) for move in moves] == [("jobs", 3, None)]
        assert run("rebalance").out == "nothing to move\n"
        ran = run("plan", "--without", "2,3")
        assert (ran.code, ran.out.splitlines()[-1]) == (1, "1 replica cannot move")
        assert "continue in the background" in run("rebalance", "--without", "3").out
        assert run("rebalance", "--without", "3", "--wait").code == 0
        assert run("list-groups", "--json").document["groups"][0]["nodes"] == [1, 2]
        assert run("rebalance", "--wait").out.endswith("all moves are done\n")
        assert run("plan").out == "nothing to move\n"
        ran = run("decommission", "3")
        assert ran.code == 1
        assert "group 'jobs' cannot leave node 3: every node has one of its replicas" in ran.err
        assert "`trioraft decommission 3`" in run("forget-node", "3").err
        assert run("decommission", "3", "--force").out.startswith("node 3 may be stopped")
        assert run("decommission", "3", "--cancel", "--json").document["is_decommissioned"] is False
        assert run("decommission", "3", "--force", "--json").document["left"] == []
        processes[3].kill()
        assert run("forget-node", "3").code == 0
        assert "will have 1 replica after" in run("resize-group", "jobs", "--replicas", "1").out
        assert "will have 2 voters" in run("resize-group", "directory", "--replicas", "2").out
        text = "group jobs will have 4 replicas after `trioraft rebalance`\n"
        assert run("resize-group", "jobs", "--replicas", "4").out == text
        assert "the last copy of group 'jobs', too: pass --yes" in run("delete-group", "jobs").err
        assert run("delete-group", "jobs", "--yes").out == "group jobs is deleted\n"
        assert "there is no group 'jobs'" in run("delete-group", "jobs", "--yes").err

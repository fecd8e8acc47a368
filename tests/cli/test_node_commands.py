"""The online commands, against real nodes."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path

import pytest

from tests.support import ROOT, progress
from tests.support.cli.kit import Ran, run
from tests.support.cli.nodes import four_nodes

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def nodes() -> Iterator[dict[int, str]]:
    """The addresses of four nodes."""
    with four_nodes() as addresses:
        yield addresses


@pytest.fixture
def here(nodes: dict[int, str], monkeypatch: pytest.MonkeyPatch) -> dict[int, str]:
    """Like `nodes`, with node 1 as the default target of commands."""
    monkeypatch.setenv("TRIORAFT_NODE", nodes[1])
    return nodes


def test_status(here: dict[int, str]) -> None:
    ran = run("status")
    assert ran.err == ""
    words, nodes, rest = ran.out.split("\n\n")
    assert words.startswith(f"node 1 of cluster 'demo', trioraft {version('trioraft')}\n")
    # A busy host may block the event loop, which the node reports as a warning.
    assert ran.code == int("All is well. 30 groups are available, and 4 nodes are up." not in words)
    assert [line.split()[0] for line in nodes.splitlines()] == ["node", "1", "2", "3", "4"]
    assert rest.startswith("groups     30 in all, 30 on this node, 30 open, ")
    assert here[3] in ran.out
    document = run("status", "--json", "--cluster", "demo").document
    assert document["node"]["cluster"] == "demo"


def test_groups(here: dict[int, str]) -> None:
    progress.until(
        lambda: run("groups", "--troubled").out == "no groups\n"
    )  # a busy host delays them
    groups, more, largest, *_ = run("groups", "--count", "5").out.split("\n\n")
    lines = groups.splitlines()
    assert lines[0].split() == [
        "group", "leader", "term", "voters", "learners", "committed", "problem",
    ]  # fmt: skip
    assert len(lines) == 6
    assert "1, 2, 3" in lines[1]
    assert more == "showing the first 5 groups: --count 0 shows all"
    assert [line.split()[0] for line in largest.splitlines()] == ["largest", *["group"] * 5]
    rows = run("groups", "--json", "--count", "0").document["groups"]
    assert [row["group"] for row in rows] == list(range(1, 31))


def test_members_are_shown_as_their_leader_sees_them(here: dict[int, str]) -> None:
    leader = run("members", "8", "--json").document["leader"]
    for address in here[1], here[2], here[3]:
        ran = run("members", "8", "--node", address)
        assert ran.code == 0
        assert ran.out.startswith(f"group 8: node {leader} leads in term ")
        rows = {line.split()[0]: line for line in ran.out.splitlines()[3:]}
        assert rows[str(leader)].split()[1:3] == ["leader", "up"]
        assert all("up to date" in row for row in rows.values()), ran.out


def test_members_and_leader_are_changed(here: dict[int, str]) -> None:
    target = 1 if run("members", "7", "--json").document["leader"] == 2 else 2
    ran = run("transfer", "7", "--to", str(target))
    assert (ran.code, ran.out) == (0, f"node {target} leads group 7 now\n")
    ran = run("change-members", "7", "--voters", "1,2,4", "--add", f"4={here[4]}")
    assert (ran.code, ran.out) == (0, "group 7 has voters 1, 2 and 4 now\n")
    ran = run("change-members", "7", "--learners", "3", "--json")
    assert ran.document["voters"] == [1, 2, 4]
    assert run("members", "7", "--json").document["learners"] == [3]
    ran = run("transfer", "7", "--to", "3")
    assert ran.code == 1
    assert "3" in ran.err
    ran = run("change-members", "7", "--voters", "1,2,3")
    assert (ran.code, ran.out) == (0, "group 7 has voters 1, 2 and 3 now\n")
    assert "pass --voters, --learners, or both" in run("change-members", "7").err


def test_snapshot_and_explain(here: dict[int, str]) -> None:
    document = run("snapshot", "9", "--json", "--node", here[3]).document
    assert (document["group"], document["node"]) == (9, 3)
    assert document["index"] >= 1
    ran = run("explain", "9")
    assert (ran.code, ran.out) == (0, "group 9 is healthy\n")


def test_top(here: dict[int, str]) -> None:
    ran = run("top", "--times", "2", "--interval", "0.05")
    assert ran.code == 0
    assert ran.out.count("node 1 of cluster") == 2
    assert "per second 0 proposals" in ran.out
    documents = [
        json.loads(line)
        for line in run("top", "--times", "2", "--interval", "0", "--json").out.splitlines()
    ]
    assert [each["node"]["id"] for each in documents] == [1, 1]


def test_top_exits_on_sigint(here: dict[int, str]) -> None:
    with subprocess.Popen(
        [sys.executable, "-m", "trioraft", "top", "--json", "--node", here[1]],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        cwd=ROOT,
    ) as top:
        assert top.stdout is not None
        assert progress.read_line(top).startswith(b"{")
        top.send_signal(signal.SIGINT)
        _, errors = progress.communicate(top)
    assert (top.returncode, errors) == (0, b"")


@pytest.mark.parametrize(
    "arguments, text",
    [
        (("members", "99"), "group 99 is not on node 1: run `trioraft groups` to list its groups"),
        (("status", "--cluster", "other"), "in cluster 'other', but this node is not; pass its"),
        (("status", "--node", "nowhere"), "'nowhere' is not an address"),
        (("status", "--node", "127.0.0.1:1"), "127.0.0.1:1 cannot be reached: Connection refused"),
        (("status", "--node", "unix:/no/such"), "unix:/no/such cannot be reached: No such file"),
        (("change-members", "7", "--voters", "a"), "'a' is not a list of node ids, such as 1,2,4"),
        (("top", "--interval", "nan"), "'nan' is not a duration from 0 to 86400 seconds"),
        (("change-members", "7", "--add", "x"), "'x' is not NODE=..., such as 4=10.0.0.4:5001"),
        (("change-members", "7", "--add", "4="), "'4=' is not NODE=..."),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else "",
)
def test_invalid_requests_are_reported(
    here: dict[int, str], arguments: tuple[str, ...], text: str
) -> None:
    ran: Ran = run(*arguments)
    assert (ran.code, ran.out) == (2, "")
    assert text in ran.err


def test_a_member_is_not_forgotten(here: dict[int, str]) -> None:
    for name in "forget-store", "forget-node":
        ran = run(name, "2")
        assert ran.code == 2
        assert "node 2 is a member of 30 groups" in ran.err


@pytest.mark.slow
def test_a_disk_and_a_node_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    with four_nodes() as addresses:
        monkeypatch.setenv("TRIORAFT_NODE", addresses[1])
        for name in "forget-store", "forget-node":
            ran = run(name, "3")
            assert ran.code == 2
            assert "node 3 is a member of 30 groups on node 1" in ran.err
        ran = run("forget-store", "4", "--json")
        assert (ran.code, ran.document) == (
            0,
            {"version": 1, "node": 4, "asked": [1, 2, 3], "missed": []},
        )
        ran = run("forget-node", "4")
        assert (ran.code, ran.out) == (0, "node 4 is forgotten; the other nodes will be notified\n")


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion(shell: str) -> None:
    ran = run("completion", shell)
    assert ran.code == 0
    assert "_ARGCOMPLETE" in ran.out


def test_shell_completion_completes_a_subcommand(tmp_path: Path) -> None:
    answer = tmp_path / "answer"
    line = "trioraft tran"
    progress.run(
        [sys.executable, "-m", "trioraft"],
        cwd=ROOT,
        env={
            "_ARGCOMPLETE": "1",
            "_ARGCOMPLETE_SHELL": "bash",
            "_ARGCOMPLETE_STDOUT_FILENAME": str(answer),
            "COMP_LINE": line,
            "COMP_POINT": str(len(line)),
        },
        check=True,
    )
    assert answer.read_text().strip() == "transfer"

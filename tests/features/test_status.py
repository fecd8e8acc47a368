"""The formatting of node and group reports."""

from __future__ import annotations

import sys
from typing import Any, NoReturn, Self

import pytest
import trio

from tests.support.cli.kit import run
from trioraft import StorageError, TransportError
from trioraft.cli import _connect, _group, _status
from trioraft.cli._group import change_text, explain_text, member_lines, transfer_text
from trioraft.cli._group_list import group_lines
from trioraft.cli._output import duration, listed, size
from trioraft.cli._status import Screen, mark_ready_lines, status_lines, top_lines

STATUS: dict[str, Any] = {
    "time": 100.0,
    "node": {"id": 1, "cluster": "demo"},
    "is_well": False,
    "problems": [
        {"severity": "failure", "title": "2 groups cannot answer", "text": "Start node 3."},
        {"severity": "warning", "title": "Node 3 is silent", "text": "Start it."},
    ],
    "nodes": [
        {"node": 1, "is_this": True, "is_live": True, "silence": 0.0, "leads": 5, "address": None},
        {"node": 2, "is_this": False, "is_live": True, "silence": 0.1, "leads": 0, "address": "b"},
        {"node": 3, "is_this": False, "is_live": False, "silence": 200, "leads": 0, "address": "c"},
        {
            "node": 4,
            "is_this": False,
            "is_live": False,
            "silence": None,
            "leads": 0,
            "address": "d",
        },
    ],
    "groups": {"open": 1200, "led_here": 5, "without_leader": 2},
    "disk": {"state": "works", "syncs": 40, "sync_method": "fdatasync"},
    "latency": {"samples": 9}
    | {name: {"median": seconds} for name, seconds in (("disk", 0.002), ("majority", 0.5))}
    | {"machine": {"median": 0.0001}},
    "snapshots": [{"group": 7, "node": 2, "is_sent": True, "done": 1024, "size": 4096}],
    "counters": {"proposals": 10, "messages_in": 4, "messages_out": 4, "elections": 1},
}


def test_status_lists_problems_first() -> None:
    assert (
        "\n".join(status_lines(STATUS))
        == """\
node 1 of cluster 'demo'
FAILURE: 2 groups cannot answer. Start node 3.
WARNING: Node 3 is silent. Start it.

  node  state                      leads  address
     1  this node                      5  -
     2  up                             0  b
     3  unreachable for 3 minutes      0  c
     4  never seen                     0  d

groups     1,200 open, 5 led here, 2 without a leader
disk       works, 40 syncs by fdatasync
latency    disk 2.0 ms, majority 0.5 s, apply 0.1 ms
snapshot   of group 7 to node 2: 1.0 KiB of 4.0 KiB"""
    )


def test_mark_ready_reports_its_effect() -> None:
    _, fence, state = mark_ready_lines({"node": 2, "was_fenced": True, "not_ready": "disk: full"})
    assert "fence is lifted" in fence
    assert state == "node 2 is still not ready: disk: full"
    [older] = mark_ready_lines({"node": 2})
    assert "log replay" in older


def test_top_adds_the_rates() -> None:
    later = STATUS | {
        "time": 102.0,
        "counters": STATUS["counters"] | {"proposals": 3010},
        "disk": STATUS["disk"] | {"syncs": 0},  # the node was restarted
    }
    assert list(top_lines(None, STATUS)) == list(status_lines(STATUS))
    *_, rates = top_lines(STATUS, later)
    assert rates.startswith("per second 1,500 proposals, 0 syncs, ")


def trouble(kind: str, text: str, since: float | None = 8) -> dict[str, Any]:
    return {"kind": kind, "text": text, "since": since}


def group(group_id: int, found: dict[str, Any] | None = None, **fields: Any) -> dict[str, Any]:
    row = {"group": group_id, "role": "leader", "leader": 1, "term": 3, "commit_index": 12}
    return row | {"voters": [1, 2], "learners": [], "trouble": found} | fields


def test_one_reason_is_shown_per_kind_of_problem() -> None:
    rows = [
        group(3, trouble("no-leader", "start node 2"), leader=None),
        group(5, trouble("no-leader", "start node 4", None), leader=None),
        group(1),
        {"group": 9, "role": None, "term": None, "leader": None, "trouble": None},
    ]
    assert (
        "\n".join(group_lines(rows))
        == """\
group  leader  term  voters  learners  committed  problem
    3  -       3     1, 2    -         12         no leader for 8 s
    5  -       3     1, 2    -         12         no leader
    1  node 1  3     1, 2    -         12
    9  -       -     -       -         -          not open yet

group 3: start node 2"""
    )


def member(node_id: int, **fields: Any) -> dict[str, Any]:
    row = {"node": node_id, "votes": True, "is_live": True, "match_index": 20, "applied_index": 20}
    return row | fields


REPORT = group(7, outgoing=[1, 2], voters=[1, 4], configuration=9, last_index=20) | {
    "members": [
        member(1),
        member(2, applied_index=18),
        member(4, is_live=False, match_index=5, applied_index=None),
        member(5, votes=False),
    ]
}


def test_members() -> None:
    assert (
        "\n".join(member_lines(REPORT, 1))
        == """\
group 7: node 1 leads in term 3

  node  role            state        log         applied
     1  leader          up           up to date  up to date
     2  voter, leaving  up           up to date  at most 2 behind
     4  voter, new      unreachable  15 behind   -
     5  learner         up           up to date  up to date"""
    )
    lines = list(member_lines(REPORT | {"leader": None, "trouble": trouble("x", "start it")}, 2))
    assert lines[:2] == ["group 7: it has no leader", "start it"]
    assert lines[-1] == "as seen by node 2; only the leader knows the replication progress"
    closed = {"group": 9, "leader": None, "trouble": None}
    assert list(member_lines(closed, 2))[-1] == "it is not open on node 2 yet"


def test_explain_text() -> None:
    assert explain_text(REPORT) == "group 7 is healthy"
    assert explain_text(REPORT | {"trouble": trouble("x", "start node 4")}) == "start node 4"
    assert "is not open on this node yet" in explain_text(REPORT | {"role": None})


def test_progress_text_of_membership_changes_and_transfers() -> None:
    both = "waiting for the joint configuration to commit"
    assert change_text(REPORT, [1, 4]) == both
    learning = REPORT | {"outgoing": [], "members": [member(4, votes=False, match_index=5)]}
    assert change_text(learning, [1, 4]).startswith(
        "node 4 is catching up before it becomes a voter: 15"
    )
    assert "node 4 is applying the log" in change_text(learning | {"last_index": 5}, [1, 4])
    assert change_text(learning, [1]) == "group 7: the change is in progress"
    assert transfer_text(REPORT) == "node 1 is waiting for its successor to catch up"
    assert transfer_text(REPORT | {"leader": None}) == "group 7 is electing a leader"


def test_a_terminal_is_redrawn_in_place(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "21")
    monkeypatch.setenv("LINES", "4")
    screen = Screen()
    screen.show(["a line that is too long", "", "last", "below the screen"])
    screen.show(["short"])
    first, second = capsys.readouterr().out.split("\x1b[J")[:2]
    assert first == "\x1b[2J\x1b[Ha line that is too\x1b[K\n  long\x1b[K\n\x1b[K\n"
    assert second == "\x1b[Hshort\x1b[K\n"


def test_formatting_of_durations_lists_and_sizes() -> None:
    spans = [0.0004, 0.25, 9.96, 42, 150, 7300, 200_000]
    shown = ["0.4 ms", "0.25 s", "10 s", "42 s", "2 minutes", "2 hours", "2 days"]
    assert [duration(span) for span in spans] == shown
    assert [listed([]), listed([3]), listed([1, 2, 4])] == ["none", "3", "1, 2 and 4"]
    sizes = [0, 1023, 1024, 1536, (1 << 20) - 1, 1 << 20, 5 << 40]
    shown = ["0 B", "1023 B", "1.0 KiB", "1.5 KiB", "1024.0 KiB", "1.0 MiB", "5120.0 GiB"]
    assert [size(count) for count in sizes] == shown


class Scripted:
    """Fake connections to a node. Each returns one response and then closes."""

    node_id = 1

    def __init__(self, *answers: dict[str, Any]) -> None:
        self.answers = [iter([answer]) for answer in answers]

    def __call__(self, _options: object) -> Scripted:
        self.left = self.answers.pop(0)
        return self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await trio.lowlevel.checkpoint()

    async def call(self, *_: object) -> dict[str, Any]:
        await trio.lowlevel.checkpoint()
        for answer in self.left:
            return answer
        raise TransportError("closed", 1, "the node is away")


def test_top_reconnects_to_a_node_that_responded_before(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_status, "connect", Scripted(STATUS, STATUS))
    ran = run("top", "--times", "2", "--interval", "0")
    assert (ran.code, ran.err) == (0, "trioraft: the node is away\n")
    assert ran.out.count("node 1 of cluster") == 2


def test_a_full_disk_is_not_reported_as_a_connection_error(monkeypatch: pytest.MonkeyPatch) -> None:
    class Full(Scripted):
        async def call(self, *_: object) -> NoReturn:
            await trio.lowlevel.checkpoint()
            raise StorageError("full", "raft-data", "no space left")

    monkeypatch.setattr(_connect, "connect", Full(STATUS))
    ran = run("snapshot", "7")
    assert (ran.code, ran.err) == (1, "trioraft: raft-data: no space left\n")


async def test_progress_is_reported_once_per_cause(capsys: pytest.CaptureFixture[str]) -> None:
    texts = iter(["5 behind", "4 behind", "almost", "almost"])
    connection: Any = Scripted()
    stuck = REPORT | {"trouble": trouble("x", "start node 4")}
    connection.left = iter([*[REPORT] * 4, stuck])
    with trio.fail_after(60):
        await _group._report_progress(connection, 7, lambda _: next(texts))
    assert capsys.readouterr().err == "5 behind\nalmost\nstart node 4\n"

"""``trioraft status``, ``top`` and ``mark-ready``: the health of a running node.

The first two format the report of ``manager/admin/_report.py``, problems first.
"""

from __future__ import annotations

import json
import shutil
import sys
import textwrap
from argparse import Namespace
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

import trio

from .._errors import OutcomeUnknownError, TransportError, name_nodes, printable
from .._types import NodeId
from ._connect import Report, connect
from ._output import (
    EXIT_OK,
    EXIT_PROBLEM,
    NONE,
    duration,
    finish,
    label_of,
    print_error,
    print_line,
    size,
    table,
)
from ._pending import pending_status_lines


async def show_status(options: Namespace) -> int:
    async with connect(options) as connection:
        report = await connection.call("status")
    return finish(
        options, report, status_lines(report), EXIT_OK if report["is_well"] else EXIT_PROBLEM
    )


def show_top(options: Namespace) -> int:
    with suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to quit
        trio.run(_follow, options)
    return EXIT_OK


async def _follow(options: Namespace) -> None:
    """Poll the node's status. Reconnect after a failure, unless the node never responded."""
    screen = Screen()
    before: Report | None = None
    left = options.times or sys.maxsize
    while left:
        try:
            async with connect(options) as connection:
                while left:
                    report = await connection.call("status")
                    if options.json:
                        print_line(json.dumps(report))
                        sys.stdout.flush()
                    else:
                        screen.show(top_lines(before, report))
                    before, left = report, left - 1
                    await trio.sleep(options.interval if left else 0)
        except (TransportError, OutcomeUnknownError) as error:
            if before is None:
                raise
            print_error(str(error), error)
            await trio.sleep(options.interval)


def status_lines(report: Report) -> Iterator[str]:
    """Format a node's status report."""
    node = report["node"]
    release = f", trioraft {node['trioraft']}" if "trioraft" in node else ""
    yield f"node {node['id']} of cluster {node['cluster']!r}{release}"
    if report["is_well"]:
        yield _problem_text(report["headline"])
    for problem in (*report["problems"], *report.get("notes", ())):
        yield f"{problem['severity'].upper()}: {_problem_text(problem)}"
    yield ""
    labels = [key for key in ("zone", "host") if any(each.get(key) for each in report["nodes"])]
    rows = [
        (
            each["node"],
            _state(each) + ", decommissioning" * each.get("is_decommissioned", False),
            *(each[key] or NONE for key in labels),
            each["leads"],
            each["address"] or NONE,
        )
        for each in report["nodes"]
    ]
    yield from table(("node", "state", *labels, "leads", "address"), rows)
    yield ""
    groups, disk, latency = report["groups"], report["disk"], report["latency"]
    leaderless = groups["without_leader"]
    totals = ""
    if "known" in groups:  # older nodes count only open groups
        totals = f"{groups['known']:,} in all, {groups['stored']:,} on this node, "
    yield (
        f"groups     {totals}{groups['open']:,} open, {groups['led_here']:,} led here"
        + (f", {leaderless:,} without a leader" if leaderless else "")
        + (f", {groups['at_risk']:,} at risk" if groups.get("at_risk") else "")
    )
    space = f"{size(disk['free'])} of {size(disk['size'])} free, " if disk.get("size") else ""
    yield f"disk       {disk['state']}, {space}{disk['syncs']:,} syncs by {disk['sync_method']}"
    if latency["samples"]:
        stages = ", ".join(
            f"{stage} {duration(latency[key]['median'])}"
            for key, stage in (("disk", "disk"), ("majority", "majority"), ("machine", "apply"))
        )
        yield f"latency    {stages}"
    if chain := report.get("certificates"):
        first = min(chain, key=lambda each: each["expires_at"])
        left = first["expires_at"] - report["time"]
        when = f"expires in {duration(left)}" if left > 0 else "has expired"
        yield f"tls        the certificate of {first['subject']} {when}"
    yield from pending_status_lines(report.get("pending"))
    yield from _software_lines(report["nodes"])
    for move in report["snapshots"]:
        direction = "to" if move["is_sent"] else "from"
        done = f"{size(move['done'])} of {size(move['size'])}"
        yield f"snapshot   of {label_of(move)} {direction} node {move['node']}: {done}"


def _software_lines(nodes: Sequence[Report]) -> Iterator[str]:
    """List software versions, with one line for all nodes that run the same."""
    found = defaultdict[str, list[NodeId]](list)
    for node in nodes:
        if node.get("python"):
            # The names of the library's own classes are not identifiers.
            code = [f"{name} {each}" for name, each in node["code"].items() if name.isidentifier()]
            text = f"Python {node['python']}, SQLite {node['sqlite']}"
            text += f", feature level {node['feature_level']}"
            found[text + f"; versions {', '.join(code)}" * bool(code)].append(node["node"])
        elif node.get("feature_level") == 0:
            found["an older trioraft, feature level 0"].append(node["node"])
    for text, ids in found.items():
        yield f"software   {name_nodes(ids)}: {text}"


def _problem_text(problem: Report) -> str:
    return f"{problem['title']}. {problem['text']}"


def _state(node: Report) -> str:
    if node["is_this"]:
        return "this node" if node["is_live"] else "this node, and its disk has failed"
    if node["is_live"]:
        return "up"
    return (
        "never seen" if node["silence"] is None else f"unreachable for {duration(node['silence'])}"
    )


def top_lines(before: Report | None, report: Report) -> Iterator[str]:
    """Format a node's status, with its rates since the previous report."""
    yield from status_lines(report)
    if before is None:
        return
    seconds = max(report["time"] - before["time"], 0.001)

    def rate(part: str, name: str) -> str:
        return f"{max(report[part][name] - before[part][name], 0) / seconds:,.0f}"

    yield (
        f"per second {rate('counters', 'proposals')} proposals, {rate('disk', 'syncs')} syncs,"
        f" {rate('counters', 'messages_in')} messages in, {rate('counters', 'messages_out')} out,"
        f" {rate('counters', 'elections')} elections won"
    )


class Screen:
    """Redraws the screen in place if standard output is a terminal."""

    _is_begun = False

    def show(self, lines: Iterable[str]) -> None:
        if not sys.stdout.isatty():
            for line in (*lines, ""):
                print_line(line)
            sys.stdout.flush()
            return
        width, height = shutil.get_terminal_size()
        shown = [
            part
            for line in lines
            for part in textwrap.wrap(printable(line), width - 1, subsequent_indent="  ") or [""]
        ]
        # Erase the rest of each line, and then everything below the last one.
        sys.stdout.write("\x1b[H" if self._is_begun else "\x1b[2J\x1b[H")
        sys.stdout.write("".join(f"{part}\x1b[K\n" for part in shown[: height - 1]) + "\x1b[J")
        sys.stdout.flush()
        self._is_begun = True


async def mark_ready(options: Namespace) -> int:
    async with connect(options) as connection:
        effect = await connection.call("mark-ready") or {}  # older nodes return None
        document = {"node": connection.node_id, **effect}
    return finish(options, document, mark_ready_lines(document))


def mark_ready_lines(document: Report) -> Iterator[str]:
    """Describe what `mark-ready` has overridden, and whether that was enough."""
    node = f"node {document['node']}"
    if "not_ready" not in document:
        yield f"{node} ignores log replay in its readiness check until it restarts"
        return
    yield (
        f"until it restarts, the readiness check of {node} ignores replicas that fail to open,"
        " are replaying their logs or are catching up"
    )
    if document["was_fenced"]:
        yield f"the fence is lifted: {node} accepts clients, although a peer disputes its cluster"
    reason = document["not_ready"]
    yield f"{node} is ready" if reason is None else f"{node} is still not ready: {reason}"

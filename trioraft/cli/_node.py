"""The commands that query or operate a running node.

They format the reports of ``manager/admin/_report.py``, problems first. Any member can report on a
group, but only the leader knows the replication progress, so commands about members connect to the
leader if it is reachable (`_at_leader`).
"""

from __future__ import annotations

import json
import re
import shutil
import sys
import textwrap
from argparse import Namespace
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import (
    asynccontextmanager,
    suppress,
)
from functools import partial
from typing import Final

import trio

from .._errors import (
    ConfigError,
    GroupNotFoundError,
    OutcomeUnknownError,
    RaftError,
    TransportError,
    UnknownMethodError,
    name_nodes,
    printable,
)
from .._tasks import beside
from .._types import DIRECTORY, GroupId, NodeId
from ..client import Connection
from ..transport import check_distinct
from ._arguments import id_or_name
from ._client import bounded
from ._connect import Nodes, Report, at_member, connect, find_member, find_name, open_nodes
from ._output import (
    EXIT_OK,
    EXIT_PROBLEM,
    NONE,
    counted,
    duration,
    finish,
    listed,
    print_error,
    print_line,
    print_stderr,
    size,
    table,
)
from ._pending import label, pending_lines, pending_status_lines

_PROGRESS_INTERVAL: Final = 1.0
"""Seconds between progress checks during a slow operation."""

_PAGE: Final = 100
"""The number of groups fetched per request."""

_UNFINISHED: Final = {"messages": "undelivered message", "dead_letters": "dead letter"}
"""What `delete-group` counts, by its key in a group's ``pending``."""

_COUNT_TIMEOUT: Final = 8.0


@asynccontextmanager
async def _at_leader(
    options: Namespace, *, is_explaining: bool = False
) -> AsyncIterator[tuple[Connection, Report]]:
    """Connect to a group's leader, or to any member if that fails. Yield the connection and the
    group's report.
    """
    async with open_nodes(options) as cluster:
        yield await _find_leader(cluster, options.group, is_explaining=is_explaining)


async def _find_leader(
    cluster: Nodes, group: GroupId | str, *, is_explaining: bool = False
) -> tuple[Connection, Report]:
    connection, group_id = await find_member(cluster, group)
    report = await connection.call("group", group_id)
    leader = report["leader"]
    # Only the node itself knows why its replica has stopped.
    has_stopped = (report["trouble"] or {}).get("kind") == "stopped"
    if leader not in (None, connection.node_id) and not (has_stopped and is_explaining):
        with suppress(RaftError):
            other = await cluster.any_of([leader])
            return other, await other.call("group", group_id)
    return connection, report


# --- status and top -------------------------------------------------------------------------------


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
    yield f"node {node['id']} of cluster {node['cluster']!r}"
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
        yield f"snapshot   of {_group(move)} {direction} node {move['node']}: {done}"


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


# --- the list of groups ---------------------------------------------------------------------------


async def read_groups(
    connection: Connection, *, troubled: bool = False, count: int = sys.maxsize
) -> list[Report]:
    """Fetch the reports of up to `count` groups from a node, page by page."""
    rows: list[Report] = []
    while len(rows) < count:
        after = rows[-1]["group"] if rows else -1
        page = await connection.call("groups", troubled, after, min(count - len(rows), _PAGE))
        if not page:
            break
        rows += page
    return rows


async def show_groups(options: Namespace) -> int:
    count = options.count or sys.maxsize
    async with connect(options) as connection:
        # Fetch one extra to find out whether there are more.
        rows = await read_groups(connection, troubled=True, count=count + 1)
        if not options.troubled and len(rows) <= count:
            known = {row["group"] for row in rows}
            others = await read_groups(connection, count=count + 1)
            rows += [row for row in others if row["group"] not in known]
        rankings: Report = {}
        if not options.troubled:
            with suppress(ConfigError):  # an older node has no such method
                rankings = await connection.call("group-rankings")
    more = f"showing the first {count:,} groups: --count 0 shows all"
    lines = [*group_lines(rows[:count]), *(["", more] if len(rows) > count else [])]
    return finish(options, {"groups": rows[:count], **rankings}, [*lines, *ranking_lines(rankings)])


def ranking_lines(rankings: Report) -> Iterator[str]:
    """Format a node's largest and busiest groups."""
    if largest := rankings.get("largest"):
        yield ""
        sizes = [(_label(row), size(row["size"])) for row in largest]
        yield from table(("largest", "snapshot and log"), sizes, indent="")
    if busiest := rankings.get("busiest"):
        yield ""
        rates = [(_label(row), f"{row['rate']:,.1f}") for row in busiest]
        yield from table(("busiest", "writes per second"), rates, indent="")


def _group(row: Report) -> str:
    """Return how a sentence refers to the group of a report."""
    if row["group"] == DIRECTORY:
        return "the group directory"
    return label(row["group"], row.get("name"))


def _label(row: Report) -> str:
    return str(row["name"] or f"group {row['group']}")


def group_lines(rows: Sequence[Report]) -> Iterator[str]:
    """Format a table of groups, and explain the first occurrence of each kind of problem."""
    if not rows:
        yield "no groups"
        return
    pending = ("timers", "messages") if any("timers" in row for row in rows) else ()
    cells = [
        (
            row["group"],
            _node(row["leader"]),
            row["term"] or NONE,
            ", ".join(map(str, row.get("voters", ()))) or NONE,
            ", ".join(map(str, row.get("learners", ()))) or NONE,
            row.get("commit_index", NONE),
            *(row.get(key, NONE) for key in pending),
            _trouble(row),
        )
        for row in rows
    ]
    titles = ("group", "leader", "term", "voters", "learners", "committed", *pending, "problem")
    if any("name" in row for row in rows):  # some are named groups
        named = [(row.get("name", NONE), *cell) for row, cell in zip(rows, cells, strict=True)]
        yield from table(("name", *titles), named, indent="")
    else:
        yield from table(titles, cells, indent="")
    explained = set[str]()
    for row in rows:
        trouble = row["trouble"]
        if trouble is not None and trouble["kind"] not in explained:
            explained.add(trouble["kind"])
            yield ""
            yield f"{_group(row)}: {trouble['text']}"


def _node(node_id: NodeId | None) -> str:
    return NONE if node_id is None else f"node {node_id}"


def _trouble(row: Report) -> str:
    trouble = row["trouble"]
    if trouble is None:
        return "" if row["role"] else "not open yet"
    since = "" if trouble["since"] is None else f" for {duration(trouble['since'])}"
    return f"{trouble['kind'].replace('-', ' ')}{since}"


# --- one group ------------------------------------------------------------------------------------


async def show_members(options: Namespace) -> int:
    async with _at_leader(options) as (connection, report):
        node_id = connection.node_id
        if report.get("version_in_use"):
            with suppress(RaftError):  # fall back to the announced versions
                asked = (await connection.call("code-versions", report["group"]))["members"]
                for member in report["members"]:
                    member["code_version"] = asked.get(member["node"])
    return finish(options, {"node": node_id, **report}, member_lines(report, node_id))


def member_lines(report: Report, node_id: NodeId) -> Iterator[str]:
    """Format the members of a group.

    Args:
        node_id: the node that produced the report.
    """
    leader = report["leader"]
    who = f"node {leader} leads in term {report['term']}" if leader else "it has no leader"
    yield f"{_group(report)}: {who}"
    if report["trouble"] is not None:
        yield report["trouble"]["text"]
    if "members" not in report:
        yield f"it is not open on node {node_id} yet"
        return
    last = report["last_index"]
    rows = [
        (
            each["node"],
            _role(report, each),
            "up" if each["is_live"] else "unreachable",
            _behind(last, each["match_index"]),
            # An index reported by another node may be out of date.
            _behind(last, each["applied_index"], "at most " * (each["node"] != node_id)),
        )
        for each in report["members"]
    ]
    yield ""
    titles = ("node", "role", "state", "log", "applied")
    if report.get("version_in_use"):
        code = [str(each["code_version"] or "unknown") for each in report["members"]]
        yield from table(
            (*titles, "code"), [(*row, one) for row, one in zip(rows, code, strict=True)]
        )
        yield ""
        version, level = report["version_in_use"], report["feature_level"]
        yield f"version {version} is in use, at feature level {level}"
    else:
        yield from table(titles, rows)
    if leader != node_id:
        yield ""
        yield f"as seen by node {node_id}; only the leader knows the replication progress"


def _role(report: Report, member: Report) -> str:
    node_id = member["node"]
    if node_id == report["leader"]:
        return "leader"
    if node_id in report["outgoing"] and node_id not in report["voters"]:
        return "voter, leaving"
    if node_id in report["voters"] and report["outgoing"] and node_id not in report["outgoing"]:
        return "voter, new"
    return "voter" if member["votes"] else "learner"


def _behind(last: int, index: int | None, at_most: str = "") -> str:
    if index is None:
        return NONE
    return f"{at_most}{last - index:,} behind" if last > index else "up to date"


async def explain(options: Namespace) -> int:
    async with _at_leader(options, is_explaining=True) as (_, report):
        trouble = report["trouble"]
    pending = report.get("pending")
    document = {"group": report["group"], "trouble": trouble, "pending": pending}
    lines = [explain_text(report), *(f"  {line}" for line in pending_lines(pending))]
    return finish(options, document, lines, EXIT_PROBLEM if trouble else EXIT_OK)


def explain_text(report: Report) -> str:
    """Explain why a group cannot commit or serve requests."""
    if report["trouble"] is not None:
        return str(report["trouble"]["text"])
    if report["role"] is None:
        return f"{_group(report)} is not open on this node yet: ask another node"
    return f"{_group(report)} is healthy"


async def transfer(options: Namespace) -> int:
    async with (
        at_member(options) as (connection, group_id),
        beside(partial(_report_progress, connection, group_id, transfer_text)),
    ):
        leader = await connection.call("transfer", group_id, options.to)
    text = f"node {leader} leads group {options.group} now"
    return finish(options, {"group": group_id, "leader": leader}, [text])


def transfer_text(report: Report) -> str:
    """Describe what a leadership transfer is waiting for."""
    if report["leader"] is None:
        return f"{_group(report)} is electing a leader"
    return f"node {report['leader']} is waiting for its successor to catch up"


async def change_members(options: Namespace) -> int:
    voters, learners = options.voters, options.learners
    if voters is None and learners is None:
        raise ConfigError("pass --voters, --learners, or both")
    check_distinct(dict(options.add), "--add")
    async with _at_leader(options) as (connection, report):
        group_id = report["group"]
        describe = partial(change_text, voters=voters or ())
        async with beside(partial(_report_progress, connection, group_id, describe)):
            members = await connection.call(
                "change-members", group_id, voters, learners, dict(options.add)
            )
    more = f" and learners {listed(members['learners'])}" if members["learners"] else ""
    text = f"group {options.group} has voters {listed(members['voters'])}{more} now"
    return finish(options, {"group": group_id, **members}, [text])


def change_text(report: Report, voters: Sequence[NodeId]) -> str:
    """Describe what a membership change is waiting for.

    Args:
        voters: the requested voters, if any were given.
    """
    if report.get("outgoing"):
        return "waiting for the joint configuration to commit"
    for member in report.get("members", ()):
        if member["node"] in voters and not member["votes"]:
            behind = _behind(report["last_index"], member["match_index"])
            return f"node {member['node']} is catching up before it becomes a voter: {behind}"
    return f"{_group(report)}: the change is in progress"


async def _report_progress(
    connection: Connection, group_id: GroupId, describe: Callable[[Report], str]
) -> None:
    """Print what a command is waiting for to standard error, whenever the reason changes."""
    told = ""
    with suppress(RaftError):
        while True:
            await trio.sleep(_PROGRESS_INTERVAL)
            report = await connection.call("group", group_id)
            text = report["trouble"]["text"] if report["trouble"] else describe(report)
            cause = re.sub(r"\d", "", text)  # ignore changing numbers
            if cause != told:
                print_stderr(text)
                told = cause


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


async def take_snapshot(options: Namespace) -> int:
    async with at_member(options) as (connection, group_id):
        index, term = await connection.call("snapshot", group_id)
        node_id = connection.node_id
    document = {"group": group_id, "node": node_id, "index": index, "term": term}
    text = f"node {node_id} has a snapshot of group {options.group} up to {index}@{term}"
    return finish(options, document, [text])


# --- named groups ---------------------------------------------------------------------------------


async def list_groups(options: Namespace) -> int:
    groups = list[Report]()
    async with connect(options) as connection:
        while True:
            with bounded(options.timeout):
                page = await connection.call("list-groups", groups[-1]["name"] if groups else "")
            if not page:
                break
            groups += page
    rows = [
        (row["name"], row["id"], row["class_name"], row["replicas"], listed(row["nodes"]))
        for row in groups
    ]
    lines = table(("name", "group", "class", "replicas", "nodes"), rows, indent="")
    return finish(options, {"groups": groups}, lines if groups else ["no named groups"])


async def create_group(options: Namespace) -> int:
    async with connect(options) as connection:
        group = await connection.call(
            "create-group", options.name, options.class_name, options.replicas
        )
    nodes = f"node{'s' * (len(group['nodes']) != 1)} {listed(group['nodes'])}"
    return finish(options, group, [f"group {group['name']} is on {nodes}"])


async def resize_group(options: Namespace) -> int:
    async with connect(options) as connection:
        options.name = await find_name(connection, options.name)
        found = await connection.call("resize-group", options.name, options.replicas)
    count = counted(options.replicas, "replica")
    text = f"group {options.name} will have {count} after `trioraft rebalance`"
    if found and found["is_directory"]:  # older nodes return None
        text = (
            f"the group directory will have {counted(options.replicas, 'voter')}, as far as live"
            " nodes allow: `trioraft members directory` lists them"
        )
    return finish(options, {"name": options.name, "replicas": options.replicas}, [text])


async def delete_group(options: Namespace) -> int:
    async with open_nodes(options) as cluster:
        name: str | GroupNotFoundError
        try:
            name = await find_name(cluster.first, options.name)
        except GroupNotFoundError as error:
            name = error
        if isinstance(name, GroupNotFoundError):
            with suppress(GroupNotFoundError, UnknownMethodError):
                return await _delete_leftover(options, cluster.first)
            raise name
        counts = await _count_unfinished(cluster, name)
        unfinished = " and ".join(
            counted(count, _UNFINISHED[key]) for key, count in counts.items() if count
        )
        if not options.yes:
            text = f"this removes the last copy of group {name!r}, too: pass --yes"
            if None in counts.values():
                text += ". Its undelivered messages and dead letters could not be counted"
            raise ConfigError(text + f". It has {unfinished}" * any(counts.values()))
        await cluster.first.call("delete-group", name)
    had = f"; it had {unfinished} when the deletion began" * any(counts.values())
    return finish(options, {"name": name, **counts}, [f"group {name} is deleted{had}"])


async def _delete_leftover(options: Namespace, connection: Connection) -> int:
    group_id = id_or_name(options.name)
    await connection.call("delete-leftover", group_id, options.yes)
    text = f"the leftover replica of group {group_id} on node {connection.node_id} is deleted"
    return finish(options, {"name": None, **dict.fromkeys(_UNFINISHED)}, [text])


async def _count_unfinished(cluster: Nodes, name: str) -> dict[str, int | None]:
    """Return the `_UNFINISHED` counts, or None for each: a broken group must remain deletable."""
    with suppress(RaftError), trio.move_on_after(_COUNT_TIMEOUT):
        _, report = await _find_leader(cluster, name)
        if "pending" in report:  # the replica is open
            return {key: (report["pending"] or {}).get(key, 0) for key in _UNFINISHED}
    return dict.fromkeys(_UNFINISHED)

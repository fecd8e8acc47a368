"""The commands that show or operate one Raft group: its members, leader and snapshot.

Any member can report on a group, but only the leader knows the replication progress, so commands
about members connect to the leader if it is reachable (`_at_leader`).
"""

from __future__ import annotations

import re
from argparse import Namespace
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

import trio

from .._errors import ConfigError, RaftError
from .._tasks import beside
from .._types import GroupId, NodeId
from ..client import Connection
from ..transport import check_distinct
from ._connect import Report, at_member, find_leader, open_nodes
from ._output import EXIT_OK, EXIT_PROBLEM, NONE, finish, label_of, listed, print_stderr, table
from ._pending import pending_lines

_PROGRESS_INTERVAL: Final = 1.0
"""Seconds between progress checks during a slow operation."""


@asynccontextmanager
async def _at_leader(
    options: Namespace, *, is_explaining: bool = False
) -> AsyncIterator[tuple[Connection, Report]]:
    """Connect to a group's leader, or to any member if that fails. Yield the connection and the
    group's report.
    """
    async with open_nodes(options) as cluster:
        yield await find_leader(cluster, options.group, is_explaining=is_explaining)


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
    yield f"{label_of(report)}: {who}"
    if report["trouble"] is not None:
        yield report["trouble"]["text"]
    if risk := report.get("at_risk"):
        yield risk["text"]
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
    document["at_risk"] = report.get("at_risk")  # older nodes lack the key
    lines = [explain_text(report), *(f"  {line}" for line in pending_lines(pending))]
    return finish(options, document, lines, EXIT_PROBLEM if trouble else EXIT_OK)


def explain_text(report: Report) -> str:
    """Explain why a group cannot commit or serve requests."""
    trouble, risk = report["trouble"], report.get("at_risk")
    if risk is not None:
        text = f"{label_of(report)} is at risk: {risk['text']}"
        if trouble is not None:
            return f"{trouble['text']}. Also, {text}"
        return f"{text}. `trioraft status` has the next step"
    if trouble is not None:
        return str(trouble["text"])
    if report["role"] is None:
        return f"{label_of(report)} is not open on this node yet: ask another node"
    return f"{label_of(report)} is healthy"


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
        return f"{label_of(report)} is electing a leader"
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
            if member["match_index"] == report["last_index"]:
                return f"node {member['node']} is applying the log before it becomes a voter"
            behind = _behind(report["last_index"], member["match_index"])
            return f"node {member['node']} is catching up before it becomes a voter: {behind}"
    return f"{label_of(report)}: the change is in progress"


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


async def take_snapshot(options: Namespace) -> int:
    async with at_member(options) as (connection, group_id):
        index, term = await connection.call("snapshot", group_id)
        node_id = connection.node_id
    document = {"group": group_id, "node": node_id, "index": index, "term": term}
    text = f"node {node_id} has a snapshot of group {options.group} up to {index}@{term}"
    return finish(options, document, [text])

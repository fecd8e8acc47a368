"""Decides whether a node can stop without costing any group its majority.

A replica *counts* if its node is ready, it has the group's configuration, and it is caught up: it
runs with a leader and has applied what was committed, or it is closed and has the log.

Under load, every follower is somewhat behind, and the nodes respond at different times. So if a
replica is behind, a second survey follows, in which it must have reached the commit index of the
first. That survey also opens such groups, because a closed replica would never catch up.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

import attrs
import trio

from ..._errors import ConfigError, name_nodes, repr_of
from ..._types import DIRECTORY, GroupId, Index, NodeId
from ...observe import with_names
from .._parts import NodeParts
from ._survey import PAGE_SIZE, Group, ReplicaSurvey, State, survey

_LISTED: Final = 100
"""The maximum number of groups in each list of a report."""

_OPENED_MAX: Final = 256
"""The maximum number of groups that one check opens."""

_UNCOMMITTED: Final = 16
"""How many entries a closed log may lack. Each election at a shutdown leaves one on some nodes."""

_LISTS: Final = ("would_lose", "unknown", "never_tolerate", "without_majority")


@attrs.define
class _Findings:
    """The groups that a stop concerns, by the list of the report to which they belong."""

    lists: dict[str, list[dict[str, Any]]] = attrs.Factory(lambda: {key: [] for key in _LISTS})
    counts: Counter[str] = attrs.Factory(Counter)
    marks: dict[GroupId, Index] = attrs.Factory(dict)
    """For each group, the index that a replica had to reach."""
    behind: list[GroupId] = attrs.Factory(list)
    """The groups that would keep a majority if their replicas caught up."""


async def ok_to_stop(parts: NodeParts, node_id: NodeId) -> dict[str, Any]:
    """Return the report of ``trioraft ok-to-stop``, which `docs/monitoring.md` documents.

    Raises:
        ConfigError: there is no such node.
    """
    known = {parts.node_id, *parts.peers}
    if type(node_id) is not int or node_id not in known:
        raise ConfigError(f"there is no node {repr_of(node_id)}, only {name_nodes(known)}")
    found = await survey(parts)
    findings = await _examine(parts, found, node_id, {})
    if findings.behind:
        await trio.sleep(parts.node.timing.election_timeout / 2000)
        closed = (each for each in findings.behind if _has_closed_replica(found, each))
        found = await survey(parts, opened=[*closed][:_OPENED_MAX])
        findings = await _examine(parts, found, node_id, findings.marks)
    answer, text = _conclude(found, node_id, findings)
    text = with_names(text, parts.directory.name_of)
    counts = {key: findings.counts[key] for key in _LISTS}
    return {"node": node_id, "answer": answer, "text": text, "counts": counts, **findings.lists}


def _has_closed_replica(found: ReplicaSurvey, group_id: GroupId) -> bool:
    return any(each.state == State.CLOSED for each in found.replicas[group_id].values())


async def _examine(
    parts: NodeParts, found: ReplicaSurvey, node_id: NodeId, marks: Mapping[GroupId, Index]
) -> _Findings:
    findings, absent = _Findings(), found.down | found.silent.keys()
    for number, group_id in enumerate(sorted(found.replicas)):
        if number % PAGE_SIZE == 0:
            await trio.lowlevel.checkpoint()
        if (group := found.group(group_id)) is None:
            continue
        voting = {*group.newest.voters, *group.newest.outgoing}
        if node_id not in voting:
            continue
        mark = findings.marks[group_id] = marks.get(group_id, _mark_of(group))
        faults = {
            each: fault
            for each in sorted(voting - {node_id})
            if (fault := _why_not_counted(found, group, each, mark)) is not None
        }
        counted = voting - {node_id} - faults.keys()
        if group.has_majority(counted):
            continue
        possible = group.intact() | absent
        if node_id not in possible or not group.has_majority(possible):
            kind = "without_majority"
        elif node_id in group.newest.voters and _intended_voters(parts, group_id, group) < 3:
            kind = "never_tolerate"
        elif group.has_majority(counted | found.silent.keys() - {node_id}):
            kind = "unknown"
        else:
            kind = "would_lose"
        if kind in ("unknown", "would_lose") and (group.intact() & faults.keys()) - {
            *found.unready
        }:
            findings.behind.append(group_id)
        findings.counts[kind] += 1
        if findings.counts[kind] <= _LISTED:
            text = "; ".join(faults.values()) or f"its voters are {name_nodes(voting)}"
            text = with_names(text, parts.directory.name_of)
            name = parts.directory.name_of(group_id)
            findings.lists[kind].append({"group": group_id, "name": name, "text": text})
    return findings


def _intended_voters(parts: NodeParts, group_id: GroupId, group: Group) -> int:
    """Return a group's number of voters, including those that placement is about to add back, as it
    does after it has rebuilt a replica.
    """
    count, local = len(group.newest.voters), parts.directory
    if local.group is None:
        return count
    directory = local.directory
    if group_id == DIRECTORY:
        return max(count, min(directory.voter_count or 3, len(local.live() - directory.draining())))
    row = directory.groups.get(group_id)
    return count if row is None else max(count, min(row["replicas"], len(row["nodes"])))


def _mark_of(group: Group) -> Index:
    """Return the highest index that is committed, as far as the replicas can tell."""
    return max(
        each.commit_index if each.state == State.LED else each.last_index - _UNCOMMITTED
        for each in group.replicas.values()
    )


def _why_not_counted(
    found: ReplicaSurvey, group: Group, node_id: NodeId, mark: Index
) -> str | None:
    if node_id in found.down:
        return f"node {node_id} is unreachable"
    if node_id in found.silent:
        return f"node {node_id} {found.silent[node_id]}"
    replica, newest = group.replicas.get(node_id), group.newest
    if replica is None or replica.state == State.BROKEN:
        return f"the replica on node {node_id} is missing or has failed"
    if replica.state == State.DIVERGED:
        return f"the replica on node {node_id} differs from the majority"
    if node_id in found.unready:
        return f"node {node_id} is not ready ({found.unready[node_id]})"
    if replica.state not in (State.LED, State.CLOSED):
        return f"the replica on node {node_id} has no leader"
    reached = replica.applied_index if replica.state == State.LED else replica.last_index
    if reached < mark or (replica.voters, replica.outgoing) != (newest.voters, newest.outgoing):
        return f"the replica on node {node_id} is behind"
    return None


def _conclude(found: ReplicaSurvey, node_id: NodeId, findings: _Findings) -> tuple[str, str]:
    """Return the answer, and a sentence that gives the reason."""
    for kind, answer, verb in (("would_lose", "no", "would"), ("unknown", "unknown", "may")):
        if count := findings.counts[kind]:
            first = findings.lists[kind][0]
            who = f"group {first['name'] or first['group']!r}"
            if count > 1:
                who += f" and {count - 1:,} more"
            text = f"{who} {verb} lose the majority without node {node_id}: {first['text']}"
            return answer, text
    absent = found.down | found.silent.keys()
    if node_id in absent and len(absent) > 1:
        return "unknown", (
            f"{name_nodes(absent)} are unreachable or run an older release, so the groups that only"
            " they have cannot be checked"
        )
    but = ", except those that never tolerate a loss" * bool(findings.counts["never_tolerate"])
    return "yes", f"node {node_id} may be stopped: no group loses its majority{but}"

"""Reports on this node's replicas and their problems.

`group_rows` lists groups, `group_report` describes one, and `find_group_problems` summarizes those
with a problem for the node's status. The rules for fields in `_report` apply here too.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import islice
from typing import Final

import trio

from ..._errors import GroupNotFoundError, explain
from ..._types import GroupId
from ...client import PLACED_IDS
from ...group import Driver, Trouble, pending_of
from ...observe import report_with_names
from ...replicated import Replicated
from .._parts import NodeParts
from ._format import Problem, Report, counted
from ._pending import has_exchange, report_pending
from ._risk import report_risk

ROWS_MAX: Final = 100
"""The maximum page size of a group list. Building a page blocks the event loop."""

GROUPS_SHOWN: Final = 20
"""The maximum number of groups with problems in a node's report."""

_FAILURE_AFTER: Final = 3.0
"""Seconds for which an unavailable group counts as a warning before it becomes a failure."""

_SHARED_AFTER: Final = 5
"""Election timeouts for which a group's problem must last before peers are told, unless it is in
`_LASTING`. The others also occur briefly during restarts, elections and bursts of writes.
"""

_LASTING: Final = (Trouble.STOPPED, Trouble.DIFFERS, Trouble.TWO_GROUPS)


def group_rows(
    parts: NodeParts, *, troubled: bool = False, after: GroupId = -1, count: int = ROWS_MAX
) -> list[Report]:
    """List this node's groups in order of id.

    Args:
        troubled: list only groups with a problem, as of up to three seconds ago.
        after: list only higher ids. Pass the last id of the previous page.
    """
    known, recovered = parts.monitor.troubled, parts.storage.recovered
    following = sorted(
        group_id for group_id in (known if troubled else recovered) if group_id > after
    )
    # NB: looking up a recovered group is relatively costly, so do it lazily, for this page only.
    found = (each for each in following if troubled or recovered[each].tombstone is None)
    return [_row(parts, group_id) for group_id in islice(found, count)]


def group_report(parts: NodeParts, group_id: GroupId) -> Report:
    """Describe this node's replica of a group.

    Raises:
        GroupNotFoundError: the group is not on this node.
    """
    found = parts.storage.recovered.get(group_id)
    if found is None or found.tombstone is not None:
        raise GroupNotFoundError(f"group {group_id} is not on node {parts.node_id}")
    row, group = _row(parts, group_id), parts.hosting.opened.get(group_id)
    if group is None:
        return row
    status, peers = group.status(), parts.peer_status()
    versions = parts.node.versions.announced(group)
    watch = pending_of(group)
    return row | {
        "pending": None if watch is None else with_group_names(parts, report_pending(watch)),
        "incarnation": status.incarnation,
        "feature_level": status.feature_level,
        "version_in_use": group.machine.version_in_use
        if isinstance(group.machine, Replicated)
        else None,
        "configuration": status.configuration_index,
        "outgoing": sorted(status.outgoing),
        "is_removed": status.is_removed,
        "first_index": status.first_index,
        "last_index": status.last_index,
        "durable_index": status.persisted_index,
        "snapshot_index": status.snapshot.index,
        "members": [
            {
                "node": node_id,
                "replica": str(replica),
                "votes": node_id in status.voters | status.outgoing,
                "is_live": node_id == parts.node_id or (node_id in peers and peers[node_id].live),
                "code_version": versions.get(node_id),
                "match_index": status.match.get(node_id),
                "applied_index": status.applied_index
                if node_id == parts.node_id
                else status.applied.get(node_id),
            }
            for node_id, replica in sorted(status.replicas.items())
        ],
        "waiting": status.waiting + status.held,
        "calls": status.calls,
        "parked": status.parked,
        "delay": status.delay,
        "memory": status.memory_bytes,
    }


def _row(parts: NodeParts, group_id: GroupId) -> Report:
    group = parts.hosting.opened.get(group_id)
    row: Report = {"group": group_id, "role": None, "term": None, "leader": None}
    if (name := parts.directory.name_of(group_id)) is not None:
        row["name"] = name
    if group is not None:
        status = group.status()
        row |= {
            "role": status.role.value,
            "term": status.term,
            "leader": status.leader,
            "voters": sorted(status.voters),
            "learners": sorted(status.learners),
            "commit_index": status.commit_index,
            "applied_index": status.applied_index,
            "warnings": list(status.warnings),
        }
        if (pending := status.pending) is not None:
            row |= {"timers": pending["timers"], "messages": pending["messages"]}
        if has_exchange(group.machine):
            row["has_exchange"] = True
    row["trouble"] = _trouble(parts, group_id, group)
    row["at_risk"] = report_risk(parts, group_id, row["trouble"])
    return with_group_names(parts, row)


def _trouble(parts: NodeParts, group_id: GroupId, group: Driver | None) -> Report | None:
    if group is not None:
        trouble = group.find_problem()
        text = None if trouble is None else group.describe_problem(trouble)
    else:
        failure = parts.hosting.failure_of(group_id)
        trouble = None if failure is None else Trouble.STOPPED
        text = None if failure is None else f"the group cannot be opened: {explain(failure)}"
    if trouble is None:
        return None
    known = parts.monitor.troubled.get(group_id)
    return {
        "kind": trouble.value,
        "text": text,
        "answers": trouble.is_bearable,
        "since": None if known is None else round(trio.current_time() - known.since, 1),
    }


def with_group_names(parts: NodeParts, report: Report) -> Report:
    """Replace the ids of named groups in a report's messages."""
    named: Report = report_with_names(report, parts.directory.name_of)
    return named


# --- problems -------------------------------------------------------------------------------------

WARNING_KINDS: Final = {
    Trouble.STATE: "state",
    Trouble.QUOTA: "quota",
    Trouble.DELIVERY: "delivery",
    Trouble.BACKLOG: "backlog",
    Trouble.MISSING_COMMAND: "missing-command",
    Trouble.DEAD_LETTERS: "dead-letters",
    Trouble.WARNING: "group-warning",
}
"""The problem kind under which each group warning is reported."""

_GROUP_TITLES: Final = {
    "groups-stuck": ("is unavailable", "are unavailable"),
    "groups-impaired": ("is degraded", "are degraded"),
    "state": ("has a problem with its state", "have a problem with their state"),
    "quota": ("is running out of quota", "are running out of quota"),
    "delivery": ("cannot deliver messages", "cannot deliver messages"),
    "backlog": ("has a backlog", "have a backlog"),
    "missing-command": ("needs a command that is missing", "need commands that are missing"),
    "dead-letters": ("has dead letters", "have dead letters"),
    "group-warning": ("needs attention", "need attention"),
}
"""The predicate of each kind's title, in singular and plural."""


def _kind_of(trouble: Trouble) -> str:
    return WARNING_KINDS.get(trouble, "groups-impaired" if trouble.is_bearable else "groups-stuck")


def find_group_problems(parts: NodeParts, kind: str, for_peers: bool) -> Iterator[Problem]:
    """Summarize all groups with one kind of problem, quoting the longest-affected group."""
    if not parts.monitor.troubled:
        return
    grace = for_peers * _SHARED_AFTER * parts.node.timing.election_timeout / 1000
    settled = trio.current_time() - grace
    troubles = [trouble for trouble in Trouble if _kind_of(trouble) == kind]
    # A named group whose new member is receiving a snapshot makes progress, however long it takes.
    moving = {each.group_id for each in parts.node.snapshot_traffic.moves()}
    moving = {each for each in moving if each in PLACED_IDS}
    found = {
        group_id: found.since
        for group_id, found in parts.monitor.troubled.items()
        if found.trouble in troubles
        and (found.since <= settled or found.trouble in _LASTING)
        and not parts.census.is_excused(group_id, found)
        and not (found.trouble is Trouble.CHANGE_WAITS and group_id in moving)
    }
    # Skip groups that have recovered since the monitor last polled them.
    for group_id in heapq.nsmallest(
        GROUPS_SHOWN, found, key=lambda group_id: (found[group_id], group_id)
    ):
        trouble = _trouble(parts, group_id, parts.hosting.opened.get(group_id))
        if trouble is not None and Trouble(trouble["kind"]) in troubles:
            break
    else:
        return
    count, text = len(found), trouble["text"]
    who = f"Group {group_id}" if count == 1 else counted(count, "group")
    if count > 1:
        text = f"group {group_id}: {text}"
    # A normal leader election finishes within this time.
    is_failure = not trouble["answers"] and trio.current_time() - found[group_id] >= _FAILURE_AFTER
    yield Problem(kind, f"{who} {_GROUP_TITLES[kind][count > 1]}", text, is_failure=is_failure)

"""Builds a node's JSON status report.

`node_report` is the document behind ``/status`` and ``trioraft status``: problems first, most
severe first and each with a next step, then statistics.

`docs/monitoring.md` documents the fields. Adding one is compatible; any other change needs a new
`REPORT_VERSION`. Times are in seconds and sizes in bytes, and infinite or unknown values are null.

A report does not visit healthy groups unless it lists them (see `_monitor`), or a node is down.
"""

from __future__ import annotations

import heapq
import time
from collections import Counter
from collections.abc import Collection
from typing import Final

import attrs

from ..._release import RELEASE
from ..._types import GroupId, NodeId
from .._certificates import warning_period
from .._parts import NodeParts
from .._peers import PeerStatus
from ..repair._problems import find_rebuilt
from ._cluster_problems import TOO_FEW_REPLICAS, describe_loss, find_notes
from ._format import Report, counted, finite, sentence
from ._groups import GROUPS_SHOWN, group_rows, with_group_names
from ._health_checks import disk_state
from ._nodes import node_rows
from ._problems import find_problems, sorted_and_named
from ._risk import count_at_risk

REPORT_VERSION: Final = 1


def node_report(parts: NodeParts) -> Report:
    """Return a node's health, problems and statistics."""
    monitor, hosting, storage = parts.monitor, parts.hosting, parts.storage
    hosting.checker.poll()
    pending = hosting.checker.pending.report()
    monitor.watch()
    parts.census.update()
    parts.usage.update()
    peers = parts.peer_status()
    problems = sorted_and_named(parts, find_problems(parts, peers))
    # A node that has the directory counts replicas itself.
    ignored = [TOO_FEW_REPLICAS] * parts.census.has_directory
    problems += [*parts.census.peer_problems.describe(problems, parts.book.addresses(), ignored)]
    kinds = Counter(found.trouble.value for found in monitor.troubled.values())
    lost = {each: group for each, group in parts.census.lost.items() if group.is_certain}
    exposed = parts.census.exposures.find()
    identity, age, space = parts.identity, storage.sync_age(), monitor.resources.space
    report = {
        "version": REPORT_VERSION,
        "time": time.time(),
        "node": {
            "id": identity.node_id,
            "cluster": identity.cluster_id,
            "store": identity.store_id,
            "incarnation": identity.incarnation,
            "listens_at": list(parts.bound_addresses),
            "trioraft": RELEASE,
        },
        "is_well": not problems,
        "headline": problems[0].to_json() if problems else _healthy_headline(parts, peers),
        "problems": [each.to_json() for each in problems],
        "notes": [
            each.to_json(is_note=True) for each in (*find_notes(parts), *find_rebuilt(parts))
        ],
        "nodes": node_rows(parts, peers),
        "groups": {
            "known": _count_groups(parts, monitor.stored()),
            "stored": len(monitor.stored()),
            "open": len(hosting.opened),
            "led_here": monitor.leading[identity.node_id],
            "without_leader": len(hosting.running) - monitor.leading.total(),
            "troubled": dict(sorted(kinds.items())),
            "without_majority": len(lost)
            if parts.census.has_directory
            else max(parts.census.lost_elsewhere().values(), default=0),
            "too_few_replicas": len(parts.census.short) if parts.census.has_directory else None,
            "at_risk": count_at_risk(parts).total(),
            "exposed": len({each.group for each in exposed}),
        },
        "without_majority": [
            {
                "group": group_id,
                "name": lost[group_id].name,
                "nodes": list(lost[group_id].nodes),
                "text": describe_loss(lost[group_id]),
            }
            for group_id in heapq.nsmallest(GROUPS_SHOWN, lost)
        ],
        "exposed": [
            each._asdict() | {"name": each.name or None} for each in exposed[:GROUPS_SHOWN]
        ],
        **_rankings(parts),
        "pending": pending,
        "certificates": [
            {"subject": each.subject, "path": str(each.path), "expires_at": each.expires_at}
            | {"warns_at": each.expires_at - warning_period(each)}
            for each in (() if parts.certificates is None else parts.certificates.chain)
        ],
        "troubled": group_rows(parts, troubled=True, count=GROUPS_SHOWN),
        "disk": {
            "state": disk_state(parts),
            "write_waits": finite(age),
            "free": space and space.free,
            "size": space and space.size,
            "is_low": space and space.is_low,
            "syncs": storage.sync_count,
            "sync_method": storage.sync_method,
            "log_memory": parts.node.log_memory,
        },
        "latency": {
            **{name: attrs.asdict(stage) for name, stage in monitor.stages.summary().items()},
            "samples": len(monitor.stages),  # last, because samples may expire meanwhile
        },
        "snapshots": [
            {
                "group": move.group_id,
                "name": parts.directory.name_of(move.group_id),
                "node": move.peer,
                "is_sent": move.is_sent,
                "done": move.done,
                "size": move.size,
            }
            for move in parts.node.snapshot_traffic.moves()
        ],
        "counters": attrs.asdict(parts.node.counters),
        "last_event": monitor.event_history.last,
    }
    return with_group_names(parts, report)


def _healthy_headline(parts: NodeParts, peers: dict[NodeId, PeerStatus]) -> Report:
    # Without a factory, a closed group that is not named waits for `add_group`.
    local = parts.monitor.stored() if parts.hosting.has_factory else parts.hosting.running
    groups, nodes = _count_groups(parts, local), len(peers) + 1
    text = (
        f"{counted(groups, 'group')} {'is' if groups == 1 else 'are'} available, and"
        f" {counted(nodes, 'node')} {'is' if nodes == 1 else 'are'} up"
    )
    return {"title": "All is well", "text": sentence(text)}


def _count_groups(parts: NodeParts, local: Collection[GroupId]) -> int:
    """Count the `local` groups, and the named groups that are only on other nodes."""
    if (directory := parts.census.directory) is None:
        return len(local)
    return len(directory.groups) + sum(each not in directory.groups for each in local)


async def group_rankings(parts: NodeParts) -> Report:
    """Return the node's largest and busiest groups, after measuring all that have changed."""
    await parts.usage.complete()
    return _rankings(parts)


def _rankings(parts: NodeParts) -> Report:
    usage = parts.usage
    return {
        "largest": [
            {"group": group_id, "name": parts.directory.name_of(group_id), "size": size}
            for group_id, size in usage.largest
        ],
        "busiest": [
            {"group": group_id, "name": parts.directory.name_of(group_id), "rate": round(rate, 2)}
            for group_id, rate in usage.busiest
        ],
    }

"""Finds the groups *at risk*: they serve without some voter, and one more failure stops them.

The missing node or replica is the problem, and is reported as such. So a risk is not a group's
``trouble``, and affects no exit code. A group that has all its voters is never at risk, however few
they are.
"""

from __future__ import annotations

from collections import Counter
from functools import lru_cache

from ..._errors import name_nodes
from ..._types import GroupId, NodeId
from .._parts import NodeParts
from ._format import Report
from ._health_checks import disk_state

_NO_NODES = frozenset[NodeId]()


def report_risk(parts: NodeParts, group_id: GroupId, trouble: Report | None) -> Report | None:
    """Return the ``at_risk`` field for a group's row that has this ``trouble``."""
    if trouble is not None and not trouble["answers"]:
        return None
    if not (missing := _missing_voters(parts, group_id, _nodes_down(parts))):
        return None
    text = f"it still serves without {name_nodes(missing)}, but one more failure stops it"
    return {"nodes": sorted(missing), "text": text}


def count_at_risk(parts: NodeParts) -> Counter[frozenset[NodeId]]:
    """Count the named groups and the local open groups at risk, by the voters that they lack.

    This visits all of them, but only while a node is down.
    """
    down, directory, ids = _nodes_down(parts), parts.census.directory, {*parts.census.short}
    if down:
        ids.update(parts.hosting.running, () if directory is None else directory.groups)
    ids -= {each for each, found in parts.monitor.troubled.items() if not found.trouble.is_bearable}
    return Counter(filter(None, (_missing_voters(parts, each, down) for each in ids)))


def describe_dependents(at_risk: Counter[frozenset[NodeId]], node_id: NodeId) -> str | None:
    """Return a sentence about the groups that are at risk without a node, if there are any."""
    count = sum(count for missing, count in at_risk.items() if node_id in missing)
    if count > 1:
        return f"{count:,} groups still serve without it, but one more failure stops them."
    return (
        "1 group still serves without it, but one more failure stops the group." if count else None
    )


def _nodes_down(parts: NodeParts) -> frozenset[NodeId]:
    """Return the nodes that acknowledge no writes. One with a full disk is still live."""
    down = {
        peer
        for peer in parts.peers
        if not parts.peers.is_live(peer)
        or any(each.kind == "disk-full" for each in parts.census.peer_problems.of(peer))
    }
    return frozenset(down if disk_state(parts) == "works" else {*down, parts.node_id})


def _missing_voters(
    parts: NodeParts, group_id: GroupId, down: frozenset[NodeId]
) -> frozenset[NodeId]:
    """Return the voters that a group lacks, if it is at risk."""
    census = parts.census
    if (short := census.short.get(group_id)) is not None:
        down = down.union(short.faults)
    if not down or group_id in census.lost:
        return _NO_NODES
    if (group := parts.hosting.running.get(group_id)) is not None:
        configuration = group.core.configuration
        return _missing_from(down, configuration.voters, configuration.outgoing)
    directory = census.directory
    if directory is None or not census.has_directory or group_id not in directory.groups:
        return _NO_NODES
    return _missing_from(down, frozenset(directory.groups[group_id]["nodes"]))


@lru_cache(maxsize=1024)  # thousands of groups share a few sets of voters
def _missing_from(down: frozenset[NodeId], *halves: frozenset[NodeId]) -> frozenset[NodeId]:
    """`halves` are the sets of voters that each need a majority: two in a joint configuration."""
    spare = [len(voters - down) - (len(voters) // 2 + 1) for voters in halves if voters]
    return down & _NO_NODES.union(*halves) if spare and min(spare) == 0 else _NO_NODES

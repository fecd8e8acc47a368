"""Reports on the cluster's nodes as this one sees them: liveness, placement and software."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator

from ..._errors import name_nodes
from ..._types import NodeId
from .._parts import NodeParts
from .._peers import PeerStatus
from ..placement._advice import decommission_steps
from ._clock_problems import find_wrong_clocks
from ._format import Problem, Report, finite
from ._health_checks import describe_disk, disk_state


def node_rows(parts: NodeParts, peers: dict[NodeId, PeerStatus]) -> list[Report]:
    leading, addresses = parts.monitor.leading, parts.book.addresses()
    own = {"is_live": disk_state(parts) != "failed", "silence": 0.0, "round_trip": 0.0}
    rows: dict[NodeId, Report] = {parts.node_id: own}
    for node_id, peer in peers.items():
        rows[node_id] = {
            "is_live": peer.live,
            "silence": finite(peer.silence),
            "round_trip": peer.round_trip_ms / 1000 if peer.live else None,
        }
    return [
        {
            "node": node_id,
            "is_this": node_id == parts.node_id,
            **row,
            "leads": leading[node_id],
            "behind": parts.monitor.behind.get(node_id, 0),
            "address": addresses.get(node_id),
            "problems": len(parts.census.peer_problems.of(node_id)) if node_id in peers else None,
            **_placement(parts, node_id),
            **_software(parts, node_id),
        }
        for node_id, row in sorted(rows.items())
    ]


def _placement(parts: NodeParts, node_id: NodeId) -> Report:
    """Return what the group directory says about a node."""
    directory = parts.census.directory
    at = None if directory is None else directory.locations.get(node_id)
    row = None if directory is None else directory.nodes.get(node_id)
    return {
        "zone": (at and at["zone"]) or None,
        "host": (at and at["host"]) or None,
        "named_groups": row and row["load"],
        "is_decommissioned": directory is not None and node_id in directory.decommissioned,
    }


def _software(parts: NodeParts, node_id: NodeId) -> Report:
    """Return the versions that a node announced last. Those that are unknown are None."""
    settings = parts.peers.settings_of(node_id)
    classes = parts.node.versions.of_node(node_id)
    return {
        "feature_level": settings and settings.feature_level,
        "python": settings and _dotted(settings.python),
        "sqlite": settings and _dotted(settings.sqlite),
        "code": {name: classes[name] for name in sorted(classes)},
    }


def _dotted(version: int) -> str | None:
    digits = version // 1_000_000, version // 1_000 % 1_000, version % 1_000
    return ".".join(map(str, digits)) if version else None


def describe_unreachable(parts: NodeParts, node_id: NodeId, peer: PeerStatus) -> tuple[str, str]:
    timeout = parts.node.timing.election_timeout / 1000
    if peer.silence < timeout / 2:  # its heartbeats arrive, yet it is not live
        if math.isinf(peer.sync_age):
            return describe_disk(node_id, "failed")
        if peer.sync_age >= timeout:
            return describe_disk(node_id, "slow")
        title = f"Node {node_id} is not receiving this node's heartbeats"
        return title, "its messages do arrive here: check the network between the two nodes"
    title = f"Node {node_id} is unreachable"
    named_groups = _placement(parts, node_id)["named_groups"]
    if not named_groups and not parts.hosting.has_group_with(node_id):
        text = (
            "no group on this node needs it. If it is permanently gone, run `trioraft forget-node"
        )
        return title, f"{text} {node_id}`"
    if (refusal := parts.node.why_refused([node_id])) is not None:
        return title, refusal
    if math.isinf(peer.silence):
        heard = "it has not been seen since this node started"
    else:
        heard = f"it was last seen {peer.silence:.0f} s ago"
    text = f"{heard}: start it, or check the network"
    if named_groups and (directory := parts.census.directory) is not None:
        live = [*filter(parts.peers.is_live, directory.nodes)]
        text += f". If it is permanently gone, {decommission_steps(directory, live, node_id)}"
    return title, text


def find_differences(parts: NodeParts) -> Iterator[Problem]:
    """Warn about differing clocks and settings, and Python or SQLite versions."""
    yield from find_wrong_clocks(parts)
    for difference in parts.peers.differences():
        yield Problem("settings", "Nodes have different settings", str(difference))
    rows = {each: _software(parts, each) for each in (parts.node_id, *parts.peers)}
    for key, name in (("sqlite", "SQLite"), ("python", "Python")):
        nodes = defaultdict[str, list[NodeId]](list)
        for node_id, row in sorted(rows.items()):
            if row[key] is not None:
                nodes[row[key]].append(node_id)
        if len(nodes) > 1:
            found = "; ".join(f"{version} on {name_nodes(ids)}" for version, ids in nodes.items())
            text = f"{found}. Replicas may compute different results: use one version on all nodes"
            yield Problem(f"{key}-versions", f"Nodes have different versions of {name}", text)

"""The liveness and readiness checks, and the conditions that they share with the status."""

from __future__ import annotations

import math

from ..._types import NodeId
from .._parts import NodeParts
from .._peers import PeerStatus
from ._identity_problems import find_own_rejection


def why_not_live(parts: NodeParts) -> str | None:
    """Return why the process must be restarted, or None if it need not be."""
    return "the log has failed" if disk_state(parts) == "failed" else None


def why_not_ready(parts: NodeParts) -> str | None:
    """Return why requests should go to other nodes for now, or None if this node is ready."""
    if parts.hosting.is_stopping:
        return "the node is stopping"
    if (disk := disk_state(parts)) != "works":
        return f"disk state: {disk}"
    if (rejection := find_own_rejection(parts)) is not None:
        return f"{rejection.title}: {rejection.text}"
    if reason := parts.joiner.why_not_admitted() or parts.joiner.why_not_reached():
        return reason
    if reason := parts.join_requests.why_not_registered():
        return reason
    if is_isolated(parts, parts.peer_status()):
        return "no peer is reachable"
    return parts.hosting.startup.why_not_ready()


def is_isolated(parts: NodeParts, peers: dict[NodeId, PeerStatus]) -> bool:
    """Return whether no peer is live although local groups have other members."""
    return not any(peer.live for peer in peers.values()) and any(
        map(parts.hosting.has_group_with, peers)
    )


def disk_state(parts: NodeParts) -> str:
    """Return ``works``, ``full``, ``slow`` or ``failed``."""
    age = parts.storage.sync_age()
    if math.isinf(age):
        return "failed"
    if parts.storage.is_full:
        return "full"
    return "slow" if age * 1000 >= parts.node.timing.election_timeout else "works"


def describe_disk(node_id: NodeId, state: str) -> tuple[str, str]:
    return {
        "failed": (
            f"The log of node {node_id} has failed",
            "its groups have stopped: check the disk, and restart the node",
        ),
        "full": (
            f"The disk of node {node_id} is full",
            "free some space: the node is suspended until then, and nothing is lost",
        ),
        "slow": (
            f"The disk of node {node_id} is stalled",
            "a write has not completed: check the disk. Other nodes lead until it recovers",
        ),
    }[state]

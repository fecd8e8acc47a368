"""The service methods that list the nodes of the cluster, and take one out of it."""

from __future__ import annotations

from typing import Any

from ..._types import GroupId, NodeId
from ...client import Progress
from .._operations import Operations
from .._parts import NodeParts
from ..placement._decommission import groups_with
from ._arguments import check_node_id


def topology(parts: NodeParts) -> dict[str, Any]:
    """Return the addresses of all nodes, those that this node hears from, and their processes."""
    nodes, peers = parts.book.addresses(), parts.peers
    return {
        "nodes": nodes,
        "live": sorted({parts.node_id, *filter(peers.is_live, nodes)}),
        "processes": {each: parts.process_of(each) for each in nodes},
    }


def list_groups_with(parts: NodeParts, node_id: NodeId) -> list[GroupId]:
    check_node_id(node_id)
    return groups_with(parts, node_id)


async def decommission(operations: Operations, node_id: NodeId, force: bool = False) -> None:
    await operations.placement.decommissioner.begin(node_id, force)


async def decommission_progress(operations: Operations, node_id: NodeId) -> Progress:
    return await operations.placement.decommissioner.progress(node_id)


async def cancel_decommission(operations: Operations, node_id: NodeId) -> None:
    await operations.placement.decommissioner.cancel(node_id)


async def forget_node(operations: Operations, node_id: NodeId, force: bool = False) -> None:
    check_node_id(node_id)
    await operations.forget_node(node_id, force)


async def forget_store(operations: Operations, node_id: NodeId, force: bool = False) -> None:
    check_node_id(node_id)
    await operations.forget_store(node_id, force)

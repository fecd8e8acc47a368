"""The service methods that list the nodes of the cluster, and take one out of it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ..._types import GroupId, NodeId
from ...client import Progress
from .._parts import parts_of
from ..placement._decommission import groups_with
from ._arguments import check_node_id

if TYPE_CHECKING:
    from .._manager import MultiRaftManager


def topology(manager: MultiRaftManager) -> dict[str, Any]:
    """Return the addresses of all nodes, and the ids of those that this node hears from."""
    nodes, peers = dict(manager.addresses), parts_of(manager).peers
    return {"nodes": nodes, "live": sorted({manager.node_id, *filter(peers.is_live, nodes)})}


def list_groups_with(manager: MultiRaftManager, node_id: NodeId) -> list[GroupId]:
    check_node_id(node_id)
    return groups_with(parts_of(manager), node_id)


async def decommission(manager: MultiRaftManager, node_id: NodeId, force: bool = False) -> None:
    await manager.placement.decommissioner.begin(node_id, force)


async def decommission_progress(manager: MultiRaftManager, node_id: NodeId) -> Progress:
    return await manager.placement.decommissioner.progress(node_id)


async def cancel_decommission(manager: MultiRaftManager, node_id: NodeId) -> None:
    await manager.cancel_decommission(node_id)


async def forget_node(manager: MultiRaftManager, node_id: NodeId, force: bool = False) -> None:
    check_node_id(node_id)
    await manager.forget_node(node_id, force=force)


async def forget_store(manager: MultiRaftManager, node_id: NodeId, force: bool = False) -> None:
    check_node_id(node_id)
    await manager.forget_store(node_id, force=force)

"""Words the steps that take the named groups off a node, for the cluster as it is now."""

from __future__ import annotations

from collections.abc import Collection
from copy import copy

from ..._types import NodeId
from ._directory import Directory
from ._layout import has_majority
from ._plan import Planner


def decommission_steps(directory: Directory, live: Collection[NodeId], node_id: NodeId) -> str:
    command = f"move its groups with `trioraft decommission {node_id}`"
    if any(
        node_id in nodes and not has_majority(nodes, live)
        for nodes in {tuple(row["nodes"]) for row in directory.groups.values()}
    ):
        return (
            "first bring back, recover or delete its groups that have no majority"
            f" (deleting loses even a last copy; see docs/backup.md), and then {command}"
        )
    if needs_new_node(directory, live, node_id):
        at = directory.locations.get(node_id)
        where = f" in zone {at['zone']!r}" if at and at["zone"] else ""
        return f"add a node{where} first (docs/deployment.md), and then {command}"
    return command


def needs_new_node(directory: Directory, live: Collection[NodeId], node_id: NodeId) -> bool:
    """Return whether a node has a replica that could move, but that no live node can take.

    Every status report asks, so this plans for only one of the groups that are alike. It therefore
    misses that a node would reach `groups_max` on the way.
    """
    samples = {
        (row["class_name"], row["replicas"], *row["nodes"]): group_id
        for group_id, row in directory.groups.items()
        if node_id in row["nodes"]
    }
    view = copy(directory)
    view.changing = {}
    view.groups = {
        each: directory.groups[each]
        for each in samples.values()
        if has_majority(directory.groups[each]["nodes"], live)
    }
    marks = {node_id: False, **directory.decommissioned}
    planner = Planner(view, live, leaving=directory.leaving, decommissioned=marks)
    list(planner.moves(is_balancing=False))
    return any(stuck == node_id for _, stuck, _ in planner.stuck())

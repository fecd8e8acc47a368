"""Words the problems of lost disks, duplicate node ids and second clusters."""

from __future__ import annotations

from collections.abc import Iterator

from ..._errors import name_nodes
from ..._types import NodeId
from ...group import driver_of
from .._fence import Objection, replacement_steps
from .._parts import NodeParts
from ._cluster_problems import Problem


def find_own_rejection(parts: NodeParts) -> Problem | None:
    """Report that this process is not the member that it claims to be. That explains all its other
    problems.
    """
    me = parts.node_id
    if parts.duplicates.rejecting:
        title = f"This process is a duplicate of node {me}"
        return Problem("duplicate-node", title, parts.duplicates.why_withdrawn(), is_failure=True)
    if (reason := parts.fence.why_up()) is not None:
        return Problem("fenced", f"Node {me} is not part of the cluster", reason, is_failure=True)
    objections, group = parts.fence.objections, parts.directory.group
    if Objection.STORE in objections.values() and group is not None and not group.status().voters:
        # It is not an initial voter, so it has bootstrapped nothing, and cannot register.
        steps = replacement_steps(me, has_placement=True, must_join=False)
        text = (
            f"{parts.fence.describe(objections)}. If another process runs as node {me}, stop this"
            f" one. If it has lost its disk, reattach that, or {steps}"
        )
        return Problem("lost-disk", f"Node {me} is rejected by its peers", text, is_failure=True)
    return None


def find_peer_conflicts(parts: NodeParts) -> Iterator[Problem]:
    """Report the peers that this node rejects for their identity, and those that reject it."""
    me, addresses = parts.node_id, parts.book.addresses()
    for node_id in parts.duplicates.duplicated():
        text = (
            f"the member is at {addresses.get(node_id)}, and the duplicate is rejected. Stop the"
            " duplicate: this node's log has the address that it connects from"
        )
        yield Problem("duplicate-node", f"A second process runs as node {node_id}", text)
    for node_id in parts.duplicates.with_other_store():
        text = (
            f"it is rejected (wrong-store). Reattach its original disk, or {_steps(parts, node_id)}"
        )
        yield Problem(
            "lost-disk", f"Node {node_id} has lost its disk", text, _needs_recovery(parts)
        )
    if objections := parts.fence.objections:
        text = (
            f"{parts.fence.describe(objections)}. If the rest of the cluster works with node {me},"
            f" stop {name_nodes(sorted(objections))}: see `trioraft status` there"
        )
        if Objection.STORE in objections.values():
            text += f". If the disk of node {me} was replaced, {_steps(parts, me)}"
        elif Objection.RECOVERED in objections.values():
            text += (
                f". If that recovery or restore left node {me} out, stop it, move its data"
                f" directory aside, run `trioraft forget-store {me}` on a member, start it with"
                " --join, and run `trioraft rebalance --wait`"
            )
        yield Problem("disputed", f"A peer disputes that node {me} is a member", text)


def _needs_recovery(parts: NodeParts) -> bool:
    """Return whether the directory's majority needs a node that has lost its disk."""
    if parts.directory.group is None:
        return False
    status = parts.directory.group.status()
    empty = status.voters.intersection(parts.duplicates.with_other_store())
    return bool(empty) and status.leader is None and 2 * len(empty) >= len(status.voters)


def _steps(parts: NodeParts, node_id: NodeId) -> str:
    group = parts.directory.group
    if group is None:
        return replacement_steps(node_id, has_placement=False, must_join=False)
    if _needs_recovery(parts):
        return (
            "stop the empty nodes and run `trioraft recover` on this one (docs/backup.md), because"
            " the group directory has no majority without them"
        )
    # An empty node that is the only initial voter elects itself.
    is_alone = driver_of(group).core.configuration.founders == {node_id}
    return replacement_steps(node_id, has_placement=True, must_join=group.key.is_drawn or is_alone)

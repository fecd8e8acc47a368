"""Words the problems of lost disks, duplicate node ids and second clusters."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from ..._errors import name_nodes
from ..._types import GroupId, NodeId
from ...group import driver_of
from ...observe import group_word
from .._fence import ASK_A_MEMBER, Objection, replacement_steps
from .._parts import NodeParts
from ._format import Problem

_NAMED: Final = 5
"""The number of groups that one piece of advice names."""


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
    if (reason := parts.duplicates.why_superseded()) is not None:
        title = f"Another process has run as node {me}"
        return Problem("duplicate-node", title, reason, is_failure=True)
    objections, group = parts.fence.objections, parts.directory.group
    if Objection.STORE in objections.values() and group is not None and not group.status().voters:
        # It is not an initial voter, so it has bootstrapped nothing, and cannot register.
        steps = replacement_steps(me, has_placement=True, must_join=False)
        text = (
            f"{parts.fence.describe(objections)}. If another process runs as node {me}, stop this"
            f" one. If it has lost its disk, reattach that, or {steps}. {ASK_A_MEMBER}"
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
    if empty := parts.duplicates.with_other_store():
        yield _lost_disks(parts, empty)
    if objections := parts.fence.objections:
        text = (
            f"{parts.fence.describe(objections)}. If the rest of the cluster works with node {me},"
            f" stop {name_nodes(sorted(objections))}: see `trioraft status` there"
        )
        if Objection.STORE in objections.values():
            text += f". If the disk of node {me} was replaced, {_steps(parts, [me])}"
        elif Objection.RECOVERED in objections.values():
            text += (
                f". If that recovery or restore left node {me} out, stop it, move its data"
                f" directory aside, run `trioraft forget-store {me}` on a member, start it with"
                " --join, and run `trioraft rebalance --wait`"
            )
        yield Problem("disputed", f"A peer disputes that node {me} is a member", text)


def _lost_disks(parts: NodeParts, empty: Sequence[NodeId]) -> Problem:
    """Report all nodes with lost disks together, because the steps for one depend on the others."""
    if len(empty) == 1:
        title = f"Node {empty[0]} has lost its disk"
        text = "it is rejected (wrong-store). Reattach its original disk"
    else:
        title = f"{name_nodes(empty).capitalize()} have lost their disks"
        text = "they are rejected (wrong-store). Reattach their original disks"
    stranded, gone = _groups_on(parts, empty)
    if stranded:
        more = f" and {len(stranded) - 1:,} more have" if stranded[1:] else " has"
        steps = (
            "stop all nodes and run `trioraft recover` with the data directories of all survivors"
            f" (docs/backup.md), because {stranded[0]}{more} no majority otherwise"
        )
    elif needed := _needed_voters(parts, empty):
        steps = (
            f"start {name_nodes(needed)} and check the status again, because the group directory"
            " has no majority. If that is impossible, see forced recovery in docs/backup.md"
        )
    elif gone:
        deletions = (
            f"give up the last copy of {name!r} with `trioraft delete-group"
            f" {group_word(group_id, name, named_only=True)} --yes`"
            for group_id, name in gone[:_NAMED]
        )
        steps = f"{', '.join(deletions)}, and check the status again"
    else:
        steps = _steps(parts, empty)
    return Problem("lost-disk", title, f"{text}, or {steps}", is_failure=bool(stranded or gone))


def _groups_on(
    parts: NodeParts, empty: Sequence[NodeId]
) -> tuple[list[str], list[tuple[GroupId, str]]]:
    """Return the labels of the groups that have only a minority without the `empty` nodes, and the
    ids and names of those that have no replica.
    """
    stranded, gone, lost = list[str](), list[tuple[GroupId, str]](), frozenset(empty)
    if parts.directory.group is None:
        return stranded, gone
    status = parts.directory.group.status()
    # A learner never campaigns, so it keeps naming a leader that is gone.
    has_leader = status.leader is not None and parts.peers.is_live(status.leader)
    if not has_leader and 2 * len(status.voters & lost) >= len(status.voters) > 0:
        stranded.append("the group directory")
    for group_id, group in sorted(parts.census.lost.items()):
        if lost.issuperset(group.nodes):
            gone.append((group_id, group.name))
        elif 2 * len(lost.intersection(group.nodes)) >= len(group.nodes):
            stranded.append(f"group {group.name!r}")
    return stranded, gone


def _needed_voters(parts: NodeParts, empty: Sequence[NodeId]) -> list[NodeId]:
    """Return the directory's other voters that are down, if it has no majority without them."""
    voters = () if parts.directory.group is None else parts.directory.group.status().voters
    others = [each for each in sorted(voters) if each not in empty]
    down = [each for each in others if not parts.peers.is_live(each)]
    return down if 2 * (len(others) - len(down)) <= len(voters) else []


def _steps(parts: NodeParts, node_ids: Sequence[NodeId]) -> str:
    group = parts.directory.group
    if group is None:
        return replacement_steps(*node_ids, has_placement=False, must_join=False)
    # An empty node that is the only initial voter elects itself.
    is_alone = any(driver_of(group).core.configuration.founders == {each} for each in node_ids)
    must_join = group.key.is_drawn or is_alone
    return replacement_steps(*node_ids, has_placement=True, must_join=must_join)

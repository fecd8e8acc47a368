"""Describes the moves that remain, and the replicas that cannot move. Nothing has side effects.

`Planner` yields only the moves that it would start. Operators also need those in flight and those
that will never happen, or else an empty plan would suggest that a node may be stopped.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from copy import copy
from itertools import islice
from typing import Final

from ..._errors import name_nodes
from ..._types import GroupId, NodeId
from ...client import PlannedMove
from ._directory import Directory, joiners
from ._layout import has_majority
from ._plan import Planner
from ._voters import choose_voters

MOVES_MAX: Final = 1000
"""The maximum number of moves in one plan. Planning blocks the event loop."""

_IN_PROGRESS: Final = "in progress"


def remaining_moves(
    directory: Directory,
    live: Collection[NodeId],
    leaving: Collection[NodeId],
    *,
    decommissioning: NodeId | None = None,
    is_balancing: bool,
) -> list[PlannedMove]:
    """Return the blocked replicas, the moves in flight and the planned moves, in this order.

    Which replicas are blocked is known only once fewer than `MOVES_MAX` moves remain.

    Args:
        leaving: the nodes to drain, besides those that are decommissioned.
        decommissioning: plan as if this node were decommissioned too.
    """
    marks = dict(directory.decommissioned)
    if decommissioning is not None:
        marks.setdefault(decommissioning, False)
    # Plan for the time when the moves in flight are over, because the planner skips their groups.
    view = copy(directory)
    view.changing = {}
    planner = Planner(view, live, leaving=leaving, decommissioned=marks)
    planned = [*islice(planner.moves(is_balancing=is_balancing), MOVES_MAX)]
    moves = [*_in_flight(directory, live)]
    for move in planned:
        stall = directory.why_stalled(move.group)
        # Only the replacement of an unreachable new member overtakes a stalled move.
        if not stall or (
            move.out in joiners(directory.changing[move.group]) and move.out not in live
        ):
            moves.append(move)
        elif move.out is not None:
            moves.append(blocked_move(move.group, move.name, move.out, stall))
    for group_id, node_id, reason in planner.stuck() if len(planned) < MOVES_MAX else ():
        row = directory.groups[group_id]
        if len(row["nodes"]) == 1:
            reason = f"that is its only replica, and {reason}"
        reason = _why_no_quorum(row["nodes"], live) or reason
        moves.append(blocked_move(group_id, row["name"], node_id, reason))
    return sorted(moves, key=lambda move: not move.is_blocked)


def why_nothing_moves(directory: Directory, live: Collection[NodeId]) -> str:
    """Return why the directory's leader starts no move, or an empty string.

    Many unreachable nodes suggest a partition, unless the operator has given them up.
    """
    missing = directory.nodes.keys() - {*live} - directory.draining()
    if len(live) > len(missing):
        return ""
    return (
        "nothing moves while half of the nodes or more are unreachable: start"
        f" {name_nodes(missing)}"
    )


def why_voter_stays(
    directory: Directory,
    voters: frozenset[NodeId],
    wanted: int,
    live: Collection[NodeId],
    node_id: NodeId,
) -> str:
    """Return why a decommissioned node would keep its vote in the directory, or an empty string."""
    view = copy(directory)
    view.decommissioned = {node_id: False, **directory.decommissioned}

    def stays() -> bool:
        unfit = view.draining()
        return node_id in choose_voters(view, voters, wanted, leader=0, live=live, unfit=unfit)

    if not stays():
        return ""
    view.decommissioned[node_id] = True
    if stays():
        return "too few of the other nodes are reachable for a quorum"
    return "no other node can take its vote without weakening the group directory"


def blocked_move(group_id: GroupId, name: str, node_id: NodeId, reason: str) -> PlannedMove:
    text = f"cannot leave node {node_id}: {reason}"
    return PlannedMove(group=group_id, name=name, out=node_id, into=node_id, reason=text)


def _in_flight(directory: Directory, live: Collection[NodeId]) -> Iterator[PlannedMove]:
    for group_id, change in directory.changing.items():
        row, out, into = directory.groups[group_id], change["out"], change["into"]
        stall = directory.why_stalled(group_id)
        if out is None and into is None:  # a new group, or a repair after a restart
            anew = {*change["anew"]}.intersection(row["nodes"], live)
            node_id = min(anew or row["nodes"])
            if stall:
                text = f"cannot get all its voters: {stall}"
                yield PlannedMove(
                    group=group_id, name=row["name"], out=node_id, into=node_id, reason=text
                )
            elif anew and has_majority(row["nodes"], {*live} - anew):
                yield PlannedMove(
                    group=group_id, name=row["name"], out=None, into=node_id, reason=_IN_PROGRESS
                )
            continue
        before = {each for each in (*row["nodes"], out) if each is not None and each != into}
        reason = _why_no_quorum(before, live) or _why_no_quorum(row["nodes"], live) or stall
        if silent := {*joiners(change)}.difference(live):
            reason = f"the move waits for {name_nodes(silent)}, which is unreachable"
        if not reason:
            yield PlannedMove(
                group=group_id, name=row["name"], out=out, into=into, reason=_IN_PROGRESS
            )
        elif out is not None:
            yield blocked_move(group_id, row["name"], out, reason)
        else:
            text = f"cannot grow: {reason}"
            yield PlannedMove(group=group_id, name=row["name"], out=into, into=into, reason=text)


def _why_no_quorum(members: Collection[NodeId], live: Collection[NodeId]) -> str:
    silent = {*members}.difference(live)
    if 2 * len(silent) < len(members):
        return ""
    if len(members) == 1:
        return "its only replica is there, and the node is unreachable"
    return f"it has no quorum without {name_nodes(silent)}"

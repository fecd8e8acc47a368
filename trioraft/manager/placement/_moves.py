"""Starts the moves of a plan, on the directory's leader, and makes the membership changes.

Different groups move concurrently. One group's moves keep their order, because the planner has
checked only the voter sets that this order produces.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from itertools import groupby
from typing import Final

import trio

from ..._errors import PlacementError, name_nodes
from ..._types import DIRECTORY, GroupId, NodeId
from ...client import PlannedMove
from ...group import RaftGroup
from ._directory import ZONES_VERSION, Directory, joiners

_CHECKS: Final = 20
_CHECK_INTERVAL: Final = 0.1


def _steps(directory: Directory, moves: Iterable[PlannedMove]) -> Iterable[list[PlannedMove]]:
    """Split a plan into membership changes. The consecutive additions to a group are one, and so
    are the removals of its surplus.
    """
    for (group_id, is_addition, is_removal), run in groupby(
        moves, lambda move: (move.group, move.out is None, move.into is None)
    ):
        batch = list(run)
        count = len(batch) if is_addition else directory.surplus(group_id) if is_removal else 0
        yield from [batch[:count]] if count else ()
        yield from ([move] for move in batch[count:])


def first_moves(
    directory: Directory, moves: Iterable[PlannedMove], count: int
) -> list[PlannedMove]:
    """Return up to `count` moves from the start of a plan, without splitting a change."""
    taken = list[PlannedMove]()
    for step in _steps(directory, moves):
        if len(taken) + len(step) > count:
            break
        taken += step
    return taken


def _are_nodes_busy(
    directory: Directory, moves: Iterable[PlannedMove], live: Collection[NodeId]
) -> bool:
    """Return whether every move must wait for one of its nodes, whatever its group.

    That is the usual state of a long plan, which is checked after each entry of the directory.
    """
    if any(each not in live for change in directory.changing.values() for each in joiners(change)):
        return False  # its replacement may overtake the move in flight
    return all(
        directory.must_wait(DIRECTORY, out, into, is_silent=out not in live)  # never `changing`
        for out, into in {(move.out, move.into) for move in moves}
    )


async def start_moves(
    directory: Directory, moves: Sequence[PlannedMove], live: Collection[NodeId]
) -> list[PlannedMove]:
    """Start the moves that can run now, and return those that must wait.

    If a move has become invalid or has stalled, the later moves of its group are dropped.
    """
    waiting, held, dropped = list[PlannedMove](), set[GroupId](), set[GroupId]()
    can_grow = directory.version_in_use >= ZONES_VERSION
    position, has_changed = 0, True
    for step in _steps(directory, moves) if can_grow else ([move] for move in moves):
        if has_changed and _are_nodes_busy(directory, moves[position:], live):
            return waiting + [move for move in moves[position:] if move.group not in dropped]
        position, has_changed = position + len(step), False
        group_id, out, into = step[0].group, step[0].out, step[0].into
        is_surplus = into is None and directory.surplus(group_id) > 0
        is_silent = out is not None and out not in live and not is_surplus
        if group_id in dropped:
            continue
        if directory.why_stalled(group_id) and not (
            is_silent and out in joiners(directory.changing[group_id])
        ):
            dropped.add(group_id)  # while it waits, no new plan would be made
        elif group_id in held or any(
            directory.must_wait(group_id, move.out, move.into, is_silent=is_silent) for move in step
        ):
            held.add(group_id)
            waiting += step
        elif into is None and not is_surplus and out not in directory.draining():
            dropped.add(group_id)  # its count has been raised again
        elif not directory.makes_sense(group_id, out, into) or not await (
            directory.shrink(group_id, [move.out for move in step if move.out is not None])
            if is_surplus
            else directory.move(group_id, out, into, is_silent)
            if len(step) == 1
            else directory.grow(group_id, [move.into for move in step if move.into is not None])
        ):
            dropped.add(group_id)
        else:
            has_changed = True
    return waiting


async def check_remaining(group: RaftGroup, voters: Collection[NodeId], leader: NodeId) -> None:
    """Before a group that this node leads only loses voters, check that the rest can commit.

    Otherwise the change would stop the group. A new voter needs no check: it catches up first.

    Raises:
        PlacementError: too few of `voters` have the committed entries.
    """
    status = group.status()
    if not {*voters} < status.voters:
        return
    behind = set[NodeId]()
    for _ in range(_CHECKS):
        match = group.status().match
        behind = {each for each in voters if match.get(each, 0) < status.commit_index} - {leader}
        if 2 * len(behind) < len(voters) or not group.is_leader:
            return
        await trio.sleep(_CHECK_INTERVAL)
    raise PlacementError(f"it keeps its voters until it is up to date on {name_nodes(behind)}")

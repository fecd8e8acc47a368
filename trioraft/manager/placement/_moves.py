"""Starts the moves of a plan, on the directory's leader.

Different groups move concurrently. One group's moves keep their order, because the planner has
checked only the voter sets that this order produces.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import groupby

from ..._types import GroupId, NodeId
from ...client import PlannedMove
from ._directory import ZONES_VERSION, Directory


def _steps(moves: Iterable[PlannedMove]) -> Iterable[list[PlannedMove]]:
    """Split a plan into membership changes. The consecutive additions to a group are one."""
    for (_, is_addition), run in groupby(moves, lambda move: (move.group, move.out is None)):
        batch = list(run)
        yield from [batch] if is_addition else ([move] for move in batch)


def first_moves(moves: Iterable[PlannedMove], count: int) -> list[PlannedMove]:
    """Return up to `count` moves from the start of a plan, without splitting a change."""
    taken = list[PlannedMove]()
    for step in _steps(moves):
        if len(taken) + len(step) > count:
            break
        taken += step
    return taken


async def start_moves(
    directory: Directory, moves: Iterable[PlannedMove], live: Collection[NodeId]
) -> list[PlannedMove]:
    """Start the moves that can run now, and return those that must wait.

    If a move has become invalid, the later moves of its group are dropped too.
    """
    waiting, held, dropped = list[PlannedMove](), set[GroupId](), set[GroupId]()
    can_grow = directory.version_in_use >= ZONES_VERSION
    for step in _steps(moves) if can_grow else ([move] for move in moves):
        group_id, out, into = step[0].group, step[0].out, step[0].into
        is_silent = out is not None and out not in live
        if group_id in dropped:
            continue
        if group_id in held or any(
            directory.must_wait(group_id, out, move.into, is_silent=is_silent) for move in step
        ):
            held.add(group_id)
            waiting += step
        elif not directory.makes_sense(group_id, out, into) or not await (
            directory.move(group_id, out, into, is_silent)
            if len(step) == 1
            else directory.grow(group_id, [move.into for move in step if move.into is not None])
        ):
            dropped.add(group_id)
    return waiting

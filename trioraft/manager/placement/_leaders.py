"""Evens out leaderships automatically (`PlacementConfig.even_leaders`).

A node sees only the leaders of its own groups. Where nodes have different groups, each would
underestimate the others, and they would pass leaderships around forever. So the nodes publish their
counts in `Directory.leaders`, and book their transfers there before they make them. Every transfer
then lowers the sum of the squared counts, also when several nodes act at once.

A node receives leaderships only while it has a count. A restart withdraws the count, and the node
publishes the next one after `INTERVAL`, so that a rolling restart does not move leaders twice.
"""

from __future__ import annotations

import logging
from typing import Final, cast

import trio

from ..._errors import RaftError, explain
from ..._types import DIRECTORY, GroupId
from ...group import Driver, RaftGroup
from .._balance import hand_over, plan_balance
from .._parts import NodeParts
from ._directory import ZONES_VERSION, Directory

_log = logging.getLogger("trioraft.node")

INTERVAL: Final = 60.0
"""Seconds between a node's rounds of transfers, and before it first takes part."""

_CHECK: Final = 10.0
"""Seconds between comparisons of a node's published count with the actual one."""


async def even_leaders(parts: NodeParts, group: RaftGroup) -> None:
    """Take part in leader balancing until `group`, the directory's replica, or the node stops."""
    directory, me = cast(Directory, group.machine), parts.node_id
    await trio.sleep(INTERVAL)
    due, seen = trio.current_time() + _CHECK, None  # nodes that started together publish first
    while group.failure is None and not parts.hosting.is_stopping:
        # A count that has just changed may include transfers that are still in flight.
        is_quiet, seen = seen == directory.leaders.get(me), directory.leaders.get(me)
        try:
            if is_quiet and directory.version_in_use >= ZONES_VERSION:
                if seen != (count := len(_led(parts))):
                    await directory.count_leaders({me: count}, {me: seen})
                if trio.current_time() >= due and await _transfer(parts, directory):
                    due = trio.current_time() + INTERVAL
        except RaftError as error:
            _log.debug("leaders are not balanced for now: %s", explain(error))
        await trio.sleep(_CHECK)


def _led(parts: NodeParts) -> dict[GroupId, Driver]:
    """Return the groups that this node leads. The directory is left alone, because a new leader
    would restart the timers of `replace_after`.
    """
    running = parts.hosting.running.items()
    return {each: group for each, group in running if group.is_leader and each != DIRECTORY}


async def _transfer(parts: NodeParts, directory: Directory) -> bool:
    """Book and make one round of transfers. Return False if the counts are out of date."""
    me, led, counts = parts.node_id, _led(parts), dict(directory.leaders)
    if counts.get(me) != len(led):
        return False
    takers = counts.keys() - directory.draining()
    successors = {
        group_id: [each for each in group.successors() if each in takers]
        for group_id, group in led.items()
        if group_id not in directory.changing
    }
    moves = plan_balance(successors, counts, me, {})
    if not moves:
        return True
    before = {node_id: counts[node_id] for node_id in (me, *moves.values())}
    after = before | {me: before[me] - len(moves)}
    for target in moves.values():
        after[target] += 1
    if not await directory.count_leaders(after, {**before}):
        return False
    await hand_over({led[group_id]: target for group_id, target in moves.items()})
    return True

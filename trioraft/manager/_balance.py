"""Transfers the leadership of many groups at once, to balance leaders or before a shutdown."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import trio

from .._errors import RaftError
from .._types import GroupId, NodeId
from ..group import Driver
from ..sessions import Waiter
from ..wire import RequestKind, encode_value

_AT_ONCE: Final = 256
"""The maximum number of concurrent leadership transfers."""


async def hand_over(moves: Mapping[Driver, NodeId | None]) -> list[GroupId]:
    """Transfer each group's leadership to the given node, or to any node if that is None.

    Returns the groups that were transferred. Takes at most one election timeout per 256 groups.

    *Cancellation:* transfers already started may complete.
    """
    done, items = list[GroupId](), list(moves.items())
    for start in range(0, len(items), _AT_ONCE):
        waiters = list[tuple[Driver, Waiter]]()
        for group, target in items[start : start + _AT_ONCE]:
            waiter = Waiter()
            # NB: `forwarded` stops the request from being forwarded. If another node leads by now,
            # its leadership must be left alone.
            group.submit(RequestKind.TRANSFER, encode_value(target), waiter, forwarded=True)
            waiters.append((group, waiter))
        for group, waiter in waiters:
            try:
                await waiter.wait()
            except RaftError:
                continue  # harmless: this node remains the leader
            done.append(group.id)
    return done


async def transfer_before_shutdown(groups: Iterable[Driver], seconds_max: float) -> None:
    """Transfer this node's leaderships to live peers at shutdown. Shielded from cancellation for up
    to `seconds_max`.
    """
    with trio.move_on_after(seconds_max, shield=True):
        await hand_over(
            {group: None for group in groups if group.is_leader and len(group.status().voters) > 1}
        )


def plan_balance(
    led: Mapping[GroupId, Sequence[NodeId]],
    leaders: Mapping[NodeId, int],
    me: NodeId,
    prefer: Mapping[GroupId, Sequence[NodeId]],
) -> dict[GroupId, NodeId]:
    """Choose which leaderships to transfer, and to which nodes.

    A group goes to its first preferred node that is eligible. Groups without a preference move to
    the node with the fewest leaderships, until the counts differ by at most one.

    Args:
        led: the groups that this node leads, each with its eligible successors.
        leaders: the number of groups that each node is known to lead.
        prefer: preferred leaders for some of the groups, best first.
    """
    counts, moves = dict(leaders), dict[GroupId, NodeId]()
    for group_id in sorted(led):
        others, wanted = led[group_id], list(prefer.get(group_id, ()))
        better = [
            node_id
            for node_id in wanted[: wanted.index(me) if me in wanted else None]
            if node_id in others
        ]
        if better:
            target = better[0]
        elif me in wanted or not others:
            continue
        else:
            target = min(others, key=lambda node_id: (counts.get(node_id, 0), node_id))
            if counts.get(me, 0) - counts.get(target, 0) < 2:
                continue
        moves[group_id] = target
        counts[me] = counts.get(me, 0) - 1
        counts[target] = counts.get(target, 0) + 1
    return moves

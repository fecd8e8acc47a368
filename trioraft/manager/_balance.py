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
"""Groups that are handed over at once."""


async def hand_over(moves: Mapping[Driver, NodeId | None]) -> list[GroupId]:
    """Hand the leadership of each group to the node named, or to any node if that is None. Return
    the groups that this node leads no longer. Takes at most an election timeout for each 256
    groups.

    *Cancellation:* transfers that have begun may go on.
    """
    done, items = list[GroupId](), list(moves.items())
    for start in range(0, len(items), _AT_ONCE):
        waiters = list[tuple[Driver, Waiter]]()
        for group, target in items[start : start + _AT_ONCE]:
            waiter = Waiter()
            # NB: `forwarded` keeps the request from being passed on. If another node leads by now,
            # its leadership is not this node's to hand over.
            group.submit(RequestKind.TRANSFER, encode_value(target), waiter, forwarded=True)
            waiters.append((group, waiter))
        for group, waiter in waiters:
            try:
                await waiter.wait()
            except RaftError:
                continue  # this node goes on to lead the group: nothing is lost
            done.append(group.id)
    return done


async def transfer_before_shutdown(groups: Iterable[Driver], timeout: float) -> None:
    """The node stops: hand the groups that it leads to other nodes that are live. Shielded from
    cancellation, for `timeout` seconds at most.
    """
    with trio.move_on_after(timeout, shield=True):
        await hand_over(
            {group: None for group in groups if group.is_leader and len(group.status().voters) > 1}
        )


def plan_balance(
    led: Mapping[GroupId, Sequence[NodeId]],
    leaders: Mapping[NodeId, int],
    me: NodeId,
    prefer: Mapping[GroupId, Sequence[NodeId]],
) -> dict[GroupId, NodeId]:
    """Choose the groups that another node should lead, and for each the node.

    A group goes to the first node that its preference names and that could lead it. Without a
    preference, groups move from this node to the node that leads the fewest, until the difference
    is at most one.

    Args:
        led: the groups that this node leads, each with the other nodes that could lead it.
        leaders: how many groups each node leads, as far as this node knows.
        prefer: nodes by group, the best first; groups may be missing.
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

"""The service methods that list and operate a node's groups, whatever their state machines."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import trio

from ..._errors import ConfigError, NotLeaderError, check_flag
from ..._types import GroupId, NodeId
from .._parts import NodeParts
from ..admin._groups import ROWS_MAX, group_rows

_CATCH_UP_TIMEOUTS: Final = 4
"""How many election timeouts a snapshot waits for the replica to apply its log."""


def list_rows(
    parts: NodeParts, troubled: bool = False, after: GroupId = -1, count: int = ROWS_MAX
) -> list[dict[str, Any]]:
    if type(after) is not int or type(count) is not int or not 1 <= count <= ROWS_MAX:
        raise ConfigError(
            f"a page of groups has 1 to {ROWS_MAX} rows, and `after` must be a group id"
        )
    check_flag("troubled", troubled)
    return group_rows(parts, troubled=bool(troubled), after=after, count=count)


async def transfer(parts: NodeParts, group_id: GroupId, target: NodeId | None = None) -> NodeId:
    return await parts.replicas.get(group_id).transfer_leadership(target)


async def change_members(
    parts: NodeParts,
    group_id: GroupId,
    voters: list[NodeId] | None,
    learners: list[NodeId] | None,
    addresses: dict[NodeId, str] | None = None,
) -> dict[str, Any]:
    """Change a group's membership. Return the new members and the configuration's index.

    Args:
        voters: None keeps the current voters.
        learners: None keeps the current learners, except those promoted to voters.
    """
    for value, kind in ((voters, list), (learners, list), (addresses, dict)):
        if not isinstance(value, kind | None):
            raise ConfigError(
                "voters and learners must be lists of node ids, and addresses a map from node ids"
            )
    group = parts.replicas.get(group_id)
    status, expect = group.status(), None
    if voters is None or learners is None:
        expect = status.configuration_index  # fail if the members that we keep have changed
        voters = sorted(status.voters) if voters is None else voters
        learners = sorted(status.learners - {*voters}) if learners is None else learners
    index = await group.change_membership(
        voters=voters, learners=learners, expect=expect, addresses=addresses
    )
    return {"voters": voters, "learners": learners, "configuration": index}


async def snapshot(parts: NodeParts, group_id: GroupId) -> list[int]:
    """Take a snapshot, and return the index and term of its last entry."""
    group = parts.replicas.get(group_id)
    # A replica that this request has opened applies its log only once a leader confirms it.
    # Without a leader, the snapshot has what is applied.
    seconds = _CATCH_UP_TIMEOUTS * parts.node.timing.election_timeout / 1000
    with trio.move_on_after(seconds), suppress(NotLeaderError):  # it was removed
        await group.wait_applied(group.status().last_index)
    at = await group.snapshot()
    return [at.index, at.term]

"""The service methods with which a group's leader removes and re-adds another node's replica.

On any other member they change nothing, and return its guess of the leader.
"""

from __future__ import annotations

from typing import Any, Final

import trio

from ..._errors import ChangeRefusedError, ConfigError, PlacementError, checked_node
from ..._types import GroupId, NodeId
from ...group import driver_of
from .._parts import NodeParts

RELEASE_TIMEOUTS: Final = 15
"""The limit of a removal, in election timeouts. A change that waits for the corrupt replica to
catch up must fail first, which takes ten.
"""

_TRANSIENT: Final = {"change_pending", "joint_in_progress", "stale_expect", "term_not_begun"}


async def release_replica(
    parts: NodeParts, group_id: GroupId, node_id: NodeId, healthy: list[NodeId]
) -> dict[str, Any]:
    """Remove a node whose replica has stopped, unless the committed configuration lacks it.

    Returns:
        The incarnation, and ``barred``: the id of an entry that this leader has committed without
        the node. Every number of the stopped replica is lower, and every later number is higher.

    Raises:
        PlacementError: `healthy` is not a majority of the voters, or the removal has timed out.
    """
    checked_node(node_id)
    if node_id == parts.node_id or not isinstance(healthy, list):
        raise ConfigError("a node is released by another node, and `healthy` must be a list")
    group, timing = parts.replicas.get(group_id), parts.node.timing
    core, others = driver_of(group).core, {*map(checked_node, healthy)} - {node_id}
    seconds = RELEASE_TIMEOUTS * timing.election_timeout / 1000
    with parts.repairs.release(group_id), trio.move_on_after(seconds):
        while group.is_leader:
            await driver_of(group).requests.wait_barrier()
            log, now = core.log, core.configuration
            if core.leader != parts.node_id:
                break
            if node_id not in now.replicas:
                if log.is_configuration_committed and log.outline.at(log.commit_index) == core.term:
                    barred = [core.term, log.commit_index]
                    return {"incarnation": group.key.incarnation, "barred": barred}
            elif any(
                half and 2 * len(half & others) <= len(half) for half in (now.voters, now.outgoing)
            ):
                raise PlacementError(f"too few of the voters {sorted(now.voters)} are healthy")
            else:
                try:
                    await group.change_membership(
                        voters=now.voters - {node_id},
                        learners=now.learners - {node_id},
                        expect=now.index,
                    )
                except ChangeRefusedError as error:
                    if error.kind not in _TRANSIENT:
                        raise
                else:
                    continue
            await trio.sleep(timing.heartbeat_interval / 1000)
        return {"leader": group.leader}
    raise PlacementError(f"the group has not committed the removal within {seconds:g} s")


async def readmit_replica(
    parts: NodeParts, group_id: GroupId, node_id: NodeId, is_learner: bool
) -> dict[str, Any]:
    """Add a node to a numbered group again. A voter first catches up as a learner."""
    checked_node(node_id)
    group = parts.replicas.get(group_id)
    if not group.is_leader:
        await trio.lowlevel.checkpoint()
        return {"leader": group.leader}
    status = group.status()
    voters = status.voters if is_learner else status.voters | {node_id}
    await group.change_membership(
        voters=voters,
        learners=(status.learners | {node_id}) - voters,
        expect=status.configuration_index,
    )
    return {}

"""Decides whether groups have a healthy majority without this node.

A replica with a corrupt snapshot votes and acknowledges until its restore fails. So a replica
counts as healthy only after it has applied what was committed when the check began.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import attrs
import trio

from ..._errors import name_nodes
from ..._types import GroupId, NodeId
from .._parts import NodeParts
from ..admin._survey import Group, ReplicaSurvey, State, survey

_SURVEYS_MAX: Final = 4


@attrs.frozen
class Health:
    """What the other nodes report about one group."""

    group: Group | None
    """None if no other replica knows the voters."""
    healthy: frozenset[NodeId]
    is_last: bool
    """Whether all peers have responded, and none has a replica."""
    why_not: str | None
    """Why `healthy` is not a majority, or None if it is."""


async def check_health(parts: NodeParts, group_ids: Collection[GroupId]) -> dict[GroupId, Health]:
    """Have the peers open these groups, and return the health of each."""
    targets, result = dict[GroupId, int](), dict[GroupId, Health]()
    for _ in range(_SURVEYS_MAX):
        found = await survey(parts, only=group_ids, opened=group_ids)
        for group_id in group_ids:
            found.replicas[group_id].pop(parts.node_id, None)
            result[group_id] = _judge(parts, found, group_id, targets)
        if not any(each.why_not and each.group for each in result.values()):
            break
        await trio.sleep(parts.node.timing.heartbeat_interval / 1000)
    return result


def _judge(
    parts: NodeParts, found: ReplicaSurvey, group_id: GroupId, targets: dict[GroupId, int]
) -> Health:
    group, absent = found.group(group_id), found.down | found.silent.keys()
    if group is None:
        others = found.replicas[group_id].keys()
        causes = _causes(found, group_id, absent | others) or "no other node has a replica"
        return Health(None, frozenset(), not (absent or others), causes)
    led = {node: each for node, each in group.replicas.items() if each.state == State.LED}
    if committed := max((each.commit_index for each in led.values()), default=0):
        targets.setdefault(group_id, committed)
    target = targets.get(group_id)
    healthy = frozenset(
        node for node, each in led.items() if target is not None and each.applied_index >= target
    )
    if group.has_majority(healthy):
        return Health(group, healthy, False, None)
    voters = {*group.newest.voters, *group.newest.outgoing}
    causes = _causes(found, group_id, voters - healthy - {parts.node_id})
    return Health(group, healthy, False, causes or f"its voters are {name_nodes(voters)}")


def _causes(found: ReplicaSurvey, group_id: GroupId, nodes: Collection[NodeId]) -> str:
    causes = list[str]()
    for node_id in sorted(nodes):
        replica = found.replicas[group_id].get(node_id)
        if node_id in found.silent:
            cause = found.silent[node_id]
        elif replica is None:
            cause = "is down" if node_id in found.down else "has no replica"
        elif replica.state in (State.BROKEN, State.DIVERGED):
            cause = "has no working replica either"
        else:
            cause = "is catching up" if replica.state == State.LED else "sees no leader"
        causes.append(f"node {node_id} {cause}")
    return ", and ".join(causes)

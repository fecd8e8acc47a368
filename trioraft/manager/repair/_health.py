"""Decides whether groups have a healthy majority without this node.

A replica with a corrupt snapshot votes and acknowledges until its restore fails. So a replica
counts as healthy only after it has applied what was committed when the check began.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Any, Final

import attrs
import trio

from ..._errors import ConfigError, RaftError, UnknownMethodError, name_nodes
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
    unsound: frozenset[NodeId] = frozenset()
    """The nodes whose replicas run, but whose databases have not passed their check."""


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


async def check_databases(
    parts: NodeParts, group_ids: Collection[GroupId], health: dict[GroupId, Health]
) -> set[GroupId]:
    """Have the healthy peers check their databases, and narrow `health` to those that pass. A flaw
    that all replicas share, such as one in an imported file, thus causes no rebuild.

    Returns:
        The groups whose majority depends on a check that has not ended.
    """
    asked = [each for each in group_ids if health[each].why_not is None]
    results = dict[tuple[GroupId, NodeId], bool | None]()

    async def ask(peer: NodeId) -> None:
        with trio.move_on_after(4 * parts.node.timing.election_timeout / 1000), suppress(RaftError):
            async with parts.connect(peer, parts.book.addresses().get(peer, "")) as link:
                for each in (each for each in asked if peer in health[each].healthy):
                    try:
                        results[each, peer] = await link.call("check-database", each)
                    except UnknownMethodError:
                        results[each, peer] = True  # an older release: it suffices that it runs

    async with trio.open_nursery() as nursery:
        for peer in sorted({peer for each in asked for peer in health[each].healthy}):
            nursery.start_soon(ask, peer)
    undecided = set[GroupId]()
    for each in asked:
        before = health[each]
        sound = frozenset(peer for peer in before.healthy if results.get((each, peer)))
        unsound = frozenset(peer for peer in before.healthy if results.get((each, peer)) is False)
        if before.group is None or before.group.has_majority(sound):
            health[each] = attrs.evolve(before, healthy=sound)
        elif before.group.has_majority(before.healthy - unsound):
            undecided.add(each)
        else:
            why_not = f"the database on {name_nodes(unsound)} does not pass its check either"
            health[each] = attrs.evolve(before, healthy=sound, why_not=why_not, unsound=unsound)
    return undecided


def check_database(parts: NodeParts, group_id: Any) -> bool | None:
    """Return whether the local database of a group is sound, or None while it is being checked."""
    if type(group_id) is not int:
        raise ConfigError("the group must be an id")
    return parts.repairs.databases.is_sound(group_id, parts.node.timing.election_timeout / 1000)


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

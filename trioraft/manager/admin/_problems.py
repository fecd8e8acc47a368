"""Collects a node's problems from all sources, for its own status and for its peers.

`find_problems` decides their order, and which of them hide others.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator
from functools import partial

import attrs

from ..._types import NodeId
from ...observe import with_names
from .._parts import NodeParts
from .._peers import PeerStatus
from ..repair._problems import find_repairs
from ._cluster_problems import (
    find_exposure,
    find_lost_groups,
    find_missing_directory,
    find_short_groups,
)
from ._format import Problem, sentence
from ._groups import WARNING_KINDS, find_group_problems
from ._health_checks import describe_disk, disk_state, is_isolated
from ._identity_problems import find_own_rejection, find_peer_conflicts
from ._memory import find_shortage
from ._nodes import describe_unreachable, find_differences
from ._resources import describe_low_space
from ._risk import count_at_risk, describe_dependents


def find_problems(
    parts: NodeParts, peers: dict[NodeId, PeerStatus], *, for_peers: bool = False
) -> Iterator[Problem]:
    """Yield the node's problems, most severe first.

    Args:
        for_peers: omit those that every node finds itself, and those that may still pass. NB: this
            runs once per election timeout on every node, so the rest must be cheap.
    """
    me, disk = parts.node_id, disk_state(parts)
    if disk != "works":
        yield Problem(f"disk-{disk}", *describe_disk(me, disk), is_failure=True)
    if (rejection := find_own_rejection(parts)) is not None:
        yield rejection
        return
    if (reason := parts.joiner.why_not_admitted()) is not None:
        # Its peers and groups are unreachable only for this reason.
        yield Problem("not-admitted", f"Node {me} is not admitted", reason, is_failure=True)
        return
    if (reason := parts.joiner.why_not_reached()) is not None:
        yield Problem("not-reached", f"No member has reached node {me}", reason, is_failure=True)
        return
    yield from find_peer_conflicts(parts)
    replaced = parts.duplicates.with_other_store()
    is_alone = len(peers) > 1 and is_isolated(parts, peers) and not replaced
    if is_alone and not for_peers:
        title = f"Node {me} cannot reach any peer"
        text = (
            "check its network, or start the other nodes. If their disks are permanently lost, see"
            " forced recovery in docs/backup.md"
        )
        yield Problem("alone", title, text, is_failure=True)
    if not for_peers:
        yield from find_lost_groups(parts)
    yield from find_repairs(parts)
    yield from find_group_problems(parts, "groups-stuck", for_peers)
    # With the address, because other nodes show these texts too.
    address = shlex.quote(parts.book.addresses().get(me, "ADDRESS"))
    override = f"`trioraft mark-ready --node {address}`"
    if stopped := parts.hosting.startup.stopped:
        text = (
            f"group {min(stopped)} failed to open or to replay its log after the"
            " start, so /health/ready fails: if this node runs a new release, roll it back. To"
            f" continue without the group, run {override}"
        )
        yield Problem("not-ready", f"Node {me} is not ready", text, is_failure=True)
    elif (unreadable := parts.hosting.startup.unreadable) is not None:
        text = (
            f"its replica of group {unreadable} could not be read from disk, so"
            " /health/ready fails until it is rebuilt: do not stop another node"
            f" (docs/troubleshooting.md). To continue without it, run {override}"
        )
        yield Problem("not-ready", f"Node {me} is not ready", text, is_failure=True)
    if not for_peers:
        at_risk = count_at_risk(parts)
        for node_id, peer in sorted(peers.items()):
            if not peer.live and not is_alone and node_id not in replaced:
                title, text = describe_unreachable(parts, node_id, peer)
                if (dependents := describe_dependents(at_risk, node_id)) is not None:
                    text = f"{dependents} {sentence(text)}"
                yield Problem("node", title, text)
        yield from find_missing_directory(parts)
    yield from _rejected_moves(parts)
    yield from find_short_groups(parts)
    yield from find_group_problems(parts, "groups-impaired", for_peers)
    yield from _node_warnings(parts, for_peers)
    if not for_peers:
        yield from find_differences(parts)
        yield from find_exposure(parts)
    for kind in WARNING_KINDS.values():
        yield from find_group_problems(parts, kind, for_peers)


def _rejected_moves(parts: NodeParts) -> Iterator[Problem]:
    """Report the named groups led here that reject a new member."""
    if rejections := parts.directory.rejections():
        group_id, text = min(rejections.items())
        title = f"A move of group {group_id} is blocked"
        if len(rejections) > 1:
            title, text = f"{len(rejections):,} moves are blocked", f"group {group_id}: {text}"
        yield Problem("move-blocked", title, text)


def _node_warnings(parts: NodeParts, for_peers: bool) -> Iterator[Problem]:
    """Yield the problems that concern the node as a whole."""
    resources = parts.monitor.resources
    if resources.space is not None and resources.space.is_low and not parts.storage.is_full:
        title = f"Node {parts.node_id} is running out of disk space"
        yield Problem("disk-space", title, describe_low_space(resources.space))
    for event in () if parts.certificates is None else parts.certificates.expiring():
        state = "is about to expire" if event.days else "has expired"
        title = f"A certificate of node {parts.node_id} {state}"
        yield Problem("certificate", title, str(event), is_failure=not event.days)
    if (volatility := parts.monitor.volatility) is not None:
        yield Problem("tmpfs", f"Node {parts.node_id} keeps its data in memory", volatility)
    if (shortage := resources.shortage if for_peers else find_shortage()) is not None:
        yield Problem("memory", f"Node {parts.node_id} is running out of memory", shortage)
    for node_id, address in parts.join_requests.waiting().items():
        text = f"it is at {address}. If you expect it, run `trioraft admit {node_id}`"
        yield Problem("node-waiting", f"Node {node_id} is waiting to join", text)


def sorted_and_named(parts: NodeParts, problems: Iterable[Problem]) -> list[Problem]:
    """Put failures first, and finish the wording: a peer quotes it, and may lack the directory."""
    name = partial(with_names, name_of=parts.directory.name_of)
    named = (
        attrs.evolve(each, title=name(each.title), text=name(sentence(each.text)))
        for each in problems
    )
    return sorted(named, key=lambda each: not each.is_failure)


async def share_problems(parts: NodeParts) -> None:
    """Tell the peers the problems that they cannot see themselves, until cancelled."""
    await parts.census.peer_problems.run(partial(_problems_for_peers, parts))


def _problems_for_peers(parts: NodeParts) -> list[Problem]:
    if parts.hosting.is_stopping:
        return []
    return sorted_and_named(parts, find_problems(parts, parts.peer_status(), for_peers=True))

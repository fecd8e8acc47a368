"""Words the problems of named groups and their placement, which every node reports alike."""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from ..._errors import name_nodes
from ..._types import NodeId
from ...observe import group_word
from .._parts import NodeParts
from ..placement._directory import ZONES_VERSION
from ..placement._exposure import Exposure, layout_warnings
from ._census import Fault, LostGroup, ShortGroup
from ._format import Problem

_NAMED: Final = 5
"""The number of groups that a problem's text names."""

TOO_FEW_REPLICAS: Final = "too-few-replicas"

_FAULTS: Final = {
    Fault.UNREACHABLE: ("there is no contact with {}", "start the nodes, or check the network"),
    Fault.FAILED: (
        "the replica has failed on {}",
        "see `trioraft status` there for the cause, such as a class missing from `objects`",
    ),
    Fault.MISSING: (
        "the replica is missing on {}",
        "bring back the data directories, or recover or restore the group (docs/backup.md)",
    ),
    Fault.LEADERLESS: ("it has no leader on {}", "run `trioraft explain` for the group"),
    Fault.UNCONFIRMED: (
        "the replica is not confirmed yet on {}",
        "wait for the start to finish, and check that placement is enabled there",
    ),
}
"""The cause and the next step of each fault, in the order in which to deal with them."""


def find_lost_groups(parts: NodeParts) -> Iterator[Problem]:
    """Report the named groups without a majority."""
    census = parts.census
    if not census.has_directory and (elsewhere := census.lost_elsewhere()):
        node_id, count = next(iter(elsewhere.items()))
        text = f"node {node_id} has the group directory: run `trioraft status` there"
        who = "A named group has" if count == 1 else f"{count:,} named groups have"
        yield Problem("no-majority", f"{who} no majority", text, is_failure=True)
        return
    lost = [census.lost[each] for each in sorted(census.lost)]
    certain = [each for each in lost if each.is_certain]
    if not (groups := certain or lost):
        return
    names, text = [each.name for each in groups], describe_loss(groups[0])
    if len(groups) > 1:
        text = f"they are {_listed([*map(repr, names)])}. For {names[0]!r}, {text}"
    who = f"Group {names[0]!r} has" if len(groups) == 1 else f"{len(groups):,} groups have"
    title = f"{who} no majority" if certain else f"{who} no confirmed majority"
    # A directory replica that is still catching up may list groups that have moved since.
    yield Problem("no-majority", title, text, bool(certain) and census.has_directory)


def describe_loss(group: LostGroup) -> str:
    """Return why a group has no majority, and the next step."""
    nodes = defaultdict[Fault, list[NodeId]](list)
    for node_id, fault in group.faults.items():
        nodes[fault].append(node_id)
    found = [fault for fault in _FAULTS if fault in nodes]
    causes = ", and ".join(_FAULTS[fault][0].format(name_nodes(nodes[fault])) for fault in found)
    return f"it is assigned to {name_nodes(group.nodes)}, but {causes}: {_FAULTS[found[0]][1]}"


def find_short_groups(parts: NodeParts) -> Iterator[Problem]:
    """Report the named groups that have a majority, but fewer replicas than requested."""
    groups = [*parts.census.short.values()]
    if not groups or not parts.census.has_directory:
        return
    first = next((each for each in groups if each.faults), groups[0])
    who, text = f"Group {first.name!r} has", describe_shortfall(parts, first)
    if len(groups) > 1:
        who, names = f"{len(groups):,} groups have", [repr(each.name) for each in groups]
        text = f"they are {_listed(names)}. For {first.name!r}, {text}"
    yield Problem(TOO_FEW_REPLICAS, f"{who} too few replicas", text)


def describe_shortfall(parts: NodeParts, group: ShortGroup) -> str:
    count = f"it has {len(group.nodes) - len(group.faults)} of {group.replicas}"
    if not group.faults:
        word = group_word(group.id, group.name, named_only=True)
        return (
            f"{count}: run `trioraft rebalance`, after adding a node if no other can take it. To"
            f" accept that number, run `trioraft resize-group {word} --replicas {len(group.nodes)}`"
        )
    node_id, fault = next(iter(group.faults.items()))
    nodes = [each for each in group.faults if group.faults[each] is fault]
    cause = _FAULTS[fault][0].format(name_nodes(nodes))
    if fault is Fault.MISSING:
        step = f"if placement does not replace it shortly, restart node {node_id}"
    else:
        address = parts.book.addresses().get(node_id, "ADDRESS")
        step = f"run `trioraft status --node {shlex.quote(address)}` for the cause"
    return f"{count}, because {cause}: {step}"


def find_missing_directory(parts: NodeParts) -> Iterator[Problem]:
    """Report that this node cannot vouch for the named groups."""
    if parts.census.is_enabled and not parts.census.has_directory:
        text = (
            "the state of the named groups is unknown until then. If this lasts, check that a"
            " majority of the directory's voters is running"
        )
        yield Problem("directory", f"Node {parts.node_id} is waiting for the group directory", text)


def find_exposure(parts: NodeParts) -> Iterator[Problem]:
    """Report the groups that a better placement would protect from the loss of a zone or host."""
    advice = (
        "placement moves them once all their members are up. If that does not happen, `trioraft"
        " plan` shows why"
    )
    exposed = parts.census.exposures.find()
    yield from _describe_exposure([each for each in exposed if each.is_avoidable], advice)


def find_notes(parts: NodeParts) -> Iterator[Problem]:
    """Report what the operator has chosen and should know, although nothing is wrong."""
    census = parts.census
    if (directory := census.directory) is None or not census.has_directory:
        return
    for node_id in sorted(directory.decommissioned.keys() & directory.nodes.keys()):
        text = (
            f"named groups still assigned to it: {directory.nodes[node_id]['load']:,}. `trioraft"
            f" decommission {node_id}` returns when it may be stopped, and `--cancel` keeps it"
        )
        yield Problem("decommissioning", f"Node {node_id} is being decommissioned", text)
    if census.has_own_labels and directory.version_in_use < ZONES_VERSION:
        text = "every member of the group directory must run this release: upgrade and start them"
        yield Problem("layout", "Zones and hosts are not in effect yet", text)
    for text in layout_warnings(directory):
        yield Problem("layout", "The layout of the nodes is not safe", text)
    exposed = [each for each in census.exposures.find() if not each.is_avoidable]
    advice = "each needs 3 replicas or more (`trioraft resize-group`), and nodes in 3 {level}s"
    yield from _describe_exposure([each for each in exposed if each.name], advice)
    advice = "placement does not move groups of add_group: spread their voters over 3 {level}s"
    yield from _describe_exposure([each for each in exposed if not each.name], advice)


def _describe_exposure(exposed: Sequence[Exposure], advice: str) -> Iterator[Problem]:
    for level in ("zone", "host"):
        found = [
            f"{each.name or each.group!r} ({level} {each.label})"
            for each in exposed
            if each.level == level
        ]
        if found:
            who = "1 group" if len(found) == 1 else f"{len(found):,} groups"
            text = f"at risk: {_listed(found)}. Next step: {advice.format(level=level)}"
            yield Problem("exposed", f"{who} would not survive the loss of one {level}", text)


def _listed(names: Sequence[str]) -> str:
    """List the first few names."""
    more = f" and {len(names) - _NAMED:,} more" if len(names) > _NAMED else ""
    return ", ".join(names[:_NAMED]) + more

"""Finds the groups that the loss of one zone or host would stop. Reads the directory only."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import cache
from typing import NamedTuple

from ..._errors import name_nodes
from ..._types import DIRECTORY, GroupId, NodeId
from ._directory import Directory, joiners
from ._layout import Layout, Level


class Exposure(NamedTuple):
    """A group that would lose its majority with one zone or host."""

    group: GroupId
    name: str
    level: Level
    label: str
    """The name of the zone or host."""
    is_avoidable: bool
    """Whether the registered nodes, once live and with capacity, allow a safe placement."""


def exposed_groups(directory: Directory, voters: Collection[NodeId] = ()) -> list[Exposure]:
    """Return at most one zone and one host per group. Without labels, the list is empty.

    A moving group is listed if its members before or after the move are exposed.

    Args:
        voters: the voters of the directory's own group, which is then checked too.
    """
    layout = Layout(directory.locations)
    if not layout.has_labels:
        return []
    weak_points, staying = cache(layout.weak_points), directory.nodes.keys() - directory.draining()

    @cache
    def unavoidable(class_name: str | None, size: int) -> Collection[Level]:
        fit = [n for n in staying if class_name in (None, *directory.nodes[n]["classes"])]
        best = layout.pick((), fit, size, int)
        return layout.weak_points(best) if len(best) == size else ("zone", "host")

    def sets() -> Iterator[tuple[GroupId, str, str | None, frozenset[NodeId]]]:
        yield DIRECTORY, "directory", None, frozenset(voters)
        for group_id, row in directory.groups.items():
            nodes = frozenset(row["nodes"])
            yield group_id, row["name"], row["class_name"], nodes
            if (change := directory.changing.get(group_id)) is not None:
                before = nodes.difference(joiners(change))
                before |= frozenset(() if change["out"] is None else [change["out"]])
                yield group_id, row["name"], row["class_name"], before

    found = dict[tuple[GroupId, Level], Exposure]()
    for group_id, name, class_name, nodes in sets():
        for level, label in weak_points(nodes).items():
            is_avoidable = level not in unavoidable(class_name, len(nodes))
            exposure = Exposure(group_id, name, level, label, is_avoidable)
            found.setdefault((group_id, level), exposure)
    return list(found.values())


def layout_warnings(directory: Directory) -> list[str]:
    """Describe the faults of the layout that no move can repair. Without labels, there are none."""
    staying = sorted(directory.locations.keys() - directory.draining())
    layout, warnings = Layout(directory.locations), list[str]()
    levels: tuple[Level, Level] = ("zone", "host")
    for level in levels:
        labels = {node_id: directory.locations[node_id][level] for node_id in staying}
        names = sorted({label for label in labels.values() if label})
        missing = [node_id for node_id, label in labels.items() if not label]
        if names and missing:
            warnings.append(
                f"`{level}` is set on some nodes, but not on {name_nodes(missing)}: placement"
                f" assumes that they share no {level} with any other. Set it on every node"
            )
        elif len(names) == 2 and layout.count_zones(staying) <= 2:
            hosts = {(at["zone"], at["host"]) for at in map(directory.locations.get, staying) if at}
            if level == "zone" or len(hosts) == 2:
                warnings.append(
                    f"two {level}s ({names[0]} and {names[1]}) cannot be made safe: one of them"
                    " holds at least half of each group's voters, so its loss stops the group."
                    f" Add a node in a third {level}"
                )
    return warnings

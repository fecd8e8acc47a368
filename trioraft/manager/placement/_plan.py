"""Which groups should move to which nodes, and why: a function of the directory and of the nodes
that are heard. It changes nothing, so a plan can be looked at first.

The reasons for a move, in the order in which moves are planned:

1. A member is gone: silent for `replace_after`, or to be left out. If no other node can take the
   place of one that is to be left out, the group goes on with one member fewer, as long as a
   majority of `replicas` is left.
2. A member does not have the class of the group, or the group has fewer members than it should
   have.
3. A node has at least two groups more than another one that could take one of them.

Only the first reason counts by itself. The others count when an operator asks for it
(`Directory.is_balancing`).

A group moves only while most of its members are heard. Otherwise it cannot change its members, and
what is left of it must not be touched.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator

import attrs

from ..._types import GroupId, NodeId
from ._directory import Directory, GroupRow, choose


@attrs.frozen(kw_only=True)
class PlannedMove:
    """A member of a group that is to be replaced, added or left out."""

    group: GroupId
    name: str
    out: NodeId | None
    """The node that leaves the group. None: the group gets one member more."""
    into: NodeId | None
    """The node that joins it. None: no other node can take the place."""
    reason: str


class Planner:
    """Makes one plan. Each move counts on those before it."""

    def __init__(
        self,
        directory: Directory,
        live: Collection[NodeId],
        *,
        leaving: Collection[NodeId],
        gone: Collection[NodeId] = (),
    ) -> None:
        """
        Args:
            live: the nodes that are heard.
            leaving: nodes that should have no groups.
            gone: nodes that have been silent for so long that they are to be replaced.
        """
        self._directory, self._live, self._leaving = directory, frozenset(live), leaving
        self._gone = dict.fromkeys(gone, "it has been silent for too long")
        self._gone |= dict.fromkeys(leaving, "it is to be left out")
        self._nodes = {node_id: row.copy() for node_id, row in directory.nodes.items()}
        self._members = dict[GroupId, set[NodeId]]()  # of groups that the plan has changed

    def moves(self, *, is_balancing: bool) -> Iterator[PlannedMove]:
        """Yield the moves in the order in which they should be made."""
        if not is_balancing and not self._gone:
            return
        for group_id, row in self._directory.groups.items():
            change = self._directory.changing.get(group_id)
            if change is None:
                yield from self._repair(group_id, row, row["nodes"], is_balancing=is_balancing)
            elif (into := change["into"]) in self._gone and into not in self._live:
                yield from self._repair(group_id, row, [into], is_balancing=False)
        if is_balancing:
            yield from self._balance()

    def _repair(
        self, group_id: GroupId, row: GroupRow, nodes: Collection[NodeId], *, is_balancing: bool
    ) -> Iterator[PlannedMove]:
        """Replace those of a group's `nodes` that should leave it, and fill it up."""
        kind = row["class_name"]
        for out in nodes:
            members = self._members_of(group_id)
            if not self._has_majority(members):
                return
            reason = self._gone.get(out)
            if reason is None and is_balancing and kind not in self._nodes[out]["classes"]:
                reason = f"it does not name {kind} in its `objects`"
            if reason is None:
                continue
            into = next(iter(self._choose(group_id, kind)), None)
            rest = members - {out}
            if into is None and not (
                out in self._leaving
                and len(rest) > row["replicas"] // 2
                and self._has_majority(rest)
            ):
                continue
            yield self._move(group_id, out, into, f"node {out} leaves: {reason}")
        while is_balancing and len(members := self._members_of(group_id)) < row["replicas"]:
            into = next(iter(self._choose(group_id, kind)), None)
            if into is None or not self._has_majority(members):
                return
            count = f"{len(members)} of {row['replicas']} replicas"
            yield self._move(group_id, None, into, f"the group has {count}")

    def _balance(self) -> Iterator[PlannedMove]:
        """Move groups from the fullest nodes to the emptiest ones."""
        groups = defaultdict[NodeId, list[GroupId]](list)
        for group_id in self._directory.groups:
            members = self._members_of(group_id)
            if group_id not in self._directory.changing and self._has_majority(members):
                for node_id in members:
                    groups[node_id].append(group_id)
        while (found := self._find_uneven(groups)) is not None:
            group_id, out, into = found
            counts = self._nodes[out]["load"], self._nodes[into]["load"]
            groups[out].remove(group_id)
            groups[into].append(group_id)
            reason = f"node {out} has {counts[0]} groups, node {into} has {counts[1]}"
            yield self._move(group_id, out, into, reason)

    def _find_uneven(
        self, groups: dict[NodeId, list[GroupId]]
    ) -> tuple[GroupId, NodeId, NodeId] | None:
        """Return a group that should move, from where, and to where."""
        loads = {node_id: row["load"] for node_id, row in self._nodes.items()}
        order = sorted(self._live & loads.keys(), key=lambda node_id: (loads[node_id], node_id))
        for out in reversed(order):
            for into in order:
                if loads[out] - loads[into] < 2:
                    break
                for group_id in groups[out]:
                    kind = self._directory.groups[group_id]["class_name"]
                    if into in self._choose(group_id, kind, among={into}):
                        return group_id, out, into
        return None

    def _choose(
        self, group_id: GroupId, class_name: str, among: Collection[NodeId] | None = None
    ) -> list[NodeId]:
        """Return the node that should take a group; none if no node can."""
        taken = self._members_of(group_id) | self._gone.keys()
        live = self._live if among is None else among
        return choose(self._nodes, class_name, live, 1, taken)

    def _members_of(self, group_id: GroupId) -> set[NodeId]:
        return self._members.get(group_id) or {*self._directory.groups[group_id]["nodes"]}

    def _has_majority(self, members: Collection[NodeId]) -> bool:
        return 2 * sum(node_id in self._live for node_id in members) > len(members)

    def _move(
        self, group_id: GroupId, out: NodeId | None, into: NodeId | None, reason: str
    ) -> PlannedMove:
        members = self._members[group_id] = self._members_of(group_id)
        if out is not None:
            members.discard(out)
            self._nodes[out]["load"] -= 1
        if into is not None:
            members.add(into)
            self._nodes[into]["load"] += 1
        name = self._directory.groups[group_id]["name"]
        return PlannedMove(group=group_id, name=name, out=out, into=into, reason=reason)

"""Plans replica moves from the directory and the set of live nodes. Planning has no side effects,
so a plan can be previewed.

Moves are planned for these reasons, in this order:

1. A member has been unreachable for `replace_after`, or is being drained. If nothing can replace a
   drained node, the group shrinks, provided that a majority of `replicas` remains.
2. A member lacks the group's class, or the group has fewer members than requested.
3. A node has at least two more groups than another node that could host one of them.

Only the first reason triggers moves automatically. The others apply during a rebalance
(`Directory.is_balancing`).

A group moves only while a majority of its members is live. Otherwise it cannot change its
membership, and its remaining replicas must be left alone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator

from ..._types import GroupId, NodeId
from ...client import PlannedMove
from ._directory import Directory, GroupRow, choose


class Planner:
    """Builds one plan. Each move assumes that the earlier ones have been made."""

    def __init__(
        self,
        directory: Directory,
        live: Collection[NodeId],
        *,
        leaving: Collection[NodeId],
        gone: Collection[NodeId] = (),
    ) -> None:
        """Prepare a plan.

        Args:
            live: the reachable nodes.
            leaving: nodes to drain.
            gone: nodes that have been unreachable long enough to be replaced.
        """
        self._directory, self._live, self._leaving = directory, frozenset(live), leaving
        self._gone = dict.fromkeys(gone, "it has been unreachable for too long")
        self._gone |= dict.fromkeys(leaving, "it is being drained")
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
        """Replace any of `nodes` that should leave the group, and add missing members."""
        kind = row["class_name"]
        for out in nodes:
            members = self._members_of(group_id)
            if not self._has_majority(members):
                return
            reason = self._gone.get(out)
            if reason is None and is_balancing and kind not in self._nodes[out]["classes"]:
                reason = f"it does not list {kind} in its `objects`"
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
        """Move groups from the most loaded nodes to the least loaded ones."""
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
        """Return the next balancing move as ``(group, source, target)``, if there is one."""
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
        """Return the best new node for a group, as a list of one or none."""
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

"""Plans replica moves from the directory and the set of live nodes. Planning has no side effects,
so a plan can be previewed.

Moves are planned for these reasons, in this order:

1. A member has been unreachable for `replace_after`, or is being drained or decommissioned. If
   nothing can replace a drained node, the group shrinks, provided that a majority of `replicas`
   remains. Unless it is forced, a decommission neither shrinks a group nor raises its skew.
2. A member lacks the group's class, or the group has fewer or more members than requested.
3. Replacing a member lowers the group's skew (`_layout`), and all its members are live.
4. A node has at least two more groups than another node that could host one of them without
   raising that group's skew.

Reasons 1 and 3 trigger moves automatically. The others apply during a rebalance
(`Directory.is_balancing`). Each move for reason 3 or 4 lowers (skew, sum of squared loads), so
balancing ends, and no move undoes another.

A move replaces a member in one joint consensus, and a group's missing members join together, as
its surplus members leave together. The only voter sets on the way are those before and after.

A group moves only while a majority of its members is live. Otherwise it cannot change its
membership, and its remaining replicas must be left alone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from functools import cache

from ..._types import GroupId, NodeId
from ...client import PlannedMove
from ._directory import Directory, GroupRow, joiners, preference, suitable, why_unfit
from ._layout import Layout, has_majority


class Planner:
    """Builds one plan. Each move assumes that the earlier ones have been made."""

    def __init__(
        self,
        directory: Directory,
        live: Collection[NodeId],
        *,
        leaving: Collection[NodeId],
        gone: Collection[NodeId] = (),
        decommissioned: Mapping[NodeId, bool] | None = None,
    ) -> None:
        """Prepare a plan.

        Args:
            live: the reachable nodes.
            leaving: nodes to drain.
            gone: nodes that have been unreachable long enough to be replaced.
            decommissioned: overrides `Directory.decommissioned`, to preview a decommission.
        """
        marks = directory.decommissioned if decommissioned is None else decommissioned
        self._marks = {node_id: marks[node_id] for node_id in marks.keys() & directory.nodes.keys()}
        self._directory, self._live = directory, frozenset(live)
        self._leaving = {*leaving, *self._marks}
        self._gone = dict.fromkeys(gone, "it has been unreachable for too long")
        self._gone |= dict.fromkeys(leaving, "it is being drained")
        self._gone |= dict.fromkeys(self._marks, "it is being decommissioned")
        self._careful = {node_id for node_id, force in self._marks.items() if not force} - {*gone}
        """Nodes that may leave a group only if its skew does not rise."""
        self._targets = self._live - self._gone.keys() - directory.unlocated()
        self._layout = Layout(directory.locations)
        self._skew = cache(self._layout.skew)
        self._nodes = {node_id: row.copy() for node_id, row in directory.nodes.items()}
        self._members = dict[GroupId, frozenset[NodeId]]()  # of groups that the plan has changed
        self._spread_out = set[tuple[frozenset[NodeId], frozenset[NodeId]]]()
        """Pairs of members and candidates for which no swap lowers the skew."""

    def moves(self, *, is_balancing: bool) -> Iterator[PlannedMove]:
        """Yield the moves in the order in which they should be made."""
        if not (is_balancing or self._gone or self._layout.has_labels):
            return
        is_done = False
        while not is_done:  # a move may free the capacity that an earlier group lacked
            is_done = True
            for move in self._round(is_balancing=is_balancing):
                is_done = False
                yield move

    def stuck(self) -> Iterator[tuple[GroupId, NodeId, str]]:
        """Yield ``(group, node, reason)`` for each replica that the plan leaves on a drained node.

        Exhaust `moves` first. Groups that are changing are omitted: they are planned afterwards.
        """
        for group_id, row in self._directory.groups.items():
            if group_id not in self._directory.changing:
                for node_id in sorted(self._members_of(group_id) & self._leaving):
                    yield group_id, node_id, self._why_stuck(group_id, row)

    def _why_stuck(self, group_id: GroupId, row: GroupRow) -> str:
        members = self._members_of(group_id)
        if not self._has_majority(members):
            return f"only {len(members & self._live)} of its {len(members)} replicas are live"
        others = {node_id: each for node_id, each in self._nodes.items() if node_id not in members}
        if not others:
            return "every node has one of its replicas already"
        live = self._live - self._directory.unlocated()
        unfit = others.keys() - self._candidates(group_id)
        why = why_unfit({n: others[n] for n in unfit}, row["class_name"], live, self._gone)
        if len(unfit) == len(others):
            return f"no other node can take it: {why}"
        text = "any move would put more of its replicas in one zone or on one host"
        return f"{text} ({why})" if unfit else text

    def _round(self, *, is_balancing: bool) -> Iterator[PlannedMove]:
        groups, changing = self._directory.groups, self._directory.changing
        for group_id, row in groups.items() if is_balancing or self._gone else ():
            if group_id not in changing:
                yield from self._repair(group_id, row, is_balancing=is_balancing)
            elif group_id not in self._members:
                yield from self._replace_joiner(group_id)
        settled = [group_id for group_id in groups if group_id not in changing]
        if self._layout.has_labels:
            for group_id in settled:
                yield from self._spread(group_id)
        if is_balancing:
            yield from self._balance(settled)

    def _replace_joiner(self, group_id: GroupId) -> Iterator[PlannedMove]:
        """Replace a node that died while it joined a group."""
        members = self._members_of(group_id)
        for out in joiners(self._directory.changing[group_id]):
            if out in self._gone and out not in self._live and self._has_majority(members):
                into = next(iter(self._pick(group_id, members - {out}, 1)), None)
                if into is not None or self._may_shrink(group_id, out):
                    yield self._move(group_id, out, into, f"node {out} leaves: {self._gone[out]}")
                    return

    def _repair(
        self, group_id: GroupId, row: GroupRow, *, is_balancing: bool
    ) -> Iterator[PlannedMove]:
        """Replace the members that should leave the group, and add missing ones."""
        yield from self._trim(group_id, row, is_balancing=is_balancing)
        while self._has_majority(members := self._members_of(group_id)):
            reasons = {out: self._gone[out] for out in members if out in self._gone}
            for out in members - reasons.keys() if is_balancing else ():
                if row["class_name"] not in self._nodes[out]["classes"]:
                    reasons[out] = f"it does not list {row['class_name']} in its `objects`"
            if (found := self._find_exit(group_id, reasons)) is None:
                break
            out, into = found
            yield self._move(group_id, out, into, f"node {out} leaves: {reasons[out]}")
        if is_balancing and len(members) < row["replicas"] and self._has_majority(members):
            missing, rank = row["replicas"] - len(members), preference(self._nodes, group_id)
            added = self._layout.extend(members, self._candidates(group_id), missing, rank)
            for number, into in enumerate(added, len(members)):
                count = f"{number} of {row['replicas']} replicas"
                yield self._move(group_id, None, into, f"the group has {count}")

    def _trim(
        self, group_id: GroupId, row: GroupRow, *, is_balancing: bool
    ) -> Iterator[PlannedMove]:
        """Remove surplus members in a rebalance, or once one of the members has to leave."""
        members, count = self._members_of(group_id), row["replicas"]
        is_due = is_balancing or not members.isdisjoint(self._gone)
        if len(members) <= count or not is_due or not self._has_majority(members):
            return
        live, rank = members & self._live, preference(self._nodes, group_id)
        able = {each for each in live if row["class_name"] in self._nodes[each]["classes"]}
        able.difference_update(row["unbegun"])
        fit = able - self._gone.keys()
        tiers = fit | (able & self._careful), able, live, members
        kept = self._layout.keep(tiers, count, lambda each: (each not in fit, rank(each)))
        for out in sorted(members - kept):
            yield self._move(
                group_id, out, None, f"the group has {len(members)} of {count} replicas"
            )

    def _find_exit(
        self, group_id: GroupId, outs: Collection[NodeId]
    ) -> tuple[NodeId, NodeId | None] | None:
        """Return one of `outs` that can leave, and its replacement if there is one."""
        members, swaps = self._members_of(group_id), []
        order = sorted(outs, key=lambda out: (out in self._live, out))  # the dead leave first
        for out in order:
            for into in self._pick(group_id, members - {out}, 1):
                skew = self._skew(members - {out} | {into})
                if out not in self._careful or skew <= self._skew(members):
                    swaps.append(((out in self._live, skew), out, into))
        if swaps:
            return min(swaps)[1:]
        return next(((out, None) for out in order if self._may_shrink(group_id, out)), None)

    def _may_shrink(self, group_id: GroupId, out: NodeId) -> bool:
        rest = self._members_of(group_id) - {out}
        keeps_enough = len(rest) > self._directory.groups[group_id]["replicas"] // 2
        is_allowed = self._marks.get(out, out in self._leaving and keeps_enough)
        return is_allowed and self._has_majority(rest)

    def _spread(self, group_id: GroupId) -> Iterator[PlannedMove]:
        """Lower a group's skew as far as the live nodes allow."""
        rank = preference(self._nodes, group_id)
        while (members := self._members_of(group_id)) <= self._live:
            skew = self._skew(members)
            if len(skew[1]) == len(members):  # one per zone
                return
            candidates = self._candidates(group_id)
            if (members, candidates) in self._spread_out:
                return
            outs = sorted(members, key=rank, reverse=True)
            swap = self._layout.best_swap(members, outs, candidates, rank)
            if swap is None or swap[0] >= skew:
                self._spread_out.add((members, candidates))
                return
            _, out, into = swap
            yield self._move(group_id, out, into, "it spreads the group over zones and hosts")

    def _balance(self, settled: Collection[GroupId]) -> Iterator[PlannedMove]:
        """Move groups from the most loaded nodes to the least loaded ones."""
        groups = defaultdict[NodeId, list[GroupId]](list)
        for group_id in settled:
            if self._has_majority(members := self._members_of(group_id)):
                for node_id in members:
                    groups[node_id].append(group_id)
        # Scanning a pair in vain costs a pass over its groups. The next round scans it again.
        in_vain = set[tuple[NodeId, NodeId]]()
        while (found := self._find_uneven(groups, in_vain)) is not None:
            group_id, out, into = found
            counts = self._nodes[out]["load"], self._nodes[into]["load"]
            groups[out].remove(group_id)
            groups[into].append(group_id)
            reason = f"node {out} has {counts[0]} groups, node {into} has {counts[1]}"
            yield self._move(group_id, out, into, reason)

    def _find_uneven(
        self, groups: dict[NodeId, list[GroupId]], in_vain: set[tuple[NodeId, NodeId]]
    ) -> tuple[GroupId, NodeId, NodeId] | None:
        """Return the next balancing move as ``(group, source, target)``, if there is one."""
        loads = {node_id: row["load"] for node_id, row in self._nodes.items()}
        order = sorted(self._live & loads.keys(), key=lambda node_id: (loads[node_id], node_id))
        for out in reversed(order):
            for into in order:
                if loads[out] - loads[into] < 2:
                    break
                if (out, into) in in_vain:
                    continue
                for group_id in groups[out]:
                    members = self._members_of(group_id)
                    if (
                        into not in members
                        and self._skew(members - {out} | {into}) <= self._skew(members)
                        and into in self._candidates(group_id)
                    ):
                        return group_id, out, into
                in_vain.add((out, into))
        return None

    def _candidates(self, group_id: GroupId) -> frozenset[NodeId]:
        """Return the nodes that could join a group."""
        kind = self._directory.groups[group_id]["class_name"]
        return frozenset(suitable(self._nodes, kind, self._targets, self._members_of(group_id)))

    def _pick(self, group_id: GroupId, staying: Collection[NodeId], count: int) -> list[NodeId]:
        rank = preference(self._nodes, group_id)
        return self._layout.pick(staying, self._candidates(group_id), count, rank)

    def _members_of(self, group_id: GroupId) -> frozenset[NodeId]:
        return self._members.get(group_id) or frozenset(self._directory.groups[group_id]["nodes"])

    def _has_majority(self, members: Collection[NodeId]) -> bool:
        return has_majority(members, self._live)

    def _move(
        self, group_id: GroupId, out: NodeId | None, into: NodeId | None, reason: str
    ) -> PlannedMove:
        members = self._members_of(group_id)
        if out is not None:
            members -= {out}
            self._nodes[out]["load"] -= 1
        if into is not None:
            members |= {into}
            self._nodes[into]["load"] += 1
        self._members[group_id] = members
        name = self._directory.groups[group_id]["name"]
        return PlannedMove(group=group_id, name=name, out=out, into=into, reason=reason)

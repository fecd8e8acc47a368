"""Chooses the voters of the directory's own group, by the rules that `_plan` has for the others."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from ..._types import NodeId
from ._directory import Directory
from ._layout import Layout

_VOTERS_MIN: Final = 3
"""The directory grows to this many voters once there are enough nodes, so that a cluster that
started with one node can survive losing it.
"""


def choose_voters(
    directory: Directory,
    voters: frozenset[NodeId],
    wanted: int,
    *,
    leader: NodeId,
    live: Collection[NodeId],
    unfit: Collection[NodeId],
    former: Collection[NodeId] = (),
) -> frozenset[NodeId]:
    """Return the voters after the next membership change, or `voters` if none is due.

    Args:
        wanted: the configured number of voters, which `Directory.voter_count` overrides.
        unfit: nodes that are being drained or decommissioned, or are presumed dead.
        former: nodes with a new replica, whose previous one must be removed first.
    """
    layout = Layout(directory.locations)
    fit = {*live}.difference(unfit, former, voters, directory.unlocated())
    if directory.voter_count:
        wanted = directory.voter_count
    elif wanted < _VOTERS_MIN <= len(voters.difference(unfit, former)) + len(fit):
        wanted = _VOTERS_MIN

    def without(outs: Collection[NodeId]) -> frozenset[NodeId]:
        kept = voters.difference(outs)
        return kept.union(layout.extend(kept, fit, wanted - len(kept), int))

    careful = {each for each in voters if directory.decommissioned.get(each) is False}
    outs = {*unfit, *former}
    if 0 < directory.voter_count < len(voters):
        able = voters.intersection(live).difference(former)
        tiers = able - (outs - careful), able
        if len(able) >= wanted:  # otherwise it would go below the count
            return layout.keep(tiers, wanted, lambda each: (each in outs, each != leader, each))
    chosen = without(outs)
    if len(chosen) < len(voters) or (
        len(chosen) == len(voters) and layout.skew(chosen) > layout.skew(voters)
    ):
        chosen = without(outs - careful.intersection(live).difference(former))
    if 2 * len(chosen.intersection(live)) <= len(chosen):
        return voters.difference(former) or voters
    if chosen == voters and voters.issubset(live):
        order = sorted(voters, key=lambda each: (each == leader, -each))  # spare an election
        swap = layout.best_swap(voters, order, fit, int)
        if swap is not None and swap[0] < layout.skew(voters):
            return voters - {swap[1]} | {swap[2]}
    return chosen

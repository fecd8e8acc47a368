"""Zones and hosts: how evenly a set of voters is spread over them, and which loss would stop it.

A host lies within one zone, so the same host name in two zones means two hosts. A node without a
host is its own host, and a host without a zone is its own zone. Without any labels, all sets of one
size therefore have the same skew.

Skew is a convex function of the counts in nested sets. For such a function, adding the best node
one at a time finds a minimum, and a set that no single swap improves is a minimum.

NB: `Directory.create` calls `Layout.pick` inside a command, so a change to what it returns needs a
new version of the directory.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Literal, TypeAlias, TypedDict

from ..._types import NodeId


class Location(TypedDict):
    """A node's labels, from its `PlacementConfig`."""

    zone: str | None
    host: str | None


Level: TypeAlias = Literal["zone", "host"]

Skew: TypeAlias = tuple[int, list[int], list[int]]
"""Compares sets of the same size; lower is better. It has the number of voters that exceed what
their host may hold, then the counts per zone and per host, each in descending order. The first item
matters only where the zones cannot be made safe: the hosts still may.
"""

_Domain: TypeAlias = tuple[str | None, str | None, NodeId | None]
"""A zone or host, as ``(zone, host, node)`` with None for what does not identify it."""


def has_majority(members: Collection[NodeId], live: Collection[NodeId]) -> bool:
    return 2 * sum(node_id in live for node_id in members) > len(members)


def tolerated(voters: int) -> int:
    """Return how many voters a group of this size can lose."""
    return (voters - 1) // 2


class Layout:
    """The zones and hosts of the nodes."""

    def __init__(self, locations: Mapping[NodeId, Location]) -> None:
        # While zones are rolled out, one process of a host may have the label before the others.
        zones = {at["host"]: at["zone"] for _, at in sorted(locations.items()) if at["zone"]}
        self._domains = dict[NodeId, tuple[_Domain, _Domain]]()
        for node_id, at in locations.items():
            zone, host = at["zone"] or (at["host"] and zones.get(at["host"])), at["host"]
            if zone or host:
                inner = (zone, host, None if host else node_id)
                self._domains[node_id] = (zone, None, None) if zone else inner, inner

    @property
    def has_labels(self) -> bool:
        """Whether any node has a zone or host."""
        return bool(self._domains)

    def _of(self, node_id: NodeId) -> tuple[_Domain, _Domain]:
        return self._domains.get(node_id) or ((None, None, node_id), (None, None, node_id))

    def _count(self, nodes: Iterable[NodeId]) -> tuple[Counter[_Domain], Counter[_Domain]]:
        domains = [self._of(node_id) for node_id in sorted(nodes)]
        return Counter(zone for zone, _ in domains), Counter(host for _, host in domains)

    def count_zones(self, nodes: Iterable[NodeId]) -> int:
        """Return the number of zones that these nodes are in."""
        return len({self._of(node_id)[0] for node_id in nodes})

    def skew(self, voters: Collection[NodeId]) -> Skew:
        """Return how unevenly the voters are spread."""
        zones, hosts = self._count(voters)
        limit = tolerated(len(voters))
        excess = sum(max(0, count - limit) for count in hosts.values())
        return excess, sorted(zones.values(), reverse=True), sorted(hosts.values(), reverse=True)

    def weak_points(self, voters: Collection[NodeId]) -> dict[Level, str]:
        """Return a named zone and a named host whose loss would leave no majority, if any."""
        zones, hosts = self._count(voters)
        limit, found = tolerated(len(voters)), dict[Level, str]()
        for (zone, _, _), count in zones.most_common():
            if zone and count > limit:
                found.setdefault("zone", zone)
        for (_, host, _), count in hosts.most_common():
            if host and count > limit:
                found.setdefault("host", host)
        return found

    def pick(
        self,
        staying: Collection[NodeId],
        candidates: Iterable[NodeId],
        count: int,
        rank: Callable[[NodeId], Any],
    ) -> list[NodeId]:
        """Return up to `count` candidates that give the least skew together with `staying`.

        Args:
            rank: orders candidates of equal skew, lowest first.
        """
        left, picked = sorted({*candidates}.difference(staying), key=rank), list[NodeId]()
        count = min(count, len(left))
        zones, hosts = self._count(staying)
        limit = tolerated(len(staying) + count)

        def crowding(node_id: NodeId) -> tuple[bool, int, int]:
            zone, host = self._of(node_id)
            return hosts[host] >= limit, zones[zone], hosts[host]

        for _ in range(count):
            best = min(left, key=crowding)
            left.remove(best)
            picked.append(best)
            zone, host = self._of(best)
            zones[zone] += 1
            hosts[host] += 1
        return picked

    def extend(
        self,
        voters: Collection[NodeId],
        candidates: Collection[NodeId],
        missing: int,
        rank: Callable[[NodeId], Any],
    ) -> list[NodeId]:
        """Like `pick`, but a group does not give up its safety for only some of `missing`."""
        added = self.pick(voters, candidates, missing, rank)
        while (
            voters
            and 0 < len(added) < missing
            and self.weak_points({*voters, *added}).keys() - self.weak_points(voters).keys()
        ):
            added = self.pick(voters, candidates, len(added) - 1, rank)
        return added

    def keep(
        self, tiers: Iterable[Collection[NodeId]], count: int, rank: Callable[[NodeId], Any]
    ) -> frozenset[NodeId]:
        """Return up to `count` nodes with the least skew, using up each tier before the next."""
        kept = frozenset[NodeId]()
        for tier in tiers:
            kept = kept.union(self.pick(kept, tier, count - len(kept), rank))
        return kept

    def best_swap(
        self,
        voters: Collection[NodeId],
        outs: Iterable[NodeId],
        candidates: Collection[NodeId],
        rank: Callable[[NodeId], Any],
    ) -> tuple[Skew, NodeId, NodeId] | None:
        """Return the replacement of one of `outs` that leaves the least skew, as ``(skew, out,
        into)``. Among equals, the first of `outs` leaves. Return None if there is no candidate.
        """
        swaps = [
            (self.skew({*voters, into} - {out}), out, into)
            for out in outs
            for into in self.pick({*voters} - {out}, candidates, 1, rank)
        ]
        return min(swaps, key=lambda swap: swap[0], default=None)

"""Clients of a simulated cluster, with an in-memory network and virtual time."""

from __future__ import annotations

import itertools
from decimal import Decimal
from typing import Any

import trio

import trioraft
from tests.support.manager.cluster import Cluster, address_of
from trioraft.objects import Map


def connect(cluster: Cluster, *node_ids: int, **options: Any) -> Any:
    """Connect to a cluster through the given nodes, or through all of them by default."""
    addresses = [address_of(node_id) for node_id in node_ids or cluster.node_ids]
    return trioraft.connect(
        addresses, **{"cluster_id": "sim", "network": cluster.network, **options}
    )


class Balancer:
    """The network as a client sees it from outside: only one address works, and each connection to
    it goes to the next of `node_ids`.
    """

    def __init__(self, cluster: Cluster, *node_ids: int) -> None:
        self.network, self.order, self.dials = cluster.network, itertools.cycle(node_ids), 0

    async def dial_client(self, address: str) -> Any:
        if address != "balancer:1":
            await trio.sleep_forever()
        self.dials += 1
        return await self.network.dial_client(address_of(next(self.order)))

    def connect(self, **options: Any) -> Any:
        return trioraft.connect(["balancer:1"], cluster_id="sim", network=self, **options)


def with_maps(_node_id: int) -> trioraft.PlacementConfig:
    return trioraft.PlacementConfig(objects=[Map, Till], directory=[1, 2, 3])


class ClosedError(Exception):
    pass


class Till(trioraft.Replicated):
    declared_errors = (ClosedError,)

    def __init__(self) -> None:
        self.total = 0

    @trioraft.command
    def add(self, amount: int) -> int:
        if amount < 0:
            raise ClosedError("no refunds")
        self.total += amount
        return self.total

    @trioraft.query
    def pair(self) -> tuple[int, Decimal]:
        return self.total, Decimal("1.10")

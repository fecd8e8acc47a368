"""Clients of a simulated cluster, with an in-memory network and virtual time."""

from __future__ import annotations

from typing import Any

import trioraft

from ..manager.cluster import Cluster, address_of


def connect(cluster: Cluster, *node_ids: int, **options: Any) -> Any:
    """Connect to a cluster through the given nodes, or through all of them by default."""
    addresses = [address_of(node_id) for node_id in node_ids or cluster.node_ids]
    return trioraft.connect(
        addresses, **{"cluster_id": "sim", "network": cluster.network, **options}
    )

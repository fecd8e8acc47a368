"""Replicas that diverge, and the events that report it."""

from __future__ import annotations

from typing import Any

from tests.support.manager.cluster import Cluster
from trioraft import ApplyContext, StateMachine


def account_of(cluster: Cluster, node_id: int) -> Any:
    return cluster.nodes[node_id].machines[1]


def told(cluster: Cluster, kind: type) -> dict[int, list[Any]]:
    """Return the events of one type, by node id."""
    return {
        node_id: node.events.of(kind)
        for node_id, node in cluster.nodes.items()
        if node.events.of(kind)
    }


class Tables(StateMachine):
    """A custom state machine that defines its own digest."""

    def __init__(self) -> None:
        self.tables: dict[str, int] = {"a": 0, "b": 0}
        self.trouble: Exception | None = None

    def apply(self, command: str, context: ApplyContext) -> int:
        self.tables[command] += 1
        return self.tables[command]

    def query(self, query: str) -> int:
        return self.tables[query]

    def digest(self) -> Any:
        if self.trouble is not None:
            raise self.trouble
        tables = self.tables.copy()
        return lambda: {name: str(value).encode() for name, value in tables.items()}

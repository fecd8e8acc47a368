"""A counter class, and a cluster that hosts it for clients."""

from __future__ import annotations

from typing import Any, ClassVar

from tests.support.manager.cluster import Cluster, running_cluster
from trioraft import Replicated, command, query


class Empty(Exception):
    """The tally is empty."""


class Tally(Replicated):
    """Records values in order, and returns the position of each."""

    declared_errors: ClassVar[tuple[type[Exception], ...]] = (Empty,)

    def __init__(self) -> None:
        self.commands: list[Any] = []

    @command
    def put(self, value: Any) -> int:
        self.commands.append(value)
        return len(self.commands)

    @command
    def take(self) -> Any:
        if not self.commands:
            raise Empty("nothing is left")
        return self.commands.pop()

    @command
    def fail(self) -> None:
        raise KeyError("x")

    @query
    def count(self) -> int:
        return len(self.commands)

    @query(level="follower")
    def count_anywhere(self) -> int:
        return len(self.commands)

    @query(level="stale")
    def count_lately(self) -> int:
        return len(self.commands)


def running_tallies(machine: type[Replicated] = Tally, **options: Any) -> Any:
    return running_cluster(machine=machine, **options)


def replica(cluster: Cluster, node_id: int) -> Any:
    return cluster.nodes[node_id].machines[1]

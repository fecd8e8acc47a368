"""Fault injection for test clusters.

Each fault has its own random generator, so any fault can be skipped without changing the others.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias, get_args

import attrs
import trio

from ..._errors import ConfigError
from ..._types import NodeId

if TYPE_CHECKING:
    from ._cluster import RaftCluster

FaultKind: TypeAlias = Literal["crash", "partition", "pause", "slow-disk", "clock", "lossy-network"]
"""A kind of fault that `RaftCluster.faults` injects.

- ``crash``: a node loses power, and restarts later.
- ``partition``: a node receives nothing from other nodes. It may still be able to send, and clients
  may still reach it.
- ``pause``: a node's process freezes, as if it were swapped out.
- ``slow-disk``: each sync on a node takes up to a second.
- ``clock``: a node crashes, and restarts with its wall clock off by up to five minutes.
- ``lossy-network``: 10 % of all messages are dropped.

Most faults affect one node. Some affect several nodes, or all of them.
"""

_KINDS: Final[tuple[FaultKind, ...]] = get_args(FaultKind)

_PAUSE_SECONDS: Final = (0.2, 2.0)
"""The range of the pause between two faults, in seconds."""
_FAULT_SECONDS: Final = (0.5, 5.0)
"""The range of a fault's duration, in seconds."""
_SEVERAL: Final = 0.3
"""The fraction of faults that affect several nodes."""


@attrs.define
class Incident:
    """One fault on one node. Times are in seconds."""

    number: int
    """Identifies the fault for the `only` argument of `RaftCluster.faults`."""
    kind: FaultKind
    node_id: NodeId
    began: float
    ended: float

    def __str__(self) -> str:
        return (
            f"{self.began:.3f} to {self.ended:.3f}: {self.kind} of node {self.node_id} (fault"
            f" {self.number})"
        )


class Faults:
    """Injects faults one at a time."""

    def __init__(
        self,
        cluster: RaftCluster[Any],
        kinds: Sequence[FaultKind],
        seed: int,
        only: frozenset[int] | None,
    ) -> None:
        unknown = sorted({*kinds} - {*_KINDS})
        if unknown:
            raise ConfigError(f"there is no fault {unknown[0]!r}: choose from {', '.join(_KINDS)}")
        self._cluster, self._seed, self._only = cluster, seed, only
        self._kinds = kinds or _KINDS

    async def run(self) -> None:
        """Inject faults until cancelled."""
        number = 0
        while True:
            draw = random.Random(f"{self._seed}/fault {number}")
            await trio.sleep(draw.uniform(*_PAUSE_SECONDS))
            kind, seconds = draw.choice(self._kinds), draw.uniform(*_FAULT_SECONDS)
            node_ids = self._draw_nodes(draw)
            if self._only is not None and number not in self._only:
                await trio.sleep(seconds)
            else:
                now = trio.current_time()
                self._cluster.incidents.extend(
                    Incident(number, kind, node_id, now, now + seconds) for node_id in node_ids
                )
                await self._inject(kind, node_ids, seconds, draw)
            number += 1

    def _draw_nodes(self, draw: random.Random) -> Sequence[NodeId]:
        node_ids = self._cluster.node_ids
        if draw.random() < _SEVERAL:
            return draw.sample(node_ids, draw.randint(min(2, len(node_ids)), len(node_ids)))
        if draw.random() < 0.5 and self._cluster.leader:
            return [self._cluster.leader]  # target the leader more often
        return [draw.choice(node_ids)]

    async def _inject(
        self, kind: FaultKind, node_ids: Sequence[NodeId], seconds: float, draw: random.Random
    ) -> None:
        cluster = self._cluster
        match kind:
            case "crash" | "clock":
                for node_id in node_ids:
                    if kind == "clock":
                        cluster.set_clock(node_id, draw.uniform(-300, 300))
                    cluster.slow_disk(node_id, 0.5)  # so that the crash loses unsynced writes
                await trio.sleep(draw.uniform(0, 0.4))
                for node_id in node_ids:
                    await cluster.crash(node_id)
                    cluster.slow_disk(node_id)
                await trio.sleep(seconds)
                for node_id in node_ids:
                    await cluster.start(node_id)
            case "partition":
                self._partition(node_ids, draw)
                await trio.sleep(seconds)
                cluster.network.heal_all()
            case "pause":
                for node_id in node_ids:
                    cluster.pause(node_id)
                await trio.sleep(seconds)
                for node_id in node_ids:
                    cluster.resume(node_id)
            case "slow-disk":
                for node_id in node_ids:
                    cluster.slow_disk(node_id, draw.uniform(0.05, 1))
                await trio.sleep(seconds)
                for node_id in node_ids:
                    cluster.slow_disk(node_id)
            case "lossy-network":
                cluster.network.set_loss(0.1)
                await trio.sleep(seconds)
                cluster.network.set_loss(0)

    def _partition(self, node_ids: Sequence[NodeId], draw: random.Random) -> None:
        network = self._cluster.network
        cut = draw.choice((network.cut, network.cut, network.cut_one_way))
        clients = draw.choice(((), (0,)))
        for node_id in node_ids:
            for other in (*clients, *self._cluster.node_ids):
                if other != node_id:
                    cut(other, node_id)

"""Kills, pauses and partitions `Servers`, and moves their groups."""

from __future__ import annotations

import random
import signal
import threading
from collections import Counter
from contextlib import suppress

import trio

import trioraft
from tests.tools.transactions.workload import NO_EFFECT

from .servers import Servers


class Faults:
    def __init__(self, servers: Servers, rng: random.Random, stopping: threading.Event) -> None:
        self._servers, self._rng, self._stopping = servers, rng, stopping
        self.totals = Counter[str]()

    async def inject(self, ops: trioraft.Cluster) -> None:
        """Return once `stopping` is set and all faults have ended."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._inject_node_faults)
            nursery.start_soon(self._inject_partitions)
            nursery.start_soon(self._move_groups, ops)

    async def _pause_and_continue(self, shortest: float, longest: float) -> bool:
        """Wait between two faults, and return whether the load is still running."""
        await trio.sleep(self._rng.uniform(shortest, longest))
        return not self._stopping.is_set()

    async def _inject_node_faults(self) -> None:
        servers, nodes = self._servers, [*self._servers.ports]
        while await self._pause_and_continue(3, 10):
            fault = self._rng.choice(("kills",) * 4 + ("pauses",) * 3 + ("kills of all nodes",))
            self.totals[fault] += 1
            victims = nodes if fault == "kills of all nodes" else [self._rng.choice(nodes)]
            if fault == "pauses":
                servers.processes[victims[0]].send_signal(signal.SIGSTOP)
                await trio.sleep(self._rng.uniform(0.2, 5))
                servers.processes[victims[0]].send_signal(signal.SIGCONT)
                continue
            for node_id in victims:
                await servers.kill(node_id)
            await trio.sleep(self._rng.uniform(0, 3))
            for node_id in victims:
                await servers.start(node_id)
            # Without this wait, a slow host would have no majority for most of the run.
            if self._rng.random() < 0.8:
                for node_id in nodes:
                    await servers.wait_listening(node_id)

    async def _inject_partitions(self) -> None:
        servers, nodes = self._servers, [*self._servers.ports]
        while await self._pause_and_continue(3, 10):
            one, other = self._rng.sample(nodes, 2)
            isolated = [pair for each in nodes for pair in ((one, each), (each, one))]
            pairs = self._rng.choice(([(one, other)], [(one, other), (other, one)], isolated))
            self.totals["partitions"] += 1
            for pair in {*pairs}:
                servers.proxies.ways[pair].cut()
            await trio.sleep(self._rng.uniform(0.3, 4))
            for pair in pairs:
                servers.proxies.ways[pair].heal()

    async def _move_groups(self, ops: trioraft.Cluster) -> None:
        nodes, places = [*self._servers.ports], dict[str, set[int]]()
        while await self._pause_and_continue(5, 15):
            with suppress(trioraft.OutcomeUnknownError, trioraft.TransportError, *NO_EFFECT):
                for group in await ops.list_groups():
                    before, places[group.name] = places.get(group.name), {*group.nodes}
                    self.totals["groups moved"] += before not in (None, places[group.name])
                await ops.rebalance(without=self._rng.choice(([], [self._rng.choice(nodes)])))

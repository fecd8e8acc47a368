"""Random faults for the run in virtual time, on top of what the scenario itself does to nodes."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio

if TYPE_CHECKING:
    from .virtual import Virtual

SYNC_SECONDS: Final = 0.002
DELAY: Final = 0.002
"""The normal delay of the network, in seconds."""
CLIENTS: Final = 0


class Faults:
    """Injects one fault at a time. It hits one node, or sometimes any number of them."""

    def __init__(self, site: Virtual, seed: int, report: Callable[[str], object]) -> None:
        self._site, self._report = site, report
        self._rng = random.Random(f"{seed}/faults")
        site.network.set_delay(DELAY)

    async def run(self) -> None:
        rng = self._rng
        faults = {
            "power cuts": self._cut_power,
            "partitions": self._partition,
            "slow networks": self._slow_network,
            "slow disks": self._slow_disks,
        }
        while True:
            await trio.sleep(rng.uniform(0.5, 8))
            if running := sorted(self._site.hosts):
                name, seconds = rng.choice([*faults]), rng.uniform(0.5, 8)
                count = rng.randint(1, len(running)) if rng.random() < 0.25 else 1
                node_ids = rng.sample(running, count)
                self._site.events[name] += 1
                self._report(
                    f"    at {trio.current_time():.1f}: {name}, {node_ids}, {seconds:.1f} s"
                )
                await faults[name](node_ids, seconds)

    async def _cut_power(self, node_ids: list[int], seconds: float) -> None:
        await self._slow_disks(node_ids, self._rng.uniform(0, 0.5))  # leaves writes unsynced
        for node_id in node_ids:
            if node_id in self._site.hosts:
                self._site.cut_power(node_id, seconds)
        await trio.sleep(seconds)

    async def _partition(self, node_ids: list[int], seconds: float) -> None:
        network = self._site.network
        cut = self._rng.choice((network.cut, network.cut, network.cut_one_way))
        others = [*self._rng.choice(((), (CLIENTS,))), *self._site.hosts]
        for node_id in node_ids:
            for other in others:
                if other not in node_ids:
                    cut(other, node_id)
        await trio.sleep(seconds)
        network.heal_all()

    async def _slow_network(self, _node_ids: list[int], seconds: float) -> None:
        network = self._site.network
        network.set_delay(self._rng.uniform(0.02, 0.3), 0.1)
        network.set_loss(self._rng.choice((0, 0.1)))
        await trio.sleep(seconds)
        network.set_delay(DELAY)
        network.set_loss(0)

    async def _slow_disks(self, node_ids: list[int], seconds: float) -> None:
        disks = [self._site.hosts[each].disk for each in node_ids]
        for disk in disks:
            disk.sync_seconds = self._rng.uniform(0.05, 1)
        await trio.sleep(seconds)
        for disk in disks:
            disk.sync_seconds = SYNC_SECONDS

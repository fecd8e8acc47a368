"""Random faults. They overlap, and most aim at the leader of a group in a prepared transaction."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

import trio

import trioraft
from trioraft.manager.placement._directory import DIRECTORY

from .nodes import DELAY, NODES, Nodes

_CLIENTS: Final = 0
_DURATIONS: Final = (0.5, 1, 2, 3, 6, 13)
"""In seconds. Some outlast an election, and one a coordinator's timeout."""


class Faults:
    def __init__(self, nodes: Nodes, seed: int, report: Callable[[str], object]) -> None:
        self._nodes, self._report = nodes, report
        self._rng = random.Random(f"{seed}/faults")

    async def run(self, count: int) -> None:
        """Inject this many faults, and return when all have ended."""
        faults = {
            "crashes": partial(self._crash, is_power_cut=False),
            "power cuts": partial(self._crash, is_power_cut=True),
            "partitions": self._partition,
            "pauses": self._pause,
            "lossy networks": self._lose,
            "slow disks": self._slow_disks,
            "clock jumps": self._jump,
        }
        rng, totals = self._rng, self._nodes.totals
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                node_id, _ = await self._aim()
                name, seconds = rng.choice([*faults]), rng.choice(_DURATIONS)
                node_ids = rng.sample(NODES, rng.randint(2, 4)) if rng.random() < 0.2 else [node_id]
                totals[name] += 1
                totals["faults on the leader of a locked group"] += any(
                    each in node_ids for each, _ in self._nodes.locked_leaders()
                )
                self._report(f"{name}: nodes {node_ids}, {seconds} s")
                nursery.start_soon(faults[name], node_ids, seconds)
                await trio.sleep(rng.uniform(0, 0.7) * seconds)

    async def operate(self) -> None:
        """Move groups, transfer leaderships and take snapshots, until cancelled."""
        while True:
            await trio.sleep(self._rng.uniform(0, 3))
            node_id, group = await self._aim()
            if group is not None:
                operation = self._rng.choice(
                    (self._move, self._move, self._transfer, self._snapshot)
                )
                self._report(f"{operation.__name__[1:]}: group {group.id} on node {node_id}")
                await self._nodes.run_on(node_id, partial(self._try, operation, group))

    async def _aim(self) -> tuple[int, trioraft.RaftGroup | None]:
        """Wait briefly for a locked group. Return its leader, or else any node."""
        for _ in range(20):
            await trio.sleep(self._rng.uniform(0, 0.3))
            if leaders := self._nodes.locked_leaders():
                return self._rng.choice(leaders)
        return self._rng.choice(NODES), None

    # --- operations -------------------------------------------------------------------------------

    async def _try(self, operation, group, manager) -> None:
        with suppress(trioraft.RaftError):  # a fault may make any operation fail
            await operation(group, manager)

    async def _move(self, group, manager) -> None:
        """Start one move as the planner does. A rebalance would move nearly all groups."""
        directory = manager.get_group(DIRECTORY).machine
        if (row := directory.groups.get(group.id)) is not None:
            out = self._rng.choice((manager.node_id, self._rng.choice(sorted(row["nodes"]))))
            into = min({*NODES} - {*row["nodes"]})
            is_accepted = await directory.move(group.id, out, into, False)
            self._nodes.totals["moves"] += is_accepted

    async def _transfer(self, group, _manager) -> None:
        await group.transfer_leadership()
        self._nodes.totals["leader transfers"] += 1

    async def _snapshot(self, group, _manager) -> None:
        await group.snapshot()

    # --- faults -----------------------------------------------------------------------------------

    async def restart_all(self) -> None:
        self._report("all nodes restart")
        await self._crash(NODES, 1, is_power_cut=True)

    async def _crash(self, node_ids: Iterable[int], seconds: float, *, is_power_cut: bool) -> None:
        if is_power_cut:
            await self._slow_disks(node_ids, self._rng.uniform(0, 0.2))  # leaves writes unsynced
        for node_id in node_ids:
            self._nodes.crash(node_id, is_power_cut=is_power_cut)
        if not any(host.scope for host in self._nodes.hosts.values()):
            self._nodes.totals["restarts of all nodes"] += 1
        await trio.sleep(seconds)
        for node_id in node_ids:
            self._nodes.start(node_id)

    async def _partition(self, node_ids: list[int], seconds: float) -> None:
        network = self._nodes.network
        cut = self._rng.choice((network.cut, network.cut, network.cut_one_way))
        others = [*self._rng.choice(((), (_CLIENTS,))), *NODES]
        pairs = [(other, each) for each in node_ids for other in others if other != each]
        for pair in pairs:
            cut(*pair)
        await trio.sleep(seconds)
        for pair in pairs:
            network.heal(*pair)

    async def _pause(self, node_ids: list[int], seconds: float) -> None:
        for node_id in node_ids:
            self._nodes.hosts[node_id].pause()
        await trio.sleep(seconds)
        for node_id in node_ids:
            self._nodes.hosts[node_id].resume()

    async def _lose(self, _node_ids: list[int], seconds: float) -> None:
        network = self._nodes.network
        network.set_delay(self._rng.uniform(0.02, 0.2), 0.2)
        network.set_loss(0.1)
        await trio.sleep(seconds)
        network.set_delay(DELAY)
        network.set_loss(0)

    async def _slow_disks(self, node_ids: Iterable[int], seconds: float) -> None:
        disks = [self._nodes.hosts[each].disk for each in node_ids]
        for disk in disks:
            disk.sync_seconds = self._rng.uniform(0.1, 1)
        await trio.sleep(seconds)
        for disk in disks:
            disk.sync_seconds = 0

    async def _jump(self, node_ids: list[int], seconds: float) -> None:
        for node_id in node_ids:
            self._nodes.set_clock(node_id, self._rng.choice((-300, -5, 5, 300)))
        await trio.sleep(seconds)
        for node_id in node_ids:
            self._nodes.set_clock(node_id, 0)

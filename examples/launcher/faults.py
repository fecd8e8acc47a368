"""Fault injection: SIGKILL, SIGSTOP, a simulated power cut, and a long outage of one node.

- Only the power cut, which kills all nodes, takes away a group's majority.
- Every node that is killed or paused is brought back.
- After `heal`, `run` returns with all nodes running.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable

import trio

from launcher.node_process import NodeExitedError, NodeProcess, NodeState
from launcher.nodes import ClusterNodes
from launcher.observer import Observer

RESTART_SECONDS = 2.0
"""How long a killed node stays down."""
STOP_SECONDS = 3.0
"""How long a node stays paused: long enough to lose leadership of its groups."""
POWER_CUT_SECONDS = 1.0
_POLL_SECONDS = 0.25


class Faults:
    """Schedules and injects the faults of one run."""

    def __init__(
        self, nodes: ClusterNodes, observer: Observer, seed: int, log: Callable[[str], None]
    ) -> None:
        self._nodes, self._observer, self._log = nodes, observer, log
        self._rng = random.Random(seed)
        self.kills = 0
        self.stops = 0
        self.upgrades = 0
        self.lagged: int | None = None
        """The node that fell behind by ``--lag`` entries, once it has."""
        self._over = trio.Event()
        self._cutting = False

    async def run(
        self,
        *,
        kill_every: float | None,
        stop_every: float | None,
        kill_all_at: float | None,
        lag: int | None,
        upgrade_every: float | None = None,
    ) -> None:
        """Inject faults until `heal` is called; return when all nodes are running again.

        Raises:
            StartError: a node failed to restart.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._supervise)
            if lag is not None:
                nursery.start_soon(self._lag_one, lag)
            if upgrade_every is not None:
                nursery.start_soon(self._upgrade_all, upgrade_every)
            if kill_every is not None:
                nursery.start_soon(self._repeat, kill_every, self._kill_one)
            if stop_every is not None:
                nursery.start_soon(self._repeat, stop_every, self._stop_one)
            if kill_all_at is not None:
                nursery.start_soon(self._cut_power, kill_all_at)

    def heal(self) -> None:
        """Stop injecting faults, and bring back the nodes that are down."""
        self._over.set()

    async def _pause(self, seconds: float) -> bool:
        """Sleep, but wake up early on `heal`. Return whether faults are still enabled."""
        with trio.move_on_after(max(0.0, seconds)):
            await self._over.wait()
        return not self._over.is_set()

    async def _repeat(
        self, interval: float, fault: Callable[[NodeProcess], Awaitable[None]]
    ) -> None:
        due = trio.current_time() + interval
        while await self._pause(due - trio.current_time()):
            if self._nodes.may_lose_one() and not self._cutting:
                await fault(self._rng.choice(self._nodes.up()))
            due = max(due + interval, trio.current_time())

    async def _kill_one(self, node: NodeProcess) -> None:
        self._log(f"node {node.node_id} killed (kill -9)")
        self.kills += 1
        await node.kill()
        await self._pause(RESTART_SECONDS)
        await self._bring_back(node)

    async def _stop_one(self, node: NodeProcess) -> None:
        self._log(f"node {node.node_id} stopped (SIGSTOP)")
        self.stops += 1
        node.stop()
        await self._pause(STOP_SECONDS)
        if node.state is NodeState.STOPPED:  # A power cut may have killed it.
            node.resume()
            self._log(f"node {node.node_id} resumed (SIGCONT)")

    async def _upgrade_all(self, interval: float) -> None:
        """Do a rolling upgrade to this version."""
        for node in self._nodes.nodes.values():
            await self._pause(interval)
            self._log(f"node {node.node_id} is restarting with the current version")
            await node.upgrade()
            await self._bring_back(node)
            self.upgrades += 1

    async def _lag_one(self, entries: int) -> None:
        """Keep one node down until every group has committed `entries` more entries."""
        node = self._rng.choice(self._nodes.up())
        self._log(f"node {node.node_id} killed (kill -9), down for {entries} entries")
        self.kills += 1
        await node.kill()
        before = self._observer.commits()
        while await self._pause(_POLL_SECONDS):
            if all(
                commit - before.get(group_id, 0) >= entries
                for group_id, commit in self._observer.commits().items()
            ):
                self.lagged = node.node_id
                break
        await self._bring_back(node)

    async def _cut_power(self, at: float) -> None:
        if not await self._pause(at):
            return
        self._log("power cut: all nodes killed at once (kill -9)")
        self._cutting = True
        victims = [node for node in self._nodes.nodes.values() if node.state is not NodeState.DOWN]
        async with trio.open_nursery() as nursery:
            for node in victims:
                self.kills += 1
                nursery.start_soon(node.kill)
        await self._pause(POWER_CUT_SECONDS)
        async with trio.open_nursery() as nursery:
            for node in victims:
                nursery.start_soon(self._bring_back, node)
        self._cutting = False

    async def _bring_back(self, node: NodeProcess) -> None:
        if node.state is NodeState.DOWN:
            await self._nodes.restart(node)
            self._log(f"node {node.node_id} is back (start {node.starts})")

    async def _supervise(self) -> None:
        """Restart nodes that exit unexpectedly. The run continues, but counts as failed."""
        while await self._pause(_POLL_SECONDS):
            for node in self._nodes.up():
                try:
                    node.check_alive()
                except NodeExitedError as error:
                    self._nodes.crashes.append(str(error))
                    self._log(str(error))
                    await self._bring_back(node)

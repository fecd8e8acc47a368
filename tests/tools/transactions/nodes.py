"""Whole nodes with named groups, on simulated disks and an in-memory network."""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

import attrs
import trio

import trioraft
from tests.tools.models.world import require
from trioraft.replicated.exchange import DeadLetter
from trioraft.storage import SimulatedDisk
from trioraft.testing.cluster import _host
from trioraft.testing.cluster._world import RunQueue, wall_clock_skew
from trioraft.transport import MemoryNetwork

from .account import Account, Jobs, StrictAccount
from .checks import Entry, Journals

NODES: Final = (1, 2, 3, 4)
"""One more than a group has replicas, so that each group can move, and has a node without it."""
TIMING: Final = trioraft.MultiRaftConfig(heartbeat_interval=0.75, election_timeout=3.75)
"""Slow timers, so that virtual time costs little real time."""
DELAY: Final = 0.01
TICK: Final = 1 / 16
"""Frames arrive only at multiples of this many seconds. The nodes then work in batches, which costs
much less CPU time, and a transaction lasts long enough for faults to find it in progress.
"""
_TRANSPORT: Final = trioraft.TcpTransportConfig(ping_interval=40, read_timeout=60)
_CLUSTER_ID: Final = "bank"
_ADDRESSES: Final = {node_id: f"node-{node_id}:1" for node_id in NODES}


class _Network(MemoryNetwork):
    def draw_arrival(self, source: int, target: int, kind: int) -> float | None:
        time = super().draw_arrival(source, target, kind)
        return None if time is None else math.ceil(time / TICK) * TICK


@attrs.define(eq=False)
class Host(_host.Host):
    nursery: trio.Nursery | None = None
    """For callers that are part of the node's process."""

    async def serve(self, manager: trioraft.MultiRaftManager) -> None:
        self.manager = manager
        async with trio.open_nursery() as self.nursery:
            await trio.sleep_forever()


class Nodes:
    def __init__(self, nursery: trio.Nursery, queue: RunQueue, seed: int) -> None:
        self.network: Final = _Network(random.Random(f"{seed}/network"))
        self.network.set_delay(DELAY)
        self.hosts: Final = {
            each: Host(
                each, SimulatedDisk(random.Random(f"{seed}/disk {each}")), self.network, queue
            )
            for each in NODES
        }
        self.totals: Final = Counter[str]()
        self.group_ids: Final[dict[str, int]] = {}
        self._nursery = nursery
        self._letters: dict[str, tuple[int, list[DeadLetter]]] = {}
        """For each account, the highest applied index that was seen, and the letters there."""
        self._longest: dict[str, list[Entry]] = {}
        rng = random.Random(f"{seed}/snapshots")
        self._config = trioraft.GroupConfig(snapshot_entries=rng.choice((25, 1000)), keep_entries=3)

    def connect(self) -> Any:
        return trioraft.connect(
            _ADDRESSES.values(),
            cluster_id=_CLUSTER_ID,
            network=self.network,
            wait=600,
            patience=600,
            config=trioraft.TcpTransportConfig(ping_interval=8, read_timeout=12),
        )

    def start(self, node_id: int) -> None:
        """Start a node, unless it is running."""
        host = self.hosts[node_id]
        if host.scope is None:
            process = host.boot(
                host.serve,
                _TRANSPORT,
                cluster_id=_CLUSTER_ID,
                addresses=_ADDRESSES,
                config=TIMING,
                group_config=self._config,
                placement=trioraft.PlacementConfig(
                    objects=[Account, StrictAccount, Jobs], directory=NODES[:3]
                ),
            )
            self._nursery.start_soon(process)

    def crash(self, node_id: int, *, is_power_cut: bool) -> None:
        """Kill a node. Unsynced writes may be lost only in a power cut."""
        host = self.hosts[node_id]
        if host.scope is None:
            return
        if host.manager is not None:
            self.journals()  # the node may have applied more than the others
            self.letters()
            counters = host.manager.counters
            self.totals["elections"] += counters.elections
            self.totals["snapshots taken"] += counters.snapshots_taken
            self.totals["snapshots sent"] += counters.snapshots_sent
        host.crash("random" if is_power_cut else "all")
        host.nursery = None

    def set_clock(self, node_id: int, ahead: float) -> None:
        """Make a host's wall clock jump, even while its node runs."""
        host = self.hosts[node_id]
        host.skew, tasks = ahead, [host.task] if host.task else []
        for task in tasks:
            task.context.run(wall_clock_skew.set, ahead)
            tasks += [child for nursery in task.child_nurseries for child in nursery.child_tasks]

    async def run_on(
        self, node_id: int, program: Callable[[trioraft.MultiRaftManager], Awaitable[object]]
    ) -> bool:
        """Run a program in a node's process once that is up. Return False if it died with it."""
        host, ended, has_returned = self.hosts[node_id], trio.Event(), False
        while host.nursery is None:  # noqa: ASYNC110  # the node may start several times
            await trio.sleep(0.3)

        async def run(manager: Any) -> None:
            nonlocal has_returned
            wall_clock_skew.set(host.skew)
            try:
                await program(manager)
                has_returned = True
            finally:
                ended.set()

        host.nursery.start_soon(run, host.manager)
        await ended.wait()
        return has_returned

    def replicas(self, name: str) -> Iterator[tuple[int, trioraft.RaftGroup]]:
        """Yield the open replicas of a group with their nodes. This opens none."""
        for node_id, host in self.hosts.items():
            if host.manager and (group := host.manager.groups.get(self.group_ids[name])):
                yield node_id, group

    def journals(self) -> Journals:
        """Compare the open replicas, and return the longest journal of each account so far."""
        for name in self.group_ids:
            longest = self._longest.setdefault(name, [])
            for node_id, group in self.replicas(name):
                text = f"{name} stopped on node {node_id}: {group.failure!r}"
                require(group.failure is None, "failure", text)
                journal = [Entry(*each) for each in group.machine.journal.values()]
                agree = journal[: len(longest)] == longest[: len(journal)]
                require(agree, "replicas", f"{name} has another journal on node {node_id}")
                longest += journal[len(longest) :]
        return {name: [*journal] for name, journal in self._longest.items()}

    def letters(self) -> dict[str, list[DeadLetter]]:
        """Return the dead letters of each account, from the latest state that was seen."""
        for name in self.group_ids:
            for _, group in self.replicas(name):
                index, exchange = (
                    group.status().applied_index,
                    group.machine._trioraft.state.exchange,
                )
                if exchange is not None and index > self._letters.get(name, (0,))[0]:
                    self._letters[name] = index, [each for _, each in exchange.letters.oldest()]
        return {name: letters for name, (_, letters) in self._letters.items()}

    def locked_leaders(self) -> list[tuple[int, trioraft.RaftGroup]]:
        """Return the leaders whose object is locked by a prepared transaction."""
        return [
            (node_id, group)
            for name in self.group_ids
            for node_id, group in self.replicas(name)
            if group.is_leader and is_locked(group)
        ]


def is_locked(group: trioraft.RaftGroup) -> bool:
    exchange = group.machine._trioraft.state.exchange
    return exchange is not None and exchange.transactions.locked() is not None

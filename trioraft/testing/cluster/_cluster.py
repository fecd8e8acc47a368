"""A whole cluster in one process, for tests of programs: real nodes on simulated disks and a
network in memory, in virtual time.

`raft_cluster` is what tests use, and `RaftCluster` is what they get. When its block ends,
everything that the clients heard is compared with what the replicas did (`_verdict`).
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Final, Generic, TypeVar

import attrs
import trio

from ..._errors import ConfigError, repr_of
from ..._tasks import beside
from ..._types import GroupId, NodeId
from ...client import connect
from ...core import GroupConfig
from ...manager import MultiRaftManager, open_manager
from ...replicated import Replicated
from ...storage import SimulatedDisk, StorageConfig, WalStorage
from ...transport import MemoryNetwork, MemoryTransport
from .._timeline import write_record
from .._tracebacks import CheckedBlock
from .._violation import PropertyViolation
from ._faults import FaultKind, Faults, Incident
from ._history import NEVER, History
from ._verdict import judge
from ._world import RunQueue, virtual_world, wall_clock_skew

T = TypeVar("T", bound=Replicated)

CLUSTER_ID: Final = "test"
_SYNC_SECONDS: Final = 0.001
_PATIENCE: Final = 120.0
"""Seconds of virtual time that a call waits for a leader. Faults end much earlier."""
_SETTLE_SECONDS: Final = 120.0
"""Seconds of virtual time that the replicas may take to agree at the end."""


@attrs.define(eq=False)
class _Node:
    """The machine of a node, and while it runs, its process."""

    node_id: NodeId
    disk: SimulatedDisk
    skew: float = 0.0
    """Seconds by which its wall clock is ahead, from its next start on."""
    manager: MultiRaftManager | None = None
    scope: trio.CancelScope | None = None
    task: trio.lowlevel.Task | None = None
    machines: dict[GroupId, Any] = attrs.Factory(dict)


class RaftCluster(Generic[T]):
    """Some nodes with a group, or several, whose machine is the object under test."""

    objects: tuple[T, ...]
    """The objects of all groups as a client sees them, for calls from any task. Calls go on over
    faults, and each command is applied once.
    """

    def __init__(
        self,
        make: Callable[[], T],
        nodes: int,
        groups: int,
        seed: int,
        config: GroupConfig,
        queue: RunQueue,
    ) -> None:
        self.group_ids: Final = tuple(range(1, groups + 1))
        self.node_ids: Final = tuple(range(1, nodes + 1))
        self.network: Final = MemoryNetwork(random.Random(f"{seed}/network"))
        """`cut`, `isolate`, `set_delay` and `set_loss` hurt it, until `heal_all`. Clients are node
        0."""
        self.network.set_delay(0.001, 0.002)
        self.seed: Final = seed
        self.histories: Final = {group_id: History() for group_id in self.group_ids}
        """What has happened in each group."""
        self.incidents: Final[list[Incident]] = []
        """What was done to the nodes."""
        self.reached: Final[Counter[str]] = Counter()
        """How often which rare things have happened."""
        self.seconds = 0.0
        """How long the run took, in virtual time; known at its end."""
        self._make, self._config, self._queue = make, config, queue
        self._nodes = {
            node_id: _Node(node_id, SimulatedDisk(random.Random(f"{seed}/disk {node_id}")))
            for node_id in self.node_ids
        }
        for node in self._nodes.values():
            node.disk.sync_seconds = _SYNC_SECONDS
        self._nursery: trio.Nursery | None = None
        self._began = trio.current_time()

    # --- what tests call --------------------------------------------------------------------------

    @property
    def object(self) -> T:
        """The object of the first group, as a client sees it."""
        return self.objects[0]

    @property
    def history(self) -> History:
        """What has happened in the group in which something was wrong, or else in the first."""
        histories = [*self.histories.values()]
        return next((history for history in histories if history.wrong), histories[0])

    def on(self, node_id: NodeId, group_id: GroupId = 1) -> T:
        """Return the replica of a node that runs, with its attributes. Calls on it are made in that
        node's process: they end with an error when it is killed.
        """
        machine: T | None = self._node(node_id).machines.get(group_id)
        if machine is None:
            raise RuntimeError(f"node {node_id} does not run: start it first")
        return machine

    @property
    def leader(self) -> NodeId | None:
        """The node that leads the first group, as far as it knows. None: there is none."""
        for node in self._nodes.values():
            if node.manager is not None and node.manager.get_group(1).is_leader:
                return node.node_id
        return None

    async def start(self, node_id: NodeId) -> None:
        """Start a node that does not run. Does nothing if it runs."""
        node = self._node(node_id)
        if node.manager is None and self._nursery is not None:
            await self._nursery.start(self._serve, node)
        else:
            await trio.lowlevel.checkpoint()

    async def crash(self, node_id: NodeId) -> None:
        """End a node at once, as by a power cut. What its disk had not synced may be lost."""
        node = self._node(node_id)
        if node.scope is not None and node.manager is not None:
            self.network.kill(node_id)
            self.reached["changes that a crash has lost"] += node.disk.crash()
            node.scope.cancel()
            node.manager, node.machines = None, {}
            self.resume(node_id)  # so that its tasks can be cancelled
        await trio.lowlevel.checkpoint()

    def pause(self, node_id: NodeId) -> None:
        """Let the process of a node stand still, as by SIGSTOP, until `resume`."""
        node = self._node(node_id)
        if node.task is not None and node.manager is not None:
            self._queue.pause(node.task)

    def resume(self, node_id: NodeId) -> None:
        """Let a process go on. It finds that time has passed."""
        node = self._node(node_id)
        if node.task is not None:
            self._queue.resume(node.task)

    def slow_disk(self, node_id: NodeId, seconds: float = _SYNC_SECONDS) -> None:
        """Let each sync of a node's disk take so long; without `seconds`, as long as usually."""
        self._node(node_id).disk.sync_seconds = seconds

    def set_clock(self, node_id: NodeId, ahead: float) -> None:
        """Put the wall clock of a node `ahead` seconds forward, or back, from its next start on."""
        self._node(node_id).skew = ahead

    def faults(
        self, *kinds: FaultKind, seed: int | None = None, only: frozenset[int] | None = None
    ) -> AbstractAsyncContextManager[None]:
        """Hurt nodes while the block runs, and repair everything at its end.

        Args:
            kinds: ``crash``, ``partition``, ``pause``, ``slow-disk``, ``clock``, ``lossy-network``.
                None: all of them.
            seed: decides what happens when. None: the seed of the cluster.
            only: the numbers of the faults that happen. None: all. The others are left out without
                a change to these.
        """
        return CheckedBlock(
            self._run_faults(Faults(self, kinds, self.seed if seed is None else seed, only))
        )

    @asynccontextmanager
    async def _run_faults(self, faults: Faults) -> AsyncIterator[None]:
        async with beside(faults.run):
            yield
        await self.settle()

    async def settle(self) -> None:
        """End all faults, start the nodes that do not run, and wait until each group has a leader,
        and all its replicas have applied the same entries.

        Raises:
            PropertyViolation: that does not happen in time, or a replica has stopped.
        """
        await self._repair()
        with trio.move_on_after(_SETTLE_SECONDS) as scope:
            while not self._agree():  # noqa: ASYNC110  # replicas have no event for it
                await trio.sleep(0.05)
        if scope.cancelled_caught:
            late = [group_id for group_id in self.group_ids if not self._agree_on(group_id)]
            text = f"{_SETTLE_SECONDS:g} s after the last fault, the replicas of groups {late}"
            self.history.violate("liveness", f"{text} have no common leader, or differ in the log")

    async def _repair(self) -> None:
        self.network.heal_all()
        self.network.set_loss(0)
        for node_id in self.node_ids:
            self.resume(node_id)
            self.slow_disk(node_id)
            await self.start(node_id)

    # --- the nodes --------------------------------------------------------------------------------

    def _node(self, node_id: NodeId) -> _Node:
        if node_id not in self._nodes:
            raise ConfigError(f"the nodes are {[*self._nodes]}, and not {repr_of(node_id)}")
        return self._nodes[node_id]

    async def _serve(self, node: _Node, *, task_status: trio.TaskStatus[None]) -> None:
        """Run a node until it is killed."""
        node.task, node.scope = trio.lowlevel.current_task(), trio.CancelScope()
        wall_clock_skew.set(node.skew)

        def make_machine(group_id: GroupId) -> T:
            machine = node.machines[group_id] = self._make()
            self.histories[group_id].watch(node.node_id, machine)
            return machine

        with node.scope:
            async with open_manager(
                node_id=node.node_id,
                cluster_id=CLUSTER_ID,
                storage=WalStorage(StorageConfig(base_dir="/data"), disk=node.disk.mount()),
                transport=MemoryTransport(self.network),
                addresses={node_id: f"node-{node_id}:1" for node_id in self.node_ids},
                machine_factory=make_machine,
                group_config=self._config,
                generator=random.Random(f"{self.seed}/node {node.node_id}"),
            ) as manager:
                for group_id in self.group_ids:
                    await manager.add_group(group_id, members=self.node_ids)
                node.manager = manager
                task_status.started()
                try:
                    await trio.sleep_forever()
                finally:
                    self._count(manager)

    def _count(self, manager: MultiRaftManager) -> None:
        counters = manager.counters
        self.reached["elections"] += counters.elections
        self.reached["snapshots taken"] += counters.snapshots_taken
        self.reached["snapshots sent to a node that was behind"] += counters.snapshots_sent
        self.reached["entries read back from the disk"] += counters.entries_loaded

    # --- the end ----------------------------------------------------------------------------------

    async def run(self, nursery: trio.Nursery) -> None:
        """Start all nodes in a nursery."""
        self._nursery = nursery
        async with trio.open_nursery() as starting:
            for node_id in self.node_ids:
                starting.start_soon(self.start, node_id)

    async def check(self) -> None:
        """Check everything that has happened: see `raft_cluster`. This is done at the end of its
        block anyway.

        Raises:
            PropertyViolation: something is wrong.
        """
        await self.settle()
        for group_id, history in self.histories.items():
            replicas = {node_id: self.on(node_id, group_id) for node_id in self.node_ids}
            judge(history, self._make, replicas)

    def finish(self) -> None:
        """Add up what has happened."""
        self.seconds = trio.current_time() - self._began
        asked = [one for history in self.histories.values() for one in history.asked]
        self.reached["calls without an answer"] = sum(one.ended is NEVER for one in asked)
        self.reached["calls of more than a second"] = sum(
            1 < one.ended.time - one.began.time < math.inf for one in asked
        )

    def _agree(self) -> bool:
        return all(map(self._agree_on, self.group_ids))

    def _agree_on(self, group_id: GroupId) -> bool:
        groups = [
            node.manager.get_group(group_id)
            for node in self._nodes.values()
            if node.manager is not None
        ]
        for group in groups:
            if group.failure is not None:
                text = f"a replica has stopped: {group.failure}"
                self.histories[group_id].violate("failure", text, cause=group.failure)
        states = [group.status() for group in groups]
        return (
            len(groups) == len(self._nodes)
            and len({(state.leader, state.applied_index) for state in states}) == 1
            and all(state.leader and state.applied_index == state.last_index for state in states)
        )


def raft_cluster(
    make: Callable[[], T],
    *,
    nodes: int = 3,
    groups: int = 1,
    seed: int = 0,
    config: GroupConfig | None = None,
) -> AbstractAsyncContextManager[RaftCluster[T]]:
    """Run a cluster while the block runs. In the block time is virtual: it jumps when all tasks
    wait::

        async with raft_cluster(Jobs) as cluster:
            async with cluster.faults("crash", "partition", seed=7):
                await cluster.object.add("a job")

    At the end of the block everything is checked: no command that was acknowledged is lost, each
    was applied once, all answers are those that a single object would have given in some order that
    fits the times of the calls, and the replicas are equal.

    Args:
        make: the `Replicated` class under test, or a function without arguments that makes an
            object.
        groups: how many groups there are, each with an object of its own (`RaftCluster.objects`).
        seed: decides everything that is random here. The same seed gives the same run.
        config: of the groups. None: snapshots are taken after 20 commands.

    Raises:
        PropertyViolation: something is wrong; the text has the calls that show it.
    """
    config = config or GroupConfig(snapshot_entries=20, keep_entries=5)
    return CheckedBlock(_run_cluster(make, nodes, groups, seed, config))


@asynccontextmanager
async def _run_cluster(
    make: Callable[[], T], nodes: int, groups: int, seed: int, config: GroupConfig
) -> AsyncIterator[RaftCluster[T]]:
    with virtual_world(seed) as queue:
        error: BaseException | None = None
        async with trio.open_nursery() as nursery:
            queue.on_standstill = nursery.cancel_scope.cancel
            cluster = RaftCluster(make, nodes, groups, seed, config, queue)
            await cluster.run(nursery)
            addresses = [f"node-{node_id}:1" for node_id in cluster.node_ids]
            async with connect(
                addresses, cluster_id=CLUSTER_ID, network=cluster.network, patience=_PATIENCE
            ) as client:
                kind = type(cluster.on(1))
                cluster.objects = tuple(client.open(each, kind) for each in cluster.group_ids)
                for history, seen in zip(cluster.histories.values(), cluster.objects, strict=True):
                    history.listen(seen)
                try:
                    yield cluster
                    await cluster.check()
                except BaseException as raised:  # noqa: BLE001, ASYNC103  # re-raised below, outside of the nursery
                    error = raised
            nursery.cancel_scope.cancel()
        if queue.restless:
            text = f"time stands still: {queue.restless} runs again and again without waiting"
            error = PropertyViolation("liveness", f"{text}. Let it sleep")
        cluster.finish()
        write_record(cluster, error)
        if error is not None:
            raise error

"""`raft_cluster`: real nodes in one process, with simulated disks, an in-memory network and virtual
time.

When the block exits, `_verdict` compares the results that clients observed with the commands that
the replicas applied.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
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
from ._history import NEVER, History, recording_clients
from ._verdict import check_history
from ._world import RunQueue, virtual_world, wall_clock_skew

T = TypeVar("T", bound=Replicated)

CLUSTER_ID: Final = "test"
_SYNC_SECONDS: Final = 0.001
_CALL_TIMEOUT: Final = 120.0
"""How long a client call retries, in virtual seconds. Much longer than any fault."""
_SETTLE_SECONDS: Final = 120.0
"""How long replicas may take to converge after the last fault, in virtual seconds."""

NEEDS_TRIO: Final = (
    "raft_cluster runs on Trio, not on asyncio. Make the test a plain `def` without an asyncio"
    " mark, move the `async with` block into an `async def main()`, and call `trio.run(main)`."
    " Or let pytest-trio run the test: install it, mark the test with `@pytest.mark.trio` only, and"
    ' set `asyncio_mode = "strict"` if you use pytest-asyncio'
)


@attrs.define(eq=False)
class _Node:
    """A simulated host, and its node's process while that is running."""

    node_id: NodeId
    disk: SimulatedDisk
    skew: float = 0.0
    """How far the wall clock is ahead, in seconds. Takes effect at the next start."""
    manager: MultiRaftManager | None = None
    scope: trio.CancelScope | None = None
    task: trio.lowlevel.Task | None = None
    machines: dict[GroupId, Any] = attrs.Factory(dict)


class RaftCluster(Generic[T]):
    """A test cluster in which each group replicates one object. Created by `raft_cluster`."""

    objects: tuple[T, ...]
    """A client proxy for each group's object, usable from any task. Calls are retried across
    faults, and each command is applied exactly once.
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
        """The network. Inject faults with `cut`, `isolate`, `set_delay` and `set_loss`, and end
        partitions with `heal_all`. Clients use node id 0.
        """
        self.network.set_delay(0.001, 0.002)
        self.seed: Final = seed
        self.histories: Final = {group_id: History() for group_id in self.group_ids}
        """The recorded calls and applied commands of each group."""
        self.incidents: Final[list[Incident]] = []
        """The faults that `faults` has injected."""
        self.reached: Final[Counter[str]] = Counter()
        """How often notable events, such as elections, occurred."""
        self.seconds = 0.0
        """The duration of the run in virtual seconds. Set when the run ends."""
        self._make, self._config, self._queue = make, config, queue
        self._nodes = {
            node_id: _Node(node_id, SimulatedDisk(random.Random(f"{seed}/disk {node_id}")))
            for node_id in self.node_ids
        }
        for node in self._nodes.values():
            node.disk.sync_seconds = _SYNC_SECONDS
        self._nursery: trio.Nursery | None = None
        self._began = trio.current_time()

    # --- public methods ---------------------------------------------------------------------------

    @property
    def object(self) -> T:
        """The client proxy for the first group's object."""
        return self.objects[0]

    @property
    def history(self) -> History:
        """The history of the group that had a violation, or else of the first group."""
        histories = [*self.histories.values()]
        return next((history for history in histories if history.wrong), histories[0])

    def on(self, node_id: NodeId, group_id: GroupId = 1) -> T:
        """Return a running node's replica, for inspecting its attributes.

        Calls on the replica go through that node, and fail if it crashes.

        Raises:
            RuntimeError: the node is not running.
        """
        machine: T | None = self._node(node_id).machines.get(group_id)
        if machine is None:
            raise RuntimeError(f"node {node_id} is not running: start it first")
        return machine

    @property
    def leader(self) -> NodeId | None:
        """A node that considers itself the leader of the first group, or None."""
        for node in self._nodes.values():
            if node.manager is not None and node.manager.get_group(1).is_leader:
                return node.node_id
        return None

    async def start(self, node_id: NodeId) -> None:
        """Start a node. Does nothing if it is already running."""
        node = self._node(node_id)
        if node.manager is None and self._nursery is not None:
            await self._nursery.start(self._serve, node)
        else:
            await trio.lowlevel.checkpoint()

    async def crash(self, node_id: NodeId) -> None:
        """Simulate a power cut on a node. Writes that were not synced may be lost."""
        node = self._node(node_id)
        if node.scope is not None and node.manager is not None:
            self.network.kill(node_id)
            self.reached["changes that a crash has lost"] += node.disk.crash()
            node.scope.cancel()
            node.manager, node.machines = None, {}
            self.resume(node_id)  # paused tasks cannot be cancelled
        await trio.lowlevel.checkpoint()

    def pause(self, node_id: NodeId) -> None:
        """Freeze a node until `resume`, like SIGSTOP."""
        node = self._node(node_id)
        if node.task is not None and node.manager is not None:
            self._queue.pause(node.task)

    def resume(self, node_id: NodeId) -> None:
        """Resume a paused node. Its clock has advanced in the meantime."""
        node = self._node(node_id)
        if node.task is not None:
            self._queue.resume(node.task)

    def slow_disk(self, node_id: NodeId, seconds: float = _SYNC_SECONDS) -> None:
        """Make each sync on a node take `seconds`. Omit `seconds` to restore normal speed."""
        self._node(node_id).disk.sync_seconds = seconds

    def set_clock(self, node_id: NodeId, ahead: float) -> None:
        """Offset a node's wall clock by `ahead` seconds, starting at its next start."""
        self._node(node_id).skew = ahead

    def faults(
        self, *kinds: FaultKind, seed: int | None = None, only: frozenset[int] | None = None
    ) -> AbstractAsyncContextManager[None]:
        """Inject faults while the block runs, and call `settle` when it exits.

        Args:
            kinds: any of ``crash``, ``partition``, ``pause``, ``slow-disk``, ``clock`` and
                ``lossy-network``. Defaults to all.
            seed: determines the faults and their timing. Defaults to the cluster's seed.
            only: inject only the faults with these numbers (`Incident.number`). Skipping a fault
                does not affect the others.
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
        """End all faults, start stopped nodes, and wait until each group has a leader and its
        replicas have applied the same entries.

        Raises:
            PropertyViolation: that takes more than 120 virtual seconds, or a replica has failed.
        """
        await self._repair()
        with trio.move_on_after(_SETTLE_SECONDS) as scope:
            while not self._agree():  # noqa: ASYNC110  # there is no event to wait for
                await trio.sleep(0.05)
        if scope.cancelled_caught:
            late = [group_id for group_id in self.group_ids if not self._agree_on(group_id)]
            text = f"{_SETTLE_SECONDS:g} s after the last fault, the replicas of groups {late}"
            self.history.violate("liveness", f"{text} have no common leader or have not converged")

    async def _repair(self) -> None:
        self.network.heal_all()
        self.network.set_loss(0)
        for node_id in self.node_ids:
            self.resume(node_id)
            self.slow_disk(node_id)
            await self.start(node_id)

    # --- nodes ------------------------------------------------------------------------------------

    def _node(self, node_id: NodeId) -> _Node:
        if node_id not in self._nodes:
            raise ConfigError(
                f"there is no node {repr_of(node_id)}: the nodes are {[*self._nodes]}"
            )
        return self._nodes[node_id]

    async def _serve(self, node: _Node, *, task_status: trio.TaskStatus[None]) -> None:
        """Run a node until it is crashed."""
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

    # --- start and final checks -------------------------------------------------------------------

    async def run(self, nursery: trio.Nursery) -> None:
        """Start all nodes in `nursery`. Called by `raft_cluster`."""
        self._nursery = nursery
        async with trio.open_nursery() as starting:
            for node_id in self.node_ids:
                starting.start_soon(self.start, node_id)

    async def check(self) -> None:
        """Call `settle`, then check the history so far. `raft_cluster` does this on exit.

        Raises:
            PropertyViolation: a check failed.
        """
        await self.settle()
        for group_id, history in self.histories.items():
            replicas = {node_id: self.on(node_id, group_id) for node_id in self.node_ids}
            check_history(history, self._make, replicas)

    def finish(self) -> None:
        """Compute the statistics of the run. Called by `raft_cluster`."""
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
                text = f"a replica failed: {group.failure}"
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
    """Run a test cluster for the duration of the block::

        async with raft_cluster(Jobs) as cluster:
            async with cluster.faults("crash", "partition", seed=7):
                await cluster.object.add("a job")

    Time is virtual inside the block: the clock jumps forward whenever all tasks are waiting.

    On exit, the cluster checks that no acknowledged command was lost, that each was applied exactly
    once, that all results are linearizable, and that the replicas are identical. If the block
    raises or is cancelled, the nodes stop and these checks are skipped.

    Args:
        make: the `Replicated` class under test, or a factory that takes no arguments.
        nodes: the number of nodes. Each is a voter in every group.
        groups: the number of groups. Each has its own object in `RaftCluster.objects`.
        seed: the seed for all randomness. The same seed reproduces the same run.
        config: the group configuration. By default, a snapshot is taken every 20 entries.

    Raises:
        PropertyViolation: a check failed. The message lists the calls involved.
        RuntimeError: the block is entered outside Trio, for example under pytest-asyncio.
    """
    config = config or GroupConfig(snapshot_entries=20, keep_entries=5)
    return CheckedBlock(_run_cluster(make, nodes, groups, seed, config))


@asynccontextmanager
async def _run_cluster(
    make: Callable[[], T], nodes: int, groups: int, seed: int, config: GroupConfig
) -> AsyncIterator[RaftCluster[T]]:
    if not trio.lowlevel.in_trio_task():
        raise RuntimeError(NEEDS_TRIO)
    with virtual_world(seed) as queue, ExitStack() as recording:
        error: BaseException | None = None
        async with trio.open_nursery() as nursery:
            queue.on_busy_loop = nursery.cancel_scope.cancel
            cluster = RaftCluster(make, nodes, groups, seed, config, queue)
            await cluster.run(nursery)
            addresses = [f"node-{node_id}:1" for node_id in cluster.node_ids]
            async with connect(
                addresses, cluster_id=CLUSTER_ID, network=cluster.network, patience=_CALL_TIMEOUT
            ) as client:
                kind = type(cluster.on(1))
                recording.enter_context(recording_clients(cluster.network, cluster.histories))
                cluster.objects = tuple(client.open(each, kind) for each in cluster.group_ids)
                try:
                    yield cluster
                    await cluster.check()
                except BaseException as raised:  # noqa: BLE001, ASYNC103  # re-raised outside the nursery
                    error = raised
            nursery.cancel_scope.cancel()
        if queue.busy_task:
            text = f"virtual time cannot advance: task {queue.busy_task} loops without waiting"
            error = PropertyViolation("liveness", f"{text}. Add a sleep")
        cluster.finish()
        write_record(cluster, error)
        if error is not None:
            raise error

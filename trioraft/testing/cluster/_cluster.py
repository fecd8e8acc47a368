"""`raft_cluster`: real nodes in one process, with simulated disks, an in-memory network and virtual
time.

When the block exits, `_verdict` compares the results that clients observed with the commands that
the replicas applied.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from typing import Any, Final, Generic, TypeVar, cast, overload
from unittest.mock import patch

import trio
import trio.testing

from ..._errors import ConfigError, RaftError, check_seconds, repr_of
from ..._machine import StateMachine
from ..._tasks import beside
from ..._types import GroupId, NodeId
from ...client import Cluster, connect
from ...client._placed import is_named
from ...core import GroupConfig
from ...manager import MultiRaftManager, PlacementConfig
from ...manager._hosting import Hosting
from ...objects import untyped
from ...replicated import Replicated, calls_of
from ...replicated._context import DELAY_MAX
from ...storage import SimulatedDisk
from ...transport import MemoryNetwork
from .._timeline import write_record
from .._tracebacks import CheckedBlock
from .._violation import PropertyViolation
from ._faults import FaultKind, Faults, Incident
from ._groups import Groups, Program, program_of
from ._history import NEVER, History
from ._host import Host
from ._recording import Recorder
from ._verdict import check_groups
from ._world import RunQueue, virtual_world

T = TypeVar("T", bound=Replicated)
U = TypeVar("U", bound=Replicated)

CLUSTER_ID: Final = "test"
_SYNC_SECONDS: Final = 0.001
_CALL_TIMEOUT: Final = 120.0
"""How long a client call retries, in virtual seconds. Much longer than any fault."""
_SETTLE_SECONDS: Final = 120.0
"""How long replicas may take to converge after the last fault, in virtual seconds."""
_POLL_SECONDS: Final = 0.05
_BUSY_SECONDS: Final = 2.0
"""How long `settle` watches timers and messages before it accepts that they may never end."""

NEEDS_TRIO: Final = (
    "raft_cluster runs on Trio, not on asyncio. Make the test a plain `def` without an asyncio"
    " mark, move the `async with` block into an `async def main()`, and call `trio.run(main)`."
    " Or let pytest-trio run the test: install it, mark the test with `@pytest.mark.trio` only, and"
    ' set `asyncio_mode = "strict"` if you use pytest-asyncio'
)


class RaftCluster(Generic[T]):
    """A test cluster in which each group replicates one object. Created by `raft_cluster`."""

    objects: tuple[T, ...]
    """A client proxy for each group's object, usable from any task. Calls are retried across
    faults, and each command is applied exactly once.
    """

    client: Cluster
    """The client to which `objects` belong. Use it to create or delete named groups."""

    def __init__(
        self,
        make: Callable[[], T] | Program,
        nodes: int,
        groups: int,
        seed: int,
        config: GroupConfig,
        queue: RunQueue,
    ) -> None:
        program = program_of(make, groups)
        self.group_ids: tuple[GroupId, ...] = ()
        """The ids of the groups of `objects`."""
        self.node_ids: Final = tuple(range(1, nodes + 1))
        self.network: Final = MemoryNetwork(random.Random(f"{seed}/network"))
        """The network. Inject faults with `cut`, `isolate`, `set_delay` and `set_loss`, and end
        partitions with `heal_all`. Clients use node id 0.
        """
        self.network.set_delay(0.001, 0.002)
        self.seed: Final = seed
        self._recorder = Recorder(self.network)
        self.histories: Final = self._recorder.histories
        """The recorded calls and applied commands of each group."""
        self.incidents: Final[list[Incident]] = []
        """The faults that `faults` has injected."""
        self.reached: Final[Counter[str]] = Counter()
        """How often notable events, such as elections, occurred."""
        self.seconds = 0.0
        """The duration of the run in virtual seconds. Set when the run ends."""
        self._program, self._config, self._queue = program, config, queue
        self._nodes = {
            node_id: Host(
                node_id, SimulatedDisk(random.Random(f"{seed}/disk {node_id}")), self.network, queue
            )
            for node_id in self.node_ids
        }
        for node in self._nodes.values():
            node.disk.sync_seconds = _SYNC_SECONDS
        self._groups = Groups(program, self._nodes, self.histories)
        for group_id in self._groups.numbered:
            self._recorder.add_group(group_id)
        named: list[Any] = [make for key, make in program.items() if isinstance(key, str)]
        classes = [*dict.fromkeys(map(untyped, named))]
        placement = PlacementConfig(objects=classes, directory=self.node_ids)
        self._placement = placement if named else None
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
        first = self.histories[self.group_ids[0]] if self.group_ids else self._recorder.add_group(1)
        return next((history for history in self.histories.values() if history.wrong), first)

    @overload
    def open(self, group: GroupId | str) -> Any: ...

    @overload
    def open(self, group: GroupId | str, kind: type[U]) -> U: ...

    def open(self, group: GroupId | str, kind: type[Replicated] | None = None) -> Any:
        """Return the client proxy for a group's object, like `Cluster.open`.

        Args:
            group: the group's name or id.
            kind: its class. Optional for the groups that were passed to `raft_cluster`.

        Raises:
            ConfigError: `kind` is missing, or an argument is invalid.
        """
        if kind is not None:
            return self.client.open(group, kind)
        for address, group_id, proxy in zip(
            self._program, self.group_ids, self.objects, strict=True
        ):
            if group in (address, group_id):
                return proxy
        raise ConfigError(
            f"the groups of this cluster are {[*self._program]}: to open {repr_of(group)}, pass its"
            " class too"
        )

    async def atomically(self, *steps: Any) -> tuple[Any, ...]:
        """Run a transaction, like `Cluster.atomically`."""
        return await self.client.atomically(*steps)

    def on(self, node_id: NodeId, group_id: GroupId | str | None = None) -> T:
        """Return a running node's replica, for inspecting its attributes.

        Calls on the replica go through that node, and fail if it crashes.

        Args:
            group_id: the group's name or id. Defaults to the first group.

        Raises:
            RuntimeError: the node is not running, or has no replica of the group.
        """
        node = self._node(node_id)
        if node.manager is None:
            raise RuntimeError(f"node {node_id} is not running: start it first")
        if isinstance(group_id, str):
            name_of = node.manager.placement.name_of if self._placement else lambda _: None
            ids = [id for id in self.histories if name_of(id) == group_id]
        else:
            ids = [self.group_ids[0] if group_id is None else group_id]
        if not ids or (group := node.replica(ids[-1])) is None:
            raise RuntimeError(f"node {node_id} has no replica of group {repr_of(group_id)}")
        return cast(T, group.machine)

    @property
    def leader(self) -> NodeId | None:
        """A node that considers itself the leader of the first group, or None."""
        for node in self._nodes.values():
            if (group := node.replica(self.group_ids[0])) is not None and group.is_leader:
                return node.node_id
        return None

    @property
    def failures(self) -> list[str]:
        """The timers and messages that have failed without an error handler: the last 20 of each
        group, even if their dead letters have been resolved since. Call `delivered` first.
        """
        found = list[tuple[float, str, str, str]]()
        for group_id in self._groups.hosts:
            for group in self._groups.up_to_date(group_id)[:1]:
                exchange = calls_of(cast(Replicated, group.machine)).state.exchange
                found += () if exchange is None else exchange.failures
        return [f"{what}: {class_name}: {text}" for _, what, class_name, text in sorted(found)]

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
        if node.manager is not None:
            self.reached["changes that a crash has lost"] += node.crash()
        await trio.lowlevel.checkpoint()

    async def restart(self) -> None:
        """Simulate a power cut on all nodes, and start them again."""
        for node_id in self.node_ids:
            await self.crash(node_id)
        await self._start_all()

    def pause(self, node_id: NodeId) -> None:
        """Freeze a node until `resume`, like SIGSTOP."""
        node = self._node(node_id)
        if node.manager is not None:
            node.pause()

    def resume(self, node_id: NodeId) -> None:
        """Resume a paused node. Its clock has advanced in the meantime."""
        self._node(node_id).resume()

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

    async def delivered(self) -> None:
        """Wait until all messages, due timers and transactions are done, also those that they
        cause. It ends no faults. Reachable replicas are then up to date. Messages that wait for
        room in a full `Queue` stay at their sender.

        Raises:
            PropertyViolation: that takes more than 120 virtual seconds, or a replica has failed.
        """
        groups = self._groups
        with trio.move_on_after(_SETTLE_SECONDS) as scope:
            await trio.lowlevel.checkpoint()
            await self._find_groups()
            while groups.pending():
                await self._poll()
        if scope.cancelled_caught:
            self._report_pending(f"after {_SETTLE_SECONDS:g} s")
        with trio.move_on_after(_BUSY_SECONDS):  # a replica may be cut off
            while any(len(groups.up_to_date(id)) < len(groups.replicas(id)) for id in groups.hosts):
                await self._poll()

    async def fast_forward(self, seconds: float) -> None:
        """Advance all clocks in one jump, as if the hosts had been suspended, and call `delivered`.
        Unlike `trio.sleep`, this simulates no heartbeats, so it is fast for any duration.

        Raises:
            ConfigError: `seconds` is negative or not finite.
            PropertyViolation: see `delivered`.
        """
        check_seconds("seconds", seconds, 0, DELAY_MAX)
        await self.delivered()  # messages that are in flight may set timers
        cast(trio.testing.MockClock, trio.lowlevel.current_clock()).jump(seconds)
        await self.delivered()

    async def settle(self) -> None:
        """End all faults, start stopped nodes, and wait until each group has a leader, its replicas
        have applied the same entries, and all is `delivered`. If timers or messages keep causing
        new ones, it is enough that all of them make progress.

        Raises:
            PropertyViolation: that takes more than 120 virtual seconds, or a replica has failed.
        """
        await self._repair()
        groups, goals, oldest = self._groups, dict[GroupId, int](), set[str]()
        look_at = -math.inf
        with trio.move_on_after(_SETTLE_SECONDS):
            await self._find_groups()
            while not all(map(groups.agree, groups.hosts)) or groups.pending():
                if trio.current_time() >= look_at:
                    pending, look_at = groups.pending(), trio.current_time() + _BUSY_SECONDS
                    if goals and not oldest & pending and self._has_reached(goals):
                        return
                    oldest = pending
                    goals = {
                        id: groups.last_applied(id)
                        for id, history in self.histories.items()
                        if history.exchanged
                    }
                await self._poll()
            return
        when = f"{_SETTLE_SECONDS:g} s after the last fault"
        if late := [group_id for group_id in groups.hosts if not groups.agree(group_id)]:
            text = f"{when}, the replicas of groups {late}"
            self.history.violate("liveness", f"{text} have no common leader or have not converged")
        self._report_pending(when)

    def _has_reached(self, goals: Mapping[GroupId, int]) -> bool:
        return all(self._groups.agree(id, goals.get(id)) for id in self._groups.hosts)

    def _report_pending(self, when: str) -> None:
        pending = "\n".join(sorted(self._groups.pending())) or "the group directory"
        self.history.violate("liveness", f"{when}, the cluster still waits for:\n{pending}")

    async def _poll(self) -> None:
        await trio.sleep(_POLL_SECONDS)
        await self._find_groups()

    async def _find_groups(self) -> None:
        while self._placement is not None:
            with suppress(RaftError):
                return self._groups.update(await self.client.list_groups())
            await trio.sleep(_POLL_SECONDS)
        return None

    async def _repair(self) -> None:
        self.network.heal_all()
        self.network.set_loss(0)
        for node_id in self.node_ids:
            self.resume(node_id)
            self.slow_disk(node_id)
            await self.start(node_id)

    # --- nodes ------------------------------------------------------------------------------------

    def _node(self, node_id: NodeId) -> Host:
        if node_id not in self._nodes:
            raise ConfigError(
                f"there is no node {repr_of(node_id)}: the nodes are {[*self._nodes]}"
            )
        return self._nodes[node_id]

    async def _serve(self, node: Host, *, task_status: trio.TaskStatus[None]) -> None:
        """Run a node until it is crashed."""

        def make_machine(group_id: GroupId) -> Replicated:
            machine = self._groups.makers[group_id]()
            self._recorder.watch(group_id, machine)
            return machine

        async def serve(manager: MultiRaftManager) -> None:
            for group_id in self._groups.numbered:
                await manager.add_group(group_id, members=self.node_ids)
            node.manager = manager
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self._count(manager)

        process = node.boot(
            serve,
            cluster_id=CLUSTER_ID,
            addresses={node_id: f"node-{node_id}:1" for node_id in self.node_ids},
            machine_factory=make_machine,
            placement=self._placement,
            group_config=self._config,
            generator=random.Random(f"{self.seed}/node {node.node_id}"),
        )
        await process()

    @contextmanager
    def _watching_named_groups(self) -> Iterator[None]:
        """Record the objects of named groups, which nodes create without the factory."""
        make = Hosting.make_machine

        def make_and_watch(hosting: Hosting, group_id: GroupId) -> StateMachine:
            machine = make(hosting, group_id)
            is_ours = any(hosting._storage is node.storage for node in self._nodes.values())
            if is_ours and is_named(group_id) and isinstance(machine, Replicated):
                self._groups.makers[group_id] = type(machine)
                self._recorder.watch(group_id, machine)
            return machine

        with patch.object(Hosting, "make_machine", make_and_watch):
            yield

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
        await self._start_all()

    async def _start_all(self) -> None:
        async with trio.open_nursery() as starting:
            for node_id in self.node_ids:
                starting.start_soon(self.start, node_id)

    async def _open_groups(self, client: Cluster) -> None:
        """Create the named groups, and open a proxy for each group."""
        self.client, objects = client, list[Any]()
        for address, make in self._program.items():
            if isinstance(address, str):
                kind = cast("type[Replicated]", make)
                await client.create_group(address, untyped(kind), replicas=len(self.node_ids))
            else:
                kind = type(self.on(1, address))
            objects.append(client.open(address, kind))
        await self._find_groups()
        ids = {name: group_id for group_id, name in self._groups.names.items()}
        self.group_ids = tuple(
            ids[each] if isinstance(each, str) else each for each in self._program
        )
        self.objects = tuple(objects)
        if self._placement is not None:
            await self.settle()  # all replicas exist before the first fault

    async def check(self) -> None:
        """Call `settle`, then check the history so far. `raft_cluster` does this on exit.

        Raises:
            PropertyViolation: a check failed.
        """
        await self.settle()
        for name, count in check_groups(self._groups, self.histories).items():
            self.reached[name] = count

    def finish(self) -> None:
        """Compute the statistics of the run. Called by `raft_cluster`."""
        self.seconds = trio.current_time() - self._began
        asked = [one for history in self.histories.values() for one in history.asked]
        self.reached["calls without an answer"] = sum(one.ended is NEVER for one in asked)
        self.reached["calls of more than a second"] = sum(
            1 < one.ended.time - one.began.time < math.inf for one in asked
        )


@overload
def raft_cluster(
    make: Callable[[], T],
    *,
    nodes: int = 3,
    groups: int = 1,
    seed: int = 0,
    config: GroupConfig | None = None,
) -> AbstractAsyncContextManager[RaftCluster[T]]: ...


@overload
def raft_cluster(
    make: Program, *, nodes: int = 3, seed: int = 0, config: GroupConfig | None = None
) -> AbstractAsyncContextManager[RaftCluster[Any]]: ...


def raft_cluster(
    make: Callable[[], Replicated] | Program,
    *,
    nodes: int = 3,
    groups: int = 1,
    seed: int = 0,
    config: GroupConfig | None = None,
) -> AbstractAsyncContextManager[RaftCluster[Any]]:
    """Run a test cluster for the duration of the block::

        async with raft_cluster(Jobs) as cluster:
            async with cluster.faults("crash", "partition", seed=7):
                await cluster.object.add("a job")

    Time is virtual inside the block: the clock jumps forward whenever all tasks are waiting.

    On exit, the cluster checks that no acknowledged command was lost, that each was applied exactly
    once, that all results are linearizable, and that the replicas are identical. Timers, messages
    and transactions are checked too. If the block raises or is cancelled, the nodes stop and these
    checks are skipped.

    Args:
        make: the `Replicated` class under test, or a factory that takes no arguments. For several
            classes, a dict by group name or id: ``{"shop": Shop, 7: Stock}``. A name needs a class.
        nodes: the number of nodes. Each is a voter in every group.
        groups: the number of groups of a single class. Each has its own object in
            `RaftCluster.objects`.
        seed: the seed for all randomness. The same seed reproduces the same run.
        config: the group configuration. By default, a snapshot is taken every 20 entries.

    Raises:
        PropertyViolation: a check failed. The message lists the calls involved.
        ConfigError: the dict is invalid.
        RuntimeError: the block is entered outside Trio, for example under pytest-asyncio.
    """
    config = config or GroupConfig(snapshot_entries=20, keep_entries=5)
    return CheckedBlock(_run_cluster(make, nodes, groups, seed, config))


@asynccontextmanager
async def _run_cluster(
    make: Callable[[], Any] | Program, nodes: int, groups: int, seed: int, config: GroupConfig
) -> AsyncIterator[RaftCluster[Any]]:
    if not trio.lowlevel.in_trio_task():
        raise RuntimeError(NEEDS_TRIO)
    with virtual_world(seed) as queue:
        error: BaseException | None = None
        cluster = RaftCluster[Any](make, nodes, groups, seed, config, queue)
        with cluster._recorder.recording(), cluster._watching_named_groups():
            async with trio.open_nursery() as nursery:
                queue.on_busy_loop = nursery.cancel_scope.cancel
                await cluster.run(nursery)
                async with connect(
                    [f"node-{node_id}:1" for node_id in cluster.node_ids],
                    cluster_id=CLUSTER_ID,
                    network=cluster.network,
                    patience=_CALL_TIMEOUT,
                ) as client:
                    try:
                        await cluster._open_groups(client)
                        yield cluster
                        await cluster.check()
                    except BaseException as raised:  # noqa: BLE001, ASYNC103  # re-raised below
                        error = raised
                nursery.cancel_scope.cancel()
        if queue.busy_task:
            text = f"virtual time cannot advance: task {queue.busy_task} loops without waiting"
            error = PropertyViolation("liveness", f"{text}. Add a sleep")
        cluster.finish()
        write_record(cluster, error)
        if error is not None:
            raise error

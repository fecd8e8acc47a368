"""A test cluster of complete managers: virtual time, a memory network, simulated disks and one
seed.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import attrs
import pytest
import trio

import trioraft
from tests.support.plugins.crashes import crash_at_stop
from trioraft import (
    ApplyContext,
    GroupConfig,
    Instrument,
    MemoryNetwork,
    MemoryTransport,
    MultiRaftConfig,
    MultiRaftManager,
    PlacementConfig,
    RaftGroup,
    StateMachine,
    StorageConfig,
    TcpTransportConfig,
    WalStorage,
    open_manager,
)
from trioraft.storage import SimulatedDisk

BASE = "/data"


class Journal(StateMachine):
    """Records every command in order, and returns its position."""

    declared_errors = (ValueError,)

    def __init__(self) -> None:
        self.commands: list[Any] = []
        self.indexes: list[int] = []

    def apply(self, command: Any, context: ApplyContext) -> Any:
        if command == "declared":
            raise ValueError("no", 5)
        if command == "bug":
            raise RuntimeError("a bug in the machine")
        self.commands.append(command)
        self.indexes.append(context.index)
        return len(self.commands)

    def snapshot(self) -> Iterable[Any]:
        return list(zip(self.indexes, self.commands, strict=True))

    def restore(self, records: Iterator[Any]) -> None:
        pairs = list(records)
        self.indexes = [index for index, _ in pairs]
        self.commands = [command for _, command in pairs]


class Events(Instrument):
    def __init__(self) -> None:
        self.seen: list[trioraft.Event] = []

    def on_event(self, event: trioraft.Event) -> None:
        self.seen.append(event)

    def of(self, kind: type) -> list[Any]:
        return [event for event in self.seen if isinstance(event, kind)]


@attrs.define
class SimNode:
    """A node's disk and, while it runs, its process."""

    node_id: int
    disk: SimulatedDisk
    manager: MultiRaftManager | None = None
    scope: trio.CancelScope | None = None
    quit: trio.Event | None = None
    done: trio.Event | None = None
    program: trio.Nursery | None = None
    """For tasks of the node's process, which end with it."""
    task: trio.lowlevel.Task | None = None
    """The parent of all tasks of the process."""
    machines: dict[int, Journal] = attrs.Factory(dict)
    events: Events = attrs.Factory(Events)

    @property
    def up(self) -> MultiRaftManager:
        assert self.manager is not None, f"node {self.node_id} is down"
        return self.manager

    def group(self, group_id: int = 1) -> RaftGroup:
        return self.up.get_group(group_id)

    def crash_at_stop(self) -> None:
        if self.manager is not None:
            crash_at_stop(self.manager)


def address_of(node_id: int) -> str:
    """A node's initial address. The memory network routes by node id, so the value is arbitrary."""
    return f"127.0.0.1:{5000 + node_id}"


class Cluster:
    """Nodes that share a network."""

    def __init__(
        self,
        nursery: trio.Nursery,
        *,
        seed: int = 1,
        nodes: int = 3,
        groups: int = 1,
        members: Iterable[int] = (),
        config: MultiRaftConfig | None = None,
        group_config: GroupConfig | None = None,
        machine: Callable[[], Journal] = Journal,
        machine_of: Callable[[int], Any] | None = None,
        sync_seconds: float = 0.001,
        lazy: bool = False,
        tracer: Any = None,
        placement: Callable[[int], PlacementConfig | None] | None = None,
        **storage: Any,
    ) -> None:
        """Create the nodes without starting them.

        Args:
            members: the initial voters of all groups; empty means all nodes. Other nodes run too,
                and join only through `join`.
            machine_of: creates a state machine for a given node id; overrides `machine`.
            lazy: open the groups found on disk on demand instead of at startup.
            placement: returns the placement configuration for a given node id.
            storage: fields of `StorageConfig`.
        """
        self.rng = random.Random(seed)
        self.network = MemoryNetwork(random.Random(seed + 1))
        self.network.set_delay(0.001, 0.002)
        self.node_ids = range(1, nodes + 1)
        self.group_ids = range(1, groups + 1)
        self.members = frozenset(members) or frozenset(self.node_ids)
        self.joined: set[int] = set()
        """Nodes whose replicas joined after the bootstrap."""
        self.config = config or MultiRaftConfig()
        self.group_config = group_config or GroupConfig()
        self.transport_config: TcpTransportConfig | None = None
        """Applies to nodes started from now on, as do the other settings."""
        self.machine, self.machine_of = machine, machine_of
        self.lazy, self.tracer, self.placement = lazy, tracer, placement
        self.storage = StorageConfig(base_dir=BASE, **storage)
        self.nodes = {
            i: SimNode(i, SimulatedDisk(random.Random(seed * 100 + i), sync_seconds=sync_seconds))
            for i in self.node_ids
        }
        self.addresses = {i: {j: address_of(j) for j in self.node_ids} for i in self.node_ids}
        """The `addresses` with which each node starts."""
        self._nursery = nursery

    async def start(self, *node_ids: int) -> None:
        for node_id in node_ids or self.node_ids:
            await self._nursery.start(self._serve, self.nodes[node_id])

    async def _serve(self, node: SimNode, *, task_status: trio.TaskStatus[None]) -> None:
        node.scope, node.quit = trio.CancelScope(), trio.Event()
        node.done = done = trio.Event()
        node.machines, node.events = {}, Events()
        node.task = trio.lowlevel.current_task()

        def make_machine(group_id: int) -> StateMachine:
            make = self.machine_of
            machine = self.machine() if make is None else make(node.node_id)
            node.machines[group_id] = machine
            return machine

        try:
            with node.scope:
                async with open_manager(
                    node_id=node.node_id,
                    cluster_id="sim",
                    storage=WalStorage(self.storage, disk=node.disk.mount()),
                    transport=MemoryTransport(self.network, self.transport_config),
                    addresses=self.addresses[node.node_id],
                    config=self.config,
                    machine_factory=make_machine,
                    group_config=self.group_config,
                    instruments=[node.events],
                    generator=random.Random(self.rng.random()),
                    tracer=self.tracer,
                    placement=None if self.placement is None else self.placement(node.node_id),
                ) as manager:
                    node.manager = manager
                    if not (self.lazy and manager.group_ids):
                        await self._open_groups(node.node_id, manager)
                    async with trio.open_nursery() as node.program:
                        task_status.started()
                        await node.quit.wait()
                        node.program.cancel_scope.cancel()
        finally:
            done.set()
            if node.done is done:  # the node may have restarted
                node.manager = None

    async def _open_groups(self, node_id: int, manager: MultiRaftManager) -> None:
        on_disk = {*manager.group_ids}
        for group_id in {*on_disk, *self.group_ids}:
            if group_id in on_disk:
                await manager.add_group(
                    group_id,
                    join=node_id in self.joined,
                    members=() if node_id in self.joined else self.members,
                )
            elif node_id in self.members - self.joined:
                await manager.add_group(group_id, members=self.members)

    async def join(self, *node_ids: int, group_id: int = 1) -> None:
        """Create empty replicas on nodes that are not members yet."""
        self.joined |= {*node_ids}
        for node_id in node_ids:
            await self.nodes[node_id].up.add_group(group_id, join=True)

    async def crash(self, *node_ids: int, keep: Any = "random") -> None:
        """Cut the power. The disk and network die first, so whatever the node's tasks still do has
        no effect.
        """
        for node_id in node_ids:
            node = self.nodes[node_id]
            node.crash_at_stop()
            self.network.kill(node_id)
            node.disk.crash(keep)
        for node_id in node_ids:
            node = self.nodes[node_id]
            assert node.scope is not None
            node.scope.cancel()
            node.manager = None
        await trio.testing.wait_all_tasks_blocked()

    async def stop(self, node_id: int, *, crash: bool = False) -> None:
        """Cancel a node's process and wait until it is gone. With `crash`, it takes no final
        snapshots, and so replays its log at the next start.
        """
        node = self.nodes[node_id]
        if crash:
            node.crash_at_stop()
        assert node.scope is not None
        assert node.done is not None
        node.scope.cancel()
        await node.done.wait()

    async def quit(self, node_id: int, *, crash: bool = False) -> None:
        """Shut a node down cleanly. With `crash`, it hands its groups over and notifies its peers,
        but dies before its final snapshots.
        """
        node = self.nodes[node_id]
        if crash:
            node.crash_at_stop()
        assert node.quit is not None
        assert node.done is not None
        node.quit.set()
        await node.done.wait()

    def running(self) -> list[SimNode]:
        return [node for node in self.nodes.values() if node.manager is not None]

    async def leader(self, group_id: int = 1, *, among: set[int] | None = None) -> SimNode:
        """Wait until a running node considers itself the group's leader, and return that node."""
        while True:
            for node in self.running():
                if (
                    (among is None or node.node_id in among)
                    and group_id in node.up.groups
                    and node.group(group_id).is_leader
                ):
                    return node
            await trio.sleep(0.05)

    async def settle(self, group_id: int = 1) -> list[Any]:
        """Wait until all running replicas have applied the same commands, and return these."""
        while True:
            status = [node.group(group_id).status() for node in self.running()]
            applied = {s.applied_index for s in status}
            if (
                len(applied) == 1
                and all(s.last_index == s.applied_index for s in status)
                and any(s.leader for s in status)
            ):
                machines = [node.machines[group_id].commands for node in self.running()]
                assert all(commands == machines[0] for commands in machines), (
                    "replicas differ at the same applied index"
                )
                return machines[0]
            await trio.sleep(0.05)


@asynccontextmanager
async def running_cluster(**options: Any) -> AsyncIterator[Cluster]:
    """Yield a started cluster, and cancel all its nodes on exit."""
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, **options)
        await cluster.start()
        yield cluster
        nursery.cancel_scope.cancel()


async def eventually(condition: Callable[[], bool], seconds: float = 30) -> None:
    """Poll until a condition holds, in virtual time."""
    with trio.fail_after(seconds):
        while not condition():
            await trio.sleep(0.02)


async def propose_until_done(propose: Callable[[], Awaitable[Any]], seconds: float = 30) -> Any:
    """Propose, retrying after errors that make a retry safe."""
    with trio.fail_after(seconds):
        while True:
            try:
                return await propose()
            except (trioraft.NotLeaderError, trioraft.BusyError, trioraft.ProposalDroppedError):
                await trio.sleep(0.05)


def slow(*cases: Any) -> list[Any]:
    """Mark cases of a parametrized test as slow. A tuple holds the arguments of one case."""
    return [
        pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=pytest.mark.slow)
        for case in cases
    ]

"""Clusters in virtual time that are backed up and restored."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio

import trioraft
from trioraft.cli._backup import back_up, make_cluster, read_contents
from trioraft.client import connect_node
from trioraft.manager import DIRECTORY
from trioraft.objects import Counter
from trioraft.storage import SimulatedDisk


class Nodes:
    """A cluster with placement on one simulated disk."""

    def __init__(
        self, cluster_id: str, ids: Iterable[int], disk: SimulatedDisk, machine: Any = Counter
    ) -> None:
        self.cluster_id, self.ids, self.disk, self.machine = cluster_id, tuple(ids), disk, machine
        self.network = trioraft.MemoryNetwork(random.Random(0))
        self.managers: dict[int, trioraft.MultiRaftManager] = {}
        self.scopes: dict[int, trio.CancelScope] = {}
        self.hidden = set[int]()
        """Nodes that clients cannot dial."""
        self.on_piece: Callable[[int, int], Awaitable[None]] | None = None
        """Called with a node and a group before each part of a copy is received."""

    @property
    def any(self) -> trioraft.MultiRaftManager:
        return next(iter(self.managers.values()))

    async def serve(self, node_id: int, *, task_status: trio.TaskStatus[None]) -> None:
        config = trioraft.StorageConfig(base_dir=f"/{node_id}")
        with trio.CancelScope() as self.scopes[node_id]:
            async with trioraft.open_manager(
                node_id=node_id,
                cluster_id=self.cluster_id,
                storage=trioraft.WalStorage(config, self.disk.mount()),
                transport=trioraft.MemoryTransport(self.network),
                addresses={each: f"node-{each}:1" for each in self.ids},
                placement=trioraft.PlacementConfig(objects=[self.machine], directory=self.ids[:3]),
                config=trioraft.MultiRaftConfig(heartbeat_interval=0.25, election_timeout=1.5),
                machine_factory=lambda _: self.machine(),
            ) as self.managers[node_id]:
                task_status.started()
                await trio.sleep_forever()

    def kill(self, node_id: int) -> None:
        self.network.kill(node_id)
        self.scopes[node_id].cancel()
        del self.managers[node_id]

    async def create(self, name: str, value: int, replicas: int = 3) -> trioraft.PlacedGroup:
        group = await self.any.create_group(name, Counter, replicas=replicas)
        await self.any.open(name, Counter).add(value)
        return group

    async def add(self, group_id: int, value: int, members: set[int]) -> None:
        for node_id in members:
            await self.managers[node_id].add_group(group_id, Counter(), members=members)
        await self.managers[min(members)].open(group_id, Counter).add(value)

    async def values(self) -> dict[str, int]:
        groups = await self.any.list_groups()
        return {each.name: await self.any.open(each.name, Counter).add(0) for each in groups}

    @asynccontextmanager
    async def dial(self, node_id: int, address: str) -> AsyncIterator[Any]:
        address = "nowhere:1" if node_id in self.hidden else address
        async with connect_node(
            address, cluster_id=self.cluster_id, node_id=node_id, network=self.network
        ) as connection:
            stream = connection.stream

            @asynccontextmanager
            async def observed(method: str, group_id: int, *rest: Any) -> AsyncIterator[Any]:
                async with stream(method, group_id, *rest) as parts:
                    yield Observed(parts, self, node_id, group_id)

            connection.stream = observed
            yield connection

    async def back_up(self, path: Path, first: int = 1, local: bool = False, **more: Any) -> Any:
        async with self.dial(first, f"node-{first}:1") as connection:
            dial = None if local else self.dial
            return await back_up(connection, path, dial=dial, **more)


class Observed:
    def __init__(self, parts: Any, nodes: Nodes, *where: int) -> None:
        self.parts, self.nodes, self.where = parts, nodes, where

    def __aiter__(self) -> Observed:
        return self

    async def __anext__(self) -> bytes:
        if self.nodes.on_piece is not None:
            await self.nodes.on_piece(*self.where)
        return await anext(self.parts)


@asynccontextmanager
async def running(
    ids: Iterable[int],
    disk: SimulatedDisk | None = None,
    cluster_id: str = "old",
    machine: Any = Counter,
) -> AsyncIterator[Nodes]:
    nodes = Nodes(cluster_id, ids, disk or SimulatedDisk(random.Random(0)), machine)
    with trio.fail_after(600):
        async with trio.open_nursery() as nursery:
            for node_id in nodes.ids:
                await nursery.start(nodes.serve, node_id)
            while len(nodes.any.get_group(DIRECTORY).machine.nodes) < len(nodes.ids):
                await trio.sleep(0.5)
            await trio.sleep(1)
            yield nodes
            nursery.cancel_scope.cancel()


@asynccontextmanager
async def restored(
    paths: list[Path], ids: Iterable[int], machine: Any = Counter, **more: Any
) -> AsyncIterator[Nodes]:
    disk, contents = SimulatedDisk(random.Random(0)), await read_contents(paths)
    targets = {node_id: f"/{node_id}" for node_id in ids}
    await make_cluster(contents, targets, cluster_id="new", disk=disk.mount(), **more)
    async with running(targets, disk, "new", machine) as nodes:
        yield nodes


async def tenants(nodes: Nodes, count: int = 6) -> dict[str, int]:
    values = {f"tenant-{number}": number + 1 for number in range(count)}
    for name, value in values.items():
        await nodes.create(name, value)
    return values

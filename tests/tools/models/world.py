"""A cluster under faults, and processes that call it as members or as clients."""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final
from unittest import mock

import attrs
import trio

from trioraft import GroupStoppedError, OutcomeUnknownError, connect
from trioraft.replicated import _negotiation
from trioraft.testing import PropertyViolation, RaftCluster, raft_cluster
from trioraft.testing.cluster._world import wall_clock_skew

FAULT_SECONDS: Final = 13.0
"""How long faults are injected, in virtual seconds."""

Program = Callable[["Process"], Awaitable[None]]


def require(condition: object, name: str, detail: object) -> None:
    """Raise a `PropertyViolation` of the property `name` unless the condition holds."""
    if not condition:
        raise PropertyViolation(name, str(detail))


@attrs.define(eq=False)
class Process:
    """A program that runs on a member, or as a client with connections of its own."""

    number: int
    rng: random.Random = attrs.field(repr=False)
    node: int | None = None
    """None for a client."""
    object: Any = attrs.field(default=None, repr=False)
    died: float = math.inf
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope, repr=False)
    task: trio.lowlevel.Task | None = attrs.field(default=None, repr=False)


class World:
    """Starts and kills processes. Created by `open_world`."""

    def __init__(self, cluster: RaftCluster[Any], nursery: trio.Nursery) -> None:
        self.cluster: Final = cluster
        self.nursery: Final = nursery
        self.rng: Final = random.Random(f"{cluster.seed}/world")
        self.totals: Final = Counter[str]()
        self.is_calm = False
        """Whether the faults have ended."""
        self.processes: Final[list[Process]] = []
        self._kind = type(cluster.on(1))

    async def inject_faults(self) -> None:
        """Inject all kinds of fault for `FAULT_SECONDS`, and wait for the group to recover."""
        async with self.cluster.faults():
            await trio.sleep(FAULT_SECONDS)
        self.is_calm = True
        self.totals["faults"] += len({each.number for each in self.cluster.incidents})

    async def keep_running(self, program: Program, kills: float = 0.0) -> None:
        """Run a program until it returns. Whenever its process dies, start it in a new one.

        Args:
            kills: the fraction of clients that are killed while there are faults.
        """
        while not await self._run_once(program, kills):  # noqa: ASYNC110  # each round runs it
            await trio.sleep(0.1)

    async def _run_once(self, program: Program, kills: float) -> bool:
        process = Process(len(self.processes), random.Random(self.rng.random()))
        self.processes.append(process)
        if self.rng.random() < 0.4:
            with suppress(RuntimeError):  # the node is down
                node = self.rng.choice(self.cluster.node_ids)
                process.object, process.node = self.cluster.on(node), node
        ended = trio.Event()
        self.nursery.start_soon(self._live, process, program, ended)
        if process.node is None and self.rng.random() < kills:
            with trio.move_on_after(self.rng.uniform(0.5, 8)):
                await ended.wait()
            if not ended.is_set() and not self.is_calm:
                await self._kill(process)
                return False
        await ended.wait()
        return process.died == math.inf

    async def _live(self, process: Process, program: Program, ended: trio.Event) -> None:
        process.task = trio.lowlevel.current_task()
        if process.node is None:
            wall_clock_skew.set(process.rng.choice((0, -300, 300)))
            addresses = [f"node-{node}:1" for node in self.cluster.node_ids]
            with trio.CancelScope(shield=True):  # `end` cancels the program before its connections
                async with connect(
                    addresses,
                    cluster_id="test",
                    network=self.cluster.network,
                    patience=120,
                    wait=120,
                ) as client:
                    process.object = client.open(1, self._kind)
                    with process.scope:
                        await program(process)
                    ended.set()
            return
        try:
            await program(process)
        except* (GroupStoppedError, OutcomeUnknownError):
            process.died = trio.current_time()
            self.totals["callers that crashed with their node"] += 1
        ended.set()

    async def _kill(self, process: Process) -> None:
        """Freeze a client for good. Unlike a cancelled task, it releases nothing."""
        assert process.task is not None
        self.cluster._queue.pause(process.task)
        await trio.sleep(1e-6)  # tasks that were already scheduled run one more step
        process.died = trio.current_time()
        self.totals["clients killed"] += 1

    def end(self) -> None:
        """Cancel all processes."""
        self.nursery.cancel_scope.cancel()
        for process in self.processes:
            process.scope.cancel()
            if process.task is not None:
                self.cluster._queue.resume(process.task)


@asynccontextmanager
async def open_world(make: Callable[[], Any], seed: int) -> AsyncIterator[World]:
    """Run a cluster for the duration of the block, with all the checks of `raft_cluster`."""
    # A fault at the start keeps the feature level down for longer than calls wait for it.
    with mock.patch.object(_negotiation, "_LEVEL_CHECKS", 1000):
        async with raft_cluster(make, seed=seed) as cluster, trio.open_nursery() as nursery:
            world = World(cluster, nursery)
            try:
                yield world
            finally:
                world.end()
    world.totals["elections"] += cluster.reached["elections"]

"""Runs replicated objects under faults: three real nodes in virtual time, on simulated disks and an
in-memory network.

    async with running_objects(Map, seed=seed) as cluster:
        await cluster.run_clients(workload)
    assert find_violation(cluster.history, model, initial) is None

`workload` runs once per client, and makes its calls with `Client.call`. Meanwhile, one node at a
time is

- *killed*: unsynced writes may be lost, and the node restarts later;
- *partitioned* from the other two;
- *paused*, as by SIGSTOP, often for longer than a lease.

Each call runs on a random node. If that node is killed, or there is no result within `PATIENCE`
seconds, the client continues, and the outcome is unknown.

`trioraft.testing.raft_cluster` injects such faults too, but checks results against the object's own
code. These tests use an independent model, and can run code inside a node's process.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import attrs
import pytest
import trio
import trio.testing

from tests.support.manager.cluster import Cluster, SimNode
from trioraft import GroupConfig, GroupStoppedError, OutcomeUnknownError, Replicated
from trioraft.objects import Change, Lock, Map, Query
from trioraft.testing import UNKNOWN, TimedCall
from trioraft.testing.cluster._world import RunQueue

CLIENTS = 5
PATIENCE = 3.0
"""Seconds that a client waits for a result."""
CALM = (0.2, 2.0)
"""The minimum and maximum time between faults, in seconds."""
TROUBLE = (0.5, 5.0)
"""The minimum and maximum duration of a fault, in seconds."""
FAULTS = ("kill", "cut off", "stop")


class NodeKilledError(Exception):
    """The process was killed before the function returned."""


class ObjectCluster(Cluster):
    """Three nodes with one group, whose state machine is a replicated object."""

    def __init__(self, nursery: trio.Nursery, make: Callable[[], Replicated], seed: int) -> None:
        super().__init__(
            nursery,
            seed=seed,
            machine=make,  # type: ignore[arg-type]  # no `Journal` API is used
            # Take frequent snapshots, so that recovering nodes need to install one.
            group_config=GroupConfig(snapshot_entries=100, keep_entries=20),
        )
        self.history: list[TimedCall] = []
        """All client calls, including those without a result yet."""
        self.faults: list[str] = []
        """The injected faults, with timestamps."""
        self._queue = trio.lowlevel.current_task()._runner.runq  # no public API
        assert isinstance(self._queue, RunQueue), "the test must run in virtual time"

    def object(self, node_id: int) -> Any:
        """Return the object of a running node."""
        return self.nodes[node_id].machines[1]

    async def run_in(self, node_id: int, function: Callable[[Any], Awaitable[Any]]) -> Any:
        """Call an async function in a node's process, passing it that node's object, and return the
        result. The function is suspended while the process is paused.

        Raises:
            NodeKilledError: the process is down, or was killed before the function returned.

        *Cancellation:* also cancels the function, without waiting for it.
        """
        node = self.nodes[node_id]
        if node.manager is None or node.program is None:
            await trio.lowlevel.checkpoint()
            raise NodeKilledError(f"node {node_id} is down")
        outcome: list[Any] = []
        done, scope, machine = trio.Event(), trio.CancelScope(), self.object(node_id)

        async def run() -> None:
            with scope:
                try:
                    outcome.extend((True, await function(machine)))
                except Exception as error:  # noqa: BLE001  # the caller gets it
                    outcome.extend((False, error))
            done.set()

        try:
            node.program.start_soon(run)
            async with trio.open_nursery() as nursery:
                assert node.done is not None
                nursery.start_soon(_cancel_after, node.done, nursery.cancel_scope)
                await done.wait()
                nursery.cancel_scope.cancel()
        finally:
            scope.cancel()
        if not outcome:
            raise NodeKilledError(f"node {node_id} was killed")
        has_returned, result = outcome
        if has_returned:
            return result
        raise result

    async def run_clients(
        self, workload: Callable[[Client], Awaitable[None]], clients: int = CLIENTS
    ) -> None:
        """Run a workload in several concurrent clients while injecting faults. Return when all
        clients have finished and all nodes are running again.
        """
        async with trio.open_nursery() as faults:
            faults.start_soon(self._hurt)
            async with trio.open_nursery() as nursery:
                for number in range(clients):
                    nursery.start_soon(workload, Client(self, number, self.rng.random()))
            faults.cancel_scope.cancel()
        await self.repair()

    async def repair(self) -> None:
        """End all faults."""
        self.network.heal_all()
        for node in self.nodes.values():
            self.resume(node.node_id)
            if node.manager is None:
                await self.start(node.node_id)

    async def check_replicas(self) -> None:
        """Wait until all nodes have applied the same entries, and check that their states are
        equal.
        """
        while True:
            status = [node.group().status() for node in self.nodes.values()]
            if len({one.applied_index for one in status} | {status[0].last_index}) == 1:
                break
            await trio.sleep(0.05)
        digests = [self.object(node_id).digest()() for node_id in self.nodes]
        assert digests[0] == digests[1] == digests[2], "the replicas differ"

    async def kill(self, node_id: int) -> None:
        await self.crash(node_id)
        self.resume(node_id)  # so that its tasks can be cancelled

    def stop_process(self, node_id: int) -> None:
        """Pause a node's process until `resume`. Its connections stay open."""
        task = self.nodes[node_id].task
        assert task is not None
        self._queue.pause(task)

    def resume(self, node_id: int) -> None:
        task = self.nodes[node_id].task
        if task is not None:
            self._queue.resume(task)

    async def _hurt(self) -> None:
        while True:
            await trio.sleep(self.rng.uniform(*CALM))
            node, fault = self._draw_node(), self.rng.choice(FAULTS)
            seconds = self.rng.uniform(*TROUBLE)
            text = f"{trio.current_time():.3f}: {fault} node {node.node_id} for {seconds:.3f} s"
            self.faults.append(text)
            match fault:
                case "kill":
                    await self.kill(node.node_id)
                    await trio.sleep(seconds)
                    await self.start(node.node_id)
                case "cut off":
                    self.network.isolate(node.node_id)
                    await trio.sleep(seconds)
                    self.network.heal_all()
                case "stop":
                    self.stop_process(node.node_id)
                    await trio.sleep(seconds)
                    self.resume(node.node_id)

    def _draw_node(self) -> SimNode:
        """Pick the target of a fault, with a bias toward the leader."""
        leaders = [node for node in self.running() if node.group().is_leader]
        return self.rng.choice(leaders if leaders and self.rng.random() < 0.5 else self.running())


async def _cancel_after(event: trio.Event, scope: trio.CancelScope) -> None:
    await event.wait()
    scope.cancel()


@attrs.frozen(eq=False)
class Client:
    """A client with its own random number generator."""

    cluster: ObjectCluster
    number: int
    rng: random.Random = attrs.field(converter=random.Random)

    async def call(self, name: str, *args: Any) -> Any:
        """Call a method on a random node, and record the call in the history. Return the result,
        the class of a declared error, or `UNKNOWN`.
        """
        cluster = self.cluster
        while not (running := cluster.running()):
            await trio.sleep(0.1)
        node = self.rng.choice(running)
        is_query = isinstance(getattr(type(cluster.object(node.node_id)), name), Query)
        now = trio.current_time()
        call = TimedCall(self.number, name, args, now, is_query=is_query, node=node.node_id)
        place = len(cluster.history)
        cluster.history.append(call)

        async def ask(machine: Any) -> Any:
            try:
                return await getattr(machine, name)(*args)
            except machine.declared_errors as error:
                return type(error)

        with trio.move_on_after(PATIENCE):
            try:
                result = await cluster.run_in(node.node_id, ask)
            except (NodeKilledError, GroupStoppedError, OutcomeUnknownError):
                return UNKNOWN
            cluster.history[place] = attrs.evolve(call, ended=trio.current_time(), result=result)
            return result
        return UNKNOWN


@asynccontextmanager
async def running_objects(
    make: Callable[[], Replicated], *, seed: int
) -> AsyncIterator[ObjectCluster]:
    """Run three nodes for the duration of the block, each with an object from `make` in group 1."""
    async with trio.open_nursery() as nursery:
        cluster = ObjectCluster(nursery, make, seed)
        await cluster.start()
        yield cluster
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def locks(make: Callable[[], Replicated] = Lock) -> AsyncIterator[tuple[ObjectCluster, Any]]:
    """Yield a fault-free cluster and the object on node 1, which is a follower."""
    with trio.fail_after(600):
        async with running_objects(make, seed=1) as cluster:
            leader = await cluster.leader()
            if leader.node_id == 1:
                await leader.group().transfer_leadership(2)
            yield cluster, cluster.object(1)


async def changes_of(watched: Map[Any], **options: Any) -> list[Change[Any]]:
    """Return the changes that a watcher receives before it would block."""
    seen: list[Change[Any]] = []
    with pytest.raises(trio.EndOfChannel):
        async for change in watched.watch(**options):
            seen.append(change)  # noqa: PERF401  # the iterator ends with an error
    return seen

"""Runs programs on three nodes, each in its own group, and records what each replica did.

The nodes are real, with databases in files. Their network is in memory and their time is virtual,
so a restart or an election costs no waiting, and a run is the same each time.

Programs with the same outline share a cluster and take their steps together. Most of the CPU goes
to messages and restarts, which they then share.
"""

from __future__ import annotations

import contextlib
import random
import sqlite3
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import trio
import trio.testing

import trioraft
from trioraft._errors import QueryFailedError
from trioraft.objects import ReplicatedDatabase, command, query
from trioraft.replicated._methods import UPGRADE
from trioraft.storage import SimulatedDisk, StorageConfig, WalStorage
from trioraft.testing.cluster._world import virtual_world
from trioraft.transport import MemoryNetwork, MemoryTransport

from .program import (
    NODES,
    Body,
    Commands,
    Event,
    Method,
    Migration,
    Outcome,
    Program,
    Query,
    Statement,
    Step,
    read_contents,
    set_up,
)
from .record import Call, Contents, Record

STEP_SECONDS = 60
"""The time limit per step, in virtual seconds."""


class Subject(ReplicatedDatabase, on_connect=set_up):
    """A database that runs the statements that it is given."""

    def __init__(self, directory: Path, calls: list[Call], node: int) -> None:
        super().__init__(directory)
        self.calls, self.node = calls, node

    @command
    def write(self, number: int, method: Any) -> list[str]:
        return self.run(number, method)

    @query
    def read(self, number: int, method: Any) -> list[str]:
        return self.run(number, method)

    def run(self, number: int, method: Any) -> list[str]:
        body = Body(self.db)
        self.calls[number].runs.append((self.node, body.outcomes))
        return body.run(tuple(Statement(*each) for each in method))


class ReplicaStoppedError(Exception):
    pass


class Group:
    """One program, and its replicas on the running nodes."""

    def __init__(self, program: Program, directory: Path) -> None:
        self.program, self.directory = program, directory
        self.record = Record()
        self.calls = list[Call]()
        self.schema = {1: program.schema.script}
        self.replicas = dict[int, tuple[trioraft.RaftGroup, Subject]]()

    async def open(self, manager: trioraft.MultiRaftManager, group_id: int) -> None:
        database = self.make_database(manager.node_id)
        try:
            group = await manager.add_group(group_id, database, members=NODES)
        except trioraft.ConfigError as error:
            if self.record.history:
                raise
            self.record.schema = Outcome.of(error)
        else:
            self.replicas[manager.node_id] = group, database

    def make_database(self, node: int) -> Subject:
        """Create a replica with the current schema that records the log index of each call."""
        kind: Any = type("Subject", (Subject,), {"schema": self.schema})
        batch = list[Call]()

        def apply(database: Subject, entry: Any, context: trioraft.ApplyContext) -> Any:
            if entry.name not in ("write", UPGRADE):
                return Subject.apply(database, entry, context)
            call = self.calls[entry.arguments.get("number", -1)]
            if not call.index:
                call.index, call.time = context.index, context.time
            batch.append(call)
            before = len(call.runs)
            answer = Subject.apply(database, entry, context)
            # After SQLITE_FULL, the library makes trial runs to find the cause, and discards them.
            del call.runs[before:-1]
            return answer

        def store_state(database: Subject, *arguments: Any, **options: Any) -> None:
            for call in batch:
                call.shared_a_batch |= len(batch) > 1
            batch.clear()
            Subject.store_state(database, *arguments, **options)

        # Set afterwards, because a class body may not override these.
        kind.apply, kind.store_state = apply, store_state
        database: Subject = kind(self.directory / str(node), self.calls, node)
        return database

    def pick(self, node: int) -> tuple[trioraft.RaftGroup, Subject]:
        return self.replicas.get(node) or self.replicas[min(self.replicas)]

    def new_call(self, kind: Any, method: Method) -> Call:
        self.calls.append(call := Call(kind, method, len(self.calls)))
        return call

    async def make(self, call: Call, function: Callable[..., Awaitable[Any]]) -> None:
        arguments = [call.number, [tuple(each) for each in call.method]]
        try:
            result = await (function() if call.kind == "migration" else function(*arguments))
            call.outcome = Outcome("", repr(result))
        except (trioraft.CommandFailedError, QueryFailedError) as error:
            call.outcome = Outcome(error.class_name, error.text)
        except Exception as error:  # noqa: BLE001  # it is compared with the oracle's
            call.outcome = Outcome.of(error)

    async def take(self, step: Step) -> None:
        """Do the group's part of a step."""
        match step:
            case Commands(methods, node):
                calls = [self.new_call("command", method) for method in methods]
                async with trio.open_nursery() as nursery:
                    for call in calls:
                        nursery.start_soon(self.make, call, self.pick(node)[1].write)
                self.record.history += sorted(calls, key=lambda call: call.index)
            case Query(method, node):
                await self.make(call := self.new_call("query", method), self.pick(node)[1].read)
                self.record.history.append(call)
            case Migration():
                await self.upgrade(step)
            case Event("snapshot", node):
                await self.settle()
                await self.pick(node)[0].snapshot()
            case Event("vacuum", node):
                await self.pick(node)[1].vacuum()
            case Event("lead", node):
                await self.settle()
                with contextlib.suppress(trioraft.TransferRefusedError):
                    await self.pick(node)[0].transfer_leadership(node)

    async def upgrade(self, migration: Migration) -> None:
        call = self.new_call("migration", migration.method)
        await self.settle()
        await self.make(call, self.pick(1)[1].upgrade)
        self.record.history.append(call)
        await self.read_contents()
        if call.outcome.error:
            # No replica may replay the failed upgrade with the script that replaces it.
            await self.compact()
            self.schema = {each: self.schema[each] for each in range(1, len(self.schema))}

    async def settle(self) -> None:
        """Wait until the running replicas have applied everything."""
        for group, _ in self.replicas.values():
            while True:
                try:
                    await group.read_barrier()
                    break
                except (trioraft.NotLeaderError, trioraft.OutcomeUnknownError):
                    await trio.sleep(0.1)

    async def compact(self) -> None:
        await self.settle()
        for group, _ in self.replicas.values():
            await group.snapshot()

    async def read_contents(self) -> None:
        await self.settle()
        found = {}
        for node, (_, database) in self.replicas.items():
            address = f"{database.database_path.as_uri()}?mode=ro"
            with contextlib.closing(sqlite3.connect(address, uri=True)) as db:
                set_up(db)
                found[node] = read_contents(db)
        self.record.history.append(Contents(found))

    def check_running(self) -> None:
        for node, (group, _) in self.replicas.items():
            if group.failure is not None:
                raise ReplicaStoppedError(f"on node {node}: {group.failure}")


class Cluster:
    def __init__(self, groups: list[Group], nursery: trio.Nursery) -> None:
        self.groups, self.nursery = dict(enumerate(groups, 1)), nursery
        self.seed = groups[0].program.seed
        self.counts = groups[0].record.counts
        self.network = MemoryNetwork(random.Random(self.seed))
        self.disks = {node: SimulatedDisk(random.Random(self.seed)) for node in NODES}
        self.running = dict[int, tuple[trio.Event, trio.Event]]()
        """For each node, an event that requests its shutdown, and one that reports completion."""

    async def run(self) -> None:
        with trio.fail_after(STEP_SECONDS):
            await self.start()
        self.groups = {number: group for number, group in self.groups.items() if group.replicas}
        for steps in zip(*(group.program.steps for group in self.groups.values()), strict=True):
            with trio.fail_after(STEP_SECONDS):
                await self.take(dict(zip(self.groups.values(), steps, strict=True)), steps[0])
        with trio.fail_after(STEP_SECONDS):
            await self.start()
            await self.in_all(Group.read_contents)
            await self.stop(*NODES)

    async def take(self, steps: dict[Group, Any], outline: Step) -> None:
        match outline:
            case Migration():
                await self.start()
                await self.in_all(Group.settle)
                await self.stop(*NODES)
                for group, step in steps.items():
                    group.schema = {**group.schema, len(group.schema) + 1: step.script}
                await self.start()
            case Event("restart" | "restart all" as kind, node):
                await self.stop(*([node] if kind == "restart" else NODES))
                await self.start()
            case Event("stop", node):
                await self.start()
                await self.stop(node)
            case Event("start"):
                await self.start()
            case Event("catch up"):
                await self.in_all(Group.compact)
                await self.start()
                await self.in_all(Group.read_contents)
        if isinstance(outline, Event):
            self.counts[outline.kind] += len(steps)
        await self.in_all(lambda group: group.take(steps[group]))

    async def in_all(self, function: Callable[[Group], Awaitable[None]]) -> None:
        async with trio.open_nursery() as nursery:
            for group in self.groups.values():
                nursery.start_soon(function, group)
        self.check_running()

    def check_running(self) -> None:
        for group in self.groups.values():
            group.check_running()

    async def start(self) -> None:
        """Start the stopped nodes."""
        async with trio.open_nursery() as starting:
            for node in NODES:
                if node not in self.running:
                    starting.start_soon(self.nursery.start, self.serve, node)

    async def stop(self, *nodes: int) -> None:
        self.check_running()
        stopping = [self.running.pop(node) for node in nodes if node in self.running]
        for stop, _ in stopping:
            stop.set()
        for _, stopped in stopping:
            await stopped.wait()

    async def serve(self, node: int, *, task_status: trio.TaskStatus[None]) -> None:
        stop, stopped = self.running[node] = trio.Event(), trio.Event()
        async with trioraft.open_manager(
            node_id=node,
            cluster_id="oracle",
            storage=WalStorage(StorageConfig(base_dir="/data"), disk=self.disks[node].mount()),
            transport=MemoryTransport(self.network),
            addresses={each: f"node-{each}:1" for each in NODES},
            # Few heartbeats per election, because each costs CPU.
            config=trioraft.MultiRaftConfig(heartbeat_interval=0.2, election_timeout=1.0),
            group_config=trioraft.GroupConfig(keep_entries=0),
            generator=random.Random(f"{self.seed}/{node}/{trio.current_time()}"),
        ) as manager:
            async with trio.open_nursery() as opening:
                for group_id, group in self.groups.items():
                    opening.start_soon(group.open, manager, group_id)
            task_status.started()
            await stop.wait()
            self.counts["snapshots received"] += manager.counters.snapshots_received
            for group in self.groups.values():
                del group.replicas[node]
        stopped.set()


async def _run(groups: list[Group]) -> None:
    with virtual_world(groups[0].program.seed):
        async with trio.open_nursery() as nursery:
            cluster, failure = Cluster(groups, nursery), None
            try:
                try:
                    await cluster.run()
                finally:
                    cluster.check_running()
            except* ReplicaStoppedError as errors:
                failure = "a replica stopped", str(errors.exceptions[0])
            except* (trio.TooSlowError, trioraft.RaftError) as errors:
                failure = "the cluster failed", repr(errors.exceptions[0])
            for group in groups:
                group.record.failure = failure
            nursery.cancel_scope.cancel()


def run_on_replicas(programs: Sequence[Program], directory: Path) -> list[Record]:
    """Run programs that have the same outline. If one stops a replica, all of them fail."""
    groups = [Group(each, directory / str(number)) for number, each in enumerate(programs)]
    trio.run(_run, groups, clock=trio.testing.MockClock())
    return [group.record for group in groups]

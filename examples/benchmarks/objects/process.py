"""A node or a Trio client under measurement. Like node.py, it handles one request per line."""

from __future__ import annotations

import argparse
import gc
import json
import logging
import math
import time
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any

import trio
from kv_node.parent import die_with_parent
from kv_node.paths import typed_path

import trioraft
from benchmarks.node import GC_THRESHOLDS, read_requests
from benchmarks.objects.classes import Shop, Store, StrictStore
from benchmarks.objects.timing import VALUE, Operation, Timing, key_of
from trioraft.objects import Counter, Lock, Map, Queue

BATCH_KEYS = 100
_FILL_KEYS = 5_000
_HISTORY_KEYS = 20_000
"""More changes than a map keeps for watchers."""
_RETRY_SECONDS = 0.05
_PAUSE_SECONDS = 0.127
"""Longer than a heartbeat interval, and not a multiple of it. After a shorter pause, the next write
would tell the followers about the commit.
"""
_log = logging.getLogger("bench")


class FillableMap(Map):
    """A map that generates its own keys, which is much faster than sending them."""

    @trioraft.command
    def fill(self, start: int, end: int, total: int) -> None:
        for number in range(start, end):
            key, value = key_of(number), b"%0128d" % number
            if number >= total - _HISTORY_KEYS:
                self._store(key, value, None)
            else:  # the change history costs most of the time, and would drop this key again
                self._version += 1
                self._items[key] = value, self._version, math.inf


MAP, QUEUE, LOCK, LARGE_MAP, STORE, STRICT_STORE, SHOP = range(1, 8)
CLASSES = {
    MAP: Map,
    QUEUE: Queue,
    LOCK: Lock,
    LARGE_MAP: FillableMap,
    STORE: Store,
    STRICT_STORE: StrictStore,
    SHOP: Shop,
}
PAIRS = 16
COUNTERS = range(100, 100 + 2 * PAIRS)
"""The groups for transactions."""


class Waiters:
    """Runs tasks that wait for something. Each public method handles a request."""

    def __init__(self, open_object: Callable[[int, Any], Any], nursery: trio.Nursery) -> None:
        self._open = cache(lambda group: open_object(group, CLASSES[group]))
        self._nursery = nursery
        self._scope, self._stopped = trio.CancelScope(), trio.Event()
        self._holds = self._errors = 0
        self._delays: list[float] = []
        self._version = 0

    async def library(self) -> str:
        """Return the file that trioraft was imported from."""
        return trioraft.__file__

    async def connect(self) -> None:
        """Call each object once, so that no measurement includes connecting."""
        await self._open(MAP).count()
        await self._open(QUEUE).counts()
        await self._open(LOCK).holders()

    async def start_waiters(self, kind: str, numbers: list[int], name: str) -> None:
        """Start a waiter for each number. `name` is a key or lock name that is not used yet."""
        wait = {
            "write": self._watch_other_keys,
            "job": self._work,
            "hold": self._hold,
            "delay": self._time_changes,
        }[kind]
        self._scope, self._stopped = trio.CancelScope(), trio.Event()
        self._errors, self._delays = 0, []
        if kind == "delay":  # the watcher must not miss a write, however late it starts
            self._version = await self._open(MAP).version()

        async def repeat(number: int) -> None:
            while True:
                try:
                    await wait(name, number)
                except trioraft.RaftError as error:
                    if not self._errors:
                        _log.error("a waiter failed: %s: %s", type(error).__name__, error)
                    self._errors += 1
                    await trio.sleep(_RETRY_SECONDS)

        async def run() -> None:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    for number in numbers:
                        nursery.start_soon(repeat, number)
            self._stopped.set()

        self._nursery.start_soon(run)

    async def stop_waiters(self) -> int:
        """Cancel the waiters; return how many of their calls failed."""
        self._scope.cancel()
        await self._stopped.wait()
        return self._errors

    async def holds(self) -> tuple[int, float]:
        """Return the number of lock holds so far, and the current time."""
        return self._holds, time.monotonic()

    async def delays(self, count: int) -> list[float]:
        """Wait until the watcher has seen `count` writes; return their delays in seconds."""
        while len(self._delays) < count:
            await trio.sleep(_RETRY_SECONDS)
        return self._delays

    async def _watch_other_keys(self, name: str, number: int) -> None:
        async for change in self._open(MAP).watch(f"{name}/{number}/"):
            raise AssertionError(f"an idle watcher got {change}")

    async def _work(self, _name: str, _number: int) -> None:
        async with self._open(QUEUE).work():
            pass

    async def _hold(self, name: str, _number: int) -> None:
        async with self._open(LOCK).hold(name):
            self._holds += 1

    async def _time_changes(self, name: str, _number: int) -> None:
        async for change in self._open(MAP).watch(name, self._version):
            self._delays.append(time.monotonic() - change.value)  # one clock for the whole host


class Member(Waiters):
    """A node, which also runs the loads that are measured on the leader."""

    def __init__(self, manager: trioraft.MultiRaftManager, nursery: trio.Nursery) -> None:
        super().__init__(manager.open, nursery)
        self._manager = manager

    async def lead(self, node_id: int, groups: Iterable[int] = CLASSES) -> None:
        """Move the leadership of groups to this node, whose id is `node_id`."""
        for group in map(self._manager.get_group, groups):
            while await group.wait_leader() != node_id:
                try:
                    await group.transfer_leadership(node_id)
                except trioraft.RaftError:
                    await trio.sleep(_RETRY_SECONDS)
            await group.read_barrier()

    async def add_counters(self) -> None:
        for group in COUNTERS:
            await self._manager.add_group(group, Counter(), members={1, 2, 3})

    async def measure(self, operation: str, tasks: int, seconds: float) -> dict[str, float]:
        """Run a timed load."""
        timing = Timing(self._operation(operation), seconds)
        async with trio.open_nursery() as nursery:
            for task in range(tasks):
                nursery.start_soon(timing.run_task, task)
        return timing.result()

    def _operation(self, name: str) -> Operation:
        values, queue = self._open(MAP), self._open(QUEUE)

        async def run_job(_task: int) -> None:
            await queue.put(VALUE)
            index = 0
            while True:
                index = await queue.wait_change(index)
                counts = await queue.counts()
                if not counts["waiting"] and not counts["taken"]:
                    return

        return {
            "put": lambda task: values.put(key_of(task), VALUE),
            "get": lambda task: values.get(key_of(task)),
            "put_many": lambda task: values.put_many(
                {key_of(task * BATCH_KEYS + key): VALUE for key in range(BATCH_KEYS)}
            ),
            "job": run_job,
        }[name]

    async def write_times(self, key: str, seconds: float) -> int:
        """Write the current time now and then; return the number of writes."""
        count = max(1, round(seconds / _PAUSE_SECONDS))
        for _ in range(count):
            await trio.sleep(_PAUSE_SECONDS)
            await self._open(MAP).put(key, time.monotonic())
        return count

    async def fill(self, keys: int) -> int:
        """Fill the large map; return its size."""
        for start in range(0, keys, _FILL_KEYS):
            await self._open(LARGE_MAP).fill(start, min(start + _FILL_KEYS, keys), keys)
        return await self._open(LARGE_MAP).count()

    async def snapshot(self) -> float:
        """Take a snapshot of the large map; return how many seconds it took."""
        await self._open(LARGE_MAP).put(key_of(0), VALUE)  # or the last snapshot would be current
        started = time.monotonic()
        await self._manager.get_group(LARGE_MAP).snapshot()
        return time.monotonic() - started


async def serve(handler: Waiters, nursery: trio.Nursery) -> None:
    """Handle requests until stdin is closed."""
    gc.freeze()
    async for request in read_requests():
        print(json.dumps(await getattr(handler, request.pop("do"))(**request)), flush=True)
    nursery.cancel_scope.cancel()


async def run_node(given: argparse.Namespace) -> None:
    addresses = dict(enumerate(given.addresses, start=1))
    async with (
        trioraft.open_manager(
            node_id=given.node_id,
            cluster_id="bench",
            storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=str(given.data_dir))),
            transport=trioraft.TcpTransport(),
            server=trioraft.RpcServerConfig(bind_addr=addresses[given.node_id]),
            addresses=addresses,
        ) as manager,
        trio.open_nursery() as nursery,
    ):
        for group, kind in CLASSES.items():
            config = trioraft.GroupConfig(lease_reads=True) if group == STORE else None
            await manager.add_group(group, kind(), members=set(addresses), config=config)
        await serve(Member(manager, nursery), nursery)


async def run_client(given: argparse.Namespace) -> None:
    async with (
        trioraft.connect(given.addresses, cluster_id="bench") as cluster,
        trio.open_nursery() as nursery,
    ):
        await serve(Waiters(cluster.open, nursery), nursery)


def main() -> None:
    """Run a node, or without ``--node-id`` a client."""
    parser = argparse.ArgumentParser()
    parser.add_argument("addresses", nargs="+", help="one per node, in id order")
    parser.add_argument("--node-id", type=int)
    parser.add_argument("--data-dir", type=typed_path)
    given = parser.parse_args()
    die_with_parent()
    logging.basicConfig(level=logging.ERROR)
    gc.set_threshold(*GC_THRESHOLDS)
    trio.run(run_client if given.node_id is None else run_node, given)


if __name__ == "__main__":
    main()

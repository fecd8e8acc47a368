"""The loads. Calling one with a system and a duration runs one round, and returns its figure."""

from __future__ import annotations

import statistics
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Literal, TypeAlias

import attrs

from benchmarks.child import Child
from benchmarks.objects.process import BATCH_KEYS, PAIRS
from benchmarks.objects.systems import Peer, Trioraft, call_all
from benchmarks.throughput import MANY_GROUPS, Clients, Throughput

_SETTLE_SECONDS = 0.1
_SETTLE_SECONDS_PER_WAITER = 0.0005
"""The time for new waiters to make their first calls, which are not measured."""
_WARM_UP_HOLDS = 3
_POLL_SECONDS = 0.05
_IDLE_SECONDS, _IDLE_TICKS, _IDLE_TRIES = 0.25, 5, 120
_WRITES = {"get": "put", "store_get": "store_put", "lease_get": "store_put"}
"""For each operation that reads, the one that writes its keys."""


@attrs.frozen
class Calls:
    """Calls per second, or their median latency in milliseconds. Each task has its own key."""

    caller: Literal["leader", "asyncio"]
    operation: str
    tasks: int
    figure: Literal["per_second", "p50_ms"] = "per_second"

    def __call__(self, system: Trioraft | Peer, seconds: float) -> float:
        if isinstance(system, Trioraft):
            caller = system.leader()
        if self.caller == "asyncio":
            caller = system.asyncio_client
        # One call per task warms up the connection.
        first = _WRITES.get(self.operation, self.operation)
        caller.call("measure", operation=first, tasks=self.tasks, seconds=0)
        result = caller.call("measure", operation=self.operation, tasks=self.tasks, seconds=seconds)
        return result[self.figure] * (BATCH_KEYS if self.operation == "put_many" else 1)


@attrs.frozen
class Transactions:
    """Transactions of two steps per second, all in one group or each task in its own pair."""

    operation: Literal["one_group", "pairs"]

    def __call__(self, system: Trioraft, seconds: float) -> float:
        system.spread_counters()
        return Calls("asyncio", self.operation, PAIRS)(system, seconds)


@contextmanager
def _waiting(system: Trioraft, homes: Sequence[Child], kind: str, count: int) -> Iterator[str]:
    """Spread waiters over processes while the block runs. Yields their key or lock name."""
    name = uuid.uuid4().hex[:8]
    for first, home in enumerate(homes):
        numbers = list(range(first, count, len(homes)))
        home.send({"do": "start_waiters", "kind": kind, "numbers": numbers, "name": name})
    for home in homes:
        home.receive()
    time.sleep(_SETTLE_SECONDS + count * _SETTLE_SECONDS_PER_WAITER)
    yield name
    system.errors += sum(call_all(homes, "stop_waiters"))


@attrs.frozen
class WithWaiters:
    """Milliseconds per write, job or lock hold, one at a time, while tasks wait."""

    kind: Literal["write", "job", "hold"]
    waiters: int
    processes: int
    """The number of client processes that the waiters are spread over. 0: the leader's process."""

    def __call__(self, system: Trioraft, seconds: float) -> float:
        homes = system.clients(self.processes)[: self.waiters] or [system.nodes[0]]
        leader = system.leader()
        with _waiting(system, homes, self.kind, self.waiters):
            if self.kind == "hold":
                rate = _holds_per_second(homes, seconds)
            else:
                operation = "put" if self.kind == "write" else "job"
                leader.call("measure", operation=operation, tasks=1, seconds=0)  # warm-up
                result = leader.call("measure", operation=operation, tasks=1, seconds=seconds)
                rate = result["per_second"]
        return 1000 / rate


def _holds_per_second(homes: Sequence[Child], seconds: float) -> float:
    """Count for `seconds`, or for a multiple of it if there was no hold."""
    # The first holds compete with the other waiters' first calls.
    first = call_all(homes, "holds")
    warm = sum(holds for holds, _ in first) + _WARM_UP_HOLDS
    while sum(holds for holds, _ in first) < warm:
        time.sleep(_POLL_SECONDS)
        first = call_all(homes, "holds")
    rate = 0.0
    while not rate:
        time.sleep(seconds)
        pairs = zip(first, call_all(homes, "holds"), strict=True)
        rate = sum((holds - start) / (now - began) for (start, began), (holds, now) in pairs)
    return rate


@attrs.frozen
class WatchDelay:
    """The median milliseconds from the start of a write on the leader until a watcher has it."""

    watcher: Literal["leader", "follower", "client"]

    def __call__(self, system: Trioraft, seconds: float) -> float:
        home = leader = system.leader()
        if self.watcher != "leader":
            home = system.nodes[1] if self.watcher == "follower" else system.clients(1)[0]
        with _waiting(system, [home], "delay", 1) as key:
            count = leader.call("write_times", key=key, seconds=seconds)
            delays = home.call("delays", count=count)
        return statistics.median(delays) * 1000


@attrs.frozen
class Snapshot:
    """The seconds that the leader needs for a snapshot of a map, with no other load."""

    keys: int

    def __call__(self, system: Trioraft, _seconds: float) -> float:
        if system.keys != self.keys:
            system.keys = system.leader().call("fill", keys=self.keys)
        _wait_idle(system.nodes)
        seconds = system.leader().call("snapshot")
        _wait_idle(system.nodes)
        return seconds


def _wait_idle(nodes: Sequence[Child]) -> None:
    """Wait for background work, such as a divergence check, that would slow the next snapshot."""

    def ticks() -> int:
        lines = (Path(f"/proc/{node.process.pid}/stat").read_text() for node in nodes)
        return sum(int(field) for line in lines for field in line.split(") ")[1].split()[11:13])

    for _ in range(_IDLE_TRIES):
        before = ticks()
        time.sleep(_IDLE_SECONDS)
        if ticks() - before <= _IDLE_TICKS:
            return


@attrs.frozen
class Proposals:
    """Raw proposals per second, as in the ``throughput`` scenario."""

    clients: Clients = attrs.field(repr=lambda clients: repr(clients.name))

    def __call__(self, system: Trioraft, seconds: float) -> float:
        cluster = Throughput(system.raw_nodes, None, seconds)
        cluster.wait_leaders(range(1, MANY_GROUPS + 1))  # or elections would disturb the load
        figures, errors = cluster.measure_nodes(self.clients)
        system.errors += errors
        return figures.per_second


Load: TypeAlias = Calls | Transactions | WithWaiters | WatchDelay | Snapshot | Proposals

"""Measures the cost of keeping an object's state in SQLite.

One node hosts three objects with the same methods: one in memory, one in memory that runs in worker
threads, and a `ReplicatedDatabase`. Each cell shows calls per second, then CPU time per call in
microseconds, which is less sensitive to other load on the host. The log is on disk, in a temporary
directory::

    python examples/benchmarks/database.py --seconds 2
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, ClassVar

import trio

import trioraft
from trioraft import Replicated, command, query
from trioraft.objects import ReplicatedDatabase

TASKS = (1, 64, 500)


class InMemory(Replicated):
    def __init__(self) -> None:
        self.orders: dict[int, tuple[str, int]] = {}

    @command
    def add(self, customer: str, amount: int) -> int:
        number = len(self.orders) + 1
        self.orders[number] = customer, amount
        return number

    @query
    def amount(self, number: int) -> int:
        return self.orders[number][1]


class InThread(InMemory):
    blocking = True


class InDatabase(ReplicatedDatabase):
    schema: ClassVar = {
        1: "CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT NOT NULL, amount INT)"
    }

    @command
    def add(self, customer: str, amount: int) -> int | None:
        return self.db.execute(
            "INSERT INTO orders (customer, amount) VALUES (?, ?)", (customer, amount)
        ).lastrowid

    @query
    def amount(self, number: int) -> int:
        found = self.db.execute("SELECT amount FROM orders WHERE id = ?", (number,))
        return int(found.fetchone()[0])


async def calls_per_second(
    call: Callable[[], Awaitable[Any]], tasks: int, seconds: float
) -> tuple[float, float]:
    """Return calls per second, and CPU time per call in microseconds."""
    count, begun, worked = 0, time.perf_counter(), time.process_time()

    async def work() -> None:
        nonlocal count
        while not count or time.perf_counter() < begun + seconds:
            await call()
            count += 1

    async with trio.open_nursery() as nursery:
        for _ in range(tasks):
            nursery.start_soon(work)
    worked = time.process_time() - worked
    return count / (time.perf_counter() - begun), 1e6 * worked / count


async def measure(seconds: float, rounds: int = 3) -> dict[tuple[str, str, int], tuple[int, int]]:
    """Return the median figures by object, method and number of tasks."""
    found: dict[tuple[str, str, int], list[tuple[float, float]]] = {}
    with tempfile.TemporaryDirectory() as name:
        base = Path(name)
        async with trioraft.open_manager(
            node_id=1,
            cluster_id="bench",
            storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=base / "raft")),
            transport=trioraft.MemoryTransport(trioraft.MemoryNetwork()),
        ) as manager:
            objects: list[Any] = [InMemory(), InThread(), InDatabase(base / "orders")]
            for group_id, each in enumerate(objects, 1):
                await manager.add_group(group_id, each, members={1})
                await each.add("the first", 1)
            for _ in range(rounds):
                for tasks in TASKS:
                    for each in objects:
                        for method, arguments in (("add", ("a customer", 5)), ("amount", (1,))):
                            call = bound(each, method, arguments)
                            rate = await calls_per_second(call, tasks, seconds)
                            found.setdefault((type(each).__name__, method, tasks), []).append(rate)
    return {
        key: (
            round(statistics.median(rate for rate, _ in pairs)),
            round(statistics.median(worked for _, worked in pairs)),
        )
        for key, pairs in found.items()
    }


def bound(each: Any, method: str, arguments: tuple[Any, ...]) -> Callable[[], Any]:
    return lambda: getattr(each, method)(*arguments)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of each measurement")
    found = trio.run(measure, parser.parse_args().seconds)
    print(f"{'':24}" + "".join(f"{tasks:>8} tasks" for tasks in TASKS))
    for name, method in dict.fromkeys(key[:2] for key in found):
        rates = "".join("{:>8,}{:>6,}".format(*found[name, method, tasks]) for tasks in TASKS)
        print(f"{name + '.' + method:24}{rates}")


if __name__ == "__main__":
    main()

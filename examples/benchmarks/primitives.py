"""Measures the primitives whose costs shaped trioraft's design, each beside its alternative.

    python examples/benchmarks/primitives.py

Each figure is the median of several rounds, in which the measurements take turns.
"""

from __future__ import annotations

import statistics
import time
import tracemalloc
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from trioraft.objects import SortedDict
from trioraft.replicated.values import Copier
from trioraft.storage._disk_thread import DiskThread


async def group_with_tasks(tasks: int, *, task_status: trio.TaskStatus[None]) -> None:
    """Stand in for a group that has its own nursery, and tasks that each wait on a channel."""
    async with trio.open_nursery() as nursery:
        for _ in range(tasks):
            nursery.start_soon(trio.open_memory_channel[None](1)[1].receive)
        task_status.started()


async def kibibytes_per_group(tasks: int, count: int) -> float:
    async with trio.open_nursery() as nursery:
        tracemalloc.start()
        for _ in range(count):
            await nursery.start(group_with_tasks, tasks)
        size, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        nursery.cancel_scope.cancel()
    return size / count / 1024


async def microseconds_each(call: Callable[[], Awaitable[object]], count: int) -> float:
    begun = time.perf_counter()
    for _ in range(count):
        await call()
    return (time.perf_counter() - begun) / count * 1e6


async def start_groups(count: int) -> float:
    async with trio.open_nursery() as nursery:
        took = await microseconds_each(partial(nursery.start, group_with_tasks, 2), count)
        nursery.cancel_scope.cancel()
    return took


async def pass_items(count: int) -> float:
    sender, receiver = trio.open_memory_channel[None](count)

    async def pass_item() -> None:
        sender.send_nowait(None)
        await receiver.receive()

    return await microseconds_each(pass_item, count)


async def milliseconds_of(copy: Callable[[], object]) -> float:
    begun = time.perf_counter()
    _kept = copy()  # freeing it is not part of the pause
    return (time.perf_counter() - begun) * 1e3


async def measure(count: int = 2000, items: int = 1_000_000, rounds: int = 5) -> dict[str, float]:
    """Return the median figures by description."""
    plain = {number: (number, "value") for number in range(items)}
    ordered = SortedDict(plain.items())
    measurements = {
        "a nursery with two tasks and channels, KiB": partial(kibibytes_per_group, 2, count),
        "a nursery with one task and channel, KiB": partial(kibibytes_per_group, 1, count),
        "starting a nursery with two tasks, µs": partial(start_groups, count),
        "one item through a memory channel, µs": partial(pass_items, count),
        "a job in the dedicated disk thread, µs": partial(
            microseconds_each, partial(DiskThread().run, int), count
        ),
        "a job in trio.to_thread.run_sync, µs": partial(
            microseconds_each, partial(trio.to_thread.run_sync, int), count
        ),
        f"copying a SortedDict of {items:,} items, ms": partial(milliseconds_of, ordered.copy),
        "copying such a dict for a snapshot, ms": partial(
            milliseconds_of, lambda: Copier.for_view().copy(plain, "plain")
        ),
    }
    found = [{name: await each() for name, each in measurements.items()} for _ in range(rounds)]
    return {name: statistics.median(each[name] for each in found) for name in measurements}


if __name__ == "__main__":
    for description, figure in trio.run(measure).items():
        print(f"{description:50}{figure:8.1f}")

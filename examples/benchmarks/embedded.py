"""Measures how an embedded node and its application slow each other down.

    python examples/benchmarks/embedded.py

This prints the latency of a command while the application computes, the CPU cost of monitoring, and
the longest pause that a large object causes. The cluster is one node, with its log on disk.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import trio

import trioraft
from trioraft.objects import Counter
from trioraft.storage import RealDisk

WATCHERS = """
import sys, threading, time
from urllib.request import ProxyHandler, build_opener

get = build_opener(ProxyHandler({})).open
for _ in range(5):
    page = get(sys.argv[1] + "events?status=1")
    threading.Thread(target=list, args=[page], daemon=True).start()
print(flush=True)
time.sleep(2.5)  # half an interval, so that no scrape falls on either end of the measurement
while True:
    get(sys.argv[1] + "metrics").read()
    time.sleep(5)  # the scrape interval is part of the load
"""


class Large(trioraft.Replicated):
    def __init__(self) -> None:
        self.names: dict[int, str] = {}

    @trioraft.command
    def put(self, first: int, count: int) -> None:
        self.names.update((number, f"name {number}") for number in range(first, first + count))


class LongestStep(trio.abc.Instrument):
    """Records the longest task step in CPU time, which excludes waiting for a core or the GIL."""

    begun = seconds = 0.0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.begun = time.thread_time()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if self.begun:
            self.seconds = max(self.seconds, time.thread_time() - self.begun)


@asynccontextmanager
async def open_node(*, io_uring: bool = True) -> AsyncIterator[trioraft.MultiRaftManager]:
    with tempfile.TemporaryDirectory() as path:
        config = trioraft.StorageConfig(base_dir=path)
        async with trioraft.open_manager(
            node_id=1,
            cluster_id="bench",
            storage=trioraft.WalStorage(config, disk=RealDisk(io_uring=io_uring)),
            transport=trioraft.MemoryTransport(trioraft.MemoryNetwork()),
        ) as manager:
            yield manager


def compute(seconds: float) -> None:
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        pass


async def latencies(seconds: float, *, io_uring: bool) -> dict[str, list[float]]:
    """Return the latencies of sequential commands, by what the application does meanwhile."""
    is_done = threading.Event()

    async def compute_in_slices(length: float) -> None:
        while not is_done.is_set():
            compute(length)
            await trio.lowlevel.checkpoint()

    def compute_in_thread() -> None:
        while not is_done.is_set():
            compute(0.001)

    activities = {
        "nothing": (trio.lowlevel.checkpoint,),
        "1 ms slices": (compute_in_slices, 0.001),
        "5 ms slices": (compute_in_slices, 0.005),
        "a thread": (trio.to_thread.run_sync, compute_in_thread),
    }
    found = dict[str, list[float]]()
    async with open_node(io_uring=io_uring) as manager:
        await manager.add_group(1, counter := Counter(), members={1})
        await counter.add(1)
        for name, activity in activities.items():
            times = found[f"{manager.status().sync_method}, beside {name}"] = []
            is_done.clear()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(*activity)
                try:
                    while sum(times) < seconds:
                        begun = time.perf_counter()
                        await counter.add(1)
                        times.append(time.perf_counter() - begun)
                finally:
                    is_done.set()
    return found


async def cpu_share(seconds: float) -> float:
    begun = time.process_time()
    await trio.sleep(seconds)
    return (time.process_time() - begun) / seconds


async def monitoring(seconds: float, groups: int) -> tuple[float, float]:
    """Return an idle node's share of a core, and its share with five pages and a scraper."""
    async with open_node() as manager, trioraft.open_http(manager, "127.0.0.1:0") as url:
        for first in range(0, groups, 250):
            async with trio.open_nursery() as nursery:
                for group_id in range(first + 1, min(first + 250, groups) + 1):
                    nursery.start_soon(partial(manager.add_group, members={1}), group_id, Counter())
        await trio.sleep(seconds)  # new groups still have their first checks ahead
        alone = await cpu_share(seconds)
        command = [sys.executable, "-c", WATCHERS, url]
        watchers = await trio.lowlevel.open_process(command, stdout=subprocess.PIPE)
        try:
            assert watchers.stdout is not None
            async with watchers.stdout:
                if not await watchers.stdout.receive_some():
                    raise SystemExit("error: the status page could not be opened")
                watched = await cpu_share(seconds)
            if watchers.poll() is not None:
                raise SystemExit("error: a scrape failed")
            return alone, watched
        finally:
            watchers.kill()
            with trio.CancelScope(shield=True):
                await watchers.wait()


async def snapshot_pause(items: int) -> float:
    """Return the longest task step while a dict of strings is copied for a snapshot, in seconds."""
    async with open_node() as manager:
        group = await manager.add_group(1, large := Large(), members={1})
        await large.put(0, items)
        pauses = []
        for _ in range(5):
            await large.put(0, 1)
            trio.lowlevel.add_instrument(longest := LongestStep())
            await group.snapshot()
            trio.lowlevel.remove_instrument(longest)
            pauses.append(longest.seconds)
    return statistics.median(pauses)


async def report(seconds: float, groups: int, items: int) -> None:
    for io_uring in True, False:
        for name, times in (await latencies(seconds, io_uring=io_uring)).items():
            median, longest = statistics.median(times) * 1e3, max(times) * 1e3
            print(f"a command with {name}: median {median:.1f} ms, at most {longest:.0f} ms")
    alone, watched = await monitoring(4 * seconds, groups)
    print(f"{groups:,} idle groups: {alone:.1%} of a core, and {watched:.1%} while monitored")
    print(f"a snapshot of {items:,} strings: a pause of {await snapshot_pause(items) * 1e3:.1f} ms")


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of each load")
    parser.add_argument("--groups", type=int, default=10_000, help="number of monitored groups")
    parser.add_argument("--items", type=int, default=100_000, help="size of the large object")
    given = parser.parse_args(arguments)
    trio.run(report, given.seconds, given.groups, given.items)


if __name__ == "__main__":
    main()

"""Scenario "transactions": two-group transactions from a client, against three node processes.

Each group is a `Counter`, and a transaction moves 1 from one to another. The loads take turns:

- ``command``: one task calls an ordinary command;
- ``uncontended``: one task runs transactions on two groups;
- ``disjoint``: `TASKS` tasks, each with two groups of its own;
- ``contended``: `TASKS` tasks on the same two groups.

The leaders are spread over the nodes, so that the two groups of a pair are led by different ones.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import trio
from launcher.ports import free_ports

import trioraft
from benchmarks.child import NodeDirectory, killed_after
from benchmarks.nodes import BenchNodes
from trioraft.objects import Counter

ROUNDS = 5
TASKS = 16
LATENCY_RATIO_MAX = 6
_SLACK_SECONDS = 90.0

Call: TypeAlias = Callable[[], Awaitable[object]]


def run_transactions(seconds: float, data_dir: Path) -> dict[str, Any]:
    """Run the scenario; return the figures and the targets.

    Args:
        seconds: the total duration of each load, over all rounds.
    """
    ports, group_ids = free_ports(3), [*range(1, 2 * TASKS + 1)]
    directories = [NodeDirectory(n, ports, data_dir, len(group_ids), "counter") for n in (1, 2, 3)]
    with BenchNodes(directories) as nodes:
        children = [nodes.start(each.number) for each in directories]
        with killed_after(_SLACK_SECONDS + 4 * seconds, children):
            for group_id in group_ids:
                leader = nodes.running[nodes.leader(group_id)]
                leader.call("transfer", group=group_id, target=group_id % 3 + 1)
            addresses = [f"127.0.0.1:{port}" for port in ports]
            figures = trio.run(_measure, addresses, group_ids, seconds / ROUNDS)
    ratio = round(figures["uncontended"]["p50_ms"] / figures["command"]["p50_ms"], 1)
    target = f"a transaction takes at most {LATENCY_RATIO_MAX} times as long as a command"
    return figures | {"p50_ratio": ratio, "targets": {target: ratio <= LATENCY_RATIO_MAX}}


async def _measure(addresses: list[str], group_ids: list[int], seconds: float) -> dict[str, Any]:
    async with trioraft.connect(addresses, cluster_id="bench") as cluster:
        counters = [cluster.open(group_id, Counter) for group_id in group_ids]
        transfers: list[Call] = [
            partial(cluster.atomically, trioraft.step(a.add, -1), trioraft.step(b.add, 1))
            for a, b in zip(counters[::2], counters[1::2], strict=True)
        ]
        loads: dict[str, Sequence[Call]] = {
            "command": [partial(counters[0].add, 0)],
            "uncontended": transfers[:1],
            "disjoint": transfers,
            "contended": transfers[:1] * TASKS,
        }
        await _run_round(transfers, seconds)  # opens connections and sessions
        rounds: dict[str, list[tuple[float, list[float]]]] = {name: [] for name in loads}
        for number in range(ROUNDS):
            for name in reversed(loads) if number % 2 else loads:
                rounds[name].append(await _run_round(loads[name], seconds))
        if total := sum([await counter.get() for counter in counters]):
            raise SystemExit(f"error: the counters add up to {total} instead of 0")
    return {name: _figures(measured) for name, measured in rounds.items()}


async def _run_round(calls: Sequence[Call], seconds: float) -> tuple[float, list[float]]:
    """Repeat each call in a task. Return the calls per second, and their latencies in seconds."""
    latencies: list[float] = []
    began = time.perf_counter()

    async def repeat(call: Call) -> None:
        while (started := time.perf_counter()) < began + seconds:
            await call()
            latencies.append(time.perf_counter() - started)

    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(repeat, call)
    return len(latencies) / (time.perf_counter() - began), latencies


def _figures(rounds: Sequence[tuple[float, list[float]]]) -> dict[str, float]:
    rates = [rate for rate, _ in rounds]
    latencies = sorted(latency for _, each in rounds for latency in each)
    return {
        "per_second": round(statistics.median(rates)),
        "lowest": round(min(rates)),
        "highest": round(max(rates)),
        "p50_ms": round(statistics.median(latencies) * 1000, 2),
        "p99_ms": round(latencies[len(latencies) * 99 // 100] * 1000, 2),
    }

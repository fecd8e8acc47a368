"""Thousands of groups on three nodes: ``bench.py --scenario scale``.

A round has three parts, each with a new cluster. Each figure is the median of all rounds.

1. *Elections.* The groups are created, and left idle. All nodes are killed and started again. Then
   one node is killed. Each time, the clock runs until all groups have leaders.
2. *The application's own tasks.* A task wakes every 10 ms, and notes how late it is: beside a full
   load, and beside a task that computes all the time.
3. *A flood.* Each of 99 groups has one client, with and without 500 clients on one more group.

After the rounds, a node alone gets ten times as many groups. It is killed and started once for each
round, and the clock runs until it has acknowledged a write.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from launcher.ports import free_ports
from launcher.report import PlainReporter
from rich.table import Table

from benchmarks.child import NodeDirectory, killed_after
from benchmarks.nodes import BenchNodes
from benchmarks.throughput import COMMAND_BYTES, MANY_GROUPS, summarise

ROUNDS = 5
FLOOD_GROUPS, FLOOD_CLIENTS = 100, 500
ALONE_TIMES = 10
"""A node alone gets so many times the groups."""
LIMIT_SECONDS = 600.0
"""A part that takes longer than this, beside its loads, has failed."""
SETTLE_SECONDS = 3.0
"""For so long after their elections, a node still looks whether its groups are well."""
_QUIET_CORES = 0.1
_LOOK_SECONDS = 0.05

FIGURES = {
    "opened_s": "first start: {groups:,} groups are created on all nodes, seconds",
    "led_after_opened_s": "... and led, seconds later",
    "idle_percent": "all groups are idle: per cent of a core, for a node",
    "idle_kilobytes": "... and kilobytes of resident memory for a group",
    "restart_s": "all nodes are killed and started: all groups are led, seconds",
    "failover_s": "one node is killed: all groups are led, seconds",
    "late_beside_load_ms": "a task beside {busy} busy groups is late, p99 in ms",
    "late_beside_task_ms": "... and beside a task that computes",
    "beside_flood_ms": "one of {flooded} groups floods: a write to another one, p99 in ms",
    "without_flood_ms": "... and without the flood",
    "alone_megabytes": "a node alone has {alone:,} open groups: megabytes of resident memory",
    "alone_restart_s": "... it is killed and started: a write is acknowledged, seconds",
}


def run_scale(groups: int, seconds: float, data_dir: Path) -> dict[str, Any]:
    """Measure all rounds; return the medians, and the targets.

    Args:
        seconds: for each load in each round.
    """
    tell, rounds = PlainReporter().event, []
    for number in range(1, ROUNDS + 1):
        figures: dict[str, float] = {}
        for name, count, measure in (
            ("elections", groups, _measure_elections),
            ("other tasks", min(groups, MANY_GROUPS), _measure_lateness),
            ("a flood", min(groups, FLOOD_GROUPS), _measure_flood),
        ):
            tell(f"round {number} of {ROUNDS}: {name}, with {count:,} groups")
            with _cluster(data_dir, 2 * seconds) as nodes:
                figures |= measure(nodes, count, seconds)
        rounds.append(figures)
    tell(f"a node alone, with {ALONE_TIMES * groups:,} groups")
    for figures, more in zip(rounds, _measure_alone(data_dir, ALONE_TIMES * groups), strict=True):
        figures |= more
    found = {name: round(statistics.median(each[name] for each in rounds), 2) for name in FIGURES}
    return {"groups": groups, **found, "targets": _targets(found)}


def _targets(found: dict[str, float]) -> dict[str, bool]:
    later = found["late_beside_load_ms"] - found["late_beside_task_ms"]
    slower = found["beside_flood_ms"] / found["without_flood_ms"]
    return {
        "all groups are led 5 s after the last one was created": found["led_after_opened_s"] <= 5,
        "all groups are led 10 s after a restart of all nodes": found["restart_s"] <= 10,
        "all groups are led 3 election timeouts after a node was killed": found["failover_s"] <= 3,
        "an idle group takes at most 8 KB": found["idle_kilobytes"] <= 8,
        "a node alone with ten times the groups starts in 5 s": found["alone_restart_s"] <= 5,
        "a full load delays other tasks by at most 20 ms more than a busy task does": later <= 20,
        "a flood makes the writes of other groups at most 3 times as slow": slower <= 3,
    }


def cells(result: dict[str, Any]) -> list[list[str]]:
    """Return the table: its head, and a row for each figure."""
    groups = result["groups"]
    counts = {
        "groups": groups,
        "alone": ALONE_TIMES * groups,
        "busy": min(groups, MANY_GROUPS),
        "flooded": min(groups, FLOOD_GROUPS),
    }
    rows = [[text.format(**counts), f"{result[name]:.1f}"] for name, text in FIGURES.items()]
    return [["figure", "median"], *rows]


def draw(result: dict[str, Any]) -> Table:
    """Return the table for a terminal."""
    head, *rows = cells(result)
    table = Table(*head)
    for row in rows:
        table.add_row(*row)
    return table


def _measure_elections(nodes: BenchNodes, groups: int, seconds: float) -> dict[str, float]:
    empty = _memory(nodes)
    begun = time.monotonic()
    _call_all(nodes, "open_groups", count=groups)
    opened = time.monotonic()
    figures = {"opened_s": opened - begun, "led_after_opened_s": _wait_led(nodes, groups) - opened}
    _wait_quiet(nodes)
    figures["idle_percent"] = 100 * _measure_cores(nodes, seconds)
    figures["idle_kilobytes"] = (_memory(nodes) - empty) / groups / 1000

    for number in nodes.directories:
        nodes.kill(number)
    begun = time.monotonic()
    for number in nodes.directories:
        nodes.start(number)
    _call_all(nodes, "open_groups", count=groups)
    figures["restart_s"] = _wait_led(nodes, groups) - begun
    _wait_quiet(nodes)

    busiest = max(nodes.running, key=lambda number: nodes.running[number].call("count_led"))
    begun = time.monotonic()
    nodes.kill(busiest)
    figures["failover_s"] = _wait_led(nodes, groups) - begun
    return figures


def _measure_lateness(nodes: BenchNodes, groups: int, seconds: float) -> dict[str, float]:
    _call_all(nodes, "open_groups", count=groups)
    _wait_led(nodes, groups)
    _wait_quiet(nodes)
    beside_task = _call_all(nodes, "lateness", seconds=seconds, computes=True)
    _start_load(nodes, range(1, groups + 1), clients=1)
    beside_load = _call_all(nodes, "lateness", seconds=seconds, computes=False)
    _stop_load(nodes)
    return {"late_beside_task_ms": _p99(beside_task), "late_beside_load_ms": _p99(beside_load)}


def _measure_flood(nodes: BenchNodes, groups: int, seconds: float) -> dict[str, float]:
    def measure_others() -> float:
        request = {"do": "measure", "seconds": seconds, "warm_up": 0.2, "bytes": COMMAND_BYTES}
        leads = _call_all(nodes, "leads", groups=list(range(2, groups + 1)))
        for node, led in zip(nodes.running.values(), leads, strict=True):
            node.ask({**request, "groups": led, "clients": len(led)})
        answers = [node.answer() for node in nodes.running.values()]
        _check_errors(answers)
        return _p99([answer["latencies"] for answer in answers])

    _call_all(nodes, "open_groups", count=groups)
    _wait_led(nodes, groups)
    _wait_quiet(nodes)
    without = measure_others()
    _start_load(nodes, [1], clients=FLOOD_CLIENTS)
    beside = measure_others()
    _stop_load(nodes)
    return {"without_flood_ms": without, "beside_flood_ms": beside}


def _measure_alone(data_dir: Path, groups: int) -> Iterator[dict[str, float]]:
    """Yield the figures of each round."""
    with _cluster(data_dir, 0, size=1) as nodes:
        _call_all(nodes, "open_groups", count=groups)
        _wait_led(nodes, groups)
        megabytes = _memory(nodes) / 1e6
        for _ in range(ROUNDS):
            nodes.kill(1)
            begun = time.monotonic()
            nodes.start(1).call("propose", group=groups)
            yield {"alone_megabytes": megabytes, "alone_restart_s": time.monotonic() - begun}


@contextmanager
def _cluster(data_dir: Path, seconds: float, size: int = 3) -> Iterator[BenchNodes]:
    """Run nodes that serve, and have no groups yet, for loads of so many seconds."""
    ports, numbers = free_ports(size), range(1, size + 1)
    with (
        tempfile.TemporaryDirectory(dir=data_dir) as path,
        BenchNodes([NodeDirectory(n, ports, Path(path), groups=0) for n in numbers]) as nodes,
        killed_after(LIMIT_SECONDS + seconds, nodes.running.values()),
    ):
        for number in nodes.directories:
            nodes.start(number)
        _call_all(nodes, "count_led")
        yield nodes
        for number in tuple(nodes.running):
            nodes.kill(number)  # a node that stops in order would hand all its groups over


def _call_all(nodes: BenchNodes, name: str, **arguments: Any) -> list[Any]:
    """Have all nodes carry out a request at the same time."""
    for node in nodes.running.values():
        node.ask({"do": name, **arguments})
    return [node.answer() for node in nodes.running.values()]


def _start_load(nodes: BenchNodes, groups: Sequence[int], *, clients: int) -> None:
    """Start so many clients for each group, beside its leader."""
    load = {"bytes": COMMAND_BYTES, "count": None, "pause": 0}
    for node in nodes.running.values():
        led = node.call("leads", groups=list(groups))
        node.call("start_load", groups=led, clients=clients * len(led), **load)


def _stop_load(nodes: BenchNodes) -> None:
    _check_errors(_call_all(nodes, "load", stop=True))


def _check_errors(answers: list[dict[str, Any]]) -> None:
    """End the program if writes have failed: a load that fails would give the best figures."""
    if errors := sum(answer["errors"] for answer in answers):
        raise SystemExit(f"error: {errors} writes have failed, so the figures do not count")


def _wait_led(nodes: BenchNodes, groups: int) -> float:
    """Wait until all groups have leaders; return the time."""
    while sum(_call_all(nodes, "count_led")) < groups:
        time.sleep(_LOOK_SECONDS)  # each question takes time from the elections
    return time.monotonic()


def _wait_quiet(nodes: BenchNodes) -> None:
    """Wait until the nodes have done what follows from the elections."""
    while _measure_cores(nodes, 0.3) > _QUIET_CORES:
        pass
    time.sleep(SETTLE_SECONDS)  # that work is too light to be seen above


def _measure_cores(nodes: BenchNodes, seconds: float) -> float:
    """Return how much of a core a node takes in the next seconds."""
    before = statistics.mean(_call_all(nodes, "processor_time"))
    time.sleep(seconds)  # no request may disturb the nodes meanwhile
    return (statistics.mean(_call_all(nodes, "processor_time")) - before) / seconds


def _memory(nodes: BenchNodes) -> float:
    return statistics.mean(node.memory().now for node in nodes.running.values())


def _p99(of_nodes: list[list[int]]) -> float:
    """Return the 99th percentile of the microseconds of all nodes, in milliseconds."""
    times = [each for of_node in of_nodes for each in of_node]
    return summarise(times, len(times), 1).p99_us / 1000

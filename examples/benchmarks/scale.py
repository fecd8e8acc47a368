"""Scenario "scale": thousands of groups on three nodes.

Each round has three parts, each on a new cluster. Each figure is the median of all rounds.

1. *Elections.* Create the groups and leave them idle. Kill and restart all nodes, then kill one.
   Each time, measure how long it takes until all groups have leaders.
2. *Event loop lag.* A task wakes every 10 ms and records its delay, first next to a CPU-bound task
   and then under full load.
3. *Fairness.* 99 groups have one client each, with and without 500 clients on one more group.

Finally, a single node gets ten times as many groups. It is killed and restarted once per round, and
timed until it acknowledges a write.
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
"""The single node gets this multiple of the number of groups."""
LIMIT_SECONDS = 600.0
"""The time limit for one part, excluding its loads."""
SETTLE_SECONDS = 3.0
"""How long the health monitor keeps checking groups after their elections."""
_QUIET_CORES = 0.1
_POLL_SECONDS = 0.05

FIGURES = {
    "opened_s": "create {groups:,} groups on all nodes, s",
    "led_after_opened_s": "... then until all have a leader, s",
    "idle_percent": "all groups idle: CPU per node, % of a core",
    "idle_kilobytes": "... resident memory per group, KB",
    "restart_s": "restart of all nodes: until all groups have a leader, s",
    "failover_s": "one node is killed: until all groups have a leader, s",
    "late_beside_load_ms": "event loop lag with {busy} busy groups, p99 in ms",
    "late_beside_task_ms": "... with a CPU-bound task instead",
    "beside_flood_ms": "write latency while another of {flooded} groups is flooded, p99 in ms",
    "without_flood_ms": "... without the flood",
    "alone_megabytes": "single node with {alone:,} open groups: resident memory, MB",
    "alone_restart_s": "... restart: until the first write is acknowledged, s",
}


def run_scale(groups: int, seconds: float, data_dir: Path) -> dict[str, Any]:
    """Run all rounds; return the medians and the targets.

    Args:
        seconds: the duration of each load in each round.
    """
    log, rounds = PlainReporter().event, []
    for number in range(1, ROUNDS + 1):
        figures: dict[str, float] = {}
        for name, count, measure in (
            ("elections", groups, _measure_elections),
            ("event loop lag", min(groups, MANY_GROUPS), _measure_lateness),
            ("fairness", min(groups, FLOOD_GROUPS), _measure_flood),
        ):
            log(f"round {number} of {ROUNDS}: {name}, with {count:,} groups")
            with _cluster(data_dir, 2 * seconds) as nodes:
                figures |= measure(nodes, count, seconds)
        rounds.append(figures)
    log(f"single node, with {ALONE_TIMES * groups:,} groups")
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
    """Return the header and a row per figure."""
    groups = result["groups"]
    counts = {
        "groups": groups,
        "alone": ALONE_TIMES * groups,
        "busy": min(groups, MANY_GROUPS),
        "flooded": min(groups, FLOOD_GROUPS),
    }
    rows = [[text.format(**counts), f"{result[name]:.1f}"] for name, text in FIGURES.items()]
    return [["measurement", "median"], *rows]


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
            node.send({**request, "groups": led, "clients": len(led)})
        responses = [node.receive() for node in nodes.running.values()]
        _check_errors(responses)
        return _p99([response["latencies"] for response in responses])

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
    """Run a cluster without groups. `seconds` is the total duration of its loads."""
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
            nodes.kill(number)  # a graceful shutdown would transfer leadership of every group


def _call_all(nodes: BenchNodes, name: str, **arguments: Any) -> list[Any]:
    """Send a request to all nodes concurrently, and return their responses."""
    for node in nodes.running.values():
        node.send({"do": name, **arguments})
    return [node.receive() for node in nodes.running.values()]


def _start_load(nodes: BenchNodes, groups: Sequence[int], *, clients: int) -> None:
    """Start `clients` clients per group, in the process of its leader."""
    load = {"bytes": COMMAND_BYTES, "count": None, "pause": 0}
    for node in nodes.running.values():
        led = node.call("leads", groups=list(groups))
        node.call("start_load", groups=led, clients=clients * len(led), **load)


def _stop_load(nodes: BenchNodes) -> None:
    _check_errors(_call_all(nodes, "load", stop=True))


def _check_errors(responses: list[dict[str, Any]]) -> None:
    """Abort if any write failed, because a failing load would make the figures look better."""
    if errors := sum(response["errors"] for response in responses):
        raise SystemExit(f"error: {errors} writes failed, so the measurement is invalid")


def _wait_led(nodes: BenchNodes, groups: int) -> float:
    """Wait until all groups have leaders; return the time."""
    while sum(_call_all(nodes, "count_led")) < groups:
        time.sleep(_POLL_SECONDS)  # polling takes CPU time from the elections
    return time.monotonic()


def _wait_quiet(nodes: BenchNodes) -> None:
    """Wait until the background work that follows the elections is done."""
    while _measure_cores(nodes, 0.3) > _QUIET_CORES:
        pass
    time.sleep(SETTLE_SECONDS)  # the health monitor uses too little CPU to show above


def _measure_cores(nodes: BenchNodes, seconds: float) -> float:
    """Measure the mean CPU share of a node over the next `seconds`."""
    before = statistics.mean(_call_all(nodes, "cpu_time"))
    time.sleep(seconds)  # send no requests during the measurement
    return (statistics.mean(_call_all(nodes, "cpu_time")) - before) / seconds


def _memory(nodes: BenchNodes) -> float:
    return statistics.mean(node.memory().now for node in nodes.running.values())


def _p99(of_nodes: list[list[int]]) -> float:
    """Combine the samples of all nodes, in microseconds, and return their p99 in milliseconds."""
    times = [each for of_node in of_nodes for each in of_node]
    return summarise(times, len(times), 1).p99_us / 1000

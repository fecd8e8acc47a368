"""Scenario "throughput": write throughput and latency, compared with a hardware baseline.

There are four loads of 128-byte commands: one sequential client, 64 and 500 clients on one group,
and 500 clients on 500 groups. Each client is a task in the process of its group's leader, with one
`propose` in flight.

The baseline (baseline.py) runs in the same rounds and on the same disk, with one command per client
in each batch. Its JSON keys start with ``floor``. ``ratio`` is trioraft's time divided by the
baseline's: p50 for the sequential client, and time per command otherwise.

Reads are measured afterwards (reads.py). Each figure is the median of several rounds.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import attrs
from launcher.ports import free_ports
from rich.table import Table

from benchmarks import reads
from benchmarks.child import Child, NodeDirectory, killed_after

COMMAND_BYTES = 128
MANY_GROUPS = 500
ROUNDS = 3
WARM_UP_SECONDS = 0.5
ELECTION_SECONDS = 30.0
READS = 10
"""The number of loads that `reads` measures."""
_SLACK_SECONDS = 120.0


@attrs.frozen
class Clients:
    """A load: a number of clients spread over some groups."""

    name: str
    clients: int
    groups: tuple[int, ...]


LOADS = (
    Clients("1 in sequence", 1, (1,)),
    Clients("64 in flight", 64, (1,)),
    Clients("500 in flight", 500, (1,)),
    Clients("500 on 500 groups", 500, tuple(range(1, MANY_GROUPS + 1))),
)


@attrs.frozen
class Round:
    """One measurement."""

    p50_us: float
    p99_us: float
    per_second: float


class Throughput:
    """Measures three nodes, and the three processes of the baseline."""

    def __init__(self, nodes: Sequence[Child], baseline: Child | None, seconds: float) -> None:
        """
        Args:
            baseline: None if only the nodes are measured.
            seconds: the duration of each load in each round, excluding warm-up.
        """
        self._nodes, self._baseline, self._seconds = nodes, baseline, seconds

    def wait_leaders(self, groups: Sequence[int]) -> None:
        """Wait until each of these groups has a leader."""
        end = time.monotonic() + ELECTION_SECONDS
        while (missing := set(groups).difference(*self._leads(groups))) and time.monotonic() < end:
            time.sleep(0.2)
        if missing:
            raise SystemExit(
                f"error: {len(missing)} groups without a leader after {ELECTION_SECONDS:g} s"
            )

    def measure(self, load: Clients) -> dict[str, Any]:
        """Alternate rounds of the baseline and the nodes; return the medians."""
        baselines, rafts, errors = [], [], 0
        for _ in range(ROUNDS):
            baselines.append(self.measure_baseline(load))
            raft, failed = self.measure_nodes(load)
            rafts.append(raft)
            errors += failed
        baseline, raft = median(baselines), median(rafts)
        ratio = (
            raft.p50_us / baseline.p50_us
            if load.clients == 1
            else baseline.per_second / max(raft.per_second, 1e-9)
        )
        return {
            "scenario": load.name,
            "per_second": round(raft.per_second, 1),
            "p50_ms": round(raft.p50_us / 1000, 3),
            "p99_ms": round(raft.p99_us / 1000, 3),
            "floor_per_second": round(baseline.per_second, 1),
            "floor_p50_ms": round(baseline.p50_us / 1000, 3),
            "floor_p99_ms": round(baseline.p99_us / 1000, 3),
            "ratio": round(ratio, 2),
            "leaders_on_nodes": sum(1 for led in self._leads(load.groups) if led),
            "errors": errors,
        }

    def measure_baseline(self, load: Clients) -> Round:
        """Replicate batches with one command per client."""
        if self._baseline is None:
            raise ValueError("no baseline was started")
        self._baseline.send({"bytes": COMMAND_BYTES * load.clients, "seconds": self._seconds / 3})
        took = self._baseline.receive()
        return summarise(took, len(took) * load.clients, sum(took) / 1e6)

    def measure_at_leader(self, **request: Any) -> dict[str, float]:
        """Run one round of clients on group 1; for `reads`."""
        seconds = self._seconds
        node = next(node for node, led in zip(self._nodes, self._leads((1,)), strict=True) if led)
        node.send(
            {
                "do": "measure",
                "groups": [1],
                "seconds": seconds,
                "warm_up": WARM_UP_SECONDS,
                "bytes": COMMAND_BYTES,
                **request,
            }
        )
        response = node.receive()
        if not response["latencies"]:
            raise SystemExit(
                f"error: no request completed in {seconds:g} s of {request}: try more --seconds"
            )
        took = summarise(response["latencies"], len(response["latencies"]), seconds)
        return {
            "per_second": took.per_second,
            "p50_ms": took.p50_us / 1000,
            "p99_ms": took.p99_us / 1000,
            "errors": response["errors"],
        }

    def measure_nodes(self, load: Clients) -> tuple[Round, int]:
        """Run one round, with each client in the process of its group's leader."""
        seconds = self._seconds
        busy = []
        for node, led in zip(self._nodes, self._leads(load.groups), strict=True):
            if not led:
                continue
            clients = round(load.clients * len(led) / len(load.groups))
            request = {
                "groups": led,
                "clients": clients,
                "seconds": seconds,
                "warm_up": WARM_UP_SECONDS,
                "bytes": COMMAND_BYTES,
            }
            node.send({"do": "measure", **request})
            busy.append(node)
        responses = [node.receive() for node in busy]
        latencies = [latency for response in responses for latency in response["latencies"]]
        if not latencies:
            raise SystemExit(
                f"error: no write was acknowledged in {seconds:g} s of {load.name!r}: try more"
                " --seconds"
            )
        return summarise(latencies, len(latencies), seconds), sum(
            response["errors"] for response in responses
        )

    def _leads(self, groups: Sequence[int]) -> list[list[int]]:
        for node in self._nodes:
            node.send({"do": "leads", "groups": list(groups)})
        return [node.receive() for node in self._nodes]


def summarise(latencies: list[int], count: int, seconds: float) -> Round:
    """Summarize `count` commands that completed in `seconds`."""
    ordered = sorted(latencies)
    return Round(
        ordered[len(ordered) // 2],
        ordered[min(len(ordered) - 1, len(ordered) * 99 // 100)],
        count / seconds,
    )


def median(rounds: Sequence[Round]) -> Round:
    """Return the median of each figure."""
    return Round(
        *(
            statistics.median(values)
            for values in zip(*(attrs.astuple(one) for one in rounds), strict=True)
        )
    )


def start_baseline(children: ExitStack, data_dir: Path) -> Child:
    """Start the three processes of the baseline; return the leader."""
    followers = [
        children.enter_context(
            Child("benchmarks.baseline", "--file", str(data_dir / f"baseline-{number}"))
        )
        for number in (2, 3)
    ]
    ports = [word for follower in followers for word in ("--follower", str(follower.receive()))]
    return children.enter_context(
        Child("benchmarks.baseline", "--file", str(data_dir / "baseline-1"), *ports)
    )


def run_throughput(seconds: float, data_dir: Path) -> dict[str, Any]:
    """Run the scenario; return the figures and the targets."""
    ports = free_ports(3)
    with ExitStack() as children:
        baseline = start_baseline(children, data_dir)
        directories = [
            NodeDirectory(number, ports, data_dir, groups=MANY_GROUPS) for number in (1, 2, 3)
        ]
        nodes = [children.enter_context(directory.start()) for directory in directories]
        children.enter_context(
            killed_after(_SLACK_SECONDS + (len(LOADS) + READS) * 3 * seconds, nodes)
        )
        throughput = Throughput(nodes, baseline, seconds / ROUNDS)
        throughput.wait_leaders(range(1, MANY_GROUPS + 1))
        results = [throughput.measure(load) for load in LOADS]
        read_results = reads.run_reads(throughput.measure_at_leader)
    return {
        "scenarios": results,
        "reads": read_results,
        "targets": targets(results) | reads.targets(read_results),
        "seconds": seconds,
    }


def targets(results: Sequence[dict[str, Any]]) -> dict[str, bool]:
    """Return the targets, and whether each is reached."""
    by_name = {result["scenario"]: result for result in results}
    return {
        "p50 in sequence within 5x of the floor": by_name["1 in sequence"]["ratio"] <= 5,
        "10,000 acknowledged a second with 500 in flight": (
            by_name["500 in flight"]["per_second"] >= 10_000
        ),
    }


def draw(results: Sequence[dict[str, Any]]) -> Table:
    """Return a row per load."""
    table = Table(
        title=f"{COMMAND_BYTES}-byte commands, 3 synced processes on loopback; base = baseline"
    )
    table.add_column("scenario")
    for name in ("acked/s", "base", "p50 ms", "base", "p99 ms", "base", "ratio", "errors"):
        table.add_column(name, justify="right", style="dim" if name == "base" else None)
    for result in results:
        table.add_row(
            result["scenario"],
            *(f"{result[name]:,.0f}" for name in ("per_second", "floor_per_second")),
            *(
                f"{result[name]:.2f}"
                for name in ("p50_ms", "floor_p50_ms", "p99_ms", "floor_p99_ms")
            ),
            f"{result['ratio']:.1f}",
            str(result["errors"]),
        )
    return table

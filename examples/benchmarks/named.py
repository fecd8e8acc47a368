"""Scenario "named": operations on many named groups, on four ``trioraft serve`` processes.

    cd examples && python -m benchmarks.named --sizes 300 3000

Each size gets a new cluster with default settings. A group is an empty `Counter` with three
replicas. The phases are:

- ``create``: a client creates the groups, `AT_ONCE` at a time;
- ``backup``: ``trioraft backup``, including the start of that process;
- ``restart``: all nodes are killed and started, until they are ready;
- ``first_call``: one command each for some of the groups, in sequence;
- ``backup_after_restart``: the other groups have not been opened yet;
- ``decommission``: ``trioraft decommission`` of one node. Its figures are per moved group.

CPU time is the sum over the nodes, and is read from ``/proc``.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractAsyncContextManager, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import trio
from kv_node.paths import typed_path
from launcher.ports import free_ports

import trioraft
from trioraft.objects import Counter

SIZES = (300, 3000)
AT_ONCE = 100
FIRST_CALL_MAX = 0.2
GROWTH_MAX = 1.5
_FIRST_CALLS = 9
_NODES = (1, 2, 3, 4)
_COMMAND = (sys.executable, "-m", "trioraft")
_SLACK_SECONDS, _SECONDS_EACH = 180, 2
_IDLE_SECONDS = 3
"""A pause after the first start, so that all nodes get groups, and before the kill, because a start
opens the groups that wrote recently without waiting for a call.
"""


class _Nodes:
    """The node processes."""

    def __init__(self, base: Path) -> None:
        ports = free_ports(2 * len(_NODES))
        self._base = base
        self._addresses = {n: f"127.0.0.1:{ports[n - 1]}" for n in _NODES}
        self._http_ports = {n: ports[-n] for n in _NODES}
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self) -> None:
        """Start all nodes."""
        nodes = ",".join(f"{n}={address}" for n, address in self._addresses.items())
        for n in _NODES:
            command = [*_COMMAND, "serve", "--watch-stdin", "--cluster-id", "bench"]
            command += ["--node-id", str(n), "--nodes", nodes, "--data-dir", f"{self._base}/{n}"]
            command += ["--http", f"127.0.0.1:{self._http_ports[n]}"]
            with (self._base / f"{n}.log").open("ab") as log:
                self._processes[n] = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=log, stderr=log
                )

    def kill(self) -> None:
        """Kill all nodes."""
        for process in self._processes.values():
            process.kill()
        while self._processes:
            self._processes.popitem()[1].communicate()

    async def wait_ready(self) -> None:
        """Wait until all nodes pass their readiness probe."""
        for n in _NODES:
            while not await trio.to_thread.run_sync(self._is_ready, n):  # noqa: ASYNC110  # has no event
                await trio.sleep(0.05)

    def _is_ready(self, n: int) -> bool:
        if self._processes[n].poll() is not None:
            raise SystemExit(f"error: node {n} exited:\n{(self._base / f'{n}.log').read_text()}")
        probe = HTTPConnection("127.0.0.1", self._http_ports[n], timeout=10)
        with suppress(OSError), closing(probe):
            probe.request("GET", "/health/ready")
            with probe.getresponse() as response:
                return response.status == 200
        return False

    def connect(self) -> AbstractAsyncContextManager[trioraft.Cluster]:
        """Connect a client."""
        return trioraft.connect([*self._addresses.values()], cluster_id="bench")

    async def run(self, *words: str) -> None:
        """Run a command of the CLI against the first node."""
        command = [*_COMMAND, *words, "--node", self._addresses[1]]
        done = await trio.run_process(
            command, capture_stdout=True, capture_stderr=True, check=False
        )
        if done.returncode:
            raise SystemExit(f"error: trioraft {words[0]} failed:\n{done.stderr[-2000:].decode()}")

    def cpu_seconds(self) -> float:
        """Return the CPU time of the running nodes."""
        stats = (Path(f"/proc/{each.pid}/stat").read_text() for each in self._processes.values())
        ticks = sum(int(n) for stat in stats for n in stat.rpartition(")")[2].split()[11:13])
        return ticks / os.sysconf("SC_CLK_TCK")


def run_named(sizes: Sequence[int], data_dir: Path) -> dict[str, Any]:
    """Run the scenario for each number of groups; return the figures and the targets."""
    results = {}
    for size in sorted({*sizes}):
        (base := data_dir / str(size)).mkdir()
        nodes = _Nodes(base)
        try:
            results[f"{size}_groups"] = trio.run(_measure_in_time, nodes, size, base)
        finally:
            nodes.kill()
    slowest = max(each["first_call"]["election_timeouts"] for each in results.values())
    text = f"the first call after a restart takes at most {FIRST_CALL_MAX} election timeouts"
    targets = {text: slowest <= FIRST_CALL_MAX}
    small, *larger = results.values()
    for phase in ("create", "backup", "backup_after_restart", "decommission") if larger else ():
        targets[f"{phase}: CPU time per group grows at most {GROWTH_MAX} times"] = (
            larger[-1][phase]["cpu_ms_per_group"] <= GROWTH_MAX * small[phase]["cpu_ms_per_group"]
        )
    return results | {"targets": targets}


async def _measure_in_time(nodes: _Nodes, size: int, base: Path) -> dict[str, Any]:
    with trio.move_on_after(limit := _SLACK_SECONDS + _SECONDS_EACH * size):
        return await _measure(nodes, size, base)
    raise SystemExit(f"error: {size} groups took more than {limit} s: use an idle host")


async def _measure(nodes: _Nodes, size: int, base: Path) -> dict[str, Any]:
    figures: dict[str, Any] = {}

    @contextmanager
    def phase(name: str, count: int = size) -> Iterator[None]:
        began, cpu = time.perf_counter(), nodes.cpu_seconds()
        yield
        seconds = time.perf_counter() - began
        figures[name] = {
            "seconds": round(seconds, 2),
            "ms_per_group": round(1000 * seconds / count, 1),
            "cpu_ms_per_group": round(1000 * (nodes.cpu_seconds() - cpu) / count, 1),
        }
        print(f"{size} groups, {name}: {json.dumps(figures[name])}", file=sys.stderr)

    names = [f"tenant {number}" for number in range(size)]
    nodes.start()
    await nodes.wait_ready()
    await trio.sleep(_IDLE_SECONDS)
    async with nodes.connect() as cluster:
        with phase("create"):
            await _create(cluster, iter(names))
        groups = await cluster.list_groups()
    moves, retired = max((sum(n in group.nodes for group in groups), n) for n in _NODES[1:])
    with phase("backup"):
        await nodes.run("backup", str(base / "before"))
    await trio.sleep(_IDLE_SECONDS)
    nodes.kill()
    with phase("restart"):
        nodes.start()
        await nodes.wait_ready()
    async with nodes.connect() as cluster:
        figures["first_call"] = await _first_calls(cluster, names[:_FIRST_CALLS])
    with phase("backup_after_restart"):
        await nodes.run("backup", str(base / "after"))
    with phase("decommission", moves):
        await nodes.run("decommission", str(retired))
    return figures


async def _create(cluster: trioraft.Cluster, names: Iterator[str]) -> None:
    async def work() -> None:
        for name in names:
            await cluster.create_group(name, Counter)

    async with trio.open_nursery() as nursery:
        for _ in range(AT_ONCE):
            nursery.start_soon(work)


async def _first_calls(cluster: trioraft.Cluster, names: Sequence[str]) -> dict[str, float]:
    await cluster.list_groups()  # the directory's own election is not the group's
    timeout, times = trioraft.MultiRaftConfig().election_timeout, []
    for name in names:
        began = time.perf_counter()
        await cluster.open(name, Counter).add(1)
        times.append((time.perf_counter() - began) / timeout)
    return {
        "election_timeouts": round(statistics.median(times), 3),
        "highest": round(max(times), 3),
    }


def add_sizes(parser: argparse.ArgumentParser) -> None:
    """Add the option ``--sizes``."""

    def size(text: str) -> int:
        if not 10 <= int(text) <= 10_000:
            raise argparse.ArgumentTypeError("a size must be from 10 to 10000")
        return int(text)

    text = "numbers of groups in named (default %(default)s)"
    parser.add_argument("--sizes", nargs="+", type=size, default=SIZES, metavar="N", help=text)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run only this scenario, and print the result as JSON."""
    parser = argparse.ArgumentParser(description="Benchmark operations on many named groups.")
    add_sizes(parser)
    parser.add_argument("--data-dir", type=typed_path, help="a directory on the disk to measure")
    given = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="trioraft-bench-", dir=given.data_dir) as path:
        print(json.dumps(run_named(given.sizes, Path(path)), indent=2))


if __name__ == "__main__":
    main()

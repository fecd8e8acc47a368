"""Scenario "clients": the cost of calling a group from outside the cluster.

500 tasks write to one replicated object on three nodes, in up to three setups:

- ``inside``: in the leader's process;
- ``outside``: in two client processes that use `trioraft.connect`;
- ``etcd``: in two client processes against etcd, if it is installed.

The setups are measured in turn, in reverse order every other round. ``ratio`` is the median of the
per-round ratios of ``outside`` to each other setup.
"""

from __future__ import annotations

import importlib
import statistics
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from launcher.ports import free_ports

from benchmarks.child import Child, NodeDirectory, killed_after
from benchmarks.peers import Missing, find_etcd
from benchmarks.servers import Etcd
from benchmarks.throughput import COMMAND_BYTES, Clients, Round, Throughput, median, summarise

ROUNDS = 5
CLIENTS = 500
PROCESSES = 2
WARM_UP_SECONDS = 1.0
"""Includes the time to connect."""
_SLACK_SECONDS = 120.0


class Outside:
    """Clients in separate processes."""

    def __init__(self, ending: ExitStack, kind: str, addresses: Sequence[str]) -> None:
        self.processes = [
            ending.enter_context(Child("benchmarks.remote_clients", kind)) for _ in range(PROCESSES)
        ]
        self._addresses = [*addresses]
        for process in self.processes:
            process.receive()

    def measure(self, seconds: float) -> Round:
        """Run one round."""
        share = CLIENTS // PROCESSES
        request = {
            "addresses": self._addresses,
            "clients": share,
            "bytes": COMMAND_BYTES,
            "begin": time.monotonic() + WARM_UP_SECONDS,
            "seconds": seconds,
        }
        for number, process in enumerate(self.processes):
            process.send({**request, "first": number * share})
        latencies = [latency for process in self.processes for latency in process.receive()]
        if not latencies:
            raise SystemExit(f"error: no write was acknowledged in {seconds:g} s: try --seconds")
        return summarise(latencies, len(latencies), seconds)


def run_clients(seconds: float, data_dir: Path) -> dict[str, Any]:
    """Run the scenario; return the figures and the targets.

    Args:
        seconds: the total duration of each setup, over all rounds.
    """
    seconds, ports = seconds / ROUNDS, free_ports(3)
    with ExitStack() as ending:
        # NB: start etcd before the watchdog thread, because `preexec_fn` is not thread-safe.
        etcd, version = _start_etcd(ending, data_dir / "etcd")
        nodes = [
            ending.enter_context(NodeDirectory(n, ports, data_dir, machine="store").start())
            for n in (1, 2, 3)
        ]
        started = [*nodes]
        ending.enter_context(killed_after(_SLACK_SECONDS + 4 * ROUNDS * seconds, started))
        inside = Throughput(nodes, nodes[0], seconds)
        inside.wait_leaders((1,))
        load = Clients("inside", CLIENTS, (1,))
        outside = Outside(ending, "trioraft", [f"127.0.0.1:{port}" for port in ports])
        started += outside.processes
        setups: dict[str, Callable[[], Round]] = {
            "inside": lambda: inside.measure_nodes(load)[0],
            "outside": lambda: outside.measure(seconds),
        }
        if etcd is not None:
            beside = Outside(ending, "etcd", [f"127.0.0.1:{etcd.leader_port}"])
            started += beside.processes
            setups["etcd"] = lambda: beside.measure(seconds)
        rounds: dict[str, list[Round]] = {name: [] for name in setups}
        order = list(setups)
        for _ in range(ROUNDS):
            for name in order:
                rounds[name].append(setups[name]())
            order.reverse()
    ratios = {
        name: [
            own.per_second / other.per_second
            for own, other in zip(rounds["outside"], rounds[name], strict=True)
        ]
        for name in setups
        if name != "outside"
    }
    return {
        "per_second": {name: _figures(measured) for name, measured in rounds.items()},
        "ratio": {
            f"outside_to_{name}": {
                "median": round(statistics.median(found), 2),
                "lowest": round(min(found), 2),
                "highest": round(max(found), 2),
            }
            for name, found in ratios.items()
        },
        "etcd": version,
        "rounds": ROUNDS,
        "seconds": seconds,
        "targets": {
            text: statistics.median(ratios[name]) >= least
            for text, name, least in (
                ("outside at least half the rate of inside", "inside", 0.5),
                ("ahead of etcd", "etcd", 1.0),
            )
            if name in ratios
        },
    }


def _start_etcd(ending: ExitStack, data_dir: Path) -> tuple[Etcd | None, str]:
    """Return the servers and their version, or None and the reason for skipping etcd."""
    data_dir.mkdir()
    try:
        importlib.import_module("grpc")
        version = find_etcd(data_dir)
    except ImportError:
        return None, "skipped: gRPC is not installed: pip install grpcio"
    except Missing as missing:
        return None, f"skipped: {missing}"
    servers = Etcd(data_dir, 1, is_synced=True)
    ending.callback(servers.end)
    servers.start()
    return servers, version


def _figures(rounds: Sequence[Round]) -> dict[str, float]:
    rates, middle = [each.per_second for each in rounds], median(rounds)
    return {
        "median": round(middle.per_second),
        "lowest": round(min(rates)),
        "highest": round(max(rates)),
        "p50_ms": round(middle.p50_us / 1000, 1),
        "p99_ms": round(middle.p99_us / 1000, 1),
    }

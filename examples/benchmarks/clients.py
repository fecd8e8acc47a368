"""Scenario "clients": what it costs to be no member.

500 tasks write to one object of three nodes, as quickly as they are answered:

- ``inside``: in the process of the leader;
- ``outside``: in two processes of their own, which use `trioraft.connect`;
- ``etcd``: in two such processes, with etcd instead of this library. It is left out where it is not
  installed.

They take turns, in an order that changes with each round. `ratio` is the median of the rounds'
ratios of ``outside`` to another place.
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
"""In this time the processes connect as well."""
_SLACK_SECONDS = 120.0


class Outside:
    """Clients in processes of their own."""

    def __init__(self, ending: ExitStack, kind: str, addresses: Sequence[str]) -> None:
        self.processes = [
            ending.enter_context(Child("benchmarks.remote_clients", kind)) for _ in range(PROCESSES)
        ]
        self._addresses = [*addresses]
        for process in self.processes:
            process.answer()

    def measure(self, seconds: float) -> Round:
        """Run all clients for a time."""
        share = CLIENTS // PROCESSES
        request = {
            "addresses": self._addresses,
            "clients": share,
            "bytes": COMMAND_BYTES,
            "begin": time.monotonic() + WARM_UP_SECONDS,
            "seconds": seconds,
        }
        for number, process in enumerate(self.processes):
            process.ask({**request, "first": number * share})
        latencies = [latency for process in self.processes for latency in process.answer()]
        if not latencies:
            raise SystemExit(f"error: no write was acknowledged in {seconds:g} s: try --seconds")
        return summarise(latencies, len(latencies), seconds)


def run_clients(seconds: float, data_dir: Path) -> dict[str, Any]:
    """Start everything, measure in turn, end everything.

    Args:
        seconds: for each place, in all rounds together.
    """
    seconds, ports = seconds / ROUNDS, free_ports(3)
    with ExitStack() as ending:
        # NB: before the threads of the watchdog, because of how it starts its processes.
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
        places: dict[str, Callable[[], Round]] = {
            "inside": lambda: inside.measure_nodes(load)[0],
            "outside": lambda: outside.measure(seconds),
        }
        if etcd is not None:
            beside = Outside(ending, "etcd", [f"127.0.0.1:{etcd.leader_port}"])
            started += beside.processes
            places["etcd"] = lambda: beside.measure(seconds)
        rounds: dict[str, list[Round]] = {name: [] for name in places}
        order = list(places)
        for _ in range(ROUNDS):
            for name in order:
                rounds[name].append(places[name]())
            order.reverse()
    ratios = {
        name: [
            own.per_second / other.per_second
            for own, other in zip(rounds["outside"], rounds[name], strict=True)
        ]
        for name in places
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
    """Return the servers and their version, or why there are none."""
    data_dir.mkdir()
    try:
        importlib.import_module("grpc")
        version = find_etcd(data_dir)
    except ImportError:
        return None, "left out: gRPC is not installed: pip install grpcio"
    except Missing as missing:
        return None, f"left out: {missing}"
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

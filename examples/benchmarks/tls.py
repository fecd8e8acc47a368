"""Scenario "tls": the throughput cost of TLS.

Two three-node clusters run on this host, one with TLS and one without. They are measured in turn,
in reverse order every other round. ``ratio`` is the median of the per-round ratios.
"""

from __future__ import annotations

import io
import statistics
from contextlib import ExitStack, redirect_stdout
from pathlib import Path
from typing import Any

from launcher.ports import free_ports

from benchmarks.child import NodeDirectory, killed_after
from benchmarks.throughput import Clients, Throughput
from trioraft.cli import main as trioraft

ROUNDS = 7
CLIENTS = 500
RATIO_MIN = 0.85
_SLACK_SECONDS = 120.0


def make_certificates(directory: Path) -> Path:
    """Create a certificate authority, and certificates for three nodes."""
    commands = [
        ["init", "--cluster", "bench"],
        *(["add-node", "--node", str(n)] for n in (1, 2, 3)),
    ]
    with redirect_stdout(io.StringIO()):
        for name, *options in commands:
            if trioraft(["certificates", name, str(directory), *options]):
                raise SystemExit("error: could not create certificates")
    return directory


def run_tls(seconds: float, data_dir: Path) -> dict[str, Any]:
    """Run the scenario; return the figures and the targets."""
    load = Clients(f"{CLIENTS} in flight", CLIENTS, (1,))
    places = {"plain": None, "tls": make_certificates(data_dir / "certificates")}
    rates: dict[str, list[float]] = {name: [] for name in places}
    errors = 0
    with ExitStack() as children:
        clusters, nodes = {}, []
        for name, certificates in places.items():
            ports = free_ports(3)
            started = [
                children.enter_context(
                    NodeDirectory(n, ports, data_dir / name, certificates=certificates).start()
                )
                for n in (1, 2, 3)
            ]
            nodes += started
            clusters[name] = Throughput(started, started[0], seconds)
            clusters[name].wait_leaders((1,))
        children.enter_context(killed_after(_SLACK_SECONDS + 4 * ROUNDS * seconds, nodes))
        order = list(clusters)
        for _ in range(ROUNDS):
            for name in order:
                measured, failed = clusters[name].measure_nodes(load)
                rates[name].append(measured.per_second)
                errors += failed
            order.reverse()
    ratios = [tls / plain for tls, plain in zip(rates["tls"], rates["plain"], strict=True)]
    ratio = statistics.median(ratios)
    return {
        "scenario": load.name,
        "plain_per_second": round(statistics.median(rates["plain"]), 1),
        "tls_per_second": round(statistics.median(rates["tls"]), 1),
        "ratio": round(ratio, 3),
        "lowest_ratio": round(min(ratios), 3),
        "highest_ratio": round(max(ratios), 3),
        "errors": errors,
        "seconds": seconds,
        "targets": {f"with TLS at least {RATIO_MIN:.0%} of the rate without": ratio >= RATIO_MIN},
    }

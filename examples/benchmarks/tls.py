"""Scenario "tls": the throughput cost of TLS.

Two three-node clusters run on this host, one with TLS and one without. They are measured in turn,
in reverse order every other round. ``ratio`` is the median of the per-round ratios.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from launcher.certificates import make_certificates
from launcher.ports import free_ports

from benchmarks.child import NodeDirectory, killed_after
from benchmarks.throughput import Clients, Round, Throughput

ROUNDS = 7
CLIENTS = 500
RATIO_MIN = 0.85
_SLACK_SECONDS = 120.0


def alternate(
    options: Mapping[str, Mapping[str, Any]], load: Clients, seconds: float, data_dir: Path
) -> tuple[dict[str, list[Round]], int]:
    """Measure several clusters in turn. Return the rounds of each, and the number of errors.

    Args:
        options: for each cluster's name, the arguments of its `NodeDirectory`.
    """
    rounds: dict[str, list[Round]] = {name: [] for name in options}
    errors = 0
    with ExitStack() as children:
        clusters, nodes = {}, []
        for name, given in options.items():
            ports = free_ports(3)
            started = [
                children.enter_context(NodeDirectory(n, ports, data_dir / name, **given).start())
                for n in (1, 2, 3)
            ]
            nodes += started
            clusters[name] = Throughput(started, started[0], seconds)
            clusters[name].wait_leaders(load.groups)
        children.enter_context(killed_after(_SLACK_SECONDS + 4 * ROUNDS * seconds, nodes))
        order = list(clusters)
        for _ in range(ROUNDS):
            for name in order:
                measured, failed = clusters[name].measure_nodes(load)
                rounds[name].append(measured)
                errors += failed
            order.reverse()
    return rounds, errors


def run_tls(seconds: float, data_dir: Path) -> dict[str, Any]:
    """Run the scenario; return the figures and the targets."""
    load = Clients(f"{CLIENTS} in flight", CLIENTS, (1,))
    certificates = make_certificates(data_dir / "certificates", "bench", 3)
    options = {"plain": {}, "tls": {"certificates": certificates}}
    rounds, errors = alternate(options, load, seconds, data_dir)
    rates = {name: [each.per_second for each in rounds[name]] for name in rounds}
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

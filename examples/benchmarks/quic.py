"""Scenario "quic": QUIC beside TCP, both with TLS.

It compares the throughput and latency of two three-node clusters in alternating rounds. Then each
transport streams a snapshot to an empty node, as in the scenario "snapshot".
"""

from __future__ import annotations

import statistics
from pathlib import Path
from typing import Any

from launcher.certificates import make_certificates
from launcher.report import PlainReporter

from benchmarks.snapshot import RISE_MB_MAX, SnapshotRun
from benchmarks.throughput import Clients
from benchmarks.tls import alternate

LOADS = Clients("one at a time", 1, (1,)), Clients("500 in flight", 500, (1,))
SNAPSHOT_BYTES = 100 << 20


def run_quic(seconds: float, data_dir: Path) -> dict[str, Any]:
    """Run the scenario; return the figures and the targets."""
    certificates = make_certificates(data_dir / "certificates", "bench", 3)
    clusters = {
        name: {"certificates": certificates, "quic": name == "quic"} for name in ("tcp", "quic")
    }
    result: dict[str, Any] = {"errors": 0}
    for number, load in enumerate(LOADS):
        rounds, errors = alternate(clusters, load, seconds, data_dir / str(number))
        result["errors"] += errors
        result[load.name] = {
            name: {
                figure: round(statistics.median(getattr(each, figure) for each in measured))
                for figure in ("per_second", "p50_us", "p99_us")
            }
            for name, measured in rounds.items()
        }
        pairs = zip(rounds["quic"], rounds["tcp"], strict=True)
        ratio = statistics.median(quic.per_second / tcp.per_second for quic, tcp in pairs)
        result[load.name]["ratio"] = round(ratio, 2)
    result["snapshot"] = {
        name: SnapshotRun(SNAPSHOT_BYTES, data_dir / name, PlainReporter(), **options).run()[
            "streamed"
        ]
        for name, options in clusters.items()
    }
    rise = max(
        result["snapshot"]["quic"][side]["memory_rise_mb"] for side in ("sender", "receiver")
    )
    target = f"over QUIC, no process grows by more than {RISE_MB_MAX:g} MB"
    return result | {"targets": {target: rise <= RISE_MB_MAX}}

"""The second half of the "throughput" scenario: reads, compared with writes.

Clients run in the leader's process, with one request in flight each. Linearizable reads share a
round trip to a quorum, lease reads skip it while the lease is valid, and stale reads only query the
state machine. ``ratio`` is the read rate divided by the write rate of the same number of clients.
The last row compares writes with and without concurrent readers.

Reads and writes alternate, and each figure is the median of several rounds.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable
from typing import Any, TypeAlias

from rich.table import Table

ROUNDS = 3
CLIENTS = (64, 500)
LEVELS = ("linearizable", "lease", "stale")
READS_PER_WRITE = 3.0
"""The target ratio of linearizable reads to writes."""

Measure: TypeAlias = Callable[..., dict[str, float]]
"""Runs one round in the leader's process. Takes ``clients`` and either a read ``level``, or for
writes an optional number of concurrent ``readers``. Returns ``per_second``, ``p50_ms``, ``p99_ms``
and ``errors``; in a mixed load these describe the writes.
"""


def run_reads(measure: Measure) -> list[dict[str, Any]]:
    """Measure all rows."""
    return [
        *(row for clients in CLIENTS for row in _alone(measure, clients)),
        _side_by_side(measure, CLIENTS[0]),
    ]


def _alone(measure: Measure, clients: int) -> list[dict[str, Any]]:
    writes, reads = list[dict[str, float]](), {level: list[dict[str, float]]() for level in LEVELS}
    for _ in range(ROUNDS):
        writes.append(measure(clients=clients))
        for level, rounds in reads.items():
            rounds.append(measure(clients=clients, level=level))
    write = _median(writes)
    return [_row(f"{clients} {level}", _median(rounds), write) for level, rounds in reads.items()]


def _side_by_side(measure: Measure, clients: int) -> dict[str, Any]:
    alone, beside = list[dict[str, float]](), list[dict[str, float]]()
    for _ in range(ROUNDS):
        alone.append(measure(clients=clients))
        beside.append(measure(clients=clients, readers=clients))
    return _row(f"{clients} writes, {clients} reading", _median(beside), _median(alone))


def _row(name: str, figures: dict[str, float], write: dict[str, float]) -> dict[str, Any]:
    return {
        "scenario": name,
        **{key: round(value, 3) for key, value in figures.items()},
        "writes_per_second": round(write["per_second"], 1),
        "writes_p50_ms": round(write["p50_ms"], 3),
        "ratio": round(figures["per_second"] / max(write["per_second"], 1e-9), 2),
    }


def _median(rounds: list[dict[str, float]]) -> dict[str, float]:
    return {key: statistics.median(one[key] for one in rounds) for key in rounds[0]}


def targets(rows: list[dict[str, Any]]) -> dict[str, bool]:
    """Return the targets, and whether each is reached."""
    by_name = {row["scenario"]: row for row in rows}
    return {
        f"{clients} linearizable reads in flight: {READS_PER_WRITE:g} times the writes": (
            by_name[f"{clients} linearizable"]["ratio"] >= READS_PER_WRITE
        )
        for clients in CLIENTS
    }


def draw(rows: list[dict[str, Any]]) -> Table:
    """Return a row per load."""
    table = Table(title="reads at the leader, compared with writes by as many clients")
    table.add_column("clients")
    for name in ("per s", "writes/s", "p50 ms", "writes", "p99 ms", "ratio", "errors"):
        table.add_column(name, justify="right", style="dim" if name.startswith("writes") else None)
    for row in rows:
        table.add_row(
            row["scenario"],
            f"{row['per_second']:,.0f}",
            f"{row['writes_per_second']:,.0f}",
            f"{row['p50_ms']:.2f}",
            f"{row['writes_p50_ms']:.2f}",
            f"{row['p99_ms']:.2f}",
            f"{row['ratio']:.1f}",
            f"{row['errors']:g}",
        )
    return table

"""Scenario "variants": write throughput with another Python, or without one optimization.

Each variant runs beside an unchanged cluster, in alternating rounds. Its result for a load is the
median of the per-round ratios of writes per second, so below 1 it is slower.
"""

from __future__ import annotations

import statistics
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.optimizations import OPTIMIZATIONS
from benchmarks.throughput import LOADS, Clients
from benchmarks.tls import alternate

MEASURED = tuple(load for load in LOADS if load.clients != 64)


def version_of(python: Path) -> str:
    """Return the version of an interpreter. Aborts the benchmark if it cannot run a node."""
    code = "import platform, rich, trioraft; print(platform.python_version())"
    try:
        found = subprocess.run([python, "-c", code], capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise SystemExit(
            f"error: {python} cannot run a node: pass the python of a virtual environment in which"
            " '.[examples]' is installed"
        ) from error
    return found.stdout.strip()


def compare(change: dict[str, Any], load: Clients, seconds: float, data_dir: Path) -> float:
    """Return the throughput of a cluster with this change, relative to one without it."""
    usual = {"groups": len(load.groups)}
    with tempfile.TemporaryDirectory(dir=data_dir) as path:
        clusters = {"usual": usual, "changed": usual | change}
        rounds, errors = alternate(clusters, load, seconds, Path(path))
    if errors:
        raise SystemExit(f"error: {errors} writes of {load.name!r} failed: is the host busy?")
    pairs = zip(rounds["changed"], rounds["usual"], strict=True)
    return round(statistics.median(new.per_second / old.per_second for new, old in pairs), 2)


def run_variants(pythons: Sequence[Path], seconds: float, data_dir: Path) -> dict[str, Any]:
    """Run the scenario; return the ratios by variant and load."""
    changes: dict[str, dict[str, Any]] = {
        f"Python {version_of(python)} ({python})": {"python": python} for python in pythons
    }
    changes |= {f"without {name}": {"without": name} for name in OPTIMIZATIONS}
    return {
        name: {load.name: compare(change, load, seconds, data_dir) for load in MEASURED}
        for name, change in changes.items()
    } | {"targets": {}}

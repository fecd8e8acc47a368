"""Scenario "variants": write throughput with another Python, or without one optimization.

Each variant runs in alternating rounds with an unchanged cluster on this process's Python. Its
figures are per-round ratios of writes per second, so below 1 it is slower.
"""

from __future__ import annotations

import platform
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


def compare(
    change: dict[str, Any], load: Clients, seconds: float, data_dir: Path
) -> dict[str, float]:
    """Return the throughput of a cluster with this change, relative to one without it."""
    usual = {"groups": len(load.groups)}
    with tempfile.TemporaryDirectory(dir=data_dir) as path:
        clusters = {"usual": usual, "changed": usual | change}
        rounds, errors = alternate(clusters, load, seconds, Path(path))
    pairs = zip(rounds["changed"], rounds["usual"], strict=True)
    ratios = [round(changed.per_second / other.per_second, 2) for changed, other in pairs]
    return {
        "ratio": statistics.median(ratios),
        "lowest": min(ratios),
        "highest": max(ratios),
        "errors": errors,
    }


def run_variants(pythons: Sequence[Path], seconds: float, data_dir: Path) -> dict[str, Any]:
    """Run the scenario; return the ratios by variant and load."""
    changes: dict[str, dict[str, Any]] = {
        f"Python {version_of(python)} ({python})": {"python": python} for python in pythons
    }
    changes |= {f"without {name}": {"without": name} for name in OPTIMIZATIONS}
    return {
        name: {load.name: compare(change, load, seconds, data_dir) for load in MEASURED}
        for name, change in changes.items()
    } | {"relative_to": f"Python {platform.python_version()}", "targets": {}}

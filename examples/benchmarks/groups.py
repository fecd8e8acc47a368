"""Scenario "groups": the pause at a log rollover with thousands of idle groups.

A single node runs single-voter groups, so no time is spent on the network. A few groups take large
commands at a steady rate, and fill one log file after another. Each new file starts with the
metadata of every group. Meanwhile another group proposes small commands sequentially, and a task
measures event loop lag. Finally the node is killed with SIGKILL and restarted.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from kv_node.log_limits import LogLimits
from launcher.ports import free_ports
from launcher.report import PlainReporter

from benchmarks.child import NodeDirectory, killed_after
from benchmarks.nodes import BenchNodes, megabytes

BUSY_GROUPS = 8
CLIENTS = 16
COMMAND_BYTES = 16 * 1024
FILE_SECONDS = 1.5
"""The load is paced to fill a log file in about this time."""
ROLL_OVERS = 5
AROUND_SECONDS = (0.2, 1.0)
"""Delays in this window before and after a new log file appears are attributed to the rollover."""
PAUSE_SECONDS_MAX = 0.1
RESTART_SECONDS_MAX = 5.0
_BYTES_PER_GROUP = 800
"""The log file size per group. It is several times the size of a group's metadata, so that metadata
is a small part of each file.
"""
_LOG_FILE_SIZE_MIN = 256 * 1024
_POLL_SECONDS = 0.01
_LOG_SECONDS = 5.0
_LOAD_SECONDS_MAX = 120.0
_SLACK_SECONDS = 400.0


class Groups:
    """One run."""

    def __init__(self, groups: int, data_dir: Path, reporter: PlainReporter) -> None:
        self._groups, self._log = groups, reporter.event
        limits = LogLimits(log_file_size=max(_LOG_FILE_SIZE_MIN, groups * _BYTES_PER_GROUP))
        self._directory = NodeDirectory(1, free_ports(1), data_dir, groups=groups, limits=limits)
        self._nodes = BenchNodes([self._directory])

    def run(self) -> dict[str, Any]:
        """Create the groups, run the load and restart the node; return the figures."""
        with self._nodes as nodes, killed_after(_SLACK_SECONDS, nodes.running.values()):
            made = self._make()
            memory = nodes.memory()["1"]
            pauses = self._roll_over()
            size = self._directory.measure()
            restart = self._restart()
            return {
                "groups": self._groups,
                "log_file_size": self._directory.limits.log_file_size,
                "made_seconds": made,
                "memory_mb": memory,
                **pauses,
                "directory_mb": megabytes(size.total),
                "log_files": size.log_files,
                "restart": restart,
            }

    def _make(self) -> float:
        begun = time.monotonic()
        self._nodes.start(1).call("wait_leaders", groups=list(range(1, self._groups + 1)))
        seconds = time.monotonic() - begun
        self._log(f"{self._groups:,} groups created, with leaders, after {seconds:.1f} s")
        return round(seconds, 2)

    def _roll_over(self) -> dict[str, Any]:
        """Fill several log files, and return the delays during and between rollovers."""
        child = self._nodes.running[1]
        busy = list(range(2, min(self._groups, BUSY_GROUPS + 1) + 1))
        child.call("watch", group=1)
        pause = CLIENTS * COMMAND_BYTES * FILE_SECONDS / self._directory.limits.log_file_size
        child.call(
            "start_load", groups=busy, clients=CLIENTS, bytes=COMMAND_BYTES, count=None, pause=pause
        )
        moments = self._wait_files()
        progress = child.call("load", stop=True)
        samples = child.call("watched")
        near_ticks, far_ticks = _split(samples["ticks"], moments)
        near, far = _split(samples["proposals"], moments)
        return {
            "roll_overs": len(moments),
            "longest_proposal_ms": {"at_roll_overs": _longest(near), "otherwise": _longest(far)},
            "longest_loop_delay_ms": {
                "at_roll_overs": _longest(near_ticks),
                "otherwise": _longest(far_ticks),
            },
            "median_proposal_ms": _median(samples["proposals"]),
            "busy_groups": {
                "acknowledged": progress["acknowledged"],
                "p99_ms": round(progress["p99_ms"], 1),
            },
            "errors": progress["errors"] + samples["errors"],
        }

    def _wait_files(self) -> list[float]:
        """Wait for `ROLL_OVERS` new log files; return when each appeared."""
        folder = self._directory.path / "wal"
        known = {path.name for path in folder.iterdir()}
        moments: list[float] = []
        begun = last_logged = time.monotonic()
        while len(moments) < ROLL_OVERS:
            now = time.monotonic()
            if now - begun > _LOAD_SECONDS_MAX:
                raise SystemExit(f"error: only {len(moments)} rollovers in {_LOAD_SECONDS_MAX:g} s")
            for name in {path.name for path in folder.iterdir()} - known:
                known.add(name)
                moments.append(now)
            if now - last_logged > _LOG_SECONDS:
                last_logged = now
                self._log(f"{len(moments)} of {ROLL_OVERS} rollovers")
            time.sleep(_POLL_SECONDS)
        time.sleep(AROUND_SECONDS[1])
        return moments

    def _restart(self) -> dict[str, Any]:
        nodes = self._nodes
        nodes.kill(1)
        begun = time.monotonic()
        child = nodes.start(1)
        child.call("leads", groups=[])
        serving = time.monotonic() - begun
        child.call("propose", group=1)
        proposed = time.monotonic() - begun
        self._log(
            f"restarted: serving after {serving:.2f} s, first proposal acknowledged after"
            f" {proposed:.2f} s"
        )
        return {
            "serving_seconds": round(serving, 2),
            "first_proposal_seconds": round(proposed, 2),
            "memory_mb": nodes.memory()["1"],
        }


def _split(
    samples: list[tuple[float, float]], moments: list[float]
) -> tuple[list[float], list[float]]:
    """Split durations into those near a rollover and all others."""
    before, after = AROUND_SECONDS
    near, far = [], []
    for at, took in samples:
        is_near = any(at - took <= moment + after and at >= moment - before for moment in moments)
        (near if is_near else far).append(took)
    return near, far


def _longest(seconds: list[float]) -> float:
    return round(max(seconds, default=0.0) * 1000, 1)


def _median(samples: list[tuple[float, float]]) -> float:
    ordered = sorted(took for _, took in samples)
    return round(ordered[len(ordered) // 2] * 1000, 1) if ordered else 0.0


def run_groups(groups: int, data_dir: Path) -> dict[str, Any]:
    """Run the scenario; return the figures and the targets."""
    result = Groups(groups, data_dir, PlainReporter()).run()
    return {**result, "targets": targets(result)}


def targets(result: dict[str, Any]) -> dict[str, bool]:
    """Return the targets, and whether each is reached."""
    limit = PAUSE_SECONDS_MAX * 1000
    return {
        "no proposal of the others waits 100 ms at a roll-over": (
            result["longest_proposal_ms"]["at_roll_overs"] <= limit
        ),
        "the event loop is never 100 ms late at a roll-over": (
            result["longest_loop_delay_ms"]["at_roll_overs"] <= limit
        ),
        "serves again in under 5 s": result["restart"]["serving_seconds"] < RESTART_SECONDS_MAX,
    }

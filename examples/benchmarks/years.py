"""Scenario "years": disk use, catch-up and restart after millions of proposals.

Two of three nodes take small proposals with many in flight. The state is a ring of recent commands,
so it stops growing, and the data directory should too. Then the third node starts empty and catches
up by snapshot under load. Finally an up-to-date follower is killed with SIGKILL and restarted.

With fewer proposals the settings are scaled down, so that snapshots and rollovers still happen.
"""

from __future__ import annotations

import json
import time
from functools import partial
from pathlib import Path
from typing import Any

import attrs
from kv_node.log_limits import DirectorySize, LogLimits
from launcher.ports import free_ports
from launcher.report import PlainReporter

from benchmarks.child import NodeDirectory, killed_after
from benchmarks.nodes import BenchNodes, megabytes

COMMAND_BYTES = 128
CLIENTS = 1000
ENTRY_BYTES_MAX = 176
"""The size of a command in the log."""
SLOT_BYTES_MAX = 136
"""The size of a command in a snapshot."""
RESTART_SECONDS_MAX = 5.0
CATCH_UP_SECONDS_MAX = 120.0
LEEWAY_SECONDS = 0.5
"""A node has caught up when it is at most this many seconds of proposals behind."""
_POLL_SECONDS = 0.1
_LOG_SECONDS = 5.0
_TIMELINE_POINTS = 40
_SLACK_SECONDS = 400.0
_SLOWEST_PER_SECOND = 500
_KIB = 1 << 10


def limits_for(proposals: int) -> LogLimits:
    """Return the default settings for millions of proposals, and scaled-down ones for fewer."""
    full = LogLimits()
    return LogLimits(
        log_file_size=max(64 * _KIB, min(full.log_file_size, proposals * ENTRY_BYTES_MAX // 10)),
        snapshot_entries=max(1000, min(full.snapshot_entries, proposals // 10)),
    )


class Years:
    """One run."""

    def __init__(self, proposals: int, data_dir: Path, reporter: PlainReporter) -> None:
        self._proposals, self._log = proposals, reporter.event
        self._limits = limits_for(proposals)
        self._slots = max(100, min(100_000, proposals // 10))
        ports = free_ports(3)
        node = NodeDirectory(
            1, ports, data_dir, machine="ring", machine_size=self._slots, limits=self._limits
        )
        self._nodes = BenchNodes([attrs.evolve(node, number=number) for number in (1, 2, 3)])
        self._bound = self._limits.bound(
            groups=1, entry_bytes=ENTRY_BYTES_MAX, state_bytes=self._slots * SLOT_BYTES_MAX
        )
        self._largest = DirectorySize()
        self._largest_total = 0
        self._rate = 0.0

    def run(self) -> dict[str, Any]:
        """Load the group, start the third node, restart one; return the figures."""
        with (
            self._nodes as nodes,
            killed_after(
                _SLACK_SECONDS + self._proposals / _SLOWEST_PER_SECOND, nodes.running.values()
            ),
        ):
            nodes.start(1)
            nodes.start(2)
            load = self._load()
            catch_up = self._catch_up()
            memory = nodes.memory()
            restart = self._restart()
            return {
                "proposals": self._proposals,
                "settings": {
                    **attrs.asdict(self._limits),
                    "slots": self._slots,
                    "clients": CLIENTS,
                    "command_bytes": COMMAND_BYTES,
                },
                "load": load,
                "catch_up": catch_up,
                "restart": restart,
                "memory_mb": memory,
                "directory_mb": {
                    "largest": megabytes(self._largest_total),
                    "bound": megabytes(self._bound.total),
                },
                "beyond_bound": self._largest.beyond(self._bound),
            }

    def _load(self) -> dict[str, Any]:
        """Make all proposals, with two nodes up."""
        leader = self._nodes.leader()
        child = self._nodes.running[leader]
        started = last_logged = time.monotonic()
        timeline: list[dict[str, float]] = []
        child.call(
            "start_load",
            groups=[1],
            clients=CLIENTS,
            bytes=COMMAND_BYTES,
            count=self._proposals,
            pause=0,
        )
        while not (progress := child.call("load"))["is_over"]:
            now, done = time.monotonic(), progress["acknowledged"]
            size = self._measure(leader)
            if done >= len(timeline) * self._proposals / _TIMELINE_POINTS:
                timeline.append({"proposals": done, "directory_mb": megabytes(size)})
            if now - last_logged > _LOG_SECONDS:
                last_logged = now
                rate, at = done / (now - started), f"{done:,} of {self._proposals:,} proposals"
                self._log(
                    f"{at}, {rate:,.0f}/s, directory {megabytes(size)} MB, {self._left(done, rate)}"
                )
            time.sleep(_POLL_SECONDS)
        seconds = time.monotonic() - started
        self._rate = self._proposals / seconds
        self._log(f"{self._proposals:,} proposals in {seconds:.1f} s")
        return {
            "seconds": round(seconds, 1),
            "per_second": round(self._rate),
            "p50_ms": round(progress["p50_ms"], 1),
            "p99_ms": round(progress["p99_ms"], 1),
            "errors": progress["errors"],
            "snapshots_taken": {
                str(number): status["snapshots_taken"]
                for number, status in self._nodes.statuses().items()
            },
            "timeline": timeline,
        }

    def _left(self, done: int, rate: float) -> str:
        return f"{(self._proposals - done) / max(rate, 1):.0f} s to go"

    def _measure(self, number: int) -> int:
        use = self._nodes.directories[number].measure()
        self._largest = self._largest.largest(use.size)
        self._largest_total = max(self._largest_total, use.total)
        return use.total

    def _catch_up(self) -> dict[str, Any]:
        """Start the third node under load, and wait until it has caught up. If the full load
        outruns it, continue with at most half of that rate.
        """
        nodes, leader = self._nodes, self._nodes.leader()
        start_load = partial(
            nodes.running[leader].call,
            "start_load",
            groups=[1],
            clients=CLIENTS,
            bytes=COMMAND_BYTES,
            count=None,
        )
        start_load(pause=0)
        begun = loaded = time.monotonic()
        fresh = nodes.start(3)
        fresh.call("status", group=1)
        serving = time.monotonic() - begun
        under_full_load = self._wait_caught_up(leader)
        if not under_full_load:
            self._log(f"the third node is still behind after {CATCH_UP_SECONDS_MAX:g} s")
            nodes.running[leader].call("load", stop=True)
            start_load(pause=2 * CLIENTS / self._rate)
            loaded = time.monotonic()
            if not self._wait_caught_up(leader):
                raise SystemExit(
                    "error: the third node has not caught up, even at half the load:"
                    f" {fresh.call('status', group=1)}"
                )
        status = fresh.call("status", group=1)
        caught_up = time.monotonic() - begun
        progress = nodes.running[leader].call("load", stop=True)
        seconds = time.monotonic() - loaded
        received = [event for event in status["events"] if event.get("received")]
        arrived = received[0]["at"] - begun
        self._log(
            f"the third node caught up in {caught_up:.1f} s, {len(received)} snapshots received"
        )
        return {
            "serving_seconds": round(serving, 2),
            "snapshot_seconds": round(arrived, 2),
            "caught_up_seconds": round(caught_up, 2),
            "under_full_load": under_full_load,
            "snapshots_received": status["snapshots_received"],
            "snapshot_mb": megabytes(received[0]["size"]),
            "mb_per_second": round(received[0]["size"] / 1e6 / max(arrived - serving, 1e-3), 1),
            "writes_per_second_meanwhile": round(progress["acknowledged"] / seconds),
            "states_equal": self._is_equal(),
        }

    def _wait_caught_up(self, leader: int) -> bool:
        """Return whether the third node catches up within the time limit."""
        end = time.monotonic() + CATCH_UP_SECONDS_MAX
        while time.monotonic() < end:
            status = self._nodes.running[3].call("status", group=1)
            is_close = self._lag(leader, status) <= self._rate * LEEWAY_SECONDS
            if status["snapshots_received"] and is_close:
                return True
            time.sleep(_POLL_SECONDS)  # nodes only answer requests, so they must be polled
            self._measure(leader)
            self._measure(3)
        return False

    def _lag(self, leader: int, status: dict[str, Any]) -> int:
        commit: int = self._nodes.running[leader].call("status", group=1)["commit"]
        return commit - int(status["applied"])

    def _is_equal(self) -> bool:
        """Wait until all replicas have applied the last commit, and return whether their states
        match. The load must have stopped.
        """
        last = max(status["commit"] for status in self._nodes.statuses().values())
        for child in self._nodes.running.values():
            child.call("wait_caught_up", group=1, index=last)
        return (
            len(
                {
                    (status["applied"], status["checksum"])
                    for status in self._nodes.statuses().values()
                }
            )
            == 1
        )

    def _restart(self) -> dict[str, Any]:
        """Kill and restart a follower that has taken the whole load."""
        nodes, leader = self._nodes, self._nodes.leader()
        number = 1 if leader != 1 else 2
        last = nodes.running[leader].call("status", group=1)["commit"]
        nodes.kill(number)
        size = self._measure(number)
        begun = time.monotonic()
        child = nodes.start(number)
        child.call("leads", groups=[])
        serving = time.monotonic() - begun
        child.call("wait_caught_up", group=1, index=last)
        applied = time.monotonic() - begun
        self._log(
            f"node {number} restarted: serving after {serving:.2f} s, log applied after"
            f" {applied:.2f} s"
        )
        return {
            "node": number,
            "serving_seconds": round(serving, 2),
            "applied_seconds": round(applied, 2),
            "directory_mb": megabytes(size),
            "states_equal": self._is_equal(),
        }


def run_years(proposals: int, data_dir: Path) -> dict[str, Any]:
    """Run the scenario; return the figures and the targets."""
    result = Years(proposals, data_dir, PlainReporter()).run()
    if not result["catch_up"]["under_full_load"]:
        raise SystemExit(
            f"error: the third node has not caught up after {CATCH_UP_SECONDS_MAX:g} s of the full"
            f" load, but did at a lower one: {json.dumps(result)}"
        )
    return {**result, "targets": targets(result)}


def targets(result: dict[str, Any]) -> dict[str, bool]:
    """Return the targets, and whether each is reached."""
    return {
        "the directory stays under its bound": not result["beyond_bound"],
        "restarts in under 5 s": result["restart"]["applied_seconds"] < RESTART_SECONDS_MAX,
        "a fresh node catches up by snapshot while writes go on": (
            result["catch_up"]["snapshots_received"] > 0
        ),
        "all three states are equal": (
            result["catch_up"]["states_equal"] and result["restart"]["states_equal"]
        ),
    }

"""Scenario "snapshot": taking, streaming and restoring a large snapshot.

Two of three nodes hold a generated state that takes no memory, so any memory growth is the
library's. The leader takes a snapshot, and streams it to the third node, which starts empty.
Meanwhile the group handles small proposals, and each process measures its event loop lag and the
gaps between its node heartbeats.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import attrs
from kv_node.log_limits import LogLimits
from launcher.ports import free_ports
from launcher.report import PlainReporter

from benchmarks.child import Child, NodeDirectory, killed_after
from benchmarks.nodes import BenchNodes, megabytes
from benchmarks.state_machines import RECORD_BYTES

LIMITS = LogLimits(snapshot_entries=20_000)
ENTRIES = 4_000
"""More than the log retains, so that the third node needs a snapshot, but too few to trigger an
automatic one.
"""
_AT_ONCE = 500
LOOP_DELAY_MS_MAX = 100.0
HEARTBEAT_GAP_MS_MAX = 500.0
"""Half an election timeout. A heartbeat this late comes close to causing an election."""
RISE_MB_MAX = 64.0
_POLL_SECONDS = 0.02
_LOG_SECONDS = 5.0
_SLACK_SECONDS = 300.0
_SLOWEST_PER_SECOND = 2e6


class SnapshotRun:
    """One run."""

    def __init__(self, size: int, data_dir: Path, reporter: PlainReporter, **options: Any) -> None:
        """
        Args:
            options: further arguments of `NodeDirectory`.
        """
        self._log = reporter.event
        self._records = max(1, size // RECORD_BYTES)
        node = NodeDirectory(
            1,
            free_ports(3),
            data_dir,
            machine="generated",
            machine_size=self._records,
            limits=LIMITS,
            **options,
        )
        empty = attrs.evolve(node, number=3, machine_size=0)
        self._nodes = BenchNodes([node, attrs.evolve(node, number=2), empty])
        self._seconds_max = _SLACK_SECONDS + 3 * size / _SLOWEST_PER_SECOND

    def run(self) -> dict[str, Any]:
        """Take the snapshot and send it; return the figures."""
        with self._nodes as nodes, killed_after(self._seconds_max, nodes.running.values()):
            nodes.start(1)
            nodes.start(2)
            leader = nodes.leader()
            for _ in range(ENTRIES // _AT_ONCE):
                nodes.running[leader].call("propose", group=1, count=_AT_ONCE)
            for number, child in nodes.running.items():
                child.call("watch", group=1 if number == leader else None)
            taken = self._take(leader)
            moved = self._move(leader)
            return {
                "records": self._records,
                "state_mb": megabytes(self._records * RECORD_BYTES),
                "taken": taken,
                **moved,
            }

    def _take(self, leader: int) -> dict[str, Any]:
        child = self._nodes.running[leader]
        phase = Phase(child)
        seconds = child.call("snapshot", group=1)["seconds"]
        size = self._nodes.directories[leader].measure().size.snapshots
        self._log(f"taken: {megabytes(size)} MB in {seconds:.1f} s")
        return {"seconds": round(seconds, 2), "mb_per_second": _rate(size, seconds), **phase.end()}

    def _move(self, leader: int) -> dict[str, Any]:
        """Start the third node, and wait until it has received and restored the snapshot."""
        nodes = self._nodes
        sending = Phase(nodes.running[leader])
        fresh = nodes.start(3)
        fresh.call("watch", group=None)
        receiving = Phase(fresh)
        began: float | None = None
        last_logged = time.monotonic()
        while (status := fresh.call("status", group=1))["applied"] < ENTRIES:
            now = time.monotonic()
            if began is None and status["snapshot_bytes_in"]:
                began = now
            if now - last_logged > _LOG_SECONDS:
                last_logged = now
                self._log(f"{megabytes(status['snapshot_bytes_in'])} MB received")
            failures = [event["failed"] for event in status["events"] if "failed" in event]
            if failures or status["failure"] is not None:
                raise SystemExit(f"error: {failures or status['failure']}")
            time.sleep(_POLL_SECONDS)
        restored = time.monotonic()
        (event,) = (event for event in status["events"] if event.get("received"))
        streamed = event["at"] - (event["at"] if began is None else began)
        self._log(f"streamed in {streamed:.1f} s, restored in {restored - event['at']:.1f} s")
        return {
            "streamed": {
                "seconds": round(streamed, 2),
                "mb_per_second": _rate(event["size"], streamed),
                "sender": sending.end(),
                "receiver": receiving.end(),
            },
            "restored": {
                "seconds": round(restored - event["at"], 2),
                "mb_per_second": _rate(event["size"], restored - event["at"]),
            },
        }


class Phase:
    """Measures the memory growth and delays of a process over an interval."""

    def __init__(self, child: Child) -> None:
        self._child = child
        child.call("watched")
        child.reset_peak()
        self._before = child.memory().now

    def end(self) -> dict[str, float | None]:
        """Return the figures of the phase."""
        samples = self._child.call("watched")
        rise = self._child.memory().peak - self._before
        return {
            "memory_rise_mb": megabytes(max(0, rise)),
            "longest_loop_delay_ms": _longest(samples["ticks"]),
            "longest_pulse_gap_ms": round(samples["pulse_out_gap"] * 1000, 1),
            "longest_proposal_ms": _longest(samples["proposals"]),
        }


def _longest(samples: list[tuple[float, float]]) -> float | None:
    return round(max(took for _, took in samples) * 1000, 1) if samples else None


def _rate(size: float, seconds: float) -> float:
    return round(size / 1e6 / max(seconds, 1e-3), 1)


def run_snapshot(size: int, data_dir: Path) -> dict[str, Any]:
    """Run the scenario; return the figures and the targets."""
    result = SnapshotRun(size, data_dir, PlainReporter()).run()
    return {**result, "targets": targets(result)}


def targets(result: dict[str, Any]) -> dict[str, bool]:
    """Return the targets, and whether each is reached."""
    phases = [result["taken"], result["streamed"]["sender"], result["streamed"]["receiver"]]
    return {
        "no process grows by more than 64 MB": all(
            phase["memory_rise_mb"] <= RISE_MB_MAX for phase in phases
        ),
        "the event loop is never 100 ms late": all(
            (phase["longest_loop_delay_ms"] or 0) <= LOOP_DELAY_MS_MAX for phase in phases
        ),
        "no pulse is half an election timeout late": all(
            phase["longest_pulse_gap_ms"] <= HEARTBEAT_GAP_MS_MAX for phase in phases
        ),
    }

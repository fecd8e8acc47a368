"""A trioraft node under measurement, with client tasks in the same process.

The scenarios of bench.py start this program and send it one JSON request per line, such as ``{"do":
"leads", "groups": [...]}``. ``do`` names a method of `BenchNode`.
"""

from __future__ import annotations

import argparse
import gc
import json
import logging
import os
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import attrs
import trio
from kv_node.log_limits import LogLimits, add_limits, read_limits
from kv_node.parent import die_with_parent
from kv_node.paths import typed_path

from benchmarks.load import Measurement, SteadyLoad
from benchmarks.optimizations import OPTIMIZATIONS
from benchmarks.probe import Probe, measure_lateness
from benchmarks.state_machines import CountingMachine, GeneratedMachine, RingMachine, Store
from trioraft import (
    Event,
    Instrument,
    MultiRaftConfig,
    MultiRaftManager,
    Role,
    RpcServerConfig,
    StateMachine,
    TcpTransport,
    TcpTransportConfig,
    TlsConfig,
    WalStorage,
    open_manager,
)
from trioraft.objects import Counter
from trioraft.observe import RoleChanged, SnapshotFailed, SnapshotSaved

MACHINES: dict[str, Callable[[int], StateMachine]] = {
    "counting": lambda _: CountingMachine(),
    "ring": RingMachine,
    "generated": GeneratedMachine,
    "counter": lambda _: Counter(),
    "store": lambda _: Store(),
}
GC_THRESHOLDS = (50_000, 20, 100)
"""The recommended thresholds for programs with many writes or groups."""

_RECEIVE_BYTES = 64 * 1024
_ADDED_AT_ONCE = 256


class Events(Instrument):
    """Tracks the groups that the node leads, and its saved and failed snapshots."""

    def __init__(self) -> None:
        self.noted: list[dict[str, Any]] = []
        self.led: set[int] = set()

    def on_event(self, event: Event) -> None:
        if isinstance(event, RoleChanged):
            (self.led.add if event.role is Role.LEADER else self.led.discard)(event.group_id)
        elif isinstance(event, SnapshotSaved):
            self.noted.append(
                {"at": time.monotonic(), "received": event.received, "size": event.size}
            )
        elif isinstance(event, SnapshotFailed):
            self.noted.append({"at": time.monotonic(), "failed": str(event)})


class BenchNode:
    """Handles requests, with one public method for each kind."""

    def __init__(
        self, manager: MultiRaftManager, nursery: trio.Nursery, events: Events, members: set[int]
    ) -> None:
        self._manager, self._nursery, self._events = manager, nursery, events
        self._members = members
        self._load: SteadyLoad | None = None
        self._probe: Probe | None = None

    async def dispatch(self, request: dict[str, Any]) -> Any:
        """Dispatch a request."""
        name = request.pop("do")
        if name.startswith("_") or name == "dispatch":
            raise ValueError(f"no such request: {name!r}")
        return await getattr(self, name)(**request)

    async def leads(self, groups: list[int]) -> list[int]:
        """Return which of these groups this node leads."""
        return [group_id for group_id in groups if self._manager.get_group(group_id).is_leader]

    async def transfer(self, group: int, target: int) -> None:
        """Make `target` the leader of a group that this node leads."""
        if target != self._manager.node_id:
            await self._manager.get_group(group).transfer_leadership(target)

    async def count_led(self) -> int:
        """Return how many groups this node leads."""
        return len(self._events.led)

    async def open_groups(self, count: int) -> None:
        """Create groups 1 to `count`, or open them if they are on disk."""
        await _add_groups(self._manager, list(range(1, count + 1)), self._members)

    async def cpu_time(self) -> float:
        """Return the CPU time of this process, in seconds."""
        return time.process_time()

    async def lateness(self, seconds: float, *, computes: bool) -> list[int]:
        """See `measure_lateness`."""
        return await measure_lateness(seconds, computes=computes)

    async def measure(self, **request: Any) -> dict[str, Any]:
        """Run a timed load; return its latencies in microseconds."""
        return await Measurement(self._manager, request).run()

    async def start_load(self, **request: Any) -> None:
        """Start a background load."""
        self._load = SteadyLoad(self._manager, request)
        self._nursery.start_soon(self._load.run)

    async def load(self, *, stop: bool = False) -> dict[str, Any]:
        """Return the progress of the background load, optionally stopping it first."""
        if self._load is None:
            raise ValueError("no load was started")
        if stop:
            await self._load.stop()
        return self._load.progress()

    async def watch(self, group: int | None) -> None:
        """Start a `Probe`."""
        self._probe = Probe(self._manager, group)
        self._nursery.start_soon(self._probe.run)

    async def watched(self) -> dict[str, Any]:
        """Return the probe's measurements since the last call."""
        if self._probe is None:
            raise ValueError("no probe was started")
        return self._probe.take()

    async def status(self, group: int) -> dict[str, Any]:
        """Return the status of a group's local replica, opening it if necessary."""
        replica = self._manager.get_group(group)
        status, counters = replica.status(), self._manager.counters
        machine = replica.machine
        return {
            "leader": status.leader,
            "first": status.first_index,
            "commit": status.commit_index,
            "applied": status.applied_index,
            "snapshot": status.snapshot.index,
            "snapshots_taken": counters.snapshots_taken,
            "snapshots_received": counters.snapshots_received,
            "snapshot_bytes_in": counters.snapshot_bytes_in,
            "failure": None if replica.failure is None else str(replica.failure),
            "checksum": machine.ring.checksum if isinstance(machine, RingMachine) else None,
            "events": self._events.noted,
        }

    async def propose(self, group: int, count: int = 1) -> dict[str, float]:
        """Propose `count` small commands concurrently, and wait until all are applied."""
        replica = self._manager.get_group(group)
        await replica.wait_leader()
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(replica.propose, b"x")
        return {"at": time.monotonic()}

    async def snapshot(self, group: int) -> dict[str, float]:
        """Take a snapshot now; return how many seconds it took."""
        started = time.monotonic()
        await self._manager.get_group(group).snapshot()
        return {"seconds": time.monotonic() - started}

    async def wait_caught_up(self, group: int, index: int) -> dict[str, float]:
        """Wait until the local replica has applied `index`."""
        await self._manager.get_group(group).wait_applied(index)
        return {"at": time.monotonic()}

    async def wait_leaders(self, groups: list[int]) -> None:
        """Wait until each of these groups has a leader."""
        for group_id in groups:
            await self._manager.get_group(group_id).wait_leader()


async def run(given: argparse.Namespace, limits: LogLimits) -> None:
    """Open the node and handle requests until stdin is closed."""
    host = "quic://127.0.0.1" if given.quic else "127.0.0.1"
    addresses = {number: f"{host}:{port}" for number, port in enumerate(given.port, start=1)}
    make_machine = partial(MACHINES[given.machine], given.machine_size)
    events = Events()
    async with open_manager(
        node_id=given.node_id,
        cluster_id="bench",
        storage=WalStorage(limits.storage_config(given.data_dir)),
        transport=TcpTransport(TcpTransportConfig()),
        server=RpcServerConfig(bind_addr=addresses[given.node_id]),
        tls=_tls(given),
        addresses=addresses,
        config=MultiRaftConfig(),
        machine_factory=lambda _: make_machine(),
        group_config=attrs.evolve(limits.group_config(), lease_reads=True),
        instruments=[events],
    ) as manager:
        known = set(manager.group_ids)
        await _add_groups(
            manager,
            [group_id for group_id in range(1, given.groups + 1) if group_id not in known],
            set(addresses),
        )
        gc.freeze()
        # NB: `print` would block the node until a long response is read. With two nodes blocked
        # like that, the writes of the third would fail.
        async with trio.lowlevel.FdStream(os.dup(1)) as stdout, trio.open_nursery() as nursery:
            node = BenchNode(manager, nursery, events, set(addresses))
            async for request in read_requests():
                await stdout.send_all(json.dumps(await node.dispatch(request)).encode() + b"\n")
            nursery.cancel_scope.cancel()


def _tls(given: argparse.Namespace) -> TlsConfig | None:
    if given.certificates is None:
        return None
    own = given.certificates / f"node-{given.node_id}"
    return TlsConfig(own / "certificate.pem", own / "key.pem", own / "authorities.pem")


async def _add_groups(manager: MultiRaftManager, group_ids: list[int], members: set[int]) -> None:
    """Add groups in concurrent batches, so that they share syncs."""
    for start in range(0, len(group_ids), _ADDED_AT_ONCE):
        async with trio.open_nursery() as nursery:
            for group_id in group_ids[start : start + _ADDED_AT_ONCE]:
                nursery.start_soon(partial(manager.add_group, group_id, members=members))
        gc.freeze()


async def read_requests() -> AsyncIterator[dict[str, Any]]:
    """Yield the requests on stdin."""
    buffer = b""
    async with trio.lowlevel.FdStream(os.dup(0)) as stdin:
        while data := await stdin.receive_some(_RECEIVE_BYTES):
            *lines, buffer = (buffer + data).split(b"\n")
            for line in lines:
                yield json.loads(line)


def main() -> None:
    """Run a node for bench.py."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--node-id", type=int, required=True)
    parser.add_argument(
        "--port", type=int, action="append", required=True, help="one per node, in id order"
    )
    parser.add_argument("--data-dir", type=typed_path, required=True)
    parser.add_argument(
        "--groups",
        type=int,
        required=True,
        help="number of groups, with ids from 1; those on disk are opened on demand",
    )
    parser.add_argument("--machine", choices=sorted(MACHINES), default="counting")
    parser.add_argument("--machine-size", type=int, default=1, help="slots or records")
    parser.add_argument("--certificates", type=typed_path, help="the certificate directory")
    parser.add_argument("--quic", action="store_true", help="use QUIC; needs --certificates")
    parser.add_argument("--without", choices=OPTIMIZATIONS, help="an optimization to turn off")
    add_limits(parser)
    given = parser.parse_args()
    die_with_parent()
    logging.basicConfig(level=logging.ERROR)
    gc.set_threshold(*GC_THRESHOLDS)
    if given.without is not None:
        OPTIMIZATIONS[given.without]()
    trio.run(run, given, read_limits(parser, given))


if __name__ == "__main__":
    main()

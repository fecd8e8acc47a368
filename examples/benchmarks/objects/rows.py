"""The rows of the table, and their targets. Those against `BEFORE` assume the last release."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Literal

import attrs

from benchmarks.objects.loads import (
    Calls,
    Load,
    Proposals,
    Snapshot,
    Transactions,
    WatchDelay,
    WithWaiters,
)
from benchmarks.objects.process import BATCH_KEYS, PAIRS
from benchmarks.throughput import LOADS

OWN, BEFORE = "trioraft", "before"
FEW, MANY, PROCESSES, KEYS = 10, 1_000, 20, 1_000_000


@attrs.frozen
class Row:
    """A load, and the target for its ratio to another figure."""

    text: str
    unit: Literal["/s", "ms", "s"]
    load: Load
    target: float
    """The lowest acceptable ratio of rates, or the highest of times."""
    against: str = BEFORE
    """The system whose figure is the divisor. For `OWN`, that is the figure of `base`."""
    base: Load | None = None
    """The load of the divisor, if it differs."""
    others: tuple[str, ...] = (BEFORE,)
    """The other systems that are measured, if they are available."""
    is_on_page: bool = True
    """False if the manual has the figure in another row or table."""

    def loads(self, system: str) -> tuple[Load, ...]:
        """Return the loads in a system's cell."""
        if system not in (OWN, *self.others):
            return ()
        if self.base is not None and self.against == OWN:
            return self.load, self.base
        return (self.base if self.base is not None and system == self.against else self.load,)

    def result(self, medians: Mapping[tuple[str, Load], float]) -> dict[str, Any]:
        """Return the row's figures by system, and its ratio if both figures were measured."""
        figures = {
            system: [medians[system, load] for load in self.loads(system)]
            for system in (OWN, *self.others)
            if all((system, load) in medians for load in self.loads(system))
        }
        ratio = is_reached = None
        if OWN in figures and self.against in figures:
            ratio = figures[OWN][0] / figures[self.against][-1]
            is_reached = ratio >= self.target if self.unit == "/s" else ratio <= self.target
        return {
            "load": self.text,
            "unit": self.unit,
            "figures": figures,
            "ratio": ratio,
            "against": self.against,
            "target": f"{'at least' if self.unit == '/s' else 'at most'} {self.target:.3g}",
            "is_reached": is_reached,
            "is_on_page": self.is_on_page,
        }


def _waiter_rows(processes: int) -> Iterator[Row]:
    where = f"in {processes} clients" if processes else "on the leader"
    # No target refers to the earlier commit, and its clients would add over a minute.
    others = () if processes else (BEFORE,)
    for kind, text, waiters in (
        ("write", "write", "watchers"),
        ("job", "job", "workers"),
        ("hold", "lock hold", "waiters"),
    ):
        many, few = (WithWaiters(kind, count, processes) for count in (MANY, FEW))
        label = f"{text} with {MANY:,} / {FEW} {waiters} {where}"
        yield Row(label, "ms", many, 1.5, OWN, few, others)


def sections() -> dict[str, list[Row]]:
    """Return the rows by the names that ``--rows`` takes. The rows of a name share a cluster."""
    put, both = Calls("leader", "put", 500), ("etcd", "NATS")
    raw = {load.name: Proposals(load) for load in LOADS if load.clients != 64}

    def client(text: str, load: Calls, target: float, peers: tuple[str, ...] = both) -> Row:
        unit = "/s" if load.figure == "per_second" else "ms"
        return Row(f"asyncio client: {text}", unit, load, target, "etcd", others=(BEFORE, *peers))

    def many(operation: str) -> Calls:
        return Calls("asyncio", operation, 500)

    def delay(watcher: Literal["follower", "client"]) -> Row:
        text = f"write until a watcher sees it on a {watcher} / the leader"
        return Row(text, "ms", WatchDelay(watcher), 3, OWN, WatchDelay("leader"))

    return {
        "readme": [
            Row(
                "asyncio client: the README's command, 500 in flight",
                "/s",
                many("readme"),
                0.8,
                "etcd",
                many("put"),
                (BEFORE, "etcd"),
            ),
        ],
        "asyncio": [
            client("put, 500 in flight", many("put"), 1.7),
            client("get, 500 in flight", many("get"), 1.6),
            Row(
                "asyncio client: put of a strict class, 500 in flight",
                "/s",
                many("strict_put"),
                1,
                "etcd",
                many("put"),
                ("etcd",),
            ),
            client("64 uncontended locks", Calls("asyncio", "hold", 64), 1.3, ("etcd",)),
            client("one put at a time, p50", Calls("asyncio", "put", 1, "p50_ms"), 1),
            client("one get at a time, p50", Calls("asyncio", "get", 1, "p50_ms"), 1),
        ],
        "sequence": [
            Row(
                f"asyncio client: {name} in sequence",
                "/s",
                Calls("asyncio", name, 1),
                0.9,
                is_on_page=False,
            )
            for name in ("put", "get")
        ],
        "lease": [
            Row(
                "asyncio client: lease / linearizable reads, 500 in flight",
                "/s",
                many("lease_get"),
                0.8,
                OWN,
                many("store_get"),
            ),
        ],
        "records": [
            Row("asyncio client: command with a record, 500 in flight", "/s", many("record"), 1.5),
            Row(
                "asyncio client: command with a record, in a strict class",
                "/s",
                many("strict_record"),
                1.3,
            ),
        ],
        "transactions": [
            Row(
                f"transactions in one group, {PAIRS} in flight", "/s", Transactions("one_group"), 2
            ),
            Row(f"transactions in {PAIRS} disjoint pairs", "/s", Transactions("pairs"), 1.25),
        ],
        "leader": [
            Row("`Map.put` on the leader, 500 in flight", "/s", put, 0.9),
            Row("`Map.get` on the leader, 500 in flight", "/s", Calls("leader", "get", 500), 0.9),
            Row(
                f"keys by `put_many`, 20 calls of {BATCH_KEYS} in flight",
                "/s",
                Calls("leader", "put_many", 20),
                5,
                base=put,  # single puts
            ),
        ],
        "waiters": [*_waiter_rows(0)],
        "spread": [*_waiter_rows(PROCESSES)],
        "watch": [
            delay("follower"),
            delay("client"),
            Row("`Map.put` in sequence, without watchers", "/s", Calls("leader", "put", 1), 1),
        ],
        "snapshot": [Row(f"snapshot of a map with {KEYS:,} keys", "s", Snapshot(KEYS), 1.1)],
        "propose": [
            *(
                Row(f"raw `propose`, {name}", "/s", load, 0.9, is_on_page=False)
                for name, load in raw.items()
            ),
            Row(
                "`Map.put` on the leader / raw `propose`, 500 in flight",
                "/s",
                put,
                0.33,
                OWN,
                raw["500 in flight"],
                is_on_page=False,
            ),
        ],
    }

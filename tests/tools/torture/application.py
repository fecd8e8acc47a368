"""Runs what users run: ``trioraft serve`` nodes with named groups, and clients of all three kinds.

All workloads run at once, under faults and moves. Backups are taken meanwhile. Afterwards each is
restored, and must pass the same checks with the history that led to it.
"""

from __future__ import annotations

import itertools
import math
import random
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol, get_origin

import trio

import trioraft
from tests.tools.models.world import require

from .bank import Bank
from .clients import Backup, Client, now, run_asyncio, run_blocking, run_trio
from .counts import Counts, Tickets
from .database import Database
from .faults import Faults
from .locks import Locks
from .maps import Maps
from .queues import Queues, Route
from .servers import Servers, open_servers, run_command

NODES: Final = (1, 2, 3, 4)
RESTORED_NODES: Final = (7, 8)
BANK_CLIENTS: Final = 3
PAUSE_MAX: Final = 0.2
"""The longest pause between two actions of a caller, in seconds."""
BACKUP_SECONDS: Final = 180
"""One backup is taken for each such span of the run."""
SETTLE_SECONDS: Final = 180
"""The time limit for all calls to return after the faults, and then for each check."""
EXPECTED: Final = (
    "transactions that succeeded",
    "map writes by transaction",
    "increments",
    "lock grants",
    "lock grants by acquire",
    "lock leases renewed",
    *(f"jobs finished that came by {route.value}" for route in Route),
    "database results",
)
"""A run without one of these events has not tested its workload."""
EXPECTED_OF_FAULTS: Final = ("groups moved",)

Action = Callable[[Client, random.Random], Awaitable[None]]


class Workload(Protocol):
    groups: Mapping[str, Any]
    """The class of each named group."""
    actions: Sequence[Action]
    """On each client, one caller repeats each of them."""

    async def check(self, client: Client, backup: Backup | None) -> Counter[str]:
        """Compare the history with a cluster that has no faults, and that was restored from
        `backup` if there is one. Return how often notable events occurred.
        """


class Application:
    """One run."""

    def __init__(self, seconds: float, seed: int, folder: Path, *, has_faults: bool = True) -> None:
        self._seconds, self._folder, self._rng = seconds, folder, random.Random(seed)
        self._has_faults, self._bank = has_faults, Bank()
        self._workloads: list[Workload] = [
            self._bank,
            Maps(),
            Counts(),
            Tickets(),
            Locks(),
            Queues(),
            Database(),
        ]
        self._groups = {name: kind for w in self._workloads for name, kind in w.groups.items()}
        self._classes = {get_origin(kind) or kind for kind in self._groups.values()}
        self._backups: dict[Path, Backup] = {}
        self._stopping, self._totals = threading.Event(), Counter[str]()

    async def run(self) -> Counter[str]:
        """Return how often notable events occurred.

        Raises:
            PropertyViolation: a check failed. It may be in an exception group.
        """
        async with (
            open_servers(self._folder / "original", NODES, self._classes) as servers,
            trioraft.connect(**servers.client_options()) as ops,
        ):
            for name, kind in self._groups.items():
                await ops.create_group(name, kind)
            await self._bank.audit(ops)
            await self._run_load(servers, ops)
            self._totals += await self._check(ops, None)
        print("All workloads pass their checks", flush=True)
        for path, backup in self._backups.items():
            await self._restore(path, backup)
        return self._totals

    async def _run_load(self, servers: Servers, ops: trioraft.Cluster) -> None:
        faults, options = Faults(servers, self._fork(), self._stopping), servers.client_options()
        actions = [action for workload in self._workloads for action in workload.actions]
        async with trio.open_nursery() as load:
            for _ in range(BANK_CLIENTS):
                load.start_soon(self._bank.run_client, options, self._fork())
            for run in (run_trio, run_asyncio, run_blocking):
                programs = [partial(self._repeat, action, self._fork()) for action in actions]
                load.start_soon(run, options, programs)
            load.start_soon(self._watch)
            if self._has_faults:
                load.start_soon(faults.inject, ops)
            try:
                await self._take_backups(servers)
            finally:  # threads cannot be cancelled
                self._bank.is_stopping = True
                self._stopping.set()
            load.cancel_scope.relative_deadline = SETTLE_SECONDS
        require(not load.cancel_scope.cancel_called, "liveness", "a call did not return")
        self._totals += faults.totals

    def _fork(self) -> random.Random:
        return random.Random(self._rng.random())

    async def _repeat(self, action: Action, rng: random.Random, client: Client) -> None:
        while not self._stopping.is_set():
            await action(client, rng)
            await client.sleep(rng.uniform(0, PAUSE_MAX))

    async def _watch(self) -> None:
        """Report progress, and end the run at the first audit with a wrong total."""
        began = trio.current_time()
        while not self._stopping.is_set():
            seconds, audits = trio.current_time() - began, self._bank.check_audits()
            print(f"{seconds:5.0f} s  {now():9,} events, {audits:,} audits", flush=True)
            await trio.sleep(min(10, self._seconds / 4))

    async def _check(self, cluster: trioraft.Cluster, backup: Backup | None) -> Counter[str]:
        totals = Counter[str]()
        for workload in self._workloads:
            with trio.move_on_after(SETTLE_SECONDS) as scope:
                totals += await workload.check(Client(cluster), backup)
            require(not scope.cancelled_caught, "liveness", f"{[*workload.groups]} did not settle")
        return totals

    # --- backups ----------------------------------------------------------------------------------

    async def _take_backups(self, servers: Servers) -> None:
        """Take backups at even intervals, and return when the time of the run is over."""
        start, count = trio.current_time(), math.ceil(self._seconds / BACKUP_SECONDS)
        for number in range(count):
            await trio.sleep_until(start + (number + 0.5) * self._seconds / count)
            await self._back_up(servers, number)
        await trio.sleep_until(start + self._seconds)

    async def _back_up(self, servers: Servers, number: int) -> None:
        """Repeat the command until no fault makes it fail."""
        deadline = trio.current_time() + BACKUP_SECONDS
        for attempt in itertools.count():
            # A new file, because a resumed backup has groups from before `began`.
            path, began = self._folder / f"{number}-{attempt}.backup", now()
            address = servers.proxies.addresses[self._rng.choice(NODES)]
            outcome = await run_command("backup", address, path, "--cluster", servers.folder.name)
            if outcome.code == 0:
                self._backups[path] = Backup(began, now())
                return
            text = outcome.describe(["backup"])
            require(self._has_faults and "Traceback" not in outcome.stderr, "failure", text)
            require(trio.current_time() < deadline, "liveness", text)
            self._totals["backups that failed and were repeated"] += 1

    async def _restore(self, path: Path, backup: Backup) -> None:
        folder = self._folder / f"restored-{path.stem}"
        await trio.Path(folder).mkdir()
        into = [f"{each}={folder / f'data-{each}'}" for each in RESTORED_NODES]
        outcome = await run_command("restore", path, "--cluster", folder.name, "--into", *into)
        require(outcome.code == 0, "restore", outcome.describe(["restore"]))
        async with (
            open_servers(folder, RESTORED_NODES, self._classes) as servers,
            trioraft.connect(**servers.client_options()) as cluster,
        ):
            await self._check(cluster, backup)
        print(f"{path.name} restores, and passes the checks", flush=True)
        self._totals["backups restored"] += 1

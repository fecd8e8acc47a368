"""The workloads of `tests.tools.transactions` on real processes, with the same checks.

Nodes are killed, paused and partitioned, and groups move. Backups are taken meanwhile. Afterwards
each is restored, and must be a consistent cut of the history, with the same total.
"""

from __future__ import annotations

import math
import random
import signal
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Final

import attrs
import trio

import trioraft
from tests.tools.models.world import require
from tests.tools.transactions.account import OPENING_BALANCE, Account
from tests.tools.transactions.checks import Entry, Journals, check_audit, check_history, unfinished
from tests.tools.transactions.workload import Call, Workload

from .servers import Servers, open_servers, run_command

NODES: Final = (1, 2, 3, 4)
RESTORED_NODES: Final = (7, 8)
NAMES: Final = tuple(f"account-{number}" for number in range(6))
TOTAL: Final = OPENING_BALANCE * len(NAMES)
CLIENTS: Final = 3
CALLERS: Final = 3
"""Per client."""
BACKUP_SECONDS: Final = 180
"""One backup is taken for each such span of the run."""
SETTLE_SECONDS: Final = 120
"""The time limit for everything to finish after the faults."""


class Bank:
    """One run."""

    def __init__(self, seconds: float, seed: int, folder: Path) -> None:
        self._seconds, self._folder, self._rng = seconds, folder, random.Random(seed)
        self._workload, self._totals = Workload(NAMES), Counter[str]()
        self._backups: dict[Path, int] = {}
        """Each with the event of the history at which it began."""

    async def run(self) -> Counter[str]:
        """Return how often notable events occurred.

        Raises:
            PropertyViolation: a check failed. It may be in an exception group.
        """
        workload = self._workload
        async with open_servers(self._folder / "bank", NODES) as servers, servers.connect() as ops:
            for name in NAMES:
                await (await ops.create_group(name, Account)).audit("")
            async with trio.open_nursery() as load:
                for _ in range(CLIENTS):
                    load.start_soon(self._run_client, servers)
                load.start_soon(self._watch)
                load.start_soon(self._inject_node_faults, servers)
                load.start_soon(self._inject_partitions, servers)
                load.start_soon(self._move_groups, ops)
                await self._take_backups(servers)
                workload.is_stopping = True
                load.cancel_scope.deadline = trio.current_time() + SETTLE_SECONDS
            require(not load.cancel_scope.cancel_called, "liveness", "a call did not return")
            journals = await _come_to_rest(ops, workload)
        self._totals += workload.totals() + check_history(workload.calls, journals)
        print(f"The history is strictly serializable, and the total is {TOTAL}", flush=True)
        for path, began in self._backups.items():
            await self._restore(path, began)
        return self._totals

    async def _run_client(self, servers: Servers) -> None:
        async with servers.connect() as cluster, trio.open_nursery() as nursery:
            for _ in range(CALLERS):
                rng = random.Random(self._rng.random())
                nursery.start_soon(self._workload.run, cluster, rng, 0.05, 0.3)

    async def _watch(self) -> None:
        """Report progress, and end the run at the first audit with a wrong total."""
        began, calls = trio.current_time(), self._workload.calls
        while not self._workload.is_stopping:
            audits = sum(check_audit(call, len(NAMES)) for call in calls)
            seconds = trio.current_time() - began
            print(f"{seconds:5.0f} s  {len(calls):7,} calls, {audits:,} audits", flush=True)
            await trio.sleep(min(10, self._seconds / 4))

    # --- faults -----------------------------------------------------------------------------------

    async def _pause_and_continue(self, shortest: float, longest: float) -> bool:
        """Wait between two faults, and return whether the load is still running."""
        await trio.sleep(self._rng.uniform(shortest, longest))
        return not self._workload.is_stopping

    async def _inject_node_faults(self, servers: Servers) -> None:
        while await self._pause_and_continue(3, 10):
            fault = self._rng.choice(("kills",) * 4 + ("pauses",) * 3 + ("kills of all nodes",))
            self._totals[fault] += 1
            victims = NODES if fault == "kills of all nodes" else [self._rng.choice(NODES)]
            if fault == "pauses":
                servers.processes[victims[0]].send_signal(signal.SIGSTOP)
                await trio.sleep(self._rng.uniform(0.2, 5))
                servers.processes[victims[0]].send_signal(signal.SIGCONT)
                continue
            for node_id in victims:
                await servers.kill(node_id)
            await trio.sleep(self._rng.uniform(0, 3))
            for node_id in victims:
                await servers.start(node_id)

    async def _inject_partitions(self, servers: Servers) -> None:
        while await self._pause_and_continue(3, 10):
            one, other = self._rng.sample(NODES, 2)
            isolated = [pair for each in NODES for pair in ((one, each), (each, one))]
            pairs = self._rng.choice(([(one, other)], [(one, other), (other, one)], isolated))
            self._totals["partitions"] += 1
            for pair in {*pairs}:
                servers.proxies.ways[pair].cut()
            await trio.sleep(self._rng.uniform(0.3, 4))
            for pair in pairs:
                servers.proxies.ways[pair].heal()

    async def _move_groups(self, ops: trioraft.Cluster) -> None:
        while await self._pause_and_continue(5, 15):
            with suppress(trioraft.RaftError):  # a fault may make it fail
                drained = self._rng.choice(([], [self._rng.choice(NODES)]))
                moves = await ops.rebalance(without=drained)
                self._totals["moves planned"] += len(moves)

    # --- backups ----------------------------------------------------------------------------------

    async def _take_backups(self, servers: Servers) -> None:
        """Take backups at even intervals, and return when the time of the run is over."""
        start, count = trio.current_time(), math.ceil(self._seconds / BACKUP_SECONDS)
        for number in range(count):
            await trio.sleep_until(start + (number + 0.5) * self._seconds / count)
            await self._back_up(servers, self._folder / f"{number}.backup")
        await trio.sleep_until(start + self._seconds)

    async def _back_up(self, servers: Servers, path: Path) -> None:
        """Repeat the command until no fault makes it fail."""
        deadline = trio.current_time() + BACKUP_SECONDS
        while True:
            began, address = (
                self._workload.now(),
                servers.proxies.addresses[self._rng.choice(NODES)],
            )
            outcome = await run_command("backup", address, path, "--cluster", servers.folder.name)
            if outcome.code == 0:
                self._backups[path] = began
                return
            require(trio.current_time() < deadline, "liveness", outcome.describe(["backup"]))
            self._totals["backups that failed and were repeated"] += 1
            await trio.Path(path).unlink(missing_ok=True)

    async def _restore(self, path: Path, began: int) -> None:
        folder = self._folder / f"restored-{path.stem}"
        await trio.Path(folder).mkdir()
        into = [f"{each}={folder / f'data-{each}'}" for each in RESTORED_NODES]
        outcome = await run_command("restore", path, "--cluster", folder.name, "--into", *into)
        require(outcome.code == 0, "restore", outcome.describe(["restore"]))
        async with open_servers(folder, RESTORED_NODES) as servers, servers.connect() as cluster:
            journals = await _come_to_rest(cluster, Workload(NAMES))
        check_history([_as_of(call, began) for call in self._workload.calls], journals)
        writes = sum(map(len, journals.values()))
        print(f"{path.name} restores with {writes:,} writes, and the total is {TOTAL}", flush=True)
        self._totals["backups restored"] += 1


def _as_of(call: Call, event: int) -> Call:
    """A backup may or may not contain a call that had not ended when the backup began."""
    if call.ended < event or call.outcome == "no effect":
        return call
    return attrs.evolve(call, outcome="unknown", ended=math.inf, result=None)


async def _come_to_rest(cluster: trioraft.Cluster, workload: Workload) -> Journals:
    """Wait until no message or timer is pending, and return the journals as of one audit."""
    accounts = {name: cluster.open(name, Account) for name in NAMES}
    journals: dict[str, list[Entry]] = {name: [] for name in NAMES}
    pending = ["an audit"]
    with trio.move_on_after(SETTLE_SECONDS):
        while pending:
            await trio.sleep(1)
            if not check_audit(audit := await workload.audit(cluster), len(NAMES)):
                continue
            for (name, journal), (version, _) in zip(journals.items(), audit.result, strict=True):
                while len(journal) < version:
                    page = await accounts[name].entries(len(journal))
                    journal += [Entry(*each) for each in page[: version - len(journal)]]
            pending = unfinished(journals)
    require(not pending, "liveness", f"after {SETTLE_SECONDS} s, this is pending: {pending[:10]}")
    return journals

"""The workloads of `tests.tools.transactions` on real processes, with the same checks."""

from __future__ import annotations

import math
import random
from collections import Counter
from typing import Any, Final

import attrs
import trio

import trioraft
from tests.tools.models.world import require
from tests.tools.transactions.account import Account
from tests.tools.transactions.checks import Entry, Journals, check_audit, check_history, unfinished
from tests.tools.transactions.workload import Call, Workload

from .clients import Backup, Client, now

NAMES: Final = tuple(f"account-{number}" for number in range(6))
CALLERS: Final = 3
"""Per client."""
SETTLE_SECONDS: Final = 120
"""The time limit for messages and timers to finish after the faults."""


class Bank(Workload):
    """It needs Trio, so it has clients of its own and no `actions`."""

    actions = ()

    def __init__(self) -> None:
        super().__init__(NAMES)
        self.groups = dict.fromkeys(NAMES, Account)

    def now(self) -> int:
        return now()

    async def run_client(self, options: dict[str, Any], rng: random.Random) -> None:
        async with trioraft.connect(**options) as cluster, trio.open_nursery() as nursery:
            for _ in range(CALLERS):
                nursery.start_soon(self.run, cluster, random.Random(rng.random()), 0.05, 0.3)

    def check_audits(self) -> int:
        """Check the total of each audit so far, and return their number."""
        return sum(check_audit(call, len(NAMES)) for call in self.calls)

    async def check(self, client: Client, backup: Backup | None) -> Counter[str]:
        if backup is None:
            journals = await _come_to_rest(client.cluster, self)
            return self.totals() + check_history(self.calls, journals)
        journals = await _come_to_rest(client.cluster, Workload(NAMES))
        return check_history([_as_of(call, backup) for call in self.calls], journals)


def _as_of(call: Call, backup: Backup) -> Call:
    """Like `clients.as_of`, but later calls stay, because the checks find calls by position."""
    if call.ended < backup.began:
        return call
    outcome = "unknown" if call.began < backup.ended else "no effect"
    return attrs.evolve(call, outcome=outcome, ended=math.inf, result=None)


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

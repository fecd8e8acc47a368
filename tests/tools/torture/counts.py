"""Counters that all clients increment in bursts, which form batches."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Final

from tests.tools.models.world import require
from trioraft import Replicated, command, query
from trioraft.objects import Map

from .clients import Attempt, Backup, Client, as_of
from .servers import SKEW

NAME: Final = "counts"
TICKETS: Final = "tickets"
TTL: Final = SKEW / 2


class Counts:
    """A key whose ttl outlasts the run, unless a wrong clock expires it."""

    def __init__(self) -> None:
        self.groups = {NAME: Map}
        self.actions = (self._burst,)
        self._history: list[Attempt] = []

    async def _burst(self, client: Client, rng: random.Random) -> None:
        await client.at_once(rng.choice((1, 4, 12)), partial(self._increment, client, rng))

    async def _increment(self, client: Client, rng: random.Random) -> None:
        self._history.append(attempt := Attempt())
        await client.call(attempt, rng, partial(client.open(NAME, Map).increment, "hits", ttl=TTL))

    async def check(self, client: Client, backup: Backup | None) -> Counter[str]:
        counts = client.open(NAME, Map)
        left = await counts.remaining_ttl("hits")
        require(left is None or left <= TTL, "expiry", f"the key has {left} s left")
        return check_counts(as_of(self._history, backup), await counts.get("hits") or 0)


class Dispenser(Replicated, strict=True):
    def __init__(self) -> None:
        self.count = self.last = self.repeats = 0

    @command
    def take(self) -> int:
        self.repeats += self.context.index <= self.last
        self.count, self.last = self.count + 1, self.context.index
        return self.count

    @query
    def totals(self) -> tuple[int, int]:
        return self.count, self.repeats


class Tickets(Counts):
    """A strict group, whose batches share log entries."""

    def __init__(self) -> None:
        super().__init__()
        self.groups = {TICKETS: Dispenser}

    async def _increment(self, client: Client, rng: random.Random) -> None:
        self._history.append(attempt := Attempt())
        await client.call(attempt, rng, client.open(TICKETS, Dispenser).take)

    async def check(self, client: Client, backup: Backup | None) -> Counter[str]:
        dispenser = client.open(TICKETS, Dispenser)
        await dispenser.take()  # after a restore, too, its number must be the highest
        total, repeats = await dispenser.totals()
        require(not repeats, "call numbers", f"{repeats} calls did not get a higher number")
        saved = Counter({"log entries saved by batches": total - await dispenser.wait_change(0)})
        return check_counts(as_of(self._history, backup), total - 1) + saved


def check_counts(history: Sequence[Attempt], total: int) -> Counter[str]:
    done = sorted((each for each in history if each.outcome == "done"), key=lambda a: a.result)
    highest, latest = 0, -1.0
    for each in done:
        require(each.result > highest, "exactly once", f"{each} repeats a sum")
        require(each.ended > latest, "linearizability", f"{each} counts a later call")
        highest, latest = each.result, max(latest, each.began)
    possible = sum(each.outcome != "no effect" for each in history)
    text = f"the total is {total}, and should be from {highest} to {possible}"
    require(highest <= total <= possible, "exactly once", text)
    return Counter({"increments": len(done)})

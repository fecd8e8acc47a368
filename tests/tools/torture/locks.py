"""A lock that guards a resource outside the cluster, which checks fencing tokens."""

from __future__ import annotations

import math
import random
import threading
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Final

import attrs

from tests.tools.models.world import require
from tests.tools.transactions.workload import NO_EFFECT
from trioraft import OutcomeUnknownError
from trioraft.objects import AcquireTimeoutError, LeaseLostError, Lock

from .clients import Backup, Client

NAME: Final = "lock"
TTL: Final = 3.0
"""Short, so that faults make holders lose their leases."""


@attrs.define
class Hold:
    """A grant, as its holder saw it. Times are in seconds."""

    token: int
    called: float
    entered: float
    left: float = math.inf
    was_rejected: bool = False
    """Whether the resource had seen a higher token."""
    was_intact: bool = False
    """Whether the block ended without an error, which means that its lease had lasted."""
    is_handle: bool = False


class Resource:
    def __init__(self) -> None:
        self._highest, self._mutex = 0, threading.Lock()

    def use(self, hold: Hold) -> None:
        with self._mutex:
            hold.was_rejected |= hold.token < self._highest
            self._highest = max(self._highest, hold.token)


class Locks:
    def __init__(self) -> None:
        self.groups = {NAME: Lock}
        self.actions = (self._contend,)
        self._holds: list[Hold] = []
        self._resource = Resource()

    async def _contend(self, client: Client, rng: random.Random) -> None:
        seconds = rng.choice((0.0, 0.1, 0.3) * 5 + (2 * TTL,))
        with suppress(AcquireTimeoutError, LeaseLostError, OutcomeUnknownError, *NO_EFFECT):
            use = rng.choice((self._hold, self._acquire))
            await use(client, rng.choice((0, 0.5, None, None)), seconds)

    async def _acquire(self, client: Client, patience: float | None, seconds: float) -> None:
        called = time.monotonic()
        lease = await client.open(NAME, Lock).acquire(ttl=TTL, timeout=patience)
        self._holds.append(hold := Hold(lease.token, called, time.monotonic(), is_handle=True))
        await self._use(client, hold, seconds)
        hold.was_intact = not lease.is_lost
        was_held = await lease.release()
        require(hold.was_intact or not was_held, "lost leases", f"{hold} came back")

    async def _use(self, client: Client, hold: Hold, seconds: float) -> None:
        try:
            self._resource.use(hold)
            await client.sleep(seconds)
            self._resource.use(hold)
        finally:
            hold.left = time.monotonic()

    async def _hold(self, client: Client, patience: float | None, seconds: float) -> None:
        called = time.monotonic()
        async with client.open(NAME, Lock).hold(ttl=TTL, timeout=patience) as token:
            self._holds.append(hold := Hold(token, called, time.monotonic()))
            await self._use(client, hold, seconds)
        hold.was_intact = True

    async def check(self, client: Client, backup: Backup | None) -> Counter[str]:
        """The lock must become free. A restored cluster guards the same resource, so its token must
        also exceed those that were issued after its backup.
        """
        count = len(self._holds)
        while len(self._holds) == count:
            with suppress(LeaseLostError):
                await self._hold(client, None, 0.0)
        return check_holds(self._holds)


def check_holds(holds: Sequence[Hold]) -> Counter[str]:
    by_token = sorted(holds, key=lambda hold: hold.token)
    for hold, later in pairwise(by_token):
        require(hold.token < later.token, "rising tokens", f"{hold} and {later} share a token")
        require(hold.called < later.entered, "rising tokens", f"{hold} follows {later}")
        free = hold.left if hold.was_intact else min(hold.left, hold.called + TTL)
        require(free <= later.entered, "mutual exclusion", f"{later} overlaps {hold}")
    for hold in holds:
        text = f"the resource rejected {hold}, whose lease had lasted"
        require(not (hold.was_rejected and hold.was_intact), "fencing", text)
    return Counter(
        {
            "lock grants": len(holds),
            "lock grants by acquire": sum(hold.is_handle for hold in holds),
            "lock leases renewed": sum(h.was_intact and h.left > h.entered + TTL for h in holds),
            "lock leases lost": sum(not hold.was_intact for hold in holds),
            "lock holders fenced off": sum(hold.was_rejected for hold in holds),
        }
    )

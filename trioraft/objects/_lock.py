"""`Lock`, `Semaphore` and `Election`.

**Leases** expire unless renewed, so a crashed holder blocks the others only temporarily. A
partitioned holder is not told that its lease has expired, so it tracks the deadline itself:

- Durations are measured on each process's monotonic clock. Wall clocks are not used, and neither is
  log time, which can jump when the leader changes.
- The holder counts from when it *sent* a renewal. Others see the renewal later, so their timers
  expire later.

**State.** The three classes share one state machine. Each name has a number of *slots* (``places``
in the API): one for a lock or an election, several for a semaphore. Each occupied slot has a
record, whose *stamp* is the log index of the command that last wrote it, and so is unique.

**Mutual exclusion** holds as long as the processes get CPU time:

1. A holder cancels its block when `ttl` has passed since it sent the last successful renewal
   (`keep_lease`).
2. A waiter that has seen the same stamp for 1.25 * `ttl` requests the slot and names that stamp.
   The command evicts the holder only if the stamp is unchanged.

The renewal was sent before its stamp became visible, so the holder's deadline comes first, even if
the clock rates differ by 20 %.

**Failures**

- A lost response: the command is retried and applied once, like any other.
- A caller is cancelled while acquiring: it may already own the slot, so it releases it, using the
  random key that it sent with the request.
- A release fails: the slot stays occupied until a waiter evicts it.
- Holders crash, and nobody requests their names again: the records remain. At `NAMES_MAX` names,
  waiters evict the least recently renewed ones, by rule 2.
"""

from __future__ import annotations

import math
import os
import platform
import random
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

import trio

from .._errors import (
    OutcomeUnknownError,
    check_seconds,
    check_whole,
)
from ..replicated import Replicated, checked, command, query
from ._leases import (
    GRACE,
    LEASE_MAX,
    LEASE_MIN,
    ChangeWaiter,
    check_holder_key,
    check_lease,
    check_text,
    keep_lease,
    release_lease,
)

NAMES_MAX: Final = 10_000
"""The maximum number of names held at once. Each holder sends renewals, and a group applies tens of
thousands of commands per second at best. NB: commands depend on this value, so changing it requires
new versions of them.
"""

PLACES_MAX: Final = 1_000
_EVICTION_FACTOR: Final = 1.25
"""How long a waiter must see the same stamp before evicting, as a multiple of the holder's `ttl`.
"""

_KEYS: Final = random.SystemRandom()


class Grant(NamedTuple):
    """A slot that a process holds."""

    token: int
    """A fencing token, greater than that of every earlier holder. The protected resource must
    reject tokens lower than the highest it has seen.
    """
    place: int
    """The slot number, from 0. Concurrent holders of a semaphore have different slots. Compare
    tokens only within one slot.
    """


class Holder(NamedTuple):
    """The record of an occupied slot. The state stores it as a plain tuple."""

    token: int
    owner: str
    key: int
    """A random id, chosen by the caller."""
    ttl: float
    stamp: int


class _Places(Replicated):
    """The state machine behind `Lock`, `Semaphore` and `Election`: names with slots."""

    def __init__(self, places: int) -> None:
        check_whole("places", places, 1, PLACES_MAX)
        self._places = places
        self._taken: dict[str, dict[int, tuple[Any, ...]]] = {}
        """Holders by name and slot. The least recently renewed name comes first."""

    @checked(
        name=partial(check_text, "a name"),
        owner=partial(check_text, "an owner"),
        key=check_holder_key,
        ttl=check_lease,
    )
    @command
    def _take(
        self, name: str, owner: str, key: int, ttl: float, overdue: list[tuple[str, int, int]]
    ) -> tuple[int, int] | None:
        """Acquire a slot, and return the token and slot number, or None if all are occupied.

        Args:
            overdue: the name, slot and stamp of holders to evict.
        """
        for other, at, stamp in overdue:
            holder = self._taken.get(other, {}).get(at)
            if holder is not None and Holder(*holder).stamp == stamp:
                self._free(other, at)
        holders = self._taken.get(name, {})
        if len(holders) == self._places or (not holders and len(self._taken) >= NAMES_MAX):
            return None
        token = self.context.index
        place = next(place for place in range(self._places) if place not in holders)
        self._write(name, place, Holder(token, owner, key, ttl, stamp=token))
        return token, place

    @command
    def _renew(self, name: str, key: int) -> bool:
        """Renew the slot that `key` holds. Return False if it holds none."""
        place = self._place_of(name, key)
        if place is None:
            return False
        holder = Holder(*self._taken[name][place])
        self._write(name, place, holder._replace(stamp=self.context.index))
        return True

    @command
    def _leave(self, name: str, key: int) -> None:
        """Release the slot that `key` holds, if any."""
        place = self._place_of(name, key)
        if place is not None:
            self._free(name, place)

    def _place_of(self, name: str, key: int) -> int | None:
        holders = self._taken.get(name, {})
        return next((place for place, one in holders.items() if Holder(*one).key == key), None)

    def _write(self, name: str, place: int, holder: Holder) -> None:
        holders = self._taken.pop(name, {})
        holders[place] = tuple(holder)
        self._taken[name] = holders  # moves the name to the end

    def _free(self, name: str, place: int) -> None:
        del self._taken[name][place]
        if not self._taken[name]:
            del self._taken[name]

    @query
    def _in_the_way(self, name: str) -> list[tuple[str, int, int, float]]:
        """Return the name, slot, stamp and `ttl` of the holders that block an acquisition; one of
        them must go. The list is empty if a slot is free.
        """
        names = [name]
        if name not in self._taken and len(self._taken) >= NAMES_MAX:
            names = list(islice(self._taken, PLACES_MAX // self._places))
        elif len(self._taken.get(name, {})) < self._places:
            return []
        return [
            (each, place, holder.stamp, holder.ttl)
            for each in names
            for place, holder in ((at, Holder(*one)) for at, one in self._taken[each].items())
        ]

    @query
    def holders(self, name: str = "") -> dict[int, str]:
        """Return the owners that hold a name, by token. A crashed holder is listed until another
        process takes its slot.
        """
        holders = [Holder(*each) for each in self._taken.get(name, {}).values()]
        return {holder.token: holder.owner for holder in holders}

    @asynccontextmanager
    async def _hold(self, name: str, ttl: float, owner: str) -> AsyncIterator[Grant]:
        """Hold a slot while the block runs."""
        check_text("a name", name)
        check_text("an owner", owner)
        check_seconds("ttl", ttl, LEASE_MIN, LEASE_MAX)
        key = _KEYS.getrandbits(63)
        owner = owner or f"{platform.node()}:{os.getpid()}"
        sent, grant = await self._wait_for_place(name, owner, key, ttl)
        release_timeout = GRACE
        try:
            renew = partial(self._renew, name, key)
            async with keep_lease(f"{type(self).__name__} {name!r}", ttl, sent, renew):
                yield grant
            release_timeout = ttl
        finally:
            await release_lease(partial(self._leave, name, key), release_timeout)  # noqa: ASYNC102  # shielded

    async def _wait_for_place(
        self, name: str, owner: str, key: int, ttl: float
    ) -> tuple[float, Grant]:
        """Acquire a slot. Return when the request that took or renewed it was sent, and the
        grant.
        """
        changes, seen = ChangeWaiter(self), dict[int, float]()
        overdue: list[tuple[str, int, int]] = []
        while True:
            try:
                sent = trio.current_time()
                taken = await self._take(name, owner, key, ttl, overdue)
                while taken is not None:
                    if trio.current_time() < sent + ttl / 2:
                        return sent, Grant(*taken)
                    # The response was slow, so renew the lease before relying on it.
                    sent = trio.current_time()
                    if not await self._renew(name, key):
                        taken = None
            except (trio.Cancelled, OutcomeUnknownError):
                await release_lease(partial(self._leave, name, key), ttl)  # noqa: ASYNC102  # shielded
                raise
            overdue = await self._wait_for_room(name, changes, seen)

    async def _wait_for_room(
        self, name: str, changes: ChangeWaiter, seen: dict[int, float]
    ) -> list[tuple[str, int, int]]:
        """Wait until a slot may be free or holders are overdue, and return the overdue ones.

        Args:
            seen: when this caller first saw each stamp, on Trio's clock.
        """
        until = math.inf
        while True:
            await changes.wait(until)
            in_the_way = await self._in_the_way(name)
            # NB: start the timer after the response, when the stamp is certainly in the log.
            now = trio.current_time()
            since = {stamp: seen.get(stamp, now) for _, _, stamp, _ in in_the_way}
            seen.clear()
            seen.update(since)
            ends = [since[stamp] + _EVICTION_FACTOR * ttl for _, _, stamp, ttl in in_the_way]
            until = min(ends, default=now)
            if until <= now:
                return [
                    (other, place, stamp)
                    for end, (other, place, stamp, _) in zip(ends, in_the_way, strict=True)
                    if end <= now
                ]


class Lock(_Places):
    """Named distributed locks. A lock has one holder at a time, and is freed if that crashes.

    .. code-block:: python

        async with lock.hold("printer") as token:
            await printer.write(token, text)  # must reject tokens older than the newest seen

    One object provides any number of locks, of which 10,000 can be held at once. `Semaphore`
    describes the guarantees.
    """

    def __init__(self) -> None:
        super().__init__(places=1)

    @asynccontextmanager
    async def hold(
        self, name: str = "", *, ttl: float = 10.0, owner: str = ""
    ) -> AsyncIterator[int]:
        """Acquire the lock, hold it while the block runs, and yield its fencing token.

        See `Semaphore.hold` for arguments, errors and cancellation.
        """
        async with self._hold(name, ttl, owner) as grant:
            yield grant.token


class Semaphore(_Places):
    """Named distributed semaphores. Each name has a fixed number of slots.

    **While the block runs**, its lease is renewed three times per `ttl`. If no renewal succeeds for
    `ttl`, the block is cancelled and `LeaseLostError` is raised. Another process can take the slot
    a quarter of `ttl` later, so cleanup must finish within that time. Clocks need not be
    synchronized, but drift reduces the margin, to zero if their rates differ by 20 %.

    **A paused process cannot be cancelled**, and neither can a thread or code without `await`. It
    may continue after another process has taken the slot, so the protected resource must check the
    fencing token.

    Waiters are served in no particular order. Locks are not reentrant: a process that acquires a
    lock it already holds waits for itself.
    """

    def __init__(self, places: int) -> None:
        """
        Args:
            places: the number of slots per name, up to 1,000. Must be equal on all nodes.
        """
        super().__init__(places)

    def hold(
        self, name: str = "", *, ttl: float = 10.0, owner: str = ""
    ) -> AbstractAsyncContextManager[Grant]:
        """Acquire a slot, and hold it while the block runs. On exit, wait up to `ttl` for the
        release to commit.

        Args:
            name: up to 256 characters.
            ttl: the lease duration, from 1 to 86,400 seconds. Electing a new leader takes about 3
                s, so a lease much shorter than the default is lost whenever a node fails.
            owner: the label that `holders` returns. Defaults to the host name and process id.

        Raises:
            LeaseLostError: the lease could not be renewed, so the block was cancelled or finished
                too late.
            ConfigError: an argument is out of range.
            RaftError: as for any command.

        *Cancellation:* releases the slot. If the group does not respond within a second, the lease
        expires as if this process had crashed.
        """
        return self._hold(name, ttl, owner)


class Election(_Places):
    """Leader election for application tasks: each named task runs in one process at a time, and
    fails over to another.

    .. code-block:: python

        while True:
            with contextlib.suppress(LeaseLostError):
                async with election.lead("reports") as term:
                    await send_reports(term.token)

    It has the guarantees of a `Semaphore` with one slot.
    """

    def __init__(self) -> None:
        super().__init__(places=1)

    def lead(
        self, name: str = "", *, ttl: float = 10.0, owner: str = ""
    ) -> AbstractAsyncContextManager[Grant]:
        """Wait to become the leader, and stay the leader while the block runs.

        See `Semaphore.hold` for arguments, errors and cancellation.
        """
        return self._hold(name, ttl, owner)

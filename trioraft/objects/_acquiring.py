"""The caller's side of a lock, semaphore or election: acquiring, holding and releasing a slot."""

from __future__ import annotations

import math
import os
import platform
import random
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from itertools import islice
from typing import Any, Final, Literal, NamedTuple

import trio

from .._errors import OutcomeUnknownError, RaftError, check_seconds
from .._tasks import current_caller
from ._leases import (
    GRACE,
    LEASE_MAX,
    LEASE_MIN,
    ChangeWaiter,
    check_text,
    keep_lease,
    release_lease,
)
from ._lines import LINE_LEVEL
from ._places import EVICTION_FACTOR, _Places

_ATTEMPT_SECONDS: Final = 2.0
"""How long the group has to respond, however short the caller's timeout is."""

_BATCH_MAX: Final = 1000
"""The maximum number of keys in one command."""

_KEYS: Final = random.SystemRandom()


class AcquireTimeoutError(RaftError, TimeoutError):
    """A lock, semaphore slot or leadership was not acquired within `timeout`."""


class ReentryError(RuntimeError, TimeoutError):
    """A task or thread asked for a lock that it already holds. It is also a `TimeoutError`, because
    only a timeout around the call could have ended the wait.
    """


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


class _Callers:
    """The callers of one object in this process that hold or want the same name."""

    __slots__ = ("__weakref__", "answered", "held", "leaving", "sending", "waiting")

    def __init__(self) -> None:
        self.held: Final[dict[int, object]] = {}
        """The task or thread of each holder, by key."""
        self.waiting: Final[set[int]] = set()
        self.leaving: Final[set[int]] = set()
        self.answered = 0
        """The last roll call that was answered for all that are `waiting`."""
        self.sending: Final = trio.Lock()
        """Held while a batch is in flight, so that the next one can gather."""


_CALLERS: Final = weakref.WeakValueDictionary[tuple[int, str], _Callers]()
"""By the id of the object, and name. An entry lasts only while a `_Request` refers to both."""


@asynccontextmanager
async def hold_slot(
    places: _Places, name: str, ttl: float, owner: str, timeout: float | None
) -> AsyncIterator[Grant]:
    """Hold a slot while the block runs."""
    check_text("a name", name)
    check_text("an owner", owner)
    check_seconds("ttl", ttl, LEASE_MIN, LEASE_MAX)
    if timeout is not None:
        check_seconds("timeout", timeout, 0, math.inf)
    request = _Request(places, name, owner or f"{platform.node()}:{os.getpid()}", ttl)
    key, held, caller = request.key, request.callers.held, current_caller()
    own = [*held.values()].count(caller)
    if own and timeout in (None, math.inf) and own >= await places._trioraft_capacity():
        await trio.lowlevel.checkpoint()
        raise ReentryError(
            f"this task or thread already holds {request.what}, and would wait for itself forever:"
            " locks are not reentrant, so pass the token to the inner code instead"
        )
    sent, grant = await request.acquire(timeout)
    held[key], release_timeout = caller, GRACE
    try:
        async with keep_lease(request.what, ttl, sent, partial(places._renew, name, key)):
            yield grant
        release_timeout = ttl
    finally:
        del held[key]
        await release_lease(partial(places._leave, name, key), release_timeout)  # noqa: ASYNC102  # shielded


class _Request:
    """One caller's request for a slot."""

    def __init__(self, places: _Places, name: str, owner: str, ttl: float) -> None:
        self._places, self._name, self._owner, self._ttl = places, name, owner, ttl
        self.key: Final = _KEYS.getrandbits(63)
        self.what: Final = f"{type(places).__name__} {name!r}"
        callers = _CALLERS.get((id(places), name))
        self.callers: Final = callers or _CALLERS.setdefault((id(places), name), _Callers())
        self._deadline = math.inf
        self._joins = True
        self._has_response = False

    async def acquire(self, seconds: float | None) -> tuple[float, Grant]:
        """Acquire a slot within `seconds`. Return when its lease began, and the grant."""
        if seconds is None:
            taken = await self._acquire()
        else:
            self._deadline, self._joins, taken = trio.current_time() + seconds, seconds > 0, None
            with trio.move_on_after(max(seconds, _ATTEMPT_SECONDS)):
                taken = await self._acquire()
        if taken is not None:
            return taken
        reason = "others hold it or are ahead in line"
        if not self._has_response:
            reason = (
                "the group did not respond, so check that it has a leader, and that no transaction"
                " has locked it"
            )
        raise AcquireTimeoutError(f"{self.what} was not acquired within {seconds:g} s: {reason}")

    async def _acquire(self) -> tuple[float, Grant] | None:
        """Return None at the deadline."""
        calls = self._places._trioraft
        if calls.level < LINE_LEVEL:  # a new client or replica does not know the level yet
            group = calls.check("hold")
            group.loop_guard.check(f"{type(self._places).__name__}.hold")
            await group.retry(group.read_barrier)
        if calls.level < LINE_LEVEL:
            taken = await self._wait_unordered(until_level=LINE_LEVEL)
            if taken is not None or calls.level < LINE_LEVEL:
                return taken
        self.callers.waiting.add(self.key)
        try:
            outcome = await self._wait_in_line()
        except (trio.Cancelled, RaftError):
            await release_lease(self._withdraw, GRACE)  # noqa: ASYNC102  # shielded
            raise
        finally:
            self.callers.waiting.discard(self.key)
        if outcome is False:
            return await self._wait_unordered(until_level=math.inf)
        if outcome is None and self._joins:
            await release_lease(self._withdraw, GRACE)
        return outcome

    async def _secure(self, sent: float, taken: tuple[int, int]) -> tuple[float, Grant] | None:
        """Renew a new lease before relying on it if the response was slow. None: it is lost."""
        while trio.current_time() >= sent + self._ttl / 2:
            sent = trio.current_time()
            if not await self._places._renew(self._name, self.key):
                return None
        return sent, Grant(*taken)

    # --- with a ticket ----------------------------------------------------------------------------

    async def _wait_in_line(self) -> tuple[float, Grant] | Literal[False] | None:
        """Return None at the deadline, and False if the object has no room for this caller."""
        places, actions = self._places, None
        # Even the shortest timeout allows one check, because the holder may be overdue.
        waits = self._deadline == math.inf
        while True:
            sent = trio.current_time()
            taken = await places._trioraft_acquire(
                self._name, self._owner, self.key, self._ttl, self._joins, actions
            )
            self._has_response = True
            if taken is False:
                return False
            if taken is not True and (secured := await self._secure(sent, taken)):
                return secured
            actions = None if waits else await self._next_actions(waits=False)
            waits = True
            if actions is None and trio.current_time() < self._deadline:
                with trio.move_on_at(self._deadline):
                    actions = await self._next_actions(waits=True)
            if actions is None:
                return None

    async def _next_actions(self, *, waits: bool) -> dict[str, Any] | None:
        """Answer roll calls until there is a reason to send a command."""
        places, callers = self._places, self.callers
        while isinstance(turn := await places._trioraft_turn(self._name, self.key, waits), int):
            async with callers.sending:
                if callers.answered != turn:
                    keys = sorted(callers.waiting)
                    for start in range(0, len(keys), _BATCH_MAX):
                        await places._trioraft_answer(self._name, keys[start : start + _BATCH_MAX])
                    callers.answered = turn
        return turn

    async def _withdraw(self) -> None:
        """Give up this caller's ticket or slot, in one command with others that do the same."""
        leaving = self.callers.leaving
        leaving.add(self.key)
        try:
            async with self.callers.sending:
                if self.key in leaving:
                    keys = sorted({self.key, *islice(leaving, _BATCH_MAX - 1)})
                    await self._places._trioraft_withdraw(self._name, keys)
                    leaving.difference_update(keys)
        finally:
            leaving.discard(self.key)

    # --- without a ticket -------------------------------------------------------------------------

    async def _wait_unordered(self, until_level: float) -> tuple[float, Grant] | None:
        """Compete for a slot at each change. Return None at the deadline, or once the group has
        reached `until_level`.
        """
        places, name = self._places, self._name
        changes, seen = ChangeWaiter(places), dict[int, float]()
        overdue: list[tuple[str, int, int]] | None = []
        checks = 0
        while overdue is not None:
            try:
                sent = trio.current_time()
                taken = await places._take(name, self._owner, self.key, self._ttl, overdue)
                self._has_response = True
                if taken is not None and (secured := await self._secure(sent, taken)):
                    return secured
            except (trio.Cancelled, OutcomeUnknownError):
                await release_lease(partial(places._leave, name, self.key), self._ttl)  # noqa: ASYNC102  # shielded
                raise
            overdue, until = None, math.inf
            while overdue is None and places._trioraft.level < until_level:
                if checks and trio.current_time() >= self._deadline:
                    return None
                await changes.wait(min(until, self._deadline) if checks else math.inf)
                checks += 1
                overdue, until = await self._find_overdue(seen)
        return None

    async def _find_overdue(
        self, seen: dict[int, float]
    ) -> tuple[list[tuple[str, int, int]] | None, float]:
        """Return the holders to evict, or None if an attempt would fail; and when the first holder
        becomes overdue.

        Args:
            seen: when this caller first saw each stamp, on Trio's clock.
        """
        in_the_way = await self._places._in_the_way(self._name)
        # NB: start the timer after the response, when the stamp is certainly in the log.
        now = trio.current_time()
        since = {stamp: seen.get(stamp, now) for _, _, stamp, _ in in_the_way}
        seen.clear()
        seen.update(since)
        ends = [since[stamp] + EVICTION_FACTOR * ttl for _, _, stamp, ttl in in_the_way]
        overdue = [each[:3] for end, each in zip(ends, in_the_way, strict=True) if end <= now]
        until = min(ends, default=now)
        return overdue if until <= now else None, until

"""The caller's side of a lock, semaphore or election: acquiring, holding and releasing a slot."""

from __future__ import annotations

import logging
import math
import os
import platform
import random
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

import trio

from .._errors import OutcomeUnknownError, RaftError, check_seconds, explain
from .._features import LINE_LEVEL, REVOKE_LEVEL
from .._tasks import current_caller
from ._leases import (
    ATTEMPT_SECONDS,
    GRACE,
    LEASE_MAX,
    LEASE_MIN,
    NO_RESPONSE,
    ChangeWaiter,
    LeaseLostError,
    check_text,
    keep_lease,
    release_lease,
)
from ._places import EVICTION_FACTOR, _Places

logger = logging.getLogger("trioraft.client")

_BATCH_MAX: Final = 1000
"""The maximum number of keys in one command."""

_KEYS: Final = random.SystemRandom()


class AcquireTimeoutError(RaftError, TimeoutError):
    """A lock, semaphore slot or leadership was not acquired within `timeout`. The cause is in the
    subclass: `LockTakenError` or `LockUnreachableError`.
    """


class LockTakenError(AcquireTimeoutError):
    """Others held the name or were ahead in line, and the group still responded at the timeout."""


class LockUnreachableError(AcquireTimeoutError):
    """The group did not respond at the timeout, so it is unknown whether anyone holds the name."""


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


class Lease:
    """A lock, semaphore slot or leadership from `Lock.acquire`. Any task may release it, and in
    blocking code any thread.

    It is renewed in the background, even if you drop this object, until its client closes or its
    replica stops. It then counts as lost, and expires as if this process had crashed.
    """

    def __init__(
        self,
        start_soon: Callable[[Callable[[], Awaitable[None]]], bool],
        request: _Request,
        sent: float,
        grant: Grant,
    ) -> None:
        self._request, self._grant = request, grant
        self._now: Final = trio.lowlevel.current_clock().current_time  # works in any thread
        self._until = sent + request.ttl
        """When it counts as lost. Infinite once it was given up in time."""
        self._process: Final = os.getpid()
        self._is_given_up, self._has_ended = trio.Event(), trio.Event()
        self._is_released = False
        if not start_soon(partial(self._run, sent)):
            self._until = -math.inf
            self._has_ended.set()

    def __repr__(self) -> str:
        return f"<Lease of {self._request.what}, token {self.token}>"

    @property
    def token(self) -> int:
        """The fencing token; see `Grant.token`."""
        return self._grant.token

    @property
    def place(self) -> int:
        """The slot number; see `Grant.place`."""
        return self._grant.place

    @property
    def is_lost(self) -> bool:
        """Whether the lease has ended other than by `release`, so that the work must stop. It sends
        no request, so it shows a `Lock.revoke` only after the next renewal. True in a forked child.
        """
        return self._now() >= self._until or os.getpid() != self._process

    async def release(self) -> bool:
        """Release the lease. Return False if it was lost, revoked or released before.

        Waits up to `ttl` for the release to commit, and otherwise lets the lease expire.

        *Cancellation:* waits up to a second more, and the release continues in the background.
        """
        self._request.check_loop("release")
        is_first, self._is_released = not self._is_released, True
        self._give_up()
        await release_lease(self._has_ended.wait, self._request.ttl)
        return is_first and not self.is_lost

    if not TYPE_CHECKING:  # type checkers should report the mistake too

        async def __aenter__(self) -> None:
            await self.release()  # the caller may have no reference to release it with
            raise TypeError(
                "the result of acquire() is not a context manager, and was released: for a block,"
                " call hold(), or lead() on an election"
            )

        async def __aexit__(self, *_: object) -> None:
            """Python looks this up before it calls `__aenter__`."""

    def _give_up(self) -> None:
        """Start the release."""
        if not self.is_lost:
            self._until = math.inf
        self._is_given_up.set()

    async def _renew(self) -> bool:
        sent = self._now()
        if not await self._request.renew() or self.is_lost:  # a loss that was visible is final
            return False
        self._until = max(self._until, sent + self._request.ttl)
        return True

    async def _run(self, sent: float) -> None:
        request = self._request
        try:
            try:
                async with keep_lease(request.what, request.ttl, sent, self._renew):
                    await self._is_given_up.wait()
            except Exception as error:  # noqa: BLE001  # it would end the client or the replica
                self._until = -math.inf
                logger.warning("%s", explain(error).replace(" before the block finished", ""))
            if not await request.release(GRACE if self.is_lost else request.ttl):
                self._until = -math.inf
        finally:
            # NB: a closing client releases nothing, because the holder may still be at work.
            if not self._is_given_up.is_set():
                self._until = -math.inf
            self._has_ended.set()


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


def _checked_request(
    places: _Places, name: str, ttl: float, owner: str, timeout: float | None
) -> _Request:
    check_text("a name", name)
    check_text("an owner", owner)
    check_seconds("ttl", ttl, LEASE_MIN, LEASE_MAX)
    if timeout is not None:
        check_seconds("timeout", timeout, 0, math.inf)
    return _Request(places, name, owner or f"{platform.node()}:{os.getpid()}", ttl)


async def acquire_slot(
    places: _Places,
    name: str,
    ttl: float,
    owner: str,
    timeout: float | None,  # noqa: ASYNC109, RUF100  # as for `hold`
) -> Lease:
    """Acquire a slot, and start its renewals."""
    request = _checked_request(places, name, ttl, owner, timeout)
    group = places._trioraft.check("acquire")
    return Lease(group.start_soon, request, *await request.acquire(timeout))


@asynccontextmanager
async def hold_slot(
    places: _Places, name: str, ttl: float, owner: str, timeout: float | None
) -> AsyncIterator[Grant]:
    """Hold a slot while the block runs."""
    request = _checked_request(places, name, ttl, owner, timeout)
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
        async with keep_lease(request.what, ttl, sent, request.renew):
            yield grant
        release_timeout = ttl
    finally:
        del held[key]
        was_held = await request.release(release_timeout)  # noqa: ASYNC102  # shielded
    if not was_held:
        raise LeaseLostError(f"{request.what} was lost before the block finished: it was revoked")


class _Request:
    """One caller's request for a slot."""

    def __init__(self, places: _Places, name: str, owner: str, ttl: float) -> None:
        self._places, self._name, self._owner, self.ttl = places, name, owner, ttl
        self.key: Final = _KEYS.getrandbits(63)
        self.what: Final = f"{type(places).__name__} {name!r}"
        callers = _CALLERS.get((id(places), name))
        self.callers: Final = callers or _CALLERS.setdefault((id(places), name), _Callers())
        self._deadline = math.inf
        self._joins = True
        self._was_refused = False
        self._is_reachable: bool | None = None
        """Whether the group responded when the wait ended. None: it has not been asked."""

    def check_loop(self, method: str) -> None:
        """Raise `RuntimeError` unless the caller is on the object's event loop."""
        self._places._trioraft.check(method).loop_guard.check(method)

    async def acquire(self, seconds: float | None) -> tuple[float, Grant]:
        """Acquire a slot within `seconds`. Return when its lease began, and the grant."""
        if seconds is None:
            taken = await self._acquire()
        else:
            self._deadline, self._joins, taken = trio.current_time() + seconds, seconds > 0, None
            with trio.move_on_after(max(seconds, ATTEMPT_SECONDS)):
                taken = await self._acquire()
        if taken is not None:
            return taken
        # An outage may have begun during the wait, so an earlier refusal proves nothing.
        if self._was_refused and self._is_reachable is None:
            with trio.move_on_after(GRACE), suppress(RaftError):
                await self._places._in_the_way(self._name)
                self._is_reachable = True
        text = f"{self.what} was not acquired within {seconds:g} s"
        if self._was_refused and self._is_reachable:
            raise LockTakenError(f"{text}: others hold it or are ahead in line")
        raise LockUnreachableError(f"{text}: {NO_RESPONSE}")

    async def renew(self) -> bool:
        """Renew the slot. Return False if this caller holds none."""
        return await self._places._renew(self._name, self.key)

    async def release(self, seconds: float) -> bool:
        """Release the slot, like `release_lease`. Return False if the group reports it as lost."""
        places, was_held = self._places, True

        async def leave() -> None:
            nonlocal was_held
            if places._trioraft.state.level >= REVOKE_LEVEL:
                was_held = await places._trioraft_leave(self._name, self.key)
            else:
                await places._leave(self._name, self.key)

        await release_lease(leave, seconds)
        return was_held

    async def _acquire(self) -> tuple[float, Grant] | None:
        """Return None at the deadline."""
        calls = self._places._trioraft
        if calls.state.level < LINE_LEVEL:  # a new client or replica does not know the level yet
            group = calls.check("hold")
            group.loop_guard.check(f"{type(self._places).__name__}.hold")
            await group.retry(group.read_barrier)
        if calls.state.level < LINE_LEVEL:
            taken = await self._wait_unordered(until_level=LINE_LEVEL)
            if taken is not None or calls.state.level < LINE_LEVEL:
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
        else:
            self._is_reachable = True
        return outcome

    async def _secure(self, sent: float, taken: tuple[int, int]) -> tuple[float, Grant] | None:
        """Renew a new lease before relying on it if the response was slow. None: it is lost."""
        while trio.current_time() >= sent + self.ttl / 2:
            sent = trio.current_time()
            if not await self.renew():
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
                self._name, self._owner, self.key, self.ttl, self._joins, actions
            )
            self._was_refused = isinstance(taken, bool)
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
        self._is_reachable = False
        try:
            async with self.callers.sending:
                if self.key in leaving:
                    keys = sorted({self.key, *islice(leaving, _BATCH_MAX - 1)})
                    await self._places._trioraft_withdraw(self._name, keys)
                    leaving.difference_update(keys)
            self._is_reachable = True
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
                taken = await places._take(name, self._owner, self.key, self.ttl, overdue)
                self._was_refused = taken is None
                if taken is not None and (secured := await self._secure(sent, taken)):
                    return secured
            except (trio.Cancelled, OutcomeUnknownError):
                await release_lease(partial(places._leave, name, self.key), self.ttl)  # noqa: ASYNC102  # shielded
                raise
            overdue, until = None, math.inf
            while overdue is None and places._trioraft.state.level < until_level:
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

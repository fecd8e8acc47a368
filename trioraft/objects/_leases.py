"""Leases, which `Queue` and the locks share.

A lease expires unless renewed, so a crashed holder blocks the others only temporarily. A
partitioned holder is not told that its lease has expired, so it tracks the deadline itself. It
counts on its monotonic clock from when it *sent* a renewal. Others see the renewal later, so their
timers expire later.
"""

from __future__ import annotations

import math
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import trio

from .._errors import ConfigError, RaftError, check_seconds, check_whole, explain, repr_of
from .._tasks import beside
from ..replicated import Replicated

LEASE_MIN: Final = 1.0
LEASE_MAX: Final = 86_400.0
"""The range of a lease duration, in seconds."""

TEXT_MAX: Final = 256
"""The maximum length of a name, in characters."""

_RENEWALS: Final = 3
"""Renewals per lease duration, so two may fail."""

_RETRIES: Final = 10
"""After an error, a renewal is retried after the lease duration divided by this."""

GRACE: Final = 1.0
"""Seconds that a caller spends on a release after it was cancelled or lost its lease."""

ATTEMPT_SECONDS: Final = 2.0
"""How long the group has to respond, however short the caller's timeout is."""

NO_RESPONSE: Final = (
    "the group did not respond, so check that it has a leader, and that no transaction has locked"
    " it"
)

_JITTER_MAX: Final = 0.1
"""The maximum jitter, in seconds, before a waiter checks again."""

_QUIET: Final = 1.0
"""Seconds without a change after which the jitter is reset."""

_RANDOM: Final = random.Random()


class LeaseLostError(RaftError):
    """A lease expired before the work finished. Another process may now be doing the same work."""


def check_text(name: str, value: Any) -> None:
    """Validate a short string argument.

    Raises:
        ConfigError: it is not a string, or is too long.
    """
    if type(value) is not str or len(value) > TEXT_MAX:
        raise ConfigError(
            f"{name} must be a text of up to {TEXT_MAX} characters, not {repr_of(value)[:TEXT_MAX]}"
        )


def check_holder_key(key: Any) -> None:
    """Raise `ConfigError` unless this is a valid holder key."""
    check_whole("key", key, 0, 2**63 - 1)


def check_lease(seconds: Any) -> None:
    """Raise `ConfigError` unless this is a valid lease duration."""
    check_seconds("a lease", seconds, LEASE_MIN, LEASE_MAX)


@asynccontextmanager
async def keep_lease(
    what: str, seconds: float, sent: float, renew: Callable[[], Awaitable[object]]
) -> AsyncIterator[None]:
    """Renew a lease while the block runs, and cancel the block as soon as it may have expired.

    Args:
        what: describes the leased resource in the error message.
        sent: when the request that acquired the lease was sent, on Trio's clock.
        renew: returns False or raises `LeaseLostError` if the lease is lost.

    Raises:
        LeaseLostError: the block was cancelled, or finished after the lease may have expired.
    """
    scope = trio.CancelScope(deadline=sent + seconds)
    silence = reason = f"no renewal succeeded for {seconds:g} s"

    async def keep() -> None:
        nonlocal reason
        due = sent + seconds / _RENEWALS
        while True:
            await trio.sleep_until(due)
            asked = trio.current_time()
            try:
                is_renewed = await renew() is not False
            except LeaseLostError:
                is_renewed = False
            except RaftError as error:
                reason = explain(error)
                due = trio.current_time() + seconds / _RETRIES
                continue
            if not is_renewed:
                reason = (
                    "it was not renewed in time, and was given to another process, or it was"
                    " revoked or removed"
                )
                scope.cancel()
                return
            reason = silence
            scope.deadline, due = asked + seconds, asked + seconds / _RENEWALS

    is_certain = False
    async with beside(keep):
        with scope:
            yield
            is_certain = not scope.cancel_called
    if not is_certain:
        raise LeaseLostError(f"{what} was lost before the block finished: {reason}")


class ChangeWaiter:
    """Wakes a waiter when the object changes, with jitter.

    Many callers may wait for the same resource, and each attempt is itself a change. Under
    contention, the jitter grows, so that most waiters find the resource taken and propose nothing.
    """

    def __init__(self, machine: Replicated) -> None:
        self._machine = machine
        self._index = 0
        self._jitter = 0.0

    async def wait(self, until: float = math.inf) -> None:
        """Wait for a change since the last call, or until `until` on Trio's clock. The first call
        returns immediately, because the caller may have missed an earlier change.
        """
        began = trio.current_time()
        with trio.move_on_at(until):
            self._index = await self._machine.wait_change(self._index)
            if trio.current_time() > began + _QUIET:
                self._jitter = 0.0
            await trio.sleep(_RANDOM.uniform(0, self._jitter))
            self._jitter = min(2 * self._jitter + 0.001, _JITTER_MAX)


async def release_lease(call: Callable[[], Awaitable[object]], release_timeout: float) -> None:
    """Release a lease with an idempotent call. Give up after `release_timeout` seconds, or after
    one second if cancelled, and let the lease expire.
    """
    try:
        with trio.move_on_after(release_timeout), suppress(RaftError):
            await call()
    except trio.Cancelled:
        with trio.move_on_after(GRACE, shield=True), suppress(RaftError):
            await call()
        raise

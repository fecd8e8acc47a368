"""`Lock`, `Semaphore` and `Election`. `_places` has their state machine and its safety argument."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from .._features import LINE_LEVEL
from ..replicated import of_library, query
from ._acquiring import Grant, Lease, acquire_slot, hold_slot
from ._places import PLACES_MAX, _Places


class _Acquirable(_Places):
    """What the three types offer to callers that cannot use a block."""

    _trioraft_added = ("acquire",)

    async def acquire(
        self,
        name: str = "",
        *,
        ttl: float = 10.0,
        owner: str = "",
        timeout: float | None = None,  # noqa: ASYNC109, RUF100  # as for `hold`
    ) -> Lease:
        """Acquire a name, and return a `Lease` that is renewed until you release it.

        See `Semaphore.hold` for arguments, errors and cancellation. A lease belongs to no task or
        thread, so nothing is cancelled if it is lost, and a second call waits for its release
        instead of raising `ReentryError`.
        """
        return await acquire_slot(self, name, ttl, owner, timeout)


class Lock(_Acquirable):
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
        self, name: str = "", *, ttl: float = 10.0, owner: str = "", timeout: float | None = None
    ) -> AsyncIterator[int]:
        """Acquire the lock, hold it while the block runs, and yield its fencing token.

        See `Semaphore.hold` for arguments, errors and cancellation.
        """
        async with hold_slot(self, name, ttl, owner, timeout) as grant:
            yield grant.token


class Semaphore(_Acquirable):
    """Named distributed semaphores. Each name has a fixed number of slots.

    **While the block runs**, its lease is renewed three times per `ttl`. If no renewal succeeds for
    `ttl`, the block is cancelled and `LeaseLostError` is raised. Another process can take the slot
    a quarter of `ttl` later, so cleanup must finish within that time. Clocks need not be
    synchronized, but drift reduces the margin, to zero if their rates differ by 20 %.

    **A paused process cannot be cancelled**, and neither can a thread or code without `await`. It
    may continue after another process has taken the slot, so the protected resource must check the
    fencing token.

    **Waiters are served first come, first served**, in the order in which the group logs their
    requests. A waiter that has crashed or cannot reach the group loses its place when it holds up
    the line. Any number of those delay the others by at most 1.25 * `ttl` in total.
    """

    _trioraft_has_settings = True  # so a new group takes a snapshot at once

    def __init__(self, places: int) -> None:
        """
        Args:
            places: the number of slots per name, up to 1,000. Must be equal on all nodes, and
                applies only to a new group.
        """
        super().__init__(places)

    async def _trioraft_capacity(self) -> int:
        if "_places" in vars(self):
            return self._places
        # A client's object has no state, and a group below this level cannot be asked.
        return (
            await self._trioraft_places()
            if self._trioraft.state.level >= LINE_LEVEL
            else PLACES_MAX
        )

    @of_library(LINE_LEVEL, is_operation=False)
    @query
    def _trioraft_places(self) -> int:
        return self._places

    @asynccontextmanager
    async def hold(
        self, name: str = "", *, ttl: float = 10.0, owner: str = "", timeout: float | None = None
    ) -> AsyncIterator[Grant]:
        """Acquire a slot, and hold it while the block runs. On exit, wait up to `ttl` for the
        release to commit.

        Args:
            name: up to 256 characters.
            ttl: the lease duration, from 1 to 86,400 seconds. Electing a new leader takes about 3
                s, so a lease much shorter than the default is lost whenever a node fails.
            owner: the label that `holders` returns. Defaults to the host name and process id.
            timeout: the longest wait for a slot, in seconds; it does not limit the block. 0 makes
                one attempt, and does not join the line. None waits indefinitely. A group that does
                not respond, for example because it has no leader, is given at least 2 s. Leaving
                the line takes up to 1 s more.

        Raises:
            LockTakenError: `timeout` has expired while others held the name or were ahead in line.
            LockUnreachableError: `timeout` has expired, and the group did not respond.
            ReentryError: there is no `timeout`, and the calling task or thread already holds all
                slots of this name through this object. Locks are not reentrant.
            LeaseLostError: the lease was revoked or could not be renewed, so the block was
                cancelled or finished too late.
            ConfigError: an argument is out of range.
            RaftError: as for any command.

        *Cancellation:* leaves the line, or releases the slot. If the group does not respond within
        a second, the effect is as if this process had crashed.
        """
        async with hold_slot(self, name, ttl, owner, timeout) as grant:
            yield grant


class Election(_Acquirable):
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

    @asynccontextmanager
    async def lead(
        self, name: str = "", *, ttl: float = 10.0, owner: str = "", timeout: float | None = None
    ) -> AsyncIterator[Grant]:
        """Wait to become the leader, and stay the leader while the block runs.

        See `Semaphore.hold` for arguments, errors and cancellation.
        """
        async with hold_slot(self, name, ttl, owner, timeout) as grant:
            yield grant

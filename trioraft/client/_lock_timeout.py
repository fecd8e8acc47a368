"""Applies a client's `patience` to calls that wait for an object which a transaction has locked.

A long wait is not a fault if the line keeps moving, or if a query waits for its own condition. So
only the time behind one and the same lock counts. The client finds it out by asking its node which
transaction has the lock, and compares no clocks.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import trio

from .._errors import RaftError
from .._types import GroupId
from ..replicated.exchange import Stall
from ._locate import locate
from ._placed import is_named
from ._pool import ConnectionPool

_PATIENCE_MIN: Final = 1.0
"""Even a client that never waits for a leader gives a healthy transaction this many seconds."""

_CHECK_INTERVAL: Final = 1.0
_SHARED_SECONDS: Final = 0.1
"""Calls of one object share a response of the node for this long."""

_STALL_SECONDS: Final = 5.0
"""For a call in line, locks that last this long add up: a line that only moves when transactions
time out is not healthy.
"""


class _Lock(NamedTuple):
    key: int
    coordinator: GroupId
    awaited: GroupId


class LockProbe:
    """Finds out which transaction has locked one object, for all calls that wait for it."""

    def __init__(
        self, pool: ConnectionPool, describe: Callable[[], Awaitable[dict[str, Any]]]
    ) -> None:
        """
        Args:
            describe: returns a node's description of the object.
        """
        self._pool, self._describe = pool, describe
        self._asking, self._asked_at = trio.Lock(), -math.inf
        self._lock: _Lock | None = None
        self._is_known = False
        self._names: dict[GroupId, str] = {}

    async def read(self, group_id: GroupId) -> tuple[bool, _Lock | None]:
        """Return whether the node has responded, and the lock. Older nodes never report one."""
        async with self._asking:
            if trio.current_time() >= self._asked_at + _SHARED_SECONDS:
                is_known = False
                with trio.move_on_after(self._pool.reach_timeout), suppress(RaftError):
                    self._adopt(group_id, (await self._describe()).get("lock"))
                    is_known = True
                self._is_known, self._asked_at = is_known, trio.current_time()
        return self._is_known, self._lock

    def _adopt(self, group_id: GroupId, row: dict[str, Any] | None) -> None:
        before = self._lock
        self._lock = lock = None if row is None else _Lock(*(row[name] for name in _Lock._fields))
        if lock is None or lock == before:
            return
        wanted = {group_id, lock.awaited}
        self._names = {id: name for id, name in self._names.items() if id in wanted}
        for id in filter(is_named, wanted - self._names.keys()):
            # In the background, because the directory may be unavailable too.
            self._pool.start_soon(partial(self._look_up, id))

    async def _look_up(self, group_id: GroupId) -> None:
        with suppress(RaftError):  # a restricted client does not learn the names of other groups
            if (group := await locate(self._pool, group_id)) is not None:
                self._names[group_id] = group.name

    def label(self, group_id: GroupId) -> str:
        """Return the name of a group for a message if it is known, and otherwise its id."""
        return repr(self._names[group_id]) if group_id in self._names else str(group_id)


class ClientLockTimeout:
    """Implements `LockTimeout` for one call."""

    def __init__(
        self,
        probe: LockProbe,
        group_id: GroupId,
        name: str | None,
        patience: float,
        *,
        is_in_line: bool,
    ) -> None:
        self._probe, self._group_id, self._is_in_line = probe, group_id, is_in_line
        self._name, self._patience = name, max(patience, _PATIENCE_MIN)
        self._lock: _Lock | None = None
        self._since = trio.current_time()
        """When `_lock` was first seen. The first check stands for the start of the wait."""
        self._held: float | None = None
        """For how long `_lock` has been seen, or None before the first check."""
        self._stalled = 0.0
        """The time behind earlier locks that counts."""
        self.due = self._since + min(self._patience / 4, _CHECK_INTERVAL)

    async def check(self) -> Stall | None:
        """See `LockTimeout.check`."""
        is_known, lock = await self._probe.read(self._group_id)
        now, interval = trio.current_time(), self._patience / 4
        # A query that waits for its own condition may do so for days, so it checks less often.
        self.due = now + (min(interval, _CHECK_INTERVAL) if self._is_in_line else interval)
        if not is_known:  # the call itself reports a group that is unreachable
            self._held = self._held or 0.0
            return None
        if self._held is not None and (lock and lock.key) != (self._lock and self._lock.key):
            if self._is_in_line and self._held >= _STALL_SECONDS:
                self._stalled += self._held
            self._since = now
        self._lock, self._held = lock, 0.0 if lock is None else now - self._since
        if lock is None:
            return None
        earlier = self._stalled if self._held >= _STALL_SECONDS else 0.0
        if now < (deadline := self._since + self._patience - earlier):
            self.due = min(self.due, deadline)
            return None
        return self._stall(lock, earlier + self._held)

    def _stall(self, lock: _Lock, seconds: float) -> Stall:
        own = self._probe.label(self._group_id) if self._name is None else repr(self._name)
        awaited = self._probe.label(lock.awaited)
        advice = f"Check group {awaited} with `trioraft explain {lock.awaited}`"
        if lock.awaited == lock.coordinator:
            what = f"the decision of its coordinator, group {awaited}"
            advice += ", and run `trioraft in-doubt` if it is lost for good"
        else:
            what = f"the vote of group {awaited}"
        cause = (
            f"group {own} has been locked for {seconds:.1f} s, and transaction {lock.key:016x},"
            f" which has the lock, waits for {what}"
        )
        return Stall(cause, advice)

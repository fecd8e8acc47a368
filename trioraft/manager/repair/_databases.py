"""Runs the integrity checks of this node's databases, and remembers their results.

A database is checked when its replica has stopped with an error, when a read suggests corruption,
and when a peer is about to give up its own copy. A check never stops a replica: one that may be the
last keeps serving what it can.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import attrs
import trio

from ..._errors import StorageError, explain
from ..._types import GroupId
from ...objects import ReplicatedDatabase
from .._hosting import Hosting

_log = logging.getLogger("trioraft.node")

_AT_ONCE: Final = 2

_RETRY_SECONDS: Final = 60.0
_REST_SECONDS_MIN: Final = 1.0
_REST_FACTOR: Final = 20
"""A check is followed by a pause this many times as long, because queries can provoke checks."""

_VALID_TIMEOUTS: Final = 16
"""For how many election timeouts after that pause peers get the same result. They poll sooner."""


@attrs.frozen
class _Result:
    machine: weakref.ref[ReplicatedDatabase]
    path: Path
    rests_until: float
    corruption: StorageError | None
    is_sound: bool
    """False also if the check could not be completed."""


class DatabaseChecks:
    """The integrity checks of one node. `on_corrupt` is called for each that finds corruption."""

    def __init__(self, hosting: Hosting, on_corrupt: Callable[[GroupId], None]) -> None:
        self._hosting, self._on_corrupt = hosting, on_corrupt
        self._results = dict[GroupId, _Result]()
        self._due, self._running = set[GroupId](), set[GroupId]()
        self._nursery: trio.Nursery | None = None
        self._limiter = trio.CapacityLimiter(_AT_ONCE)

    def _machine(self, group_id: GroupId) -> ReplicatedDatabase | None:
        group = self._hosting.opened.get(group_id)
        machine = None if group is None else group.machine
        return machine if isinstance(machine, ReplicatedDatabase) else None

    def _result(self, group_id: GroupId) -> _Result | None:
        """Return the last result, unless the replica or its file has been replaced since."""
        result, machine = self._results.get(group_id), self._machine(group_id)
        if result is None or machine is None or result.machine() is not machine:
            return None
        return result if result.path == machine.database_path else None

    def corruption(self, group_id: GroupId) -> StorageError | None:
        result = self._result(group_id)
        return None if result is None else result.corruption

    def is_pending(self, group_id: GroupId) -> bool:
        return group_id in self._due or group_id in self._running

    def request(self, group_id: GroupId) -> None:
        """Check a group's database soon, if it has one that is not known to be corrupt."""
        if self._machine(group_id) is not None and self.corruption(group_id) is None:
            self._due.add(group_id)
            self._start_due()

    def is_sound(self, group_id: GroupId, election_timeout: float) -> bool | None:
        """Return the result of a recent check. Without one, start it and return None."""
        if self._machine(group_id) is None:
            return False
        if (result := self._result(group_id)) is not None:
            valid_until = result.rests_until + _VALID_TIMEOUTS * election_timeout
            if result.corruption is not None or trio.current_time() < valid_until:
                return result.is_sound
        if group_id not in self._running:
            self.request(group_id)
        return None

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the requested checks during the block."""
        async with trio.open_nursery() as self._nursery:
            try:
                self._start_due()
                yield
            finally:
                self._nursery = None

    def _start_due(self) -> None:
        if self._nursery is not None:
            for group_id in sorted(self._due - self._running):
                self._running.add(group_id)
                self._nursery.start_soon(self._check_when_due, group_id, name="check database")

    async def _check_when_due(self, group_id: GroupId) -> None:
        if (last := self._result(group_id)) is not None:
            await trio.sleep_until(last.rests_until)
        async with self._limiter:
            self._due.discard(group_id)
            machine = self._machine(group_id)
            if machine is not None and self.corruption(group_id) is None:
                result = await _check(group_id, machine)
                self._results = {
                    each: r for each, r in self._results.items() if r.machine() is not None
                }
                self._results[group_id] = result
                is_undecided = not result.is_sound and result.corruption is None
                if is_undecided and self._hosting.failure_of(group_id) is not None:
                    self._due.add(group_id)  # a stopped replica raises no further alarm
        self._running.discard(group_id)
        self._start_due()
        if self.corruption(group_id) is not None:
            self._on_corrupt(group_id)


async def _check(group_id: GroupId, machine: ReplicatedDatabase) -> _Result:
    path, begun, rest = machine.database_path, trio.current_time(), _REST_SECONDS_MIN
    try:
        corruption = await machine._trioraft_find_corruption()
        is_sound = corruption is None
    except Exception as error:  # noqa: BLE001  # user code or the disk; the groups continue
        _log.warning("the database of group %d cannot be checked: %s", group_id, explain(error))
        corruption, is_sound, rest = None, False, _RETRY_SECONDS
    now = trio.current_time()
    rests_until = now + max(rest, _REST_FACTOR * (now - begun))
    return _Result(weakref.ref(machine), path, rests_until, corruption, is_sound)

"""The interface between a replicated object and its replica on this node."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Protocol, TypeVar, cast

from .._errors import (
    BusyError,
    CommandFailedError,
    NotLeaderError,
    OutcomeUnknownError,
    ProposalDroppedError,
)
from .._types import GroupId, Index, NodeId
from ..core import GroupConfig
from ..sessions import LoopGuard, Session, encode_open
from ._driver import Driver
from ._host import pause
from ._object import HostedObject, hosted_object
from ._parking import ROUND_SECONDS, Attempt, Parking
from ._requests import ReadLevel

T = TypeVar("T")
logger = logging.getLogger("trioraft.node")

QUIET: Final = "trioraft_quiet"


class ReadableGroup(Protocol):
    """What `LocalGroup` needs of `RaftGroup`."""

    async def read(self, query: Any, *, level: ReadLevel) -> Any: ...
    async def wait_applied(self, index: Index) -> Index: ...


class LocalGroup:
    """Implements `ObjectGroup` for a local replica, as `RemoteGroup` does for a client."""

    __slots__ = ("_driver", "_group", "_object", "loop_guard")

    def __init__(self, group: ReadableGroup, driver: Driver, guard: LoopGuard) -> None:
        self._group, self._driver = group, driver
        # Any other state machine ignores its `LocalGroup`.
        self._object = cast(HostedObject, hosted_object(driver.machine))
        self.loop_guard: Final = guard

    @property
    def id(self) -> GroupId:
        return self._driver.id

    @property
    def config(self) -> GroupConfig:
        return self._driver.config

    @property
    def is_locked(self) -> bool:
        """Whether a transaction has locked this replica's object."""
        return self._object.lock()[0] is not None

    async def locate(self, *, is_fresh: bool) -> None:
        """Do nothing: a replica knows its own group."""

    def query(self, question: list[Any], level: ReadLevel) -> Awaitable[Any]:
        """See `ObjectGroup.query`."""
        retries = self._driver.retries
        if level == "linearizable":
            return retries.retry(partial(retries.query_once, question))
        if level == "stale":
            return self._read_stale(question)
        return retries.read(partial(self._group.read, question, level=level))

    async def _read_stale(self, question: list[Any]) -> Any:
        return (await self._group.read(question, level="stale")).value

    async def read_barrier(self) -> Index:
        """See `Requests.wait_barrier`."""
        self.loop_guard.check()
        return await self._driver.requests.wait_barrier()

    async def wait_applied(self, index: Index) -> Index:
        return await self._group.wait_applied(index)

    def log_end(self) -> tuple[int, Index] | None:
        """Return the term and index of the last log entry, if it is from the current leader."""
        core = self._driver.core
        last = core.log.last
        is_current = self._driver.leadership.believed is not None and last.term == core.term
        return (last.term, last.index) if is_current else None

    def parking(self) -> Parking:
        """Return the replica's parked queries, and start recording notifications for them."""
        applier = self._driver.applier
        if applier.parking is None:
            applier.parking = self._object.parking = Parking()
        return applier.parking

    async def wait(self, question: list[Any], level: ReadLevel) -> bytes | None:
        """See `ObjectGroup.wait`."""
        try:
            if level != "stale":
                await self.read_barrier()  # without `retry`, which counts towards `calls_max`
            attempt = await self.wait_here(question)
        except (NotLeaderError, BusyError, OutcomeUnknownError, ProposalDroppedError):
            if self._driver.core.is_removed:
                raise
            return None
        return None if attempt is None else attempt.answer

    async def wait_here(self, question: list[Any]) -> Attempt | None:
        """Run one round of a waiting query on this replica. Return None if it has no leader.

        A query of the library may have an argument named `QUIET`. After each sleep, it is set to
        the mark of the last notification before any that concerned the query.

        Raises:
            NotLeaderError: this replica was removed from the group, or has diverged.
        """
        driver, (name, arguments) = self._driver, question

        async def run(quiet: int | None) -> Attempt:
            is_marked = quiet is not None and QUIET in arguments
            asked = [name, {**arguments, QUIET: quiet}] if is_marked else question
            read = await self._group.read(asked, level="stale")
            condition = self._object.condition_of(read.value)
            if condition is not None:
                driver.request_commit()  # for entries that arrived while nothing was parked
            return Attempt(read.value, read.applied_index, condition)

        parking = self.parking()
        attempt = await parking.wait(
            run,
            lambda: driver.applier.applied_index,
            lambda: driver.leadership.believed is not None and not driver.core.is_removed,
            # Random, so that queries which began together are not renewed together.
            ROUND_SECONDS * driver.host.random.uniform(0.5, 1),
        )
        if attempt is None and driver.core.is_removed:
            await pause(driver.host)
            text = f"node {driver.host.node_id} was removed from group {self.id}"
            raise NotLeaderError(None, f"{text}: wait on a member, or through a client")
        if attempt is None or not attempt.is_overdue or QUIET in arguments:
            return attempt
        if not self._object.met_lock(attempt.answer):
            self._report_overdue(driver.machine._trioraft_code("query", question))
        return attempt

    def _report_overdue(self, method: str) -> None:
        overdue = self.parking().overdue
        if method not in overdue:
            overdue[method] = (
                f"{method} had a result, but was not woken: call self.context.notify() with its"
                " topic in each command that can end the wait"
            )
            logger.warning("group %d: %s", self.id, overdue[method])

    def lock_timeout(self, *, is_in_line: bool) -> None:
        """Return None: a member waits for a lock as it does for a leader, without a limit."""

    async def retry(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Retry the read `attempt` until it succeeds, however long the group has no leader."""
        return await self._driver.retries.read(attempt)

    def start_soon(self, task: Callable[[], Awaitable[None]]) -> bool:
        """See `ObjectGroup.start_soon`."""
        if self._driver.leadership.has_stopped:
            return False
        self._driver.start_soon(task, name="task of a caller")
        return True

    def begin_session(self) -> Session:
        """Return a session that is opened by its first command."""
        driver = self._driver
        opening = encode_open(driver.config.sessions_max)
        return Session(
            0,
            1,
            encode=driver.encode,
            retries=driver.retries,
            opening=opening,
            batch_bytes=self._own_batch_bytes,
        )

    def _own_batch_bytes(self) -> int:
        """Like `Requests.batch_bytes`, but a leader does not collect calls that it would split."""
        is_split_here = self._driver.is_leader and not self._object.state.is_strict
        return 0 if is_split_here else self._driver.requests.batch_bytes()

    async def code_versions(self) -> dict[NodeId, int | None]:
        """Return the newest class version that each member's code supports, or None if unknown."""
        self.loop_guard.check()
        return await self._driver.code_versions()

    def time(self) -> float:
        """Return the `ApplyContext.time` that this node would assign to a command now."""
        return self._driver.core.next_time(self._driver.host.now()) / 1000

    def log_failure(self, failure: CommandFailedError, error: Exception) -> None:
        """Log the traceback of a failed command. Thread-safe.

        The command fails the same way on every replica, so only the leader logs it.
        """
        if self._driver.is_leader:
            self._driver.host.announcer.log_failure(
                f"{failure.method} {failure.class_name}", str(failure), error
            )

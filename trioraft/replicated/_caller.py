"""The caller's side of a replicated object: from a method call to the group, and back.

`ObjectCaller` picks the body for the version in use, has its `Negotiator` check the call, and sends
it to the `ObjectGroup`. Commands go through a session, so they are applied exactly once.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

import trio

from .._errors import (
    CommandFailedError,
    EntryTooLargeError,
    QueryFailedError,
    SessionExpiredError,
    VersionError,
    WireError,
)
from .._features import EXCHANGE_LEVEL, FINISHED_LEVEL
from .._types import GroupId, Index, NodeId
from ..group import LONG_BYTES, in_thread, is_long
from ..sessions import LoopGuard, Session
from ._checking import needs_exchange
from ._large import are_large, encode_if_large, pack_anywhere
from ._methods import (
    UPGRADE,
    Call,
    Command,
    Query,
    has_typed,
)
from ._negotiation import Negotiator
from ._results import Outcome, is_unknown, is_waiting, lock_in, open_answer, version_of
from ._strict import keeps_changes
from ._waiting import Rounds
from .exchange import Handover, LockTimeout, read_after, run_in_line

if TYPE_CHECKING:
    from ..group import ReadLevel
    from ._calls import Calls
    from ._replicated import Replicated

R = TypeVar("R")


class ObjectGroup(Protocol):
    """What an object needs from its group, whether that is a local replica or a client's proxy."""

    @property
    def id(self) -> GroupId: ...

    @property
    def loop_guard(self) -> LoopGuard: ...

    def begin_session(self) -> Session: ...

    def start_soon(self, task: Callable[[], Awaitable[None]]) -> bool:
        """Run a task, which must not raise, until the client closes or the replica stops. Return
        False if that has happened already.
        """

    async def locate(self, *, is_fresh: bool) -> None:
        """Learn the group's `id`. If `is_fresh`, ask a node even if the group is known."""

    async def retry(self, attempt: Callable[[], Awaitable[R]]) -> R: ...

    def query(self, question: list[Any], level: ReadLevel) -> Awaitable[Any]:
        """Return a query's outcome, with retries. A member's ``stale`` one needs no leader."""

    async def read_barrier(self) -> Index:
        """See `Requests.wait_barrier`. Also refreshes the object's version and feature level."""

    async def wait_applied(self, index: Index) -> Index: ...

    async def wait(self, question: list[Any], level: ReadLevel) -> bytes | None:
        """Run one round of a waiting query on one replica, and return its last encoded outcome.
        Return None if that replica cannot serve it, for example because it has no leader.
        """

    def lock_timeout(self, *, is_in_line: bool) -> LockTimeout | None:
        """Start the timeout of a call that waits for a lock. None: it waits without a limit."""

    async def code_versions(self) -> dict[NodeId, int | None]:
        """Return the newest version that each member's code supports, or None if unknown."""

    def time(self) -> float:
        """Return the local wall-clock time, on the scale of `ApplyContext.time`."""

    def log_failure(self, failure: CommandFailedError, error: Exception) -> None: ...


_LOCKED_INTERVAL: Final = 0.05
"""Seconds between two attempts of a command that cannot wait in the line of a locked object."""


class ObjectCaller:
    """Sends the commands and queries of one object, on a member or in a client."""

    def __init__(self, calls: Calls, machine: Replicated) -> None:
        """
        Args:
            calls: has the group's version, feature level and fields, as this process knows them.
        """
        self._calls, self._state, self._machine = calls, calls.state, machine
        self._session: Session | None = None
        self.negotiator: Final = Negotiator(calls, machine, self.submit)
        self._packing_lock: trio.Lock | None = None
        self._rounds: Rounds | None = None
        self.prior_reads: Final[dict[trio.lowlevel.Task, trio.Event]] = {}
        """Background reads that later commands must not overtake, each with its completion."""

    async def propose(
        self,
        group: ObjectGroup,
        method: Command[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        convert: Callable[[tuple[Any, ...], dict[str, Any]], Any] | None = None,
    ) -> Any:
        """Execute a command and return its result. `Replicated` lists the errors.

        Args:
            convert: `Method.convert`, if the arguments were too large to convert them at once.
        """
        group.loop_guard.check(method.body.name)
        # The common case avoids the cost of another coroutine.
        is_ready = EXCHANGE_LEVEL <= self._state.level >= method.feature_level
        if (
            convert
            or are_large(args, kwargs)
            or (self._packing_lock and self._packing_lock.locked())
        ):
            self._packing_lock = self._packing_lock or trio.Lock()
            async with self._packing_lock:  # later commands must not overtake a large one
                if convert is not None:
                    args, kwargs, _ = await pack_anywhere(convert, args, kwargs)
                call = await self.pack_command(group, method, args, kwargs)
        elif (fitted := self._fit(method, args, kwargs) if is_ready else None) is None:
            call = await self.pack_command(group, method, args, kwargs)
        else:
            call = (
                await self.negotiator.admit(group, fitted, method)
                if has_typed(fitted.arguments)
                else fitted
            )
        answer = await self.submit(group, call)
        while call.version < method.newest and is_unknown(answer):
            # A migration overtook the call, so it did not run. Retry with the body now in use.
            await group.retry(group.read_barrier)
            newer = await self._fit_any(method, args, kwargs)
            if newer is None or newer.version == call.version:
                break
            call = newer
            if has_typed(call.arguments):
                call = await self.negotiator.admit(group, call, method)
            answer = await self.submit(group, call)
        declared, body = self._machine.declared_errors, method.bodies[call.version]
        try:
            if len(answer) > LONG_BYTES and is_long(answer):
                return await in_thread(
                    partial(open_answer, answer, declared, method.body.name, group.id, body)
                )
            return open_answer(answer, declared, method.body.name, group.id, body)
        except CommandFailedError as error:
            await self.negotiator.mention_upgrade(error, group)
            if keeps_changes(self._machine, body):
                await self.negotiator.mention_changes(error, group)
            raise

    async def pack_command(
        self,
        group: ObjectGroup,
        method: Command[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Call:
        """Return the call for the version in use, if all replicas can apply it.

        Raises:
            VersionError: the version, fields or feature level in use do not support the call.
            WireError, ConfigError: see `Body.pack`.
        """
        if method.feature_level > self._state.level:
            await self.negotiator.require_level(group, method.feature_level, method.body.name)
        call = await self._fit_any(method, args, kwargs)
        if call is None:
            # A replica that has just started may not know the version in use yet.
            await group.retry(group.read_barrier)
            call = await self._fit_any(method, args, kwargs)
        if call is None:
            text = (
                f"version {self._state.version} is in use in group {group.id}, and"
                f" {method.body.name}() with these arguments needs"
            )
            raise VersionError(
                f"{text} version {method.newest}: call upgrade() when all nodes run this code."
                " Nothing is in the log"
            )
        body = method.bodies[call.version]
        if self._state.level < EXCHANGE_LEVEL and needs_exchange(self._machine, body):
            await self.negotiator.require_level(
                group, EXCHANGE_LEVEL, body.name, " with timers or messages"
            )
        if has_typed(call.arguments):
            call = await self.negotiator.admit(group, call, method)
        return call

    async def submit(self, group: ObjectGroup, call: Call) -> bytes:
        """Apply a command exactly once, and return its encoded result.

        All commands of this object share one session. If it has expired, commands that are known
        not to be in the log are retried in a new one.
        """
        if self.negotiator.may_be_new and call.name != UPGRADE:
            await self.negotiator.begin_strict(group)
        if self.prior_reads and trio.lowlevel.current_task() not in self.prior_reads:
            for ended in [*self.prior_reads.values()]:
                await ended.wait()
        timeout = None
        while True:  # noqa: ASYNC913  # `propose` is a checkpoint
            if self._session is None:
                self._session = group.begin_session()
            session = self._session
            try:
                answer: bytes = await session.propose(call)
            except SessionExpiredError:
                if self._session is session:
                    self._session = None
            else:
                if not is_unknown(answer) or lock_in(answer) is None:
                    return answer
                try:
                    return await run_in_line(self, group, call)
                except EntryTooLargeError:  # it fits into an entry only by itself
                    await trio.sleep(_LOCKED_INTERVAL)
                timeout = timeout or group.lock_timeout(is_in_line=True)
                is_due = timeout is not None and trio.current_time() >= timeout.due
                if timeout and is_due and (stall := await timeout.check()):
                    raise stall.not_run()

    def expecting(self, key: int) -> AbstractContextManager[None]:
        """Let a member's own replica hold the outcome of a transaction. For a client, the node
        does that.
        """
        return Handover.of(self._calls).expecting(key)

    async def end_session(self) -> None:
        """Close this object's session, if it has one."""
        if self._session is not None and self._session.id:
            await self._session.aclose()

    async def _fit_any(
        self, method: Command[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Call | None:
        """Like `_fit`, but pack and encode large arguments in a worker thread."""
        if not are_large(args, kwargs):
            return self._fit(method, args, kwargs)
        call = await pack_anywhere(partial(self._fit, method), args, kwargs)
        return None if call is None else await encode_if_large(call)

    def _fit(
        self, method: Command[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Call | None:
        """Build the call for the version in use. Return None if that version lacks the command or
        does not accept these arguments.
        """
        version = method.in_use(self._state.version)
        if version is None:
            return None
        converts = self._calls.checks_arguments
        try:
            arguments = method.bodies[version].pack(args, kwargs, converts)
        except TypeError:
            return None
        except WireError:
            if version == method.newest:
                raise
            method.body.pack(args, kwargs, converts)  # raises, unless the newest body takes them
            return None
        return tuple.__new__(Call, (method.name, version, arguments))

    async def ask(
        self,
        group: ObjectGroup,
        method: Query[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """Execute a query and return its result."""
        group.loop_guard.check(method.body.name)
        calls, body = self._calls, method.body
        is_ready = (
            self._state.level >= FINISHED_LEVEL >= method.feature_level and len(method.bodies) == 1
        )
        if is_ready and not are_large(args, kwargs):
            arguments = body.pack(args, kwargs, calls.checks_arguments)  # saves a coroutine
        else:
            arguments = await self.pack_query(group, method, args, kwargs)
        try:
            answer = await self.read(group, [method.name, arguments], method.level)
        except QueryFailedError as error:
            await self.negotiator.mention_upgrade(error, group)
            raise
        declared = self._machine.declared_errors
        if len(method.bodies) > 1:
            body = method.bodies.get(version_of(answer), body)
        if type(answer) is bytes and len(answer) > LONG_BYTES and is_long(answer):
            return await in_thread(
                partial(open_answer, answer, declared, method.body.name, group.id, body)
            )
        return open_answer(answer, declared, method.body.name, group.id, body)

    async def pack_query(
        self,
        group: ObjectGroup,
        method: Query[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> dict[str, Any]:
        """Return the arguments of a query. `pack_command` lists the errors."""
        calls, body, arguments = self._calls, method.body, None
        if calls.checks_arguments and len(method.bodies) > 1:
            # An older body may have other annotations, and must get the types that they name.
            if not self._state.version:
                await group.locate(is_fresh=True)
            older = method.bodies[method.in_use(self._state.version) or method.newest]
            if older is not body:
                with suppress(WireError):  # the group may have been upgraded since
                    body, arguments = (
                        older,
                        await pack_anywhere(partial(older.pack, converts=True), args, kwargs),
                    )
        if arguments is None:
            pack_body = partial(body.pack, converts=calls.checks_arguments)
            arguments = await pack_anywhere(pack_body, args, kwargs)
        if method.feature_level > self._state.level:
            await self.negotiator.require_level(group, method.feature_level, body.name)
        return (
            await self.negotiator.for_level(group, body, arguments)
            if has_typed(arguments)
            else arguments
        )

    async def read(self, group: ObjectGroup, question: list[Any], level: ReadLevel) -> Outcome:
        """Send a packed query, wait while it raises `NotYet`, and return its outcome."""
        answer: Outcome = await group.query(question, level)
        if is_waiting(answer):
            answer = await self.wait(group, question, level)
        if is_unknown(answer) and (first := lock_in(answer)) is not None:
            return await read_after(self, group, question, level, first)
        return answer

    def wait(self, group: ObjectGroup, question: list[Any], level: ReadLevel) -> Awaitable[bytes]:
        """Park a packed query on a replica until it has an outcome, and return that."""
        self._rounds = self._rounds or Rounds()
        return self._rounds.run(group, question, level)

"""The caller's side of a replicated object: from a method call to the group, and back.

`ObjectCaller` picks the body for the version in use, checks that all replicas can decode the call,
and sends it to the `ObjectGroup`. Commands go through a session, so they are applied exactly once.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

import trio

from .._errors import (
    CommandFailedError,
    EntryTooLargeError,
    FeatureLevelError,
    QueryFailedError,
    RaftError,
    ResultError,
    SessionExpiredError,
    VersionError,
    WireError,
)
from .._types import GroupId, Index, NodeId
from ..group import LONG_BYTES, in_thread, is_long
from ..sessions import LoopGuard, Session
from ._body import Body
from ._checking import EXCHANGE_LEVEL, needs_exchange
from ._fields import EXTEND, FIELDS, FieldTable, covers, first_unused
from ._large import are_large, encode_if_large, pack_anywhere
from ._methods import (
    UPGRADE,
    Call,
    Command,
    Query,
    fields_in_code,
    has_typed,
)
from ._results import Outcome, is_unknown, is_waiting, lock_in, open_answer, version_of
from ._strict import STRICT_CALL, STRICT_LEVEL, changes_stay, keeps_changes
from ._waiting import Rounds
from .exchange import Handover, LockTimeout, read_after, run_in_line
from .values import FINISHED_LEVEL, TYPED_LEVEL, pack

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


_LEVEL_CHECKS: Final = 20
_LEVEL_INTERVAL: Final = 0.05
"""Seconds between two checks of a group's feature level."""

_LEVEL_AGE_MAX: Final = 5.0
"""Seconds after which a caller asks again whether a group has reached `FINISHED_LEVEL`."""

_LOCKED_INTERVAL: Final = 0.05
"""Seconds between two attempts of a command that cannot wait in the line of a locked object."""


class Negotiator:
    """Settles the feature level, the fields and the strictness that one caller's calls need."""

    def __init__(
        self,
        calls: Calls,
        machine: Replicated,
        submit: Callable[[ObjectGroup, Call], Awaitable[bytes]],
    ) -> None:
        """
        Args:
            submit: `ObjectCaller.submit`, so that these entries share the session of the calls.
        """
        self._calls, self._state, self._machine = calls, calls.state, machine
        self._submit = submit
        self._learned_fields: FieldTable = {}
        """The table that the group last returned. A member's own replica may lag behind it."""
        self._fields_lock: trio.Lock | None = None
        self._level_asked_at = -math.inf
        self._strict_lock: trio.Lock | None = None
        self.may_be_new = machine._trioraft_is_strict
        """Whether commands must first check that the group does not have to become strict."""

    async def admit(self, group: ObjectGroup, call: Call, method: Command[..., Any]) -> Call:
        """Return a command with typed arguments in a form that all replicas can decode."""
        name, own = method.body.name, fields_in_code(type(self._machine))
        if self._state.level < FINISHED_LEVEL:
            await self._learn_level(group)
            arguments = await self.for_level(group, method.bodies[call.version], call.arguments)
            call = await encode_if_large(call._replace(arguments=arguments))
        await self.check_fields(group, call.arguments, own, name)
        return call

    def forget_group(self) -> None:
        """Drop what a client has learned about its group, because that was re-created."""
        self._state.version = self._state.level = 0
        self._state.is_strict, self._learned_fields = False, {}

    # --- the feature level ------------------------------------------------------------------------

    async def wait_level(self, group: ObjectGroup, level: int) -> bool:
        """Return whether the group has reached a feature level. Waits briefly, because this caller
        may lag, or a new leader may be about to raise the level.
        """
        for attempt in range(_LEVEL_CHECKS):
            if self._state.level >= level:
                break
            await trio.sleep(_LEVEL_INTERVAL if attempt else 0)
            await group.retry(group.read_barrier)
        return self._state.level >= level

    async def require_level(
        self, group: ObjectGroup, level: int, name: str, detail: str = ""
    ) -> None:
        """Check that the group has the feature level that the method `name` needs.

        Raises:
            VersionError: the group stays below that level.
        """
        if await self.wait_level(group, level):
            return
        if name.startswith("_") and "." in name:  # a private base class defines the method
            name = f"{type(self._machine).__name__}.{name.partition('.')[2]}"
        raise FeatureLevelError(
            f"{name}(){detail} needs feature level {level}, and group {group.id} is at level"
            f" {self._state.level}, because a member has not connected to the leader yet or runs"
            " an older trioraft. Start, upgrade or remove that member (see `trioraft members"
            f" {group.id}`), and call again: the level then rises automatically. Nothing is in the"
            " log"
        )

    async def for_level(
        self, group: ObjectGroup, body: Body, arguments: dict[str, Any]
    ) -> dict[str, Any]:
        """Return typed arguments in a form that the group's feature level has."""
        await self.require_level(group, TYPED_LEVEL, body.name, " with typed arguments")

        async def repack() -> dict[str, Any]:
            run = partial(body.for_level, arguments, self._state.level)
            is_slow = self._state.level < FINISHED_LEVEL and are_large((), arguments)
            return await in_thread(run) if is_slow else run()

        with suppress(WireError):  # a stale query must work without a leader, so ask only if needed
            return await repack()
        await self.wait_level(group, FINISHED_LEVEL)
        return await repack()

    async def _learn_level(self, group: ObjectGroup) -> None:
        """Refresh the feature level, unless that was done recently. No response reports it, so a
        client would otherwise never notice that it has risen.
        """
        self._fields_lock = self._fields_lock or trio.Lock()
        async with self._fields_lock:  # later calls wait in `check_fields`, and stay in order
            if trio.current_time() >= self._level_asked_at + _LEVEL_AGE_MAX:
                await group.retry(group.read_barrier)
                self._level_asked_at = trio.current_time()

    # --- the fields in use ------------------------------------------------------------------------

    async def check_fields(
        self, group: ObjectGroup, arguments: dict[str, Any], own: FieldTable, name: str
    ) -> None:
        """Check that packed arguments have only fields and enum members that are in use.

        Args:
            own: those of the code that packed the arguments.

        Raises:
            VersionError: they have another.
        """

        def is_known_to_fit() -> bool:
            return any(
                own == table or (own.keys() <= table.keys() and not first_unused(arguments, table))
                for table in (self._state.fields, self._learned_fields)
            )

        if is_known_to_fit() and not (self._fields_lock and self._fields_lock.locked()):
            return
        self._fields_lock = self._fields_lock or trio.Lock()
        async with self._fields_lock:  # concurrent first calls share one entry, and stay in order
            if is_known_to_fit():
                return
            await self.send_fields(group, own, extend=False)
        if (unused := first_unused(arguments, self._learned_fields)) is not None:
            raise VersionError(
                f"{name}(): {unused} is new, and not in use in group {group.id} yet: call upgrade()"
                " when all nodes run this code. The call is not in the log"
            )

    def has_sent_fields(self, table: FieldTable) -> bool:
        """Whether the group has received the fields of this code, and `table` shows the outcome."""
        return bool(self._learned_fields) and covers(table, self._learned_fields)

    async def send_fields(self, group: ObjectGroup, own: FieldTable, *, extend: bool) -> None:
        """Let the group record the fields of this code, and learn its table."""
        if extend and (covers(self._state.fields, own) or covers(self._learned_fields, own)):
            return
        call = Call(UPGRADE, 1, {FIELDS: pack(own, "the fields"), EXTEND: extend})
        while True:  # noqa: ASYNC913  # `_submit` is a checkpoint
            with suppress(ResultError):  # lost, and too large to cache; the entry is idempotent
                answer = await self._submit(group, call)
                break
        self._learned_fields = open_answer(answer, (), "upgrade", group.id)

    # --- strictness -------------------------------------------------------------------------------

    async def make_strict(self, group: ObjectGroup) -> None:
        """Log that the group is strict, unless it is.

        Raises:
            VersionError: its feature level is too low.
            CommandFailedError: its state has a value that a strict group cannot hold.
        """
        await group.retry(group.read_barrier)
        if not self._state.is_strict:
            name = type(self._machine).__name__
            await self.require_level(group, STRICT_LEVEL, name, " with strict=True")
            open_answer(await self._submit(group, STRICT_CALL), (), "upgrade", group.id)
            await group.retry(group.read_barrier)

    async def begin_strict(self, group: ObjectGroup) -> None:
        """Make a new group of a strict class strict. Call it on a member, before each command.

        Raises:
            VersionError: see `make_strict`.
        """
        if not self.may_be_new:
            return
        calls, lock = self._calls, self._strict_lock or trio.Lock()
        self._strict_lock = lock
        async with lock:  # concurrent first calls share one entry, and stay in order
            if calls.lacks_strictness and calls.replica.is_new:
                await group.retry(group.read_barrier)  # this replica may not have replayed its log
                if calls.replica.is_new:
                    await self.make_strict(group)
        self.may_be_new = lock.locked()

    # --- hints in errors --------------------------------------------------------------------------

    async def mention_upgrade(self, error: Exception, group: ObjectGroup) -> None:
        """Add a hint to a method's error if the body may expect the state of a newer version."""
        newest = self._machine._trioraft_newest
        if self._state.version < newest:  # this caller's view may be stale
            with trio.move_on_after(_LEVEL_CHECKS * _LEVEL_INTERVAL), suppress(RaftError):
                await group.read_barrier()
        if 0 < self._state.version < newest:
            hint = (
                f"group {group.id} is still at version {self._state.version}, and this code is at"
                f" version {newest}: if the method needs the newer state, call upgrade()"
            )
            error.args = (f"{error} ({hint})",)

    async def mention_changes(self, error: CommandFailedError, group: ObjectGroup) -> None:
        """Add to the error of a command that it was not undone, unless the group is strict."""
        if self._state.is_strict:
            return
        # This caller's view may be stale.
        with trio.move_on_after(_LEVEL_CHECKS * _LEVEL_INTERVAL), suppress(RaftError):
            await group.read_barrier()
        if not self._state.is_strict:
            error.args = (f"{error} ({changes_stay(self._machine)})",)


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

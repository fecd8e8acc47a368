"""Makes sure that all replicas can apply a call, before a caller proposes it.

A caller's view of the group's feature level, fields (`_fields`) and strictness (`_strict`) may lag.
`Negotiator` refreshes it when a call needs more, and logs the entries that must precede the call.
Its locks are fair, so the calls that wait for one stay in order. `upgrade_to` raises the version.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import trio

from .._errors import (
    CommandFailedError,
    FeatureLevelError,
    RaftError,
    ResultError,
    VersionError,
    WireError,
    name_nodes,
)
from .._features import FINISHED_LEVEL, MIGRATIONS_LEVEL, STRICT_LEVEL, TYPED_LEVEL
from .._types import NodeId
from ..group import in_thread
from ._body import Body
from ._fields import EXTEND, FIELDS, FieldTable, covers, first_unused
from ._large import are_large, encode_if_large
from ._methods import (
    TRIAL,
    UPGRADE,
    Call,
    Command,
    fields_in_code,
)
from ._results import open_answer
from ._strict import STRICT_CALL, changes_stay
from .values import pack

if TYPE_CHECKING:
    from ._caller import ObjectGroup
    from ._calls import Calls
    from ._replicated import Replicated


_LEVEL_CHECKS: Final = 20
_LEVEL_INTERVAL: Final = 0.05
"""Seconds between two checks of a group's feature level."""

_LEVEL_AGE_MAX: Final = 5.0
"""Seconds after which a caller asks again whether a group has reached a higher level."""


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
        if not (body := method.bodies[call.version]).fit_level(call.arguments, self._state.level):
            await self._learn_level(group)
            arguments = await self.for_level(group, body, call.arguments)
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
            is_slow = not body.fit_level(arguments, self._state.level) and are_large((), arguments)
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
            tables = self._state.fields, self._learned_fields
            return own in tables or any(
                own.keys() <= table.keys() and not first_unused(arguments, table)
                for table in tables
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


# --- the version in use ---------------------------------------------------------------------------


FORCE: Final = "force"
"""The argument with which a client's upgrade tells the node to skip its version check. Replicas
ignore it.
"""


def check_code_versions(name: str, version: int, members: Mapping[NodeId, int | None]) -> None:
    """Reject an upgrade of the class `name` that would stop a member's replica.

    Raises:
        VersionError: a member is known to run older code.
    """
    older = [node for node, known in members.items() if known is not None and known < version]
    if older:
        raise VersionError(
            f"{name} cannot be upgraded to version {version}: the code on {name_nodes(older)} is"
            " older, and would stop. Deploy the new code there first. force=True upgrades all the"
            " same. Nothing is in the log"
        )


async def upgrade_to(machine: Replicated, version: int, *, force: bool) -> int:
    """Raise the version in use to `version`; see `Replicated.upgrade`."""
    calls, name = machine._trioraft, type(machine).__name__
    group = calls.check("upgrade")
    group.loop_guard.check(f"{name}.upgrade")
    if calls.state.version < version:
        # The caller's view of the version and of the membership may be stale.
        await group.retry(group.read_barrier)
    if calls.state.version >= version:
        await trio.lowlevel.checkpoint()
        return calls.state.version
    if not force:
        check_code_versions(name, version, await group.code_versions())
        if (level := machine._trioraft_upgrade_level(version)) > calls.state.level:
            await calls.caller.negotiator.require_level(group, level, f"{name}.upgrade")

    async def propose(**arguments: bool) -> int:
        answer = await calls.caller.submit(group, Call(UPGRADE, version, arguments))
        reached: int = open_answer(answer, machine.declared_errors, "upgrade", group.id)
        return reached

    arguments = {FORCE: True} if force else {}
    # A replica at feature level 0 would mistake a trial for the real upgrade.
    if machine._trioraft_migrates(version) and await calls.caller.negotiator.wait_level(
        group, MIGRATIONS_LEVEL
    ):
        await propose(**arguments, **{TRIAL: True})
    return await propose(**arguments)

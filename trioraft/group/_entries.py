"""What applying one entry does: to the sessions, the call numbers and the state machine.

`Applier` decides when that happens, and in which thread.
"""

from __future__ import annotations

from time import perf_counter
from typing import Any, Final, Protocol

import trio

from .._errors import (
    StateMachineError,
)
from .._features import BATCH_LEVEL
from .._machine import ApplyContext, Codec, StateMachine
from .._types import GroupKey
from ..core import Entry, EntryKind
from ..sessions import Result, SessionTable, StoredSessions, is_batch
from ..wire import boundary_in, is_of_renumbering, original
from ._host import Host
from ._numbering import Numbering
from ._object import HostedObject, hosted_object
from ._queries import SLOW_SECONDS
from ._walks import LONG_BYTES, Offload, Postponed, Walkable, is_large, is_long
from .snapshots._restoring import defines

SLICE_SECONDS: Final = 0.05
"""A slice on the event loop ends after this time. A worker thread delivers its results after this
time, and continues unless the state machine is needed for something else.
"""

_COMMAND: Final = EntryKind.COMMAND  # needed per entry, and an enum lookup is slow
_SESSION: Final = EntryKind.SESSION

_new: Final = tuple.__new__
"""Creates a named tuple in half the time of calling its class."""


class _Applier(Protocol):
    """What running an entry needs of `Applier`, which documents the members."""

    level: int
    uses: int

    @property
    def numbers(self) -> Numbering: ...

    @property
    def walk(self) -> Offload | None: ...

    @property
    def walkable(self) -> Walkable | None: ...


class EntryRunner:
    """Runs the entries of one replica, in the thread of commands."""

    __slots__ = (
        *("_applier", "_object", "_codec", "_host", "_key", "_machine", "_node_id"),
        *("commands", "sessions"),
    )

    def __init__(
        self, applier: _Applier, key: GroupKey, machine: StateMachine, codec: Codec, host: Host
    ) -> None:
        self._applier, self._key, self._host, self._node_id = applier, key, host, host.node_id
        self._machine, self._codec = machine, codec
        self._object: Final = hosted_object(machine)
        self.sessions = (
            StoredSessions(machine.declared_errors, machine)
            if defines(machine, "store_state")
            else SessionTable(machine.declared_errors)
        )
        self.commands = 0
        """The commands that have run since the applier last measured its pace."""

    def load_level(self) -> None:
        """Pass the session table's level to the state machine. Runs in the thread of commands."""
        self.sessions.load()
        self._machine._trioraft_set_level(self.sessions.level)
        self._applier.level = max(self._applier.level, self.sessions.level)

    def note_blocked(self, code: str, seconds: float) -> None:
        if seconds >= SLOW_SECONDS:
            self._host.loop_blocked(self._key.group_id, code, seconds)

    def apply(self, entry: Entry) -> Result:
        if entry.kind is _COMMAND:
            return self.run_command(entry, entry.payload)
        if entry.kind is _SESSION:
            if is_of_renumbering(entry.payload):
                return self._apply_renumbering(entry)
            level = self.sessions.level
            if is_batch(entry.payload) and self._object is not None and level >= BATCH_LEVEL:
                return self._apply_calls(entry, self._object)
            result = self.sessions.apply(
                entry.index, entry.payload, lambda command: self.run_command(entry, command)
            )
            if self.sessions.level != level:
                self.load_level()
            return result
        return entry.index, None

    def _apply_calls(self, entry: Entry, hosted: HostedObject) -> Result:
        """Apply a batch of calls. An entry cannot be sliced, so a thread finishes a slow one."""
        commands, numbers = self.commands, hosted.state.numbers
        numbers.begin(entry.index)
        now = perf_counter()
        end = now + SLICE_SECONDS

        def run(command: bytes) -> Result:
            nonlocal now
            if now >= end and hosted.may_postpone:
                raise Postponed
            numbers.place = self.sessions.batch_place
            result = self.run_command(entry, command)
            before, now = now, perf_counter()
            if now - before >= SLOW_SECONDS and hosted.may_postpone:
                code = self._machine._trioraft_code("apply", self._codec.decode(command))
                self.note_blocked(code, now - before)
            return result

        try:
            results, error = self.sessions.apply(entry.index, entry.payload, run)
        finally:
            numbers.place = 0
            self.commands = commands + 1  # the backlog multiplies `pace` by a number of entries
        if results:
            numbers.take(len(results))
        return results, error

    def _apply_renumbering(self, entry: Entry) -> Result:
        """Apply an entry that a restore or a forced recovery wrote (`wire._renumbering`)."""
        if (logged := original(entry)) is not entry:
            self._applier.numbers.shift = entry.index - logged.index
            result = self.apply(logged)
            self._applier.numbers.shift = 0
            return result
        if boundary := boundary_in(entry):
            # Only a replay finds the last call number, so the offline commands cannot report this.
            if (last := boundary.last + self._applier.numbers.lead) >= boundary.start:
                self._host.announcer.warn(
                    f"token floor {self._key.group_id}",
                    "group %d had passed the token floor of its restore or recovery (up to %d), and"
                    " continues 2**32 higher. Tokens repeat if the same data is used twice this"
                    " way: pass a higher --token-floor",
                    *(self._key.group_id, last),
                )
            self._applier.numbers.end_history(entry.index, boundary)
            if self._object and (end_history := self._object.end_history):
                self._applier.uses += 1
                end_history(entry.index, boundary.is_committed)
        return entry.index, None

    def run_command(self, entry: Entry, payload: bytes) -> Result:
        if (
            len(payload) > LONG_BYTES
            and self._object is not None
            and self._object.may_postpone
            and is_long(payload)
        ):
            raise Postponed
        self.commands += 1
        self._applier.uses += 1
        group_id = self._key.group_id
        try:
            command = self._codec.decode(payload)
        except (KeyboardInterrupt, trio.Cancelled):
            raise  # these concern the whole program
        except BaseException as error:  # even if declared: other replicas may have decoded it
            raise StateMachineError(
                group_id, entry.index, f"{type(self._codec).__name__}.decode()", error
            ) from error
        try:
            context = _new(
                ApplyContext,
                (group_id, entry.index, entry.term, self._node_id, entry.time / 1000),
            )
            if self._applier.walk is not None:
                return self._apply_walking(self._applier.walk, command, context, len(payload)), None
            return self._machine.apply(command, context), None
        except (KeyboardInterrupt, trio.Cancelled, Postponed):
            raise
        except BaseException as error:  # even SystemExit stops only this group
            if isinstance(error, Exception) and self._machine._trioraft_is_result(error):
                return None, error
            raise StateMachineError(
                group_id, entry.index, self._machine._trioraft_code("apply", command), error
            ) from error

    def _apply_walking(self, walk: Offload, command: Any, context: ApplyContext, size: int) -> Any:
        """Apply a command in the thread of a long walk."""
        if (resume := walk.resume) is not None:
            walk.resume = None
            return resume()
        walkable = self._applier.walkable
        if walkable and (walkable.is_long(command) or (size > LONG_BYTES and is_large([command]))):
            walk.begin_survey(walkable)  # it may store a large value
        return self._machine.apply(command, context)

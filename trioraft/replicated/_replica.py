"""A replica's side of a replicated object: the library's state, and running method bodies.

`_results` encodes what a body returns or raises. `_caller` is the other end of a call.
"""

from __future__ import annotations

import math
import threading
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, overload

from .. import _features
from .._errors import VersionError
from .._features import BATCH_LEVEL, TYPED_LEVEL
from .._machine import ApplyContext
from .._types import Index
from ..group import (
    Condition,
    Numbering,
    Parking,
    Pending,
    PendingLock,
    Postponed,
    ReplayCheck,
    is_large,
)
from ..sessions import Batch
from ._batches import hides_index, is_built_in
from ._body import Body
from ._checking import check_exchange
from ._fields import FieldTable
from ._results import (
    Outcome,
    condition_of,
    copy_or_encode,
    describe_failure,
    encode_error,
    encode_failure,
    encode_result,
    encode_unknown,
    encode_waiting,
    is_result,
    lock_in,
)
from ._waiting import NotYet
from ._walks import Loop, Walker
from .exchange import Exchange, Handover, summarize
from .values import UNCHANGING, MismatchError, limits_at

if TYPE_CHECKING:
    from ._journal import Journal
    from ._replicated import Replicated


class Running(NamedTuple):
    """The method body that is executing. `context` is None for a query."""

    thread: int
    method: str
    context: ApplyContext | None


class ReplicatedState:
    """The library's part of an object's replicated state. The attributes are the user's part.

    On a replica, only entries and snapshots change it. A client's proxy has only the `version`,
    `level` and `is_strict` that it has last learned.
    """

    __slots__ = ("exchange", "fields", "is_strict", "level", "numbers", "quota", "version")

    def __init__(self) -> None:
        self.version = 1
        """The version in use. 0 in a client that has not learned it."""
        self.level: int = _features.FEATURE_LEVEL
        """The group's feature level, as of the entry that is being applied."""
        self.is_strict = False
        """Whether a command that raises is undone."""
        self.numbers = Numbering()
        self.quota: int | None = None
        """The size limit of a built-in collection, in logical bytes."""
        self.fields: FieldTable = {}
        """The fields in use; see `_fields`."""
        self.exchange: Exchange | None = None
        """Timers, messages and transactions, which most groups lack."""


class ObjectReplica:
    """Runs the method bodies of one replica. Apart from `state`, all that it holds is local, and
    may differ between replicas.
    """

    def __init__(self, machine: Replicated, state: ReplicatedState) -> None:
        self.state: Final = state
        self._machine = machine
        self._running: Running | None = None
        self.journal: Journal | None = None
        """The undo journal, on a replica of a strict group."""
        self.has_history = False
        """Whether a snapshot was restored that may include commands."""
        self.initial: dict[str, Any] = {}
        """The object's attributes as `__init__` left them, packed."""
        self.migrating_from = 0
        """The source version of the running migration, or 0. Callers in other threads must not see
        it, because the upgrade may still fail.
        """
        self.unknown: Sequence[str] = ()
        """Attributes of the last restored snapshot that the class does not set."""
        self.parking: Parking | None = None
        """The parked queries of this replica. Most groups never have any."""
        self.handover: Handover | None = None
        """The outcomes that this replica holds for its callers, once one has waited in line."""
        self.replay: ReplayCheck | None = None
        """Compares a replay with this replica's first run. Built-in types have none."""
        self.clock: Callable[[], float] | None = None
        """The monotonic clock of this replica's event loop. It works in any thread."""
        self.local: Any = None
        """What a built-in type keeps on this replica only. It is not part of the state."""
        self.may_postpone = False
        """Whether the applier or a transaction calls on the event loop, and handles `Postponed`."""
        self.drops_result = False
        """Whether the running step has a result from an earlier run, and so needs no encoding."""
        self.loop: Loop | None = None
        """Set while the worker thread of a long walk runs commands or queries."""
        self.applied_name = ""
        """The logged name of the latest command. That of its body may differ between releases."""
        self.compared_fields: tuple[FieldTable, bool] | None = None
        """The table that `_checking` saw last, and whether it covers the fields of this code."""
        self.plain_calls: Final = Counter[str]()
        """How often `_mistakes` has checked each plain method."""

    @property
    def is_new(self) -> bool:
        """Whether no command has run in the group, as far as this replica knows."""
        return not (self.applied_name or self.has_history)

    @property
    def may_number(self) -> bool:
        """Whether this node may start call numbers for the waiting line. Applying never asks."""
        return self.may_batch and (self.state.is_strict or hides_index(type(self._machine)))

    def log_index(self, index: Index) -> Index:
        """Return the index of the entry that runs the command with this `context.index`."""
        state = self.state
        return state.numbers.entry or (state.exchange and state.exchange.applying) or index

    @overload
    def run(self, body: Body, arguments: dict[str, Any], context: ApplyContext | None) -> bytes: ...
    @overload
    def run(
        self, body: Body, arguments: dict[str, Any], context: ApplyContext | None, is_local: bool
    ) -> Outcome: ...
    def run(
        self,
        body: Body,
        arguments: dict[str, Any],
        context: ApplyContext | None,
        is_local: bool = False,
    ) -> Outcome:
        """Run a body and return its encoded result. `context` is None for a query.

        Args:
            is_local: the query's caller is in this process, so the result may be `Copied`.

        Raises:
            BaseException: the body raised a process-local error, or a query raised an undeclared
                one.
            VersionError: this code cannot decode the arguments of a command.
        """
        retired = self._machine._trioraft_migrations.retired.get(body)
        if retired is not None and retired <= self.state.version:
            return encode_unknown(
                f"the call is for an older version of {type(self._machine).__name__}, and its state"
                f" was migrated to version {retired}: run the newer code in the calling program."
                " Nothing was changed"
            )
        self._running = tuple.__new__(Running, (threading.get_ident(), body.name, context))
        try:
            if self.journal is None or context is None:
                result = body.run(self._machine, arguments)
            elif self.loop is None:
                result = self.journal.run(body, arguments)
            else:  # the journal records one thread
                result = self.loop.call(partial(self.journal.run, body, arguments), body.name)
        except Postponed:
            raise
        except MismatchError as error:
            if context is None:
                return encode_unknown(f"{error}, in the code of the replica that was asked")
            raise VersionError(
                f"the code of this node cannot read an entry of the log: {error}. Start it with"
                " code that has the annotations and classes that the entry was written with"
            ) from None
        except Exception as error:  # noqa: BLE001  # classified below, outside this block
            raised = error
        else:
            # A built-in type that holds a large value is in a thread already.
            is_long = (
                not body.is_built_in
                and type(result) not in UNCHANGING
                and self.may_postpone
                and (self.drops_result or is_large((result,)))
            )
            if is_long and context is None:
                raise Postponed
            if is_local:
                return copy_or_encode(result, body)
            if context is None:
                return encode_result(result, body.name, body=body)
            self._note_run(body, context, None)
            level = self.state.level
            depth_max = limits_at(level).command_result_depth
            typed = body if level >= TYPED_LEVEL else None
            if is_long:
                encode = partial(encode_result, result, body.name, depth_max, typed, level)
                raise Postponed(encode)
            return encode_result(result, body.name, depth_max, typed, level)
        finally:
            self._running = None
        try:
            return self._answer(body, raised, context)
        finally:
            del raised  # avoid a reference cycle through the traceback

    def _note_run(self, body: Body, context: ApplyContext, error: Exception | None) -> None:
        """Record how a command ended. Raises `VersionError` if its first run ended otherwise."""
        if self.replay is not None:
            self.replay.note(self.log_index(context.index), context, body.name, error)

    def _answer(self, body: Body, error: Exception, context: ApplyContext | None) -> bytes:
        """Encode an exception as a result, or re-raise it if it is not one."""
        if context is None and isinstance(error, NotYet):
            return encode_waiting(error._condition)
        declared = self._machine.declared_errors
        if context is not None:
            if not is_result(error, self._machine._trioraft_is_local):
                raise error
            self._note_run(body, context, error)
        answer = encode_error(error, declared)
        if answer is not None:
            return answer
        if context is None:
            raise error
        failure = describe_failure(error, body.name, context)
        if (group := self._machine._trioraft.group) is not None:
            group.log_failure(failure, error)
        return encode_failure(failure)

    def begin_exchange(self) -> Exchange:
        """Return the exchange for an entry that uses it, and create it if necessary.

        Raises:
            ConfigError: the object stores its own state.
            VersionError: the group's feature level is too low.
        """
        if self.state.exchange is None:
            check_exchange(self._machine)
            self.state.exchange = Exchange(self._machine)
        return self.state.exchange

    def end_draft(self, before: Exchange | None, *, is_kept: bool) -> None:
        """Keep or undo the timers and messages of a body, which began with this exchange."""
        if self.state.exchange is not None:
            self.state.exchange.end_draft(is_kept=is_kept)
        if not is_kept:
            self.state.exchange = before

    def notify(self, index: Index, topic: str | None, mark: int = 0) -> None:
        """Wake the queries that wait for `topic`, once the entry at `index` is applied.

        Args:
            topic: None wakes all queries.
            mark: a number that rises with each notification; see `LocalGroup.wait_here`.
        """
        exchange = self.state.exchange
        if self.parking is None or (exchange and exchange.transactions.is_trial):
            return
        index = self.log_index(index)
        if self.journal is not None and self.journal.is_recording:
            self.journal.on_keep.append(partial(self.parking.notify, index, topic, mark))
        else:
            self.parking.notify(index, topic, mark)

    @property
    def running(self) -> Running | None:
        """The body that is executing in this thread, if any."""
        # NB: with `blocking = True`, bodies run in worker threads while the event loop makes calls.
        running = self._running
        return running if running is not None and running.thread == threading.get_ident() else None

    # --- `HostedObject` ---------------------------------------------------------------------------

    @property
    def may_batch(self) -> bool:
        if self.state.level < BATCH_LEVEL:
            return False
        # A new group of a strict class is about to become strict.
        is_strict = self.state.is_strict or (self._machine._trioraft_is_strict and self.is_new)
        return is_strict or is_built_in(type(self._machine))

    def pending(self, keys: Collection[str]) -> Pending | None:
        exchange = self.state.exchange
        return None if exchange is None else summarize(exchange, keys)

    def lock(self, index: float = math.inf) -> tuple[PendingLock | None, Index]:
        if (exchange := self.state.exchange) is None:
            return None, 0
        # NB: in this order. A lock ends before its commit runs.
        lock, applying = exchange.transactions.locked(), exchange.applying
        # A call number does not tell when the lock began, so that may have been before `index`.
        if lock is None or (lock.first > index and not self.state.numbers.is_used):
            return None, applying
        return PendingLock(lock.key, lock.coordinator, lock.awaited, lock.time), applying

    def condition_of(self, answer: bytes | Batch) -> Condition | None:
        return None if isinstance(answer, dict) else condition_of(answer)  # a batch never waits

    def met_lock(self, answer: bytes) -> bool:
        return lock_in(answer) is not None

    def walker(self) -> Walker:
        return Walker(self._machine)

    # `Replicated` declares neither of the next two hooks, because subclasses cannot override its
    # names, and the built-in types are ordinary subclasses.

    @property
    def has_settings(self) -> bool:
        return hasattr(self._machine, "_trioraft_has_settings")

    @property
    def end_history(self) -> Callable[[Index, bool], None] | None:
        return getattr(self._machine, "_trioraft_end_history", None)

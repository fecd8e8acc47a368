"""The applier: takes committed entries to the state machine, and the results to the callers that
wait for them.

- Inline machines get their entries in slices, between two checkpoints of the driver. So a long
  replay does not hold up other groups.
- Blocking machines run in a worker thread, one batch at a time, in a child task that exists only
  while there is work. Results are told while the batch goes on. So callers do not wait for the rest
  of the batch, and a machine that is slow can be told from one that hangs.
- A machine that stores its state ends a transaction with each batch, and with each part of a slow
  one (`StateMachine.store_state`). Results are told when they are stored, because queries of other
  threads see only that.

One thing at a time is done with the machine: a batch is applied, its state is replaced by a
snapshot, or a view of its state is taken. So a view shows exactly what was applied up to
`applied_index`, and nothing of a half-applied batch.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from time import perf_counter
from typing import Any, Final, TypeVar

import attrs
import trio

from .._errors import (
    StateMachineError,
    StorageError,
)
from .._fairness import giving_way
from .._machine import ApplyContext, Codec, StateMachine
from .._types import EntryId, GroupKey, Index
from ..core import Entry, EntryKind
from ..sessions import (
    IndexWaiters,
    Proposals,
    Question,
    Result,
    SessionTable,
    StoredSessions,
    Token,
    Waiter,
    command_of,
)
from ..storage import LogStorage
from ._context import Host
from ._inbox import Inbox
from ._nursery import Nursery
from ._queries import SLOW_SECONDS, QueryRunner
from ._views import ViewRequest, Views
from .snapshots._restoring import defines, restore_machine

T = TypeVar("T")

SLICE: Final = 256
"""Entries applied between two checkpoints: about a millisecond for a machine as quick as it should
be.
"""

SLICE_SECONDS: Final = 0.05
"""A slower machine ends its slice after this time, because the event loop waits for it. The thread
of a blocking machine tells its results after this time, and goes on unless the machine is needed
for something else.
"""

RETRY_SECONDS: Final = 1.0
"""A machine that could not store its state, because its disk was full, tries again after this
time.
"""

_PACE_UNKNOWN: Final = 0.001

_COMMAND: Final = EntryKind.COMMAND  # NB: needed for each entry; a look-up takes longer

_new: Final = tuple.__new__
"""Makes a named tuple in half the time that its class takes."""

# NB: a node holds very many idle groups. They share these until they have some of their own.
_NO_WAITERS: Final = IndexWaiters()
_NOTHING_DONE: Final = list[tuple[Callable[..., None], tuple[Any, ...]]]()


@attrs.frozen
class ApplyThreads:
    """The worker threads that a node lends to its blocking machines."""

    limiter: trio.CapacityLimiter
    patience: float
    """Seconds that a stopping group waits for its batch in a thread. After that, the thread is left
    to itself.
    """


class Applier:
    """Applies entries in order, and each exactly once in the life of a machine."""

    __slots__ = (
        *("_codec", "_commands", "_done", "_failure", "_has_to_wait", "_host", "_inbox"),
        *("_is_busy", "_key", "_log", "_machine", "_moved_at", "_node_id", "_paces", "_proposals"),
        *("_restore_scope", "_sessions", "_snapshot", "_thread_scope", "_told_slow", "_waiting"),
        *("applied_bytes", "applied_index", "closed_error", "halted", "is_restoring", "level"),
        *("queries", "queue", "run_query", "threads", "uses", "views"),
    )

    def __init__(
        self,
        key: GroupKey,
        machine: StateMachine,
        codec: Codec,
        proposals: Proposals,
        log: LogStorage,
        inbox: Inbox,
        host: Host,
    ) -> None:
        self._key, self._node_id = key, host.node_id
        self._machine, self._codec = machine, codec
        self._proposals, self._log, self._inbox = proposals, log, inbox
        self._sessions = (
            StoredSessions(machine.declared_errors, machine)
            if defines(machine, "store_state")
            else SessionTable(machine.declared_errors)
        )
        self._host, self.threads = host, host.apply_threads
        self._thread_scope: trio.CancelScope | None = None
        self._restore_scope: trio.CancelScope | None = None
        self.closed_error: Exception | None = None
        # NB: lists, since an empty deque takes 0.7 KiB, and every idle group has these objects.
        self.queue: list[Entry] = []
        """Entries to apply. All other work is announced by `wake`."""
        self._is_busy = False
        # On Trio's clock: when work that takes time was begun, or when a part of it was last done.
        self._moved_at = 0.0
        # Filled by the machine's thread: functions to call on the event loop, with their arguments.
        self._done = _NOTHING_DONE
        self._commands = 0  # commands run since the pace was last measured
        # Seconds for a command: the last two measurements.
        self._paces = (_PACE_UNKNOWN, _PACE_UNKNOWN)
        self._snapshot: EntryId | None = None  # to be restored before anything else is applied
        self.is_restoring = False
        """The machine takes over a snapshot, or is about to."""
        self.views: Final = Views(self, machine)
        # Up to this time it was reported that the machine held up the event loop.
        self._told_slow = 0.0
        self.queries: Final = QueryRunner(self, machine)
        self.run_query: Callable[[Any], Any] | None = None
        """Called in place of `StateMachine.query`, to check that queries change nothing."""
        self._has_to_wait = False  # the last batch could not be stored
        self._failure: Exception | None = None
        self.halted: Exception | None = None
        """Why the machine is neither used nor asked until a snapshot has been restored. None: the
        machine is in use.
        """
        self._waiting = _NO_WAITERS
        self.applied_index: Index = 0
        self.level = 0
        """The group's feature level, as far as this replica has applied the log."""
        machine._trioraft_set_level(0)
        self.applied_bytes = 0
        """Bytes of payload that were applied in this process."""
        self.uses = 0
        """How often the machine was used: commands, questions, restores. While this number stays
        the same, so does the machine's state.
        """

    def begin(self, applied: Index, snapshot: EntryId | None) -> None:
        """Set what the machine has at the start: everything up to `applied`, once it has been
        restored from `snapshot`.
        """
        if snapshot is None:
            self.applied_index = applied
            if applied and self._machine._trioraft_has_levels:
                # The level is stored with the state, and no further entry may come for long.
                self.views.pending += (ViewRequest(int, self._load_level, None),)
        else:
            self.restore(snapshot)
            self.wake()

    def _load_level(self) -> None:
        """Give the machine the level of the session table. Called where commands are applied."""
        self._sessions.load()
        self._machine._trioraft_set_level(self._sessions.level)
        self.level = max(self.level, self._sessions.level)

    def wake(self) -> None:
        """Give the driver another turn."""
        self._inbox.wake()

    def add(self, entries: Sequence[Entry]) -> None:
        """Have `work` apply entries."""
        self.queue.extend(entries)

    def apply(self, entries: Sequence[Entry]) -> None:
        """Apply entries at once, if nothing else is to be done with the machine first. Otherwise
        `work` applies them.

        Raises:
            StateMachineError: the machine raised an error that it does not declare.
        """
        if (
            self.queue
            or self._is_busy
            or self._machine.blocking
            or self._snapshot is not None
            or self.halted is not None
            or self.views.pending
            or self.queries.questions.due
            or len(entries) > SLICE
        ):
            self.add(entries)
        else:
            self._apply_slice(entries)

    def restore(self, at: EntryId) -> None:
        """Replace the machine's state by the snapshot at `at`, before any entry that is added from
        now on. The snapshot holds the entries that are still waiting, so these are dropped.
        """
        self.queue.clear()
        self._snapshot, self.is_restoring = at, True
        # NB: the machine's state for the last entry may be wrong, so no caller may count on it
        # before the snapshot is restored.
        self.applied_index = min(self.applied_index, at.index - 1)

    def halt(self, reason: Exception) -> None:
        """Stop using the machine until a snapshot has been restored, because its state is wrong.
        All callers are refused with `reason`.
        """
        self.halted = reason
        self.queries.questions.refuse(reason)
        self._proposals.abandon_from(0, str(reason))

    @property
    def is_patient(self) -> bool:
        """Whether callers wait for an answer for as long as the machine works on it."""
        return self._machine._trioraft_is_patient

    @property
    def is_idle(self) -> bool:
        """Whether nothing is being done with the machine just now."""
        return not self._is_busy and self._snapshot is None

    def work(self, nursery: Nursery) -> None:
        """Apply the next slice, or hand a batch to a thread. Wakes the driver when there is more to
        do or to tell.

        Raises:
            StateMachineError: the machine raised an error that it does not declare, now or in its
                thread.
            SnapshotError, StorageError: the machine could not be restored from a snapshot.
        """
        if self._done:
            self._tell_done()
        if self._failure is not None:
            raise self._failure
        is_asked = bool(self.queries.questions.due)
        if is_asked and self.queries.reads_stored:
            is_asked = False
            if not self.is_restoring:
                self.queries.start_threads(nursery)
        if self._is_busy:
            return
        if self._snapshot is not None:
            snapshot, self._snapshot = self._snapshot, None
            self.start_exclusive(nursery, "restore snapshot", self._restore, snapshot)
            return
        if self.halted is not None:
            return
        if self.views.pending:
            self.views.serve(nursery)
        if not (self.queue or is_asked) or self._is_busy:
            return
        if self._machine.blocking:
            size = self._slice_size()
            batch, self.queue = self.queue[:size], self.queue[size:]
            self.start_exclusive(nursery, "apply", self._apply_in_thread, batch)
            return
        if is_asked:
            self.queries.questions.tell(
                self.queries.answer_all(self.queries.questions.begin()), self.applied_index
            )
        size = self._slice_size()
        entries, self.queue = self.queue[:size], self.queue[size:]
        self._apply_slice(entries)
        if self.queue or (
            self.views.pending
            and any(request.at == self.applied_index for request in self.views.pending)
        ):
            self.wake()

    def start_exclusive(
        self, nursery: Nursery, name: str, work: Callable[..., Awaitable[None]], *arguments: Any
    ) -> None:
        """Start a child task that does something with the machine."""
        self._is_busy, self._moved_at = True, trio.current_time()
        nursery.start_soon(self._run, work, arguments, name=name)

    def end_exclusive(self) -> None:
        """Release the state machine at the end of a task of `start_exclusive`."""
        self._is_busy = False
        self.wake()

    async def _run(self, work: Callable[..., Awaitable[None]], arguments: tuple[Any, ...]) -> None:
        try:
            await work(*arguments)
        except Exception as error:  # noqa: BLE001  # for example, no worker thread could be started
            # The driver stops the group in its next turn, and tells the callers why.
            self._fail(error)
            self.wake()

    # --- batches ----------------------------------------------------------------------------------

    def _slice_size(self) -> int:
        """Return how many entries may be applied before another task has a turn, or before a view
        is to be taken.
        """
        size = min(SLICE, len(self.queue))
        return (
            min(size, self.views.next_index() - self.applied_index) if self.views.pending else size
        )

    def _apply_slice(self, entries: Sequence[Entry]) -> None:
        """Apply entries that stand before the queue. What there is no time for goes back there."""
        begun = since = now = perf_counter()
        end = begun + SLICE_SECONDS
        for entry in entries:
            result, error = (
                self._run_command(entry, entry.payload)
                if entry.kind is _COMMAND
                else self._apply(entry)
            )
            now = perf_counter()
            self._applied(entry, result, error)
            if now >= end:
                # NB: callers that waited for the entry before may have asked the machine since
                # then.
                self.note_slow(now - max(since, self._told_slow), "apply", entry)
                self.queue[:0] = entries[entry.index - entries[0].index + 1 :]
                break
            since = now
        if self._commands:  # as `_note_pace`
            self._paces = self._paces[1], (now - begun) / self._commands
            self._commands = 0

    def note_slow(self, seconds: float, method: str, argument: Any) -> None:
        """Report code of the machine that was at work for so long, if it held up the event loop.

        Args:
            argument: the query, or the entry of the command.
        """
        if seconds < SLOW_SECONDS or self._machine.blocking:
            return
        self._told_slow = perf_counter()
        if isinstance(argument, Entry):
            payload = (
                command_of(argument.payload)
                if argument.kind is EntryKind.SESSION
                else argument.payload
            )
            if payload is None or argument.kind not in (EntryKind.SESSION, EntryKind.COMMAND):
                return  # no code of the machine ran: perhaps the process got no time
            argument = self._codec.decode(payload)
        code = self._machine._trioraft_code(method, argument)
        self._host.loop_blocked(self._key.group_id, code, seconds)

    async def _apply_in_thread(self, batch: list[Entry]) -> None:
        if self.is_closed():
            return
        asked = [] if self.queries.reads_stored else self.queries.questions.begin()
        loop = trio.lowlevel.current_trio_token()
        while True:
            self._done, self._has_to_wait = [], False
            rest = await self.in_thread(
                partial(self._run_batch, batch, asked, self.applied_index, loop)
            )
            if self.is_closed() or rest is None:
                return  # all callers are answered already
            if self._done or not self._has_to_wait:
                self._tell_done()
            if not self._has_to_wait or self._snapshot is not None:
                break
            batch, asked = rest, []
            await trio.sleep(RETRY_SECONDS)
        if self._snapshot is None:  # otherwise the snapshot holds the rest
            self.queue[:0] = rest
        self.end_exclusive()

    def _run_batch(
        self,
        batch: list[Entry],
        asked: list[Question],
        applied: Index,
        loop: trio.lowlevel.TrioToken,
    ) -> list[Entry]:
        """Answer the questions `asked` and apply the batch; return the entries that are left of it.
        Runs in the machine's thread.
        """
        # NB: questions and commands share one hop to the thread. Otherwise callers that ask all the
        # time would keep the commands waiting.
        # To tell of no answers would count as progress of a machine that hangs (`stalled`).
        if asked:
            self._done.append(
                (self.queries.questions.tell, (self.queries.answer_all(asked), applied))
            )
        stored, done = 0, self._done
        if stores := isinstance(self._sessions, StoredSessions):
            done = []  # until it is stored
            self._load_level()
        database, level = self.queries.database, self._sessions.level
        begun = perf_counter()
        for number, entry in enumerate(batch, 1):
            try:
                if done and database is not None and database._trioraft_must_store(entry.payload):
                    self._store(entry.index - 1)
                    self._done.extend(done)
                    stored, done = number - 1, []
                done.append((self._applied, (entry, *self._apply(entry))))
                is_slow = perf_counter() >= begun + SLICE_SECONDS
                # A transaction ends at a new level, so all its commands follow the same rules.
                if stores and (is_slow or number == len(batch) or level != self._sessions.level):
                    level = self._sessions.level
                    self._store(entry.index)
                    self._done.extend(done)
                    stored, done = number, []
            except StateMachineError as error:
                if stores and will_pass(error.__cause__):
                    self._forget_unstored(error)
                    return batch[stored:]
                self._done.append((self._fail, (error,)))
                return []
            if not is_slow:
                continue
            self._note_pace(begun)
            begun = perf_counter()
            if (
                self.queries.questions.due
                or self.views.pending
                or self.halted is not None
                or self.is_closed()
            ):
                return batch[number:]
            with contextlib.suppress(trio.RunFinishedError):
                loop.run_sync_soon(self.wake, idempotent=True)
        self._note_pace(begun)
        return []

    def _store(self, index: Index) -> None:
        """Have the machine store what it has applied up to `index`, with the sessions."""
        sessions = self._sessions
        try:
            if isinstance(sessions, StoredSessions):
                sessions.store(index)
        except (KeyboardInterrupt, trio.Cancelled):
            raise
        except BaseException as error:  # as for a command
            code = f"{type(self._machine).__name__}.store_state()"
            raise StateMachineError(self._key.group_id, index, code, error) from error

    def _forget_unstored(self, error: StateMachineError) -> None:
        """Note that the machine could not store its state, and has to wait. It has returned to what
        it stored last, and so do the sessions.
        """
        self._sessions = StoredSessions(self._machine.declared_errors, self._machine)
        self._has_to_wait = True
        text = f"{error}; the group waits on this node, and tries again each second"
        self._host.announcer.log_failure(f"storing group {self._key.group_id}", text, error)

    def _tell_done(self) -> None:
        """Tell what the machine's thread has done since the last call."""
        self._moved_at = trio.current_time()
        while self._done:
            tell, what = self._done.pop(0)
            tell(*what)

    def _fail(self, error: Exception) -> None:
        self._failure = error

    def _note_pace(self, begun: float) -> None:
        # NB: this is real time, even where Trio's clock is a mock. On a mock clock a slice takes no
        # time, and a thread cannot read that clock.
        if self._commands:
            self._paces = (self._paces[1], (perf_counter() - begun) / self._commands)
            self._commands = 0

    @property
    def pace(self) -> float:
        """Seconds that the machine needs for a command. This is the lower of two measurements: one
        slow command does not make a slow machine.
        """
        return min(self._paces)

    @property
    def stalled(self) -> float:
        """Seconds for which the machine has been busy with the same thing; 0 if it is not busy."""
        return trio.current_time() - self._moved_at if self._is_busy else 0.0

    async def in_thread(self, code: Callable[[], T]) -> T | None:
        """Run `code` of the machine in a worker thread. None: the group stopped, and the thread was
        left to itself.
        """
        # NB: shielded, so that a stop waits for the code: the application may close the machine's
        # files next. `close` sets the time limit.
        with trio.CancelScope(shield=True) as self._thread_scope, giving_way():
            return await trio.to_thread.run_sync(
                code, abandon_on_cancel=True, limiter=self.threads.limiter
            )
        return None

    def is_closed(self) -> bool:
        return self.closed_error is not None

    def _apply(self, entry: Entry) -> Result:
        if entry.kind is _COMMAND:
            return self._run_command(entry, entry.payload)
        if entry.kind is EntryKind.SESSION:
            level = self._sessions.level
            result = self._sessions.apply(
                entry.index, entry.payload, lambda command: self._run_command(entry, command)
            )
            if self._sessions.level != level:
                self._load_level()
            return result
        return entry.index, None

    def _run_command(self, entry: Entry, payload: bytes) -> Result:
        self._commands += 1
        self.uses += 1
        group_id = self._key.group_id
        try:
            command = self._codec.decode(payload)
        except (KeyboardInterrupt, trio.Cancelled):
            raise  # meant for the whole program
        except BaseException as error:  # declared or not: other replicas may have decoded it
            raise StateMachineError(
                group_id, entry.index, f"{type(self._codec).__name__}.decode()", error
            ) from error
        try:
            context = _new(
                ApplyContext,
                (group_id, entry.index, entry.term, self._node_id, entry.time / 1000),
            )
            return self._machine.apply(command, context), None
        except (KeyboardInterrupt, trio.Cancelled):
            raise
        except BaseException as error:  # even SystemExit stops only this group
            if isinstance(error, Exception) and self._machine._trioraft_is_result(error):
                return None, error
            raise StateMachineError(
                group_id, entry.index, self._machine._trioraft_code("apply", command), error
            ) from error

    def _applied(self, entry: Entry, result: Any, error: Exception | None) -> None:
        index = entry.index
        self.applied_bytes += len(entry.payload)
        if self._proposals.waiting:
            self._proposals.answer(index, entry.term, result, error)
        self.applied_index = index  # as `_advance`, without a call for each entry
        if self._waiting is not _NO_WAITERS:
            self._waiting.reach(index)

    def _advance(self, index: Index) -> None:
        self.applied_index = index
        self._waiting.reach(index)

    # --- snapshots --------------------------------------------------------------------------------

    async def _restore(self, at: EntryId) -> None:
        if self.is_closed():
            return
        failure: Exception | None = None
        with trio.CancelScope() as self._restore_scope:
            try:
                self._sessions = await restore_machine(
                    self._machine,
                    self._sessions,
                    self._log.snapshots,
                    self._key,
                    at,
                    self.threads.limiter,
                    patience=self.threads.patience,
                )
            except Exception as error:  # noqa: BLE001  # any error stops this group and no other
                failure = error
        if self.is_closed():
            return
        if failure is None:
            self._proposals.abandon_to(
                at.index, f"this node got a snapshot up to {at} instead of the entry's result"
            )
            self._proposals.begin_term(at.term)
            self.uses += 1
            self.halted, self.level = None, max(self.level, self._sessions.level)
            self._advance(at.index)
        # If `_snapshot` is set, a newer snapshot is restored next, and may have replaced this one.
        elif self._snapshot is None:
            self._failure = failure
        self._is_busy, self.is_restoring = False, self._snapshot is not None
        self.wake()

    def session_records(self) -> Iterator[Any]:
        """Return the session table as the records that lead a snapshot."""
        return self._sessions.records()

    # --- who waits for an index -------------------------------------------------------------------

    async def wait_applied(self, index: Index, begun: float = math.inf) -> Index:
        """Wait until everything up to `index` is applied. Return the last index that is.

        Args:
            begun: when a caller that gives up after a time began to wait. inf: the caller does not
                give up.

        Raises:
            GroupStoppedError: nothing more will be applied.
            NotLeaderError: this replica gets no entries from `index` on.

        *Cancellation:* nothing is left behind.
        """
        waiter = Waiter(begun)
        self.notify(index, waiter)
        try:
            await waiter.wait()
        except trio.Cancelled:
            self.forget(waiter)
            raise
        return self.applied_index

    def notify(self, index: Index, token: Token) -> None:
        """Tell `token` once everything up to `index` is applied."""
        if self.closed_error is not None:
            token.fail(self.closed_error)
        elif index <= self.applied_index and self.halted is None:
            token.succeed(index)
        else:
            self.add_waiter(index, token)

    def add_waiter(self, index: Index, token: Token) -> None:
        if self._waiting is _NO_WAITERS:
            self._waiting = IndexWaiters()
        self._waiting.add(index, token)
        # NB: the driver checks in its turns whether the entry can still come, and without this
        # there may be no turn for long.
        self.wake()

    def forget(self, token: Token) -> None:
        """Remove a token whose caller has left: it waited for an index, or asked a question."""
        self._waiting.forget(token)
        if isinstance(token, Question):
            self.queries.questions.forget(token)

    def take_overdue(self, limit: float) -> list[tuple[Index, Token]]:
        """Remove the callers that asked the machine at `limit` or before and have no answer. Return
        them, each with the index that the machine must have applied for the answer.
        """
        return [
            *self._waiting.take_overdue(limit),
            *((0, question) for question in self.queries.questions.take_overdue(limit)),
        ]

    @property
    def has_callers(self) -> bool:
        """Whether a caller waits for the machine that gives up after a time."""
        return self._waiting.are_bounded or self.queries.questions.are_awaited

    def abandon_from(self, index: Index, error: Exception) -> None:
        """Fail the callers that wait for `index` or more: these entries will not come to this
        replica.
        """
        self._waiting.abandon_from(index, error)

    @property
    def waiting(self) -> int:
        """How many callers wait for an index."""
        return len(self._waiting)

    def close(self, error: Exception) -> None:
        """Apply nothing more, except for the batch that is in a thread, and answer all callers with
        `error`.
        """
        self.closed_error = error
        if self._restore_scope is not None:
            self._restore_scope.cancel()
        for request in self.views.pending:
            request.waiter.fail(error)
        if self._thread_scope is not None:
            self._thread_scope.deadline = trio.current_time() + self.threads.patience
        self._waiting.abandon_from(0, error)
        self.queries.questions.fail(error)


def will_pass(error: BaseException | None) -> bool:
    """Whether a machine that stores its state should try again, and need not be stopped."""
    return isinstance(error, StorageError) and error.kind in {"full", "busy"}

"""Applies committed entries to the state machine, and delivers the results to callers.

- A non-blocking state machine runs on the event loop, in slices, so that a long replay does not
  stall other groups. A replicated object counts as blocking while it has a long walk (`_walks`).
- A blocking one runs in a worker thread, one batch at a time, under a task that exists only while
  there is work. Results are delivered during the batch, so callers need not wait for its end and a
  slow state machine can be told from a hung one.
- A durable one commits a transaction after each batch, and after each part of a slow batch
  (`StateMachine.store_state`). Results are delivered only then, because concurrent queries see only
  stored state.

Applying a batch, restoring a snapshot and taking a view are mutually exclusive, so a view never
reflects half a batch. `_queries` and `_views` implement the two kinds of reading.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from time import perf_counter
from typing import TYPE_CHECKING, Any, Final, TypeVar

import trio

from .._bad_arguments import limit_zone_depth
from .._errors import (
    StateMachineError,
    StorageError,
)
from .._exit import finish_before_exit
from .._fairness import yielding_gil
from .._machine import Codec, StateMachine
from .._types import EntryId, GroupKey, Index
from ..core import Entry, EntryKind
from ..sessions import (
    IndexWaiters,
    Proposals,
    Question,
    StoredSessions,
    Token,
    Waiter,
    command_of,
    is_batch,
)
from ..wire import original
from ._entries import SLICE_SECONDS, EntryRunner
from ._host import Host
from ._inbox import Inbox
from ._numbering import Numbering
from ._nursery import Nursery
from ._object import hosted_object
from ._parking import Parking
from ._queries import SLOW_SECONDS, QueryRunner
from ._startup import find_renumbered
from ._views import ViewRequest, Views
from ._walks import Offload, Postponed, Walkable, walk_slot
from .snapshots._restoring import restore_machine

if TYPE_CHECKING:
    from ..storage import LogStorage

T = TypeVar("T")

SLICE: Final = 256
"""Entries applied between two checkpoints: about a millisecond for a fast state machine."""

RETRY_SECONDS: Final = 1.0
"""The delay before retrying when a state machine could not store its state (`is_transient`)."""

_WALK_PATIENCE: Final = 30.0
"""For this many seconds, a long walk is no reason to transfer leadership."""

_PACE_UNKNOWN: Final = 0.001

_COMMAND: Final = EntryKind.COMMAND  # needed per entry, and an enum lookup is slow

# Shared placeholders that keep idle groups small.
_NO_WAITERS: Final = IndexWaiters()
_NOTHING_DONE: Final = list[tuple[Callable[..., None], tuple[Any, ...]]]()


class Applier:
    """Applies entries in order, each exactly once per state machine instance."""

    __slots__ = (
        *("_object", "_codec", "_done", "_failure", "_has_to_wait", "_host", "_inbox"),
        *("_is_busy", "_key", "_log", "_machine", "_moved_at", "_paces", "_proposals"),
        *(
            "_restore_scope",
            "_snapshot",
            "_search_to",
            "_skip_to",
            "_thread_scope",
            "_slow_reported_until",
            "_waiting",
        ),
        *("applied_bytes", "applied_index", "closed_error", "halted", "is_restoring", "level"),
        *("replay_to", "call_bytes", "extra_calls", "runner"),
        *("parking", "queries", "queue", "run_query", "threads", "uses", "views", "walk"),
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
        limit_zone_depth()
        self._key = key
        self._machine, self._codec = machine, codec
        self._object: Final = hosted_object(machine)
        self._proposals, self._log, self._inbox = proposals, log, inbox
        self.runner: Final = EntryRunner(self, key, machine, codec, host)
        self._host, self.threads = host, host.apply_threads
        self._thread_scope: trio.CancelScope | None = None
        self._restore_scope: trio.CancelScope | None = None
        self.closed_error: Exception | None = None
        # A list, because an empty deque would cost every idle group 0.7 KiB.
        self.queue: list[Entry] = []
        """Entries waiting to be applied. All other work is signalled through `wake`."""
        self._is_busy = False
        # When the exclusive task started or last made progress, on Trio's clock.
        self._moved_at = 0.0
        # Callbacks, with arguments, that the worker thread queues for the event loop.
        self._done = _NOTHING_DONE
        # The last two measurements of seconds per command.
        self._paces = (_PACE_UNKNOWN, _PACE_UNKNOWN)
        self._snapshot: EntryId | None = None  # to be restored before any further entry
        # After a forced recovery, a durable state machine reports its position by a former index.
        # The log is searched for it up to the first index, and then skipped up to the second.
        self._search_to = self._skip_to = 0
        self.is_restoring = False
        """Whether a snapshot is being restored or is about to be."""
        self.views: Final = Views(self, machine)
        # Blocking of the event loop has been reported up to this time.
        self._slow_reported_until = 0.0
        self.queries: Final = QueryRunner(self, machine)
        self.run_query: Callable[[Any], Any] | None = None
        """Replaces `StateMachine.query`, to check that queries do not mutate the state."""
        self._has_to_wait = False  # the last batch could not be stored
        self._failure: Exception | None = None
        self.halted: Exception | None = None
        """Why the state machine is out of use until a snapshot is restored, or None."""
        self._waiting = _NO_WAITERS
        self.parking: Parking | None = None
        self.walk: Offload | None = None
        """Set while a non-blocking state machine runs in a worker thread."""
        if self._object is not None and not machine.blocking:
            self._object.may_postpone = True
        self.applied_index: Index = 0
        self.level = 0
        """The group's feature level as of `applied_index`."""
        machine._trioraft_set_level(0)
        self.call_bytes = 0
        """The least that a batched call adds to `applied_bytes`, so that replays stay short."""
        self.applied_bytes = 0
        """The payload bytes applied in this process."""
        self.extra_calls = 0
        """By how many the applied calls exceed their entries. A replay does not count."""
        self.replay_to: Index = 0
        self.uses = 0
        """Counts commands, queries and restores. The state cannot change while this does not."""

    def begin(self, applied: Index, snapshot: EntryId | None, last: Index = 0) -> None:
        """Set the initial state: everything up to `applied`, once `snapshot` is restored. The log
        ends at `last`.
        """
        self.replay_to = last
        if snapshot is None:
            self.applied_index = applied
            if applied and self._object is not None:
                # Load the stored level now, because the next entry may be a long time away.
                self.views.pending += (ViewRequest(int, self.runner.load_level, None),)
        else:
            self.restore(snapshot)
            self._search_to = last
            self.wake()

    def wake(self) -> None:
        """Schedule a step of the driver."""
        self._inbox.wake()

    def add(self, entries: Sequence[Entry]) -> None:
        """Queue entries for `work`."""
        self.queue.extend(entries)

    def apply(self, entries: Sequence[Entry]) -> None:
        """Apply entries immediately if the state machine is free, or else queue them for `work`.

        Raises:
            StateMachineError: the state machine raised an undeclared error.
        """
        if (
            self.queue
            or self._is_busy
            or self._machine.blocking
            or self.walk is not None
            or self.is_restoring
            or self.halted is not None
            or self.views.pending
            or self.queries.questions.due
            or len(entries) > SLICE
        ):
            self.add(entries)
        else:
            self._apply_slice(entries)

    def restore(self, at: EntryId) -> None:
        """Restore the snapshot at `at` before any further entry. Queued entries are dropped, since
        the snapshot covers them.
        """
        self.queue.clear()
        self._snapshot, self.is_restoring = at, True
        self._search_to = self._skip_to = 0
        # A diverged replica may already be at this index with a wrong state, so callers must wait
        # for the restore.
        self.applied_index = min(self.applied_index, at.index - 1)

    def halt(self, reason: Exception) -> None:
        """Stop using a diverged state machine until a snapshot is restored. Calls get `reason`."""
        self.halted = reason
        self.queries.questions.refuse(reason)
        self.wake_parked()
        self._proposals.abandon_from(0, str(reason))

    def resume(self) -> None:
        """Undo `halt`. Entries have been queued meanwhile, so none is skipped."""
        self.halted = None
        self._advance(self.applied_index)
        self.wake()

    @property
    def is_patient(self) -> bool:
        """Whether a running query is exempt from the request timeout."""
        return self._machine._trioraft_waits_for_queries

    @property
    def is_idle(self) -> bool:
        """Whether no batch, restore or view is in progress, and no restore is pending."""
        return not self._is_busy and not self.is_restoring

    @property
    def is_walking(self) -> bool:
        """Whether the state machine makes no progress only because of a long walk."""
        is_busy = self._is_busy and not self.is_restoring
        return is_busy and self.walk is not None and self.stalled < _WALK_PATIENCE

    @property
    def walkable(self) -> Walkable | None:
        """The state machine's side of long walks, if it is a non-blocking replicated object."""
        return None if self._object is None or self._machine.blocking else self._object.walker()

    @property
    def numbers(self) -> Numbering:
        """The call numbers. Those of a plain state machine are its log indexes."""
        return Numbering() if self._object is None else self._object.state.numbers

    @property
    def positions(self) -> Numbering:
        """What `tail` counts in: call numbers if calls may share an entry, or else log indexes."""
        return self.numbers if self._is_strict else Numbering()

    @property
    def _is_strict(self) -> bool:
        return self._object is not None and self._object.state.is_strict

    def begin_walk(self) -> Offload:
        """Run the next batch, and the queries before it, in a worker thread."""
        if self.walk is None:
            self.walk = Offload()
        return self.walk

    def work(self, nursery: Nursery) -> None:
        """Apply the next slice, or start a batch in a thread. Schedules another step if work
        remains.

        Raises:
            StateMachineError: the state machine raised an undeclared error, here or in its thread.
            SnapshotError, StorageError: a snapshot could not be restored.
        """
        if self._done:
            self._deliver_results()
        if self._failure is not None:
            raise self._failure
        is_asked = bool(self.queries.questions.due)
        if is_asked and self.queries.reads_stored:
            is_asked = False
            if not self.is_restoring:
                self.queries.start_threads(nursery)
        if self._is_busy:
            if self.walk is not None and (entry := self.walk.entry) is not None:
                self.walk.entry = None
                self.start_exclusive(nursery, "apply", self._apply_in_thread, [entry], [])
            return
        if self._snapshot is not None:
            snapshot, self._snapshot = self._snapshot, None
            self.start_exclusive(nursery, "restore snapshot", self._restore, snapshot)
            return
        if self._skip_to:
            self._skip_stored()
            return
        if self.halted is not None:
            return
        if self.views.pending:
            self.views.serve(nursery)
        if not (self.queue or is_asked) or self._is_busy:
            return
        if self._machine.blocking or self.walk is not None:
            size = self._slice_size() if self.walk is None or self.walk.is_lasting else 0
            batch, self.queue = self.queue[:size], self.queue[size:]
            self.start_exclusive(nursery, "apply", self._apply_in_thread, batch)
            return
        if is_asked and (postponed := self._answer_due()):
            self.start_exclusive(nursery, "apply", self._apply_in_thread, [], postponed)
            return
        size = self._slice_size()
        entries, self.queue = self.queue[:size], self.queue[size:]
        self._apply_slice(entries)
        if self.queue or (
            self.views.pending
            and any(request.at == self.applied_index for request in self.views.pending)
        ):
            self.wake()

    def _answer_due(self) -> list[Question]:
        """Run the queued queries on the event loop, and return those that were postponed."""
        questions = self.queries.questions
        answers = self.queries.answer_all(questions.begin())
        questions.tell(
            (each for each in answers if type(each[1]) is not Postponed), self.applied_index
        )
        return [question for question, answer in answers if type(answer) is Postponed]

    def _skip_stored(self) -> None:
        """Drop queued entries that the state machine has stored under their former indexes. This
        counts as restoring, because its state is ahead of `applied_index` meanwhile.
        """
        if count := min(len(self.queue), self._skip_to - self.applied_index):
            del self.queue[:count]
            self._advance(self.applied_index + count)
            if self.applied_index == self._skip_to:
                self._skip_to, self.is_restoring = 0, False
            self.wake()

    def start_exclusive(
        self, nursery: Nursery, name: str, work: Callable[..., Awaitable[None]], *arguments: Any
    ) -> None:
        """Start a task that has exclusive use of the state machine until `end_exclusive`."""
        self._is_busy, self._moved_at = True, trio.current_time()
        nursery.start_soon(self._run, work, arguments, name=name)

    def end_exclusive(self) -> None:
        """Release the state machine at the end of a task of `start_exclusive`."""
        self._is_busy = False
        if self.walk is not None and not self.walk.is_lasting:
            self.walk = None
        self.wake()

    async def _run(self, work: Callable[..., Awaitable[None]], arguments: tuple[Any, ...]) -> None:
        try:
            await work(*arguments)
        except Exception as error:  # noqa: BLE001  # for example, no thread could start
            # The next step stops the group and reports the error to callers.
            self._fail(error)
            self.wake()

    # --- batches ----------------------------------------------------------------------------------

    def _slice_size(self) -> int:
        """Return how many entries may be applied before yielding or taking a requested view."""
        size = min(SLICE, len(self.queue))
        return (
            min(size, self.views.next_index() - self.applied_index) if self.views.pending else size
        )

    def _apply_slice(self, entries: Sequence[Entry]) -> None:
        """Apply entries that precede the queue, and put back those for which time runs out."""
        begun = since = now = perf_counter()
        end = begun + SLICE_SECONDS
        for entry in entries:
            try:
                result, error = (
                    self.runner.run_command(entry, entry.payload)
                    if entry.kind is _COMMAND
                    else self.runner.apply(entry)
                )
            except Postponed as postponed:
                self._postpone(entry, postponed)
                self.queue[:0] = entries[entry.index - entries[0].index + 1 :]
                break
            now = perf_counter()
            self._applied(entry, result, error)
            if now >= end:
                # Exclude queries that ran, and were reported, after the previous entry.
                self.note_slow(now - max(since, self._slow_reported_until), "apply", entry)
                self.queue[:0] = entries[entry.index - entries[0].index + 1 :]
                break
            since = now
        if self.runner.commands:  # `_note_pace`, inlined
            self._paces = self._paces[1], (now - begun) / self.runner.commands
            self.runner.commands = 0
        # `_note_change`, inlined
        if self._object is not None and self._object.state.exchange is not None:
            self._host.exchange_changed(self._key.group_id)

    def _postpone(self, entry: Entry, postponed: Postponed) -> None:
        """Leave an entry to a thread, which the next step starts. The session table sees the entry
        again, which is harmless because it has recorded no result.
        """
        walk = self.begin_walk()
        walk.entry, walk.resume = entry, postponed.resume
        if postponed.resume is None and self._is_strict and (walkable := self.walkable):
            walk.begin_survey(walkable)  # the command may build a large value
        # The state may be ahead of `applied_index` already.
        self._is_busy, self._moved_at = True, trio.current_time()
        self.wake()

    def _survey(self) -> None:
        """Leave the event loop if the state may hold a large value."""
        if (walkable := self.walkable) is not None:
            walk = Offload()
            walk.begin_survey(walkable)
            walk.continue_survey(walkable)
            self.walk = walk if walk.is_lasting else None

    def _note_change(self) -> None:
        if self._object is not None and self._object.state.exchange is not None:
            self._host.exchange_changed(self._key.group_id)

    def note_slow(self, seconds: float, method: str, argument: Any) -> None:
        """Report state machine code that blocked the event loop for too long.

        Args:
            argument: the query, or the command's entry.
        """
        if seconds < SLOW_SECONDS or self._machine.blocking or self.walk is not None:
            return
        self._survey()
        self._slow_reported_until = perf_counter()
        if isinstance(argument, Entry):
            argument = original(argument)
            if argument.kind is EntryKind.SESSION and is_batch(argument.payload):
                return  # the runner names the slow ones
            payload = (
                command_of(argument.payload)
                if argument.kind is EntryKind.SESSION
                else argument.payload
            )
            if payload is None or argument.kind not in (EntryKind.SESSION, EntryKind.COMMAND):
                return  # no user code ran, so the process was probably descheduled
            argument = self._codec.decode(payload)
        self.runner.note_blocked(self._machine._trioraft_code(method, argument), seconds)

    async def _apply_in_thread(
        self, batch: list[Entry], asked: list[Question] | None = None
    ) -> None:
        if self.is_closed():
            return
        if asked is None:
            asked = [] if self.queries.reads_stored else self.queries.questions.begin()
        loop = trio.lowlevel.current_trio_token()
        while True:
            self._done, self._has_to_wait = [], False
            rest = await self.in_thread(
                partial(self._run_batch, batch, asked, self.applied_index, loop)
            )
            if self.is_closed() or rest is None:
                return  # `close` has already failed all callers
            if self._done or not self._has_to_wait:
                self._deliver_results()
            if not self._has_to_wait or self._snapshot is not None:
                break
            batch, asked = rest, []
            await trio.sleep(RETRY_SECONDS)
        if self._snapshot is None:  # otherwise the snapshot covers the rest
            self.queue[:0] = rest
        self.end_exclusive()

    def _run_batch(
        self,
        batch: list[Entry],
        asked: list[Question],
        applied: Index,
        loop: trio.lowlevel.TrioToken,
    ) -> list[Entry]:
        """Run the queries in `asked`, apply the batch, and return its unapplied rest. Runs in the
        worker thread.
        """
        # Queries and commands share one trip to the thread, so constant queries cannot starve
        # commands. An empty list of results is not queued, because it would count as progress
        # (`stalled`).
        if asked:
            self._done.append(
                (self.queries.questions.tell, (self.queries.answer_all(asked), applied))
            )
        stored, done = 0, self._done
        if stores := isinstance(self.runner.sessions, StoredSessions):
            done = []  # withheld until stored
            self.runner.load_level()
        database, level = self.queries.database, self.runner.sessions.level
        begun = perf_counter()
        for number, entry in enumerate(batch, 1):
            try:
                if done and database is not None and database._trioraft_must_store(entry.payload):
                    self._store(entry.index - 1)
                    self._done.extend(done)
                    stored, done = number - 1, []
                done.append((self._applied, (entry, *self.runner.apply(entry))))
                is_slow = perf_counter() >= begun + SLICE_SECONDS
                # A new level ends the transaction, so all its commands follow the same rules.
                if stores and (
                    is_slow or number == len(batch) or level != self.runner.sessions.level
                ):
                    level = self.runner.sessions.level
                    self._store(entry.index)
                    self._done.extend(done)
                    stored, done = number, []
            except StateMachineError as error:
                if stores and is_transient(error.__cause__):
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
        """Make the state machine store its state and the session table as of `index`."""
        sessions = self.runner.sessions
        try:
            if isinstance(sessions, StoredSessions):
                sessions.store(index)
        except (KeyboardInterrupt, trio.Cancelled):
            raise
        except BaseException as error:  # as in `EntryRunner.run_command`
            code = f"{type(self._machine).__name__}.store_state()"
            raise StateMachineError(self._key.group_id, index, code, error) from error

    def _forget_unstored(self, error: StateMachineError) -> None:
        """Handle a transient failure to store. The state machine has rolled back, so roll back the
        session table too, and retry later.
        """
        self.runner.sessions = StoredSessions(self._machine.declared_errors, self._machine)
        self._has_to_wait = True
        text = f"{error}; this replica is paused, and retries every second"
        self._host.announcer.log_failure(f"storing group {self._key.group_id}", text, error)

    def _deliver_results(self) -> None:
        """Run the callbacks that the worker thread has queued."""
        self._moved_at = trio.current_time()
        if self._done:
            self._note_change()
        while self._done:
            tell, what = self._done.pop(0)
            tell(*what)

    def finish_stopped(self) -> bool:
        """Count a batch that ended after `close` as applied. Return whether the state is that of
        `applied_index`, with no command half done.
        """
        if not self.is_idle:
            scope, walk = self._thread_scope, self.walk
            is_walking = walk is not None and walk.entry is None and walk.resume is None
            if (
                not (self._machine.blocking or is_walking)
                or scope is None
                or scope.cancelled_caught
            ):
                return False
            self._deliver_results()
        return self._failure is None and not self.runner.sessions.batch_place

    def _fail(self, error: Exception) -> None:
        self._failure = error

    def _note_pace(self, begun: float) -> None:
        # Uses real time: a slice takes no time on a mock clock, and threads cannot read Trio's
        # clock.
        if self.runner.commands:
            self._paces = (self._paces[1], (perf_counter() - begun) / self.runner.commands)
            self.runner.commands = 0

    @property
    def pace(self) -> float:
        """Seconds per command. The lower of two measurements, to ignore a single slow command."""
        return min(self._paces)

    @property
    def stalled(self) -> float:
        """Seconds since the exclusive task last made progress, or 0 if there is none."""
        return trio.current_time() - self._moved_at if self._is_busy else 0.0

    async def in_thread(self, code: Callable[[], T]) -> T | None:
        """Run `code` in a worker thread. Return None if a stopping group abandoned it."""
        if (walk := self.walk) is None or (walkable := self.walkable) is None:
            return await self._in_thread(code)
        walking = partial(walk.run, code, walkable)
        async with walk_slot():
            if self.is_closed():
                return None
            return await self._in_thread(
                partial(walkable.run_in_thread, walking, self.runner.note_blocked)
            )

    async def _in_thread(self, code: Callable[[], T]) -> T | None:
        # Shielded, so that stopping waits for the code: the application may close the state
        # machine's files next. `close` sets the deadline.
        with trio.CancelScope(shield=True) as self._thread_scope, yielding_gil():
            return await trio.to_thread.run_sync(
                finish_before_exit, code, abandon_on_cancel=True, limiter=self.threads.limiter
            )
        return None

    def is_closed(self) -> bool:
        return self.closed_error is not None

    def _applied(self, entry: Entry, result: Any, error: Exception | None) -> None:
        index = entry.index
        if type(result) is dict and self._object is not None:  # of a batch
            self.applied_bytes += max(len(entry.payload), len(result) * self.call_bytes)
            if result and index > self.replay_to:
                self.extra_calls += len(result) - 1
                if self._proposals.waiting:  # this node has counted the entry as one proposal
                    self._host.counters.proposals += len(result) - 1
        else:
            self.applied_bytes += len(entry.payload)
        if self._proposals.waiting:
            self._proposals.answer(index, entry.term, result, error)
        self.applied_index = index  # `_advance`, inlined
        if self._waiting is not _NO_WAITERS:
            self._waiting.reach(index)
        if self.parking is not None:
            self.parking.reach(index)

    def _advance(self, index: Index) -> None:
        """Move the applied index without applying entries."""
        self.applied_index = index
        self._waiting.reach(index)
        self.wake_parked()
        self._note_change()

    def wake_parked(self) -> None:
        """Make all parked queries run again."""
        if self.parking is not None:
            self.parking.wake_all()

    # --- snapshots --------------------------------------------------------------------------------

    async def _restore(self, at: EntryId) -> None:
        if self.is_closed():
            return
        failure: Exception | None = None
        last, self._search_to, position = self._search_to, 0, 0
        with trio.CancelScope() as self._restore_scope:
            try:
                if last and (stored := self._machine.stored_index()):
                    position = await find_renumbered(
                        self._key, self._log, stored, at.index + 1, last
                    )
                if not position:
                    self.runner.sessions = await restore_machine(
                        self._machine,
                        self.runner.sessions,
                        self._log.snapshots,
                        self._key,
                        at,
                        self.threads.limiter,
                        patience=self.threads.patience,
                    )
            except Exception as error:  # noqa: BLE001  # any error stops only this group
                failure = error
        if self.is_closed():
            return
        if failure is None:
            self._proposals.abandon_to(
                at.index, f"this node received a snapshot up to {at} instead of applying the entry"
            )
            self._proposals.begin_term(at.term)
            self.numbers.restored(at.index)
            self.uses += 1
            self.halted, self.level = None, max(self.level, self.runner.sessions.level)
            self._advance(at.index)
            self._survey()
        # A failure is ignored if a newer snapshot is pending, which may have replaced this file.
        elif self._snapshot is None:
            self._failure = failure
        if self._snapshot is None:
            self._skip_to = position
        self._is_busy = False
        self.is_restoring = self._snapshot is not None or bool(self._skip_to)
        self.wake()

    def session_records(self) -> Iterator[Any]:
        """Return the session table as the records that lead a snapshot."""
        return self.runner.sessions.records()

    # --- callers that wait for an index -----------------------------------------------------------

    async def wait_applied(self, index: Index, begun: float = math.inf) -> Index:
        """Wait until `index` is applied, and return the applied index.

        Args:
            begun: when the caller started waiting. inf exempts it from the request timeout.

        Raises:
            GroupStoppedError: the replica has stopped.
            NotLeaderError: the replica was removed and will not receive that entry.

        *Cancellation:* has no side effects.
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
        """Complete `token` once `index` is applied."""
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
        # A step checks whether the entry can still arrive, and an idle group might have none.
        self.wake()

    def forget(self, token: Token) -> None:
        """Remove the token of a cancelled caller that waited for an index or a query."""
        self._waiting.forget(token)
        if isinstance(token, Question):
            self.queries.questions.forget(token)

    def take_overdue(self, limit: float) -> list[tuple[Index, Token]]:
        """Remove the callers that have waited since `limit` or longer. Return each with the index
        that it needs.
        """
        return [
            *self._waiting.take_overdue(limit),
            *((0, question) for question in self.queries.questions.take_overdue(limit)),
        ]

    def take_readers_after(self, index: Index) -> list[Token]:
        """Remove and return the callers that wait for a later index, except those that are exempt
        from the request timeout.
        """
        return self._waiting.take_bounded_after(index)

    @property
    def has_callers(self) -> bool:
        """Whether any waiting caller is subject to the request timeout."""
        return self._waiting.are_bounded or self.queries.questions.are_awaited

    def abandon_from(self, index: Index, error: Exception) -> None:
        """Fail the callers that wait for `index` or later, which this replica will not receive."""
        self._waiting.abandon_from(index, error)

    @property
    def waiting(self) -> int:
        """The number of callers that wait for an index."""
        return len(self._waiting)

    def close(self, error: Exception) -> None:
        """Stop applying, apart from a batch in a thread, and fail all callers with `error`."""
        self.closed_error = error
        if self._restore_scope is not None:
            self._restore_scope.cancel()
        for request in self.views.pending:
            request.waiter.fail(error)
        if self._thread_scope is not None:
            self._thread_scope.deadline = trio.current_time() + self.threads.patience
        self._waiting.abandon_from(0, error)
        self.queries.close(error)
        self.wake_parked()


def is_transient(error: BaseException | None) -> bool:
    """Whether a failure to store should be retried instead of stopping the group."""
    return isinstance(error, StorageError) and error.kind in {"full", "busy"}

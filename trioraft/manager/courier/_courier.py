"""The courier of one group, for one term of its leader.

After each batch of applied entries, it takes a survey of the exchange, in constant time apart from
the channels that have changed, and starts a task for whatever is to be done.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Final, NamedTuple

import trio

from ..._errors import RaftError, explain
from ..._features import LETTERS_LEVEL
from ..._wakeup import Wakeup
from ...replicated import calls_of
from ...replicated.exchange import Exchange, Lock
from ._firing import Firing
from ._replica import BATCH_MAX, Replica
from ._routes import Routes, UnusableTargetError
from ._sending import Sender
from ._tasks import Tasks

TRANSACTION_TIMEOUT: Final = 10.0
"""Seconds after which a coordinator's leader aborts an undecided transaction."""

_PROBE_SECONDS: Final = 2.0
_PROBE_PAUSE: Final = 0.25
"""For the last seconds of that timeout, the leader asks the participant why it has not voted."""

INQUIRY_INTERVAL: Final = 3.0
"""Seconds between a locked participant's attempts to contact its coordinator."""


class _LetterCounts(NamedTuple):
    kept: int
    created: int
    dropped: int


class _PendingWork(NamedTuple):
    channels: list[str]
    """The keys of those that have changed."""
    timers: tuple[bool, float] | None
    needs_tick: bool
    lock: Lock | None
    failed: int
    failures: tuple[tuple[float, str, str, str], ...]
    letters: _LetterCounts


class Courier:
    """Acts on the exchange of a group that this node leads."""

    def __init__(self, replica: Replica, routes: Routes, tasks: Tasks, wakeup: Wakeup) -> None:
        self._replica, self._routes, self._tasks, self._wakeup = replica, routes, tasks, wakeup
        self.sender: Final = Sender(replica, routes, tasks)
        self._firing = Firing(replica, tasks, wakeup.set)
        self._is_ticking = False
        self._lock: tuple[int, int] | None = None
        """The key and the first index of the lock that was seen last."""
        self._lock_deadline = math.inf
        self.lock_problem: str | None = None
        """Why the coordinator that this group waits for cannot be contacted."""
        self._failed: int | None = None
        self._letters: _LetterCounts | None = None

    async def run(self) -> None:
        """Work until cancelled. It may be called again after an error."""
        await self._replica.catch_up()  # most of what a replay shows was done long ago
        is_first = True
        while True:
            survey = await self._replica.inspect(partial(self._survey, is_first))
            is_first = False
            for key in survey.channels:
                self.sender.touch(key)
            if survey.needs_tick and not self._is_ticking:
                self._is_ticking = True
                self._tasks.start(self._tick)
            self._log_failures(survey)
            self._log_letters(survey.letters)
            deadline = min(self._firing.act(survey.timers), self._watch_lock(survey.lock))
            with trio.move_on_at(deadline):
                await self._wakeup.wait()

    def _survey(self, is_first: bool, exchange: Exchange) -> _PendingWork:
        return _PendingWork(
            exchange.channels.take_changed(everything=is_first),
            self._firing.survey(exchange),
            exchange.needs_tick,
            exchange.transactions.locked(),
            exchange.failed,
            exchange.failures,
            _LetterCounts(
                len(exchange.letters), exchange.letters.created, exchange.letters.dropped
            ),
        )

    def _log_failures(self, survey: _PendingWork) -> None:
        count = 0 if self._failed is None else survey.failed - self._failed
        self._failed = survey.failed
        for _, what, class_name, text in survey.failures[-count:] if count > 0 else ():
            self._tasks.warn("failed call", f"the {what} has failed: {class_name}: {text}")

    def _log_letters(self, letters: _LetterCounts) -> None:
        """Log only what is new since the first survey, so that a new leader repeats nothing."""
        before, self._letters = self._letters or letters, letters
        kept, created, dropped = letters
        advice = f"run `trioraft dead-letters {self._replica.id}`"
        if created > before.created:
            text = f"a failed call is kept as dead letter {created} ({kept:,} in all): {advice}"
            self._tasks.warn("dead letter", text)
        if dropped > before.dropped:
            text = f"the oldest dead letter was dropped at the limit ({dropped:,} so far): {advice}"
            self._tasks.warn("dropped letter", text)

    async def _tick(self) -> None:
        """Add entries until the line has the indexes that it needs, in ever larger batches."""
        name = "number" if calls_of(self._replica.machine).replica.may_number else "tick"
        count, tick = 1, self._replica.encode(name)
        while await self._replica.inspect(lambda exchange: exchange.needs_tick):
            await self._replica.propose_all([tick] * count)
            count = min(2 * count, BATCH_MAX // 4)
        self._is_ticking = False
        self._wakeup.set()

    # --- locks ------------------------------------------------------------------------------------

    def _watch_lock(self, lock: Lock | None) -> float:
        """Act on a lock that has lasted too long. Return when to check it again."""
        if lock is None:
            self._lock = self.lock_problem = None
            return math.inf
        now, is_own = trio.current_time(), lock.coordinator == self._replica.id
        if self._lock != (lock.key, lock.first):
            self._lock, self.lock_problem = (lock.key, lock.first), None
            self._lock_deadline = now + (
                TRANSACTION_TIMEOUT - _PROBE_SECONDS if is_own else INQUIRY_INTERVAL
            )
        elif now >= self._lock_deadline:
            deadline, self._lock_deadline = self._lock_deadline + _PROBE_SECONDS, math.inf
            abort = partial(self._abort, lock, deadline)
            self._tasks.start(abort if is_own else partial(self._inquire, lock))
        return self._lock_deadline

    async def _abort(self, lock: Lock, deadline: float) -> None:
        """Abort a transaction at the deadline, unless it ends before."""
        may_mark = calls_of(self._replica.machine).state.level >= LETTERS_LEVEL
        with trio.move_on_at(deadline):
            while may_mark and self._lock == (lock.key, lock.first):
                may_mark = not await self._is_in_line(lock)
                await trio.sleep(_PROBE_PAUSE)
            await trio.sleep_forever()
        now = await self._replica.inspect(lambda exchange: exchange.transactions.locked(lock.key))
        if now is None:
            return
        reason = f"group {now.awaited} did not vote within {TRANSACTION_TIMEOUT:g} s"
        if may_mark:
            await self._replica.propose("time-out", key=lock.key, reason=reason, group=lock.awaited)
        else:
            await self._replica.propose("abort", key=lock.key, reason=reason)

    async def _is_in_line(self, lock: Lock) -> bool:
        """Whether the awaited participant runs, and only waits for another transaction's lock."""
        try:
            route = await self._routes.find(lock.awaited)
            question = route.key.group_id, lock.key, lock.awaited
            state, _ = await route.connection.call("transaction-state", *question)
        except RaftError:
            self._routes.forget(lock.awaited)
            return False
        return bool(state == "queued")

    async def _inquire(self, lock: Lock) -> None:
        """Contact the coordinator, which opens its replicas if they are closed."""
        has_warned = False
        while self._lock == (lock.key, lock.first):
            problem, is_gone = None, False
            self._routes.forget(lock.coordinator)
            try:
                async with self._routes.slot(str(lock.coordinator), is_retry=True):
                    await self._routes.find(lock.coordinator)
            except RaftError as error:
                is_gone = isinstance(error, UnusableTargetError)
                state = "no longer exists" if is_gone else "cannot be reached"
                problem = f"its coordinator, group {lock.coordinator}, {state}: {explain(error)}"
            if self._lock == (lock.key, lock.first):
                self.lock_problem = problem
                if is_gone and not has_warned:
                    has_warned, text = True, f"transaction {lock.key:016x} has locked the object"
                    self._tasks.warn(
                        "lost coordinator", f"{text}, and {problem}. Run `trioraft in-doubt`"
                    )
            await trio.sleep(INQUIRY_INTERVAL)

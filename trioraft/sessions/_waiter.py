"""Callers that wait for a result.

A `Token` represents a caller: a local task (`Waiter`) or a node that forwarded a request. `Waiter`
uses no channel or event, so a proposal costs just one parked task and one reschedule.

Tokens are collected by what they wait for:

- `Proposals`: a specific log entry to be applied.
- `IndexWaiters`: the applied index to reach a value.
- `Questions`: a query to run.

`LoopGuard` rejects calls from outside the node's Trio run.
"""

from __future__ import annotations

import heapq
import itertools
import math
import sys
import threading
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterable
from operator import itemgetter
from typing import Any, Final, Protocol, TypeAlias

import outcome
import trio
from trio.lowlevel import current_task, in_trio_task, reschedule, wait_task_rescheduled

from .._errors import OutcomeUnknownError, ProposalDroppedError
from .._types import EntryId, Index, Term


class Token(Protocol):
    """Receives the result of one request. The methods never block or raise, and only the first call
    has an effect.
    """

    begun: float
    """When the caller started waiting, on Trio's clock. The request times out
    `Host.forward_timeout` later. inf exempts it from that timeout.
    """

    def succeed(self, result: Any) -> None: ...

    def fail(self, error: Exception) -> None: ...


class LoopGuard:
    """Checks that an object is called from the Trio run that created it.

    Trio's state is thread-local. A call from asyncio, a plain thread or another `trio.run` would
    modify the object and then fail, or would never return.
    """

    __slots__ = ("_thread",)

    def __init__(self) -> None:
        self._thread = threading.get_ident()

    def check(self, call: str | None = None) -> None:
        """Reject a call from outside the Trio run. Every public coroutine calls this first.

        Args:
            call: the name to report. Defaults to that of the calling function.

        Raises:
            RuntimeError: the message explains how to make the call.
        """
        if threading.get_ident() == self._thread and in_trio_task():
            return
        call = call or sys._getframe(1).f_code.co_qualname
        raise RuntimeError(
            f"{call}() was called outside of the Trio program that its node runs in: start the"
            " program with trio.run(main), not with asyncio.run; in asyncio or blocking code,"
            " call it on the object that manager.open(...) returns; from another thread, call"
            f" trio.from_thread.run(x.{call.rpartition('.')[2]}, ..., trio_token=token), with the"
            " token from trio.lowlevel.current_trio_token()"
        )


class Waiter:
    """A local task that is parked until its request completes."""

    __slots__ = ("_error", "_is_answered", "_result", "_task", "begun")

    def __init__(self, begun: float = math.inf) -> None:
        self.begun = begun
        self._task: trio.lowlevel.Task | None = None
        self._result: Any = None
        self._error: Exception | None = None
        self._is_answered = False  # possibly before the caller parks or after it is cancelled

    def succeed(self, result: Any) -> None:
        if not self._is_answered:
            self._is_answered, self._result = True, result
            if self._task is not None:
                reschedule(self._task, self)  # type: ignore[arg-type]  # Trio only calls `unwrap`
                self._task = None

    def fail(self, error: Exception) -> None:
        if not self._is_answered:
            self._error = error
            self.succeed(None)  # wakes the task, and `unwrap` raises the error

    def wait(self) -> Awaitable[Any]:
        """Wait for the result, and return or raise it. Await this immediately: it is a plain method
        to save a coroutine per request.

        *Cancellation:* the request continues, and only its result is lost.
        """
        if self._is_answered:
            return self._take_answer()
        self._task = current_task()
        return wait_task_rescheduled(self._leave)  # noqa: ASYNC105  # the caller awaits it

    async def _take_answer(self) -> Any:
        await trio.lowlevel.checkpoint()
        return self.unwrap()

    def unwrap(self) -> Any:
        """Return or raise the result. This lets the waiter serve as the outcome that wakes its
        task.
        """
        if self._error is None:
            return self._result
        error, self._error = self._error, None
        try:
            raise error
        finally:
            del error  # break the reference cycle through the traceback

    def _leave(self, _raise_cancel: Any) -> trio.lowlevel.Abort:
        self._task = None
        return trio.lowlevel.Abort.SUCCEEDED


_Link: TypeAlias = "tuple[Term, Token, _Link | None]"


class Proposals:
    """Callers whose proposals are logged but not yet applied, by log position.

    An index alone does not identify an entry. A re-elected leader may append a second entry at an
    index while its first one can still be committed by another leader. Callers therefore wait for
    (index, term), and applying an index completes all callers at that index.

    Terms never decrease along a log, so once an entry of a newer term is applied, no entry of an
    older term can follow. Callers that wait for one fail immediately, since the log may not reach
    their index for a long time.
    """

    __slots__ = ("_term", "waiting")

    def __init__(self) -> None:
        self.waiting: dict[Index, _Link] = {}
        """The callers by index. Public so that the applier can skip `answer` when it is empty, as
        it almost always is on a follower. A term that starts meanwhile affects no caller.
        """
        self._term: Term = 0

    def __len__(self) -> int:
        return len(self.waiting)

    def add(self, token: Token, at: EntryId) -> None:
        """Make `token` wait for the entry `at`, alongside those for other terms at that index."""
        index = at.index
        self.waiting[index] = (at.term, token, self.waiting.get(index))

    def newest(self) -> tuple[Index, float] | None:
        """Return the index of the latest added entry, and when its caller started waiting."""
        if not self.waiting:
            return None
        index = next(reversed(self.waiting))
        return index, self.waiting[index][1].begun

    def answer(self, index: Index, term: Term, result: Any, error: Exception | None = None) -> None:
        """Complete the callers at `index`, where an entry of `term` was applied. Callers for other
        terms at this index, or for older terms after it, fail.
        """
        if term > self._term:
            self.begin_term(term)
        link = self.waiting.pop(index, None)
        while link is not None:
            entry_term, token, link = link
            if entry_term != term:
                token.fail(_dropped(index, entry_term))
            elif error is not None:
                token.fail(error)
            else:
                token.succeed(result)

    def begin_term(self, term: Term) -> None:
        """Fail all callers that wait for entries older than `term`, which cannot commit."""
        self._term = term
        waiting, self.waiting = self.waiting, {}
        for index, link in waiting.items():
            self._keep(index, link, term)

    def _keep(self, index: Index, link: _Link | None, term: Term) -> None:
        while link is not None:
            entry_term, token, link = link
            if entry_term < term:
                token.fail(_dropped(index, entry_term))
            else:
                self.add(token, EntryId(entry_term, index))

    def take_overdue(self, limit: float, now: float) -> list[tuple[EntryId, Token]]:
        """Remove and return the callers that have waited since `limit` or longer.

        A caller whose `Token.begun` is inf was exempt until its entry was logged. Its timeout
        starts at `now`.
        """
        overdue: list[tuple[EntryId, Token]] = []
        waiting, self.waiting = self.waiting, {}
        for index, first in waiting.items():
            link: _Link | None = first
            while link is not None:
                term, token, link = link
                at = EntryId(term, index)
                if token.begun == math.inf:
                    token.begun = now
                if token.begun <= limit:
                    overdue.append((at, token))
                else:
                    self.add(token, at)
        return overdue

    def abandon_to(self, index: Index, reason: str) -> None:
        """Fail callers up to `index` with an unknown outcome, because a snapshot covers their
        entries.
        """
        self._abandon([waiting for waiting in self.waiting if waiting <= index], reason)

    def abandon_from(self, index: Index, reason: str) -> None:
        """Fail callers from `index` on with an unknown outcome, because this replica will not learn
        whether their entries commit.
        """
        self._abandon([waiting for waiting in self.waiting if waiting >= index], reason)

    def _abandon(self, indexes: Iterable[Index], reason: str) -> None:
        for index in indexes:
            link: _Link | None = self.waiting.pop(index)
            while link is not None:
                term, token, link = link
                token.fail(OutcomeUnknownError(reason, index, term))


def _dropped(index: Index, term: Term) -> ProposalDroppedError:
    return ProposalDroppedError(
        f"another leader's entries were committed instead of {EntryId(term, index)}: propose again"
    )


class IndexWaiters:
    """Callers that wait for an index to be reached. They complete in index order, and in arrival
    order within an index. A token may be added only once.
    """

    def __init__(self) -> None:
        # Removed tokens are deleted from the heap lazily.
        self._heap: list[tuple[Index, int, Token]] = []
        self._tickets = itertools.count()
        self.present: set[Token] = set()
        """The callers that are still waiting."""

    def __len__(self) -> int:
        return len(self.present)

    def add(self, index: Index, token: Token) -> None:
        self.present.add(token)
        heapq.heappush(self._heap, (index, next(self._tickets), token))

    def forget(self, token: Token) -> None:
        """Remove the token of a cancelled caller. It may have completed already."""
        self.present.discard(token)
        if len(self._heap) > 2 * len(self.present):
            self._heap = [waiting for waiting in self._heap if waiting[2] in self.present]
            heapq.heapify(self._heap)

    def take_overdue(self, limit: float) -> list[tuple[Index, Token]]:
        """Remove the callers that have waited since `limit` or longer, and return each with its
        index.
        """
        overdue = [
            (index, token)
            for index, _, token in self._heap
            if token in self.present and token.begun <= limit
        ]
        for _, token in overdue:
            self.forget(token)
        return overdue

    def take_bounded_after(self, index: Index) -> list[Token]:
        """Remove and return the callers that wait for a later index and are subject to the request
        timeout.
        """
        taken = [
            token
            for awaited, _, token in self._heap
            if awaited > index and token in self.present and token.begun < math.inf
        ]
        for token in taken:
            self.forget(token)
        return taken

    @property
    def are_bounded(self) -> bool:
        """Whether any caller is subject to the request timeout."""
        return any(token.begun < math.inf for token in self.present)

    def reach(self, index: Index) -> None:
        """Complete the callers that wait for `index` or less."""
        while self._heap and self._heap[0][0] <= index:
            token = heapq.heappop(self._heap)[2]
            if token in self.present:
                self.present.remove(token)
                token.succeed(index)

    def abandon_from(self, index: Index, error: Exception) -> None:
        """Fail the callers that wait for `index` or more."""
        self._heap.sort()  # a sorted list is a heap, too
        first = bisect_left(self._heap, index, key=itemgetter(0))
        abandoned = self._heap[first:]
        del self._heap[first:]
        for _, _, token in abandoned:
            if token in self.present:
                self.present.remove(token)
                token.fail(error)


Answer: TypeAlias = "outcome.Value[Any] | Exception"


_STOPPING: Final = threading.Lock()
"""Prevents interrupting a query after its thread has moved on to the next one."""


def when_left(token: Token, callback: Callable[[], None]) -> None:
    """Register `callback` for when a query's caller is cancelled. Tokens that support this have an
    ``on_leave`` attribute.
    """
    if hasattr(token, "on_leave"):
        token.on_leave = callback


class QueryWaiter(Waiter):
    """A local caller whose query runs on another node."""

    __slots__ = ("on_leave",)

    def __init__(self, begun: float) -> None:
        super().__init__(begun)
        self.on_leave: Callable[[], None] | None = None


class Question:
    """A pending query and the token for its result.

    It is a `Token` itself: it receives the read index, and then submits the query.
    """

    __slots__ = (
        *("_ask", "_stop", "applied_index", "begun"),
        *("is_abandoned", "is_running", "query", "token"),
    )

    def __init__(self, query: Any, token: Token, ask: Callable[[Index, Question], None]) -> None:
        self.query, self.token, self._ask = query, token, ask
        self.begun = token.begun
        self.applied_index: Index = 0
        """The index that the result reflects."""
        self.is_running = False
        """Whether the query is running in a thread."""
        self.is_abandoned = False
        self._stop: Callable[[], None] | None = None

    def abandon(self) -> None:
        """Interrupt the query if the state machine supports that, because its caller is gone."""
        with _STOPPING:
            self.is_abandoned = True
            if self._stop is not None:
                self._stop()

    def stop_by(self, stop: Callable[[], None] | None) -> None:
        """Set the function that interrupts the running query. Called in the query's thread."""
        with _STOPPING:
            self._stop = stop
            if self.is_abandoned and stop is not None:
                stop()

    def succeed(self, index: Index) -> None:
        """Run the query as soon as `index` is applied."""
        self._ask(index, self)

    def fail(self, error: Exception) -> None:
        self.token.fail(error)

    def tell(self, answer: Answer, applied_index: Index) -> None:
        """Pass the query's result to the token."""
        self.applied_index = applied_index
        if isinstance(answer, outcome.Value):
            self.token.succeed(answer.value)
        else:
            self.token.fail(answer)


class Questions:
    """Queries that are waiting for the state machine or running in a thread.

    A query is *due* once its read index is applied (`QueryRunner.ask`). A blocking state machine
    runs all due queries in one trip to its thread, before the next batch. One with `query_stored`
    runs them in separate threads.
    """

    def __init__(self, *, is_patient: bool = False) -> None:
        """
        Args:
            is_patient: exempt running queries from the request timeout.
        """
        self._is_patient = is_patient
        self.due: list[Question] = []
        """Queries that are ready to run."""
        self._begun: dict[Question, None] = {}

    def add(self, question: Question) -> None:
        self.due.append(question)

    def forget(self, question: Question) -> None:
        """Remove the query of a cancelled caller. If it is running, it is interrupted or its result
        is ignored.
        """
        question.abandon()
        self.due = [due for due in self.due if due is not question]

    def take_overdue(self, limit: float) -> list[Question]:
        """Remove and return the queries submitted at `limit` or earlier. They are abandoned,
        because no caller is left who could cancel them. One that still completes is ignored.
        """
        overdue = [question for question in self._bounded() if question.begun <= limit]
        self.due = [question for question in self.due if question.begun > limit]
        for question in overdue:
            question.begun = math.inf
            question.abandon()
        return overdue

    @property
    def are_awaited(self) -> bool:
        return any(question.begun < math.inf for question in self._bounded())

    def _bounded(self) -> Iterable[Question]:
        """The queries that are subject to the request timeout."""
        return (
            question
            for question in [*self._begun, *self.due]
            if not (self._is_patient and question.is_running)
        )

    def begin(self, count: int | None = None) -> list[Question]:
        """Mark all due queries, or the first `count`, as started, and return them."""
        chosen, self.due = self.due[:count], [] if count is None else self.due[count:]
        self._begun.update(dict.fromkeys(chosen))
        return chosen

    def tell(self, answers: Iterable[tuple[Question, Answer]], applied_index: Index) -> None:
        """Deliver results, which reflect `applied_index`, to their callers."""
        for question, answer in answers:
            self._begun.pop(question, None)
            question.tell(answer, applied_index)

    def refuse(self, error: Exception) -> None:
        """Fail the queries that have not started."""
        questions, self.due = self.due, []
        for question in questions:
            question.fail(error)

    def fail(self, error: Exception) -> None:
        """Fail all queries, including running ones."""
        questions, self._begun, self.due = [*self._begun, *self.due], {}, []
        for question in questions:
            question.abandon()
            question.fail(error)

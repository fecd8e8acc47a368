"""Callers that wait for an answer, and how the answer gets to them.

A caller is a `Token`: a task on this node (`Waiter`), or another node that forwarded a request. A
`Waiter` is neither a channel nor an event: a proposal costs one parked task and one reschedule,
nothing else.

The collections of tokens, by what they wait for:

- `Proposals`: for an entry of the log to be applied.
- `IndexWaiters`: for everything up to an index to be applied.
- `Questions`: for the machine to answer a query.

`LoopGuard` refuses callers from outside the Trio program of the node.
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
    """A caller, and the way for its answer. Both methods return at once and raise nothing. The
    first call counts; later answers are ignored.
    """

    begun: float
    """When the caller began to wait, on Trio's clock. No caller waits for longer than
    `Host.forward_timeout` from then on. inf: the request has time limits of its own, or waits for
    as long as its caller does.
    """

    def succeed(self, result: Any) -> None: ...

    def fail(self, error: Exception) -> None: ...


class LoopGuard:
    """The Trio program that an object belongs to. Only tasks of that program can wait for the
    object's answers.

    Trio keeps state for each thread. A call from elsewhere (from `asyncio`, from a plain thread,
    from another `trio.run`) would change the object first and fail then, or would never be
    answered.
    """

    __slots__ = ("_thread",)

    def __init__(self) -> None:
        self._thread = threading.get_ident()

    def check(self, call: str | None = None) -> None:
        """Refuse a caller from elsewhere. Each public coroutine calls this first.

        Args:
            call: the name of the public coroutine. None: the coroutine that calls this.

        Raises:
            RuntimeError: the text names the right way to call.
        """
        if threading.get_ident() == self._thread and in_trio_task():
            return
        call = call or sys._getframe(1).f_code.co_qualname
        raise RuntimeError(
            f"{call}() was called outside of the Trio program that its node runs in: begin the"
            " program with trio.run(main), not with asyncio.run; or call it on the object that"
            " manager.open(...) returns on asyncio and to blocking code; from another thread, call"
            f" trio.from_thread.run(x.{call.rpartition('.')[2]}, ..., trio_token=token), with the"
            " token that trio.lowlevel.current_trio_token() returns inside"
        )


class Waiter:
    """A caller on this node, parked until its request is answered."""

    __slots__ = ("_error", "_is_answered", "_result", "_task", "begun")

    def __init__(self, begun: float = math.inf) -> None:
        self.begun = begun
        self._task: trio.lowlevel.Task | None = None
        self._result: Any = None
        self._error: Exception | None = None
        self._is_answered = False  # possibly before the caller parks, or after it left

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
        """Park until there is an answer; return it, or raise it if it is an error. NB: await this
        at once. It is a plain method, which saves a coroutine for each request.

        *Cancellation:* the request stays where it is; only the answer is lost.
        """
        if self._is_answered:
            return self._take_answer()
        self._task = current_task()
        return wait_task_rescheduled(self._leave)  # noqa: ASYNC105  # the caller awaits it

    async def _take_answer(self) -> Any:
        await trio.lowlevel.checkpoint()
        return self.unwrap()

    def unwrap(self) -> Any:
        """Return the answer, or raise it. So the waiter is the outcome that wakes its task."""
        if self._error is None:
            return self._result
        error, self._error = self._error, None
        try:
            raise error
        finally:
            del error  # otherwise the error and its traceback would keep each other alive

    def _leave(self, _raise_cancel: Any) -> trio.lowlevel.Abort:
        self._task = None
        return trio.lowlevel.Abort.SUCCEEDED


_Link: TypeAlias = "tuple[Term, Token, _Link | None]"


class Proposals:
    """The callers whose proposals are in the log and not applied yet, by position in the log.

    An index alone does not name an entry. A leader that was deposed and elected again may have put
    a second entry at the same index, while the first one may still win elsewhere. So callers wait
    for (index, term), and all callers that wait at an index are answered when an entry is applied
    there.

    Terms never fall along a log. So when an entry of a newer term is applied, no entry of an older
    term can follow. Callers that wait for such an entry further on are told at once, because it may
    take long until the log grows to their index.
    """

    __slots__ = ("_term", "waiting")

    def __init__(self) -> None:
        self.waiting: dict[Index, _Link] = {}
        """The callers, by index. On followers there are nearly never any, and each entry
        saves a call of `answer` by a look at this. A term that begins meanwhile concerns no caller.
        """
        self._term: Term = 0

    def __len__(self) -> int:
        return len(self.waiting)

    def add(self, token: Token, at: EntryId) -> None:
        """Let `token` wait for the entry `at`. Entries of other terms at that index may have tokens
        of their own.
        """
        index = at.index
        self.waiting[index] = (at.term, token, self.waiting.get(index))

    def newest(self) -> tuple[Index, float] | None:
        """Return the index of the entry that was added last, and when its caller began to wait."""
        if not self.waiting:
            return None
        index = next(reversed(self.waiting))
        return index, self.waiting[index][1].begun

    def answer(self, index: Index, term: Term, result: Any, error: Exception | None = None) -> None:
        """Answer the callers at `index`: the entry index@term was applied. No other entry at this
        index will ever be applied, nor any entry of an older term after it.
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
        """Fail all callers that wait for entries of older terms: everything applied from now on is
        of `term` or a newer one.
        """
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

        A caller whose `Token.begun` is inf has waited for something else until now. Its wait for
        the entry begins at `now`.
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
        """Tell the callers that wait for entries up to `index` that the outcome is unknown: these
        entries will not be applied one by one.
        """
        self._abandon([waiting for waiting in self.waiting if waiting <= index], reason)

    def abandon_from(self, index: Index, reason: str) -> None:
        """Tell the callers that wait for entries from `index` on that the outcome is unknown: this
        replica will not learn what becomes of these entries.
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
        f"another leader's entries were committed in the place of {EntryId(term, index)}: propose"
        " again"
    )


class IndexWaiters:
    """Callers that wait until everything up to an index is applied. They are answered in the order
    of their indexes, and at one index in the order in which they came. A token may be added only
    once.
    """

    def __init__(self) -> None:
        # Tokens that were forgotten stay in the heap for a while.
        self._heap: list[tuple[Index, int, Token]] = []
        self._tickets = itertools.count()
        self.present: set[Token] = set()
        """The callers that wait."""

    def __len__(self) -> int:
        return len(self.present)

    def add(self, index: Index, token: Token) -> None:
        self.present.add(token)
        heapq.heappush(self._heap, (index, next(self._tickets), token))

    def forget(self, token: Token) -> None:
        """Remove a token whose caller has left. The token may have been answered already."""
        self.present.discard(token)
        if len(self._heap) > 2 * len(self.present):
            self._heap = [waiting for waiting in self._heap if waiting[2] in self.present]
            heapq.heapify(self._heap)

    def take_overdue(self, limit: float) -> list[tuple[Index, Token]]:
        """Remove the callers that have waited since `limit` or longer; return them, each with the
        index that it waited for.
        """
        overdue = [
            (index, token)
            for index, _, token in self._heap
            if token in self.present and token.begun <= limit
        ]
        for _, token in overdue:
            self.forget(token)
        return overdue

    @property
    def are_bounded(self) -> bool:
        """Whether a caller waits that gives up after a time, rather than waiting for as long as it
        takes.
        """
        return any(token.begun < math.inf for token in self.present)

    def reach(self, index: Index) -> None:
        """Answer the callers that waited for `index` or less: all of that is applied."""
        while self._heap and self._heap[0][0] <= index:
            token = heapq.heappop(self._heap)[2]
            if token in self.present:
                self.present.remove(token)
                token.succeed(index)

    def abandon_from(self, index: Index, error: Exception) -> None:
        """Fail the callers that wait for `index` or more: that will not be applied here."""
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
"""Keeps a query from being interrupted after its thread has moved on to the next one."""


def when_left(token: Token, callback: Callable[[], None]) -> None:
    """Have `callback` called if the caller of a query leaves. A token that can tell has the
    attribute ``on_leave``, and calls it.
    """
    if hasattr(token, "on_leave"):
        token.on_leave = callback


class QueryWaiter(Waiter):
    """A caller on this node whose query another node answers."""

    __slots__ = ("on_leave",)

    def __init__(self, begun: float) -> None:
        super().__init__(begun)
        self.on_leave: Callable[[], None] | None = None


class Question:
    """A query, and the token that gets the answer.

    A question is a `Token` itself: it gets the index that its answer must show, and then asks the
    machine.
    """

    __slots__ = (
        *("_ask", "_stop", "applied_index", "begun"),
        *("is_abandoned", "is_running", "query", "token"),
    )

    def __init__(self, query: Any, token: Token, ask: Callable[[Index, Question], None]) -> None:
        self.query, self.token, self._ask = query, token, ask
        self.begun = token.begun
        self.applied_index: Index = 0
        """The index that the answer shows."""
        self.is_running = False
        """The machine works on the answer, in a thread."""
        self.is_abandoned = False
        self._stop: Callable[[], None] | None = None

    def abandon(self) -> None:
        """Interrupt the query, if the machine can do that: nobody waits for the answer."""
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
        """Ask the machine as soon as it has applied everything up to `index`."""
        self._ask(index, self)

    def fail(self, error: Exception) -> None:
        self.token.fail(error)

    def tell(self, answer: Answer, applied_index: Index) -> None:
        """Pass the machine's answer on to the token."""
        self.applied_index = applied_index
        if isinstance(answer, outcome.Value):
            self.token.succeed(answer.value)
        else:
            self.token.fail(answer)


class Questions:
    """The questions to the machine, which are asked between two commands.

    A question comes with the index that its answer must show (`Applier.ask`), and is due when
    everything up to that index is applied. Then an inline machine is asked at once. A blocking
    machine is asked in its thread, before its next batch: all questions that are due take one hop
    to the thread together. A machine with `query_stored` is asked in other threads.
    """

    def __init__(self, *, is_patient: bool = False) -> None:
        """
        Args:
            is_patient: callers wait for an answer for as long as the machine works on it.
        """
        self._is_patient = is_patient
        self.due: list[Question] = []
        """Questions that can be answered now."""
        self._begun: dict[Question, None] = {}

    def add(self, question: Question) -> None:
        self.due.append(question)

    def forget(self, question: Question) -> None:
        """Remove a question whose caller has left. If the question is in a thread already, it is
        interrupted or its answer is ignored.
        """
        question.abandon()
        self.due = [due for due in self.due if due is not question]

    def take_overdue(self, limit: float) -> list[Question]:
        """Remove and return the questions that were asked at `limit` or before. One that is in a
        thread is answered a second time later, which is ignored.
        """
        overdue = [question for question in self._bounded() if question.begun <= limit]
        self.due = [question for question in self.due if question.begun > limit]
        for question in overdue:
            question.begun = math.inf
        return overdue

    @property
    def are_awaited(self) -> bool:
        return any(question.begun < math.inf for question in self._bounded())

    def _bounded(self) -> Iterable[Question]:
        """The questions whose callers wait for a limited time."""
        return (
            question
            for question in [*self._begun, *self.due]
            if not (self._is_patient and question.is_running)
        )

    def begin(self, count: int | None = None) -> list[Question]:
        """Choose the questions that the machine is asked next: all that are due, or the first
        `count` of them.
        """
        chosen, self.due = self.due[:count], [] if count is None else self.due[count:]
        self._begun.update(dict.fromkeys(chosen))
        return chosen

    def tell(self, answers: Iterable[tuple[Question, Answer]], applied_index: Index) -> None:
        """Pass answers on to their callers. They show everything up to `applied_index`."""
        for question, answer in answers:
            self._begun.pop(question, None)
            question.tell(answer, applied_index)

    def refuse(self, error: Exception) -> None:
        """Fail the questions that are due and not chosen yet."""
        questions, self.due = self.due, []
        for question in questions:
            question.fail(error)

    def fail(self, error: Exception) -> None:
        """Fail all questions: the machine is not asked again."""
        questions, self._begun, self.due = [*self._begun, *self.due], {}, []
        for question in questions:
            question.abandon()
            question.fail(error)

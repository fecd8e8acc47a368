"""Runs queries against the state machine, once the index that they must reflect is applied.

- A non-blocking state machine is queried on the event loop, between two commands.
- A blocking one is queried in its worker thread, before the next batch of commands.
- One that defines `query_stored` is queried in separate threads, concurrently with commands.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from functools import partial
from time import perf_counter
from typing import Any, Final, Protocol

import outcome
import trio

from .._errors import (
    OutcomeUnknownError,
    QueryFailedError,
    class_of,
    text_of,
)
from .._exit import finish_before_exit
from .._fairness import yielding_gil
from .._machine import StateMachine
from .._types import Index
from ..sessions import (
    Answer,
    Question,
    Questions,
    Token,
)
from ._host import ApplyThreads
from ._nursery import Nursery
from ._object import Database
from ._walks import Offload, Postponed
from .snapshots._restoring import defines

QUERY_THREADS: Final = 4
"""The maximum number of threads that run `query_stored` for one state machine."""

SLOW_SECONDS: Final = 0.05
"""State machine code that blocks the event loop for longer than this is reported."""

# Shared by all groups that have never queued a query, to keep idle groups small.
_NO_QUESTIONS: Final = Questions()


class LocalQuestion(list[Any]):
    """A replicated object's query whose result stays in this process, so it need not be encoded."""

    __slots__ = ()


class _Applier(Protocol):
    """What queries need of `Applier`, which documents the members. They change only `uses`."""

    applied_index: Index
    closed_error: Exception | None
    halted: Exception | None
    is_restoring: bool
    run_query: Callable[[Any], Any] | None
    threads: ApplyThreads
    uses: int
    walk: Offload | None

    @property
    def is_idle(self) -> bool: ...

    @property
    def is_patient(self) -> bool: ...

    def add_waiter(self, index: Index, token: Token) -> None: ...
    def begin_walk(self) -> Offload: ...
    def is_closed(self) -> bool: ...
    def note_slow(self, seconds: float, method: str, argument: Any) -> None: ...
    def wake(self) -> None: ...


class QueryRunner:
    """Runs the queries of one replica. The applier decides when queued ones may run."""

    __slots__ = (
        "_applier",
        "_has_first",
        "_machine",
        "_running",
        "_tasks",
        "database",
        "questions",
        "reads_stored",
    )

    def __init__(self, applier: _Applier, machine: StateMachine) -> None:
        self._applier, self._machine = applier, machine
        self.questions = _NO_QUESTIONS
        """Queries that are queued or running in a thread."""
        self.reads_stored: Final = defines(machine, "query_stored")
        self.database: Final = (
            machine if self.reads_stored and isinstance(machine, Database) else None
        )
        # The tasks that have or await a thread, and those that have one.
        self._tasks = self._running = 0
        self._has_first = False  # see `QueryThreads`

    def ask(self, index: Index, question: Question) -> None:
        """Run a query as soon as `index` is applied."""
        self._applier.uses += 1
        if self._applier.closed_error is not None:
            question.fail(self._applier.closed_error)
        elif index > self._applier.applied_index:
            self._applier.add_waiter(index, question)
        elif self._applier.halted is not None:
            question.fail(self._applier.halted)
        elif (
            self.may_answer(index)
            and type(answer := self._capture(question.query)) is not Postponed
        ):
            question.tell(answer, self._applier.applied_index)
        else:
            if self.questions is _NO_QUESTIONS:
                self.questions = Questions(is_patient=self._applier.is_patient)
            self.questions.add(question)
            self._applier.wake()

    def close(self, error: Exception) -> None:
        """Fail all queries with `error`, and interrupt the statements of a database."""
        self.questions.fail(error)
        if self.database is not None:
            self.database._trioraft_interrupt()

    def may_answer(self, index: Index) -> bool:
        """Whether `index` is applied and `answer` may be called right now."""
        applier = self._applier
        return (
            applier.is_idle
            and not self._machine.blocking
            and applier.walk is None
            and index <= applier.applied_index
            and applier.closed_error is None
            and applier.halted is None
        )

    def answer(self, query: Any) -> Any:
        """Run a query inline and return its result, which reflects the applied index.

        Raises:
            Exception: an error that the state machine declares.
            QueryFailedError: it raised any other error. Wrapping it gives local and remote callers
                the same exception.
            Postponed: it needs a long walk. Pass it to `ask` instead.
        """
        self._applier.uses += 1
        return self._query(query)

    def _query(self, query: Any, ask: Callable[[Any], Any] | None = None) -> Any:
        machine, begun = self._machine, perf_counter()
        try:
            return (ask or self._applier.run_query or machine.query)(query)
        except Postponed:
            self._applier.begin_walk()
            raise
        except machine.declared_errors:
            raise
        except (KeyboardInterrupt, trio.Cancelled):
            raise  # these concern the whole program
        except BaseException as error:
            raise QueryFailedError(
                machine._trioraft_code("query", query), class_of(error), text_of(error)
            ) from error
        finally:
            if perf_counter() >= begun + SLOW_SECONDS:
                self._applier.note_slow(perf_counter() - begun, "query", query)

    def answer_all(self, questions: Iterable[Question]) -> list[tuple[Question, Answer]]:
        return [self._answer(question) for question in questions]

    def start_threads(self, nursery: Nursery) -> None:
        """Start threads for the queued queries, which run concurrently with commands."""
        while len(self.questions.due) > self._tasks - self._running and self._tasks < QUERY_THREADS:
            self._start_task(nursery)
        # The other tasks may be waiting for a thread behind the slow queries of other groups.
        if self.questions.due and not self._has_first:
            self._start_task(nursery)

    def _start_task(self, nursery: Nursery) -> None:
        nursery.start_soon(self._run_thread, not self._has_first, name="query")
        self._tasks, self._has_first = self._tasks + 1, True

    async def _run_thread(self, is_first: bool) -> None:
        """Wait for a thread, and only then take queries, so that any other thread can run them."""
        threads = self._applier.threads.queries
        limiter = threads.first if is_first else threads.further
        try:
            try:
                limiter.acquire_nowait()
            except trio.WouldBlock:
                await limiter.acquire()
            try:
                if self.questions.due and not self._applier.is_restoring:
                    share = -(-len(self.questions.due) // (QUERY_THREADS - self._running))
                    await self._answer_in_thread(self.questions.begin(share))
            finally:
                limiter.release()
        finally:
            self._tasks -= 1
            if is_first:
                self._has_first = False
        if self.questions.due:
            self._applier.wake()

    async def _answer_in_thread(self, asked: list[Question]) -> None:
        tell, loop = self.questions.tell, trio.lowlevel.current_trio_token()
        shown, database = self._applier.applied_index, self.database

        def ask(question: Question, query: Any) -> Any:
            nonlocal shown
            if database is not None:
                value, shown = database._trioraft_query_stored(query, question.stop_by)
            else:
                value, shown = self._machine.query_stored(query)
            return value

        def run() -> None:
            for question in asked:
                if self._applier.is_closed():
                    return
                answers = []
                if not question.is_abandoned:
                    answers = [self._answer(question, partial(ask, question))]
                if question.is_abandoned:  # not a query failure, which would be logged
                    answers = [(question, OutcomeUnknownError("the query was cancelled"))]
                # Deliver each result immediately, because the next query may be slow.
                with contextlib.suppress(trio.RunFinishedError):
                    loop.run_sync_soon(tell, answers, shown)

        self._running += 1
        try:
            with yielding_gil():
                await trio.to_thread.run_sync(
                    finish_before_exit,
                    run,
                    abandon_on_cancel=True,
                    limiter=self._applier.threads.queries.unlimited,
                )
        finally:
            self._running -= 1

    def _answer(
        self, question: Question, ask: Callable[[Any], Any] | None = None
    ) -> tuple[Question, Answer]:
        question.is_running = True
        return question, self._capture(question.query, ask)

    def _capture(self, query: Any, ask: Callable[[Any], Any] | None = None) -> Answer:
        """Run a query, and return an error instead of raising it."""
        try:
            return outcome.Value(self._query(query, ask))
        except Exception as error:  # noqa: BLE001  # passed to the query's caller
            return error

"""Retries idempotent requests (reads and session commands) until they have a result."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, TypeVar

import trio

from .._errors import (
    BusyError,
    GroupStoppedError,
    NotLeaderError,
    OutcomeUnknownError,
    ProposalDroppedError,
    RaftError,
)
from .._types import NEVER, Millis
from ..observe import CallsDelayed
from ..sessions import Token, Waiter, contexts_of
from ..wire import RequestKind
from ._context import Shared
from ._host import pause
from ._leadership import LeaderChange, Leadership
from ._queries import LocalQuestion
from ._requests import Requests
from ._walks import Postponed

T = TypeVar("T")

_RETRYABLE: Final = (NotLeaderError, BusyError, ProposalDroppedError, OutcomeUnknownError)
"""Errors after which a request is retried."""

# Aliases for the per-call path: looking up an enum member is slow.
_SESSION: Final = RequestKind.SESSION
_READ_INDEX: Final = RequestKind.READ_INDEX

_BACKOFF_MIN: Final = 10
"""The first backoff, in milliseconds."""
_BACKOFF_DIVISOR: Final = 4
"""The longest backoff is the election timeout divided by this."""

_DELAY_TIMEOUTS: Final = 3
"""Election timeouts without any result after which `CallsDelayed` is emitted."""


class _Read:
    """A read in flight. `fail` cancels it, whether it is waiting for the leader or for the local
    state machine.
    """

    __slots__ = ("reason", "scope")

    def __init__(self) -> None:
        self.scope = trio.CancelScope()
        self.reason = ""

    def fail(self, error: Exception) -> None:
        self.reason = str(error)
        self.scope.cancel()


class _Sent:
    """The `Token` of a request for which no single task waits."""

    __slots__ = ("_retries", "_token", "begun", "contexts")

    def __init__(self, retries: Retries, token: Token) -> None:
        self._retries, self._token, self.begun = retries, token, token.begun
        self.contexts = contexts_of(token)

    def succeed(self, result: Any) -> None:
        self._retries._in_flight.pop(self, None)
        self._token.succeed(result)

    def fail(self, error: Exception) -> None:
        asked = self._retries._in_flight.pop(self, None)
        if asked is not None and isinstance(error, NotLeaderError):
            self._retries._leadership.refute(asked)
        self._token.fail(error)


class Retries:
    """Retries the requests of one replica across leader changes and overload.

    A request that was rejected or lost joins a queue. Requests leave the queue

    - all together, when there is a new leader or the old one is reachable again;
    - two at a time, whenever a retried request succeeds, so the rate grows exponentially;
    - one at a time, with exponential backoff, to probe on behalf of the others.

    Thousands of waiting requests therefore cost almost nothing, yet resume promptly.

    A request that is still in flight shortly after a leader change is resent to the new leader,
    because the old leader's state machine may be hung.

    The queue has no timer. While it is not empty, the driver calls `poll` in every step and
    schedules one for `Leadership.next_retry`.
    """

    def __init__(self, shared: Shared, leadership: Leadership, requests: Requests) -> None:
        self._group_id, self._core, self._host = shared.key.group_id, shared.core, shared.host
        self._leadership, self._requests = leadership, requests
        self._queries = shared.applier.queries
        self._calls_max = shared.config.calls_max
        self.calls = 0
        """The number of calls in flight."""
        self.reason = ""
        """The latest rejection among the waiting calls, or empty if there was none."""
        # Calls in flight whose first attempt failed.
        self._retrying = 0
        # Session entries and reads in flight, with the leadership at the time of sending.
        self._in_flight: dict[Waiter | _Read | _Sent, LeaderChange] = {}
        # When requests that were sent to a former leader are abandoned.
        self._overdue_at: Millis = NEVER
        self._queue: OrderedDict[Waiter, None] = OrderedDict()
        # These two are as of the last `poll`.
        self._asked = leadership.present
        self._can_be_asked = False
        # When to retry a node that denied being the leader.
        self._refusal_until: Millis = 0
        self._backoff = _BACKOFF_MIN
        # No retried call has succeeded since this time.
        self._quiet_since: Millis = 0
        self._is_delay_reported = False

    async def ask(
        self, payload: bytes, kind: RequestKind = _SESSION, begun: float = math.inf
    ) -> Any:
        """Send a request to the leader once, and return its result.

        Args:
            begun: see `Token.begun`.

        Raises:
            NotLeaderError: no leader is reachable.
            OutcomeUnknownError: the leader changed, and the old one has not responded.
        """
        leadership, waiter = self._leadership, Waiter(begun)
        if leadership.leader != self._host.node_id:
            await self._check_leader()
        self._in_flight[waiter] = asked = leadership.present
        try:
            self._requests.hand_over(kind, payload, waiter)
            return await waiter.wait()
        except NotLeaderError:
            leadership.refute(asked)
            raise
        finally:
            del self._in_flight[waiter]

    async def send(self, payload: bytes, token: Token) -> None:
        """See `Asking.send`."""
        await self._check_leader()
        sent = _Sent(self, token)
        self._in_flight[sent] = self._leadership.present
        try:
            self._requests.hand_over(_SESSION, payload, sent)
        except Exception as error:  # noqa: BLE001  # passed to the callers
            sent.fail(error)

    async def _check_leader(self) -> None:
        """Raise NotLeaderError if no leader is reachable. A checkpoint only if it raises."""
        leadership = self._leadership
        if (
            leadership.leader != self._host.node_id
            and leadership.believed is None
            and not leadership.has_stopped
        ):
            await trio.lowlevel.checkpoint()
            raise self._requests.no_leader()

    async def read(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Retry the read `attempt` like `retry`, and also restart it if the leader changes."""
        return await self.retry(partial(self._read_once, attempt))

    async def catch_up(self) -> None:
        """Retry `Requests.wait_barrier` until it succeeds."""
        await self.read(self._requests.wait_barrier)

    async def query_once(self, question: list[Any]) -> Any:
        """Make one attempt at a replicated object's linearizable query, for `retry`.

        On the leader, it usually waits only for the read index, and needs no cancel scope.
        """
        requests, asked = self._requests, self._leadership.present
        if self._leadership.leader != self._host.node_id:
            return await self._read_once(partial(requests.read, question, "linearizable"))
        begun = self._host.current_time()
        index = await self.ask(b"", _READ_INDEX, begun)
        if self._queries.may_answer(index):
            try:
                return self._queries.answer(LocalQuestion(question))
            except Postponed:
                pass
        value, _ = await self._read_once(partial(requests.read_here, index, question, begun), asked)
        return value

    async def _read_once(
        self, attempt: Callable[[], Awaitable[T]], asked: LeaderChange | None = None
    ) -> T:
        """Run `attempt`, and cancel it soon after the leadership `asked`, or the present one,
        ends.
        """
        await self._check_leader()
        read = _Read()
        self._in_flight[read] = asked or self._leadership.present
        try:
            with read.scope:
                return await attempt()
        finally:
            del self._in_flight[read]
        raise OutcomeUnknownError(read.reason)

    async def retry(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Call `attempt`, which sends its request once, until it has a result.

        Raises:
            BusyError: `calls_max` calls are already in flight.
            NotLeaderError, OutcomeUnknownError: this replica was removed from the group.
            Exception: an error of `attempt` that is not retryable.
        """
        if self.calls >= self._calls_max:
            await pause(self._host)
            text = (
                f"{self.calls} calls of group {self._group_id} are in flight on this node, and"
                " calls_max allows no more"
            )
            raise BusyError(
                f"{text}: reduce the call"
                f" rate{self.reason and f'. They are delayed because: {self.reason}'}"
            )
        self.calls += 1
        asked = self._leadership.present
        try:
            try:
                return await attempt()
            except GroupStoppedError:
                await pause(self._host)
                raise
            except _RETRYABLE as error:
                if self._core.is_removed:
                    await pause(self._host)
                    raise
                refusal: RaftError = error
            return await self._retry_after(attempt, refusal, asked)
        finally:
            self.calls -= 1

    async def _retry_after(
        self, attempt: Callable[[], Awaitable[T]], refusal: RaftError, asked: object
    ) -> T:
        """Retry an attempt that failed with `refusal`. `asked` is its `Leadership.present`."""
        if not self._retrying:
            self._quiet_since = self._host.now()
        self._retrying += 1
        try:
            while True:  # noqa: ASYNC913  # each attempt awaits its result
                self.reason = str(refusal)
                if not self._has_new_leader(asked):
                    await self._wait_in_queue()
                asked = self._leadership.present
                try:
                    answer = await attempt()
                except _RETRYABLE as error:
                    if self._core.is_removed:
                        raise
                    refusal = error
                else:
                    self._note_success()
                    return answer
        finally:
            self._retrying -= 1
            if not self._retrying:
                self.reason = ""
                self._end_delay()

    def _has_new_leader(self, asked: object) -> bool:
        """Whether to retry immediately, given that the last attempt started under leadership
        `asked`.
        """
        leadership = self._leadership
        return leadership.has_stopped or (
            asked is not leadership.present and leadership.believed is not None
        )

    async def _wait_in_queue(self) -> None:
        waiter, now = Waiter(), self._host.now()
        if self._leadership.next_retry == NEVER:
            self._asked = self._leadership.present
            self._can_be_asked = self._leadership.believed is not None
        if not self._queue:
            self._refusal_until = now + 2 * self._host.timing.election_timeout
            self._leadership.next_retry = min(self._leadership.next_retry, now + self._backoff)
            self._requests.seek_leader()  # also schedules a step
        self._queue[waiter] = None
        try:
            await waiter.wait()
        finally:
            self._queue.pop(waiter, None)

    def _release(self, count: int) -> None:
        """Let the first `count` queued callers retry."""
        for _ in range(min(count, len(self._queue))):
            self._queue.popitem(last=False)[0].succeed(None)

    def release_all(self) -> None:
        """Let all queued callers retry."""
        self._backoff = _BACKOFF_MIN
        self._release(len(self._queue))

    # --- calls from the driver --------------------------------------------------------------------

    def leader_changed(self) -> None:
        """Set a short deadline for the requests that are in flight to the former leader."""
        if self._in_flight:
            self._overdue_at = (
                self._host.now() + self._host.timing.election_timeout // _BACKOFF_DIVISOR
            )
            self._leadership.next_retry = min(self._leadership.next_retry, self._overdue_at)

    def poll(self, now: Millis) -> None:
        """Release the callers that should retry now. Called in every step while callers wait."""
        leadership, timeout = self._leadership, self._host.timing.election_timeout
        could_be_asked, self._can_be_asked = self._can_be_asked, leadership.believed is not None
        asked, self._asked = self._asked, leadership.present
        if self._core.is_removed or (
            self._can_be_asked and not (could_be_asked and asked is self._asked)
        ):
            self.release_all()
        if now >= self._overdue_at and self._can_be_asked:
            self._overdue_at = NEVER
            for waiter, sent in [*self._in_flight.items()]:
                if sent is not leadership.present:
                    waiter.fail(
                        OutcomeUnknownError(
                            f"node {sent.leader} is no longer the leader, and has not responded"
                        )
                    )
        if now < leadership.next_retry:
            return
        if not self._queue:
            leadership.next_retry = (
                NEVER if self._overdue_at == NEVER else now + timeout // _BACKOFF_DIVISOR
            )
            return
        self._backoff = min(2 * self._backoff, timeout // _BACKOFF_DIVISOR)
        leadership.next_retry = now + self._backoff
        if self._can_be_asked:
            self._release(1)
        elif now >= self._refusal_until:
            leadership.forget_refusal()
            self._requests.seek_leader()
            self._refusal_until = now + 2 * timeout
        if not self._is_delay_reported and now >= self._quiet_since + _DELAY_TIMEOUTS * timeout:
            self._is_delay_reported = True
            self._host.announcer.announce(CallsDelayed(self._group_id, self._retrying, self.reason))

    def _note_success(self) -> None:
        self._quiet_since, self._backoff = self._host.now(), _BACKOFF_MIN
        self._end_delay()
        self._release(2)

    def _end_delay(self) -> None:
        if self._is_delay_reported:
            self._is_delay_reported = False
            self._host.announcer.announce(CallsDelayed(self._group_id, 0, ""))

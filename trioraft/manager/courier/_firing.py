"""Fires the timers of one group, in the order of their ids.

A group declines a timer that would add to a full backlog. Such timers are retried apart from the
newer ones, so they hold up no other.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from itertools import takewhile

import trio

from ..._errors import EntryTooLargeError
from ...replicated.exchange import Exchange, MessageFailure, Timer
from ...sessions import Waiter
from ._checking import Checker
from ._replica import BATCH_MAX, Replica, take_batch
from ._tasks import Backoff, Tasks


class Firing:
    """Has a task only while timers are due."""

    def __init__(self, replica: Replica, tasks: Tasks, wake: Callable[[], None]) -> None:
        """`wake` schedules a call of `survey` and `act`."""
        self._replica, self._tasks, self._wake = replica, tasks, wake
        self._has_task = False
        self._tried = ""
        """The highest id that was proposed. Waiting timers up to it have been declined."""
        self._backoff: Backoff | None = None
        self._retry_at = -math.inf

    def survey(self, exchange: Exchange) -> tuple[bool, float] | None:
        """Return whether any timer was declined, and when the first other one is due. Return None
        while the line is full.
        """
        if not exchange.has_room:
            return None
        first = next(exchange.timers.earliest(), None)
        has_declined = first is not None and first[0] <= self._tried
        if has_declined:
            first = next(exchange.timers.earliest(self._tried), None)
        return has_declined, math.inf if first is None else first[1].due

    def act(self, survey: tuple[bool, float] | None) -> float:
        """Fire what is due. Return the time on Trio's clock at which to survey again."""
        if survey is None or not survey[0]:
            # Timers that a full line has declined come first as soon as it has room.
            self._backoff, self._retry_at = None, -math.inf
        if survey is None or self._has_task or survey == (False, math.inf):
            return math.inf
        (has_declined, due), now, log_time = survey, trio.current_time(), self._replica.time()
        is_retry = has_declined and now >= self._retry_at
        if is_retry or due <= log_time:
            self._has_task = True
            self._tasks.start(partial(self._fire, is_retry))
            return math.inf
        # The log counts whole milliseconds.
        return min(now + due - log_time + 0.001, self._retry_at if has_declined else math.inf)

    async def _fire(self, is_retry: bool) -> None:
        replica = self._replica
        batch = await replica.inspect(partial(self._read, is_retry, replica.time()))
        checker, submitted = Checker(replica), list[Waiter]()
        for id, timer in batch:
            submitted.append(replica.submit(self._encode(id, await checker.resolve(timer.call))))
        have_fired = [await replica.result(each) for each in submitted]
        if batch and not is_retry:
            self._tried = batch[-1][0]
        if not all(have_fired):
            self._backoff = self._backoff or Backoff()
            if is_retry or self._retry_at <= trio.current_time():
                self._retry_at = trio.current_time() + self._backoff.next()
        elif is_retry:
            self._backoff = None
        self._has_task = False
        self._wake()

    def _read(self, is_retry: bool, now: float, exchange: Exchange) -> list[tuple[str, Timer]]:
        if is_retry:
            timers = takewhile(lambda each: each[0] <= self._tried, exchange.timers.earliest())
        else:
            timers = takewhile(
                lambda each: each[1].due <= now, exchange.timers.earliest(self._tried)
            )
        count = 1 if is_retry and self._backoff else BATCH_MAX
        return take_batch(timers, lambda each: len(each[1].call), count)

    def _encode(self, id: str, call: bytes | MessageFailure) -> bytes:
        if not isinstance(call, MessageFailure):
            try:
                return self._replica.encode("fire", id=id, call=call, failure=None)
            except EntryTooLargeError as error:
                call = MessageFailure.of(error)
        return self._replica.encode("fire", id=id, call=None, failure=[*call])

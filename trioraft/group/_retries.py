"""Retries the requests of a replica until they get a result."""

from __future__ import annotations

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
from ..sessions import Waiter
from ..wire import RequestKind
from ._context import Shared, pause
from ._leadership import LeaderChange, Leadership
from ._requests import Requests

T = TypeVar("T")

_TURNED_AWAY: Final = (NotLeaderError, BusyError, ProposalDroppedError, OutcomeUnknownError)
"""Refusals: they are no answer, and the request is worth repeating."""


_PAUSE_MIN: Final = 10
"""Milliseconds of the first pause."""
_PAUSES: Final = 4
"""The longest pause is an election timeout divided by this."""

_PATIENCE: Final = 3
"""Election timeouts without any answer, after which an event tells that callers wait."""


class _Read:
    """A read that is under way. `fail` cancels it in each of its steps: while it waits for the
    leader, and while it waits for the machine of this replica.
    """

    __slots__ = ("reason", "scope")

    def __init__(self) -> None:
        self.scope = trio.CancelScope()
        self.reason = ""

    def fail(self, error: Exception) -> None:
        self.reason = str(error)
        self.scope.cancel()


class Retries:
    """The callers of one replica that need an answer even if the leader changes.

    A request that was refused, or whose answer was lost, joins a line. It leaves the line

    - together with all others, when there is another leader, or when the same leader can be asked
      again;
    - together with one more, when another request of the line was answered: there is room, and each
      answer lets twice as many try;
    - alone, after a pause that grows: while nothing happens, one request finds out for all of them
      whether asking is worthwhile.

    So thousands of requests cost next to nothing while they wait, and none of them waits for longer
    than necessary.

    If another node began to lead and a request has still had no answer a while later, the request
    is sent to the new leader: the machine of the former leader may hang.

    The line has no clock of its own. While the line is not empty, the group's driver calls `look`
    in each of its turns, and has a turn when the pause is over (`Leadership.next_retry`).
    """

    def __init__(self, shared: Shared, leadership: Leadership, requests: Requests) -> None:
        self._group_id, self._core, self._host = shared.key.group_id, shared.core, shared.host
        self._leadership, self._requests = leadership, requests
        self._calls_max = shared.config.calls_max
        self.calls = 0
        """Callers that have no answer yet."""
        self.reason = ""
        """Why the last refused request of those that still wait was refused; empty: none was."""
        # Callers whose first request was refused, and that have no answer yet.
        self._turned_away = 0
        # Entries of sessions, and reads, each with the leadership at the time when it was sent.
        self._under_way: dict[Waiter | _Read, LeaderChange] = {}
        # When the requests that were sent to a former leader are given up there.
        self._overdue_at: Millis = NEVER
        self._line: OrderedDict[Waiter, None] = OrderedDict()
        # Both as of the last look.
        self._asked = leadership.present
        self._can_be_asked = False
        # A leader that said that it does not lead is asked again from then on.
        self._refusal_until: Millis = 0
        self._pause = _PAUSE_MIN
        # No caller whose request was refused has been answered since.
        self._quiet_since: Millis = 0
        self._is_delay_told = False

    async def ask(self, payload: bytes) -> Any:
        """Have the leader replicate an entry of a session; send the request once.

        Raises:
            NotLeaderError: there is no leader that can be asked now.
            OutcomeUnknownError: the node that was asked leads no longer, and has not answered
                since.
        """
        await self._check_leader()
        leadership, waiter = self._leadership, Waiter()
        self._under_way[waiter] = asked = leadership.present
        try:
            self._requests.hand_over(RequestKind.SESSION, payload, waiter)
            return await waiter.wait()
        except NotLeaderError:
            leadership.refute(asked)
            raise
        finally:
            del self._under_way[waiter]

    async def _check_leader(self) -> None:
        """Raise NotLeaderError if there is no leader to ask; a checkpoint only if it raises."""
        leadership = self._leadership
        if (
            leadership.leader != self._host.node_id
            and leadership.believed is None
            and not leadership.has_stopped
        ):
            await trio.lowlevel.checkpoint()
            raise self._requests.no_leader()

    async def read(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Carry out `attempt`, which reads, until there is an answer: like `insist`, but the
        attempt also begins anew if another node leads meanwhile.
        """
        return await self.insist(partial(self._read_once, attempt))

    async def _read_once(self, attempt: Callable[[], Awaitable[T]]) -> T:
        await self._check_leader()
        read = _Read()
        self._under_way[read] = self._leadership.present
        try:
            with read.scope:
                return await attempt()
        finally:
            del self._under_way[read]
        raise OutcomeUnknownError(read.reason)

    async def insist(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Carry out `attempt`, which sends its request once, until there is an answer.

        Raises:
            BusyError: `calls_max` callers wait already.
            NotLeaderError, OutcomeUnknownError: this replica was removed from the group.
            Exception: what `attempt` raises, if the request is not worth repeating.
        """
        if self.calls >= self._calls_max:
            await pause(self._host)
            text = (
                f"{self.calls} calls of group {self._group_id} have no answer yet on this node, and"
                " calls_max allows no more"
            )
            raise BusyError(
                f"{text}: call more"
                f" slowly{self.reason and f'. They wait because of this: {self.reason}'}"
            )
        self.calls += 1
        asked = self._leadership.present
        try:
            try:
                return await attempt()
            except GroupStoppedError:
                await pause(self._host)
                raise
            except _TURNED_AWAY as error:
                if self._core.is_removed:
                    await pause(self._host)
                    raise
                refusal: RaftError = error
            return await self._ask_again(attempt, refusal, asked)
        finally:
            self.calls -= 1

    async def _ask_again(
        self, attempt: Callable[[], Awaitable[T]], refusal: RaftError, asked: object
    ) -> T:
        """Repeat an attempt that ended in `refusal`; `asked` is the leadership when that attempt
        began.
        """
        if not self._turned_away:
            self._quiet_since = self._host.now()
        self._turned_away += 1
        try:
            while True:  # noqa: ASYNC913  # each attempt waits for its answer
                self.reason = str(refusal)
                if not self._has_news(asked):
                    await self._wait_in_line()
                asked = self._leadership.present
                try:
                    answer = await attempt()
                except _TURNED_AWAY as error:
                    if self._core.is_removed:
                        raise
                    refusal = error
                else:
                    self._note_answer()
                    return answer
        finally:
            self._turned_away -= 1
            if not self._turned_away:
                self.reason = ""
                self._end_delay()

    def _has_news(self, asked: object) -> bool:
        """Whether the request is worth repeating at once, after an attempt that began when the
        leadership was `asked`.
        """
        leadership = self._leadership
        return leadership.has_stopped or (
            asked is not leadership.present and leadership.believed is not None
        )

    async def _wait_in_line(self) -> None:
        waiter, now = Waiter(), self._host.now()
        if self._leadership.next_retry == NEVER:
            self._asked = self._leadership.present
            self._can_be_asked = self._leadership.believed is not None
        if not self._line:
            self._refusal_until = now + 2 * self._host.timing.election_timeout
            self._leadership.next_retry = min(self._leadership.next_retry, now + self._pause)
            self._requests.seek_leader()  # this also gives the driver a turn
        self._line[waiter] = None
        try:
            await waiter.wait()
        finally:
            self._line.pop(waiter, None)

    def _release(self, count: int) -> None:
        """Let the first `count` callers of the line repeat their requests."""
        for _ in range(min(count, len(self._line))):
            self._line.popitem(last=False)[0].succeed(None)

    def release_all(self) -> None:
        """Let every caller of the line repeat its request: there is news for all of them."""
        self._pause = _PAUSE_MIN
        self._release(len(self._line))

    # --- what happens meanwhile -------------------------------------------------------------------

    def leader_changed(self) -> None:
        """Another node leads: give up the requests to the former leader if they are not answered
        soon.
        """
        if self._under_way:
            self._overdue_at = self._host.now() + self._host.timing.election_timeout // _PAUSES
            self._leadership.next_retry = min(self._leadership.next_retry, self._overdue_at)

    def look(self, now: Millis) -> None:
        """Let the callers repeat their requests for which that is worthwhile now. The driver calls
        this once a turn while callers wait.
        """
        leadership, timeout = self._leadership, self._host.timing.election_timeout
        could_be_asked, self._can_be_asked = self._can_be_asked, leadership.believed is not None
        asked, self._asked = self._asked, leadership.present
        if self._core.is_removed or (
            self._can_be_asked and not (could_be_asked and asked is self._asked)
        ):
            self.release_all()
        if now >= self._overdue_at and self._can_be_asked:
            self._overdue_at = NEVER
            for waiter, sent in self._under_way.items():
                if sent is not leadership.present:
                    waiter.fail(
                        OutcomeUnknownError(
                            f"node {sent.leader} leads no longer, and has not answered since"
                        )
                    )
        if now < leadership.next_retry:
            return
        if not self._line:
            leadership.next_retry = NEVER if self._overdue_at == NEVER else now + timeout // _PAUSES
            return
        self._pause = min(2 * self._pause, timeout // _PAUSES)
        leadership.next_retry = now + self._pause
        if self._can_be_asked:
            self._release(1)
        elif now >= self._refusal_until:
            leadership.forget_refusal()
            self._requests.seek_leader()
            self._refusal_until = now + 2 * timeout
        if not self._is_delay_told and now >= self._quiet_since + _PATIENCE * timeout:
            self._is_delay_told = True
            self._host.announcer.announce(
                CallsDelayed(self._group_id, self._turned_away, self.reason)
            )

    def _note_answer(self) -> None:
        self._quiet_since, self._pause = self._host.now(), _PAUSE_MIN
        self._end_delay()
        self._release(2)

    def _end_delay(self) -> None:
        if self._is_delay_told:
            self._is_delay_told = False
            self._host.announcer.announce(CallsDelayed(self._group_id, 0, ""))

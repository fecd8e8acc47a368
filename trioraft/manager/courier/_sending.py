"""The source's side of channels. Each one with undelivered messages has a task, and one batch in
flight. What the target has accepted is kept in memory, and confirmed in the log a little later.
"""

from __future__ import annotations

import math
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

import attrs
import trio

from ..._errors import BusyError, OutcomeUnknownError, RaftError, explain
from ..._types import GroupId
from ...replicated import calls_of
from ...replicated.exchange import Channel, Exchange, Message, MessageFailure, Position
from ._older import call_deliver
from ._replica import BATCH_MAX, Replica, take_batch
from ._routes import Routes, UnusableTargetError
from ._tasks import Backoff, Tasks

CONFIRM_DELAY: Final = 0.2
"""Seconds for which deliveries are collected into one ``confirm`` entry."""

ABSENT_SECONDS: Final = 15.0
"""Seconds for which all nodes must deny having a numbered group before its messages fail."""

_CALL_TIMEOUT: Final = 3.0
_WARN_AFTER: Final = 10.0
_BUSY_PAUSE_MAX: Final = 1.0
"""A target that has declined a message is reachable, and may have room at any moment."""


class ChannelStatus(NamedTuple):
    """Why a channel makes no progress."""

    error: str
    seconds: float
    """For how long it has not."""
    is_stopped: bool
    """Whether the positions of its ends do not match, which an operator has to resolve."""


@attrs.define(eq=False)
class _Cursor:
    """What the courier knows about a channel."""

    key: str
    birth: str = ""
    position: Position = attrs.Factory(Position)
    """The last message that the target is known to have accepted."""
    target_id: GroupId | None = None
    """The group that has accepted it."""
    has_task: bool = False
    is_touched: bool = False
    """Whether the channel may have changed since the task began to read it."""
    error: str = ""
    backoff: Backoff | None = None
    """Set while attempts fail."""
    has_warned: bool = False
    absent_since: float = math.inf
    is_stopped: bool = False


class Sender:
    """Delivers the messages of one group."""

    def __init__(self, replica: Replica, routes: Routes, tasks: Tasks) -> None:
        self._replica, self._routes, self._tasks = replica, routes, tasks
        self._cursors: dict[str, _Cursor] = {}
        self._unconfirmed: dict[str, _Cursor] = {}
        self._is_confirming = False

    def status(self) -> dict[str, ChannelStatus]:
        """Return the channels that make no progress, by key."""
        now = trio.current_time()
        return {
            key: ChannelStatus(cursor.error, now - cursor.backoff.since, cursor.is_stopped)
            for key, cursor in self._cursors.items()
            if cursor.backoff is not None
        }

    def touch(self, key: str) -> None:
        """Take note that a channel has new messages, or was closed."""
        if (cursor := self._cursors.get(key)) is None:
            cursor = self._cursors[key] = _Cursor(key)
        cursor.is_touched = True
        if not cursor.has_task:
            cursor.has_task = True
            self._tasks.start(partial(self._serve, cursor))

    async def _serve(self, cursor: _Cursor) -> None:
        while cursor.is_touched:
            is_retry = cursor.backoff is not None
            try:
                async with self._routes.slot(cursor.key, is_retry=is_retry):
                    await self._send_next(cursor, 1 if is_retry else BATCH_MAX)
            except Exception as error:  # noqa: BLE001  # reported, and retried
                cursor.is_touched = True
                await trio.sleep(self._note_failure(cursor, error))
        cursor.has_task = False
        self._drop_if_idle(cursor)

    def _drop_if_idle(self, cursor: _Cursor) -> None:
        is_idle = not (cursor.has_task or cursor.is_stopped or cursor.key in self._unconfirmed)
        if is_idle and self._cursors.get(cursor.key) is cursor:
            del self._cursors[cursor.key]

    def _note_failure(self, cursor: _Cursor, error: Exception) -> float:
        """Record why an attempt has failed, and return the pause before the next."""
        if cursor.backoff is None:
            cursor.backoff, cursor.has_warned = Backoff(), False
        cursor.error = explain(error)
        if not isinstance(error, UnusableTargetError):
            cursor.absent_since = math.inf
        if not isinstance(error, RaftError):
            self._tasks.log_bug(error)
        elif trio.current_time() >= cursor.backoff.since + _WARN_AFTER and not cursor.has_warned:
            cursor.has_warned = True
            text = f"the messages to group {cursor.key[2:]} are still waiting: {cursor.error}"
            self._tasks.warn("waiting messages", text)
        pause = cursor.backoff.next()
        return min(pause, _BUSY_PAUSE_MAX) if isinstance(error, BusyError) else pause

    # --- one batch --------------------------------------------------------------------------------

    async def _send_next(self, cursor: _Cursor, count: int) -> None:
        """Send a batch if there is one, and leave `cursor.is_touched` set if more may follow."""
        cursor.is_touched = False
        read = partial(_read, cursor.key, cursor.birth, cursor.position.number, count)
        channel, batch = await self._replica.inspect(read)
        if channel is None or channel.birth != cursor.birth:
            self._begin(cursor, channel)
        if channel is None or cursor.is_stopped:
            return
        if channel.confirmed[0] > cursor.position.number:
            cursor.position, cursor.target_id = Position(*channel.confirmed), channel.target_id
        if batch:
            cursor.is_touched = True
            await self._send(cursor, channel, batch)
        else:
            cursor.backoff = None

    def _begin(self, cursor: _Cursor, channel: Channel | None) -> None:
        self._unconfirmed.pop(cursor.key, None)
        cursor.birth = "" if channel is None else channel.birth
        cursor.position, cursor.target_id = Position(), None
        cursor.backoff, cursor.absent_since, cursor.is_stopped = None, math.inf, False

    async def _send(self, cursor: _Cursor, channel: Channel, batch: list[Message]) -> None:
        try:
            route = await self._routes.find(channel.target)
        except UnusableTargetError as error:
            cursor.absent_since = min(cursor.absent_since, trio.current_time())
            if not error.is_certain and trio.current_time() < cursor.absent_since + ABSENT_SECONDS:
                raise
            await self._close(cursor, channel, MessageFailure.of(error.cause))
            return
        cursor.absent_since, target = math.inf, route.key
        if cursor.target_id not in (None, target.group_id):
            if target.group_id > (cursor.target_id or 0):  # the name now means a new group
                await self._close(cursor, channel, None)
                return
            self._routes.forget(channel.target)
            raise BusyError(f"the lookup of group {channel.target!r} is outdated")
        place = [self._replica.id, cursor.birth, cursor.key, [*cursor.position]]
        rows = [[each.number, each.mark, each.payload] for each in batch]
        level = calls_of(self._replica.machine).state.level
        answer: dict[str, Any] | None = None
        try:
            with trio.move_on_after(_CALL_TIMEOUT):
                answer = await call_deliver(route, channel, level, place, rows)
        except RaftError:
            self._routes.forget(channel.target)
            raise
        if answer is None:
            self._routes.forget(channel.target)
            raise OutcomeUnknownError(
                f"group {target.group_id} did not respond within {_CALL_TIMEOUT:g} s"
            )
        if "failure" in answer:
            await self._close(
                cursor, channel, MessageFailure(*answer["failure"]), answer.get("last")
            )
        else:
            await self._advance(cursor, target.group_id, Position(*answer["position"]), batch)

    async def _advance(
        self, cursor: _Cursor, target_id: GroupId, position: Position, batch: list[Message]
    ) -> None:
        """Move the cursor to the position that the target has reported."""
        if position == cursor.position:
            raise BusyError(
                f"group {target_id} accepts no messages at the moment, because of a backup, a full"
                " queue, or too many calls that wait for it"
            )
        if not any(each[:2] == position for each in batch):
            await self._replica.catch_up()  # a newer leader may have sent more
            if not await self._replica.inspect(partial(_has_sent, cursor.key, position)):
                self._stop(cursor, target_id, position)
                return
        cursor.position, cursor.target_id, cursor.backoff = position, target_id, None
        self._unconfirmed[cursor.key] = cursor
        if not self._is_confirming:
            self._is_confirming = True
            self._tasks.start(self._confirm_all)

    def _stop(self, cursor: _Cursor, target_id: GroupId, position: Position) -> None:
        cursor.is_stopped, cursor.backoff = True, Backoff()
        cursor.error = (
            f"group {target_id} is at message {position.number}, which does not match the history"
            f" of this group (message {cursor.position.number}): one of them was recovered,"
            " restored or re-created"
        )
        text = f"the messages to group {target_id} have stopped, because {cursor.error}"
        self._tasks.warn("stopped messages", f"{text}. Run `trioraft in-doubt`")

    # --- entries at the source --------------------------------------------------------------------

    async def _close(
        self,
        cursor: _Cursor,
        channel: Channel,
        failure: MessageFailure | None,
        last: int | None = None,
    ) -> None:
        """End a channel. Messages that are known to have been accepted do not fail, nor do those
        sent since `channel` was read: their target may have been created meanwhile.

        Args:
            last: the number of the last message that fails, if later ones are to be sent again.
        """
        if cursor.key in self._unconfirmed:
            await self._confirm([cursor])
        await self._replica.propose(
            "close",
            key=cursor.key,
            birth=cursor.birth,
            failure=None if failure is None else [*failure],
            last=last or channel.sent[0],
        )

    async def _confirm_all(self) -> None:
        while self._unconfirmed:
            await trio.sleep(CONFIRM_DELAY)
            # A backup has to start over if a group confirms a message to a target that it missed.
            if await self._replica.inspect(partial(_is_held, self._replica.time())):
                continue
            cursors = iter([*self._unconfirmed.values()])
            while some := [*islice(cursors, BATCH_MAX)]:
                await self._confirm([each for each in some if each.key in self._unconfirmed])
        self._is_confirming = False

    async def _confirm(self, cursors: list[_Cursor]) -> None:
        entries = [*map(self._confirmation, cursors)]
        await self._replica.propose_all(entries)
        for cursor, entry in zip(cursors, entries, strict=True):
            if self._unconfirmed.get(cursor.key) is cursor and self._confirmation(cursor) == entry:
                del self._unconfirmed[cursor.key]
                self._drop_if_idle(cursor)

    def _confirmation(self, cursor: _Cursor) -> bytes:
        return self._replica.encode(
            "confirm",
            key=cursor.key,
            birth=cursor.birth,
            position=[*cursor.position],
            target=cursor.target_id,
        )


def _read(
    key: str, birth: str, after: int, count: int, exchange: Exchange
) -> tuple[Channel | None, list[Message]]:
    """Return a channel and its next messages. `after` counts only if `birth` is still current."""
    if (channel := exchange.channels.channel(key)) is None:
        return None, []
    pending = exchange.channels.pending(key, after if channel.birth == birth else 0)
    return channel, take_batch(pending, lambda message: len(message.payload), count)


def _is_held(now: float, exchange: Exchange) -> bool:
    return any(until > now for until in exchange.holds.values())


def _has_sent(key: str, position: Position, exchange: Exchange) -> bool:
    return exchange.channels.has_sent(key, position)

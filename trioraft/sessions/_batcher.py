"""Sends the calls that begin in one pass of the event loop as one request.

A batch is only a shared *attempt*. Each caller keeps its own sequence number, retries and
cancellation, and repeats its call alone if the response has no result for it. So every error that
concerns one call comes from the same code as without batches.

There is no task. The first caller of a pass yields once, and then sends what has been collected.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from contextvars import Context, copy_context
from typing import Any, Final, TypeAlias

import trio

from .._errors import (
    BusyError,
    ConfigError,
    EntryTooLargeError,
    GroupNotFoundError,
    GroupStoppedError,
    NotAllowedError,
    NotLeaderError,
    OutcomeUnknownError,
    ProposalDroppedError,
    SessionExpiredError,
    TransportError,
    VersionError,
    WireError,
)
from ..wire import decode_value, encode_value
from ._waiter import Token, Waiter

BATCH: Final = "trioraft/batch"
"""The name of a batch, as a command and as a query."""

_ENCODED_NAME: Final = encode_value(BATCH)

# NB: entries depend on this value, so changing it requires a new feature level.
BATCH_CALLS_MAX: Final = 128

BATCH_BYTES_MAX: Final = 48 << 10
"""The limit for the calls of a batch. Decoding this much is never a long walk."""

BATCH_RESULT_BYTES: Final = 512 << 10
"""The target limit for the results in one response, which must fit into the smallest frame."""

_CALL_BYTES_MAX: Final = 8 << 10
"""A larger call gains little from company."""

_HEAD_BYTES: Final = 32
_ITEM_BYTES: Final = 12
"""Upper bounds for what the encoding adds to a batch, and to each call."""

_OF_ALL: Final = (
    BusyError,
    GroupNotFoundError,
    GroupStoppedError,
    NotLeaderError,
    OutcomeUnknownError,
    ProposalDroppedError,
    TransportError,
)
"""The errors that each call would have had alone, too."""

_REJECTIONS: Final = (
    ConfigError,
    EntryTooLargeError,
    NotAllowedError,
    SessionExpiredError,
    VersionError,
    WireError,
)
"""The errors of a batch that has not run. After an error in neither list, it may have."""

NOT_RUN: Final = object()
"""The answer for a call that the batch has certainly not run."""

Batch: TypeAlias = dict[int, bytes]
"""Encoded calls in their order, by a number that identifies their results."""


def may_share(name: str) -> bool:
    """Whether a call is one of a method. Upgrades and the exchange need entries of their own."""
    return bool(name) and "/" not in name


def encode_batch(calls: Batch) -> bytes:
    """Encode commands. The result looks like a call, so that older nodes can relay it."""
    return encode_value([BATCH, 1, {"calls": calls}])


def decode_batch(command: bytes) -> Batch | None:
    """Reverse `encode_batch`. Return None for any other bytes."""
    with suppress(WireError):
        match decode_value(command):
            case [name, 1, {"calls": dict(calls)}] if name == BATCH and is_valid_batch(calls):
                return calls
    return None


def encode_queries(calls: Batch) -> bytes:
    """Encode queries, and a single one as it would be alone."""
    return encode_value([BATCH, {"calls": calls}]) if len(calls) > 1 else min(calls.values())


def decode_queries(payload: bytes) -> Batch | None:
    """Reverse `encode_queries`. Return None for a single query, and for any other bytes."""
    if len(payload) <= BATCH_BYTES_MAX and payload.startswith(_ENCODED_NAME, 1):
        with suppress(WireError):
            match decode_value(payload):
                case [_, {"calls": dict(calls)}] if is_valid_batch(calls):
                    return calls
    return None


def is_valid_batch(calls: object) -> bool:
    return (
        type(calls) is dict
        and len(calls) <= BATCH_CALLS_MAX
        and {*map(type, calls)} == {int}
        and {*map(type, calls.values())} == {bytes}
        and 0 < min(calls) <= max(calls) < 1 << 63
    )


def contexts_of(token: Token) -> Mapping[int, Context]:
    """Return the context variables of a batch's local callers, by number. They hold the parent of
    each call's trace span, which the task that sends the batch does not have.
    """
    return getattr(token, "contexts", {})


class _Callers:
    """The `Token` of a batch, which hands each caller its part of the response."""

    __slots__ = ("begun", "calls", "contexts", "left", "limit", "on_leave", "size", "waiters")

    def __init__(self, limit: int) -> None:
        self.begun, self.size, self.limit = math.inf, _HEAD_BYTES, limit
        self.calls: Batch = {}
        self.contexts: dict[int, Context] = {}
        self.waiters: list[Waiter] = []
        self.left = 0
        self.on_leave: Callable[[], None] | None = None
        """Called when the last caller has been cancelled. See `when_left`."""

    def succeed(self, result: Any) -> None:
        """Only a batch has a map as its result. A lone call's bytes, or a read index, go to all."""
        for number, waiter in zip(self.calls, self.waiters, strict=True):
            waiter.succeed(result.get(number, NOT_RUN) if type(result) is dict else result)

    def fail(self, error: Exception) -> None:
        if len(self.waiters) == 1:
            self.waiters[0].fail(error)
        elif isinstance(error, _OF_ALL):
            for waiter in self.waiters:
                waiter.fail(_copy(error))
        else:
            self.succeed({} if isinstance(error, _REJECTIONS) else None)


def _copy(error: Exception) -> Exception:
    """Return an equal exception, so that callers do not share a traceback or notes."""
    twin = type(error).__new__(type(error))
    twin.args, twin.__cause__ = error.args, error.__cause__
    vars(twin).update(vars(error))
    return twin


class Batcher:
    """Collects the commands of one session, or the queries of one proxy or replica."""

    __slots__ = ("_last_number", "_send", "pending")

    def __init__(self, send: Callable[[Batch, Token], Awaitable[None]]) -> None:
        """
        Args:
            send: hands calls over, and a single one as an ordinary request. It waits only for a
                connection with room. If it raises, it has sent nothing.
        """
        self._send, self._last_number = send, 0
        self.pending: _Callers | None = None
        """What has been collected. To follow it with a call alone, `ask` with a limit of 0."""

    @staticmethod
    def takes(call: bytes, limit: int) -> bool:
        """Whether a call is small enough for a batch of at most `limit` bytes."""
        return len(call) <= _CALL_BYTES_MAX and 2 * (len(call) + _HEAD_BYTES) <= limit

    async def ask(self, number: int, call: bytes, limit: int) -> Any:
        """Make one attempt, and return the call's encoded result. With `NOT_RUN`, or with None for
        a call that may have run, the caller must repeat it alone.

        *Cancellation:* the call may still run, and the others are not affected.
        """
        size, waiter = len(call) + _ITEM_BYTES, Waiter()
        before = batch = self.pending
        if (
            batch is None
            or batch.size + size > min(limit, batch.limit)
            or len(batch.calls) >= BATCH_CALLS_MAX
        ):
            batch = self.pending = _Callers(limit)
        # NB: take a place before any wait, or later calls would overtake this one.
        batch.calls[number], batch.contexts[number] = call, copy_context()
        batch.waiters.append(waiter)
        batch.size += size
        if batch is not before:
            try:
                if before is not None:
                    await self._hand_over(before)
                await trio.lowlevel.cancel_shielded_checkpoint()
            except BaseException:
                if self.pending is batch:
                    self.pending = None
                    batch.succeed({})
                raise
            if self.pending is batch:
                self.pending = None
                await self._hand_over(batch)
        try:
            return await waiter.wait()
        except trio.Cancelled:
            batch.left += 1
            if batch.left == len(batch.waiters) and batch.on_leave is not None:
                batch.on_leave()
            raise

    async def query(self, payload: bytes, limit: int) -> Any:
        """Like `ask`, for a read. None means that it must be sent alone."""
        if not self.takes(payload, limit):
            return None
        self._last_number += 1
        answer = await self.ask(self._last_number, payload, limit)
        return None if answer is NOT_RUN else answer

    async def _hand_over(self, batch: _Callers) -> None:
        """Send a batch. Usually, this is not a checkpoint."""
        try:
            await self._send(batch.calls, batch)
        except Exception as error:  # noqa: BLE001  # passed to the callers
            batch.fail(error)
        except BaseException:
            batch.succeed({})
            raise

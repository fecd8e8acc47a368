"""The caller's side of a session.

A request may be rejected or lose its response, for example when the leader changes. Retrying a
session command is safe, because the group identifies it by session id and sequence number and
applies it only once (`SessionTable`).

- Commands are numbered in call order.
- Each request *acknowledges* the sequence number up to which results are no longer needed, so that
  the group can discard them.
- Commands in flight lie within a *window* of sequence numbers, sized to bound the memory of their
  cached results. A session first assumes the largest cacheable result, and then adapts to the sizes
  that it sees. A list or dict counts as that size, because its own is unknown here.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from types import TracebackType
from typing import Any, Final, Protocol, Self, TypeVar

import trio

from .._errors import (
    ConfigError,
    EntryTooLargeError,
    GroupNotFoundError,
    GroupStoppedError,
    NotAllowedError,
    NotLeaderError,
    OutcomeUnknownError,
    ProposalDroppedError,
    RaftError,
    SessionExpiredError,
    VersionError,
    WireError,
    repr_of,
)
from ._batcher import Batch, Batcher, encode_batch, may_share
from ._session_table import ANSWER_BYTES_MAX, ANSWERS_MAX, encode_call, encode_close
from ._waiter import IndexWaiters, LoopGuard, Token, Waiter

T = TypeVar("T")

FINAL_ERRORS: Final = (
    GroupStoppedError,
    SessionExpiredError,
    NotLeaderError,
    ConfigError,
    EntryTooLargeError,
    GroupNotFoundError,
    NotAllowedError,
    VersionError,
    WireError,
)
"""Errors that end the retries. They describe only the last attempt: if an earlier one lost its
response, the command may still have been applied.
"""


class Asking(Protocol):
    """How a session reaches the leader: through the local replica (`Retries`) or as a client."""

    async def ask(self, payload: bytes) -> Any: ...

    async def send(self, payload: bytes, token: Token) -> None:
        """Like `ask`, but leave the response to `token`. If it raises, it has sent nothing."""

    async def retry(self, attempt: Callable[[], Awaitable[T]]) -> T: ...


CLAIMS: Final = 64
"""The result of a cancelled command stays cached for this many further commands."""

_WINDOW_MIN: Final = 16
"""The smallest window. A node can hold this many results of the default frame size."""

WINDOW_MAX: Final = ANSWERS_MAX // 2
"""The largest window, from the oldest sequence number in flight to the newest."""

_CACHE_BYTES: Final = 32 << 20
"""The target size of one session's cached results, in bytes."""

_SMALL: Final = _CACHE_BYTES // WINDOW_MAX
"""The result size at which the window reaches its maximum. Smaller results count as this size."""

_IN_NO_LOG: Final = "the command was not logged"

_SMALL_TYPES: Final = frozenset({type(None), bool, int, float})


class Session:
    """A sequence of commands, each of which is applied exactly once. Created by
    `RaftGroup.open_session` or `RaftGroup.resume_session`.

    A session belongs to one client, whose tasks may use it concurrently.

    The group keeps the `sessions_max` most recently used sessions. A command of a closed or evicted
    session raises `SessionExpiredError`.
    """

    def __init__(
        self,
        session_id: int,
        next_sequence: int,
        *,
        encode: Callable[[Any], bytes],
        retries: Asking,
        opening: bytes = b"",
        batch_bytes: Callable[[], int] | None = None,
    ) -> None:
        """
        Args:
            session_id: 0 if the first command should open the session, with the entry `opening`.
            batch_bytes: for a replicated object, returns the size limit of a batch, or 0 for none.
        """
        self.id = session_id
        """The session's id, which the group never reuses. 0 until the session is open."""
        self._encode, self._retries, self._opening = encode, retries, opening
        self._is_opening = False
        self._batch_bytes, self._batcher = batch_bytes, Batcher(self._send_batch)
        self._next = next_sequence
        # All commands before this one are finished, except those in `_reproposed`.
        self._oldest = next_sequence
        self._in_flight: set[int] = set()
        self._reproposed: set[int] = set()
        self._given_up: set[int] = set()
        self._guard = LoopGuard()
        self._maybe_logged: set[int] = set()
        self._answer_bytes = ANSWER_BYTES_MAX
        self._window = _CACHE_BYTES // ANSWER_BYTES_MAX
        # Commands that wait for the session to open or the window to advance, by sequence number.
        self._waiting = IndexWaiters()

    @property
    def next_sequence(self) -> int:
        """The sequence number of the next command. Pass it and `id` to `resume_session` to continue
        this session in another process.
        """
        return self._next

    async def propose(self, command: Any, *, sequence: int | None = None) -> Any:
        """Replicate a command, apply it exactly once, and return the result of
        `StateMachine.apply`.

        The call waits for a leader and for capacity, and retries with the same sequence number
        until it has a result. Use a Trio timeout to bound it. "Not logged" below means that the
        command will never be applied.

        Args:
            sequence: the number of an earlier command, possibly from a process that has exited. The
                call returns that command's result, and applies it first if necessary.

        Raises:
            SessionExpiredError: the group has discarded the session or this result. This call
                applied nothing, but an earlier one with the same `sequence` may have.
            OutcomeUnknownError: the command may have been applied, but this node cannot get its
                result. `request_id` holds the session id and `sequence`, for `resume_session` on
                another node.
            GroupStoppedError: this replica is not running. Not logged.
            NotLeaderError: this replica was removed from the group. Not logged.
            BusyError: `calls_max` calls are already in flight on this node. Not logged.
            EntryTooLargeError, WireError, ConfigError: the command cannot be replicated. Not
                logged.
            ResultError: the command was applied, but its response was lost and the result could not
                be cached.
            Exception: a declared error that the state machine raised, now or on the first attempt.

        *Cancellation:* the command may still be applied, once. To get its outcome, propose it again
        with its `sequence`, which is the value of `next_sequence` before the call. Its result stays
        cached for the next 64 commands.
        """
        self._guard.check()
        payload = self._encode(command)
        if sequence is None:
            sequence = self._next
            self._next += 1
        else:
            check_number("a sequence number", sequence)
            self._next = max(self._next, sequence + 1)
            self._given_up.discard(sequence)
            if sequence < self._oldest:
                self._reproposed.add(sequence)
        self._in_flight.add(sequence)
        try:
            answer = await self._retries.retry(partial(self._ask_once, sequence, command, payload))
            size = len(answer) if type(answer) is bytes else _size(answer)
            if size > self._answer_bytes or self._answer_bytes > _SMALL:
                self._fit_window(size)
            return answer
        except trio.Cancelled:
            self._give_up(sequence)
            raise
        except FINAL_ERRORS as error:
            if sequence in self._maybe_logged:
                raise OutcomeUnknownError(str(error), request_id=(self.id, sequence)) from error
            if isinstance(error, GroupStoppedError):
                raise GroupStoppedError(error.group_id, error.reason, _IN_NO_LOG) from error
            if isinstance(error, NotLeaderError):
                raise NotLeaderError(error.leader, f"{error}; {_IN_NO_LOG}") from error
            raise
        finally:
            self._end(sequence)

    async def _ask_once(self, sequence: int, command: Any, payload: bytes) -> Any:
        if not self.id or sequence - self._oldest >= self._window:
            await self._wait_for_window(sequence)
        batcher = self._batcher
        try:
            limit = self._batch_bytes() if self._batch_bytes and len(self._in_flight) > 1 else 0
            if limit and not (batcher.takes(payload, limit) and may_share(command.name)):
                limit = 0
            if limit or batcher.pending is not None:
                answer = await batcher.ask(sequence, payload, limit)
                if type(answer) is bytes:
                    return answer
                if answer is None:
                    self._maybe_logged.add(sequence)
            return await self._retries.ask(
                encode_call(self.id, sequence, self._acknowledged, payload)
            )
        except OutcomeUnknownError:
            self._maybe_logged.add(sequence)
            raise

    def _send_batch(self, calls: Batch, token: Token) -> Awaitable[None]:
        sequence, command = (0, encode_batch(calls)) if len(calls) > 1 else min(calls.items())
        return self._retries.send(
            encode_call(self.id, sequence, self._acknowledged, command), token
        )

    # --- the window -------------------------------------------------------------------------------

    async def _wait_for_window(self, sequence: int) -> None:
        """Wait until the session is open and the window includes `sequence`."""
        if not self.id and not self._is_opening:
            await self._open()
        self._advance()
        while not self.id or sequence > self._window_end:
            waiter = Waiter()
            self._waiting.add(sequence, waiter)
            try:
                await waiter.wait()
            except trio.Cancelled:
                self._waiting.forget(waiter)
                raise

    async def _open(self) -> None:
        """Open the session. If that fails, all commands that wait for it must retry."""
        failure: Exception = ProposalDroppedError(
            "the call that was to open the session was cancelled"
        )
        self._is_opening = True
        try:
            self.id = await self._retries.ask(self._opening)
        except Exception as error:
            failure = error
            raise
        finally:
            self._is_opening = False
            if self.id:
                self._wake_window()
            else:
                self._waiting.abandon_from(0, failure)

    def _wake_window(self) -> None:
        """Wake the commands that are now within the window."""
        self._advance()
        self._waiting.reach(self._window_end)

    @property
    def _window_end(self) -> int:
        """The last sequence number that may be sent. A cancelled command never blocks another."""
        return self._oldest + max(self._window - 1, CLAIMS if self._oldest in self._given_up else 0)

    def _fit_window(self, size: int) -> None:
        """Adapt the window to a result of `size` bytes. It shrinks at once and grows gradually."""
        size = min(size, _CACHE_BYTES // _WINDOW_MIN)
        self._answer_bytes = max(size, self._answer_bytes * 7 // 8, _SMALL)
        self._window = _CACHE_BYTES // self._answer_bytes

    # --- finished commands ------------------------------------------------------------------------

    def _end(self, sequence: int) -> None:
        self._in_flight.discard(sequence)
        self._reproposed.discard(sequence)
        self._maybe_logged.discard(sequence)
        # NB: before the session is open, a woken command would miss the failure of `_open`.
        if self._waiting.present and self.id:
            self._wake_window()

    def _give_up(self, sequence: int) -> None:
        """Record a cancelled command, whose result stays cached for the next `CLAIMS` commands."""
        self._given_up.add(sequence)
        if len(self._given_up) > 2 * CLAIMS:
            self._given_up = {one for one in self._given_up if one + CLAIMS >= self._next - 1}

    def _advance(self) -> None:
        """Advance `_oldest` to the oldest command whose result is still needed, in amortized
        constant time.
        """
        oldest = self._oldest
        while oldest < self._next and oldest not in self._in_flight:
            if oldest in self._given_up:
                if oldest + CLAIMS >= self._next - 1:
                    break
                self._given_up.discard(oldest)
            oldest += 1
        self._oldest = oldest

    @property
    def _acknowledged(self) -> int:
        """The sequence number up to which no command will be retried."""
        self._advance()
        return (min(self._reproposed) if self._reproposed else self._oldest) - 1

    # --- closing ----------------------------------------------------------------------------------

    async def aclose(self) -> None:
        """Close the session. If the group is unreachable, the session is left to be evicted later.

        *Cancellation:* the same as if the group were unreachable.
        """
        self._guard.check()
        try:
            await self._retries.ask(encode_close(self.id))
        except RaftError:
            return

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.aclose()


def _size(answer: Any) -> int:
    """Estimate the size of a result in bytes."""
    kind = type(answer)
    return len(answer) if kind is str else 0 if kind in _SMALL_TYPES else ANSWER_BYTES_MAX


def check_number(name: str, value: Any) -> None:
    """Validate a session id or sequence number.

    Raises:
        ConfigError: the value is out of range or not an integer.
    """
    # A session would continue counting from an invalid number, and could send no further command.
    if type(value) is not int or not 1 <= value < 1 << 63:
        raise ConfigError(f"{name} must be an integer from 1 to 2**63 - 1, not {repr_of(value)}")

"""A client's session, and the requests that a replica repeats until they are answered.

A request to the leader can be refused, and its answer can be lost: the leader changes, or has no
room. `Retries` repeats such a request until there is an answer. So it takes only requests that are
harmless to repeat: queries, and entries of a session.

The commands of a `Session` are harmless to repeat because the group knows each of them by its
session and its sequence number, and applies it once, however often it arrives (`SessionTable`).

Rules of a session:

- Commands are numbered in the order in which they are called.
- Each request *acknowledges*: it names the sequence number up to which the client needs no answer
  again, so that the group can forget those answers.
- The commands under way lie in a *window* of sequence numbers. The memory that their answers take
  up at the group bounds it. A session begins as if each answer had the largest size that the group
  keeps, and then goes by the sizes of the answers that arrive. The size of a list or dict is not
  known here, so it counts as the largest.

The file has `Retries` first, then `Session`.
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
    repr_of,
)
from ._session_table import ANSWER_BYTES_MAX, ANSWERS_MAX, encode_call, encode_close
from ._waiter import IndexWaiters, LoopGuard, Waiter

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
)
"""Refusals after which a command is given up. They speak of the last attempt: if the answer to an
earlier one was lost, the command may have been applied all the same.
"""


class Asking(Protocol):
    """How a session's entries get to the leader: by the replica on this node (`Retries`), or over
    the network from a program that is no member.
    """

    async def ask(self, payload: bytes) -> Any: ...

    async def insist(self, attempt: Callable[[], Awaitable[T]]) -> T: ...


CLAIMS: Final = 64
"""The answer to a cancelled command is kept for so many further commands. This is less than the
smallest window, so no command has to wait because of a cancelled one.
"""

WINDOW_MAX: Final = ANSWERS_MAX // 2
"""The largest window: sequence numbers from the oldest command under way to the newest."""

_ROOM: Final = 32 << 20
"""Bytes that the answers of one session should take up at the group."""

_SMALL: Final = _ROOM // WINDOW_MAX
"""Bytes of an answer. Smaller answers count as this large, because the window is at its maximum
then.
"""

_IN_NO_LOG: Final = "the command is in no log"

_SMALL_TYPES: Final = frozenset({type(None), bool, int, float})


class Session:
    """A client's commands, each of which is applied exactly once. Made by `RaftGroup.open_session`
    or `RaftGroup.resume_session`.

    A session belongs to one client: any number of the client's tasks may use it at once.

    The group remembers the `sessions_max` sessions that were used last. It forgets a session that
    is closed, and one that is not used while too many others are opened. A command of a forgotten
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
    ) -> None:
        """
        Args:
            session_id: 0: the first command opens the session, by the entry `opening`.
        """
        self.id = session_id
        """Unique in the group, for ever. 0 until the session is open."""
        self._encode, self._retries, self._opening = encode, retries, opening
        self._is_opening = False
        self._next = next_sequence
        # All commands before this one are done with, except those in `_asked_anew`.
        self._oldest = next_sequence
        self._under_way: set[int] = set()
        self._asked_anew: set[int] = set()
        self._given_up: set[int] = set()
        self._home = LoopGuard()
        self._maybe_logged: set[int] = set()
        self._answer_bytes = ANSWER_BYTES_MAX
        self._window = _ROOM // ANSWER_BYTES_MAX
        # By sequence number: commands that wait for the session to be open, or for the window.
        self._waiting = IndexWaiters()

    @property
    def next_sequence(self) -> int:
        """The number of the next command. With the id, `resume_session` needs it to go on with this
        session in another process.
        """
        return self._next

    async def propose(self, command: Any, *, sequence: int | None = None) -> Any:
        """Replicate a command, and return what `StateMachine.apply` returned for it, applied
        exactly once.

        The call waits for a leader, and for room. It repeats its request with the same sequence
        number until there is an answer: bound the wait by a timeout of your own.

        Args:
            sequence: the number of a command that was proposed before, perhaps by a process that is
                gone. The call returns the answer to that command; if the command was not applied,
                it is applied now.

        Raises:
            SessionExpiredError: the group has forgotten the session, or this answer. This call has
                applied nothing; an earlier one with the same `sequence` may have.
            OutcomeUnknownError: the command may have been applied, and its answer cannot be had on
                this node. `request_id` has the session's id and the `sequence`: `resume_session` on
                another node goes on, unless the group has forgotten the session.
            GroupStoppedError: this replica does not run. The command is in no log.
            NotLeaderError: this replica was removed from the group. The command is in no log.
            BusyError: `calls_max` calls wait on this node already. The command is in no log.
            EntryTooLargeError, WireError, ConfigError: the command cannot be replicated. It is in
                no log.
            ResultError: the command was applied; its answer was lost on the way, and could not be
                kept.
            Exception: what the machine declared as a result, now or the first time.

        *Cancellation:* the command may be applied all the same, once. To learn what became of it,
        propose it again with its `sequence`, which was `next_sequence` before the call; its answer
        is kept for the next 64 commands.
        """
        self._home.check()
        payload = self._encode(command)
        if sequence is None:
            sequence = self._next
            self._next += 1
        else:
            check_number("a sequence number", sequence)
            self._next = max(self._next, sequence + 1)
            self._given_up.discard(sequence)
            if sequence < self._oldest:
                self._asked_anew.add(sequence)
        self._under_way.add(sequence)
        try:
            answer = await self._retries.insist(partial(self._ask_once, sequence, payload))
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

    async def _ask_once(self, sequence: int, command: bytes) -> Any:
        if not self.id or sequence - self._oldest >= self._window:
            await self._wait_for_turn(sequence)
        try:
            return await self._retries.ask(
                encode_call(self.id, sequence, self._acknowledged, command)
            )
        except OutcomeUnknownError:
            self._maybe_logged.add(sequence)
            raise

    # --- whose turn it is -------------------------------------------------------------------------

    async def _wait_for_turn(self, sequence: int) -> None:
        """Wait until the session is open, and the window has reached `sequence`."""
        if not self.id and not self._is_opening:
            await self._open()
        self._advance()
        while not self.id or sequence - self._oldest >= self._window:
            waiter = Waiter()
            self._waiting.add(sequence, waiter)
            try:
                await waiter.wait()
            except trio.Cancelled:
                self._waiting.forget(waiter)
                raise

    async def _open(self) -> None:
        """Have the group begin the session. If that fails, all commands that wait for the session
        have to repeat their requests.
        """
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
                self._let_go()
            else:
                self._waiting.abandon_from(0, failure)

    def _let_go(self) -> None:
        """Wake the commands that the window has reached."""
        self._advance()
        self._waiting.reach(self._oldest + self._window - 1)

    def _fit_window(self, size: int) -> None:
        """Adapt the window to an answer of `size` bytes: a larger answer counts at once, smaller
        ones count gradually.
        """
        self._answer_bytes = max(min(size, ANSWER_BYTES_MAX), self._answer_bytes * 7 // 8, _SMALL)
        self._window = _ROOM // self._answer_bytes

    # --- what is done with ------------------------------------------------------------------------

    def _end(self, sequence: int) -> None:
        self._under_way.discard(sequence)
        self._asked_anew.discard(sequence)
        self._maybe_logged.discard(sequence)
        if self._waiting:
            self._let_go()

    def _give_up(self, sequence: int) -> None:
        """Note a cancelled command: its answer is kept for the next `CLAIMS` commands."""
        self._given_up.add(sequence)
        if len(self._given_up) > 2 * CLAIMS:
            self._given_up = {one for one in self._given_up if one + CLAIMS >= self._next - 1}

    def _advance(self) -> None:
        """Move `_oldest` to the oldest command whose answer is still needed. Over the life of the
        session, this takes one step for each command.
        """
        oldest = self._oldest
        while oldest < self._next and oldest not in self._under_way:
            if oldest in self._given_up:
                if oldest + CLAIMS >= self._next - 1:
                    break
                self._given_up.discard(oldest)
            oldest += 1
        self._oldest = oldest

    @property
    def _acknowledged(self) -> int:
        """The sequence number up to which no command will be proposed again."""
        self._advance()
        return (min(self._asked_anew) if self._asked_anew else self._oldest) - 1

    # --- the end ----------------------------------------------------------------------------------

    async def aclose(self) -> None:
        """Have the group forget the session. If the group cannot be told now, it forgets the
        session once the session has been unused for long enough.

        *Cancellation:* as if the group could not be told.
        """
        self._home.check()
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
    """Bytes of an answer, as far as they are known here."""
    kind = type(answer)
    return len(answer) if kind is str else 0 if kind in _SMALL_TYPES else ANSWER_BYTES_MAX


def check_number(name: str, value: Any) -> None:
    """Check a session id or a sequence number.

    Raises:
        ConfigError: no session can have such an id or sequence number.
    """
    # NB: the session would count on from an impossible number, and could send no other command.
    if type(value) is not int or not 1 <= value < 1 << 63:
        raise ConfigError(f"{name} is a whole number from 1 to 2**63 - 1, not {repr_of(value)}")

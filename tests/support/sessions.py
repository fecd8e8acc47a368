"""A fake group for a session, and a fake log for a session table."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import attrs
import trio
import trio.testing

from trioraft import BusyError, NotLeaderError, OutcomeUnknownError, ProposalDroppedError, WireError
from trioraft.sessions._session import Session
from trioraft.sessions._session_table import (
    _CALL,
    Result,
    SessionTable,
    check_entry,
    encode_close,
    encode_open,
)

ID = 5


@attrs.define(eq=False)
class FakeGroup:
    """A fake group and `Retries`. It records calls as (sequence, acknowledged, command), and
    returns the scripted `answers`, or else the sequence number or session id.
    """

    answers: list[Any] = attrs.Factory(list)
    asked: list[tuple[int, int, bytes]] = attrs.Factory(list)
    opened: list[int] = attrs.Factory(list)
    closed: list[bytes] = attrs.Factory(list)
    holds: dict[int, trio.Event] = attrs.Factory(dict)
    """Events that delay responses, by sequence number. 0 is the request that opens the session."""

    def session(self, next_sequence: int = 1, session_id: int = ID) -> Session:
        return Session(
            session_id, next_sequence, encode=self._encode, retries=self, opening=encode_open(9)
        )  # type: ignore[arg-type]  # duck-typed fake

    async def retry(self, attempt: Callable[[], Awaitable[Any]]) -> Any:
        while True:
            try:
                return await attempt()
            except (NotLeaderError, BusyError, ProposalDroppedError, OutcomeUnknownError):
                pass

    def _encode(self, command: Any) -> bytes:
        if not isinstance(command, str):
            raise WireError("no text")
        return command.encode()

    async def ask(self, payload: bytes) -> Any:
        sequence = 0
        if payload == encode_close(ID):
            self.closed.append(payload)
        elif payload == encode_open(9):
            self.opened.append(ID + len(self.opened))
        else:
            _, session_id, sequence, acknowledged = _CALL.unpack_from(payload)
            assert session_id == ID
            self.asked.append((sequence, acknowledged, payload[_CALL.size :]))
        await trio.lowlevel.checkpoint()
        if sequence in self.holds:
            await self.holds[sequence].wait()
        answer = (
            self.answers.pop(0)
            if self.answers
            else sequence or self.opened[-1]
            if self.opened
            else sequence
        )
        if isinstance(answer, Exception):
            raise answer
        return answer

    @property
    def acknowledged(self) -> list[tuple[int, int]]:
        return [(sequence, acknowledged) for sequence, acknowledged, _ in self.asked]


class RefusedError(Exception):
    """An error that the state machine declares."""


class Log:
    """Applies session entries to a table, in order."""

    def __init__(self, table: SessionTable | None = None) -> None:
        self.table = SessionTable((RefusedError,)) if table is None else table
        self.index = 0
        self.applied: list[bytes] = []
        self.result: Result = None, None

    def apply(self, payload: bytes) -> Result:
        check_entry(payload)
        self.index += 1
        return self.table.apply(self.index, payload, self.run)

    def run(self, command: bytes) -> Result:
        self.applied.append(command)
        return self.result

    @property
    def answers(self) -> dict[int, Any]:
        """The cached results, by session and sequence number."""
        return {session_id: session.answers for session_id, session in self.table._sessions.items()}

    def open(self, sessions_max: int = 8) -> int:
        session_id, error = self.apply(encode_open(sessions_max))
        assert error is None
        return int(session_id)

"""Logs the calls of a batch as one entry each, and joins their results into one response.

Programs compare the positions of `tail`, and fencing tokens, with log indexes. Calls that share an
entry cannot have both distinct positions and that entry's index, so only a strict group, whose
class has opted in, logs a batch as it is.
"""

from __future__ import annotations

from typing import Any, Final

from .._errors import (
    BusyError,
    EntryTooLargeError,
    NotLeaderError,
    ProposalDroppedError,
    SessionExpiredError,
)
from ._session_table import fit_response, split_entry
from ._waiter import Token

_NOT_RUN: Final = (
    BusyError,
    EntryTooLargeError,
    NotLeaderError,
    ProposalDroppedError,
    SessionExpiredError,
)
"""After any other error, a call may have run."""


def split_batch(payload: bytes, token: Token) -> list[tuple[bytes, Token]]:
    """Return an entry and a token for each call. `token` completes when all of these have.

    Raises:
        WireError: the batch is malformed.
    """
    entries = split_entry(payload)
    response = _Response(token, len(entries))
    return [(entry, _Part(response, sequence, token.begun)) for sequence, entry in entries.items()]


class _Response:
    """Collects the outcomes of a batch's calls."""

    __slots__ = ("_count", "_outcomes", "_token")

    def __init__(self, token: Token, count: int) -> None:
        self._token, self._count = token, count
        self._outcomes: dict[int, Any] = {}

    def add(self, sequence: int, outcome: Any) -> None:
        outcomes = self._outcomes
        if sequence in outcomes:
            return
        outcomes[sequence] = outcome
        if len(outcomes) < self._count:
            return
        if isinstance(outcome, Exception) and len({*map(type, outcomes.values())}) == 1:
            self._token.fail(outcome)  # so that the callers back off, or look for the leader
            return
        results = {
            number: each if type(each) is bytes else None
            for number, each in outcomes.items()
            if not isinstance(each, _NOT_RUN)
        }
        self._token.succeed(fit_response(results))


class _Part:
    """The `Token` of one call."""

    __slots__ = ("_response", "_sequence", "begun")

    def __init__(self, response: _Response, sequence: int, begun: float) -> None:
        self._response, self._sequence, self.begun = response, sequence, begun

    def succeed(self, result: Any) -> None:
        self._response.add(self._sequence, result)

    def fail(self, error: Exception) -> None:
        self._response.add(self._sequence, error)

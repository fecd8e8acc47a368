"""Forwards requests from a follower's node to the leader's node.

- A request other than a read is sent once. If it may have been lost, the outcome is unknown.
- The responding node resends lost responses (`_responses`). Earlier releases do not, and a
  reconnection is the only sign of such a loss, so it puts the pending requests under suspicion.
- Requests are numbered per peer and incarnation, and the receiver drops duplicates.
- Every accepted request gets a response. If the result cannot be serialized, the outcome is
  reported as unknown rather than dropped, because the request may have been applied.
- An abandoned query is cancelled by a second request, so that a database can interrupt it.

`Forwards` and `decode_outcome` are the requesting side. `SeenRequests`, `RemoteToken` and the
``reply_with_*`` functions are the responding side.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import attrs

from .._errors import (
    BusyError,
    ChangeRefusedError,
    ConfigError,
    EntryTooLargeError,
    GroupNotFoundError,
    GroupStoppedError,
    LostResultError,
    NotLeaderError,
    OutcomeUnknownError,
    ProposalDroppedError,
    QueryFailedError,
    ResultError,
    SessionExpiredError,
    TransferRefusedError,
    TransportError,
    WireError,
    text_of,
    truncate_text,
)
from .._types import Index, NodeId, Term
from ..group import READS, Driver
from ..observe import Announcer
from ..sessions import Token, describe_error, rebuild_error
from ..wire import (
    Envelope,
    Forward,
    ForwardOutcome,
    ForwardReply,
    RequestKind,
    decode_value,
    encode_value,
)

_FOR_MACHINES: Final = frozenset({RequestKind.COMMAND, RequestKind.SESSION, RequestKind.QUERY})
"""Requests that the state machine handles, and that may therefore raise its declared errors."""

_ADVICE: Final = {
    RequestKind.QUERY: "retry, since a read has no side effects",
    RequestKind.READ_INDEX: "retry, since a read has no side effects",
    RequestKind.TRANSFER: "check which node is the leader",
}
"""Advice to the caller after a lost response, for requests other than proposals."""


_QUERY: Final = RequestKind.QUERY  # looking up an enum member is slow

_CANCEL: Final = b"\xff"
"""Prefix of a query that cancels the request whose number follows. It is invalid CBOR, so older
nodes reject it harmlessly.
"""


def reply_with_result(request: Forward, result: Any) -> ForwardReply:
    """Build the response to a successful request."""
    return _reply(request, ForwardOutcome.RESULT, result)


def reply_with_error(
    request: Forward, error: Exception, declared: tuple[type[Exception], ...]
) -> ForwardReply:
    """Build the response to a request that was rejected, was lost or raised a declared error."""
    description = describe_error(declared, error) if request.kind in _FOR_MACHINES else None
    if description is not None:
        return _reply(request, ForwardOutcome.DECLARED_ERROR, description)
    match error:
        case NotLeaderError():
            return _reply(request, ForwardOutcome.NOT_LEADER, [error.leader, text_of(error)])
        case ProposalDroppedError():
            return _reply(request, ForwardOutcome.DROPPED, text_of(error))
        case BusyError():
            return _reply(request, ForwardOutcome.BUSY, text_of(error))
        case EntryTooLargeError():
            return _reply(request, ForwardOutcome.TOO_LARGE, text_of(error))
        case GroupStoppedError():
            return _reply(request, ForwardOutcome.STOPPED, text_of(error))
        case GroupNotFoundError():
            return _reply(request, ForwardOutcome.NOT_FOUND, text_of(error))
        case ChangeRefusedError():
            return _reply(request, ForwardOutcome.CHANGE_REFUSED, [error.kind, text_of(error)])
        case TransferRefusedError():
            return _reply(request, ForwardOutcome.TRANSFER_REFUSED, [error.kind, text_of(error)])
        case SessionExpiredError():
            return _reply(
                request, ForwardOutcome.SESSION_EXPIRED, [error.session_id, error.sequence]
            )
        case QueryFailedError():
            return _reply(
                request, ForwardOutcome.QUERY_FAILED, [error.code, error.class_name, error.text]
            )
        case ResultError():
            return _reply(request, ForwardOutcome.NOT_KEPT, text_of(error))
        case ConfigError() | WireError():
            return _reply(request, ForwardOutcome.REFUSED, text_of(error))
        case OutcomeUnknownError():
            return _reply(
                request,
                ForwardOutcome.UNKNOWN,
                [error.index, error.term, truncate_text(error.reason)],
            )
    return unknown_reply(request, f"the leader's node has raised {type(error).__name__}")


def unknown_reply(request: Forward | ForwardReply, reason: str) -> ForwardReply:
    """Build the response to a request whose outcome is unknown."""
    return ForwardReply(
        request.incarnation,
        request.number,
        ForwardOutcome.UNKNOWN,
        encode_value([None, None, truncate_text(reason)]),
    )


def oversized_reply(reply: ForwardReply, kind: RequestKind, limit: int) -> ForwardReply:
    """Replace a response that exceeds `limit` bytes."""
    text = f"the result is too large for a frame ({len(reply.body)} bytes; the limit is {limit})"
    if kind is RequestKind.COMMAND:
        return unknown_reply(reply, text)
    # NB: queries and sessions retry an unknown outcome, and would get this result forever.
    body = encode_value(f"the call has run, but {text}: return less, or raise frame_bytes_max")
    return ForwardReply(reply.incarnation, reply.number, ForwardOutcome.NOT_KEPT, body)


def _reply(request: Forward, outcome: ForwardOutcome, body: Any) -> ForwardReply:
    try:
        return ForwardReply(request.incarnation, request.number, outcome, encode_value(body))
    except WireError:
        return unknown_reply(request, "the result is not serializable")


@attrs.frozen
class Result:
    """The result of a successful request."""

    value: Any


def unknown_outcome(
    group: Driver,
    kind: RequestKind,
    reason: str,
    index: Index | None = None,
    term: Term | None = None,
    *,
    request_id: tuple[int, int],
) -> OutcomeUnknownError:
    """Build the error for a request whose response was lost."""
    if kind in _ADVICE:
        return OutcomeUnknownError(reason, request_id=request_id, advice=_ADVICE[kind])
    return group.outcomes.unknown(reason, index, term, request_id=request_id)


def decode_outcome(group: Driver, kind: RequestKind, reply: ForwardReply) -> Result | Exception:
    """Return the result, or the error that the leader's node would have raised."""
    outcome = ForwardOutcome(reply.outcome)
    body = decode_value(reply.body)
    match outcome:
        case ForwardOutcome.RESULT:
            return Result(body)
        case ForwardOutcome.DECLARED_ERROR:
            return rebuild_error(group.machine.declared_errors, body)
        case ForwardOutcome.NOT_LEADER:
            leader, text = body
            return NotLeaderError(leader, str(text))
        case ForwardOutcome.DROPPED:
            return ProposalDroppedError(str(body))
        case ForwardOutcome.BUSY:
            return BusyError(str(body))
        case ForwardOutcome.TOO_LARGE:
            return EntryTooLargeError(str(body))
        case ForwardOutcome.STOPPED | ForwardOutcome.NOT_FOUND:
            return NotLeaderError(None, str(body))
        case ForwardOutcome.CHANGE_REFUSED:
            kind, text = body
            return ChangeRefusedError(str(kind), str(text))
        case ForwardOutcome.TRANSFER_REFUSED:
            kind, text = body
            return TransferRefusedError(str(kind), str(text))
        case ForwardOutcome.SESSION_EXPIRED:
            session_id, sequence = body
            return SessionExpiredError(session_id, sequence)
        case ForwardOutcome.QUERY_FAILED:
            return QueryFailedError(*map(str, body))
        case ForwardOutcome.REFUSED:
            return ConfigError(str(body))
        case ForwardOutcome.NOT_KEPT:
            return LostResultError(str(body))
        case ForwardOutcome.UNKNOWN:
            index, term, reason = body
            return unknown_outcome(
                group, kind, str(reason), index, term, request_id=(reply.incarnation, reply.number)
            )


@attrs.define
class _Pending:
    group: Driver
    kind: RequestKind
    token: Token
    expires: float
    number: int
    payload: bytes
    """Kept only for a query, which may be sent again."""
    cancel: Callable[[], None] | None = None


class Forwards:
    """Tracks the forwarded requests that await a response, per peer."""

    def __init__(self, incarnation: int, *, pending_max: int, timeout: float, grace: float) -> None:
        """
        Args:
            grace: how many more seconds a request under suspicion waits for its response.
        """
        self._incarnation = incarnation
        self._pending_max = pending_max
        self._timeout, self._grace = timeout, grace
        self._numbers: dict[NodeId, int] = {}
        self._pending: dict[NodeId, dict[int, _Pending]] = {}
        self._served: dict[tuple[NodeId, int, int], RemoteToken] = {}
        """Peers' queries in progress, by peer, incarnation and request number."""
        self.suspects: Final[set[NodeId]] = set()
        """The peers for which a call of `renumber_reads` is due."""
        self._graces: dict[NodeId, deque[tuple[float, int]]] = {}
        """For each peer, when the requests up to a number count as lost, earliest first."""

    def add(
        self,
        peer: NodeId,
        group: Driver,
        kind: RequestKind,
        payload: bytes,
        token: Token,
        now: float,
    ) -> Forward | None:
        """Number a request and register its token. If too many are pending, fail the token and
        return None.
        """
        waiting = self._pending.setdefault(peer, {})
        if len(waiting) >= self._pending_max:
            token.fail(
                BusyError(
                    f"{len(waiting)} requests to node {peer} are already pending: retry later"
                )
            )
            return None
        number = self._numbers[peer] = self._numbers.get(peer, 0) + 1
        expires = min(token.begun, now) + self._timeout
        query = payload if kind is _QUERY else b""
        waiting[number] = _Pending(group, kind, token, expires, number, query)
        return Forward(self._incarnation, number, payload, kind)

    def cancel_later(self, peer: NodeId, query: Forward, send: Callable[[Forward], None]) -> None:
        """Arrange to cancel a newly added query at the peer if its caller stops waiting."""
        pending = self._pending[peer][query.number]

        def cancel() -> None:
            number = self._numbers[peer] = self._numbers[peer] + 1
            payload = _CANCEL + pending.number.to_bytes(8, "little")
            send(Forward(self._incarnation, number, payload, RequestKind.QUERY))

        def leave() -> None:
            if self._pending.get(peer, {}).pop(pending.number, None) is not None:
                self._give_up(pending, "the query was cancelled")

        pending.cancel = cancel
        if hasattr(pending.token, "on_leave"):
            pending.token.on_leave = leave

    def serve_query(self, peer: NodeId, request: Forward, token: RemoteToken) -> bool:
        """Register a peer's query so that it can be cancelled. Return False if the request was
        itself a cancellation.
        """
        if request.payload.startswith(_CANCEL):
            number = int.from_bytes(request.payload[1:9], "little")
            if (cancelled := self._served.get((peer, request.incarnation, number))) is not None:
                cancelled.leave()
            token.succeed(None)
            return False
        key = peer, request.incarnation, request.number
        self._served[key], token.on_answer = token, partial(self._served.pop, key, None)
        return True

    def answer(self, peer: NodeId, reply: ForwardReply) -> None:
        """Complete the request that `reply` belongs to, if it is still pending."""
        if reply.incarnation != self._incarnation:
            return
        pending = self._pending.get(peer, {}).pop(reply.number, None)
        if pending is None:
            return
        try:
            outcome = decode_outcome(pending.group, pending.kind, reply)
        except Exception:  # noqa: BLE001  # a peer's bytes or a user's exception class may raise anything: only this answer is lost
            outcome = self._unknown(pending, f"the response of node {peer} could not be decoded")
        if isinstance(outcome, Result):
            pending.token.succeed(outcome.value)
        else:
            pending.token.fail(outcome)

    def suspect(self, peer: NodeId, now: float) -> None:
        """Note that requests to `peer`, or their responses, may have been lost.

        Usually nothing was, or the peer is about to resend it. So requests that are not safe to
        repeat do not fail until the grace period ends.
        """
        self.suspects.add(peer)
        if self._pending.get(peer):
            graces = self._graces.setdefault(peer, deque())
            if not graces or graces[-1][1] != self._numbers[peer]:
                graces.append((now + self._grace, self._numbers[peer]))

    def renumber_reads(self, peer: NodeId) -> list[Envelope]:
        """Return the pending reads of a suspect peer as new requests, for the caller to send. Under
        their old numbers, the peer would drop them as duplicates.
        """
        self.suspects.discard(peer)
        waiting, requests = self._pending.get(peer, {}), []
        for pending in [each for each in waiting.values() if each.kind in READS]:
            del waiting[pending.number]
            if pending.cancel is not None:
                pending.cancel()
            pending.number = self._numbers[peer] = self._numbers[peer] + 1
            waiting[pending.number] = pending
            request = Forward(self._incarnation, pending.number, pending.payload, pending.kind)
            requests.append(Envelope(pending.group.key, request))
        if requests:  # `expire` stops at the first request that has time left
            self._pending[peer] = dict(sorted(waiting.items(), key=lambda item: item[1].expires))
        return requests

    def lost(self, peer: NodeId) -> None:
        """Fail the requests to `peer` with an unknown outcome, after a loss of messages."""
        self._abandon(
            peer,
            (
                f"the connection to node {peer} broke or its queue overflowed while the request"
                " was in flight"
            ),
        )

    def silent(self, peer: NodeId) -> None:
        """Fail the requests to a peer that is no longer live, and interrupt its queries."""
        self._abandon(
            peer,
            f"node {peer} became unreachable or its disk stalled while the request was in flight",
        )
        for (asker, _, _), token in [*self._served.items()]:
            if asker == peer:
                token.leave()

    def close(self) -> None:
        """Fail all pending requests, because this node is stopping."""
        for peer in list(self._pending):
            reason = f"this node stopped while the request to node {peer} was in flight"
            for pending in self._pending.pop(peer).values():
                pending.cancel = None  # cannot send now; the peer will see us go down
                self._give_up(pending, reason)

    def _abandon(self, peer: NodeId, reason: str) -> None:
        cause = TransportError("lost", peer, reason)
        for pending in self._pending.pop(peer, {}).values():
            self._give_up(pending, reason, cause)

    def _give_up(self, pending: _Pending, reason: str, cause: TransportError | None = None) -> None:
        """Fail a request. A `cause` tells `Requests.ask` that another attempt may succeed."""
        error = self._unknown(pending, reason)
        error.__cause__ = cause
        pending.token.fail(error)
        if pending.cancel is not None:
            pending.cancel()

    def expire(self, now: float) -> None:
        """Fail the requests that have timed out, or whose grace period has ended. They are stored
        roughly oldest first, so this is cheap when none has expired.
        """
        for peer, graces in self._graces.items():
            while graces and graces[0][0] <= now:
                self._end_grace(peer, graces.popleft()[1])
        for peer, waiting in self._pending.items():
            while waiting:
                number = next(iter(waiting))
                if waiting[number].expires > now:
                    break
                reason = f"node {peer} did not respond within {self._timeout:g} s"
                self._give_up(waiting.pop(number), reason)

    def _end_grace(self, peer: NodeId, last: int) -> None:
        waiting = self._pending.get(peer, {})
        reason = f"a connection with node {peer} was interrupted, and no response has arrived since"
        for number in [number for number in waiting if number <= last]:
            if (pending := waiting.pop(number, None)) is not None:
                self._give_up(pending, reason, TransportError("lost", peer, reason))

    def _unknown(self, pending: _Pending, reason: str) -> OutcomeUnknownError:
        return unknown_outcome(
            pending.group, pending.kind, reason, request_id=(self._incarnation, pending.number)
        )


WINDOW: Final = 4096
"""How many recent request numbers are tracked per peer. An older one may be a duplicate."""


class SeenRequests:
    """Duplicate detection for one peer incarnation: the highest request number, and a bitmap of the
    last `WINDOW` numbers.
    """

    def __init__(self, incarnation: int) -> None:
        self.incarnation: Final = incarnation
        self._newest = 0
        self._bits = 0

    def is_news(self, number: int) -> bool:
        """Record `number`. Return False if it is a duplicate or too old to tell."""
        if number > self._newest:
            self._bits = (
                ((self._bits << (number - self._newest)) | 1) & ((1 << WINDOW) - 1)
                if number - self._newest < WINDOW
                else 1
            )
            self._newest = number
            return True
        age = self._newest - number
        if age >= WINDOW or self._bits >> age & 1:
            return False
        self._bits |= 1 << age
        return True

    def is_too_old(self, number: int) -> bool:
        """Return whether it is unknown if `number` was seen. Groups share a connection round-robin,
        so a request can overtake thousands of another group.
        """
        return self._newest - number >= WINDOW


class RemoteToken:
    """Sends the outcome of a forwarded request back to the requesting node, once."""

    __slots__ = ("_announcer", "_declared", "_request", "_send", "begun", "on_answer", "on_leave")

    def __init__(
        self,
        request: Forward,
        send: Callable[[ForwardReply], None],
        declared: tuple[type[Exception], ...],
        begun: float = math.inf,
        announcer: Announcer | None = None,
    ) -> None:
        """
        Args:
            declared: the state machine's declared errors.
            begun: when the request arrived, on Trio's clock.
            announcer: logs the traceback of a failed query, which is not sent to the peer.
        """
        self._announcer = announcer
        self._request, self._declared, self.begun = request, declared, begun
        self._send: Callable[[ForwardReply], None] | None = send
        self.on_answer: Callable[[], object] | None = None
        self.on_leave: Callable[[], None] | None = None

    def leave(self) -> None:
        """Interrupt the query, because its caller no longer waits."""
        if self.on_leave is not None:
            self.on_leave()

    def succeed(self, result: Any) -> None:
        if self._send is not None:
            self._answer(self._send, reply_with_result(self._request, result))

    def fail(self, error: Exception) -> None:
        if isinstance(error, QueryFailedError) and self._announcer is not None:
            self._announcer.log_failure(f"{error.code} {error.class_name}", str(error), error)
        if self._send is not None:
            self._answer(self._send, reply_with_error(self._request, error, self._declared))

    def _answer(self, send: Callable[[ForwardReply], None], reply: ForwardReply) -> None:
        self._send = None  # only the first outcome is sent
        if self.on_answer is not None:
            self.on_answer()
        send(reply)

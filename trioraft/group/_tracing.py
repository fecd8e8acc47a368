"""OpenTelemetry spans for a group's requests.

Each attempt of a call has two spans. The parent is on the caller's node and lasts from
submission to the result. The child is on the leader, has events for when the entry was appended and
committed, and ends when it is applied. Between nodes, the context is sent ahead of the request as a
`TraceParent`. A request that carries a batch has these spans for each of its calls, in their order.

This module needs only `opentelemetry-api`, and is imported only if `open_manager` gets a tracer.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, cast

from opentelemetry import trace
from opentelemetry.trace import NonRecordingSpan, Span, SpanContext, Status, StatusCode, TraceFlags

from .._errors import explain
from .._features import BATCH_LEVEL
from .._types import EntryId, GroupId, NodeId
from ..core import Entry
from ..sessions import (
    BATCH,
    Token,
    command_of,
    contexts_of,
    decode_batch,
    decode_queries,
    is_batch,
    is_valid_batch,
    when_left,
)
from ..wire import RequestKind
from ._context import Shared
from ._leadership import Leadership, RequestTimeouts
from ._requests import ReadLevel, Requests

_PARENT: Final = struct.Struct(">16sQB")
"""A trace id, a span id and flags."""

_LEFT_OUT: Final = Status(StatusCode.ERROR, "no result in its batch, so the call is repeated alone")

_batched: Final = ContextVar[Collection[int]]("trioraft.batched", default=())
"""The numbers of the queries for which the current task reads, if they came as a batch."""


class TracedToken:
    """Wraps a token and ends the spans of its calls when the result arrives."""

    __slots__ = ("_numbers", "_token", "begun", "spans")

    def __init__(self, token: Token, *spans: Span, numbers: Collection[int] = ()) -> None:
        """
        Args:
            numbers: the keys of the calls' results, if the request is a batch.
        """
        self._token, self.begun, self.spans, self._numbers = token, token.begun, spans, numbers

    @property
    def on_leave(self) -> Callable[[], None] | None:
        return getattr(self._token, "on_leave", None)

    @on_leave.setter
    def on_leave(self, callback: Callable[[], None]) -> None:
        when_left(self._token, callback)

    def succeed(self, result: Any) -> None:
        if type(result) is dict:
            for number, span in zip(self._numbers, self.spans, strict=False):
                if number not in result:
                    span.set_status(_LEFT_OUT)
        self.end()
        self._token.succeed(result)

    def fail(self, error: Exception) -> None:
        self.end(error)
        self._token.fail(error)

    def end(self, error: Exception | None = None) -> None:
        """End the spans. Later events, such as a commit after a timeout, are not recorded."""
        spans, self.spans = self.spans, ()
        for span in spans:
            if error is not None:
                span.set_status(Status(StatusCode.ERROR, explain(error)))
            span.end()


class Tracing:
    """Creates the spans of one node."""

    def __init__(self, tracer: trace.Tracer, node_id: NodeId) -> None:
        self._tracer, self._node_id = tracer, node_id

    def begin(self, name: str, group_id: GroupId, parent: Span | None = None) -> Span:
        """Start a child of `parent`, or else of the current span."""
        attributes = {"trioraft.group": group_id, "trioraft.node": self._node_id}
        context = None if parent is None else trace.set_span_in_context(parent)
        return self._tracer.start_span(f"trioraft {name}", context, attributes=attributes)

    def requests(
        self, shared: Shared, leadership: Leadership, patience: RequestTimeouts
    ) -> Requests:
        """Create the traced `Requests` of one replica."""
        return TracedRequests(shared, leadership, patience, self)

    def stages(
        self, accepted: Callable[[Any, EntryId], None], apply: Callable[[Sequence[Entry]], None]
    ) -> Stages:
        """Create the `Stages` of one replica."""
        return Stages(accepted, apply)

    def parents(self, token: Token) -> bytes:
        """Return the wire encoding of a request's spans, or b"" if it has none. Those that are
        not sampled count too, or the leader would start new traces for them.
        """
        spans = token.spans if type(token) is TracedToken else ()
        contexts = [span.get_span_context() for span in spans]
        if not any(each.is_valid for each in contexts):
            return b""
        return b"".join(
            _PARENT.pack(each.trace_id.to_bytes(16), each.span_id, each.trace_flags)
            for each in contexts
        )

    def continued(self, token: Token, parents: bytes) -> Token:
        """Attach the spans of another node, from `parents`, to the token of its request."""
        contexts = (
            SpanContext(int.from_bytes(trace_id), span_id, True, TraceFlags(flags))
            for trace_id, span_id, flags in _PARENT.iter_unpack(parents)
        )
        return TracedToken(token, *map(NonRecordingSpan, contexts))


class TracedRequests(Requests):
    """`Requests` that creates a span for each call."""

    def __init__(
        self, shared: Shared, leadership: Leadership, patience: RequestTimeouts, tracing: Tracing
    ) -> None:
        super().__init__(shared, leadership, patience)
        self._tracing, self._group_id = tracing, shared.key.group_id

    async def read(self, query: Any, level: ReadLevel) -> Any:
        match query:
            case [name, {"calls": calls}] if name == BATCH and is_valid_batch(calls):
                before = _batched.set(calls if self._applier.level >= BATCH_LEVEL else ())
                try:
                    return await super().read(query, level)
                finally:
                    _batched.reset(before)
        return await super().read(query, level)

    async def _ask_read(self, kind: RequestKind, payload: bytes, begun: float) -> Any:
        """Send a batch's request for a read index alone, since it may have the most spans."""
        return await (self.ask if _batched.get() else super()._ask_read)(kind, payload, begun)

    def hand_over(
        self, kind: RequestKind, payload: bytes, token: Token, *, forwarded: bool = False
    ) -> None:
        if not forwarded:
            begin = partial(self._tracing.begin, kind.name.lower(), self._group_id)
            contexts, numbers = contexts_of(token), self._numbers_in(kind, payload)
            # The payload decides, because the client service drops invalid calls from it. A request
            # for a read index has none, and stands for all its callers.
            calls = numbers or contexts or _batched.get() or [0]
            spans = (contexts[each].run(begin) if contexts else begin() for each in calls)
            token = TracedToken(token, *spans, numbers=numbers)
        super().hand_over(kind, payload, token, forwarded=forwarded)

    def _put(self, kind: RequestKind, payload: bytes, token: Token) -> None:
        begin = partial(self._tracing.begin, f"lead {kind.name.lower()}", self._group_id)
        numbers = self._numbers_in(kind, payload)
        # A node without a tracer sends no parents.
        parents = token.spans if type(token) is TracedToken else [None] * (len(numbers) or 1)
        traced = TracedToken(token, *map(begin, parents), numbers=numbers)
        try:
            super()._put(kind, payload, traced)
        except Exception as error:
            traced.end(error)
            raise

    def _split(self, payload: bytes, token: Token) -> list[tuple[bytes, Token]]:
        """Move each span to its own entry."""
        traced = cast(TracedToken, token)
        parts = super()._split(payload, traced)
        if len(parts) != len(traced.spans):  # a replica that lags may not recognize a batch
            return parts
        spans, traced.spans = traced.spans, ()
        return [
            (entry, TracedToken(part, span))
            for (entry, part), span in zip(parts, spans, strict=True)
        ]

    def _numbers_in(self, kind: RequestKind, payload: bytes) -> Collection[int]:
        """Return the numbers of a batch's calls. Any other request has none."""
        # NB: below this level, the leader may be a node that rejects several trace parents.
        if self._applier.level < BATCH_LEVEL:
            return ()
        if kind is RequestKind.SESSION and payload and is_batch(payload):
            return [*(decode_batch(command_of(payload) or b"") or ())]
        return [*(decode_queries(payload) or ())] if kind is RequestKind.QUERY else ()


class Stages:
    """Adds an event to a call's span when its entry is appended and when it is committed."""

    __slots__ = ("_accepted", "_apply", "_tokens")

    def __init__(
        self, accepted: Callable[[Any, EntryId], None], apply: Callable[[Sequence[Entry]], None]
    ) -> None:
        self._accepted, self._apply = accepted, apply
        self._tokens: dict[EntryId, TracedToken] = {}

    def accepted(self, token: Any, at: EntryId) -> None:
        """As `Ports.accepted`."""
        if type(token) is TracedToken:
            for span in token.spans:
                span.add_event("in the log", {"trioraft.index": at.index, "trioraft.term": at.term})
            self._tokens[at] = token
        self._accepted(token, at)

    def apply(self, entries: Sequence[Entry]) -> None:
        """As `Ports.apply`."""
        if self._tokens and entries:
            for entry in entries:
                token = self._tokens.pop(EntryId(entry.term, entry.index), None)
                for span in token.spans if token else ():
                    span.add_event("committed")
            # The entries of an earlier term were overwritten, or are covered by a snapshot.
            if self._tokens and next(iter(self._tokens)).term < (term := entries[-1].term):
                self._tokens = {at: each for at, each in self._tokens.items() if at.term >= term}
        self._apply(entries)

"""OpenTelemetry spans for a group's requests.

Each attempt of a request has two spans. The parent is on the caller's node and lasts from
submission to the result. The child is on the leader, has events for when the entry was appended and
committed, and ends when it is applied. Between nodes, the context is sent ahead of the request as a
`TraceParent`.

This module needs only `opentelemetry-api`, and is imported only if `open_manager` gets a tracer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from opentelemetry import context, trace
from opentelemetry.trace import NonRecordingSpan, Span, SpanContext, Status, StatusCode, TraceFlags

from .._errors import explain
from .._types import EntryId, GroupId, Index, NodeId
from ..core import Entry
from ..sessions import Token, when_left
from ..wire import RequestKind
from ._context import Shared
from ._leadership import Leadership, RequestTimeouts
from ._requests import Requests

_TRACE_BYTES: Final = 16
_SPAN_BYTES: Final = 8


class TracedToken:
    """Wraps a token and ends a span when the result arrives."""

    __slots__ = ("_token", "begun", "span")

    def __init__(self, token: Token, span: Span) -> None:
        self._token, self.begun, self.span = token, token.begun, span

    @property
    def on_leave(self) -> Callable[[], None] | None:
        return getattr(self._token, "on_leave", None)

    @on_leave.setter
    def on_leave(self, callback: Callable[[], None]) -> None:
        when_left(self._token, callback)

    def succeed(self, result: Any) -> None:
        self.span.end()
        self._token.succeed(result)

    def fail(self, error: Exception) -> None:
        self.span.set_status(Status(StatusCode.ERROR, explain(error)))
        self.span.end()
        self._token.fail(error)


class Tracing:
    """Creates the spans of one node."""

    def __init__(self, tracer: trace.Tracer, node_id: NodeId) -> None:
        self._tracer, self._node_id = tracer, node_id

    def begin(self, name: str, group_id: GroupId) -> Span:
        """Start a child of the current span."""
        attributes = {"trioraft.group": group_id, "trioraft.node": self._node_id}
        return self._tracer.start_span(f"trioraft {name}", attributes=attributes)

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

    def parent(self) -> bytes:
        """Return the wire encoding of the current span, or b"" if it is not sampled."""
        present = trace.get_current_span().get_span_context()
        if not (present.is_valid and present.trace_flags.sampled):
            return b""
        return (
            present.trace_id.to_bytes(_TRACE_BYTES)
            + present.span_id.to_bytes(_SPAN_BYTES)
            + bytes((present.trace_flags,))
        )

    @contextmanager
    def continued(self, parent: bytes) -> Iterator[None]:
        """Make a remote span the current one for the duration of the block."""
        if len(parent) != _TRACE_BYTES + _SPAN_BYTES + 1:
            yield
            return
        span = SpanContext(
            int.from_bytes(parent[:_TRACE_BYTES]),
            int.from_bytes(parent[_TRACE_BYTES:-1]),
            is_remote=True,
            trace_flags=TraceFlags(parent[-1]),
        )
        before = context.attach(trace.set_span_in_context(NonRecordingSpan(span)))
        try:
            yield
        finally:
            context.detach(before)


class TracedRequests(Requests):
    """`Requests` that creates a span for each request."""

    def __init__(
        self, shared: Shared, leadership: Leadership, patience: RequestTimeouts, tracing: Tracing
    ) -> None:
        super().__init__(shared, leadership, patience)
        self._tracing, self._group_id = tracing, shared.key.group_id

    def hand_over(
        self, kind: RequestKind, payload: bytes, token: Token, *, forwarded: bool = False
    ) -> None:
        if forwarded:
            super().hand_over(kind, payload, token, forwarded=True)
            return
        span = self._tracing.begin(kind.name.lower(), self._group_id)
        with trace.use_span(span):
            super().hand_over(kind, payload, TracedToken(token, span))

    def _put(self, kind: RequestKind, payload: bytes, token: Token) -> None:
        span = self._tracing.begin(f"lead {kind.name.lower()}", self._group_id)
        try:
            super()._put(kind, payload, TracedToken(token, span))
        except Exception:
            span.end()
            raise


class Stages:
    """Adds an event to a request's span when its entry is appended and when it is committed."""

    __slots__ = ("_accepted", "_apply", "_spans")

    def __init__(
        self, accepted: Callable[[Any, EntryId], None], apply: Callable[[Sequence[Entry]], None]
    ) -> None:
        self._accepted, self._apply = accepted, apply
        # By index. If another leader overwrites an entry, its span stays until that index commits.
        self._spans: dict[Index, Span] = {}

    def accepted(self, token: Any, at: EntryId) -> None:
        """As `Ports.accepted`."""
        if type(token) is TracedToken:
            token.span.add_event(
                "in the log", {"trioraft.index": at.index, "trioraft.term": at.term}
            )
            self._spans[at.index] = token.span
        self._accepted(token, at)

    def apply(self, entries: Sequence[Entry]) -> None:
        """As `Ports.apply`."""
        if self._spans:
            for entry in entries:
                span = self._spans.pop(entry.index, None)
                # The span has already ended if the request timed out.
                if span is not None and span.is_recording():
                    span.add_event("committed")
        self._apply(entries)

"""Each request has an OpenTelemetry span on the caller's node and one on the leader."""

from __future__ import annotations

import pytest
import trio
import trio.testing
from opentelemetry import trace
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.support.manager.cluster import Cluster, propose_until_done, running_cluster
from trioraft import BusyError
from trioraft._types import EntryId
from trioraft.core import Entry, EntryKind
from trioraft.group import Waiter
from trioraft.group._tracing import Stages, TracedToken

NO_RESOURCE = Resource.get_empty()
"""The default one is detected in threads."""


async def trace_one(cluster: Cluster, spans: InMemorySpanExporter, tracer: trace.Tracer) -> str:
    """Propose a command on a follower within an application span, and return the trace id."""
    leader = await cluster.leader()
    other = next(node for node in cluster.running() if node is not leader)
    await propose_until_done(lambda: other.group().propose("first"))
    spans.clear()
    with tracer.start_as_current_span("application") as span:
        await other.group().propose("x")
    return format(span.get_span_context().trace_id, "032x")


def by_name(spans: InMemorySpanExporter, trace_id: str) -> dict[str, ReadableSpan]:
    return {
        span.name: span
        for span in spans.get_finished_spans()
        if span.context is not None and format(span.context.trace_id, "032x") == trace_id
    }


async def test_the_spans_of_a_forwarded_command_are_one_trace() -> None:
    spans, provider = InMemorySpanExporter(), TracerProvider(resource=NO_RESOURCE)
    provider.add_span_processor(SimpleSpanProcessor(spans))
    tracer = provider.get_tracer("test")
    with trio.fail_after(300):
        async with running_cluster(tracer=tracer) as cluster:
            found = by_name(spans, await trace_one(cluster, spans, tracer))
            leader = await cluster.leader()
    assert set(found) == {"application", "trioraft command", "trioraft lead command"}
    asked, led = found["trioraft command"], found["trioraft lead command"]
    assert asked.parent == found["application"].context
    assert led.parent is not None
    assert asked.context is not None
    assert led.parent.span_id == asked.context.span_id
    assert led.attributes is not None
    assert led.attributes["trioraft.node"] == leader.node_id
    assert [event.name for event in led.events] == ["in the log", "committed"]
    assert led.status.is_ok or led.status.is_unset


def test_an_entry_that_is_committed_late_has_no_span_any_more(
    caplog: pytest.LogCaptureFixture,
) -> None:
    taken = list[Entry]()
    stages = Stages(lambda token, at: None, taken.extend)
    token = TracedToken(
        Waiter(), TracerProvider(resource=NO_RESOURCE).get_tracer("test").start_span("lead")
    )
    stages.accepted(token, EntryId(1, 5))
    token.fail(BusyError("it takes too long"))
    entry = Entry(5, 1, EntryKind.COMMAND, b"")
    stages.apply([entry])
    assert taken == [entry]
    assert not caplog.records


def test_a_span_ends_with_the_error_of_its_request() -> None:
    spans, provider = InMemorySpanExporter(), TracerProvider(resource=NO_RESOURCE)
    provider.add_span_processor(SimpleSpanProcessor(spans))
    waiter = Waiter()
    token = TracedToken(waiter, provider.get_tracer("test").start_span("lead"))
    token.fail(BusyError("ask again later"))
    (span,) = spans.get_finished_spans()
    assert not span.status.is_ok
    assert span.status.description == "ask again later"

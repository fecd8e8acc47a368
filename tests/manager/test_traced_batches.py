"""Each call of a batch has its own spans, in the trace of its own caller."""

import gc
import weakref
from collections import Counter
from contextlib import asynccontextmanager
from contextvars import ContextVar
from functools import partial

import pytest
import trio
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF

from tests.support.client.kit import connect
from tests.support.manager.cluster import running_cluster
from tests.support.replicated.batches import Board, gather
from tests.support.replicated.queries import LEASES, Pot
from trioraft import GroupConfig
from trioraft._features import BATCH_LEVEL
from trioraft.group import driver_of
from trioraft.objects import Queue
from trioraft.replicated import _batches
from trioraft.sessions._batcher import BATCH_CALLS_MAX, encode_queries
from trioraft.wire import RequestKind, encode_value

CALLS = BATCH_CALLS_MAX + 12
"""More than fit into one batch."""

NO_RESOURCE = Resource.get_empty()
"""The default one is detected in threads."""


class Traces:
    def __init__(self):
        self.exporter, provider = InMemorySpanExporter(), TracerProvider(resource=NO_RESOURCE)
        provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.tracer = provider.get_tracer("test")

    @asynccontextmanager
    async def cluster(self, kind, **options):
        options = {"machine": kind, "group_config": LEASES, "tracer": self.tracer} | options
        with trio.fail_after(120):
            async with running_cluster(**options) as cluster:
                leader = await cluster.leader()
                await trio.sleep(2)  # for the feature level
                yield cluster, leader, cluster.nodes[leader.node_id % 3 + 1]

    async def gather(self, function, values):
        """Make concurrent calls, each in its own trace. Return each one's result and span."""

        async def call(value):
            with self.tracer.start_as_current_span("application") as span:
                return await function(value), span

        self.exporter.clear()
        return await gather(call, values)

    def named(self, name):
        return [each for each in self.exporter.get_finished_spans() if each.name == name]

    def on_leader(self, span, kind):
        """Return the only grandchild of an application's span."""
        for name in f"trioraft {kind}", f"trioraft lead {kind}":
            parent = span.context.span_id
            (span,) = (x for x in self.named(name) if x.parent and x.parent.span_id == parent)
        return span


@pytest.fixture
def traces(monkeypatch, caplog):
    monkeypatch.setattr(_batches, "_QUERY_SECONDS", 60)
    yield Traces()
    assert not [each for each in caplog.get_records("call") if "opentelemetry" in each.name]


def index_in(span):
    assert [event.name for event in span.events] == ["in the log", "committed"]
    return span.events[0].attributes["trioraft.index"]


@pytest.mark.parametrize("where", ["leader", "follower", "proxy"])
async def test_calls_that_share_an_entry(traces, where):
    async with traces.cluster(Board) as (_, leader, follower):
        board = (leader if where == "leader" else follower).group().machine
        await board.pin(0)
        if where == "proxy":  # as for a named group
            await (board := follower.up._caller.open(1, Board)).pin(0)
        calls = await traces.gather(board.pin, range(CALLS))
        assert len({index_in(traces.on_leader(span, "session")) for _, span in calls}) == 3


async def test_a_split_call_reports_its_own_entry(traces):
    async with traces.cluster(Queue) as (_, _, follower):
        await (queue := follower.group().machine).put(0)
        await trio.sleep(1)
        before = follower.up.counters.forwards
        for job, span in await traces.gather(queue.put, range(CALLS)):
            assert job == f"#{index_in(traces.on_leader(span, 'session'))}"
        assert follower.up.counters.forwards - before == 3


async def test_a_large_call_keeps_its_trace_when_a_neighbour_sends_it(traces):
    async with traces.cluster(Board) as (_, _, follower):
        await (board := follower.group().machine).pin(0)
        for _, span in await traces.gather(partial(board.pin, 1), [b"", bytes(20_000)] * 5):
            assert index_in(traces.on_leader(span, "session"))


@pytest.mark.parametrize(
    ("level", "kind"), [("linearizable", "query"), ("lease", "query"), ("follower", "read_index")]
)
async def test_queries_that_share_a_request(traces, level, kind):
    async with traces.cluster(Pot) as (_, leader, follower):
        await (pot := follower.group().machine).add()
        before = follower.up.counters.forwards
        for _, span in await traces.gather(getattr(pot, level), [1] * CALLS):
            assert traces.on_leader(span, kind).attributes["trioraft.node"] == leader.node_id
        assert follower.up.counters.forwards - before == 3


async def test_each_call_of_a_client_starts_a_trace(traces):
    async with traces.cluster(Board) as (cluster, leader, _), connect(cluster) as client:
        await leader.group().machine.pin(0)
        await (board := client.open(1, Board)).pin(0)
        traces.exporter.clear()
        await gather(board.pin, range(20))
        await gather(board.get, range(20))
        for kind in "session", "query":
            spans = traces.named(f"trioraft lead {kind}")
            assert len(spans) == len({span.context.trace_id for span in spans}) == 20
        assert len({*map(index_in, traces.named("trioraft lead session"))}) == 2


async def test_a_call_that_is_not_sampled_has_no_spans(traces):
    tracers = [traces.tracer, TracerProvider(ALWAYS_OFF, NO_RESOURCE).get_tracer("test")]
    async with traces.cluster(Board) as (_, _, follower):
        await (board := follower.group().machine).pin(0)

        async def pin(key):
            with tracers[key % 2].start_as_current_span("application"):
                await board.pin(key)

        traces.exporter.clear()
        await pin(1)
        await gather(pin, range(20))
        spans = [traces.on_leader(span, "session") for span in traces.named("application")]
        assert len(spans) == len(traces.named("trioraft lead session")) == 10


async def test_groups_that_share_a_connection_keep_their_parents(traces):
    async with traces.cluster(Board, groups=2) as (cluster, leader, follower):
        if (other := await cluster.leader(2)) is not leader:
            await other.group(2).transfer_leadership(leader.node_id)
        boards = [follower.group(each).machine for each in (1, 2)]
        for board in boards:
            await board.pin(0)
        calls = await traces.gather(lambda board: board.pin(1, bytes(100_000)), boards * 10)
        assert len({traces.on_leader(span, "session") for _, span in calls}) == 20


@pytest.mark.parametrize(
    ("untraced", "name"), [("leader", "session"), ("follower", "lead session")]
)
async def test_a_tracer_on_one_side_sees_each_call(traces, untraced, name):
    async with traces.cluster(Queue) as (cluster, leader, follower):
        node_id, cluster.tracer = (leader if untraced == "leader" else follower).node_id, None
        await cluster.quit(node_id, crash=True)
        await cluster.start(node_id)
        await trio.sleep(5)
        if (current := await cluster.leader()) is not leader:
            await current.group().transfer_leadership(leader.node_id)
        await (queue := follower.group().machine).put(0)
        await traces.gather(queue.put, range(20))
        names = Counter(each.name for each in traces.exporter.get_finished_spans())
        assert names == {"application": 20, f"trioraft {name}": 20}


async def test_a_replica_that_lags_behind_the_level_sends_one_parent(traces):
    """It cannot know that its leader accepts more."""
    async with traces.cluster(Board) as (_, _, follower):
        await follower.group().machine.pin(0)
        driver = driver_of(follower.group())
        query = encode_value(["keys", {}])
        for driver.applier.level, count in (BATCH_LEVEL - 1, 1), (BATCH_LEVEL, 2):
            traces.exporter.clear()
            answers = await driver.requests.ask(
                RequestKind.QUERY, encode_queries({1: query, 2: query})
            )
            assert [*answers] == [1, 2]
            assert len(traces.named("trioraft lead query")) == count


@pytest.mark.parametrize("keep_entries", [0, 1000], ids=["snapshot", "overwritten"])
async def test_a_deposed_leader_forgets_its_uncommitted_calls(traces, keep_entries):
    config = GroupConfig(snapshot_entries=20, keep_entries=keep_entries)
    request, markers = ContextVar("request"), []

    async def pin(key):
        request.set(marker := {key})
        markers.append(weakref.ref(marker))
        await board.pin(key)

    async with traces.cluster(Board, group_config=config) as (cluster, leader, _):
        await (board := leader.group().machine).pin(0)
        cluster.network.isolate(leader.node_id)
        with trio.move_on_after(0.5):
            await gather(pin, range(10))
        successor = await cluster.leader(among={1, 2, 3} - {leader.node_id})
        for key in range(45 if keep_entries == 0 else 1):
            await successor.group().machine.pin(key)
        await trio.sleep(30)
        traces.exporter.clear()
        cluster.network.heal_all()
        await trio.sleep(30)
        await successor.group().machine.pin(0)
        await leader.group().read_barrier()
        gc.collect()
        assert [marker() for marker in markers] == [None] * 10
        committed = [
            span.attributes["trioraft.node"]
            for span in traces.named("trioraft lead session")
            if "committed" in [event.name for event in span.events]
        ]
        assert committed == [successor.node_id]


async def test_each_follower_read_of_a_client_has_its_spans(traces):
    async with traces.cluster(Pot) as (cluster, leader, _), connect(cluster) as client:
        await leader.group().machine.add()
        await (pot := client.open(1, Pot)).add()
        for _ in range(3):  # the batches reach each member, and some reach it together
            traces.exporter.clear()
            assert await gather(pot.follower, [1] * 4 * CALLS) == [602] * 4 * CALLS
            spans = traces.named("trioraft lead read_index")
            assert len(spans) == len({span.context.trace_id for span in spans}) == 4 * CALLS


async def test_only_the_query_that_fails_in_a_batch_has_spans_with_errors(traces):
    async with traces.cluster(Pot) as (_, _, follower):
        await (pot := follower.group().machine).add()
        for result, span in await traces.gather(
            lambda among: gather(pot.linearizable, [among]), [0, 1] * 5
        ):
            own = [
                each.status.is_ok
                for each in traces.exporter.get_finished_spans()
                if each.parent and each.context.trace_id == span.context.trace_id
            ]
            assert {*own} == {result == [601]}

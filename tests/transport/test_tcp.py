"""The send methods on real sockets, including slow, hung and moved peers."""

from __future__ import annotations

import gc
import logging
import random
import socket
import threading
import time
import tracemalloc
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import attrs
import pytest
import trio
import trio.testing

from tests.support.children import needs_proc, open_here, open_in_child
from tests.support.plugins.clocks import jump
from tests.support.transport.kit import (
    LOCAL,
    Caller,
    FakeReceiver,
    Node,
    SnapshotTaker,
    append,
    identity,
    pair,
    pulse,
    send_pieces,
    until,
    vote,
)
from trioraft import ConfigError, TransportError
from trioraft._types import GroupKey, Member
from trioraft.observe import Repeats
from trioraft.transport import RpcServer, RpcServerConfig, TcpTransport, TcpTransportConfig
from trioraft.transport._config import Address
from trioraft.transport._connection import OutgoingConnection
from trioraft.transport._contract import LaneCounters
from trioraft.transport._outbox import Outbox, Overflow, SendRound
from trioraft.transport._tcp import open_tcp, quick_receive
from trioraft.wire import BodyKind, Envelope, Forward, FrameReader, Settings


@pytest.mark.real
async def test_three_send_methods_reach_the_receiver() -> None:
    async with pair() as (one, two, _):
        one.transport.send_append_entries(
            2, [append(1, 2, group=group, size=100) for group in (1, 2, 3)]
        )
        one.transport.send_vote(2, [vote(1, 2, term=9)])
        one.transport.send_heartbeat_batch(2, pulse(5))
        await two.receiver.wait(
            lambda: len(two.receiver.envelopes) == 4 and len(two.receiver.pulses) == 1
        )
        assert two.receiver.pulses == [(1, pulse(5))]
        frames = {len(envelopes): (peer, envelopes) for peer, envelopes in two.receiver.frames}
        assert frames[3] == (1, [append(1, 2, group=group, size=100) for group in (1, 2, 3)])
        assert frames[1] == (1, [vote(1, 2, term=9)])


@pytest.mark.real
async def test_two_connections_are_opened_and_both_sides_are_notified() -> None:
    async with pair() as (one, two, _):
        await until(lambda: one.receiver.connected_peers == [2, 2])
        await until(lambda: two.receiver.connected_peers == [1, 1])
        assert two.server.statistics().connections == 2
        assert one.receiver.checked == [identity(2)] * 2
        assert two.receiver.checked == [identity(1)] * 2


@pytest.mark.real
async def test_queued_messages_are_sent_as_one_frame_and_delivered_in_one_call() -> None:
    async with pair() as (one, two, _):
        for group in range(500):
            one.transport.send_append_entries(2, [append(1, 2, group=group)])
        await two.receiver.wait(lambda: len(two.receiver.envelopes) == 500)
        assert len(two.receiver.frames) == 1


@pytest.mark.real
async def test_a_small_round_leaves_as_one_frame_before_any_other_task_runs() -> None:
    async with pair() as (one, two, _):
        await trio.testing.wait_all_tasks_blocked()
        one.transport.begin_round()
        for group in range(3):
            one.transport.send_append_entries(2, [append(1, 2, group=group)])
        assert one.peer(2).frames_sent == 0
        one.transport.end_round(at_once=True)
        assert (one.peer(2).frames_sent, one.peer(2).queued_messages) == (1, 0)
        await two.receiver.wait(lambda: len(two.receiver.envelopes) == 3)
        assert len(two.receiver.frames) == 1


@pytest.mark.real
async def test_remainder_of_a_partial_write_follows_in_order() -> None:
    async with pair() as (one, two, _):
        for index in range(1, 101):
            one.transport.begin_round()
            one.transport.send_append_entries(2, [append(1, 2, index=index, size=200_000)])
            one.transport.end_round(at_once=index % 7 != 0)
            if index % 10 == 0:
                await two.receiver.wait(partial(two.receiver.has_more_than, index - 1))
        assert [envelope.message.entries[0].index for envelope in two.receiver.envelopes] == list(
            range(1, 101)
        )  # type: ignore[union-attr]  # appends


class Sealed(trio.abc.Stream):
    """A toy encrypting stream that exposes its underlying socket."""

    def __init__(self, inner: trio.SocketStream) -> None:
        self._inner, self.socket = inner, inner.socket

    async def send_all(self, data: Any) -> None:
        await self._inner.send_all(bytes(byte ^ 255 for byte in bytes(data)))

    async def wait_send_all_might_not_block(self) -> None:
        await self._inner.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        return bytes(byte ^ 255 for byte in await self._inner.receive_some(max_bytes))

    async def aclose(self) -> None:
        await self._inner.aclose()


@asynccontextmanager
async def connection(
    wrap: Callable[[trio.SocketStream], trio.abc.Stream], config: TcpTransportConfig
) -> AsyncIterator[tuple[Outbox, SendRound, trio.abc.Stream]]:
    """Yield an open connection's outbox, round and remote stream; the socket buffer is small."""
    sockets = socket.socketpair()
    sockets[0].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    ours, theirs = (trio.SocketStream(trio.socket.from_stdlib_socket(each)) for each in sockets)
    send_round = SendRound()
    outbox = Outbox(
        2,
        Overflow.DROP_NEWEST,
        bytes_max=1 << 24,
        messages_max=1000,
        frame_bytes_max=1 << 23,
        on_incident=lambda: None,
        send_round=send_round,
        repeats=Repeats(trio.current_time),
    )
    outbox.open(1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(OutgoingConnection(wrap(ours), outbox, config, LaneCounters()).run)
        await trio.testing.wait_all_tasks_blocked()
        async with theirs:
            yield outbox, send_round, wrap(theirs)
        nursery.cancel_scope.cancel()


async def test_a_ping_waits_for_the_rest_of_a_frame() -> None:
    config = TcpTransportConfig(ping_interval=10)
    async with connection(lambda stream: stream, config) as (outbox, send_round, theirs):
        reader, bodies = FrameReader(1 << 23), list[bytes]()
        # As if the ping were due in the same pass of the event loop.
        jump(10)
        send_round.is_active = True
        outbox.put([append(1, 2, size=100_000)])
        send_round.end(at_once=True)
        while len(bodies) < 2:
            reader.feed(await theirs.receive_some(1 << 16))
            while (body := reader.next_frame()) is not None:
                bodies.append(body)
        assert [body[0] for body in bodies] == [BodyKind.MESSAGES, BodyKind.PING]


async def test_an_earlier_frames_deadline_does_not_end_the_connection(
    mock_clock: trio.testing.MockClock,
) -> None:
    config = TcpTransportConfig(ping_interval=10, write_timeout=1)
    async with connection(lambda stream: stream, config) as (outbox, _, theirs):
        reader = FrameReader(1 << 23)
        for seconds in 0, 2:
            outbox.put([append(1, 2, size=100_000)])
            mock_clock.jump(seconds)  # the sender task has been woken, but has not run yet
            while reader.next_frame() is None:
                data = await theirs.receive_some(1 << 16)
                assert data, "the sender closed the connection"
                reader.feed(data)
            await trio.testing.wait_all_tasks_blocked()


async def test_direct_write_does_not_bypass_an_encrypting_stream() -> None:
    async with connection(Sealed, TcpTransportConfig()) as (outbox, send_round, theirs):
        send_round.is_active = True
        outbox.put([append(1, 2)])
        send_round.end(at_once=True)
        reader = FrameReader(1 << 20)
        reader.feed(await theirs.receive_some(1 << 16))
        assert reader.next_frame() is not None


@pytest.mark.real
async def test_round_sent_to_a_broken_connection_is_reported() -> None:
    async with pair() as (one, two, _):
        await trio.testing.wait_all_tasks_blocked()
        one.transport.remove_peer(2)
        one.transport.set_address(2, two.address)
        one.transport.begin_round()
        one.transport.send_append_entries(2, [append(1, 2)])
        one.transport.end_round(at_once=True)
        await one.receiver.wait(lambda: 2 in one.receiver.unreachable_peers)


@pytest.mark.real
async def test_batch_bytes_max_splits_and_one_larger_message_goes_alone() -> None:
    one = Node(identity(1), config=TcpTransportConfig(batch_bytes_max=10_000))
    async with pair(one) as (_, two, _nursery):
        one.transport.send_append_entries(
            2,
            [append(1, 2, group=group, size=3000) for group in range(9)]
            + [append(1, 2, size=50_000)],
        )
        await two.receiver.wait(lambda: len(two.receiver.envelopes) == 10)
        assert [len(envelopes) for _, envelopes in two.receiver.frames] == [3, 3, 3, 1]


@pytest.mark.real
async def test_messages_on_one_connection_stay_in_order() -> None:
    async with pair() as (one, two, _):
        for index in range(1, 2001):
            one.transport.send_append_entries(2, [append(1, 2, index=index, size=500)])
            if index % 100 == 0:
                await trio.lowlevel.checkpoint()
        await two.receiver.wait(lambda: len(two.receiver.envelopes) == 2000)
        assert [envelope.message.entries[0].index for envelope in two.receiver.envelopes] == list(
            range(1, 2001)
        )  # type: ignore[union-attr]  # appends


@pytest.mark.real
async def test_peer_without_an_address_is_counted() -> None:
    async with pair() as (one, _two, _):
        one.transport.send_append_entries(9, [append(1, 9)])
        one.transport.send_vote(9, [vote(1, 9), vote(1, 9)])
        one.transport.send_heartbeat_batch(9, pulse())
        one.transport.retry_now(9)
        one.transport.remove_peer(9)
        assert one.transport.statistics().dropped_unknown == 4
        assert not one.transport.has_room(9)
        with pytest.raises(TransportError) as caught:
            await send_pieces(one.transport, 9, b"x")
        assert (caught.value.kind, caught.value.peer) == ("unknown-peer", 9)


@pytest.mark.real
async def test_messages_to_an_absent_peer_are_dropped_and_reported_once() -> None:
    async with pair(wait=False) as (one, _two, _nursery):
        one.transport.set_address(3, "127.0.0.1:1")
        await until(lambda: one.peer(3).last_refusal is not None)
        for _ in range(100):
            one.transport.send_append_entries(3, [append(1, 3)])
        await one.receiver.wait(lambda: one.receiver.unreachable_peers.count(3) == 1)
        one.transport.send_append_entries(3, [append(1, 3)])
        await trio.testing.wait_all_tasks_blocked()
        assert one.receiver.unreachable_peers.count(3) == 1
        assert (one.peer(3).dropped_messages, one.peer(3).queued_messages) == (101, 0)
        assert one.peer(3).last_refusal.startswith("away: ")


@pytest.mark.real
async def test_receiver_is_not_called_from_inside_a_send_method() -> None:
    one = Node(identity(1), config=TcpTransportConfig(queue_messages_max=1))
    async with pair(one):
        one.transport.send_append_entries(2, [append(1, 2)] * 5)
        assert one.receiver.unreachable_peers == []
        await one.receiver.wait(lambda: 2 in one.receiver.unreachable_peers)


@pytest.mark.real
async def test_broken_connection_is_reported_and_reopened() -> None:
    async with pair() as (one, two, _nursery):
        for callers in list(two.server._callers.values()):
            for caller in list(callers):
                caller.close()
        await one.receiver.wait(lambda: 2 in one.receiver.unreachable_peers)
        await until(lambda: one.peer(2).connected_lanes == 2 and one.peer(2).connects == 4)
        one.transport.send_append_entries(2, [append(1, 2)])
        await two.receiver.wait(lambda: len(two.receiver.envelopes) == 1)


@pytest.mark.real
async def test_message_above_frame_bytes_max_is_dropped_and_the_others_go() -> None:
    one = Node(identity(1), config=TcpTransportConfig(frame_bytes_max=1 << 20))
    async with pair(one) as (_, two, _nursery):
        too_large = Envelope(GroupKey(2), Forward(1, 1, bytes(2 << 20)))
        one.transport.send_append_entries(
            2, [append(1, 2, group=1), too_large, append(1, 2, group=3)]
        )
        await two.receiver.wait(lambda: len(two.receiver.envelopes) == 2)
        assert [envelope.group.group_id for envelope in two.receiver.envelopes] == [1, 3]
        assert one.peer(2).dropped_messages == 1


@pytest.mark.real
async def test_log_entry_is_delivered_despite_both_frame_limits() -> None:
    """The entry was accepted under a higher limit, and a follower has no other way to get it."""
    told = attrs.evolve(identity(1), settings=Settings(frame_bytes_max=3 << 20))
    one = Node(told, config=TcpTransportConfig(frame_bytes_max=1 << 20))
    two = Node(identity(2), server=attrs.evolve(LOCAL, frame_bytes_max=1 << 20))
    async with pair(one, two):
        one.transport.send_append_entries(2, [append(1, 2, size=2 << 20), append(1, 2, group=3)])
        await two.receiver.wait(lambda: len(two.receiver.envelopes) == 2)
        assert one.peer(2).dropped_messages == 0


@pytest.mark.real
async def test_unencodable_message_is_dropped_alone(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with pair() as (one, two, _):
        bad = Envelope(append(1, 2).group, append(8, 2).message)
        one.transport.send_append_entries(2, [append(1, 2, group=1), bad, append(1, 2, group=3)])
        await two.receiver.wait(lambda: len(two.receiver.envelopes) == 2)
        assert (one.peer(2).dropped_messages, one.peer(2).messages_sent) == (1, 2)
        assert "cannot be sent" in caplog.text


@pytest.mark.real
async def test_TP_3_slow_peer_is_bounded_and_others_do_not_notice() -> None:
    """A slow reader's queue is bounded, memory stays flat, and the other peer stays responsive."""
    limit = 4 << 20
    one = Node(identity(1), config=TcpTransportConfig(queue_bytes_max=limit))
    async with pair(one) as (_, two, nursery):
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")

        async def slow(stream: trio.SocketStream) -> None:
            await Slow(3).handshake(stream)
            while await stream.receive_some(1):
                await trio.sleep(1)

        nursery.start_soon(trio.serve_listeners, slow, listeners)
        one.transport.set_address(3, f"127.0.0.1:{listeners[0].socket.getsockname()[1]}")
        await until(lambda: one.peer(3).connected_lanes == 2)
        tracemalloc.start()
        try:
            latencies, peak = [], 0
            for send_round in range(60):
                one.transport.send_append_entries(
                    3, [append(1, 3, group=group, size=64 << 10) for group in range(16)]
                )
                assert one.peer(3).queued_bytes <= limit
                if send_round == 20:
                    gc.collect()
                    peak = tracemalloc.get_traced_memory()[0]
                before, seen = time.perf_counter(), len(two.receiver.envelopes)
                one.transport.send_append_entries(2, [append(1, 2)])
                await two.receiver.wait(partial(two.receiver.has_more_than, seen))
                latencies.append(time.perf_counter() - before)
            gc.collect()
            grown = tracemalloc.get_traced_memory()[0] - peak
        finally:
            tracemalloc.stop()
        assert one.peer(3).dropped_messages > 500
        assert not one.transport.has_room(3)
        assert one.transport.has_room(2)
        assert grown < 512 << 10, f"{grown} bytes more after 40 MiB offered"
        assert sorted(latencies)[len(latencies) // 2] < 0.05
        assert one.receiver.unreachable_peers == [3], "an overflow is one incident"
        one.transport.send_heartbeat_batch(3, pulse(1))
        one.transport.send_vote(3, [vote(1, 3)])


@pytest.mark.real
async def test_TP_3_write_timeout_disconnects_a_peer_that_does_not_read() -> None:
    one = Node(identity(1), config=TcpTransportConfig(write_timeout=0.2, read_timeout=30))
    async with pair(one, wait=False) as (_, _two, nursery):
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")

        async def deaf(stream: trio.SocketStream) -> None:
            await Slow(3).handshake(stream)
            await trio.sleep_forever()

        nursery.start_soon(trio.serve_listeners, deaf, listeners)
        one.transport.set_address(3, f"127.0.0.1:{listeners[0].socket.getsockname()[1]}")
        await until(lambda: one.peer(3).connected_lanes == 2)
        for _ in range(100):
            one.transport.send_append_entries(3, [append(1, 3, size=256 << 10)])
        await one.receiver.wait(lambda: 3 in one.receiver.unreachable_peers)
        await until(
            lambda: "write-timeout" in str(one.transport._peers[3].append.counters.last_refusal)
        )
        assert one.peer(3).queued_bytes == 0


class Slow:
    """Completes a valid handshake for a fake peer, and leaves the rest to the test."""

    def __init__(self, node_id: int) -> None:
        self.identity, self.receiver = identity(node_id), FakeReceiver()

    async def handshake(self, stream: trio.abc.Stream) -> None:
        server = RpcServer(LOCAL, self)
        from trioraft.transport._server import _Caller

        caller = _Caller("test")
        server._unauthenticated[caller] = None
        assert await server._greet(stream, caller) is not None


@pytest.mark.real
async def test_LR_10_hung_peer_that_accepts_but_never_responds() -> None:
    """The connection sits in the peer's backlog: nothing is queued, and attempts back off."""
    one = Node(
        identity(1),
        config=TcpTransportConfig(connect_timeout=0.1, backoff_min=0.05, backoff_max=0.1),
    )
    async with pair(one) as (_, two, _nursery):
        with trio.socket.socket() as hung:
            await hung.bind(("127.0.0.1", 0))
            hung.listen(16)
            one.transport.set_address(3, f"127.0.0.1:{hung.getsockname()[1]}")
            for _ in range(100):
                one.transport.send_append_entries(3, [append(1, 3, size=10_000)])
            await until(lambda: one.peer(3).attempts >= 4)
            assert str(one.peer(3).last_refusal).startswith("timeout: ")
            assert (
                one.peer(3).queued_bytes,
                one.peer(3).dropped_messages,
                one.peer(3).connects,
            ) == (0, 100, 0)
            assert one.receiver.unreachable_peers == [3]
            one.transport.send_append_entries(2, [append(1, 2)])
            await two.receiver.wait(lambda: len(two.receiver.envelopes) == 1)


@pytest.mark.real
async def test_TP_13_both_dial_at_once() -> None:
    """Each direction has its own connections, so each side needs exactly two attempts."""
    async with pair(both_ways=True) as (one, two, _):
        await until(lambda: two.peer(1).connected_lanes == 2)
        one.transport.retry_now(2)
        two.transport.retry_now(1)
        await trio.sleep(0.3)
        assert (one.peer(2).attempts, two.peer(1).attempts) == (2, 2)
        assert one.receiver.unreachable_peers == two.receiver.unreachable_peers == []
        one.transport.send_vote(2, [vote(1, 2)])
        two.transport.send_vote(1, [vote(2, 1)])
        await two.receiver.wait(lambda: len(two.receiver.envelopes) == 1)
        await one.receiver.wait(lambda: len(one.receiver.envelopes) == 1)


@pytest.mark.real
async def test_MB_17_moved_peer_gets_nothing_at_its_old_address() -> None:
    async with pair() as (one, old, nursery):
        new = Node(identity(2))
        await new.listen(nursery)
        one.transport.send_append_entries(2, [append(1, 2, group=1)])
        await old.receiver.wait(lambda: len(old.receiver.envelopes) == 1)
        one.transport.set_address(2, new.address)
        await until(lambda: one.peer(2).connected_lanes == 2 and one.peer(2).connects == 4)
        await until(lambda: old.server.statistics().connections == 0)
        one.transport.send_append_entries(2, [append(1, 2, group=2)])
        await new.receiver.wait(lambda: len(new.receiver.envelopes) == 1)
        assert len(old.receiver.envelopes) == 1
        assert one.peer(2).attempts == 4


@pytest.mark.real
async def test_same_address_again_changes_nothing() -> None:
    async with pair() as (one, two, _):
        one.transport.set_address(2, two.address)
        await trio.testing.wait_all_tasks_blocked()
        assert (one.peer(2).connected_lanes, one.peer(2).attempts) == (2, 2)


@pytest.mark.real
async def test_removed_peer_is_disconnected_and_can_be_added_again() -> None:
    async with pair() as (one, two, _):
        one.transport.remove_peer(2)
        await until(lambda: two.server.statistics().connections == 0)
        assert one.transport.statistics().peers == {}
        one.transport.set_address(2, two.address)
        await until(lambda: one.peer(2).connected_lanes == 2)


@pytest.mark.real
async def test_own_address_is_not_dialled() -> None:
    one = Node(identity(1))
    one.transport.set_address(1, "127.0.0.1:1")
    async with pair(one):
        one.transport.set_address(1, "127.0.0.1:1")
        assert list(one.transport.statistics().peers) == [2]


@pytest.mark.real
async def test_transport_serves_once() -> None:
    async with pair() as (one, _two, _):
        with pytest.raises(trio.BusyResourceError):
            await one.transport.serve(one.identity, one.receiver)


def test_SE_1_plaintext_to_a_remote_host_requires_insecure() -> None:
    with pytest.raises(ConfigError, match="insecure=True"):
        TcpTransport(TcpTransportConfig()).set_address(2, "192.0.2.1:5001")
    TcpTransport(TcpTransportConfig(insecure=True)).set_address(2, "192.0.2.1:5001")


@pytest.mark.real
async def test_SE_1_warning_when_listening_on_all_interfaces_without_tls(
    caplog: pytest.LogCaptureFixture,
) -> None:
    node = Node(identity(1), server=RpcServerConfig(bind_addr="0.0.0.0:0", insecure=True))
    with trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            await node.listen(nursery)
            nursery.cancel_scope.cancel()
    assert any(
        record.levelno == logging.WARNING and "without TLS" in record.getMessage()
        for record in caplog.records
    )


@pytest.mark.real
async def test_a_node_listens_with_ipv4_and_ipv6_at_once() -> None:
    node = Node(identity(1), server=RpcServerConfig(bind_addr="*:0", insecure=True))
    with trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            bound = await nursery.start(node.server.serve)
            hosts = {address.rpartition(":")[0]: address.rpartition(":")[2] for address in bound}
            assert "0.0.0.0" in hosts
            if socket.has_ipv6:
                assert "[::]" in hosts
            for host, port in hosts.items():
                here = "::1" if ":" in host else "127.0.0.1"
                await (await trio.open_tcp_stream(here, int(port))).aclose()
            nursery.cancel_scope.cancel()


@pytest.mark.real
@pytest.mark.parametrize("nodelay", [True, False])
@pytest.mark.parametrize("keepalive", [True, False])
async def test_socket_options_of_dialled_connections(nodelay: bool, keepalive: bool) -> None:
    config = TcpTransportConfig(tcp_nodelay=nodelay, tcp_keepalive=keepalive)
    opened: list[trio.SocketStream] = []
    one = Node(identity(1), config=config)
    open_stream: Any = one.transport._open_stream

    async def remember(address: Address) -> trio.abc.Stream:
        opened.append(await open_stream(address))
        return opened[-1]

    one.transport._open_stream = remember
    async with pair(one):
        for stream in opened:
            assert (
                bool(stream.getsockopt(trio.socket.IPPROTO_TCP, trio.socket.TCP_NODELAY)) is nodelay
            )
            assert (
                bool(stream.getsockopt(trio.socket.SOL_SOCKET, trio.socket.SO_KEEPALIVE))
                is keepalive
            )


@pytest.mark.real
async def test_quick_receive_behaves_like_receive_some_on_close() -> None:
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
            port = listener.socket.getsockname()[1]
            there = await trio.open_tcp_stream("127.0.0.1", port)
            here = await listener.accept()
            receive_some = quick_receive(here)
            assert receive_some != here.receive_some
            await there.send_all(b"ab")
            assert (await receive_some(1), await receive_some(5)) == (b"a", b"b")
            nursery.start_soon(here.aclose)
            for _ in range(2):  # closed during the read, then before it
                with pytest.raises(trio.ClosedResourceError):
                    await receive_some(1)
            await there.aclose()
            await listener.aclose()


@pytest.mark.real
async def test_dialled_socket_that_dies_at_once_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError("gone")

    monkeypatch.setattr("trioraft.transport._tcp.set_options", fail)
    with trio.socket.socket() as listener:
        await listener.bind(("127.0.0.1", 0))
        listener.listen(1)
        with pytest.raises(OSError, match="gone"):
            await open_tcp(
                Address("127.0.0.1", listener.getsockname()[1]), nodelay=True, keepalive=True
            )


@pytest.mark.real
async def test_shutdown_closes_every_socket() -> None:
    """ResourceWarning is an error, so a leaked socket fails the test when it is collected."""
    async with pair(both_ways=True) as (one, two, nursery):
        one.transport.send_append_entries(2, [append(1, 2, size=1 << 20)] * 8)
        caller = await Caller.dial(two.address)
        await until(lambda: two.server.statistics().unauthenticated == 1)
        nursery.cancel_scope.cancel()
    assert two.server.statistics().connections == two.server.statistics().unauthenticated == 0
    with trio.fail_after(2):
        assert await caller.is_closed()
    await caller.close()
    gc.collect()


# Snapshots.


@pytest.mark.real
async def test_snapshot_chunks_arrive_in_order_on_a_separate_connection() -> None:
    """The connection closes at the end of the stream, and all data sent before still arrives."""
    two = Node(identity(2), receiver=SnapshotTaker())
    async with pair(two=two) as (one, _, _nursery):
        connected = len(two.receiver.connected_peers)
        pieces = [bytes([number]) * 100_000 for number in range(5)]
        async with one.transport.send_install_snapshot(2) as send:
            for piece in pieces:
                await send(piece)
                assert two.server.statistics().connections == 3
        taker: Any = two.receiver
        await taker.wait(lambda: len(taker.pieces) == 5)
        assert taker.pieces == [(1, piece) for piece in pieces]
        await until(lambda: two.server.statistics().connections == 2)
        assert len(two.receiver.connected_peers) == connected, "a stream is no news about its node"


@pytest.mark.real
async def test_slow_snapshot_receiver_blocks_only_the_snapshot_sender() -> None:
    two = Node(identity(2), receiver=SnapshotTaker())
    two.receiver.gate = trio.sleep_forever  # type: ignore[attr-defined]  # it is a SnapshotTaker
    async with pair(two=two) as (one, _, _nursery):
        with trio.move_on_after(0.3) as patience:
            await send_pieces(one.transport, 2, *[b"x" * (1 << 20)] * 1000)
        assert patience.cancelled_caught
        one.transport.send_append_entries(2, [append(1, 2)])
        await two.receiver.wait(lambda: len(two.receiver.envelopes) == 1)


@pytest.mark.real
async def test_max_connections_per_addr_bounds_snapshot_connections() -> None:
    two = Node(identity(2), receiver=SnapshotTaker())
    two.receiver.gate = trio.sleep_forever  # type: ignore[attr-defined]  # it is a SnapshotTaker
    one = Node(identity(1), config=TcpTransportConfig(max_connections_per_addr=4))
    async with pair(one, two) as (_, _two, nursery):
        for _ in range(6):
            nursery.start_soon(send_pieces, one.transport, 2, *[b"x" * (8 << 20)] * 3)
        await until(lambda: two.server.statistics().connections == 4)
        await trio.sleep(0.2)
        assert two.server.statistics().connections == 4


@pytest.mark.real
async def test_stalled_snapshot_fails_with_write_timeout() -> None:
    two = Node(identity(2), receiver=SnapshotTaker())
    two.receiver.gate = trio.sleep_forever  # type: ignore[attr-defined]  # it is a SnapshotTaker
    async with pair(Node(identity(1), config=TcpTransportConfig(write_timeout=0.2)), two) as (
        one,
        _,
        _nursery,
    ):
        with pytest.raises(TransportError) as caught:
            await send_pieces(one.transport, 2, *[b"x" * (8 << 20)] * 100)
        assert caught.value.kind == "write-timeout"


@pytest.mark.real
async def test_snapshot_stream_is_broken_after_a_cancelled_chunk() -> None:
    """The receiver could not parse further data, and the sender would never find out."""
    taker, gate = SnapshotTaker(), trio.Event()
    taker.gate = gate.wait
    async with pair(two=Node(identity(2), receiver=taker)) as (one, two, _):
        async with one.transport.send_install_snapshot(2) as send:
            with trio.move_on_after(0.2) as patience:
                while True:
                    await send(b"x" * (8 << 20))
            assert patience.cancelled_caught
            gate.set()
            with pytest.raises(TransportError) as caught:
                await send(b"next")
            assert caught.value.kind == "broken"
        await until(lambda: two.server.statistics().connections == 2)


@pytest.mark.real
async def test_snapshot_to_a_peer_that_moves_fails_with_moved() -> None:
    two = Node(identity(2), receiver=SnapshotTaker())
    two.receiver.gate = trio.sleep_forever  # type: ignore[attr-defined]  # it is a SnapshotTaker
    async with pair(two=two) as (one, _, nursery):
        kinds = []

        async def send() -> None:
            try:
                await send_pieces(one.transport, 2, *[b"x" * (8 << 20)] * 100)
            except TransportError as error:
                kinds.append(error.kind)

        nursery.start_soon(send)
        await until(lambda: two.server.statistics().connections == 3)
        one.transport.set_address(2, "127.0.0.1:1")
        await until(lambda: kinds == ["moved"])


@pytest.mark.real
async def test_snapshot_to_an_absent_or_unsupporting_peer_fails() -> None:
    async with pair() as (one, _two, _):
        with pytest.raises(TransportError) as caught:
            await send_pieces(one.transport, 2, b"x")
        assert caught.value.kind == "unknown-lane"
        one.transport.set_address(3, "127.0.0.1:1")
        await until(lambda: one.peer(3).last_refusal is not None)
        with pytest.raises(TransportError) as caught:
            await send_pieces(one.transport, 3, b"x")
        assert (caught.value.kind, caught.value.peer) == ("away", 3)


@pytest.mark.real
async def test_oversized_snapshot_chunk_fails_with_too_large() -> None:
    async with pair(two=Node(identity(2), receiver=SnapshotTaker())) as (one, _two, _):
        with pytest.raises(TransportError) as caught:
            await send_pieces(one.transport, 2, b"x" * (17 << 20))
        assert caught.value.kind == "too-large"


async def test_snapshot_before_serve_fails_with_not_serving() -> None:
    transport = TcpTransport(random=random.Random(1))
    transport.set_address(2, "127.0.0.1:1")
    with pytest.raises(TransportError) as caught:
        await send_pieces(transport, 2, b"x")
    assert caught.value.kind == "not-serving"


def test_helper_messages_have_the_connections_source() -> None:
    """The kit's messages are from node 1 to node 2; another source would not be encoded."""
    assert append(1, 2).message.source == Member(1)  # type: ignore[union-attr]  # it is an append


@pytest.mark.real
async def test_verbs_after_the_end_are_harmless() -> None:
    async with pair() as (one, two, _):
        pass
    one.transport.set_address(2, "127.0.0.1:2")
    one.transport.set_address(3, two.address)
    one.transport.send_append_entries(2, [append(1, 2)])
    one.transport.send_vote(3, [vote(1, 3)])
    one.transport.send_heartbeat_batch(3, pulse())
    one.transport.retry_now(2)
    one.transport.remove_peer(3)
    assert not one.transport.has_room(2)
    assert one.peer(2).connected_lanes == 0
    with pytest.raises(TransportError):
        await send_pieces(one.transport, 2, b"x")


async def test_set_address_during_shutdown() -> None:
    """This is safe at every step of the shutdown."""
    for steps in [*range(10)] * 10:
        transport = TcpTransport(open_stream=_no_answer)
        transport.set_address(2, "127.0.0.1:1")
        async with trio.open_nursery() as life:
            await life.start(transport.serve, identity(1), FakeReceiver())
            await trio.testing.wait_all_tasks_blocked()
            life.cancel_scope.cancel()
            with trio.CancelScope(shield=True):
                for _ in range(steps):
                    await trio.lowlevel.checkpoint()
                transport.set_address(3, "127.0.0.1:1")


async def _no_answer(address: Address) -> trio.abc.Stream:
    await trio.sleep_forever()
    raise AssertionError


# DNS.


@pytest.mark.real
async def test_hung_dns_lookup_takes_one_thread_and_blocks_no_other_peer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    asked, answer, real = list[str](), threading.Event(), socket.getaddrinfo

    def ask(host: str, *more: Any, **options: Any) -> Any:
        if not host.endswith(".example") or options.get("flags"):
            return real(host, *more, **options)
        if host == "node-2.example":
            return real("127.0.0.1", *more, **options)
        asked.append(host)
        answer.wait(60)
        raise socket.gaierror(socket.EAI_AGAIN, "no answer")

    monkeypatch.setattr(socket, "getaddrinfo", ask)
    one = Node(identity(1), config=TcpTransportConfig(insecure=True, connect_timeout=0.1))
    shared = trio.to_thread.current_default_thread_limiter()
    shared.total_tokens, before = 1, shared.total_tokens
    try:
        # The application occupies all of Trio's default threads.
        async with pair(one, wait=False) as (_, two, _nursery), shared:
            one.transport.set_address(3, "node-3.example:5001")
            await until(lambda: one.peer(3).attempts >= 4)
            assert asked == ["node-3.example"]
            # A stall can end an attempt by its own timeout, which is due just after the lookup's.
            refusal = "away: the DNS lookup of node-3.example timed out"
            await until(lambda: one.peer(3).last_refusal == refusal)
            one.transport.set_address(2, two.address.replace("127.0.0.1", "node-2.example"))
            await until(lambda: one.peer(2).connects == 4 and one.peer(2).connected_lanes == 2)
    finally:
        shared.total_tokens = before
        answer.set()


@pytest.mark.real
async def test_next_address_of_a_host_name_is_tried_if_one_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with pair() as (_, two, _nursery):
        port = Address.parse(two.address).port
        real = socket.getaddrinfo

        def ask(host: str, *more: Any, **options: Any) -> Any:
            if host != "somewhere" or options.get("flags"):
                return real(host, *more, **options)
            return [
                found for last in (2, 1, 3) for found in real(f"127.0.0.{last}", *more, **options)
            ]

        monkeypatch.setattr(socket, "getaddrinfo", ask)
        stream = await open_tcp(Address("somewhere", port), nodelay=True, keepalive=True)
        assert stream.socket.getpeername()[0] == "127.0.0.1"
        await stream.aclose()


# Forked children.


@needs_proc
@pytest.mark.processes
async def test_a_forked_child_keeps_no_socket_open() -> None:
    """Otherwise a child would keep a killed node's port bound, and hide the kill from its peers."""
    before = open_here()
    async with pair(both_ways=True) as (one, two, _):
        await until(lambda: two.peer(1).connected_lanes == 2)
        ours = {name for name in open_here() - before if name.startswith("socket:")}
        assert len(ours) == 2 + 2 * 4, "two listeners, and both ends of four lanes"
        assert not ours & open_in_child()
        one.transport.send_append_entries(2, [append(1, 2)])
        await two.receiver.wait(lambda: len(two.receiver.envelopes) == 1)
        two.transport.send_vote(1, [vote(2, 1)])
        await one.receiver.wait(lambda: len(one.receiver.envelopes) == 1)

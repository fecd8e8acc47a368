"""The listener on real sockets: handshakes, invalid input, floods and connection limits."""

from __future__ import annotations

import errno
import logging
import os
import random
import socket
import time
import tracemalloc
from collections import Counter
from typing import Any, Self

import pytest
import trio

from tests.support.transport.kit import (
    LOCAL,
    Caller,
    Node,
    append,
    identity,
    pair,
    pulse,
    until,
    vote,
)
from tests.support.wire_samples import encode_messages
from trioraft import TransportError
from trioraft.transport import (
    RpcServer,
    RpcServerConfig,
    ServerStatistics,
    TcpTransportConfig,
    warn_of_low_limit,
)
from trioraft.transport._inbound import YIELD_AFTER_SECONDS
from trioraft.transport._server import DESCRIPTORS_RESERVED
from trioraft.wire import (
    PING,
    PONG,
    Hello,
    decode_welcome,
    encode_frame,
    encode_hello,
    encode_pulse,
)

pytestmark = pytest.mark.real

FAST = TcpTransportConfig(backoff_min=0.05, backoff_max=0.2)


def server_config(**fields: object) -> RpcServerConfig:
    return RpcServerConfig(bind_addr="127.0.0.1:0", **fields)  # type: ignore[arg-type]  # the test chooses the fields


class Listening:
    """A node that only listens."""

    def __init__(self, **fields: object) -> None:
        self.node = Node(identity(2), server=server_config(**fields))
        self.receiver = self.node.receiver
        self._callers: list[Caller] = []

    async def __aenter__(self) -> Self:
        self._manager = trio.open_nursery()
        self.nursery = await self._manager.__aenter__()
        self.nursery.cancel_scope.deadline = trio.current_time() + 15
        await self.node.listen(self.nursery)
        self.address = self.node.address
        return self

    async def dial(self) -> Caller:
        """Open a raw connection that is closed with the listener at the latest."""
        self._callers.append(await Caller.dial(self.address))
        return self._callers[-1]

    async def __aexit__(self, *error: object) -> None:
        timed_out = self.nursery.cancel_scope.cancel_called
        self.nursery.cancel_scope.cancel()
        for caller in self._callers:
            caller.stream.socket.close()
        await self._manager.__aexit__(*error)  # type: ignore[arg-type]  # passed through unchanged
        assert not timed_out, "the test took too long"

    @property
    def seen(self) -> ServerStatistics:
        return self.node.server.statistics()


async def test_bound_address_is_reported_and_an_address_in_use_is_an_error() -> None:
    async with Listening() as here:
        host, _, port = here.address.rpartition(":")
        assert (host, int(port) > 0) == ("127.0.0.1", True)
        with pytest.raises(TransportError) as caught:
            await RpcServer(RpcServerConfig(bind_addr=here.address), here.node).serve()
        assert caught.value.kind == "bind"
        assert here.address in str(caught.value)


def has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


@pytest.mark.skipif(not has_ipv6(), reason="no IPv6 here")
async def test_ipv6_listener() -> None:
    node = Node(identity(1), server=RpcServerConfig(bind_addr="[::1]:0"))
    with trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            await node.listen(nursery)
            assert node.address.startswith("[::1]:")
            nursery.cancel_scope.cancel()


async def test_backlog_is_passed_on(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []
    real = trio.open_tcp_listeners

    async def remember(*arguments: object, **more: object) -> object:
        asked.append(more["backlog"])
        return await real(*arguments, **more)  # type: ignore[arg-type]  # passed through unchanged

    monkeypatch.setattr(trio, "open_tcp_listeners", remember)
    async with Listening(backlog=7):
        assert asked == [7]


@pytest.mark.parametrize("nodelay", [True, False])
async def test_socket_options_of_accepted_connections(
    nodelay: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = []
    async with Listening(tcp_nodelay=nodelay, tcp_keepalive=nodelay) as here:
        real = here.node.server.serve_stream

        async def look(stream: trio.SocketStream, remote: str) -> None:
            seen.append(bool(stream.getsockopt(trio.socket.IPPROTO_TCP, trio.socket.TCP_NODELAY)))
            seen.append(bool(stream.getsockopt(trio.socket.SOL_SOCKET, trio.socket.SO_KEEPALIVE)))
            await real(stream, remote)

        monkeypatch.setattr(here.node.server, "serve_stream", look)
        caller = await here.dial()
        assert (await caller.hello(1, 2)).refusal is None
        assert seen == [nodelay, nodelay]
        await caller.close()


# Handshakes.


async def test_TP_8_wrong_cluster_is_named_on_both_sides(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    async with pair(Node(identity(1, cluster="other"), config=FAST), wait=False) as (one, two, _):
        await until(lambda: one.peer(2).attempts >= 4)
        assert one.peer(2).connects == 0
        assert str(one.peer(2).last_refusal).startswith("wrong-cluster: ")
        assert two.server.statistics().refusals["wrong-cluster"] >= 2
        assert two.receiver.checked == []
        assert two.receiver.connected_peers == []
    texts = [record.getMessage() for record in caplog.records]
    assert any(text.startswith("rejected node 1") and "wrong-cluster" in text for text in texts)
    assert any("to node 2" in text and "wrong-cluster" in text for text in texts)
    assert len(texts) <= 3, "a refusal that repeats itself is not said aloud again"


async def test_wrong_node_behind_an_address() -> None:
    """Node 3 is configured with node 2's address, so nothing may be sent there."""
    async with pair(Node(identity(1), config=FAST), wait=False) as (one, two, _nursery):
        one.transport.set_address(3, two.address)
        await until(lambda: one.peer(3).last_refusal is not None)
        assert (
            one.peer(3).last_refusal
            == "wrong-node: rejected by the other side: this is node 2, and the caller wants node 3"
        )
        assert one.peer(3).connects == 0


async def test_dialer_rejects_a_response_from_the_wrong_node() -> None:
    async with pair(Node(identity(1), config=FAST), wait=False) as (one, _two, nursery):
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")

        async def liar(stream: trio.SocketStream) -> None:
            from trioraft.transport._handshake import answer, receive_greeting

            await receive_greeting(stream)
            await answer(stream, identity(4), None)
            await stream.aclose()

        nursery.start_soon(trio.serve_listeners, liar, listeners)
        one.transport.set_address(3, f"127.0.0.1:{listeners[0].socket.getsockname()[1]}")
        await until(lambda: one.peer(3).last_refusal is not None)
        assert one.peer(3).last_refusal == "wrong-node: node 4 is at that address"


async def test_dialer_rejects_a_server_that_is_not_a_node() -> None:
    async with pair(Node(identity(1), config=FAST), wait=False) as (one, _two, nursery):
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")

        async def other(stream: trio.SocketStream) -> None:
            await stream.send_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            await stream.aclose()

        nursery.start_soon(trio.serve_listeners, other, listeners)
        one.transport.set_address(3, f"127.0.0.1:{listeners[0].socket.getsockname()[1]}")
        await until(lambda: str(one.peer(3).last_refusal).startswith("protocol: "))


async def test_wrong_store_is_rejected_by_either_side() -> None:
    """A wiped disk under an old node id is rejected by whichever side detects it."""
    two = Node(identity(2))
    two.receiver.refusal = "wrong-store: node 1 was another store"
    async with pair(Node(identity(1), config=FAST), two, wait=False) as (one, _, _nursery):
        await until(lambda: one.peer(2).last_refusal is not None)
        assert (
            one.peer(2).last_refusal
            == "wrong-store: rejected by the other side: node 1 was another store"
        )
        two.receiver.refusal, one.receiver.refusal = None, "wrong-store: node 2 was another store"
        await until(
            lambda: (
                one.peer(2).last_refusal
                == "wrong-store: rejected by this node: node 2 was another store"
            )
        )
        assert one.peer(2).connects == 0
        one.receiver.refusal = None
        await until(lambda: one.peer(2).connected_lanes == 2)


async def test_rejection_without_a_kind_still_reaches_the_dialer() -> None:
    two = Node(identity(2))
    two.receiver.refusal = "No, THANKS"
    async with pair(Node(identity(1), config=FAST), two, wait=False) as (one, _, _nursery):
        await until(lambda: one.peer(2).last_refusal is not None)
        assert one.peer(2).last_refusal == "refused: rejected by the other side: No, THANKS"


async def test_caller_with_our_own_node_id_is_rejected() -> None:
    async with Listening() as here:
        caller = await here.dial()
        assert (await caller.hello(2, 2)).refusal == "wrong-node"
        assert await caller.is_closed()
        await caller.close()


async def test_TP_15_unknown_version_is_rejected_and_named() -> None:
    async with Listening() as here:
        caller = await here.dial()
        who = identity(1)
        body = bytearray(encode_hello(Hello("test", 1, 2, who.store_id, 1, "append")))
        body[8] = 99
        await caller.say(bytes(body))
        answer = await caller.hear()
        assert answer is not None
        assert decode_welcome(answer).refusal == "version"
        assert "99" in decode_welcome(answer).detail
        assert await caller.is_closed()
        assert here.seen.refusals == {"version": 1}
        await caller.close()


async def test_TP_15_unknown_message_is_skipped_and_unknown_body_ends_the_connection() -> None:
    async with Listening() as here:
        caller = await here.dial()
        await caller.hello(1, 2)
        body = bytearray(encode_messages([vote(1, 2, group=1), vote(1, 2, group=2)], 1, 2))
        body[1] = 23  # an unknown message kind
        await caller.say(bytes(body))
        await here.receiver.wait(lambda: len(here.receiver.envelopes) == 1)
        assert here.receiver.envelopes == [vote(1, 2, group=2)]
        assert here.seen.peers[1].bad_messages == 1
        await caller.say(b"\xf0what is this")
        assert await caller.is_closed()
        assert here.seen.bad_frames == 1
        await caller.close()


async def test_TP_10_replayed_connection_of_an_older_incarnation_is_rejected() -> None:
    async with Listening() as here:
        old = encode_frame(
            [encode_hello(Hello("test", 1, 2, identity(1).store_id, 4, "append"))]
        ) + encode_frame([encode_messages([append(1, 2)], 1, 2)])
        now = await here.dial()
        assert (await now.hello(1, 2, incarnation=5)).refusal is None
        replayed = await here.dial()
        await replayed.stream.send_all(old)
        answer = await replayed.hear()
        assert answer is not None
        assert decode_welcome(answer).refusal == "old-incarnation"
        assert await replayed.is_closed()
        assert here.receiver.envelopes == []
        assert here.seen.connections == 1
        await now.close()
        await replayed.close()


async def test_new_store_id_resets_the_incarnation() -> None:
    """A node re-added with a new store is accepted despite the old store's higher incarnation."""
    async with Listening() as here:
        old, new = await here.dial(), await here.dial()
        await old.hello(1, 2, incarnation=5)
        assert (await new.hello(1, 2, incarnation=1, store=99)).refusal is None
        assert await old.is_closed()
        await old.close()
        await new.close()


# Limits on unauthenticated connections.


@pytest.mark.parametrize(
    "garbage",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"\x00" * 64,
        b"\xff" * 2000,
        encode_frame([b"hello"]),
        encode_frame([b"trioraft"]),
        PING,
    ],
    ids=["http", "zeros", "ones", "a frame", "magic alone", "ping"],
)
async def test_garbage_is_hung_up_on_without_an_answer(garbage: bytes) -> None:
    async with Listening() as here:
        caller = await here.dial()
        await caller.stream.send_all(garbage)
        assert await caller.is_closed()
        await until(lambda: here.seen.unauthenticated == 0)
        assert here.seen.refusals == {"garbage": 1}
        await caller.close()


async def test_hello_never_finished_is_hung_up_on_after_handshake_timeout() -> None:
    async with Listening(handshake_timeout=0.1) as here:
        silent, half, slow = [await here.dial() for _ in range(3)]
        hello = encode_frame([encode_hello(Hello("test", 1, 2, identity(1).store_id, 1, "append"))])
        await half.stream.send_all(hello[:20])
        for byte in hello[:3]:
            await slow.stream.send_all(bytes([byte]))
            await trio.sleep(0.02)
        for caller in (silent, half, slow):
            assert await caller.is_closed()
            await caller.close()
        await until(lambda: here.seen.unauthenticated == 0)
        assert here.seen.refusals == {"handshake-timeout": 3}


async def test_caller_that_disconnects_during_the_handshake_is_forgotten() -> None:
    async with Listening() as here:
        for _ in range(20):
            caller = await here.dial()
            await caller.close()
        await until(
            lambda: sum(here.seen.refusals.values()) == 20 and here.seen.unauthenticated == 0
        )


async def test_flood_of_silent_connections_is_bounded_and_peers_still_get_in() -> None:
    async with Listening(unauthenticated_connections_max=8) as here:
        flood = [await here.dial() for _ in range(100)]
        await until(lambda: here.seen.evicted == 92)
        assert here.seen.unauthenticated == 8
        caller = await here.dial()
        assert (await caller.hello(1, 2)).refusal is None
        await caller.say(encode_messages([append(1, 2)], 1, 2))
        await here.receiver.wait(lambda: len(here.receiver.envelopes) == 1)
        for one in [*flood, caller]:
            await one.close()


async def test_max_connections_bounds_accepted_connections() -> None:
    async with Listening(max_connections=2) as here:
        callers = [await here.dial() for _ in range(3)]
        refusals = [
            (await caller.hello(10 + number, 2)).refusal for number, caller in enumerate(callers)
        ]
        assert refusals == [None, None, "busy"]
        await callers[0].close()
        await until(lambda: here.seen.connections == 1)
        again = await here.dial()
        assert (await again.hello(12, 2)).refusal is None
        for one in [*callers, again]:
            await one.close()


async def test_newest_connection_of_a_type_wins() -> None:
    async with Listening() as here:
        old, new = await here.dial(), await here.dial()
        await old.hello(1, 2)
        await new.hello(1, 2)
        assert await old.is_closed()
        assert (here.seen.connections, here.seen.replaced) == (1, 1)
        await new.say(encode_messages([append(1, 2)], 1, 2))
        await here.receiver.wait(lambda: len(here.receiver.envelopes) == 1)
        await old.close()
        await new.close()


async def test_newer_incarnation_closes_all_connections_of_the_older_one() -> None:
    async with Listening() as here:
        lanes = {lane: await here.dial() for lane in ("control", "append")}
        for lane, caller in lanes.items():
            await caller.hello(1, 2, lane=lane)
        new = await here.dial()
        await new.hello(1, 2, lane="control", incarnation=2)
        for caller in lanes.values():
            assert await caller.is_closed()
        assert here.seen.connections == 1
        for caller in [*lanes.values(), new]:
            await caller.close()


async def test_max_connections_per_addr_of_one_peer() -> None:
    from tests.support.transport.kit import SnapshotTaker

    node = Node(
        identity(2), receiver=SnapshotTaker(), server=server_config(max_connections_per_addr=3)
    )
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            await node.listen(nursery)
            callers = [await Caller.dial(node.address) for _ in range(4)]
            lanes = ["control", "append", "snapshot", "snapshot"]
            refusals = [
                (await caller.hello(1, 2, lane=lane)).refusal
                for caller, lane in zip(callers, lanes, strict=True)
            ]
            assert refusals == [None, None, None, "busy"]
            for caller in callers:
                await caller.close()
            nursery.cancel_scope.cancel()


async def test_state_for_disconnected_node_ids_is_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("trioraft.transport._server._ABSENT_PEERS_MAX", 5)
    async with Listening(max_connections=3) as here:
        for node_id in range(10, 40):
            caller = await here.dial()
            assert (await caller.hello(node_id, 2)).refusal is None
            await caller.close()
            await until(lambda: here.seen.connections == 0)
        assert list(here.seen.peers) == list(range(32, 40))


# Input from peers.


async def test_TP_6_flipped_bit_ends_the_connection_and_nothing_is_delivered() -> None:
    """Flips each bit of a frame, on a new connection each time.

    A flip in the length field may also make the frame appear truncated.
    """
    frame = encode_frame([encode_messages([vote(1, 2)], 1, 2)])
    assert len(frame) < 64
    async with Listening(max_connections_per_addr=3) as here:
        for bit in range(len(frame) * 8):
            damaged = bytearray(frame)
            damaged[bit // 8] ^= 1 << bit % 8
            caller = await here.dial()
            await caller.hello(1, 2)
            await caller.stream.send_all(damaged)
            await caller.stream.send_eof()
            assert await caller.is_closed(), f"bit {bit}"
            await caller.close()
        await until(lambda: here.seen.connections == 0)
        assert here.seen.bad_frames == len(frame) * 8
        assert here.receiver.envelopes == []


async def test_oversized_frame_is_rejected_before_it_is_read() -> None:
    async with Listening(frame_bytes_max=1 << 20) as here:
        caller = await here.dial()
        await caller.hello(1, 2)
        tracemalloc.start()
        try:
            await caller.stream.send_all((1 << 30).to_bytes(4, "little") + b"\x00" * 60)
            assert await caller.is_closed()
            assert tracemalloc.get_traced_memory()[1] < 4 << 20
        finally:
            tracemalloc.stop()
        await until(lambda: here.seen.bad_frames == 1)
        await caller.close()


async def test_truncated_frame_is_counted_and_not_delivered() -> None:
    async with Listening() as here:
        caller = await here.dial()
        await caller.hello(1, 2)
        await caller.stream.send_all(encode_frame([encode_messages([append(1, 2)] * 3, 1, 2)])[:-1])
        await caller.close()
        await until(lambda: here.seen.connections == 0)
        assert (here.seen.bad_frames, here.receiver.envelopes) == (1, [])


@pytest.mark.parametrize(
    "body",
    [b"\x01\x07", b"\x01\xff\xff\xff\xff", b"\x02\x9f", b"\x02\x80", PONG[8:], b"\x03more"],
    ids=lambda body: body.hex(),
)
async def test_body_that_cannot_be_decoded_ends_the_connection(body: bytes) -> None:
    async with Listening() as here:
        caller = await here.dial()
        await caller.hello(1, 2, lane="control")
        await caller.say(encode_pulse(pulse(1)))
        await caller.say(body)
        await caller.say(encode_pulse(pulse(2)))
        assert await caller.is_closed()
        assert here.receiver.pulses == [(1, pulse(1))]
        assert here.seen.bad_frames == 1
        await caller.close()


async def test_decoder_failure_closes_the_connection_but_not_the_node(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise RecursionError("bug")

    monkeypatch.setattr("trioraft.transport._inbound.decode_messages", fail)
    async with Listening() as here:
        caller = await here.dial()
        await caller.hello(1, 2)
        await caller.say(encode_messages([append(1, 2)], 1, 2))
        assert await caller.is_closed()
        assert here.seen.bad_frames == 1
        assert "the decoder failed" in caplog.text
        await caller.close()


async def test_random_bytes_after_the_handshake_never_do_more_than_end_the_connection(
    seed: int,
) -> None:
    draw = random.Random(seed)
    async with Listening() as here:
        for _ in range(50):
            caller = await here.dial()
            await caller.hello(1, 2)
            body = bytes([draw.choice((1, 2, 3, 4))]) + draw.randbytes(draw.randrange(200))
            await caller.stream.send_all(encode_frame([body]) + draw.randbytes(draw.randrange(200)))
            await caller.stream.send_eof()
            while await caller.hear() is not None:
                pass
            await caller.close()
        await until(lambda: here.seen.connections == 0)


async def test_ping_is_answered_on_the_same_connection() -> None:
    async with Listening() as here:
        caller = await here.dial()
        await caller.hello(1, 2, lane="control")
        for _ in range(3):
            await caller.stream.send_all(PING)
            assert await caller.hear() == PONG[8:]
        await caller.close()


async def test_reader_yields_between_buffered_frames() -> None:
    """A group may process a frame synchronously, including slow state machine calls."""
    passes, taken = 0, list[int]()

    def take(peer: int, envelopes: object) -> None:
        taken.append(passes)
        time.sleep(YIELD_AFTER_SECONDS / 2)

    async def count() -> None:
        nonlocal passes
        while True:
            await trio.lowlevel.checkpoint()
            passes += 1

    async with Listening() as here:
        here.receiver.messages = take  # type: ignore[method-assign]  # replaced on purpose
        caller = await here.dial()
        await caller.hello(1, 2)
        here.nursery.start_soon(count)
        await caller.stream.send_all(encode_frame([encode_messages([vote(1, 2)], 1, 2)]) * 12)
        await until(lambda: len(taken) == 12)
        await caller.close()
    assert max(Counter(taken).values()) <= 4, "in each pass, Trio runs the tasks in another order"


async def test_MG_11_flood_of_messages_leaves_memory_flat() -> None:
    """The listener keeps no state for the random group ids that it delivers."""
    async with Listening() as here:
        here.receiver.messages = lambda peer, envelopes: None  # type: ignore[method-assign]  # discards them
        caller = await here.dial()
        await caller.hello(1, 2)
        draw, sent, before = random.Random(1), 0, 0
        tracemalloc.start()
        try:
            for round_ in range(30):
                await caller.say(
                    encode_messages(
                        [vote(1, 2, group=draw.randrange(1 << 62)) for _ in range(500)], 1, 2
                    )
                )
                sent += 500
                await until(lambda: here.seen.peers[1].messages == sent)  # noqa: B023  # called within this iteration
                if round_ == 10:
                    before = tracemalloc.get_traced_memory()[0]
            grown = tracemalloc.get_traced_memory()[0] - before
        finally:
            tracemalloc.stop()
        assert grown < 128 << 10
        await caller.close()


async def test_payloads_are_never_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    async with Listening() as here:
        caller = await here.dial()
        await caller.hello(1, 2)
        secret = append(1, 2, size=30)
        secret.message.entries[0].payload = b"s3cret-s3cret"  # type: ignore[union-attr]  # it is an append
        await caller.say(encode_messages([secret], 1, 2)[:-1] + b"?")
        await caller.say(b"\xf0s3cret-s3cret")
        assert await caller.is_closed()
        await caller.close()
    assert caplog.records
    assert "s3cret" not in caplog.text


def test_local_config_is_loopback() -> None:
    assert LOCAL.address.is_loopback


# Rejections: what the caller learns, and what is logged.


async def test_rejection_reveals_no_cluster_or_store_identity() -> None:
    async with Listening() as here:
        known = await here.dial()
        assert (await known.hello(1, 2, incarnation=71)).refusal is None
        for stranger in (
            {"cluster": "another"},
            {"receiver": 3},
            {"incarnation": 70},
            {"sender": 2},
        ):
            caller = await here.dial()
            arguments: dict[str, Any] = {"sender": 1, "receiver": 2} | stranger
            welcome = await caller.hello(**arguments)
            assert welcome.refusal is not None
            assert (welcome.store_id, welcome.incarnation) == ("0" * 32, 0)
            for secret in ("'test'", identity(1).store_id, identity(2).store_id, "71"):
                assert secret not in welcome.detail
            await caller.close()
        await known.close()


async def test_repeated_rejections_are_logged_once_a_minute(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with Listening() as here:
        for number in range(100):
            caller = await here.dial()
            await caller.hello(10 + number, 2, cluster=f"c{number}")
            await caller.close()
        assert here.seen.refusals == {"wrong-cluster": 100}
    (record,) = [record for record in caplog.records if "rejected" in record.getMessage()]
    assert record.levelno == logging.WARNING


async def test_descriptor_shortage_closes_unauthenticated_connections_and_is_logged_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    accept, failures = trio.SocketListener.accept, 3

    async def fail(listener: trio.SocketListener) -> trio.SocketStream:
        nonlocal failures
        stream = await accept(listener)
        if here.seen.unauthenticated and failures:
            failures -= 1
            await stream.aclose()
            raise OSError(errno.EMFILE, "Too many open files")
        return stream

    monkeypatch.setattr(trio.SocketListener, "accept", fail)
    async with Listening() as here:
        stranger = await here.dial()
        await until(lambda: here.seen.unauthenticated == 1)
        await here.dial()
        assert await stranger.is_closed()
        await until(lambda: here.seen.unauthenticated == 0)
        assert (await (await here.dial()).hello(1, 2)).refusal is None
    assert [record.name for record in caplog.records] == ["trioraft.transport"] * 2
    assert "no connection can be accepted: Too many open files" in caplog.text


async def test_unauthenticated_connections_leave_descriptors_for_the_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with Listening() as here:
        first = await here.dial()
        await until(lambda: here.seen.unauthenticated == 1)
        limit = first.stream.socket.fileno() + DESCRIPTORS_RESERVED + 30
        monkeypatch.setattr("trioraft.transport._server._limit", lambda: limit)
        for _ in range(60):
            await here.dial()
        await until(lambda: here.seen.evicted > 0)
        assert here.seen.unauthenticated < 20
        peer = await here.dial()
        assert (await peer.hello(1, 2)).refusal is None


@pytest.mark.parametrize("missing", [0, 1])
def test_low_descriptor_limit_warning_states_the_required_number(
    missing: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    taken = os.dup(0)
    os.close(taken)
    needed = taken + DESCRIPTORS_RESERVED + 8 + 4 * 5
    monkeypatch.setattr("trioraft.transport._server._limit", lambda: needed - missing)
    warn_of_low_limit(5)
    assert len(caplog.records) == missing
    assert not missing or f"with 5 peers it needs {needed}" in caplog.text

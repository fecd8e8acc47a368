"""Limits on the concurrency, bandwidth and order of snapshot transfers."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing

from trioraft._errors import ConfigError, TransportError
from trioraft._types import EntryId, GroupKey, Member
from trioraft.manager import MultiRaftConfig
from trioraft.manager._snapshot_traffic import NodeSnapshotTraffic
from trioraft.observe import Counters
from trioraft.transport import MultiplexedTransport, RpcServerConfig, SendPiece
from trioraft.wire import SnapshotPiece, decode_piece, encode_piece


class Wire:
    """A stub transport that records each piece with its time."""

    def __init__(self, payload_bytes_max: int = 16 << 20) -> None:
        self.payload_bytes_max = payload_bytes_max
        self.taken: list[tuple[float, int, SnapshotPiece]] = []
        self.seconds = 0.0
        self.error: Exception | None = None

    @asynccontextmanager
    async def send_install_snapshot(self, peer: int) -> AsyncIterator[SendPiece]:
        async def send(data: bytes) -> None:
            await trio.sleep(self.seconds)
            if self.error is not None:
                raise self.error
            self.taken.append((trio.current_time(), peer, decode_piece(data, 1, peer)))

        yield send

    @property
    def bytes_taken(self) -> int:
        return sum(len(encode_piece(piece)) for _, _, piece in self.taken)


def make(wire: Wire | None = None, **settings: Any) -> NodeSnapshotTraffic:
    return NodeSnapshotTraffic(
        MultiRaftConfig(**settings), cast(MultiplexedTransport, wire or Wire()), Counters()
    )


async def send(traffic: NodeSnapshotTraffic, peer: int, *pieces: SnapshotPiece) -> None:
    async with traffic.connect(peer) as send_piece:
        for each in pieces:
            await send_piece(each)


def piece(group_id: int = 7, *, size: int = 1000, target: int = 2) -> SnapshotPiece:
    return SnapshotPiece(
        group=GroupKey(group_id),
        source=Member(1),
        target=Member(target),
        term=3,
        at=EntryId(2, 100),
        sha256=bytes(32),
        size=size,
        offset=0,
        data=bytes(size),
    )


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"snapshot_threads": 0}, "snapshot_threads must be a whole number from 1"),
        ({"snapshot_streams_max": 0}, "snapshot_streams_max must be a whole number from 1"),
        (
            {"snapshot_streams_per_peer_max": 0},
            "snapshot_streams_per_peer_max must be a whole number from 1",
        ),
        ({"snapshot_bandwidth": 1023}, "snapshot_bandwidth must be a whole number from 1024"),
        ({"snapshot_bandwidth": 1e6}, "snapshot_bandwidth must be a whole number"),
        (
            {"snapshot_piece_bytes": (1 << 20) + 1},
            "snapshot_piece_bytes must be a whole number from 1024 to 1048576",
        ),
        (
            {"snapshot_retry_interval": 0},
            "snapshot_retry_interval must be a number of seconds from 0.01 to 3600",
        ),
        ({"log_memory_bytes_max": -1}, "log_memory_bytes_max must be a whole number from 0"),
    ],
)
def test_a_value_out_of_range_is_named_with_its_range(settings: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        MultiRaftConfig(**settings)


def test_a_piece_must_fit_into_what_the_transport_carries() -> None:
    with pytest.raises(
        ConfigError,
        match=(
            "snapshot_piece_bytes must be at most the 100000 that the transport carries, not 262144"
        ),
    ):
        make(Wire(payload_bytes_max=100_000))
    assert make(Wire(payload_bytes_max=262_144)).piece_bytes == 262_144


def test_pieces_get_smaller_at_a_low_bandwidth_so_that_all_streams_keep_moving() -> None:
    assert make(snapshot_bandwidth=1 << 20, snapshot_streams_max=8).piece_bytes == (1 << 20) // 8
    assert make(snapshot_bandwidth=1 << 10).piece_bytes == 4096
    assert make(snapshot_piece_bytes=2048, snapshot_bandwidth=1 << 10).piece_bytes == 2048


def test_a_peer_does_not_take_a_slow_stream_for_a_dead_connection() -> None:
    traffic = make(snapshot_bandwidth=1 << 13, snapshot_streams_max=2, election_timeout=600.0)
    assert 2 * traffic.piece_bytes / (1 << 13) < RpcServerConfig().read_timeout / 2


def test_the_reply_timeout_is_three_election_timeouts() -> None:
    assert make(election_timeout=2.0).reply_timeout == 6.0


class Places:
    """Tracks the order and concurrency of outgoing streams."""

    def __init__(self, traffic: NodeSnapshotTraffic) -> None:
        self.traffic = traffic
        self.now: list[int] = []
        self.most = 0
        self.order: list[int] = []

    async def stream(self, number: int, peer: int, seconds: float = 1.0) -> None:
        async with self.traffic.outgoing(peer):
            self.order.append(number)
            self.now.append(peer)
            self.most = max(self.most, len(self.now))
            await trio.sleep(seconds)
            self.now.remove(peer)


class TestPlaces:
    async def test_outgoing_streams_are_limited_per_node(self) -> None:
        places = Places(make(snapshot_streams_max=3, snapshot_streams_per_peer_max=1))
        start = trio.current_time()
        async with trio.open_nursery() as nursery:
            for peer in range(2, 12):
                nursery.start_soon(places.stream, peer, peer)
        assert places.most == 3
        assert trio.current_time() - start == pytest.approx(4.0)

    async def test_streams_to_one_peer_run_in_order_without_blocking_other_peers(self) -> None:
        places = Places(make(snapshot_streams_max=4, snapshot_streams_per_peer_max=1))
        async with trio.open_nursery() as nursery:
            for number in range(6):
                nursery.start_soon(places.stream, number, 2)
                await trio.testing.wait_all_tasks_blocked()
            assert places.now == [2]
            nursery.start_soon(places.stream, 9, 3)
            await trio.testing.wait_all_tasks_blocked()
            assert places.now == [2, 3]
        assert places.order == [0, 9, 1, 2, 3, 4, 5]

    async def test_a_cancelled_stream_releases_its_slot(self) -> None:
        places = Places(make(snapshot_streams_max=1, snapshot_streams_per_peer_max=1))
        async with trio.open_nursery() as nursery:
            for number in range(2):
                nursery.start_soon(places.stream, number, 2)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        await places.stream(5, 2)
        await places.stream(6, 3)
        assert places.order[-2:] == [5, 6]

    async def test_streams_to_a_busy_peer_share_one_pause(self) -> None:
        """Otherwise thousands of groups would retry one by one, each on a new connection."""
        traffic, offers = make(), 0

        async def offer() -> None:
            nonlocal offers
            async with traffic.outgoing(2):
                offers += 1
                traffic.peer_is_busy(2)

        async with trio.open_nursery() as nursery:
            for _ in range(1000):
                nursery.start_soon(offer)
            await trio.sleep(1.05)
            assert offers <= 2 * 11
            now = trio.current_time()
            async with traffic.outgoing(3):
                assert trio.current_time() == now, "a stream to another peer waits too"
            nursery.cancel_scope.cancel()

    def test_incoming_slots_are_counted_separately_and_never_block(self) -> None:
        traffic = make(snapshot_streams_max=2)
        first, second, third = traffic.incoming(), traffic.incoming(), traffic.incoming()
        with first as one, second as two, third as three:
            assert (one, two, three) == (True, True, False)
        with traffic.incoming() as one, traffic.incoming() as two:
            assert (one, two) == (True, True)


class TestBandwidth:
    async def test_the_bandwidth_is_fully_used_and_shared_fairly(self) -> None:
        wire = Wire()
        traffic = make(wire, snapshot_bandwidth=1_000_000)
        start = trio.current_time()

        async def stream(group_id: int) -> None:
            while trio.current_time() < start + 10:
                await send(traffic, 2, piece(group_id, size=20_000))

        async with trio.open_nursery() as nursery:
            for group_id in range(4):
                nursery.start_soon(stream, group_id)
        seconds = trio.current_time() - start
        assert wire.bytes_taken / seconds == pytest.approx(1_000_000, rel=0.05)
        shares = [
            sum(len(sent.data) for _, _, sent in wire.taken if sent.group.group_id == group_id)
            for group_id in range(4)
        ]
        assert max(shares) - min(shares) <= 20_000

    async def test_the_limit_holds_in_every_one_second_window(self) -> None:
        """This also holds after a pause: unused bandwidth allows only a small burst."""
        wire = Wire()
        traffic = make(wire, snapshot_bandwidth=100_000)
        for _ in range(3):
            await trio.sleep(100)
            for _ in range(30):
                await send(traffic, 2, piece(size=10_000))
        times = [(when, len(encode_piece(sent))) for when, _, sent in wire.taken]
        for start, _ in times:
            assert (
                sum(size for when, size in times if start <= when < start + 1)
                <= 1.2 * 100_000 + 10_200
            )

    async def test_senders_are_served_in_request_order(self) -> None:
        wire = Wire()
        traffic = make(wire, snapshot_bandwidth=10_000)
        async with trio.open_nursery() as nursery:
            for group_id in range(5):
                nursery.start_soon(send, traffic, 2, piece(group_id))
                await trio.testing.wait_all_tasks_blocked()
        assert [sent.group.group_id for _, _, sent in wire.taken] == [0, 1, 2, 3, 4]

    async def test_a_slow_connection_costs_the_others_nothing(self) -> None:
        slow = Wire()
        slow.seconds = 1000.0
        traffic = make(slow, snapshot_bandwidth=1_000_000)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send, traffic, 2, piece())
            await trio.testing.wait_all_tasks_blocked()
            slow.seconds = 0.0
            start = trio.current_time()
            for _ in range(100):
                await send(traffic, 3, piece(target=3))
            assert trio.current_time() - start < 1
            nursery.cancel_scope.cancel()

    async def test_only_bytes_actually_sent_are_counted(self) -> None:
        wire, counters = Wire(), Counters()
        traffic = NodeSnapshotTraffic(MultiRaftConfig(), cast(MultiplexedTransport, wire), counters)
        await send(traffic, 2, piece(size=500))
        wire.error = TransportError("away", 2, "nobody answers")
        with pytest.raises(TransportError, match="nobody answers"):
            await send(traffic, 2, piece(size=500))
        assert counters.snapshot_bytes_out == 500

    async def test_sending_is_always_a_checkpoint(self) -> None:
        traffic = make(
            cast(Any, SimpleNamespace(payload_bytes_max=1 << 20, send_install_snapshot=_at_once))
        )
        with trio.testing.assert_checkpoints():
            await send(traffic, 2, piece())


@asynccontextmanager
async def _at_once(peer: int) -> AsyncIterator[SendPiece]:
    """A transport that never blocks."""

    async def send_piece(data: bytes) -> None:
        pass

    yield send_piece

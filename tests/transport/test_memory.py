"""The network in memory, on a mock clock."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing
from trio.testing import MockClock

from tests.support.transport.kit import (
    FakeReceiver,
    SnapshotTaker,
    append,
    identity,
    pulse,
    send_pieces,
    until,
    vote,
)
from trioraft import TransportError
from trioraft.transport import (
    Identity,
    MemoryNetwork,
    MemoryTransport,
    PeerStatistics,
    TcpTransportConfig,
)


class MemoryNode:
    def __init__(
        self,
        network: MemoryNetwork,
        who: Identity,
        receiver: FakeReceiver | None = None,
        config: TcpTransportConfig | None = None,
    ) -> None:
        self.identity, self.receiver = who, receiver if receiver is not None else SnapshotTaker()
        self.transport = MemoryTransport(network, config)
        for peer in (1, 2, 3):
            self.transport.set_address(peer, f"memory:{peer}")

    async def run(self, nursery: trio.Nursery) -> None:
        await nursery.start(self.transport.serve, self.identity, self.receiver)

    def peer(self, node_id: int) -> PeerStatistics:
        return self.transport.statistics().peers[node_id]

    @property
    def lost(self) -> set[int]:
        """The peers reported as `unreachable`, each at most once per connection."""
        told = self.receiver.unreachable_peers
        assert all(told.count(peer) <= 2 for peer in told)
        return {*told}

    async def send_votes(self, target: int, count: int) -> None:
        """Send vote requests for terms 1 to `count`, each in a separate frame."""
        for term in range(1, count + 1):
            self.transport.send_vote(target, [vote(self.identity.node_id, target, term=term)])
            await trio.testing.wait_all_tasks_blocked()


async def lanes_open(node: MemoryNode, peer: int) -> None:
    """Wait until both connections to a peer are open at both ends."""
    await until(lambda: node.peer(peer).connected_lanes == 2)
    await trio.testing.wait_all_tasks_blocked()


@asynccontextmanager
async def cluster(
    network: MemoryNetwork | None = None, *, config: TcpTransportConfig | None = None
) -> AsyncIterator[tuple[MemoryNetwork, dict[int, MemoryNode], trio.Nursery]]:
    network = network or MemoryNetwork(random.Random(1))
    async with trio.open_nursery() as nursery:
        nodes = {n: MemoryNode(network, identity(n), config=config) for n in (1, 2, 3)}
        for node in nodes.values():
            await node.run(nursery)
        for node in nodes.values():
            for peer in nodes.keys() - {node.identity.node_id}:
                await lanes_open(node, peer)
        yield network, nodes, nursery
        nursery.cancel_scope.cancel()


async def test_send_methods_reach_the_receiver() -> None:
    async with cluster() as (_, nodes, _nursery):
        nodes[1].transport.send_append_entries(2, [append(1, 2, size=10), append(1, 2, group=8)])
        nodes[1].transport.send_vote(2, [vote(1, 2)])
        nodes[1].transport.send_heartbeat_batch(2, pulse(3))
        assert nodes[2].receiver.frames == [], "nothing is delivered from inside a verb"
        await trio.sleep(0.001)
        frames = sorted(nodes[2].receiver.frames, key=lambda frame: len(frame[1]))
        assert frames == [
            (1, [vote(1, 2)]),
            (1, [append(1, 2, size=10), append(1, 2, group=8)]),
        ]
        assert nodes[2].receiver.pulses == [(1, pulse(3))]
        assert nodes[1].transport.has_room(2)
        assert not nodes[1].transport.has_room(9)


async def test_both_sides_are_notified_of_a_connection_and_check_each_other() -> None:
    async with cluster() as (_, nodes, _nursery):
        assert sorted(nodes[1].receiver.connected_peers) == [2] * 4 + [3] * 4, (
            "once for each lane in each direction"
        )
        assert identity(2) in nodes[1].receiver.checked
        assert identity(1) in nodes[2].receiver.checked
        assert nodes[1].peer(2).connects == 2


async def test_partition_drops_messages_in_flight_and_is_reported_once() -> None:
    async with cluster() as (network, nodes, _):
        network.set_delay(0.5)
        await nodes[1].send_votes(2, 1)
        network.cut(1, 2)
        await trio.testing.wait_all_tasks_blocked()
        for _ in range(20):
            nodes[1].transport.send_vote(2, [vote(1, 2)])
            await trio.sleep(0.5)
        assert nodes[2].receiver.frames == []
        assert (nodes[1].lost, nodes[2].lost) == ({2}, {1})
        assert nodes[1].peer(2).dropped_messages == 20
        assert not nodes[1].transport.has_room(2)
        network.heal(1, 2)
        await lanes_open(nodes[1], 2)
        nodes[1].transport.send_vote(2, [vote(1, 2, term=2)])
        await trio.sleep(1)
        assert nodes[2].receiver.frames == [(1, [vote(1, 2, term=2)])]


async def test_one_way_partition_leaves_the_other_direction() -> None:
    async with cluster() as (network, nodes, _):
        network.cut_one_way(1, 2)
        nodes[1].transport.send_vote(2, [vote(1, 2)])
        nodes[2].transport.send_vote(1, [vote(2, 1)])
        await trio.sleep(0.01)
        assert (nodes[2].receiver.envelopes, nodes[1].receiver.envelopes) == ([], [vote(2, 1)])
        network.heal_all()
        await trio.sleep(0.01)
        assert nodes[1].peer(2).connected_lanes == 2


async def test_isolated_node() -> None:
    async with cluster() as (network, nodes, _):
        network.isolate(3)
        nodes[1].transport.send_vote(2, [vote(1, 2)])
        nodes[1].transport.send_vote(3, [vote(1, 3)])
        nodes[3].transport.send_vote(1, [vote(3, 1)])
        await trio.sleep(0.01)
        assert (
            len(nodes[2].receiver.frames),
            nodes[3].receiver.frames,
            nodes[1].receiver.frames,
        ) == (1, [], [])


async def test_delay_with_jitter_keeps_the_order_of_a_link() -> None:
    async with cluster() as (network, nodes, _):
        network.set_delay(0.1, 0.4, source=1, target=2)
        began = trio.current_time()
        await nodes[1].send_votes(2, 50)
        nodes[3].transport.send_vote(2, [vote(3, 2)])
        await trio.sleep(0.05)
        assert nodes[2].receiver.envelopes == [vote(3, 2)]
        await nodes[2].receiver.wait(lambda: len(nodes[2].receiver.frames) == 51)
        assert 0.1 <= trio.current_time() - began <= 0.5
        assert nodes[2].receiver.envelopes[1:] == [vote(1, 2, term=term) for term in range(1, 51)]


async def test_loss_is_silent_and_ends_no_connection() -> None:
    async with cluster() as (network, nodes, _):
        network.set_loss(0.5, source=1)
        await nodes[1].send_votes(2, 400)
        await trio.sleep(0.01)
        assert 140 < len(nodes[2].receiver.frames) < 260
        network.set_loss(1, source=1)
        nodes[1].transport.send_heartbeat_batch(2, pulse())
        await trio.sleep(100)
        assert nodes[2].receiver.pulses == []
        sender = nodes[1].peer(2)
        assert (sender.messages_sent, sender.dropped_messages) == (400, 0), "it knows of no loss"
        assert (sender.connects, nodes[1].receiver.unreachable_peers) == (2, [])


def weather(seed: int) -> int:
    async def run() -> int:
        async with cluster(MemoryNetwork(random.Random(seed))) as (network, nodes, _):
            network.set_loss(0.3)
            network.set_delay(0.1, 0.5)
            await nodes[1].send_votes(2, 100)
            await trio.sleep(5)
            return len(nodes[2].receiver.frames)
        raise AssertionError

    return trio.run(run, clock=MockClock(autojump_threshold=0))


def test_same_seed_gives_the_same_network_conditions() -> None:
    assert weather(5) == weather(5)
    assert len({weather(seed) for seed in range(5)}) > 1


async def test_killed_node_is_dead_at_once_and_what_it_had_sent_arrives() -> None:
    async with cluster() as (network, nodes, _nursery):
        network.set_delay(0.1)
        await nodes[1].send_votes(2, 1)
        await nodes[2].send_votes(1, 1)
        network.kill(1)
        nodes[1].transport.send_vote(2, [vote(1, 2, term=2)])
        nodes[1].transport.send_heartbeat_batch(2, pulse())
        heard = len(nodes[1].receiver.connected_peers)
        with pytest.raises(TransportError):
            await send_pieces(nodes[1].transport, 2, b"x")
        await trio.sleep(1)
        assert nodes[2].receiver.envelopes == [vote(1, 2, term=1)]
        assert nodes[1].receiver.envelopes == []
        assert len(nodes[1].receiver.connected_peers) == heard
        assert nodes[2].lost == {1} == nodes[3].lost
        assert nodes[1].receiver.unreachable_peers == []


async def test_restarted_node_takes_the_place_of_the_killed_one() -> None:
    async with cluster() as (network, nodes, nursery):
        network.set_delay(0.5)
        await nodes[1].send_votes(2, 1)
        network.kill(1)
        network.set_delay(0.1)
        again = MemoryNode(network, identity(1, incarnation=2))
        await again.run(nursery)
        await lanes_open(again, 2)
        await lanes_open(nodes[2], 1)
        again.transport.send_vote(2, [vote(1, 2, term=2)])
        nodes[2].transport.send_vote(1, [vote(2, 1)])
        await trio.sleep(2)
        assert nodes[2].receiver.envelopes == [vote(1, 2, term=2)], (
            "what came on the older connection is not read any more"
        )
        assert again.receiver.envelopes == [vote(2, 1)]
        assert identity(1, incarnation=2) in nodes[2].receiver.checked


async def test_stopped_node_frees_its_id_and_a_duplicate_is_rejected() -> None:
    async with cluster() as (network, nodes, nursery):
        with pytest.raises(trio.BusyResourceError):
            await MemoryNode(network, identity(1)).transport.serve(identity(1), FakeReceiver())
        with pytest.raises(trio.BusyResourceError):
            await nodes[1].transport.serve(identity(1), FakeReceiver())
        nursery.cancel_scope.cancel()
    async with trio.open_nursery() as nursery:
        await MemoryNode(network, identity(1)).run(nursery)
        nursery.cancel_scope.cancel()


async def test_stopping_node_rejects_connections() -> None:
    """This holds at every step of the shutdown."""
    async with cluster() as (network, nodes, _):
        nodes[1].transport.set_address(4, "memory:4")
        for steps in [*range(20)] * 5:
            async with trio.open_nursery() as life:
                await MemoryNode(network, identity(4)).run(life)
                await trio.testing.wait_all_tasks_blocked()
                life.cancel_scope.cancel()
                with trio.CancelScope(shield=True):
                    for _ in range(steps):
                        await trio.lowlevel.checkpoint()
                    with pytest.raises(TransportError):
                        await send_pieces(nodes[1].transport, 4, b"x")


async def test_rejections_match_a_real_handshake_and_are_retried_with_backoff() -> None:
    network = MemoryNetwork()
    async with trio.open_nursery() as nursery:
        one = MemoryNode(network, identity(1, cluster="other"))
        two = MemoryNode(network, identity(2))
        three = MemoryNode(network, identity(3))
        three.receiver.refusal = "wrong-store: no"
        for node in (one, two, three):
            await node.run(nursery)
        for _ in range(100):
            one.transport.send_vote(2, [vote(1, 2)])
            two.transport.send_vote(3, [vote(2, 3)])
            await trio.sleep(0.1)
        assert one.peer(2).last_refusal.startswith("wrong-cluster: ")
        assert two.peer(3).last_refusal == "wrong-store: rejected by the other side: no"
        assert three.peer(2).last_refusal == "wrong-store: rejected by this node: no"
        assert one.peer(2).attempts <= 2 * 25, "for each lane"
        assert two.receiver.frames == three.receiver.frames == []
        three.receiver.refusal = None
        await lanes_open(two, 3)
        two.transport.send_vote(3, [vote(2, 3)])
        await trio.sleep(0.1)
        assert len(three.receiver.frames) == 1
        nursery.cancel_scope.cancel()


async def test_unknown_removed_and_own_peers() -> None:
    async with cluster() as (_, nodes, _nursery):
        nodes[1].transport.send_vote(9, [vote(1, 9)])
        nodes[1].transport.send_heartbeat_batch(9, pulse())
        assert nodes[1].transport.statistics().dropped_unknown == 2
        assert sorted(nodes[1].transport.statistics().peers) == [2, 3]
        nodes[1].transport.remove_peer(2)
        nodes[1].transport.remove_peer(2)
        nodes[1].transport.send_vote(2, [vote(1, 2)])
        assert nodes[1].transport.statistics().dropped_unknown == 3
        nodes[1].transport.set_address(2, "memory:2")
        await lanes_open(nodes[1], 2)
        nodes[1].transport.send_vote(2, [vote(1, 2)])
        await trio.sleep(0.01)
        assert len(nodes[2].receiver.frames) == 1


async def test_connection_is_bounded_in_bytes() -> None:
    """Data in flight fills the connection, then the sender's queue; later messages are dropped."""
    config = TcpTransportConfig(queue_bytes_max=10_000, batch_bytes_max=1024)
    async with cluster(config=config) as (network, nodes, _):
        network.set_delay(1)
        for _ in range(200):
            nodes[1].transport.send_append_entries(2, [append(1, 2, size=1000)])
            await trio.testing.wait_all_tasks_blocked()
        sent = nodes[1].peer(2).bytes_sent
        assert 60_000 < sent < 70_000
        assert nodes[1].peer(2).queued_bytes <= 10_000
        assert nodes[1].peer(2).dropped_messages > 100
        await trio.sleep(0.5)
        assert nodes[1].receiver.unreachable_peers == [2]
        assert nodes[1].peer(2).bytes_sent == sent
        await trio.sleep(1)
        assert nodes[1].peer(2).queued_bytes == nodes[1].peer(2).queued_messages == 0


async def test_snapshot_chunks_arrive_in_order_with_backpressure() -> None:
    async with cluster() as (network, nodes, _):
        taker = nodes[2].receiver
        assert isinstance(taker, SnapshotTaker)

        async def slowly() -> None:
            await trio.sleep(1)

        taker.gate = slowly
        pieces = [bytes([number]) * (64 << 10) for number in range(1, 6)]
        began = trio.current_time()
        await send_pieces(nodes[1].transport, 2, *pieces)
        assert trio.current_time() - began >= 3
        await taker.wait(lambda: len(taker.pieces) == 5)
        assert taker.pieces == [(1, piece) for piece in pieces]
        taker.gate = trio.sleep_forever
        async with trio.open_nursery() as nursery:

            async def send() -> None:
                with pytest.raises(TransportError) as caught:
                    await send_pieces(nodes[1].transport, 2, *pieces)
                assert caught.value.kind == "broken"

            nursery.start_soon(send)
            await trio.sleep(1)
            network.cut(1, 2)


async def test_snapshot_to_a_receiver_without_snapshot_support_fails() -> None:
    network = MemoryNetwork()
    async with trio.open_nursery() as nursery:
        one = MemoryNode(network, identity(1))
        two = MemoryNode(network, identity(2), FakeReceiver())
        for node in (one, two):
            await node.run(nursery)
        await lanes_open(one, 2)
        with pytest.raises(TransportError):
            await send_pieces(one.transport, 2, b"x")
        nursery.cancel_scope.cancel()

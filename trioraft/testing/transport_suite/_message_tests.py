"""Transport tests for message delivery, start and shutdown.

- `MessageTests`: the three non-blocking send methods. What arrives, in which order, and what is
  dropped when a queue is full.
- `LifecycleTests`: a transport queues no messages before it serves, and leaks nothing after
  shutdown.
- `SnapshotTests`: snapshot chunks arrive in order, with back-pressure.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator

import trio

from ..._types import GroupKey
from ...wire import Envelope, Forward
from ..storage_suite._parts import holds, same, shows
from ._parts import (
    CONNECTIONS,
    Cluster,
    Node,
    RecordingSnapshotReceiver,
    TransportSuiteBase,
    append,
    cluster,
    failed_chunk,
    index_of,
    pair,
    pulse,
    term_of,
    vote,
)


class MessageTests(TransportSuiteBase):
    """Ordering, batching and full queues."""

    async def test_each_verb_reaches_the_receiver(self) -> None:
        async with pair(self) as (_, one, two):
            sent = [append(1, 2, 3, size=100), append(1, 2, 4, group=1 << 40), vote(1, 2, 1 << 40)]
            one.send_append(2, *sent[:2])
            one.send_vote(2, sent[2])
            one.send_heartbeat(2, pulse(5))
            receiver = two.receiver
            await receiver.wait(
                lambda: len(receiver.envelopes) >= 3 and len(receiver.pulses) >= 1, "what was sent"
            )
            same(sorted(map(repr, receiver.envelopes)), sorted(map(repr, sent)), "the messages")
            same(receiver.pulses, [(1, pulse(5))], "the heartbeats")
            same({peer for peer, _ in receiver.frames}, {1}, "the senders")
            holds(all(envelopes for _, envelopes in receiver.frames), "a frame without messages")

    async def test_both_ways_at_once(self) -> None:
        """Two nodes dial each other at the same time, and both succeed."""
        async with cluster(self) as nodes:
            one, two = await nodes.start(1), await nodes.start(2)
            one.set_address(2, two.address)
            two.set_address(1, one.address)
            await nodes.wait_open(one, two)
            await nodes.wait_open(two, one)
            await nodes.exchange(one, two)
            same((one.receiver.lost, two.receiver.lost), ([], []), "`unreachable` calls")

    async def test_appends_of_a_group_stay_in_order(self) -> None:
        """Order holds for many appends of varying size in several groups, sent while others are in
        flight.
        """
        async with pair(self) as (_, one, two):
            for index in range(1, 401):
                for group in (1, 2, 3):
                    one.send_append(2, append(1, 2, index, group=group, size=index * 37 % 2000))
                if index % 10 == 0:
                    await two.receiver.wait(
                        lambda index=index: len(two.receiver.envelopes) >= 3 * (index - 20),  # type: ignore[misc]  # mypy cannot infer a lambda's defaults
                        "appends",
                    )
            await two.wait_envelopes(1200, "all appends")
            for group in (1, 2, 3):
                arrived = [
                    index_of(each)
                    for each in two.receiver.envelopes
                    if each.group.group_id == group
                ]
                same(arrived, list(range(1, 401)), f"the appends of group {group}, as they arrived")

    async def test_what_goes_in_one_call_is_not_scattered(self) -> None:
        """Batches must stay together, because each call of the receiver costs a scheduler step."""
        async with pair(self) as (_, one, two):
            for first in (1, 101):
                one.send_append(2, *(append(1, 2, index) for index in range(first, first + 100)))
            await two.wait_envelopes(200, "all appends")
            holds(
                len(two.receiver.frames) <= 2,
                f"two sends became {len(two.receiver.frames)} calls of the receiver",
            )

    async def test_empty_calls_are_harmless(self) -> None:
        async with pair(self) as (_, one, two):
            one.send_append(2)
            one.send_vote(2)
            one.send_vote(2, vote(1, 2))
            await two.wait_envelopes(1, "the vote")
            same(len(two.receiver.frames), 1, "frames")
            shows(one.receiver, lost=[])

    async def test_newer_pulse_takes_the_place_of_one_that_waits(self) -> None:
        async with pair(self) as (_, one, two):
            for sequence in range(1, 1001):
                one.send_heartbeat(2, pulse(sequence))
            await two.receiver.wait(lambda: 1000 in two.receiver.sequences, "the newest heartbeat")
            arrived = two.receiver.sequences
            same(arrived, sorted(set(arrived)), "the order of heartbeats")
            holds(
                len(arrived) <= 2,
                f"{len(arrived)} of 1000 heartbeats arrived, but queued ones must be replaced",
            )
            shows(one.peer(2), replaced_pulses=1000 - len(arrived))

    async def test_full_append_lane_drops_the_newest(self) -> None:
        """What remains is a prefix, which a follower can use. The loss is reported once, and the
        connection works normally after the queue has drained.
        """
        async with pair(self) as (nodes, one, two):
            holds(one.has_room(2), "`has_room` is false for an empty queue")
            offered = nodes.flood(
                one, 2, lambda index: one.send_append(2, append(1, 2, index, size=1000))
            )
            holds(not one.has_room(2), "`has_room` is true for a full queue")
            dropped = one.peer(2).dropped_messages
            holds(
                one.peer(2).queued_bytes > 0 and one.peer(2).queued_messages > 0,
                "the statistics show a full queue as empty",
            )
            await two.wait_envelopes(offered - dropped, "the queued messages")
            arrived = [index_of(each) for each in two.receiver.envelopes]
            same(arrived, list(range(1, offered - dropped + 1)), "the appends that arrived")
            await one.receiver.wait(lambda: len(one.receiver.lost) >= 1, "`unreachable`")
            await nodes.until(lambda: one.has_room(2), "`has_room` after the queue drained")
            await self._check_still_works(nodes, one, two)
            same(one.receiver.lost, [2], "`unreachable` calls for the overflow")
            shows(one.peer(2), dropped_messages=dropped, queued_messages=0)

    async def test_full_control_lane_drops_the_oldest(self) -> None:
        """The newest vote matters most. Heartbeats do not need queue capacity."""
        async with pair(self) as (nodes, one, two):
            offered = nodes.flood(one, 2, lambda term: one.send_vote(2, vote(1, 2, term)))
            one.send_heartbeat(2, pulse(9))
            dropped = one.peer(2).dropped_messages
            await two.wait_envelopes(offered - dropped, "the queued messages")
            arrived = [term_of(each) for each in two.receiver.envelopes]
            same(arrived, list(range(dropped + 1, offered + 1)), "the votes that arrived")
            await two.receiver.wait(
                lambda: two.receiver.sequences == [9],
                "a heartbeat despite a full queue",
            )
            await one.receiver.wait(lambda: len(one.receiver.lost) >= 1, "`unreachable`")
            await self._check_still_works(nodes, one, two)
            same(one.receiver.lost, [2], "`unreachable` calls for the overflow")

    async def test_full_lane_does_not_fill_the_other(self) -> None:
        async with pair(self) as (nodes, one, two):
            nodes.flood(one, 2, lambda index: one.send_append(2, append(1, 2, index, size=1000)))
            dropped = one.peer(2).dropped_messages
            one.send_vote(2, vote(1, 2, 77))
            await two.receiver.wait(
                lambda: 77 in map(term_of, two.receiver.envelopes),
                "a vote despite a full append queue",
            )
            same(one.peer(2).dropped_messages, dropped, "dropped messages")

    async def test_message_that_cannot_go_costs_only_itself(self) -> None:
        """A message that is too large or has the wrong source is counted and reported as lost. The
        other messages in its batch arrive.
        """
        async with pair(self) as (_, one, two):
            size = one.endpoint.transport.payload_bytes_max + (1 << 20)
            too_large = Envelope(GroupKey(7), Forward(1, 1, bytes(size)))
            one.send_append(2, append(1, 2, 1), too_large, append(1, 2, 3))
            await two.wait_envelopes(2, "the other messages of the batch")
            one.send_append(2, append(1, 2, 4), append(8, 2, 5), append(1, 2, 6))
            one.send_vote(2, vote(1, 2, 1), vote(8, 2, 2), vote(1, 2, 3))
            await two.wait_envelopes(6, "the other messages of the batch")
            appends = [index_of(each) for each in two.receiver.envelopes if index_of(each)]
            same(appends, [1, 3, 4, 6], "the appends that arrived")
            votes = [term_of(each) for each in two.receiver.envelopes if term_of(each)]
            same(votes, [1, 3], "the votes that arrived")
            await one.receiver.wait(lambda: len(one.receiver.lost) >= 1, "`unreachable`")
            shows(one.peer(2), dropped_messages=3, connected_lanes=CONNECTIONS)

    async def test_payload_bytes_max_is_true(self) -> None:
        """A payload of exactly this size is delivered, even if the queue limit is lower."""
        async with pair(self) as (_, one, two):
            largest = one.endpoint.transport.payload_bytes_max
            one.send_append(2, append(1, 2, 1, size=largest))
            await two.wait_envelopes(1, f"a message with {largest} bytes of payload")
            same(_payload_sizes(two.receiver.envelopes), [largest], "the payload's size")
            shows(one.peer(2), dropped_messages=0)
            shows(one.receiver, lost=[])

    async def test_statistics_add_up(self) -> None:
        async with pair(self) as (nodes, one, two):
            offered = nodes.flood(
                one, 2, lambda index: one.send_append(2, append(1, 2, index, size=1000))
            )
            early = one.endpoint.transport.statistics()
            await nodes.until(lambda: one.peer(2).queued_messages == 0, "an empty queue")
            await two.wait_envelopes(
                offered - one.peer(2).dropped_messages,
                "all that was kept",
            )
            seen = one.peer(2)
            same(seen.messages_sent + seen.dropped_messages, offered, "sent and dropped messages")
            shows(seen, messages_sent=len(two.receiver.envelopes))
            holds(1 <= seen.frames_sent <= seen.bytes_sent, f"frames and bytes: {seen}")
            holds(seen.attempts >= seen.connects >= 1, f"attempts and connections: {seen}")
            shows(seen, connected_lanes=CONNECTIONS, queued_bytes=0)
            holds(early.peers[2].queued_messages > 0, "returned statistics changed afterwards")

    async def _check_still_works(self, nodes: Cluster, one: Node, two: Node) -> None:
        """Exchange enough messages to flush any delayed ones, then check that an append arrives."""
        await nodes.join(two, one)
        await nodes.exchange(one, two)
        before = len(two.receiver.envelopes)
        one.send_append(2, append(1, 2, 1_000_000))
        await two.receiver.wait(
            lambda: len(two.receiver.envelopes) > before, "an append after the overflow"
        )


def _payload_sizes(envelopes: list[Envelope]) -> list[int]:
    return [
        len(entry.payload)
        for envelope in envelopes
        for entry in getattr(envelope.message, "entries", ())
    ]


class LifecycleTests(TransportSuiteBase):
    """Behaviour before `serve` starts and after it is cancelled."""

    async def test_verbs_before_it_serves_are_harmless(self) -> None:
        """Addresses set before `serve` are kept."""
        async with cluster(self) as nodes:
            one, two = await nodes.make(1), await nodes.start(2)
            one.set_address(2, two.address)
            one.send_append(2, append(1, 2, 1))
            one.send_vote(2, vote(1, 2, 1))
            one.send_heartbeat(2, pulse(1))
            one.send_heartbeat(2, pulse(2))
            one.retry_now(2)
            holds(not one.has_room(2), "`has_room` is true before the transport serves")
            await nodes.run(one)
            await nodes.wait_open(one, two)
            one.send_vote(2, vote(1, 2, 2))
            await two.wait_envelopes(1, "a vote")
            await two.receiver.wait(lambda: len(two.receiver.pulses) >= 1, "the newest heartbeat")
            shows(two.receiver, envelopes=[vote(1, 2, 2)], sequences=[2])

    async def test_verbs_after_the_end_are_harmless(self) -> None:
        """A group may still send messages after the transport has stopped."""
        async with pair(self) as (nodes, one, two):
            await nodes.stop(one)
            heard = len(two.receiver.envelopes)
            one.send_append(2, append(1, 2))
            one.send_vote(2, vote(1, 2))
            one.send_heartbeat(2, pulse(1))
            one.send_vote(9, vote(1, 9))
            one.retry_now(2)
            one.set_address(3, two.address)
            holds(not one.has_room(2), "`has_room` is true after shutdown")
            one.remove_peer(2)
            one.endpoint.transport.statistics()
            again = await nodes.start(1, incarnation=2)
            await nodes.join(again, two)
            again.send_vote(2, vote(1, 2, 2))
            await two.receiver.wait(lambda: len(two.receiver.envelopes) > heard, "a vote")
            same(two.receiver.envelopes[heard:], [vote(1, 2, 2)], "messages received afterwards")

    async def test_cancellation_leaves_nothing(self) -> None:
        """Cancel both ends while they are busy. A leaked connection warns when it is collected."""
        async with pair(self) as (nodes, one, two):
            three = await nodes.start(3)
            await nodes.join(two, three)
            await nodes.join(three, two)
            for number in range(1, 101):
                one.send_append(2, append(1, 2, number, size=1000))
            await two.wait_envelopes(1, "the first append")
            await nodes.stop(one)
            one.send_append(2, append(1, 2, 200))
            await nodes.exchange(two, three)
            arrived = [each for each in two.receiver.envelopes if each == append(1, 2, 200)]
            same(arrived, [], "messages sent after shutdown")
            await nodes.stop(two)
            gc.collect()
            await nodes.stop(three)

    async def test_cancelled_while_it_dials(self) -> None:
        async with cluster(self) as nodes:
            one, two = await nodes.start(1), await nodes.start(2)
            one.set_address(2, two.address)
            await nodes.stop(one)
            two.set_address(1, one.address)
            await trio.lowlevel.checkpoint()
            await nodes.stop(two)
            gc.collect()

    async def test_ten_lives(self) -> None:
        """A node that restarts repeatedly reconnects to its peer in both directions."""
        async with cluster(self) as nodes:
            two = await nodes.start(2)
            for incarnation in range(1, 11):
                one = await nodes.start(1, incarnation=incarnation)
                await nodes.join(one, two)
                await nodes.join(two, one)
                await nodes.exchange(one, two, 2)
                await nodes.stop(one)
                await nodes.until(lambda: two.peer(1).connected_lanes == 0, "closed connections")


_CHUNK_BYTES = 256 << 10
_CHUNKS = 256
"""Far more chunks than a connection can buffer."""
_QUIET = 10
"""The sender counts as blocked after this many round trips without a new chunk. One chunk may take
longer than one round trip.
"""


class SnapshotTests(TransportSuiteBase):
    """Ordering, back-pressure and interruption of snapshot streams."""

    async def test_pieces_arrive_whole_and_in_order(self) -> None:
        async with pair(self) as (_, one, two):
            sent = [b"x", bytes(range(256)) * 1024, *(str(number).encode() for number in range(50))]
            await one.send_chunks(2, sent)
            receiver = _snapshot_receiver(two)
            await receiver.wait(lambda: len(receiver.chunks) >= len(sent), "all chunks")
            holds(
                receiver.chunks == [(1, chunk) for chunk in sent],
                "received chunks differ from those sent",
            )

    async def test_next_piece_waits_until_the_receiver_is_done(self) -> None:
        """With a slow receiver, chunks do not pile up and other messages are not delayed."""
        async with pair(self) as (nodes, one, two):
            await nodes.join(two, one)
            receiver, gate, sent = _snapshot_receiver(two), trio.Event(), list[int]()
            receiver.gate = gate.wait

            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send_many, one, sent)
                await receiver.wait(lambda: receiver.begun >= 1, "the first chunk")
                await nodes.exchange(one, two)
                same(receiver.begun, 1, "chunks of one stream processed concurrently")
                holds(
                    len(sent) < _CHUNKS,
                    f"{_CHUNKS} chunks of {_CHUNK_BYTES} bytes were sent to a blocked receiver",
                )
                one.send_append(2, append(1, 2, size=1000))
                await two.receiver.wait(
                    lambda: append(1, 2, size=1000) in two.receiver.envelopes,
                    "an append during the snapshot",
                )
                receiver.gate = trio.lowlevel.checkpoint
                gate.set()
            await receiver.wait(
                lambda: len(receiver.chunks) >= _CHUNKS, "all chunks after unblocking the receiver"
            )

    async def test_node_that_takes_no_snapshots(self) -> None:
        async with cluster(self) as nodes:
            one, two = await nodes.start(1), await nodes.start(2, takes_snapshots=False)
            await nodes.join(one, two)
            await failed_chunk(self._send_many(one), "chunks for a node that accepts no snapshots")
            one.send_vote(2, vote(1, 2))
            await two.wait_envelopes(1, "a vote")

    async def test_cancelled_piece_does_not_spoil_the_next(self) -> None:
        async with pair(self) as (nodes, one, two):
            await self._cancel_blocked_send(nodes, one, two)
            receiver = _snapshot_receiver(two)
            receiver.gate = trio.lowlevel.checkpoint
            await one.send_chunks(2, [b"next"])
            await receiver.wait(
                lambda: (1, b"next") in receiver.chunks, "a chunk after a cancelled one"
            )
            holds(
                all(chunk in (bytes(_CHUNK_BYTES), b"next") for _, chunk in receiver.chunks),
                "a chunk arrived that was never sent",
            )
            gc.collect()  # a leaked connection warns when it is collected

    async def test_cancelled_before_it_begins(self) -> None:
        async with pair(self) as (_, one, two):
            with trio.CancelScope() as scope:
                scope.cancel()
                await one.send_chunks(2, [b"never"])
            holds(scope.cancelled_caught, "a cancelled task sent a chunk")
            await one.send_chunks(2, [b"next"])
            receiver = _snapshot_receiver(two)
            await receiver.wait(lambda: len(receiver.chunks) >= 1, "a chunk")
            same(receiver.chunks, [(1, b"next")], "received chunks")

    async def test_receiver_that_goes_ends_a_piece(self) -> None:
        async with pair(self) as (nodes, one, two):
            await self._fails_when(nodes, two.scope.cancel, one, two)
            await nodes.stop(two)

    async def test_removal_ends_a_piece(self) -> None:
        async with pair(self) as (nodes, one, two):
            after = await self._fails_when(nodes, lambda: one.remove_peer(2), one, two)
            same(after, 0, "chunks sent to a removed peer")

    async def test_end_of_the_transport_ends_a_piece(self) -> None:
        async with pair(self) as (nodes, one, two):
            after = await self._fails_when(nodes, one.scope.cancel, one, two)
            same(after, 0, "chunks sent after shutdown")
            await nodes.stop(one)
            await failed_chunk(one.send_chunks(2, [b"x"]), "a chunk after shutdown")

    async def test_piece_before_the_transport_serves(self) -> None:
        async with cluster(self) as nodes:
            one, two = await nodes.make(1), await nodes.start(2)
            one.set_address(2, two.address)
            await failed_chunk(one.send_chunks(2, [b"x"]), "a chunk before `serve`")

    # -- helpers -----------------------------------------------------------------------------------

    async def _send_many(self, one: Node, sent: list[int] | None = None) -> None:
        def chunks() -> Iterator[bytes]:
            for number in range(_CHUNKS):
                yield bytes(_CHUNK_BYTES)
                if sent is not None:
                    sent.append(number)

        await one.send_chunks(2, chunks())

    async def _wait_stuck(self, nodes: Cluster, one: Node, two: Node, sent: list[int]) -> None:
        """Wait until the receiver is stuck on its first chunk, and the sender is blocked."""
        receiver, before, quiet = _snapshot_receiver(two), -1, 0
        await receiver.wait(lambda: receiver.begun >= 1, "the first chunk")
        while quiet < _QUIET:
            quiet = quiet + 1 if len(sent) == before else 0
            before = len(sent)
            await nodes.exchange(one, two)

    async def _cancel_blocked_send(self, nodes: Cluster, one: Node, two: Node) -> None:
        """Send chunks until the sender blocks, then cancel it."""
        await nodes.join(two, one)
        _snapshot_receiver(two).gate = trio.sleep_forever
        sent = list[int]()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_many, one, sent)
            await self._wait_stuck(nodes, one, two, sent)
            nursery.cancel_scope.cancel()

    async def _fails_when(
        self, nodes: Cluster, happens: Callable[[], None], one: Node, two: Node
    ) -> int:
        """Check that a blocked send fails soon after `happens` is called. Return how many chunks
        were sent after that call.
        """
        await nodes.join(two, one)
        _snapshot_receiver(two).gate = trio.sleep_forever
        sent, kinds = list[int](), list[str]()

        async def send_on() -> None:
            kinds.append(
                await failed_chunk(self._send_many(one, sent), "chunks for a blocked receiver")
            )

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_on)
            await self._wait_stuck(nodes, one, two, sent)
            before = len(sent)
            happens()
            await nodes.until(lambda: bool(kinds), "failure of the blocked send")
        return len(sent) - before


def _snapshot_receiver(node: Node) -> RecordingSnapshotReceiver:
    if not isinstance(node.receiver, RecordingSnapshotReceiver):
        raise TypeError("this node takes no snapshots")
    return node.receiver

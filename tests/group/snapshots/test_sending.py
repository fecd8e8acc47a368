"""The snapshot sender, alone and connected to a receiver."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable

import attrs
import pytest
import trio
import trio.testing

from tests.support.group.snapshot_kit import (
    AT,
    FOLLOWER,
    LEADER,
    PIECE,
    TERM,
    E,
    End,
    assert_nothing_left,
    make_file,
    pair,
    running,
    sha256_of,
)
from trioraft._errors import CorruptSnapshotError, StorageError, TransportError
from trioraft._types import EntryId, GroupKey, Member
from trioraft.core import Role, SnapshotSent
from trioraft.wire import SnapshotAnswer, SnapshotPiece, SnapshotReply

DATA = make_file()
NEWER = EntryId(3, 200)
REPLY_TIMEOUT = 3.0
COUNT = -(-len(DATA) // PIECE)
"""The number of chunks in `DATA`."""


def leader_alone() -> End:
    """Return a leader that has a snapshot, on a network that drops everything."""
    end = End(LEADER, role=Role.LEADER)
    end.files.whole[AT] = DATA
    end.core.snapshot = AT
    return end


def answer(what: SnapshotAnswer, offset: int = 0, text: str = "") -> SnapshotReply:
    return SnapshotReply(FOLLOWER, LEADER, AT, sha256_of(DATA), what, offset, text)


def answering(
    end: End, *answers: SnapshotAnswer | None
) -> Callable[[SnapshotPiece], Awaitable[None]]:
    """Fake a follower that sends the next of `answers` for each offer and each final chunk. The
    last response repeats forever.
    """
    left = list(answers)

    async def deliver(piece: SnapshotPiece) -> None:
        await trio.lowlevel.checkpoint()
        if not piece.data or piece.offset + len(piece.data) == piece.size:
            what = left.pop(0) if len(left) > 1 else left[0]
            if what is not None:
                end.sender.replied(answer(what, 0, "no"))

    return deliver


def offers(end: End) -> list[SnapshotPiece]:
    return [piece for piece in end.traffic.sent if not piece.data]


def failing(
    deliver: Callable[[SnapshotPiece], Awaitable[None]], *numbers: int, lost: bool = False
) -> Callable[..., Awaitable[None]]:
    """Break the connection at these sends, counted from 0, before or after the piece has arrived.
    With `lost`, the sender gets no error.
    """
    count = 0

    async def send(piece: SnapshotPiece) -> None:
        nonlocal count
        number, count = count, count + 1
        if number not in numbers:
            await deliver(piece)
        elif not lost:
            await trio.lowlevel.checkpoint()
            raise TransportError("broken", 2, "the connection broke")

    return send


class TestTogether:
    async def test_a_snapshot_arrives_and_each_byte_is_sent_once(self) -> None:
        leader, follower = pair()
        async with running(leader, follower):
            leader.send()
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, AT, True)]
            assert follower.files.whole == {AT: DATA}
            assert (leader.traffic.data_sent, len(leader.traffic.sent)) == (len(DATA), COUNT + 1)
            assert (leader.counters.snapshots_sent, follower.counters.snapshots_received) == (1, 1)
            assert leader.log.events == []
            assert_nothing_left(leader)
            assert_nothing_left(follower)

    @pytest.mark.parametrize("number", range(COUNT + 1))
    async def test_a_broken_connection_resends_only_the_lost_chunk(self, number: int) -> None:
        leader, follower = pair()
        leader.traffic.deliver = failing(leader.traffic.deliver, number)
        async with running(leader, follower):
            leader.send()
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, AT, True)]
            assert follower.files.whole == {AT: DATA}
            lost = len(leader.traffic.sent[number].data)
            assert leader.traffic.data_sent == len(DATA) + lost
            assert follower.files.calls.count("create") == 1

    @pytest.mark.parametrize("number", range(COUNT + 1))
    async def test_a_silently_lost_chunk_is_resent(self, number: int) -> None:
        """The chunk was written to a connection that was already dead. The chunks sent after it are
        resent too.
        """
        leader, follower = pair()
        leader.traffic.deliver = failing(leader.traffic.deliver, number, lost=True)
        async with running(leader, follower):
            leader.send()
            start = trio.current_time()
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, AT, True)]
            assert follower.files.whole == {AT: DATA}
            assert trio.current_time() - start < 2 * REPLY_TIMEOUT
            assert leader.traffic.data_sent <= len(DATA) + 2 * PIECE

    @pytest.mark.parametrize("number", [0, 1])
    async def test_a_lost_response_repeats_only_the_offer(self, number: int) -> None:
        leader, follower = pair()
        count = 0

        def reply(said: SnapshotReply) -> None:
            nonlocal count
            count += 1
            if count - 1 != number:
                leader.sender.replied(said)

        follower.on_reply = reply
        async with running(leader, follower):
            leader.send()
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, AT, True)]
            assert len(offers(leader)) == 2
            assert leader.traffic.data_sent == len(DATA)

    @pytest.mark.parametrize("number", range(25))
    async def test_a_snapshot_arrives_over_a_faulty_network(self, number: int) -> None:
        """Messages are lost, delayed, duplicated and reordered, and connections break."""
        chance = random.Random(number)
        leader, follower = pair()

        async def late(action: Callable[[], Awaitable[None]]) -> None:
            await trio.sleep(chance.random())
            await action()

        async def receive(piece: SnapshotPiece) -> None:
            await follower.receiver.receive(piece)

        async def deliver(piece: SnapshotPiece) -> None:
            fate = chance.random()
            await trio.sleep(chance.random() / 100)
            if fate < 0.1:
                raise TransportError("broken", 2, "the connection broke")
            for _ in range(0 if fate < 0.2 else 2 if fate < 0.3 else 1):
                if fate < 0.5:
                    wire.start_soon(late, lambda: receive(piece))
                else:
                    await receive(piece)

        async def say(said: SnapshotReply) -> None:
            leader.sender.replied(said)

        def reply(said: SnapshotReply) -> None:
            if chance.random() < 0.8:
                wire.start_soon(late, lambda: say(said))

        leader.traffic.deliver, follower.on_reply = deliver, reply
        async with running(leader, follower), trio.open_nursery() as wire:
            leader.send()
            sent = await leader.wait_sent()
            while not sent[-1].arrived:  # the sender may give up, and then the core retries
                leader.send()
                sent = await leader.wait_sent(len(sent) + 1)
            assert follower.files.whole == {AT: DATA}

    async def test_a_receiver_that_restarts_in_the_middle(self) -> None:
        leader, follower = pair()
        second = End(FOLLOWER, files=follower.files)
        second.on_reply = leader.sender.replied

        async def deliver(piece: SnapshotPiece) -> None:
            if piece.offset == 3 * PIECE and not follower.has_stopped:
                await follower.stop()
                raise TransportError("broken", 2, "the connection broke")
            await (second if follower.has_stopped else follower).receiver.receive(piece)

        leader.traffic.deliver = deliver
        async with running(leader, follower, second):
            leader.send()
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, AT, True)]
            assert second.files.whole == {AT: DATA}
            assert leader.traffic.data_sent == len(DATA) + 4 * PIECE

    async def test_two_leaders_of_different_terms(self) -> None:
        """The old leader does not know that it is deposed. The follower installs the new leader's
        snapshot, and does not mislead the old one.
        """
        old, follower = pair()
        new = End(Member(3), role=Role.LEADER)
        new.core.term = TERM + 1
        new.files.whole[NEWER] = make_file(NEWER)
        follower.files.seconds = 0.05

        async def deliver(piece: SnapshotPiece) -> None:
            await follower.receiver.receive(piece)

        def reply(said: SnapshotReply) -> None:
            (old if said.target == LEADER else new).sender.replied(said)

        new.traffic.deliver, follower.on_reply = deliver, reply
        async with running(old, new, follower):
            old.send()
            await trio.sleep(0.2)
            new.send(NEWER)
            assert await new.wait_sent() == [SnapshotSent(FOLLOWER, NEWER, True)]
            assert (await old.wait_sent())[
                0
            ].arrived  # obsolete: the core's response carries the higher term
            assert follower.files.whole == {NEWER: make_file(NEWER)}
            assert [message.term for message in follower.installs if message.at == NEWER] == [
                TERM + 1
            ]

    async def test_a_rejected_file_is_reported_on_both_sides(self) -> None:
        rotten = bytearray(DATA)
        rotten[2500] ^= 1
        leader, follower = pair(bytes(rotten))
        async with running(leader, follower):
            leader.send()
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, AT, False)]
            assert [failure.what for failure in leader.log.failures + follower.log.failures] == [
                "sending to node 2",
                "receiving from node 1",
            ]
            assert "corrupt at offset" in str(leader.log.failures[0].error)
            assert follower.files.whole == {}

    @pytest.mark.parametrize("offset", [*range(0, len(DATA), len(DATA) // 20), 9, -30, -1])
    async def test_a_corrupt_file_is_replaced_and_then_accepted(self, offset: int) -> None:
        rotten = bytearray(DATA)
        rotten[offset] ^= 1
        leader, follower = pair(bytes(rotten))
        async with running(leader, follower):
            leader.sender._taker.distrust = lambda at: leader.files.whole.update({at: DATA})
            leader.send()
            await leader.wait_sent()
            leader.send()
            await trio.sleep(E)
            assert follower.files.whole == {AT: DATA}

    @pytest.mark.parametrize("is_sound", [True, False])
    async def test_the_file_and_not_the_reason_decides_after_a_rejection(
        self, is_sound: bool
    ) -> None:
        end, replaced = leader_alone(), list[EntryId]()
        if not is_sound:
            end.files.whole[AT] = DATA[:100] + b"damage" + DATA[106:]
        end.traffic.deliver = answering(end, SnapshotAnswer.CONTINUE, SnapshotAnswer.REFUSED)
        async with running(end):
            end.sender._taker.distrust = replaced.append
            end.send()
            assert await end.wait_sent() == [SnapshotSent(FOLLOWER, AT, False)]
            assert replaced == ([] if is_sound else [AT])
            assert_nothing_left(end)

    async def test_a_full_disk_is_waited_for(self) -> None:
        leader, follower = pair()
        follower.files.errors["append"] = StorageError("full", "x", "no space")
        async with running(leader, follower):
            leader.send()
            await trio.sleep(20 * E)
            assert leader.sent == []
            follower.files.errors.clear()
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, AT, True)]

    async def test_more_streams_than_slots(self) -> None:
        leader, follower = pair()
        other = End(Member(3))
        other.traffic.streams_max = 0
        leader.traffic._places.total_tokens = 1

        async def deliver(piece: SnapshotPiece) -> None:
            assert leader.traffic.outgoing_now == 1
            await (follower if piece.target == FOLLOWER else other).receiver.receive(piece)

        leader.traffic.deliver = deliver
        other.on_reply = leader.sender.replied
        async with running(leader, follower, other):
            leader.send(target=Member(3))
            leader.send()
            # A stream that waits for a busy peer does not block other streams.
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, AT, True)]
            other.traffic.streams_max = 1
            assert (await leader.wait_sent(2))[1] == SnapshotSent(Member(3), AT, True)


class TestPatience:
    async def test_a_transfer_to_an_unresponsive_member_times_out(self) -> None:
        end = leader_alone()
        async with running(end):
            start = trio.current_time()
            end.send()
            assert await end.wait_sent() == [SnapshotSent(FOLLOWER, AT, False)]
            assert len(offers(end)) == len(end.traffic.sent) == 8
            assert 8 * REPLY_TIMEOUT <= trio.current_time() - start <= 16 * REPLY_TIMEOUT
            (failure,) = end.log.failures
            assert isinstance(failure.error, TransportError)
            assert (failure.what, failure.error.kind) == ("sending to node 2", "silent")
            assert_nothing_left(end)

    async def test_a_transfer_to_an_unreachable_peer_fails_with_the_cause(self) -> None:
        end = leader_alone()
        away = TransportError("away", 2, "nobody answers")

        async def deliver(piece: SnapshotPiece) -> None:
            await trio.lowlevel.checkpoint()
            raise away

        end.traffic.deliver = deliver
        async with running(end):
            end.send()
            assert await end.wait_sent() == [SnapshotSent(FOLLOWER, AT, False)]
            assert len(offers(end)) == 8
            assert [failure.error for failure in end.log.failures] == [away]

    @pytest.mark.parametrize("liveness", [{}, {2: 0}])
    async def test_a_transfer_to_a_node_that_is_not_live_is_not_retried(
        self, liveness: dict[int, int]
    ) -> None:
        leader, follower = pair()
        leader.traffic.deliver = failing(leader.traffic.deliver, 3)
        leader.liveness.clear()
        leader.liveness.update(liveness)
        async with running(leader, follower):
            start = trio.current_time()
            leader.send()
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, AT, False)]
            assert trio.current_time() - start < 1
            assert len(leader.traffic.sent) == 4
            # Liveness matters only after an error, because the stream itself may slow the node
            # down. The receiver keeps the chunks that have arrived.
            leader.send()
            assert (await leader.wait_sent(2))[1].arrived
            assert leader.traffic.data_sent == len(DATA) + PIECE

    async def test_a_busy_member_is_retried_longer_without_holding_a_slot_or_file(self) -> None:
        end = leader_alone()
        end.traffic.deliver = answering(end, SnapshotAnswer.BUSY)
        async with running(end):
            end.send()
            await trio.sleep(30.05)
            assert_nothing_left(end)
            assert await end.wait_sent() == [SnapshotSent(FOLLOWER, AT, False)]
            assert len(offers(end)) == 64
            assert end.traffic.busy == [2] * 64
            assert "no capacity" in str(end.log.failures[0].error)

    async def test_a_transfer_succeeds_once_the_member_is_no_longer_busy(self) -> None:
        end = leader_alone()
        end.traffic.deliver = answering(
            end, *[SnapshotAnswer.BUSY] * 40, SnapshotAnswer.CONTINUE, SnapshotAnswer.ARRIVED
        )
        async with running(end):
            end.send()
            assert await end.wait_sent() == [SnapshotSent(FOLLOWER, AT, True)]

    async def test_progress_resets_the_retry_limit(self) -> None:
        """Each working connection delivers one chunk, with seven failures in between. The total
        exceeds the limit of eight.
        """
        leader, follower = pair()
        whole, count = leader.traffic.deliver, 0

        async def deliver(piece: SnapshotPiece) -> None:
            nonlocal count
            count += 1
            if count % 9 < 7:
                raise TransportError("broken", 2, "the connection broke")
            await whole(piece)

        leader.traffic.deliver = deliver
        async with running(leader, follower):
            leader.send()
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, AT, True)]
            assert count > 40

    async def test_a_transfer_without_progress_is_abandoned(self) -> None:
        """The follower keeps requesting offset 0."""
        end = leader_alone()
        end.traffic.deliver = answering(end, SnapshotAnswer.CONTINUE)
        async with running(end):
            end.send()
            assert await end.wait_sent() == [SnapshotSent(FOLLOWER, AT, False)]
            assert end.traffic.data_sent <= 64 * len(DATA)

    async def test_a_slow_sync_does_not_abort_the_transfer(self) -> None:
        leader, follower = pair()
        follower.files.blocked["commit"] = trio.Event()
        async with running(leader, follower):
            leader.send()
            await trio.sleep(20 * REPLY_TIMEOUT)
            assert leader.sent == []
            follower.files.blocked["commit"].set()
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, AT, True)]
            assert leader.traffic.data_sent == len(DATA)

    async def test_repeated_rejections_back_off_exponentially(self) -> None:
        """Without a backoff, the core would request the same transfer again at once."""
        end = leader_alone()
        end.traffic.deliver = answering(end, SnapshotAnswer.REFUSED)
        async with running(end):
            for count, seconds in enumerate((5.0, 10.0, 20.0), start=1):
                start = trio.current_time()
                end.send()
                assert (await end.wait_sent(count))[-1] == SnapshotSent(FOLLOWER, AT, False)
                assert trio.current_time() - start == pytest.approx(seconds, abs=0.1)
            assert len(offers(end)) == 3
            assert "rejected the snapshot 100@2 of g7: no" in str(end.log.failures[0].error)
            end.traffic.deliver = answering(end, SnapshotAnswer.ARRIVED)
            end.send()
            await end.wait_sent(4)
            end.traffic.deliver = answering(end, SnapshotAnswer.REFUSED)
            start = trio.current_time()
            end.send()
            await end.wait_sent(5)
            assert trio.current_time() - start == pytest.approx(5.0, abs=0.1)


class TestAnswers:
    async def test_the_sender_rewinds_to_the_requested_offset(self) -> None:
        end = leader_alone()

        async def deliver(piece: SnapshotPiece) -> None:
            await trio.lowlevel.checkpoint()
            if not piece.data:
                end.sender.replied(answer(SnapshotAnswer.CONTINUE))
            elif piece.offset == 3 * PIECE and len(end.traffic.sent) == 5:
                end.sender.replied(answer(SnapshotAnswer.CONTINUE, 1234))
            elif piece.offset + len(piece.data) == piece.size:
                end.sender.replied(answer(SnapshotAnswer.ARRIVED))

        end.traffic.deliver = deliver
        async with running(end):
            end.send()
            assert (await end.wait_sent())[0].arrived
            assert [piece.offset for piece in end.traffic.sent[:7]] == [
                0,
                0,
                1000,
                2000,
                3000,
                1234,
                2234,
            ]

    @pytest.mark.parametrize(
        "changes",
        [
            {"source": Member(3)},
            {"source": Member(2, EntryId(1, 9))},
            {"target": Member(3)},
            {"at": NEWER},
            {"sha256": bytes(32)},
            {"offset": len(DATA) + 1},
        ],
    )
    async def test_a_mismatched_response_is_dropped(self, changes: dict[str, object]) -> None:
        end = leader_alone()
        async with running(end):
            end.send()
            await trio.testing.wait_all_tasks_blocked()
            end.sender.replied(attrs.evolve(answer(SnapshotAnswer.ARRIVED), **changes))
            await trio.testing.wait_all_tasks_blocked()
            assert end.sent == []
            end.sender.replied(answer(SnapshotAnswer.ARRIVED))
            await end.wait_sent()

    async def test_a_response_without_a_transfer_is_ignored(self) -> None:
        end = leader_alone()
        async with running(end):
            end.sender.replied(answer(SnapshotAnswer.ARRIVED))
            await trio.testing.wait_all_tasks_blocked()
            assert end.sent == []

    async def test_an_early_arrived_response_ends_the_stream(self) -> None:
        end = leader_alone()

        async def deliver(piece: SnapshotPiece) -> None:
            await trio.lowlevel.checkpoint()
            if not piece.data:
                end.sender.replied(answer(SnapshotAnswer.CONTINUE))
            elif piece.offset:
                end.sender.replied(answer(SnapshotAnswer.ARRIVED))

        end.traffic.deliver = deliver
        async with running(end):
            end.send()
            assert (await end.wait_sent())[0].arrived
            assert end.counters.snapshots_sent == 0  # the follower did not receive the whole file


class TestEnd:
    """A stream ends when it is no longer needed."""

    @pytest.mark.parametrize("why", ["follower", "term", "member"])
    @pytest.mark.parametrize("number", [0, 3])
    async def test_a_role_term_or_membership_change_ends_the_stream(
        self, why: str, number: int
    ) -> None:
        leader, follower = pair()
        whole = leader.traffic.deliver

        async def deliver(piece: SnapshotPiece) -> None:
            await whole(piece)
            if len(leader.traffic.sent) == number + 1:
                if why == "follower":
                    leader.core.role = Role.FOLLOWER
                elif why == "term":
                    leader.core.term += 1
                else:
                    leader.core.members.discard(FOLLOWER)

        leader.traffic.deliver = deliver
        async with running(leader, follower):
            leader.send()
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, AT, False)]
            assert len(leader.traffic.sent) == number + 1
            assert leader.log.events == []
            assert_nothing_left(leader)

    async def test_a_deposed_leader_cancels_its_backoff(self) -> None:
        """It may be re-elected soon, and the core starts no new stream until this one ends."""
        end = leader_alone()
        end.traffic.deliver = answering(end, SnapshotAnswer.REFUSED)
        async with running(end):
            for count in range(1, 5):
                end.send()
                await end.wait_sent(count)
            start = trio.current_time()
            end.send()
            await trio.sleep(1)
            end.core.role = Role.FOLLOWER
            assert len(await end.wait_sent(5)) == 5
            assert trio.current_time() - start < 2 * REPLY_TIMEOUT  # and not 80 s

    async def test_compaction_past_the_snapshot_ends_the_stream(self) -> None:
        leader, follower = pair()
        whole = leader.traffic.deliver

        async def deliver(piece: SnapshotPiece) -> None:
            await whole(piece)
            if len(leader.traffic.sent) == 4:
                leader.core.snapshot, leader.core.start = NEWER, EntryId(2, AT.index + 1)

        leader.traffic.deliver = deliver
        async with running(leader, follower):
            start = trio.current_time()
            leader.send()
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, AT, False)]
            assert trio.current_time() - start < 1  # the core requests a newer snapshot at once
            (failure,) = leader.log.failures
            assert isinstance(failure.error, TransportError)
            assert failure.error.kind == "overtaken"

    @pytest.mark.parametrize("phase", ["place", "open", "read", "reply", "send", "wait", "pause"])
    async def test_a_stop_in_any_phase_reports_failure_and_leaks_nothing(self, phase: str) -> None:
        end = leader_alone()
        if phase in ("open", "read"):
            end.files.blocked[phase] = trio.Event()
        elif phase == "send":
            end.traffic.deliver = _hang
        elif phase == "wait":
            end.traffic.deliver = answering(end, SnapshotAnswer.BUSY)
        elif phase == "pause":
            end.traffic.deliver = answering(end, SnapshotAnswer.REFUSED)
        async with running(end), trio.open_nursery() as nursery:
            if phase == "place":
                for _ in range(2):
                    nursery.start_soon(_hold, end)
                await trio.testing.wait_all_tasks_blocked()
            end.send()
            await trio.testing.wait_all_tasks_blocked()
            await end.stop()
            nursery.cancel_scope.cancel()
        assert end.inbox.take() == [SnapshotSent(FOLLOWER, AT, False)]


async def _hang(piece: SnapshotPiece) -> None:
    await trio.sleep_forever()


async def _hold(end: End) -> None:
    async with end.traffic.outgoing(9):
        await trio.sleep_forever()


class TestFiles:
    async def test_a_newer_snapshot_is_sent_instead(self) -> None:
        leader, follower = pair()
        leader.files.whole = {NEWER: make_file(NEWER)}
        leader.core.snapshot = NEWER
        async with running(leader, follower):
            leader.send(AT)
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, NEWER, True)]

    async def test_a_snapshot_replaced_while_opening_is_skipped(self) -> None:
        leader, follower = pair()
        leader.files.blocked["open"] = trio.Event()
        async with running(leader, follower):
            leader.send()
            await trio.testing.wait_all_tasks_blocked()
            leader.files.whole = {NEWER: make_file(NEWER)}
            leader.core.snapshot = NEWER
            leader.files.blocked["open"].set()
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, NEWER, True)]

    async def test_a_snapshot_pruned_in_flight_completes_despite_reconnects(self) -> None:
        leader, follower = pair()
        whole = failing(leader.traffic.deliver, 3, 5)

        async def deliver(piece: SnapshotPiece) -> None:
            await whole(piece)
            leader.files.whole = {NEWER: make_file(NEWER)}
            leader.core.snapshot = NEWER

        leader.traffic.deliver = deliver
        async with running(leader, follower):
            leader.send()
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, AT, True)]
            assert follower.files.whole == {AT: DATA}

    @pytest.mark.parametrize(
        ("data", "kind"),
        [
            (None, "missing"),
            (DATA[:-1], "corrupt"),
            (DATA[:10], "corrupt"),
            (b"", "corrupt"),
            (make_file(key=GroupKey(8)), "corrupt"),
            (make_file(NEWER), "corrupt"),
        ],
    )
    async def test_a_missing_or_corrupt_snapshot_is_reported_and_backs_off(
        self, data: bytes | None, kind: str
    ) -> None:
        end = leader_alone()
        end.files.whole = {} if data is None else {AT: data}
        async with running(end):
            start = trio.current_time()
            end.send()
            assert await end.wait_sent() == [SnapshotSent(FOLLOWER, AT, False)]
            assert trio.current_time() - start == pytest.approx(5.0, abs=0.1)
            (failure,) = end.log.failures
            assert isinstance(failure.error, StorageError)
            assert failure.error.kind == kind
            assert end.traffic.sent == []
            assert_nothing_left(end)

    @pytest.mark.parametrize("error", [StorageError("io", "x.snap", "broken"), RuntimeError("bug")])
    async def test_a_read_error_is_reported(self, error: Exception) -> None:
        end = leader_alone()
        end.files.errors["read"] = error
        async with running(end):
            end.send()
            assert await end.wait_sent() == [SnapshotSent(FOLLOWER, AT, False)]
            assert [failure.error for failure in end.log.failures] == [error]

    async def test_a_file_truncated_in_flight_is_corrupt(self) -> None:
        leader, follower = pair()
        whole = leader.traffic.deliver

        async def deliver(piece: SnapshotPiece) -> None:
            await whole(piece)
            if piece.offset:
                leader.files.is_cut = True

        leader.traffic.deliver = deliver
        async with running(leader, follower):
            leader.send()
            assert await leader.wait_sent() == [SnapshotSent(FOLLOWER, AT, False)]
            assert isinstance(leader.log.failures[0].error, CorruptSnapshotError)

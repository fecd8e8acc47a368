"""Receiving a snapshot from arbitrary chunks, in any order and from any sender."""

from __future__ import annotations

import errno
import random
from typing import Any

import attrs
import pytest
import trio
import trio.testing

from tests.support.group.snapshot_kit import (
    AT,
    CONFIGURATION,
    FOLLOWER,
    KEY,
    LEADER,
    PIECE,
    TERM,
    E,
    End,
    assert_nothing_left,
    cut,
    make_file,
    offer,
    running,
    sha256_of,
)
from trioraft._errors import CorruptSnapshotError, StorageError
from trioraft._types import EntryId, GroupKey, Member
from trioraft.core import InstallSnapshot
from trioraft.core._replica import TERM_GAP_MAX
from trioraft.observe import SnapshotSaved
from trioraft.wire import SnapshotPiece

DATA = make_file()
OFFER = offer(DATA)
PIECES = cut(DATA, OFFER)
NEWER = EntryId(2, 200)


async def feed(end: End, *pieces: SnapshotPiece) -> None:
    with trio.fail_after(600):
        for piece in pieces:
            await end.receiver.receive(piece)


async def settle() -> None:
    """Run all tasks until they block, without advancing the clock."""
    await trio.testing.wait_all_tasks_blocked()


class TestWhole:
    async def test_a_stream_becomes_a_file_and_one_message_for_the_core(self) -> None:
        end = End(FOLLOWER)
        async with running(end):
            await feed(end, OFFER)
            assert end.take_answers() == [("CONTINUE", 0)]
            await feed(end, *PIECES)
            await settle()
            assert end.files.whole == {AT: DATA}
            assert end.installs == [InstallSnapshot(LEADER, FOLLOWER, TERM, AT, CONFIGURATION)]
            assert end.take_answers() == [("ARRIVED", 0)]
            assert end.log.events == [SnapshotSaved(KEY.group_id, AT, len(DATA), received=True)]
            assert (end.counters.snapshots_received, end.counters.snapshot_bytes_in) == (
                1,
                len(DATA),
            )
            assert_nothing_left(end)

    async def test_the_snapshot_is_installed_only_after_its_file_is_committed(self) -> None:
        end = End(FOLLOWER)
        end.files.blocked["commit"] = trio.Event()
        async with running(end):
            await feed(end, *PIECES)
            await settle()
            assert (end.files.whole, end.installs, end.answers) == ({}, [], [])
            await feed(end, OFFER)
            # All data has arrived, but it is not durable yet.
            assert end.take_answers() == [("CONTINUE", len(DATA))]
            end.files.blocked["commit"].set()
            await settle()
            assert end.take_answers() == [("ARRIVED", 0)]

    async def test_a_lost_response_is_repeated(self) -> None:
        end = End(FOLLOWER)
        async with running(end):
            await feed(end, *PIECES)
            await settle()
            end.take_answers()
            await feed(end, PIECES[-1], OFFER)
            assert end.take_answers() == [("ARRIVED", 0), ("ARRIVED", 0)]
            assert end.files.calls.count("create") == 1

    @pytest.mark.real
    async def test_with_real_threads(self, mock_clock: trio.testing.MockClock) -> None:
        end = End(FOLLOWER)
        async with running(end):
            await feed(end, OFFER, *PIECES)
            while not end.log.events:
                await trio.lowlevel.checkpoint()
            assert end.files.whole == {AT: DATA}


class TestOrder:
    async def test_a_lost_chunk_is_requested_once_and_later_chunks_do_not_block(self) -> None:
        end = End(FOLLOWER)
        async with running(end):
            await feed(end, OFFER, PIECES[0])
            end.take_answers()
            start = trio.current_time()
            await feed(end, *PIECES[2:])
            assert trio.current_time() == start
            assert end.take_answers() == [("CONTINUE", PIECE)]
            await feed(end, *PIECES[1:])
            await settle()
            assert end.take_answers() == [("ARRIVED", 0)]

    async def test_a_second_lost_chunk_is_requested_too(self) -> None:
        end = End(FOLLOWER)
        async with running(end):
            await feed(end, OFFER, PIECES[0], PIECES[2], PIECES[1], PIECES[3])
            assert end.take_answers()[1:] == [("CONTINUE", PIECE), ("CONTINUE", 2 * PIECE)]

    async def test_duplicate_and_overlapping_chunks_are_ignored(self) -> None:
        end = End(FOLLOWER)
        other = cut(DATA, OFFER, size=700)
        async with running(end):
            await feed(
                end, PIECES[0], PIECES[0], other[0], other[1], other[2], PIECES[1], *other, *PIECES
            )
            await settle()
            assert end.files.whole == {AT: DATA}
            assert end.answers[-1] == ("ARRIVED", 0)

    async def test_out_of_order_chunks_are_not_buffered(self) -> None:
        end = End(FOLLOWER)
        async with running(end), trio.open_nursery() as nursery:
            await feed(end, OFFER)
            done = 0

            async def late() -> None:
                nonlocal done
                await feed(end, PIECES[3])
                done += 1

            for _ in range(20):
                nursery.start_soon(late)
            await settle()
            assert done == 20

    @pytest.mark.parametrize("number", range(20))
    async def test_any_order_over_several_connections(self, number: int) -> None:
        """Each connection preserves order, and lost chunks are requested again."""
        chance = random.Random(number)
        end = End(FOLLOWER)
        async with running(end):
            await feed(end, OFFER)
            with trio.fail_after(600):
                while AT not in end.files.whole:
                    end.replies.clear()
                    await feed(end, OFFER)
                    offset = end.answers[-1][1]
                    rest = [
                        piece
                        for piece in cut(DATA, OFFER, size=chance.randint(300, 1500))
                        if chance.random() < 0.9
                    ]
                    lanes: list[list[SnapshotPiece]] = [[], [], []]
                    for piece in rest:
                        if piece.offset + len(piece.data) > offset:
                            chance.choice(lanes).append(piece)
                    async with trio.open_nursery() as nursery:
                        for lane in lanes:
                            nursery.start_soon(feed, end, *lane)
                    await settle()
            assert end.files.whole == {AT: DATA}

    async def test_a_slow_disk_applies_backpressure(self) -> None:
        end = End(FOLLOWER)
        end.files.seconds = 0.1
        async with running(end):
            start = trio.current_time()
            await feed(end, *PIECES)
            assert trio.current_time() - start >= 0.1 * (len(PIECES) - 1)


class TestRefused:
    """Chunks that are rejected without being stored."""

    @pytest.mark.parametrize(
        ("changes", "reason"),
        [
            ({"target": Member(3)}, "wrong target"),
            ({"target": Member(2, EntryId(1, 5))}, "wrong target"),
            ({"source": FOLLOWER}, "wrong target"),
            ({"size": 0}, "malformed"),
            ({"size": (1 << 50) + 1}, "malformed"),
            ({"offset": len(DATA)}, "malformed"),
            ({"data": DATA + b"x"}, "malformed"),
            ({"at": EntryId(TERM + 1, 100)}, "malformed"),
            ({"at": EntryId(0, 100)}, "malformed"),
        ],
    )
    async def test_a_misaddressed_or_malformed_chunk_is_dropped(
        self, changes: dict[str, Any], reason: str
    ) -> None:
        end = End(FOLLOWER)
        async with running(end):
            await feed(end, attrs.evolve(PIECES[0], **changes))
            await settle()
            assert end.core.dropped == {reason: 1}
            assert (end.replies, end.files.calls, end.events) == ([], [], [])

    async def test_a_chunk_from_a_former_replica_is_dropped(self) -> None:
        end = End(FOLLOWER)
        end.core.members.add(Member(4, EntryId(1, 9)))
        async with running(end):
            await feed(end, attrs.evolve(OFFER, source=Member(4, EntryId(1, 8))))
            assert end.core.dropped == {"former replica": 1}

    async def test_a_snapshot_from_an_unknown_leader_is_accepted(self) -> None:
        """The entry that added the leader is in the snapshot, but not in this replica's log."""
        end, stranger = End(FOLLOWER), Member(9, EntryId(2, 90))
        async with running(end):
            await feed(end, *cut(DATA, attrs.evolve(OFFER, source=stranger)))
            await settle()
            assert [message.source for message in end.installs] == [stranger]

    @pytest.mark.parametrize(
        "changes",
        [
            {"term": TERM - 1},
            {"at": EntryId(2, 50)},
            {"at": EntryId(2, 49)},
            {"term": TERM + TERM_GAP_MAX + 1},
        ],
    )
    async def test_a_stale_or_implausible_snapshot_goes_to_the_core_and_is_not_stored(
        self, changes: dict[str, Any]
    ) -> None:
        end = End(FOLLOWER)
        end.core.commit_index = 50
        end.holds_back = True
        late = attrs.evolve(PIECES[0], **changes)
        async with running(end):
            await feed(end, late, attrs.evolve(late, data=b""), late)
            await settle()
            assert end.take_answers() == [("ARRIVED", 0)] * 3
            message = InstallSnapshot(LEADER, FOLLOWER, late.term, late.at, CONFIGURATION)
            assert end.installs == [message]  # one pending message for the core is enough
            end.receiver.stepped(end.installs[0], installed=False)
            await feed(end, late)
            await settle()
            assert end.installs == [message, message]
            assert end.files.calls == []

    async def test_an_offer_of_the_current_snapshot_does_not_delete_it(self) -> None:
        """The leader offers the snapshot that this replica already has, and that its log needs."""
        end = End(FOLLOWER)
        end.files.whole[AT] = DATA
        end.core.snapshot, end.core.commit_index = AT, AT.index
        async with running(end):
            await feed(end, OFFER, *PIECES)
            await settle()
            assert end.files.whole == {AT: DATA}
            assert "remove" not in end.files.calls

    async def test_a_stopped_group_ignores_chunks(self) -> None:
        end = End(FOLLOWER)
        async with running(end):
            await end.stop()
            await feed(end, OFFER, *PIECES)
            assert (end.replies, end.files.calls) == ([], [])


class TestOneAtATime:
    @pytest.mark.parametrize(
        "better",
        [offer(make_file(NEWER), NEWER), offer(make_file(seed=1), term=TERM + 1, source=Member(3))],
    )
    async def test_a_newer_snapshot_replaces_the_one_in_flight(self, better: SnapshotPiece) -> None:
        data = make_file(better.at, seed=1 if better.at == AT else 0)
        end = End(FOLLOWER)
        async with running(end):
            await feed(end, OFFER, *PIECES[:3])
            end.take_answers()
            await feed(end, better)
            assert end.take_answers() == [("CONTINUE", 0)]
            assert end.files.partial == set()
            assert end.traffic.incoming_now == 1
            await feed(end, OFFER)
            assert end.take_answers() == [("BUSY", 0)]
            await feed(end, *cut(data, better))
            await settle()
            assert end.files.whole == {better.at: data}

    async def test_a_new_leader_resumes_the_same_snapshot(self) -> None:
        end, later = End(FOLLOWER), Member(3)
        same = attrs.evolve(OFFER, source=later, term=TERM + 1)
        async with running(end):
            await feed(end, OFFER, *PIECES[:3])
            end.take_answers()
            await feed(end, same)
            assert end.take_answers() == [("CONTINUE", 3 * PIECE)]
            await feed(end, PIECES[3])
            assert end.take_answers() == [("BUSY", 0)]  # the previous leader's chunk
            await feed(end, *cut(DATA, same)[3:])
            await settle()
            assert [(message.source, message.term) for message in end.installs] == [
                (later, TERM + 1)
            ]

    async def test_two_leaders_of_different_terms_at_once(self) -> None:
        end, later = End(FOLLOWER), make_file(NEWER)
        old, new = PIECES, cut(later, offer(later, NEWER, term=TERM + 1, source=Member(3)))
        async with running(end):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(feed, end, *old)
                nursery.start_soon(feed, end, *new)
            await settle()
            assert end.files.whole == {NEWER: later}
            assert [message.term for message in end.installs] == [TERM + 1]

    async def test_a_higher_term_ends_the_stream_of_a_lower_one(self) -> None:
        end = End(FOLLOWER)
        async with running(end):
            await feed(end, OFFER, *PIECES[:3])
            end.core.term = TERM + 1
            end.take_answers()
            await feed(end, *PIECES[3:])
            assert set(end.take_answers()) == {("ARRIVED", 0)}
            assert end.files.whole == {}

    async def test_a_term_that_ends_while_the_file_is_synced(self) -> None:
        """The core rejects the snapshot. The file stays, because a local snapshot may be about to
        use the same name.
        """
        end = End(FOLLOWER)
        end.files.blocked["commit"] = trio.Event()
        async with running(end):
            await feed(end, *PIECES)
            await settle()
            end.core.term = TERM + 1
            end.files.blocked["commit"].set()
            await settle()
            assert len(end.installs) == 1
            assert end.core.commit_index == 0
            assert "remove" not in end.files.calls
            assert end.log.events == []

    async def test_a_file_that_came_too_late_is_left_to_the_storage(self) -> None:
        end = End(FOLLOWER)
        end.files.blocked["commit"] = trio.Event()
        async with running(end):
            await feed(end, *PIECES)
            await settle()
            end.core.commit_index, end.core.snapshot = 300, NEWER
            end.files.blocked["commit"].set()
            await settle()
            assert end.files.whole == {AT: DATA}
            end.core.commit_index = 0
            await feed(end, OFFER)
            assert end.take_answers()[-1] == ("CONTINUE", 0)  # ready for another transfer

    async def test_a_snapshot_that_is_being_committed_is_not_replaced(self) -> None:
        end = End(FOLLOWER)
        end.files.blocked["commit"] = trio.Event()
        async with running(end):
            await feed(end, *PIECES)
            await feed(end, offer(make_file(NEWER), NEWER))
            assert end.take_answers() == [("BUSY", 0)]
            end.files.blocked["commit"].set()
            await settle()
            assert end.files.whole == {AT: DATA}

    async def test_a_flood_of_offers_uses_one_slot_and_no_file(self) -> None:
        end = End(FOLLOWER)
        async with running(end):
            for index in range(100, 200):
                await feed(end, attrs.evolve(OFFER, at=EntryId(2, index)))
            assert end.traffic.incoming_now == 1
            assert end.files.calls == []

    async def test_a_flood_of_first_chunks_uses_one_file_at_a_time(self) -> None:
        end = End(FOLLOWER)
        async with running(end):
            for index in range(100, 130):
                await feed(end, attrs.evolve(PIECES[0], at=EntryId(2, index)))
                assert len(end.files.partial) <= 1


class TestPlaces:
    async def test_without_a_free_slot_the_response_is_busy(self) -> None:
        end = End(FOLLOWER)
        end.traffic.streams_max = 0
        async with running(end):
            await feed(end, OFFER, PIECES[0], PIECES[1])
            assert end.take_answers() == [("BUSY", 0)] * 3
            end.traffic.streams_max = 1
            await feed(end, OFFER)
            assert end.take_answers() == [("CONTINUE", 0)]

    async def test_a_stalled_stream_releases_its_slot_but_keeps_its_file(self) -> None:
        end = End(FOLLOWER)
        end.traffic.streams_max = 1
        async with running(end):
            await feed(end, OFFER, *PIECES[:3])
            await trio.sleep(4.9 * E)
            assert end.traffic.incoming_now == 1
            await trio.sleep(0.2 * E)
            assert end.traffic.incoming_now == 0
            assert len(end.files.partial) == 1
            end.take_answers()
            end.traffic.streams_max = 0
            await feed(end, OFFER, PIECES[3])
            assert end.take_answers() == [("BUSY", 0)] * 2
            end.traffic.streams_max = 1
            await feed(end, OFFER)
            assert end.take_answers() == [("CONTINUE", 3 * PIECE)]
            assert end.traffic.incoming_now == 1
            await trio.sleep(4.9 * E)
            assert end.traffic.incoming_now == 1  # the idle timer restarted when the sender resumed
            await feed(end, *PIECES[3:])
            await settle()
            assert end.files.whole == {AT: DATA}

    async def test_an_abandoned_stream_is_discarded(self) -> None:
        end = End(FOLLOWER)
        async with running(end):
            await feed(end, OFFER, *PIECES[:3])
            await trio.sleep(61 * E)
            assert_nothing_left(end)
            assert end.log.failures == []
            end.take_answers()
            await feed(end, PIECES[3])
            assert end.take_answers() == [("CONTINUE", 0)]

    async def test_any_offer_replaces_a_stalled_stream(self) -> None:
        end, older = End(FOLLOWER), EntryId(2, 90)
        async with running(end):
            await feed(end, OFFER, PIECES[0])
            await trio.sleep(6 * E)
            await feed(end, offer(make_file(older), older))
            assert end.answers[-1] == ("CONTINUE", 0)
            assert end.files.partial == set()

    async def test_a_restarted_receiver_requests_offset_zero(self) -> None:
        end = End(FOLLOWER)
        async with running(end):
            start = trio.current_time()
            await feed(end, *PIECES[2:])
            assert end.take_answers() == [("CONTINUE", 0)]
            assert trio.current_time() == start  # no wait for chunks that cannot be in flight
            await feed(end, *PIECES)
            await settle()
            assert end.files.whole == {AT: DATA}


class TestBadFiles:
    @pytest.mark.parametrize("offset", [0, 20, 1500, len(DATA) - 60, len(DATA) - 1])
    async def test_corruption_is_rejected_with_its_offset_and_leaves_no_file(
        self, offset: int
    ) -> None:
        end = End(FOLLOWER)
        damaged = bytearray(DATA)
        damaged[offset] ^= 1
        async with running(end):
            await feed(end, OFFER, *cut(bytes(damaged), OFFER))
            await settle()
            assert end.answers[-1][0] == "REFUSED"
            assert "corrupt at offset" in end.replies[-1].text
            assert (end.files.whole, end.installs) == ({}, [])
            assert_nothing_left(end)
            (failure,) = end.log.failures
            assert failure.what == "receiving from node 1"
            assert isinstance(failure.error, CorruptSnapshotError)
            assert "from node 1" in failure.error.path

    @pytest.mark.parametrize(
        "data",
        [
            make_file(key=GroupKey(8)),
            make_file(key=GroupKey(7, 2)),
            make_file(EntryId(2, 99)),
            make_file(EntryId(1, 100)),
        ],
    )
    async def test_a_snapshot_of_another_group_or_entry_is_rejected(self, data: bytes) -> None:
        end = End(FOLLOWER)
        async with running(end):
            await feed(end, *cut(data, offer(data)))
            await settle()
            assert end.answers == [("REFUSED", 0)]
            assert "announced the snapshot of g7 at 100@2" in end.replies[0].text
            assert (end.files.whole, end.installs) == ({}, [])
            assert_nothing_left(end)

    async def test_a_checksum_mismatch_is_rejected(self) -> None:
        end = End(FOLLOWER)
        async with running(end):
            await feed(end, *cut(DATA, attrs.evolve(OFFER, sha256=bytes(32))))
            await settle()
            assert end.answers == [("REFUSED", 0)]
            assert end.files.whole == {}

    async def test_a_rejected_snapshot_is_not_accepted_again_for_a_while(self) -> None:
        end = End(FOLLOWER)
        bad = attrs.evolve(OFFER, sha256=bytes(32))
        async with running(end):
            await feed(end, *cut(DATA, bad))
            await settle()
            text = end.replies[0].text
            end.take_answers()
            await feed(end, bad, cut(DATA, bad)[0])
            assert [reply.text for reply in end.replies] == [text, text]
            assert end.take_answers() == [("REFUSED", 0)] * 2
            await feed(end, OFFER)
            assert end.take_answers() == [("CONTINUE", 0)]  # a different snapshot is accepted
            await feed(end, *PIECES[:1])
            await trio.sleep(10 * E)
            await feed(end, bad)
            assert end.take_answers() == [("CONTINUE", 0)]


class TestTrouble:
    """Disk errors and bugs affect only the current snapshot."""

    @pytest.mark.parametrize("call", ["create", "append", "commit"])
    @pytest.mark.parametrize(
        ("error", "answer"),
        [
            (StorageError("full", "x.snap", "no space"), "BUSY"),
            (StorageError("io", "x.snap", "broken"), "REFUSED"),
            (OSError(errno.EIO, "oh"), "REFUSED"),
            (RuntimeError("bug"), "REFUSED"),
        ],
    )
    async def test_an_error_is_reported_on_both_sides_and_leaves_no_partial_file(
        self, call: str, error: Exception, answer: str
    ) -> None:
        end = End(FOLLOWER)
        end.files.errors[call] = error
        async with running(end):
            await feed(end, OFFER, *PIECES)
            await settle()
            assert (answer, 0) in end.answers
            assert [failure.error for failure in end.log.failures] == [error]
            assert (end.files.whole, end.installs) == ({}, [])
            assert_nothing_left(end)
            end.take_answers()
            await feed(end, OFFER)
            assert end.take_answers() == [(answer, 0)]
            end.files.errors.clear()
            await trio.sleep(10 * E)
            await feed(end, OFFER, *PIECES)
            await settle()
            assert end.files.whole == {AT: DATA}

    async def test_a_file_that_cannot_be_removed_stops_nothing(self) -> None:
        end = End(FOLLOWER)
        end.files.errors |= {"remove": StorageError("removed", "x", "the group was removed")}
        end.files.blocked["commit"] = trio.Event()
        async with running(end):
            await feed(end, *PIECES)
            await settle()
            end.core.commit_index, end.core.snapshot = 300, NEWER
            end.files.blocked["commit"].set()
            await settle()
            assert end.traffic.incoming_now == 0


class TestCancellation:
    @pytest.mark.parametrize("call", ["create", "append", None])
    async def test_a_stream_can_resume_after_its_connection_closes(self, call: str | None) -> None:
        """The connection closes while a chunk waits for the disk, or for an earlier chunk."""
        end = End(FOLLOWER)
        async with running(end):
            await feed(end, OFFER)
            if call is not None:
                end.files.blocked[call] = trio.Event()
            async with trio.open_nursery() as nursery:
                for piece in PIECES[:3] if call is not None else PIECES[1:3]:
                    nursery.start_soon(feed, end, piece)
                await settle()
                nursery.cancel_scope.cancel()
            if call is not None:
                end.files.blocked[call].set()
            end.take_answers()
            await settle()
            await feed(end, OFFER)
            ((answer, offset),) = end.take_answers()
            assert answer == "CONTINUE"
            assert offset == (PIECE if call is not None else 0)
            await feed(end, *PIECES[offset // PIECE :])
            await settle()
            assert end.files.whole == {AT: DATA}

    @pytest.mark.parametrize("call", ["create", "append", "commit", "discard", None])
    async def test_stopping_a_group_leaks_no_file_slot_or_task(self, call: str | None) -> None:
        end = End(FOLLOWER)
        if call not in (None, "discard"):
            end.files.blocked[call or ""] = trio.Event()
        async with running(end), trio.open_nursery() as nursery:
            nursery.start_soon(
                feed, end, OFFER, *PIECES[: 3 if call in (None, "discard") else len(PIECES)]
            )
            await settle()
            if call == "discard":
                end.files.seconds = 1.0
            await end.stop()
            assert_nothing_left(end)
            assert end.files.whole == {}

    async def test_a_group_that_stops_while_connections_wait(self) -> None:
        end = End(FOLLOWER)
        async with running(end), trio.open_nursery() as nursery:
            await feed(end, OFFER)
            for piece in PIECES[1:]:
                nursery.start_soon(feed, end, piece)
            await settle()
            await end.stop()
            await settle()
            assert not nursery.child_tasks

    async def test_a_group_that_stops_before_the_stream_has_its_task(self) -> None:
        end = End(FOLLOWER)
        async with running(end), trio.open_nursery() as nursery:
            begun = list[Any]()
            end.start_soon = lambda *work, name="": begun.extend(work)  # type: ignore[method-assign]  # later
            nursery.start_soon(feed, end, PIECES[0])
            await settle()
            assert end.traffic.incoming_now == 1
            end.receiver.close()
            async with trio.open_nursery() as stopped:
                stopped.cancel_scope.cancel()
                stopped.start_soon(*begun)
            await settle()
            assert not nursery.child_tasks
            assert_nothing_left(end)

    async def test_a_group_that_stops_before_the_core_has_seen_the_snapshot(self) -> None:
        end = End(FOLLOWER)
        end.holds_back = True
        async with running(end):
            await feed(end, *PIECES)
            await settle()
            assert AT in end.files.whole
            await end.stop()
            assert end.files.whole == {}

    async def test_a_group_that_fails_ends_its_stream_although_nothing_is_cancelled(self) -> None:
        end = End(FOLLOWER)
        end.holds_back = True
        async with running(end):
            await feed(end, *PIECES)
            await settle()
            end.receiver.close()
            await settle()
            assert_nothing_left(end)

    async def test_an_installed_snapshot_survives_a_stop(self) -> None:
        end = End(FOLLOWER)
        async with running(end):
            await feed(end, *PIECES)
            await settle()
        assert end.files.whole == {AT: DATA}


def test_the_checksum_depends_on_the_content() -> None:
    assert sha256_of(DATA) != sha256_of(make_file(seed=1))

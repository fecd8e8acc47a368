from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import chain
from typing import Any

import pytest
import trio
import trio.testing

from tests.support.transport.kit import append, pulse
from trioraft._types import GroupKey
from trioraft.observe import Repeats
from trioraft.transport._outbox import Outbox, Overflow, SendRound
from trioraft.wire import MESSAGES_START, Envelope, Forward, decode_messages, encode_message

SIZE = sum(map(len, encode_message(append(1, 2, size=100), 1, 2)))


def decoded(messages: list[tuple[bytes, bytes]]) -> list[Envelope]:
    body = b"".join((MESSAGES_START, *chain.from_iterable(messages)))
    return decode_messages(body, 1, 2, payload_bytes_max=1 << 20).envelopes


class Box:
    def __init__(
        self,
        overflow: Overflow = Overflow.DROP_NEWEST,
        *,
        messages_max: int = 1000,
        bytes_max: int = 10 * SIZE,
        is_open: bool = True,
    ) -> None:
        self.incidents = 0
        self.round = SendRound()
        self.box = Outbox(
            2,
            overflow,
            bytes_max=bytes_max,
            messages_max=messages_max,
            frame_bytes_max=20 * SIZE,
            on_incident=self.note,
            send_round=self.round,
            repeats=Repeats(lambda: 0.0),
        )
        if is_open:
            self.box.open(1)

    def note(self) -> None:
        self.incidents += 1

    def put(self, *groups: int) -> None:
        self.box.put([append(1, 2, group=group, size=100) for group in groups])

    def take(self, bytes_max: int = 1 << 30) -> list[int]:
        return [envelope.group.group_id for envelope in decoded(self.box.take(bytes_max))]


def test_queued_messages_form_one_batch_in_order() -> None:
    box = Box()
    box.put(1, 2)
    box.put(3)
    assert box.box.size == 3 * SIZE
    assert box.take() == [1, 2, 3]
    assert (box.box.size, box.box.count, box.take()) == (0, 0, [])


def test_batch_ends_before_its_limit() -> None:
    box = Box()
    box.put(1, 2, 3, 4, 5)
    assert box.take(2 * SIZE) == [1, 2]
    assert box.take(3 * SIZE - 1) == [3, 4]
    assert box.take(1) == [5], "one message above the limit still goes, alone"


@pytest.mark.parametrize("limit", [{"messages_max": 3}, {"bytes_max": 3 * SIZE}])
def test_append_queue_drops_the_newest(limit: dict[str, Any]) -> None:
    box = Box(**limit)
    box.put(1, 2, 3, 4, 5)
    assert (box.take(), box.box.dropped, box.incidents) == ([1, 2, 3], 2, 1)


@pytest.mark.parametrize("limit", [{"messages_max": 3}, {"bytes_max": 3 * SIZE}])
def test_control_queue_drops_the_oldest(limit: dict[str, Any]) -> None:
    box = Box(Overflow.DROP_OLDEST, **limit)
    box.put(1, 2, 3, 4, 5)
    assert (box.take(), box.box.dropped, box.incidents) == ([3, 4, 5], 2, 1)
    assert box.box.size == 0


def test_control_queue_drops_from_the_flooding_group_only() -> None:
    box = Box(Overflow.DROP_OLDEST, messages_max=12, bytes_max=1000 * SIZE)
    box.put(*[1] * 10, 2, 3)
    taken = box.take(2 * SIZE)
    box.put(*[1] * 4)
    taken += box.take()
    assert (sorted(taken), box.box.dropped) == ([1] * 12 + [2, 3], 2)


def test_MG_17_a_group_with_many_messages_delays_another_by_one_of_them() -> None:
    box = Box(bytes_max=1000 * SIZE)
    box.put(*[1] * 100)
    assert box.take(4 * SIZE) == [1] * 4
    box.put(2, 3, 3)
    assert box.take(4 * SIZE) == [1, 2, 3, 1]
    assert box.take(4 * SIZE) == [3, 1, 1, 1]
    assert (box.box.count, box.box.size) == (91, 91 * SIZE)


def test_MG_17_a_small_message_behind_ten_huge_ones_waits_for_one_of_them() -> None:
    box = Box(bytes_max=1000 * SIZE)
    huge = [append(1, 2, group=1, size=8 * SIZE) for _ in range(10)]
    box.box.put(huge)
    assert decoded(box.box.take(SIZE)) == huge[:1]
    box.put(2)
    assert box.take(2 * SIZE) == [1]
    assert box.take(2 * SIZE) == [2]
    assert [box.take(2 * SIZE) for _ in range(9)] == [[1]] * 8 + [[]]


@pytest.mark.parametrize("seed", range(10))
def test_messages_of_a_group_keep_their_order_whatever_the_load(seed: int) -> None:
    rng = random.Random(seed)
    box = Box(bytes_max=100_000 * SIZE, messages_max=100_000)
    put: dict[int, list[Envelope]] = {}
    got: dict[int, list[Envelope]] = {}
    for number in range(1, 201):
        for index in range(8 * number, 8 * number + rng.randrange(8)):
            size = rng.choice([0, 100, 1000])
            envelope = append(1, 2, group=rng.randrange(4), size=size, index=index)
            put.setdefault(envelope.group.group_id, []).append(envelope)
            box.box.put([envelope])
        for envelope in decoded(box.box.take(rng.choice([1, 5 * SIZE, 50 * SIZE]))):
            got.setdefault(envelope.group.group_id, []).append(envelope)
    while taken := box.box.take(20 * SIZE):
        for envelope in decoded(taken):
            got.setdefault(envelope.group.group_id, []).append(envelope)
    assert got == put
    assert (box.box.count, box.box.size) == (0, 0)


def test_backlog_counts_against_the_limits_and_is_lost_with_the_connection() -> None:
    box = Box(messages_max=4)
    box.put(1, 1, 1, 2)
    assert box.take(SIZE) == [1]
    box.put(2, 3)
    assert (box.box.dropped, box.box.count) == (1, 4)
    box.box.shut()
    assert (box.box.dropped, box.box.count, box.box.size) == (5, 0, 0)
    box.box.open(1)
    assert box.take() == []


def test_message_above_the_queue_limit_goes_alone_but_not_above_the_frame_limit() -> None:
    box = Box()
    box.box.put([append(1, 2, size=15 * SIZE), append(1, 2)])
    assert len(box.box.take(1)) == 1
    box.box.put([Envelope(GroupKey(7), Forward(1, 1, bytes(25 * SIZE)))])
    assert (box.box.take(1), box.box.dropped) == ([], 2)
    # Log entries are exempt, because a follower has no other way to get them.
    box.box.put([append(1, 2, size=25 * SIZE)])
    assert (len(box.box.take(1)), box.box.dropped) == (1, 2)


def test_closed_outbox_keeps_only_the_newest_heartbeat() -> None:
    box = Box(is_open=False)
    box.put(1, 2)
    box.box.put_pulse(pulse(1))
    box.box.put_pulse(pulse(2))
    assert (box.box.dropped, box.box.replaced_pulses, box.incidents) == (2, 1, 1)
    box.box.open(1)
    assert (box.box.take_pulse(), box.box.take_pulse()) == (pulse(2), None)


def test_overflow_is_reported_once_until_the_queue_is_half_empty() -> None:
    box = Box(messages_max=4)
    box.put(1, 2, 3, 4, 5)
    box.put(6)
    assert box.incidents == 1
    box.take(SIZE)
    box.put(7, 8)
    assert box.incidents == 1, "three of four still waited"
    box.take(2 * SIZE)
    box.put(9, 10, 11)
    assert box.incidents == 2


def test_closing_is_reported_even_with_an_empty_queue() -> None:
    box = Box()
    box.put(1)
    box.box.shut()
    assert (box.incidents, box.box.dropped, box.box.size) == (1, 1, 0)
    box.put(2)
    box.box.shut()
    assert box.incidents == 1
    box.box.open(1)
    box.box.shut()
    assert box.incidents == 2


def test_has_room_only_if_open_and_not_full() -> None:
    box = Box(messages_max=1, is_open=False)
    seen = [box.box.has_room]
    box.box.open(1)
    seen.append(box.box.has_room)
    box.put(1)
    seen.append(box.box.has_room)
    assert seen == [False, True, False]


@asynccontextmanager
async def waiting_sender(box: Box) -> AsyncIterator[list[list[int]]]:
    """Run a sender task that is blocked on the channel. Yield the frames that it builds."""
    frames: list[list[int]] = []

    async def send() -> None:
        with suppress(trio.EndOfChannel):
            while True:
                await box.box.wait()
                frames.append(box.take())

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send)
            await trio.testing.wait_all_tasks_blocked()
            yield frames
            await trio.testing.wait_all_tasks_blocked()
            box.box.shut()  # closing the channel ends the task


async def test_sender_merges_the_waiting_batches_into_one_frame() -> None:
    box = Box()
    async with waiting_sender(box) as frames:
        box.put(1, 2)
        box.put(3)
        box.put(4)
    assert frames == [[1, 2, 3, 4]]


async def test_heartbeat_wakes_the_sender_once() -> None:
    box = Box()
    async with waiting_sender(box) as frames:
        for sequence in range(1, 2000):
            box.box.put_pulse(pulse(sequence))
    assert frames == [[]]


async def test_batch_that_woke_the_sender_is_still_the_first_to_be_dropped() -> None:
    box = Box(Overflow.DROP_OLDEST, messages_max=3)
    async with waiting_sender(box) as frames:
        for group in range(1, 6):
            box.put(group)
    assert (frames, box.box.dropped) == ([[3, 4, 5]], 2)


async def test_direct_write_does_not_overtake_or_repeat_batches_in_the_channel() -> None:
    box = Box()
    async with waiting_sender(box) as frames:
        box.put(1)
        box.put(2)
        box.round.is_active = True
        box.put(3)
        assert box.take() == [1, 2, 3]
        box.round.end(at_once=False)
    assert frames == [[]]


async def test_batch_that_woke_the_sender_is_lost_with_the_connection() -> None:
    box = Box()
    async with waiting_sender(box) as frames:
        box.put(1)
        box.box.shut()
    assert (frames, box.box.dropped, box.box.count) == ([[]], 1, 0)


def test_a_round_is_one_channel_item() -> None:
    box = Box()
    box.round.is_active = True
    for group in range(1, 6):
        box.put(group)
    box.round.end(at_once=False)
    assert box.box._send.statistics().current_buffer_used == 1
    assert box.take() == [1, 2, 3, 4, 5]

"""Splitting a byte stream into frames, and rejecting invalid ones."""

from __future__ import annotations

import itertools
import struct
import tracemalloc

import pytest
from hypothesis import strategies as st

from tests.support.properties import for_all
from tests.support.wire_samples import (
    GROUP,
    HELLO,
    MESSAGES,
    PAYLOAD_MAX,
    PULSE,
    SOURCE,
    TARGET,
    encode_messages,
)
from trioraft._errors import WireError
from trioraft.wire import (
    FRAME_HEADER_SIZE,
    PING,
    PONG,
    BodyKind,
    Envelope,
    FrameReader,
    body_kind,
    decode_messages,
    encode_frame,
    encode_hello,
    encode_pulse,
)

LIMIT = 1 << 16


def read_all(data: bytes, limit: int = LIMIT) -> list[bytes]:
    """Return the frame bodies up to the end of the data or the first error."""
    reader = FrameReader(limit)
    reader.feed(data)
    bodies = []
    try:
        while (body := reader.next_frame()) is not None:
            bodies.append(body)
    except WireError:
        pass
    return bodies


def test_golden_bytes() -> None:
    assert encode_frame([b"ab", b"c"]).hex(" ") == "03 00 00 00 c2 41 24 35 61 62 63"
    assert encode_frame([b"abc"]) == encode_frame([b"ab", b"c"])
    assert encode_frame([b"abc" * 30_000]) == encode_frame([b"abc", b"abc" * 29_999])
    assert read_all(encode_frame([b"abc" * 30_000]), 1 << 20) == [b"abc" * 30_000]
    assert PING.hex(" ") == "01 00 00 00 37 be 0b 4b 03"
    assert PONG.hex(" ") == "01 00 00 00 94 2b 6f d5 04"
    assert FRAME_HEADER_SIZE == 8


@for_all(
    st.lists(st.binary(min_size=1, max_size=40), max_size=6),
    st.lists(st.integers(0, 300), max_size=12),
)
def test_any_chunking_of_the_stream_gives_the_same_bodies(
    bodies: list[bytes], cuts: list[int]
) -> None:
    stream = b"".join(encode_frame([body]) for body in bodies)
    reader = FrameReader(LIMIT)
    found = []
    edges = [0, *sorted(min(cut, len(stream)) for cut in cuts), len(stream)]
    for start, end in itertools.pairwise(edges):
        reader.feed(memoryview(stream)[start:end])
        while (body := reader.next_frame()) is not None:
            assert type(body) is bytes
            found.append(body)
    assert found == bodies
    assert reader.buffered == 0


def test_a_partial_frame_is_buffered_and_not_delivered() -> None:
    frame = encode_frame([b"body"])
    for size in range(1, len(frame)):
        reader = FrameReader(LIMIT)
        reader.feed(frame[:size])
        assert reader.next_frame() is None
        assert reader.buffered == size


@pytest.mark.parametrize("length", [0, 101, 2**31, 2**32 - 1], ids=str)
def test_an_invalid_length_is_rejected_before_the_body_arrives(
    length: int,
) -> None:
    reader = FrameReader(100)
    reader.feed(struct.pack("<II", length, 0))
    tracemalloc.start()
    with pytest.raises(WireError, match=f"frame of {length} bytes"):
        reader.next_frame()
    assert tracemalloc.get_traced_memory()[1] < 100_000
    tracemalloc.stop()


def test_zeros_are_not_a_frame() -> None:
    assert read_all(bytes(64)) == []


def test_a_body_at_the_limit_is_accepted_and_the_limit_can_be_raised_between_frames() -> None:
    reader = FrameReader(4)
    reader.feed(encode_frame([b"1234"]) + encode_frame([b"12345"]))
    assert reader.next_frame() == b"1234"
    reader.frame_bytes_max = 5
    assert reader.next_frame() == b"12345"


def test_after_an_error_the_reader_stays_broken_and_keeps_nothing() -> None:
    damaged = bytearray(encode_frame([b"body"]))
    damaged[-1] ^= 1
    reader = FrameReader(LIMIT)
    reader.feed(damaged + encode_frame([b"good"]))
    for _ in range(2):
        with pytest.raises(WireError, match="checksum"):
            reader.next_frame()
        reader.feed(encode_frame([b"good"]))
        assert reader.buffered == 0


SAMPLES = {
    "messages": encode_frame(
        [
            encode_messages(
                [Envelope(GROUP, message) for message in MESSAGES.values()], SOURCE, TARGET
            )
        ]
    ),
    "pulse": encode_frame([encode_pulse(PULSE)]),
    "hello": encode_frame([encode_hello(HELLO)]),
    "ping": PING,
}


@pytest.mark.parametrize("name", SAMPLES)
def test_TP_6_with_any_bit_flipped_nothing_of_the_frame_is_delivered(name: str) -> None:
    frame = SAMPLES[name]
    assert len(read_all(frame)) == 1
    for bit in range(len(frame) * 8):
        damaged = bytearray(frame)
        damaged[bit // 8] ^= 1 << bit % 8
        assert read_all(bytes(damaged) + encode_frame([b"what follows"])) == []


@for_all(st.sampled_from(sorted(SAMPLES)), st.integers(0, 2**16), st.binary(min_size=1, max_size=8))
def test_TP_6_burst_corruption_delivers_only_intact_frames(
    name: str, where: int, damage: bytes
) -> None:
    frame = SAMPLES[name]
    at = where % len(frame)
    damaged = frame[:at] + damage + frame[at + len(damage) :]
    assert read_all(damaged) == ([frame[FRAME_HEADER_SIZE:]] if damaged.startswith(frame) else [])


@for_all(st.binary(max_size=100))
def test_random_bytes_deliver_nothing_that_was_not_framed(data: bytes) -> None:
    assert (
        b"".join(encode_frame([body]) for body in read_all(data))
        == data[: sum(8 + len(body) for body in read_all(data))]
    )


def test_body_kinds() -> None:
    assert body_kind(PING[FRAME_HEADER_SIZE:]) is BodyKind.PING
    assert body_kind(PONG[FRAME_HEADER_SIZE:]) is BodyKind.PONG
    assert body_kind(encode_pulse(PULSE)) is BodyKind.PULSE
    assert body_kind(encode_messages([], SOURCE, TARGET)) is BodyKind.MESSAGES
    assert decode_messages(
        encode_messages([], SOURCE, TARGET), SOURCE, TARGET, payload_bytes_max=PAYLOAD_MAX
    ) == ([], 0)


@pytest.mark.parametrize(
    "body",
    [b"", b"\x00", bytes([max(BodyKind) + 1]), b"trioraft", b"\x03\x00", b"\x04\x04"],
    ids=repr,
)
def test_TP_15_a_body_of_an_unknown_kind_is_rejected(body: bytes) -> None:
    with pytest.raises(WireError):
        body_kind(body)

"""Serializable values round-trip, and all others are rejected."""

from __future__ import annotations

import datetime as dt
import decimal
import enum
import math
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import cbor2
import pytest
from hypothesis import strategies as st

from tests.support.properties import for_all
from tests.support.wire_samples import values
from trioraft._errors import WireError
from trioraft.wire import VALUE_DEPTH_MAX, decode_value, encode_value
from trioraft.wire._value import _check, decode_strict


@for_all(values)
def test_round_trip(value: Any) -> None:
    assert decode_value(encode_value(value)) == value


@pytest.mark.parametrize(
    "value, encoded",
    [
        (None, "f6"),
        (True, "f5"),
        (0, "00"),
        (-(2**64), "3bffffffffffffffff"),
        (2**64 - 1, "1bffffffffffffffff"),
        (1.5, "fb3ff8000000000000"),
        ("x", "6178"),
        (b"x", "4178"),
        ([1, [2]], "82018102"),
        ({"a": 1, 2: b""}, "a26161010240"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_golden_bytes(value: Any, encoded: str) -> None:
    assert encode_value(value).hex() == encoded
    assert decode_value(memoryview(bytes.fromhex(encoded))) == value


def test_tuples_come_back_as_lists_and_nan_as_nan() -> None:
    assert decode_value(encode_value((1, (2,)))) == [1, [2]]
    assert math.isnan(decode_value(encode_value(math.nan)))


class Colour(enum.IntEnum):
    RED = 1


@pytest.mark.parametrize(
    "value, name",
    [
        (2**64, "int of more than 64 bits"),
        (-(2**64) - 1, "int of more than 64 bits"),
        ({1, 2}, "set"),
        (dt.date(2020, 1, 1), "datetime.date"),
        (decimal.Decimal(1), "decimal.Decimal"),
        (1j, "complex"),
        (object(), "object"),
        (bytearray(b"x"), "bytearray"),
        (Colour.RED, "Colour"),
        (re.compile("x"), "re.Pattern"),
        (cbor2.undefined, "undefined"),
        ("\ud800", "str"),
        (range(3), "range"),
        ({(1, 2): 3}, "key"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_unsupported_types_are_rejected_by_name_at_any_depth(value: Any, name: str) -> None:
    for wrapped in (value, [0, value], {"a": {"b": value}}):
        with pytest.raises(
            WireError, match=re.escape(name) if name != "undefined" else "(?i)undefined"
        ):
            encode_value(wrapped)


def nested(depth: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(depth - 1):
        value = [value]
    return value


def test_the_deepest_value_that_can_be_encoded_can_be_decoded() -> None:
    assert decode_value(encode_value(nested(VALUE_DEPTH_MAX))) == nested(VALUE_DEPTH_MAX)


@pytest.mark.parametrize("depth", [VALUE_DEPTH_MAX + 1, 200_000])
def test_deeper_values_are_rejected_before_they_overflow_the_stack(depth: int) -> None:
    with pytest.raises(WireError, match="deep"):
        encode_value(nested(depth))
    with pytest.raises(WireError, match=r"deep|depth"):
        decode_value(b"\x81" * (depth - 1) + b"\x80")


def test_a_cycle_is_rejected() -> None:
    cycle: list[Any] = []
    cycle.append(cycle)
    with pytest.raises(WireError):
        encode_value(cycle)


@pytest.mark.parametrize(
    "encoded, why",
    [
        ("", "nothing"),
        ("0100", "trailing byte"),
        ("f6f6", "trailing item"),
        ("9f01ff", "indefinite array"),
        ("5f4101ff", "indefinite bytes"),
        ("bf0102ff", "indefinite map"),
        ("a201000100", "a key twice"),
        ("a20100f500", "1 and true are one key"),
        ("c1187b", "tag 1: time"),
        ("c24101", "tag 2: big number"),
        ("c34101", "tag 3: big negative number"),
        ("c482000a", "tag 4: decimal"),
        ("d81c80", "tag 28: shared"),
        ("d81d00", "tag 29: reference"),
        ("d82361ff", "tag 35 over broken text"),
        ("d823622861", "tag 35: regular expression"),
        ("d9010280", "tag 258: set"),
        ("d9d9f701", "tag 55799: self-described"),
        ("d903e801", "an unknown tag"),
        ("8201c24101", "a tag inside"),
        ("f7", "undefined"),
        ("e0", "simple value 0"),
        ("f8ff", "simple value 255"),
        ("81f7", "undefined inside"),
        ("a18000", "a list as a key"),
        ("a1a000", "a map as a key"),
        ("61ff", "broken UTF-8"),
        ("1c", "reserved length"),
        ("ff", "break alone"),
        ("82", "ends inside"),
        ("5bffffffffffffffff00", "2**64 bytes declared"),
        ("5b0000010000000000", "2**40 bytes declared"),
        ("7b0000010000000000", "2**40 bytes of text declared"),
        ("9b0000000100000000", "2**32 elements declared"),
        ("bb0000000100000000", "2**32 pairs declared"),
    ],
    ids=lambda text: text if " " in text or text in ("nothing", "undefined") else None,
)
def test_input_that_is_not_exactly_one_strict_value_is_rejected(encoded: str, why: str) -> None:
    with pytest.raises(WireError):
        decode_value(bytes.fromhex(encoded))


def decode_slowly(data: bytes) -> Any:
    """Like `decode_value`, but without its fast path."""
    value = decode_strict(data, depth_max=VALUE_DEPTH_MAX)
    _check(value, VALUE_DEPTH_MAX)
    return value


def outcome(decode: Callable[[bytes], Any], data: bytes) -> str:
    try:
        return repr(decode(data))
    except WireError as error:
        return f"refused: {error}"


@for_all(
    st.binary(max_size=300) | st.text(max_size=100),
    st.sampled_from([0, 1, 2, 4, 8]),
    st.lists(st.tuples(st.integers(0, 12), st.integers(0, 255)), max_size=2),
    st.integers(-4, 1),
)
def test_the_string_fast_path_matches_the_full_decoder(
    value: bytes | str, length_bytes: int, damage: list[tuple[int, int]], more: int
) -> None:
    """This includes non-minimal length encodings, and corrupt, missing or extra bytes."""
    data = bytearray(encode_value(value))
    content = value if isinstance(value, bytes) else value.encode()
    if length_bytes and len(content) < 256**length_bytes:
        head = (data[0] & 0xE0) + 23 + length_bytes.bit_length()
        data = bytearray((head, *len(content).to_bytes(length_bytes, "big"), *content))
    assert decode_value(data) == value
    for place, byte in damage:
        data[place % len(data)] = byte
    wrong = bytes(data[:more]) if more < 0 else bytes(data) + bytes(more)
    assert outcome(decode_value, wrong) == outcome(decode_slowly, wrong)


def test_a_decoding_error_does_not_affect_later_calls() -> None:
    for _ in range(3):
        for bad in ("82", "0100", "c24101", "a201000100", "81" * 70):
            with pytest.raises(WireError):
                decode_value(bytes.fromhex(bad))
            assert decode_value(encode_value([1, {"a": [b"x"]}])) == [1, {"a": [b"x"]}]


@pytest.mark.real
def test_threads_decode_at_the_same_time() -> None:
    def decode(number: int) -> bool:
        value = [number, {str(number): [number] * 50}]
        encoded = encode_value(value)
        return all(decode_value(encoded) == value for _ in range(300))

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(decode, range(16)))


def test_errors_do_not_show_what_was_in_the_value() -> None:
    with pytest.raises(WireError) as caught:
        decode_value(b"\xa2\x66secret\x00\x66secret\x00")
    assert "secret" not in str(caught.value)
    assert caught.value.__cause__ is None
    assert caught.value.__suppress_context__


@for_all(st.binary(max_size=64))
def test_random_bytes_give_a_value_or_a_wire_error(data: bytes) -> None:
    try:
        value = decode_value(data)
    except WireError:
        return
    encode_value(value)


@pytest.mark.parametrize("edge", [0, 24, 2**8, 2**16, 2**32, 2**63])
def test_the_fast_paths_for_integers_agree_with_cbor2(edge: int) -> None:
    for number in (edge - 1, edge, edge + 1):
        data = cbor2.dumps(number)
        assert encode_value(number) == data
        assert decode_value(data) == number
        for damaged in (data[:-1], data + b"\0"):
            with pytest.raises(WireError):
                decode_value(damaged)

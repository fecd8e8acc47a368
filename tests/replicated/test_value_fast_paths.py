"""The fast paths for values, snapshot records and digests agree with plain implementations."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from hashlib import blake2b
from typing import Any

import cbor2
import pytest
from hypothesis import given, settings, strategies as st

from trioraft import Replicated, WireError
from trioraft.group.snapshots._restoring import PrefixedView, records_for_file
from trioraft.replicated import STORED_DEPTH_MAX, SortedDict, logical_size, pack, unpack, weigh
from trioraft.replicated._state import digest_attributes, from_records, to_records
from trioraft.replicated.values._columns import _ENCODED_MARKER, _MARKER, encode_items, unpack_items
from trioraft.wire import VALUE_DEPTH_MAX, EncodedRecord, decode_value, encode_value

FEW = settings(max_examples=60, deadline=None)

KINDS = [
    st.none(),
    st.booleans(),
    st.integers(-(2**64), 2**64 - 1),
    st.floats(),
    st.text(max_size=30),
    st.binary(max_size=30),
]
SCALARS = st.one_of(KINDS)
VALUES = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.lists(inner, max_size=3).map(tuple)
        | st.lists(inner, max_size=2).map(lambda items: items * 12)
        | st.dictionaries(SCALARS, inner, max_size=3)
        | st.lists(inner, max_size=2).map(lambda items: SortedDict(enumerate(items)))
    ),
    max_leaves=5,
)
# Each shape is a strategy for values that look alike, as those of a collection do.
SHAPES = st.recursive(
    st.sampled_from([*KINDS, SCALARS, VALUES]),
    lambda inner: st.builds(
        lambda parts, make: st.tuples(*parts).map(make),
        st.lists(inner, max_size=3),
        st.sampled_from([tuple, list, lambda row: dict(enumerate(row))]),
    ),
    max_leaves=5,
)
ROWS = SHAPES.flatmap(lambda shape: st.lists(shape, min_size=1, max_size=3))


def plain_pack(value: Any) -> Any:
    if type(value) is dict:
        return {key: plain_pack(item) for key, item in value.items()}
    if type(value) in (list, tuple, SortedDict):
        return [[list, tuple, SortedDict].index(type(value)), *map(plain_pack, parts_of(value))]
    return value


def parts_of(value: Any) -> list[Any]:
    if type(value) in (dict, SortedDict):
        return [part for pair in value.items() for part in pair]
    return list(value) if type(value) in (list, tuple) else []


def plain_weight(value: Any, is_deep: bool) -> int:
    if type(value) in (str, bytes):
        return 3 + len(value)
    if type(value) in (list, tuple, dict) or (is_deep and type(value) is SortedDict):
        return 3 + sum(plain_weight(part, is_deep) for part in parts_of(value))
    return 9


def plain_size(value: Any) -> int:
    if type(value) in (str, bytes):
        return 9 + len(value.encode() if type(value) is str else value)
    return 9 + sum(map(plain_size, parts_of(value)))


def exact(value: Any) -> bytes:
    """Return bytes that tell apart what `==` does not, such as 1, 1.0 and True."""
    return cbor2.dumps(plain_pack(value))


def nested(depth: int, make: Callable[[Any], Any] = lambda value: [value]) -> Any:
    value = None
    for _ in range(depth):
        value = make(value)
    return value


@FEW
@given(VALUES)
def test_walks_match_plain_ones(value: Any) -> None:
    data = encode_value(pack(value, ""))
    assert data == exact(value) == exact(unpack(decode_value(data)))
    assert logical_size(value) == plain_size(value)
    assert weigh(value) == plain_weight(value, False)
    assert weigh(value, True) == plain_weight(value, True)


@pytest.mark.parametrize("length", [1, 40])
@pytest.mark.parametrize("bad", [2**64, -(2**64) - 1, {1}])
def test_walks_reject_a_bad_item_anywhere(length: int, bad: Any) -> None:
    row = [1] * length + [bad]
    for value in (row, [row], [[row]], dict(enumerate(row)), [dict(enumerate(row))]):
        with pytest.raises(WireError, match="here: must be None"):
            pack(value, "here")
        with pytest.raises(WireError, match="not encodable"):
            encode_value(value)


@pytest.mark.parametrize("outer", [lambda value: [value], lambda value: {0: value}])
def test_the_depth_limit_of_encoding_is_exact(outer: Callable[[Any], Any]) -> None:
    value = outer(nested(VALUE_DEPTH_MAX - 1))
    assert decode_value(encode_value(value)) == value
    with pytest.raises(WireError, match="nested"):
        encode_value([value])


@FEW
@given(st.lists(st.tuples(VALUES, st.sampled_from([-1, 0, 1])), max_size=4))
def test_a_decoder_remembers_nothing_of_earlier_input(inputs: list[tuple[Any, int]]) -> None:
    for value, extra in inputs:
        data = exact([value])
        if extra:
            with pytest.raises(WireError):
                decode_value((data + b"\0")[: len(data) + extra])
        else:
            assert cbor2.dumps(decode_value(data)) == data


@FEW
@given(st.lists(st.tuples(st.sampled_from(["set", "del", "popitem", "copy"]), st.integers(0, 9))))
def test_sorted_dict_counts_its_bytes_and_spares_its_copies(steps: list[tuple[str, int]]) -> None:
    ours, plain = SortedDict[int, str](), dict[int, str]()
    ours._logical_bytes()
    copy, copied = ours.copy(), plain.copy()
    for step, key in steps:
        if step == "set":
            ours[key] = plain[key] = "x" * key
        elif step == "del":
            assert ours.pop(key, None) == plain.pop(key, None)
        elif step == "copy":
            copy, copied = ours.copy(), plain.copy()
        elif plain:
            assert ours.popitem() == (min(plain), plain.pop(min(plain)))
        else:
            with pytest.raises(KeyError):
                ours.popitem()
        assert ours.get(key, "none") == plain.get(key, "none")
        assert ours._logical_bytes() == plain_size(plain) - 9
        assert (dict(ours), dict(copy)) == (plain, copied)


def test_sorted_dict_honors_the_overrides_of_a_subclass() -> None:
    class Echo(SortedDict[str, str]):
        def __getitem__(self, key: str) -> str:
            return key

    echo = Echo([("a", "stored")])
    assert (echo.get("b"), "b" in echo, echo.popitem()) == ("b", True, ("a", "a"))


@FEW
@given(ROWS, st.lists(SCALARS, min_size=1, max_size=2))
def test_batches_match_single_items(rows: list[Any], keys: list[Any]) -> None:
    rows, keys = (rows * 16)[:16], (keys * 16)[:16]
    if weigh(rows, True) < 50_000:
        assert encode_items(rows) == b"".join(map(exact, rows))
        pairs = [part for pair in zip(keys, rows, strict=True) for part in pair]
        assert encode_items(rows, keys) == b"".join(map(exact, pairs))
    assert exact(list(unpack_items([*map(plain_pack, rows)]))) == exact(rows)


@dataclasses.dataclass
class Point:
    x: int = 0


class Holder(Replicated):
    items: list[Any]
    points: list[Point | int]


def plain_digest(value: Any) -> bytes:
    digest = blake2b(type(value).__name__.encode(), digest_size=16)
    is_dict = type(value) in (dict, SortedDict)
    items = list(value.items()) if is_dict else value
    for first in range(0, len(items), 256):
        part = items[first : first + 256]
        digest.update(exact(dict(part) if is_dict else part))
    return digest.digest()


def through_file(records: Any) -> list[Any]:
    return [
        decode_value(record.data if type(record) is EncodedRecord else encode_value(record))
        for record in records
    ]


COLLECTIONS = [
    list,
    tuple,
    lambda items: dict(enumerate(items)),
    lambda items: SortedDict(enumerate(items)),
]


def check_snapshot(value: Any) -> None:
    state, started = {"items": value}, dict[str, Any]()
    restored = from_records(iter(through_file(to_records(state, Holder, 2, started))))
    assert exact(restored) == exact(state)
    expected = {"items": plain_digest(value)}
    assert digest_attributes(state, "") == expected
    for _ in range(2):
        assert digest_attributes(state, "", None, started) == expected


@settings(FEW, max_examples=25)
@given(ROWS, st.sampled_from(COLLECTIONS), st.sampled_from([257, 300, 512]))
def test_snapshots_and_digests_match_plain_ones(rows: list[Any], make: Any, length: int) -> None:
    check_snapshot(make((rows * length)[:length]))


@pytest.mark.parametrize("make", COLLECTIONS)
@pytest.mark.parametrize(
    "odd", [_ENCODED_MARKER, _MARKER + b"\x82", b"x" * 300_000], ids=["marker", "whole", "heavy"]
)
def test_a_batch_in_the_middle_takes_the_slow_path(make: Any, odd: bytes) -> None:
    rows = [(odd if number == 300 else b"", number) for number in range(800)]
    assert encode_items(rows[256:512]) is None
    check_snapshot(make(rows))


def test_duplicate_keys_of_a_sorted_dict_are_kept_as_on_the_slow_path() -> None:
    state = {"items": SortedDict((number // 2, number) for number in range(600))}
    fast, slow = (through_file(to_records(state, Holder, 2, started)) for started in ({}, None))
    assert [item for record in fast for item in record[2]] == slow[0][2]


@pytest.mark.parametrize("make", COLLECTIONS)
@pytest.mark.parametrize(
    "bad",
    [2**64, -(2**64) - 1, {1}, "\ud800", {(1,): 1}, nested(STORED_DEPTH_MAX - 1)],
    ids=["high", "low", "set", "surrogate", "key", "deep"],
)
@pytest.mark.parametrize("is_alone", [True, False])
def test_both_paths_report_the_same_error(make: Any, bad: Any, is_alone: bool) -> None:
    rows = [(1 if is_alone else bad,)] * 300
    rows[280] = (bad,)
    state, texts = {"other": make(rows)}, set()
    for started in ({}, None):
        with pytest.raises(WireError) as caught:
            through_file(to_records(state, Holder, 2, started))
        texts.add(str(caught.value))
    assert len(texts) == 1
    with pytest.raises(WireError):
        digest_attributes(state, "")


def test_the_deepest_values_take_the_fast_path() -> None:
    rows = [nested(STORED_DEPTH_MAX - 1)] * 16
    assert encode_items(rows) == b"".join(map(exact, rows))
    assert encode_items([[row] for row in rows]) is None


def test_a_view_has_encoded_records_only_for_a_file() -> None:
    holder = Holder()
    holder.items = [(number,) for number in range(600)]
    view = PrefixedView([], holder.snapshot())
    assert {*map(type, view)} == {list}
    records = [*records_for_file(view)]
    assert EncodedRecord in map(type, records)
    other = Holder()
    other.restore(iter(through_file(records)))
    assert other.items == holder.items


def test_typed_items_mix_with_encoded_ones() -> None:
    state = {"points": [Point(number) if number == 300 else number for number in range(800)]}
    started = dict[str, Any]()
    assert from_records(iter(through_file(to_records(state, Holder, 2, started))), Holder) == state
    assert digest_attributes(state, "", Holder, started) == digest_attributes(state, "", Holder)

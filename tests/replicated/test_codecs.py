"""The compiled converters agree with the generic ones on generated annotations and values."""

from __future__ import annotations

import sys
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from unittest.mock import patch
from uuid import UUID

import msgspec
import pytest

from tests.support.replicated.seeded_values import Shapes
from trioraft import WireError
from trioraft._features import FEATURE_LEVEL
from trioraft.replicated import SortedDict, _results, _state
from trioraft.replicated._body import Body
from trioraft.replicated.values import (
    FINISHED,
    STORED_DEPTH_MAX,
    Instance,
    Origin,
    _compiled,
    _typed,
    check_depth,
    check_type,
    converter_for,
)
from trioraft.wire import encode_value

SEEDS = 60
"""Annotations per test."""


def generic():
    return patch.object(_compiled, "_compiled", lambda _: None)


def outline(value):
    """Return all that a value holds, with its classes."""
    kind = type(value)
    if isinstance(record := converter_for(kind), Instance):
        fields = {name: getattr(value, name, ...) for name in record.fields}
        given = getattr(value, "model_fields_set", None)
        return kind, outline([getattr(value, "__dict__", {}) | fields, given])
    if kind in (set, frozenset):
        return kind, sorted(map(outline, value), key=repr)
    if kind is SortedDict or isinstance(value, dict):
        return kind, outline([*(value.items_from() if kind is SortedDict else value.items())])
    if isinstance(value, list | tuple | deque):
        return kind, [*map(outline, value)]
    return kind, repr(value)


def compare(function, *arguments):
    """Check that both paths return or raise the same, and return the result, if any."""

    def observe():
        try:
            result = function(*arguments)
        except Exception as error:  # noqa: BLE001  # compared
            return None, (type(error), str(error))
        return result, outline(result)

    result, fast = observe()
    with generic():
        assert fast == observe()[1], arguments
    return result


class Stages:
    """Takes the values of one annotation through all that packs or unpacks them."""

    def __init__(self, annotation):
        def place(self, value): ...

        place.__annotations__ = {"value": annotation, "return": annotation}
        self.body, self.converter = Body(place), converter_for(annotation)
        self.holder = type("Holder", (), {"__annotations__": {"value": annotation}})

    def result(self, value, level=FEATURE_LEVEL):
        return _results.encode_result(value, "place", STORED_DEPTH_MAX, self.body, level)

    def open(self, result):
        return _results.open_answer(result, (), "place", 1, self.body)

    def snapshot(self, value, level=FEATURE_LEVEL):
        return [*_state.to_records({"value": value}, self.holder, level, {})]

    def restore(self, records):
        return _state.from_records(iter(records), self.holder)["value"]

    def digest(self, value):
        return _state.digest_attributes({"value": value}, "Holder", self.holder)

    def compare_value(self, value):
        compare(check_type, value, self.converter, "value")
        compare(self.body.pack, (value,), {}, True)
        compare(self.digest, value)
        for level in range(FEATURE_LEVEL + 1):
            compare(self.body.pack_one, "value", value, level)
            result = compare(self.result, value, level)
            records = compare(self.snapshot, value, level)
        compare(self.open, result)
        compare(self.restore, records)
        if _compiled.is_known_to_fit(value, self.converter):
            with generic():
                encode_value(_state.pack_attributes({"value": value}, self.holder))

    def compare_packed(self, packed):
        for unpack in _compiled.unpack_argument, _compiled.unpack_result, _compiled.unpack_state:
            compare(unpack, packed, self.converter, "value")
        if _compiled.is_packed_exactly(packed, self.converter):
            with generic():
                check_depth([FINISHED, packed], "value")
                check_type(
                    _compiled.unpack_argument(packed, self.converter, ""), self.converter, ""
                )


@pytest.mark.parametrize("batch", range(5))
def test_both_paths_agree(batch):
    for seed in range(batch * SEEDS, (batch + 1) * SEEDS):
        shapes = Shapes(seed, is_common=False)
        annotation, draw = shapes.shape(1 + seed % 3)
        stages = Stages(annotation)
        for shapes.error_rate in (0, 0, 0.1, 0.3):
            stages.compare_value(value := draw())
            packed = None
            with suppress(WireError):
                packed = _state.pack_attributes({"value": value}, stages.holder)["value"]
            if packed is not None:
                for each in [packed, *[shapes.corrupt(packed) for _ in range(8)]]:
                    stages.compare_packed(each)


def test_common_annotations_need_no_generic_walk():
    for seed in range(5 * SEEDS):
        annotation, draw = Shapes(seed, is_common=True).shape(seed % 4)
        stages, value = Stages(dict[UUID, annotation]), {UUID(int=n): draw() for n in range(3)}
        packed = _compiled.try_pack(value, stages.converter, Origin.CALLER)
        digest = stages.digest(value)  # both have the generic path pack the defaults, once
        assert _compiled.is_packed_exactly(packed, stages.converter), seed
        with (
            patch.object(_typed.Packer, "pack_at", side_effect=AssertionError(seed)),
            patch.object(_typed.Unpacker, "unpack_at", side_effect=AssertionError(seed)),
        ):
            assert stages.body.unpack_one("value", [FINISHED, packed]) == value
            assert stages.open(stages.result(value)) == value
            assert stages.digest(stages.restore(stages.snapshot(value))) == digest


@dataclass
class Link:
    next: Link | None


def test_large_attributes():
    ids = [UUID(int=n) for n in range(258)]
    for last in (ids[0], 1, Decimal(1)):
        Stages(list[UUID]).compare_value([*ids, last])
        Stages(tuple[UUID, ...]).compare_value((*ids, last))
        Stages(SortedDict[int, UUID]).compare_value(SortedDict(enumerate([*ids, last])))
    Stages(tuple[UUID, UUID]).compare_value((*range(256), *ids[:2]))


def test_nesting_up_to_the_limits():
    stages, value, packed = Stages(Link), None, None
    for _ in range(33):
        stages.compare_value(value := Link(value))
        stages.compare_packed(packed := [4, "Link", {"next": packed}])


@pytest.mark.parametrize(
    ("annotation", "packed"),
    [
        (set[Decimal], [6, "set", [5, "Decimal", "sNaN"]]),
        (dict[Decimal, int], [7, "dict", [5, "Decimal", "NaN"], 1, [5, "Decimal", "nan"], 2]),
        (SortedDict[int, int], [2, 2, 0, 1, 0]),
        (datetime, [5, "datetime", "2030-01-02T00:00:00+01:00:00.5"]),
        (Link, [4, "Link", {"next": None, "new": 1}, ["new"]]),
        (list[list[int]], [0, *[[0] * 3000] * 3000]),
    ],
)
def test_well_formed_arguments_that_are_not_exact(annotation, packed):
    assert not _compiled.is_packed_exactly(packed, converter_for(annotation))


def test_admission_builds_no_record():
    dropped = []
    kind = make_dataclass("Seen", [("id", int)], namespace={"__del__": lambda _: dropped.append(1)})
    assert _compiled.is_packed_exactly([0, [4, "Seen", {"id": 1}]], converter_for(list[kind]))
    assert not dropped


def test_fields_are_not_resolved_before_a_value_needs_them(monkeypatch):
    @dataclass
    class Early:
        part: Later  # noqa: F821  # defined below

    stages = Stages(dict[UUID, Early | None])
    for stage in (stages.result, stages.snapshot, stages.digest):
        stage({UUID(int=1): None})
    monkeypatch.setattr(sys.modules[__name__], "Later", Decimal, raising=False)
    value = {UUID(int=1): Early(Decimal(1))}
    assert stages.restore(stages.snapshot(value)) == value


@pytest.mark.parametrize("year", [1, 999, 9999])
@pytest.mark.parametrize("microsecond", [0, 1, 500_000])
def test_utc_is_written_like_isoformat(year, microsecond):
    value = datetime(year, 1, 2, 3, 4, 0, microsecond, UTC)
    assert converter_for(datetime).to_plain(value, "") == value.isoformat()


def test_a_uuid_is_not_read_as_json():
    converter, text = converter_for(UUID), str(UUID(int=0xABC))
    for good in (text, text.upper(), text.replace("-", "")):
        assert converter.from_plain(good, "") == msgspec.convert(good, UUID)
    for bad in ("\\u0030" + text[1:], text + '"', text + '" ', text + "\n", "\ud800", "", 1):
        with pytest.raises(WireError, match="expected UUID, such as"):
            converter.from_plain(bad, "")

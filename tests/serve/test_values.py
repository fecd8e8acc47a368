"""The spellings of values, and the keys that come from the config classes."""

from __future__ import annotations

import attrs
import pytest
from hypothesis import given, settings, strategies as st

from trioraft import ConfigError
from trioraft.serve import _values
from trioraft.serve._sources import _is_foreign
from trioraft.serve._tables import KEYS, MOVED, TABLES

GOOD = {
    _values.duration: [
        (5, 5), (0.25, 0.25), ("5", 5), ("5s", 5), (" 5 S ", 5), ("250ms", 0.25), (".5s", 0.5),
        ("1.5m", 90), ("10min", 600), ("1h30m", 5400), ("1m 30s", 90), ("2 days", 172800),
    ],
    _values.size: [
        (4096, 4096), ("4096", 4096), ("4_096", 4096), ("64MiB", 64 << 20), ("64 mib", 64 << 20),
        ("64Mi", 64 << 20), ("64MB", 64_000_000), ("1.5GiB", 3 << 29), ("10B", 10), (1e6, 10**6),
    ],
    _values.whole: [(7, 7), ("7", 7), (" 100_000 ", 100_000), (1e5, 100_000), ("-1", -1)],
    _values.flag: [
        *((each, True) for each in (True, 1, "true", "Yes", "ON", "1")),
        *((each, False) for each in (False, 0, "False", "no", "off", "0")),
    ],
}  # fmt: skip

BAD = {
    _values.duration: [
        "",
        "s",
        "5x",
        "1,5",
        "1 5",
        "1m30",
        "-5s",
        "5MiB",
        True,
        [5],
        "1.2.3s",
        "nan",
    ],
    _values.size: ["", "MiB", "64M", "1,000", "1.5", "1.5B", "5s", True, 1.5, "-1KiB", "\u0663"],
    _values.whole: ["", "1.5", "1,000", "10k", True, 1.5, "0x10", "9" * 5000, float("inf")],
    _values.flag: ["", "maybe", 2, "y e s", []],
}


@pytest.mark.parametrize("parse", GOOD, ids=lambda parse: parse.__name__)
def test_spellings(parse):
    assert [(raw, parse(raw)) for raw, _ in GOOD[parse]] == GOOD[parse]
    for raw in BAD[parse]:
        with pytest.raises(ConfigError):
            parse(raw)


def test_an_ambiguous_size_is_explained():
    with pytest.raises(ConfigError, match="write 64MiB or 64MB"):
        _values.size("64m")


SCALARS = (
    st.text('019._-+,=: \n[]"msMiBoff\u00b2\u0663\0') | st.integers() | st.floats() | st.booleans()
)
ANYTHING = st.recursive(
    SCALARS | st.dates(),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(["1", "x", "may", "groups", "\u00b2"]), inner, max_size=3)
    ),
    max_leaves=4,
)


@settings(max_examples=150, deadline=None, database=None)
@given(ANYTHING)
def test_parsers_raise_nothing_but_config_errors(value):
    for parse in {key.parse for key in KEYS.values()}:
        try:
            parse(value)
        except ConfigError as error:
            text = str(error)
            assert text


def test_every_field_of_the_config_classes_has_a_key():
    fields = {
        f"{table}.{each.name}" for table, kind in TABLES.items() for each in attrs.fields(kind)
    }
    assert fields == {name for name in KEYS if "." in name} | {*MOVED}
    assert {*MOVED.values()} <= {*KEYS}


def test_sizes_and_durations_are_recognized():
    """Their units are inferred from names and types, so compare them with the defaults."""
    for key in KEYS.values():
        if key.field is not None and type(key.default) is int and key.default >= 1 << 18:
            assert key.parse is _values.size or "entries" in key.name, key.name
        if key.parse is _values.duration:
            with pytest.raises(ConfigError, match="seconds"):
                key.field.validator(None, key.field, -1)


def test_each_key_has_a_variable_of_its_own():
    variables = [key.variable for key in KEYS.values()]
    assert len({*variables}) == len(variables)
    assert [each for each in variables if _is_foreign(each, "1")] == []

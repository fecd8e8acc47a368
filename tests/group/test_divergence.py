"""Comparing the digests of replicas, and converting a state machine's digests to wire form."""

from __future__ import annotations

import random

import pytest

from trioraft._types import EntryId
from trioraft.core import Configuration
from trioraft.group._host import ComparisonPace
from trioraft.group.snapshots._taking import condense, judge
from trioraft.wire import DIGEST_BYTES, DIGEST_NAME_BYTES_MAX, DIGESTS_MAX

A, B, C = b"a", b"b", b"c"
THREE, FIVE = Configuration.bootstrap({1, 2, 3}), Configuration.bootstrap({1, 2, 3, 4, 5})
LEARNING = Configuration({1, 2, 3}, learners={4}, replicas={4: EntryId(2, 9)})
JOINT = Configuration({3, 4, 5}, outgoing={1, 2, 3})


@pytest.mark.parametrize(
    "configuration, states, agreeing, astray, disputed",
    [
        pytest.param(
            THREE, {1: {"x": A}, 2: {"x": A}, 3: {"x": A}}, {1, 2, 3}, {}, (), id="all agree"
        ),
        pytest.param(
            THREE,
            {1: {"x": A}, 2: {"x": B}, 3: {"x": A}},
            {1, 3},
            {2: {"x": A}},
            (),
            id="one differs",
        ),
        pytest.param(
            THREE, {1: {"x": A}, 2: {"x": B}, 3: {"x": C}}, set(), {}, ("x",), id="all differ"
        ),
        pytest.param(
            THREE, {1: {"x": A}, 2: {"x": B}}, set(), {}, ("x",), id="two of three differ"
        ),
        pytest.param(THREE, {1: {"x": A}, 2: {"x": A}}, {1, 2}, {}, (), id="two of three agree"),
        pytest.param(THREE, {1: {"x": A}, 2: {}, 3: {}}, set(), {}, (), id="one says something"),
        pytest.param(
            THREE,
            {1: {"x": A, "y": A}, 2: {"x": A}, 3: {"x": A}},
            {1, 2, 3},
            {},
            (),
            id="one is upgraded",
        ),
        pytest.param(
            THREE,
            {1: {"x": A, "y": A}, 2: {"x": A, "y": B}, 3: {"x": A}},
            set(),
            {},
            ("y",),
            id="upgraded ones differ",
        ),
        pytest.param(
            THREE,
            {1: {"x": B, "y": A}, 2: {"x": A}, 3: {"x": A}},
            {2, 3},
            {1: {"x": A}},
            (),
            id="an upgraded one differs",
        ),
        pytest.param(
            THREE,
            {1: {"x": B, "y": A}, 2: {"x": A, "y": A}, 3: {"x": A, "y": B}},
            set(),
            {},
            ("x", "y"),
            id="no majority agrees in all",
        ),
        pytest.param(
            FIVE,
            {n: {"x": B if n < 3 else A} for n in range(1, 6)},
            {3, 4, 5},
            {1: {"x": A}, 2: {"x": A}},
            (),
            id="two of five",
        ),
        pytest.param(
            LEARNING,
            {n: {"x": B if n == 4 else A} for n in range(1, 5)},
            {1, 2, 3},
            {4: {"x": A}},
            (),
            id="a learner differs",
        ),
        pytest.param(
            LEARNING,
            {1: {"x": A}, 2: {"x": B}, 3: {"x": C}, 4: {"x": A}},
            set(),
            {},
            ("x",),
            id="a learner is no majority",
        ),
        pytest.param(
            JOINT,
            {n: {"x": B if n > 3 else A} for n in range(1, 6)},
            set(),
            {},
            ("x",),
            id="one half differs from the other",
        ),
        pytest.param(
            JOINT,
            {n: {"x": B if n in {1, 5} else A} for n in range(1, 6)},
            {2, 3, 4},
            {1: {"x": A}, 5: {"x": A}},
            (),
            id="both halves",
        ),
    ],
)
def test_verdict_from_digests(
    configuration: Configuration,
    states: dict[int, dict[str, bytes]],
    agreeing: set[int],
    astray: dict[int, dict[str, bytes]],
    disputed: tuple[str, ...],
) -> None:
    verdict = judge(configuration, states)
    assert (verdict.agreeing, verdict.astray, verdict.disputed) == (agreeing, astray, disputed)


def test_digests_of_any_length_become_short() -> None:
    assert condense(b"a" * 1000, 5).keys() == {"state"}
    assert {len(digest) for digest in condense({"x": b"", "y": b"long" * 99}, 5).values()} == {
        DIGEST_BYTES
    }
    assert condense({"x": A}, 5) == condense({"x": A}, 6) != condense({"x": B}, 5)


def test_long_names_stay_distinct() -> None:
    names = [
        name
        for part in ("x" * 100, "ü" * 100, "a lone \ud800 " * 20)
        for name in (part + "1", part + "2")
    ]
    condensed = condense(dict.fromkeys(names, A), 5)
    assert len(condensed) == len(names)
    assert all(len(name.encode()) <= DIGEST_NAME_BYTES_MAX for name in condensed)


def test_excess_digests_are_sampled_by_index_alike_on_all_replicas(seed: int) -> None:
    names = [f"attribute {number}" for number in range(4 * DIGESTS_MAX)]
    shuffled = random.Random(seed).sample(names, len(names))
    seen = set[str]()
    for index in range(1, 200):
        condensed = condense(dict.fromkeys(names, A), index)
        assert len(condensed) == DIGESTS_MAX
        assert condensed == condense(dict.fromkeys(shuffled, A), index)
        seen |= condensed.keys()
    assert seen == set(names)


def test_comparisons_use_one_percent_of_a_nodes_time() -> None:
    pace = ComparisonPace()
    assert [pace.book(1000, 1500, 0.01) for _ in range(3)] == [1500, 2000, 3000]
    assert pace.book(10_000, 30_000, 0.1) == 30_000, "it wants to wait"
    assert pace.book(10_001, 0, 0.001) == 20_000, "the others need not wait for that"

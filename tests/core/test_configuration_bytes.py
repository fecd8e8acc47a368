"""The encoding of configurations is canonical."""

from __future__ import annotations

import pytest
from hypothesis import strategies as st

from tests.support.properties import for_all
from trioraft._types import EntryId
from trioraft.core import (
    BadConfigurationError,
    Configuration,
    decode_configuration,
    encode_configuration,
)

JOINT = Configuration(
    frozenset({1, 2, 9}),
    frozenset({1, 3, 4}),
    learners=frozenset({7}),
    learners_next=frozenset({4}),
    replicas={9: EntryId(2, 30), 7: EntryId(1, 1 << 40)},
    index=1 << 41,
)

nodes = st.sets(st.integers(1, (1 << 32) - 1), max_size=6)


@for_all(nodes, nodes, nodes, st.data())
def test_configurations_round_trip(
    voters: set[int], outgoing: set[int], learners: set[int], data: st.DataObject
) -> None:
    next_learners = (
        data.draw(st.sets(st.sampled_from(sorted(outgoing - voters))))
        if outgoing - voters
        else set[int]()
    )
    learners -= voters | outgoing
    members = voters | outgoing | learners
    replicas = {
        node: EntryId(*data.draw(st.tuples(st.integers(0, 99), st.integers(0, 1 << 60))))
        for node in members
    }
    index = data.draw(st.integers(0, (1 << 64) - 1))
    configuration = Configuration(voters, outgoing, learners, next_learners, replicas, index)
    decoded = decode_configuration(encode_configuration(configuration))
    assert (decoded, decoded.index) == (configuration, index)


def test_truncated_or_padded_input_is_rejected() -> None:
    data = encode_configuration(JOINT)
    assert decode_configuration(data) == JOINT
    for size in range(len(data)):
        with pytest.raises(BadConfigurationError):
            decode_configuration(data[:size])
    with pytest.raises(BadConfigurationError):
        decode_configuration(data + b"\0")


def test_every_bit_flip_is_rejected_or_changes_the_configuration() -> None:
    data = encode_configuration(JOINT)
    for position in range(8 * len(data)):
        flipped = bytearray(data)
        flipped[position // 8] ^= 1 << position % 8
        try:
            found = decode_configuration(bytes(flipped))
        except BadConfigurationError:
            continue
        assert (found, found.index) != (JOINT, JOINT.index)


@pytest.mark.parametrize(
    "configuration, other",
    [
        # Unsorted members; a voter that is also a learner; node 0; a future learner that is not an
        # outgoing voter.
        (
            Configuration(frozenset({1, 2})),
            b"\x02\0\2\0\0\0\1\0\0\0"
            + bytes(6)
            + b"\1\0\0\0"
            + bytes(16)
            + b"\2\0\0\0"
            + bytes(16),
        ),
        (Configuration(frozenset({1})), b"\1\0\1\0\0\0\0\0\1\0\1\0\0\0\0\0\1\0\0\0" + bytes(16)),
        (Configuration(frozenset({1})), b"\1\0" + bytes(10) + b"\0\0\0\0" + bytes(16)),
        (Configuration(frozenset({1})), b"\1\0\1\0\0\0\0\0\0\0\1\0\1\0\0\0\1\0\0\0" + bytes(16)),
    ],
)
def test_non_canonical_encodings_are_rejected(configuration: Configuration, other: bytes) -> None:
    assert encode_configuration(configuration) != bytes(8) + other
    with pytest.raises(BadConfigurationError):
        decode_configuration(bytes(8) + other)

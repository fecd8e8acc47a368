"""The encoding of client requests and responses."""

from __future__ import annotations

import inspect
from typing import Any

import pytest
from hypothesis import strategies as st

import trioraft
from tests.support.properties import for_all
from tests.support.wire_samples import values
from trioraft import RaftError, WireError
from trioraft.wire import (
    FRAME_HEADER_SIZE,
    WINDOW_MAX,
    Answer,
    BodyKind,
    CallMessage,
    Cancel,
    Failure,
    Part,
    Request,
    Taken,
    decode_call,
    encode_call,
    encode_value,
)

numbers = st.integers(1, 2**63 - 1)
messages = st.one_of(
    st.builds(
        Request,
        numbers,
        st.from_regex("[a-z][a-z-]{0,31}", fullmatch=True),
        st.lists(values, max_size=3),
        st.integers(0, WINDOW_MAX),
    ),
    st.builds(Taken, numbers, st.integers(1, WINDOW_MAX)),
    st.builds(Cancel, numbers),
    st.builds(Answer, numbers, values),
    st.builds(Part, numbers, st.binary(min_size=1, max_size=100)),
)


def body_of(message: CallMessage) -> bytes:
    return encode_call(message)[FRAME_HEADER_SIZE:]


@for_all(messages)
def test_round_trip(message: CallMessage) -> None:
    heard = decode_call(body_of(message))
    assert type(heard) is type(message)
    assert heard == message


def example_of(kind: type[RaftError]) -> RaftError:
    """Create an error with a sample value in each field."""
    samples: dict[str, Any] = {
        "NodeId | None": 3,
        "NodeId": 3,
        "GroupId": 7,
        "Index": 12,
        "Index | None": 12,
        "Term | None": 2,
        "int": 5,
        "int | None": 5,
        "str": "a text",
        "str | None": "a text",
        "tuple[int, int] | None": (4, 9),
        "BaseException | None": ValueError("a cause"),
        "BaseException": ValueError("a cause"),
    }
    arguments = inspect.signature(kind.__init__).parameters.values()
    known = [each for each in arguments if each.annotation in samples]
    if not known:
        return kind("a text")
    return kind(**{each.name: samples[str(each.annotation)] for each in known})


ERRORS = [
    value
    for name, value in vars(trioraft).items()
    if isinstance(value, type) and issubclass(value, RaftError)
]


@pytest.mark.parametrize("kind", ERRORS, ids=lambda kind: kind.__name__)
def test_every_error_class_round_trips(kind: type[RaftError]) -> None:
    error = example_of(kind)
    heard = decode_call(body_of(Failure(3, error)))
    assert isinstance(heard, Failure)
    assert (type(heard.error), str(heard.error)) == (kind, str(error))
    sent = {name: value for name, value in vars(error).items() if not name.startswith("_")}
    expected = {
        name: None if isinstance(value, BaseException) else value for name, value in sent.items()
    }
    assert vars(heard.error) == expected


async def test_a_decoded_unknown_outcome_error_cannot_be_resolved() -> None:
    error = decode_call(body_of(Failure(1, trioraft.OutcomeUnknownError("lost", 3, 2))))
    assert isinstance(error, Failure)
    assert isinstance(error.error, trioraft.OutcomeUnknownError)
    assert await error.error.fate() == "unknown"


class LaterError(trioraft.BusyError):
    """An error class from a later version, unknown to the client."""


def test_an_unknown_error_class_decodes_as_its_nearest_known_base() -> None:
    heard = decode_call(body_of(Failure(1, LaterError("later"))))
    assert isinstance(heard, Failure)
    assert type(heard.error) is trioraft.BusyError


def head(kind: int, number: int = 1) -> bytes:
    return bytes([kind]) + number.to_bytes(8, "little")


def failure(*fields: Any) -> bytes:
    return head(BodyKind.FAILURE) + encode_value(list(fields))


def test_decoded_error_fields_cannot_shadow_attributes() -> None:
    fields = {"args": 1, "add_note": 2, "": 3, "_fate": 4, 5: 6, "kind": "mine"}
    heard = decode_call(failure([["BusyError"], 7, "OSError"], "busy", fields))
    assert isinstance(heard, Failure)
    assert type(heard.error) is RaftError
    assert (vars(heard.error), heard.error.args) == ({"kind": "mine"}, ("busy",))


@pytest.mark.parametrize(
    "body",
    [
        b"",
        head(BodyKind.CANCEL)[:-1],
        head(BodyKind.CANCEL, 0),
        head(BodyKind.CANCEL, 2**63),
        head(BodyKind.CANCEL) + b"\x00",
        head(BodyKind.MESSAGES) + b"\x00",
        head(99),
        head(BodyKind.TAKEN) + encode_value(0),
        head(BodyKind.TAKEN) + encode_value(WINDOW_MAX + 1),
        head(BodyKind.ANSWER),
        head(BodyKind.ANSWER) + b"\x01\x01",
        head(BodyKind.REQUEST) + encode_value(["status", []]),
        head(BodyKind.REQUEST) + encode_value(["Status", [], 0]),
        head(BodyKind.REQUEST) + encode_value(["status", {}, 0]),
        head(BodyKind.REQUEST) + encode_value(["status", [], WINDOW_MAX + 1]),
        head(BodyKind.REQUEST) + encode_value([b"status", [], 0]),
        failure("BusyError", "busy", {}),
        failure(["BusyError"], "busy"),
    ],
    ids=repr,
)
def test_invalid_bodies_are_rejected(body: bytes) -> None:
    with pytest.raises(WireError):
        decode_call(body)


def test_extra_elements_are_ignored_for_forward_compatibility() -> None:
    later = head(BodyKind.REQUEST) + encode_value(["status", [], 0, {"later": 1}])
    assert decode_call(later) == Request(1, "status", [], 0)

"""Every message class round-trips, and an invalid message does not affect its frame."""

from __future__ import annotations

import struct
from itertools import count
from typing import Any, get_args, get_type_hints

import attrs
import pytest
from hypothesis import strategies as st

from tests.support.properties import for_all
from tests.support.wire_samples import (
    CONFIGURATION,
    GROUP,
    HASH,
    ME,
    MESSAGES,
    PAYLOAD_MAX,
    SOURCE,
    TARGET,
    YOU,
    append,
    command,
    encode_messages,
    envelopes,
    noop,
    record,
)
from trioraft._errors import InvariantError, WireError
from trioraft._types import EntryId, GroupKey, Member
from trioraft.core import (
    AppendEntries,
    Configuration,
    Detach,
    Entry,
    EntryKind,
    Heartbeat,
    InstallSnapshot,
    Message,
    encode_configuration,
)
from trioraft.wire import (
    ADDRESS_BYTES_MAX,
    BATCH_BYTES_MAX,
    DIGESTS_MAX,
    FRAME_OVERHEAD_MAX,
    ClassVersion,
    Comparison,
    ComparisonStep,
    DecodedFrame,
    Envelope,
    Forward,
    ForwardOutcome,
    ForwardReply,
    NodeAddress,
    NodeProblems,
    ReplicaFaults,
    RequestKind,
    SnapshotAnswer,
    SnapshotReply,
    TraceParent,
    decode_messages,
    encode_value,
    seal,
)
from trioraft.wire._message import _KINDS, SNAPSHOT_TEXT_BYTES_MAX

NOT_OF_THE_CORE = {
    Forward,
    ForwardReply,
    TraceParent,
    SnapshotReply,
    Comparison,
    NodeAddress,
    ClassVersion,
    ReplicaFaults,
    NodeProblems,
}
NEVER_MESSAGES = {InstallSnapshot}
"""Core messages that are never encoded as wire messages."""


def numbers(*values: int) -> bytes:
    return struct.pack(f"<{len(values)}Q", *values)


def message(
    kind: int, fields: bytes = b"", *, group: int = 7, incarnation: int = 1, genesis: int = 0
) -> bytes:
    return struct.pack("<BIQII", kind, len(fields), group, incarnation, genesis) + fields


HEARTBEAT = message(7, numbers(3, 6, 11))
APPEND = numbers(3, 2, 4, 4)
"""The integer fields of an `AppendEntries`."""
REPLY = numbers(3, 9, 4096)
"""The integer fields of a `SnapshotReply`."""
COMPARISON = numbers(3, 9, 5)
REPLACED = numbers(0, 0, 2, 40)
"""The replica numbers 0@0 and 40@2."""


def body_of(*messages: bytes) -> bytes:
    return b"\x01" + b"".join(messages)


def decode(body: bytes, payload_bytes_max: int = PAYLOAD_MAX) -> DecodedFrame:
    return decode_messages(body, SOURCE, TARGET, payload_bytes_max=payload_bytes_max)


@for_all(st.lists(envelopes, max_size=5))
def test_round_trip(sent: list[Envelope]) -> None:
    body = encode_messages(sent, SOURCE, TARGET)
    received = decode(body)
    assert received == (sent, 0)
    for envelope in received.envelopes:
        assert type(envelope.group) is GroupKey
        message = envelope.message
        if isinstance(message, ForwardReply):
            assert type(message.outcome) is ForwardOutcome
        elif isinstance(message, SnapshotReply):
            assert type(message.answer) is SnapshotAnswer
            assert type(message.at) is EntryId
        elif isinstance(message, Comparison):
            assert type(message.step) is ComparisonStep
            assert type(message.at) is EntryId
        elif isinstance(message, Forward):
            assert type(message.kind) is RequestKind
        elif not isinstance(
            message, NodeAddress | TraceParent | ClassVersion | ReplicaFaults | NodeProblems
        ):
            assert type(message.source) is Member
            assert type(message.target.replica) is EntryId
    # The encoding is canonical: decoded messages encode to the same bytes, without resealing their
    # records.
    assert encode_messages(received.envelopes, SOURCE, TARGET) == body


def value_of(field: attrs.Attribute[Any], kind: Any, numbers: count[int]) -> Any:
    """Return a field value that differs from the default and from other fields of its type."""
    if field.name in ("source", "target"):
        node_id = SOURCE if field.name == "source" else TARGET
        return Member(node_id, EntryId(next(numbers), next(numbers)), genesis=10)
    if kind is int:
        return next(numbers)
    if kind is bool:
        return field.default is not True
    if kind is EntryId:
        return EntryId(next(numbers), next(numbers))
    if kind is bytes:
        return next(numbers).to_bytes(25 if field.name == "span" else 32, "little")
    if kind is str:
        return str(next(numbers))
    if kind in (ForwardOutcome, SnapshotAnswer):
        return kind.BUSY
    if kind is RequestKind:
        return kind.TRANSFER
    if kind is ComparisonStep:
        return kind.WANT
    if kind == dict[str, bytes]:
        return {str(next(numbers)): next(numbers).to_bytes(16, "little")}
    if kind == tuple[int, ...]:
        return (next(numbers), next(numbers))
    if kind == tuple[tuple[int, int], ...]:
        return ((next(numbers), next(numbers)),)
    if kind == tuple[tuple[str, str, str], ...]:
        return ((str(next(numbers)), str(next(numbers)), str(next(numbers))),)
    assert kind == tuple[Entry, ...], f"say here what a field of type {kind} may be"
    return (noop(next(numbers)), command(next(numbers)))


@pytest.mark.parametrize("message_class", _KINDS, ids=lambda kind: kind.__name__)
def test_every_message_field_round_trips(message_class: type[Any]) -> None:
    """The round trip test sets only the fields that its strategies name, so it would miss a field
    with a default that the codec omits too.
    """
    hints, fields, numbers = get_type_hints(message_class), attrs.fields(message_class), count(11)
    sent = message_class(
        **{field.name: value_of(field, hints[field.name], numbers) for field in fields}
    )
    received = decode(encode_messages([Envelope(GROUP, sent)], SOURCE, TARGET)).envelopes[0].message
    for name, default in [(field.name, field.default) for field in fields]:
        value = getattr(sent, name)
        assert value != default
        assert getattr(received, name) == value, f"{name} does not cross the wire"


def test_followers_keep_the_slices_that_they_received() -> None:
    sent = append(noop(), command())
    body = encode_messages([Envelope(GROUP, sent)], SOURCE, TARGET)
    received = decode(body).envelopes[0].message
    assert isinstance(received, AppendEntries)
    assert [entry.record for entry in received.entries] == [entry.record for entry in sent.entries]
    assert body.endswith(b"".join(entry.record for entry in received.entries))


GOLDEN = {
    "PreVote": message(1, numbers(4, 3, 9)),
    "PreVoteReply": message(2, numbers(4) + b"\x01"),
    "RequestVote": message(3, numbers(4, 3, 9) + b"\x01"),
    "RequestVoteReply": message(4, numbers(4) + b"\x00"),
    "AppendEntries": message(5, APPEND + seal(GROUP, noop()) + record()),
    "AppendEntries, a probe": message(5, APPEND),
    "AppendEntriesReply": message(6, numbers(3, 6, 0, 0, 0, 5, 4)),
    "AppendEntriesReply, refused": message(6, numbers(3, 0, 9, 2, 4, 3, 0)),
    "Heartbeat": HEARTBEAT,
    "HeartbeatReply": message(8, numbers(3, 6, 11, 5, 20, 21)),
    "Committed": message(15, numbers(3, 6)),
    "CommitRequest": message(24, numbers(3, 7)),
    "CommitNotice": message(25, numbers(3, 6)),
    "Attach": message(9, numbers(3)),
    "Detach, to a replaced replica": message(10 + 128, numbers(3) + REPLACED),
    "AttachRefused": message(11, numbers(5)),
    "TimeoutNow": message(12, numbers(3)),
    "Removed, to a replaced replica": message(13 + 128, numbers(3, 50) + REPLACED),
    "OtherGroup": message(14, numbers(0) + b"\x01" + struct.pack("<2I", 1, 2), genesis=23),
    "Forward": message(16, numbers(2, 77) + b"\x00ax"),
    "Forward of a query": message(16, numbers(2, 78) + b"\x02\xf6"),
    "ForwardReply": message(17, numbers(2, 77) + b"\x00\x01"),
    "TraceParent": message(21, numbers(2, 77) + bytes(range(25))),
    "SnapshotReply": message(18, REPLY + b"\x00" + HASH),
    "SnapshotReply, to a replaced replica": message(
        18 + 128, numbers(3, 9, 0) + b"\x03" + REPLACED + HASH + b"rotten"
    ),
    "ClassVersion": message(22, numbers(2, 3) + b"Shop"),
    "ReplicaFaults": message(23, numbers(2, 9, 1, 7) + b"\x02"),
    "NodeProblems": message(26, numbers(2) + b"memory\0Low\0Add \xc3\xa9.\0"),
    "NodeAddress": message(19, numbers(3, 2) + b"n3:1"),
    "Comparison": message(20, COMPARISON + b"\x00"),
    "Comparison, with digests": message(
        20 + 128, COMPARISON + b"\x01" + REPLACED + b"\xa1\x61x\x50" + HASH[:16]
    ),
}


@pytest.mark.parametrize("name", MESSAGES)
def test_golden_bytes(name: str) -> None:
    envelope = Envelope(GROUP, MESSAGES[name])
    assert encode_messages([envelope], SOURCE, TARGET).hex(" ") == body_of(GOLDEN[name]).hex(" ")
    assert decode(body_of(GOLDEN[name])) == ([envelope], 0)


def test_every_message_class_has_a_unique_number_and_a_sample() -> None:
    assert len({kind.number for kind in _KINDS.values()}) == len(_KINDS)
    assert set(_KINDS) == {*get_args(Message), *NOT_OF_THE_CORE} - NEVER_MESSAGES
    assert {type(sample) for sample in MESSAGES.values()} == set(_KINDS)


def test_an_install_snapshot_is_not_sent() -> None:
    message = InstallSnapshot(ME, YOU, 3, EntryId(3, 9), Configuration.bootstrap((1, 2)))
    with pytest.raises(InvariantError, match="InstallSnapshot is never sent"):
        encode_messages([Envelope(GROUP, message)], SOURCE, TARGET)


def test_a_message_of_another_node_is_not_sent() -> None:
    for source, target in ((Member(3), YOU), (ME, Member(3))):
        for message in (
            Heartbeat(source, target, 1, 0),
            SnapshotReply(source, target, EntryId(3, 9), HASH, SnapshotAnswer.BUSY),
        ):
            with pytest.raises(InvariantError, match="n3"):
                encode_messages([Envelope(GROUP, message)], SOURCE, TARGET)


def test_who_sent_a_message_is_known_from_the_connection() -> None:
    body = encode_messages([Envelope(GROUP, Heartbeat(ME, YOU, 1, 0))], SOURCE, TARGET)
    message = decode_messages(body, 8, 9, payload_bytes_max=PAYLOAD_MAX).envelopes[0].message
    assert message == Heartbeat(Member(8), Member(9), 1, 0)


@pytest.mark.parametrize("number", [2**63, 1.0], ids=str)
def test_an_out_of_range_number_is_not_encoded(number: Any) -> None:
    for sent in (Heartbeat(ME, YOU, 1, number), Detach(ME, Member(TARGET, EntryId(1, number)), 1)):
        with pytest.raises(InvariantError, match=type(sent).__name__):
            encode_messages([Envelope(GROUP, sent)], SOURCE, TARGET)


def test_a_frame_with_several_messages_is_limited_to_the_batch_size() -> None:
    many = BATCH_BYTES_MAX // len(HEARTBEAT)
    assert len(decode(body_of(*[HEARTBEAT] * many)).envelopes) == many
    with pytest.raises(WireError, match="in a body of"):
        decode(body_of(*[HEARTBEAT] * (many + 1)))
    large = message(16, numbers(3, 4) + b"\x00" + bytes(BATCH_BYTES_MAX))
    assert len(decode(body_of(large), BATCH_BYTES_MAX).envelopes) == 1
    with pytest.raises(WireError, match="in a body of"):
        decode(body_of(large, HEARTBEAT), BATCH_BYTES_MAX)


FAR = 2**63
BAD_MESSAGES = {
    "too short": message(7),
    "ends inside a number": message(7, numbers(3, 6, 11)[:-1]),
    "one number too many": message(7, numbers(3, 6, 11, 0)),
    "a group id too large": message(7, numbers(3, 6, 11), group=FAR),
    "a term too large": message(7, numbers(FAR, 6, 11)),
    "a round too large": message(7, numbers(3, 6, 2**64 - 1)),
    "no flag": message(2, numbers(4)),
    "a flag of 2": message(2, numbers(4) + b"\x02"),
    "a byte behind the flag": message(2, numbers(4) + b"\x01\x00"),
    "ends inside the replica numbers": message(10 + 128, numbers(3) + REPLACED[:-1]),
    "a byte behind the replica numbers": message(10 + 128, numbers(3) + REPLACED + b"\x00"),
    "a replica number too large": message(10 + 128, numbers(3, 0, 0, 2, FAR)),
    "a forward between replicas": message(16 + 128, numbers(3, 4) + b"\x00" + REPLACED),
    "founders in five bytes": message(14, numbers(0) + b"\x00" + bytes(5)),
    "too many founders": message(14, numbers(0) + b"\x00" + bytes(4 * 257)),
    "forward too short": message(16, numbers(3, 4)),
    "forward number too large": message(16, numbers(3, FAR) + b"\x00"),
    "forward of an unknown kind": message(16, numbers(3, 4) + b"\x07"),
    "forward outcome is unknown": message(17, numbers(3, 4) + b"\x63"),
    "snapshot reply, offset too large": message(18, numbers(3, 9, FAR) + b"\x00" + HASH),
    "snapshot reply, answer is unknown": message(18, REPLY + b"\x04" + HASH),
    "trace parent, no span": message(21, numbers(2, 77)),
    "trace parent, half a second span": message(21, numbers(2, 77) + bytes(37)),
    "trace parent, too many spans": message(21, numbers(2, 77) + bytes(25 * 129)),
    "trace parent, span too short": message(21, numbers(2, 77) + bytes(24)),
    "snapshot reply, sha256 too short": message(18, REPLY + b"\x00" + HASH[1:]),
    "snapshot reply, text too long": message(
        18, REPLY + b"\x00" + HASH + b"x" * (SNAPSHOT_TEXT_BYTES_MAX + 1)
    ),
    "snapshot reply, text is not UTF-8": message(18, REPLY + b"\x00" + HASH + b"\xff"),
    "comparison too short": message(20, COMPARISON),
    "comparison, step is unknown": message(20, COMPARISON + b"\x05"),
    "comparison, index too large": message(20, numbers(3, FAR, 5) + b"\x00"),
    "address too short": message(19, numbers(3)),
    "address of node 0": message(19, numbers(0, 2) + b"n3:1"),
    "address of a node out of range": message(19, numbers(2**32, 2) + b"n3:1"),
    "address of version 0": message(19, numbers(3, 0) + b"n3:1"),
    "address of a version out of range": message(19, numbers(3, FAR) + b"n3:1"),
    "address is not UTF-8": message(19, numbers(3, 2) + b"n3\xff:1"),
    "address is not printable": message(19, numbers(3, 2) + b"n3\n:1"),
    "address has too many bytes": message(19, numbers(3, 2) + b"x" * (ADDRESS_BYTES_MAX + 1)),
}


@pytest.mark.parametrize("name", BAD_MESSAGES)
def test_one_bad_message_is_skipped_and_counted(name: str) -> None:
    frame = decode(body_of(HEARTBEAT, BAD_MESSAGES[name], HEARTBEAT))
    assert frame == ([Envelope(GROUP, MESSAGES["Heartbeat"])] * 2, 1)


@pytest.mark.parametrize("kind", [0, 21, 127, 128, 255], ids=str)
def test_TP_15_a_message_of_an_unknown_kind_is_skipped(kind: int) -> None:
    probe = message(5, APPEND + record())
    frame = decode(body_of(probe, message(kind, b"what came later"), message(kind), probe))
    assert frame == ([Envelope(GROUP, append(command()))] * 2, 2)


def test_a_bad_record_costs_only_its_own_message() -> None:
    good = record()
    damaged = good[:-1] + b"?"
    foreign = record(group=GroupKey(8))
    cut = good[:-1]
    bad = [good + damaged, foreign, cut, good + b"\x00", bytes(len(good)), record(payload=bytes(9))]
    messages = [message(5, APPEND + good)]
    for tail in bad:
        messages += [message(5, APPEND + tail), message(5, APPEND + good)]
    frame = decode(body_of(*messages), payload_bytes_max=8)
    assert frame == ([Envelope(GROUP, append(command()))] * (1 + len(bad)), len(bad))


@pytest.mark.parametrize(
    "digests",
    [
        pytest.param([["x", bytes(16)]], id="no map"),
        pytest.param({"x": bytes(15)}, id="too short"),
        pytest.param({"x": "0" * 16}, id="text"),
        pytest.param({b"x": bytes(16)}, id="a name of bytes"),
        pytest.param({"ü" * 33: bytes(16)}, id="a long name"),
        pytest.param({str(n): bytes(16) for n in range(DIGESTS_MAX + 1)}, id="too many"),
    ],
)
def test_invalid_digests_drop_only_their_own_message(digests: Any) -> None:
    bad = message(20, COMPARISON + b"\x00" + encode_value(digests))
    assert decode(body_of(bad, GOLDEN["Comparison"])) == (
        [Envelope(GROUP, MESSAGES["Comparison"])],
        1,
    )


@pytest.mark.parametrize(
    "text, cut",
    [
        ("x" * (SNAPSHOT_TEXT_BYTES_MAX + 1), "x" * SNAPSHOT_TEXT_BYTES_MAX),
        ("x" + "ü" * SNAPSHOT_TEXT_BYTES_MAX, "x" + "ü" * (SNAPSHOT_TEXT_BYTES_MAX // 2 - 1)),
        ("a lone \ud800", "a lone ?"),
    ],
    ids=["too long", "cut inside a character", "not encodable"],
)
def test_the_text_of_a_snapshot_reply_is_truncated_to_the_limit(text: str, cut: str) -> None:
    sent = SnapshotReply(ME, YOU, EntryId(3, 9), HASH, SnapshotAnswer.REFUSED, text=text)
    received = decode(encode_messages([Envelope(GROUP, sent)], SOURCE, TARGET)).envelopes[0].message
    assert isinstance(received, SnapshotReply)
    assert received.text == cut


def test_an_invalid_configuration_entry_drops_only_its_own_message() -> None:
    good, bad = (
        Entry(5, 3, EntryKind.CONFIGURATION, payload)
        for payload in (encode_configuration(CONFIGURATION), b"voters: 1, 2")
    )
    frame = decode(body_of(*(message(5, APPEND + seal(GROUP, entry)) for entry in (bad, good))))
    assert frame == ([Envelope(GROUP, append(good))], 1)


def test_a_forward_is_bounded_like_a_command() -> None:
    messages = [message(16, numbers(3, 4) + b"\x00" + bytes(size)) for size in (8, 9)]
    assert decode(body_of(*messages), payload_bytes_max=8) == (
        [Envelope(GROUP, Forward(3, 4, bytes(8)))],
        1,
    )


@pytest.mark.parametrize(("kind", "size"), [(5, 4), (6, 7)], ids=["append", "answer"])
@pytest.mark.parametrize("value", [0, 2**63 - 1, 2**63])
def test_every_integer_in_appends_and_responses_is_range_checked(
    kind: int, size: int, value: int
) -> None:
    for place in range(size + 1):
        group, *values = (value if at == place else at + 1 for at in range(size + 1))
        for fields in (numbers(*values), numbers(*values)[:-1], numbers(*values, 0)):
            plain = message(kind, fields, group=group, genesis=9)
            written_out = message(kind + 128, fields + bytes(32), group=group, genesis=9)
            found = decode(body_of(HEARTBEAT, plain))
            assert found == decode(body_of(HEARTBEAT, written_out))
            assert found.bad == (value == 2**63 or len(fields) != 8 * size)


def test_zero_replica_numbers_may_be_encoded_explicitly() -> None:
    written_out = message(7 + 128, numbers(3, 6, 11, 0, 0, 0, 0))
    assert decode(body_of(written_out)) == decode(body_of(HEARTBEAT))


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\x02" + HEARTBEAT,
        HEARTBEAT,
        body_of(HEARTBEAT, b"\x07"),
        body_of(HEARTBEAT, HEARTBEAT[:20]),
        body_of(HEARTBEAT, HEARTBEAT[:-1]),
        body_of(HEARTBEAT, struct.pack("<BIQII", 7, 2**32 - 1, 7, 1, 0)),
    ],
    ids=[
        "empty",
        "another kind",
        "no kind",
        "a byte too many",
        "cut inside a head",
        "cut inside a message",
        "a huge size",
    ],
)
def test_a_body_with_broken_message_boundaries_is_rejected_entirely(body: bytes) -> None:
    with pytest.raises(WireError):
        decode(body)


def test_frame_overhead_is_bounded() -> None:
    far = EntryId(FAR - 1, FAR - 1)
    ends = Member(SOURCE, far, 2**32 - 1), Member(TARGET, far, 2**32 - 1)
    entries = (command(payload=bytes(1000)),)
    for sent in (
        AppendEntries(*ends, far.term, far, far.index, entries),
        Forward(FAR - 1, FAR - 1, bytes(1000)),
        ForwardReply(FAR - 1, FAR - 1, ForwardOutcome.RESULT, bytes(1000)),
    ):
        body = encode_messages([Envelope(GROUP, sent)], SOURCE, TARGET)
        assert decode(body) == ([Envelope(GROUP, sent)], 0)
        assert len(body) <= 1000 + FRAME_OVERHEAD_MAX


@for_all(st.binary(max_size=80))
def test_random_bytes_give_messages_or_a_wire_error(data: bytes) -> None:
    try:
        decode(body_of(data))
    except WireError:
        pass


@for_all(st.lists(st.tuples(st.integers(0, 255), st.binary(max_size=90)), max_size=4))
def test_random_fields_fail_their_own_message_only(parts: list[tuple[int, bytes]]) -> None:
    frame = decode(body_of(HEARTBEAT, *(message(*part) for part in parts), HEARTBEAT))
    assert len(frame.envelopes) + frame.bad == len(parts) + 2
    assert frame.envelopes[0] == frame.envelopes[-1] == Envelope(GROUP, MESSAGES["Heartbeat"])


@for_all(st.lists(envelopes, min_size=1, max_size=3), st.data())
def test_corrupt_bodies_give_messages_or_a_wire_error(
    sent: list[Envelope], data: st.DataObject
) -> None:
    """Such a body passes the frame checksum if it was already corrupt at the sender."""
    body = bytearray(encode_messages(sent, SOURCE, TARGET))
    for _ in range(data.draw(st.integers(1, 4))):
        body[data.draw(st.integers(0, len(body) - 1))] = data.draw(st.integers(0, 255))
    del body[data.draw(st.integers(0, len(body))) :]
    try:
        frame = decode(bytes(body))
    except WireError:
        return
    for envelope in frame.envelopes:
        if isinstance(envelope.message, AppendEntries):
            assert all(entry.record for entry in envelope.message.entries)

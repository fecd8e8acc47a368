"""Check docs/wire.md against the code: its hex dumps must match the encoders' output, and its
tables must list every kind and code.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from enum import IntEnum
from pathlib import Path

import pytest

from tests.support.wire_samples import (
    GROUP,
    HELLO,
    ME,
    PIECE,
    SOURCE,
    TARGET,
    TIME,
    YOU,
    command,
    encode_messages,
    noop,
)
from trioraft._types import EntryId
from trioraft.core import DELIVERY, AppendEntries, Configuration
from trioraft.wire import (
    PING,
    Answer,
    BodyKind,
    ClassVersion,
    Comparison,
    ComparisonStep,
    Envelope,
    Forward,
    ForwardOutcome,
    ForwardReply,
    NodeAddress,
    NodeProblems,
    PulseKind,
    ReplicaFaults,
    Request,
    RequestKind,
    SnapshotAnswer,
    SnapshotEncoder,
    SnapshotReply,
    TraceParent,
    encode_call,
    encode_frame,
    encode_hello,
    encode_piece,
    encode_value,
)
from trioraft.wire._message import _KINDS

DOC = Path(__file__).parents[2] / "docs" / "wire.md"


def annotated(data: bytes, parts: list[tuple[int, str]]) -> str:
    """Return a hex dump of `data`, split into (size, comment) parts."""
    listing, offset = [], 0
    for size, comment in parts:
        for start in range(offset, offset + size, 16):
            piece = data[start : min(start + 16, offset + size)].hex(" ")
            listing.append(f"{piece:<47}  {comment if start == offset else ''}".rstrip())
        offset += size
    assert offset == len(data), f"{len(data) - offset} bytes are not explained"
    return "\n".join(listing)


def hello_listing() -> str:
    return annotated(
        encode_frame([encode_hello(HELLO)]),
        [
            (4, "length of the body: 88"),
            (4, "CRC-32 of the body"),
            (8, '"trioraft"'),
            (1, "protocol version 1"),
            (1, "1: hello"),
            (1, "array of 7"),
            (5, 'cluster id "demo"'),
            (1, "sender: node 1"),
            (1, "receiver: node 2"),
            (34, "sender's store id, 32 characters"),
            (1, "process incarnation 3"),
            (7, 'connection type "append"'),
            (1, "settings: array of 8"),
            (2, "heartbeat interval 100 ms"),
            (3, "election timeout 1000 ms"),
            (1, "leases enabled, with 10% clock drift"),
            (5, "commands of up to 8 MiB"),
            (5, "frames of up to 64 MiB"),
            (1, "feature level 1"),
            (5, "Python 3.11.7"),
            (5, "SQLite 3.40.1"),
        ],
    )


def append_entries_listing() -> str:
    message = AppendEntries(
        ME, YOU, 3, EntryId(2, 4), 4, (noop(5, 3), command(6, 3, encode_value({"x": 1})))
    )
    return annotated(
        encode_frame([encode_messages([Envelope(GROUP, message)], SOURCE, TARGET)]),
        [
            (4, "length of the body: 148"),
            (4, "CRC-32 of the body"),
            (1, "body kind 1: messages"),
            (1, "kind 5: AppendEntries"),
            (4, "size of everything after the genesis: 126"),
            (8, "group 7"),
            (4, "incarnation 1"),
            (4, "genesis 0"),
            (8, "term 3"),
            (8, "previous entry 4@2: term 2"),
            (8, "index 4"),
            (8, "commit index 4"),
            (4, "first record: CRC-32 of the next 41 bytes"),
            (4, "no payload"),
            (8, "group 7"),
            (4, "incarnation 1"),
            (8, "index 5"),
            (8, "term 3"),
            (8, "time: 1,700,000,000 s"),
            (1, "kind 0: NOOP"),
            (4, "second record: CRC-32 of the next 45 bytes"),
            (4, "payload of 4 bytes"),
            (8, "group 7"),
            (4, "incarnation 1"),
            (8, "index 6"),
            (8, "term 3"),
            (8, "time: 1 ms later"),
            (1, "kind 1: COMMAND"),
            (4, 'the payload: {"x": 1} as CBOR'),
        ],
    )


def ping_listing() -> str:
    return annotated(
        PING, [(4, "length of the body: 1"), (4, "CRC-32 of the body"), (1, "body kind 3: ping")]
    )


def piece_listing() -> str:
    return annotated(
        encode_frame([encode_piece(PIECE)]),
        [
            (4, "length of the body: 57"),
            (4, "CRC-32 of the body"),
            (1, "body kind 5: snapshot chunk"),
            (1, "length of the header: 52"),
            (1, "array of 13"),
            (2, "group 7, incarnation 1"),
            (1, "term 3"),
            (2, "snapshot up to 9@3: term 3, index 9"),
            (34, "sha256 of the snapshot, 32 bytes"),
            (3, "size of the file: 4099"),
            (3, "offset 4096"),
            (2, "source: replica 0@0"),
            (3, "target: replica 40@2, term 2, index 40"),
            (1, "genesis 0"),
            (3, 'the data: "end"'),
        ],
    )


def file_listing() -> str:
    encoder = SnapshotEncoder(
        GROUP, EntryId(3, 9), Configuration.bootstrap([1]), compression="none", time=TIME
    )
    for record in ({"x": 1}, None):
        encoder.add(record)
    return annotated(
        encoder.finish(),
        [
            (8, '"TRIORSNP"'),
            (4, "format version 1"),
            (4, "CRC-32 of these 12 bytes"),
            (8, "group 7"),
            (4, "incarnation 1"),
            (8, "up to 9@3: term 3"),
            (8, "index 9"),
            (1, "no compression"),
            (4, "CRC-32 of these 29 bytes"),
            (4, "block: stored size 5"),
            (4, "raw size 5, so not compressed"),
            (4, "CRC-32 of the two sizes and of the block"),
            (4, '{"x": 1}'),
            (1, "null"),
            (4, "manifest: stored size 111"),
            (4, "raw size 0 marks the manifest"),
            (4, "CRC-32 of the two sizes and of the manifest"),
            (1, "array of 13"),
            (4, "group 7, incarnation 1, term 3, index 9"),
            (2, "configuration, 46 bytes"),
            (8, "index 0: the initial configuration"),
            (6, "one voter: node 1"),
            (6, "no outgoing voters, learners or future learners"),
            (6, "one initial voter: node 1"),
            (20, "node 1 has the replica number 0@0"),
            (9, "time: 1,700,000,000 s"),
            (5, '"cbor"'),
            (5, '"none"'),
            (1, "2 records"),
            (1, "raw size 5"),
            (2, "the manifest begins at offset 66"),
            (34, "SHA-256 of the first 66 bytes"),
            (1, "no digests"),
            (8, "the manifest begins at offset 66"),
            (4, "format version 1"),
            (4, "CRC-32 of these 12 bytes"),
            (8, '"TRIORSNE"'),
        ],
    )


def request_listing() -> str:
    """Return the hex dumps of a request and its response."""
    request = annotated(
        encode_call(Request(1, "transfer", [7])),
        [
            (4, "length of the body: 22"),
            (4, "CRC-32 of the body"),
            (1, "body kind 6: request"),
            (8, "request 1"),
            (1, "array of 3"),
            (9, 'method "transfer"'),
            (2, "arguments: [7]"),
            (1, "window 0: no stream"),
        ],
    )
    answer = annotated(
        encode_call(Answer(1, 3)),
        [
            (4, "length of the body: 10"),
            (4, "CRC-32 of the body"),
            (1, "body kind 7: answer"),
            (8, "to request 1"),
            (1, "result: 3"),
        ],
    )
    return f"{request}\n\n{answer}"


LISTINGS = {
    "request": request_listing,
    "hello": hello_listing,
    "append entries": append_entries_listing,
    "ping": ping_listing,
    "piece": piece_listing,
    "snapshot file": file_listing,
}


@pytest.mark.parametrize("listing", LISTINGS.values(), ids=LISTINGS)
def test_the_examples_of_the_document_are_what_the_code_sends(listing: Callable[[], str]) -> None:
    expected = f"```text\n{listing()}\n```"
    assert expected in DOC.read_text("utf-8"), f"docs/wire.md should contain:\n{expected}"


def rows(heading: str) -> list[list[str]]:
    """Return the cells of the tables under a heading, without the first header."""
    section = re.split(
        r"^#+ ",
        DOC.read_text("utf-8").split(f"# {heading}\n", 1)[1],
        maxsplit=1,
        flags=re.MULTILINE,
    )[0]
    table = [line for line in section.splitlines() if line.startswith("|")]
    return [[cell.strip(" `") for cell in line.strip("|").split("|")] for line in table[2:]]


def test_the_table_of_messages_is_complete() -> None:
    lanes = {
        "send_vote": "control",
        "send_append_entries": "append",
        "send_heartbeat_batch": "control",
    }
    verbs = {message: delivery.value for message, delivery in DELIVERY.items()} | {
        Forward: "send_append_entries",
        ForwardReply: "send_append_entries",
        TraceParent: "send_append_entries",
        SnapshotReply: "send_vote",
        ClassVersion: "send_vote",
        ReplicaFaults: "send_vote",
        NodeProblems: "send_vote",
        NodeAddress: "send_vote",
        Comparison: "send_vote",
    }
    expected = {
        (str(kind.number), message.__name__, verbs[message], lanes[verbs[message]])
        for message, kind in _KINDS.items()
    }
    assert {(row[0], row[1], row[4], row[5]) for row in rows("Message kinds")} == expected


@pytest.mark.parametrize(
    "heading, kinds",
    [
        ("Body kinds", BodyKind),
        ("Forwarded requests", RequestKind),
        ("Outcomes", ForwardOutcome),
        ("Heartbeat lines", PulseKind),
        ("Snapshot replies", SnapshotAnswer),
        ("Replica comparison", ComparisonStep),
    ],
    ids=str,
)
def test_the_tables_of_numbers_are_complete(heading: str, kinds: type[IntEnum]) -> None:
    assert {(row[0], row[1]) for row in rows(heading) if row[1].isupper()} == {
        (str(int(kind)), kind.name) for kind in kinds
    }

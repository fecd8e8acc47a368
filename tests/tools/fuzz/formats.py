"""Targets for the messages between nodes, sessions and the log."""

from __future__ import annotations

import zlib
from random import Random
from typing import Any, Final

from tests.support import wire_samples as samples
from trioraft import CorruptLogError, SnapshotError, StorageError, VersionError, WireError
from trioraft._types import EntryId, GroupKey, Member
from trioraft.core import (
    Compaction,
    Configuration,
    Entry,
    HardState,
    decode_configuration,
    encode_configuration,
)
from trioraft.core._configuration import BadConfigurationError
from trioraft.manager._joiner import _decode as decode_join_response
from trioraft.sessions import _session_table as sessions
from trioraft.storage import GroupRecord, NodeRecord, PeerRecord
from trioraft.storage._log_file import BadBytesError, LogEnd
from trioraft.storage._metadata_index import BatchBody, MetadataIndex
from trioraft.storage._node_directory import NodeFile, parse_node_file, render_node_file
from trioraft.storage._segment import encode_compacted, encode_group, encode_tombstone, encode_write
from trioraft.wire import (
    FRAME_HEADER_SIZE,
    Envelope,
    FrameReader,
    decode_call,
    decode_hello,
    decode_messages,
    decode_piece,
    decode_pulse,
    decode_value,
    decode_welcome,
    encode_call,
    encode_frame,
    encode_hello,
    encode_piece,
    encode_pulse,
    encode_value,
    encode_welcome,
    seal,
)

from .mutations import damage, mutate, mutate_encoded
from .runner import Target

KEY: Final = GroupKey(7)


def damage_body(rng: Random, good: bytes) -> bytes:
    """Corrupt a body, which may be CBOR behind a prefix of a few bytes."""
    for start in range(min(len(good), 32)) if rng.random() < 0.5 else ():
        try:
            if type(decode_value(good[start:])) in (list, dict):
                return good[:start] + mutate_encoded(rng, good[start:])
        except WireError:
            continue
    return damage(rng, good)


def read_frames(data: bytes) -> None:
    reader = FrameReader(1 << 20)
    reader.feed(data)
    while reader.next_frame() is not None:
        pass


def apply_session_entry(payload: bytes) -> None:
    """Check an entry as a leader does, and apply it to a table and to a restored copy of that."""
    sessions.check_entry(sessions.without_owner(payload))
    table = _session_table()
    twin = table.restored(table.records())
    for each in (table, twin):
        each.apply(9, payload, lambda command: (command, None))
    copied = twin.restored(decode_value(encode_value(record)) for record in twin.records())
    assert [*table.records()] == [*copied.records()], "the replicas have diverged"


def _session_table() -> sessions.SessionTable:
    table = sessions.SessionTable(())
    for index, entry in enumerate((*SESSION_ENTRIES[:-1], sessions.encode_level(1)), 1):
        table.apply(index, entry, lambda command: (command or [1], None))
    return table


def restore_sessions(records: Any) -> None:
    sessions.SessionTable(()).restored(iter(records if type(records) is list else [records]))


def read_messages(body: bytes) -> None:
    decode_messages(body, samples.SOURCE, samples.TARGET, payload_bytes_max=samples.PAYLOAD_MAX)


def read_batch(content: bytes) -> None:
    """Replay a batch body with a valid checksum, after a batch that created its group."""
    table = MetadataIndex("log")
    table.add_file(1)
    for body in (SEGMENTS[0], content):
        table.apply(BatchBody({KEY.group_id}, 1, 0, body, 0, len(body), 0))


def read_node_file(content: bytes) -> None:
    """Read a node file with a valid checksum."""
    text = content.partition(b"checksum")[0]
    parse_node_file(text + f'checksum = "{zlib.crc32(text):08x}"\n'.encode(), "node.toml")


def _sealed(entry: Entry) -> Entry:
    seal(KEY, entry)
    return entry


ENTRIES: Final = [_sealed(samples.noop(1, 1)), _sealed(samples.command(2, 1))]
SEGMENTS: Final = (
    encode_group(GroupRecord(KEY, Member(1), Configuration({1, 2, 3}))),
    encode_write(KEY, HardState(3, 2), ENTRIES),
    encode_compacted(KEY, Compaction(EntryId(1, 2), EntryId(1, 1), 2)),
    encode_tombstone(KEY, Member(1)),
)
NODE_FILE: Final = render_node_file(
    NodeFile(
        NodeRecord(1, "demo", samples.STORE, 4),
        {2: PeerRecord(2, samples.STORE, "b:1", 2)},
        {None: LogEnd(17, 3), 7: LogEnd(4, 1)},
    )
)

SESSION_ENTRIES: Final = (
    sessions.encode_open(10),
    sessions.with_owner("app", sessions.encode_open(10)),
    sessions.encode_call(1, 1, 0, b"command"),
    sessions.with_owner("app", sessions.encode_call(2, 5, 3, b"")),
    sessions.encode_close(1),
)

TARGETS: Final = {
    "frames": Target((encode_frame([b"one"]) + encode_frame([b"two"]),), read_frames, (WireError,)),
    "messages": Target(
        [
            samples.encode_messages([Envelope(KEY, message)], samples.SOURCE, samples.TARGET)
            for message in samples.MESSAGES.values()
        ],
        read_messages,
        (WireError,),
    ),
    "pulse": Target((encode_pulse(samples.PULSE),), decode_pulse, (WireError,), damage_body),
    "hello": Target((encode_hello(samples.HELLO),), decode_hello, (WireError,), damage_body),
    "welcome": Target(
        (encode_welcome(samples.WELCOME),), decode_welcome, (WireError,), damage_body
    ),
    "piece": Target(
        (encode_piece(samples.PIECE),),
        lambda body: decode_piece(body, samples.SOURCE, samples.TARGET),
        (WireError,),
    ),
    "call": Target(
        [encode_call(message)[FRAME_HEADER_SIZE:] for message in samples.CALLS],
        decode_call,
        (WireError,),
        damage_body,
    ),
    "value": Target(
        (encode_value({"a": [1, -2.5, None, b"x" * 40], "b": {"c": "text"}}),),
        decode_value,
        (WireError,),
    ),
    "join-response": Target(
        ({"is_admitted": True, "members": [[1, 2, "a:1"], [2, 1, "quic://b:1"]]},),
        decode_join_response,
        (WireError,),
        mutate,
    ),
    "configuration": Target(
        (encode_configuration(samples.CONFIGURATION),),
        decode_configuration,
        (BadConfigurationError,),
    ),
    "session-entry": Target(SESSION_ENTRIES, apply_session_entry, (WireError,)),
    "session-table": Target(
        ([*_session_table().records()],), restore_sessions, (SnapshotError, VersionError), mutate
    ),
    "log-batch": Target(SEGMENTS, read_batch, (BadBytesError,)),
    "node-file": Target((NODE_FILE,), read_node_file, (CorruptLogError, StorageError)),
}

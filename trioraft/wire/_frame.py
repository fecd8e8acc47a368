"""Frames, body kinds and log records. All integers are little-endian.

A connection carries a sequence of **frames**:

    4 bytes  length of the body, from 1 to the limit
    4 bytes  CRC-32 (zlib) of the body
    n bytes  the body, whose first byte is its `BodyKind`

- The length is checked before anything is allocated.
- An empty body is invalid. Its CRC-32 is 0, so eight zero bytes would otherwise be a valid frame.
- Frames have no delimiter to resynchronize on. After an error the reader fails permanently, and the
  connection must be closed.

A **record** is an encoded ("sealed") log entry, identical on every disk and connection:

    4 bytes  CRC-32 (zlib) of the rest of the record
    4 bytes  length of the payload
    8 bytes  group id
    4 bytes  group incarnation
    8 bytes  index, from 1
    8 bytes  term, from 1
    8 bytes  time, in Unix milliseconds
    1 byte   entry kind
    n bytes  the payload

- The checksum is end-to-end. The leader computes it once, and followers store and forward the bytes
  they received, so no node can checksum data that is already corrupt.
- It covers the length and the group, so corruption cannot resize a record or move it to another
  group.
- An all-zero header is never valid: the CRC-32 of 41 zero bytes is not 0, and index 0 means none.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import Final
from zlib import crc32

from .._errors import WireError
from .._types import GroupKey
from ..core import BadConfigurationError, Entry, EntryKind, decode_configuration

FRAME_HEADER_SIZE: Final = 8
"""The size of a frame's header, in bytes."""

_HEADER: Final = struct.Struct("<II")

_LARGE_PART: Final = 1 << 16


def encode_frame(body_parts: Sequence[bytes]) -> bytes:
    """Join the parts of a body and prepend the frame header."""
    if len(body_parts[-1]) < _LARGE_PART:
        body = b"".join(body_parts)
        return _HEADER.pack(len(body), crc32(body)) + body
    # NB: a large message is alone in its frame, with its tail as the last part. Copy it only once:
    # allocating another 8 MiB takes longer than the checksum.
    length = checksum = 0
    for part in body_parts:
        length += len(part)
        checksum = crc32(part, checksum)
    return b"".join((_HEADER.pack(length, checksum), *body_parts))


class FrameReader:
    """Splits a byte stream into frame bodies, without I/O. Call `feed` with received data, then
    `next_frame` until it returns None.

    It buffers at most one incomplete frame (`frame_bytes_max` bytes) plus the data of one `feed`.
    """

    def __init__(self, frame_bytes_max: int) -> None:
        self.frame_bytes_max = frame_bytes_max
        """The maximum body size. It may be raised between frames, such as after the handshake."""
        self._buffer = bytearray()
        self._failure: WireError | None = None

    @property
    def buffered(self) -> int:
        """The bytes of an incomplete frame. If this is nonzero at end of stream, the connection was
        lost mid-frame.
        """
        return len(self._buffer)

    def feed(self, data: bytes | bytearray | memoryview) -> None:
        """Add received bytes. Call `next_frame` until it returns None before feeding more."""
        if self._failure is None:
            self._buffer += data

    def next_frame(self) -> bytes | None:
        """Return the next body, or None if it is incomplete.

        Raises:
            WireError: the length is out of range or the checksum is wrong. Every later call raises
                the same error.
        """
        if self._failure is not None:
            raise self._failure
        if len(self._buffer) < FRAME_HEADER_SIZE:
            return None
        length, checksum = _HEADER.unpack_from(self._buffer)
        if not 1 <= length <= self.frame_bytes_max:
            raise self._fail(f"frame of {length} bytes; 1 to {self.frame_bytes_max} are accepted")
        end = FRAME_HEADER_SIZE + length
        if len(self._buffer) < end:
            return None
        with memoryview(self._buffer) as view:
            body = bytes(view[FRAME_HEADER_SIZE:end])
        if crc32(body) != checksum:
            raise self._fail("frame checksum mismatch")
        del self._buffer[:end]
        return body

    def _fail(self, text: str) -> WireError:
        self._failure = WireError(text)
        self._buffer = bytearray()
        return self._failure


class BodyKind(IntEnum):
    """The first byte of every body after the handshake."""

    MESSAGES = 1
    """A batch of group messages, including their records."""
    PULSE = 2
    """A node heartbeat."""
    PING = 3
    """A keepalive probe. The body is only this byte."""
    PONG = 4
    """The response to a ping, also a single byte. On connections between nodes, it is the only
    frame that the accepting side sends after its welcome.
    """
    PIECE = 5
    """A snapshot chunk, on a snapshot connection."""
    REQUEST = 6
    """A client request. This and the following kinds are described in `_call`."""
    ANSWER = 7
    FAILURE = 8
    PART = 9
    TAKEN = 10
    CANCEL = 11
    ASK = 12


_KINDS: Final = {int(kind): kind for kind in BodyKind}
_BARE: Final = frozenset({BodyKind.PING, BodyKind.PONG})

PING: Final = encode_frame([bytes([BodyKind.PING])])
"""A complete ping frame."""

PONG: Final = encode_frame([bytes([BodyKind.PONG])])
"""A complete pong frame."""


def body_kind(body: bytes) -> BodyKind:
    """Return the kind of a body.

    Raises:
        WireError: the body is empty, its kind is unknown, or a ping or pong has trailing bytes.
    """
    kind = _KINDS.get(body[0]) if body else None
    if kind is None:
        raise WireError("body of an unknown kind")
    if kind in _BARE and len(body) != 1:
        raise WireError(f"{len(body) - 1} trailing bytes after a {kind.name.lower()}")
    return kind


_RECORD_HEADER: Final = struct.Struct("<IIqIqqqB")  # signed: an oversized value reads as negative
_SEALED: Final = struct.Struct("<IQIQQQB")  # the header without its checksum
_CRC: Final = struct.Struct("<I")

RECORD_HEADER_SIZE: Final = _RECORD_HEADER.size

_SEALED_PART: Final = slice(_CRC.size, None)
_PAYLOAD_PART: Final = slice(RECORD_HEADER_SIZE, None)

# A dict lookup is several times faster than EntryKind(n). CONFIGURATION is left out so that it goes
# through `_check_configuration`, which validates its payload.
_ENTRY_KINDS: Final[dict[int, EntryKind]] = {
    int(kind): kind for kind in EntryKind if kind is not EntryKind.CONFIGURATION
}


def seal(group: GroupKey, entry: Entry) -> bytes:
    """Return an entry's record. The first call builds it and caches it in `entry.record`."""
    if not entry.record:
        payload = entry.payload
        head = _SEALED.pack(
            len(payload),
            group.group_id,
            group.incarnation,
            entry.index,
            entry.term,
            entry.time,
            entry.kind,
        )
        entry.record = b"".join((_CRC.pack(crc32(payload, crc32(head))), head, payload))
    return entry.record


def open_record(
    data: bytes | memoryview, offset: int, *, payload_bytes_max: int
) -> tuple[GroupKey, Entry, int]:
    """Decode the record at `offset`, and return its group, the entry and the offset after it. The
    entry's `record` is a copy of the bytes.

    Raises:
        WireError: there is no complete, valid record at `offset`, or its payload exceeds
            `payload_bytes_max`. The length is checked against that limit and the end of `data`
            before anything is copied.
    """
    start, limit = offset + RECORD_HEADER_SIZE, len(data)
    if start > limit:
        raise WireError("the bytes end inside the header of a record")
    _, length, group_id, incarnation, *_ = _RECORD_HEADER.unpack_from(data, offset)
    group, end = GroupKey(group_id, incarnation), start + length
    # NB: `open_records` raises the error for a truncated record.
    [entry] = open_records(data, offset, min(end, limit), group, payload_bytes_max)
    if group_id < 0:
        raise WireError("the group id of a record is out of range")
    return group, entry, end


def open_records(
    data: bytes | memoryview, offset: int, end: int, group: GroupKey, payload_bytes_max: int
) -> tuple[Entry, ...]:
    """Decode the records that exactly fill ``data[offset:end]``. All must belong to `group`.

    This is one long loop because a follower decodes every entry of every group here, and a function
    call per record would double the time.

    Raises:
        WireError: as for `open_record`, or a record belongs to another group.
    """
    own_id, own_incarnation = group
    entries: list[Entry] = []
    while offset < end:
        start = offset + RECORD_HEADER_SIZE
        if start > end:
            raise WireError("the bytes end inside the header of a record")
        checksum, length, group_id, incarnation, index, term, time, kind_number = (
            _RECORD_HEADER.unpack_from(data, offset)
        )
        if length > payload_bytes_max:
            raise WireError(
                f"record with a payload of {length} bytes; up to {payload_bytes_max} are accepted"
            )
        following = start + length
        if following > end:
            raise WireError("the bytes end inside the payload of a record")
        record = data[offset:following]
        if type(record) is not bytes:
            record = bytes(record)
        payload = record[_PAYLOAD_PART]
        # NB: copying a small record is faster than creating a view of it.
        whole = record if length < _LARGE_PART else memoryview(record)
        if crc32(whole[_SEALED_PART]) != checksum:
            raise WireError("record checksum mismatch")
        if group_id != own_id or incarnation != own_incarnation:
            raise WireError(
                f"record of group {GroupKey(group_id, incarnation)} in a message of group {group}"
            )
        kind = _ENTRY_KINDS.get(kind_number)
        if kind is None:
            kind = _check_configuration(kind_number, payload)
        if index <= 0 or term <= 0 or time < 0:
            raise WireError("index, term or time of a record is out of range")
        entries.append(Entry(index, term, kind, payload, time, record))
        offset = following
    return tuple(entries)


def _check_configuration(kind_number: int, payload: bytes) -> EntryKind:
    """Validate a configuration record and return its kind. A configuration takes effect as soon as
    it is appended, so an invalid one must be rejected here.
    """
    if kind_number != EntryKind.CONFIGURATION:
        raise WireError(f"record of an unknown kind {kind_number}")
    try:
        decode_configuration(payload)
    except BadConfigurationError as error:
        raise WireError(f"invalid configuration record: {error}") from None
    return EntryKind.CONFIGURATION

"""Frames, the kinds of their bodies, and records. All numbers are little-endian.

**Frames** follow each other on a connection:

    4 bytes  length of the body, 1 to the limit
    4 bytes  CRC-32 (zlib) of the body
    n bytes  the body

- The length is checked before anything is allocated.
- An empty body is refused. The CRC-32 of nothing is 0, so eight zero bytes would otherwise pass as
  a frame.
- After an error, nothing that follows can be trusted, because frames have no mark by which the next
  one could be found. The reader stays broken, and the connection must be closed.

**Bodies** say in their first byte what they hold (`BodyKind`).

**Records** are sealed entries. They are the same bytes on every disk and on every connection:

    4 bytes  CRC-32 (zlib) of everything behind this field
    4 bytes  length of the payload
    8 bytes  group id
    4 bytes  incarnation of the group
    8 bytes  index, from 1
    8 bytes  term, from 1
    8 bytes  time: milliseconds since 1970
    1 byte   kind of the entry
    n bytes  the payload

- The leader seals an entry once. Followers store and forward the bytes that they received. So no
  node computes a checksum over bytes that another node may have damaged before.
- The checksum covers the length and the group. So damage cannot change the size of a record, or
  move it to another group.
- A header of zeros is never valid: the CRC-32 of 41 zero bytes is not 0, and index 0 means none.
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
"""Bytes in front of the body of a frame."""

_HEADER: Final = struct.Struct("<II")

_LARGE_PART: Final = 1 << 16


def encode_frame(body_parts: Sequence[bytes]) -> bytes:
    """Join the parts of a body and put the frame header in front."""
    if len(body_parts[-1]) < _LARGE_PART:
        body = b"".join(body_parts)
        return _HEADER.pack(len(body), crc32(body)) + body
    # NB: a large message is alone in its frame, with its tail as the last part. It is copied only
    # once: finding memory for another copy of 8 MiB takes longer than the checksum.
    length = checksum = 0
    for part in body_parts:
        length += len(part)
        checksum = crc32(part, checksum)
    return b"".join((_HEADER.pack(length, checksum), *body_parts))


class FrameReader:
    """Cuts a stream of bytes into bodies. It does no I/O: `feed` it what arrived, then call
    `next_frame` until that returns None.

    Holds at most one incomplete frame: `frame_bytes_max` bytes, and what one `feed` brought.
    """

    def __init__(self, frame_bytes_max: int) -> None:
        self.frame_bytes_max = frame_bytes_max
        """The largest body. May be raised between two frames, for instance after a handshake."""
        self._buffer = bytearray()
        self._failure: WireError | None = None

    @property
    def buffered(self) -> int:
        """Bytes that wait for the rest of their frame. If this is not 0 at the end of a connection,
        the connection was cut inside a frame.
        """
        return len(self._buffer)

    def feed(self, data: bytes | bytearray | memoryview) -> None:
        """Take bytes as they came from the connection. Call `next_frame` until it returns None
        before the next call.
        """
        if self._failure is None:
            self._buffer += data

    def next_frame(self) -> bytes | None:
        """Return the next body, or None while it is incomplete.

        Raises:
            WireError: the length is out of range or the checksum is wrong. Every
                later call raises it again.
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
            raise self._fail("wrong checksum of a frame")
        del self._buffer[:end]
        return body

    def _fail(self, text: str) -> WireError:
        self._failure = WireError(text)
        self._buffer = bytearray()
        return self._failure


class BodyKind(IntEnum):
    """The first byte of every body after the handshake."""

    MESSAGES = 1
    """Messages of groups, with their records."""
    PULSE = 2
    """The pulse between two nodes."""
    PING = 3
    """The writer of a connection asks whether the peer still answers. The body is this byte alone.
    """
    PONG = 4
    """The answer to a ping. On the lanes of nodes, an acceptor sends no other frames after its
    welcome. The body is this byte alone.
    """
    PIECE = 5
    """A piece of a snapshot, on a connection for snapshots."""
    REQUEST = 6
    """A request of a caller that is no node. This kind and those that follow are in `_call`."""
    ANSWER = 7
    FAILURE = 8
    PART = 9
    TAKEN = 10
    CANCEL = 11
    ASK = 12


_KINDS: Final = {int(kind): kind for kind in BodyKind}
_BARE: Final = frozenset({BodyKind.PING, BodyKind.PONG})

PING: Final = encode_frame([bytes([BodyKind.PING])])
"""The whole frame of a ping."""

PONG: Final = encode_frame([bytes([BodyKind.PONG])])
"""The whole frame of a pong."""


def body_kind(body: bytes) -> BodyKind:
    """Tell from the first byte of a body what the body holds.

    Raises:
        WireError: the kind is unknown, the body is empty, or more bytes follow a ping or pong.
    """
    kind = _KINDS.get(body[0]) if body else None
    if kind is None:
        raise WireError("body of an unknown kind")
    if kind in _BARE and len(body) != 1:
        raise WireError(f"{len(body) - 1} bytes behind a {kind.name.lower()}")
    return kind


_RECORD_HEADER: Final = struct.Struct("<IIqIqqqB")  # a number that is too large comes out negative
_SEALED: Final = struct.Struct("<IQIQQQB")  # the header without its checksum
_CRC: Final = struct.Struct("<I")

RECORD_HEADER_SIZE: Final = _RECORD_HEADER.size

_SEALED_PART: Final = slice(_CRC.size, None)
_PAYLOAD_PART: Final = slice(RECORD_HEADER_SIZE, None)

# A look-up here is several times quicker than EntryKind(n). CONFIGURATION is missing: it is rare,
# and `_check_configuration` also checks its payload.
_ENTRY_KINDS: Final[dict[int, EntryKind]] = {
    int(kind): kind for kind in EntryKind if kind is not EntryKind.CONFIGURATION
}


def seal(group: GroupKey, entry: Entry) -> bytes:
    """Return the record of an entry. The first call makes the record and keeps it in
    `entry.record`.
    """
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
    """Read the record at `offset`. Return its group, the entry, and the offset behind the record.
    The entry has `record` set to its own copy of the bytes.

    Raises:
        WireError: there is no whole, valid record at `offset`, or its payload is larger than
            `payload_bytes_max`. The length is checked against that limit and against the end of
            `data` before anything is copied.
    """
    start, limit = offset + RECORD_HEADER_SIZE, len(data)
    if start > limit:
        raise WireError("the bytes end inside the header of a record")
    _, length, group_id, incarnation, *_ = _RECORD_HEADER.unpack_from(data, offset)
    group, end = GroupKey(group_id, incarnation), start + length
    # NB: without a whole record, the error is that of `open_records`.
    [entry] = open_records(data, offset, min(end, limit), group, payload_bytes_max)
    if group_id < 0:
        raise WireError("the group id of a record is out of range")
    return group, entry, end


def open_records(
    data: bytes | memoryview, offset: int, end: int, group: GroupKey, payload_bytes_max: int
) -> tuple[Entry, ...]:
    """Read the records that fill ``data[offset:end]`` exactly. All of them must be of `group`.

    This is one long loop, because a follower opens every entry of every group here. A function call
    for each record would double the time.

    Raises:
        WireError: as `open_record`; or a record belongs to another group.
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
        # NB: to copy a small record takes less time than to make a view of it.
        whole = record if length < _LARGE_PART else memoryview(record)
        if crc32(whole[_SEALED_PART]) != checksum:
            raise WireError("wrong checksum of a record")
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
    """Return the kind CONFIGURATION if the payload is a valid configuration. A configuration takes
    effect when it is appended, before it is committed. So an invalid one must be refused here.
    """
    if kind_number != EntryKind.CONFIGURATION:
        raise WireError(f"record of an unknown kind {kind_number}")
    try:
        decode_configuration(payload)
    except BadConfigurationError as error:
        raise WireError(f"record of a configuration that is none: {error}") from None
    return EntryKind.CONFIGURATION

"""Translates the encodings of b8069af into the current ones. There is no I/O here.

Replicas migrate independently and must arrive at identical entries. So the fields that b8069af
lacks get constants: every entry has the time 0, and no group knows its initial voters (genesis 0).
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Any, Final
from zlib import crc32

import cbor2

from ..._errors import WireError
from ..._types import GroupKey
from ...core import Entry, EntryKind
from ...wire import decode_value, seal
from .._log_file import BadBytesError
from .._segment import MEMBER_SIZE, SegmentKind

ENTRIES_HEADER: Final = struct.Struct("<QQQQI")
"""First and last index, first and last term, flags."""

_RECORD: Final = struct.Struct("<IIQIQQB")
"""Checksum, payload size, group id, incarnation, index, term, kind."""
_SEGMENT: Final = struct.Struct("<B3xIQI")
_METADATA: Final = struct.Struct("<84sIIII")
"""Fields up to the last index; size of the first configuration; counts of runs, segment files and
configurations.
"""
_METADATA_CONFIGURATION: Final = struct.Struct("<QI")
_SECTION: Final = struct.Struct("<III")
_TRAILER: Final = struct.Struct("<QII8s")

_NO_TIME: Final = bytes(8)
_NO_GENESIS: Final = bytes(4)
_NO_INITIAL_VOTERS: Final = bytes(2)


def translate_configuration(data: bytes) -> bytes:
    """Add an empty fifth list of nodes, the initial voters."""
    offset = 8
    for _ in range(4):
        offset += 2 + 4 * int.from_bytes(data[offset : offset + 2], "little")
    return data[:offset] + _NO_INITIAL_VOTERS + data[offset:]


def translate_records(data: bytes, key: GroupKey, offset: int = 0) -> Iterator[Entry]:
    """Yield the records from `offset` on, as sealed entries.

    Raises:
        BadBytesError: a record is corrupt, or belongs to another group.
    """
    while offset < len(data):
        start = offset + _RECORD.size
        if start > len(data):
            raise BadBytesError("a record is truncated")
        checksum, size, group_id, incarnation, index, term, kind = _RECORD.unpack_from(data, offset)
        payload = data[start : start + size]
        if crc32(payload, crc32(data[offset + 4 : start])) != checksum:
            raise BadBytesError("a record does not match its checksum")
        if GroupKey(group_id, incarnation) != key or kind > EntryKind.SESSION:
            raise BadBytesError(f"a record is not an entry of group {key}")
        if kind == EntryKind.CONFIGURATION:
            payload = translate_configuration(payload)
        entry = Entry(index, term, EntryKind(kind), payload, 0)
        seal(key, entry)
        yield entry
        offset = start + size


def translate_segment(kind: int, key: GroupKey, content: bytes) -> bytes:
    """Return the translated segment, including its header.

    Records are translated only if `MetadataIndex` decodes them. Otherwise it needs only their
    location.

    Raises:
        BadBytesError: the content is malformed.
    """
    try:
        match kind:
            case SegmentKind.ENTRIES | SegmentKind.REWRITTEN:
                *_, first_term, last_term, flags = ENTRIES_HEADER.unpack_from(content)
                records = content[ENTRIES_HEADER.size :]
                if flags or first_term != last_term:
                    records = b"".join(entry.record for entry in translate_records(records, key))
                content = content[:32] + _NO_TIME + content[32 : ENTRIES_HEADER.size] + records
            case SegmentKind.GROUP:
                size = MEMBER_SIZE + 1
                content = content[:size] + translate_configuration(content[size:])
            case SegmentKind.INSTALLED:
                content = content[:16] + _NO_TIME + translate_configuration(content[16:])
            case SegmentKind.NUMBER:
                content += _NO_GENESIS
            case SegmentKind.METADATA:
                content = translate_metadata(content)
    except struct.error:
        raise BadBytesError("a segment is truncated") from None
    return _SEGMENT.pack(kind, len(content), *key) + content


def translate_metadata(content: bytes) -> bytes:
    """Translate the content of a metadata segment.

    Raises:
        struct.error: it is truncated.
    """
    if len(content) == MEMBER_SIZE:
        return content  # a tombstone
    fields, size, runs, files, changes = _METADATA.unpack_from(content)
    start = _METADATA.size + size
    offset = start + 16 * runs + 32 * files
    first = translate_configuration(content[_METADATA.size : start])
    counts = struct.pack("<IIII", len(first), runs, files, changes)
    parts = [fields, _NO_TIME, counts, first, content[start:offset]]
    for _ in range(changes):
        index, size = _METADATA_CONFIGURATION.unpack_from(content, offset)
        start = offset + _METADATA_CONFIGURATION.size
        offset = start + size
        configuration = translate_configuration(content[start:offset])
        parts += [_METADATA_CONFIGURATION.pack(index, len(configuration)), configuration]
    return b"".join([*parts, content[offset:]])


def translate_snapshot_end(tail: bytes, size: int) -> tuple[int, bytes]:
    """Return the offset of a snapshot's manifest, and the bytes that replace the file from there.

    Args:
        tail: the end of the file, which includes the manifest.
        size: the size of the whole file.

    Raises:
        BadBytesError: the manifest is corrupt.
    """
    try:
        trailer = tail[-_TRAILER.size :]
        start = _TRAILER.unpack(trailer)[0]
        section = tail[start - size : -_TRAILER.size]
        stored = section[_SECTION.size :]
        if section != _manifest_section(stored):
            raise BadBytesError("the manifest does not match its checksum")
        fields = list(decode_value(stored))
        fields[4:5] = translate_configuration(fields[4]), 0
    except (struct.error, WireError, TypeError, IndexError) as error:
        raise BadBytesError(f"bad manifest: {error}") from None
    no_digests = b""
    return start, _manifest_section(cbor2.dumps([*fields, no_digests])) + trailer


def _manifest_section(stored: bytes) -> bytes:
    checksum = crc32(stored, crc32(struct.pack("<II", len(stored), 0)))
    return _SECTION.pack(len(stored), 0, checksum) + stored


class SessionRecords:
    """Translates the session table at the start of a snapshot, and passes other records through.

    b8069af wrote the number of *records*, then ``[session, acknowledged, results]``. Now the number
    of *sessions* comes first, each record says whether more of its session follow, and an encoded
    result is wrapped in a list, which is empty if the result was not kept.
    """

    def __init__(self) -> None:
        self._count: int | None = None
        self._table: list[list[Any]] = []

    def translate(self, record: Any) -> list[Any]:
        """Take the next record, and return those that can be written now.

        Raises:
            BadBytesError: the snapshot does not start with a session table.
        """
        if self._count == len(self._table):
            return [record]
        match record:
            case int(count) if self._count is None:
                self._count = count
            case [int(session), int(acknowledged), dict(results)] if self._count is not None:
                if self._table and self._table[-1][0] == session:
                    self._table[-1][3] = True
                kept = {key: [] if one == b"\x80" else [one] for key, one in results.items()}
                self._table.append([session, acknowledged, kept, False])
            case _:
                raise BadBytesError("the snapshot does not start with a session table")
        if self._count != len(self._table):
            return []
        return [len({session for session, *_ in self._table}), *self._table]

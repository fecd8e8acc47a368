"""The encoding of segments. A batch consists of segments, each of which records one event of one
group.

``docs/disk.md`` specifies the format, and `GroupMetadata` implements the effect of each kind.
Segments have three sources:

* a group writes entries, votes, compactions and so on;
* the cleaner records that it has moved entries;
* a checkpoint repeats each group's metadata, so that older files need not be read.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

import attrs

from .._errors import InvariantError, WireError
from .._types import EntryId, GroupKey, Index, Member, Millis, Term
from ..core import (
    Compaction,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    InstallSnapshot,
    Outline,
    encode_configuration,
)
from ..wire import open_records
from ._contract import GroupRecord
from ._group_metadata import ConfigurationCache, GroupMetadata, SegmentFileRange, Tombstone
from ._log_file import BadBytesError

_SEGMENT_HEADER: Final = struct.Struct("<B3xIQI")
"""Kind, content size, group id, incarnation."""
SEGMENT_HEADER_SIZE: Final = _SEGMENT_HEADER.size

SEGMENT_RECORDS_BYTES_MAX: Final = 1 << 18
"""The size limit for the records of one segment, except for a single larger record. It bounds how
much must be read to find one entry.
"""
WRITE_BYTES_MAX: Final = 1 << 31
"""The size limit for one write. It is far above what flow control allows, and fits the length
field.
"""

_ENTRIES: Final = struct.Struct("<QQQQQI")
"""Index of the first and of the last entry, term of the first and of the last entry, time of the
last entry, flags.
"""
ENTRIES_HEADER_SIZE: Final = _ENTRIES.size
ENTRIES_SEGMENT: Final = struct.Struct(_SEGMENT_HEADER.format + _ENTRIES.format.removeprefix("<"))
"""The segment header and the entries header combined, so that one call packs or unpacks both."""
_HAS_CONFIGURATIONS: Final = 1

_VOTE: Final = struct.Struct("<QI")
"""Term, node voted for or 0."""
_MEMBER: Final = struct.Struct("<IQQ")
"""Node id, replica number as term and index."""
MEMBER_SIZE: Final = _MEMBER.size
_GROUP: Final = struct.Struct("<IQQB")
"""Member, flags. Followed by the optional class name and the configuration."""
_GROUP_AWAITS_NUMBER: Final = 1
_GROUP_HAS_CLASS: Final = 2
_INSTALLED: Final = struct.Struct("<QQQ")
"""Snapshot as term and index, time. The configuration follows."""
_NUMBER: Final = struct.Struct("<QQI")
"""Replica number as term and index; the genesis of the group that assigned it."""
_COMPACTED: Final = struct.Struct("<QQQQQ")
"""Snapshot as term and index, start as term and index, commit."""
_SEGMENT_FILE: Final = struct.Struct("<QQQ")
"""First and last index, file size. Followed by the runs of terms."""
_RUN: Final = struct.Struct("<QQ")
"""First index, term."""
_END: Final = struct.Struct("<QI")
"""Number of metadata segments; 1 if they cover every group, else 0."""


class SegmentKind(IntEnum):
    """What a segment holds. There is no kind 0, so zeros are never a segment."""

    ENTRIES = 1
    """Consecutive records of one group, in the wire encoding. They replace all entries at and above
    the first one's index.
    """
    VOTE = 2
    """The term and the vote of a group."""
    GROUP = 3
    """The creation of a replica: its `GroupRecord`."""
    TOMBSTONE = 4
    """The removal of a replica. It supersedes the group's earlier segments, and bars replica
    numbers from reuse.
    """
    COMPACTED = 5
    """A prefix of the log was compacted."""
    INSTALLED = 6
    """The log now starts at an installed snapshot."""
    REWRITTEN = 7
    """Records copied from an older log file. This changes the location of existing entries, and
    never adds any.
    """
    SEGMENT_FILE = 8
    """Entries were moved to a segment file. This changes the location of existing entries, and
    never adds any.
    """
    METADATA = 9
    """Part of a checkpoint: one group's metadata as of the end of the previous file."""
    END_OF_CHECKPOINT = 10
    """The checkpoint is complete. This segment belongs to no group."""
    NUMBER = 11
    """The replica was assigned a new replica number."""


_KIND_MAX: Final = int(max(SegmentKind))

NO_GROUP: Final = GroupKey(0, 0)


class EntriesHeader(NamedTuple):
    """A summary of a segment's records, which usually makes decoding them unnecessary."""

    first: Index
    last: Index
    first_term: Term
    last_term: Term
    time: Millis
    """The time of the last entry."""
    flags: int

    @property
    def is_plain(self) -> bool:
        """Whether the records are all of one term, and none is a configuration."""
        return self.first_term == self.last_term and not self.flags


# --- segments written by groups -------------------------------------------------------------------


def encode_write(
    key: GroupKey,
    hard_state: HardState | None,
    entries: Sequence[Entry],
    install: InstallSnapshot | None = None,
    me: Member | None = None,
) -> bytes:
    """Build the segments of one write.

    Raises:
        InvariantError: an entry is not sealed.
    """
    # NB: this runs for every write, and most writes contain only entries.
    if hard_state is None and install is None and me is None:
        return _encode_entries(_KIND_ENTRIES, key, entries) if entries else b""
    parts: list[bytes] = []
    if hard_state is not None:
        vote = _VOTE.pack(hard_state.term, hard_state.vote or 0)
        parts.append(_segment(SegmentKind.VOTE, key, vote))
    if me is not None:
        parts.append(_segment(SegmentKind.NUMBER, key, _NUMBER.pack(*me.replica, me.genesis)))
    if install is not None:
        parts.append(
            _segment(
                SegmentKind.INSTALLED,
                key,
                _INSTALLED.pack(*install.at, install.time)
                + encode_configuration(install.configuration),
            )
        )
    if entries:
        parts.append(_encode_entries(_KIND_ENTRIES, key, entries))
    return b"".join(parts)


def encode_rewritten(key: GroupKey, entries: Sequence[Entry]) -> bytes:
    """Build the segments that rewrite these entries into the current file, one term per segment."""
    runs: list[list[Entry]] = []
    for entry in entries:
        if runs and runs[-1][-1].id == EntryId(entry.term, entry.index - 1):
            runs[-1].append(entry)
        else:
            runs.append([entry])
    return b"".join(_encode_entries(_KIND_REWRITTEN, key, run) for run in runs)


_KIND_ENTRIES: Final = int(SegmentKind.ENTRIES)
_KIND_REWRITTEN: Final = int(SegmentKind.REWRITTEN)
_CONFIGURATION: Final = EntryKind.CONFIGURATION


def _encode_entries(kind: int, key: GroupKey, entries: Sequence[Entry]) -> bytes:
    first, last = entries[0], entries[-1]
    if first is last and (record := first.record):
        # Fast path: most writes have one entry.
        flags = _HAS_CONFIGURATIONS if first.kind is _CONFIGURATION else 0
        size, index, term = ENTRIES_HEADER_SIZE + len(record), first.index, first.term
        return (
            ENTRIES_SEGMENT.pack(
                kind, size, key[0], key[1], index, index, term, term, first.time, flags
            )
            + record
        )
    records = [entry.record for entry in entries]
    if not all(records):
        raise InvariantError(f"an entry of {key} was handed to the log unsealed")
    size = sum(map(len, records))
    if size > SEGMENT_RECORDS_BYTES_MAX and len(entries) > 1:
        return b"".join(_encode_entries(kind, key, piece) for piece in _pieces(entries))
    flags = _HAS_CONFIGURATIONS if _CONFIGURATION in [entry.kind for entry in entries] else 0
    header = ENTRIES_SEGMENT.pack(
        kind,
        ENTRIES_HEADER_SIZE + size,
        *key,
        first.index,
        last.index,
        first.term,
        last.term,
        last.time,
        flags,
    )
    return b"".join((header, *records))


def _pieces(entries: Sequence[Entry]) -> Iterator[Sequence[Entry]]:
    start = size = 0
    for position, entry in enumerate(entries):
        if position > start and size + len(entry.record) > SEGMENT_RECORDS_BYTES_MAX:
            yield entries[start:position]
            start, size = position, 0
        size += len(entry.record)
    yield entries[start:]


def encode_compacted(key: GroupKey, compaction: Compaction) -> bytes:
    content = _COMPACTED.pack(*compaction.snapshot, *compaction.start, compaction.commit)
    return _segment(SegmentKind.COMPACTED, key, content)


def encode_group(record: GroupRecord) -> bytes:
    class_name = _encode_class(record.class_name)
    flags = _GROUP_AWAITS_NUMBER * record.awaits_number + _GROUP_HAS_CLASS * bool(class_name)
    head = _GROUP.pack(record.me.node_id, *record.me.replica, flags) + class_name
    return _segment(
        SegmentKind.GROUP, record.key, head + encode_configuration(record.configuration)
    )


def _encode_class(name: str) -> bytes:
    """Encode the name of a state machine class. An empty name takes no bytes."""
    data = name.encode()
    return bytes([len(data)]) + data if data else b""


def encode_tombstone(key: GroupKey, barred: Member) -> bytes:
    """Build the segment that removes a replica.

    Args:
        barred: this node, with the highest replica number that must not be reused.
    """
    return _segment(SegmentKind.TOMBSTONE, key, encode_member(barred))


# --- segments written by the cleaner and by checkpoints -------------------------------------------


def encode_segment_file(
    key: GroupKey, first: Index, last: Index, size: int, runs: Sequence[tuple[Index, Term]]
) -> bytes:
    """Build the segment that records a move of entries to ``logs/{first}.log``.

    Args:
        size: the size of that file in bytes.
        runs: the first index and the term of each run of entries with one term, starting at
            `first`.
    """
    content = _SEGMENT_FILE.pack(first, last, size) + b"".join(_RUN.pack(*run) for run in runs)
    return _segment(SegmentKind.SEGMENT_FILE, key, content)


def encode_metadata(key: GroupKey, content: bytes) -> bytes:
    return _segment(SegmentKind.METADATA, key, content)


def encode_end_of_checkpoint(count: int, *, is_whole: bool) -> bytes:
    """Build the segment that ends a checkpoint.

    Args:
        is_whole: no group is corrupt, so the checkpoint covers every group.
    """
    return _segment(SegmentKind.END_OF_CHECKPOINT, NO_GROUP, _END.pack(count, is_whole))


def _segment(kind: SegmentKind, key: GroupKey, content: bytes) -> bytes:
    return _SEGMENT_HEADER.pack(kind, len(content), *key) + content


def encode_member(member: Member) -> bytes:
    return _MEMBER.pack(member.node_id, *member.replica)


# --- decoding -------------------------------------------------------------------------------------


def decode_segment_header(
    data: bytes | bytearray, offset: int, end: int
) -> tuple[int, GroupKey, int, int]:
    """Return the kind, the group, and the content's start and end for the segment at `offset`.
    `end` is the end of the batch body.

    Raises:
        BadBytesError: the segment header is invalid.
    """
    start = offset + SEGMENT_HEADER_SIZE
    if start > end:
        raise BadBytesError("a segment header is truncated")
    kind, size, group_id, incarnation = _SEGMENT_HEADER.unpack_from(data, offset)
    if size > end - start:
        raise BadBytesError("a segment is longer than its batch")
    if not 0 < kind <= _KIND_MAX:
        raise BadBytesError(f"a segment of unknown kind {kind}")
    return kind, GroupKey(group_id, incarnation), start, start + size


def decode_entries_header(data: bytes | bytearray, start: int, end: int) -> EntriesHeader:
    if end - start < ENTRIES_HEADER_SIZE:
        raise BadBytesError("a segment of entries is truncated")
    header = EntriesHeader._make(_ENTRIES.unpack_from(data, start))
    if not (
        0 < header.first <= header.last
        and header.first_term <= header.last_term
        and header.flags <= _HAS_CONFIGURATIONS
    ):
        raise BadBytesError("a segment of entries has an invalid header")
    return header


def decode_entries(
    data: bytes | bytearray, key: GroupKey, start: int, end: int, header: EntriesHeader
) -> tuple[Entry, ...]:
    """Decode the records of a segment.

    Raises:
        BadBytesError: a record is corrupt, or the records do not match `header`.
    """
    records = bytes(data[start + ENTRIES_HEADER_SIZE : end])
    try:
        entries = open_records(records, 0, len(records), group=key, payload_bytes_max=len(records))
    except WireError as error:
        raise BadBytesError(str(error)) from None
    # NB: `header.last` is untrusted, so it must not determine the size of a list.
    indexes = [*range(header.first, header.first + len(entries))]
    if indexes[-1:] != [header.last] or [entry.index for entry in entries] != indexes:
        raise BadBytesError("the indexes in a segment do not match its header")
    if entries[0].term != header.first_term or entries[-1].term != header.last_term:
        raise BadBytesError("the terms in a segment do not match its header")
    if entries[-1].time != header.time:
        raise BadBytesError("the time of the last entry in a segment does not match its header")
    return entries


def decode_vote(content: bytes) -> HardState:
    term, vote = _unpack(_VOTE, content, "a vote")
    return HardState(term, vote or None)


def decode_group(key: GroupKey, content: bytes, configurations: ConfigurationCache) -> GroupRecord:
    reader = _Reader(content)
    node_id, term, index, flags = reader.take(_GROUP)
    if flags > _GROUP_AWAITS_NUMBER | _GROUP_HAS_CLASS:
        raise BadBytesError("a group with unknown flags")
    class_name = reader.take_class() if flags & _GROUP_HAS_CLASS else ""
    return GroupRecord(
        key,
        Member(node_id, EntryId(term, index)),
        configurations.decode(content[reader.offset :]),
        bool(flags & _GROUP_AWAITS_NUMBER),
        class_name,
    )


def decode_number(content: bytes) -> tuple[EntryId, int]:
    """Return the replica number, and the genesis of the group that assigned it."""
    term, index, genesis = _unpack(_NUMBER, content, "a replica number")
    return EntryId(term, index), genesis


def decode_member(content: bytes) -> Member:
    node_id, term, index = _unpack(_MEMBER, content, "a member")
    return Member(node_id, EntryId(term, index))


def decode_compacted(content: bytes) -> tuple[EntryId, EntryId, Index]:
    """Return the snapshot, the start of the log, and the commit index."""
    fields = _unpack(_COMPACTED, content, "a compaction")
    return EntryId(*fields[:2]), EntryId(*fields[2:4]), fields[4]


def decode_installed(content: bytes) -> tuple[EntryId, Millis, bytes]:
    """Return the last entry of the snapshot, its time, and the configuration as bytes."""
    if len(content) < _INSTALLED.size:
        raise BadBytesError("an installed snapshot has the wrong size")
    term, index, time = _INSTALLED.unpack_from(content)
    return EntryId(term, index), time, content[_INSTALLED.size :]


def decode_segment_file(content: bytes) -> tuple[Index, Index, int, list[tuple[Index, Term]]]:
    """Return the first and the last index, the size of the file, and the runs of terms."""
    rest = len(content) - _SEGMENT_FILE.size
    if rest <= 0 or rest % _RUN.size:
        raise BadBytesError("a reference to a segment file has the wrong size")
    first, last, size = _SEGMENT_FILE.unpack_from(content)
    runs = list(_RUN.iter_unpack(content[_SEGMENT_FILE.size :]))
    indexes, terms = [index for index, _ in runs], [term for _, term in runs]
    if (
        indexes[0] != first
        or indexes[-1] > last
        or indexes != sorted(set(indexes))
        or terms != sorted(set(terms))
    ):
        raise BadBytesError("a reference to a segment file has invalid terms")
    return first, last, size, runs


def decode_end_of_checkpoint(content: bytes) -> tuple[int, bool]:
    """Return the number of metadata segments, and whether they cover every group."""
    count, is_whole = _unpack(_END, content, "the end of a checkpoint")
    return count, bool(is_whole)


def _unpack(layout: struct.Struct, content: bytes, what: str) -> tuple[int, ...]:
    if len(content) != layout.size:
        raise BadBytesError(f"{what} has the wrong size")
    return layout.unpack(content)


# The content of a metadata segment.

_LIVE_GROUP: Final = struct.Struct("<IQQ I QI Q QQ QQQQ IIII")
"""Member; genesis; term and vote; commit; snapshot as term and index; start as term and index, last
index, time of the last entry; size of the initial configuration; counts of runs, segment files and
configurations.
"""
_AWAITS_NUMBER: Final = 1  # stored in the genesis field; a genesis is never 1
_HAS_CLASS: Final = 1 << 31
"""Added to the count of configurations if the content ends with a class name."""
_METADATA_RUN: Final = struct.Struct("<QQ")
_METADATA_SEGMENT_FILE: Final = struct.Struct("<QQQQ")
"""Origin, first, last, file size."""
_METADATA_CONFIGURATION: Final = struct.Struct("<QI")
"""Index, size of the configuration that follows."""

EncodedConfigurations = dict[int, tuple[Configuration, bytes]]
"""Encoded configurations by `id` of the object. The value keeps the object alive, so its id cannot
be reused.
"""


def encode_metadata_content(metadata: GroupMetadata, encoded: EncodedConfigurations) -> bytes:
    """Encode the metadata of a group that has not failed, for a checkpoint.

    The encoding is canonical, so recovery can compare a checkpoint with the known state byte by
    byte.

    Args:
        encoded: a cache of encoded configurations, which many groups share.
    """
    record, outline = metadata.record, metadata.outline
    if metadata.me is None or metadata.key is None:
        raise InvariantError(f"there is no metadata to encode for group {metadata.group_id}")
    if record is None:
        return encode_member(metadata.me)
    first = _encoded(record.configuration, encoded)
    runs, state = outline.runs, metadata.hard_state
    node_id, (replica_term, replica_index), genesis = metadata.me
    changes, class_name = len(outline.configurations), _encode_class(record.class_name)
    counts = (
        len(first),
        len(runs),
        len(metadata.segment_files),
        changes + _HAS_CLASS * bool(class_name),
    )
    # NB: this runs for thousands of groups in a row. Most have one run and nothing after it.
    content = (
        _LIVE_GROUP.pack(
            node_id,
            replica_term,
            replica_index,
            _AWAITS_NUMBER if record.awaits_number else genesis,
            state.term,
            state.vote or 0,
            metadata.commit,
            *metadata.snapshot,
            *outline.start,
            outline.last_index,
            outline.time,
            *counts,
        )
        + first
    )
    for run in runs:
        content += _METADATA_RUN.pack(*run)
    for file in metadata.segment_files:
        content += _METADATA_SEGMENT_FILE.pack(*file)
    for index, configuration in outline.configurations:
        data = _encoded(configuration, encoded)
        content += _METADATA_CONFIGURATION.pack(index, len(data)) + data
    return content + class_name


def _encoded(configuration: Configuration, encoded: EncodedConfigurations) -> bytes:
    found = encoded.get(id(configuration))
    if found is None:
        found = encoded[id(configuration)] = configuration, encode_configuration(configuration)
    return found[1]


def decode_metadata(
    key: GroupKey, content: bytes, configurations: ConfigurationCache
) -> GroupMetadata:
    """Decode the result of `encode_metadata_content`.

    Raises:
        BadBytesError: the content is invalid.
    """
    if len(content) == MEMBER_SIZE:
        node_id, barred, _ = decode_member(content)
        return GroupMetadata.removed(Tombstone(key, barred), node_id)
    reader = _Reader(content)
    fields = reader.take(_LIVE_GROUP)
    genesis, term, vote, commit = fields[3:7]
    last, time, length, run_count, file_count, configuration_count = fields[11:]
    me, awaits_number = decode_member(content[:MEMBER_SIZE]), genesis == _AWAITS_NUMBER
    if not awaits_number:
        me = me._replace(genesis=genesis)
    first = configurations.decode(reader.take_bytes(length))
    record = GroupRecord(key, me, first, awaits_number)
    metadata = GroupMetadata.live(record)
    metadata.hard_state, metadata.commit = HardState(term, vote or None), commit
    metadata.snapshot, start = EntryId(*fields[7:9]), EntryId(*fields[9:11])
    runs = [reader.take(_METADATA_RUN) for _ in range(run_count)]
    metadata.segment_files = tuple(
        SegmentFileRange._make(reader.take(_METADATA_SEGMENT_FILE)) for _ in range(file_count)
    )
    history = [
        (index, configurations.decode(reader.take_bytes(size)))
        for index, size in (
            reader.take(_METADATA_CONFIGURATION) for _ in range(configuration_count % _HAS_CLASS)
        )
    ]
    if configuration_count & _HAS_CLASS:
        metadata.record = attrs.evolve(record, class_name=reader.take_class())
    try:
        metadata.outline = Outline(start, runs, last, history, time)  # type: ignore[arg-type]  # a run is two numbers
    except InvariantError as error:
        raise BadBytesError(str(error)) from None
    if reader.offset != len(content) or not _is_possible(metadata):
        raise BadBytesError(f"the metadata of {key} is invalid")
    return metadata


def _is_possible(metadata: GroupMetadata) -> bool:
    start, last = metadata.outline.start_index, metadata.outline.last_index
    if metadata.outline.configurations and metadata.outline.configurations[0][0] > start:
        return False
    for file in metadata.segment_files:
        if not (start < file.first <= file.last <= last and file.origin <= file.first):
            return False
        start = file.last
    return True


class _Reader:
    """Reads fields sequentially, with bounds checks."""

    def __init__(self, content: bytes) -> None:
        self.content, self.offset = content, 0

    def take(self, layout: struct.Struct) -> tuple[int, ...]:
        return layout.unpack(self.take_bytes(layout.size))

    def take_bytes(self, size: int) -> bytes:
        taken = self.content[self.offset : self.offset + size]
        if len(taken) != size:
            raise BadBytesError("a record is truncated")
        self.offset += size
        return taken

    def take_class(self) -> str:
        """Read the name of a state machine class.

        Raises:
            BadBytesError: the name is empty or is not valid UTF-8.
        """
        name = self.take_bytes(self.take_bytes(1)[0])
        try:
            if name:
                return name.decode()
        except UnicodeDecodeError:
            pass
        raise BadBytesError("a group has an invalid class name")

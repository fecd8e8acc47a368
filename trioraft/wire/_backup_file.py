"""The backup file format, without I/O.

    prefix    8 bytes magic, 4 bytes version, 4 bytes CRC-32 of these 12
    part...   a frame, as on a connection: 4 bytes length of the body, 4 bytes CRC-32 of the body,
              the body

The first byte of a body is its kind (`_Kind`). A backup consists of a header, the groups, and an
end marker. Each group consists of a description, the chunks of its snapshot file, the entries after
the snapshot, and a group end marker. A group may have no snapshot or no entries.

- A group's end marker holds the SHA-256 of all its parts. The final marker holds the SHA-256 of the
  header and the group end markers. Each group and the whole file thus have a checksum, and the data
  is hashed only once.
- The final marker has a fixed size, so truncation can be detected from the last bytes (`is_whole`).
- An interrupted backup can resume after its last complete part (`BackupReader.continued`).
- What the backup lacks (`BackupGaps`) is listed just before the final marker. A file has the lowest
  format version that can express its gaps, so older releases reject only what they would misread.
- A copy of a group with an exchange replaces any earlier copy of that group in the file.
- Files are untrusted: lengths are checked before anything is allocated.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from enum import IntEnum
from hashlib import sha256
from typing import Any, Final, TypeAlias
from zlib import crc32

import attrs
import cbor2

from .._errors import InvariantError, WireError
from .._types import NOTHING, EntryId, GroupId, GroupKey, Index, Millis, NodeId, Term
from ..core import Entry
from ._frame import FRAME_HEADER_SIZE, FrameReader, encode_frame, open_records
from ._handshake import FRAME_BYTES_LIMIT
from ._value import INCARNATION_MAX, checked_number, decode_strict

BACKUP_VERSION: Final = 1
"""The format version of a backup without gaps."""
_VERSION_MISSING: Final = 2
_VERSION_GAPS: Final = 3
_VERSION_CUT: Final = 4

CLASS_BYTES_MAX: Final = 255
"""The maximum length of a state machine's class name, in UTF-8 bytes."""

_MAGIC: Final = b"TRIORBAK"
_PREFIX: Final = struct.Struct("<8sII")
_PREFIX_CHECKED: Final = 12
_LENGTH: Final = struct.Struct("<I")
_END: Final = struct.Struct("<BQ32s")
"""Kind, number of groups, overall checksum."""

BACKUP_END_BYTES: Final = FRAME_HEADER_SIZE + _END.size
"""The size of a backup's final marker, including its frame header."""


class _Kind(IntEnum):
    """The first byte of a part. The values are part of the format."""

    HEAD = 1
    GROUP = 2
    PIECE = 3
    ENTRIES = 4
    GROUP_END = 5
    END = 6
    MISSING = 7
    GAPS = 8


@attrs.frozen
class BackupHead:
    """A backup's header, which identifies its source."""

    cluster_id: str
    node_id: NodeId
    time: Millis
    """When the backup started, in Unix milliseconds."""
    scope: str = "node"
    """Which groups it was meant to hold: all of the ``node`` or of the ``cluster``, or ``chosen``
    ones. Earlier releases do not record this.
    """


@attrs.frozen
class GroupCopy:
    """Describes one group in a backup: a snapshot and the entries after it."""

    key: GroupKey
    snapshot: EntryId
    """The last entry included in the snapshot, or 0@0 if there is no snapshot."""
    snapshot_bytes: int
    last: EntryId
    """The last entry of the copy."""
    commit: Index
    """The known commit index."""
    term: Term
    """The replica's current term, which is at least that of `last`."""
    class_name: str = ""
    """The state machine's class name, for a named group."""
    has_exchange: bool = False
    """Whether the group uses timers, messages or transactions across groups."""


@attrs.frozen
class GroupCopied:
    """Marks the end of a group."""

    copy: GroupCopy


@attrs.frozen
class BackupGaps:
    """How a backup differs from the cluster's set of groups."""

    missing: tuple[GroupId, ...] = ()
    """The groups that could not be copied, or not reliably."""
    unreachable: tuple[NodeId, ...] = ()
    """The nodes that could not be asked for their groups."""
    deleted: tuple[GroupId, ...] = ()
    """The groups that were deleted during the backup. They are not part of it, even if the file has
    a copy, or if its group directory lists them.
    """
    created: tuple[GroupId, ...] = ()
    """The groups that its group directory lists, but that were created too late to be in it."""
    exchanging: tuple[GroupId, ...] = ()
    """The groups whose copies have an exchange."""
    is_cut: bool | None = None
    """Whether those copies are a consistent cut. None if the backup did not try to make one."""

    @property
    def version(self) -> int:
        """The lowest format version that can express these gaps."""
        if self.created or self.exchanging or self.is_cut is not None:
            return _VERSION_CUT
        if self.unreachable or self.deleted:
            return _VERSION_GAPS
        return _VERSION_MISSING if self.missing else BACKUP_VERSION


_NO_GAPS: Final = BackupGaps()


@attrs.frozen
class BackupEnd:
    """Marks the end of the backup."""

    groups: int
    gaps: BackupGaps = _NO_GAPS


BackupPart: TypeAlias = BackupHead | GroupCopy | bytes | tuple[Entry, ...] | GroupCopied | BackupEnd
"""A part of a backup. `bytes` is a chunk of a snapshot file."""


def is_whole(tail: bytes) -> bool:
    """Return whether a file's last `BACKUP_END_BYTES` are the final marker of a backup."""
    reader = FrameReader(_END.size)
    reader.feed(tail)
    try:
        body = reader.next_frame()
    except WireError:
        return False
    return body is not None and len(body) == _END.size and body[0] == _Kind.END


class _Progress:
    """The position and running checksums within a backup, shared by the writer and the reader."""

    def __init__(self) -> None:
        self.whole, self.hash = sha256(), sha256()
        self.groups = 0
        self.copy: GroupCopy | None = None
        """The group in progress."""
        self.snapshot_bytes = 0
        """The bytes of its snapshot file so far."""
        self.last = NOTHING
        """Its last entry so far."""

    def begin(self, copy: GroupCopy, body: bytes) -> None:
        if self.copy is not None:
            raise WireError(f"a new group starts before the end of group {self.copy.key}")
        self.copy, self.snapshot_bytes, self.last = copy, 0, copy.snapshot
        self.hash = sha256()
        self.note(body)

    def note(self, body: bytes) -> None:
        self.hash.update(_LENGTH.pack(len(body)))
        self.hash.update(body)

    def piece(self, size: int) -> None:
        self.snapshot_bytes += size
        if self.copy is None or self.snapshot_bytes > self.copy.snapshot_bytes:
            raise WireError("more snapshot data than the group declares")

    def entries(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if (
                self.copy is None
                or self.snapshot_bytes != self.copy.snapshot_bytes
                or entry.index != self.last.index + 1
                or not self.last.term <= entry.term <= self.copy.term
            ):
                raise WireError(f"entry {entry} cannot follow {self.last}")
            self.last = entry.id

    def last_part(self, listed: bytes) -> bytes:
        """Return the body of the final marker, given the body of the list of gaps."""
        whole = self.whole.copy()
        whole.update(listed)
        return _END.pack(_Kind.END, self.groups, whole.digest())

    def end(self) -> GroupCopy:
        copy, self.copy = self.copy, None
        if copy is None or (self.snapshot_bytes, self.last) != (copy.snapshot_bytes, copy.last):
            raise WireError(f"a group ends at {self.last}, which does not match its description")
        self.groups += 1
        return copy


class BackupWriter:
    """Encodes a backup part by part. Each method returns the bytes to write."""

    def __init__(self, progress: _Progress | None = None) -> None:
        self._progress = _Progress() if progress is None else progress

    def begin(self, head: BackupHead) -> bytes:
        scope = [] if head.scope == "node" else [head.scope]
        body = _body(_Kind.HEAD, [head.cluster_id, head.node_id, head.time, *scope])
        self._progress.whole.update(body)
        return self.prefix(_NO_GAPS) + encode_frame([body])

    @staticmethod
    def prefix(gaps: BackupGaps) -> bytes:
        """Return the file's prefix. Rewrite it with the final `gaps` before `finish`."""
        prefix = _PREFIX.pack(_MAGIC, gaps.version, 0)[:_PREFIX_CHECKED]
        return prefix + _LENGTH.pack(crc32(prefix))

    def begin_group(self, copy: GroupCopy) -> bytes:
        numbers = [*copy.key, *copy.snapshot, copy.snapshot_bytes]
        more: list[Any] = [copy.class_name] if copy.class_name else []
        if copy.has_exchange:
            more = [copy.class_name, True]
        body = _body(_Kind.GROUP, [*numbers, *copy.last, copy.commit, copy.term, *more])
        self._progress.begin(copy, body)
        return encode_frame([body])

    def add_piece(self, data: bytes) -> bytes:
        """Add the next chunk of the snapshot file."""
        self._progress.piece(len(data))
        return self._add(bytes([_Kind.PIECE]) + data)

    def add_entries(self, entries: Sequence[Entry]) -> bytes:
        """Add the next entries, which must be sealed."""
        self._progress.entries(entries)
        return self._add(bytes([_Kind.ENTRIES]) + b"".join(entry.record for entry in entries))

    def _add(self, body: bytes) -> bytes:
        self._progress.note(body)
        return encode_frame([body])

    def end_group(self) -> bytes:
        self._progress.end()
        body = bytes([_Kind.GROUP_END]) + self._progress.hash.digest()
        self._progress.whole.update(body)
        return encode_frame([body])

    def finish(self, gaps: BackupGaps = _NO_GAPS) -> bytes:
        progress = self._progress
        if progress.copy is not None:
            raise InvariantError("a backup ends inside a group")
        listed = b""
        if gaps.version >= _VERSION_GAPS:
            cut = [gaps.created, gaps.exchanging, gaps.is_cut] * (gaps.version >= _VERSION_CUT)
            listed = _body(_Kind.GAPS, [gaps.missing, gaps.unreachable, gaps.deleted, *cut])
        elif gaps.missing:
            listed = _body(_Kind.MISSING, list(gaps.missing))
        return (listed and encode_frame([listed])) + encode_frame([progress.last_part(listed)])


def _body(kind: _Kind, fields: list[Any]) -> bytes:
    return bytes([kind]) + cbor2.dumps(fields)


class BackupReader:
    """Decodes and verifies a backup from its start, holding one part in memory at a time."""

    def __init__(self) -> None:
        self._frames = FrameReader(FRAME_BYTES_LIMIT)
        self._prefix = b""
        self._progress = _Progress()
        self._taken = 0
        self.head: BackupHead | None = None
        self.group_start = 0
        """The file offset at which the latest group starts."""
        self.offset = 0
        """The file offset after the last complete part. The prefix counts as part of the header."""
        self.is_finished = False
        self.end_bytes = 0
        """The size of the final marker and the list of gaps, once they are read."""
        self._listed = b""

    @property
    def looks_right(self) -> bool:
        """Whether the bytes read so far match the magic number of a backup."""
        return _MAGIC.startswith(self._prefix[: len(_MAGIC)])

    @property
    def copy(self) -> GroupCopy | None:
        """The group in progress."""
        return self._progress.copy

    @property
    def snapshot_bytes(self) -> int:
        """The bytes of that group's snapshot read so far."""
        return self._progress.snapshot_bytes

    def feed(self, data: bytes) -> Iterator[BackupPart]:
        """Add the next bytes of the file, and yield the parts that are now complete. Exhaust the
        iterator before the next call.

        Raises:
            WireError: from the iterator, if the file is not a backup, is corrupt at `offset`, or
                was written by a later version.
        """
        if len(self._prefix) < _PREFIX.size:
            missing = _PREFIX.size - len(self._prefix)
            self._prefix, data = self._prefix + data[:missing], data[missing:]
            if len(self._prefix) < _PREFIX.size:
                return
            _check_prefix(self._prefix)
        self._frames.feed(data)
        while (body := self._frames.next_frame()) is not None:
            if self.is_finished:
                raise WireError("unexpected data after the end of the backup")
            is_list = body[0] in (_Kind.MISSING, _Kind.GAPS)
            if is_list and self.head is not None and not self._listed:
                self._listed = body  # verified together with the final marker
                continue
            part = self._open(body)
            self.offset += FRAME_HEADER_SIZE + len(body)
            yield part

    def finish(self) -> None:
        """Verify that the file ended exactly at the end of the backup.

        Raises:
            WireError: the file is truncated.
        """
        if not self.is_finished or self._frames.buffered:
            raise WireError("the backup is truncated")

    def continued(self) -> BackupWriter:
        """Return a writer that resumes at `offset`."""
        return BackupWriter(self._progress)

    def drop_group(self) -> None:
        """Discard the group in progress, so that a writer resumes at `group_start`."""
        self._progress.copy, self.offset = None, self.group_start

    def _open(self, body: bytes) -> BackupPart:
        kind, progress = body[0], self._progress
        if (kind == _Kind.HEAD) != (self.head is None):
            raise WireError("the backup header is missing or misplaced")
        if self._listed and kind != _Kind.END:
            raise WireError("the list of gaps is not followed by the end")
        if kind in (_Kind.PIECE, _Kind.ENTRIES):
            if progress.copy is None:
                raise WireError("group data outside any group")
            progress.note(body)
            if kind == _Kind.PIECE:
                progress.piece(len(body) - 1)
                return body[1:]
            entries = open_records(body, 1, len(body), progress.copy.key, len(body))
            progress.entries(entries)
            return entries
        if kind == _Kind.HEAD:
            self.head = _open_head(_fields(body, 3, 4))
            self.offset = _PREFIX.size
            progress.whole.update(body)
            return self.head
        if kind == _Kind.GROUP:
            copy = _open_copy(_fields(body, 9, 11))
            progress.begin(copy, body)
            self.group_start = self.offset
            return copy
        if kind == _Kind.GROUP_END:
            copy = progress.end()
            if body[1:] != progress.hash.digest():
                raise WireError(f"the copy of group {copy.key} does not match its checksum")
            progress.whole.update(body)
            return GroupCopied(copy)
        if kind != _Kind.END:
            raise WireError(f"a part of an unknown kind {kind}")
        if body != progress.last_part(self._listed):
            raise WireError("the backup does not match its checksum")
        if progress.copy is not None:
            raise WireError("the backup ends inside a group")
        gaps = _open_gaps(self._listed) if self._listed else _NO_GAPS
        listed_bytes = FRAME_HEADER_SIZE + len(self._listed) if self._listed else 0
        self.is_finished, self.end_bytes = True, listed_bytes + BACKUP_END_BYTES
        self.offset += listed_bytes
        return BackupEnd(progress.groups, gaps)


def _check_prefix(prefix: bytes) -> None:
    magic, version, checksum = _PREFIX.unpack(prefix)
    if magic != _MAGIC:
        raise WireError("not a trioraft backup")
    if checksum != crc32(prefix[:_PREFIX_CHECKED]):
        raise WireError("the file prefix does not match its checksum")
    if not BACKUP_VERSION <= version <= _VERSION_CUT:
        raise WireError(
            f"written by a later version of trioraft: format version {version}; this one reads"
            f" up to version {_VERSION_CUT}"
        )


def _fields(body: bytes, count: int, known: int = 0) -> list[Any]:
    """Return the elements of an array: at least `count`, and `known` ones if there are as many."""
    fields = decode_strict(body[1:], depth_max=1)
    if type(fields) is not list or len(fields) < count:
        raise WireError(f"a part is not an array of {count} elements")
    return fields[: max(count, known)]


def _open_gaps(body: bytes) -> BackupGaps:
    if body[0] == _Kind.MISSING:
        lists: Any = [_fields(body, 1, len(body)), [], []]
    else:
        lists = decode_strict(body[1:], depth_max=2)
        if type(lists) is not list or [type(each) for each in lists[:3]] != [list] * 3:
            raise WireError("the list of gaps is not an array of 3 arrays")
    cut = lists[3:6] if len(lists) >= 6 else [[], [], None]
    if [*map(type, cut)] not in ([list, list, bool], [list, list, type(None)]):
        raise WireError("the description of the cut is not 2 arrays and a flag")
    missing, unreachable, deleted, created, exchanging = (
        tuple(checked_number(each, "each id of a gap") for each in ids)
        for ids in (*lists[:3], *cut[:2])
    )
    return BackupGaps(missing, unreachable, deleted, created, exchanging, cut[2])


def _open_head(fields: list[Any]) -> BackupHead:
    cluster_id, node_id, time, *scope = fields
    if type(cluster_id) is not str or not cluster_id.isprintable():
        raise WireError("the cluster id must be printable text")
    if scope not in ([], ["cluster"], ["chosen"]):
        raise WireError("the header has an unknown scope")
    return BackupHead(
        cluster_id,
        checked_number(node_id, "node id", 1),
        checked_number(time, "time"),
        *scope,
    )


def _open_copy(fields: list[Any]) -> GroupCopy:
    has_exchange = len(fields) > 10 and fields.pop() is True
    class_name = fields.pop() if len(fields) > 9 else ""
    if type(class_name) is not str or len(class_name.encode()) > CLASS_BYTES_MAX:
        raise WireError("a group has an invalid class name")
    numbers = [checked_number(value, "each number of a group") for value in fields]
    group_id, incarnation, term, index, size, last_term, last_index, commit, now = numbers
    snapshot, last = EntryId(term, index), EntryId(last_term, last_index)
    if not 1 <= incarnation <= INCARNATION_MAX or (snapshot == NOTHING) != (size == 0):
        raise WireError("a group has an invalid description")
    key = GroupKey(group_id, incarnation)
    return GroupCopy(key, snapshot, size, last, commit, now, class_name, has_exchange)

"""`MetadataIndex`: the in-memory state of a log, with one `GroupMetadata` per group or tombstone.

Batches are applied segment by segment, in log order: by recovery at startup, and then by the
committer once each batch is written. Both apply the same bytes, so a running node's index equals
what a restart would rebuild. A checkpoint is a serialized copy of the index.

These segments are ignored:

* those of a corrupt group, except the tombstone that clears it;
* those that follow their replica's tombstone;
* those of unknown groups, if the first log file is gone and no complete checkpoint has been read
  yet. A later checkpoint supplies the state of these groups.

A joining replica may have the same key as one that was removed. The tombstone separates them:
nothing of the old replica is submitted once it is durable, and the new replica starts after it.
Each has its own `GroupMetadata` object, so code that holds one (`GroupLog`, `EntryMover`) compares
it by identity with the index to detect that its replica is gone.

`CheckpointCache` encodes metadata ahead of the next checkpoint. `LogFiles` tracks which log files
exist and are still needed.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Collection, Iterator, Mapping, Set as AbstractSet
from itertools import pairwise
from typing import Final, NamedTuple

from .._errors import CorruptLogError, GroupExistsError, StorageError
from .._types import NOTHING, EntryId, GroupId, GroupKey
from ..core import EntryKind
from ._contract import GroupRecord
from ._group_metadata import ConfigurationCache, GroupMetadata, Tombstone
from ._log_file import BadBytesError, log_name
from ._segment import (
    ENTRIES_HEADER_SIZE,
    ENTRIES_SEGMENT,
    MEMBER_SIZE,
    NO_GROUP,
    SEGMENT_HEADER_SIZE,
    EncodedConfigurations,
    SegmentKind,
    decode_compacted,
    decode_end_of_checkpoint,
    decode_entries,
    decode_entries_header,
    decode_group,
    decode_installed,
    decode_member,
    decode_metadata,
    decode_number,
    decode_segment_file,
    decode_segment_header,
    decode_vote,
    encode_metadata,
    encode_metadata_content,
)

PREPARE_FROM = 0.5
"""The fullness of a log file at which `CheckpointCache` starts its pass. A later start would waste
less work on metadata that changes again, but a few large batches could then fill the file before
the pass ends.
"""


class CheckpointCache:
    """Caches each group's encoded metadata, so that a checkpoint finds most of it ready.

    A checkpoint blocks all writes, and with thousands of groups most of that time would be spent
    encoding. Therefore:

    * An encoding is reused for later checkpoints until a batch involves its group.
    * Missing encodings are computed in one *pass* per log file, paced by how full the file is.
      Metadata that changes after the pass is encoded by the checkpoint itself. So at worst, each
      group is encoded twice per file.

    The index invalidates a group's encoding whenever it applies a batch for that group, so the
    cache is never stale.
    """

    def __init__(self, by_group: Mapping[GroupId, GroupMetadata]) -> None:
        self._by_group = by_group
        self._kept: dict[GroupId, bytes] = {}
        self._configurations: EncodedConfigurations = {}
        # The groups that the pass has yet to encode, or None before the pass.
        self._ahead: list[GroupId] | None = None
        # Their number, and the file's fullness, at the start of the pass.
        self._count, self._begun = 0, 0.0

    def forget(self, group_ids: Collection[GroupId]) -> None:
        """Invalidate the encodings of these groups."""
        kept = self._kept
        for group_id in group_ids if kept else ():
            kept.pop(group_id, None)

    def prepare(self, fullness: float, count: int) -> bool:
        """Encode at most `count` more groups. Return whether more are due.

        Args:
            fullness: the fullness of the newest file. The pass completes when it reaches 1.0.
        """
        if self._ahead is None:
            if PREPARE_FROM <= fullness < 1.0:
                self._ahead = list(self._by_group.keys() - self._kept.keys())
                self._count, self._begun = len(self._ahead), fullness
            return False
        share = min((fullness - self._begun) / (1.0 - self._begun), 1.0)
        due = len(self._ahead) - self._count + int(self._count * share)
        for _ in range(min(due, count)):
            self._find(self._ahead.pop())
        return due > count

    def take_all(self) -> Iterator[tuple[GroupId, bytes]]:
        """Yield a checkpoint: the segment of each group that is not corrupt. This ends the pass.
        The index must not change during the iteration.
        """
        self._ahead = None
        for group_id in self._by_group:
            segment = self._find(group_id)
            if segment is not None:
                yield group_id, segment
        self._configurations.clear()

    def _find(self, group_id: GroupId) -> bytes | None:
        """Return a group's segment, or None if checkpoints omit the group."""
        metadata = self._by_group[group_id]
        if metadata.failure is not None or metadata.key is None:
            return None
        segment = self._kept.get(group_id)
        if segment is None:
            segment = self._kept[group_id] = encode_metadata(
                metadata.key, encode_metadata_content(metadata, self._configurations)
            )
        return segment


class LogFiles:
    """Tracks the log files: which exist, which groups have entries in them, and from which of them
    recovery can start.

    Args:
        directory: the directory of the log files.
        by_group: the metadata of all groups. It is not modified here.
    """

    def __init__(self, directory: str, by_group: Mapping[GroupId, GroupMetadata]) -> None:
        self.numbers: list[int] = []
        """The numbers of the files, oldest first. The last file is the one that is written to."""
        self.directory, self._by_group = directory, by_group
        self._complete: set[int] = set()
        self._groups_in: dict[int, set[GroupId]] = {}

    def path_of(self, number: int) -> str:
        return posixpath.join(self.directory, log_name(number))

    def add(self, number: int) -> None:
        self.numbers.append(number)

    def remove(self, number: int) -> None:
        """Forget a file that was removed."""
        self.numbers.remove(number)
        self._complete.discard(number)
        self._groups_in.pop(number, None)

    def groups_put_in(self, number: int) -> set[GroupId]:
        """Return the mutable set of groups that ever had entries in a file. Callers that add
        entries to the file add their group to it.
        """
        return self._groups_in.setdefault(number, set())

    def groups_in(self, number: int) -> list[GroupId]:
        """Return the groups that have live entries in a file, sorted."""
        known = self._groups_in.get(number)
        if known is None:
            return []
        found = [
            group_id
            for group_id in known
            if (metadata := self._by_group.get(group_id)) is not None and metadata.is_in(number)
        ]
        known.intersection_update(found)
        return sorted(found)

    def is_complete(self, number: int) -> bool:
        """Return whether the file starts with a durable checkpoint of all groups, so that recovery
        can start from it.
        """
        return number in self._complete

    def set_complete(self, number: int) -> None:
        self._complete.add(number)

    def first_to_empty(self) -> int:
        """Return the oldest file, or a later one that can only be removed together with it because
        its checkpoint is incomplete.
        """
        for number, following in pairwise(self.numbers[:-1]):
            if self.is_complete(following) or self.groups_in(number):
                return number
        return self.numbers[max(0, len(self.numbers) - 2)]

    def unneeded(self) -> list[int]:
        """Return the longest prefix of the files that recovery does not need."""
        count = 0
        for position, number in enumerate(self.numbers[:-1], 1):
            if self.groups_in(number):
                break
            if self.is_complete(self.numbers[position]):
                count = position
        return self.numbers[:count]


class BatchBody(NamedTuple):
    """The body of a batch that matched its checksum: ``data[start:end]``."""

    groups: AbstractSet[GroupId]
    """The groups listed in the batch header."""
    file: int
    """The number of the log file."""
    batch: int
    """The file offset of the batch."""
    data: bytes | bytearray
    start: int
    end: int
    shift: int
    """The file offset of ``data[0]``."""


class MetadataIndex:
    """The state of the log, as of the last applied batch.

    Args:
        directory: the directory of the log files.
    """

    def __init__(self, directory: str) -> None:
        self.by_group: dict[GroupId, GroupMetadata] = {}
        self.files = LogFiles(directory, self.by_group)
        self.corruption: CorruptLogError | None = None
        """Corruption that may have affected any group. While this is set, a group can be created
        only if its tombstone is later in the log than the corruption.
        """
        self.is_released = False
        """Whether every group that `corruption` may have affected has a later tombstone, so that
        the corrupt files may leave the log. Until they have, a restart finds them again.
        """
        self.checkpoint_cache = CheckpointCache(self.by_group)
        """The encoded metadata for the next checkpoint."""
        self.configurations = ConfigurationCache()
        self.skips_unknown = False
        """The first log file is gone, and no checkpoint of all groups has been read yet."""
        self._failed: set[GroupId] = set()
        # The highest incarnation in any segment of each group. This is separate from the metadata,
        # because the segment that created the group may itself be corrupt.
        self._seen: dict[GroupId, int] = {}
        # The highest replica number in any segment, per group and incarnation.
        self._numbers: dict[GroupKey, EntryId] = {}
        # Unknown groups found in the current checkpoint. They are added once it proves complete.
        self._new_groups: dict[GroupId, GroupMetadata] = {}
        self._encoded: EncodedConfigurations = {}
        # For the newest file: the number of segments read, how many of them were checkpoint
        # metadata, and the groups listed in corrupt batches.
        self._segments_read = self._metadata_read = 0
        self._lost: set[GroupId] = set()
        self.has_checkpoint = False
        """Whether a complete checkpoint has been read from the newest file."""

    def add_file(self, number: int) -> None:
        """Register a new file, which contains all batches applied from now on."""
        self.files.add(number)
        self._forget_checkpoint()
        self._segments_read = self._metadata_read = 0
        self._lost.clear()
        self.has_checkpoint = False

    def removable(self) -> list[int]:
        """Return the oldest files that recovery does not need. Remove them in this order, and sync
        each removal before the next.
        """
        return [] if self.has_corruption else self.files.unneeded()

    @property
    def has_only_metadata(self) -> bool:
        """Whether the newest file so far contains only part of a checkpoint."""
        return self._segments_read == self._metadata_read

    # -- corruption --------------------------------------------------------------------------------

    @property
    def has_corruption(self) -> bool:
        """Whether any group is corrupt. If so, no file may be removed, because it may contain that
        group's records.
        """
        return (self.corruption is not None and not self.is_released) or bool(self._failed)

    def may_create(self, group_id: GroupId) -> bool:
        """Return False if a corrupt part of the log may contain a vote of this group. A later
        tombstone of the group rules that out.
        """
        metadata = self.by_group.get(group_id)
        return self.corruption is None or (metadata is not None and metadata.is_repaired)

    def forget_released(self) -> None:
        """Record that the files that were corrupt have left the log."""
        if self.is_released:
            self.corruption, self.is_released, self.skips_unknown = None, False, False

    def fail_all(self, error: CorruptLogError) -> None:
        """Mark all groups as corrupt, including unknown ones that may have been in the unreadable
        data.
        """
        for metadata in self.by_group.values():
            self.fail(metadata, self._global_corruption(metadata) or error)
            metadata.is_repaired = False
        self.corruption = self.corruption or error

    def fail_batch(self, group_ids: Collection[GroupId], file: int, offset: int, text: str) -> None:
        """Mark the groups listed in a corrupt batch of the newest file as corrupt."""
        self._lost.update(group_ids)
        self._fail_groups(group_ids, file, offset, text)

    def drop_others(self, group_id: GroupId) -> list[GroupId]:
        """Forget all groups except one. Return the ids of the others, sorted."""
        others = sorted((self.by_group.keys() | self._seen.keys()) - {group_id, NO_GROUP.group_id})
        for other in others:
            self.by_group.pop(other, None)
            self._seen.pop(other, None)
            self._failed.discard(other)
        return others

    def fail_unknown(self) -> None:
        """After the last file, mark as corrupt the groups that have segments but no creation
        record, so that they do not vanish silently.
        """
        for group_id in sorted(self._seen.keys() - self.by_group.keys()):
            self.by_group[group_id] = metadata = GroupMetadata(group_id)
            lost = (
                f"the creation record of group {group_id} is not in any log file or valid"
                " checkpoint"
            )
            self.fail(
                metadata,
                self.corruption
                or CorruptLogError(self.files.path_of(self.files.numbers[0]), 0, lost),
            )

    def seen(self, group_id: GroupId) -> Tombstone:
        """Return a group's highest incarnation in any readable segment, even after corruption, and
        the highest replica number of that incarnation. Both are zero for an unknown group.
        """
        key = GroupKey(group_id, self._seen.get(group_id, 0))
        return Tombstone(key, self._numbers.get(key, NOTHING))

    def _note_number(self, key: GroupKey, replica: EntryId) -> None:
        if replica > self._numbers.get(key, NOTHING):
            self._numbers[key] = replica

    def _fail_groups(
        self, group_ids: Collection[GroupId], file: int, offset: int, text: str
    ) -> None:
        for group_id in group_ids:
            metadata = self.by_group.get(group_id)
            if metadata is None:
                metadata = self.by_group[group_id] = GroupMetadata(group_id)
            # After corruption that affects all groups, that is the likely cause of this
            # inconsistency, so report the earlier error.
            text_of_group = f"{text}; it held records of group {group_id}"
            self.fail(
                metadata,
                self._global_corruption(metadata)
                or CorruptLogError(self.files.path_of(file), offset, text_of_group),
            )

    def fail(self, metadata: GroupMetadata, error: StorageError) -> None:
        """Mark a group as corrupt. Its later segments are ignored, except a tombstone. The first
        error is kept.
        """
        metadata.fail(error)
        self._failed.add(metadata.group_id)

    def _global_corruption(self, metadata: GroupMetadata) -> CorruptLogError | None:
        """Return the corruption that affects all groups, unless a tombstone has cleared it for this
        one.
        """
        return None if metadata.is_repaired else self.corruption

    # -- applying ----------------------------------------------------------------------------------

    def apply(self, body: BatchBody) -> list[GroupId]:
        """Apply a batch. Return the groups that failed because their segments are inconsistent.

        The common case is inlined, because this loop handles every write, and the whole log at
        startup.

        Raises:
            BadBytesError: the body is malformed, or has a segment of an unlisted group. The
                preceding segments were applied.
        """
        groups, file, batch, data, offset, end, shift = body
        failed: list[GroupId] = []
        find_row, unpack = self.by_group.get, ENTRIES_SEGMENT.unpack_from
        quick_end = end - ENTRIES_SEGMENT.size
        has_entries = self.files.groups_put_in(file)
        self.checkpoint_cache.forget(groups)
        while offset < end:
            self._segments_read += 1
            if offset <= quick_end:
                # Fast path for most segments: entries of one term that directly follow the group's
                # last entry.
                kind, size, group_id, incarnation, first, last, term, last_term, time, flags = (
                    unpack(data, offset)
                )
                metadata = (
                    find_row(group_id)
                    if kind == _ENTRIES and term == last_term and not flags and group_id in groups
                    else None
                )
                start = offset + ENTRIES_SEGMENT.size
                following = offset + SEGMENT_HEADER_SIZE + size
                if (
                    metadata is not None
                    and metadata.key is not None
                    and metadata.key[1] == incarnation
                    and start < following <= end
                    and metadata.append(
                        first, last, term, time, file, shift + start, following - start
                    )
                ):
                    has_entries.add(group_id)
                    offset = following
                    continue
            kind, key, start, offset = decode_segment_header(data, offset, end)
            if key.group_id not in groups and key != NO_GROUP:
                raise BadBytesError(
                    f"a segment of group {key.group_id}, which the batch header does not list"
                )
            try:
                self._apply_segment(kind, key, start, offset, body)
            except BadBytesError as error:
                self._fail_groups((key.group_id,), file, batch, str(error))
                failed.append(key.group_id)
        return failed

    def _apply_entries(self, key: GroupKey, start: int, end: int, body: BatchBody) -> None:
        metadata = self._require_live(key)
        if metadata is None:
            return
        header = decode_entries_header(body.data, start, end)
        entries = () if header.is_plain else decode_entries(body.data, key, start, end, header)
        metadata.replace_from(header.first, header.first_term)
        if header.is_plain:
            metadata.extend(header.last, header.first_term)
        for entry in entries:
            metadata.extend(entry.index, entry.term)
            if entry.kind is EntryKind.CONFIGURATION:
                metadata.configure(entry.index, self.configurations.decode(entry.payload))
        metadata.outline.time = header.time
        offset = start + ENTRIES_HEADER_SIZE
        metadata.add_extent(header.first, header.last, body.file, body.shift + offset, end - offset)
        self.files.groups_put_in(body.file).add(key.group_id)

    def _apply_segment(
        self, kind: int, key: GroupKey, start: int, end: int, body: BatchBody
    ) -> None:
        if key.incarnation > self._seen.get(key.group_id, 0):
            self._seen[key.group_id] = key.incarnation
        if (effect := _EFFECTS.get(kind)) is not None:
            effect(self, key, bytes(body.data[start:end]))
        elif kind == SegmentKind.ENTRIES:
            self._apply_entries(key, start, end, body)
        elif kind == SegmentKind.REWRITTEN:
            self._apply_rewritten(key, start, end, body)
        else:
            self._apply_end(*decode_end_of_checkpoint(bytes(body.data[start:end])), body.file)

    def _apply_vote(self, key: GroupKey, content: bytes) -> None:
        if (metadata := self._require_live(key)) is not None:
            metadata.vote(decode_vote(content))

    def _apply_compacted(self, key: GroupKey, content: bytes) -> None:
        if (metadata := self._require_live(key)) is not None:
            metadata.compact(*decode_compacted(content))

    def _apply_installed(self, key: GroupKey, content: bytes) -> None:
        if (metadata := self._require_live(key)) is not None:
            at, time, configuration = decode_installed(content)
            metadata.install(at, self.configurations.decode(configuration), time)

    def _apply_segment_file(self, key: GroupKey, content: bytes) -> None:
        first, last, size, runs = decode_segment_file(content)
        if (metadata := self._find_live(key)) is not None:
            metadata.move_to_segment_file(first, last, size, runs)

    def _apply_number(self, key: GroupKey, content: bytes) -> None:
        replica, genesis = decode_number(content)
        self._note_number(key, replica)
        if (metadata := self._require_live(key)) is not None:
            metadata.learn_number(replica, genesis)

    def _apply_tombstone(self, key: GroupKey, content: bytes) -> None:
        node_id, barred, _ = decode_member(content)
        metadata = self.by_group.get(key.group_id)
        self._note_number(key, barred)
        if (
            metadata is not None
            and metadata.failure is None
            and metadata.key == key
            and metadata.me is not None
            and barred < metadata.me.replica
        ):
            raise BadBytesError(
                f"a tombstone of {key} bars numbers up to {barred}, but the replica was"
                f" {metadata.me}"
            )
        self.by_group[key.group_id] = removed = GroupMetadata.removed(
            Tombstone(key, barred), node_id
        )
        removed.is_repaired = True
        self._failed.discard(key.group_id)

    def _apply_rewritten(self, key: GroupKey, start: int, end: int, body: BatchBody) -> None:
        header = decode_entries_header(body.data, start, end)
        if header.first_term != header.last_term:
            raise BadBytesError("a rewritten segment has records of several terms")
        metadata = self._find_live(key)
        offset, length = body.shift + start + ENTRIES_HEADER_SIZE, end - start - ENTRIES_HEADER_SIZE
        if metadata is not None and metadata.relocate(
            header.first, header.last, header.first_term, body.file, offset, length
        ):
            self.files.groups_put_in(body.file).add(key.group_id)

    def _apply_group(self, key: GroupKey, content: bytes) -> None:
        record = decode_group(key, content, self.configurations)
        metadata = self.by_group.get(key.group_id)
        self._note_number(key, record.me.replica)
        if metadata is None:
            self.by_group[key.group_id] = GroupMetadata.live(record)
        elif metadata.failure is not None or metadata.record == record:
            return  # a retry after a cancelled call
        elif metadata.record is not None:
            raise BadBytesError(f"group {key} was created twice")
        else:
            _check_tombstone(metadata, record)
            # Corruption before the tombstone does not affect the new replica either.
            self.by_group[key.group_id] = made = GroupMetadata.live(record)
            made.is_repaired = metadata.is_repaired

    def _require_live(self, key: GroupKey) -> GroupMetadata | None:
        """Return the metadata that a segment applies to, or None if the segment should be ignored.

        Raises:
            BadBytesError: the group does not exist at this point in the log.
        """
        metadata = self.by_group.get(key[0])
        if metadata is None and self.skips_unknown:
            return None
        if metadata is not None and (
            metadata.failure is not None or (metadata.record is None and metadata.key == key)
        ):
            return None
        if metadata is None or metadata.record is None or metadata.key != key:
            raise BadBytesError(f"a record of {key}, which does not exist at that point")
        return metadata

    def _find_live(self, key: GroupKey) -> GroupMetadata | None:
        """Like `_require_live`, for the cleaner's segments. These may reach the log after their
        group was removed, and are then ignored.
        """
        metadata = self.by_group.get(key[0])
        return (
            metadata if metadata is not None and metadata.is_live and metadata.key == key else None
        )

    # -- checkpoints -------------------------------------------------------------------------------

    def _apply_metadata(self, key: GroupKey, content: bytes) -> None:
        self._metadata_read += 1
        metadata = self.by_group.get(key.group_id)
        if metadata is None or metadata.failure is not None:
            self._note_number(key, decode_member(content[:MEMBER_SIZE]).replica)
        if metadata is None:
            self._new_groups[key.group_id] = decode_metadata(key, content, self.configurations)
        elif metadata.failure is None and (
            metadata.key != key or encode_metadata_content(metadata, self._encoded) != content
        ):
            # The preceding log was read, so the checkpoint must match the known state. Otherwise we
            # have applied something invalid.
            raise BadBytesError(f"the checkpoint of {key} contradicts the preceding log")

    def _apply_end(self, count: int, is_whole: bool, file: int) -> None:
        self.has_checkpoint = True
        missing = count - self._metadata_read
        if missing and missing != len(self._lost):
            return  # ignore the checkpoint: we cannot tell which groups are missing
        # Any missing groups were in corrupt batches, and have already failed. The others can
        # continue.
        if self.skips_unknown and not is_whole:
            # NB: this checkpoint omits a corrupt group that may have voted, so recovery must not
            # start from it.
            self._forget_checkpoint()
            return
        for group_id, metadata in self._new_groups.items():
            if self.skips_unknown or self.corruption is not None:
                self.by_group[group_id] = metadata
            else:
                self._fail_groups(
                    (group_id,),
                    file,
                    0,
                    f"a checkpoint contains {metadata.key}, which was never created",
                )
        self._forget_checkpoint()
        self.skips_unknown = False
        if is_whole and not missing:
            self.files.set_complete(file)

    def _forget_checkpoint(self) -> None:
        self._new_groups.clear()
        self._encoded.clear()


def _check_tombstone(removed: GroupMetadata, record: GroupRecord) -> None:
    """Check that a tombstone permits the creation of a replica.

    Raises:
        BadBytesError: it does not.
    """
    try:
        removed.recovered().is_made(record)
    except GroupExistsError as error:
        raise BadBytesError(
            f"group {record.key} was created although {removed.key} had been removed: {error}"
        ) from None


_ENTRIES: Final = int(SegmentKind.ENTRIES)

_EFFECTS: Final[dict[int, Callable[[MetadataIndex, GroupKey, bytes], None]]] = {
    SegmentKind.VOTE: MetadataIndex._apply_vote,
    SegmentKind.GROUP: MetadataIndex._apply_group,
    SegmentKind.TOMBSTONE: MetadataIndex._apply_tombstone,
    SegmentKind.NUMBER: MetadataIndex._apply_number,
    SegmentKind.COMPACTED: MetadataIndex._apply_compacted,
    SegmentKind.INSTALLED: MetadataIndex._apply_installed,
    SegmentKind.SEGMENT_FILE: MetadataIndex._apply_segment_file,
    SegmentKind.METADATA: MetadataIndex._apply_metadata,
}
"""The handlers of the segment kinds that need only the segment's content."""

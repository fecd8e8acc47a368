"""The table: what the log says, as one row for each group and each tombstone.

A batch is applied to the table segment by segment, in the order of the log. At a start, recovery
applies what it reads. Later the committer applies each batch as soon as the batch is on stable
storage, before any group is told. Both give the table the same bytes. So the table of a running
node is what a restart would read, and a checkpoint is the table, written down.

The table passes over some segments:

* segments of a damaged group, except the tombstone that heals it;
* segments that come late, behind the tombstone of their replica;
* segments of groups that are not known yet, if the log does not begin with its first file and no
  checkpoint of all groups was read so far: a later checkpoint says what became of these groups.

A replica that joins a group may have the key of a replica that was removed here. The tombstone
separates these two *lives*: once it is durable, nothing of the first life is submitted, and the
second life begins behind it. So each life has a row of its own. Code that keeps a row
(`_group_log.GroupLog`, `_cleaner.Mover`) compares it by identity with the row in the table, and so
sees whether its life is still the present one.

The parts: `EncodedRows` keeps rows ready for the next checkpoint. `LogFiles` knows which files
there are, which groups have entries in them, and with which file a restart can begin. `Table`
applies batches, and refuses groups that are damaged.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Collection, Iterator, Mapping, Set as AbstractSet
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
"""How full a file is when the pass of `EncodedRows` begins. With a later beginning, fewer rows
would change after the pass has encoded them. But then a few large batches could fill the rest
of the file.
"""


class CheckpointCache:
    """The row of each group as a segment, so that a checkpoint finds most of them ready.

    A checkpoint holds up all writes. With thousands of groups, most of that time would go into
    encoding. Therefore:

    * What a checkpoint wrote of a group is kept. It is used for the next checkpoint too, unless a
      batch has named the group since.
    * The missing rows are encoded before the file is full, in step with the file as it fills up.
      This is one *pass* over them for each file. A row that changes after the pass has encoded it
      is left to the checkpoint. So a table that always changes costs one more encoding of each row.

    The table forgets what is kept of a group whenever it applies a batch that names the group. So
    what is kept is always what would be encoded now.
    """

    def __init__(self, by_group: Mapping[GroupId, GroupMetadata]) -> None:
        self._by_group = by_group
        self._kept: dict[GroupId, bytes] = {}
        self._configurations: EncodedConfigurations = {}
        # The groups that the pass still has to encode; None: the pass has not begun.
        self._ahead: list[GroupId] | None = None
        # How many groups these were when the pass began, and how full the file was then.
        self._count, self._begun = 0, 0.0

    def forget(self, group_ids: Collection[GroupId]) -> None:
        """Forget what is kept of these groups: a batch names them."""
        kept = self._kept
        for group_id in group_ids if kept else ():
            kept.pop(group_id, None)

    def prepare(self, fullness: float, count: int) -> bool:
        """Continue the pass by at most `count` groups. Return whether more groups are due.

        Args:
            fullness: that of the newest file. The pass ends when it reaches 1.0.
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
        """Yield the segment of each group that can be relied upon: together they are a
        checkpoint. This ends the pass. The table must not change meanwhile.
        """
        self._ahead = None
        for group_id in self._by_group:
            segment = self._find(group_id)
            if segment is not None:
                yield group_id, segment
        self._configurations.clear()

    def _find(self, group_id: GroupId) -> bytes | None:
        """Return the segment of a group; None: a checkpoint says nothing of that group."""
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
    """The log files that the table was read from: which there are, which groups have entries in
    them, and with which of them a restart can begin.

    Args:
        directory: that of the log files, for messages.
        rows: those of all groups. They are not changed here.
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
        """Note that a file is gone from the disk."""
        self.numbers.remove(number)
        self._complete.discard(number)
        self._groups_in.pop(number, None)

    def groups_put_in(self, number: int) -> set[GroupId]:
        """Return the groups that ever had entries in a file. A caller that puts entries into the
        file adds their group to this set.
        """
        return self._groups_in.setdefault(number, set())

    def groups_in(self, number: int) -> list[GroupId]:
        """Return the groups that still have entries in a file, in rising order."""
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
        """Return whether the file begins with a checkpoint of all groups, on stable storage. If
        so, a restart can begin with this file.
        """
        return number in self._complete

    def set_complete(self, number: int) -> None:
        self._complete.add(number)

    def unneeded(self) -> list[int]:
        """Return the oldest files in which no group has entries, as many as a restart can do
        without.
        """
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
    """The groups that the batch names."""
    file: int
    """The number of the log file."""
    batch: int
    """Where in the file the batch starts."""
    data: bytes | bytearray
    start: int
    end: int
    shift: int
    """Where in the file ``data[0]`` is."""


class MetadataIndex:
    """What the log says, as of the last batch that was applied.

    Args:
        directory: that of the log files, for messages.
    """

    def __init__(self, directory: str) -> None:
        self.by_group: dict[GroupId, GroupMetadata] = {}
        self.files = LogFiles(directory, self.by_group)
        self.corruption: CorruptLogError | None = None
        """Damage that may have held records of any group. While it is set, no group may be made
        either, unless its tombstone is younger than the damage.
        """
        self.checkpoint_cache = CheckpointCache(self.by_group)
        """The rows as a checkpoint writes them."""
        self.configurations = ConfigurationCache()
        self.skips_unknown = False
        """The log does not begin with its first file, and no checkpoint of all groups was read
        yet.
        """
        self._failed: set[GroupId] = set()
        # The highest incarnation that any segment of a group names. It is not taken from the row:
        # the group may be damaged, together with the segment that says how it began.
        self._seen: dict[GroupId, int] = {}
        # The highest replica number that any segment names, for each group and incarnation.
        self._numbers: dict[GroupKey, EntryId] = {}
        # Rows that a checkpoint has of unknown groups. They count once the checkpoint is known to
        # be complete.
        self._new_groups: dict[GroupId, GroupMetadata] = {}
        self._encoded: EncodedConfigurations = {}
        # Of the newest file: how many segments were read, how many of them were rows of a
        # checkpoint, and which groups are named by damaged batches.
        self._segments_read = self._metadata_read = 0
        self._lost: set[GroupId] = set()
        self.has_checkpoint = False
        """Whether the newest file, as far as it was read, begins with a complete checkpoint."""

    def add_file(self, number: int) -> None:
        """Note that there is a new file. All that is applied from now on is in that file."""
        self.files.add(number)
        self._forget_checkpoint()
        self._segments_read = self._metadata_read = 0
        self._lost.clear()
        self.has_checkpoint = False

    def removable(self) -> list[int]:
        """Return the oldest files, as many as no restart needs. Remove them in this order, one
        by one, each durably before the next.
        """
        return [] if self.has_corruption else self.files.unneeded()

    @property
    def has_only_metadata(self) -> bool:
        """Whether nothing but a part of a checkpoint was read of the newest file."""
        return self._segments_read == self._metadata_read

    # -- damage ------------------------------------------------------------------------------------

    @property
    def has_corruption(self) -> bool:
        """Whether any group is refused. No file is removed then, because it may hold records of
        that group.
        """
        return self.corruption is not None or bool(self._failed)

    def may_create(self, group_id: GroupId) -> bool:
        """Return whether a group may be made, as far as damage that named no group is concerned.
        The part that cannot be read may hold a vote of this group, unless the tombstone of
        the group is younger.
        """
        metadata = self.by_group.get(group_id)
        return self.corruption is None or (metadata is not None and metadata.is_repaired)

    def fail_all(self, error: CorruptLogError) -> None:
        """Refuse all groups: those that are known, and any that may have been in the part that
        cannot be read.
        """
        for metadata in self.by_group.values():
            self.fail(metadata, self._global_corruption(metadata) or error)
            metadata.is_repaired = False
        self.corruption = self.corruption or error

    def fail_batch(self, group_ids: Collection[GroupId], file: int, offset: int, text: str) -> None:
        """Refuse the groups that a batch of the newest file names: the batch is damaged, and
        nothing of it counts.
        """
        self._lost.update(group_ids)
        self._fail_groups(group_ids, file, offset, text)

    def drop_others(self, group_id: GroupId) -> list[GroupId]:
        """Forget all groups but one. Return those that were there, in rising order."""
        others = sorted((self.by_group.keys() | self._seen.keys()) - {group_id, NO_GROUP.group_id})
        for other in others:
            self.by_group.pop(other, None)
            self._seen.pop(other, None)
            self._failed.discard(other)
        return others

    def fail_unknown(self) -> None:
        """Refuse the groups of which something was read, but not how they began: they must not
        vanish silently. This is called after the last file.
        """
        for group_id in sorted(self._seen.keys() - self.by_group.keys()):
            self.by_group[group_id] = metadata = GroupMetadata(group_id)
            lost = f"how group {group_id} began is in no file, and in no checkpoint that counts"
            self.fail(
                metadata,
                self.corruption
                or CorruptLogError(self.files.path_of(self.files.numbers[0]), 0, lost),
            )

    def seen(self, group_id: GroupId) -> Tombstone:
        """Return the highest incarnation of a group that anything readable names, also behind
        damage, and the highest replica number of that incarnation. Zeros: nothing names the
        group.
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
            # After damage that named no group, what is missing of a group here was lost in that
            # damage: so the group fails with the earlier error.
            text_of_group = f"{text}; it held records of group {group_id}"
            self.fail(
                metadata,
                self._global_corruption(metadata)
                or CorruptLogError(self.files.path_of(file), offset, text_of_group),
            )

    def fail(self, metadata: GroupMetadata, error: StorageError) -> None:
        """Refuse a group. From now on nothing of it counts, except a tombstone. The first error
        stays.
        """
        metadata.fail(error)
        self._failed.add(metadata.group_id)

    def _global_corruption(self, metadata: GroupMetadata) -> CorruptLogError | None:
        """Return the damage that named no group, if it concerns this row."""
        return None if metadata.is_repaired else self.corruption

    # -- applying ----------------------------------------------------------------------------------

    def apply(self, body: BatchBody) -> list[GroupId]:
        """Apply a batch. Return the groups of which the batch says something impossible: they have
        failed.

        This is one loop with short cuts, because every write passes through it, and at a start the
        whole log does at once.

        Raises:
            BadBytesError: the body does not consist of segments of the named groups. What comes
                before the first bad segment was applied.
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
                # The short cut: entries of one term that follow the last entry of their group. Most
                # segments are like that.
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
                    f"a segment of group {key.group_id}, which the batch does not name"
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
                f"a tombstone of {key} bars numbers up to {barred}, and there was {metadata.me}"
            )
        self.by_group[key.group_id] = removed = GroupMetadata.removed(
            Tombstone(key, barred), node_id
        )
        removed.is_repaired = True
        self._failed.discard(key.group_id)

    def _apply_rewritten(self, key: GroupKey, start: int, end: int, body: BatchBody) -> None:
        header = decode_entries_header(body.data, start, end)
        if header.first_term != header.last_term:
            raise BadBytesError("records that were carried are of several terms")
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
            return  # the caller asked twice, because its first call was cancelled
        elif metadata.record is not None:
            raise BadBytesError(f"group {key} was made twice")
        else:
            _check_tombstone(metadata, record)
            # The new row is as healed as the tombstone was: damage before the tombstone does not
            # concern this replica.
            self.by_group[key.group_id] = made = GroupMetadata.live(record)
            made.is_repaired = metadata.is_repaired

    def _require_live(self, key: GroupKey) -> GroupMetadata | None:
        """Return the row that a segment is about; None: the segment is to be passed over.

        Raises:
            BadBytesError: the group does not exist at that point of the log.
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
        """Return the row as `_living` does, for segments that the storage writes by itself. Such
        a segment may reach the log when the group is gone: it is passed over then.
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
            # Everything before the checkpoint was read, so the checkpoint must repeat what is known
            # already. Otherwise something was read that should not count.
            raise BadBytesError(f"the checkpoint says otherwise of {key} than what comes before it")

    def _apply_end(self, count: int, is_whole: bool, file: int) -> None:
        self.has_checkpoint = True
        missing = count - self._metadata_read
        if missing and missing != len(self._lost):
            return  # the checkpoint does not count: it is unknown which rows are missing
        # Otherwise the missing rows were in damaged batches. These batches name their groups, which
        # have failed. The other groups can go on.
        if self.skips_unknown and not is_whole:
            # NB: a group was refused when this checkpoint was written, and its damaged part may
            # have held a vote. So a restart must not begin with this checkpoint.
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
                    f"a checkpoint has a row of {metadata.key}, which was never made",
                )
        self._forget_checkpoint()
        self.skips_unknown = False
        if is_whole and not missing:
            self.files.set_complete(file)

    def _forget_checkpoint(self) -> None:
        self._new_groups.clear()
        self._encoded.clear()


def _check_tombstone(removed: GroupMetadata, record: GroupRecord) -> None:
    """Check that a replica may follow the tombstone of a removed one.

    Raises:
        BadBytesError: the replica should never have been made.
    """
    try:
        removed.recovered().is_made(record)
    except GroupExistsError as error:
        raise BadBytesError(
            f"group {record.key} was made although {removed.key} had been removed: {error}"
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
"""The effects of those kinds of segments that need nothing but their content."""

"""Recovery: rebuilds the metadata index at startup, in one pass over all log files.

The pass modifies nothing. Its result, a `Recovery`, also specifies what must be truncated before
the next write.

How a checksum mismatch is handled depends on whether the batch may have been confirmed:

* *Torn*: the write was interrupted, so the file ends inside the batch, or more of its sectors are
  zeros than were written as zeros. Only the last batch of the newest file can be torn, because a
  batch is written only after the previous sync. It was never confirmed, and is dropped.
* *Corrupt*: any other mismatch. The batch may have been confirmed, so dropping it could lose
  acknowledged entries or let a replica vote twice in one term. The groups listed in the batch fail,
  or all groups if the list is unreadable. Nothing is truncated, and other groups continue.

If the oldest file is number 1, recovery starts with an empty index; otherwise it starts from that
file's checkpoint. Later checkpoints must match the state rebuilt so far. Incomplete checkpoints are
ignored.

Finally, each group is checked for losses that no checksum reveals: every entry must have a
location, the snapshot must reach the start of the log, and the term must be at least that of the
last entry.

To repair a failed group, remove the replica and add it again. The tombstone supersedes everything
before it.
"""

from __future__ import annotations

import posixpath

import attrs
import trio

from .._errors import CorruptLogError
from .._types import GroupId
from ._disk import Disk
from ._group_metadata import GroupMetadata
from ._log_file import (
    FIRST_FILE,
    MISSING,
    SECTOR,
    BadBytesError,
    BatchHeader,
    FileHeader,
    LogEnd,
    body_matches,
    count_zero_sectors,
    decode_batch_header,
    decode_group_ids,
    is_unwritten,
    log_name,
    log_number,
    next_batch,
    own_file_header,
)
from ._metadata_index import BatchBody, MetadataIndex

# Yield to other tasks after this many batches, so that a long startup can be cancelled.
BATCHES_PER_YIELD = 64

PIECE_BYTES = 8 << 20
"""How much of a log file is buffered, unless a single batch is larger. A multiple of `SECTOR`."""


@attrs.define(eq=False)
class LogFileBuffer:
    """A sliding window, `data`, over a log file that may not fit in memory.

    Args:
        settle: see `Disk.read_file`.
    """

    _disk: Disk
    path: str
    _settle: bool = False
    start: int = 0
    """The file offset of `data`."""
    data: bytes = b""
    _has_end: bool = False
    """`data` reaches the end of the file."""

    async def load(self, offset: int, size: int = SECTOR) -> int:
        """Ensure that `data` contains `size` bytes at `offset`, or fewer at the end of the file.
        Return their position in `data`.
        """
        is_in = self._has_end or offset + size <= self.start + len(self.data)
        if offset < self.start or not is_in:
            wanted, self.data = max(size, PIECE_BYTES), b""
            self.data = await self._disk.read_file(
                self.path, offset=offset, size=wanted, settle=self._settle
            )
            self.start, self._has_end, self._settle = offset, len(self.data) < wanted, False
        return offset - self.start

    async def find_batch(self, offset: int, identity: bytes, after: int) -> int | None:
        """Return the offset of the next batch of this file with a sequence number above `after`, or
        None.
        """
        while (position := await self.load(offset)) < len(self.data):
            found = next_batch(self.data, position, identity, after)
            if found is not None:
                return self.start + found
            offset = self.start + len(self.data)
        return None

    async def is_torn(self, offset: int, header: BatchHeader) -> bool:
        """Return whether a crash interrupted the batch at `offset` in the newest file."""
        position = await self.load(offset, header.size)
        end = position + header.size
        if end > len(self.data):
            return True
        if count_zero_sectors(self.data, position, end) <= header.zero_sectors:
            return False
        # Any data after the batch proves that the batch was synced.
        end += self.start
        while (position := await self.load(end)) < len(self.data):
            if any(self.data[position:]):
                return False
            end = self.start + len(self.data)
        return True


@attrs.frozen
class Recovery:
    """The result of reading a log."""

    metadata_index: MetadataIndex
    end: LogEnd
    cut: int | None
    """The size to which the newest file must be durably truncated before the next append, to drop a
    torn batch or an incomplete checkpoint. None if there is nothing to drop.
    """


async def recover(
    disk: Disk,
    directory: str,
    store_id: bytes,
    *,
    least: LogEnd,
    only: GroupId | None = None,
    settle: bool = True,
    metadata_index: MetadataIndex | None = None,
) -> Recovery:
    """Read the whole log.

    Args:
        least: a file and a batch that are known to have existed, and must still be present.
        only: the group that owns the log, or None for a shared log. That group fails if its data
            was lost, or if the log belongs to another group.
        settle: sync the newest file before reading it, because new batches will depend on its
            contents. False for a read-only inspection.
        metadata_index: an empty index to fill, for a log in an earlier format.

    Raises:
        StorageError: ``format``: a later version wrote a file.
        OSError: a file cannot be read.
    """
    reader = _Reader(directory, store_id, metadata_index or MetadataIndex(directory))
    try:
        names = await disk.list_directory(directory)
    except FileNotFoundError:
        names = []
    numbers = sorted(number for name in names if (number := log_number(name)) is not None)
    oldest, newest = (numbers[0], numbers[-1]) if numbers else (FIRST_FILE, 0)
    reader.begin(oldest)
    # Iterate over the numbers, not the listing, to detect a missing file in the middle.
    for number in range(oldest, newest + 1):
        path = posixpath.join(directory, log_name(number))
        # Only the newest file can contain unsynced data, or data that a failed sync left in the
        # cache.
        log = LogFileBuffer(disk, path, settle and number == newest) if number in numbers else None
        await reader.read_file(number, path, log, is_newest=number == newest)
    reader.check_least(least)
    reader.check_groups(only)
    return Recovery(reader.metadata_index, reader.end, reader.cut)


@attrs.define(eq=False)
class _Reader:
    """Applies the log files in order to the metadata index, and tracks the end of the log."""

    directory: str
    store_id: bytes
    metadata_index: MetadataIndex
    end: LogEnd = attrs.Factory(LogEnd)
    cut: int | None = None
    position_lost: bool = False
    """Data was unreadable or missing, so the next sequence number is unknown until a valid header
    is read.
    """

    def begin(self, oldest: int) -> None:
        # Old files are removed once a later file has a checkpoint, so a log may validly start with
        # any file that has one.
        self.position_lost = self.metadata_index.skips_unknown = oldest > FIRST_FILE

    # -- files -------------------------------------------------------------------------------------

    async def read_file(
        self, number: int, path: str, log: LogFileBuffer | None, *, is_newest: bool
    ) -> None:
        if log is None:
            self._fail_all(path, 0, MISSING)
        header = None if log is None else await self._file_header(number, log)
        if log is None or header is None:
            # NB: keep the previous `end.identity`, because the header of the next new file needs a
            # predecessor.
            self.position_lost = True
            self.metadata_index.add_file(number)
            self.end = self.end._replace(number=number, size=0, usable=False)
            return
        if header.first_sequence != self.end.sequence + 1 and not self.position_lost:
            text = (
                f"the file begins with batch {header.first_sequence}, but the previous file ends"
                f" with {self.end.sequence}: something is missing"
            )
            self._fail_all(path, 0, text)
        self.position_lost = False
        self.metadata_index.add_file(number)
        self.end = LogEnd(
            sequence=header.first_sequence - 1,
            number=number,
            identity=header.identity,
            size=SECTOR,
            usable=is_newest,
            first_sequence=header.first_sequence,
            checkpoint_size=SECTOR if number == FIRST_FILE else 0,
        )
        await self._read_batches(log, is_newest)
        if is_newest and not self.end.checkpoint_size and self.end.size > SECTOR:
            self._restart_checkpoint()

    def _restart_checkpoint(self) -> None:
        """Handle a newest file with an incomplete checkpoint: truncate it to its header, so that
        the checkpoint is written again.

        If the file is corrupt or contains anything else, leave it unchanged and never append to it.
        """
        if self.end.usable and self.metadata_index.has_only_metadata:
            self.end = self.end._replace(sequence=self.end.first_sequence - 1, size=SECTOR)
            self.cut = SECTOR
        else:
            self.end = self.end._replace(usable=False)

    async def _file_header(self, number: int, log: LogFileBuffer) -> FileHeader | None:
        """Return the file's header. If it is invalid, fail all groups and return None."""
        path = log.path
        await log.load(0)
        try:
            header = own_file_header(log.data, path, self.store_id)
        except CorruptLogError as error:
            self.metadata_index.fail_all(error)
            return None
        if header.number != number:
            self._fail_all(path, 0, f"the file was created as number {header.number}")
            return None
        if header.previous != self.end.identity and not self.position_lost:
            self._fail_all(path, 0, "the file does not follow the previous file")
        return header

    async def _read_batches(self, log: LogFileBuffer, is_newest: bool) -> None:
        offset, identity, count = SECTOR, self.end.identity, 0
        while (position := await log.load(offset)) < len(log.data):
            count += 1
            if count % BATCHES_PER_YIELD == 0:
                await trio.lowlevel.checkpoint()
            header = decode_batch_header(log.data, position, identity)
            if header is None or header.sequence <= self.end.sequence:
                following = await self._skip_unreadable(log, offset, identity, is_newest)
                if following is None:
                    return
                offset = following
                continue
            if header.sequence != self.end.sequence + 1 and not self.position_lost:
                text = (
                    f"batch {header.sequence} follows batch {self.end.sequence}: something is"
                    " missing"
                )
                self._fail_all(log.path, offset, text)
            self.position_lost = False
            if not await self._read_batch(log, offset, header, is_newest):
                return
            offset += header.size
            end = self.end
            checkpoint_size = end.checkpoint_size or (
                offset if self.metadata_index.has_checkpoint else 0
            )
            # NB: `_replace` would be too slow for each batch.
            self.end = LogEnd(
                header.sequence,
                end.number,
                end.identity,
                offset,
                end.usable,
                end.first_sequence,
                checkpoint_size,
            )

    async def _skip_unreadable(
        self, log: LogFileBuffer, offset: int, identity: bytes, is_newest: bool
    ) -> int | None:
        """Handle an unreadable batch header. Return the offset of the next batch, or None if there
        is none.
        """
        may_be_torn = is_newest and is_unwritten(log.data, await log.load(offset))
        following = await log.find_batch(offset + SECTOR, identity, self.end.sequence)
        if following is None and may_be_torn:
            self.cut = offset
            return None
        self._fail_all(log.path, offset, "the header of a batch is unreadable")
        self.position_lost = True
        self.end = self.end._replace(usable=False)
        return following

    async def _read_batch(
        self, log: LogFileBuffer, offset: int, header: BatchHeader, is_newest: bool
    ) -> bool:
        """Read one batch with a valid header. Return False if it is torn."""
        position = await log.load(offset, header.size)
        group_ids = decode_group_ids(log.data, position, header)
        if group_ids is not None and body_matches(log.data, position, header):
            start = position + header.body_offset
            try:
                self.metadata_index.apply(
                    BatchBody(
                        set(group_ids),
                        self.end.number,
                        offset,
                        log.data,
                        start,
                        start + header.body_bytes,
                        log.start,
                    )
                )
            except BadBytesError as error:
                self.metadata_index.fail_batch(group_ids, self.end.number, offset, str(error))
            return True
        if is_newest and await log.is_torn(offset, header):
            self.cut = offset
            return False
        self.end = self.end._replace(usable=False)
        if group_ids is None:
            self._fail_all(
                log.path,
                offset,
                f"the list of groups of batch {header.sequence} does not match its checksum",
            )
        else:
            self.metadata_index.fail_batch(
                group_ids,
                self.end.number,
                offset,
                f"batch {header.sequence} does not match its checksum",
            )
        return True

    def check_least(self, least: LogEnd) -> None:
        """Check that the log reaches the file and the batch that are known to have existed."""
        if self.end.number < least.number:
            self._fail_all(posixpath.join(self.directory, log_name(least.number)), 0, MISSING)
            self.metadata_index.add_file(least.number)
        elif self.end.sequence < least.sequence and not self.position_lost:
            text = (
                f"the log ends with batch {self.end.sequence}, but batch {least.sequence} was"
                " confirmed: the log was truncated, or replaced by an older copy"
            )
            self._fail_all(
                posixpath.join(self.directory, log_name(self.end.number)), self.end.size, text
            )
        else:
            return
        # Do not reuse the numbers of missing files and batches, so that the next start detects the
        # loss too.
        number = max(self.end.number, least.number)
        sequence = max(self.end.sequence, least.sequence)
        self.end = self.end._replace(number=number, sequence=sequence, usable=False)
        self.cut = None

    def _fail_all(self, path: str, offset: int, text: str) -> None:
        self.metadata_index.fail_all(CorruptLogError(path, offset, text))

    # -- final checks ------------------------------------------------------------------------------

    def check_groups(self, only: GroupId | None) -> None:
        """After the last file, fail each group that is incomplete."""
        metadata_index = self.metadata_index
        if metadata_index.skips_unknown:
            # The missing data precedes everything that was read, so it does not affect a group
            # whose tombstone was read, or a replica created after that tombstone.
            missed = (
                "the first log file is missing, and no later file starts with a checkpoint of all"
                " groups"
            )
            metadata_index.corruption = metadata_index.corruption or CorruptLogError(
                metadata_index.files.path_of(metadata_index.files.numbers[0]), 0, missed
            )
        if only is not None:
            self._check_only(only)
        metadata_index.fail_unknown()
        for metadata in metadata_index.by_group.values():
            if (
                metadata.failure is None
                and not metadata.is_repaired
                and metadata_index.corruption is not None
            ):
                metadata_index.fail(metadata, metadata_index.corruption)
            elif metadata.is_live and (text := metadata.find_loss()) is not None:
                metadata_index.fail(
                    metadata,
                    CorruptLogError(
                        metadata_index.files.path_of(metadata_index.files.numbers[0]), 0, text
                    ),
                )

    def _check_only(self, group_id: GroupId) -> None:
        """Fail the group that owns this log if the log contains another group or has lost data."""
        metadata_index = self.metadata_index
        others = metadata_index.drop_others(group_id)
        if others:
            text = f"the log in this directory belongs to group {others[0]}"
            metadata_index.corruption = metadata_index.corruption or CorruptLogError(
                metadata_index.files.path_of(metadata_index.files.numbers[0]), 0, text
            )
        if metadata_index.corruption is not None:
            metadata_index.by_group.setdefault(group_id, GroupMetadata(group_id))

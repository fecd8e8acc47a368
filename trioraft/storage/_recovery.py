"""Reading a log at a start: one pass over all files, for all groups in it.

The pass writes nothing. Its result, a `Recovery`, says what the log holds, and what must be cut off
before the next batch is written.

Wherever bytes do not match their checksum, one question matters: may this batch have been
confirmed?

* *Torn*: it was not confirmed. Only the last batch of the newest file can be torn: the file ends
  inside the batch, or more of its sectors read as zeros than were written as zeros. An interrupted
  write leaves exactly that. A batch is confirmed after its sync, and the next batch is written only
  after that sync, so no group was told that a torn batch is durable. A torn batch is dropped.
* *Damaged*: everything else, anywhere in the log. The batch may have been confirmed, so dropping it
  could lose acknowledged entries, or let a replica vote twice in one term. The groups that the
  batch names fail, with file and offset. All groups fail if it is not known which groups the batch
  held. Nothing is cut off, and the other groups go on.

The oldest file that is there says how to begin: file 1 begins with an empty table, any other file
with its checkpoint. A checkpoint in a later file repeats what is already known, and must agree with
it. An incomplete checkpoint does not count.

At the end each group must be whole: every entry of its log has a place, its snapshot reaches up to
the beginning of its log, and its term is at least the term of its last entry. A group that is not
whole is refused: a part of it was lost in a way that no checksum shows.

To heal a group that failed, remove its replica and add it again: the tombstone supersedes all that
comes before it.

The parts, in this order: `LogBytes` reads a file piece by piece, since it may be larger than the
memory; `recover` and its reader; and `LogWalk` for inspections, which checks every byte of a file.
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

# One Trio checkpoint after this many batches, so that a long start can be cancelled.
BATCHES_PER_YIELD = 64

PIECE_BYTES = 8 << 20
"""So much of a log file is in memory at once, or a single larger batch. It is a multiple of
`SECTOR`.
"""


@attrs.define(eq=False)
class LogFileBuffer:
    """The bytes of a log file, of which `data` has a piece.

    Args:
        settle: see `Disk.read_file`.
    """

    _disk: Disk
    path: str
    _settle: bool = False
    start: int = 0
    """Where in the file `data` begins."""
    data: bytes = b""
    _has_end: bool = False
    """The file ends where `data` does."""

    async def load(self, offset: int, size: int = SECTOR) -> int:
        """Have `size` bytes from `offset` on in `data`, fewer only where the file ends. Return
        where in `data` they begin.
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
        """Return the first sector from `offset` on where a later batch of this file starts; None if
        there is none.
        """
        while (position := await self.load(offset)) < len(self.data):
            found = next_batch(self.data, position, identity, after)
            if found is not None:
                return self.start + found
            offset = self.start + len(self.data)
        return None

    async def is_torn(self, offset: int, header: BatchHeader) -> bool:
        """Return whether the write of the batch at `offset`, in the newest file, was interrupted by
        a crash.
        """
        position = await self.load(offset, header.size)
        end = position + header.size
        if end > len(self.data):
            return True
        if count_zero_sectors(self.data, position, end) <= header.zero_sectors:
            return False
        # Anything behind the batch was written after the sync of the batch.
        end += self.start
        while (position := await self.load(end)) < len(self.data):
            if any(self.data[position:]):
                return False
            end = self.start + len(self.data)
        return True


@attrs.frozen
class Recovery:
    """What the log says, and where it ends."""

    metadata_index: MetadataIndex
    end: LogEnd
    cut: int | None
    """Where to cut the newest file, which has a torn batch or an unfinished checkpoint behind
    `end`. The cut must be made and synced before anything is appended. None: nothing has to be cut.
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
        least: a file and a batch that are known to have been there. Neither may be missing.
        only: the group that the log is for; None: any. If that group has been lost, its row says
            so. If the log is of another group, this one is refused.
        settle: sync the newest file before it is read, because new batches will build upon what is
            found. False for an inspection, which changes nothing.
        table: an empty table to fill, for a log in an earlier format.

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
    # Files are opened by number, not by listing, so that a missing file in the middle is noticed.
    for number in range(oldest, newest + 1):
        path = posixpath.join(directory, log_name(number))
        # The newest file may hold data that was never synced, or data that only the cache still has
        # after a failed sync. Older files were synced.
        log = LogFileBuffer(disk, path, settle and number == newest) if number in numbers else None
        await reader.read_file(number, path, log, is_newest=number == newest)
    reader.check_least(least)
    reader.check_groups(only)
    return Recovery(reader.metadata_index, reader.end, reader.cut)


@attrs.define(eq=False)
class _Reader:
    """Reads the files one after the other into the table, and keeps track of where the log ends."""

    directory: str
    store_id: bytes
    metadata_index: MetadataIndex
    end: LogEnd = attrs.Factory(LogEnd)
    cut: int | None = None
    position_lost: bool = False
    """Something was unreadable or is missing, so the next batch or file cannot be predicted. The
    next header that can be read says which one it is.
    """

    def begin(self, oldest: int) -> None:
        # Older files are removed once a later file has a checkpoint. So a log that begins with a
        # later file lacks nothing, provided that a checkpoint follows.
        self.position_lost = self.metadata_index.skips_unknown = oldest > FIRST_FILE

    # -- files -------------------------------------------------------------------------------------

    async def read_file(
        self, number: int, path: str, log: LogFileBuffer | None, *, is_newest: bool
    ) -> None:
        if log is None:
            self._fail_all(path, 0, MISSING)
        header = None if log is None else await self._file_header(number, log)
        if log is None or header is None:
            # NB: `end.identity` stays that of the file before. The header of the next new file must
            # name a predecessor.
            self.position_lost = True
            self.metadata_index.add_file(number)
            self.end = self.end._replace(number=number, size=0, usable=False)
            return
        if header.first_sequence != self.end.sequence + 1 and not self.position_lost:
            text = (
                f"the file begins with batch {header.first_sequence}, the one before ends with"
                f" {self.end.sequence}: something is missing"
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
        """The newest file ends inside its checkpoint: cut the file back to its header, so that the
        checkpoint is written anew.

        Nothing else is written to a file before its checkpoint is complete. If the file is damaged
        or holds anything else, it stays as it is, and nothing is appended to it.
        """
        if self.end.usable and self.metadata_index.has_only_metadata:
            self.end = self.end._replace(sequence=self.end.first_sequence - 1, size=SECTOR)
            self.cut = SECTOR
        else:
            self.end = self.end._replace(usable=False)

    async def _file_header(self, number: int, log: LogFileBuffer) -> FileHeader | None:
        """The header of a file whose batches may be read; None if there is none, and all groups
        have failed.
        """
        path = log.path
        await log.load(0)
        try:
            header = own_file_header(log.data, path, self.store_id)
        except CorruptLogError as error:
            self.metadata_index.fail_all(error)
            return None
        if header.number != number:
            self._fail_all(path, 0, f"the file was made as number {header.number}")
            return None
        if header.previous != self.end.identity and not self.position_lost:
            self._fail_all(path, 0, "the file does not follow the one before it")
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
        """Handle a place where a batch header must be, and none can be read. Returns where the next
        batch starts, None if there is none.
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
        """Read one batch whose header is good. Returns False if the batch is torn."""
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
        """Check that the file and the batch that are known to have been there still are."""
        if self.end.number < least.number:
            self._fail_all(posixpath.join(self.directory, log_name(least.number)), 0, MISSING)
            self.metadata_index.add_file(least.number)
        elif self.end.sequence < least.sequence and not self.position_lost:
            text = (
                f"the log ends with batch {self.end.sequence}, and batch {least.sequence} was"
                " confirmed: something was cut off, or an older copy was put here"
            )
            self._fail_all(
                posixpath.join(self.directory, log_name(self.end.number)), self.end.size, text
            )
        else:
            return
        # The next file and the next batch do not reuse the numbers of missing ones, so that the
        # next start notices the loss again.
        number = max(self.end.number, least.number)
        sequence = max(self.end.sequence, least.sequence)
        self.end = self.end._replace(number=number, sequence=sequence, usable=False)
        self.cut = None

    def _fail_all(self, path: str, offset: int, text: str) -> None:
        self.metadata_index.fail_all(CorruptLogError(path, offset, text))

    # -- the end -----------------------------------------------------------------------------------

    def check_groups(self, only: GroupId | None) -> None:
        """After the last file: refuse each group that is not whole."""
        metadata_index = self.metadata_index
        if metadata_index.skips_unknown:
            # The missing part comes before everything that was read. So it does not concern a group
            # whose tombstone was read, nor a replica that was made after that tombstone.
            missed = (
                "the log does not begin with its first file, and no later one begins with a"
                " checkpoint of all groups"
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
        """Refuse the group that the log is for, if the log is of another one, or if the group may
        have been in a part that is lost.
        """
        metadata_index = self.metadata_index
        others = metadata_index.drop_others(group_id)
        if others:
            text = f"the log is of group {others[0]}, and was put here"
            metadata_index.corruption = metadata_index.corruption or CorruptLogError(
                metadata_index.files.path_of(metadata_index.files.numbers[0]), 0, text
            )
        if metadata_index.corruption is not None:
            metadata_index.by_group.setdefault(group_id, GroupMetadata(group_id))

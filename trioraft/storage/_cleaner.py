"""The cleaner: a background task that removes old log files, snapshots and segment files.

A log file can be removed once recovery no longer needs it:

* it contains no live entries;
* a newer file starts with a complete checkpoint;
* all older files have been removed.

Log compaction frees most files without any copying. `EntryMover` moves the remaining live entries
out of the oldest file.

Rules:

* The cleaner works in small steps, with at most one of its own syncs in flight.
* Removals come first, so a full disk does not block the work that frees space.
* No error is fatal. The file is kept, `CleanerStatistics.last_error` reports the reason, and the
  step is retried later.
* Removing and moving have separate backoffs, so a directory that cannot be pruned does not block
  moves.
* While any group is corrupt, no log file or directory is removed and nothing is moved, because
  those files may be the group's last copy.
* The log files of a repaired replica are moved aside instead of removed, and without waiting for
  newer files to fill (`Cleaner.set_aside`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

import attrs
import trio

from .._errors import CorruptLogError, InvariantError, RaftError, StorageError
from .._types import GroupId, GroupKey, Index
from ..core import Entry
from ._committer import Committer, SyncPoint, settle
from ._disk import Disk
from ._folder import translated
from ._group_files import GroupDirectories
from ._group_log import LogReader
from ._group_metadata import Extent, GroupMetadata, SegmentFileRange
from ._log_file import LogFile
from ._metadata_index import MetadataIndex
from ._read_pacer import ReadPacer
from ._segment import encode_rewritten, encode_segment_file
from ._set_aside import move_file

SEGMENT_FILE_BYTES_MIN = 1 << 20
"""A smaller move is extended with subsequent entries from newer log files, up to this size. This
results in fewer, larger segment files.
"""
SEGMENT_FILE_BYTES_MAX = 16 << 20
"""A move that has reached this size takes no further extents."""
MOVE_EXTENTS_MAX = 4096
"""The limit of extents per move. Relocating this many takes a few milliseconds."""
PIECE_BYTES = 64 << 10
"""Entries are read and written in chunks of about this size."""


class Move(NamedTuple):
    """A range of a group's entries that is to be moved out of old log files."""

    first: Index
    last: Index
    size: int
    """The approximate size in bytes. It includes dead records within the extents."""
    extents: int


def find_move(metadata: GroupMetadata, file: int) -> Move | None:
    """Return the group's first consecutive entries in `file`, or None if it has none there."""
    locations = metadata.locations(metadata.outline.start.index + 1)
    for location in locations:
        if type(location) is Extent and location.file == file:
            return _grown(
                Move(location.first, location.last, location.length, 1),
                locations,
                file,
                SEGMENT_FILE_BYTES_MAX,
            )
    return None


def extended(metadata: GroupMetadata, move: Move, newest: int) -> Move:
    """Extend a small move with the subsequent entries from any file but the newest."""
    return _grown(move, metadata.locations(move.last + 1), newest - 1, SEGMENT_FILE_BYTES_MIN)


def extents_of(metadata: GroupMetadata, first: Index, last: Index) -> list[Extent]:
    """Return extents for the entries from `first` to `last`, up to about `PIECE_BYTES`. Return []
    if entry `first` is not in a log file.
    """
    found: list[Extent] = []
    size = 0
    for location in metadata.locations(first):
        if type(location) is not Extent or location.first > last or size >= PIECE_BYTES:
            break
        found.append(
            location._replace(first=max(location.first, first), last=min(location.last, last))
        )
        size += location.length
    return found if found and found[0].first == first else []


def _grown(
    move: Move, locations: Iterable[Extent | SegmentFileRange], file_max: int, size_max: int
) -> Move:
    first, last, size, extents = move
    for location in locations:
        if size >= size_max or extents >= MOVE_EXTENTS_MAX:
            break
        if type(location) is not Extent or location.first != last + 1 or location.file > file_max:
            break
        last, size, extents = location.last, size + location.length, extents + 1
    return Move(first, last, size, extents)


class OldestFile:
    """Tracks which groups still have live entries in the oldest log file."""

    def __init__(self, metadata_index: MetadataIndex) -> None:
        self._metadata_index = metadata_index
        self._file = 0
        self._needed_by: set[GroupId] = set()

    def is_unused(self) -> bool:
        """Return whether no group needs the file. This must be cheap, because it is called after
        every log compaction.
        """
        oldest, *newer = self._metadata_index.files.numbers
        if oldest != self._file:
            self._file, self._needed_by = oldest, set()
        while self._needed_by:
            metadata = self._metadata_index.by_group.get(group_id := self._needed_by.pop())
            if metadata is not None and metadata.is_in(oldest):
                self._needed_by.add(group_id)
                return False
        # Other groups may have added entries while this was still the newest file.
        self._needed_by = set(self._metadata_index.files.groups_in(oldest)) if newer else set()
        return bool(newer) and not self._needed_by


RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 1.0, 60.0


@attrs.define
class Backoff:
    """Exponential backoff for a background step, up to `RETRY_SECONDS_MAX`."""

    error: RaftError | None = None
    """The first error of the last attempt."""
    retry_at: float = math.inf
    _delay: float = RETRY_SECONDS_MIN

    def note(self, error: RaftError) -> None:
        if self.error is None:
            self.error = error
            self.retry_at = trio.current_time() + self._delay
            self._delay = min(2 * self._delay, RETRY_SECONDS_MAX)

    def may_try(self) -> bool:
        """Return whether an attempt is allowed now. If so, clear the recorded error."""
        if self.error is None:
            self._delay = RETRY_SECONDS_MIN
        elif trio.current_time() < self.retry_at:
            return False
        self.error, self.retry_at = None, math.inf
        return True


NEWER_FILES_MIN = 2
"""Entries are moved out of a file only when at least this many newer files exist."""
REWRITE_BYTES_MAX = 16 << 10
"""Up to this size, entries are rewritten into the log, because a segment file costs several syncs.
"""
REWRITE_DIVISOR = 8
"""Entries rewritten from one file may fill at most 1/N of a log file. Without this limit, rewriting
might never terminate.
"""
FALLBACK_DIVISOR = 2
"""The same limit, for entries that are rewritten because their segment file cannot be created. Each
log file still has room for new data, so rewriting terminates.
"""
SUBMIT_BYTES_MIN = 256 << 10
"""Moves are submitted to the log together once they reach this size, so that they share a sync."""
IN_FLIGHT_BYTES_MAX = 1 << 20
"""No more entries are moved while the unconfirmed moves exceed this size."""
MOVE_OVERHEAD_BYTES = 1 << 10
"""Added to the size of each move's segment for the two limits above."""


class EntryMover:
    """Moves live entries out of the oldest log file, so that the cleaner can remove it.

    It handles one group at a time. A small range of entries is *rewritten* into the newest log
    file, and a larger one is copied to a segment file in the group's directory. A segment in the
    log then records the new location. The old location stays valid until that segment is durable.

    Moving starts only when `NEWER_FILES_MIN` newer files exist. A busy group fills a file in
    seconds, and its next snapshot frees that data, so an earlier move would copy entries that are
    about to be compacted. The threshold is based on size rather than time, because waiting gains
    nothing on an idle node. The cost is one more file on disk.

    If a segment file cannot be created, the entries are rewritten instead, within the limit of
    `FALLBACK_DIVISOR`. Nothing is moved while any group is corrupt.

    Args:
        on_confirmed: called when a move has become durable or has failed.
    """

    def __init__(
        self,
        log: LogFile,
        metadata_index: MetadataIndex,
        committer: Committer,
        reader: LogReader,
        directories: GroupDirectories,
        oldest: OldestFile,
        on_confirmed: Callable[[], None],
    ) -> None:
        self._log, self._metadata_index, self._committer, self._reader = (
            log,
            metadata_index,
            committer,
            reader,
        )
        self._directories, self._oldest, self._on_confirmed = directories, oldest, on_confirmed
        self.backoff = Backoff()
        self.fallback_error: StorageError | None = None
        """The error that forced entries to be rewritten instead of moved to a segment file."""
        self.bytes_rewritten = self.bytes_in_segment_files = 0
        """Totals since startup."""
        self.in_flight: set[GroupId] = set()
        """Groups with a move that is not durable yet."""
        self.unreadable: dict[GroupId, tuple[GroupMetadata, CorruptLogError]] = {}
        """The replicas whose entries could not be moved because they are corrupt."""
        self.on_unreadable: Callable[[GroupId], None] = lambda _: None
        self._in_flight_bytes = 0
        # Moves not yet submitted to the log: the group's metadata, and the segment to submit.
        self._unsubmitted: list[tuple[GroupMetadata, bytes]] = []
        self._unsubmitted_bytes = 0
        # The oldest file, the bytes rewritten from it, and the groups that remain to be moved.
        self._file = self._rewritten = 0
        self._to_move: list[GroupId] = []
        self._has_moved = False

    def begin(self, *, is_urgent: bool = False) -> bool:
        """Return whether to move entries out of the oldest file now. False during a backoff."""
        if not self.backoff.may_try():
            return False
        self._has_moved = True
        if self._metadata_index.has_corruption:
            return False
        files = self._metadata_index.files
        if (oldest := files.first_to_empty()) != self._file:
            self._file, self._rewritten, self._to_move = oldest, 0, []
        newer = len(files.numbers) - files.numbers.index(oldest) - 1
        return newer >= (1 if is_urgent else NEWER_FILES_MIN)

    async def move(self) -> bool:
        """Move entries of one group. Return False if there is nothing to move, or if earlier moves
        must be confirmed first.
        """
        is_moving = self._may_move() and (bool(self._to_move) or self._rescan())
        if is_moving:
            await trio.lowlevel.checkpoint()
            await self._move_next(self._to_move.pop())
        if not self._to_move or self._unsubmitted_bytes >= SUBMIT_BYTES_MIN or not is_moving:
            self._flush()
        return is_moving

    def _may_move(self) -> bool:
        """Return whether the disk has space and the log can accept more moves."""
        if self._committer.failure is not None:
            return False
        if self._committer.is_full:
            self.backoff.note(
                StorageError(
                    "full", self._log.directory, "entries cannot be moved while the disk is full"
                )
            )
        error = self.backoff.error
        is_full = isinstance(error, StorageError) and error.kind == "full"
        return not is_full and self._in_flight_bytes <= IN_FLIGHT_BYTES_MAX

    def _rescan(self) -> bool:
        """Once all moves are confirmed, list the groups that still have entries in the oldest file.
        Return whether there are any.
        """
        if self.in_flight or self.backoff.error is not None or not self._has_moved:
            return False
        self._has_moved = False
        files = self._metadata_index.files
        is_unused = self._file == files.numbers[0] and self._oldest.is_unused()
        self._to_move = [] if is_unused else files.groups_in(self._file)
        return bool(self._to_move)

    async def _move_next(self, group_id: GroupId) -> None:
        """Perform one move of a group's entries out of the oldest file."""
        metadata = self._metadata_index.by_group.get(group_id)
        if (
            metadata is None
            or metadata.key is None
            or not metadata.is_live
            or group_id in self.in_flight
        ):
            return
        move = find_move(metadata, self._file)
        if move is None:
            return
        try:
            if move.size <= min(
                REWRITE_BYTES_MAX, self._log.file_size_max // REWRITE_DIVISOR - self._rewritten
            ):
                await self._rewrite(metadata, metadata.key, move)
            else:
                await self._write_or_rewrite(metadata, metadata.key, move)
        except RaftError as error:
            if self._is_current(metadata):
                self.backoff.note(error)
                if isinstance(error, CorruptLogError):
                    self.unreadable[group_id] = metadata, error
                    self.on_unreadable(group_id)

    async def _write_or_rewrite(self, metadata: GroupMetadata, key: GroupKey, move: Move) -> None:
        """Write a segment file, or rewrite the entries if that fails. One broken group directory
        must not prevent the removal of shared log files.
        """
        try:
            await self._write_segment_file(
                metadata, key, extended(metadata, move, self._metadata_index.files.numbers[-1])
            )
        except StorageError as error:
            may_rewrite = (
                self._rewritten + min(move.size, SUBMIT_BYTES_MIN)
                <= self._log.file_size_max // FALLBACK_DIVISOR
            )
            if error.kind != "io" or not may_rewrite or not self._is_current(metadata):
                raise
            await self._rewrite(metadata, key, move)
            self.fallback_error = error
        else:
            self.fallback_error = None

    async def _rewrite(self, metadata: GroupMetadata, key: GroupKey, move: Move) -> None:
        """Copy up to about `SUBMIT_BYTES_MIN` bytes of entries into the newest log file."""
        entries: list[Entry] = []
        size = 0
        while len(entries) <= move.last - move.first and size < SUBMIT_BYTES_MIN:
            piece = await self._read(metadata, key, move.first + len(entries), move.last)
            if not piece:
                return
            entries += piece
            size += sum(len(entry.record) for entry in piece)
        if self._is_current(metadata):
            data = encode_rewritten(key, entries)
            self._rewritten += len(data)
            self.bytes_rewritten += len(data)
            self._submit(metadata, data)

    async def _write_segment_file(self, metadata: GroupMetadata, key: GroupKey, move: Move) -> None:
        """Copy entries into a new segment file."""
        position = self._log.end.sequence
        writer = await self._directories.of(key).segment_files.create(move.first)
        try:
            following = move.first
            while following <= move.last:
                piece = await self._read(metadata, key, following, move.last)
                if not piece:
                    return
                await writer.append(piece)
                following = piece[-1].index + 1
            await settle(self._log, self._metadata_index, self._committer)
            if not self._is_current(metadata):
                return
            if any(each.origin == move.first for each in metadata.segment_files):
                raise InvariantError(
                    f"entries of {key} in {move.first}.log are still live, so the file cannot be"
                    " replaced"
                )
            header = await writer.commit(position)
        finally:
            await writer.discard()  # noqa: ASYNC102  # `discard` also works when cancelled
        self.bytes_in_segment_files += header.size
        self._submit(
            metadata, encode_segment_file(key, move.first, move.last, header.size, writer.runs)
        )

    async def _read(
        self, metadata: GroupMetadata, key: GroupKey, first: Index, last: Index
    ) -> list[Entry]:
        """Read one chunk of entries. Return [] if they are no longer in log files."""
        await trio.lowlevel.checkpoint()
        extents = extents_of(metadata, first, last)
        if not extents:
            return []
        size = sum(extent.length for extent in extents)
        try:
            with ReadPacer(self._reader.budget) as pacer:
                return await self._reader.read(key, extents, metadata.outline.at, size, pacer)
        except StorageError:
            # The entries may have been compacted or replaced during the read. If not, the error is
            # real.
            if self._is_current(metadata) and extents == extents_of(metadata, first, last):
                raise
            return []

    def _submit(self, metadata: GroupMetadata, data: bytes) -> None:
        """Buffer the segment that records a move. `_flush` submits it to the log."""
        self._has_moved = True
        self.in_flight.add(metadata.group_id)
        self._in_flight_bytes += len(data) + MOVE_OVERHEAD_BYTES
        self._unsubmitted.append((metadata, data))
        self._unsubmitted_bytes += len(data) + MOVE_OVERHEAD_BYTES

    def _flush(self) -> None:
        """Submit all buffered segments to the log."""
        unsubmitted, self._unsubmitted, self._unsubmitted_bytes = self._unsubmitted, [], 0
        for metadata, data in unsubmitted:
            finish = partial(self._finish_move, metadata.group_id, len(data) + MOVE_OVERHEAD_BYTES)
            if self._is_current(metadata):
                self._committer.submit(metadata.group_id, data, sync_point=SyncPoint(on_end=finish))
            else:
                # NB: the group may have been re-created with the same key, and this segment would
                # then apply to the wrong replica. A segment submitted earlier is harmless: it
                # precedes the new replica's creation in the log, and is ignored after the old one's
                # tombstone.
                finish()

    def _finish_move(self, group_id: GroupId, size: int) -> None:
        """Account for a move that has become durable or has failed."""
        self.in_flight.discard(group_id)
        self._in_flight_bytes -= size
        self._on_confirmed()

    def _is_current(self, metadata: GroupMetadata) -> bool:
        """Return whether `metadata` belongs to the current replica, and has not failed."""
        return self._metadata_index.by_group.get(metadata.group_id) is metadata and metadata.is_live


@attrs.frozen
class CleanerStatistics:
    """The cleaner's activity since startup."""

    log_files: int
    """The current number of log files."""
    files_removed: int
    """The number of log files removed."""
    bytes_rewritten: int
    bytes_in_segment_files: int
    directories_left: tuple[str, ...]
    """Directories of removed groups that are kept because they contain foreign files."""
    last_error: str | None
    """The error of the last attempt, if it failed."""


class Cleaner:
    """Removes files and directories that recovery no longer needs. See the module docstring."""

    def __init__(
        self,
        disk: Disk,
        log: LogFile,
        metadata_index: MetadataIndex,
        committer: Committer,
        reader: LogReader,
        directories: GroupDirectories,
    ) -> None:
        self._disk, self._log, self._metadata_index, self._committer = (
            disk,
            log,
            metadata_index,
            committer,
        )
        self._reader, self._directories = reader, directories
        directories.on_leftover = self.wake
        self._wake = trio.Event()
        self._to_prune: dict[GroupId, None] = {}
        self._to_prune_later: dict[GroupId, None] = {}
        self._oldest = OldestFile(metadata_index)
        self._mover = EntryMover(
            log, metadata_index, committer, reader, directories, self._oldest, self.wake
        )
        self._removing = Backoff()
        self._files_removed = 0
        self._aside_until, self._aside_folder = 0, ""
        self._is_rolling = False

    # -- notifications (non-blocking) --------------------------------------------------------------

    def wake(self) -> None:
        """Check for work, after a checkpoint was written or a group was removed."""
        self._wake.set()

    def schedule_prune(self, group_id: GroupId) -> None:
        """Schedule the removal of a group's obsolete files, once a compaction is durable."""
        self._to_prune[group_id] = None
        self._wake.set()

    def set_aside(self, until: int, folder: str) -> None:
        """Move the log files up to number `until` into `folder`, as soon as no group needs them."""
        self._aside_until, self._aside_folder = until, folder
        self._wake.set()

    @property
    def is_setting_aside(self) -> bool:
        numbers = self._metadata_index.files.numbers
        return bool(numbers) and numbers[0] <= self._aside_until

    def report_unreadable(self, callback: Callable[[GroupId], None]) -> None:
        """Call `callback` whenever a group's entries turn out to be corrupt."""
        self._mover.on_unreadable = callback

    def unreadable(self, group_id: GroupId) -> CorruptLogError | None:
        """Return the corruption that was found in the entries of a group's current replica."""
        metadata, error = self._mover.unreadable.get(group_id, (None, None))
        return error if metadata is self._metadata_index.by_group.get(group_id) else None

    def statistics(self) -> CleanerStatistics:
        error = self._mover.backoff.error or self._removing.error or self._mover.fallback_error
        return CleanerStatistics(
            log_files=len(self._metadata_index.files.numbers),
            files_removed=self._files_removed,
            bytes_rewritten=self._mover.bytes_rewritten,
            bytes_in_segment_files=self._mover.bytes_in_segment_files,
            directories_left=tuple(self._directories.foreign),
            last_error=None if error is None else str(error),
        )

    # -- the task ----------------------------------------------------------------------------------

    async def serve(self) -> None:
        """Clean until cancelled, or until the log has failed.

        *Cancellation:* at any point; the next start continues the work.
        """
        while self._committer.failure is None:
            self._wake = trio.Event()
            await self._clean()
            with trio.move_on_at(min(self._removing.retry_at, self._mover.backoff.retry_at)):
                await self._wake.wait()

    async def _clean(self) -> None:
        """Do all work that is currently possible. Confirmed moves wake the cleaner again.

        A failed step is not retried before its backoff expires, however often the cleaner is woken.
        """
        if not self._metadata_index.files.numbers:
            return  # nothing was ever written
        if self._removing.may_try():
            self._to_prune.update(self._to_prune_later)
            self._to_prune_later.clear()
            await self._remove_directories()
        await self._prune_groups()
        await self._remove_files()
        if self._mover.begin(is_urgent=self.is_setting_aside and self._has_new_file()):
            while await self._mover.move():
                await self._prune_groups()

    def _has_new_file(self) -> bool:
        """Return whether recovery could start from the newest file, and that is not to be set
        aside. If not, start such a file when possible.
        """
        index = self._metadata_index
        newest = index.files.numbers[-1]
        if newest > self._aside_until and index.files.is_complete(newest):
            return True
        if not (self._is_rolling or index.has_corruption or self._committer.failure):
            self._is_rolling = self._log.is_finished = True
            group_id = next(iter(index.by_group), 0)
            self._committer.submit(group_id, b"", sync_point=SyncPoint(on_end=self._rolled))
        return False

    def _rolled(self) -> None:
        self._is_rolling = False
        self._wake.set()

    async def _remove_directories(self) -> None:
        """Remove the directories of removed groups."""
        leftovers = self._directories.leftovers
        if leftovers and self._metadata_index.has_corruption:
            return
        for group_id in leftovers:
            try:
                await self._directories.remove(group_id)
            except StorageError as error:
                self._removing.note(error)

    async def _prune_groups(self) -> None:
        """Remove the snapshots and segment files that the scheduled groups no longer need."""
        for group_id in list(self._to_prune):
            # During a move, there may be a new segment file that the metadata does not list yet.
            if group_id not in self._mover.in_flight:
                del self._to_prune[group_id]
                await self._prune_group(group_id)

    async def _prune_group(self, group_id: GroupId) -> None:
        metadata = self._metadata_index.by_group.get(group_id)
        if metadata is None or metadata.key is None or not metadata.is_live:
            return
        directory = self._directories.of(metadata.key)
        try:
            # NB: capture both before syncing the log. A later change to the metadata may not be
            # durable, and a power failure would then restore a state that needs the file.
            snapshot, kept = metadata.snapshot, {each.name for each in metadata.segment_files}
            await settle(self._log, self._metadata_index, self._committer)
            await directory.snapshots.prune(snapshot)
            await directory.segment_files.prune(kept)
        except StorageError as error:
            if self._metadata_index.by_group.get(group_id) is metadata and metadata.is_live:
                self._to_prune_later[group_id] = None
                self._removing.note(error)

    async def _remove_files(self) -> None:
        """Remove log files, oldest first. Sync each removal before the next, so that a power
        failure cannot leave a gap.
        """
        while self._oldest.is_unused() and (removable := self._metadata_index.removable()):
            path = self._metadata_index.files.path_of(removable[0])
            try:
                await settle(self._log, self._metadata_index, self._committer)
                with translated(path):
                    if removable[0] <= self._aside_until:
                        await move_file(self._disk, path, self._aside_folder)
                    else:
                        await self._disk.remove(path)
                    await self._disk.sync_directory(self._log.directory)
            except StorageError as error:
                self._removing.note(error)
                return
            self._metadata_index.files.remove(removable[0])
            self._reader.forget(removable[0])
            self._files_removed += 1
            if not self.is_setting_aside:
                self._metadata_index.forget_released()

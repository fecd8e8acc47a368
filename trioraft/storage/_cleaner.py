"""The cleaner: one task that keeps the log of all groups short, and the groups' own directories
tidy.

A log file can be removed when no restart needs it. Three things must hold:

* no group needs an entry in the file;
* a newer file begins with a complete checkpoint;
* all older files are gone.

Groups compact their logs, so most files become removable by themselves. The `Mover` moves out of
the oldest file what is still needed there.

Rules:

* The cleaner works in small steps, and waits for one sync of its own at a time.
* Steps that only remove something come first, so that a full disk does not stop what would make
  room.
* No failure is fatal. The file stays where it is, `CleanerStatistics.trouble` gives the reason, and
  the cleaner tries again after a while.
* Removing and moving each have their own `Trouble`, so a directory that cannot be tidied does not
  stop moves.
* While any group is damaged, no log file and no directory is removed, and nothing is moved: these
  files could be all that is left of the group.

The parts, in this order: which entries move at once (`find_move`), whether a group still needs the
oldest file (`OldestFile`), when to try again (`Trouble`), the `Mover`, and the `Cleaner` with its
task.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

import attrs
import trio

from .._errors import InvariantError, RaftError, StorageError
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
from ._segment import encode_rewritten, encode_segment_file

SEGMENT_FILE_BYTES_MIN = 1 << 20
"""A smaller piece that goes to rest takes along the entries that follow it in newer files, up to
this size. So there are fewer and larger files at rest.
"""
SEGMENT_FILE_BYTES_MAX = 16 << 20
"""A piece that has reached this size takes no further extent; the next move takes the rest."""
MOVE_EXTENTS_MAX = 4096
"""How many extents change their place at once. So many take a few milliseconds."""
PIECE_BYTES = 64 << 10
"""Entries are read and written in pieces of about this size."""


class Move(NamedTuple):
    """A piece of a group's log that lies in old files and is to change its place."""

    first: Index
    last: Index
    size: int
    """Bytes, roughly: records that were cut off an extent count too."""
    extents: int


def find_move(metadata: GroupMetadata, file: int) -> Move | None:
    """The first entries of a group that lie in `file` and follow each other; None if it has none
    there.
    """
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
    """Extend a small move by the entries that follow it in other files, the newest file
    excepted.
    """
    return _grown(move, metadata.locations(move.last + 1), newest - 1, SEGMENT_FILE_BYTES_MIN)


def extents_of(metadata: GroupMetadata, first: Index, last: Index) -> list[Extent]:
    """The extents of the entries from `first` to `last`, for about `PIECE_BYTES`; [] if entry
    `first` is not in a log file.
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
    """The oldest file of the log. Remembers which groups had entries in the file at the last
    look.
    """

    def __init__(self, metadata_index: MetadataIndex) -> None:
        self._metadata_index = metadata_index
        self._file = 0
        self._needed_by: set[GroupId] = set()

    def is_unused(self) -> bool:
        """Whether no group needs the file. This is cheap, because the cleaner asks after each
        compaction of a group's log.
        """
        oldest, *newer = self._metadata_index.files.numbers
        if oldest != self._file:
            self._file, self._needed_by = oldest, set()
        while self._needed_by:
            metadata = self._metadata_index.by_group.get(group_id := self._needed_by.pop())
            if metadata is not None and metadata.is_in(oldest):
                self._needed_by.add(group_id)
                return False
        # Other groups may have added entries while this was the newest file.
        self._needed_by = set(self._metadata_index.files.groups_in(oldest)) if newer else set()
        return bool(newer) and not self._needed_by


RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 1.0, 60.0


@attrs.define
class Backoff:
    """What failed in the background at the last try, and when to try again. The delay doubles with
    each failed try, up to `RETRY_SECONDS_MAX`.
    """

    error: RaftError | None = None
    """The first error of the last try."""
    retry_at: float = math.inf
    _delay: float = RETRY_SECONDS_MIN

    def note(self, error: RaftError) -> None:
        if self.error is None:
            self.error = error
            self.retry_at = trio.current_time() + self._delay
            self._delay = min(2 * self._delay, RETRY_SECONDS_MAX)

    def may_try(self) -> bool:
        """Whether there was no error, or the time to try again has come. The error is then
        forgotten, until the next call of `note`.
        """
        if self.error is None:
            self._delay = RETRY_SECONDS_MIN
        elif trio.current_time() < self.retry_at:
            return False
        self.error, self.retry_at = None, math.inf
        return True


NEWER_FILES_MIN = 2
"""A file is emptied only when at least this many files are newer."""
REWRITE_BYTES_MAX = 16 << 10
"""The largest remainder that is carried. Anything larger goes to rest, because a file of its own
costs several syncs.
"""
REWRITE_DIVISOR = 8
"""What is carried out of one file may fill one part in this many of another file. Without this
bound, carrying would never end.
"""
FALLBACK_DIVISOR = 2
"""The bound for all that is carried out of one file when a group's directory takes no new file: one
part in this many of another file. Each file still holds something new, so carrying comes to an end.
"""
SUBMIT_BYTES_MIN = 256 << 10
"""The log is told of several moves together, once they reach this size: one sync for many moves.
Each move counts with its segment and `MARK_BYTES`.
"""
IN_FLIGHT_BYTES_MAX = 1 << 20
"""No further entries are moved while the log has more than this to confirm."""
MOVE_OVERHEAD_BYTES = 1 << 10
"""What each move counts for, in addition to its segment."""


class EntryMover:
    """Empties the oldest file of the log, so that the cleaner can remove it.

    The mover takes one group at a time. A small remainder is *carried*: copied into the newest log
    file. A larger one goes *to rest*, in a file of the group's own. The log then says where the
    entries are now. The old place counts until that statement is durable.

    **When to move.** A file is emptied when `NEWER_FILES_MIN` newer files are there, not before. A
    busy group fills a file in seconds, and its next snapshot frees what it wrote. An earlier move
    would copy entries that are about to be compacted. The measure is bytes and not time, because a
    quiet node gains nothing by waiting. The price is known: one more file on the disk.

    **A directory that takes no file** does not stop the mover. Entries that should go to rest there
    are carried instead, as long as they fill no more than a part of a file (`REFUSED_PART`).

    While any group is damaged, nothing is moved: the old files could be all that is left of it.

    Args:
        on_confirmed: called when the log durably says where moved entries are, or when the move has
            failed.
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
        """Why entries were carried that should have gone to rest."""
        self.bytes_rewritten = self.bytes_in_segment_files = 0
        """Both counted since the start."""
        self.in_flight: set[GroupId] = set()
        """Groups whose entries were moved, while the log does not durably say so yet."""
        self._in_flight_bytes = 0
        # Moves that were not submitted to the log yet: the row, and the segment to submit.
        self._unsubmitted: list[tuple[GroupMetadata, bytes]] = []
        self._unsubmitted_bytes = 0
        # The oldest file, the bytes that were carried out of it, and the groups whose entries are
        # still to be moved.
        self._file = self._rewritten = 0
        self._to_move: list[GroupId] = []
        self._has_moved = False

    def begin(self) -> bool:
        """Whether the oldest file is to be emptied now. False also while it is too early to retry
        what failed.
        """
        if not self.backoff.may_try():
            return False
        self._has_moved = True
        oldest, *newer = self._metadata_index.files.numbers
        if oldest != self._file:
            self._file, self._rewritten, self._to_move = oldest, 0, []
        return len(newer) >= NEWER_FILES_MIN and not self._metadata_index.has_corruption

    async def move(self) -> bool:
        """Move entries of one group. Returns False if there is nothing to move, or if the log has
        to confirm earlier moves first.
        """
        is_moving = self._may_move() and (bool(self._to_move) or self._rescan())
        if is_moving:
            await trio.lowlevel.checkpoint()
            await self._move_next(self._to_move.pop())
        if not self._to_move or self._unsubmitted_bytes >= SUBMIT_BYTES_MIN or not is_moving:
            self._flush()
        return is_moving

    def _may_move(self) -> bool:
        """Whether the disk has room, and the log can take more moves."""
        if self._committer.failure is not None:
            return False
        if self._committer.is_full:
            self.backoff.note(
                StorageError("full", self._log.directory, "nothing is moved while the disk is full")
            )
        error = self.backoff.error
        is_full = isinstance(error, StorageError) and error.kind == "full"
        return not is_full and self._in_flight_bytes <= IN_FLIGHT_BYTES_MAX

    def _rescan(self) -> bool:
        """Once all moves are confirmed, list the groups that still have entries in the oldest file.
        Returns whether there are any.
        """
        if self.in_flight or self.backoff.error is not None or not self._has_moved:
            return False
        self._has_moved = False
        self._to_move = (
            [] if self._oldest.is_unused() else self._metadata_index.files.groups_in(self._file)
        )
        return bool(self._to_move)

    async def _move_next(self, group_id: GroupId) -> None:
        """Move a group's entries out of the oldest file, as many as one move takes."""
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

    async def _write_or_rewrite(self, metadata: GroupMetadata, key: GroupKey, move: Move) -> None:
        """Put entries to rest, or carry them if the group's directory takes no file. One such
        directory must not keep the log files of all groups.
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
        """Copy entries into the newest file, up to about `TOLD_BYTES_MIN` bytes."""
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
        """Copy entries into a file of the group's own."""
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
                    f"entries of {key} in {move.first}.log still count; it cannot be replaced"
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
        """Read a piece; [] if the entries are no longer in log files."""
        extents = extents_of(metadata, first, last)
        if not extents:
            return []
        try:
            return await self._reader.read(
                key, extents, metadata.outline.at, sum(extent.length for extent in extents)
            )
        except StorageError:
            # The log changes during the read. The entries may have been cut off or replaced; if
            # they were not, this is damage.
            if self._is_current(metadata) and extents == extents_of(metadata, first, last):
                raise
            return []

    def _submit(self, metadata: GroupMetadata, data: bytes) -> None:
        """Queue the segment that says where the entries are now. `_tell` hands it to the log."""
        self._has_moved = True
        self.in_flight.add(metadata.group_id)
        self._in_flight_bytes += len(data) + MOVE_OVERHEAD_BYTES
        self._unsubmitted.append((metadata, data))
        self._unsubmitted_bytes += len(data) + MOVE_OVERHEAD_BYTES

    def _flush(self) -> None:
        """Submit all queued segments to the log."""
        unsubmitted, self._unsubmitted, self._unsubmitted_bytes = self._unsubmitted, [], 0
        for metadata, data in unsubmitted:
            finish = partial(self._finish_move, metadata.group_id, len(data) + MOVE_OVERHEAD_BYTES)
            if self._is_current(metadata):
                self._committer.submit(metadata.group_id, data, sync_point=SyncPoint(on_end=finish))
            else:
                # NB: the group may exist again, with the same key and a directory of its own, and
                # this segment would then speak of the wrong replica. A segment that was submitted
                # earlier does no harm: it stands before the record of the new replica, and has no
                # effect behind the tombstone of the former one.
                finish()

    def _finish_move(self, group_id: GroupId, size: int) -> None:
        """A move has ended: the log durably says where the entries are, or their group or the log
        has failed.
        """
        self.in_flight.discard(group_id)
        self._in_flight_bytes -= size
        self._on_confirmed()

    def _is_current(self, metadata: GroupMetadata) -> bool:
        """Whether the row is still that of the present replica, and the group has not failed."""
        return self._metadata_index.by_group.get(metadata.group_id) is metadata and metadata.is_live


@attrs.frozen
class CleanerStatistics:
    """What the cleaner has done since the start."""

    log_files: int
    """How many files the log has now."""
    files_removed: int
    """How many log files were removed."""
    bytes_rewritten: int
    bytes_in_segment_files: int
    directories_left: tuple[str, ...]
    """Directories of removed groups that stay, because something in them is not the library's."""
    last_error: str | None
    """What failed at the last try; None if nothing did."""


class Cleaner:
    """Removes files and directories that no restart needs; see the top of the file."""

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

    # -- what others call: nothing here waits ------------------------------------------------------

    def wake(self) -> None:
        """Look for something to do: a new file has its checkpoint, or a group was removed."""
        self._wake.set()

    def schedule_prune(self, group_id: GroupId) -> None:
        """The beginning of a group's log was cut, durably: the group may have files that it does
        not need now.
        """
        self._to_prune[group_id] = None
        self._wake.set()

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
        """Do all that can be done now. Work that has to wait for the log wakes the cleaner when the
        log has confirmed it.

        A step that failed is not repeated before its time, however often groups compact their logs.
        """
        if not self._metadata_index.files.numbers:
            return  # nothing was ever written
        if self._removing.may_try():
            self._to_prune.update(self._to_prune_later)
            self._to_prune_later.clear()
            await self._remove_directories()
        await self._prune_groups()
        await self._remove_files()
        if self._mover.begin():
            while await self._mover.move():
                await self._prune_groups()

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
        """Remove snapshots and files at rest that the logs of their groups do not need now."""
        for group_id in list(self._to_prune):
            # Until the log says where moved entries are, there may be a file at rest that no row
            # knows.
            if group_id not in self._mover.in_flight:
                del self._to_prune[group_id]
                await self._prune_group(group_id)

    async def _prune_group(self, group_id: GroupId) -> None:
        metadata = self._metadata_index.by_group.get(group_id)
        if metadata is None or metadata.key is None or not metadata.is_live:
            return
        directory = self._directories.of(metadata.key)
        try:
            # NB: take both before the log is settled. If the row forgets a file later, a power cut
            # may bring back the state in which the row needs it.
            snapshot, kept = metadata.snapshot, {each.name for each in metadata.segment_files}
            await settle(self._log, self._metadata_index, self._committer)
            await directory.snapshots.prune(snapshot)
            await directory.segment_files.prune(kept)
        except StorageError as error:
            if self._metadata_index.by_group.get(group_id) is metadata and metadata.is_live:
                self._to_prune_later[group_id] = None
                self._removing.note(error)

    async def _remove_files(self) -> None:
        """Remove log files, the oldest first. Each removal is durable before the next one, because
        a power cut must not leave a gap between files.
        """
        while self._oldest.is_unused() and (removable := self._metadata_index.removable()):
            path = self._metadata_index.files.path_of(removable[0])
            try:
                await settle(self._log, self._metadata_index, self._committer)
                with translated(path):
                    await self._disk.remove(path)
                    await self._disk.sync_directory(self._log.directory)
            except StorageError as error:
                self._removing.note(error)
                return
            self._metadata_index.files.remove(removable[0])
            self._reader.forget(removable[0])
            self._files_removed += 1

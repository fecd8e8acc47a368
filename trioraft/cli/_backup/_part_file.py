"""Writes a backup to ``FILE.part``, and renames that once it is complete and synced.

The next run resumes an interrupted one after its last complete part.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Collection
from pathlib import Path
from typing import Any, Final

import attrs
import trio

from ..._errors import StorageError, WireError
from ..._platform import require_posix_files
from ..._types import GroupId
from ...core import Configuration
from ...manager import DIRECTORY
from ...wire import (
    BackupGaps,
    BackupHead,
    BackupReader,
    BackupWriter,
    GroupCopied,
    GroupCopy,
    SnapshotBytesError,
    SnapshotRenewal,
)

PIECE_BYTES: Final = 256 << 10
PART_SUFFIX: Final = ".part"


class _SnapshotCheck:
    """Verifies a snapshot file chunk by chunk, without decompressing it."""

    def __init__(self, copy: GroupCopy | None) -> None:
        self.size = 0
        self._decoder: SnapshotRenewal | None = None
        if copy is not None:
            self._decoder = SnapshotRenewal(copy.snapshot_bytes, copy.key, Configuration(()))

    def feed(self, data: bytes) -> None:
        self.size += len(data)
        try:
            for _ in self._decoder.feed(data) if self._decoder else ():
                pass
        except SnapshotBytesError:
            self._decoder = None

    @property
    def is_valid(self) -> bool:
        return self._decoder is not None and self._decoder.renewed is not None


@attrs.define(eq=False)
class PartFile:
    """A partial backup file."""

    target: Path
    path: Path
    file: Any
    reader: BackupReader
    writer: BackupWriter
    copies: dict[int, GroupCopy]
    """The complete copies by file offset, including those that an interrupted run left."""
    begun: GroupCopy | None
    """The group whose copy is incomplete."""
    begun_at: int
    """The file offset at which that copy starts."""
    check: _SnapshotCheck
    _unwritten: bytes = b""
    """The end of the incomplete copy. It joins the next write, so a small group takes only one."""

    @classmethod
    async def open(cls, target: Path) -> PartFile:
        """Open the partial file of `target`, and read what an interrupted backup left in it.

        Raises:
            StorageError: ``exists``, ``locked``, ``io``; ``backup``: it is another kind of file.
        """
        await trio.to_thread.run_sync(_check_free, target)
        path = target.with_name(target.name + PART_SUFFIX)
        file = await trio.to_thread.run_sync(_open, path)
        try:
            reader, copies, check = await trio.to_thread.run_sync(_read_usable, file, path)
            made = cls(
                *(target, path, file, reader, reader.continued(), copies),
                *(reader.copy, reader.group_start, check),
            )
            # Drop any trailer, because this run may add more groups.
            await made._cut(reader.offset - reader.end_bytes)
        except BaseException:
            file.close()
            raise
        return made

    async def _cut(self, size: int) -> None:
        await trio.to_thread.run_sync(self.file.truncate, size)
        await trio.to_thread.run_sync(self.file.seek, size)

    async def begin(self, head: BackupHead) -> None:
        """Write the header, or check that the existing one is of the same kind of backup."""
        known = self.reader.head
        if known is None:
            await self._write(self.writer.begin(head))
            self.reader.head = head
        elif known.cluster_id != head.cluster_id:
            text = f"it holds a partial backup of cluster {known.cluster_id!r}: choose another name"
            raise StorageError("backup", str(self.path), text)
        elif head.scope not in (known.scope, "cluster") and known.scope != "chosen":
            text = f"it holds a partial backup of the whole {known.scope}: choose another name"
            raise StorageError("backup", str(self.path), text)

    async def begin_group(self, copy: GroupCopy) -> None:
        """Start a group's copy, discarding an incomplete one."""
        await self._drop_group()
        self.begun, self.check = copy, _SnapshotCheck(copy)
        self.begun_at = self.file.tell()
        self._unwritten = self.writer.begin_group(copy)

    async def add_piece(self, data: bytes) -> None:
        if self.begun is not None and self.check.size + len(data) == self.begun.snapshot_bytes:
            self._unwritten += self.writer.add_piece(data)
        else:
            await self._write(self.writer.add_piece(data))
        self.check.feed(data)

    @property
    def begun_bytes(self) -> int:
        """How much of the incomplete group's snapshot the file has."""
        return self.check.size

    @property
    def has_valid_snapshot(self) -> bool:
        """Whether that snapshot is complete, and matches its checksums."""
        return self.check.is_valid

    async def end_group(self) -> None:
        await self._write(self.writer.end_group())
        if self.begun is not None:
            self.copies[self.begun_at], self.begun = self.begun, None

    async def drop_last(self, group_ids: Collection[GroupId]) -> None:
        """Free the space of outdated copies of these groups, as far as they end the file."""
        start = None
        for offset, copy in reversed(self.copies.items()):
            if copy.key.group_id not in group_ids:
                break
            start = offset
        if start is not None:
            await trio.to_thread.run_sync(self.file.truncate, start)
            await trio.to_thread.run_sync(self.file.seek, 0)
            found = await trio.to_thread.run_sync(_read_usable, self.file, self.path)
            self.reader, self.copies, self.check = found
            self.writer, self.begun, self._unwritten = self.reader.continued(), None, b""

    async def _drop_group(self) -> None:
        if self.begun is not None:
            self.begun, self._unwritten = None, b""
            self.reader.drop_group()  # the writer shares this state
            await self._cut(self.begun_at)

    async def _write(self, data: bytes) -> None:
        data, self._unwritten = self._unwritten + data, b""
        try:
            await trio.to_thread.run_sync(_write, self.file, data)
        except OSError as error:
            text = (
                f"{error.strerror or error}: the partial file is kept, and the next run resumes it"
            )
            raise StorageError("io", str(self.path), text) from error

    async def finish(self, gaps: BackupGaps) -> None:
        """Write the trailer, sync the file, and give it its final name."""
        await self._drop_group()
        await trio.to_thread.run_sync(self.file.seek, 0)
        await self._write(self.writer.prefix(gaps))
        await trio.to_thread.run_sync(self.file.seek, 0, os.SEEK_END)
        await self._write(self.writer.finish(gaps))
        try:
            await trio.to_thread.run_sync(self._publish)
        except OSError as error:
            raise StorageError("io", str(self.path), error.strerror or str(error)) from error

    def _publish(self) -> None:
        os.fsync(self.file.fileno())
        _check_free(self.target)  # the copy may have taken hours
        self.path.rename(self.target)
        parent = os.open(self.target.parent, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.fsync(parent)
        finally:
            os.close(parent)

    def close(self) -> None:
        self.file.close()


def _read_usable(
    file: Any, path: Path
) -> tuple[BackupReader, dict[int, GroupCopy], _SnapshotCheck]:
    """Read a partial file up to its first torn part, or up to the group directory.

    The directory decides which named groups a backup needs, so each run copies it anew.
    """
    reader, copies, check = BackupReader(), dict[int, GroupCopy](), _SnapshotCheck(None)
    try:
        while data := file.read(PIECE_BYTES):
            for part in reader.feed(data):
                if isinstance(part, GroupCopied):
                    copies[reader.group_start] = part.copy
                elif isinstance(part, GroupCopy) and part.key.group_id == DIRECTORY:
                    reader.drop_group()
                    return reader, copies, check
                elif isinstance(part, GroupCopy):
                    check = _SnapshotCheck(part)
                elif isinstance(part, bytes):
                    check.feed(part)
        is_ours = reader.looks_right  # even if the header is incomplete
    except WireError:
        is_ours = reader.head is not None
    if not is_ours:
        text = "this is not an interrupted backup: choose another name, or move this file"
        raise StorageError("backup", str(path), text)
    return reader, copies, check


def _check_free(path: Path) -> None:
    if os.path.lexists(path):
        text = "the file already exists: choose another name, or move it"
        raise StorageError("exists", str(path), text)


def _open(path: Path) -> Any:
    """Open the file with an exclusive lock."""
    require_posix_files()
    import fcntl  # the other commands also run on Windows

    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        # NB: unbuffered, so that written data survives if this process is killed.
        file = os.fdopen(descriptor, "r+b", 0)
        try:
            status = os.fstat(descriptor)
            if not stat.S_ISREG(status.st_mode) or status.st_nlink > 1:
                raise OSError(errno.EMLINK, "")
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # Another backup may have finished and renamed the file since we opened it.
            if not (path.exists() and os.path.samestat(os.fstat(descriptor), path.stat())):
                raise BlockingIOError
        except BaseException:
            file.close()
            raise
    except BlockingIOError:
        text = "another backup is writing this file: wait for it, or choose another name"
        raise StorageError("locked", str(path), text) from None
    except OSError as error:
        if error.errno in (errno.ELOOP, errno.EMLINK):
            text = "this is a link or a special file: choose another name, or move it"
            raise StorageError("backup", str(path), text) from None
        raise StorageError("io", str(path), error.strerror or str(error)) from error
    return file


def _write(file: Any, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[file.write(rest) :]

"""The disk: the one small object that all file operations of the storage go through.

The other files of the storage ask a `Disk` and nothing else. So a simulated disk can lose, tear,
reorder, fail or stall at any call.

Two kinds of failure must never be confused:

* A *write* that finds no space has promised nothing. Cut it off and try again later. This is a
  `NoSpaceError`.
* A *sync* that fails, for any reason, leaves it unknown what is on the disk. The kernel may already
  have marked the lost pages clean: a second sync would succeed and prove nothing. This is a plain
  `OSError`, even if its errno is ENOSPC.

The parts: `Disk`, the contract; `RealDisk`, the file system; `_RingDisk`, the same through
io_uring; and the functions that threads run.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import posixpath
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, Protocol, TypeVar
from weakref import WeakSet

import attrs
import trio

from .._errors import ConfigError, repr_of
from .._fairness import giving_way
from .._paths import StrPath
from ._disk_thread import DiskThread, Ring, wait_for_descriptor

T = TypeVar("T")

_log = logging.getLogger("trioraft.storage")

NO_SPACE = frozenset({errno.ENOSPC, errno.EDQUOT})

# The disk has its own threads, so that the threads of users never hold up the log. Reads have their
# own again, so that a read never waits for the sync of a large file.
DISK_THREADS = 2
READ_THREADS = 2

TEMPORARY_SUFFIX = ".tmp"
"""Ends the name of a file that is being written. A file that a crash left under such a name
never counts.
"""

# How many seconds io_uring may take to write and sync a small file. If it takes longer, it counts
# as not working.
TRIAL_SECONDS = 5.0
TRIAL_DATA = bytes(range(256)) * 16


class NoSpaceError(OSError):
    """The disk or the quota is full: a file could not be made, or was written only in part.
    Nothing of that write was synced.
    """


@attrs.define(eq=False)
class DiskFile:
    """An open file. Only the disk that opened the file understands more than its `path`."""

    path: str
    handle: Any
    status: Any = None
    syncs_writes: bool = False
    """A write ends when it is durable (`O_DSYNC`)."""
    companion: DiskFile | None = None
    """Closed together with this file."""


_open_files: Final = WeakSet[DiskFile]()


def _opened(path: str, descriptor: int) -> DiskFile:
    """Return an open file that forked children close at once. Otherwise they would keep the lock of
    a process that was killed, and the space of files that were removed.
    """
    file = DiskFile(path, descriptor)
    _open_files.add(file)
    return file


def _close(file: DiskFile) -> None:
    # NB: the descriptor is forgotten first. Closing it twice could close an unrelated file that has
    # got the same number since.
    descriptor, file.handle = file.handle, -1
    if descriptor >= 0:
        try:
            os.close(descriptor)
        except OSError:
            pass  # nothing relies on close: what had to be durable was synced


def _close_all() -> None:
    for file in list(_open_files):
        _close(file)


os.register_at_fork(after_in_child=_close_all)


class Disk(Protocol):
    """File operations as the storage needs them. Errors are `OSError`. Nothing is durable before a
    sync, unless the method says so.

    *Cancellation:* an operation that has begun is finished before `Cancelled` is raised, however
    long it takes.
    """

    def abandoning(self) -> Disk:
        """Return the same disk, except that a cancelled operation is given up: it may go on in its
        thread, and its outcome is unknown.

        This is for callers that shield each operation and give up on purpose, after a bound.
        """

    async def for_log(self, directory: str, *, sync_on_write: bool = False) -> Disk:
        """Return the same disk for the one writer of a log in the node's `directory`. It gives up
        cancelled operations as `abandoning` says, and depends on threads as little as the system
        allows.

        Each `append` of that disk also looks at the paths. It raises an error if the file was
        removed or replaced since it was opened, or the directory was made read-only: a restart
        would not find what was written, or could not go on.

        Args:
            sync_on_write: the caller asks for a sync with each `append`.
        """

    def leave(self) -> None:
        """Give back what the disk needs besides open files. The caller of `for_log` calls this
        at the end.
        """

    @property
    def sync_method(self) -> str:
        """How the disk writes and syncs: ``io_uring`` or ``thread``. Another kind of disk may
        return a name of its own.
        """

    async def make_directory(self, path: str) -> None:
        """Make a directory and its parents, durably. It is no error if the directory exists."""

    async def list_directory(self, path: str) -> list[str]:
        """Return the names in a directory, sorted."""

    async def read_file(
        self, path: str, *, offset: int = 0, size: int | None = None, settle: bool = False
    ) -> bytes:
        """Read a file from `offset` on: all of it, or up to `size` bytes.

        Args:
            settle: sync the file first, and drop what is cached of it. Then what a killed process
                wrote is durable before anything is built on it, and what a failed sync left only in
                the cache is not mistaken for data.
        """

    async def open(self, path: str, *, create: bool = False) -> DiskFile:
        """Open a file to read and write; `create` makes the file, or empties it. The directory
        entry of a new file is durable only after `sync_directory`.
        """

    async def size(self, file: DiskFile) -> int:
        """Return the bytes of an open file."""

    async def read(self, file: DiskFile, offset: int, size: int) -> bytes:
        """Read `size` bytes at `offset`; fewer only where the file ends. An open file stays
        readable after its name is gone.
        """

    def read_at_once(self, file: DiskFile, offset: int, size: int) -> bytes | None:
        """Read `size` bytes at `offset` without waiting for the disk. None: the system does not
        have all of them in memory, or cannot tell. Then `read` has to do it.
        """

    async def append(
        self, file: DiskFile, offset: int, data: bytes | bytearray, *, sync: bool
    ) -> None:
        """Write all of `data` at `offset`, then sync if `sync` is set.

        Raises:
            NoSpaceError: from the write. The file may hold a part of `data`.
        """

    async def sync(self, file: DiskFile) -> None: ...

    async def truncate(self, file: DiskFile, size: int) -> None:
        """Cut the file to `size` bytes, and sync it."""

    async def replace_file(self, path: str, data: bytes) -> DiskFile:
        """Give a file new contents, all or nothing; durable on return. What a failed attempt leaves
        is overwritten by the next one.

        The contents are written under a temporary name and synced. Then the file is renamed, and
        its directory synced.

        Returns: the new file, open.

        Raises:
            NoSpaceError: the old file is still there.
        """

    async def rename(self, source: str, target: str) -> None:
        """Replace `target` atomically by `source`. This is durable only after `sync_directory`."""

    async def remove(self, path: str) -> None:
        """Remove a file. It is no error if there is none."""

    async def remove_directory(self, path: str) -> None:
        """Remove an empty directory. It is no error if there is none. This is durable only after
        `sync_directory` of its parent.
        """

    async def sync_directory(self, path: str) -> None: ...

    async def lock(self, path: str) -> DiskFile:
        """Take an exclusive lock on a directory. It ends with the process at the latest.

        Raises:
            BlockingIOError: another process holds it; ``strerror`` may say which.
        """

    def close(self, file: DiskFile) -> None:
        """Close the file and release its lock. Never raises."""


class RealDisk:
    """The file system. Each operation runs in a thread, except those that a log waits for, if the
    kernel can do them without one.

    Args:
        io_uring: False: a thread writes the logs too.
    """

    sync_method = "thread"

    def __init__(self, *, io_uring: bool = True) -> None:
        if type(io_uring) is not bool:
            raise ConfigError(f"io_uring must be True or False, not {repr_of(io_uring)}")
        self._limiter: trio.CapacityLimiter | None = None
        self._read_limiter: trio.CapacityLimiter | None = None
        self._abandon_on_cancel = False
        self._directory = ""
        self._writer: DiskThread | None = None
        self._tries_ring = io_uring
        self._is_logged = False

    def abandoning(self) -> RealDisk:
        disk = RealDisk()
        disk._abandon_on_cancel = True
        return disk

    async def for_log(self, directory: StrPath, *, sync_on_write: bool = False) -> Disk:
        directory = os.fspath(directory)
        disk, method = self.abandoning(), "a thread"
        disk._writer = DiskThread()
        if self._tries_ring:
            path = posixpath.join(directory, "io_uring" + TEMPORARY_SUFFIX)
            try:
                disk, method = await self._try_ring(path, sync_on_write), "io_uring"
            except OSError as error:
                self._tries_ring = False
                method = f"a thread, since io_uring does not work: {error.strerror or error}"
            await self.remove(path)
            await self.remove(path + TEMPORARY_SUFFIX)
        disk._directory = directory
        if not self._is_logged:
            self._is_logged = True
            _log.info("%s: the log is written by %s", directory, method)
        return disk

    async def _try_ring(self, path: str, sync_on_write: bool) -> RealDisk:
        """Return a disk that uses io_uring, after it has made a file at `path`. The file is a
        trial, because kernels, containers and file systems may refuse.
        """
        disk = _RingDisk(Ring())
        try:
            with trio.move_on_after(TRIAL_SECONDS) as scope:
                disk.close(await disk.replace_file(path, TRIAL_DATA))
            if scope.cancelled_caught:
                raise OSError(errno.ETIMEDOUT, f"a small file took more than {TRIAL_SECONDS:g} s")
            if await self.read_file(path) != TRIAL_DATA:
                raise OSError(errno.EIO, "what was written is not what is read")
            if sync_on_write:
                disk.dsync_device = await self._run(_find_dsync_device, path)
        except BaseException:
            disk.leave()
            raise
        return disk

    def leave(self) -> None:
        pass

    async def make_directory(self, path: StrPath) -> None:
        await self._run(_make_directory, os.fspath(path))

    async def list_directory(self, path: StrPath) -> list[str]:
        async def with_path() -> list[str]:
            return [child.name for child in await trio.Path(path).iterdir()]

        return sorted(await self._run(lambda: os.listdir(path), with_path=with_path))

    async def read_file(
        self, path: StrPath, *, offset: int = 0, size: int | None = None, settle: bool = False
    ) -> bytes:
        is_plain = not offset and size is None and not settle
        with_path = trio.Path(path).read_bytes if is_plain else None
        return await self._run(_read_file, path, offset, size, settle, with_path=with_path)

    async def open(self, path: StrPath, *, create: bool = False) -> DiskFile:
        path = os.fspath(path)
        if create:
            return await self._run(_open, path, create)
        return await self._run(_open, path, create, limiter=self._readers())

    async def size(self, file: DiskFile) -> int:
        return await self._read(lambda: os.fstat(file.handle).st_size)

    async def read(self, file: DiskFile, offset: int, size: int) -> bytes:
        return await self._read(_read, file.handle, offset, size)

    def read_at_once(self, file: DiskFile, offset: int, size: int) -> bytes | None:
        buffer = bytearray(size)
        try:
            count = os.preadv(file.handle, [buffer], offset, os.RWF_NOWAIT)
        except (OSError, AttributeError, NotImplementedError):
            # Not in memory. Or this Python cannot ask for that: conda's on Linux, and those of
            # other systems.
            return None
        return bytes(buffer) if count == size else None

    async def append(
        self, file: DiskFile, offset: int, data: bytes | bytearray, *, sync: bool
    ) -> None:
        if self._writer is None:
            await self._run(_append, file.handle, offset, data, sync)
            return
        with giving_way():
            await self._writer.run(_append_to_log, file, offset, data, sync, self._directory)

    async def sync(self, file: DiskFile) -> None:
        await self._run(_sync_data, file.handle)

    async def truncate(self, file: DiskFile, size: int) -> None:
        await self._run(_truncate, file.handle, size)

    async def replace_file(self, path: StrPath, data: bytes) -> DiskFile:
        path = os.fspath(path)
        return await self._run(_replace_file, path, data)

    async def rename(self, source: StrPath, target: StrPath) -> None:
        await self._run(_rename, source, target)

    async def remove(self, path: StrPath) -> None:
        with suppress(FileNotFoundError):
            await self._run(os.remove, path, with_path=trio.Path(path).unlink)

    async def remove_directory(self, path: StrPath) -> None:
        with suppress(FileNotFoundError):
            await self._run(os.rmdir, path, with_path=trio.Path(path).rmdir)

    async def sync_directory(self, path: StrPath) -> None:
        await self._run(_sync_directory, path)

    async def lock(self, path: StrPath) -> DiskFile:
        path = os.fspath(path)
        return await self._run(_lock, path)

    def close(self, file: DiskFile) -> None:
        if file.handle >= 0:
            try:
                # NB: closing releases a lock only if no process has a copy of the descriptor, and a
                # child that is about to run another program has one for a moment.
                fcntl.flock(file.handle, fcntl.LOCK_UN)
            except OSError:
                pass  # the file system has no locks
        _close(file)
        if file.companion is not None:
            self.close(file.companion)

    def _readers(self) -> trio.CapacityLimiter:
        if self._read_limiter is None:
            self._read_limiter = trio.CapacityLimiter(READ_THREADS)
        return self._read_limiter

    async def _read(self, function: Callable[..., T], *arguments: Any) -> T:
        with giving_way():
            return await trio.to_thread.run_sync(function, *arguments, limiter=self._readers())

    async def _run(
        self,
        function: Callable[..., T],
        *arguments: Any,
        limiter: trio.CapacityLimiter | None = None,
        with_path: Callable[[], Awaitable[T]] | None = None,
    ) -> T:
        """Run ``function(*arguments)`` in a worker thread.

        Args:
            with_path: the same operation as a `trio.Path` call, which is preferred. It is not used
                on an abandoning disk, because a `trio.Path` call cannot be abandoned, or while the
                application occupies all of Trio's default threads.
        """
        if self._limiter is None:
            self._limiter = trio.CapacityLimiter(DISK_THREADS)
        while True:
            try:
                with giving_way():
                    if with_path is not None and not self._abandon_on_cancel:
                        # Our limiter bounds how many of the application's threads a hung disk
                        # can occupy.
                        async with self._limiter:
                            # NB: no other task runs between this check and the moment at which
                            # `trio.Path` takes its token, so it never waits for one.
                            if trio.to_thread.current_default_thread_limiter().available_tokens > 0:
                                return await with_path()
                    return await trio.to_thread.run_sync(
                        function,
                        *arguments,
                        abandon_on_cancel=self._abandon_on_cancel,
                        limiter=limiter or self._limiter,
                    )
            except OSError as error:
                # NB: a sync does not fail for this reason, so none is repeated after a failure.
                await wait_for_descriptor(error)


class _RingDisk(RealDisk):
    """The file system for the writer of a log, through io_uring: no thread takes part in writing
    a batch or in beginning a file.

    A batch takes two submissions: its write, and then its sync with a look at the paths. On
    `dsync_device` it takes one, a write that syncs by itself.
    """

    sync_method = "io_uring"

    def __init__(self, ring: Ring) -> None:
        super().__init__()
        self._abandon_on_cancel = True
        self._ring = ring
        self.dsync_device: int | None = None
        """See `_find_dsync_device`."""

    def leave(self) -> None:
        self._ring.close()

    async def open(self, path: StrPath, *, create: bool = False) -> DiskFile:
        path = os.fspath(path)
        # NB: a directory of log files may be a link to another disk.
        [parent] = await self._ring.stat(posixpath.dirname(path) or ".")
        syncs_writes = parent.st_dev == self.dsync_device
        flags = _open_flags(create) | (os.O_DSYNC if syncs_writes else 0)
        file = _opened(path, await _translating_no_space(self._ring.open(path, flags)))
        file.syncs_writes = syncs_writes
        try:
            [file.status] = await self._ring.stat(file.handle)
        except BaseException:
            self.close(file)
            raise
        return file

    async def append(
        self, file: DiskFile, offset: int, data: bytes | bytearray, *, sync: bool
    ) -> None:
        rest = memoryview(data)
        while rest:
            try:
                written = await self._ring.write(file.handle, rest, offset)
            except OSError as error:
                # NB: if all the bytes have found room, it is the sync that has failed.
                if file.syncs_writes and os.fstat(file.handle).st_size >= offset + len(rest):
                    raise
                raise _no_space(error) from None
            if written == 0:
                raise NoSpaceError(errno.ENOSPC, "short write")
            rest, offset = rest[written:], offset + written
        if file.syncs_writes:
            _verify_paths(file, self._directory)
        elif self._directory:
            paths = file.path, self._directory
            requests = self._ring.sync(file.handle, *paths) if sync else self._ring.stat(*paths)
            try:
                found = await requests
            except _NO_SUCH_PATH as error:
                raise _log_missing_error(error) from None
            _check_same_file(file.status, *found)
        elif sync:
            await self._ring.sync(file.handle)

    async def sync(self, file: DiskFile) -> None:
        await self._ring.sync(file.handle)

    async def replace_file(self, path: StrPath, data: bytes) -> DiskFile:
        path = os.fspath(path)
        file = await self.open(path + TEMPORARY_SUFFIX, create=True)
        try:
            await self.append(file, 0, data, sync=True)
            await _translating_no_space(self._ring.rename(path + TEMPORARY_SUFFIX, path))
            await self.sync_directory(os.path.dirname(path))
        except BaseException:
            self.close(file)
            raise
        file.path = path
        return file

    async def sync_directory(self, path: StrPath) -> None:
        path = os.fspath(path)
        descriptor = await self._ring.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            await self._ring.sync(descriptor, metadata=True)
        finally:
            os.close(descriptor)


def _find_dsync_device(path: str) -> int | None:
    """Return the device of a trial file if a batch needs only one submission there. That holds for
    ext4, and is not known of other file systems:

    * A write that syncs is left to a thread of the kernel. XFS does it while it is handed over,
      and the event loop would wait for the disk. Only a file system that accepts `RWF_NOWAIT`
      can do that, so this also checks that the kernel's ext4 refuses it.
    * The path of an open file is in the kernel's memory, so the event loop can look at it without
      waiting. A network file system may ask its server.
    * Bytes that are overwritten need no space, so a full disk can be told from a failed sync.
    """
    try:
        with open(path, "r+b", buffering=0) as file, open("/proc/self/mountinfo", "rb") as mounts:
            device = os.fstat(file.fileno()).st_dev
            name = f"{os.major(device)}:{os.minor(device)}".encode()
            if any(line.split()[2] == name and b" - ext4 " in line for line in mounts):
                return device if _refuses_nowait(file.fileno()) else None
    except OSError:
        pass  # two submissions work everywhere, also without /proc
    return None


def _refuses_nowait(descriptor: int) -> bool:
    try:
        os.pwritev(descriptor, [b"x"], 0, os.RWF_NOWAIT)
    except OSError as error:
        return error.errno in (errno.EINVAL, errno.EOPNOTSUPP)
    except (AttributeError, NotImplementedError):
        pass  # this Python cannot ask: conda's
    return False


async def _translating_no_space(operation: Awaitable[T]) -> T:
    try:
        return await operation
    except OSError as error:
        raise _no_space(error) from None


def _sync_data(descriptor: int) -> None:
    if sys.platform == "darwin":
        # On macOS, `fsync` only reaches the drive's own cache.
        fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
    else:
        os.fdatasync(descriptor)


def _append(descriptor: int, offset: int, data: bytes | bytearray, sync: bool) -> None:
    # `pwrite` and not `O_APPEND`: after a write that was cut off, the caller says where to go on.
    rest = memoryview(data)
    try:
        while rest:
            written = os.pwrite(descriptor, rest, offset)
            if written == 0:
                raise OSError(errno.ENOSPC, "short write")
            rest, offset = rest[written:], offset + written
    except OSError as error:
        raise _no_space(error) from None
    if sync:
        _sync_data(descriptor)


def _append_to_log(
    file: DiskFile, offset: int, data: bytes | bytearray, sync: bool, directory: str
) -> None:
    _append(file.handle, offset, data, sync)
    _verify_paths(file, directory)


def _verify_paths(file: DiskFile, directory: str) -> None:
    try:
        found = os.stat(file.path), os.stat(directory)
    except _NO_SUCH_PATH as error:
        raise _log_missing_error(error) from None
    _check_same_file(file.status, *found)


_NO_SUCH_PATH: Final = (FileNotFoundError, NotADirectoryError)


def _log_missing_error(error: OSError) -> OSError:
    text = "the log was removed or renamed while the node ran: put it back, and restart"
    return OSError(error.errno, text)


def _check_same_file(
    opened: os.stat_result, found: os.stat_result, directory: os.stat_result
) -> None:
    """Check that a restart finds the file that is written to, and can go on.

    Args:
        opened: the status of the open file.
        found: of the file that its path leads to.
    """
    if not os.path.samestat(opened, found):
        text = "the log was replaced while the node ran: put it back, and restart"
        raise OSError(errno.ESTALE, text)
    _check_writable(directory)


def _check_writable(directory: os.stat_result) -> None:
    # NB: root could write all the same. But the operator has said that nothing is to be written.
    if not directory.st_mode & 0o222:
        raise PermissionError(errno.EACCES, "the directory is read-only: make it writable")


def _truncate(descriptor: int, size: int) -> None:
    os.ftruncate(descriptor, size)
    _sync_data(descriptor)


def _open(path: str, create: bool) -> DiskFile:
    try:
        descriptor = os.open(path, _open_flags(create), 0o600)
        file = _opened(path, descriptor)
        file.status = os.fstat(descriptor)
        return file
    except OSError as error:
        raise _no_space(error) from None


def _open_flags(create: bool) -> int:
    return os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_TRUNC if create else 0)


def _replace_file(path: str, data: bytes) -> DiskFile:
    file = _open(path + TEMPORARY_SUFFIX, True)
    try:
        _append(file.handle, 0, data, True)
        _rename(path + TEMPORARY_SUFFIX, path)
        _sync_directory(os.path.dirname(path))
    except BaseException:
        _close(file)
        raise
    file.path = path
    return file


def _rename(source: str, target: str) -> None:
    try:
        os.replace(source, target)
    except OSError as error:
        raise _no_space(error) from None


def _read(descriptor: int, offset: int, size: int) -> bytes:
    # One `pread` returns less than asked for at the end of the file, and for very large sizes
    # elsewhere too.
    pieces: list[bytes] = []
    while size and (piece := os.pread(descriptor, size, offset)):
        pieces.append(piece)
        offset, size = offset + len(piece), size - len(piece)
    return pieces[0] if len(pieces) == 1 else b"".join(pieces)


def _read_file(path: str, offset: int, size: int | None, settle: bool) -> bytes:
    with open(path, "r+b" if settle else "rb", buffering=0) as file:
        if settle:
            _sync_data(file.fileno())
            if hasattr(os, "posix_fadvise"):
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        if size is None and not offset:
            return file.readall()
        # NB: no more is asked for than there is, because the memory for it is taken first.
        rest = max(os.fstat(file.fileno()).st_size - offset, 0)
        return _read(file.fileno(), offset, rest if size is None else min(size, rest))


def _make_directory(path: str) -> None:
    parent = os.path.dirname(os.path.abspath(path))
    if os.path.isdir(path):
        # The process that made the directory may have been killed before it synced the parent.
        try:
            _sync_directory(parent)
        except PermissionError:
            pass  # this process may not read the parent: the operator made the directory
        return
    if not os.path.isdir(parent):
        _make_directory(parent)
    try:
        os.mkdir(path, 0o700)
    except FileExistsError:
        if not os.path.isdir(path):
            raise
    except OSError as error:
        raise _no_space(error) from None
    _sync_directory(parent)


def _sync_directory(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


LOCK_NAME = "lock"
"""The file that names the process which has locked the directory. Release b8069af locks this file
instead of the directory, so it is locked too.
"""


def _lock(path: str) -> DiskFile:
    lock = _opened(path, os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
    try:
        fcntl.flock(lock.handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        _check_writable(os.fstat(lock.handle))
        _check_not_held(posixpath.join(path, LOCK_NAME))
        lock.companion = _name_holder(posixpath.join(path, LOCK_NAME))
    except BlockingIOError as error:
        _close(lock)
        holder = read_holder(path)
        raise BlockingIOError(
            error.errno, f"held by process {holder}" if holder else "held by another process"
        ) from None
    except BaseException:
        _close(lock)
        raise
    return lock


def _check_not_held(path: str) -> None:
    """Raise `BlockingIOError` if another process has locked the file."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    finally:
        os.close(descriptor)


def _name_holder(path: str) -> DiskFile | None:
    """Replace the file by one that names this process, and return it locked."""
    try:
        # NB: a link in this place is removed, and not followed.
        with suppress(FileNotFoundError):
            os.remove(path)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        file = _opened(path, os.open(path, flags, 0o600))
    except OSError:
        return None  # the disk may be full; the lock on the directory holds all the same
    try:
        fcntl.flock(file.handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.write(file.handle, str(os.getpid()).encode())
    except OSError:
        pass
    return file


def read_holder(directory: str) -> str:
    """Return the id of the process that was the last one to lock a directory; "" if no file says
    so.
    """
    try:
        path = posixpath.join(directory, LOCK_NAME)
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            holder = os.read(descriptor, 20).decode("ascii", "replace").strip()
        finally:
            os.close(descriptor)
    except OSError:
        return ""
    return holder if holder.isdigit() else ""


async def remove_leftovers(disk: Disk, directory: str) -> None:
    """Remove the files that a crash left under a temporary name: they never counted."""
    for name in await disk.list_directory(directory):
        if name.endswith(TEMPORARY_SUFFIX):
            await disk.remove(posixpath.join(directory, name))


def _no_space(error: OSError) -> OSError:
    return NoSpaceError(error.errno, error.strerror) if error.errno in NO_SPACE else error

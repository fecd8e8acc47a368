"""`Disk`, the interface for all file operations of the storage, and `RealDisk`, which implements
it.

The storage accesses files only through a `Disk`, so a simulated disk can lose, tear, reorder, fail
or stall any operation.

Two kinds of failure must never be confused:

* A *write* that runs out of space has promised nothing, and can be truncated and retried. It raises
  `NoSpaceError`.
* After a failed *sync*, the contents of the disk are unknown. The kernel may have marked the lost
  pages clean, so a second sync would succeed without writing them. A failed sync raises a plain
  `OSError`, even if its errno is ENOSPC.

`RealDisk` runs an operation in one of three ways:

* Log appends and syncs use io_uring (`_RingDisk`) or a dedicated thread.
* Housekeeping (reading a whole file, removing) uses `trio.Path`, which shares Trio's default thread
  limiter with the application. It never waits for that limiter: see `RealDisk._run`.
* Everything else runs in worker threads under the disk's own limiters.
"""

from __future__ import annotations

import errno
import logging
import os
import posixpath
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, Protocol, TypeVar
from weakref import WeakSet

import attrs
import trio

from .._errors import ConfigError, repr_of
from .._fairness import yielding_gil
from .._paths import StrPath
from .._platform import at_fork, require_posix_files
from ._disk_thread import DiskThread, Ring, wait_for_descriptor

with suppress(ImportError):  # clients import this module on Windows
    import fcntl

T = TypeVar("T")

_log = logging.getLogger("trioraft.storage")

NO_SPACE = frozenset({errno.ENOSPC, errno.EDQUOT})

# The disk has its own limiters, so the application's threads never delay the log. Reads have a
# separate one, so they never wait for the sync of a large file.
DISK_THREADS = 2
READ_THREADS = 2

TEMPORARY_SUFFIX = ".tmp"
"""The suffix of a file that is being written. Such a file is ignored and removed after a crash."""

# If io_uring takes longer than this to write and sync a small file, it is considered broken.
TRIAL_SECONDS = 5.0
TRIAL_DATA = bytes(range(256)) * 16


class NoSpaceError(OSError):
    """The disk is full or the quota is exceeded: a file could not be created, or a write was
    incomplete. No part of that write was synced.
    """


@attrs.define(eq=False)
class DiskFile:
    """An open file. All fields except `path` are private to the disk that opened it."""

    path: str
    handle: Any
    status: Any = None
    syncs_writes: bool = False
    """The file was opened with `O_DSYNC`, so each write includes a sync."""
    companion: DiskFile | None = None
    """Closed together with this file."""


_open_files: Final = WeakSet[DiskFile]()


def _opened(path: str, descriptor: int) -> DiskFile:
    """Wrap a descriptor so that forked children close it immediately. Otherwise they would keep a
    killed parent's lock, and the space of removed files.
    """
    file = DiskFile(path, descriptor)
    _open_files.add(file)
    return file


def _close(file: DiskFile) -> None:
    # NB: forget the descriptor first. A second close could hit an unrelated file that has reused
    # the number.
    descriptor, file.handle = file.handle, -1
    if descriptor >= 0:
        try:
            os.close(descriptor)
        except OSError:
            pass  # durability never depends on close


def _close_all() -> None:
    for file in list(_open_files):
        _close(file)


at_fork(after_in_child=_close_all)


class Disk(Protocol):
    """The file operations that the storage needs. They raise `OSError`. Nothing is durable before a
    sync, unless the method states otherwise.

    The storage passes paths as `str`. The built-in disks also accept `trio.Path` and
    `pathlib.Path`.

    *Cancellation:* an operation that has started runs to completion before `Cancelled` is raised.
    """

    def abandoning(self) -> Disk:
        """Return a view of this disk that abandons cancelled operations. They may continue in their
        thread, with an unknown outcome.

        This is for callers that shield each operation and apply their own timeout.
        """

    async def for_log(self, directory: str, *, sync_on_write: bool = False) -> Disk:
        """Return a view of this disk for the single writer of a log in the node's `directory`. It
        abandons cancelled operations, and avoids threads where the system allows it.

        Its `append` also fails if the file was removed or replaced since it was opened, or if the
        directory was made read-only, because a restart would then lose the write or fail.

        Args:
            sync_on_write: the caller will request a sync with every `append`.
        """

    def leave(self) -> None:
        """Release all resources other than open files. Call this on the result of `for_log` when
        done.
        """

    @property
    def sync_method(self) -> str:
        """How the disk writes and syncs: ``io_uring``, ``thread``, or a name chosen by a custom
        disk.
        """

    async def make_directory(self, path: str) -> None:
        """Durably create a directory and its parents. The directory may already exist."""

    async def list_directory(self, path: str) -> list[str]:
        """Return the names in a directory, sorted."""

    async def read_file(
        self, path: str, *, offset: int = 0, size: int | None = None, settle: bool = False
    ) -> bytes:
        """Read up to `size` bytes at `offset`, or the rest of the file if `size` is None.

        Args:
            settle: first sync the file and drop it from the page cache. This makes the unsynced
                writes of a killed process durable before anything depends on them, and hides data
                that a failed sync left only in the cache.
        """

    async def open(self, path: str, *, create: bool = False) -> DiskFile:
        """Open a file for reading and writing. `create` creates or empties it. A new file's
        directory entry is durable only after `sync_directory`.
        """

    async def size(self, file: DiskFile) -> int:
        """Return the size of an open file in bytes."""

    async def read(self, file: DiskFile, offset: int, size: int) -> bytes:
        """Read `size` bytes at `offset`, or fewer at the end of the file. An open file stays
        readable after it is removed.
        """

    def read_at_once(self, file: DiskFile, offset: int, size: int) -> bytes | None:
        """Read `size` bytes at `offset` from the page cache, without blocking. Return None if that
        is not possible; the caller then uses `read`.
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
        """Truncate the file to `size` bytes, and sync it."""

    async def replace_file(self, path: str, data: bytes) -> DiskFile:
        """Replace a file's contents atomically and durably.

        The data is written to a temporary file, which is synced and renamed; then the directory is
        synced. The next attempt overwrites whatever a failed one left.

        Returns: the new file, open.

        Raises:
            NoSpaceError: the old file is unchanged.
        """

    async def rename(self, source: str, target: str) -> None:
        """Replace `target` atomically by `source`. This is durable only after `sync_directory`."""

    async def remove(self, path: str) -> None:
        """Remove a file if it exists."""

    async def remove_directory(self, path: str) -> None:
        """Remove an empty directory if it exists. This is durable only after `sync_directory` of
        its parent.
        """

    async def sync_directory(self, path: str) -> None: ...

    async def lock(self, path: str) -> DiskFile:
        """Lock a directory exclusively, until the result is closed or the process exits.

        Raises:
            BlockingIOError: another process holds the lock; ``strerror`` may name it.
        """

    def close(self, file: DiskFile) -> None:
        """Close the file and release its lock. Never raises."""


class RealDisk:
    """The real file system. Logs are written through io_uring where it is available, and all other
    operations run in threads. Paths may be `str`, `pathlib.Path` or `trio.Path`.

    Args:
        io_uring: if False, logs are written by a thread too.
    """

    sync_method = "thread"

    def __init__(self, *, io_uring: bool = True) -> None:
        require_posix_files()
        if type(io_uring) is not bool:
            raise ConfigError(f"io_uring must be True or False, not {repr_of(io_uring)}")
        self._limiter: trio.CapacityLimiter | None = None
        self._read_limiter: trio.CapacityLimiter | None = None
        self._abandon_on_cancel = False
        self._directory = ""
        self._writer: DiskThread | None = None
        self._tries_ring = io_uring
        self._is_logged = False

    def allow_threads(self, count: int) -> None:
        """Run this many writes and syncs at once, instead of `DISK_THREADS`."""
        self._limiter = trio.CapacityLimiter(count)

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
                method = f"a thread, because io_uring does not work: {error.strerror or error}"
            await self.remove(path)
            await self.remove(path + TEMPORARY_SUFFIX)
        disk._directory = directory
        if not self._is_logged:
            self._is_logged = True
            _log.info("%s: the log is written by %s", directory, method)
        return disk

    async def _try_ring(self, path: str, sync_on_write: bool) -> RealDisk:
        """Return an io_uring disk after testing it with a file at `path`. The test is needed
        because kernels, containers and file systems may each reject io_uring.
        """
        disk = _RingDisk(Ring())
        try:
            with trio.move_on_after(TRIAL_SECONDS) as scope:
                disk.close(await disk.replace_file(path, TRIAL_DATA))
            if scope.cancelled_caught:
                raise OSError(errno.ETIMEDOUT, f"a small file took more than {TRIAL_SECONDS:g} s")
            if await self.read_file(path) != TRIAL_DATA:
                raise OSError(errno.EIO, "the data read back differs from the data written")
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
        # NB: `trio.Path.iterdir` builds its results on the event loop, at 6 us per entry.
        return await self._run(lambda: sorted(os.listdir(path)))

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
            # The data is not cached, or this Python lacks RWF_NOWAIT (conda builds, and systems
            # other than Linux).
            return None
        return bytes(buffer) if count == size else None

    def write_at_once(self, file: DiskFile, offset: int, data: bytes) -> bool:
        """Write a few bytes to the page cache, in this thread. Return whether all were written.

        It may block if the disk hangs. A custom `Disk` need not have this method.
        """
        try:
            return os.pwrite(file.handle, data, offset) == len(data)
        except OSError:
            return False

    async def append(
        self, file: DiskFile, offset: int, data: bytes | bytearray, *, sync: bool
    ) -> None:
        if self._writer is None:
            await self._run(_append, file.handle, offset, data, sync)
            return
        with yielding_gil():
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
                # NB: unlock explicitly. Closing releases a lock only if no other process has a copy
                # of the descriptor, and a child has one between fork and exec.
                fcntl.flock(file.handle, fcntl.LOCK_UN)
            except OSError:
                pass  # the file system does not support locks
        _close(file)
        if file.companion is not None:
            self.close(file.companion)

    def _readers(self) -> trio.CapacityLimiter:
        if self._read_limiter is None:
            self._read_limiter = trio.CapacityLimiter(READ_THREADS)
        return self._read_limiter

    async def _read(self, function: Callable[..., T], *arguments: Any) -> T:
        with yielding_gil():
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
                with yielding_gil():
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
                # NB: a sync never fails for lack of descriptors, so this never retries a failed
                # sync.
                await wait_for_descriptor(error)


class _RingDisk(RealDisk):
    """The log writer's view of the file system, through io_uring. Appending a batch and starting a
    new file involve no thread.

    A batch takes two submissions: the write, then the sync together with the path checks. On
    `dsync_device` it takes a single `O_DSYNC` write.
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
        # NB: the log directory may be a symbolic link to another device.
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
                # NB: if the file is long enough for all the data, it was the sync that failed.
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
    """Return the device of the test file if `O_DSYNC` writes are safe to use there.

    That requires three properties, which are known to hold only for ext4:

    * The kernel runs such a write in a worker thread. XFS runs it during submission, which would
      block the event loop. Only file systems that accept `RWF_NOWAIT` can do that, so we also check
      that this kernel's ext4 rejects the flag.
    * The path of an open file is cached, so the event loop can `stat` it without blocking. A
      network file system may query its server.
    * Overwriting needs no space, so a full disk can be distinguished from a failed sync.
    """
    try:
        with open(path, "r+b", buffering=0) as file, open("/proc/self/mountinfo", "rb") as mounts:
            device = os.fstat(file.fileno()).st_dev
            name = f"{os.major(device)}:{os.minor(device)}".encode()
            if any(line.split()[2] == name and b" - ext4 " in line for line in mounts):
                return device if _refuses_nowait(file.fileno()) else None
    except OSError:
        pass  # two submissions work everywhere, even without /proc
    return None


def _refuses_nowait(descriptor: int) -> bool:
    try:
        os.pwritev(descriptor, [b"x"], 0, os.RWF_NOWAIT)
    except OSError as error:
        return error.errno in (errno.EINVAL, errno.EOPNOTSUPP)
    except (AttributeError, NotImplementedError):
        pass  # conda-forge's Python is built against a glibc without pwritev2
    return False


async def _translating_no_space(operation: Awaitable[T]) -> T:
    try:
        return await operation
    except OSError as error:
        raise _no_space(error) from None


def _sync_data(descriptor: int) -> None:
    if hasattr(fcntl, "F_FULLFSYNC"):
        # On macOS, `fsync` only reaches the drive's cache.
        fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
    else:
        os.fdatasync(descriptor)


def _append(descriptor: int, offset: int, data: bytes | bytearray, sync: bool) -> None:
    # Not `O_APPEND`: after a partial write, the caller decides where to continue.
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
    text = "the log was removed or renamed while the node was running: put it back, and restart"
    return OSError(error.errno, text)


def _check_same_file(
    opened: os.stat_result, found: os.stat_result, directory: os.stat_result
) -> None:
    """Check that a restart would find the file being written, and could write to the directory.

    Args:
        opened: the status of the open file.
        found: the status of the file that is now at its path.
    """
    if not os.path.samestat(opened, found):
        text = "the log was replaced while the node was running: put it back, and restart"
        raise OSError(errno.ESTALE, text)
    _check_writable(directory)


def _check_writable(directory: os.stat_result) -> None:
    # NB: root could still write, but we respect the operator's intent.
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
    # A single `pread` may return less than requested if the size is very large.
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
        # NB: limit the request to the file size, because the buffer is allocated up front.
        rest = max(os.fstat(file.fileno()).st_size - offset, 0)
        return _read(file.fileno(), offset, rest if size is None else min(size, rest))


def _make_directory(path: str) -> None:
    parent = os.path.dirname(os.path.abspath(path))
    if os.path.isdir(path):
        # The process that created the directory may have been killed before it synced the parent.
        try:
            _sync_directory(parent)
        except PermissionError:
            pass  # the parent is unreadable, so the operator created the directory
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
"""The file with the id of the process that holds the directory lock. Release b8069af locks this
file instead of the directory, so we lock both.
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
    """Replace the file with one that contains our process id, and return it locked."""
    try:
        # NB: a symbolic link at this path is removed, not followed.
        with suppress(FileNotFoundError):
            os.remove(path)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        file = _opened(path, os.open(path, flags, 0o600))
    except OSError:
        return None  # the disk may be full; the directory lock still holds
    try:
        fcntl.flock(file.handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.write(file.handle, str(os.getpid()).encode())
    except OSError:
        pass
    return file


def read_holder(directory: str) -> str:
    """Return the id of the process that last locked a directory, or "" if it is unknown."""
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
    """Remove the temporary files that a crash left behind."""
    for name in await disk.list_directory(directory):
        if name.endswith(TEMPORARY_SUFFIX):
            await disk.remove(posixpath.join(directory, name))


def _no_space(error: OSError) -> OSError:
    return NoSpaceError(error.errno, error.strerror) if error.errno in NO_SPACE else error

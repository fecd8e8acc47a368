"""One directory of a group's own files, and the files that are made in it.

* A file gets its name when it is complete and synced. Until then it has a temporary name, a new one
  for each try. So a file with its final name can be relied upon.
* A crash may leave files with temporary names. They are removed when a process first uses the
  directory.
* A folder is *closed* when its group is removed. It refuses all later operations, and
  `Folder.aclose` waits for those that are under way. So no file is made in a directory that is
  being emptied, however late a task learns that its group is gone.

`Folder` and `NewFile` serve all files of a group. `SnapshotFiles`, at the end, keeps the group's
snapshots in such a folder.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from contextlib import contextmanager

import attrs
import trio

from .._errors import REPLACE_REPLICA, StorageError
from ._disk import TEMPORARY_SUFFIX, Disk, DiskFile, NoSpaceError, remove_leftovers

# How long a cancelled task waits for the disk to remove a file that is of no use.
CLEAN_UP_SECONDS = 5.0


@attrs.define(eq=False)
class Folder:
    """A directory, which is made together with the first file in it."""

    disk: Disk
    path: str
    _closed: bool = False
    _made: bool = False
    _clean: bool = False
    _preparing: trio.Lock = attrs.Factory(trio.Lock)
    _in_flight: int = 0
    _idle: trio.Event | None = None
    _tries: int = 0

    def path_of(self, name: str) -> str:
        return posixpath.join(self.path, name)

    async def create(self, name: str) -> NewFile:
        """Begin a new file.

        Raises:
            StorageError: ``full``, ``io``; ``removed``: the group was removed.
        """
        with self._using(self.path):
            await self._prepare()
            self._tries += 1
            temporary = self.path_of(f"{name}.{self._tries}{TEMPORARY_SUFFIX}")
            return NewFile(self, name, await self.disk.open(temporary, create=True))

    async def open(self, name: str) -> DiskFile:
        """Open a complete file. The caller has to close it.

        Raises:
            StorageError: ``missing``, ``io``, ``removed``.
        """
        path = self.path_of(name)
        with self._using(path):
            try:
                await self._remove_leftovers()
            except OSError:
                pass  # leftovers do no harm, and the next use tries again
            try:
                return await self.disk.open(path)
            except FileNotFoundError:
                raise StorageError(
                    "missing", path, f"there is no such file: put it back, or {REPLACE_REPLICA}"
                ) from None

    async def read(self, file: DiskFile, offset: int, size: int) -> bytes:
        """Read up to `size` bytes; fewer only at the end of the file. This also works after the
        group was removed: an open file stays readable.

        Raises:
            StorageError: ``io``.
        """
        with translated(file.path):
            return await self.disk.read(file, offset, size)

    async def names(self) -> list[str]:
        """The names of all complete files; none, if the directory was never made.

        Raises:
            StorageError: ``io``, ``removed``.
        """
        with self._using(self.path):
            await self._remove_leftovers()
            try:
                found = await self.disk.list_directory(self.path)
            except FileNotFoundError:
                return []
        return [name for name in found if not name.endswith(TEMPORARY_SUFFIX)]

    async def remove(self, name: str) -> None:
        """Remove a file. A file that is not there is no error. A crash may bring the file back.

        Raises:
            StorageError: ``io``, ``removed``.
        """
        path = self.path_of(name)
        with self._using(path):
            try:
                await self.disk.remove(path)
            except (FileNotFoundError, NotADirectoryError):
                pass  # the directory was never made

    async def aclose(self) -> None:
        """Refuse all further operations, and wait for those that are under way. Idempotent."""
        self._closed = True
        while self._in_flight:
            self._idle = self._idle or trio.Event()
            await self._idle.wait()
        await trio.lowlevel.checkpoint()

    async def _prepare(self) -> None:
        async with self._preparing:
            if not self._made:
                await self.disk.make_directory(self.path)
                self._made = True
        await self._remove_leftovers()

    async def _remove_leftovers(self) -> None:
        async with self._preparing:
            if not self._clean:
                try:
                    await remove_leftovers(self.disk, self.path)
                except FileNotFoundError:
                    pass  # never made
                self._clean = True

    @contextmanager
    def _using(self, path: str) -> Iterator[None]:
        if self._closed:
            raise StorageError("removed", path, "the group was removed")
        self._in_flight += 1
        try:
            with translated(path):
                yield
        finally:
            self._in_flight -= 1
            if not self._in_flight and self._idle is not None:
                self._idle.set()
                self._idle = None


@attrs.define(eq=False)
class NewFile:
    """A file that gets its name only when it is complete. One call at a time.

    After an error or a cancellation the file is closed and cannot be used. `discard` removes what
    was written of it; if that fails, the next process removes it.
    """

    _folder: Folder
    _name: str
    _file: DiskFile
    _is_open: bool = True
    _is_committed: bool = False
    size: int = 0
    """Where `append` writes the next piece."""

    async def append(self, data: bytes) -> None:
        """Write behind all that was written before.

        Raises:
            StorageError: ``full``, ``io``, ``removed``.
        """
        await self.write_at(self.size, data)

    async def write_at(self, offset: int, data: bytes) -> None:
        """Write at any offset; `size` grows if necessary. Raises the same errors as `append`."""
        with self._using():
            await self._folder.disk.append(self._file, offset, data, sync=False)
        self.size = max(self.size, offset + len(data))

    async def commit(self) -> str:
        """Make the file durable under its name, in place of an older file of that name. Returns its
        path.

        Raises:
            StorageError: ``full``, ``io``, ``removed``. The file does not count. It may have its
                name, but a crash may take the file away again.

        *Cancellation:* the file may have its name or not, durably or not.
        """
        path = self._folder.path_of(self._name)
        disk = self._folder.disk
        with self._using():
            await disk.sync(self._file)
            await disk.rename(self._file.path, path)
            await disk.sync_directory(self._folder.path)
        self._is_committed = True
        self._close()
        return path

    async def discard(self) -> None:
        """Remove what was written. Does nothing after `commit`. Also does its work when
        cancelled.
        """
        self._close()
        if not self._is_committed:
            with trio.move_on_after(CLEAN_UP_SECONDS, shield=True):
                try:
                    await self._folder.remove(posixpath.basename(self._file.path))
                except StorageError:
                    pass  # the file is removed with the directory, or at its next use
        await trio.lowlevel.checkpoint()

    def _close(self) -> None:
        if self._is_open:
            self._is_open = False
            self._folder.disk.close(self._file)

    @contextmanager
    def _using(self) -> Iterator[None]:
        if not self._is_open:
            raise StorageError("io", self._file.path, "the file was given up")
        try:
            with self._folder._using(self._file.path):
                yield
        except BaseException:
            self._close()
            raise


@contextmanager
def translated(path: str) -> Iterator[None]:
    """Raise `StorageError` where the disk raises `OSError`."""
    try:
        yield
    except NoSpaceError as error:
        raise StorageError("full", path, f"no space: {error.strerror or error}") from error
    except OSError as error:
        raise StorageError("io", path, f"{error.strerror or error}") from error

"""`Folder`, a subdirectory for a group's files, and `NewFile`, which creates a file in it
atomically.

* A file is written under a unique temporary name, and renamed once it is complete and synced. So a
  file with its final name is always complete.
* Temporary files left by a crash are removed when a process first uses the directory.
* A folder is closed when its group is removed. It then rejects new operations, and `Folder.aclose`
  waits for those in flight. So a late task cannot create a file in a directory that is being
  deleted.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from contextlib import contextmanager

import attrs
import trio

from .._errors import REPLACE_REPLICA, StorageError
from ._disk import TEMPORARY_SUFFIX, Disk, DiskFile, NoSpaceError, remove_leftovers

# How long a cancelled task waits to remove an unfinished file.
CLEAN_UP_SECONDS = 5.0


@attrs.define(eq=False)
class Folder:
    """A directory that is created lazily, with its first file."""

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
        """Create a file under a temporary name.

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
                pass  # leftovers are harmless, and the next use retries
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
        """Return the names of all complete files. The directory need not exist.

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
        """Remove a file if it exists. The removal is not synced, so a crash may undo it.

        Raises:
            StorageError: ``io``, ``removed``.
        """
        path = self.path_of(name)
        with self._using(path):
            try:
                await self.disk.remove(path)
            except (FileNotFoundError, NotADirectoryError):
                pass  # the directory was never created

    async def aclose(self) -> None:
        """Reject further operations, and wait for those in flight. Idempotent."""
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
                    pass  # the directory was never created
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
    """A file that gets its final name only on `commit`. Calls must not overlap.

    An error or cancellation closes the file. `discard` then removes it; if that fails, the next
    process does.
    """

    _folder: Folder
    _name: str
    _file: DiskFile
    _is_open: bool = True
    _is_committed: bool = False
    size: int = 0
    """Where `append` writes the next piece."""

    async def append(self, data: bytes) -> None:
        """Write at the end of the file.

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
        """Make the file durable under its final name, replacing any file of that name. Return its
        path.

        Raises:
            StorageError: ``full``, ``io``, ``removed``. The file may have been renamed, but is not
                durable.

        *Cancellation:* the file may or may not be renamed or durable.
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
        """Remove the temporary file, even if cancelled. Does nothing after `commit`."""
        self._close()
        if not self._is_committed:
            with trio.move_on_after(CLEAN_UP_SECONDS, shield=True):
                try:
                    await self._folder.remove(posixpath.basename(self._file.path))
                except StorageError:
                    pass  # it is removed with the directory, or by the next process
        await trio.lowlevel.checkpoint()

    def _close(self) -> None:
        if self._is_open:
            self._is_open = False
            self._folder.disk.close(self._file)

    @contextmanager
    def _using(self) -> Iterator[None]:
        if not self._is_open:
            raise StorageError(
                "io", self._file.path, "the file was closed after an error or cancellation"
            )
        try:
            with self._folder._using(self._file.path):
                yield
        except BaseException:
            self._close()
            raise


@contextmanager
def translated(path: str) -> Iterator[None]:
    """Convert `OSError` to `StorageError`."""
    try:
        yield
    except NoSpaceError as error:
        raise StorageError("full", path, f"no space: {error.strerror or error}") from error
    except OSError as error:
        raise StorageError("io", path, f"{error.strerror or error}") from error

"""A disk that can only read, so that an inspection cannot modify a directory."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NoReturn, Self

from ..._errors import (
    InvariantError,
)
from ..._paths import StrPath
from .._disk import DiskFile, RealDisk
from .._log_file import (
    AHEAD_BYTES_MAX,
    aligned,
)
from .._node_directory import NODE_FILE_NAME


def _measure(path: str) -> tuple[int, int]:
    """Return a file's size, and the offset at which its trailing preallocated zeros start."""
    with Path(path).open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        start = max(size - AHEAD_BYTES_MAX, 0)
        end = os.pread(file.fileno(), size - start, start)
    return size, aligned(start + len(end.rstrip(b"\0")))


class ReadOnlyDisk(RealDisk):
    """A view of the file system that rejects every modification.

    `read_file` returns a file as of its first read: with the same length and the same trailing
    zeros. So repeated reads agree even while a node appends to the file.
    """

    def __init__(self) -> None:
        super().__init__()
        self.bytes_read = 0
        self.sizes: dict[str, int] = {}
        """The size of each file at its first read."""
        self._zeros_from: dict[str, int] = {}
        """The offset of each file's trailing zeros at its first read."""

    async def read_file(
        self, path: StrPath, *, offset: int = 0, size: int | None = None, settle: bool = False
    ) -> bytes:
        path = os.fspath(path)
        try:
            if path not in self.sizes:
                self.sizes[path], self._zeros_from[path] = await self._run(_measure, path)
            if Path(path).name == NODE_FILE_NAME:
                # A running node replaces this file, so its earlier length would truncate it.
                data = await super().read_file(path, offset=offset, size=size)
                self.bytes_read += len(data)
                return data
            rest = max(self.sizes[path] - offset, 0)
            data = await super().read_file(
                path, offset=offset, size=rest if size is None else min(size, rest)
            )
        except OSError as error:
            error.filename = path
            raise
        self.bytes_read += len(data)
        return data[: max(self._zeros_from[path] - offset, 0)].ljust(len(data), b"\0")

    async def has_changed(self, path: str) -> bool:
        """Return whether a file was appended to, truncated or removed since its first read."""
        try:
            return await self._run(_measure, path) != (self.sizes[path], self._zeros_from[path])
        except FileNotFoundError:
            return True

    async def open(self, path: StrPath, *, create: bool = False) -> DiskFile:
        path = os.fspath(path)
        if create:
            _reject(f"make {path}")
        return await self._run(_open, path)

    async def read(self, file: DiskFile, offset: int, size: int) -> bytes:
        try:
            data = await super().read(file, offset, size)
        except OSError as error:
            error.filename = file.path
            raise
        self.bytes_read += len(data)
        return data

    def abandoning(self) -> Self:
        return self

    async def make_directory(self, path: StrPath) -> None:
        _reject(f"make {path}")

    async def append(
        self, file: DiskFile, offset: int, data: bytes | bytearray, *, sync: bool
    ) -> None:
        _reject(f"write to {file.path}")

    async def sync(self, file: DiskFile) -> None:
        _reject(f"sync {file.path}")

    async def truncate(self, file: DiskFile, size: int) -> None:
        _reject(f"cut {file.path}")

    async def replace_file(self, path: StrPath, data: bytes) -> DiskFile:
        _reject(f"write {path}")

    async def rename(self, source: StrPath, target: StrPath) -> None:
        _reject(f"rename {source}")

    async def remove(self, path: StrPath) -> None:
        _reject(f"remove {path}")

    async def remove_directory(self, path: StrPath) -> None:
        _reject(f"remove {path}")

    async def sync_directory(self, path: StrPath) -> None:
        _reject(f"sync {path}")

    async def lock(self, path: StrPath) -> DiskFile:
        _reject(f"lock {path}")


def _open(path: str) -> DiskFile:
    return DiskFile(path, os.open(path, os.O_RDONLY | os.O_CLOEXEC))


def _reject(what: str) -> NoReturn:
    raise InvariantError(f"an inspection tried to {what}")

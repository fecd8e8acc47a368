"""The directory of a database.

- ``NUMBER.db`` is the state: the application's tables, and the library's ``trioraft_...`` tables.
  SQLite adds ``NUMBER.db-wal`` and ``NUMBER.db-shm``.
- ``NUMBER.part`` is a database that is being received or built, with the next number. It is renamed
  once it is complete and synced. The highest-numbered ``.db`` is current, so a crash at any moment
  leaves either the old state or the new one.
- ``copy-...`` is a temporary copy for a snapshot or an integrity check.
"""

from __future__ import annotations

import contextlib
import os
import stat
import struct
import sys
from pathlib import Path
from typing import Final

_SHARED_RANGE: Final = (0x40000002, 510)
"""The bytes of a database on which each SQLite connection holds a read lock."""

_IN_USE_RANGE: Final = (128, 1)
"""The byte of the ``-shm`` file whose lock tells SQLite not to reset that file."""


def make_directory(directory: Path) -> None:
    """Make a directory and its missing parents, for the owner only."""
    if not directory.is_dir():
        make_directory(directory.parent)
        directory.mkdir(mode=0o700, exist_ok=True)


def create(path: Path) -> Path:
    """Make an empty file for the owner only. SQLite gives its journals the same mode."""
    for ending in ("", "-journal", "-wal", "-shm"):
        path.with_name(path.name + ending).unlink(missing_ok=True)
    path.touch(0o600, exist_ok=False)
    return path


def restrict(path: Path) -> None:
    """Make a file private if everyone has access. Access for a group alone is deliberate."""
    with contextlib.suppress(FileNotFoundError, PermissionError):
        mode = stat.S_IMODE(path.stat().st_mode)
        if mode & 0o007:
            path.chmod(mode & 0o700)


def sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def newest_number(directory: Path) -> int:
    """Return the number of the current database file, or 0 if there is none."""
    stems = (path.stem for path in directory.glob("*.db"))
    return max((int(stem) for stem in stems if stem.isdecimal()), default=0)


def remove_leftovers(directory: Path, present: int) -> None:
    for path in directory.iterdir():
        number, _, ending = path.name.partition(".")
        is_copy = path.name.startswith("copy-") and path.name.split("-")[1].isdecimal()
        if is_copy or (
            number.isdecimal()
            and ending.startswith(("part", "db"))
            and (int(number), ending[:2]) != (present, "db")
        ):
            path.unlink(missing_ok=True)


class Locks:
    """Duplicates of the locks that mark an open database as in use, on Linux.

    A process loses all its POSIX locks on a file when it closes any descriptor of that file, as
    `shutil.copy` does. The next outside reader would then take itself for the last user and delete
    the write-ahead log. Locks of an open file description do not have that flaw.
    """

    def __init__(self, path: Path) -> None:
        self._descriptors = list[int]()
        self._close = os.close  # `release` may run while the interpreter shuts down
        if sys.platform != "linux":
            return
        import fcntl  # clients import this package on any platform

        for name, (start, length) in ((path, _SHARED_RANGE), (f"{path}-shm", _IN_USE_RANGE)):
            # Without support by the file system, SQLite's own locks remain.
            with contextlib.suppress(OSError):
                self._descriptors.append(os.open(name, os.O_RDONLY))
                lock = struct.pack("hhqqi4x", fcntl.F_RDLCK, os.SEEK_SET, start, length, 0)
                fcntl.fcntl(self._descriptors[-1], fcntl.F_OFD_SETLK, lock)

    def release(self) -> None:
        while self._descriptors:
            self._close(self._descriptors.pop())

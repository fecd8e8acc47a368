"""The oracle: plain `sqlite3` on a file, with a new connection and one transaction for each call.

It uses nothing of the library, and replaces none of SQLite's functions. Only the clock is set, from
below: SQLite asks its VFS for the time, so the oracle registers a copy of the default VFS with
another clock (https://sqlite.org/c3ref/vfs.html).
"""

from __future__ import annotations

import _sqlite3
import contextlib
import ctypes
import functools
import sqlite3
from collections.abc import Iterator
from pathlib import Path

_UNIX_EPOCH = 210_866_760_000_000
"""In milliseconds of the Julian day count."""

_CurrentTime = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.POINTER(ctypes.c_int64))


class _Vfs(ctypes.Structure):
    _fields_ = (
        ("iVersion", ctypes.c_int),
        ("szOsFile", ctypes.c_int),
        ("mxPathname", ctypes.c_int),
        ("pNext", ctypes.c_void_p),
        ("zName", ctypes.c_char_p),
        ("pAppData", ctypes.c_void_p),
        ("methods_of_version_1", ctypes.c_void_p * 12),
        ("xCurrentTimeInt64", _CurrentTime),
        ("methods_of_version_3", ctypes.c_void_p * 3),
    )


class _Clock:
    def __init__(self) -> None:
        self.milliseconds = 0
        library = ctypes.CDLL(getattr(_sqlite3, "__file__", None))
        library.sqlite3_vfs_find.restype = ctypes.POINTER(_Vfs)
        self._vfs = _Vfs.from_buffer_copy(library.sqlite3_vfs_find(None).contents)
        self._vfs.zName = b"oracle"
        self._vfs.xCurrentTimeInt64 = _CurrentTime(self._read)
        library.sqlite3_vfs_register(ctypes.byref(self._vfs), 0)

    def _read(self, _vfs: int, result: ctypes._Pointer[ctypes.c_int64]) -> int:
        result[0] = _UNIX_EPOCH + self.milliseconds
        return sqlite3.SQLITE_OK


_clock = functools.cache(_Clock)


def is_available() -> bool:
    """Whether this Python exposes SQLite's C functions. Some static builds do not."""
    try:
        _clock()
    except (AttributeError, OSError):
        return False
    return True


@contextlib.contextmanager
def connect(path: Path, time: float = 0.0, *pragmas: str) -> Iterator[sqlite3.Connection]:
    """Open a database whose clock is frozen at `time`, in seconds since the Unix epoch."""
    _clock().milliseconds = round(time * 1e6) // 1000
    db = sqlite3.connect(f"{path.as_uri()}?vfs=oracle", uri=True, isolation_level=None)
    with contextlib.closing(db):
        for pragma in ("synchronous = OFF", "journal_mode = MEMORY", *pragmas):
            db.execute(f"PRAGMA {pragma}")
        yield db

"""A point-in-time view of the database, for a snapshot, a digest or a copy."""

from __future__ import annotations

import contextlib
import os
import secrets
import sqlite3
from collections.abc import Iterator
from hashlib import blake2b
from pathlib import Path
from typing import Final

from ..._errors import StorageError
from ...group import GilYielder
from ...wire import encode_value
from . import _codes, _files
from ._connection import Connection, Options, connect
from ._guard import set_up
from ._readers import begin_reading
from ._schema import is_reserved, quote

DIGESTED_BYTES_MAX: Final = 256 << 20
"""A larger database is not compared with those of other replicas."""

_DIGESTED_ROWS: Final = 16
"""How many rows are encoded at once. The digest depends on it, so it must be equal on all nodes."""

_PIECE_BYTES: Final = 64 << 10
"""Bytes of a database in one record of a snapshot."""


def write_plain_copy(source: Connection, path: Path) -> None:
    """Copy a database into a new private file, without the library's tables."""
    with contextlib.closing(connect(_files.create(path), "synchronous = OFF")) as target:
        source.backup(target)
        target.run("PRAGMA journal_mode = DELETE")
        target.run("PRAGMA secure_delete = ON")  # the sessions hold the results of other clients
        rows = target.run("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
        for (name,) in rows:
            if is_reserved(name):
                target.run(f"DROP TABLE {quote(name)}")


class View:
    """A read transaction that worker threads use while commands continue.

    Iterating yields the database as a file, piece by piece.
    """

    def __init__(self, db: Connection, copy: Path, options: Options, alarm: _codes.Alarm) -> None:
        self._db, self._copy, self._options, self._alarm = db, copy, options, alarm
        begin_reading(db)

    def __iter__(self) -> Iterator[bytes]:
        try:
            with self._alarm:
                self._write_checked_copy()
            with self._copy.open("rb") as file:
                self._copy.unlink()
                while piece := file.read(_PIECE_BYTES):
                    yield piece
        finally:
            self.close()
            self._copy.unlink(missing_ok=True)

    def _write_checked_copy(self) -> None:
        target = connect(_files.create(self._copy), "journal_mode = OFF", "synchronous = OFF")
        with contextlib.closing(target):
            self._db.backup(target)
            self.close()
            set_up(target, self._options)
            try:
                _codes.check_pages(target)
            except sqlite3.DatabaseError as error:
                if _codes.code_of(error) & 0xFF != sqlite3.SQLITE_CORRUPT:
                    raise
                self._alarm.note(error)
                # The log must not be compacted on the basis of such a snapshot.
                raise StorageError("corrupt", str(self._copy.parent), f"corrupt: {error}") from None

    def copy_to(self, path: Path) -> None:
        """Write a plain SQLite file, which appears under its name only when it is complete."""
        part = path.with_name(f".{path.name}.{secrets.token_hex(4)}.part")
        try:
            with self._alarm:
                write_plain_copy(self._db, part)
            _files.sync(part)
            os.close(os.open(path, os.O_CREAT | os.O_EXCL, 0o600))  # never replace a user's file
            part.rename(path)
            _files.sync(path.parent)
        finally:
            self.close()
            part.unlink(missing_ok=True)

    def close(self) -> None:
        self._db.close()

    def digest(self) -> dict[str, bytes]:
        """Return a digest of each table."""
        with self._alarm:
            return self._digest_tables()

    def _digest_tables(self) -> dict[str, bytes]:
        tables = dict(self._db.run("SELECT name, sql FROM sqlite_master WHERE type = 'table'"))
        # The storage of a virtual table may differ between SQLite versions.
        virtual = [
            name for name, sql in tables.items() if (sql or "").upper().startswith("CREATE VIRTUAL")
        ]
        breather = GilYielder()
        digests = {
            name: self._digest_table(name, breather)
            for name in tables
            if not name.startswith(("sqlite_stat", "trioraft_"))
            and not any(name == one or name.startswith(f"{one}_") for one in virtual)
        }
        self.close()
        return digests

    def _digest_table(self, name: str, breather: GilYielder) -> bytes:
        # In the order of the table itself, which the planner could replace by that of an index.
        source = f"FROM {quote(name)} NOT INDEXED"
        try:
            rows = self._db.run(f"SELECT rowid, * {source}")
        except sqlite3.OperationalError:  # a table without rowids
            rows = self._db.run(f"SELECT * {source}")
        digest = blake2b(digest_size=16)
        while part := rows.fetchmany(_DIGESTED_ROWS):
            digest.update(encode_value(part))
            breather.breathe()
        return digest.digest()

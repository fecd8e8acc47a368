"""Decides whether a database file is corrupt.

An error of SQLite is only a reason to check. Statements can provoke the codes for corruption in a
sound file, and a method can raise them itself or get them from another database.
"""

from __future__ import annotations

import contextlib
import sqlite3
import zlib
from pathlib import Path
from typing import Final

from ..._errors import ConfigError, StorageError
from . import _clock, _codes, _files
from ._connection import Connection, Options, connect
from ._guard import set_up
from ._interrupt import Interrupter
from ._schema import Schema

_PAGES_PER_STEP: Final = 1024


def find_corruption(path: Path, options: Options, interrupter: Interrupter) -> StorageError | None:
    """Read a whole database on a new connection, and return its corruption, if any.

    Raises:
        Exception: the check could not be completed, which proves nothing.
    """
    with contextlib.closing(interrupter.watch(connect(path, mode="ro"))) as db:
        try:
            db.run("BEGIN")
            _codes.check_schema(db)
            set_up_sound(db, options)
            schema = Schema(db)
            _check_pages(db, _unordered(db, schema, options))
            _check_import(db)
            if schema.virtual:
                _check_virtual_tables(db, path.with_name("copy-0-check"), options, interrupter)
        except sqlite3.Error as error:
            interrupter.check()  # SQLite may report an interrupt as a finding
            if not _codes.is_corrupt(error):
                raise
            return _codes.explain(error, path)
    return None


def set_up_sound(db: Connection, options: Options) -> None:
    """Call `set_up` on a connection that has read its schema. `on_connect` may read nothing else
    of this file, so any corruption that it reports is elsewhere.
    """
    try:
        set_up(db, options)
    except sqlite3.Error as error:
        if not _codes.is_corrupt(error):
            raise
        raise ConfigError(f"on_connect of the database failed: {error}") from error


def _check_pages(db: Connection, unordered: set[str]) -> None:
    try:
        _codes.check_pages(db, with_indexes=True, unordered=unordered)
    except sqlite3.Error as error:
        if not _codes.is_of_the_statement(error):
            raise
        _codes.check_pages(db)  # the expression of an index has failed


def _unordered(db: Connection, schema: Schema, options: Options) -> set[str]:
    """Return the indexes, and the tables without rowids, whose keys may depend on the time or on
    the application's functions. Those can change while the file is sound.
    """
    names = set[str]()
    for table in schema.tables:
        if not (options.on_connect or _clock.stored_calls(table)):
            continue
        for index, origin in db.run(
            "SELECT list.name, origin FROM pragma_index_list(:table) AS list,"
            " pragma_index_xinfo(list.name) AS part WHERE partial OR part.cid = -2"
            " OR upper(coll) NOT IN ('BINARY', 'NOCASE', 'RTRIM')"
            " OR part.cid IN (SELECT cid FROM pragma_table_xinfo(:table) WHERE hidden = 2)",
            {"table": table.name},
        ):
            names.update((index, table.name) if origin == "pk" else (index,))
    return names


def _check_import(db: Connection) -> None:
    if db.value("SELECT 1 FROM sqlite_master WHERE name = 'trioraft_import'"):
        for _, checksum, data in db.run("SELECT * FROM trioraft_import"):
            if type(data) is not bytes or zlib.crc32(data) != checksum:
                raise _codes.corrupt("a piece of an import does not match its checksum")


def _check_virtual_tables(
    db: Connection, copy: Path, options: Options, interrupter: Interrupter
) -> None:
    """Check them in a copy, because that takes the write lock, which would stall commands."""
    try:
        target = connect(_files.create(copy), "journal_mode = OFF", "synchronous = OFF")
        with contextlib.closing(interrupter.watch(target)):
            db.backup(target, pages=_PAGES_PER_STEP, progress=lambda *_: interrupter.check())
            set_up_sound(target, options)
            _codes.check_virtual_tables(target, Schema(target))
    finally:
        copy.unlink(missing_ok=True)

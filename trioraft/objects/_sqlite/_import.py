"""Imports an SQLite file or dump through the log.

The caller makes a consistent copy and sends it in pieces, which each replica keeps in the table
``trioraft_import``. So they are in snapshots, and survive restarts. The last command assembles and
checks the file, which then replaces the database in one step. Until then nothing is visible.
"""

from __future__ import annotations

import contextlib
import sqlite3
import zlib
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from ..._errors import ConfigError, StorageError
from . import _codes, _files, _quota, _scripts
from ._connection import Connection, Options, connect
from ._guard import set_up
from ._schema import Schema, is_reserved, keyword, quote, split
from ._store import Database
from ._view import write_plain_copy


class ImportRejectedError(Exception):
    """All replicas reject a step of an import. The caller gets a `CommandFailedError`."""


# --- at the caller --------------------------------------------------------------------------------


def prepare(path: Path, directory: Path, options: Options) -> Path:
    """Make a database file in `directory` from a database or a dump, and return it.

    Raises:
        ConfigError: the file cannot be read, or is neither.
    """
    copy = directory / "import.db"
    try:
        path.stat()  # SQLite would not say why it cannot open the file
        with contextlib.closing(connect(path, mode="ro")) as source:
            if _is_database(source):
                write_plain_copy(source, copy)
                return copy
        with contextlib.closing(connect(None)) as source:
            _load_dump(source, path, options)
            write_plain_copy(source, copy)
    except (sqlite3.Error, OSError, ValueError) as error:
        raise ConfigError(
            f"{path} cannot be imported as an SQLite file or as a dump in UTF-8: {error}"
        ) from error
    return copy


def _is_database(db: Connection) -> bool:
    try:
        return bool(db.value("PRAGMA page_count"))
    except sqlite3.DatabaseError as error:
        if _codes.code_of(error) != sqlite3.SQLITE_NOTADB:
            raise
        return False


def _load_dump(db: Connection, path: Path, options: Options) -> None:
    set_up(db, options)
    db.isolation_level = None
    db.run("PRAGMA foreign_keys = OFF")
    count = 0
    for count, statement in enumerate(_read_statements(path), 1):  # noqa: B007  # used below
        if keyword(statement) == "ROLLBACK":
            raise ValueError("the dump ends in ROLLBACK, so the program that wrote it had errors")
        db.execute(statement)
    if db.in_transaction or not count:
        raise ValueError("it is empty or truncated")


def _read_statements(path: Path) -> Iterator[str]:
    lines = list[str]()
    with path.open(encoding="utf-8-sig", newline="") as file:
        for line in file:
            lines.append(line)
            if line.rstrip().endswith(";") and sqlite3.complete_statement("".join(lines)):
                complete, rest = split("".join(lines))
                yield from complete
                lines = [rest]
    yield from _scripts.statements("".join(lines))


# --- on the replicas ------------------------------------------------------------------------------


def discard(db: Connection) -> None:
    """Drop the pieces of an import that was not finished."""
    db.run("DROP TABLE IF EXISTS trioraft_import")


def begin(database: Database, token: str, *, replace: bool) -> None:
    db = database.writer
    _check_target(database, replace=replace)
    discard(db)
    db.run("CREATE TABLE trioraft_import (start INTEGER PRIMARY KEY, checksum, data)")
    _quota.write_setting(db, "import", token)


def is_present(db: Connection, token: str) -> bool:
    has_table = db.value("SELECT 1 FROM sqlite_master WHERE name = 'trioraft_import'")
    return bool(has_table) and _quota.read_setting(db, "import") == token


def _check_token(db: Connection, token: str) -> None:
    if not is_present(db, token):
        raise ImportRejectedError("another import or a vacuum has ended this import: start again")


def _check_target(database: Database, *, replace: bool) -> None:
    db = database.writer
    used = [
        table.name
        for table in Schema(db).tables
        if not replace and db.value(f"SELECT 1 FROM {quote(table.name)}")  # noqa: S608
    ]
    script = _scripts.statements(database.script)
    if used and not _scripts.is_as_built(db, script, database.options):
        raise ImportRejectedError(
            f"the table {used[0]} has rows, which an import would not keep: use a new group,"
            " or pass replace=True"
        )


def add(db: Connection, token: str, start: int, data: bytes) -> None:
    _check_token(db, token)
    db.run("INSERT INTO trioraft_import VALUES (?, ?, ?)", (start, zlib.crc32(data), data))


def finish(database: Database, token: str, size: int, *, replace: bool) -> None:
    """Assemble and check the file. It replaces the database when this command is stored."""
    _check_token(database.writer, token)
    _check_target(database, replace=replace)
    part = database.write_part(_pieces(database, size))
    try:
        with contextlib.closing(database.interrupter.watch(connect(part))) as new:
            _adopt(database, new)
    except BaseException as error:  # noqa: ASYNC103  # runs in a thread, not in a task
        _files.create(part).unlink()
        # The pieces were checksummed, so the caller's file is corrupt, not this disk.
        if not _codes.is_corrupt(error):
            raise
        problem = str(error)
    else:
        database.replace_by(part)
        return
    raise ImportRejectedError(f"the file is corrupt: {problem}")


def _pieces(database: Database, size: int) -> Iterator[bytes]:
    end = 0
    for start, checksum, data in database.writer.run("SELECT * FROM trioraft_import ORDER BY 1"):
        if type(data) is not bytes or zlib.crc32(data) != checksum:
            raise StorageError("corrupt", str(database.path), "a piece of an import is corrupt")
        if start != end:
            break
        end += len(data)
        yield data
    if end != size:
        raise ImportRejectedError(f"only {end} of {size} bytes have arrived: start again")


def _adopt(database: Database, new: Connection) -> None:
    new.run("PRAGMA journal_mode = MEMORY")
    set_up(new, database.options)
    _codes.check_pages(new)
    schema = Schema(new)
    if reserved := sorted(filter(is_reserved, schema.names)):
        raise ImportRejectedError(f"the name {reserved[0]} belongs to the library: rename it")
    if missing := _missing(Schema(database.writer), schema) or sorted(
        _constraints(database.writer) - _constraints(new)
    ):
        raise ImportRejectedError(
            f"the file lacks {', '.join(missing)}, which the database has at version"
            f" {database.version}: add that to the file, or use a group of the file's version"
        )
    if database.guard.enforces_keys:
        _scripts.check_foreign_keys(new)
    for statement in _scripts.LIBRARY_TABLES:
        new.run(statement)
    database.copy_library_state(new)
    _quota.write_setting(new, "whole script", 1)
    if (usage := _quota.usage(new)) is not None and usage[0] > usage[1]:
        raise _quota.exceeded(*usage)
    new.commit()


def _constraints(db: Connection) -> set[str]:
    """Describe the constraints that SQLite can list, which are all but ``CHECK``."""
    found = set[str]()
    for table in Schema(db).tables:
        name, argument = table.name.lower(), (table.name,)
        key = list[str]()
        for column, is_required, is_key in db.run(
            'SELECT lower(name), "notnull", pk FROM pragma_table_xinfo(?) ORDER BY 1', argument
        ):
            if is_key:
                key.append(column)
            elif is_required:
                found.add(f"NOT NULL on {name}.{column}")
        if key:
            found.add(f"the primary key of {name} ({', '.join(key)})")
        unique = defaultdict[str, list[str]](list)
        for index, column in db.run(
            "SELECT list.name, lower(info.name) FROM pragma_index_list(?) AS list,"
            " pragma_index_info(list.name) AS info WHERE list.\"unique\" AND origin != 'pk'"
            " ORDER BY 2",
            argument,
        ):
            unique[index].append(column or "an expression")
        found.update(f"UNIQUE on {name} ({', '.join(each)})" for each in unique.values())
        found.update(
            f"the foreign key from {name}.{column} to {parent} with the action {action}"
            for column, parent, action in db.run(
                'SELECT lower("from"), lower("table"), on_delete FROM pragma_foreign_key_list(?)',
                argument,
            )
        )
    return found


def _missing(wanted: Schema, found: Schema) -> list[str]:
    """Return the tables, columns, indexes, triggers and views that the commands may rely on."""
    objects = {(kind, name.lower()) for name, (kind, _) in found.objects.items()}
    missing = [
        f"the {kind} {name}"
        for name, (kind, _) in sorted(wanted.objects.items())
        if (kind, name.lower()) not in objects and name.lower() not in wanted.shadows
    ]
    columns = {
        table.name.lower(): {column.name.lower() for column in table.columns}
        for table in found.tables
    }
    return missing + [
        f"the column {table.name}.{column.name}"
        for table in wanted.tables
        for column in table.columns
        if column.name.lower() not in columns.get(table.name.lower(), {column.name.lower()})
    ]

"""Runs the scripts of `ReplicatedDatabase.schema`.

``schema[1]`` runs before the first log entry, so it has no feature level, and must produce the same
state in all releases. It is therefore checked under the guard in a scratch database, and then run
exactly as in older releases.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterable
from itertools import zip_longest
from pathlib import Path
from typing import ClassVar, Final, NoReturn

from ..._errors import ConfigError
from . import _codes, _in_memory, _level0
from ._connection import Connection, Options, Rules, connect
from ._guard import REJECTED, TEMPORARY, Guard, set_up
from ._interrupt import Interrupter
from ._schema import Schema, is_reserved, keyword, quote, split, tokens, words

LIBRARY_TABLES: Final = (
    "CREATE TABLE trioraft_state (applied INTEGER NOT NULL, version INTEGER NOT NULL)",
    "INSERT INTO trioraft_state VALUES (0, 1)",
    "CREATE TABLE trioraft_sessions (number INTEGER PRIMARY KEY, record BLOB NOT NULL)",
)

_FRAME: Final = frozenset({"BEGIN", "COMMIT", "END"})


def statements(script: str) -> list[str]:
    """Split a script. An incomplete end is a statement too, so that SQLite reports it."""
    complete, rest = split(script)
    # Without its last comment, which ADD COLUMN would copy into the table's definition.
    end = max((match.end() for match in tokens(rest)), default=0)
    return [*complete, rest[:end]] if end else complete


def lost_a_statement(script: str) -> bool:
    """Whether feature level 0 skips the end of a script."""
    return len(statements(script)) > len(_level0.statements(script))


def _pragma(statement: str) -> str:
    """Return the name of the pragma; empty for any other statement."""
    if keyword(statement) != "PRAGMA":
        return ""
    found = [*words(statement), "", "", ""]
    return found[3] if found[2] == "." else found[1]


def migrate(db: Connection, script: str) -> None:
    """Run a migration by steps 2 to 11 of https://sqlite.org/lang_altertable.html#otheralter.

    Foreign keys are off and the transaction has begun. A script that does this too is accepted.

    Raises:
        sqlite3.Error: a statement fails, or a foreign key is violated at the end.
    """
    for statement in statements(script):
        is_done = keyword(statement) in _FRAME or _pragma(statement).endswith("foreign_keys")
        if not is_done:
            db.execute(statement).fetchall()
    with db.unguarded():
        db.run("PRAGMA legacy_alter_table = OFF")
    if isinstance(db.rules, Guard) and db.rules.enforces_keys:
        check_foreign_keys(db)


def check_foreign_keys(db: Connection) -> None:
    """Raise `sqlite3.IntegrityError` if a row refers to one that does not exist."""
    with db.unguarded():
        # In the order of names, so that all replicas report the same row.
        for table in Schema(db).tables:
            row = db.run(f"PRAGMA main.foreign_key_check({quote(table.name)})").fetchone()
            if row is not None:
                which = "a row" if row[1] is None else f"row {row[1]}"
                raise sqlite3.IntegrityError(
                    f"FOREIGN KEY constraint failed: {which} of {row[0]} refers to a row that"
                    f" {row[2]} does not have"
                )


# --- the first script -----------------------------------------------------------------------------


def _run_first(db: Connection, script: Iterable[str]) -> None:
    for statement in script:
        # A dump brings its own BEGIN and COMMIT.
        kind = keyword(statement)
        if kind not in _FRAME or db.in_transaction != (kind == "BEGIN"):
            db.execute(statement)


class _FirstGuard(Guard):
    """Allows what cannot outlast the script, because its connection is closed afterwards."""

    clock_class: ClassVar = _level0.OldClock
    needs_transaction: ClassVar = False

    def before(self, sql: str) -> None:
        self.denied = ""
        self.follow(sql)
        if self.statement == "CREATE":
            self.check_text(sql)

    def judge(self, action: int, first: str, second: str, schema: str | None) -> str | None:
        is_harmless = (
            self.statement in {"PRAGMA", "VACUUM"}
            or action == sqlite3.SQLITE_TRANSACTION
            or (
                (action in TEMPORARY or schema == "temp")
                and action != sqlite3.SQLITE_ATTACH
                and not is_reserved(first)
            )
        )
        return None if is_harmless else super().judge(action, first, second, schema)


def check_first(script: str, options: Options, interrupter: Interrupter) -> None:
    """Validate ``schema[1]``.

    Raises:
        ConfigError: it fails, or is not deterministic.
    """
    try:
        _check_first(interrupter.watch(connect(None)), script, options, is_in_memory=False)
    except sqlite3.OperationalError as error:
        if _codes.code_of(error) == sqlite3.SQLITE_FULL and "autoincrement" in words(script):
            db = connect(Path("/first"), *_in_memory.PRAGMAS, mode="memory")
            _check_first(interrupter.watch(db), script, options, is_in_memory=True)
        raise


def _check_first(db: Connection, script: str, options: Options, *, is_in_memory: bool) -> None:
    with contextlib.closing(db):
        _prepare(db, options)
        guard = _FirstGuard(db, options)
        guard.is_in_memory = is_in_memory
        guard.begin(0.0)
        try:
            _run_first(db, statements(script))
        except (sqlite3.Error, ValueError) as error:
            if guard.is_local(error) and not _is_wrong_delete(error):
                raise
            text = str(error).replace(REJECTED, "it may not use")
            text = text.replace("Pass the value as an argument", "Insert such rows by a command")
            raise ConfigError(f"schema[1] of the database: {text}") from error
        finally:
            db.take_back()


def _is_wrong_delete(error: Exception) -> bool:
    return _codes.code_of(error) == sqlite3.SQLITE_CORRUPT_VTAB


def _prepare(db: Connection, options: Options) -> None:
    set_up(db, options)
    db.run("PRAGMA foreign_keys = OFF")


def _deny(what: str) -> NoReturn:
    raise sqlite3.NotSupportedError(what)


def build(db: Connection, script: list[str], options: Options) -> None:
    """Create the initial state in an empty database.

    Raises:
        ConfigError: a statement fails.
    """
    _prepare(db, options)
    _level0.OldClock(db, Rules(), _deny)
    try:
        # This pragma has an effect only before the first table.
        _run_first(db, [each for each in script if _pragma(each) == "auto_vacuum"])
        _run_first(db, ["BEGIN", *LIBRARY_TABLES, *script, "COMMIT"])
    except sqlite3.Error as error:
        if not _codes.is_of_the_statement(error) and _codes.code_of(error):
            raise
        raise ConfigError(f"schema[1] of the database: {error}") from error


def is_as_built(db: Connection, script: list[str], options: Options) -> bool:
    """Whether a database has exactly the schema and rows that a first script makes."""
    with contextlib.closing(connect(None)) as fresh, db.unlimited():
        if db.interrupter is not None:
            db.interrupter.watch(fresh)
        try:
            build(fresh, script, options)
        except ConfigError:
            return False
        schema = Schema(fresh)
        if Schema(db).objects != schema.objects:
            return False
        for table in schema.tables:
            # quote() also reads text that is not valid UTF-8.
            stored = [quote(column.name) for column in table.columns if column.is_stored]
            values = ", ".join(f"CAST(quote({name}) AS BLOB)" for name in stored)
            query = f"SELECT {values} FROM main.{quote(table.name)} NOT INDEXED"  # noqa: S608
            if any(one != other for one, other in zip_longest(db.run(query), fresh.run(query))):
                return False
    return True

"""Which errors of SQLite are the result of a command, and which are local to one replica.

An error is a result only if a rule here excludes local causes. docs/sqlite.md lists the rules by
result code. FULL and the codes for corruption need evidence that `Guard` collects.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

from ..._errors import StorageError
from ._connection import Connection
from ._schema import PREFIX, Schema, quote, words

_OF_THE_STATEMENT: Final = frozenset(
    {
        *(sqlite3.SQLITE_ERROR, sqlite3.SQLITE_ABORT, sqlite3.SQLITE_TOOBIG),
        *(sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_MISMATCH, sqlite3.SQLITE_AUTH),
        *(sqlite3.SQLITE_RANGE, sqlite3.SQLITE_MISUSE),
        sqlite3.SQLITE_LOCKED,  # the cache is private, so the conflict is within the connection
    }
)
_EXCEPT: Final = frozenset({769, sqlite3.SQLITE_LOCKED_SHAREDCACHE})  # 769 is ERROR_SNAPSHOT

CORRUPT_INDEX: Final = 779
"""Python has this constant only if it was built with SQLite 3.32 or later."""

OF_A_STALE_INDEX: Final = frozenset({sqlite3.SQLITE_CORRUPT_VTAB, sqlite3.SQLITE_CORRUPT})
"""What a full-text index raises if it disagrees with its external content. ``ORDER BY rank`` runs
a nested statement, which loses the extended code.
"""


def code_of(error: BaseException) -> int:
    """Return the extended result code; 0 if SQLite did not raise the error."""
    code = vars(error).get("sqlite_errorcode")
    return code if isinstance(code, int) else 0


def is_corrupt(error: BaseException) -> bool:
    """Whether an error has a code for corruption. `_integrity` decides whether that is true."""
    return code_of(error) & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


class Alarm:
    """Reports signs of corruption that do not stop the replica, from any thread. As a context
    manager, it notes the error that leaves the block.
    """

    def __init__(self) -> None:
        self.notify: Callable[[], None] = lambda: None

    def note(self, error: BaseException) -> None:
        if is_corrupt(error) or _is_unparsable(error):
            self.notify()

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None:
            self.note(error)


def _is_unparsable(error: BaseException) -> bool:
    # SQLite's message quotes a malformed schema, which Python may fail to decode.
    if isinstance(error, UnicodeDecodeError):
        return error.object.startswith(b"malformed database schema")
    return code_of(error) == sqlite3.SQLITE_ERROR and str(error) == "unsupported file format"


def check_schema(db: Connection) -> None:
    """Read the header and the schema.

    Raises:
        sqlite3.DatabaseError: one is corrupt.
    """
    try:
        db.value("SELECT count(*) FROM sqlite_master")
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if not _is_unparsable(error):
            raise
        raise corrupt("its header or schema is malformed") from error


def is_of_the_statement(error: BaseException) -> bool:
    """Whether the code of an error shows, without further evidence, that it has no local cause."""
    code = code_of(error)
    if code == sqlite3.SQLITE_BUSY:
        # A savepoint while the connection's own write is unfinished. No lock is involved.
        return "SQL statements in progress" in str(error)
    return code & 0xFF in _OF_THE_STATEMENT and code not in _EXCEPT


def has_external_content(schema: Schema) -> bool:
    """Whether statements can make a full-text index inconsistent with the text that it indexes."""
    return any(_is_external(schema, name) for name in schema.virtual)


def _is_external(schema: Schema, name: str) -> bool:
    found = words(schema.objects[name][1])
    has_option = ("content", "=") in zip(found, found[1:], strict=False)  # noqa: RUF007
    return schema.virtual[name] in {"fts4", "fts5"} and has_option


def check_virtual_tables(db: Connection, schema: Schema) -> None:
    """Verify the structure of each full-text index and R-tree, but not against external content.

    Raises:
        sqlite3.DatabaseError: one is corrupt, which no wrong delete can cause.
    """
    for name, module in schema.virtual.items():
        table = quote(name)
        if module == "fts4" and _is_external(schema, name):
            # Its 'integrity-check' always compares with the content, so read all terms instead.
            db.run(f"CREATE VIRTUAL TABLE temp.{PREFIX}_terms USING fts4aux(main, {table})")
            db.run(f"SELECT count(*) FROM temp.{PREFIX}_terms").fetchall()  # noqa: S608
            db.run(f"DROP TABLE temp.{PREFIX}_terms")
        elif module.startswith("fts") and module[3:].isdecimal():
            db.run(f"INSERT INTO {table} ({table}) VALUES ('integrity-check')")  # noqa: S608
        elif module.startswith("rtree") and (found := db.value("SELECT rtreecheck(?)", (name,))):
            _check(found)


def check_pages(
    db: Connection, *, with_indexes: bool = False, unordered: Collection[str] = ()
) -> None:
    """Verify the structure of the file, and optionally that indexes agree with their tables.

    Args:
        unordered: the indexes and tables whose keys are not checked.

    Raises:
        sqlite3.DatabaseError: it is corrupt.
    """
    # A constraint that compares with the present time held when its command ran.
    db.run("PRAGMA ignore_check_constraints = ON")
    try:
        findings = db.run(
            f"PRAGMA main.{'integrity' if with_indexes else 'quick'}_check"
        ).fetchall()
    finally:
        db.run("PRAGMA ignore_check_constraints = OFF")
    excused = tuple(f" {kind} {name}" for name in unordered for kind in ("index", "order for"))
    for (found,) in findings:
        if found.endswith(excused):
            continue
        # SQLite accepts rows whose generated column has the wrong type, and then reports them.
        _, is_of_a_value, column = found.partition(" value in ")
        if is_of_a_value and column in _generated_columns(db):
            continue
        # From 3.44 on, SQLite compares FTS4 with external content, which statements can change.
        if not found.startswith("malformed inverted index for FTS4"):
            _check(found)


def _generated_columns(db: Connection) -> set[str]:
    """Return the generated columns of all ordinary tables, as ``table.column``."""
    rows = db.run(
        "SELECT m.name || '.' || c.name FROM sqlite_master AS m, pragma_table_xinfo(m.name) AS c"
        " WHERE m.type = 'table' AND m.rootpage > 0 AND c.hidden IN (2, 3)"
    )
    return {name for (name,) in rows}


def _check(found: str) -> None:
    if found != "ok":
        raise corrupt(found)


def corrupt(text: str) -> sqlite3.DatabaseError:
    """Return an error like the one that SQLite raises for a corrupt file."""
    error = sqlite3.DatabaseError(text)
    error.sqlite_errorcode = sqlite3.SQLITE_CORRUPT
    return error


def explain(error: BaseException, path: Path) -> StorageError | None:
    """Translate a file or disk error into one with advice. Return None for other errors."""
    code = code_of(error) & 0xFF
    if code == sqlite3.SQLITE_FULL:
        return StorageError("full", str(path), "there is no space for the database")
    if code == sqlite3.SQLITE_BUSY:
        text = "another program writes to the database, and it may only read it"
        return StorageError("busy", str(path), text)
    if is_corrupt(error):
        # A check lists up to 100 findings under a heading.
        first = str(error).removeprefix("*** in database main ***\n").partition("\n")[0]
        text = (
            f"the database is corrupt ({first}): leave its files in place. Unless `trioraft status`"
            " shows that it is being rebuilt from the other replicas, see docs/troubleshooting.md"
        )
        return StorageError("corrupt", str(path), text)
    return None

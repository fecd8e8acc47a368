"""The determinism guard: what a command may do, so that all replicas get the same result.

No single hook of SQLite sees every path, so the guard has four parts:

- The authorizer checks a statement, with its triggers and views, when it is prepared. Statements
  are cached, so its verdict must not depend on the data or on earlier commands.
- Replaced functions catch what the authorizer does not see, such as column defaults.
- Temporary triggers check rows: the last rowid, 'now' in an index, and sizes for the quota.
- `Guard.before` sees the text of each statement, whether it is cached or not.
"""

# ruff: noqa: S608  # all names are quoted

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from functools import partial
from typing import ClassVar, Final, NoReturn

from ..._errors import ConfigError, explain
from ..._machine import is_process_local_error
from ...replicated import is_result
from . import _clock, _codes
from ._connection import Connection, Options, Rules
from ._quota import Ledger
from ._schema import (
    PREFIX,
    Schema,
    Table,
    is_reserved,
    keyword,
    literal,
    quote,
    targets,
    trigger,
    words,
)

REJECTED: Final = "a command may not use"
DIFFER: Final = "replicas would differ"
ROLLED_BACK: Final = "it ended the transaction of several commands: use no ROLLBACK, but ABORT"

_AFTER_ROLLBACK: Final = "the database after its transaction was rolled back"

_LAST_ROWID: Final = 2**63 - 1

_FUNCTIONS: Final = {
    "random": 0,
    "randomblob": 1,
    "total_changes": 0,
    "load_extension": -1,
    "sqlite_version": 0,
    "sqlite_source_id": 0,
    "fts5_source_id": 0,
    "sqlite_offset": 1,
    "sqlite_compileoption_get": 1,
    "sqlite_compileoption_used": 1,
    "fts3_tokenizer": 1,
}
"""Functions whose results differ between replicas, with their numbers of arguments."""

_LOCAL_TABLES: Final = frozenset(
    {"dbstat", "sqlite_dbpage", "sqlite_stmt", "sqlite_memstat", "bytecode", "tables_used"}
    | {"pragma_data_version"}
)
"""Virtual tables that show the file or the connection."""

READING_PRAGMAS: Final = frozenset(
    {"table_info", "table_xinfo", "index_list", "index_info", "index_xinfo"}
    | {"foreign_key_list", "foreign_key_check"}
)
_STORED_PRAGMAS: Final = frozenset({"user_version", "application_id"})
_SHOWN_PRAGMAS: Final = frozenset(
    {"foreign_keys", "recursive_triggers", "page_size", "data_version"}
)
"""These may be read. Full-text search needs the last two."""

_SET_UP_PRAGMAS: Final = frozenset(
    {"foreign_keys", "recursive_triggers", "case_sensitive_like", "cache_size", "secure_delete"}
)

_INSTEAD: Final = {
    "optimize": "call analyze() on the object",
    "incremental_vacuum": "call vacuum() on the object",
    "foreign_keys": "they are off in migrations, and on in commands",
    "defer_foreign_keys": "declare the key DEFERRABLE INITIALLY DEFERRED",
}

TEMPORARY: Final = {
    sqlite3.SQLITE_CREATE_TEMP_TABLE: "temporary tables",
    sqlite3.SQLITE_CREATE_TEMP_VIEW: "temporary views",
    sqlite3.SQLITE_CREATE_TEMP_TRIGGER: "temporary triggers",
    sqlite3.SQLITE_CREATE_TEMP_INDEX: "temporary indexes",
    sqlite3.SQLITE_ATTACH: "ATTACH",
    sqlite3.SQLITE_DETACH: "DETACH",
}
"""Objects that last only as long as a connection, and so vanish when one replica restarts."""

_WRITES: Final = frozenset({sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE})
_DDL: Final = frozenset({"CREATE", "DROP", "ALTER", "ANALYZE", "REINDEX"})
_WATCHED: Final = _DDL | {"ROLLBACK", "PRAGMA", "VACUUM", "EXPLAIN"}


def set_up(db: Connection, options: Options) -> None:
    """Call the `on_connect` functions, which may configure the connection but not change data.

    Raises:
        ConfigError: one has failed.
    """

    def authorize(action: int, first: str | None, *_: str | None) -> int:
        is_allowed = action in {sqlite3.SQLITE_SELECT, sqlite3.SQLITE_FUNCTION} or (
            action == sqlite3.SQLITE_PRAGMA and (first or "").lower() in _SET_UP_PRAGMAS
        )
        return sqlite3.SQLITE_OK if is_allowed else sqlite3.SQLITE_DENY

    if not options.on_connect:
        return
    db.set_authorizer(authorize)
    try:
        db.set_up(options)
    except Exception as error:
        if is_process_local_error(error):
            raise
        raise ConfigError(
            f"on_connect of the database failed: {explain(error)}. It may register functions and"
            f" collations, and set these pragmas: {', '.join(sorted(_SET_UP_PRAGMAS))}"
        ) from error
    db.set_authorizer(None)


class Guard(Rules):
    """The rules of one connection that applies commands."""

    clock_class: ClassVar = _clock.Clock
    allows_analyze: ClassVar = True
    needs_transaction: ClassVar = True

    def __init__(self, db: Connection, options: Options) -> None:
        """Take over a connection that is not in a transaction."""
        self.db: Final = db
        self.enforces_keys: Final = bool(db.value("PRAGMA foreign_keys"))
        """False only if `on_connect` has turned foreign keys off."""
        self.clock: Final = self.clock_class(db, self, self.deny)
        self.ledger: Final = Ledger(db)
        self.denied = ""
        """Why the last statement was rejected."""
        self.is_migrating = False
        self.changed_schema = False
        """Whether the current transaction may have changed the schema."""
        self.is_spent = False
        """The connection has state that a new one would not have, and must be replaced."""
        self.is_in_memory = False
        """The connection writes to no file before it commits: see `_in_memory`."""
        self._local: BaseException | None = None
        self._excused = list[BaseException]()
        self._version: int | None = None
        self._is_dirty = self._has_deferred = self._was_scanned = False
        self._create_tables()
        sqlite3.Connection.create_function(db, f"{PREFIX}_no_rowid", 1, self._deny_rowid)
        self.restrict(options)
        self.schema: Schema
        self.sync()
        self.changed_schema = False
        db.set_authorizer(self._authorize)

    def _create_tables(self) -> None:
        db = self.db
        db.run(f"CREATE TEMP TABLE {PREFIX}_forget (unused)")
        sqlite3.Connection.create_collation(db, f"{PREFIX}_probe", self._note_scan)
        db.run("PRAGMA foreign_keys = OFF")
        db.run(f"CREATE TEMP TABLE {PREFIX}_parent (key TEXT COLLATE {PREFIX}_probe PRIMARY KEY)")
        db.run(
            f"CREATE TEMP TABLE {PREFIX}_child"
            f" (key TEXT REFERENCES {PREFIX}_parent DEFERRABLE INITIALLY DEFERRED)"
        )
        db.run(f"INSERT INTO temp.{PREFIX}_child VALUES ('child')")
        db.commit()
        db.run(f"PRAGMA foreign_keys = {int(self.enforces_keys)}")

    def restrict(self, options: Options) -> None:
        """Replace the functions that differ between replicas, and limit the size of results."""
        for name, count in _FUNCTIONS.items():
            deny = partial(self._deny_function, name)
            sqlite3.Connection.create_function(self.db, name, count, deny)
        self.result_bytes_max = options.result_bytes_max
        self.db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, min(options.result_bytes_max, 2**31 - 1))

    # --- one command ------------------------------------------------------------------------------

    def begin(self, now: float) -> None:
        """Lend the connection to a command whose time is `now`."""
        if self._version is None or self._is_dirty:
            self.sync()
        self.forget()
        self.clock.now, self.clock.was_read = now, False
        self.denied, self._local = "", None
        self.drop_errors()
        self.ledger.begin()
        self.db.lend(self)

    def drop_errors(self) -> None:
        """Forget the last command's errors, whose tracebacks keep the replicated object alive."""
        self._excused.clear()
        self.db.failures.clear()

    def forget(self) -> None:
        """Reset last_insert_rowid() and changes(), so that they do not show the last command."""
        self.db.run("REPLACE INTO temp.trioraft_forget (rowid) VALUES (0)")
        self.db.run("UPDATE temp.trioraft_forget SET unused = 0 WHERE 0")

    def finish(self, *, is_kept: bool) -> Exception | None:
        """Reclaim the connection. Return the reason why the command must be rolled back, or None.

        Raises:
            BaseException: an error with a local cause, even if the body caught it.
        """
        self.db.take_back()
        self.raise_local()
        if self.ledger.overrun is not None:
            return self.ledger.overrun
        self._check_callbacks()
        if not is_kept:
            return None
        if not self.db.in_transaction:
            return sqlite3.IntegrityError(ROLLED_BACK)
        return self.find_fatal() or self.find_fault()

    def find_fault(self) -> Exception | None:
        if self._is_dirty:
            self.sync()
        if self._has_deferred and self._violates_deferred():
            return sqlite3.IntegrityError("FOREIGN KEY constraint failed")
        return self.ledger.settle()

    def rolled_back(self) -> None:
        """Note that a command, or all of the transaction, was rolled back."""
        if self.changed_schema:
            self._version = None

    def _violates_deferred(self) -> bool:
        """Whether COMMIT would fail because of a deferred foreign key.

        SQLite counts such violations, but Python cannot read the counter, and foreign_key_check
        reads whole tables. Inserting a parent row scans its children only if the counter is not
        zero, and a collation can observe that scan.
        """
        self._was_scanned = False
        self.db.run(f"INSERT INTO temp.{PREFIX}_parent VALUES ('parent')")
        was_scanned = self._was_scanned
        self.db.run("DELETE FROM temp.trioraft_parent")
        return was_scanned

    def _note_scan(self, left: str, right: str) -> int:
        self._was_scanned |= left != right
        return (left > right) - (left < right)

    # --- errors -----------------------------------------------------------------------------------

    def failed(self, error: BaseException) -> None:
        code = _codes.code_of(error)
        if (
            (code == sqlite3.SQLITE_FULL and self.is_in_memory)
            or (code in _codes.OF_A_STALE_INDEX and self._has_external_content())
            or (code == _codes.CORRUPT_INDEX and self._has_moving_index())
        ):
            self._excused.append(error)
        elif self._local is None and self.is_local(error):
            self._local = error
        self.add_reason(error)

    def raise_local(self) -> None:
        """Raise the first error of SQLite in this command that may have a local cause."""
        if self._local is not None:
            raise self._local

    @property
    def saw_full(self) -> bool:
        """Whether that error is SQLITE_FULL."""
        return self._local is not None and _codes.code_of(self._local) == sqlite3.SQLITE_FULL

    def find_fatal(self) -> sqlite3.Error | None:
        """Return the tolerated error after which SQLite rejects all writes until a rollback."""
        for error in self._excused:
            if isinstance(error, sqlite3.Error) and _codes.code_of(error) == sqlite3.SQLITE_CORRUPT:
                return error
        return None

    def _has_external_content(self) -> bool:
        return _codes.has_external_content(self.schema)

    def _has_moving_index(self) -> bool:
        """Whether an index may depend on the current time, which feature level 0 allowed."""
        return self.clock.was_read and any(map(_clock.stored_calls, self.schema.tables))

    def add_reason(self, error: BaseException) -> None:
        """SQLite reports only that a statement was not authorized, or that a function raised."""
        if self.denied and _codes.code_of(error):
            error.args = (f"{error} ({self.denied})",)
        elif _codes.code_of(error) == sqlite3.SQLITE_TOOBIG:
            error.args = (f"{error} ({self.too_large()})",)

    def is_local(self, error: BaseException) -> bool:
        """Whether an error of the current command may be specific to this replica."""
        if _codes.is_of_the_statement(error) or any(error is each for each in self._excused):
            return False
        return is_process_local_error(error)

    def _check_callbacks(self) -> None:
        for error in self.db.failures:
            if not isinstance(error, Exception) or not is_result(error, self.is_local):
                raise error

    def verify(self) -> None:
        """After a command, confirm that the tolerated errors were not caused by corruption.

        Raises:
            sqlite3.DatabaseError: the database is corrupt.
        """
        if not self._excused:
            return
        codes = {*map(_codes.code_of, self._excused)}
        if sqlite3.SQLITE_CORRUPT in codes:
            _codes.check_pages(self.db, with_indexes=True)
        if codes & _codes.OF_A_STALE_INDEX:
            self.is_spent = True
            _codes.check_virtual_tables(self.db, Schema(self.db))
        if _codes.CORRUPT_INDEX in codes:
            _codes.check_pages(self.db)

    # --- statements -------------------------------------------------------------------------------

    def deny(self, what: str) -> NoReturn:
        self.denied = f"{REJECTED} {what}"
        raise sqlite3.NotSupportedError(self.denied)

    def _deny_function(self, name: str, *_: object) -> NoReturn:
        self.deny(f"{name}(): {DIFFER}. Pass the value as an argument")

    def reconfigure(self, method: str) -> None:
        self.deny(
            f"{method} of the connection: a restart of one replica would undo it. Register"
            " functions and collations with the class keyword on_connect"
        )

    def before_blob(self, table: str, schema: str) -> None:
        self._check_transaction()
        if is_reserved(table) or table.lower() in self.schema.shadows or schema.lower() != "main":
            self.deny(f"blobopen() on {schema}.{table}: {DIFFER}")

    def _check_transaction(self) -> None:
        if not self.db.in_transaction:
            self.deny(_AFTER_ROLLBACK)

    def before(self, sql: str) -> None:
        self.denied = ""
        self._check_transaction()
        self.follow(sql)
        if self.ledger.limit is not None and "replace" in sql.lower():
            self.ledger.may_replace = True
        if self.schema.shadows and self.statement != "SELECT":
            self.check_shadows(sql)
        if self.statement in _WATCHED:
            self.check_text(sql)

    def follow(self, sql: str) -> None:
        """Keep the temporary triggers in step with the schema."""
        if self._is_dirty:
            self.sync()
        self.statement = kind = keyword(sql)
        if kind in _WATCHED:
            # A cached statement is not authorized again, so this inspects the SQL text.
            self._is_dirty = True
            self.is_spent |= kind == "ANALYZE"  # statistics stay loaded after a rollback
            if kind == "ALTER":  # it fails if a trigger refers to a column that it drops
                with self.db.unguarded():
                    self._set_triggers({})
                self._version, self.changed_schema = None, True

    def check_shadows(self, sql: str) -> None:
        for name in targets(sql):
            if name in self.schema.shadows:
                self.deny(f"{name} directly: it belongs to a virtual table, so write to that")

    def check_text(self, sql: str) -> None:
        kind, found = self.statement, words(sql)
        if kind == "CREATE" and "index" in found[1:3]:
            self.statement = "REINDEX"
        if kind == "VACUUM":
            self.deny("VACUUM: it is a transaction already. Call vacuum() on the object")
        if kind == "EXPLAIN" or (kind == "PRAGMA" and "data_version" in found):
            self.deny(f"{'EXPLAIN' if kind == 'EXPLAIN' else 'PRAGMA data_version'}: {DIFFER}")
        if kind == "ALTER" and "rename" in found and any(map(is_reserved, found[-2:])):
            self.deny(f"names that begin with {PREFIX}_: they belong to the library")

    def _authorize(
        self,
        action: int,
        first: str | None,
        second: str | None,
        schema: str | None,
        source: str | None,
    ) -> int:
        if self.db.rules is None or (source or "").startswith(f"{PREFIX}_"):
            return sqlite3.SQLITE_OK
        if self.rows is not None:
            self.rows.observe(action, first, second)
        if action == sqlite3.SQLITE_ANALYZE and is_reserved(first) and self.allows_analyze:
            return sqlite3.SQLITE_IGNORE
        if action in _WRITES and first is not None:
            if first.startswith("sqlite_stat"):
                self.is_spent = True
            elif first in {"sqlite_master", "sqlite_temp_master"}:
                self._is_dirty = self.changed_schema = True
        if action == sqlite3.SQLITE_DROP_TEMP_TRIGGER and is_reserved(first):
            self.invalidate()  # our triggers are dropped with their table
            return sqlite3.SQLITE_OK
        denied = self.judge(action, first or "", second or "", schema)
        if denied is None:
            return sqlite3.SQLITE_OK
        self.denied = f"{REJECTED} {denied}"
        return sqlite3.SQLITE_DENY

    def judge(self, action: int, first: str, second: str, schema: str | None) -> str | None:
        """Return what is rejected and why, or None. The arguments are those of an authorizer."""
        if self.needs_transaction and not self.db.in_transaction:
            return _AFTER_ROLLBACK  # for statements that `before` does not see
        if action == sqlite3.SQLITE_FUNCTION:
            is_denied = second.lower() in _FUNCTIONS or is_reserved(second)
            return f"{second}(): {DIFFER}. Pass the value as an argument" if is_denied else None
        if action == sqlite3.SQLITE_PRAGMA:
            return self.judge_pragma(first.lower(), second)
        if action == sqlite3.SQLITE_TRANSACTION:
            return f"{first}: it is a transaction already"
        if action == sqlite3.SQLITE_SAVEPOINT:
            is_ours = second.lower() == PREFIX
            return f"{first} of the savepoint {PREFIX}: choose another name" if is_ours else None
        if action in TEMPORARY:
            return f"{TEMPORARY[action]}: {DIFFER}"
        if action == sqlite3.SQLITE_REINDEX:
            return None
        is_column = action in {sqlite3.SQLITE_READ, sqlite3.SQLITE_UPDATE}
        if is_reserved(first) or (is_reserved(second) and not is_column):
            return f"{first}: names that begin with {PREFIX}_ belong to the library"
        # DROP and ALTER read and edit the temporary schema, but only a new object inserts into it.
        if schema == "temp" and (action == sqlite3.SQLITE_INSERT or self.statement not in _DDL):
            return f"temporary objects: {DIFFER}"
        module = second if action == sqlite3.SQLITE_CREATE_VTABLE else ""
        if is_column or action in _WRITES:
            module = self.schema.virtual.get(first, "" if first in self.schema.objects else first)
        return f"{module}: {DIFFER}" if module.lower() in _LOCAL_TABLES else None

    def judge_pragma(self, name: str, value: str) -> str | None:
        if (
            (name in READING_PRAGMAS and not is_reserved(value))
            or name in _STORED_PRAGMAS
            or (name in _SHOWN_PRAGMAS and not value)
            or (name == "quick_check" and self.statement == "ALTER")  # to check a new column
            or (name == "legacy_alter_table" and self.is_migrating)
        ):
            return None
        return f"PRAGMA {name}: {_INSTEAD.get(name, DIFFER)}"

    # --- temporary triggers -----------------------------------------------------------------------

    def invalidate(self) -> None:
        """Force a check of the triggers before the next statement, even if the schema is
        unchanged.
        """
        self._version, self._is_dirty = None, True

    def sync(self) -> None:
        """Read the schema again if it has changed, and install the triggers that it needs."""
        db = self.db
        with db.unguarded():
            version = db.value("PRAGMA main.schema_version")
            if version != self._version:
                self.changed_schema = True
                self.schema = Schema(db)
                if self.rows is not None:
                    self.rows.follow(None)
                self._has_deferred |= self.schema.mentions("deferred")
                wanted = dict(each for table in self.schema.tables for each in self.triggers(table))
                counted = dict[str, str]()
                for table, name, definition in self.ledger.triggers(self.schema):
                    wanted[name], counted[name] = definition, table
                for name in self._set_triggers(wanted):
                    if name in counted:
                        self.ledger.recount(counted[name])
        self._version, self._is_dirty = version, False

    def _set_triggers(self, wanted: dict[str, str]) -> list[str]:
        """Install exactly these library triggers. Return the names of the new ones."""
        rows = self.db.run("SELECT name, sql FROM temp.sqlite_master WHERE type = 'trigger'")
        present = {name: sql.removeprefix("CREATE TRIGGER ") for name, sql in rows}
        for name, definition in present.items():
            if is_reserved(name) and wanted.get(name) != definition:
                self.db.run(f"DROP TRIGGER temp.{quote(name)}")
        missing = [name for name, definition in wanted.items() if present.get(name) != definition]
        for name in missing:
            self.db.run(f"CREATE TEMP TRIGGER {wanted[name]}")
        return missing

    def triggers(self, table: Table) -> Iterator[tuple[str, str]]:
        """Yield name and definition of the triggers that guard a table."""
        yield from _clock.triggers(table)
        if table.rowid is not None and not table.has_sequence:
            # In a BEFORE trigger, a rowid that SQLite has yet to choose is -1.
            body = f"BEGIN SELECT {PREFIX}_no_rowid({literal(table.name)}); END"
            condition = f"WHEN NEW.{table.rowid} = -1 AND {_has_last_rowid(table)}"
            yield trigger("rowid", "BEFORE INSERT", table, f"{condition} {body}")

    def _deny_rowid(self, table: str) -> NoReturn:
        self.deny(
            f"an automatic rowid in {table}, which has the largest one: SQLite would choose at"
            " random. Give the rowid explicitly"
        )


def _has_last_rowid(table: Table) -> str:
    return f"EXISTS (SELECT 1 FROM main.{quote(table.name)} WHERE {table.rowid} = {_LAST_ROWID})"

"""Connections for queries. Each is used by one thread at a time, and kept for further queries."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from typing import Any, Final

from ..._types import Index
from ._codes import Alarm
from ._connection import Connection, Options, Rules
from ._guard import READING_PRAGMAS
from ._interrupt import Interrupter
from ._rows import RowLimits

_NOT_IN_QUERIES: Final = frozenset(
    {"query_only", "journal_mode", "locking_mode", "hard_heap_limit", "temp_store_directory"}
)
"""Pragmas that would let a query change the file, or affect the commands."""


def begin_reading(db: Connection) -> tuple[Index, int]:
    """Pin the state until the end of the transaction. Return its index and its version."""
    db.run("BEGIN")
    shown, version = db.run("SELECT applied, version FROM trioraft_state").fetchone()
    return shown, version


class Reader(Rules):
    """A read-only connection, and its rules."""

    allows_streaming = True

    def __init__(self, db: Connection, generation: int, options: Options, alarm: Alarm) -> None:
        self._alarm = alarm
        self.db: Final = db
        self.generation: Final = generation
        """The generation of the writer whose file and statistics this connection has."""
        self.owner: Any = None
        """An object that the caller caches with this connection."""
        self.version = 0
        """The application version of the state that the current query sees."""
        self.is_spent = False
        """A query changed the connection or was interrupted, so it must not be reused."""
        self._interrupter = Interrupter()
        self.result_bytes_max = options.result_bytes_max
        self.rows: RowLimits = RowLimits(db, options.result_bytes_max)
        db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, min(options.result_bytes_max, 2**31 - 1))
        db.set_authorizer(self._authorize)
        self._interrupter.watch(db)

    @contextlib.contextmanager
    def lent(self, on_leave: Callable[[Callable[[], None] | None], None]) -> Iterator[Index]:
        """Lend the connection to a query, and yield the applied index that it sees.

        Args:
            on_leave: registers the function that another thread calls if the query is cancelled.
        """
        db = self.db
        try:
            shown, self.version = begin_reading(db)
            self.rows.follow(db.value("PRAGMA schema_version"))
            on_leave(self._interrupter.set)
            db.lend(self)
            yield shown
            if not db.in_transaction:
                raise sqlite3.ProgrammingError(
                    "leave out COMMIT and ROLLBACK: a query is a transaction already"
                )
        finally:
            on_leave(None)
            self.is_spent |= self._interrupter.is_set
            db.take_back()
            db.failures.clear()
            if self.is_spent:
                db.close()
            else:
                db.rollback()

    def reconfigure(self, method: str) -> None:
        self.is_spent = True

    def failed(self, error: BaseException) -> None:
        self._alarm.note(error)
        if vars(error).get("sqlite_errorcode") == sqlite3.SQLITE_TOOBIG:
            error.args = (f"{error} ({self.too_large()})",)

    def _authorize(self, action: int, first: str | None, value: str | None, *_: object) -> int:
        self.rows.observe(action, first, value)
        if action == sqlite3.SQLITE_PRAGMA and value is not None:
            if (first or "").lower() in _NOT_IN_QUERIES:
                return sqlite3.SQLITE_DENY
            self.is_spent |= (first or "").lower() not in READING_PRAGMAS
        self.is_spent |= action == sqlite3.SQLITE_ATTACH
        return sqlite3.SQLITE_OK

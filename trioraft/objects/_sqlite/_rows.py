"""Bounds the memory of one row of a result.

SQLite computes all values of a row before it returns one, and has a limit only for a single value.
So a statement that could return many large values runs with a lower limit for each. Its *width* is
the number of values among which the budget is divided.
"""

from __future__ import annotations

import itertools
import sqlite3
from collections import Counter, defaultdict
from collections.abc import Iterator, Sized
from typing import Any, Final

from ._codes import code_of, is_of_the_statement
from ._connection import Connection
from ._schema import keyword, tokens, words

_FULL_VALUES: Final = 2
"""The budget, in values of the largest size. A join of two tables is not restricted."""

_VALUE_BYTES_MIN: Final = 64 << 10
"""SQLite applies the limit to its own data too, such as the schema and blocks of a full-text index.
Whether it reads those depends on its caches, which differ between replicas.
"""

_CACHED: Final = 1024
_CACHED_LENGTH_MAX: Final = 16 << 10

_SELECTS: Final = frozenset({"SELECT", "VALUES"})
_WRITES: Final = frozenset({"INSERT", "REPLACE", "UPDATE", "DELETE"})

_GROWING: Final = frozenset(
    {"zeroblob", "randomblob", "printf", "format", "replace", "group_concat", "string_agg"}
    | {"json_group_array", "json_group_object", "jsonb_group_array", "jsonb_group_object"}
)
"""Functions whose result can be far larger than any value that the statement reads."""

_STORING: Final = frozenset(
    {"Column", "VColumn", "Variable", "Copy", "Concat", "Function", "PureFunc"}
    | {"AggStep", "AggValue", "MakeRecord", "RowData", "SorterData"}
)
"""The opcodes that can put a large value into a register."""

_BOM: Final = "\ufeff"

_serials: Final = itertools.count()


class RowLimits:
    """Chooses the limit for a value, for the statements of method bodies on one connection.

    The choice depends only on the statement's text and the schema, and not on its plan or its
    parameters, so all replicas make the same.
    """

    def __init__(self, db: Connection, bytes_max: int) -> None:
        self._db, self._bytes_max = db, bytes_max
        self._cache = dict[str, int]()
        self._schema_version: int | None = None
        self._reads: defaultdict[str, Counter[str]] | None = None
        self._growing = 0

    def follow(self, schema_version: int | None) -> None:
        """Note the version of the schema. None: it may have changed."""
        if schema_version is None or schema_version != self._schema_version:
            self._cache.clear()
        self._schema_version = schema_version

    def observe(self, action: int, first: str | None, second: str | None) -> None:
        """Take a call of the connection's authorizer."""
        if self._reads is None:
            return
        if action == sqlite3.SQLITE_READ and first and second:
            self._reads[first][second] += 1
        elif action == sqlite3.SQLITE_FUNCTION:
            self._growing += (second or "").lower() in _GROWING

    def value_bytes_max(self, sql: str, parameters: Any) -> int:
        """Return the limit for a statement, or 0 if it needs none below that of the connection.

        Raises:
            sqlite3.Error: a local error.
        """
        if (limit := self._cache.get(sql)) is not None:
            return limit
        width = 0
        if (kind := _kind_of(sql)) in _SELECTS:
            if (program := self._explain(sql, parameters)) is None:
                return 0
            width = max((count for opcode, count in program if opcode == "ResultRow"), default=0)
            if width > _FULL_VALUES:
                width = self._width(sql, parameters, width)
        elif kind in _WRITES and "returning" in sql.lower():
            width = _width_of_returning(sql)
        limit = self._share(width, _VALUE_BYTES_MIN)
        if len(sql) <= _CACHED_LENGTH_MAX:
            if len(self._cache) >= _CACHED:
                self._cache.clear()
            self._cache[sql] = limit
        return limit

    def _share(self, width: int, least: int) -> int:
        return max(_FULL_VALUES * self._bytes_max // width, least) if width > _FULL_VALUES else 0

    def _width(self, sql: str, parameters: Any, columns: int) -> int:
        """Count the different columns of a table as one value, because SQLite limits a stored row
        like a single value. ``SELECT *`` then works for all rows.
        """
        # Only this second compilation is observed: the first may have opened a virtual table, which
        # runs statements of its own.
        self._reads = reads = defaultdict[str, Counter[str]](Counter)
        self._growing = words(sql).count("|") // 2 if "||" in sql else 0
        try:
            self._explain(sql, parameters)
        finally:
            self._reads = None
        with self._db.unguarded():
            for (view,) in self._db.run("SELECT name FROM sqlite_master WHERE type = 'view'"):
                reads.pop(view, None)  # the tables behind it are reported too
        shared = sum(table.total() - max(table.values()) for table in reads.values())
        return max(columns - shared, min(columns, self._growing))

    def _explain(self, sql: str, parameters: Any) -> list[tuple[str, int]] | None:
        """Compile a statement, and return each opcode with its second operand. Return None if the
        statement is invalid, which running it will report.
        """
        blanks: Any = defaultdict(type(None))
        if not isinstance(parameters, dict):
            blanks = [None] * len(parameters) if isinstance(parameters, Sized) else parameters
        start = next((each.start(1) for each in tokens(sql) if each[1] not in {";", _BOM}), 0)
        # The comment is unique, because a cached EXPLAIN is neither authorized nor compiled again.
        text = f"/* {next(_serials)} */ EXPLAIN {sql[start:].lstrip(_BOM)}"
        db = self._db
        # An operand may be a blob, which is shown as text.
        text_factory, db.text_factory = db.text_factory, bytes
        try:
            return [(row[1].decode(), row[3]) for row in sqlite3.Cursor(db).execute(text, blanks)]
        except (sqlite3.Error, ValueError) as error:
            if code_of(error) and not is_of_the_statement(error):
                raise
            return None
        finally:
            db.text_factory = text_factory


class ClientRowLimits(RowLimits):
    """For a statement that a client has sent. It counts all values that the statement can hold at
    once, also in subqueries and arguments.
    """

    def value_bytes_max(self, sql: str, parameters: Any) -> int:
        if keyword(sql) == "PRAGMA" or (program := self._explain(sql, parameters)) is None:
            return _VALUE_BYTES_MIN
        return self._share(sum(opcode in _STORING for opcode, _ in program), 1)


def _outer_tokens(sql: str) -> Iterator[str]:
    """Yield the tokens in upper case, without those inside parentheses."""
    depth = 0
    for match in tokens(sql):
        if not depth:
            yield match[1].upper()
        depth += (match[1] == "(") - (match[1] == ")")


def _kind_of(sql: str) -> str:
    """Return the first keyword that follows a ``WITH`` clause, if there is one."""
    if (kind := keyword(sql)) != "WITH":
        return kind
    return next((each for each in _outer_tokens(sql) if each in _SELECTS or each in _WRITES), "")


def _width_of_returning(sql: str) -> int:
    """Like `RowLimits._width`, from the text: explaining a write would reset ``changes()``."""
    clause = itertools.dropwhile("RETURNING".__ne__, _outer_tokens(sql))
    items = " ".join(itertools.islice(clause, 1, None)).split(" , ")
    # Without its table and its alias.
    stored = {
        item.rpartition(" . ")[2].partition(" ")[0]
        for item in items
        if "(" not in item and "|" not in item
    }
    return len(items) - len(stored) + bool(stored)

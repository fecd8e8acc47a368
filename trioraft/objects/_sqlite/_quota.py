"""Counts the logical bytes of a database, and enforces its quota.

A row counts 8 bytes, plus 8 for each number and the length of each text and blob. Indexes, page
layout and free pages do not count, so all replicas agree.

While there is a quota, ``trioraft_usage`` holds the total of each table. Temporary triggers report
the size of each row before a command first touches it, and the command ends by looking these rows
up again. So rolled-back statements need no special care, and neither do rows that REPLACE deletes
without firing a trigger: the triggers report every row that a new one conflicts with.
"""

# ruff: noqa: S608  # all names are quoted

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from typing import Any, Final

from ..._errors import QuotaExceededError
from ._connection import Connection
from ._schema import PREFIX, Schema, Table, key_of, literal, matches, quote, trigger

_TOUCHED_MAX: Final = 100_000
"""If a command touches more rows of a table, the table is counted again, to bound the memory."""

_SLACK_BYTES: Final = 16 << 20
"""A command is aborted once it has written twice the quota plus this much."""

_TERMS: Final = 40
"""Terms of a sum between two parentheses. SQLite limits the depth of an expression."""


def read_setting(db: Connection, name: str) -> Any:
    if not db.value(f"SELECT 1 FROM main.sqlite_master WHERE name = '{PREFIX}_settings'"):
        return None
    return db.value(f"SELECT value FROM {PREFIX}_settings WHERE name = ?", (name,))


def write_setting(db: Connection, name: str, value: object) -> None:
    db.run(f"CREATE TABLE IF NOT EXISTS {PREFIX}_settings (name PRIMARY KEY, value) WITHOUT ROWID")
    db.run(f"REPLACE INTO {PREFIX}_settings VALUES (?, ?)", (name, value))


def set_limit(db: Connection, limit: int | None) -> None:
    """Store the quota. If there was none, count all tables."""
    had_none = read_setting(db, "quota") is None
    write_setting(db, "quota", limit)
    db.run(f"CREATE TABLE IF NOT EXISTS {PREFIX}_usage (name PRIMARY KEY, bytes) WITHOUT ROWID")
    if had_none and limit is not None:
        db.run("DELETE FROM trioraft_usage")
        for table in Schema(db).tables:
            _store_count(db, table)


def usage(db: Connection) -> tuple[int, int] | None:
    """Return the bytes in use and the quota; None if there is no quota."""
    limit = read_setting(db, "quota")
    return None if limit is None else (_used(db), limit)


def count_all(db: Connection) -> int:
    """Count by reading every row."""
    return sum(_count(db, table) for table in Schema(db).tables)


def exceeded(used: int, limit: int) -> QuotaExceededError:
    return QuotaExceededError(
        f"the database would have {used} bytes, and its quota is {limit}: free space, or raise the"
        " quota with set_quota()"
    )


def _used(db: Connection) -> int:
    return int(db.value(f"SELECT sum(bytes) FROM {PREFIX}_usage") or 0)


def _count(db: Connection, table: Table) -> int:
    return int(db.value(f"SELECT sum({_size(table)}) FROM main.{quote(table.name)}") or 0)


def _store_count(db: Connection, table: Table) -> None:
    db.run(f"REPLACE INTO {PREFIX}_usage VALUES (?, ?)", (table.name, _count(db, table)))


def _size(table: Table, row: str = "") -> str:
    """Return the expression for the logical bytes of a row."""
    terms = [
        f"CASE typeof({name}) WHEN 'null' THEN 0 WHEN 'blob' THEN length({name})"
        f" WHEN 'text' THEN length(CAST({name} AS BLOB)) ELSE 8 END"
        for name in (row + quote(column.name) for column in table.columns if column.is_stored)
    ]
    sums = [" + ".join(terms[start : start + _TERMS]) for start in range(0, len(terms), _TERMS)]
    return "8" + "".join(f" + ({each})" for each in sums)


def _conflicts(table: Table) -> tuple[list[list[tuple[str, str]]], bool]:
    """Return the unique keys by which a trigger can look up conflicts, and whether that is all."""
    early = {column.name for column in table.columns if not column.is_late}
    unique = [index for index in table.indexes if index.is_unique]
    keys = [
        [(quote(name or ""), collation) for name, collation in index.columns]
        for index in unique
        if not index.is_partial and all(name in early for name, _ in index.columns)
    ]
    return keys + [key_of(table)] * (key_of(table) not in keys), len(keys) == len(unique)


class Ledger:
    """Keeps ``trioraft_usage`` up to date for the commands of one connection."""

    def __init__(self, db: Connection) -> None:
        self._db = db
        self.limit: int | None = None
        self._tables = dict[str, Table]()
        self._lookups = dict[str, str]()
        self._opaque = set[str]()  # tables in which REPLACE can delete rows that no trigger sees
        self._schema_replaces = False
        self._touched = dict[str, dict[tuple[Any, ...], int]]()
        self._recount = set[str]()
        self._written = 0
        self._schema_changed = False
        self.may_replace = False
        """A statement of this command contains the word REPLACE."""
        self.is_enforced = True
        self.overrun: QuotaExceededError | None = None
        """The error with which this command was aborted, if any."""
        sqlite3.Connection.create_function(db, f"{PREFIX}_touch", -1, self._touch)
        sqlite3.Connection.create_function(db, f"{PREFIX}_write", 1, self._write)

    def triggers(self, schema: Schema) -> Iterator[tuple[str, str, str]]:
        """Adopt a new schema or quota. Yield the table, name and definition of each trigger
        needed.
        """
        self.limit, self._schema_changed = read_setting(self._db, "quota"), True
        self._tables = {table.name: table for table in schema.tables if self.limit is not None}
        self._schema_replaces, self._opaque, self._lookups = schema.mentions("replace"), set(), {}
        for table in self._tables.values():
            for name, definition in self._triggers(table):
                yield table.name, name, definition

    def _triggers(self, table: Table) -> Iterator[tuple[str, str]]:
        key, source, size = key_of(table), f"main.{quote(table.name)}", _size(table)
        touch = f"SELECT {PREFIX}_touch({literal(table.name)}"
        # Equal bytes, and not only equal by a collation, because Python compares the keys too.
        exact = " AND ".join(
            f"{name} = ?{number} COLLATE {quote(order)} AND {name} = ?{number} COLLATE BINARY"
            for number, (name, order) in enumerate(key, 1)
        )
        self._lookups[table.name] = f"SELECT {size} FROM {source} WHERE {exact}"
        keys, is_complete = _conflicts(table)
        if not is_complete:
            self._opaque.add(table.name)
        old = new = conflicts = f"{touch}, 0);"
        if key:
            found = f"{touch}, {size}, {', '.join(name for name, _ in key)}) FROM {source} WHERE"
            old = f"{found} {matches(key, 'OLD')};"
            new = f"{touch}, 0, {', '.join(f'NEW.{name}' for name, _ in key)});"
            conflicts = " ".join(f"{found} {matches(each, 'NEW')};" for each in keys)
        write = f"SELECT {PREFIX}_write({_size(table, 'NEW.')});"
        yield trigger("size", "BEFORE INSERT", table, f"BEGIN {conflicts} END")
        yield trigger("size", "AFTER INSERT", table, f"BEGIN {new} {write} END")
        yield trigger("size", "BEFORE UPDATE", table, f"BEGIN {old} {conflicts} {new} END")
        yield trigger("size", "BEFORE DELETE", table, f"BEGIN {old} END")

    def _touch(self, table: str, size: int, *key: Any) -> None:
        rows = self._touched.setdefault(table, {})
        if key and len(rows) < _TOUCHED_MAX:
            rows.setdefault(key, size)
        else:
            self._recount.add(table)

    def _write(self, size: int) -> None:
        """Stop a runaway insert before it fills the disk."""
        self._written += size
        if self.is_enforced and self._written > 2 * (self.limit or 0) + _SLACK_BYTES:
            self.overrun = exceeded(self._written, self.limit or 0)
            raise self.overrun

    def begin(self) -> None:
        self._touched, self._recount, self._written, self.overrun = {}, set(), 0, None
        self.may_replace, self.is_enforced, self._schema_changed = False, True, False

    def recount(self, table: str) -> None:
        """Recount a table at the end of the command, because it had no triggers."""
        self._recount.add(table)

    def settle(self) -> QuotaExceededError | None:
        """Account for the command's changes. Return an error if they exceed the quota."""
        if self.limit is None or not (self._touched or self._schema_changed):
            return None
        db = self._db
        before, recount = _used(db), self._recount
        if self.may_replace or self._schema_replaces:
            recount |= self._opaque & self._touched.keys()
        if self._schema_changed:
            for (name,) in db.run(f"SELECT name FROM {PREFIX}_usage").fetchall():
                if name not in self._tables:
                    db.run("DELETE FROM trioraft_usage WHERE name = ?", (name,))
        for name in sorted((recount | self._touched.keys()) & self._tables.keys()):
            if name in recount:
                _store_count(db, self._tables[name])
                continue
            lookup, rows = self._lookups[name], self._touched[name]
            if growth := sum((db.value(lookup, key) or 0) - size for key, size in rows.items()):
                db.run(
                    f"UPDATE {PREFIX}_usage SET bytes = bytes + ? WHERE name = ?", (growth, name)
                )
        used = _used(db)
        is_over = self.is_enforced and used > max(before, self.limit)
        return exceeded(used, self.limit) if is_over else None

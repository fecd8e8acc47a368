"""The structure of a program, and the method body that runs it on replicas and on the oracle."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple, TypeAlias

import attrs

NODES = (1, 2, 3)
COUNTERS = "SELECT last_insert_rowid(), changes()"


class Statement(NamedTuple):
    """One action of a method. It is a tuple, so that it can be an argument of a command."""

    sql: str
    parameters: tuple[Any, ...] = ()
    how: Literal["all", "one", "many", "next", "raise"] = "all"
    """``all`` fetches all rows. ``one`` fetches one row and leaves the cursor open, and ``next``
    fetches the rest from the newest open cursor. ``many`` is `executemany`. ``raise`` raises a
    `LookupError`."""
    catch: bool = False
    """The method catches an `sqlite3.Error` and continues."""

    def __str__(self) -> str:
        text = {
            "all": f"{self.sql}",
            "one": f"{self.sql}  -- fetch one row, keep the cursor",
            "many": f"{self.sql}  -- executemany",
            "next": "-- fetch the rest from the newest open cursor",
            "raise": "-- raise LookupError",
        }[self.how]
        text += f"  -- with {self.parameters!r}" if self.parameters else ""
        return text + ("  -- catch errors" if self.catch else "")


Method: TypeAlias = tuple[Statement, ...]


@attrs.frozen
class Commands:
    """Commands that are in flight together, so that they can share a transaction."""

    methods: tuple[Method, ...]
    node: int


@attrs.frozen
class Query:
    method: Method
    node: int


@attrs.frozen
class Migration:
    """Restart all nodes with one more version in `schema`, and upgrade. If that fails, the next
    migration takes the same version.
    """

    statements: tuple[str, ...]
    ending: str = ";"
    """What follows the last statement."""

    @property
    def script(self) -> str:
        return ";\n".join(self.statements) + self.ending

    @property
    def method(self) -> Method:
        return tuple(map(Statement, self.statements))


@attrs.frozen
class Event:
    """Something that happens to a node, and that must not change any result.

    ``stop`` lasts until the next ``start``, ``catch up`` or restart. ``catch up`` first has the
    other nodes compact their logs, so that the stopped node needs a snapshot.
    """

    kind: Literal[
        "snapshot", "restart", "restart all", "stop", "start", "catch up", "lead", "vacuum"
    ]
    node: int


Step: TypeAlias = Commands | Query | Migration | Event


@attrs.frozen
class Program:
    seed: int
    """Seeds the task scheduling in the cluster."""
    schema: Migration
    steps: tuple[Step, ...]

    def __str__(self) -> str:
        lines = ["schema[1]:", *_indent(self.schema.script.split("\n"))]
        for step in self.steps:
            match step:
                case Commands(methods, node):
                    for number, method in enumerate(methods):
                        lines += ["and in flight with it:" if number else f"command at {node}:"]
                        lines += _indent(method)
                case Query(method, node):
                    lines += [f"query at {node}:", *_indent(method)]
                case Migration():
                    lines += ["migration:", *_indent(step.script.split("\n"))]
                case Event(kind, node):
                    lines += [f"{kind}: node {node}"]
        return "\n".join(lines)


def _indent(lines: Sequence[object]) -> list[str]:
    return [f"    {line}" for line in lines]


class Outcome(NamedTuple):
    """What a statement, or a whole call, returned or raised."""

    error: str
    """The name of the exception class, or empty on success."""
    text: str
    """The message, or the `repr` of the result, which distinguishes 1 from 1.0."""

    @classmethod
    def of(cls, error: BaseException) -> Outcome:
        return cls(type(error).__name__, str(error))

    @property
    def is_rejection(self) -> bool:
        """Whether the error is the library's, and not SQLite's."""
        return bool(self.error) and re.search("(a command|it) may not ", self.text) is not None

    def __str__(self) -> str:
        return f"{self.error}: {self.text}" if self.error else self.text


class Body:
    """One run of a method on a connection."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self.db = db
        self.outcomes = list[Outcome]()
        self.cursors = list[sqlite3.Cursor]()
        self.has_rebuilt = self.has_shadow_rowid = False

    def run(self, method: Method) -> list[str]:
        """Run the statements, and return their outcomes as text."""
        for statement in method:
            try:
                self.outcomes.append(Outcome("", self.attempt(statement)))
            except Exception as error:
                self.outcomes.append(Outcome.of(error))
                # After a type error, SQLite keeps or undoes the statement's earlier rows depending
                # on how it has compiled the statement. So does noticing an invalid foreign key.
                is_final = re.match("(datatype|foreign key) mismatch|cannot store", str(error))
                if is_final or not (statement.catch and isinstance(error, sqlite3.Error)):
                    raise
        return [str(outcome) for outcome in self.outcomes]

    def close(self) -> None:
        for cursor in self.cursors:
            cursor.close()

    def attempt(self, statement: Statement) -> str:
        return repr(self._execute(statement))

    def _execute(self, statement: Statement) -> Any:
        # These counters show how far a failed statement got, which is not specified.
        has_counters = not (self.has_shadow_rowid or any(each.error for each in self.outcomes))
        if statement.sql == COUNTERS and not has_counters:
            return None
        match statement.how:
            case "raise":
                raise LookupError("the method gave up")
            case "next":
                return self.cursors.pop().fetchall() if self.cursors else None
            case "many":
                return self.db.executemany(statement.sql, statement.parameters).rowcount
            case "one":
                cursor = self.db.execute(statement.sql, statement.parameters)
                self.cursors.append(cursor)
                return cursor.fetchone()
            case "all":
                cursor = self.db.execute(statement.sql, statement.parameters)
                # If a DELETE makes plain FTS5 write pending changes, that leaves a shadow rowid.
                may_flush = statement.sql.startswith("DELETE" if self.cursors else "DELETE FROM f")
                self.has_rebuilt |= "'rebuild'" in statement.sql
                self.has_shadow_rowid |= may_flush and self.has_rebuilt
                has_rowid = has_counters and not may_flush
                return cursor.fetchall(), cursor.rowcount, cursor.lastrowid if has_rowid else 0


def set_up(db: sqlite3.Connection) -> None:
    """Give a connection the application's own function and collation."""
    db.create_function("mirror", 1, lambda value: str(value)[::-1][:20], deterministic=True)
    db.create_collation("backward", lambda one, other: (one < other) - (one > other))


WORDS = ("ant", "bee", "cat", "dog", "elk")
"""The vocabulary of generated text."""

OWN_OBJECTS = "tbl_name NOT LIKE 'trioraft%'"
"""Excludes the library's own tables, which are in the same file."""


def read_contents(db: sqlite3.Connection) -> dict[str, str]:
    """Return the schema, the rows of each table, and what each full-text index finds."""

    def read(sql: str) -> str:
        try:
            return repr(db.execute(sql).fetchall())
        except sqlite3.Error as error:
            return repr(error)

    schema = db.execute(
        f"SELECT type, name, tbl_name, sql FROM sqlite_master WHERE {OWN_OBJECTS} ORDER BY name"
    ).fetchall()
    contents = {f"definition of {row[1]}": repr(row) for row in schema}
    virtual = [name for _, name, _, sql in schema if (sql or "").startswith("CREATE VIRTUAL")]
    for kind, name, _, sql in schema:
        # How a virtual table lays out its shadow tables depends on when it was flushed.
        if kind != "table" or any(name.startswith(f"{table}_") for table in virtual):
            continue
        if name.startswith("sqlite_stat"):
            query = f"SELECT * FROM {name} WHERE tbl GLOB '[tr][0-9]*' AND tbl NOT GLOB 'r*_*'"
            contents[f"rows of {name}"] = read(f"{query} ORDER BY 1, 2")
            continue
        columns = "*" if "WITHOUT ROWID" in sql else "rowid, *"
        contents[f"rows of {name}"] = read(f'SELECT {columns} FROM "{name}"')
        for word in WORDS if "USING fts" in sql else ():
            found = read(f"SELECT rowid FROM {name} WHERE {name} MATCH '{word}'")
            contents[f"matches of {word!r} in {name}"] = found
    return contents

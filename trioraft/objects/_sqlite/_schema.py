"""Reads SQL text and table definitions. This is a tokenizer, not a parser: SQLite judges syntax."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from ._connection import Connection

PREFIX: Final = "trioraft"
"""The prefix of the library's tables, triggers, functions and savepoint."""

_BLANK: Final = r"\s|--[^\n]*+|/\*.*?(?:\*/|\Z)"
_TOKEN: Final = re.compile(
    rf"""(?:{_BLANK})*+("""
    r"""(?:'[^']*+')++|(?:"[^"]*+")++|(?:`[^`]*+`)++|\[[^\]]*+\]|[\w$\x80-\U0010ffff]++|.|\Z)""",
    re.DOTALL,
)
_KEYWORD: Final = re.compile(rf"(?:{_BLANK}|[;\ufeff])*+([a-zA-Z]*)", re.DOTALL)

_CONTENT: Final = frozenset({"content", "docsize", "rowid"})
_SHADOWS: Final = {
    "fts3": ("content", "docsize", "segments", "segdir", "stat"),
    "fts4": ("content", "docsize", "segments", "segdir", "stat"),
    "fts5": ("content", "docsize", "data", "idx", "config"),
    "rtree": ("rowid", "node", "parent"),
    "rtree_i32": ("rowid", "node", "parent"),
    "geopoly": ("rowid", "node", "parent"),
}
"""The suffixes of the tables in which each module stores a virtual table."""


def quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def is_reserved(name: str | None) -> bool:
    return name is not None and name.lower().startswith(f"{PREFIX}_")


def tokens(sql: str) -> Iterator[re.Match[str]]:
    """Yield the tokens, each as group 1 of a match, without comments and white space."""
    return (match for match in _TOKEN.finditer(sql) if match[1])


def words(sql: str) -> list[str]:
    """Return the tokens in lower case and without quotes."""
    return [_bare(match[1]) for match in tokens(sql)]


def _bare(token: str) -> str:
    if len(token) > 1 and token[0] in "'\"`[":
        token = token[1:-1].replace(token[0] * 2, token[0])
    return token.lower()


def keyword(sql: str) -> str:
    """Return the first keyword of a statement, in upper case."""
    match = _KEYWORD.match(sql)
    return match[1].upper() if match else ""


def split(script: str) -> tuple[list[str], str]:
    """Return the complete statements of a script, and the text that follows the last one."""
    statements, start = list[str](), 0
    for match in tokens(script):
        if match[1] == ";" and sqlite3.complete_statement(text := script[start : match.end()]):
            if words(text[:200]) != [";"] or len(text) > 200:
                statements.append(text)
            start = match.end()
    return statements, script[start:]


def enclosed_after(sql: str, names: frozenset[str]) -> Iterator[tuple[str, str]]:
    """For each of `names` that a parenthesis follows, yield the name and the enclosed text."""
    opened, previous = list[tuple[str, int]](), ""
    for match in tokens(sql):
        if match[1] == "(":
            opened.append((previous, match.end()))
        elif match[1] == ")" and opened:
            name, start = opened.pop()
            if name in names:
                yield name, sql[start : match.start()]
        previous = _bare(match[1])


def targets(sql: str) -> Iterator[str]:
    """Yield, in lower case, the tables that a statement or its trigger body writes or drops."""
    found = ["", "", *words(sql)]
    for number in range(2, len(found) - 1):
        second_last, last, word = found[number - 2 : number + 1]
        if (
            word in {"into", "update", "table"}
            or (last, word) in {("delete", "from"), ("if", "exists")}
            or (second_last, last) == ("update", "or")
        ):
            is_qualified = found[number + 2 : number + 3] == ["."]
            yield from found[number + 3 : number + 4] if is_qualified else [found[number + 1]]


class Column(NamedTuple):
    name: str
    is_stored: bool
    is_late: bool
    """A BEFORE trigger may not see its final value: it is generated, or a default replaces NULL."""


class Index(NamedTuple):
    is_unique: bool
    is_partial: bool
    is_primary: bool
    columns: list[tuple[str | None, str]]
    """Name and collation. The name of an expression is None."""


class Table(NamedTuple):
    """An ordinary table, or one that holds the rows of a virtual table."""

    name: str
    sql: str
    columns: list[Column]
    indexes: list[Index]
    rowid: str | None
    """A name of the rowid. None: the table has none, or columns hide all its names."""
    expressions: list[str]
    """SQL whose value must not change: generated columns and the definitions of indexes."""

    @property
    def has_sequence(self) -> bool:
        return any(match[1].lower() == "autoincrement" for match in tokens(self.sql))


class Schema:
    """A snapshot of the application's schema in the main database."""

    def __init__(self, db: Connection) -> None:
        rows = db.run("SELECT type, name, tbl_name, sql FROM main.sqlite_master").fetchall()
        self.names: Final = [name for _, name, _, _ in rows]
        """The names of all objects, including the library's."""
        self.objects: Final = {
            name: (kind, sql)
            for kind, name, _, sql in rows
            if sql is not None and not is_reserved(name) and not name.startswith("sqlite_")
        }
        self.virtual: Final = {
            name: (found := words(sql))[found.index("using", 4) + 1]
            for name, (kind, sql) in self.objects.items()
            if kind == "table" and words(sql[:200])[1] == "virtual"
        }
        """The module of each virtual table."""
        self.shadows: Final = {
            f"{name}_{suffix}".lower(): suffix
            for name, module in self.virtual.items()
            for suffix in _SHADOWS.get(module, ())
            if f"{name}_{suffix}" in self.objects
        }
        indexes = dict[str, list[str]]()
        for kind, _, table, sql in rows:
            if kind == "index" and sql is not None:
                indexes.setdefault(table, []).append(sql)
        self.tables: Final = [
            _read_table(db, name, sql, indexes.get(name, []))
            for name, (kind, sql) in sorted(self.objects.items())
            if kind == "table"
            and name not in self.virtual
            and self.shadows.get(name.lower(), "content") in _CONTENT
        ]
        """The tables whose rows do not depend on the page layout or on the version of SQLite."""

    def mentions(self, word: str) -> bool:
        """Whether a definition contains `word`, which is in lower case."""
        return any(word in sql.lower() for _, sql in self.objects.values())


def _read_table(db: Connection, name: str, sql: str, index_sql: list[str]) -> Table:
    info = db.run(f"PRAGMA main.table_xinfo({quote(name)})").fetchall()
    columns = [
        Column(column, hidden != 2, bool(hidden or (not_null and default is not None)))
        for _, column, _, not_null, default, _, hidden in info
    ]
    indexes, has_rowid = list[Index](), True
    listed = db.run(f"PRAGMA main.index_list({quote(name)})").fetchall()
    for _, index, unique, origin, partial in sorted(listed, key=lambda row: row[1]):
        parts = db.run(f"PRAGMA main.index_xinfo({quote(index)})").fetchall()
        keys = [(column, collation) for _, _, column, _, collation, is_key in parts if is_key]
        indexes.append(Index(bool(unique), bool(partial), origin == "pk", keys))
        if origin == "pk":
            has_rowid = any(part[1] == -1 for part in parts)
    taken = {column.name.lower() for column in columns}
    aliases = [alias for alias in ("rowid", "_rowid_", "oid") if alias not in taken]
    if not any(index.is_primary for index in indexes):
        aliases += [quote(row[1]) for row in info if row[5]]  # an INTEGER PRIMARY KEY
    generated = [text for _, text in enclosed_after(sql, frozenset({"as"}))]
    rowid = aliases[0] if has_rowid and aliases else None
    return Table(name, sql, columns, indexes, rowid, generated + sorted(index_sql))


def key_of(table: Table) -> list[tuple[str, str]]:
    """Return SQL name and collation of the columns that identify a row; empty if there are none."""
    if table.rowid is not None:
        return [(table.rowid, "BINARY")]
    return [
        (quote(name or ""), collation)
        for index in table.indexes
        if index.is_primary
        for name, collation in index.columns
    ]


def matches(key: list[tuple[str, str]], row: str) -> str:
    """Return the condition that `key` is as in the ``NEW`` or ``OLD`` row of a trigger."""
    return " AND ".join(f"{name} = {row}.{name} COLLATE {quote(order)}" for name, order in key)


def trigger(purpose: str, event: str, table: Table, body: str) -> tuple[str, str]:
    """Return the name and the definition of one of the library's temporary triggers."""
    name = f"{PREFIX}_{purpose} {event} {table.name}"
    return name, f"{quote(name)} {event} ON main.{quote(table.name)} {body}"

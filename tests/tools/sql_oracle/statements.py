"""Random SQL for the tables that a database has at the moment.

Values come from small ranges, so that keys collide, foreign keys match and triggers fire.
"""

from __future__ import annotations

import random
import re
import sqlite3
from collections.abc import Callable
from typing import Any, TypeVar

import attrs

from .program import COUNTERS, OWN_OBJECTS, WORDS, Statement

T = TypeVar("T")

ROWID_MAX = 2**63 - 1
CONFLICTS = ("ROLLBACK", "ABORT", "FAIL", "IGNORE", "REPLACE")
ACTIONS = ("CASCADE", "CASCADE", "SET NULL", "SET DEFAULT", "RESTRICT", "NO ACTION")

NOW = (
    *("CURRENT_TIMESTAMP", "CURRENT_DATE", "CURRENT_TIME", "date()", "time()", "datetime()"),
    *("datetime('now')", "date('NOW', '+1 day')", "julianday('now')", "julianday()"),
    *("unixepoch()", "unixepoch('now')", "unixepoch('subsec')", "datetime('now', 'subsec')"),
    *("strftime('%s %f', 'now')", "strftime('%H:%M:%f')", "datetime('n' || 'ow')"),
    *("datetime(CAST('now' AS BLOB))",),
    *["timediff('now', '2020-01-01')"] * (sqlite3.sqlite_version_info >= (3, 43)),
    *("date('now', 'start of month', 'weekday 1')", "strftime('%J', 'now')"),
)
UNREPEATABLE = (
    *("random()", "abs(RANDOM()) % 5", "hex(randomblob(4))", '"random"()', "total_changes()"),
    *("sqlite_version()", "sqlite_source_id()", "sqlite_compileoption_get(0)"),
    *("datetime('2020-06-01 12:00', 'localtime')", "datetime('2020-06-01 12:00', 'UTC')"),
)
_READS_THE_CLOCK = re.compile(
    "|".join([*(re.escape(each) for each in NOW if "(" in each), "'localtime'", "'UTC'"])
)
CONSTANTS = (
    *("NULL", "1.5", "-0.0", "1e308", "x'00ff'", "''", "'3'", "'Ant'", "'a;b'", "'é -- ☃'"),
    *("'2024-02-29 12:00:00'", "'[1, 2]'", "-9223372036854775808", "zeroblob(3)"),
)
OF_ONE = (
    *("abs({})", "lower({})", "length({})", "typeof({})", "quote({})", "hex({})", "-({})"),
    *("CAST({} AS INTEGER)", "CAST({} AS TEXT)", "round({}, 1)", "substr({}, 1, 2)"),
    *("date({})", "julianday({})", "datetime({}, 'unixepoch')", "strftime('%Y', {})"),
    *("json_quote({})", "printf('%5s', {})", "({} IS NULL)", "mirror({})"),
)
OF_TWO = (
    *("({} + {})", "({} * {})", "({} % {})", "substr({} || {}, 1, 20)", "coalesce({}, {})"),
    *("max({}, {})", "nullif({}, {})", "({} < {})", "ifnull({}, {})"),
)
FAILING = (
    *("SELECT * FROM missing", "SELEC 1", "SELECT missing(1)", "SELECT json('{')", "SELECT ?"),
    *("SELECT abs(-9223372036854775808)", "SELECT zeroblob(2000000000)", "SELECT 1; SELECT 2"),
    *("SELECT 1 LIMIT 'x'", "SELECT CAST(x'ff' AS TEXT)", "SELECT 'a' LIKE 'a' ESCAPE 'xy'"),
    *("SELECT 'a' < 'b' COLLATE missing", "DELETE FROM sqlite_master", "RELEASE missing"),
    *("ROLLBACK TO missing", "CREATE TABLE sqlite_mine (a)", "SELECT RAISE(ABORT, 'x')"),
    *("CREATE VIRTUAL TABLE x USING missing", "SELECT ntile(0) OVER ()", "VACUUM", ""),
)
OF_THE_CONNECTION = (
    *("BEGIN", "COMMIT", "END", "ROLLBACK", "ATTACH ':memory:' AS other"),
    *("CREATE TEMP TABLE scratch (a)", "CREATE TABLE temp.scratch (a)"),
    *("CREATE TEMP VIEW scratch AS SELECT 1", "CREATE VIEW temp.scratch AS SELECT 1"),
    *("CREATE VIRTUAL TABLE temp.scratch USING fts5(a)", "PRAGMA foreign_keys = OFF"),
    *("PRAGMA recursive_triggers = ON", "PRAGMA case_sensitive_like = ON"),
    *("PRAGMA reverse_unordered_selects = ON", "PRAGMA writable_schema = ON"),
    *("PRAGMA ignore_check_constraints = ON", "PRAGMA query_only = ON"),
    *("DELETE FROM trioraft_state", "SAVEPOINT trioraft", "RELEASE TRIORAFT"),
)


@attrs.frozen
class Table:
    name: str
    columns: tuple[str, ...]
    """The writable columns."""
    sql: str

    @property
    def key(self) -> str:
        return self.columns[0] if "WITHOUT ROWID" in self.sql else "rowid"


@attrs.define
class Catalog:
    """The objects of a database. Their names begin with a letter for their kind."""

    tables: list[Table] = attrs.Factory(list)
    views: list[Table] = attrs.Factory(list)
    searches: list[Table] = attrs.Factory(list)
    boxes: list[Table] = attrs.Factory(list)
    objects: list[tuple[str, str, str, str]] = attrs.Factory(list)
    """Type, name, table and definition."""

    @classmethod
    def read(cls, db: sqlite3.Connection) -> Catalog:
        catalog = cls()
        kinds = {"t": catalog.tables, "v": catalog.views, "f": catalog.searches, "r": catalog.boxes}
        catalog.objects = db.execute(
            "SELECT type, name, tbl_name, sql FROM sqlite_master"
            " WHERE name GLOB '[a-z][0-9]*' AND name NOT GLOB '*_*'"
        ).fetchall()
        for _, name, _, sql in catalog.objects:
            if name[0] in kinds:
                try:
                    columns = [row[1] for row in db.execute(f"PRAGMA table_info({name})")]
                except sqlite3.Error:  # a view of a table that is gone
                    columns = ["a"]
                kinds[name[0]].append(Table(name, tuple(columns), sql))
        return catalog


class Writer:
    """Writes statements for a catalog."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.catalog = Catalog()
        self.names = 0
        # Programs differ in what they stress. Otherwise nearly all would lose a table to a
        # rejection early, and test little else.
        self.unrepeatable = rng.choice((0, 0, 0.01, 0.06))
        self.now = rng.choice((0, 0.03, 0.12))
        self.largest = rng.choice((0, 0, 0, 0.06))
        self.conflicts = rng.choice((0.1, 0.4))

    def chance(self, share: float) -> bool:
        return self.rng.random() < share

    def maybe(self, share: float, text: str) -> str:
        return text if self.chance(share) else ""

    def one(self, *choices: T) -> T:
        return self.rng.choice(choices)

    def weighted(self, choices: dict[Callable[[], T], float]) -> T:
        return self.rng.choices([*choices], [*choices.values()])[0]()

    def name(self, letter: str) -> str:
        self.names += 1
        return f"{letter}{self.names}"

    def table(self, *, or_view: float = 0) -> Table:
        if self.catalog.views and self.chance(or_view):
            return self.one(*self.catalog.views)
        return self.one(*self.catalog.tables or [Table("t0", ("id", "a"), "")])

    # --- expressions ------------------------------------------------------------------------------

    def text(self) -> str:
        return " ".join(self.rng.choices(WORDS, k=self.one(1, 1, 2, 4)))

    def literal(self) -> str:
        if self.chance(0.7):
            return str(self.rng.randrange(1, 9))
        return f"'{self.text()}'" if self.chance(0.5) else self.one(*CONSTANTS)

    def key(self) -> str:
        if self.chance(self.largest):
            return str(ROWID_MAX - self.one(0, 0, 1))
        return self.literal() if self.chance(0.04) else str(self.rng.randrange(1, 13))

    def value(self, columns: tuple[str, ...] = (), depth: int = 2) -> str:
        if self.chance(self.unrepeatable):
            return self.one(*UNREPEATABLE)
        if self.chance(self.now):
            return self.one(*NOW)
        if depth and self.chance(0.25):
            form = self.one(*OF_ONE, *OF_TWO)
            return form.format(*(self.value(columns, depth - 1) for _ in range(form.count("{}"))))
        return self.one(*columns) if columns and self.chance(0.6) else self.literal()

    def timeless(self, write: Callable[[tuple[str, ...]], str], columns: tuple[str, ...]) -> str:
        """An expression for a CHECK, an index or a generated column.

        SQLite rejects 'now' in all three, while it computes a row. The library allows it in a
        CHECK, and otherwise rejects it after the other constraints. `stored_time` tests that alone.
        """
        while _READS_THE_CLOCK.search(text := write(columns)):
            pass
        return text

    def condition(self, columns: tuple[str, ...]) -> str:
        column = self.one(*columns)
        return self.one(
            f"{column} {self.one('=', '<', '>', '<>', '>=', 'IS NOT')} {self.value(columns, 1)}",
            f"{column} {self.one('<', '>', '<>')} {self.value()}",
            f"{column} % 2 = {self.one(0, 1)}",
            f"{column} IS NOT NULL",
            f"{column} NOT LIKE 'A%'",
        )

    def where(self, table: Table, outer: tuple[str, ...] = ()) -> str:
        if self.chance(0.15):
            other = self.table()
            inner = f"SELECT {self.one(*other.columns)} FROM {other.name}"
            return f" WHERE {self.one(*table.columns)} {self.one('IN', 'NOT IN')} ({inner})"
        if outer and self.chance(0.7):
            return f" WHERE {self.one(*table.columns)} = {self.one(*outer)}"
        return self.maybe(0.85, f" WHERE {self.condition(table.columns)}")

    # --- definitions ------------------------------------------------------------------------------

    def on_conflict(self) -> str:
        return self.maybe(self.conflicts, f" ON CONFLICT {self.one(*CONFLICTS)}")

    def reference(self, own: str) -> str:
        parent = self.table().name if self.catalog.tables and self.chance(0.85) else own
        return (
            f" REFERENCES {parent}"
            + self.maybe(0.75, f" ON DELETE {self.one(*ACTIONS)}")
            + self.maybe(0.4, f" ON UPDATE {self.one(*ACTIONS)}")
            + self.maybe(
                0.25, f" DEFERRABLE INITIALLY {self.one('DEFERRED', 'DEFERRED', 'IMMEDIATE')}"
            )
        )

    def column(self, name: str, table: str, before: tuple[str, ...], *, strict: bool) -> str:
        types = ("ANY", "ANY", "TEXT", "INT") if strict else ("", "INT", "TEXT", "REAL", "NUMERIC")
        text = f"{name} {self.one(*types)}".strip()
        if len(before) > 1 and self.chance(0.12):
            return (
                f"{text} AS ({self.timeless(self.value, before)}) {self.one('VIRTUAL', 'STORED')}"
            )
        return (
            text
            + self.maybe(0.12, f" NOT NULL{self.on_conflict()}")
            + self.maybe(0.15, f" UNIQUE{self.on_conflict()}")
            + self.maybe(0.35, f" DEFAULT ({self.value()})")
            + self.maybe(0.1, f" CHECK ({name} IS NOT {self.timeless(self.value, before)})")
            + self.maybe(0.1, f" COLLATE {self.one('NOCASE', 'RTRIM', 'backward')}")
            + self.maybe(0.25, self.reference(table))
        )

    def definition(self, name: str, columns: tuple[str, ...]) -> str:
        """What follows the name of a table."""
        options = self.one(*[""] * 7, " WITHOUT ROWID", " STRICT")
        key = f"{columns[0]} INTEGER PRIMARY KEY{self.on_conflict()}"
        if options != " WITHOUT ROWID":
            key = self.one(key, key, key, f"{key} AUTOINCREMENT", f"{columns[0]} INT PRIMARY KEY")
        parts = [key] + [
            self.column(column, name, columns[:number], strict=options == " STRICT")
            for number, column in enumerate(columns[1:], 1)
        ]
        if self.chance(0.1):
            parts += [f"UNIQUE ({', '.join(columns[-2:])}){self.on_conflict()}"]
        return f"({', '.join(parts)}){options}"

    def create_table(self) -> list[str]:
        name = self.name("t")
        if self.catalog.tables and self.chance(0.06):
            source = self.table()
            column = f"{self.value(source.columns)} AS a"
            return [
                f"CREATE TABLE {name} AS SELECT {source.key} AS id, {column} FROM {source.name}"
            ]
        columns = ("id", "a", "b", "c")[: self.one(2, 3, 3, 4)]
        return [f"CREATE TABLE {name} {self.definition(name, columns)}"]

    def create_index(self) -> list[str]:
        table = self.table()
        column = self.one(*table.columns)
        term = self.one(
            column,
            f"{column} DESC",
            f"coalesce({column}, {self.timeless(self.value, table.columns)})",
        )
        return [
            f"CREATE {self.maybe(0.25, 'UNIQUE ')}INDEX {self.name('i')} ON {table.name} ({term})"
            + self.maybe(0.3, f" WHERE {self.timeless(self.condition, table.columns)}")
        ]

    def create_view(self) -> list[str]:
        table, name = self.table(or_view=0.1), self.name("v")
        select = f"SELECT {table.columns[0]}, {self.value(table.columns)} FROM {table.name}"
        statements = [f"CREATE VIEW {name} (id, a) AS {select}{self.where(table)}"]
        for event in self.rng.sample(("INSERT", "UPDATE", "DELETE"), self.one(0, 2, 3)):
            statements += self.trigger(Table(name, ("id", "a"), ""), "INSTEAD OF", event)
        return statements

    def create_trigger(self) -> list[str]:
        table = self.table()
        if self.chance(0.2):
            return [
                (
                    f"CREATE TRIGGER {self.name('g')} AFTER UPDATE ON {table.name} BEGIN"
                    f" UPDATE {table.name} SET {table.columns[-1]} = CURRENT_TIMESTAMP"
                    f" WHERE {table.key} = NEW.{table.key}; END"
                )
            ]
        event = self.one("INSERT", "UPDATE", "DELETE", f"UPDATE OF {self.one(*table.columns)}")
        return self.trigger(table, self.one("BEFORE", "AFTER", "AFTER"), event)

    def trigger(self, table: Table, when: str, event: str) -> list[str]:
        rows = {"INSERT": ["NEW"], "DELETE": ["OLD"]}.get(event, ["NEW", "OLD"])
        outer = tuple(f"{row}.{column}" for row in rows for column in table.columns)

        def abort() -> str:
            how = self.one("IGNORE", *(f"{each}, 'no; never'" for each in CONFLICTS[:3]))
            return f"SELECT RAISE({how}) WHERE {self.one(*outer)} = {self.key()}"

        choices = {
            lambda: self.insert_values(self.table(), outer): 3,
            lambda: self.update_of(self.table(), outer): 2,
            lambda: f"DELETE FROM {(other := self.table()).name}{self.where(other, outer)}": 1,
            abort: 2,
        }
        body = "".join(f" {self.weighted(choices)};" for _ in range(self.one(1, 1, 2)))
        return [
            (
                f"CREATE TRIGGER {self.name('g')} {when} {event} ON {table.name}"
                f"{self.maybe(0.3, f' WHEN {self.condition(outer)}')} BEGIN{body} END"
            )
        ]

    def create_search(self) -> list[str]:
        name, table = self.name("f"), self.table()
        column = table.columns[-1]
        if self.chance(0.6):
            arguments = self.one(
                *("fts5(a)", "fts5(a, tokenize=porter, prefix=2)", "fts5(a, content='')"),
                *("fts5(a, detail=none)", "fts4(a)", "fts3(a)"),
            )
            return [f"CREATE VIRTUAL TABLE {name} USING {arguments}"]
        add = f"INSERT INTO {name} (rowid, {column}) VALUES (NEW.rowid, NEW.{column});"
        remove = (
            f"INSERT INTO {name} ({name}, rowid, {column})"
            f" VALUES ('delete', OLD.rowid, OLD.{column});"
        )
        # An index that misses a trigger, or the rows that were there before, gets out of step.
        return [f"CREATE VIRTUAL TABLE {name} USING fts5({column}, content={table.name})"] + [
            f"CREATE TRIGGER {self.name('g')} AFTER {event} ON {table.name} BEGIN {body} END"
            for event, body in (("INSERT", add), ("DELETE", remove), ("UPDATE", remove + add))
            if self.chance(0.8)
        ]

    def create_boxes(self) -> list[str]:
        return [f"CREATE VIRTUAL TABLE {self.name('r')} USING rtree(id, low, high)"]

    def alter(self) -> list[str]:
        table = self.table()
        added = self.column(self.name("c"), table.name, table.columns, strict="STRICT" in table.sql)
        change = self.one(
            *[f"ADD COLUMN {added}"] * 3,
            f"RENAME TO {self.name('t')}",
            f"RENAME COLUMN {self.one(*table.columns)} TO {self.name('c')}",
            f"DROP COLUMN {table.columns[-1]}",
        )
        return [f"ALTER TABLE {table.name} {change}"]

    def drop(self) -> list[str]:
        kind, name, _, _ = self.one(*self.catalog.objects or [("table", "t0", "", "")])
        return [f"DROP {kind.upper()} {self.maybe(0.3, 'IF EXISTS ')}{name}"]

    def rebuild(self) -> list[str]:
        """The procedure of https://sqlite.org/lang_altertable.html#otheralter."""
        table, new = self.table(), self.name("t")
        definition = table.sql[table.sql.find("(") :]
        if not table.sql or (self.chance(0.4) and len(table.columns) > 1):
            definition = self.definition(table.name, table.columns)
        # Views and triggers that name the table would be invalid while it is gone.
        dependent = [
            (kind, name, sql)
            for kind, name, owner, sql in self.catalog.objects
            if kind in ("view", "trigger") or (kind == "index" and owner == table.name)
        ]
        columns = ", ".join(table.columns)
        return [
            f"CREATE TABLE {new} {definition}",
            f"INSERT INTO {new} ({columns}) SELECT {columns} FROM {table.name}"
            + self.maybe(0.2, self.where(table)),
            *(f"DROP {kind.upper()} IF EXISTS {name}" for kind, name, _ in dependent),
            f"DROP TABLE {table.name}",
            f"ALTER TABLE {new} RENAME TO {table.name}",
            *(sql for _, _, sql in dependent),
        ]

    def create(self) -> list[str]:
        return self.weighted(
            {
                self.create_table: 2,
                self.create_index: 3,
                self.create_trigger: 4,
                self.create_view: 2,
                self.create_search: 2,
                self.create_boxes: 0.4,
            }
        )

    def change_schema(self) -> list[str]:
        return self.weighted({self.create: 5, self.alter: 3, self.drop: 2})

    # --- rows -------------------------------------------------------------------------------------

    def conflict(self) -> str:
        return self.maybe(self.conflicts, f" OR {self.one(*CONFLICTS)}")

    def returning(self, table: Table) -> str:
        return self.maybe(0.2, f" RETURNING {self.one('*', self.value(table.columns))}")

    def insert_values(self, table: Table, outer: tuple[str, ...] = ()) -> str:
        first, *others = table.columns
        columns = [first] * self.chance(0.45) + [each for each in others if self.chance(0.75)]
        columns = columns or [table.columns[-1]]
        if "WITHOUT ROWID" in table.sql and first not in columns:
            columns.append(first)
        rows = ", ".join(
            f"({', '.join(self.key() if each == first else self.value(outer) for each in columns)})"
            for _ in range(self.one(1, 1, 2, 3))
        )
        return f"INSERT{self.conflict()} INTO {table.name} ({', '.join(columns)}) VALUES {rows}"

    def insert(self) -> Statement:
        table = self.table(or_view=0.1)
        sql = self.insert_values(table)
        if self.chance(0.2):
            column = table.columns[-1]
            value = self.value((column, f"excluded.{column}"))
            target = self.maybe(0.5, f" ({table.columns[0]})")
            sql += (
                f" ON CONFLICT{target} DO {self.one('NOTHING', f'UPDATE SET {column} = {value}')}"
            )
        return Statement(sql + self.returning(table))

    def insert_otherwise(self) -> Statement:
        table, source = self.table(), self.table(or_view=0.2)
        into = f"INSERT{self.conflict()} INTO {table.name}"
        column = self.one(*table.columns)
        values: list[Any] = [1, 2, 3, 5, 8, 2.5, None, self.text(), b"\0", "a\0b", -(2**63)]
        return self.one(
            Statement(f"{into} DEFAULT VALUES{self.returning(table)}"),
            Statement(f"{into} ({column}) VALUES (?)", (self.one(*values),)),
            Statement(f"{into} ({column}) VALUES (date(?))", (self.one(*values),)),
            Statement(
                f"{into} ({column}) VALUES (?)",
                tuple((each,) for each in self.rng.sample(values, 3)),
                "many",
            ),
            Statement(
                f"{into} ({column}) SELECT {self.value(source.columns)} FROM {source.name}"
                f"{self.where(source)} LIMIT 4"
            ),
            Statement(
                "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 6)"
                f" {into} ({column}) SELECT {self.value(('i',))} FROM n"
            ),
        )

    def update_of(self, table: Table, outer: tuple[str, ...] = ()) -> str:
        column = self.one(*table.columns, *table.columns[1:] * 2)
        value = self.value(table.columns + outer)
        if column == table.columns[0]:
            value = self.one(self.key(), f"{column} + {self.one(1, 10)}")
        where = self.where(table, outer)
        return f"UPDATE{self.conflict()} {table.name} SET {column} = {value}{where}"

    def update(self) -> Statement:
        table = self.table(or_view=0.1)
        return Statement(self.update_of(table) + self.returning(table))

    def delete(self) -> Statement:
        table = self.table(or_view=0.1)
        where = self.one(self.where(table), f" WHERE {table.columns[0]} = {self.key()}")
        return Statement(f"DELETE FROM {table.name}{where}{self.returning(table)}")

    def write_virtual(self) -> Statement:
        if not self.catalog.searches + self.catalog.boxes:
            return self.insert()
        table = self.one(*self.catalog.searches, *self.catalog.boxes)
        name, column, text = table.name, table.columns[0], f"'{self.text()}'"
        if table in self.catalog.boxes:
            row = f"{self.one('NULL', self.key())}, {self.one(0, 1, 4)}, {self.value()}"
            return Statement(f"INSERT{self.conflict()} INTO {name} VALUES ({row})")
        order = self.one("rebuild", "optimize", "integrity-check", "delete-all")
        return Statement(
            self.one(
                *[f"INSERT INTO {name} ({column}) VALUES ({text}), ({self.value()})"] * 2,
                f"INSERT{self.conflict()} INTO {name} (rowid, {column})"
                f" VALUES ({self.key()}, {text})",
                f"UPDATE {name} SET {column} = {text} WHERE rowid = {self.key()}",
                f"DELETE FROM {name} WHERE rowid {self.one('=', '<')} {self.key()}",
                f"INSERT INTO {name} ({name}, rowid, {column})"
                f" VALUES ('delete', {self.key()}, {text})",
                f"INSERT INTO {name} ({name}) VALUES ('{order}')",
            )
        )

    def write(self) -> Statement:
        return self.weighted(
            {
                self.insert: 8,
                self.insert_otherwise: 3,
                self.update: 4,
                self.delete: 2.5,
                self.write_virtual: 3,
            }
        )

    def select(self) -> Statement:
        table, other = self.table(or_view=0.25), self.table()
        name, column = table.name, self.one(*table.columns)
        choices = [
            f"SELECT * FROM {name}",
            f"SELECT {self.value(table.columns)}, * FROM {name}{self.where(table)}",
            f"SELECT * FROM {name} ORDER BY {column} DESC, 1 LIMIT 3",
            f"SELECT {column}, count(*), total({table.columns[0]}) FROM {name} GROUP BY 1",
            f"SELECT {column}, rank() OVER (ORDER BY {column}) FROM {name}",
            (
                f"SELECT * FROM {name} x {self.one('', 'LEFT ')}JOIN {other.name} y"
                f" ON x.{column} = y.{self.one(*other.columns)} LIMIT 20"
            ),
            f"SELECT {self.value()}, {self.value()}",
            self.one(
                f"PRAGMA table_info({name})",
                f"PRAGMA foreign_key_check({other.name})",
                f"SELECT * FROM pragma_index_list('{name}')",
                f"SELECT name, sql FROM sqlite_master WHERE {OWN_OBJECTS} ORDER BY name",
                "SELECT * FROM sqlite_sequence",
                "SELECT datetime(' now'), date('now ')",
                "SELECT key, value FROM json_each('[1, \"a\"]')",
            ),
        ]
        for search in self.catalog.searches[-2:]:
            word = self.one(*WORDS, "b*", "ant OR cat", '"ant', "NOT")
            rank = self.maybe(0.5 * ("fts5" in search.sql), " ORDER BY rank")
            choices += [
                f"SELECT rowid, * FROM {search.name} WHERE {search.name} MATCH '{word}'{rank}"
            ]
        choices += [f"SELECT * FROM {each.name} WHERE high > 2" for each in self.catalog.boxes]
        return Statement(self.one(*choices))

    def stored_time(self) -> list[Statement]:
        """Statements that try to store the current time in an index or a generated column."""
        name, time = self.name("n"), self.one(*NOW, *["date(a)"] * 8)
        table = f"CREATE TABLE {name} (a)"
        index = f"CREATE INDEX {self.name('i')} ON {name}"
        rows = [f"INSERT INTO {name} (a) VALUES ('{each}')" for each in ("2020-01-01", "now")]
        statements = self.one(
            [f"CREATE TABLE {name} (a, b AS ({time}) {self.one('STORED', 'VIRTUAL')})", *rows],
            [table, f"{index} ({time})", *rows],
            [table, f"{index} (a) WHERE a <= {time}", *rows],
            [table, *rows, f"{index} ({time})"],
        )
        statements += [f"UPDATE {name} SET a = 'NOW'", f"DELETE FROM {name} WHERE rowid = 1"]
        return [*map(Statement, statements)]

    def maintain(self) -> Statement:
        name = self.table().name
        return Statement(
            self.one(
                *("ANALYZE", f"ANALYZE {name}", "REINDEX", f"REINDEX {name}"),
                "DELETE FROM sqlite_sequence",
                f"UPDATE sqlite_sequence SET seq = {self.key()}",
            )
        )

    def savepoint(self) -> Statement:
        verb = self.one("SAVEPOINT", "SAVEPOINT", "RELEASE", "ROLLBACK TO")
        return Statement(f"{verb} {self.one('p', 'q')}")

    def counters(self) -> Statement:
        return Statement(COUNTERS)

    def failing(self) -> Statement:
        return Statement(self.one(*FAILING))

    def of_the_connection(self) -> Statement:
        return Statement(self.one(*OF_THE_CONNECTION, *(f"SELECT {each}" for each in UNREPEATABLE)))

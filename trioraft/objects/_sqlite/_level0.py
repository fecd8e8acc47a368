"""FEATURE LEVEL 0: the rules of releases that announce no level. Do not correct anything here.

Old logs replay under these rules, and old replicas may apply the same entries at the same time. So
commands must have the effects that they had then, including the wrong ones: triggers are recursive,
a migration runs with foreign keys on, and a column default may be random. The only change is that
errors which used to stop a replica are results, as at any level.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterator, Sequence
from typing import Any, ClassVar, Final

from ._clock import ZONES_DIFFER, Clock
from ._connection import Connection, Options
from ._guard import DIFFER, READING_PRAGMAS, TEMPORARY, Guard
from ._schema import Table, split

PRAGMAS: Final = ("recursive_triggers = ON",)

_FUNCTIONS: Final = frozenset(
    {"random", "randomblob", "total_changes", "load_extension", "sqlite_version"}
    | {"sqlite_source_id", "sqlite_compileoption_get", "sqlite_compileoption_used"}
)

_DEFERRED: Final = re.compile(r"\binitially\s+deferred\b", re.IGNORECASE)


def statements(script: str) -> list[str]:
    """Split a script. A last statement without a semicolon is lost if it ends in a comment."""
    return split(script + ";")[0]


def migrate(db: Connection, script: str) -> None:
    for statement in statements(script):
        db.execute(statement)


def _is(argument: object, *words: str) -> bool:
    return isinstance(argument, str) and argument.strip().lower() in words


class OldClock(Clock):
    """Replaces 'now' in any position. ``schema[1]`` uses it at all levels, because it has none."""

    undefined: ClassVar = frozenset[str]()

    def substitute(self, name: str, arguments: Sequence[Any]) -> list[Any]:
        if len(arguments) == (name == "strftime"):
            arguments = (*arguments, "now")
        values = [self.text() if _is(one, "now") else one for one in arguments]
        if any(_is(one, "localtime", "utc") for one in values):
            self._deny(ZONES_DIFFER)
        # Any 'now' that is still left here used to read the host's clock.
        return super().substitute(name, values)


class OldGuard(Guard):
    clock_class: ClassVar = OldClock
    allows_analyze: ClassVar = False
    _has_new_table = False

    def restrict(self, options: Options) -> None:
        pass

    def reconfigure(self, method: str) -> None:
        pass

    def before_blob(self, table: str, schema: str) -> None:
        pass

    def add_reason(self, error: BaseException) -> None:
        """The reason is added to the command's result instead."""

    def before(self, sql: str) -> None:
        self.follow(sql)
        self.statement = ""

    def triggers(self, table: Table) -> Iterator[tuple[str, str]]:
        return iter(())

    def forget(self) -> None:
        self.db.run("REPLACE INTO temp.trioraft_forget (rowid) VALUES (0)")  # changes() is 1

    def begin(self, now: float) -> None:
        self._has_new_table = False
        super().begin(now)

    def find_fault(self) -> Exception | None:
        if self._has_new_table:
            for name, sql in self.db.run("SELECT name, sql FROM sqlite_master").fetchall():
                if _DEFERRED.search(sql or ""):
                    text = f"{name} has a constraint that is INITIALLY DEFERRED: use IMMEDIATE"
                    return sqlite3.IntegrityError(text)
        return super().find_fault()

    def judge(self, action: int, first: str, second: str, schema: str | None) -> str | None:
        if action in (sqlite3.SQLITE_CREATE_TABLE, sqlite3.SQLITE_ALTER_TABLE):
            self._has_new_table = True
        denied = TEMPORARY.get(action)
        if action == sqlite3.SQLITE_FUNCTION and second.lower() in _FUNCTIONS:
            denied = f"{second}()"
        elif action == sqlite3.SQLITE_PRAGMA and (
            first.lower() not in READING_PRAGMAS | {"page_size", "data_version"}
        ):
            denied = f"PRAGMA {first}"
        elif action == sqlite3.SQLITE_TRANSACTION:
            return f"{first}: it is a transaction already"
        elif (
            (action == sqlite3.SQLITE_SAVEPOINT and second == "trioraft")
            or first.startswith("trioraft_")
            or second.startswith("trioraft_")
        ):
            denied = first
        return None if denied is None else f"{denied}: {DIFFER}"

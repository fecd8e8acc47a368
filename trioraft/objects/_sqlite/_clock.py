"""SQLite's time functions, with the time of the command and without the host's time zone."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any, ClassVar, Final, NoReturn

from ._connection import Connection, Rules
from ._schema import PREFIX, Table, enclosed_after, key_of, literal, matches, quote, trigger

FUNCTIONS: Final = frozenset(
    {"date", "time", "datetime", "julianday", "strftime", "unixepoch", "timediff"}
)

ZONES_DIFFER: Final = "'localtime' or 'utc': zones differ"

_NOW_IS_STORED: Final = (
    "'now' in an index or a generated column: their values must not change. Store the time in an"
    " ordinary column"
)

_SUBSEC: Final = {"subsec", "subsecond"} if sqlite3.sqlite_version_info >= (3, 42) else set()


class Clock:
    """Replaces the time functions of one connection."""

    undefined: ClassVar = frozenset(
        name
        for name, since in (("unixepoch", (3, 38)), ("timediff", (3, 43)))
        if sqlite3.sqlite_version_info < since
    )

    def __init__(self, db: Connection, rules: Rules, deny: Callable[[str], NoReturn]) -> None:
        self.now = 0.0
        """In seconds since 1970."""
        self.was_read = False
        self._rules, self._deny = rules, deny
        self._plain = sqlite3.connect(":memory:", check_same_thread=False, factory=Connection)
        define = partial(sqlite3.Connection.create_function, db)
        for name, start, end in (
            ("current_date", 0, 10),
            ("current_time", 11, 19),
            ("current_timestamp", 0, 19),
        ):
            define(name, 0, lambda start=start, end=end: self.text()[start:end])
        # They must count as deterministic, or no index could use them. So SQLite cannot reject
        # 'now' in an index, and `triggers` does that.
        for name in FUNCTIONS - self.undefined:
            define(name, -1, partial(self._call, name), deterministic=True)
        define(f"{PREFIX}_timeless", -1, self._check_timeless)

    def text(self) -> str:
        if self._rules.statement == "REINDEX":  # or CREATE INDEX
            self._deny(_NOW_IS_STORED)
        self.was_read = True
        moment = datetime.fromtimestamp(self.now, UTC)
        return moment.replace(tzinfo=None).isoformat(" ", "milliseconds")

    def _call(self, name: str, *arguments: Any) -> Any:
        values = self.substitute(name, arguments)
        places = ", ".join("?" * len(values))
        return self._plain.value(f"SELECT {name}({places})", values)

    def substitute(self, name: str, arguments: Sequence[Any]) -> list[Any]:
        """Return arguments with which SQLite's own function reads neither clock nor time zone."""
        values, places = _time_values(name, arguments)
        if any(_word(value) in {"localtime", "utc"} for value in values[places.stop :]):
            self._deny(ZONES_DIFFER)
        for place in places:
            if _is_now(word := _word(values[place])):
                values[place] = self.text()
                if word in _SUBSEC and name != "timediff":
                    values.insert(place + 1, word)
        return values

    def _check_timeless(self, name: str, *arguments: Any) -> None:
        values, places = _time_values(name, arguments)
        if any(_is_now(_word(values[place])) for place in places):
            self._deny(_NOW_IS_STORED)


def _time_values(name: str, arguments: Sequence[Any]) -> tuple[list[Any], range]:
    """Return the arguments with an omitted time filled in, and the positions of the times."""
    first = int(name == "strftime")
    values = [*arguments, "now"] if len(arguments) == first else [*arguments]
    return values, range(first, min(len(values), first + 1 + (name == "timediff")))


def _word(value: object) -> str:
    """Return a value as the time functions read it: a blob is text, and text ends at a NUL."""
    if isinstance(value, bytes):
        value = value[:16].decode("latin-1")
    return value.partition("\0")[0].lower() if isinstance(value, str) else ""


def _is_now(word: str) -> bool:
    return word == "now" or word in _SUBSEC


def stored_calls(table: Table) -> list[tuple[str, str]]:
    """Return name and arguments of the time functions in indexes and generated columns."""
    calls = list[tuple[str, str]]()
    for sql in table.expressions:
        if sql.startswith("CREATE "):
            sql = sql[sql.index("(") :]  # a table may be named `date`
        calls += enclosed_after(sql, FUNCTIONS)
    return calls


def triggers(table: Table) -> Iterator[tuple[str, str]]:
    """Yield triggers that reject a row for which an index or generated column reads the clock."""
    checks = ", ".join(
        f"{PREFIX}_timeless({', '.join(filter(None, [literal(name), arguments]))})"
        for name, arguments in stored_calls(table)
    )
    if checks and (key := key_of(table)):
        body = f"SELECT {checks} FROM main.{quote(table.name)} WHERE {matches(key, 'NEW')}"  # noqa: S608
        for event in ("AFTER INSERT", "AFTER UPDATE"):
            yield trigger("time", event, table, f"BEGIN {body}; END")

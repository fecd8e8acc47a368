"""The statements that a replica may reject although plain SQLite runs them.

Each entry is a rule of ``docs/sqlite.md``. A rejection is accepted only if its message names the
rule's subject, and the oracle finds that the rule applies to this statement. So a replica that
rejects too much fails the test, too.
"""

from __future__ import annotations

import contextlib
import functools
import re
import sqlite3
from collections.abc import Callable

import attrs

from .program import Outcome, Statement

_UNREPEATABLE = "random|randomblob|total_changes|sqlite_(version|source_id|compileoption_get)"
_TIME = "current_(date|time|timestamp)|date|time|datetime|julianday|strftime|unixepoch|timediff"
_NEAR_THE_LARGEST_ROWID = 2**63 - 100


class Evidence:
    """What the oracle knows of a statement that it has not run."""

    def __init__(self, db: sqlite3.Connection, statement: Statement) -> None:
        self.db, self.statement = db, statement
        self.sql = re.sub(r"^(--.*\n|/\*.*?\*/ )", "", statement.sql)

    @functools.cached_property
    def code(self) -> str:
        """The statement's bytecode, which includes its triggers, views, defaults and checks."""
        return self._explain()

    def _explain(self) -> str:
        if self.begins("PRAGMA"):  # it takes effect when it is compiled
            return ""
        parameters = self.statement.parameters
        if self.statement.how == "many":
            parameters = parameters[0]
        try:
            rows = self.db.execute(f"EXPLAIN {self.sql}", parameters).fetchall()
        except sqlite3.Error:
            return ""
        return "\n".join(f"{row[1]} {row[5]}" for row in rows)

    def begins(self, pattern: str) -> bool:
        return re.match(pattern, self.sql, re.IGNORECASE) is not None

    def has(self, pattern: str) -> bool:
        return re.search(pattern, self.code, re.IGNORECASE | re.MULTILINE) is not None

    def calls(self, functions: str) -> bool:
        return self.has(rf"^(Function|PureFunc) ({functions})\(")

    def names(self, functions: str) -> bool:
        """Unlike `calls`, this sees calls that are optimized away or that precede an error."""
        named = list[str]()

        def note(action: int, _: object, name: str | None, *__: object) -> int:
            named.extend([name or ""] * (action == sqlite3.SQLITE_FUNCTION))
            return sqlite3.SQLITE_OK

        self.db.set_authorizer(note)
        self._explain()
        self.db.set_authorizer(None)
        return any(re.fullmatch(functions, name, re.IGNORECASE) for name in named)

    def adds_column_with(self, pattern: str) -> bool:
        """SQLite checks a new column in a nested statement, which the bytecode does not show."""
        return self.begins(rf"ALTER TABLE \w+ ADD .*{pattern}")

    def converts_time_zones(self) -> bool:
        return self.adds_column_with("'(localtime|utc)'") or (
            self.calls(_TIME) and self.has("^String8? (localtime|utc)$")
        )

    def may_draw_a_rowid(self) -> bool:
        if not self.has("^(NewRowid|VUpdate) "):
            return False
        numbers = [int(each) for each in re.findall(r"^Int64 (\d+)$", self.code, re.MULTILINE)]
        for (name,) in self.db.execute("SELECT name FROM sqlite_master").fetchall():
            with contextlib.suppress(sqlite3.Error):  # not a table with rowids
                numbers += [self.db.execute(f"SELECT max(rowid) FROM {name}").fetchone()[0] or 0]
        return max(numbers, default=0) > _NEAR_THE_LARGEST_ROWID

    def has_no_fixed_result(self) -> bool:
        """Whether two runs of a query may differ. Unlike a command, it may use all functions."""
        return self.calls(f"{_UNREPEATABLE}|{_TIME}")


@attrs.frozen
class Rule:
    name: str
    message: str
    """A pattern in the message of the rejection."""
    applies: Callable[[Evidence], bool]
    is_certain: bool = True
    """Whether the statement must fail if the rule applies. If False, that depends on the rows."""


RULES = (
    Rule(
        "function whose result differs",
        _UNREPEATABLE,
        lambda it: (
            it.calls(_UNREPEATABLE)
            or it.names(_UNREPEATABLE)
            or it.adds_column_with(rf"\b({_UNREPEATABLE})\(")
        ),
        is_certain=False,
    ),
    Rule("time zone", "localtime|utc", Evidence.converts_time_zones, is_certain=False),
    Rule("random rowid", "rowid", Evidence.may_draw_a_rowid, is_certain=False),
    Rule(
        "transaction control",
        "BEGIN|COMMIT|ROLLBACK|VACUUM",
        lambda it: it.begins("(BEGIN|COMMIT|END|ROLLBACK|VACUUM)$"),
    ),
    Rule("oversized result", "result of more", lambda it: it.begins(r"SELECT zeroblob\(\d{9}")),
    Rule("ATTACH", "ATTACH", lambda it: it.begins("ATTACH ")),
    Rule("temporary object", "temp", lambda it: it.begins(r"CREATE (TEMP |[A-Z ]+ temp\.)")),
    Rule("PRAGMA of the connection", "PRAGMA", lambda it: it.begins(r"PRAGMA \w+ = O(N|FF)$")),
    Rule("name of the library", "trioraft", lambda it: it.begins(r"[A-Z ]+ trioraft\w*$")),
)


def find_rule(evidence: Evidence, rejection: Outcome) -> Rule | None:
    """Return the rule that allows a rejection."""
    subject = rejection.text.partition("may not")[2]
    for rule in RULES:
        if re.search(rule.message, subject, re.IGNORECASE) and rule.applies(evidence):
            return rule
    return None


def find_broken_rule(evidence: Evidence) -> Rule | None:
    """Return the rule by which a replica should have rejected a statement that it ran."""
    # A SELECT of a single call evaluates it for certain.
    is_one_call = evidence.begins(r"SELECT \w+\([^()]*\)$")
    for rule in RULES:
        if (rule.is_certain or is_one_call) and rule.applies(evidence):
            return rule
    return None

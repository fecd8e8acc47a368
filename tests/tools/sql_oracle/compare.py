"""Replays on the oracle what the replicas did, in the order of their log, and compares."""

from __future__ import annotations

import contextlib
import re
import sqlite3
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any

from . import plain
from .program import COUNTERS, Body, Outcome, Program, Statement, read_contents, set_up
from .record import Call, Contents, Record
from .rejections import Evidence, find_broken_rule, find_rule

Counts = defaultdict[str, Counter[str]]
"""Counters by heading and kind."""

_NOW_IN_AN_INDEX = "non-deterministic use of"
_ORPHAN = Outcome("IntegrityError", "FOREIGN KEY constraint failed")
_LOCKED = Outcome("OperationalError", "database table is locked")
_OF_THE_PROCEDURE = re.compile("PRAGMA foreign_keys |BEGIN$|COMMIT$")
"""Statements that wrap a migration. The oracle runs them whether or not the script has them."""


class Difference(BaseException):
    """Not an `Exception`, so that `Body` does not mistake it for a statement's error."""

    def __init__(self, kind: str, where: object, **sides: object) -> None:
        lines = [f"{kind}: {where}", *(f"  {side}: {what}" for side, what in sides.items())]
        super().__init__("\n".join(lines))
        self.kind, self.where, self.sides = kind, where, sides

    @property
    def may_come_from_triggers(self) -> bool:
        """Whether docs/sqlite.md lists it among the effects of the guard's triggers."""
        if self.kind != "a result differs":
            return False
        sql, outcomes = self.where.sql, self.sides.values()
        return ("INSERT" in sql and _ORPHAN in outcomes) or (
            "DROP TABLE" in sql and self.sides["oracle"] == _LOCKED
        )


def compare(program: Program, record: Record, path: Path, counts: Counts) -> Difference | None:
    """Return the first difference, and add to `counts` what the program has exercised."""
    oracle = Oracle(path, counts)
    counts["events"] += record.counts
    try:
        oracle.script(Call("schema", program.schema.method, outcome=record.schema))
        for item in record.history:
            if isinstance(item, Contents):
                oracle.contents(item)
            elif item.kind == "migration":
                oracle.script(item)
            else:
                oracle.method(item)
    except Difference as difference:
        if record.failure is None:
            return difference
    return record.failure and Difference(*record.failure)


class Oracle:
    def __init__(self, path: Path, counts: Counts) -> None:
        self.path, self.counts = path, counts

    def contents(self, contents: Contents) -> None:
        with plain.connect(self.path) as db:
            set_up(db)
            expected = read_contents(db)
        for node, found in contents.by_node.items():
            self.counts["events"]["contents compared"] += 1
            for part in sorted(expected | found):
                if found.get(part) != expected.get(part):
                    raise Difference(
                        "contents differ",
                        f"{part} on node {node}",
                        replica=found.get(part),
                        oracle=expected.get(part),
                    )

    # --- schema[1] and migrations -----------------------------------------------------------------

    def script(self, call: Call) -> None:
        """Follow https://sqlite.org/lang_altertable.html#otheralter."""
        found = call.outcome
        self.counts["calls"][f"{call.kind}{', failed' * bool(found.error)}"] += 1
        with plain.connect(self.path, call.time, "foreign_keys = OFF") as db:
            set_up(db)
            db.execute("BEGIN")
            where: object = "the end of the script"
            try:
                for where in call.method:
                    if _OF_THE_PROCEDURE.match(where.sql):
                        continue
                    self.count(where)
                    if found.is_rejection and (rule := find_rule(Evidence(db, where), found)):
                        self.counts["rejections"][rule.name] += 1
                        return
                    _match_early_checks(db, found)
                    db.execute(where.sql).fetchall()
                if call.kind == "migration" and db.execute("PRAGMA foreign_key_check").fetchall():
                    raise sqlite3.IntegrityError(_ORPHAN.text)
            except sqlite3.Error as error:
                self.count_error(error)
                if found.error and (str(error) in found.text or _is_now_in_an_index(error, found)):
                    return
                raise Difference(
                    f"{call.kind} differs", where, replica=found, oracle=Outcome.of(error)
                ) from None
            if found.error:
                raise Difference(f"{call.kind} differs", where, replica=found, oracle="no error")
            db.execute("COMMIT")

    # --- commands and queries ---------------------------------------------------------------------

    def method(self, call: Call) -> None:
        if not call.runs:
            raise Difference("a call did not run", call.method[0], caller=call.outcome)
        first_node, first = call.runs[0]
        for node, outcomes in call.runs:
            for statement, one, other in zip(call.method, first, outcomes, strict=False):
                if one != other:
                    sides = {f"node {first_node}": one, f"node {node}, later": other}
                    raise Difference("replicas differ", statement, **sides)
        try:
            expected, found = self.transaction(call, first), call.outcome
        except Difference as difference:
            if not difference.may_come_from_triggers:
                raise
            self.counts["events"]["commands repeated with an empty trigger on each table"] += 1
            again = Oracle(self.path, Counts(Counter))
            expected, found = again.transaction(call, first, has_triggers=True), call.outcome
        if expected == _ORPHAN and _ORPHAN in first and not found.error:
            # SQLite's shortcut for a single-row INSERT keeps counting a deferred violation after
            # an immediate one has failed the statement, so COMMIT fails without cause. The
            # library's triggers prevent that shortcut.
            self.counts["events"]["commits repeated without the failed statements"] += 1
            expected = Oracle(self.path, Counts(Counter)).transaction(call, first, skip=_ORPHAN)
        self.counts["calls"][f"{call.kind}{', failed' * bool(found.error)}"] += 1
        self.counts["events"]["commands that shared a batch"] += call.shared_a_batch
        if expected is None:
            is_equal = bool(found.error)
        elif expected.error:
            # The library may add advice to a message.
            is_equal = found.error == expected.error and found.text.startswith(expected.text)
        else:
            is_equal = found == expected
        if not is_equal:
            raise Difference(
                "the caller's result differs",
                call.method[-1],
                replica=found,
                oracle=expected or "any error, because the transaction was rolled back",
            )

    def transaction(
        self,
        call: Call,
        found: list[Outcome],
        skip: Outcome | None = None,
        *,
        has_triggers: bool = False,
    ) -> Outcome | None:
        """Run a method and return its outcome, or None if it continued after a rollback."""
        with plain.connect(self.path, call.time, "foreign_keys = ON") as db:
            set_up(db)
            if has_triggers:
                _add_empty_triggers(db)
            db.execute("BEGIN")
            return self.finish(_Follower(self, db, call, found, skip), call)

    def finish(self, body: Body, call: Call) -> Outcome | None:
        db = body.db
        try:
            with contextlib.closing(body):
                result = body.run(call.method)
            if not db.in_transaction:
                self.counts["rejections"]["method that returns after a rollback"] += 1
                return None
        except (sqlite3.Error, LookupError) as error:
            return Outcome.of(error)
        try:
            # A query has nothing to commit, and COMMIT would repeat a corruption error.
            db.execute("ROLLBACK" if call.kind == "query" else "COMMIT")
        except sqlite3.Error as error:
            self.counts["errors"][f"{error.sqlite_errorname} at COMMIT"] += 1
            return Outcome.of(error)
        return Outcome("", repr(result))

    def count(self, statement: Statement) -> None:
        pattern = r"\b(CREATE (UNIQUE |VIRTUAL )?|DROP |ALTER )?[A-Z]{3,}\b"
        kind = re.search(pattern, statement.sql)
        self.counts["statements"][kind[0] if kind else "other"] += 1

    def count_error(self, error: Exception) -> None:
        self.counts["errors"][getattr(error, "sqlite_errorname", type(error).__name__)] += 1


class _Follower(Body):
    """Runs a method on the oracle, and skips the statements that were correctly rejected."""

    def __init__(
        self, oracle: Oracle, db: Any, call: Call, found: list[Outcome], skip: Outcome | None
    ) -> None:
        super().__init__(db)
        self.skip = skip
        self.oracle, self.is_query, self.found = oracle, call.kind == "query", found

    def attempt(self, statement: Statement) -> str:
        found, evidence = self.found[len(self.outcomes)], Evidence(self.db, statement)
        rejections = self.oracle.counts["rejections"]
        self.oracle.count(statement)
        if found == self.skip and statement.how == "all":
            return _adopt(found)
        if not self.db.in_transaction and statement.how != "raise":
            if statement.sql not in ("", COUNTERS) and not found.error:
                raise Difference("not rejected after a rollback", statement, replica=found)
            rejections["statement after a rollback"] += 1
            return _adopt(found)
        if self.is_query:
            if not found.is_rejection and evidence.has_no_fixed_result():
                self.oracle.counts["events"]["reads of time or chance, not compared"] += 1
                return _adopt(found)
        elif found.is_rejection:
            if rule := find_rule(evidence, found):
                rejections[rule.name] += 1
                return _adopt(found)
        elif not found.error and (rule := find_broken_rule(evidence)):
            raise Difference("not rejected", statement, rule=rule.name, replica=found)
        _match_early_checks(self.db, found)
        try:
            expected = Outcome("", super().attempt(statement))
        except (sqlite3.Error, LookupError) as error:
            self.oracle.count_error(error)
            if "ALTER" in statement.sql:
                # A failed DROP COLUMN leaves the column out of SQLite's cached schema until a
                # statement checks the schema's version. The library's guard always runs one.
                self.db.execute("SELECT count(*) FROM sqlite_master").fetchall()
            expected = found if _is_now_in_an_index(error, found) else Outcome.of(error)
        if expected != found:
            kind = "rejected without a rule" if found.is_rejection else "a result differs"
            raise Difference(kind, statement, replica=found, oracle=expected)
        return _adopt(found)


def _adopt(outcome: Outcome) -> str:
    """Reproduce a replica's outcome: return its result or raise its error."""
    if outcome.error:
        raise getattr(sqlite3, outcome.error, LookupError)(outcome.text)
    return outcome.text


def _match_early_checks(db: sqlite3.Connection, found: Outcome) -> None:
    """Give the oracle an empty trigger, if a replica reports an error that a trigger can bring out.

    The library's guard adds BEFORE INSERT triggers. With one, SQLite checks the types of a STRICT
    table before its other constraints, and notices an invalid foreign key that names the table.
    Either error ends the transaction, so the trigger affects nothing else.
    """
    pattern = r'(?:cannot store \w+ value in \w+ column |key mismatch - "\w+" referencing ")(\w+)'
    if table := re.search(pattern, found.text):
        with contextlib.suppress(sqlite3.OperationalError):  # it exists, or the table does not yet
            db.execute(f"CREATE TEMP TRIGGER early BEFORE INSERT ON {table[1]} BEGIN SELECT 1; END")


def _add_empty_triggers(db: sqlite3.Connection) -> None:
    """Add triggers that change nothing but, like the guard's, call a function that might fail."""
    for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
        if re.fullmatch(r"t\d+|f\d+_(content|docsize)", name):
            body = "BEGIN SELECT abs(1); END"
            db.execute(f"CREATE TEMP TRIGGER empty_{name} BEFORE INSERT ON {name} {body}")


def _is_now_in_an_index(error: Exception, found: Outcome) -> bool:
    """Both reject the current time in an index or a generated column, in different words."""
    return _NOW_IN_AN_INDEX in str(error) and found.is_rejection and "'now'" in found.text

"""Generates a program from a seed.

The generator runs its output on a scratch database, so that later statements mostly name tables and
columns that exist.
"""

from __future__ import annotations

import contextlib
import random
import re
import sqlite3
from pathlib import Path

from . import plain
from .program import (
    NODES,
    Body,
    Commands,
    Event,
    Method,
    Migration,
    Program,
    Query,
    Statement,
    Step,
    set_up,
)
from .statements import Catalog, Writer

SEEDS_PER_OUTLINE = 20
"""This many consecutive seeds give programs with the same outline: the same kinds of steps on the
same nodes. Such programs can share a cluster.
"""

_NOT_TRIED = re.compile(r"random|922337203685477580[67]|temp\b|^PRAGMA|^ATTACH", re.IGNORECASE)
"""On the scratch database, these would make the program depend on more than its seed."""


class Generator:
    def __init__(self, seed: int, db: sqlite3.Connection) -> None:
        self.seed, self.db = seed, db
        self.write = Writer(random.Random(seed))
        self.outline = Writer(random.Random(f"outline {seed // SEEDS_PER_OUTLINE}"))

    def program(self) -> Program:
        write = self.write
        parts = [write.create_table] * write.one(1, 2, 3) + [write.create] * write.one(0, 2, 4)
        parts += [lambda: [write.insert().sql]] * write.one(0, 3, 6)
        # A failing schema ends the whole program, so only a few schemas may fail.
        schema = self.script(parts, may_fail=write.chance(0.04))
        steps: list[Step] = [Commands(tuple(self.filling() for _ in range(4)), self.node())]
        for _ in range(self.outline.rng.randrange(8, 18)):
            steps += self.outline.weighted(
                {self.commands: 12, self.query: 3, self.migration: 1, self.event: 2, self.lag: 0.7}
            )
        return Program(self.seed, schema, tuple(steps))

    def attempt(self, method: Method) -> bool:
        """Run a method on the scratch database, and return whether it succeeded."""
        db, body = self.db, Body(self.db)
        db.execute("BEGIN")
        try:
            body.run(tuple(each for each in method if not _NOT_TRIED.search(each.sql)))
            body.close()
            db.commit()
        except (sqlite3.Error, LookupError):
            body.close()
            db.rollback()
            return False
        finally:
            self.write.catalog = Catalog.read(db)
        return True

    # --- scripts ----------------------------------------------------------------------------------

    def script(self, parts: list, *, may_fail: bool) -> Migration:
        write, statements = self.write, list[str]()
        self.db.execute("PRAGMA foreign_keys = OFF")
        before = self.db.serialize() if write.catalog.objects else None
        is_valid = True
        for part in parts:
            for _ in range(5):
                written = part()
                state = self.db.serialize() if write.catalog.objects else None
                fits = not any(map(_NOT_TRIED.search, written))
                fits = (
                    fits and self.attempt(tuple(map(Statement, written))) and self.has_no_orphans()
                )
                if fits or may_fail:
                    statements += written
                    is_valid &= fits
                    break
                self.go_back(state)
        if not is_valid:
            self.go_back(before)
        self.db.execute("PRAGMA foreign_keys = ON")
        comments = ("-- it's a comment; really\n", "/* ; */ ")
        statements = [write.maybe(0.1, write.one(*comments)) + each for each in statements]
        return Migration(
            tuple(statements), write.one(";", ";\n", "", " -- done", "; -- done", " /* x")
        )

    def has_no_orphans(self) -> bool:
        with contextlib.suppress(sqlite3.Error):
            return not self.db.execute("PRAGMA foreign_key_check").fetchall()
        return False

    def go_back(self, state: bytes | None) -> None:
        if state is not None:
            with contextlib.closing(sqlite3.connect(":memory:")) as copy:
                copy.deserialize(state)
                copy.backup(self.db)
            self.write.catalog = Catalog.read(self.db)

    def migration(self) -> list[Step]:
        write = self.write
        parts = (write.rebuild, write.rebuild, write.alter, write.change_schema)
        parts += (lambda: [write.one(write.insert, write.update, write.delete)().sql],)
        chosen = [write.one(*parts) for _ in range(write.one(1, 1, 2, 3))]
        script = self.script(chosen, may_fail=write.chance(0.3))
        if write.chance(0.4):
            whole = ("BEGIN", *script.statements, "COMMIT")
            whole = ("PRAGMA foreign_keys = OFF", *whole, "PRAGMA foreign_keys = ON")
            script = Migration(whole, script.ending)
        return [script]

    # --- methods ----------------------------------------------------------------------------------

    def filling(self) -> Method:
        method = tuple(self.write.insert()._replace(catch=True) for _ in range(3))
        self.attempt(method)
        return method

    def method(self) -> Method:
        write = self.write
        catches = write.one(0, 0.5, 1, 1)
        choices = {
            lambda: [write.write()]: 20,
            lambda: [write.select()]: 4,
            lambda: [*map(Statement, write.change_schema())]: 2,
            lambda: [write.write(), write.counters()]: 1,
            self.with_savepoint: 1.5,
            write.stored_time: 0.3,
            self.with_open_cursor: 1.5,
            lambda: [write.savepoint()]: 0.5,
            lambda: [write.maintain()]: 0.7,
            lambda: [write.failing()]: 0.7,
            lambda: [write.of_the_connection()]: 0.5,
            lambda: [Statement("", how="raise")]: 0.4,
        }
        statements = [
            each for _ in range(write.one(1, 1, 2, 4)) for each in write.weighted(choices)
        ]
        # The oracle cannot leave out one row of an `executemany`, as `Oracle.method` may need to.
        method = tuple(
            each._replace(catch=each.how != "many" and write.chance(catches)) for each in statements
        )
        self.attempt(method)
        return method

    def inner(self) -> list[Statement]:
        write = self.write
        return write.weighted(
            {
                lambda: [write.write(), write.write()]: 4,
                lambda: [*map(Statement, write.change_schema())]: 1,
                lambda: [*map(Statement, write.drop())]: 1,
                lambda: [write.savepoint()]: 1,
            }
        )

    def with_savepoint(self) -> list[Statement]:
        ends = self.write.one(["RELEASE p"], ["ROLLBACK TO p"], ["ROLLBACK TO p", "RELEASE p"], [])
        return [Statement("SAVEPOINT p"), *self.inner(), *map(Statement, ends)]

    def with_open_cursor(self) -> list[Statement]:
        write = self.write
        returning = Statement(f"{write.insert_values(write.table())} RETURNING *")
        opening = write.one(
            write.select(), Statement(f"SELECT * FROM {write.table().name}"), returning
        )
        rest = [Statement("", how="next")] * write.chance(0.6)
        return [opening._replace(how="one"), *self.inner(), *rest]

    # --- steps ------------------------------------------------------------------------------------

    def node(self) -> int:
        return self.outline.one(*NODES)

    def commands(self) -> list[Step]:
        methods = tuple(self.method() for _ in range(self.write.one(1, 1, 2, 4, 6)))
        return [Commands(methods, self.node())]

    def query(self) -> list[Step]:
        write = self.write
        method = tuple(
            write.select()._replace(how=write.one("all", "all", "one"), catch=write.chance(0.5))
            for _ in range(write.one(1, 3))
        )
        return [Query(method, self.node())]

    def event(self) -> list[Step]:
        kind = self.outline.one(
            "snapshot", "snapshot", "restart", "restart", "restart all", "lead", "vacuum"
        )
        return [Event(kind, self.node())]  # type: ignore[arg-type]  # they are kinds

    def lag(self) -> list[Step]:
        """A node misses some commands, then catches up in one batch or from a snapshot."""
        node = self.node()
        missed = self.commands() + self.commands()
        end = Event("catch up", node) if self.outline.chance(0.6) else Event("start", node)
        return [Event("stop", node), *missed, end]


def generate(seed: int, scratch: Path) -> Program:
    with plain.connect(scratch) as db:
        set_up(db)
        return Generator(seed, db).program()

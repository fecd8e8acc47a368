"""Database classes, and replicas of them whose log a test applies by hand."""

from __future__ import annotations

import contextlib
import sqlite3
import subprocess
from collections import deque
from pathlib import Path
from typing import Any, ClassVar

from tests.support.manager.cluster import Cluster
from trioraft import ApplyContext
from trioraft.objects import ReplicatedDatabase, check_replicated, command, query
from trioraft.replicated._methods import Call
from trioraft.replicated._results import open_answer
from trioraft.wire import decode_value, encode_value

ORDERS = "CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT UNIQUE, amount INT NOT NULL)"

KEPT = deque[sqlite3.Cursor](maxlen=20)
"""Cursors leaked by method bodies, as when a log record retains an exception."""


class Orders(ReplicatedDatabase):
    schema: ClassVar = {1: ORDERS}

    @command
    def add(self, customer: str, amount: int | None) -> int | None:
        self.db.execute("INSERT INTO orders (customer, amount) VALUES (?, 0)", (customer,))
        added = self.db.execute(
            "UPDATE orders SET amount = ? WHERE customer = ?", (amount, customer)
        )
        return added.rowcount

    @command
    def run(self, *statements: str) -> Any:
        rows = None
        for statement in statements:
            rows = self.db.execute(statement).fetchall()
        return rows

    @command
    def leave(self, statement: str) -> Any:
        """Leak a cursor, which would keep its transaction open, and raise."""
        rows = self.db.execute(statement)
        KEPT.append(rows)
        raise LookupError(rows.fetchone())

    @command
    def suppress(self, statement: str) -> str:
        try:
            self.db.execute(statement)
        except sqlite3.Error:
            return "suppressed"
        return "done"

    @query
    def ask(self, statement: str) -> Any:
        rows = self.db.execute(statement)
        first = rows.fetchmany(1)
        KEPT.append(self.db.execute("SELECT * FROM orders"))
        KEPT[-1].fetchone()
        return first + rows.fetchall()


class Replica:
    """Feeds a state machine the entries after its stored index, as a group would."""

    def __init__(self, directory: Path, kind: type[Orders] = Orders) -> None:
        self.directory, self.kind = directory, kind
        self.begin()

    def begin(self) -> None:
        self.machine = self.kind(self.directory)
        check_replicated(7, self.machine)
        self.applied = self.machine.stored_index()

    def apply(self, call: Call) -> bytes:
        self.applied += 1
        payload = self.machine.codec.encode(call)  # type: ignore[union-attr]  # it has one
        context = ApplyContext(7, self.applied, 1, 1, 1_700_000_000.0 + self.applied)
        return self.machine.apply(self.machine.codec.decode(payload), context)  # type: ignore[union-attr]  # as above

    def store(self, *sessions: bytes, replace: bool = False) -> None:
        self.machine.store_state(self.applied, sessions, replace=replace)

    def do(self, name: str, *arguments: Any) -> Any:
        """Apply one command, and return its result or raise its error."""
        method = self.kind._trioraft_methods[name]
        answer = self.apply(Call(name, 1, method.body.pack(arguments, {})))
        self.store()
        return open_answer(answer, (), name, 7)

    def ask(self, statement: str) -> Any:
        answer, shown = self.machine.query_stored(["ask", {"statement": statement}])
        assert shown <= self.applied
        return open_answer(answer, (), "ask", 7)

    def rows(self) -> list[Any]:
        return self.ask("SELECT id, customer, amount FROM orders ORDER BY id")  # type: ignore[no-any-return]  # it is a list

    def digest(self) -> Any:
        digest: Any = self.machine.digest()
        return digest()

    def records(self) -> list[Any]:
        return [decode_value(encode_value(record)) for record in self.machine.snapshot()]

    def restore(self, records: list[Any], index: int) -> None:
        self.machine.restore(iter(records))
        self.applied = index
        self.store(replace=True)


def photograph(directory: Path, to: Path) -> Path:
    """Copy the files as a killed process would leave them. This uses a subprocess, because closing
    the files in this process would release SQLite's locks.
    """
    subprocess.run(["cp", "-r", directory, to], check=True)
    return to


class Shop(Orders):
    schema: ClassVar = {1: "CREATE TABLE orders (id INTEGER PRIMARY KEY, customer, amount)"}

    @command
    def each(self, *statements: str) -> list[str]:
        """Run statements, and continue after errors."""
        errors = []
        for statement in statements:
            try:
                self.db.execute(statement).fetchall()
            except sqlite3.Error as error:
                errors.append(str(error))
        return errors

    @command
    def during(self, outer: str, *inner: str) -> None:
        for _ in self.db.execute(outer):
            for statement in inner:
                self.db.execute(statement)

    @command
    def script_after(self, failing: str, script: str) -> None:
        with contextlib.suppress(sqlite3.Error):
            self.db.execute(failing)
        self.db.cursor().executescript(script)

    @command
    def use(self, code: str) -> Any:
        return eval(code, {"db": self.db, "sqlite3": sqlite3})

    @query
    def look(self, code: str) -> Any:
        return eval(code, {"db": self.db})


def shop(*scripts: str, **keywords: Any) -> Any:
    schema = dict(enumerate((Shop.schema[1] + ";" + scripts[0], *scripts[1:]), 1))
    return type("Shop", (Shop,), {"schema": schema}, **keywords)


def start(directory: Path, *scripts: str, level: int = 1, **keywords: Any) -> Replica:
    replica = Replica(directory, shop(*scripts or [""], **keywords))
    replica.machine._trioraft.state.level = level
    return replica


def look(replica: Replica, code: str) -> Any:
    return open_answer(replica.machine.query_stored(["look", {"code": code}])[0], (), "look", 7)


async def kill(cluster: Cluster, node_id: int) -> None:
    await cluster.crash(node_id)
    done = cluster.nodes[node_id].done
    assert done is not None
    await done.wait()

"""Transfers between the rows of a `ReplicatedDatabase`, replayed afterwards on plain `sqlite3`.

The table of transfers gives their order. Each result has a *version*: how many of them it saw.
"""

from __future__ import annotations

import random
import sqlite3
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import closing
from typing import Any, Final, NamedTuple

import attrs

from tests.tools.models.world import require
from trioraft.objects import ReplicatedDatabase, command, query

from .clients import Attempt, Backup, Client, as_of, now

NAME: Final = "books"
OPENING_BALANCES: Final = (100, 100, 100, 100)
# No constraint on `number`, so that a command that is applied twice shows.
SCHEMA: Final = f"""
    CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER CHECK (balance >= 0));
    INSERT INTO accounts VALUES {", ".join(map(str, enumerate(OPENING_BALANCES)))};
    CREATE TABLE transfers (
        id INTEGER PRIMARY KEY,
        number INTEGER,
        source INTEGER REFERENCES accounts,
        target INTEGER REFERENCES accounts,
        amount INTEGER
    );
    CREATE TRIGGER credit AFTER INSERT ON transfers BEGIN
        UPDATE accounts SET balance = balance + new.amount WHERE id = new.target;
    END;
"""

State = tuple[int, tuple[int, ...]]
"""The version, and the balances."""


class Transfer(NamedTuple):
    number: int
    source: int
    target: int
    amount: int


class OverdrawnError(Exception):
    """The argument is the version. Half of the transfer has been written, and must be undone."""


def read_state(db: sqlite3.Connection) -> State:
    (version,) = db.execute("SELECT coalesce(max(id), 0) FROM transfers").fetchone()
    return version, tuple(row[0] for row in db.execute("SELECT balance FROM accounts ORDER BY id"))


def run_transfer(db: sqlite3.Connection, transfer: Transfer) -> State:
    """Return the version before the transfer, and the balances after it."""
    version, _ = read_state(db)
    db.execute("INSERT INTO transfers VALUES (NULL, ?, ?, ?, ?)", transfer)
    debit = "UPDATE accounts SET balance = balance - ? WHERE id = ?"
    try:
        db.execute(debit, (transfer.amount, transfer.source))
    except sqlite3.IntegrityError:
        raise OverdrawnError(version) from None
    return version, read_state(db)[1]


class Books(ReplicatedDatabase):
    schema = {1: SCHEMA}  # noqa: RUF012  # as documented
    declared_errors = (OverdrawnError,)

    @command
    def transfer(self, transfer: Transfer) -> State:
        return run_transfer(self.db, transfer)

    @query(level="follower")  # so that all replicas are compared with the model
    def audit(self) -> State:
        return read_state(self.db)

    @query
    def dump(self) -> tuple[list[Transfer], State]:
        rows = self.db.execute("SELECT number, source, target, amount FROM transfers ORDER BY id")
        return [Transfer(*row) for row in rows], read_state(self.db)


@attrs.define
class Request(Attempt):
    """A transfer, or an audit for None. The result is a `State`, without balances if overdrawn."""

    transfer: Transfer | None

    @property
    def has_written(self) -> bool:
        return self.outcome == "done" and self.transfer is not None and bool(self.result[1])


class Database:
    def __init__(self) -> None:
        self.groups = {NAME: Books}
        self.actions = (self._request,)
        self._history: list[Request] = []

    async def _request(self, client: Client, rng: random.Random) -> None:
        books, accounts = client.open(NAME, Books), rng.sample(range(len(OPENING_BALANCES)), 2)
        transfer = Transfer(now(), *accounts, rng.randint(1, 60)) if rng.random() < 0.7 else None
        self._history.append(request := Request(transfer))

        async def send() -> Any:
            try:
                return await (books.audit() if transfer is None else books.transfer(transfer))
            except OverdrawnError as error:
                return error.args[0], ()

        await client.call(request, rng, send)

    async def check(self, client: Client, backup: Backup | None) -> Counter[str]:
        return check_books(as_of(self._history, backup), *await client.open(NAME, Books).dump())


def check_books(history: Sequence[Request], rows: Sequence[Transfer], final: State) -> Counter[str]:
    """Check a history against the final table of transfers and the final state."""
    written = Counter(rows)
    for request in history:
        if request.transfer is not None:
            allowed = (0, 1) if request.outcome == "unknown" else (int(request.has_written),)
            count = written.pop(request.transfer, 0)
            require(count in allowed, "exactly once", f"{request} has {count} rows")
    require(not written, "exactly once", f"nobody made {[*written]}")
    require(sum(final[1]) == sum(OPENING_BALANCES), "constant total", final)
    done = [request for request in history if request.outcome == "done"]
    _replay(done, rows, final)
    _check_real_time(done)
    overdrawn = sum(not request.result[1] for request in done)
    return Counter({"database results": len(done), "database commands undone": overdrawn})


def _replay(done: Sequence[Request], rows: Sequence[Transfer], final: State) -> None:
    by_version = defaultdict[int, list[Request]](list)
    for request in done:
        by_version[request.result[0]].append(request)
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(SCHEMA)
        for version, row in enumerate((*rows, None)):
            for request in by_version.pop(version, ()):
                expected = (
                    read_state(db) if request.transfer is None else _try(db, request.transfer)
                )
                db.rollback()
                is_right = request.result == expected
                is_right &= not request.has_written or request.transfer == row
                require(
                    is_right, "results", f"{request}, but sqlite3 gives {expected} before {row}"
                )
            if row is not None:
                require(_try(db, row)[1], "results", f"{row} overdraws its account")
                db.commit()
        require(not by_version, "results", f"versions that do not exist: {by_version}")
        require(read_state(db) == final, "results", f"{final}, but sqlite3 has {read_state(db)}")


def _try(db: sqlite3.Connection, transfer: Transfer) -> State:
    try:
        return run_transfer(db, transfer)
    except OverdrawnError as error:
        return error.args[0], ()


def _check_real_time(done: Sequence[Request]) -> None:
    """A call must see all that any call had seen or written before it began."""
    events = [(event, each) for each in done for event in (each.began, each.ended)]
    known = 0
    for event, request in sorted(events, key=lambda pair: pair[0]):
        if event == request.began:
            require(request.result[0] >= known, "linearizability", f"{request} follows {known}")
        else:
            known = max(known, request.result[0] + request.has_written)

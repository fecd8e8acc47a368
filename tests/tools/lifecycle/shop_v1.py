"""The application that the cluster starts with. `shop_v2` is its next release."""

from __future__ import annotations

from dataclasses import dataclass
from decimal import Decimal

from trioraft import Replicated, command, query
from trioraft.objects import ReplicatedDatabase, Semaphore


@dataclass(frozen=True)
class Payment:
    key: str
    amount: Decimal


class Till(Replicated):
    payments: list[Payment]

    def __init__(self) -> None:
        self.payments = []

    @command
    def pay(self, payment: Payment) -> int:
        self.payments.append(payment)
        return len(self.payments)

    @query
    def paid(self) -> list[Payment]:
        return self.payments


class Orders(ReplicatedDatabase):
    # No constraint on `key`, so that a command that is applied twice shows.
    schema = {1: "CREATE TABLE orders (id INTEGER PRIMARY KEY, key TEXT NOT NULL)"}  # noqa: RUF012  # as documented

    @command
    def add(self, key: str) -> int | None:
        return self.db.execute("INSERT INTO orders (key) VALUES (?)", (key,)).lastrowid

    @query
    def rows(self) -> list[tuple[str, int]]:
        return self.db.execute("SELECT key, id FROM orders").fetchall()


class Seats(Semaphore):
    def __init__(self) -> None:
        super().__init__(3)


OBJECTS = (Till, Orders, Seats)

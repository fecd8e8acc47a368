"""The next release of `shop_v1`. It migrates the state, and keeps serving old clients."""

from __future__ import annotations

from decimal import Decimal

from trioraft import Replicated, command, migration, query

from . import shop_v1
from .shop_v1 import Payment, Seats


class Till(Replicated):
    payments: list[Payment]

    def __init__(self) -> None:
        self.payments = []

    @migration(version=2)
    def _to_cents(self) -> None:
        self.cents = [(each.key, int(each.amount * 100)) for each in self.payments]
        del self.payments

    @command
    def pay(self, payment: Payment) -> int:
        if self.version_in_use == 1:
            self.payments.append(payment)
            return len(self.payments)
        self.cents.append((payment.key, int(payment.amount * 100)))
        return len(self.cents)

    @query
    def paid(self) -> list[Payment]:
        if self.version_in_use == 1:
            return self.payments
        return [Payment(key, Decimal(cents) / 100) for key, cents in self.cents]

    @query(version=2)
    def total_cents(self) -> int:
        return sum(cents for _, cents in self.cents)


class Orders(shop_v1.Orders):
    schema = shop_v1.Orders.schema | {2: "ALTER TABLE orders ADD COLUMN cents INTEGER DEFAULT 5"}

    @query(version=2)
    def total_cents(self) -> int:
        return self.db.execute("SELECT coalesce(sum(cents), 0) FROM orders").fetchone()[0]


OBJECTS = (Till, Orders, Seats)

"""A node whose accounts use timers, messages and typed values, for any release from d51722c2 on.

    payments.py NODE_ID DIRECTORY ADDRESS...

It takes the requests of accounts.py, and those of `Program` below.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import sys
from decimal import Decimal
from typing import Any
from uuid import UUID

import accounts
import trio
from orders import retry

import trioraft as tr


@dataclasses.dataclass(frozen=True)
class Payment:
    number: int
    amount: Decimal
    payer: UUID
    due: dt.date


FIRST = Payment(1, Decimal("2.50"), UUID(int=7), dt.date(2024, 2, 29))


class Account(accounts.Account):
    payments: list[Payment]

    def __init__(self) -> None:
        super().__init__()
        self.payments = []

    @tr.command
    def receive(self, payment: Payment) -> None:
        self.payments.append(payment)

    @tr.command
    def pay(self, payment: Payment) -> None:
        """Send a payment to the second account, and set a timer for the next."""
        self.payments.append(payment)
        self.context.send(2, Account.receive, payment)
        following = dataclasses.replace(payment, number=payment.number + 1)
        self.context.set_timer("next", 0.2, Account.pay, following)

    @tr.command
    def stop_paying(self) -> None:
        self.context.cancel_timer("next")

    @tr.query
    def show(self) -> list[Payment]:
        return self.payments


class Program(accounts.Program):
    async def begin(self) -> None:
        await self.first.pay(FIRST)

    async def end(self) -> None:
        await self.first.stop_paying()

    async def snapshot(self) -> None:
        for group in self.host.groups.values():
            await group.snapshot()

    async def lead(self) -> None:
        for group in self.host.groups.values():
            while await group.wait_leader() != self.host.node_id:
                await retry(group.transfer_leadership, self.host.node_id)

    async def balances(self) -> list[int]:
        return [await self.first.get(), await self.second.get()]

    async def numbers(self) -> list[list[int]]:
        """Return the numbers of the payments that were sent, and of those that were received."""
        found: list[Any] = [await self.first.show(), await self.second.show()]
        for payment in (*found[0], *found[1]):
            assert repr(dataclasses.replace(payment, number=1)) == repr(FIRST), payment
        return [[payment.number for payment in payments] for payments in found]


if __name__ == "__main__":
    addresses = dict(enumerate(sys.argv[3:], 1))
    trio.run(accounts.main, int(sys.argv[1]), sys.argv[2], addresses, Account, Program)

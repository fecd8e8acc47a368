"""Classes that use timers, messages and transactions, for the tests of the testing tools."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

from trioraft import Replicated, command, query


class SoldOutError(Exception):
    pass


class Stock(Replicated):
    declared_errors = (SoldOutError,)

    def __init__(self) -> None:
        self.left = 3

    @command
    def take(self, count: int = 1) -> int:
        if count > self.left:
            raise SoldOutError
        self.left -= count
        return self.left

    @query
    def get(self) -> int:
        return self.left


class Shop(Replicated):
    def __init__(self) -> None:
        self.orders: dict[int, str] = {}

    @command
    def order(self, id: int) -> None:
        self.orders[id] = "open"
        self.context.set_timer(str(id), 900, Shop.close, id)
        self.context.send("stock", Stock.take).on_error(Shop.close, id)

    @command
    def close(self, id: int) -> None:
        failure = self.context.failure
        self.orders[id] = "expired" if failure is None else failure.class_name
        self.context.cancel_timer(str(id))


class Account(Replicated):
    def __init__(self) -> None:
        self.balance = 100

    @command
    def add(self, amount: int) -> int:
        self.balance += amount
        return self.balance

    @command
    def pay(self, to: int, amount: int) -> None:
        self.balance -= amount
        self.context.send(to, Account.add, amount)

    @command
    def pay_later(self, to: int, amount: int) -> None:
        self.context.call_later(1, Account.pay, to, amount)

    @command
    def echo(self, here: int, there: int) -> None:
        self.context.send(there, Account.echo, there, here)

    @query
    def get(self) -> int:
        return self.balance


class RandomMessage(Replicated):
    @command
    def order(self) -> None:
        self.context.send("stock", Stock.take, random.getrandbits(60))


class RandomTimer(Replicated):
    @command
    def wake(self) -> None:
        self.context.call_later(random.random(), RandomTimer.wake)


class RandomStock(Stock):
    @command
    def take(self, count: int = 1) -> int:
        self.left = random.getrandbits(60)
        return 0


class RandomHandler(Shop):
    @command
    def close(self, id: int) -> None:
        if self.context.failure is not None:
            self.orders[id] = str(random.random())


class RandomExpiry(Shop):
    @command
    def close(self, id: int) -> None:
        if self.context.failure is None:
            self.orders[id] = str(random.random())


class Appending(Replicated):
    """Its `load` only works on a fresh object."""

    def __init__(self) -> None:
        self.items: list[int] = []

    @command
    def add(self, item: int) -> None:
        self.items.append(item)

    def save(self) -> list[int]:
        return [*self.items]

    def load(self, records: Iterator[Any]) -> None:
        self.items.extend(records)

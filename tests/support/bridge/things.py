"""Objects that run in a bridge's Trio loop. `Things` has one method of each kind."""

from __future__ import annotations

import dataclasses
import enum
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from decimal import Decimal
from typing import Any

import pydantic
import trio

from trioraft import Replicated, command, query
from trioraft.objects import ReplicatedDatabase


class Lost(Exception):
    """The held resource was lost."""


class Things:
    name = "things"

    def __init__(self) -> None:
        self.log: list[Any] = []
        self.lose = trio.Event()

    @classmethod
    @asynccontextmanager
    async def opened(cls) -> AsyncIterator[Things]:
        things = cls()
        yield things
        things.log.append("closed")

    async def double(self, number: int) -> int:
        await trio.lowlevel.checkpoint()
        return 2 * number

    async def fail(self) -> None:
        raise Lost("in the loop")

    async def sleep(self) -> None:
        self.log.append("asleep")
        try:
            await trio.sleep_forever()
        finally:
            self.log.append("woken")

    def thread(self) -> int:
        return threading.get_ident()

    def name_of(self, kind: type) -> str:
        return kind.__name__

    def other(self) -> Things:
        return self

    def let_go(self) -> None:
        """Make `hold` lose its resource."""
        self.lose.set()

    @asynccontextmanager
    async def hold(self, *, is_told: bool = True) -> AsyncIterator[str]:
        """Hold a resource, and cancel the block if the resource is lost."""
        lost = False

        async def watch() -> None:
            nonlocal lost
            await self.lose.wait()
            lost = True
            scope.cancel()

        task, raised = trio.lowlevel.current_task(), None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            try:
                with trio.CancelScope() as scope:
                    self.log.append("held")
                    try:
                        yield "it"
                    except BaseException as error:
                        raised = error
                        self.log.append(type(error).__name__)
                        if isinstance(error, trio.Cancelled):
                            raise
            finally:
                self.log.append("left")
            assert trio.lowlevel.current_task() is task
            nursery.cancel_scope.cancel()
        if lost and is_told:
            raise Lost("while it was held")
        if raised is not None and not isinstance(raised, trio.Cancelled | LookupError):
            raise raised

    @asynccontextmanager
    async def stay(self) -> AsyncIterator[None]:
        """Block on exit until cancelled."""
        yield
        self.log.append("stays")
        try:
            await trio.sleep_forever()
        finally:
            self.log.append("ended")

    async def count(self, end: int) -> AsyncIterator[int]:
        try:
            for number in range(end):
                await trio.lowlevel.checkpoint()
                yield number
        finally:
            self.log.append("counted")

    def slow(self) -> Slow:
        return Slow()


class Slow:
    """An iterator that remains usable after a cancellation."""

    def __init__(self) -> None:
        self.number = 0
        self.next = trio.Event()

    def __aiter__(self) -> Slow:
        return self

    async def __anext__(self) -> int:
        await self.next.wait()
        self.next = trio.Event()
        self.number += 1
        return self.number

    def push(self) -> None:
        self.next.set()


class Notes(ReplicatedDatabase):
    schema = {1: "CREATE TABLE notes (text TEXT)"}  # noqa: RUF012  # a constant

    @command
    def add(self, text: str) -> int | None:
        return self.db.execute("INSERT INTO notes VALUES (?)", (text,)).lastrowid

    @query
    def count(self) -> Any:
        return self.db.execute("SELECT count(*) FROM notes").fetchone()[0]


class Mailing:
    async def send(self) -> None:
        """An application's own coroutine, which is no reason to proxy a value."""


class State(Mailing, enum.Enum):
    OPEN = "open"


class Customer(Mailing, pydantic.BaseModel):
    name: str


@dataclasses.dataclass(frozen=True)
class Order(Mailing):
    total: Decimal
    state: State
    customer: Customer


class Shop(Replicated):
    orders: list[Order]

    def __init__(self) -> None:
        self.orders = []

    @command
    def place(self, order: Order) -> Order:
        self.orders.append(order)
        return order

    @query
    def state(self) -> State:
        return self.orders[-1].state

    @query
    def customer(self) -> Customer:
        return self.orders[-1].customer

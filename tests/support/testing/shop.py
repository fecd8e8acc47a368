"""A class with typed values, for the tests of the testing tools."""

from __future__ import annotations

import enum
import random
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import NamedTuple, NotRequired, TypedDict
from uuid import UUID, uuid4

import attrs
import pydantic

from trioraft import Replicated, command, query, register_type

register_type(
    Fraction,
    tuple[int, int],
    encode=lambda value: (value.numerator, value.denominator),
    decode=lambda pair: Fraction(*pair),
)


class State(enum.Enum):
    OPEN = "open"
    PAID = "paid"


class Item(NamedTuple):
    name: str
    price: Decimal


class Delivery(TypedDict):
    day: date
    within: NotRequired[timedelta]


@attrs.frozen
class Customer:
    age: int = attrs.field(validator=attrs.validators.ge(0))
    id: UUID = attrs.Factory(uuid4)
    seen: datetime = attrs.field(init=False, factory=lambda: datetime.now(UTC))


class Coupon(pydantic.BaseModel):
    percent: int = pydantic.Field(gt=0, le=100)
    id: UUID = pydantic.Field(default_factory=uuid4)


@dataclass(frozen=True)
class Order:
    items: list[Item]
    state: State = State.OPEN
    tags: frozenset[str] = frozenset()
    share: Fraction | None = None
    by: Customer | Coupon | None = None
    delivery: Delivery | None = None
    parts: list[Order] = field(default_factory=list)
    id: UUID = field(default_factory=uuid4)
    placed: datetime = field(default_factory=datetime.now)
    token: UUID = field(init=False, default_factory=uuid4)

    def __post_init__(self) -> None:
        if any(item.price < 0 for item in self.items):
            raise ValueError("a price is negative")
        assert random.Random(len(self.items)).random() < 1  # seeded, so deterministic


class Shop(Replicated):
    orders: dict[UUID, Order]
    states: set[State]

    def __init__(self) -> None:
        self.orders = {}
        self.states = set()

    @command
    def place(self, order: Order) -> Order:
        self.orders[order.id] = order
        self.states.add(order.state)
        return order

    @command
    def cancel(self, key: UUID) -> Order | None:
        return self.orders.pop(key, None)

    @query
    def find(self, key: UUID) -> Order | None:
        return self.orders.get(key)

    @query(level="follower")
    def keys(self) -> set[UUID]:
        return set(self.orders)


def an_order(number: int = 1) -> Order:
    tags = frozenset(map(str, range(number, number + 9)))
    return Order([Item("tea", Decimal("1.10"))], tags=tags, by=Customer(30), id=UUID(int=number))

"""The classes of an application: stores of bytes and of typed records, and the README's shop."""

from __future__ import annotations

import enum
import inspect
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID, uuid4

import trioraft

_HAS_STRICT = "strict" in inspect.signature(trioraft.Replicated.__init_subclass__).parameters
_STRICT = {"strict": True} if _HAS_STRICT else {}


class Status(enum.Enum):
    OPEN = "open"
    PAID = "paid"


@dataclass
class Line:
    product: str
    quantity: int
    price: Decimal


@dataclass
class Order:
    id: UUID
    customer: str
    placed: datetime
    status: Status
    lines: list[Line]
    note: str | None = None


ORDER = Order(
    uuid4(),
    "Ada Lovelace",
    datetime.now(UTC),
    Status.OPEN,
    [Line(f"product {number}", number, Decimal("19.90")) for number in (1, 2, 3)],
)


class Store(trioraft.Replicated):
    values: dict[str, bytes]
    orders: dict[str, Order]

    def __init__(self) -> None:
        self.values, self.orders = {}, {}

    @trioraft.command
    def put(self, key: str, value: bytes) -> None:
        self.values[key] = value

    @trioraft.command
    def place(self, key: str, order: Order) -> None:
        self.orders[key] = order

    @trioraft.query
    def get(self, key: str) -> bytes | None:
        return self.values.get(key)

    @trioraft.query(level="lease")
    def get_by_lease(self, key: str) -> bytes | None:
        return self.values.get(key)


class StrictStore(Store, **_STRICT):
    """On a commit without strict groups, this and `Shop` are ordinary classes."""


@dataclass(frozen=True)
class ShopOrder:
    id: UUID
    total: Decimal


SHOP_ORDERS = [ShopOrder(uuid4(), Decimal("19.90")) for _ in range(4_000)]
"""The callers cycle through these, so that a faster system does not get a larger state."""


class Shop(trioraft.Replicated, **_STRICT):
    """The state and the command of the README's example."""

    orders: dict[UUID, ShopOrder]

    def __init__(self) -> None:
        self.orders = {}

    @trioraft.command
    def place(self, order: ShopOrder) -> None:
        self.orders[order.id] = order

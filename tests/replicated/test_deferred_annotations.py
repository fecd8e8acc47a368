"""From Python 3.14, an annotation may name a later class without quotes."""

import sys

import pytest

from tests.support import progress

PROGRAM = """
from dataclasses import dataclass
from decimal import Decimal
from typing import TYPE_CHECKING, ClassVar

import trioraft
from trioraft.replicated import Call, open_answer
from trioraft.replicated._by_name import prepare
from trioraft.replicated.values import pack
from trioraft.testing import LocalObject

if TYPE_CHECKING:
    from collections.abc import Sequence


class Shop(trioraft.Replicated):
    prices: ClassVar[dict[str, Order]] = {}
    orders: list[Order | int]

    def __init__(self, first: Sequence[int] = ()) -> None:
        self.orders = []

    @trioraft.command
    def place(self, order: int | Order, tags: Sequence[int] = ()) -> Order | int:
        self.orders.append(order)
        return order

    @trioraft.command
    def later(self, order: Order) -> None:
        self.context.call_later(1, Shop.place, order)

    def merge(self, other: Shop, tags: Sequence[int]) -> None: ...


class Transport(trioraft.MemoryTransport):
    def set_address(self, node: int, address: Sequence[str]) -> None: ...


@dataclass(frozen=True)
class Order:
    total: Decimal
    parent: Order | None = None


order = Order(Decimal(1), Order(Decimal(2)))
local = LocalObject(Shop())
assert local.call(local.object.place, order, [1]) == order
local.call(local.object.later, order)
twin = Shop()
twin.restore(iter(local.object.snapshot()))
assert twin.orders == [order]
request = {"method": "place", "args": pack([{"total": "1"}], ""), "kwargs": {}}
assert "arguments" in open_answer(prepare(twin, request), (), "", 0)
"""


@pytest.mark.processes
@pytest.mark.parametrize("is_native", [False, True])
def test_annotations_may_name_what_is_not_defined_yet(is_native, tmp_path):
    if is_native and sys.version_info < (3, 14):
        pytest.skip("needs Python 3.14")
    path = tmp_path / "shop.py"
    path.write_text(("" if is_native else "from __future__ import annotations") + PROGRAM)
    done = progress.run([sys.executable, path], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr

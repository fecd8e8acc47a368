"""Typed values from asyncio and from blocking code, on a member and through clients."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import pytest

import trioraft.blocking
from tests.support.real_node import node
from tests.support.testing.shop import Item, Order, Shop, an_order
from trioraft import WireError
from trioraft.objects import Map, Queue

pytestmark = pytest.mark.real

BAD = Order([Item("tea", Decimal(1)), Item("milk", 0.5)])
BAD_PATH = r"items\[1\].price"


@pytest.fixture
def manager(tmp_path: Any) -> Iterator[Any]:
    with trioraft.blocking.open_manager(**node(tmp_path)) as manager:
        for group_id, kind in enumerate((Shop, Map[Order], Queue[Order]), 1):
            manager.add_group(group_id, kind(), members={1})
        yield manager


def test_on_asyncio(manager: Any) -> None:
    async def main() -> None:
        order = an_order()
        async with (
            asyncio.timeout(30),
            trioraft.connect(manager.bound_addresses, cluster_id="test") as cluster,
        ):
            shop = cluster.open(1, Shop)
            assert await shop.place(order) == await shop.find(order.id) == order
            assert await shop.keys() == {order.id}
            with pytest.raises(WireError, match=BAD_PATH):
                await shop.place(BAD)

            orders = cluster.open(2, Map[Order])
            version = await orders.put("a", order)
            assert await orders.get("a") == order
            assert await orders.scan() == ([("a", order, version)], None)
            async for change in orders.watch(after=0):
                assert change.value == order
                break
            with pytest.raises(WireError, match=BAD_PATH):
                await orders.put("b", BAD)

            queue = cluster.open(3, Queue[Order])
            await queue.put(order)
            async with queue.work() as job:
                assert job.body == order

    asyncio.run(main())


@pytest.mark.parametrize("caller", ["client", "member"])
def test_in_blocking_code(manager: Any, caller: str) -> None:
    order = an_order()
    with trioraft.blocking.connect(manager.bound_addresses, cluster_id="test") as client:
        cluster = client if caller == "client" else manager
        shop = cluster.open(1, Shop)
        assert shop.place(order) == shop.find(order.id) == order
        with pytest.raises(WireError, match=BAD_PATH):
            shop.place(BAD)

        orders = cluster.open(2, Map[Order])
        orders.put("a", order)
        assert orders.get("a") == order
        for change in orders.watch(after=0):
            assert change.value == order
            break

        queue = cluster.open(3, Queue[Order])
        queue.put(order)
        with queue.work() as job:
            assert job.body == order

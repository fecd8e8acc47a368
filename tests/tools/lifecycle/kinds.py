"""How the load writes to each type of group, and how the checks read it back.

Every write has a unique key, and is made so that applying it twice would show.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from decimal import Decimal
from types import ModuleType
from typing import Any, Final, NamedTuple

from trioraft.objects import Counter, Election, Lock, Map, Queue, Set

from . import shop_v1
from .ledger import Write, require
from .shop_v1 import Payment

LEASE: Final = 3600.0
"""Longer than a run, so that nothing expires."""
PRICE: Final = Decimal("0.05")


class Kind(NamedTuple):
    class_in: Callable[[ModuleType], Any]
    """Returns the class in a release of the application."""
    write: Callable[[Any, str], Awaitable[Write]]
    read: Callable[[Any], Awaitable[list[Any]]]
    is_fenced: bool = False
    """Whether its tokens must not go back after a restore."""


async def write_counter(counter, key):
    value = await counter.add(1)
    return Write(value, value)


async def read_counter(counter):
    return [*range(1, await counter.get() + 1)]


async def write_map(prices, key):
    version = await prices.put_if(key, Payment(key, PRICE), 0)
    require(version is not None, f"{key} existed before its only write")
    return Write((key, version), version)


async def read_map(prices):
    rows = await scan_all(prices)
    require(all(value == Payment(key, PRICE) for key, value, _ in rows), "a value has changed")
    return [(key, version) for key, _, version in rows]


SHARDED: Final = "sharded"
SHARDED_GROUPS: Final = ("sharded/shards", "sharded/0-of-2", "sharded/1-of-2")


async def write_sharded(cluster, key):
    prices = await cluster.open_sharded_map(SHARDED, Map[Payment])
    return Write((key, await prices.put(key, Payment(key, PRICE))))


async def read_sharded(cluster):
    return await read_map(await cluster.open_sharded_map(SHARDED, Map[Payment]))


async def write_set(keys, key):
    require(await keys.add(key), f"{key} existed before its only write")
    return Write(key)


async def scan_all(collection):
    found, after = [], ""
    while after is not None:
        page, after = await collection.scan(after=after)
        found += page
    return found


async def write_queue(queue, key):
    """Add a job. Every third write of a worker, and so its first, also completes one."""
    await queue.put(key)
    if int(key.rpartition("/")[2]) % 3:
        return Write(key)
    job = await queue.take(LEASE)
    await queue.done(job.key)
    return Write(key, job.token, job.body)


async def read_queue(queue):
    """Lease all waiting jobs, because a queue has no other way to list them."""
    return [(await queue.take(LEASE)).body for _ in range((await queue.counts())["waiting"])]


def _hold(lock, name, owner=""):
    method = lock.lead if hasattr(lock, "lead") else lock.hold
    return method(name, ttl=LEASE, owner=owner)


async def write_lock(lock, key):
    async with _hold(lock, key.rpartition("/")[0], key) as grant:
        return Write(None, getattr(grant, "token", grant))


KEPT: Final = "kept"
"""The name that is held in each lock group throughout the run. Its holder is the group's data."""


def keep(lock):
    return _hold(lock, KEPT, KEPT)


async def read_lock(lock):
    return [*(await lock.holders(KEPT)).items()]


async def write_till(till, key):
    position = await till.pay(Payment(key, PRICE))
    return Write((key, position), position)


async def read_till(till):
    payments = await till.paid()
    require(all(each.amount == PRICE for each in payments), "an amount has changed")
    return [(each.key, position) for position, each in enumerate(payments, 1)]


async def write_orders(orders, key):
    row = await orders.add(key)
    return Write((key, row), row)


async def read_orders(orders):
    return [*map(tuple, await orders.rows())]


KINDS: Final = {
    "till": Kind(lambda shop: shop.Till, write_till, read_till),
    "map": Kind(lambda _: Map[Payment], write_map, read_map, is_fenced=True),
    "counter": Kind(lambda _: Counter, write_counter, read_counter),
    "set": Kind(lambda _: Set, write_set, scan_all),
    "queue": Kind(lambda _: Queue, write_queue, read_queue, is_fenced=True),
    "lock": Kind(lambda _: Lock, write_lock, read_lock, is_fenced=True),
    "semaphore": Kind(lambda shop: shop.Seats, write_lock, read_lock, is_fenced=True),
    "election": Kind(lambda _: Election, write_lock, read_lock, is_fenced=True),
    "database": Kind(lambda shop: shop.Orders, write_orders, read_orders),
    SHARDED: Kind(lambda _: Map[Payment], write_sharded, read_sharded),
}


def object_names(groups: int, *, is_real: bool) -> list[str]:
    """Return the names of objects, such as ``map-1``, that together have this many groups.

    The database and the sharded map exist once, and only on real nodes.
    """
    kinds = [kind for kind in KINDS if kind not in {"database", SHARDED}]
    names = ["database", SHARDED] * is_real
    count = groups - len(groups_of(names))
    return names + [f"{kinds[each % len(kinds)]}-{each}" for each in range(count)]


def groups_of(names: Iterable[str]) -> set[str]:
    return {group for name in names for group in (SHARDED_GROUPS if name == SHARDED else [name])}


def kind_of(name: str) -> Kind:
    return KINDS[name.partition("-")[0]]


async def create_object(cluster: Any, name: str) -> None:
    if name == SHARDED:
        await cluster.create_sharded_map(name, shards=2)
    else:
        await cluster.create_group(name, kind_of(name).class_in(shop_v1))


def open_object(cluster: Any, name: str, shop: ModuleType) -> Any:
    """Return what the functions of the object's `Kind` take."""
    return cluster if name == SHARDED else cluster.open(name, kind_of(name).class_in(shop))

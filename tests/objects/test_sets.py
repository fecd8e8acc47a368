"""`Counter` and `Set`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest
import trio
import trio.testing

from tests.support.objects.kit import Client, running_objects
from tests.support.replicated.kit import OneLog
from trioraft import ConfigError
from trioraft.objects import Counter, Set
from trioraft.testing import TimedCall, find_violation


async def test_a_counter_counts_within_64_bits() -> None:
    counter = Counter()
    OneLog(counter)
    assert (await counter.add(), await counter.add(-5), await counter.get()) == (1, -4, -4)
    assert (await counter.reset(), await counter.get()) == (-4, 0)
    await counter.add(2**63 - 1)
    for amount in (1, 0.5, True, "1"):
        with pytest.raises(ConfigError, match="cannot add"):
            await counter.add(amount)  # type: ignore[arg-type]  # on purpose
    assert await counter.get() == 2**63 - 1


async def test_a_set_holds_each_string_once() -> None:
    online = Set()
    OneLog(online)
    assert [await online.add(name) for name in ("bob", "ada", "bob")] == [True, True, False]
    assert (await online.scan(), await online.count()) == ((["ada", "bob"], None), 2)
    assert await online.scan("a") == (["ada"], None)
    assert (await online.contains("bob"), await online.discard("bob")) == (True, True)
    assert (await online.contains("bob"), await online.discard("bob")) == (False, False)
    for method in (online.add, online.discard, online.contains):
        with pytest.raises(ConfigError, match="a key is a text"):
            await method(5)  # type: ignore[arg-type]  # on purpose


def counter_model(value: int, call: TimedCall) -> Iterable[int]:
    match call.name, call.args:
        case "add", (amount,):
            return [value + amount] * call.fits(value + amount)
        case "reset", ():
            return [0] * call.fits(value)
    return [value] * call.fits(value)


def set_model(items: frozenset[str], call: TimedCall) -> Iterable[frozenset[str]]:
    (item,) = call.args
    match call.name:
        case "add":
            return [items | {item}] * call.fits(item not in items)
        case "discard":
            return [items - {item}] * call.fits(item in items)
    return [items] * call.fits(item in items)


async def count(client: Client) -> None:
    for _ in range(20):
        await trio.sleep(client.rng.expovariate(5))
        name, *args = client.rng.choice([("add", 1), ("add", 7), ("reset",), ("get",)])
        await client.call(name, *args)


async def collect(client: Client) -> None:
    for _ in range(20):
        await trio.sleep(client.rng.expovariate(5))
        await client.call(
            client.rng.choice(["add", "discard", "contains"]), client.rng.choice("ab")
        )


@pytest.mark.parametrize(
    ("kind", "use", "model", "initial"),
    [(Counter, count, counter_model, 0), (Set, collect, set_model, frozenset())],
)
async def test_under_faults(kind: Any, use: Any, model: Any, initial: Any) -> None:
    with trio.fail_after(1000):
        async with running_objects(kind, seed=1) as cluster:
            await cluster.run_clients(use)
            await cluster.check_replicas()
    assert find_violation(cluster.history, model, initial) is None

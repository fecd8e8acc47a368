"""Objects with large values, which record the thread that walks them."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from dataclasses import dataclass

import pytest
import trio

import trioraft
from tests.support.plugins.clocks import jump
from trioraft.group import driver_of, is_large, is_long

ROWS = [{"id": number, "tags": ["a"]} for number in range(6000)]

BODIES: list[tuple[str, bool]] = []
"""The bodies that have run, and whether each did so on the event loop."""


def is_on_loop():
    return threading.current_thread() is threading.main_thread()


@dataclass
class Item:
    count: int


class Stock(trioraft.Replicated):
    declared_errors = (KeyError,)
    items: dict[int, Item]

    def __init__(self):
        self.items, self.rows = {}, []

    @trioraft.command
    def fill(self, count: int):
        self.items = {number: Item(0) for number in range(count)}

    @trioraft.command
    def deliver(self, key: int):
        BODIES.append(("deliver", is_on_loop()))
        self.items[key].count += 1
        return self.items[key].count

    @trioraft.command
    def store(self, rows, error=None):
        BODIES.append(("store", is_on_loop()))
        self.rows = rows
        if error == "stop":
            raise StopIteration
        return self.context.index

    @trioraft.command
    def receive(self, items: list[Item]):
        return len(items)

    @trioraft.command
    def take(self):
        BODIES.append(("take", is_on_loop()))
        rows, self.rows = self.rows, []
        return rows

    @trioraft.command
    def forward(self, target: int):
        self.context.send(target, Stock.store, self.rows)

    @trioraft.command
    def crawl(self):
        jump(0.3)

    @trioraft.query
    def read(self):
        BODIES.append(("read", is_on_loop()))
        return self.rows

    @trioraft.query
    def count(self, rows):
        return len(rows)


class StrictStock(Stock, strict=True):
    pass


@contextmanager
def spying(*functions, gate=None):
    """Yield a dict: for each named function that got a large value, whether it ever did so on the
    event loop. In a thread, it then waits for `gate`.
    """
    seen = {}

    def spy(name, function):
        def call(*args, **kwargs):
            long = [each for each in args if type(each) is bytes and is_long(each)]
            if long or is_large(each for each in args if type(each) in (list, tuple, dict)):
                seen[name] = seen.get(name, False) or is_on_loop()
                if gate is not None and not is_on_loop():
                    gate.wait()
            return function(*args, **kwargs)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for module, name in functions:
            patch.setattr(module, name, spy(name, getattr(module, name)))
        try:
            yield seen
        finally:
            if gate is not None:
                gate.set()  # or a failed test would hang


def applier_of(world):
    return driver_of(world.replica(1)).applier


async def restart(world, machine):
    world.cluster.lazy = True
    await world.cluster.stop(1, crash=True)
    await world.cluster.start(1)
    await world.node_of(1).add_group(1, machine, members={1})


async def returns_to_loop(world, call):
    for _ in range(50):
        await call()
        await trio.sleep(0.1)
        if applier_of(world).walk is None:
            return True
    return False

"""Upgrades three nodes one by one while clients write to a database and a map."""

from __future__ import annotations

import json
import subprocess
import tempfile
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import attrs
import trio

import trioraft
from tests.compat.programs.orders import DATABASE, MAP, Orders
from tests.support import ROOT
from tests.support.compat.releases import command, environment
from tests.support.progress import fail_if_stalled
from trioraft._features import FEATURE_LEVEL
from trioraft.objects import Map

NODES = (1, 2, 3)
WRITERS = 4


@attrs.define
class Node:
    arguments: list[object]
    program: str = "orders"
    process: trio.Process = attrs.field(init=False)
    checkout: Path = attrs.field(init=False)

    async def start(self, checkout: Path) -> None:
        self.checkout = checkout
        self.process = await trio.lowlevel.open_process(
            command(self.program, *self.arguments),
            env=environment(checkout),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    async def stop(self, *, kill: bool = True) -> None:
        with trio.CancelScope(shield=True), fail_if_stalled():
            if kill:
                self.process.kill()
            await self.process.stdin.aclose()
            await self.process.wait()
            await self.process.stdout.aclose()

    async def report(self, request: str = "") -> Any:
        """Wait until the node has caught up, and return the state of its replicas."""
        line = b""
        with fail_if_stalled():
            await self.process.stdin.send_all(f"{request}\n".encode())
            while not line.endswith(b"\n"):
                data = await self.process.stdout.receive_some()
                assert data, f"node {self.arguments[0]} has exited"
                line += data
        report = json.loads(line)
        assert Path(report["code"]).resolve().is_relative_to(self.checkout.resolve())
        return report


@attrs.define
class Load:
    """Writers that record each acknowledged result. Any error of a call fails the run."""

    orders: Any
    prices: Any
    placed: dict[str, int] = attrs.Factory(dict)
    is_over: bool = False
    _progress: trio.Event = attrs.Factory(trio.Event)

    async def write(self, writer: int) -> None:
        number = 0
        while not self.is_over:
            name, number = f"{writer}-{number}", number + 1
            order = await self.orders.place(name, number % 7)
            await self.prices.put(name, order)
            self.placed[name] = order
            self._progress.set()

    async def advance(self, writes: int) -> None:
        target = len(self.placed) + writes
        with fail_if_stalled():
            while len(self.placed) < target:
                self._progress = trio.Event()
                await self._progress.wait()


async def upgrade_under_load(old: Path, level: int, writes: int) -> int:
    """Run the upgrade, and return the number of acknowledged orders.

    Args:
        old: the checkout of the release that the nodes start with.
        level: the feature level of that release.
        writes: how many orders are placed in each of the eight phases.
    """
    async with AsyncExitStack() as stack:
        base = stack.enter_context(tempfile.TemporaryDirectory(prefix="trioraft-"))
        addresses = [f"unix:{base}/{number}.socket" for number in NODES]
        nodes = [Node([number, f"{base}/{number}", *addresses]) for number in NODES]
        for node in nodes:
            await node.start(old)
            stack.push_async_callback(node.stop)
        await nodes[0].report()
        cluster = await stack.enter_async_context(trioraft.connect(addresses, cluster_id="upgrade"))
        load = Load(cluster.open(DATABASE, Orders), cluster.open(MAP, Map))

        async def reach_level(wanted: int) -> None:
            for node in nodes:
                while (await node.report())["levels"] != [wanted] * 2:
                    await load.advance(10)

        async with trio.open_nursery() as nursery:
            for writer in range(WRITERS):
                nursery.start_soon(load.write, writer)
            await load.advance(writes)
            await reach_level(level)
            for node in nodes:
                for each in nodes:
                    levels = (await each.report())["levels"]
                    assert levels == [level] * 2, f"levels {levels} while an old node is a member"
                # Node 1 catches up from an old leader, and later the old node 3 follows a new one.
                await node.stop(kill=node is nodes[1])
                await load.advance(writes)
                await node.start(ROOT)
                await node.report("lead")
                await load.advance(writes)
            await reach_level(FEATURE_LEVEL)
            await load.advance(writes)
            load.is_over = True
        check(load, [(await node.report("state"))["state"] for node in nodes])
        return len(load.placed)


def check(load: Load, states: list[Any]) -> None:
    assert all(state == states[0] for state in states), "the replicas differ"
    orders = states[0]["orders"]
    found = sorted((name, order) for order, name, *_ in orders)
    assert found == sorted(load.placed.items()), "orders were lost, or applied twice"
    assert dict(states[0]["customers"]) == Counter(customer for _, _, customer, _ in orders)
    prices = {key: value for key, value, _ in states[0]["map"]}
    assert prices == load.placed, "keys of the map were lost"

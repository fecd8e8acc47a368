"""A workload for `Map`, and its model: one store, and the list of its changes.

The list is read from a new watch at the end. The model accepts a write only if it makes exactly the
next changes of that list, so a linearizable history also proves the list right. All other watchers
are then compared with it.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import attrs
import trio

from trioraft import NotLeaderError
from trioraft.objects import Change, Map
from trioraft.testing import TimedCall, find_violation

from .world import Process, World, open_world, require

KEYS: Final = ("a/1", "a/2", "b/1", "b/2")
WAKE_SECONDS: Final = 2.0
"""How soon a watcher must see a change when there are no faults."""

State = tuple[int, frozenset[tuple[str, tuple[int, int]]]]
"""The map's version, and each key with its value and version."""


def step(changes: Sequence[Change[int]], state: State, call: TimedCall) -> list[State]:
    """Return the state after a call, or none if its result is impossible."""
    version, items = state[0], dict(state[1])
    writes: dict[str, int | None] = {}
    result: Any
    match call.name, *call.args:
        case ("version",):
            result = version
        case "find_many", keys:
            result = {key: items[key] for key in keys if key in items}
        case "get_many", keys:
            result = {key: items[key][0] for key in keys if key in items}
        case "put", key, value:
            writes, result = {key: value}, version + 1
        case "put_many", values:
            writes, result = values, version + len(values)
        case "delete", key:
            writes, result = {key: None} if key in items else {}, key in items
        case "increment", key, amount:
            result = items.get(key, (0, 0))[0] + amount
            writes = {key: result}
        case "replace", key, value:
            writes, result = ({key: value}, version + 1) if key in items else ({}, None)
        case "touch", key, _:
            result = key in items
        case "delete_prefix", prefix:  # so few keys take one command
            writes = {key: None for key in items if key.startswith(prefix)}
            result = len(writes)
        case "write_if", expected, values, deleted:
            result = None
            if all(items.get(key, (None, 0))[1] == at for key, at in expected.items()):
                writes = values | {key: None for key in deleted if key in items}
                result = version + len(writes)
        case _:
            raise AssertionError(call)
    made = changes[version : version + len(writes)]
    if not call.fits(result) or {change.key: change.value for change in made} != writes:
        return []
    for change in made:
        items.pop(change.key, None)
        if change.value is not None:
            items[change.key] = change.value, change.version
    return [(version + len(made), frozenset(items.items()))]


@attrs.define
class Watcher:
    """What outlives the process of a watcher."""

    prefix: str
    position: int = 0
    seen: list[Change[int]] = attrs.Factory(list)


class Workload:
    def __init__(self, world: World) -> None:
        self.world = world
        self.history: list[TimedCall] = []
        self._last_value = 0

    def _values(self, keys: Sequence[str]) -> dict[str, int]:
        self._last_value += len(keys)
        return {key: self._last_value - number for number, key in enumerate(keys)}

    async def call(self, client: int, target: Any, name: str, *args: Any) -> Any:
        is_query = name in {"version", "get_many", "find_many"}
        call = TimedCall(client, name, args, trio.current_time(), is_query=is_query)
        place = len(self.history)
        self.history.append(call)
        result = await getattr(target, name)(*args)
        self.history[place] = attrs.evolve(call, ended=trio.current_time(), result=result)
        return result

    async def use(self, process: Process) -> None:
        rng = process.rng
        while not self.world.is_calm:
            with trio.move_on_after(0.005 if rng.random() < 0.05 else math.inf):
                await self._act(partial(self.call, process.number, process.object), rng)
            await trio.sleep(rng.choice((0.0, 3 * rng.random())))

    async def _act(self, call: Callable[..., Any], rng: random.Random) -> None:
        keys = rng.sample(KEYS, rng.randint(2, 4))
        match rng.randrange(12):
            case 0:
                await call("put", keys[0], *self._values(keys[:1]).values())
            case 1:
                await call("delete", keys[0])
            case 2:
                await call("put_many", self._values(keys))
            case 3:
                await call("get_many", keys)
            case 4:
                await call("increment", keys[0], *self._values(keys[:1]).values())
            case 5:
                await call("replace", keys[0], *self._values(keys[:1]).values())
            case 6:
                await call("touch", keys[0], rng.choice((None, 1e6)))
            case 7:
                await call("delete_prefix", keys[0][:2])
            case _:
                found = await call("find_many", keys)
                expected = {key: found.get(key, (None, 0))[1] for key in keys}
                await trio.sleep(rng.choice((0.0, 0.3)))  # lets other writes intervene
                await call("write_if", expected, self._values(keys[:2]), keys[2:3])

    async def watch(self, watcher: Watcher, process: Process) -> None:
        while True:
            watch = process.object.watch(watcher.prefix, after=watcher.position)
            with (
                trio.move_on_after(process.rng.choice((1.0, 4.0, math.inf))) as scope,
                suppress(NotLeaderError),  # a member that is cut off
            ):
                if self.world.is_calm:
                    scope.deadline = math.inf
                async for change in watch:
                    watcher.seen.append(change)
                    watcher.position = watch.position
            watcher.position = watch.position
            self.world.totals["watches resumed"] += 1
            await trio.sleep(0.1)


async def run(seed: int, make: Callable[[], Any] | None = None) -> Counter[str]:
    async with open_world(make or Map, seed) as world:
        workload, store = Workload(world), world.cluster.object
        watchers = [Watcher(prefix) for prefix in ("", "a/", "b/2")]
        for watcher in watchers:
            world.nursery.start_soon(world.keep_running, partial(workload.watch, watcher), 0.4)
        with trio.CancelScope() as callers:
            async with trio.open_nursery() as nursery:
                for _ in range(4):
                    nursery.start_soon(world.keep_running, workload.use, 0.2)
                await world.inject_faults()
                callers.relative_deadline = 20
        require(not callers.cancelled_caught, "liveness", "a call has not returned")
        await trio.sleep(WAKE_SECONDS)
        await workload.call(-1, store, "put_many", dict.fromkeys(KEYS, 0))
        await trio.sleep(WAKE_SECONDS)
        seen = [[*watcher.seen] for watcher in watchers]
        version, watch = await workload.call(-1, store, "version"), store.watch(after=0)
        with trio.fail_after(10):
            changes = [await anext(watch) for _ in range(version)]
        versions = [change.version for change in changes]
        require(versions == [*range(1, version + 1)], "watches", f"versions {versions}")
        wrong = find_violation(workload.history, partial(step, changes), (0, frozenset()))
        require(wrong is None, "linearizability", "\n".join(map(str, (wrong or [])[-12:])))
        for watcher, found in zip(watchers, seen, strict=True):
            expected = [change for change in changes if change.key.startswith(watcher.prefix)]
            name = "wake-ups" if found == expected[: len(found)] else "watches"
            require(found == expected, name, f"{watcher.prefix!r}: {found}, not {expected}")
        world.totals.update(calls=len(workload.history), changes=version)
        for call in workload.history:
            world.totals["calls without a result"] += call.ended == math.inf
            world.totals["failed comparisons"] += call.name == "write_if" and call.result is None
    return world.totals

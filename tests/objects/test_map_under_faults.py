"""`Map` stays linearizable, and its watchers complete, while nodes fail."""

from __future__ import annotations

import os
from collections.abc import Iterable
from functools import partial
from typing import Any

import pytest
import trio
import trio.testing

from tests.support.client.kit import connect
from tests.support.objects.kit import Client, NodeKilledError, ObjectCluster, running_objects
from trioraft.objects import Change, Map
from trioraft.testing import TimedCall, find_violation

SEEDS = int(os.environ.get("OBJECT_SEEDS", "3"))
"""The number of seeds to run."""

KEYS = ("a", "ab", "b")

State = tuple[int, tuple[tuple[str, Any, int], ...]]
"""The version of the map, and its keys, values and versions."""


def model(state: State, call: TimedCall) -> Iterable[State]:
    """Return the state after a call, if its result is valid for a map."""
    version, rows = state
    found = {key: (value, version) for key, value, version in rows}
    match call.name, call.args:
        case "find", (key,):
            return [state] * call.fits(found.get(key))
        case "scan", (prefix,):
            return [state] * call.fits(([row for row in rows if row[0].startswith(prefix)], None))
        case "delete", (key,):
            if key not in found:
                return [state] * call.fits(False)
            del found[key]
            result: Any = True
        case "put", (key, value):
            found[key] = value, version + 1
            result = version + 1
        case "put_if", (key, value, expected):
            if found.get(key, (None, 0))[1] != expected:
                return [state] * call.fits(None)
            found[key] = value, version + 1
            result = version + 1
        case _:
            raise AssertionError(call)
    after = version + 1, tuple((key, *found[key]) for key in sorted(found))
    return [after] * call.fits(result)


async def use(client: Client) -> None:
    """Run a random mix of writes, reads and compare-and-set calls."""
    seen = dict.fromkeys(KEYS, 0)
    for number in range(40):
        await trio.sleep(client.rng.expovariate(10))
        key, value = client.rng.choice(KEYS), f"{client.number}-{number}"
        match client.rng.randrange(6):
            case 0:
                await client.call("put", key, value)
            case 1:
                await client.call("delete", key)
            case 2:
                await client.call("scan", "a")
            case 3 | 4:
                await client.call("put_if", key, value, seen[key])
            case _:
                found = await client.call("find", key)
                if isinstance(found, tuple):
                    seen[key] = found[1]


async def watch(watched: Map[Any], changes: list[Change[Any]]) -> None:
    """Resume watching after the last recorded change."""
    async for change in watched.watch(after=changes[-1].version if changes else 0):
        changes.append(change)  # noqa: PERF401  # the list must not wait for the end


async def watch_on(cluster: ObjectCluster, node_id: int, changes: list[Change[Any]]) -> None:
    """Watch the map on one node, and resume after each restart."""
    while True:
        try:
            await cluster.run_in(node_id, partial(watch, changes=changes))
        except NodeKilledError:
            await trio.sleep(0.1)


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(n, marks=pytest.mark.slow) for n in range(2, SEEDS + 1))]
)
async def test_a_map_under_faults(seed: int) -> None:
    """The history is linearizable. Watchers on each node and in a client see every change exactly
    once, in order.
    """
    seen: dict[int, list[Change[Any]]] = {node_id: [] for node_id in (0, 1, 2, 3)}
    with trio.fail_after(1000):
        async with (
            running_objects(Map, seed=seed) as cluster,
            connect(cluster) as remote,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(watch, remote.open(1, Map), seen[0])
            for node_id in (1, 2, 3):
                nursery.start_soon(watch_on, cluster, node_id, seen[node_id])
            await cluster.run_clients(use)
            await cluster.check_replicas()
            version = await cluster.object(1).version()
            while min(len(changes) for changes in seen.values()) < version:
                await trio.sleep(0.1)
            (rows, _), state = await cluster.object(2).scan(), {}
            nursery.cancel_scope.cancel()
    assert find_violation(cluster.history, model, (0, ())) is None
    for change in seen[1]:
        state[change.key] = change.value, change.version
    assert [change.version for change in seen[1]] == list(range(1, version + 1))
    assert seen[0] == seen[1] == seen[2] == seen[3]
    assert rows == [(key, *state[key]) for key in KEYS if state[key][0] is not None]

"""Runs complete nodes under all faults in virtual time, for many seeds, and checks every result::

    nox -s stack -- --seeds 2000

Each run lasts at least 20 virtual seconds, and one in a hundred has 200 groups. The tool reports
how often rare events occurred. If one never occurs in many runs, coverage has regressed and the
exit status is 1.
"""

from __future__ import annotations

import argparse
import io
import math
import os
import random
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stderr
from multiprocessing import get_context
from typing import Any, Final

import trio

from trioraft import Replicated, command, query
from trioraft.core import _log, _replication
from trioraft.group import _requests
from trioraft.objects import Map
from trioraft.sessions import _session_table
from trioraft.storage import _recovery
from trioraft.testing import SimulationReport, simulate
from trioraft.testing.cluster._simulate import REPLAY

SECONDS: Final = 20
GROUPS: Final = 200
GROUPS_EVERY: Final = 100
"""The interval of seeds that run with `GROUPS` groups."""
CHUNK: Final = 20
"""Seeds per job of a worker process."""
ENOUGH: Final = 500
"""Every rare event is expected within this many runs."""

RARE: Final[dict[str, tuple[Any, str]]] = {
    "log truncations": (_log.Log, "_truncate"),
    "voluntary step-downs": (_replication, "become_follower"),
    "duplicate commands": (_session_table.SessionTable, "_decode"),
    "batches applied": (_session_table.SessionTable, "_apply_batch"),
    "batches split": (_requests, "split_batch"),
    "torn writes": (_recovery._Reader, "_skip_unreadable"),
}
"""Library functions whose calls indicate a rare event."""


class Users(Map[int]):
    """A map with a query that any replica can serve."""

    @query(level="follower")
    def version_anywhere(self) -> int:
        return self._version

    @query(level="stale")
    def version_lately(self) -> int:
        return self._version


class StrictUsers(Replicated, strict=True):
    """A map whose concurrent calls share log entries. Its versions are call numbers."""

    def __init__(self) -> None:
        self.items: dict[str, tuple[int, int]] = {}

    @command
    def put(self, key: str, value: int) -> int:
        self.items[key] = value, self.context.index
        return self.context.index

    @command
    def put_if(self, key: str, value: int, version: int) -> bool:
        if is_current := key in self.items and self.items[key][1] == version:
            self.items[key] = value, self.context.index
        return is_current

    @command
    def delete(self, key: str) -> bool:
        return self.items.pop(key, None) is not None

    @query
    def get(self, key: str) -> tuple[int, int] | None:
        return self.items.get(key)


async def use_map(users: Map[int] | StrictUsers, rng: random.Random) -> None:
    """The workload of one client. It makes some of its calls at once, and cancels some."""
    end = trio.current_time() + SECONDS
    while trio.current_time() < end:
        with trio.move_on_after(rng.choice((0.3, math.inf, math.inf, math.inf))):
            async with trio.open_nursery() as nursery:
                for _ in range(6 if rng.random() < 0.1 else 1):
                    nursery.start_soon(make_call, users, rng)
        await trio.sleep(rng.random())


async def make_call(users: Map[int] | StrictUsers, rng: random.Random) -> None:
    key, value = str(rng.randrange(5)), rng.randrange(100)
    match rng.randrange(8 if isinstance(users, Users) else 6):
        case 0:
            await users.put_if(key, value, rng.randrange(50))
        case 1:
            await users.delete(key)
        case 2 | 3 | 4:
            await users.put(key, value)
        case 5:
            await users.get(key)
        case 6:
            await users.version_anywhere()
        case _:
            await users.version_lately()


_counts: Final = Counter[str]()


def watch_rare() -> None:
    """Start counting calls of the functions in `RARE`. Call this once per process."""
    for name, (owner, attribute) in RARE.items():
        setattr(owner, attribute, counted(name, getattr(owner, attribute)))


def counted(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    def count_and_run(*args: Any, **kwargs: Any) -> Any:
        _counts[name] += 1
        return function(*args, **kwargs)

    return count_and_run


def run_seed(seed: int) -> SimulationReport:
    """Run one seed, or the replay that ``TRIORAFT_REPLAY`` names."""
    groups = GROUPS if seed % GROUPS_EVERY == 0 else 1
    kind = (Users, Map[int], StrictUsers)[seed % 3]  # no batches, split ones, shared entries
    return simulate(
        kind, use_map, seeds=1, first_seed=seed, groups=groups, clients=max(5, groups // 10)
    )


def run_seeds(seeds: range) -> SimulationReport:
    """Run several seeds, and return their combined statistics."""
    _counts.clear()
    total = SimulationReport()
    for seed in seeds:
        with redirect_stderr(io.StringIO()):  # `main` reports progress
            add(total, run_seed(seed))
    total.reached.update({name: _counts[name] for name in RARE})
    return total


def add(total: SimulationReport, more: SimulationReport) -> None:
    total.runs += more.runs
    total.virtual_seconds += more.virtual_seconds
    total.reached.update(more.reached)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=2000)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    given = parser.parse_args()
    if replay := os.environ.get(REPLAY):
        run_seed(int(replay.partition(":")[0]))
        return 0
    end = given.first + given.seeds
    chunks = [range(each, min(each + CHUNK, end)) for each in range(given.first, end, CHUNK)]
    total, begun = SimulationReport(), time.perf_counter()
    with ProcessPoolExecutor(given.jobs, get_context("spawn"), watch_rare) as pool:
        for report in pool.map(run_seeds, chunks):
            add(total, report)
            total.real_seconds = time.perf_counter() - begun
            speed = total.virtual_seconds / total.real_seconds
            text = f"{total.runs} of {given.seeds} runs, {speed:.0f} times as fast as real time"
            print(text, flush=True)
    print(f"All results were correct: {total}")
    return int(total.runs >= ENOUGH and not all(total.reached.values()))


if __name__ == "__main__":
    sys.exit(main())

"""Virtual time, which every test gets unless it is marked `real` or `processes`.

It covers the test's fixtures, its synchronous code and each `trio.run`. One seed determines the
order of tasks, the CPU time that the library measures, and the system's randomness.
"""

from __future__ import annotations

import gc
import os
import random
import shutil
import time
import zlib
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, cast

import pytest
import trio
import trio.testing

from tests.support.plugins.guard import guarded, patched
from trioraft.manager.admin import _memory
from trioraft.objects import _leases
from trioraft.storage import RealDisk
from trioraft.testing.cluster._world import virtual_clocks, virtual_world

_REAL_RUN, _REAL_SEED = trio.run, random.Random.seed


def is_real(item: pytest.Item) -> bool:
    return any(mark.name in ("real", "processes") for mark in item.iter_markers())


@contextmanager
def repeatable(seed: int) -> Iterator[None]:
    """Remove what `virtual_world` leaves to chance, because it is not the library's to change in
    a user's test: the system's randomness, the log's own thread, and the host's free disk space
    and memory, which decide whether a node reports a problem.
    """
    rng = random.Random(f"{seed}/system")

    def seed_from_run(self: random.Random, a: Any = None, version: int = 2) -> None:
        _REAL_SEED(self, rng.getrandbits(64) if a is None else a, version)

    async def without_log_thread(self: RealDisk, directory: str, **_: Any) -> RealDisk:
        return self

    _leases._RANDOM.seed(seed)
    with patched(
        (random, "_urandom", rng.randbytes),
        (os, "urandom", rng.randbytes),
        (random.Random, "seed", seed_from_run),
        (RealDisk, "for_log", without_log_thread),
        # Nothing crashes the host, and a sync would make the run as slow as its disk.
        *((os, name, lambda _: None) for name in ("fsync", "fdatasync") if hasattr(os, name)),
        (shutil, "disk_usage", lambda _: shutil._ntuple_diskusage(1 << 40, 0, 1 << 40)),
        (_memory, "PROC", Path("/nonexistent")),
    ):
        yield


@contextmanager
def without_gc() -> Iterator[None]:
    """A collection clears weak caches, and starts a task for each abandoned async generator."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


_timelines: list[tuple[trio.testing.MockClock, int]] = []
"""The clock and the seed of each active `virtual` block."""


@contextmanager
def virtual(seed: int) -> Iterator[None]:
    """Run the block in virtual time, which starts at 0 and passes only by `trio.run`."""
    timeline = trio.testing.MockClock()
    with (
        repeatable(seed),
        virtual_clocks(timeline, seed),
        patched((trio, "run", _run), (time, "process_time", time.thread_time)),
    ):
        _timelines.append((timeline, seed))
        try:
            yield
        finally:
            _timelines.pop()


def _run(*call: Any, clock: trio.testing.MockClock | None = None, **options: Any) -> Any:
    """Like `trio.run`, but in the innermost `virtual` block if there is one. It is not a closure,
    because pytest-trio keeps it from one variant of a test to the next.
    """
    if not _timelines:
        return _REAL_RUN(*call, clock=clock, **options)
    timeline, seed = _timelines[-1]

    async def in_world(main: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
        await trio.testing.wait_all_tasks_blocked()  # Trio's own tasks start in a random order
        with virtual_world(seed):
            try:
                return await main(*arguments)
            finally:
                # The next run stands for another program, which starts later.
                timeline.jump(max(0, trio.current_time() - timeline.current_time()) + 1)

    with without_gc():
        if clock is None:
            return _REAL_RUN(in_world, *call, clock=timeline, **options)
        with virtual_clocks(clock, seed):  # the test drives this clock itself
            return _REAL_RUN(*call, clock=clock, **options)


@pytest.fixture(autouse=True)
def _virtual_by_default(request: pytest.FixtureRequest, seed: int) -> Iterator[None]:
    if is_real(request.node):
        yield
    else:
        with virtual(seed), guarded(request.module):
            yield


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(
    fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
) -> Generator[None, object, object]:
    """Give a fixture that tests share its own virtual time, unless they are all real. So its value
    does not depend on which of them runs first.
    """
    if fixturedef.scope == "function" or all(
        is_real(item)
        for item in request.session.items
        if fixturedef.argname in item.fixturenames and request.node in item.listchain()
    ):
        return (yield)
    # With the seed of a test, it would generate the same ids as that test.
    with virtual(zlib.crc32(fixturedef.argname.encode(), request.config.option.seed)), guarded():
        return (yield)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Replace the `trio.run` that pytest-trio has bound to the test when it was collected."""
    if item.get_closest_marker("trio"):
        item.add_marker(pytest.mark.trio(run=_run), append=False)  # the first mark counts


def jump(seconds: float) -> None:
    """Advance virtual time without running any task, as blocking code would."""
    cast(trio.testing.MockClock, trio.lowlevel.current_clock()).jump(seconds)


class Gate:
    """Hangs a worker thread until the test calls `set`. A `threading.Event` would stop the event
    loop too, which does not run beside a thread in virtual time.
    """

    def __init__(self) -> None:
        self.reached, self._opened = trio.Event(), trio.Event()

    def set(self) -> None:
        self._opened.set()

    def wait(self) -> bool:
        return trio.from_thread.run(self._wait)

    async def _wait(self) -> bool:
        self.reached.set()
        with trio.CancelScope(shield=True):  # a thread cannot be cancelled
            await self._opened.wait()
        return True

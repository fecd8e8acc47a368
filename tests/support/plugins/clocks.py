"""Virtual time, which every test gets unless it is marked `real` or `processes`.

It covers the test's fixtures, its synchronous code and each `trio.run`. One seed determines the
order of tasks, the CPU time that the library measures, and the system's randomness.
"""

from __future__ import annotations

import gc
import os
import random
import time
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import contextmanager
from typing import Any, cast

import pytest
import trio
import trio.testing

from tests.support.plugins.guard import guarded, patched
from trioraft.objects import _leases
from trioraft.storage import RealDisk
from trioraft.testing.cluster._world import virtual_clocks, virtual_world

_REAL_RUN, _REAL_SEED = trio.run, random.Random.seed


def is_real(item: pytest.Item) -> bool:
    return any(mark.name in ("real", "processes") for mark in item.iter_markers())


@contextmanager
def repeatable(seed: int) -> Iterator[None]:
    """Remove what `virtual_world` leaves to chance, because it is not the library's to change in
    a user's test: the system's randomness, and the log's own thread.
    """
    rng = random.Random(f"{seed}/system")

    def seed_from_run(self: random.Random, a: Any = None) -> None:
        _REAL_SEED(self, rng.getrandbits(64) if a is None else a)

    async def without_log_thread(self: RealDisk, directory: str, **_: Any) -> RealDisk:
        return self

    _leases._RANDOM.seed(seed)
    with patched(
        (random, "_urandom", rng.randbytes),
        (os, "urandom", rng.randbytes),
        (random.Random, "seed", seed_from_run),
        (RealDisk, "for_log", without_log_thread),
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


@contextmanager
def virtual(seed: int) -> Iterator[None]:
    """Run the block in virtual time, which starts at 0 and passes only by `trio.run`."""
    timeline = trio.testing.MockClock()

    async def in_world(main: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
        await trio.testing.wait_all_tasks_blocked()  # Trio's own tasks start in a random order
        with virtual_world(seed):
            try:
                return await main(*arguments)
            finally:
                # The next run stands for another program, which starts later.
                timeline.jump(max(0, trio.current_time() - timeline.current_time()) + 1)

    @without_gc()
    def run(*call: Any, clock: trio.testing.MockClock | None = None, **options: Any) -> Any:
        if clock is None:
            return _REAL_RUN(in_world, *call, clock=timeline, **options)
        with virtual_clocks(clock, seed):  # the test drives this clock itself
            return _REAL_RUN(*call, clock=clock, **options)

    with (
        repeatable(seed),
        virtual_clocks(timeline, seed),
        patched((trio, "run", run), (time, "process_time", time.thread_time)),
    ):
        yield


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
    with virtual(request.config.option.seed), guarded():
        return (yield)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Make pytest-trio look `trio.run` up when the test runs, and not when it is collected."""
    if item.get_closest_marker("trio"):
        item.add_marker(pytest.mark.trio(run=_current_run), append=False)  # the first mark counts


def _current_run(*call: Any, **options: Any) -> Any:
    return trio.run(*call, **options)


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

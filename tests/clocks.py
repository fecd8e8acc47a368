"""The fixture `virtual_time`, in which a seed determines every step of an in-memory cluster."""

from __future__ import annotations

import gc
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, cast
from unittest.mock import patch

import pytest
import trio
import trio.testing

from trioraft.objects import _leases
from trioraft.storage import RealDisk
from trioraft.testing.cluster._world import virtual_world


@contextmanager
def repeatable(seed: int) -> Iterator[None]:
    """Remove what `virtual_world` leaves to chance, because it is not the library's to change in
    a user's test: the system's randomness, the garbage collector, and the log's own thread.
    """
    rng, seed_generator = random.Random(f"{seed}/system"), random.Random.seed

    def seed_from_run(self: random.Random, value: Any = None) -> None:
        seed_generator(self, rng.getrandbits(64) if value is None else value)

    async def without_log_thread(self: RealDisk, directory: str, **_: Any) -> RealDisk:
        return self

    _leases._RANDOM.seed(seed)
    # A collection clears weak caches, and starts a task for each abandoned async generator.
    gc.disable()
    try:
        with (
            patch("random._urandom", rng.randbytes),
            patch("os.urandom", rng.randbytes),
            patch("random.Random.seed", seed_from_run),
            patch.object(RealDisk, "for_log", without_log_thread),
        ):
            yield
    finally:
        gc.enable()


def run_virtual(seed: int, test: Callable[[], Awaitable[Any]], **options: Any) -> Any:
    """Like `trio.run`, but in a virtual world in which the seed determines every step."""

    async def main() -> Any:
        await trio.testing.wait_all_tasks_blocked()  # Trio's own tasks start in a random order
        with virtual_world(seed):
            return await test()

    with repeatable(seed):
        return trio.run(main, **options | {"clock": trio.testing.MockClock()})


@pytest.fixture
def virtual_time(
    request: pytest.FixtureRequest, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Run the test and its async fixtures with `run_virtual`."""

    def run(test: Callable[[], Awaitable[Any]], **options: Any) -> Any:
        async def test_and_undo() -> Any:
            try:
                return await test()
            finally:
                # Later, undoing the patch of a clock would put this world's clock back for good.
                monkeypatch.undo()

        return run_virtual(seed, test_and_undo, **options)

    request.node.add_marker(pytest.mark.trio(run=run), append=False)  # the first mark counts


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

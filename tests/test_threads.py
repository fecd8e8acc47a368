"""How the event loop yields the GIL to threads."""

from __future__ import annotations

import threading

import pytest
import trio
import trio.testing

from trioraft import _fairness
from trioraft._fairness import yield_gil_for, yielding_gil

pytestmark = pytest.mark.real


class Clock:
    """A fake `time` module. Each loop iteration and each pause takes a millisecond."""

    def __init__(self) -> None:
        self.now = 100.0
        self.pauses: list[float] = []

    def perf_counter(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.pauses.append(self.now)
        self.now += 0.001


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(_fairness, "time", clock)
    return clock


async def compute(clock: Clock, passes: int) -> None:
    """Keep the event loop busy."""
    for _ in range(passes):
        clock.now += 0.001
        await trio.lowlevel.checkpoint()


async def test_a_busy_loop_yields_the_gil_for_a_tenth_of_its_time(clock: Clock) -> None:
    with trio.fail_after(10):
        with yielding_gil(), yielding_gil():
            await compute(clock, 900)
        assert 95 <= len(clock.pauses) <= 101
        assert clock.pauses[0] > 100.001, "most threads are back by themselves"
        clock.pauses.clear()
        await compute(clock, 100)
        assert not clock.pauses, "no thread is at work"
        yield_gil_for(0.5)
        await compute(clock, 2000)
        assert 40 <= len(clock.pauses) <= 51


async def test_an_idle_loop_does_not_pause(clock: Clock) -> None:
    may_end = threading.Event()
    with trio.fail_after(10), yielding_gil():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, may_end.wait, 5)
            await trio.testing.wait_all_tasks_blocked()
            clock.now += 1
            clock.pauses.clear()
            for _ in range(3):
                await trio.sleep(0.01)
            assert not clock.pauses
            may_end.set()


@pytest.mark.parametrize(("blocked", "pauses"), [(0.005, 0), (0.00001, 1)])
def test_a_poll_that_has_blocked_replaces_a_pause(
    clock: Clock, blocked: float, pauses: int
) -> None:
    """A poll with a timeout returns at once if a socket is ready. That gives threads no chance."""
    pauser = _fairness._GilPauser()
    pauser._threads = 1
    pauser.before_io_wait(1.0)
    clock.now += blocked
    pauser.after_io_wait(1.0)
    pauser.before_io_wait(0)
    assert len(clock.pauses) == pauses
    clock.now += 0.02
    pauser.before_io_wait(0)
    assert len(clock.pauses) == pauses + 1


async def test_a_long_pause_does_not_delay_the_next_one(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens when an overloaded host does not schedule the process."""

    def sleep_long(seconds: float) -> None:
        clock.pauses.append(clock.now)
        clock.now += 1.0

    monkeypatch.setattr(clock, "sleep", sleep_long)
    with trio.fail_after(10), yielding_gil():
        await compute(clock, 300)
    assert len(clock.pauses) >= 3


async def test_the_instrument_is_installed_only_while_threads_are_used(clock: Clock) -> None:
    with trio.fail_after(10):
        for _ in range(2):
            clock.pauses.clear()
            with yielding_gil():
                await compute(clock, 300)
            assert len(clock.pauses) > 25
            await compute(clock, 300)
            with pytest.raises(KeyError):
                trio.lowlevel.remove_instrument(yielding_gil())

"""Behavior of Trio that the library relies on, but that Trio does not document."""

from __future__ import annotations

from typing import Any

import pytest
import trio

pytestmark = pytest.mark.real


class Result:
    """Like the library's waiters, this has `unwrap` but is not an `outcome.Outcome`."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def unwrap(self) -> Any:
        if isinstance(self.value, Exception):
            raise self.value
        return self.value


async def wake_with(result: Any) -> Any:
    task = trio.lowlevel.current_task()
    trio.lowlevel.current_trio_token().run_sync_soon(trio.lowlevel.reschedule, task, result)
    return await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.SUCCEEDED)


async def test_reschedule_accepts_any_object_with_unwrap() -> None:
    """A waiter passes itself to `reschedule`, which saves an allocation per call."""
    assert await wake_with(Result(7)) == 7
    with pytest.raises(KeyError, match="failed"):
        await wake_with(Result(KeyError("failed")))


class Polls(trio.abc.Instrument):
    def __init__(self) -> None:
        self.timeouts: list[float] = []

    def before_io_wait(self, timeout: float) -> None:
        self.timeouts.append(timeout)


async def test_a_busy_loop_polls_with_a_zero_timeout() -> None:
    """The library detects a busy loop this way, and then yields the GIL to its threads."""
    trio.lowlevel.add_instrument(polls := Polls())
    for _ in range(10):
        await trio.lowlevel.checkpoint()
    trio.lowlevel.remove_instrument(polls)
    assert len(polls.timeouts) >= 10
    assert set(polls.timeouts) == {0}


async def test_a_lock_admits_one_task_per_pass_even_if_no_holder_waits() -> None:
    """This is why no lock is taken per command: N callers would need N passes of the loop."""
    lock, tasks = trio.Lock(), 50

    async def enter() -> None:
        async with lock:
            pass

    trio.lowlevel.add_instrument(polls := Polls())
    async with trio.open_nursery() as nursery:
        for _ in range(tasks):
            nursery.start_soon(enter)
    trio.lowlevel.remove_instrument(polls)
    assert len(polls.timeouts) >= tasks

"""Rules for every test: a wall-clock time limit, and no leaked child processes.

The limit uses SIGALRM, because tests often run on a mock clock. At the limit, a Trio test is
cancelled so that its cleanup runs. A test that ignores that, or is synchronous, gets an exception
wherever it is.
"""

from __future__ import annotations

import faulthandler
import functools
import inspect
import os
import signal
import sys
import threading
from collections.abc import Awaitable, Callable, Generator, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
import trio

TIME_LIMIT = 120.0
"""The default limit in seconds. Override it with ``@pytest.mark.time_limit(seconds)``."""

PROCESSES_FACTOR = 5
"""Tests of real processes get this multiple. Their waits fail when progress stops (`progress.py`),
so the limit only has to end a loop that spins, and must allow for a busy host.
"""

CLEANUP_LIMIT = 10.0
"""How long a cancelled test may take to clean up, in seconds."""


class TestTookTooLongError(Exception):
    """The test exceeded its wall-clock limit."""

    __test__ = False


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        f"time_limit(seconds): real time that the test may take; {TIME_LIMIT:g} without this mark",
    )
    # A shell starts background jobs with SIGINT ignored, and child processes would inherit that.
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def time_limit(item: pytest.Item) -> float:
    mark = item.get_closest_marker("time_limit")
    return mark.args[0] if mark else TIME_LIMIT


class Alarm:
    """Enforces the wall-clock limit of one test."""

    def __init__(self, limit: float) -> None:
        self.limit = limit
        self.cancel_test: Callable[[], None] | None = None
        self.fired = False

    def ring(self, _number: int, _frame: FrameType | None) -> None:
        first, self.fired = not self.fired, True
        if first:
            sys.stderr.write(f"\nthe test took more than {self.limit:g} s; the stacks:\n")
            faulthandler.dump_traceback(file=sys.__stderr__, all_threads=True)
        if first and self.cancel_test is not None:
            signal.setitimer(signal.ITIMER_REAL, CLEANUP_LIMIT)
            self.cancel_test()
        else:
            raise TestTookTooLongError(f"took more than {self.limit:g} s")

    def guard(self, function: Callable[..., Awaitable[None]]) -> Callable[..., Awaitable[None]]:
        """Wrap an asynchronous test, so that the alarm can cancel it from the signal handler."""

        @functools.wraps(function)
        async def guarded(*args: Any, **kwargs: Any) -> None:
            token = trio.lowlevel.current_trio_token()
            where: BaseException | None = None
            with trio.CancelScope() as scope:
                # `run_sync_soon` is the only Trio call that is safe in a signal handler.
                self.cancel_test = functools.partial(token.run_sync_soon, scope.cancel)
                try:
                    await function(*args, **kwargs)
                except BaseException as error:
                    where = error  # its traceback shows where the test hung
                    raise
                finally:
                    self.cancel_test = None
            if self.fired:
                raise TestTookTooLongError(f"took more than {self.limit:g} s") from where

        return guarded


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Set the alarm around the body of each test."""
    if threading.current_thread() is not threading.main_thread() or not hasattr(
        signal, "setitimer"
    ):
        return (yield)
    factor = PROCESSES_FACTOR if item.get_closest_marker("processes") else 1
    alarm = Alarm(time_limit(item) * factor)
    if (
        isinstance(item, pytest.Function)
        and inspect.iscoroutinefunction(item.obj)
        and not hasattr(item.obj, "is_hypothesis_test")
    ):
        item.obj = alarm.guard(item.obj)
    before = signal.signal(signal.SIGALRM, alarm.ring)
    signal.setitimer(signal.ITIMER_REAL, alarm.limit)
    try:
        return (yield)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def child_processes() -> set[int]:
    """Return the children of this process that have not been reaped."""
    listing = Path(f"/proc/self/task/{os.getpid()}/children")
    return {int(pid) for pid in listing.read_text().split()} if listing.exists() else set()


@pytest.fixture(autouse=True)
def _no_process_left_behind() -> Iterator[None]:
    before = child_processes()
    yield
    left = child_processes() - before
    for pid in left:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    assert not left, f"the test left processes behind: {sorted(left)}"

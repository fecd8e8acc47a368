"""Rules for every test: a wall-clock time limit, no leaked child processes, and replayable seeds.

The limit uses SIGALRM, because tests often run on a mock clock. At the limit, a Trio test is
cancelled so that its cleanup runs. A test that ignores that, or is synchronous, gets an exception
wherever it is.
"""

from __future__ import annotations

import faulthandler
import functools
import gc
import inspect
import os
import random
import signal
import sys
import threading
import zlib
from collections.abc import Awaitable, Callable, Generator, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
import trio
from hypothesis import HealthCheck, settings

from tests.clocks import thread_clock  # noqa: F401  # a fixture

TIME_LIMIT = 120.0
"""The default limit in seconds. Override it with ``@pytest.mark.time_limit(seconds)``."""

CLEANUP_LIMIT = 10.0
"""How long a cancelled test may take to clean up, in seconds."""

# No Hypothesis deadlines, so that tests pass on a busy host. Failing examples are printed for
# replay.
settings.register_profile(
    "trioraft", deadline=None, print_blob=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("trioraft")

# Temporary directories may be on tmpfs, which nodes would warn about.
os.environ["TRIORAFT_ALLOW_TMPFS"] = "1"


class TestTookTooLongError(Exception):
    """The test exceeded its wall-clock limit."""

    __test__ = False


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--seed",
        type=int,
        default=None,
        help="the seed that the `seed` fixture gives, to replay a failure",
    )
    parser.addoption(
        "--seeds",
        type=int,
        default=0,
        help="run each test that takes the `seed` fixture with the seeds from 1 to this number",
    )
    parser.addoption(
        "--sample",
        type=int,
        metavar="N",
        help="of the slow tests, run only a fixed sample of N, each from a different file",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        f"time_limit(seconds): real time that the test may take; {TIME_LIMIT:g} without this mark",
    )
    # A shell starts background jobs with SIGINT ignored, and child processes would inherit that.
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(trylast=True)  # after `-m` and `-k` have deselected tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Apply ``--sample``. The choice depends only on test ids, and omits the longest tests."""
    count: int | None = config.getoption("--sample")
    if count is None:
        return
    by_file: dict[Path, pytest.Item] = {}
    slow = {item for item in items if item.get_closest_marker("slow")}
    for item in sorted(slow, key=lambda item: (zlib.crc32(item.nodeid.encode()), item.nodeid)):
        if time_limit(item) <= TIME_LIMIT:
            by_file.setdefault(item.path, item)
    omitted = slow - {*[*by_file.values()][:count]}
    config.hook.pytest_deselected(items=[item for item in items if item in omitted])
    items[:] = [item for item in items if item not in omitted]


def time_limit(item: pytest.Item) -> float:
    mark = item.get_closest_marker("time_limit")
    return mark.args[0] if mark else TIME_LIMIT


def pytest_collection_finish() -> None:
    """Freeze the collected test items, so that garbage collections do not scan them again."""
    gc.collect()
    gc.freeze()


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
    alarm = Alarm(time_limit(item))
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


@pytest.fixture(autouse=True, scope="session")
def _no_cluster_from_outside(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Hide the developer's own clusters from the tests and their child processes."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ("TRIORAFT_NODE", "TRIORAFT_CLUSTER", "TRIORAFT_CERTIFICATES"):
            patch.delenv(name, raising=False)
        patch.setenv("TRIORAFT_DEV_FILE", str(tmp_path_factory.mktemp("discovery") / "dev.json"))
        yield


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    count: int = metafunc.config.getoption("--seeds")
    if count and "seed" in metafunc.fixturenames:
        metafunc.parametrize("seed", range(1, count + 1), indirect=True)


@pytest.fixture
def seed(request: pytest.FixtureRequest) -> int:
    """A random seed. It is printed if the test fails, and ``--seed`` replays it."""
    chosen: int | None = getattr(request, "param", request.config.getoption("--seed"))
    if chosen is None:
        chosen = random.SystemRandom().randrange(1 << 32)
    request.node.add_report_section("call", "seed", f"to replay: --seed {chosen}")
    return chosen

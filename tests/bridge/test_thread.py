"""The bridge's Trio thread completes each call exactly once, even if its loop exits."""

from __future__ import annotations

import contextvars
import os
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from typing import Any

import pytest
import trio

from tests.support import ROOT, progress
from tests.support.bridge.kit import until
from tests.support.children import fork
from trioraft import BusyError, OutcomeUnknownError, _fairness
from trioraft.bridge import _thread
from trioraft.bridge._thread import Bridge, Result

pytestmark = pytest.mark.real


@pytest.fixture
def bridge() -> Iterator[Bridge]:
    bridge = Bridge()
    bridge.begin()
    try:
        yield bridge
    finally:
        bridge.end()
        assert "trioraft" not in {thread.name for thread in threading.enumerate()}


class Clock:
    """A fake `time` module that counts calls of `sleep`."""

    perf_counter, thread_time = staticmethod(time.perf_counter), staticmethod(time.thread_time)

    def __init__(self) -> None:
        self.pauses = 0

    def sleep(self, seconds: float) -> None:
        self.pauses += 1


async def fail_inside() -> None:
    raise KeyError("no")


def test_results_and_errors_come_back(bridge: Bridge) -> None:
    async def where() -> int:
        await trio.lowlevel.checkpoint()
        return threading.get_ident()

    assert bridge.call(where) not in {0, threading.get_ident()}
    with pytest.raises(KeyError) as caught:
        bridge.call(fail_inside)
    frames = [frame.name for frame in traceback.extract_tb(caught.value.__traceback__)]
    assert frames[0] == "test_results_and_errors_come_back"
    assert frames[-1] == "fail_inside"


def test_calls_of_many_threads(bridge: Bridge) -> None:
    async def same(number: int) -> int:
        await trio.lowlevel.checkpoint()
        return number

    def call(number: int) -> int:
        return int(bridge.call(lambda: same(number)))

    with ThreadPoolExecutor(16) as threads:
        assert list(threads.map(call, range(2000))) == [*range(2000)]


def test_many_calls_share_one_wake_up(bridge: Bridge, monkeypatch: pytest.MonkeyPatch) -> None:
    wake_ups = 0
    take = bridge._take

    def counted() -> None:
        nonlocal wake_ups
        wake_ups += 1
        take()

    monkeypatch.setattr(bridge, "_take", counted)
    busy, go_on = threading.Event(), threading.Event()
    bridge.post(lambda: (busy.set(), go_on.wait(20)))
    assert busy.wait(20)
    answers = SimpleQueue[Result]()
    for _ in range(500):
        bridge.submit(trio.lowlevel.checkpoint, answers.put)
    go_on.set()
    for _ in range(500):
        assert answers.get(timeout=20) == Result()
    assert wake_ups == 2


def test_a_timeout_and_a_cancelled_call_end_their_tasks(bridge: Bridge) -> None:
    log: list[str] = []

    async def sleep(name: str) -> None:
        log.append(name)
        try:
            await trio.sleep_forever()
        finally:
            log.append(f"no {name}")

    with pytest.raises(TimeoutError, match=r"timed out after 0\.01 s; it may still be executed"):
        bridge.call(lambda: sleep("timeout"), timeout=0.01)
    assert log == ["timeout", "no timeout"]
    answers = SimpleQueue[Result]()
    job = bridge.submit(lambda: sleep("cancel"), answers.put)
    until(lambda: "cancel" in log)
    job.cancel()
    assert isinstance(answers.get(timeout=20).error, TimeoutError)
    assert log[2:] == ["cancel", "no cancel"]
    job.cancel()  # too late; must not affect the worker task's next job
    bridge.call(trio.lowlevel.checkpoint, timeout=20)


def test_a_call_that_is_cancelled_before_it_begins(bridge: Bridge) -> None:
    busy, go_on = threading.Event(), threading.Event()
    bridge.post(lambda: (busy.set(), go_on.wait(20)))
    assert busy.wait(20)
    answers = SimpleQueue[Result]()
    bridge.submit(trio.sleep_forever, answers.put).cancel()
    go_on.set()
    assert isinstance(answers.get(timeout=20).error, TimeoutError)


def test_idle_workers_are_bounded(bridge: Bridge, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_thread, "_IDLE_WORKERS_MAX", 2)
    answers = SimpleQueue[Result]()
    for _ in range(2):
        jobs = [bridge.submit(trio.sleep_forever, answers.put) for _ in range(5)]
        for job in jobs:
            job.cancel()
            answers.get(timeout=20)
        bridge.call(trio.lowlevel.checkpoint)
        assert len(bridge._idle) <= 2


def test_context_variables_propagate(bridge: Bridge) -> None:
    variable = contextvars.ContextVar("variable", default=0)

    async def read() -> int:
        await trio.lowlevel.checkpoint()
        return variable.get()

    for number in 1, 2:  # the same task runs both
        variable.set(number)
        assert bridge.call(read) == number


def test_shutdown_completes_every_pending_call(bridge: Bridge) -> None:
    answers = SimpleQueue[Any]()

    def call_always() -> None:
        count = 0
        try:
            while True:
                bridge.call(trio.lowlevel.checkpoint)
                count += 1
        except OutcomeUnknownError as error:
            answers.put((count, str(error)))

    def wait() -> None:
        try:
            bridge.call(trio.sleep_forever)
        except OutcomeUnknownError as error:
            answers.put((1, str(error)))

    threads = [threading.Thread(target=target) for target in [call_always, wait] * 8]
    for thread in threads:
        thread.start()
    until(lambda: len(bridge._jobs) >= 8)
    bridge.end()
    for thread in threads:
        thread.join(20)
        count, text = answers.get(timeout=20)
        assert text.startswith("the connection was closed")
    with pytest.raises(OutcomeUnknownError):
        bridge.call(trio.lowlevel.checkpoint)
    assert not bridge._jobs


def test_a_loop_failure_is_reported_to_callers(bridge: Bridge) -> None:
    answers = SimpleQueue[Result]()
    bridge.submit(trio.sleep_forever, answers.put)
    bridge.post(lambda: 1 / 0)  # Trio reports this as an internal error
    text = str(answers.get(timeout=20).error)
    assert "background event loop failed (TrioInternalError" in text


def test_a_loop_startup_error_is_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    def run(*_: object) -> None:
        raise OSError("no descriptors")

    monkeypatch.setattr(trio, "run", run)
    with pytest.raises(OSError, match="no descriptors"):
        Bridge().begin()


def test_calls_are_bounded(bridge: Bridge, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_thread, "_JOBS_MAX", 3)
    answers = SimpleQueue[Result]()
    jobs = [bridge.submit(trio.sleep_forever, answers.put) for _ in range(3)]
    with pytest.raises(BusyError, match="3 calls .* nothing was sent"):
        bridge.call(trio.lowlevel.checkpoint)
    jobs[0].cancel()
    answers.get(timeout=20)
    bridge.call(trio.lowlevel.checkpoint)


def test_a_busy_loop_lets_its_callers_run(bridge: Bridge, monkeypatch: pytest.MonkeyPatch) -> None:
    """Unless the loop yields the GIL, calling threads wait for it for seconds."""
    clock = Clock()
    monkeypatch.setattr(_fairness, "time", clock)

    async def compute() -> None:
        while not clock.pauses:
            end = time.perf_counter() + 0.001
            while time.perf_counter() < end:
                pass
            await trio.lowlevel.checkpoint()

    bridge.call(compute, timeout=20)


def test_a_call_from_the_loop_thread_is_rejected(bridge: Bridge) -> None:
    async def call() -> None:
        bridge.call(trio.lowlevel.checkpoint)

    with pytest.raises(RuntimeError, match="call from another thread"):
        bridge.call(call)


@pytest.mark.processes
def test_a_call_from_a_forked_process_is_rejected(bridge: Bridge) -> None:
    def work() -> None:
        with pytest.raises(RuntimeError, match=f"opened in process {os.getppid()}, before it fork"):
            bridge.call(trio.lowlevel.checkpoint)
        bridge.end()

    _, status = os.waitpid(fork(work), 0)
    assert status == 0
    bridge.call(trio.lowlevel.checkpoint)


@pytest.mark.processes
def test_a_program_ends_although_its_bridge_was_never_closed() -> None:
    program = """
import threading, trio
from trioraft.bridge._thread import Bridge
async def sleep():
    try:
        await trio.sleep_forever()
    finally:
        print("ended in order")
bridge = Bridge()
bridge.begin()
bridge.submit(sleep, lambda _: None)
bridge.call(trio.lowlevel.checkpoint)
"""
    done = progress.run(
        [sys.executable, "-X", "dev", "-c", program],
        capture_output=True,
        text=True,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "ended in order\n", "")

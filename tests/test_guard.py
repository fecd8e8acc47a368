"""A test without a mark runs in virtual time, and fails if it leaves it."""

import _thread
import asyncio
import os
import queue
import select
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress
from multiprocessing.util import spawnv_passfds
from time import monotonic, sleep

import pytest
import trio
import trio.testing
from trio import run as real_run

from tests.support import ROOT, progress
from tests.support.plugins.clocks import virtual
from tests.support.plugins.guard import NotVirtualError, guarded
from trioraft.replicated import _journal
from trioraft.testing.cluster._world import EPOCH, virtual_world


def bind_unix_socket():
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("")


def sleep_on_a_running_mock_clock():
    trio.run(trio.sleep, 0.01, clock=trio.testing.MockClock(rate=1))


BREACHES = {
    "subprocess": ("process", lambda: subprocess.run(["true"], check=True)),
    "trio-process": ("process", lambda: trio.run(trio.run_process, ["true"])),
    "multiprocessing": ("process", lambda: spawnv_passfds(b"/bin/true", ["true"], [])),
    "fork": ("process", lambda: os.fork() or os._exit(0)),
    "shell": ("process", lambda: os.system("true")),
    "tcp": ("socket", lambda: socket.create_server(("127.0.0.1", 0)).close()),
    "udp": ("socket", lambda: socket.socket(type=socket.SOCK_DGRAM).close()),
    "unix": ("socket", bind_unix_socket),
    "dns": ("socket", lambda: socket.getaddrinfo("localhost", 0)),
    "thread": ("thread", lambda: threading.Thread().start()),
    "raw-thread": ("thread", lambda: _thread.start_new_thread(int, ())),
    "trio-thread": ("thread", lambda: trio.lowlevel.start_thread_soon(int, repr)),
    "sleep": ("real clock", lambda: time.sleep(0.01)),
    "imported-sleep": ("real clock", lambda: sleep(0.01)),
    "sleep-in-a-worker": ("real clock", lambda: trio.run(trio.to_thread.run_sync, sleep, 0.01)),
    "event": ("real clock", lambda: threading.Event().wait(0.01)),
    "queue": ("real clock", lambda: queue.Queue().get(timeout=0.01)),
    "select": ("real clock", lambda: select.select([], [], [], 0.01)),
    "asyncio": ("real clock", lambda: asyncio.run(asyncio.sleep(0.01))),
    "imported-trio-run": ("real clock", lambda: real_run(trio.sleep, 0.01)),
    "mock-clock": ("real clock", sleep_on_a_running_mock_clock),
}


@pytest.mark.parametrize("cause, breach", BREACHES.values(), ids=BREACHES)
def test_a_breach_is_rejected_and_fails_even_if_it_is_caught(cause, breach):
    with pytest.raises(AssertionError, match=cause), guarded(), suppress(NotVirtualError):
        breach()


def test_each_trio_run_continues_the_virtual_time():
    assert time.time() == EPOCH
    trio.run(trio.sleep, 3600)
    assert trio.run(trio.to_thread.run_sync, time.time) == time.time() - 1 == EPOCH + 3601
    assert monotonic() == 3602


@pytest.fixture(scope="module")
def shared_time():
    return time.time()


def test_a_shared_fixture_is_virtual(shared_time):
    assert shared_time == EPOCH


def cpu_times():
    return [(_journal.perf_counter(), time.thread_time(), time.process_time()) for _ in range(100)]


def test_the_cpu_time_that_the_library_reads_follows_from_the_seed():
    def outside_trio(seed):
        with virtual(seed):
            return cpu_times()

    assert outside_trio(1) == outside_trio(1) != outside_trio(2)


async def test_a_nested_world_has_the_cpu_time_of_its_own_seed():
    def in_world(seed):
        with virtual_world(seed):
            return cpu_times()

    assert in_world(1) == in_world(1) != in_world(2)


SUITE = """
import contextlib, time, pytest

@pytest.fixture(scope="module")
def shared(): time.sleep(0.01)

def test_plain(): time.sleep(0.01)
async def test_async(): time.sleep(0.01)
def test_fixture(shared): pass
def test_swallowed():
    with contextlib.suppress(BaseException): time.sleep(0.01)

@pytest.mark.real
def test_real(): time.sleep(0.01)
@pytest.mark.processes
async def test_processes(): time.sleep(0.01)
"""


@pytest.mark.processes
def test_only_a_mark_lifts_the_guard(tmp_path):
    (tmp_path / "test_it.py").write_text(SUITE)
    options = "-c", ROOT / "pyproject.toml", "-p", "tests.conftest", "-p", "no:cacheprovider"
    command = [sys.executable, "-m", "pytest", *options, "-rA", "--tb=no", tmp_path]
    lines = progress.run(command, cwd=ROOT, capture_output=True, text=True).stdout.splitlines()

    def names(*outcomes):
        return {line.split("::test_")[1].split()[0] for line in lines if line.startswith(outcomes)}

    assert names("FAILED", "ERROR") == {"plain", "async", "fixture", "swallowed"}
    assert names("PASSED") >= {"real", "processes"}

"""Waits for real processes that fail when progress stops, and not when a total time has passed.

This process and its descendants count as progressing while one of their threads runs, or waits for
a CPU or a disk. So a busy host makes a wait longer, but does not fail it. Nodes that are stuck
sleep between their heartbeats, which does fail it. A loop that spins forever is left to the time
limit in ``limits.py``. Without ``/proc``, all time counts as idle.
"""

from __future__ import annotations

import os
import select
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import trio

T = TypeVar("T")

IDLE_SECONDS = 60.0
"""How long all processes may be idle during one wait. Longer than the timeouts of the library."""
_SAMPLE_SECONDS = 0.25
_POLL_SECONDS = 0.05


class StalledError(AssertionError):
    """The processes were idle for `IDLE_SECONDS`, and what the test waits for did not happen."""


def _is_working(pid: int) -> bool:
    """Whether a process or a descendant has a runnable thread, other than the calling one."""
    children, own = list[str](), str(threading.get_native_id())
    with suppress(OSError):  # there is no /proc, or the process has ended
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                state = (thread / "stat").read_bytes().rpartition(b") ")[2][:1]
                if state in (b"R", b"D") and thread.name != own:
                    return True
                children += (thread / "children").read_text().split()
    return any(_is_working(int(child)) for child in children)


@contextmanager
def _watching(interrupt: Callable[[], object], what: object) -> Iterator[None]:
    """Call `interrupt` in another thread if the block stalls, and then raise `StalledError`."""
    ended, stalled = threading.Event(), threading.Event()

    def watch() -> None:
        idle = 0.0
        while not ended.wait(_SAMPLE_SECONDS):
            idle += 0 if _is_working(os.getpid()) else _SAMPLE_SECONDS
            if idle >= IDLE_SECONDS:
                stalled.set()
                interrupt()
                return

    thread = threading.Thread(target=watch, name="progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
        if stalled.is_set():
            raise StalledError(f"no progress for {IDLE_SECONDS:g} s while waiting for {what}")


@contextmanager
def fail_if_stalled() -> Iterator[None]:
    """Like `trio.fail_after`. Only for code that runs on the real clock."""
    token, scope = trio.lowlevel.current_trio_token(), trio.CancelScope()
    with _watching(lambda: token.run_sync_soon(scope.cancel), "this block"), scope:
        yield


def until(condition: Callable[[], T]) -> T:
    """Poll until `condition` returns a true value, and return that."""
    stalled = threading.Event()
    with _watching(stalled.set, condition):
        while not (found := condition()) and not stalled.is_set():
            time.sleep(_POLL_SECONDS)  # another process can only be polled
    return found


def receive(source: socket.socket) -> bytes:
    until(lambda: select.select([source], [], [], 0)[0])
    return source.recv(1 << 16)


@contextmanager
def kill_if_stalled(process: subprocess.Popen[Any]) -> Iterator[None]:
    """Guard a block that waits for a process or its output."""
    with _watching(process.kill, process.args):
        yield


def read_line(process: subprocess.Popen[Any]) -> Any:
    with kill_if_stalled(process):
        return process.stdout.readline()


def wait(process: subprocess.Popen[Any]) -> int:
    with kill_if_stalled(process):
        return process.wait()


def communicate(process: subprocess.Popen[Any], data: Any = None) -> tuple[Any, Any]:
    with kill_if_stalled(process):
        return process.communicate(data)


def run(
    command: str | Sequence[Any],
    *,
    check: bool = False,
    capture_output: bool = False,
    input: Any = None,  # noqa: A002  # as in `subprocess.run`
    **options: Any,
) -> subprocess.CompletedProcess[Any]:
    """Like `subprocess.run`."""
    if capture_output:
        options |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    if input is not None:
        options["stdin"] = subprocess.PIPE
    with subprocess.Popen(command, **options) as process:
        try:
            output = communicate(process, input)
        finally:
            process.kill()
    done = subprocess.CompletedProcess(command, process.returncode, *output)
    if check:
        done.check_returncode()
    return done

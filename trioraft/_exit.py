"""Ends the library's work in other threads before the interpreter shuts down.

A cancelled task abandons its worker thread, so that a stop never depends on it. But an interpreter
that shuts down kills each remaining thread when it next takes the GIL. If the thread is inside
``cbor2``, that unwinds Rust frames, which aborts the process. So the exit has two steps:

1. An `atexit` handler waits for the calls of `finish_before_exit`, except those that are stuck in
   the user's code.
2. After all handlers, the remaining threads are kept from being killed inside ``cbor2``. They may
   have returned from the user's code since, or belong to a node or client that is still open.

Both steps read the threads' stacks. Our code and the user's call each other for every record, so
tracking which of them runs would slow down the hot paths. Nor does a fork have anything to reset.
"""

from __future__ import annotations

import atexit
import gc
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, Final, TypeVar

T = TypeVar("T")

_STEP_SECONDS: Final = 10.0
"""The time limit of each step."""

_STUCK_SECONDS: Final = 0.1
"""A thread is stuck once it has spent this long in one call of the user's code."""

_POLL_SECONDS: Final = 0.002

_OWN: Final = ({"trioraft", "outcome"} | sys.stdlib_module_names) - {"threading", "queue"}
"""The packages that do our work. A thread that waits for another, or for Trio's loop, may be
waiting for the user's code.
"""

_exiting_thread: int | None = None
"""The thread that shuts the interpreter down, from the second step on."""

_is_parked: Final[dict[int, bool]] = {}


def finish_before_exit(function: Callable[..., T], *arguments: Any) -> T:
    """Call `function` in this worker thread, and make the exit wait for it.

    Use it for all computation in a thread that may be abandoned, but not for I/O, which may hang.
    """
    return function(*arguments)


def park_if_exiting() -> None:
    """Never return if the interpreter is about to kill this thread. A parked thread does not take
    the GIL again, so it ends with the process instead.

    Call it before ``cbor2`` gets a user's value, and in the callbacks of a long call.
    """
    if _exiting_thread is not None and _exiting_thread != threading.get_ident():
        (lock := threading.Lock()).acquire()
        # NB: no call may come between these lines, or the thread could lose the GIL there.
        _is_parked[threading.get_ident()] = True
        lock.acquire()


def _wait_for_work() -> None:
    first_seen: dict[FrameType, float] = {}
    calls: set[FrameType] | None = None
    for stacks in _poll_stacks():
        running = {
            frame: stack[depth:]
            for stack in stacks
            for depth, frame in enumerate(stack)
            if frame.f_code is finish_before_exit.__code__
        }
        # Later calls do not count, because a node that is still open never runs out of them.
        calls = set(running) if calls is None else calls & running.keys()
        now = time.monotonic()
        first_seen = {
            frame: first_seen.get(frame, now)
            for call in calls
            for frame in running[call]
            if _package(frame) not in _OWN
        }
        stuck = {frame for frame, since in first_seen.items() if now - since >= _STUCK_SECONDS}
        if all(stuck.intersection(running[call]) for call in calls):
            return


def _park_threads() -> None:
    global _exiting_thread  # noqa: PLW0603  # the cheapest flag for hot paths to read
    _exiting_thread = threading.get_ident()
    for stacks in _poll_stacks():
        if not any(map(_may_run_cbor2, stacks)):
            return


def _may_run_cbor2(stack: list[FrameType]) -> bool:
    """Whether a thread is in one of our modules that call ``cbor2``, which has no frames itself."""
    own = [
        each for each in stack if _package(each) == "trioraft" and each.f_globals is not globals()
    ]
    return bool(own) and "cbor2" in own[-1].f_globals


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _poll_stacks() -> Iterator[list[list[FrameType]]]:
    """Yield the stacks of the other threads repeatedly, for the time of one step."""
    deadline = time.monotonic() + _STEP_SECONDS
    while _stacks() and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)  # first, because a thread may not have picked up its call yet
        yield _stacks()


def _stacks() -> list[list[FrameType]]:
    """Return the frames of each other thread that is not parked, outermost first."""
    # NB: a collection inside `_current_frames` could run finalizers under an interpreter lock.
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        frames = sys._current_frames()
        del frames[threading.get_ident()]
        return [
            [*_outwards(frame)][::-1]
            for thread, frame in frames.items()
            if thread not in _is_parked
        ]
    finally:
        if was_enabled:
            gc.enable()


def _outwards(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


class _Handler:
    """Runs the second step when `atexit` releases its handlers, which is after it has called them
    all. Until then, a handler of the application may still need the library's threads.
    """

    def __call__(self) -> None:
        _wait_for_work()

    def __del__(self) -> None:
        # `multiprocessing` may also clear the handlers at the start of a child.
        if not sys.is_finalizing() and not threading.main_thread().is_alive():
            _park_threads()


atexit.register(_Handler())

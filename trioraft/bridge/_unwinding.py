"""SIGTERM while the main thread is in a block of a replicated object, such as ``lock.hold()``.

The signal is postponed until those blocks have exited, and then has its usual effect: it ends the
process, or stops the process's node. So neither an ``except`` clause around a block nor another
thread keeps the process alive.

Invariants:

1. Nothing is released here. Only leaving a block does that, so one that still runs keeps its lease.
2. Only the program's own code is interrupted, once per task or thread. Entering is withdrawn in the
   loop, and leaving runs to its end.
3. No task or thread gets a new lease after the signal, except for the cleanup inside a block. An
   idle worker would take the job that was just put back, and use up an attempt.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from types import FrameType
from typing import Final, Literal

from .._platform import at_fork
from ._signals import is_main_thread, on_sigterm, pass_on

_log = logging.getLogger("trioraft.bridge")

_UNWIND_SECONDS: Final = 10.0
"""How long SIGTERM is postponed at most."""

_REPEAT_SECONDS: Final = 1.0
"""A second SIGTERM within this time is a duplicate: `timeout`, for one, signals both the process
and its group. A later one is not postponed.
"""


class LeaseBlock:
    """One block, from the start of entering it to the end of leaving it."""

    def __init__(
        self, owner: object, withdraw: Callable[[], object], interrupt: Callable[[], object]
    ) -> None:
        """
        Args:
            owner: the task or thread.
            withdraw: makes entering fail, unless it has succeeded already.
            interrupt: cancels the task, or raises `SystemExit`.
        """
        self.owner, self.withdraw, self.interrupt = owner, withdraw, interrupt
        self.stage: Literal["entering", "running", "leaving"] = "entering"
        self.is_main: Final = is_main_thread()
        self._process: Final = _process
        self._process.add(self)

    def begin(self) -> None:
        """Report that the body is about to run. Calls `interrupt` if SIGTERM has arrived."""
        self.stage = "running"
        self._process.interrupt(self.owner)

    def end(self) -> None:
        """Report that the block is over. After SIGTERM, this interrupts an enclosing block, or may
        end the process.
        """
        if self._process is _process:  # otherwise it was inherited through a fork
            self._process.remove(self)


class _Process:
    """The blocks of this process. There is no lock, because a signal handler could not take it."""

    def __init__(self) -> None:
        self.main: Final[dict[LeaseBlock, None]] = {}
        """The blocks of the main thread, oldest first."""
        self._others: Final[set[LeaseBlock]] = set()
        self._interrupted: Final[set[object]] = set()
        self._handling: Final = ExitStack()
        self.signalled_at: float | None = None
        self._timer: threading.Timer | None = None

    def add(self, block: LeaseBlock) -> None:
        if block.is_main:
            if not self.main:
                self._handling.enter_context(on_sigterm(self._handle, is_first=True))
            self.main[block] = None
        else:
            self._others.add(block)
        if self.signalled_at is not None:
            own = self._blocks_of(block.owner)
            if block.owner not in self._interrupted or len(own) == 1:
                block.withdraw()

    def remove(self, block: LeaseBlock) -> None:
        if not block.is_main:
            self._others.discard(block)
            return
        self.main.pop(block, None)
        if self.main:
            self.interrupt(block.owner)
            return
        self._handling.close()
        if self.signalled_at is not None:
            error = sys.exception()  # it will not reach the top of the program
            if isinstance(error, Exception) and block.stage == "leaving":
                _log.error("a block failed while it was exiting after SIGTERM", exc_info=error)
            self._finish()

    def interrupt(self, owner: object) -> None:
        """After SIGTERM, interrupt a task or thread if it is in the body of its blocks."""
        if self.signalled_at is not None and owner not in self._interrupted:
            self._interrupt(self._blocks_of(owner))

    def _interrupt(self, own: list[LeaseBlock]) -> None:
        if own and all(block.stage == "running" for block in own):
            self._interrupted.add(own[0].owner)
            own[0].interrupt()

    def _blocks_of(self, owner: object) -> list[LeaseBlock]:
        return [block for block in [*self.main] if block.owner is owner]

    def _handle(self, number: int, _frame: FrameType | None) -> None:
        now = time.monotonic()
        if not self.main or now > (self.signalled_at or now) + _REPEAT_SECONDS:
            if self.main:
                _log.warning("a block has not exited after SIGTERM: its lease is left to expire")
            self._finish()
        elif self.signalled_at is None:
            self.signalled_at = now
            self._timer = threading.Timer(_UNWIND_SECONDS, os.kill, (os.getpid(), number))
            self._timer.daemon = True
            with suppress(RuntimeError):  # out of threads, or the interpreter is exiting
                self._timer.start()
            self._unwind()

    def _unwind(self) -> None:
        by_owner: dict[object, list[LeaseBlock]] = {}
        for block in [*self._others, *self.main]:
            if block.stage == "entering":
                block.withdraw()
            if block.is_main:
                by_owner.setdefault(block.owner, []).append(block)
        blocking = by_owner.pop(threading.main_thread(), [])
        for own in (*by_owner.values(), blocking):  # last, because that one raises
            self._interrupt(own)

    def _finish(self) -> None:
        self._handling.close()
        for stream in (sys.stdout, sys.stderr):
            with suppress(Exception):  # closed, missing, or interrupted in a write
                stream.flush()
        try:
            pass_on(signal.SIGTERM, None)
        finally:  # a node has taken over, and the program may outlive it
            if self._timer is not None:
                self._timer.cancel()
            self.signalled_at = None
            self._interrupted.clear()


_process = _Process()


def is_unwinding() -> bool:
    """Whether a SIGTERM is being postponed."""
    return _process.signalled_at is not None


def _in_child() -> None:
    global _process  # noqa: PLW0603  # inherited blocks keep the old one
    _process = _Process()


at_fork(after_in_child=_in_child)

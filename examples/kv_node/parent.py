"""Makes a process exit with its parent, so that a killed launcher leaves no orphans.

Two mechanisms are needed. A pipe on stdin reports EOF when the parent exits; that is portable, but
only a running process notices it. Linux can also send a signal, which works for a process paused by
SIGSTOP.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys

import trio

_PR_SET_PDEATHSIG = 1
_READ_BYTES = 4096


def die_with_parent() -> None:
    """Ask the kernel to kill this process when its parent dies. Has an effect only on Linux.

    NB: the parent is the *thread* that created this process, so a launcher must start processes
    from a thread that lives as long as the launcher.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


async def wait_stdin_closed() -> None:
    """Wait for EOF on stdin, and discard any input.

    Raises:
        OSError: stdin cannot be polled, for example because it is a regular file.
    """
    async with trio.lowlevel.FdStream(os.dup(0)) as stdin:
        while await stdin.receive_some(_READ_BYTES):
            pass

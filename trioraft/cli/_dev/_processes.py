"""The node processes of a development cluster.

Each node's standard input is a pipe from this process, and the node stops when that pipe closes.
The kernel closes it even if this process is killed, on any POSIX system, so no node is left behind.
Each node has its own process group. So Ctrl-C reaches only this process, and the kernel resumes a
paused node when this process dies.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

import trio

from ..._types import NodeId
from ._plan import Plan

_STOP_TIMEOUT: Final = 10.0
"""Seconds until a node that was asked to stop is killed."""

_LINE_BYTES_MAX: Final = 1 << 16


class NodeProcesses:
    """Starts nodes, and reports their output and their exits."""

    def __init__(
        self,
        plan: Plan,
        log_level: str,
        nursery: trio.Nursery,
        *,
        on_line: Callable[[NodeId, str], None],
        on_exit: Callable[[NodeId, int], None],
    ) -> None:
        self._plan, self._log_level, self._nursery = plan, log_level, nursery
        self._on_line, self._on_exit = on_line, on_exit
        self.running: Final[dict[NodeId, trio.Process]] = {}

    async def start_missing(self) -> list[NodeId]:
        """Start the nodes that are not running, and return their ids.

        *Cancellation:* of the nursery stops the nodes.
        """
        missing = [node_id for node_id in self._plan.addresses if node_id not in self.running]
        for node_id in missing:
            await self._nursery.start(self._keep, node_id)
        return missing

    def kill(self) -> None:
        for process in self.running.values():
            process.kill()

    async def _keep(self, node_id: NodeId, task_status: trio.TaskStatus[None]) -> None:
        process = await trio.lowlevel.open_process(
            [
                *_trioraft(),
                "serve",
                *map("=".join, self._plan.flags(node_id).items()),
                f"--log-level={self._log_level}",
                "--watch-stdin",
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=_environment(),
            process_group=0,
        )
        self.running[node_id] = process
        async with trio.open_nursery() as nursery:
            # The output is read until the node has stopped, or a full pipe could block the node.
            reading = trio.CancelScope(shield=True)
            nursery.start_soon(self._forward, node_id, process, reading)
            try:
                task_status.started()
                await process.wait()
            finally:
                with trio.CancelScope(shield=True):
                    await _stop(process)
                # A child process of the user's code may keep the pipe open.
                reading.deadline = trio.current_time() + 1
        del self.running[node_id]
        self._on_exit(node_id, await process.wait())

    async def _forward(
        self, node_id: NodeId, process: trio.Process, scope: trio.CancelScope
    ) -> None:
        if process.stdout is None:
            return
        rest = b""
        with scope:
            async with process.stdout:
                async for data in process.stdout:
                    *lines, rest = (rest + data).split(b"\n")
                    if len(rest) > _LINE_BYTES_MAX:
                        lines, rest = [*lines, rest], b""
                    for line in lines:
                        self._on_line(node_id, line.decode(errors="replace"))
        if rest:
            self._on_line(node_id, rest.decode(errors="replace"))


async def _stop(process: trio.Process) -> None:
    if process.stdin is not None:
        await process.stdin.aclose()
    process.send_signal(signal.SIGCONT)  # the user may have paused it, to simulate a hang
    with trio.move_on_after(_STOP_TIMEOUT):
        await process.wait()
    process.kill()
    await process.wait()


def _trioraft() -> list[str]:
    """Return the command that runs this installation of trioraft."""
    # Without -P, a file such as queue.py in the working directory would hide the standard module.
    is_in_source_tree = Path(__file__).resolve().parents[3] == Path.cwd()
    return [sys.executable, *([] if is_in_source_tree else ["-P"]), "-u", "-m", "trioraft"]


def _environment() -> dict[str, str]:
    """Drop the variables that would configure the nodes: they are meant for another cluster."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("TRIORAFT_") and name != "NOTIFY_SOCKET"
    } | {"TRIORAFT_ALLOW_TMPFS": "1"}  # the data is disposable, and often in /tmp

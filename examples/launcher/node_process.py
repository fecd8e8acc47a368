"""The operating-system process of one node, across restarts.

The process has its own process group, so that Ctrl-C in the terminal reaches only the launcher. Its
stdin is a pipe, so that it notices when the launcher exits.
"""

from __future__ import annotations

import enum
import os
import signal
import subprocess
import sys
from pathlib import Path

import attrs
import trio

from launcher.http_client import HttpConnection, NoResponseError, NotSentError

HOST = "127.0.0.1"
_PROJECT = Path(__file__).resolve().parents[2]
_POLL_SECONDS = 0.02
_END_SECONDS = 8.0
_LOG_TAIL_BYTES = 2000


class NodeState(enum.Enum):
    """The state of the node's process, as far as the launcher knows."""

    STARTING = "starting"
    UP = "up"
    STOPPED = "stopped"
    """Paused by SIGSTOP."""
    DOWN = "down"


class NodeExitedError(Exception):
    """A node exited unexpectedly. The message includes the end of its log."""

    def __init__(self, node_id: int, status: int, tail: str) -> None:
        self.status = status
        super().__init__(
            f"node {node_id} exited unexpectedly with status {status}; the end of its log:\n{tail}"
        )


@attrs.define
class NodeProcess:
    """A node that can be killed, paused and restarted, with fixed ports and directory."""

    node_id: int
    raft_port: int
    http_port: int
    data_dir: Path
    """Contains the node's data directory and its output file."""
    arguments: tuple[str, ...]
    """Extra command-line options for the node."""
    project: Path = _PROJECT
    """The checkout that the node runs from."""
    state: NodeState = NodeState.DOWN
    starts: int = 0
    _process: subprocess.Popen[bytes] | None = None

    @property
    def directory(self) -> Path:
        """The node's data directory."""
        return self.data_dir / f"node-{self.node_id}"

    @property
    def log_path(self) -> Path:
        """The file that collects the node's output, across restarts."""
        return self.data_dir / f"node-{self.node_id}.log"

    def start(self) -> None:
        """Start the process.

        NB: this must not run in a worker thread. Linux treats the creating thread as the parent,
        and would kill the node when that thread exits.

        Raises:
            RuntimeError: the previous process is still running on this directory.
        """
        if self._process is not None:
            raise RuntimeError(f"node {self.node_id} is already running")
        command = [
            sys.executable,
            str(self.project / "examples" / "raft_multi_node.py"),
            "--node-id",
            str(self.node_id),
            "--port",
            str(self.raft_port),
            "--host",
            HOST,
        ]
        command += [
            "--http",
            str(self.http_port),
            "--http-host",
            HOST,
            "--data-dir",
            str(self.directory),
        ]
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(
                [*command, *self.arguments, "--watch-stdin"],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                process_group=0,
                env={**os.environ, "PYTHONPATH": str(self.project)},
            )
        self.state = NodeState.STARTING
        self.starts += 1

    async def wait_ready(self) -> None:
        """Wait until the node responds over HTTP.

        Raises:
            NodeExitedError: the process exited instead.
        """
        async with HttpConnection(HOST, self.http_port) as connection:
            while True:
                self.check_alive()
                try:
                    response = await connection.request("GET", "/status")
                except (NotSentError, NoResponseError):
                    await trio.sleep(_POLL_SECONDS)
                    continue
                if (
                    response.status == 200 and self.state is not NodeState.DOWN
                ):  # It may have been killed since it responded.
                    self.state = NodeState.UP
                    return

    def check_alive(self) -> None:
        """Check that the process is still running.

        Raises:
            NodeExitedError: the process exited unexpectedly.
        """
        if self._process is not None and (status := self._process.poll()) is not None:
            self._forget()
            raise NodeExitedError(self.node_id, status, self._log_tail())

    async def kill(self) -> None:
        """Kill the process with SIGKILL."""
        self.state = NodeState.DOWN  # First, so that the exit does not count as a crash.
        self._signal(signal.SIGKILL)
        await self._wait_ended()

    def stop(self) -> None:
        """Pause the process with SIGSTOP."""
        self._signal(signal.SIGSTOP)
        self.state = NodeState.STOPPED

    def resume(self) -> None:
        """Resume a paused process."""
        self._signal(signal.SIGCONT)
        self.state = NodeState.UP

    def end_nowait(self) -> None:
        """Ask the process to shut down gracefully."""
        self._signal(signal.SIGCONT)
        self._signal(signal.SIGTERM)

    async def upgrade(self) -> None:
        """Shut the process down, and use the current checkout for the next start."""
        self.state = NodeState.DOWN  # First, so that the exit does not count as a crash.
        await self.end()
        self.project = _PROJECT

    async def end(self) -> None:
        """Shut the process down gracefully, and kill it if that takes too long.

        Cancellation: the process is killed.
        """
        try:
            self.end_nowait()
            with trio.move_on_after(_END_SECONDS):
                await self._wait_ended()
        finally:
            if self._process is not None:
                self._signal(signal.SIGKILL)
                self._process.wait()
                self._forget()

    async def _wait_ended(self) -> None:
        while self._process is not None and self._process.poll() is None:
            await trio.sleep(_POLL_SECONDS)
        self._forget()

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(number)

    def _forget(self) -> None:
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()
        self._process = None
        self.state = NodeState.DOWN

    def _log_tail(self) -> str:
        try:
            with self.log_path.open("rb") as log:
                log.seek(max(0, log.seek(0, os.SEEK_END) - _LOG_TAIL_BYTES))
                return log.read().decode(errors="replace")
        except OSError as error:
            return f"(no log: {error})"

"""Starts, kills and calls the processes that run `node`, for `registers`."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import trio

from tests.support import progress


class NodeDownError(Exception):
    """The node exited, or the connection to it broke."""


class Node:
    """The process of one node, across restarts."""

    def __init__(self, number: int, folder: Path, options: dict[str, Any]) -> None:
        self.number, self.options = number, options
        self.clients = str(folder / f"{number}.sock")
        self.log = folder / f"{number}.log"
        self._process: subprocess.Popen[bytes] | None = None

    async def start(self, election_timeout: float) -> None:
        options = {**self.options, "clients": self.clients, "election_timeout": election_timeout}
        with self.log.open("ab") as log:
            # NB: not in a worker thread, because Linux would treat that thread as the parent.
            self._process = subprocess.Popen(  # noqa: ASYNC220  # it takes a millisecond
                [sys.executable, "-m", "tests.tools.torture.node", json.dumps(options)],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )
        with progress.fail_if_stalled():
            while True:
                self.check()
                with contextlib.suppress(NodeDownError):
                    await self.ask(kind="status")
                    break
                await trio.sleep(0.05)

    def check(self) -> None:
        """Check that the process is still running.

        Raises:
            RuntimeError: it exited unexpectedly.
        """
        if self._process is not None and self._process.poll() is not None:
            tail = self.log.read_text(errors="replace")[-4000:]
            raise RuntimeError(f"node {self.number} exited unexpectedly:\n{tail}")

    def signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(number)

    async def kill(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            while process.poll() is None:
                await trio.sleep(0.01)
            assert process.stdin is not None
            process.stdin.close()

    def end(self) -> None:
        """Kill the process at the end of the run, even if it is paused."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    @contextlib.asynccontextmanager
    async def connected(self) -> AsyncIterator[Callable[..., Awaitable[dict[str, Any]]]]:
        """Connect to the node, and yield a function that makes one call.

        Raises:
            NodeDownError: the node is down. If a call raises it, its outcome is unknown.
        """
        try:
            stream = await trio.open_unix_socket(self.clients)
        except OSError as error:
            raise NodeDownError(str(error)) from error

        async def ask(**request: Any) -> dict[str, Any]:
            answer = b""
            try:
                await stream.send_all(json.dumps(request).encode() + b"\n")
                while not answer.endswith(b"\n"):
                    data = await stream.receive_some(65536)
                    if not data:
                        raise NodeDownError("the node closed the connection")
                    answer += data
            except trio.BrokenResourceError as error:
                raise NodeDownError(str(error)) from error
            return json.loads(answer)

        async with stream:
            yield ask

    async def ask(self, **request: Any) -> dict[str, Any]:
        async with self.connected() as ask:
            return await ask(**request)

"""Runs ``trioraft dev`` and other programs as a user would, hidden from all other clusters."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.support import ROOT, progress


class Terminal:
    """Starts programs in a directory, and stops those that remain at the end."""

    def __init__(self, directory: Path, ending: ExitStack) -> None:
        self.directory, self._ending = directory, ending
        (directory / "tmp").mkdir()
        self.environment = os.environ | {
            "PYTHONPATH": str(ROOT),
            "TRIORAFT_DEV_FILE": str(directory / "dev.json"),
            "TMPDIR": str(directory / "tmp"),
        }

    def start(self, *arguments: str, **more: Any) -> subprocess.Popen[str]:
        """Start Python with these arguments."""
        process = subprocess.Popen(
            [sys.executable, "-W", "error", *arguments],
            **{"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE} | more,
            text=True,
            cwd=self.directory,
            env=self.environment,
        )
        self._ending.enter_context(process)
        self._ending.callback(process.terminate)
        return process

    def run(self, *arguments: str) -> str:
        """Run Python, which must succeed, and return its output."""
        process = self.start(*arguments)
        output = progress.communicate(process)[0]
        assert process.returncode == 0, output
        return output

    def trioraft(self, *arguments: str) -> str:
        return self.run("-m", "trioraft", *arguments)

    def dev(self, *arguments: str, **more: Any) -> Dev:
        """Start a cluster on free ports, and wait until it is ready."""
        return Dev(self.start("-m", "trioraft", "dev", "--json", "--port=0", *arguments, **more))


class Dev:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.ready = self.expect("ready")
        self.nodes = {node["node"]: node for node in self.ready["nodes"]}

    def expect(self, event: str) -> dict[str, Any]:
        document = json.loads(progress.read_line(self.process))
        assert document["event"] == event
        return document


@contextmanager
def open_terminal(directory: Path) -> Iterator[Terminal]:
    with ExitStack() as ending:
        yield Terminal(directory, ending)


def listens(address: str) -> bool:
    host, _, port = address.partition(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0

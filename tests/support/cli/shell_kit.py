"""Runs `shell_nodes` and the command as processes."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support import ROOT, progress
from tests.support.cli.kit import Ran, run


class Nodes:
    def __init__(self, process: subprocess.Popen[str], base: Path) -> None:
        self.process, self.base = process, base
        self.addresses: list[str] = json.loads(progress.read_line(process))
        self.option = f"--node={','.join(self.addresses)}"

    def stop(self, node_id: int) -> None:
        print(node_id, file=self.process.stdin, flush=True)

    def run(self, command: str, *arguments: str | Path) -> Ran:
        return run(command, self.option, *arguments)

    @contextmanager
    def start(self, command: str, *arguments: str, **options: Any) -> Iterator[subprocess.Popen]:
        """Run the command in a process, with pipes unless `options` say otherwise."""
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        words = [sys.executable, "-m", "trioraft", command, self.option, *arguments]
        with subprocess.Popen(words, cwd=ROOT, **pipes | options) as process:
            try:
                yield process
            finally:
                process.kill()


@contextmanager
def three_nodes(base: Path) -> Iterator[Nodes]:
    with subprocess.Popen(
        [sys.executable, "-m", "tests.cli.shell_nodes", str(base)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
    ) as process:
        try:
            yield Nodes(process, base)
        finally:
            process.kill()

"""The processes of a benchmark. Each answers a line of JSON to each line of JSON, and ends when its
stdin is closed.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Self

import attrs
from kv_node.log_limits import LogLimits
from launcher.disk_usage import DirectoryUse, measure_directory

_EXAMPLES = str(Path(__file__).resolve().parents[1])
_END_SECONDS = 10


class Child:
    """One process: a program in Python that stands beside this one, or any other by its path."""

    def __init__(self, program: str, *arguments: str) -> None:
        self._program = Path(program).name
        command = [program, *arguments]
        if program.startswith("benchmarks."):
            command = [sys.executable, "-P", "-m", *command]
        path = os.pathsep.join(filter(None, [_EXAMPLES, os.environ.get("PYTHONPATH")]))
        self.process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "PYTHONPATH": path},
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Closing its stdin ends it; if not, it is killed."""
        with self.process:
            if self.process.stdin is not None:
                with suppress(BrokenPipeError):  # it has ended by itself
                    self.process.stdin.close()
            try:
                self.process.wait(_END_SECONDS)
            except subprocess.TimeoutExpired:
                self.process.kill()

    def ask(self, request: dict[str, Any]) -> None:
        """Send a request; `answer` reads the answer to it."""
        if self.process.stdin is None:
            raise SystemExit("the process has no stdin")
        print(json.dumps(request), file=self.process.stdin, flush=True)

    def answer(self) -> Any:
        """Read one answer. A process that ends instead ends the program."""
        line = self.process.stdout.readline() if self.process.stdout is not None else ""
        if not line:
            raise SystemExit(f"error: {self._program} ended with status {self.process.wait()}")
        return json.loads(line)

    def call(self, name: str, **arguments: Any) -> Any:
        """Send a request to a node and wait for its answer."""
        self.ask({"do": name, **arguments})
        return self.answer()

    def memory(self) -> Memory:
        """Return the memory that the process uses."""
        lines = Path(f"/proc/{self.process.pid}/status").read_text().splitlines()
        kilobytes = {
            name: int(value.split()[0])
            for name, _, value in (line.partition(":") for line in lines)
            if name in ("VmRSS", "VmHWM")
        }
        return Memory(kilobytes["VmRSS"] * 1024, kilobytes["VmHWM"] * 1024)

    def forget_peak(self) -> None:
        """Measure the peak of its memory from now on."""
        Path(f"/proc/{self.process.pid}/clear_refs").write_text("5")


@attrs.frozen
class Memory:
    """Bytes that a process has resident."""

    now: int
    peak: int


@attrs.frozen
class NodeDirectory:
    """A node of a benchmark while it does not run: its number, its directory, its settings."""

    number: int
    ports: Sequence[int]
    """The ports of all nodes, in the order of their numbers."""
    data_dir: Path
    groups: int = 1
    machine: str = "counting"
    machine_size: int = 1
    limits: LogLimits = attrs.Factory(LogLimits)
    certificates: Path | None = None
    """The directory of `trioraft certificates`. None: plain text."""

    @property
    def path(self) -> Path:
        return self.data_dir / f"node-{self.number}"

    def start(self) -> Child:
        """Start the node."""
        where = [word for port in self.ports for word in ("--port", str(port))]
        node = [
            "--node-id",
            str(self.number),
            "--data-dir",
            str(self.path),
            "--groups",
            str(self.groups),
        ]
        machine = ["--machine", self.machine, "--machine-size", str(self.machine_size)]
        tls = [] if self.certificates is None else ["--certificates", str(self.certificates)]
        return Child("benchmarks.node", *where, *node, *machine, *tls, *self.limits.arguments())

    def measure(self) -> DirectoryUse:
        """Return the size of the node's directory."""
        return measure_directory(self.path)


@contextmanager
def killed_after(seconds: float, children: Collection[Child]) -> Iterator[None]:
    """Run the benchmark. If its processes hang, the program ends instead of waiting for them."""

    def kill() -> None:
        for child in tuple(children):
            child.process.kill()

    watchdog = threading.Timer(seconds, kill)
    watchdog.daemon = True
    watchdog.start()
    try:
        yield
    finally:
        watchdog.cancel()

"""The child processes of a benchmark.

Each reads one JSON request per line, writes one JSON response per line, and exits on EOF.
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
    """A child process: a dotted module name in this package, or the path of an executable."""

    def __init__(
        self, program: str, *arguments: str, library: Path | None = None, python: Path | None = None
    ) -> None:
        """
        Args:
            library: a directory to import trioraft from, instead of the installed one.
            python: the interpreter for a module, instead of this process's.
        """
        self._program = Path(program).name
        command = [program, *arguments]
        if program.startswith("benchmarks."):
            command = [str(python or sys.executable), "-P", "-m", *command]
        folders = [library, _EXAMPLES, os.environ.get("PYTHONPATH")]
        path = os.pathsep.join(str(folder) for folder in folders if folder)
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
        """Close the child's stdin so that it exits, and kill it if it does not."""
        with self.process:
            if self.process.stdin is not None:
                with suppress(BrokenPipeError):  # it has already exited
                    self.process.stdin.close()
            try:
                self.process.wait(_END_SECONDS)
            except subprocess.TimeoutExpired:
                self.process.kill()

    def send(self, request: dict[str, Any]) -> None:
        """Send a request. Use `receive` to read the response."""
        if self.process.stdin is None:
            raise SystemExit("the process has no stdin")
        print(json.dumps(request), file=self.process.stdin, flush=True)

    def receive(self) -> Any:
        """Read one response. Aborts the benchmark if the child has exited."""
        line = self.process.stdout.readline() if self.process.stdout is not None else ""
        if not line:
            raise SystemExit(f"error: {self._program} exited with status {self.process.wait()}")
        return json.loads(line)

    def call(self, name: str, **arguments: Any) -> Any:
        """Send a request to a node and wait for the response."""
        self.send({"do": name, **arguments})
        return self.receive()

    def memory(self) -> Memory:
        """Return the child's memory use. The peak is ``VmHWM``, because ``ru_maxrss`` would include
        the peak of the parent.
        """
        lines = Path(f"/proc/{self.process.pid}/status").read_text().splitlines()
        kilobytes = {
            name: int(value.split()[0])
            for name, _, value in (line.partition(":") for line in lines)
            if name in ("VmRSS", "VmHWM")
        }
        return Memory(kilobytes["VmRSS"] * 1024, kilobytes["VmHWM"] * 1024)

    def reset_peak(self) -> None:
        """Reset the peak memory counter."""
        Path(f"/proc/{self.process.pid}/clear_refs").write_text("5")


@attrs.frozen
class Memory:
    """The resident memory of a process, in bytes."""

    now: int
    peak: int


@attrs.frozen
class NodeDirectory:
    """Everything needed to start a benchmark node: its id, directory and settings."""

    number: int
    ports: Sequence[int]
    """The ports of all nodes, ordered by node id."""
    data_dir: Path
    groups: int = 1
    machine: str = "counting"
    machine_size: int = 1
    limits: LogLimits = attrs.Factory(LogLimits)
    certificates: Path | None = None
    """The output directory of `trioraft certificates`, or None for plaintext."""
    library: Path | None = None
    """See `Child`."""
    quic: bool = False
    """Whether to use QUIC, which needs `certificates`."""
    python: Path | None = None
    """See `Child`."""
    without: str | None = None
    """An optimization to turn off; see optimizations.py."""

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
        quic = ["--quic"] if self.quic else []
        without = [] if self.without is None else ["--without", self.without]
        arguments = [*where, *node, *machine, *tls, *quic, *without, *self.limits.arguments()]
        return Child("benchmarks.node", *arguments, library=self.library, python=self.python)

    def measure(self) -> DirectoryUse:
        """Return the size of the node's directory."""
        return measure_directory(self.path)


@contextmanager
def killed_after(seconds: float, children: Collection[Child]) -> Iterator[None]:
    """Kill the children if the block takes too long, so that a hang aborts the benchmark."""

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

"""Behavior of Python and the operating system that the library and its measurements rely on."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from tests.support import progress

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(sys.platform != "linux", reason="specific to Linux"),
]


def test_a_nonblocking_read_works_or_fails_in_a_known_way(tmp_path: Path) -> None:
    """The storage falls back to a thread on exactly these errors. conda-forge's Python is built
    without `preadv2`, so it lacks `os.RWF_NOWAIT` and rejects the flag's value.
    """
    (tmp_path / "file").write_bytes(b"cached")
    buffer = bytearray(6)
    with (tmp_path / "file").open("rb") as file:
        if not hasattr(os, "RWF_NOWAIT"):
            with pytest.raises(NotImplementedError):
                os.preadv(file.fileno(), [buffer], 0, 8)
            return
        try:
            count = os.preadv(file.fileno(), [buffer], 0, os.RWF_NOWAIT)
        except OSError as error:
            pytest.skip(f"this file system cannot read without blocking: {error}")
    assert (count, buffer) == (6, b"cached")


@pytest.mark.processes
def test_the_peak_memory_of_a_child_excludes_that_of_its_parent() -> None:
    """Memory tests and benchmarks read `VmHWM`, because a child inherits `ru_maxrss`."""
    ballast = b"x" * (64 << 20)
    command = [sys.executable, "-I", "-S", "-c", "print(open('/proc/self/status').read())"]
    status = progress.run(command, capture_output=True, text=True, check=True).stdout
    [kilobytes] = (line.split()[1] for line in status.splitlines() if line.startswith("VmHWM:"))
    assert 0 < int(kilobytes) * 1024 < len(ballast) / 2

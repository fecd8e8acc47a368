"""Each command of the recovery drill in docs/backup.md runs as printed."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from launcher.ports import free_ports, is_free

from tests import progress

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "backup.md").read_text()
BLOCKS = dict(re.findall(r"<!-- name: ([\w-]+) -->\n```\w+\n(.*?)```", PAGE, re.DOTALL))

UNTIL_UP = "until trioraft status > /dev/null 2>&1; do sleep 0.1; done"
"""Waits for a node to start. A person typing the commands is slow enough not to need this."""
STOP = "kill $(jobs -p); wait"
"""Stops the nodes, which the page describes only in prose."""

SCRIPT = [
    BLOCKS["three-nodes"],
    "echo ---",
    BLOCKS["lose-one-disk"],
    BLOCKS["replace-it"],
    BLOCKS["lose-two-disks"],
    "echo ---",
    BLOCKS["be-back"],
    "echo ---",
    BLOCKS["three-again"],
    UNTIL_UP,
    BLOCKS["add-them"],
    BLOCKS["back-up"],
    STOP,
    BLOCKS["restore"],
    STOP,
]


def three_ports() -> int:
    """Return the first of three consecutive free ports."""
    while True:
        [first] = free_ports(1)
        if all(is_free(first + more) for more in (1, 2)):
            return first


@pytest.mark.slow
@pytest.mark.processes
def test_the_drill_runs_as_printed(tmp_path: Path) -> None:
    port = three_ports()
    bin_path = tmp_path / "bin"
    bin_path.mkdir()
    for name, arguments in (("python", ""), ("trioraft", "-m trioraft")):
        program = bin_path / name
        program.write_text(f'#!/bin/sh\nexec {sys.executable} {arguments} "$@"\n')
        program.chmod(0o700)
    (tmp_path / "notes.py").write_text((ROOT / "examples" / "notes.py").read_text())
    script = "set -e\n" + "\n".join(SCRIPT).replace("127.0.0.1:5001", f"127.0.0.1:{port}")
    with (tmp_path / "out").open("w") as out, (tmp_path / "errors").open("w") as errors:
        shell = subprocess.Popen(
            ["bash", "-c", script],
            cwd=tmp_path,
            stdout=out,
            stderr=errors,
            start_new_session=True,
            env={
                **os.environ,
                "PATH": f"{bin_path}:{os.environ['PATH']}",
                "PYTHONPATH": str(ROOT),
                "PORT": str(port),
                "TRIORAFT_NODE": f"127.0.0.1:{port}",
            },
        )
    try:
        status = progress.wait(shell)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)  # nodes left behind by a failed script
        shell.wait()
    printed = (tmp_path / "out").read_text()
    assert status == 0, printed + (tmp_path / "errors").read_text()
    first, replaced, back, rest = printed.split("---\n")
    assert first == "written by three nodes\n"
    assert replaced.endswith("group 1 has voters 1, 2 and 3 now\n")
    assert back.endswith(BLOCKS["be-back-prints"])
    assert "1 group recovered. Next:" in back
    assert rest.endswith(BLOCKS["restore-prints"])


def test_each_command_of_the_page_is_run() -> None:
    assert {name for name in BLOCKS if not name.endswith("-prints")} == {
        name for name, block in BLOCKS.items() if block in SCRIPT
    }

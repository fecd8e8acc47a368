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

from tests.support import ROOT, progress

PAGE = (ROOT / "docs" / "backup.md").read_text()
BLOCKS = dict(re.findall(r"<!-- name: ([\w.-]+) -->\n```\w+\n(.*?)```", PAGE, re.DOTALL))

STEPS = [
    "three-nodes",
    "lose-one-disk",
    "replace-it",
    "lose-two-disks",
    "be-back",
    "three-again",
    "back-up",
    "restore",
]


def typed(block: str, port: int) -> str:
    """Add the pauses that the page asks for: wait until the started nodes respond."""
    lines, starting = [], []
    for line in block.splitlines():
        if found := re.match(r"trioraft serve .*--node-id (\d)", line):
            starting.append(f"127.0.0.1:{port + int(found[1]) - 1}")
        lines.append(line)
        if found and not block.partition(line)[2].startswith("\ntrioraft serve"):
            # Exit code 2 means that the node is unreachable, and 1 that it has a problem.
            lines += [
                f"until trioraft status --node {each} &> /dev/null || [ $? = 1 ]; do :; done"
                for each in starting
            ]
    return "\n".join(lines)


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
    program = bin_path / "trioraft"
    program.write_text(f'#!/bin/sh\nexec {sys.executable} -m trioraft "$@"\n')
    program.chmod(0o700)
    config = re.sub(r":500(\d)", lambda found: f":{port + int(found[1]) - 1}", BLOCKS["drill.toml"])
    (tmp_path / "drill.toml").write_text(config)
    blocks = {name: typed(BLOCKS[name], port) for name in STEPS}
    for name in ("replace-it", "three-again"):
        blocks[name] += "\ntrioraft list-groups"
    script = "set -e\n" + "\necho ---\n".join(blocks.values()) + "\nkill $(jobs -p); wait"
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
                "TRIORAFT_ALLOW_TMPFS": "1",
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
    outputs = dict(zip(STEPS, printed.split("---\n"), strict=True))
    for name in ("replace-it", "three-again"):
        assert re.search(r"^kv .* 1, 2 and 3\n\Z", outputs[name], re.MULTILINE), outputs[name]
    assert "2 groups recovered" in outputs["be-back"]
    assert outputs["restore"].endswith("a\twritten by three nodes\nb\twritten by one node\n")


def test_each_block_of_the_drill_is_run() -> None:
    drill = PAGE.partition("## Recovery drill")[2]
    assert re.findall(r"<!-- name: (\S+) -->\n```sh", drill) == STEPS
    assert drill.count("```sh") == len(STEPS)

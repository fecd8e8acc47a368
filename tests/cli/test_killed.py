"""``recover``, ``restore`` and ``backup`` resume after ``kill -9``. With ``KILLED_EVERYWHERE`` in
the environment, they are killed before every disk operation.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT, progress
from tests.support.cli.backups import make
from tests.support.cli.kit import made_of, make_node, run
from tests.support.cli.nodes import four_nodes
from trioraft._types import EntryId

KILLED_EVERYWHERE = "KILLED_EVERYWHERE" in os.environ

PROGRAM = """
import os, signal, sys
from trioraft.storage import RealDisk
from trioraft.cli import main

steps, work = int(sys.argv.pop(1)), RealDisk._run

async def step(disk, *arguments, **options):
    global steps
    steps -= 1
    if not steps:
        os.kill(os.getpid(), signal.SIGKILL)
    return await work(disk, *arguments, **options)

RealDisk._run = step
code = main()
sys.stderr.write(f"steps {-steps}")
sys.exit(code)
"""


BACKUP = """
import os, signal, sys
from trioraft.cli import main
from trioraft.cli._backup import _part_file

steps, write = int(sys.argv.pop(1)), _part_file._write

def step(file, data):
    global steps
    steps -= 1
    if not steps:
        write(file, data[: len(data) // 2])
        os.kill(os.getpid(), signal.SIGKILL)
    write(file, data)

_part_file._write = step
code = main()
sys.stderr.write(f"steps {-steps}")
sys.exit(code)
"""


def run_until(
    steps: int, *arguments: str | Path, program: str = PROGRAM
) -> subprocess.CompletedProcess[str]:
    """Run the command in a process that kills itself before disk operation number `steps`.

    A backup is killed in the middle of a write.
    """
    return progress.run(
        [sys.executable, "-c", program, str(steps), *map(str, arguments)],
        capture_output=True,
        text=True,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )


def some_of(total: int, *eighths: int) -> list[int]:
    """Return the steps before which a command is killed."""
    return [*range(1, total + 1)] if KILLED_EVERYWHERE else [total * each // 8 for each in eighths]


def steps_of(*arguments: str | Path, program: str = PROGRAM) -> int:
    """Return the number of steps in an uninterrupted run of the command."""
    done = run_until(0, *arguments, program=program)
    assert done.returncode == 0, done.stderr
    return int(done.stderr.rpartition("steps ")[2])


@pytest.mark.slow
@pytest.mark.processes
def test_a_killed_recovery_resumes(tmp_path: Path) -> None:
    def home(name: str) -> Path:
        log = made_of((1, 30))
        return make_node(tmp_path / name, 1, log, snapshot=EntryId(1, 20), start=EntryId(1, 20))

    whole = home("whole")
    options = "--as-only-voter", "--yes", "--token-floor", "1000"
    total = steps_of("recover", whole, *options)
    refused = 0
    for number in some_of(total, 2, 5, 7):
        killed = home(str(number))
        ran = run_until(number, "recover", killed, *options)
        assert ran.returncode == -9
        if (killed / "unfinished" / "copies").exists():
            refused += 1
            assert "a recovery or a restore of this directory was interrupted" in (
                run("inspect", killed).out
            )
        again = run("recover", killed, *options)
        assert (again.code, again.err) == (0, "")
        [group] = run("inspect", killed, "--json").document["groups"]
        assert group["incarnation"] >= 1 << 31
        assert group["snapshot"] == {"index": 1001, "term": 1}
        assert group["last"] == {"index": 1001 + 10 + 2, "term": 1}
        assert run("fsck", killed).code == 0
    assert refused


@pytest.mark.processes
@pytest.mark.parametrize("eighths", [(3,), pytest.param((3, 7), marks=pytest.mark.slow)])
def test_a_killed_restore_resumes(tmp_path: Path, eighths: tuple[int, ...]) -> None:
    backup, _ = make(tmp_path)

    def into(name: str) -> list[str]:
        return ["--into", *(f"{each}={tmp_path / name / str(each)}" for each in (1, 2))]

    total = steps_of("restore", backup, *into("whole"))
    for number in some_of(total, *eighths):
        name = f"new-{number}"
        assert run_until(number, "restore", backup, *into(name)).returncode == -9
        nodes = [tmp_path / name / str(each) for each in (1, 2)]
        is_complete = all(
            node.exists() and not (node / "unfinished" / "new-directory").exists() for node in nodes
        )
        again = run("restore", backup, *into(name))
        if is_complete:  # killed just before its final output
            assert "this is the directory of a node" in again.err
        else:
            assert (again.code, again.err) == (0, "")
            assert not any((node / "unfinished").exists() for node in nodes)
        assert run("fsck", *nodes).code == 0
        keys = [
            [group["incarnation"] for group in run("inspect", node, "--json").document["groups"]]
            for node in nodes
        ]
        assert keys[0] == keys[1]


@pytest.mark.processes
@pytest.mark.slow
def test_a_killed_backup_resumes(tmp_path: Path) -> None:
    with four_nodes() as addresses:
        words = ["backup", addresses[1], "--group", "7", "--group", "8"]
        total = steps_of(*words, tmp_path / "whole", program=BACKUP)
        for number in some_of(total, 3, 7):
            path = tmp_path / str(number)
            assert run_until(number, *words, path, program=BACKUP).returncode == -9
            assert not path.exists()
            assert run(*words, path).code == 0
            ran = run("restore", path, "--into", f"1={tmp_path / 'new' / str(number)}", "--json")
            assert ran.code == 0
            assert [group["group"] for group in ran.document["groups"]] == [7, 8]

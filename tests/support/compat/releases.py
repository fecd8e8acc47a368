"""Extracts earlier releases from the git history, and runs programs with their code."""

from __future__ import annotations

import compileall
import functools
import io
import json
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Any, Final

from tests.support import ROOT, progress

PROGRAMS: Final = ROOT / "tests/compat/programs"

RELEASES: Final = ("b8069af", "39edcf2", "d51722c2", "2c3eebc6")
"""Oldest first. Add each new release here, to `LEVELS` and to docs/support.md."""

LEVELS: Final = {"39edcf2": 0, "d51722c2": 4, "2c3eebc6": 5}
"""The feature level of each release whose nodes can be in one cluster with current ones."""


class NoHistoryError(Exception):
    """A release is not available: this is a source archive or a shallow clone."""


@functools.cache
def why_no_history() -> str | None:
    """Return why the releases are not available, or None if they are."""
    # Without the first check, git would use a repository in which the source archive was unpacked.
    if not (ROOT / ".git").exists():
        cause = "this is not a clone"
    elif shutil.which("git") is None:
        cause = "git is not installed"
    elif _git("cat-file", "-e", f"{RELEASES[0]}^{{commit}}").returncode == 0:
        return None
    elif _git("rev-parse", "--is-shallow-repository").stdout.strip() == b"true":
        cause = "this clone is shallow: run `git fetch --unshallow`"
    else:
        cause = f"this repository lacks the commit {RELEASES[0]}"
    return f"earlier releases come from the git history, but {cause}"


def unpack(into: Path, commit: str = RELEASES[-1]) -> None:
    """Extract a release into a directory, and byte-compile its library.

    Raises:
        NoHistoryError: see `why_no_history`.
    """
    if reason := why_no_history():
        raise NoHistoryError(reason)
    packed = _git("archive", "--format=zip", commit, "trioraft", "examples", "docs/api.rst")
    assert packed.returncode == 0, packed.stderr
    with zipfile.ZipFile(io.BytesIO(packed.stdout)) as archive:
        archive.extractall(into)
    # With PYTHONDONTWRITEBYTECODE, each process would otherwise compile the library again.
    compileall.compile_dir(into / "trioraft", quiet=1)


def _git(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    return progress.run(["git", *arguments], cwd=ROOT, capture_output=True)


def command(program: str, *arguments: object) -> list[str]:
    """The command line of one of the `PROGRAMS`."""
    return [sys.executable, str(PROGRAMS / f"{program}.py"), *map(str, arguments)]


def environment(checkout: Path) -> dict[str, str]:
    """An environment that imports trioraft from `checkout`, and does not measure its coverage."""
    kept = {key: value for key, value in os.environ.items() if not key.startswith("COV")}
    return kept | {"PYTHONPATH": str(checkout)}


def run(checkout: Path, program: str, *arguments: object) -> Any:
    """Run a program with the code in `checkout`, and return the JSON that it prints."""
    done = progress.run(
        command(program, *arguments), env=environment(checkout), capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)

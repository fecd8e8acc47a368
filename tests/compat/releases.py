"""Extracts earlier releases from the git history, and runs programs with their code."""

from __future__ import annotations

import io
import json
import os
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).parents[2]
PROGRAMS: Final = Path(__file__).parent / "programs"

RELEASES: Final = ("b8069af", "39edcf2")
"""Oldest first. Add each new release here and to docs/support.md."""


class NoHistoryError(Exception):
    """A release is not available: this is an sdist or a shallow clone."""


def unpack(into: Path, commit: str = RELEASES[-1]) -> None:
    """Extract a release into a directory.

    Raises:
        NoHistoryError: git does not have it.
    """
    command = ["git", "archive", "--format=zip", commit, "trioraft", "examples", "docs/api.rst"]
    try:
        packed = subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        text = f"release {commit[:7]} is not available: clone the project with its full history"
        raise NoHistoryError(text) from error
    with zipfile.ZipFile(io.BytesIO(packed)) as archive:
        archive.extractall(into)


def command(program: str, *arguments: object) -> list[str]:
    """The command line of one of the `PROGRAMS`."""
    return [sys.executable, str(PROGRAMS / f"{program}.py"), *map(str, arguments)]


def environment(checkout: Path) -> dict[str, str]:
    """An environment that imports trioraft from `checkout`, and does not measure its coverage."""
    kept = {key: value for key, value in os.environ.items() if not key.startswith("COV")}
    return kept | {"PYTHONPATH": str(checkout)}


def run(checkout: Path, program: str, *arguments: object) -> Any:
    """Run a program with the code in `checkout`, and return the JSON that it prints."""
    done = subprocess.run(
        command(program, *arguments),
        env=environment(checkout),
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)

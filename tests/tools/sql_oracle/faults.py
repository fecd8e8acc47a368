"""Former bugs of `ReplicatedDatabase`, injected one at a time into a copy of the library."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.tools.mutants import ROOT, Mutant

FAULTS = (
    Mutant(
        "locked-stops-the-replica",
        "DROP TABLE under an open cursor is taken for a local error",
        "objects/_sqlite/_codes.py",
        "        sqlite3.SQLITE_LOCKED,  #",
        "        #",
    ),
    Mutant(
        "foreign-keys-on-in-migrations",
        "a table rebuild deletes the rows that refer to the table",
        "objects/_sqlite/_store.py",
        'db.run("PRAGMA foreign_keys = OFF")',
        "pass",
    ),
    Mutant(
        "recursive-triggers",
        "the usual updated_at trigger fires itself",
        "objects/_sqlite/_store.py",
        '"recursive_triggers = OFF"',
        '"recursive_triggers = ON"',
    ),
)


def run_with(fault: Mutant, *options: str) -> str:
    """Run the test on a library with a fault. Return the failure that it prints, if any."""
    with tempfile.TemporaryDirectory() as name:
        tree = Path(name)
        for folder in ("trioraft", "tests"):
            shutil.copytree(ROOT / folder, tree / folder, ignore=shutil.ignore_patterns("*.pyc"))
        file = tree / "trioraft" / fault.path
        file.write_text(fault.apply(file.read_text()))
        run = _run(tree, *options)
    replay = re.search(r"^to replay: nox -s sql -- (.*)", run.stdout, re.MULTILINE)
    # The fault caused the failure only if the same program passes without it.
    is_found = replay and _run(ROOT, *replay[1].split(), "--no-shrink").returncode == 0
    return run.stdout if is_found else ""


def _run(tree: Path, *options: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "tests.tools.sql_oracle", *options],
        cwd=tree,
        stdout=subprocess.PIPE,
        text=True,
        timeout=3600,
        check=False,  # a failure is expected
    )

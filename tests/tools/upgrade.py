"""Upgrades clusters of the latest release to this version, node by node and under load.

The first run writes to a database and a map (`tests.support.compat.rolling`). The second has
pending timers, held locks and a prepared transaction (`tests.support.compat.busy`). The third is
`examples/cluster.py`, which takes any further options. Run this from the root of the project::

    python -m tests.tools.upgrade --seconds 60
    python -m tests.tools.upgrade --seconds 60 --churn
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import trio

from tests.support import ROOT
from tests.support.compat.busy import upgrade_while_busy
from tests.support.compat.releases import LEVELS, RELEASES, NoHistoryError, unpack
from tests.support.compat.rolling import upgrade_under_load


def main(arguments: Sequence[str]) -> int:
    """Run the upgrades; return the exit status."""
    launcher = [sys.executable, "examples/cluster.py", *arguments]
    if {"-h", "--help"} & {*arguments}:
        return subprocess.run(launcher, cwd=ROOT, check=False).returncode
    with tempfile.TemporaryDirectory(prefix="trioraft-") as directory:
        try:
            unpack(Path(directory))
        except NoHistoryError as error:
            print(f"error: {error}", file=sys.stderr)
            return 2
        orders = trio.run(upgrade_under_load, Path(directory), LEVELS[RELEASES[-1]], 500)
        print(
            f"upgraded from {RELEASES[-1]}: {orders} orders, none lost, replicas equal", flush=True
        )
        calls = trio.run(upgrade_while_busy, Path(directory), LEVELS[RELEASES[-1]])
        print(f"upgraded with timers, locks and a prepared transaction: {calls} calls", flush=True)
        command = [*launcher, "--upgrade-from", directory]
        return subprocess.run(command, cwd=ROOT, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

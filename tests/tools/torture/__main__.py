"""Run real nodes under faults, and check all results::

    python -m tests.tools.torture --minutes 20

The first half of the time is for `registers`, on three and then five nodes, and writes an HTML
timeline. The second half is for `application`. The exit status is 3 if a result was wrong.

To test the checker, inject one of the bugs in `tests/tools/mutants.py` into a copy of the project.
The exit status is then 0 if the bug is detected::

    python -m tests.tools.torture --plant forward-carried-out-twice --minutes 5
"""

from __future__ import annotations

import argparse
import math
import os
import random
import shutil
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path

import trio

from tests.tools.mutants import MUTANTS, copy_project
from trioraft.testing import PropertyViolation
from trioraft.testing._timeline import Record, render

from .application import EXPECTED, EXPECTED_OF_FAULTS, Application
from .registers import READS, WRITES, Run

FOUND = 3
"""The exit status for a failed check."""


def torture_planted(arguments: argparse.Namespace) -> int:
    """Run on a copy of the project with an injected bug. Return 0 if it is detected."""
    mutant = next(each for each in MUTANTS if each.name == arguments.plant)
    options = {"minutes": arguments.minutes, "seed": arguments.seed}
    options["only"] = arguments.only or "registers"
    command = [f"--{name}={value}" for name, value in options.items()]
    command += [f"--nodes={count}" for count in arguments.nodes or ()]
    with tempfile.TemporaryDirectory(prefix="planted-") as folder:
        file = copy_project(Path(folder)) / "trioraft" / mutant.path
        file.write_text(mutant.apply(file.read_text()))
        print(f"{mutant.name}: {mutant.schedule}", flush=True)
        run = subprocess.run(
            [
                *(sys.executable, "-m", "tests.tools.torture", *command),
                f"--page={arguments.page.absolute()}",
            ],
            cwd=folder,
            env={**os.environ, "PYTHONPATH": folder},
            check=False,  # the caller interprets the exit status
        )
    return int(run.returncode != FOUND)


def torture_registers(arguments: argparse.Namespace, seconds: float) -> int:
    sizes = arguments.nodes or [3, 5]
    records: list[Record] = []
    for count in sizes:
        print(f"{count} nodes, seed {arguments.seed}", flush=True)
        with tempfile.TemporaryDirectory(prefix="torture-") as folder:
            run = Run(count, seconds / len(sizes), arguments.seed, Path(folder))
            trio.run(run.run)
        records.append(run.record)
        arguments.page.write_text(render(records, "Torture"))
        if run.record.complaint:
            print("Not linearizable:", *run.record.violation, sep="\n  ")
            break
    calls = [call for record in records for call in record.calls if call.ended < math.inf]
    print(f"{len(calls):,} results checked; timeline in {arguments.page}")
    if any(record.complaint for record in records):
        return FOUND
    # Rejected calls are not in the history, so a kind of call that always fails would pass.
    if absent := {*READS, *WRITES} - {call.how for call in calls}:
        print("No call of these kinds succeeded:", ", ".join(sorted(absent)))
    return int(bool(absent))


def torture_application(arguments: argparse.Namespace, seconds: float) -> int:
    print(f"the application, seed {arguments.seed}", flush=True)
    folder, has_faults = Path(tempfile.mkdtemp(prefix="torture-")), not arguments.no_faults
    # A seed does not replay real processes, so these files are the only evidence.
    print(f"Logs, data and backups stay in {folder} if the run fails", flush=True)
    try:
        totals = trio.run(Application(seconds, arguments.seed, folder, has_faults=has_faults).run)
    except* PropertyViolation:
        traceback.print_exc(-2)
        status = FOUND
    else:
        shutil.rmtree(folder)
        print(*(f"{count:9} {name}" for name, count in sorted(totals.items())), sep="\n")
        expected = EXPECTED + EXPECTED_OF_FAULTS if has_faults else EXPECTED
        if absent := [name for name in expected if not totals[name]]:
            print("The run was too short or too slow to have any", ", ".join(absent))
        status = int(bool(absent))
    return status


WORKLOADS = {"registers": torture_registers, "application": torture_application}


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--minutes", type=float, default=20, help="total duration")
    parser.add_argument("--only", choices=WORKLOADS, help="default: both, half of the time each")
    parser.add_argument("--nodes", type=int, action="append", help="for registers; default: 3, 5")
    parser.add_argument("--no-faults", action="store_true", help="for the application")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    parser.add_argument("--page", type=Path, default=Path("torture.html"), help="the timeline file")
    parser.add_argument(
        "--plant", choices=[each.name for each in MUTANTS], metavar="BUG", help="inject this bug"
    )
    arguments = parser.parse_args()
    if arguments.plant:
        return torture_planted(arguments)
    names = [arguments.only] if arguments.only else [*WORKLOADS]
    for name in names:
        if status := WORKLOADS[name](arguments, 60 * arguments.minutes / len(names)):
            return status
    return 0


if __name__ == "__main__":
    sys.exit(main())

"""Run generated SQL programs on three replicas and on plain sqlite3, and compare."""

from __future__ import annotations

import argparse
import itertools
import logging
import sqlite3
import sys
import time
from collections import Counter

from . import plain
from .compare import Counts
from .faults import FAULTS, run_with
from .run import describe, failures


def find_faults(options: list[str]) -> int:
    found = 0
    for fault in FAULTS:
        failure = run_with(fault, *options)
        print(f"--- {fault.name}: {fault.schedule}\n{failure or 'NOT FOUND'}", flush=True)
        found += bool(failure)
    print(f"{found} of {len(FAULTS)} faults were found")
    return int(found < len(FAULTS))


def main() -> int:
    parser = argparse.ArgumentParser(prog="nox -s sql --", description=__doc__)
    parser.add_argument("--programs", type=int, default=200, help="how many (default 200)")
    parser.add_argument("--seed", type=int, default=0, help="of the first program (default 0)")
    parser.add_argument("--failures", type=int, default=1, help="stop after so many (default 1)")
    parser.add_argument("--no-shrink", action="store_true", help="print failing programs whole")
    parser.add_argument(
        "--faults", action="store_true", help="put known bugs into the library; each must be found"
    )
    arguments = parser.parse_args()
    if min(arguments.programs, arguments.failures) < 1:
        parser.error("--programs and --failures must be at least 1")
    if not plain.is_available():
        parser.error("the oracle needs a Python whose SQLite is a shared library")
    if arguments.faults:
        options = [f"--programs={arguments.programs}", f"--seed={arguments.seed}"]
        return find_faults(options + ["--no-shrink"] * arguments.no_shrink)
    logging.disable()  # each failed command is logged
    seeds = range(arguments.seed, arguments.seed + arguments.programs)
    counts, began, failed = Counts(Counter), time.process_time(), 0
    for failure in itertools.islice(failures(seeds, counts), arguments.failures):
        print(failure if arguments.no_shrink else failure.shrunk(), end="\n\n", flush=True)
        failed += 1
    if failed:
        return 1
    print(describe(counts))
    print(
        f"{len(seeds):,} programs on SQLite {sqlite3.sqlite_version}: no difference and no stopped"
        f" replica ({time.process_time() - began:.0f} s of CPU)"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())

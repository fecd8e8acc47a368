"""Checks transactions, messages and timers under faults, in virtual time."""

from __future__ import annotations

import argparse
import gc
import os
import time
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context

from .scenario import FAULTS, run_seed


def try_seed(seed: int, faults: int, is_verbose: bool) -> tuple[Counter[str], float, str | None]:
    """Return the totals of a seed, its CPU time, and its failure if any."""
    began = time.process_time()
    try:
        return run_seed(seed, faults, is_verbose=is_verbose), time.process_time() - began, None
    except Exception:  # noqa: BLE001  # reported by `main`
        return Counter(), time.process_time() - began, traceback.format_exc(-6, chain=False)


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=1000)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--faults", type=int, default=FAULTS, help="per seed")
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    parser.add_argument("--verbose", action="store_true", help="print the faults and the log")
    given = parser.parse_args(arguments)
    if min(given.seeds, given.faults, given.jobs) < 1:
        parser.error("--seeds, --faults and --jobs must be at least 1")
    seeds = range(given.first, given.first + given.seeds)
    totals, seconds, failed = Counter[str](), 0.0, []
    run = partial(try_seed, faults=given.faults, is_verbose=given.verbose)
    # Each seed begins with a full garbage collection, which need not visit the modules.
    with ProcessPoolExecutor(given.jobs, get_context("spawn"), _freeze) as pool:
        results = map(run, seeds) if given.jobs == 1 else pool.map(run, seeds)
        for done, (seed, (counts, used, failure)) in enumerate(zip(seeds, results, strict=True), 1):
            totals.update(counts)
            seconds += used
            if failure is not None:
                failed.append(seed)
                replay = f"--first {seed} --seeds 1 --faults {given.faults} --jobs 1 --verbose"
                print(f"{failure}To replay: python -m {__package__} {replay}", flush=True)
            if done % 50 == 0 or done == len(seeds):
                passed = done - len(failed)
                print(
                    f"{passed} of {done} seeds passed, in {seconds:.0f} s of CPU time", flush=True
                )
    print(*(f"{count:9} {name}" for name, count in sorted(totals.items())), sep="\n")
    if failed:
        print("Failed seeds:", *failed)
    return int(bool(failed))


def _freeze() -> None:
    gc.freeze()

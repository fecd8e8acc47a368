"""Runs the life of a cluster on real processes, and then in virtual time for many seeds::

    nox -s lifecycle
    nox -s lifecycle -- --only virtual --first 17 --seeds 1

A single seed also prints its steps and faults, and with ``--log`` the nodes' logs.
"""

from __future__ import annotations

import argparse
import logging
import os
import shutil
import sys
import tempfile
import time
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path

import trio

from . import processes, virtual
from .steps import Figures

say = partial(print, file=sys.stdout, flush=True)  # a virtual run replaces `sys.stdout`


def run_processes(groups: int) -> None:
    directory = Path(tempfile.mkdtemp(prefix="lifecycle-"))
    say(f"{groups} groups on real processes. After a failure, their logs stay in {directory}")
    figures = trio.run(processes.run, directory, groups, say)
    shutil.rmtree(directory)
    seconds = figures.write_seconds
    say(
        f"{len(seconds):,} acknowledged writes {figures.writes}: none failed, was lost or doubled\n"
        f"a write took {seconds[len(seconds) // 2] * 1000:.0f} ms (median),"
        f" {seconds[len(seconds) * 99 // 100] * 1000:.0f} ms (99 %),"
        f" {seconds[-1]:.1f} s (longest)\n"
        f"{figures.moved_during_backup} groups were seen moving during backup {figures.backups}\n"
        f"all {groups} groups were restored, with {figures.restored_items:,} items"
    )


def run_seed(seed: int, *, is_verbose: bool, has_log: bool) -> Figures | str:
    """Return the figures, or the description of a failure."""
    handler = logging.StreamHandler() if has_log else logging.NullHandler()
    logging.basicConfig(handlers=[handler], format="%(created).3f %(message)s")
    with tempfile.TemporaryDirectory(prefix="lifecycle-") as directory:
        try:
            return virtual.run(Path(directory), seed, say if is_verbose else lambda _: None)
        except Exception as error:  # noqa: BLE001  # the other seeds still run
            return "".join(traceback.format_exception(error))


def run_seeds(seeds: range, jobs: int, *, has_log: bool) -> bool:
    totals, failed, began = Counter[str](), list[int](), time.perf_counter()
    run = partial(run_seed, is_verbose=len(seeds) == 1, has_log=has_log)
    with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
        for seed, result in zip(seeds, pool.map(run, seeds), strict=True):
            if isinstance(result, str):
                failed.append(seed)
                say(f"seed {seed} FAILED:\n{result}")
                continue
            counts = {
                "virtual seconds": round(sum(result.seconds.values())),
                "acknowledged writes": len(result.write_seconds),
            }
            say(f"seed {seed}: {_listed(counts)}, the longest in {result.write_seconds[-1]:.1f} s")
            totals.update({**counts, **result.events})
    say(f"{len(seeds) - len(failed)} of {len(seeds)} seeds passed in", end=" ")
    say(f"{time.perf_counter() - began:.0f} s: {_listed(totals)}")
    if failed:
        say(f"failed: {failed}")
    return not failed


def _listed(counts: dict[str, int]) -> str:
    return ", ".join(f"{count:,} {name}" for name, count in counts.items())


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", choices=("processes", "virtual"))
    parser.add_argument("--groups", type=int, default=200, help="on real processes")
    parser.add_argument("--seeds", type=int, default=50)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    parser.add_argument("--log", action="store_true")
    given = parser.parse_args()
    if given.only != "virtual":
        run_processes(given.groups)
    seeds = range(given.first, given.first + given.seeds)
    return int(given.only != "processes" and not run_seeds(seeds, given.jobs, has_log=given.log))

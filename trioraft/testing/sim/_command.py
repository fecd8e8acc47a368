"""The simulator's command line: runs many seeds in parallel, or one seed with a full trace."""

from __future__ import annotations

import argparse
import contextlib
import gc
import multiprocessing
import os
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from itertools import zip_longest
from typing import Any, NamedTuple

import attrs

from .._violation import PropertyViolation
from ._injected_bugs import PLANTS, planted
from ._schedule import Schedule, Statistics, Trace, describe
from ._simulator import Simulator

PROGRAM = "python -m trioraft.testing.sim"
_CHUNK = 20
"""Seeds per job of a worker process."""


_SIZES = {
    "operations": (210, "minimum client operations per seed"),
    "faults": (10, "minimum faults per seed"),
    "duration": (20_000, "simulated milliseconds of faults and load"),
}
"""The size parameters of `run_seed`, each with its default and help text."""


class Job(NamedTuple):
    """A batch of seeds for one worker process."""

    seeds: range
    sizes: dict[str, Any]
    plant: str | None
    keep_going: bool
    compares: bool


@attrs.frozen
class Outcome:
    """The result of one seed."""

    statistics: Statistics | None
    violation: PropertyViolation | None
    wall: float


def run_seed(
    seed: int,
    *,
    operations: int = 210,
    faults: int = 10,
    duration: int = 20_000,
    trace: Trace | None = None,
) -> Statistics:
    """Simulate the schedule of one seed, and return its statistics.

    Args:
        operations: the minimum number of client operations.
        faults: the minimum number of faults.
        duration: how long faults and load last, in simulated milliseconds.
        trace: receives the events of the run.

    Raises:
        PropertyViolation: a property was violated. It carries the seed and the last events.
    """
    return Simulator(
        Schedule.draw(seed, operations=operations, faults=faults, duration=duration), trace=trace
    ).run()


def compare_paths(seed: int, **sizes: Any) -> Statistics:
    """Run one seed with the core's fast path disabled, toggled at random, and enabled.

    Raises:
        PropertyViolation: as `run_seed`, or the three traces differ.
    """
    schedule = Schedule.draw(seed, **sizes)

    def run(short_way: int) -> tuple[Statistics, list[str]]:
        trace = Trace(keep=None)
        return Simulator(attrs.evolve(schedule, short_way=short_way), trace=trace).run(), [*trace]

    done, expected = run(0)
    for _, lines in map(run, (500, 1000)):
        for place, (long, short) in enumerate(zip_longest(expected, lines)):
            if long != short:
                detail = f"the slow path gives\n{long}\nbut the fast path gives\n{short}"
                raise PropertyViolation("equal ways", detail, seed, tuple(lines[:place][-120:]))
    return done


def _run_chunk(job: Job) -> list[Outcome]:
    """Run a job's seeds, stopping at the first failure unless `keep_going` is set."""
    outcomes: list[Outcome] = []
    run = compare_paths if job.compares else run_seed
    # A run creates many reference cycles. Collecting once per job is much cheaper.
    gc.disable()
    try:
        with planted(job.plant) if job.plant else contextlib.nullcontext():
            for seed in job.seeds:
                begin = time.perf_counter()
                try:
                    done, violation = run(seed, **job.sizes), None
                except PropertyViolation as error:
                    done, violation = None, error
                outcomes.append(Outcome(done, violation, time.perf_counter() - begin))
                if violation is not None and not job.keep_going:
                    break
    finally:
        gc.enable()
        gc.collect()
    return outcomes


def _run_jobs(jobs: Sequence[Job], workers: int) -> Iterator[list[Outcome]]:
    if workers == 1:
        yield from map(_run_chunk, jobs)
        return
    with multiprocessing.get_context("spawn").Pool(workers) as pool:
        yield from pool.imap(_run_chunk, jobs)


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog=PROGRAM, description="Simulate clusters of the Raft core and check every property."
    )
    parser.add_argument(
        "--seeds", type=int, default=200, help="how many seeds to run (default: 200)"
    )
    parser.add_argument("--first", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--seed", type=int, help="run this one seed only")
    parser.add_argument("--trace", action="store_true", help="with --seed: print every event")
    parser.add_argument(
        "--digest", action="store_true", help="with --seed: print a fingerprint of the whole trace"
    )
    parser.add_argument("--plant", choices=sorted(PLANTS), help="inject this bug into the core")
    parser.add_argument(
        "--compare",
        action="store_true",
        help="run each seed with and without the core's fast path, and compare the traces",
    )
    for name, (default, text) in _SIZES.items():
        parser.add_argument(
            f"--{name}", type=int, default=default, help=f"{text} (default: {default})"
        )
    parser.add_argument(
        "--keep-going", action="store_true", help="run all seeds and list those that fail"
    )
    parser.add_argument(
        "--jobs", type=int, default=0, help="worker processes (default: one per CPU)"
    )
    return parser.parse_args(arguments)


def replay_command(options: argparse.Namespace, seed: int) -> str:
    """Return the command that replays a failing seed."""
    command = f"{PROGRAM} --seed {seed} --trace{' --compare' * options.compare}"
    for name, value in _sizes_of(options).items():
        if value != _SIZES[name][0]:
            command += f" --{name} {value}"
    return f"{command} --plant {options.plant}" if options.plant else command


def _sizes_of(options: argparse.Namespace) -> dict[str, Any]:
    return {name: getattr(options, name) for name in _SIZES}


def _report_violation(
    options: argparse.Namespace, violation: PropertyViolation, *, with_trace: bool
) -> None:
    if with_trace:
        print("\n".join(violation.trace))
    print(f"\nVIOLATED {violation.name}: {violation.detail}")
    print(f"seed {violation.seed}; replay with:\n  {replay_command(options, violation.seed or 0)}")


def _run_one(options: argparse.Namespace) -> int:
    trace = Trace(keep=None)
    with planted(options.plant) if options.plant else contextlib.nullcontext():
        try:
            if options.compare:
                compare_paths(options.seed, **_sizes_of(options))
            done = run_seed(options.seed, **_sizes_of(options), trace=trace)
        except PropertyViolation as violation:
            if options.digest:
                print(f"digest {trace.digest()}")
            _report_violation(options, violation, with_trace=options.trace)
            return 1
    if options.trace:
        print("\n".join(trace))
    if options.digest:
        print(f"digest {trace.digest()}")
    print(describe([done]))
    return 0


def _run_many(options: argparse.Namespace) -> int:
    begin = time.perf_counter()
    workers = options.jobs or os.cpu_count() or 1
    seeds = range(options.first, options.first + options.seeds)
    chunks = [seeds[at : at + _CHUNK] for at in range(0, len(seeds), _CHUNK)]
    jobs = [
        Job(chunk, _sizes_of(options), options.plant, options.keep_going, options.compare)
        for chunk in chunks
    ]
    runs: list[Statistics] = []
    walls: list[float] = []
    failed: list[PropertyViolation] = []
    for outcomes in _run_jobs(jobs, min(workers, len(jobs)) or 1):
        for outcome in outcomes:
            walls.append(outcome.wall)
            if outcome.violation is not None:
                failed.append(outcome.violation)
                print(file=sys.stderr)
                _report_violation(options, outcome.violation, with_trace=not options.keep_going)
                if not options.keep_going:
                    return 1
            if outcome.statistics is not None:
                runs.append(outcome.statistics)
        print(f"\r{len(runs)}/{len(seeds)} seeds", end="", file=sys.stderr, flush=True)
    if failed:
        print(
            f"{len(failed)} of {len(seeds)} seeds violate a property:"
            f" {sorted(violation.seed or 0 for violation in failed)}"
        )
        return 1
    spent = time.perf_counter() - begin
    print(file=sys.stderr)
    print(describe(runs))
    wall = statistics.median(walls) * 1000
    print(
        f"{len(runs)} seeds without a violation in {spent:.1f} s ({len(runs) / spent:.1f} per"
        f" second, median {wall:.0f} ms each)"
    )
    return 0


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line. Return the exit status, which is 1 if a property was violated."""
    options = _parse(arguments)
    if options.seed is not None:
        return _run_one(options)
    if options.seeds < 1:
        raise SystemExit("--seeds must be at least 1")
    return _run_many(options)

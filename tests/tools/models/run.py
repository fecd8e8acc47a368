"""Checks Lock, Semaphore, Queue and Map against sequential models, under faults."""

from __future__ import annotations

import argparse
import logging
import os
import time
import traceback
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from typing import Any, Final

import trio
import trio.testing

from . import locks, maps, queues

MODELS: Final = {"lock": locks.run, "queue": queues.run, "map": maps.run}


def run_seed(model: str, seed: int, make: Callable[[], Any] | None = None) -> Counter[str]:
    """Run one seed, and return how often notable events occurred.

    Args:
        make: creates the object, instead of the built-in class.

    Raises:
        PropertyViolation: the history does not fit the model.
    """
    try:
        return trio.run(MODELS[model], seed, make, clock=trio.testing.MockClock())
    except ExceptionGroup as group:
        error: Exception = group
    while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    raise error


def try_seed(model: str, seed: int) -> tuple[Counter[str], float, str | None]:
    """Return the totals of a seed, its CPU time, and its failure if any."""
    logging.getLogger("trioraft").setLevel(logging.CRITICAL + 1)
    began = time.process_time()
    try:
        return run_seed(model, seed), time.process_time() - began, None
    except Exception:  # noqa: BLE001  # reported by `main`
        return Counter(), time.process_time() - began, traceback.format_exc(-3, chain=False)


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", choices=MODELS, action="append", help="default: all")
    parser.add_argument("--seeds", type=int, default=200)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    given = parser.parse_args(arguments)
    if min(given.seeds, given.jobs) < 1:
        parser.error("--seeds and --jobs must be at least 1")
    seeds, failures = range(given.first, given.first + given.seeds), 0
    with ProcessPoolExecutor(given.jobs, get_context("spawn")) as pool:
        for model in given.model or MODELS:
            totals, seconds, passed = Counter[str](), 0.0, 0
            run = partial(try_seed, model)
            results = map(run, seeds) if given.jobs == 1 else pool.map(run, seeds)
            for seed, (counts, used, failure) in zip(seeds, results, strict=True):
                totals.update(counts)
                seconds += used
                passed += failure is None
                if failure is not None:
                    replay = f"--model {model} --first {seed} --seeds 1 --jobs 1"
                    print(f"{failure}To replay: python -m {__package__} {replay}", flush=True)
            failures += len(seeds) - passed
            print(f"{model}: {passed} of {len(seeds)} seeds passed, in {seconds:.0f} s of CPU time")
            print(*(f"{count:9} {name}" for name, count in totals.items()), sep="\n", flush=True)
    return int(failures > 0)

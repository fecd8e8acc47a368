"""Fuzz the library's parsers."""

from __future__ import annotations

import argparse
import logging
import random
import sys
import time
import tracemalloc
from collections import Counter
from typing import Final

import trio

from .runner import Target, try_once, warm_up
from .targets import open_targets

SHOWN_MAX: Final = 5
"""A target stops after this many findings."""
TRACED_EVERY: Final = 5
"""Memory is checked in one of this many rounds, because tracing makes a round much slower."""


async def fuzz(targets: dict[str, Target], arguments: argparse.Namespace) -> int:
    """Give each target an equal share of the time, and return the number of findings."""
    rounds, accepted, found = Counter[str](), Counter[str](), Counter[str]()
    spent = dict.fromkeys(targets, 0.0)
    end = time.monotonic() + 60 * arguments.minutes
    while spent and time.monotonic() < end:
        name, begun = min(spent, key=spent.__getitem__), time.process_time()
        number = rounds[name] if arguments.round is None else arguments.round
        if number % TRACED_EVERY == 0:
            tracemalloc.start()
        is_accepted, finding = await try_once(targets[name], f"{arguments.seed} {number} {name}")
        tracemalloc.stop()
        spent[name] += time.process_time() - begun
        rounds[name] += 1
        accepted[name] += is_accepted
        if finding is not None:
            print(
                f"--target {name} --seed {arguments.seed} --round {number}: {finding}", flush=True
            )
            found[name] += 1
        if found[name] == SHOWN_MAX or arguments.round is not None:
            del spent[name]
    for name, count in rounds.items():
        print(f"{name:20} {count:9,} rounds, {accepted[name] / count:4.0%} accepted")
    print(
        f"{rounds.total():,} rounds of {len(rounds)} targets, seed {arguments.seed}:"
        f" {found.total()} found"
    )
    return found.total()


async def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.fuzz", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    parser.add_argument("--round", type=int, help="only this one")
    parser.add_argument("--target", action="append", help="only this one; may be repeated")
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)  # corrupt input causes many
    async with open_targets() as known:
        if unknown := {*(arguments.target or ())} - known.keys():
            print(f"no target {min(unknown)}: choose from {', '.join(known)}", file=sys.stderr)
            return 2
        targets = {name: known[name] for name in arguments.target or known}
        for target in targets.values():
            await warm_up(target)
        return int(await fuzz(targets, arguments) > 0)


if __name__ == "__main__":
    sys.exit(trio.run(main))

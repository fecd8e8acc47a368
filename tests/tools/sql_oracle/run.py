"""Generates programs, runs them on both sides, and describes the failures."""

from __future__ import annotations

import contextlib
import itertools
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import attrs

from .compare import Counts, Difference, compare
from .generate import SEEDS_PER_OUTLINE, generate
from .program import Program
from .replicas import run_on_replicas
from .shrink import shrink


@attrs.frozen
class Failure:
    program: Program
    difference: Difference
    replay: str
    """The command-line options that reproduce it."""

    def shrunk(self) -> Failure:
        smallest = self

        def fails(program: Program) -> bool:
            nonlocal smallest
            (difference,) = check([program], Counts(Counter))
            if difference is None or difference.kind != self.difference.kind:
                return False
            smallest = Failure(program, difference, self.replay)
            return True

        shrink(self.program, fails)
        return smallest

    def __str__(self) -> str:
        return (
            f"seed {self.program.seed}: {self.difference}\n{self.program}\n"
            f"to replay: nox -s sql -- {self.replay}"
        )


@contextlib.contextmanager
def _directory() -> Iterator[Path]:
    """Yield a directory on tmpfs if possible, because the replicas sync their files."""
    with tempfile.TemporaryDirectory(dir="/dev/shm" if Path("/dev/shm").is_dir() else None) as name:
        yield Path(name)


def check(programs: Sequence[Program], counts: Counts) -> list[Difference | None]:
    """Run programs with the same outline on one cluster, and return the difference of each."""
    with _directory() as directory:
        records = run_on_replicas(programs, directory)
        return [
            compare(program, record, directory / f"oracle-{program.seed}.db", counts)
            for program, record in zip(programs, records, strict=True)
        ]


def failures(seeds: Iterable[int], counts: Counts) -> Iterator[Failure]:
    """Run the programs of consecutive seeds."""
    for _, together in itertools.groupby(seeds, lambda seed: seed // SEEDS_PER_OUTLINE):
        with _directory() as directory:
            programs = [generate(seed, directory / f"{seed}.db") for seed in together]
        found = zip(programs, check(programs, counts), strict=True)
        suspects = [(program, difference) for program, difference in found if difference]
        # A stopped replica fails all programs of its cluster, so each suspect runs again alone.
        is_explained = not suspects
        for program, _ in suspects:
            if difference := check([program], Counts(Counter))[0]:
                is_explained = True
                yield Failure(program, difference, f"--seed {program.seed} --programs 1")
        if not is_explained:
            yield Failure(*suspects[0], f"--seed {programs[0].seed} --programs {len(programs)}")


def describe(counts: Counts) -> str:
    lines = []
    for heading in ("calls", "statements", "errors", "rejections", "events"):
        lines += [
            f"{heading}:" if heading == "events" else f"{heading}: {counts[heading].total():,}"
        ]
        lines += [f"{count:>10,}  {kind}" for kind, count in counts[heading].most_common()]
    return "\n".join(lines)

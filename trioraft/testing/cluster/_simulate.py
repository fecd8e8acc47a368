"""Many runs of a program on a cluster under faults, each from a seed of its own.

A run that fails is made smaller: faults are left out as long as it still fails in the same way. The
error has the command that repeats what is left.
"""

from __future__ import annotations

import logging
import os
import random
import re
import shlex
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, Generic, TypeVar
from unittest.mock import patch

import attrs
import trio
import trio.testing

from ..._errors import ConfigError
from ...core import GroupConfig
from ...replicated import Replicated
from .._timeline import RECORD, page_path
from .._tracebacks import show_own_frames
from .._violation import PropertyViolation
from ._cluster import RaftCluster, raft_cluster
from ._faults import FaultKind

T = TypeVar("T", bound=Replicated)

REPLAY: Final = "TRIORAFT_REPLAY"
"""The variable of the environment that has one run repeated: a seed, and behind a colon the numbers
of the faults that are to happen.
"""
_TOLD_EVERY: Final = 5.0
"""Seconds between two lines of progress."""
_SHRINK_SECONDS: Final = 60.0


@attrs.define
class SimulationReport:
    """What some runs have shown."""

    runs: int = 0
    virtual_seconds: float = 0.0
    real_seconds: float = 0.0
    reached: Counter[str] = attrs.Factory(Counter)
    """How often rare things have happened, by name. 0: never."""

    def __str__(self) -> str:
        speed = self.virtual_seconds / max(self.real_seconds, 1e-9)
        never = [name for name, count in self.reached.items() if not count]
        seen = ", ".join(f"{count} {name}" for name, count in self.reached.items() if count)
        return (
            f"{self.runs} runs, {speed:.0f} times as fast as real time; {seen or 'nothing rare'}"
            + (f"; never reached: {', '.join(never)}" if never else "")
        )


@attrs.frozen
class _Failure:
    error: BaseException
    numbers: tuple[int, ...]
    """Of the faults that had begun."""

    def is_like(self, other: _Failure) -> bool:
        mine, others = self.error, other.error
        if isinstance(mine, PropertyViolation) and isinstance(others, PropertyViolation):
            return mine.name == others.name
        return type(mine) is type(others)


def simulate(
    make: Callable[[], T],
    workload: Callable[[T, random.Random], Awaitable[None]],
    *,
    seeds: int = 100,
    clients: int = 5,
    nodes: int = 3,
    groups: int = 1,
    first_seed: int = 0,
    faults: Sequence[FaultKind] = (),
    config: GroupConfig | None = None,
    record: str | Path | None = None,
) -> SimulationReport:
    """Run a program on a cluster under faults, once for each seed, and check everything that
    `raft_cluster` checks. This is no coroutine: call it from a plain test.

    Args:
        make: as for `raft_cluster`.
        workload: what one client does: it gets the object and a source of randomness. Several
            clients run it at once.
        groups: how many groups there are. The clients are spread over them.
        faults: which happen; none given: all.
        record: a page for the time line of the run that failed, or else of the last one. The
            variable ``TRIORAFT_RECORD`` does the same.

    Raises:
        PropertyViolation: an answer was wrong, or replicas differ.
        Exception: what `workload` has raised.

    Either has notes: which faults are needed for it, and the command that repeats the run, also
    with another hash seed of Python. The traceback has your frames only, and the log of the nodes
    is not kept. The repeated run has all frames, and the log.
    """
    __tracebackhide__ = True  # pytest shows the test instead
    if type(seeds) is not int or seeds < 1:
        raise ConfigError(f"`seeds` is the number of runs, at least 1, and not {seeds!r}")
    given_faults: object = faults
    if isinstance(given_faults, str):
        raise ConfigError(f"`faults` must be a list, such as [{faults!r}], not a string")
    runs = _Runs(make, workload, clients, nodes, groups, tuple(faults), config)
    with patch.dict(os.environ, {} if record is None else {RECORD: str(page_path(record))}):
        error = _run_all(runs, range(first_seed, first_seed + seeds))
    if error is not None:
        raise error
    return runs.report


def _run_all(runs: _Runs[Any], seeds: range) -> BaseException | None:
    """Do all runs, or the one that is to be repeated. Return why one failed; None: none did."""
    replay = os.environ.get(REPLAY)
    if replay:
        if not re.fullmatch(r"-?\d+(:[\d,]*)?", replay):
            raise ConfigError(
                f"{REPLAY} must be a seed, such as 17 or 17:3, not {replay!r}: unset it to run all"
            )
        number, _, faults_only = replay.partition(":")
        only = frozenset(map(int, filter(None, faults_only.split(","))))
        failure = runs.run(int(number), only if ":" in replay else None)
        return None if failure is None else failure.error
    told = time.perf_counter()
    with _quiet():
        for seed in seeds:
            failure = runs.run(seed)
            if failure is not None:
                print(f"seed {seed} fails: which faults does that need?", file=sys.stderr)
                return _explained(runs.shrink(seed, failure), seed, runs)
            if time.perf_counter() >= told + _TOLD_EVERY:
                told = time.perf_counter()
                print(f"of {len(seeds)} seeds: {runs.report}", file=sys.stderr, flush=True)
    print(runs.report, file=sys.stderr, flush=True)
    return None


@contextmanager
def _quiet() -> Iterator[None]:
    """Keep what the nodes say about the faults out of the log."""
    logger = logging.getLogger("trioraft")
    level = logger.level
    logger.setLevel(logging.CRITICAL + 1)
    try:
        yield
    finally:
        logger.setLevel(level)


def _explained(failure: _Failure, seed: int, runs: _Runs[Any]) -> BaseException:
    """Return the error with notes on what is needed for it."""
    numbers = ",".join(map(str, failure.numbers))
    happened = [str(each) for each in runs.cluster.incidents] if runs.cluster else []
    expected = runs.cluster.object.declared_errors if runs.cluster else ()
    error = show_own_frames(failure.error, expected)
    error.add_note("\n  ".join(["Faults that are needed for it:", *(happened or ["none"])]))
    error.add_note(f"To repeat it: {REPLAY}={seed}:{numbers} python {_this_program()}")
    return error


def _this_program() -> str:
    """Return what makes Python run the present test, or else this program, once more."""
    test = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" (")[0]
    if test:
        return f'-m pytest "{test}"'
    module = getattr(sys.modules["__main__"], "__spec__", None)
    return shlex.join(sys.argv if module is None else ["-m", module.name, *sys.argv[1:]])


class _Runs(Generic[T]):
    """Runs one program again and again."""

    def __init__(
        self,
        make: Callable[[], T],
        workload: Callable[[T, random.Random], Awaitable[None]],
        clients: int,
        nodes: int,
        groups: int,
        faults: tuple[FaultKind, ...],
        config: GroupConfig | None,
    ) -> None:
        self._make, self._workload, self._clients = make, workload, clients
        self._nodes, self._groups = nodes, groups
        self._faults, self._config = faults, config
        self.report: Final = SimulationReport()
        self.cluster: RaftCluster[T] | None = None
        """Of the last run."""
        self._error: BaseException | None = None

    def run(self, seed: int, only: frozenset[int] | None = None) -> _Failure | None:
        """Do one run. Return how it failed; None: all was well.

        Args:
            only: the numbers of the faults that happen; None: all.
        """
        begun, self._error = time.perf_counter(), None
        try:
            trio.run(self._main, seed, only, clock=trio.testing.MockClock())
        except (KeyboardInterrupt, SystemExit):
            raise
        except BaseException as error:  # noqa: BLE001, ASYNC103  # the caller raises it, with notes
            while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
                error = error.exceptions[0]
            self._error = error
        self._note(time.perf_counter() - begun)
        if self._error is None or self.cluster is None:
            return None if self._error is None else _Failure(self._error, ())
        numbers = dict.fromkeys(each.number for each in self.cluster.incidents)
        return _Failure(self._error, tuple(numbers))

    async def _main(self, seed: int, only: frozenset[int] | None) -> None:
        async with (
            raft_cluster(
                self._make,
                nodes=self._nodes,
                groups=self._groups,
                seed=seed,
                config=self._config,
            ) as cluster,
            cluster.faults(*self._faults, only=only),
            trio.open_nursery() as nursery,
        ):
            self.cluster = cluster
            for number in range(self._clients):
                rng = random.Random(f"{seed}/client {number}")
                used = cluster.objects[number * self._groups // self._clients]
                nursery.start_soon(self._workload, used, rng)

    def _note(self, real_seconds: float) -> None:
        self.report.runs += 1
        self.report.real_seconds += real_seconds
        if self.cluster is not None:
            self.report.virtual_seconds += self.cluster.seconds
            for name, count in self.cluster.reached.items():
                self.report.reached[name] += count

    def shrink(self, seed: int, failure: _Failure) -> _Failure:
        """Leave out faults as long as the run fails in the same way, for a minute at most. The last
        run is that of the failure that is returned.
        """
        end = time.perf_counter() + _SHRINK_SECONDS
        size = len(failure.numbers)
        while size and time.perf_counter() < end:
            for first in range(0, len(failure.numbers), size):
                only = frozenset(failure.numbers) - {*failure.numbers[first : first + size]}
                smaller = self.run(seed, only)
                if smaller is not None and smaller.is_like(failure):
                    failure = smaller
                    size = min(size, len(failure.numbers)) * 2
                    break
            size //= 2
        return self.run(seed, frozenset(failure.numbers)) or failure

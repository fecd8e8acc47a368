"""`simulate`: runs a workload on a test cluster under faults, once per seed.

A failing run is shrunk by removing faults while it still fails in the same way. The error includes
a command that replays the shrunk run.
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
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, TypeVar, overload
from unittest.mock import patch

import attrs
import trio
import trio.testing

from ..._errors import ConfigError
from ..._tasks import sole_error
from ...core import GroupConfig
from ...replicated import Replicated
from .._timeline import RECORD, page_path
from .._tracebacks import show_own_frames
from .._violation import PropertyViolation
from ._cluster import RaftCluster, raft_cluster
from ._faults import FaultKind
from ._groups import Program, program_of

T = TypeVar("T", bound=Replicated)

REPLAY: Final = "TRIORAFT_REPLAY"
"""The environment variable that replays one run: ``SEED``, or ``SEED:FAULT,FAULT,...``."""
_REPORT_EVERY: Final = 5.0
"""Seconds between progress reports."""
_SHRINK_SECONDS: Final = 60.0


@attrs.define
class SimulationReport:
    """Statistics of the runs of `simulate`."""

    runs: int = 0
    virtual_seconds: float = 0.0
    real_seconds: float = 0.0
    reached: Counter[str] = attrs.Factory(Counter)
    """How often notable events occurred, by name. A count of 0 shows a gap in coverage."""

    def __str__(self) -> str:
        speed = self.virtual_seconds / max(self.real_seconds, 1e-9)
        never = [name for name, count in self.reached.items() if not count]
        seen = ", ".join(f"{count} {name}" for name, count in self.reached.items() if count)
        return (
            f"{self.runs} runs, {speed:.0f} times as fast as real time;"
            f" {seen or 'no notable events'}"
            + (f"; never reached: {', '.join(never)}" if never else "")
        )


@attrs.frozen
class _Failure:
    error: BaseException
    numbers: tuple[int, ...]
    """The numbers of the faults that had started."""

    def is_like(self, other: _Failure) -> bool:
        mine, others = self.error, other.error
        if isinstance(mine, PropertyViolation) and isinstance(others, PropertyViolation):
            return mine.name == others.name
        return type(mine) is type(others)


@overload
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
    verify: Callable[[RaftCluster[T]], Awaitable[None]] | None = None,
) -> SimulationReport: ...


@overload
def simulate(
    make: Program,
    workload: Callable[[RaftCluster[Any], random.Random], Awaitable[None]],
    *,
    seeds: int = 100,
    clients: int = 5,
    nodes: int = 3,
    first_seed: int = 0,
    faults: Sequence[FaultKind] = (),
    config: GroupConfig | None = None,
    record: str | Path | None = None,
    verify: Callable[[RaftCluster[Any]], Awaitable[None]] | None = None,
) -> SimulationReport: ...


def simulate(
    make: Callable[[], Replicated] | Program,
    workload: Callable[[Any, random.Random], Awaitable[None]],
    *,
    seeds: int = 100,
    clients: int = 5,
    nodes: int = 3,
    groups: int = 1,
    first_seed: int = 0,
    faults: Sequence[FaultKind] = (),
    config: GroupConfig | None = None,
    record: str | Path | None = None,
    verify: Callable[[RaftCluster[Any]], Awaitable[None]] | None = None,
) -> SimulationReport:
    """Run a workload under faults once per seed, with all the checks of `raft_cluster`.

    This function calls `trio.run`, so call it from a synchronous test.

    Args:
        make: see `raft_cluster`.
        workload: the code of one client. It receives the object and a random generator. If `make`
            is a dict, it receives the `RaftCluster` in place of an object.
        seeds: the number of runs. Their seeds count up from `first_seed`.
        clients: how many clients run `workload` concurrently.
        groups: the number of groups. Clients are distributed evenly over them.
        faults: the kinds of fault to inject. Defaults to all.
        record: a file for an HTML timeline of the failing run, or else of the last run. Equivalent
            to setting ``TRIORAFT_RECORD``.
        verify: checks your own invariants. It receives the cluster at the end of each run, after
            `RaftCluster.settle`.

    Raises:
        PropertyViolation: a result was wrong, or replicas diverged.
        Exception: whatever `workload` or `verify` raised.

    Notes on the exception list the faults needed for the failure, and a command that replays it
    regardless of `PYTHONHASHSEED`. Library frames and the nodes' logs are hidden, except in a
    replay.
    """
    __tracebackhide__ = True  # makes pytest hide this frame
    if type(seeds) is not int or seeds < 1:
        raise ConfigError(f"`seeds` is the number of runs, at least 1, not {seeds!r}")
    given_faults: object = faults
    if isinstance(given_faults, str):
        raise ConfigError(f"`faults` must be a list, such as [{faults!r}], not a string")
    program_of(make, groups)  # a mistake here is not a failure of the first seed
    runs = _Runs(make, workload, clients, nodes, groups, tuple(faults), config, verify)
    with patch.dict(os.environ, {} if record is None else {RECORD: str(page_path(record))}):
        error = _run_all(runs, range(first_seed, first_seed + seeds))
    if error is not None:
        raise error
    return runs.report


def _run_all(runs: _Runs, seeds: range) -> BaseException | None:
    """Run all seeds, or only the one to replay. Return the first error, or None."""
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
    reported = time.perf_counter()
    with _quiet():
        for seed in seeds:
            failure = runs.run(seed)
            if failure is not None:
                print(f"seed {seed} failed; shrinking its faults", file=sys.stderr)
                return _explained(runs.shrink(seed, failure), seed, runs)
            if time.perf_counter() >= reported + _REPORT_EVERY:
                reported = time.perf_counter()
                print(f"of {len(seeds)} seeds: {runs.report}", file=sys.stderr, flush=True)
    print(runs.report, file=sys.stderr, flush=True)
    return None


@contextmanager
def _quiet() -> Iterator[None]:
    """Suppress the library's log, which injected faults would flood."""
    logger = logging.getLogger("trioraft")
    level = logger.level
    logger.setLevel(logging.CRITICAL + 1)
    try:
        yield
    finally:
        logger.setLevel(level)


def _explained(failure: _Failure, seed: int, runs: _Runs) -> BaseException:
    """Return the error, with notes on how to reproduce it."""
    numbers = ",".join(map(str, failure.numbers))
    happened = [str(each) for each in runs.cluster.incidents] if runs.cluster else []
    objects = runs.cluster.objects if runs.cluster else ()
    expected = tuple(error for each in objects for error in each.declared_errors)
    error = show_own_frames(failure.error, expected)
    error.add_note("\n  ".join(["Faults needed to reproduce:", *(happened or ["none"])]))
    error.add_note(f"To replay: {REPLAY}={seed}:{numbers} python {_this_program()}")
    return error


def _this_program() -> str:
    """Return the Python arguments that rerun the current test, or else the current program."""
    test = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" (")[0]
    if test:
        return f'-m pytest "{test}"'
    module = getattr(sys.modules["__main__"], "__spec__", None)
    return shlex.join(sys.argv if module is None else ["-m", module.name, *sys.argv[1:]])


class _Runs:
    """Runs one workload repeatedly, and accumulates statistics."""

    def __init__(
        self,
        make: Any,
        workload: Callable[[Any, random.Random], Awaitable[None]],
        clients: int,
        nodes: int,
        groups: int,
        faults: tuple[FaultKind, ...],
        config: GroupConfig | None,
        verify: Callable[[RaftCluster[Any]], Awaitable[None]] | None = None,
    ) -> None:
        self._make, self._workload, self._clients = make, workload, clients
        self._nodes, self._groups = nodes, groups
        self._faults, self._config, self._verify = faults, config, verify
        self.report: Final = SimulationReport()
        self.cluster: RaftCluster[Any] | None = None
        """The cluster of the last run."""
        self._error: BaseException | None = None

    def run(self, seed: int, only: frozenset[int] | None = None) -> _Failure | None:
        """Run one seed. Return the failure, or None if the run passed.

        Args:
            only: the numbers of the faults to inject, or None for all.
        """
        begun, self._error = time.perf_counter(), None
        try:
            trio.run(self._main, seed, only, clock=trio.testing.MockClock())
        except (KeyboardInterrupt, SystemExit):
            raise
        except BaseException as error:  # noqa: BLE001, ASYNC103  # re-raised by the caller
            self._error = sole_error(error)
        self._note(time.perf_counter() - begun)
        if self._error is None or self.cluster is None:
            return None if self._error is None else _Failure(self._error, ())
        numbers = dict.fromkeys(each.number for each in self.cluster.incidents)
        return _Failure(self._error, tuple(numbers))

    async def _main(self, seed: int, only: frozenset[int] | None) -> None:
        async with raft_cluster(
            self._make, nodes=self._nodes, groups=self._groups, seed=seed, config=self._config
        ) as cluster:
            async with cluster.faults(*self._faults, only=only), trio.open_nursery() as nursery:
                self.cluster = cluster
                for number in range(self._clients):
                    rng = random.Random(f"{seed}/client {number}")
                    used = cluster.objects[number * self._groups // self._clients]
                    is_program = isinstance(self._make, Mapping)
                    nursery.start_soon(self._workload, cluster if is_program else used, rng)
            if self._verify is not None:
                await self._verify(cluster)

    def _note(self, real_seconds: float) -> None:
        self.report.runs += 1
        self.report.real_seconds += real_seconds
        if self.cluster is not None:
            self.report.virtual_seconds += self.cluster.seconds
            for name, count in self.cluster.reached.items():
                self.report.reached[name] += count

    def shrink(self, seed: int, failure: _Failure) -> _Failure:
        """Remove faults while the run still fails in the same way, for about a minute at most.

        The returned failure is always that of the last run, so `cluster` matches it.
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

"""`simulate` finds a bug, shrinks the run, and reports how to replay it."""

from __future__ import annotations

import os
import pickle
import random
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.support import progress
from trioraft import ConfigError, GroupConfig, Replicated, command, query
from trioraft.testing import PropertyViolation, simulate
from trioraft.testing.cluster import _simulate, _world
from trioraft.wire import open_record

CONFIG = GroupConfig(snapshot_entries=20, keep_entries=5)


class Stock(Replicated):
    """Counts what comes in and goes out."""

    def __init__(self) -> None:
        self.amount = self.moves = 0

    @command
    def move(self, amount: int) -> tuple[int, int]:
        self.amount += amount
        self.moves += 1
        return self.amount, self.moves

    @query
    def get(self) -> int:
        return self.amount


class Forgetful(Stock):
    """Its snapshots lack an attribute."""

    def save(self) -> Iterable[Any]:
        return [self.amount]

    def load(self, records: Iterator[Any]) -> None:
        self.amount = next(records)


async def work(stock: Stock, rng: random.Random) -> None:
    for _ in range(15):
        await stock.move(rng.randrange(5))
        await stock.get()
        await trio.sleep(rng.random() / 2)


def test_a_correct_program_passes_and_coverage_is_reported(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    page = tmp_path / "run.html"
    report = simulate(Stock, work, seeds=3, clients=3, config=CONFIG, record=page)
    assert report.runs == 3
    assert report.reached["elections"] >= 3
    assert "times as fast as real time" in capsys.readouterr().err
    assert "All results were correct." in page.read_text()


def test_a_failure_is_shrunk_and_can_be_replayed(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with pytest.raises(PropertyViolation) as found:
        simulate(
            Forgetful, work, seeds=20, first_seed=2, clients=3, faults=["crash"], config=CONFIG
        )
    needed, repeat = pickle.loads(pickle.dumps(found.value)).__notes__
    assert len(set(re.findall(r"crash of node \d (\(fault \d+\))", needed))) == 1
    again = re.search(r"TRIORAFT_REPLAY=(\d+:[\d,]*) python -m pytest \"tests/testing/", repeat)
    assert again is not None
    monkeypatch.setenv("TRIORAFT_REPLAY", again[1])
    monkeypatch.setenv("TRIORAFT_RECORD", str(tmp_path / "run.html"))
    with pytest.raises(PropertyViolation) as repeated:
        simulate(Forgetful, work, clients=3, faults=["crash"], config=CONFIG)
    assert str(repeated.value) == str(found.value)
    assert "crash of node" in (tmp_path / "run.html").read_text()


def test_workload_exceptions_keep_their_own_frames() -> None:
    async def fail(stock: Stock, _rng: random.Random) -> None:
        assert await stock.move(1) == (0, 0), "wrong on purpose"

    async def fail_inside(_stock: Stock, _rng: random.Random) -> None:
        open_record(None, 0, payload_bytes_max=1)  # type: ignore[arg-type]  # on purpose

    with pytest.raises(AssertionError, match="wrong on purpose") as found:
        simulate(Stock, fail, seeds=2, clients=1)
    assert "none" in found.value.__notes__[0]
    assert [entry.name for entry in found.traceback][1:] == ["simulate", "fail"]
    with pytest.raises(TypeError) as found_inside:
        simulate(Stock, fail_inside, seeds=2, clients=1)
    names = [entry.name for entry in found_inside.traceback][1:]
    assert names[:3] == ["simulate", "fail_inside", "open_record"]


def test_a_task_that_never_waits_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    async def hurry(_stock: Stock, _rng: random.Random) -> None:
        while True:
            await trio.lowlevel.checkpoint()

    monkeypatch.setattr(_world, "STEPS_MAX", 5000)
    monkeypatch.setattr(_simulate, "_SHRINK_SECONDS", 0)
    with pytest.raises(PropertyViolation, match="cannot advance: .*hurry loops without waiting"):
        simulate(Stock, hurry, seeds=1, clients=1)


PROGRAM = """
import hashlib, trio, trio.testing
from tests.testing.test_simulate import CONFIG, Stock, work
from trioraft.testing.cluster._simulate import _Runs
runs = _Runs(Stock, work, 3, 3, 1, (), CONFIG)
runs.run(3)
print([(str(one), one.answer) for one in runs.cluster.history.asked], runs.cluster.incidents)
"""


@pytest.mark.slow
@pytest.mark.processes
def test_a_seed_gives_the_same_run_with_another_hash_seed() -> None:
    processes = [
        subprocess.Popen(
            [sys.executable, "-c", PROGRAM],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            stdout=subprocess.PIPE,
        )
        for hash_seed in ("1", "2")
    ]
    first, second = (progress.communicate(process)[0] for process in processes)
    assert len(first) > 1000
    assert first == second


def test_bad_arguments_are_rejected() -> None:
    with pytest.raises(ConfigError, match="at least 1"):
        simulate(Stock, work, seeds=0)
    with pytest.raises(ConfigError, match="no fault 'flood'"):
        simulate(Stock, work, seeds=1, faults=["flood"])  # type: ignore[list-item]  # on purpose

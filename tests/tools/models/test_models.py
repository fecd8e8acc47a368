"""Runs the models on the built-in types, and on variants with planted bugs."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest
import trio

from tests.support import progress
from tests.support.replicated.batch_counts import counting_batches
from trioraft import command
from trioraft.group import Parking
from trioraft.objects import AcquireTimeoutError, Lock, Map, Queue
from trioraft.testing import PropertyViolation

from . import queues
from .run import run_seed


@pytest.mark.parametrize(
    "model, event",
    [("lock", "pairs of waiters served in order"), ("queue", "jobs"), ("map", "watches resumed")],
)
def test_a_history_fits_the_model(model: str, event: str) -> None:
    with counting_batches(batches := Counter[str]()):
        totals = run_seed(model, 2 if model == "lock" else 1)  # seed 1 loses messages throughout
    assert totals["faults"]
    assert totals[event]
    assert model != "queue" or batches["batches split"]


@pytest.mark.slow
@pytest.mark.processes
def test_the_command_prints_totals(pytestconfig: pytest.Config) -> None:
    # In a process of its own, because the pool's resource tracker lives as long as its parent.
    options = "--model=lock", "--first=2", "--seeds=2", "--jobs=2"
    command = [sys.executable, "-m", "tests.tools.models", *options]
    printed = progress.run(
        command, cwd=pytestconfig.rootpath, text=True, stdout=subprocess.PIPE, check=True
    ).stdout
    assert "lock: 2 of 2 seeds passed" in printed


class PollingLock(Lock):
    """The first request after a release gets the lock, regardless of the line."""

    @asynccontextmanager
    async def hold(self, *, timeout: float | None, **options: Any) -> AsyncIterator[int]:
        while True:
            try:
                async with super().hold(timeout=0, **options) as token:
                    yield token
                    return
            except AcquireTimeoutError:
                if timeout is not None:
                    raise
            await trio.sleep(0.5)


class TwoStepMap(Map[int]):
    """Compares in one call, and writes in another."""

    async def write_if(self, expected: dict[str, int], put: Any, delete: Any) -> int | None:
        if await super().write_if(expected) is None:
            return None
        await trio.sleep(0.3)
        return await super().write_if({}, put, delete)


class ForgetfulQueue(Queue[int]):
    @command
    def done(self, key: int) -> None:
        self._remove(self._find(key))


def run_until_found(model: str, make: Callable[[], Any] | None = None) -> None:
    for seed in range(1, 6):
        run_seed(model, seed, make)


@pytest.mark.slow
@pytest.mark.parametrize(
    "model, make, name",
    [
        ("lock", PollingLock, "first come, first served"),
        ("map", TwoStepMap, "linearizability"),
        ("queue", partial(ForgetfulQueue, attempts=queues.ATTEMPTS), "queue results"),
    ],
)
def test_a_planted_bug_is_found(model: str, make: Callable[[], Any], name: str) -> None:
    with pytest.raises(PropertyViolation) as caught:
        run_until_found(model, make)
    assert caught.value.name == name


@pytest.mark.slow
@pytest.mark.parametrize("model", ["queue", "map"])
def test_a_lost_notification_is_found(model: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Parking, "notify", lambda *_: None)
    with pytest.raises(PropertyViolation) as caught:
        run_until_found(model)
    assert caught.value.name in {"wake-ups", "liveness"}

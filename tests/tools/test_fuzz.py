"""A short run of the fuzzer. ``nox -s fuzz`` runs it for longer."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator

import pytest

from .fuzz.runner import MEMORY_MAX, Outcome, Target, try_once, warm_up
from .fuzz.targets import open_targets

pytestmark = pytest.mark.real


@pytest.fixture
def traced_memory() -> Iterator[None]:
    tracemalloc.start()
    yield
    tracemalloc.stop()


async def test_corrupt_input_is_rejected_or_accepted() -> None:
    async with open_targets() as targets:
        for name, target in targets.items():
            await warm_up(target)
            rounds = 10 if name.startswith("quic") else 40
            outcomes = [await try_once(target, f"1 {number} {name}") for number in range(rounds)]
            assert [each.finding for each in outcomes] == [None] * rounds, name
            if not name.startswith("quic"):  # its keys are random
                assert {each.is_accepted for each in outcomes} == {True, False}, name


@pytest.mark.usefixtures("traced_memory")
async def test_only_documented_errors_and_little_memory_are_allowed() -> None:
    assert await try_once(Target([b"x"], {}.__getitem__, (KeyError,)), "1") == Outcome(False)
    assert "KeyError" in (await try_once(Target([b"x"], {}.__getitem__), "1")).finding
    greedy = Target([b"x"], lambda _: bytes(2 * MEMORY_MAX))
    assert await try_once(greedy, "1") == Outcome(True, "it took 16 MiB")


async def test_a_parser_that_never_returns_is_a_finding(monkeypatch) -> None:
    def spin(_):
        while True:
            pass

    monkeypatch.setattr("tests.tools.fuzz.runner.HANG_SECONDS", 0.05)
    outcome = await try_once(Target([b"x"], spin), "1")
    assert outcome == Outcome(False, "it did not return within 0.05 s")


async def test_malformed_timers_and_messages_in_a_snapshot_are_rejected() -> None:
    async with open_targets() as targets:
        for seed in (*(f"171510 {n}" for n in (9, 19, 28, 112, 200, 6630)), "387439 1017"):
            outcome = await try_once(targets["exchange-state"], f"{seed} exchange-state")
            assert outcome.finding is None

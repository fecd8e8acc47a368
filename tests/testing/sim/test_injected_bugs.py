"""The simulator finds each injected bug within its stated number of seeds, and replays it."""

from __future__ import annotations

import pytest

from trioraft.core import Raft
from trioraft.testing import PLANTS, PropertyViolation, planted, run_seed


def _find(name: str) -> PropertyViolation:
    with planted(name):
        for seed in range(PLANTS[name].within):
            try:
                run_seed(seed, operations=PLANTS[name].operations, faults=25)
            except PropertyViolation as violation:
                return violation
    pytest.fail(f"{name} was not found within {PLANTS[name].within} seeds")


RARE = {
    "attachment-kept",
    "configuration-not-rolled-back",
    "former-replica-acknowledges",
    "lease-from-acknowledgement",
    "promise-forgotten-at-restart",
    "second-change-while-one-is-pending",
    "vote-forgotten-at-restart",
    "waiters-by-index-only",
}
"""Bugs that take many seeds to find."""


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.slow] if name in RARE else [])
        for name, plant in PLANTS.items()
        if plant.within
    ],
)
def test_an_injected_bug_is_found_and_replays(name: str) -> None:
    violation = _find(name)
    assert violation.seed is not None
    assert violation.trace
    print(f"{name}: {violation}")
    with planted(name), pytest.raises(PropertyViolation) as again:
        run_seed(violation.seed, operations=PLANTS[name].operations, faults=25)
    assert (again.value.name, again.value.detail, again.value.trace) == (
        violation.name,
        violation.detail,
        violation.trace,
    )
    # Without the bug, the same seed passes.
    run_seed(violation.seed, operations=PLANTS[name].operations, faults=25)


@pytest.mark.parametrize("name", PLANTS)
def test_an_injected_bug_is_fully_reverted(name: str) -> None:
    before = dict(vars(Raft))
    owner, attribute, _ = PLANTS[name].place
    original = getattr(owner, attribute)
    with planted(name):
        assert getattr(owner, attribute) is not original
    assert getattr(owner, attribute) is original
    assert dict(vars(Raft)) == before


def test_an_unknown_bug_name_is_rejected() -> None:
    with pytest.raises(KeyError), planted("no-such-bug"):
        pass

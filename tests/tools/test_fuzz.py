"""A short run of the fuzzer. ``nox -s fuzz`` runs it for longer."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator

import pytest

from .fuzz import TARGETS, try_once


@pytest.fixture
def traced_memory() -> Iterator[None]:
    tracemalloc.start()
    yield
    tracemalloc.stop()


@pytest.mark.usefixtures("traced_memory")
@pytest.mark.parametrize("name", TARGETS)
def test_corrupt_input_is_rejected_or_decoded(name: str) -> None:
    assert [try_once(name, 1, number) for number in range(100)] == [None] * 100

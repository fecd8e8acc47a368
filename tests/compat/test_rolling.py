"""A cluster of a release is upgraded node by node."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from .releases import LEVELS
from .rolling import upgrade_under_load


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("commit", LEVELS)
async def test_a_database_and_a_map_are_upgraded_under_load(
    commit: str, release: Callable[[str], Path]
) -> None:
    assert await upgrade_under_load(release(commit), LEVELS[commit], writes=60) >= 8 * 60

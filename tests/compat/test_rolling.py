"""A cluster of a release is upgraded node by node."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.compat.busy import upgrade_while_busy
from tests.support.compat.releases import LEVELS
from tests.support.compat.rolling import upgrade_under_load


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("commit", LEVELS)
async def test_a_database_and_a_map_are_upgraded_under_load(
    commit: str, release: Callable[[str], Path]
) -> None:
    assert await upgrade_under_load(release(commit), LEVELS[commit], writes=60) >= 8 * 60


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("commit", [commit for commit, level in LEVELS.items() if level >= 4])
async def test_timers_locks_and_a_prepared_transaction_outlast_an_upgrade(
    commit: str, release: Callable[[str], Path]
) -> None:
    assert await upgrade_while_busy(release(commit), LEVELS[commit])

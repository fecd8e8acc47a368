"""A cluster of the latest release is upgraded node by node."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from .releases import RELEASES
from .rolling import upgrade_under_load


@pytest.mark.slow
@pytest.mark.processes
async def test_a_database_and_a_map_are_upgraded_under_load(release: Callable[[str], Path]) -> None:
    assert await upgrade_under_load(release(RELEASES[-1]), writes=60) >= 8 * 60

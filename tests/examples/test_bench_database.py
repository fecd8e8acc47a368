"""The database benchmark runs and measures each object."""

from __future__ import annotations

import pytest
import trio
from benchmarks.database import measure

pytestmark = pytest.mark.real


async def test_each_object_is_measured() -> None:
    with trio.fail_after(60):
        found = await measure(0.01, rounds=1)
    assert len(found) == 3 * 2 * 3
    assert min(found.values()) > (0, 0)

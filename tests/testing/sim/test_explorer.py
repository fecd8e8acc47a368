"""The explorer visits all states of a small cluster, and finds injected bugs."""

from __future__ import annotations

import pytest

from tests.tools.explorer import Explorer, Limits, UnsafeError
from trioraft.testing import planted


def test_no_order_of_events_is_unsafe() -> None:
    explorer = Explorer(2, Limits(deadlines=2, restarts=1, commands=1))
    explorer.run(9)
    assert explorer.states > 300


@pytest.mark.parametrize("bug", ["ack-before-sync", "driver-sends-before-sync"])
def test_an_injected_bug_is_found(bug: str) -> None:
    explorer = Explorer(3, Limits(deadlines=1, restarts=0, commands=0))
    explorer.elect()
    with planted(bug), pytest.raises(UnsafeError, match="arrives"):
        explorer.run(4)

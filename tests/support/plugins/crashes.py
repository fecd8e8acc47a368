"""A node takes snapshots when it stops, and then replays nothing. A crash must be asked for."""

from __future__ import annotations

import pytest

from trioraft import MultiRaftManager
from trioraft.manager._final_snapshots import FinalSnapshots
from trioraft.manager._manager_base import parts_of


def crash_at_stop(*managers: MultiRaftManager) -> None:
    """Let nodes end without their final snapshots, as a killed process does. They replay their logs
    at the next start.
    """
    for manager in managers:
        parts_of(manager).hosting.final_snapshots.disable()


@pytest.fixture
def crashes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Like `crash_at_stop`, for every node that the test starts in this process."""
    monkeypatch.setattr(FinalSnapshots, "add", lambda *_: None)

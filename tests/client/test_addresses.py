"""The addresses that `connect` is given."""

from __future__ import annotations

from pathlib import Path

import pytest

import trioraft
from trioraft import TransportError


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "home"


async def test_a_repeated_address_does_not_hide_that_no_node_answers() -> None:
    with pytest.raises(TransportError, match="no node can be reached"):
        async with trioraft.connect(["unix:~/s", "unix:~/s"], cluster_id="test"):
            pass

"""The addresses passed to `connect`."""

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


async def test_duplicate_unreachable_addresses_raise_a_transport_error() -> None:
    with pytest.raises(TransportError, match="no node can be reached"):
        async with trioraft.connect(["unix:~/s", "unix:~/s"], cluster_id="test"):
            pass

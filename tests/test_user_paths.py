"""Paths from users are expanded or rejected."""

from __future__ import annotations

from pathlib import Path

import pytest

from trioraft import ConfigError
from trioraft._paths import absolute_path


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "home"


def test_paths(home: Path, tmp_path: Path) -> None:
    assert absolute_path("~/a") == home / "a"
    assert absolute_path("./~") == tmp_path / "~"
    for wrong in ("", None, "a\0", "~no-such-user/a"):
        with pytest.raises(ConfigError, match="base_dir"):
            absolute_path(wrong, "base_dir")

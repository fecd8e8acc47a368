"""The file that `simulate` records a timeline in."""

from __future__ import annotations

from pathlib import Path

import pytest

from trioraft import ConfigError
from trioraft.objects import Counter
from trioraft.testing import simulate


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "home"


def test_a_timeline_does_not_overwrite_other_files(tmp_path: Path) -> None:
    async def work(counter: Counter, _random: object) -> None:
        await counter.add(1)

    (tmp_path / "test_jobs.py").write_text("precious")
    for name in ("test_jobs.py", "false"):
        with pytest.raises(ConfigError, match=r"such as run\.html"):
            simulate(Counter, work, seeds=1, record=name)
    assert (tmp_path / "test_jobs.py").read_text() == "precious"

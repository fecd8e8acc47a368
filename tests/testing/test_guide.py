"""The example tests in `docs/testing.md` pass."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from tests.support import ROOT, progress

PAGE = Path(__file__).parents[2] / "docs" / "testing.md"


@pytest.mark.slow
@pytest.mark.processes
def test_the_tests_of_the_guide_pass(tmp_path: Path) -> None:
    blocks = re.findall(r"```python\n# (\w+\.py)\n(.*?)```", PAGE.read_text(), re.DOTALL)
    assert len(blocks) == 8
    for name, text in blocks:
        (tmp_path / name).write_text(text)
    (tmp_path / "pytest.ini").write_text("[pytest]\npythonpath = .\n")
    options = ["-q", "-p", "trioraft.testing.plugin", "-p", "no:cacheprovider", "--record=run.html"]
    run = progress.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=tmp_path,
        env={"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    assert "10 passed" in run.stdout
    assert "aria-label='timeline'" in (tmp_path / "run.html").read_text()

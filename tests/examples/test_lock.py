from __future__ import annotations

import sys
from typing import Any

import lock
import pytest

from tests.support import progress


@pytest.mark.processes
def test_the_program_prints_the_expected_output(tmp_path: Any) -> None:
    done = progress.run(
        [sys.executable, "-X", "dev", "-W", "error", lock.__file__],
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert (done.stderr, done.returncode) == ("", 0)
    assert done.stdout.splitlines() == ["Ada prints", "Bob prints", "Ada: too late"]

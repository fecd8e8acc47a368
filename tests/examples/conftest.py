"""Puts the examples on `sys.path`, as running one of them would."""

from __future__ import annotations

import os
import sys

import pytest

from tests.support import ROOT

EXAMPLES = ROOT / "examples"

for directory in (EXAMPLES, EXAMPLES / "extending"):
    if str(directory) not in sys.path:
        sys.path.insert(0, str(directory))


@pytest.fixture(autouse=True)
def _programs_find_the_library(monkeypatch: pytest.MonkeyPatch) -> None:
    """Programs that a test starts use the library under test, installed or not."""
    monkeypatch.setenv(
        "PYTHONPATH", os.pathsep.join([str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])])
    )

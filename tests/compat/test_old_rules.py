"""Entries of d51722c2 replay as they ran, even where feature level 5 would give another state."""

import shutil

import pytest

from tests.support import ROOT
from tests.support.compat.releases import run

pytestmark = pytest.mark.processes


def test_a_log_replays_to_the_same_state_with_and_without_the_keyword(release, tmp_path):
    written = run(release("d51722c2"), "untidy", tmp_path / "old", "write")
    # Each trial has stayed, and so has the failed command.
    assert written == {"ada": "Account(balance=473)", "bob": "{'balance': 0}"}
    for mode in ("read", "strict"):
        shutil.copytree(tmp_path / "old", tmp_path / mode)
        assert run(ROOT, "untidy", tmp_path / mode, mode) == written
    assert run(ROOT, "untidy", tmp_path / "new", "write")["ada"] == "Account(balance=217)"

"""Code from before ``replay.v1`` ignores it, and opens the snapshots of a clean stop."""

import pytest

from tests.support import ROOT
from tests.support.compat.checks import fsck
from tests.support.compat.releases import run

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_a_directory_passes_between_old_and_current_code(release, tmp_path):
    def pay(checkout, rejected, ending, *amounts):
        return run(checkout, "limited", tmp_path / "1", rejected, ending, *amounts)

    old = release("d51722c2")
    assert pay(old, 7, "stop", 100, 7) == 100
    assert pay(ROOT, 7, "kill", 7, 900) == 1000
    assert pay(old, 7, "stop", 7, 1) == 1001
    assert pay(ROOT, 900, "stop", 0) == "VersionError"
    assert pay(ROOT, 7, "stop", 1) == 1002
    assert pay(old, 900, "stop", 1) == 1003
    assert fsck(tmp_path)["directories"][0]["notes"] == []

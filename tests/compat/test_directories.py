"""A cluster that a release wrote, and that was then killed, continues under the current code."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.compat.checks import fsck
from tests.support.compat.releases import RELEASES, run

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(
    "kind", ["WalStorage", pytest.param("FileStorage", marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("commit", RELEASES)
def test_a_cluster_continues(
    commit: str, kind: str, release: Callable[[str], Path], tmp_path: Path
) -> None:
    written = run(release(commit), "cluster", tmp_path, kind, "write")
    if commit == "b8069af":
        if kind == "FileStorage":
            # 39edcf2 cannot read this directory, but rewrites its node.toml.
            run(release("39edcf2"), "cluster", tmp_path, kind, "open")
            assert "[[logs]]" in (tmp_path / "1/node.toml").read_text()
        for directory in fsck(tmp_path)["directories"]:
            assert directory["legacy_release"] == commit
            assert f"written by version {commit}" in directory["notes"][0]["text"]
    resumed = run(ROOT, "cluster", tmp_path, kind, "resume", json.dumps(written["sessions"]))
    assert resumed["before"] == written["after"]
    assert resumed["sessions"] == written["sessions"]
    assert all(resumed["after"][f"account {node}"].startswith("((111,") for node in (1, 2, 4))
    assert [each["legacy_release"] for each in fsck(tmp_path)["directories"]] == [None] * 4

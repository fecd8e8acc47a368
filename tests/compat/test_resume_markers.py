"""Earlier releases and the current code resume the groups in each other's directories."""

import shutil

import pytest

from tests.support import ROOT
from tests.support.compat.checks import fsck
from tests.support.compat.releases import run

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_a_directory_passes_between_old_and_current_code(release, tmp_path):
    old, base = release("3693013f"), tmp_path / "1"
    assert run(ROOT, "reminder", base, "set") == [1]
    assert run(ROOT, "reminder", base, "wait") == [1]
    assert run(old, "reminder", base, "count") == [2]
    assert [path.name for path in (base / "resume.v1").iterdir()] == ["1"]
    assert run(ROOT, "reminder", base, "wait") == [1, 2]
    assert fsck(tmp_path)["directories"][0]["notes"] == []


def test_a_group_without_a_marker_continues_and_an_idle_one_opens_once(release, tmp_path):
    old, base = release("d51722c2"), tmp_path / "1"
    assert run(old, "reminder", base, "count") == [2]
    assert run(old, "reminder", base, "set") == [1]
    shutil.rmtree(base / "resume.v1")  # that release needed none for a named group
    assert run(ROOT, "reminder", base, "wait") == [1, 2]
    assert run(ROOT, "reminder", base, "wait") == [1]
    assert fsck(tmp_path)["directories"][0]["notes"] == []


def test_the_previous_release_ignores_idle_log_ends(release, tmp_path):
    base = tmp_path / "1"
    assert run(ROOT, "reminder", base, "create") == [1]
    ends = (base / "idle.v1").read_bytes()
    assert run(release("d51722c2"), "reminder", base, "count") == [2]
    assert (base / "idle.v1").read_bytes() == ends

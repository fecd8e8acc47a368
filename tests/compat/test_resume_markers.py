"""Code from before resume markers ignores them, and leaves them in place."""

import pytest

from .releases import ROOT, run
from .test_directories import fsck

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_a_directory_passes_between_old_and_current_code(release, tmp_path):
    old, base = release("3693013f"), tmp_path / "1"
    assert run(old, "reminder", base, "count") == [2]
    assert run(ROOT, "reminder", base, "set") == [1]
    assert run(old, "reminder", base, "count") == [2]
    assert [path.name for path in (base / "resume.v1").iterdir()] == ["1"]
    assert run(ROOT, "reminder", base, "wait") == [1]
    assert fsck(tmp_path)["directories"][0]["notes"] == []

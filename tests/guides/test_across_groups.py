import pytest

pytestmark = pytest.mark.processes


def test_the_guide_runs_as_printed(reader):
    reader.follow("docs/across_groups.md")
    assert reader.compared == 3
    reader.stop()
    options = ["-q", "-p", "trioraft.testing.plugin", "-p", "no:cacheprovider", "-p", "no:asyncio"]
    assert "1 passed" in reader.terminal.run("-m", "pytest", *options, "test_shop.py")

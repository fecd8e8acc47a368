import pytest

pytestmark = pytest.mark.processes


def test_the_commands_that_use_objects(reader):
    reader.follow("docs/cli.md", end="## Commands")
    reader.follow("docs/cli.md", "## Maps", "## `serve`")
    assert reader.compared == 10

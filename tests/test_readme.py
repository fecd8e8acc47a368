"""The README and the quickstart work as printed."""

from __future__ import annotations

import re

import pytest

from tests.support import ROOT
from tests.support.dev_cluster import open_terminal
from tests.support.guides.reader import Reader
from tests.support.sources import nox_sessions

README = (ROOT / "README.md").read_text()


@pytest.fixture
def terminal(tmp_path):
    with open_terminal(tmp_path) as terminal:
        yield terminal


@pytest.mark.processes
@pytest.mark.parametrize(
    "page", ["README.md", pytest.param("docs/quickstart.md", marks=pytest.mark.slow)]
)
def test_the_commands_and_programs_run_as_printed(page, terminal):
    reader = Reader(terminal)
    reader.follow(page)
    assert reader.compared >= 3


def test_the_first_screen_has_the_test_command_of_ci():
    assert "nox -s tests" in "\n".join(README.splitlines()[:24])
    # CI runs the same session without arguments, and then the other tests.
    script = (ROOT / ".ci" / "run").read_text()
    assert re.search(r" -s tests --no-install\n.* -s long --no-install\n", script)


def test_commands_exist_as_nox_sessions() -> None:
    commands = set(re.findall(r"nox -s (\w+)", README))
    assert {"tests", "cluster"} <= commands
    assert commands <= nox_sessions()


@pytest.mark.parametrize(
    "session", ["tests", "sim", "lint", "typing", "docs", "bench", "cluster", "build"]
)
def test_required_nox_session_exists(session: str) -> None:
    assert session in nox_sessions()


def test_link_targets_exist() -> None:
    targets = [
        target for target in re.findall(r"\]\(([^)#]+)(?:#[^)]*)?\)", README) if "://" not in target
    ]
    assert targets
    assert [target for target in targets if not (ROOT / target).is_file()] == []

"""The pytest plugin and `trioraft.testing` import only what is used."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tomllib
from importlib.metadata import entry_points
from pathlib import Path

import pytest

from tests.support import ROOT, progress

PLUGIN = "trioraft.testing.plugin"

CONFTEST = """
import json, pathlib, sys

def pytest_sessionfinish(session):
    hooks = session.config.hook.pytest_addoption.get_hookimpls()
    pathlib.Path("report.json").write_text(json.dumps({
        "modules": [name for name in sys.modules if name.split(".")[0] in ("trioraft", "trio")],
        "plugins": [h.plugin_name for h in hooks if h.function.__module__ == "_trioraft_pytest"],
    }))
"""

USES_FIXTURE = """
def test_it(raft_cluster):
    from trioraft import testing
    assert raft_cluster is testing.raft_cluster
"""


def run_pytest(
    folder: Path, test: str, *options: str, conftest: str = "", is_installed: bool = True
) -> dict[str, list[str]]:
    """Run pytest with the entry point of pyproject.toml, and without other third-party plugins.

    The distribution in `folder` comes first on the path, so it hides an installed trioraft.
    """
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    entries = project["entry-points"]["pytest11"] if is_installed else {}
    info = folder / "trioraft-0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Name: trioraft\nVersion: 0\n")
    lines = ["[pytest11]", *(f"{name} = {module}" for name, module in entries.items())]
    (info / "entry_points.txt").write_text("\n".join(lines))
    (folder / "pytest.ini").write_text("[pytest]\nmarkers = trio\n")
    (folder / "conftest.py").write_text(conftest + CONFTEST)
    (folder / "test_it.py").write_text(test)
    blocked = [
        f"-pno:{each.name}" for each in entry_points(group="pytest11") if each.name != PLUGIN
    ]
    run = progress.run(
        [sys.executable, "-m", "pytest", *blocked, *options],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(folder), str(ROOT)])},
        capture_output=True,
        text=True,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    return json.loads((folder / "report.json").read_text())


@pytest.mark.processes
@pytest.mark.parametrize(
    "options, plugins", [((), [PLUGIN]), (("-p", PLUGIN), [PLUGIN]), (("-p", f"no:{PLUGIN}"), [])]
)
def test_an_unrelated_run_imports_neither_trioraft_nor_trio(
    tmp_path: Path, options: tuple[str, ...], plugins: list[str]
) -> None:
    report = run_pytest(tmp_path, "def test_it(): pass", *options)
    assert report == {"modules": [], "plugins": plugins}


@pytest.mark.processes
@pytest.mark.parametrize("is_installed", [True, False])
def test_a_plugin_named_in_conftest_is_registered_once(tmp_path: Path, is_installed: bool) -> None:
    conftest = f"pytest_plugins = [{PLUGIN!r}]"
    report = run_pytest(tmp_path, USES_FIXTURE, conftest=conftest, is_installed=is_installed)
    assert report["plugins"] == [PLUGIN]
    assert "trioraft.testing.cluster" in report["modules"]


@pytest.mark.processes
def test_user_tests_load_neither_the_simulator_nor_the_suites() -> None:
    program = """
import sys, trioraft
assert "trioraft.testing" not in sys.modules
from trioraft.testing import LocalObject, PropertyViolation, check, raft_cluster, simulate
print(*sys.modules)
"""
    run = progress.run(
        [sys.executable, "-c", program], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True
    )
    loaded = set(run.stdout.split())
    assert "trioraft.testing.cluster" in loaded
    unwanted = {f"trioraft.testing.{name}" for name in ("sim", "storage_suite", "transport_suite")}
    assert not loaded & unwanted


def test_the_released_name_of_the_lifecycle_tests_can_be_imported() -> None:
    from trioraft.testing.transport_suite import EndTests, LifecycleTests

    assert EndTests is LifecycleTests

"""`raft_cluster` outside Trio fails with a message that names the fix, and the fixes work."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support import ROOT, progress
from trioraft.objects import Counter
from trioraft.testing import raft_cluster

TESTS = """
import pytest, trio
from trioraft import testing
from trioraft.objects import Counter

async def use(raft_cluster):
    async with raft_cluster(Counter, nodes=1):
        pass

def test_plain(raft_cluster):
    trio.run(use, raft_cluster)

async def test_unmarked(raft_cluster):
    await use(raft_cluster)

@pytest.mark.asyncio
async def test_asyncio(raft_cluster):
    await use(raft_cluster)

@pytest.mark.trio
@pytest.mark.asyncio
async def test_both():
    await use(testing.raft_cluster)
"""

NOT_ASYNCIO = "raft_cluster runs on Trio, not on asyncio"


def outcomes(folder: Path, *options: str) -> dict[str, str]:
    """Run `TESTS` with only the given plugins. Return each error, or "" for a test that passed."""
    (folder / "pytest.ini").write_text("[pytest]\nmarkers =\n  trio\n  asyncio\n")
    (folder / "test_it.py").write_text(TESTS)
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "COLUMNS": "500"}
    run = progress.run(
        [sys.executable, "-m", "pytest", "-ptrioraft.testing.plugin", "-rA", "--tb=no", *options],
        cwd=folder,
        env={**os.environ, **variables},
        capture_output=True,
        text=True,
    )
    return dict(re.findall(r"^[A-Z]+ test_it.py::test_(\w+)(.*)$", run.stdout, re.MULTILINE))


def test_asyncio_is_rejected() -> None:
    async def main() -> None:
        async with raft_cluster(Counter):
            pass

    with pytest.raises(RuntimeError, match=rf"{NOT_ASYNCIO}.*trio\.run\(main\).*pytest-trio"):
        asyncio.run(main())


def test_a_plain_with_is_rejected() -> None:
    with pytest.raises(TypeError, match=r"need `async with`.*trio\.run"), raft_cluster(Counter):
        pass


@pytest.mark.processes
def test_a_missing_pytest_trio_is_named(tmp_path: Path) -> None:
    found = outcomes(tmp_path)
    assert found["plain"] == ""
    assert "pip install pytest-trio" in found["unmarked"]


@pytest.mark.processes
def test_pytest_trio_gets_only_the_async_tests(tmp_path: Path) -> None:
    found = outcomes(tmp_path, "-ppytest_trio.plugin")
    assert found["plain"] == found["unmarked"] == ""
    assert NOT_ASYNCIO in found["both"]


@pytest.mark.processes
@pytest.mark.skipif(
    not find_spec("pytest_asyncio"), reason="needs the dependency group `test-full`"
)
@pytest.mark.parametrize("mode", ["strict", "auto"])
def test_under_pytest_asyncio(tmp_path: Path, mode: str) -> None:
    plugins = "-ppytest_trio.plugin", "-ppytest_asyncio.plugin"
    found = outcomes(tmp_path, *plugins, f"--asyncio-mode={mode}")
    assert found["plain"] == ""
    assert NOT_ASYNCIO in found["asyncio"]
    assert NOT_ASYNCIO in found["both"]
    assert found["unmarked"] == "" if mode == "strict" else NOT_ASYNCIO in found["unmarked"]

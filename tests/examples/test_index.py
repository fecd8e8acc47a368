"""Every program at the top of examples/ is listed in its README and can be run."""

from __future__ import annotations

import re
import runpy
import sys
from pathlib import Path

import pytest

from tests.support import progress

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
README = (EXAMPLES / "README.md").read_text()
LINKS = set(re.findall(r"\]\(([^)#]+)", README))
PROGRAMS = sorted(path.name for path in EXAMPLES.glob("*.py"))

SELF_CONTAINED = {
    "counter.py": "5",
    "lock.py": "Ada prints",
    "sharded_store.py": "b'BEE'",
}
"""Programs that take no arguments, and how their output starts."""
WITH_HELP = [
    "bench.py",
    "cluster.py",
    "raft_multi_node.py",
    "web_service.py",
    "workers.py",
]
RUN_ELSEWHERE = {
    "service.py": "test_service.py",
    "shop.py": "test_shop.py",
    "stock.py": "test_from_pysyncobj.py",
    "stock_pysyncobj.py": "test_from_pysyncobj.py",
}
"""Programs that need a cluster or virtual time, and the tests that run them."""


def test_the_readme_lists_every_program_and_directory() -> None:
    directories = {f"{path.name}/" for path in EXAMPLES.glob("[a-z]*") if path.is_dir()}
    directories -= {"raft-data/"}  # created by running a program from examples/
    assert {*PROGRAMS, *directories} - LINKS == set()


def test_the_links_of_the_readme_resolve() -> None:
    assert [link for link in LINKS if not (EXAMPLES / link).exists()] == []


def test_every_program_is_run_by_a_test() -> None:
    assert sorted([*SELF_CONTAINED, *WITH_HELP, *RUN_ELSEWHERE]) == PROGRAMS
    for program, test in RUN_ELSEWHERE.items():
        assert f'"{program}"' in Path(__file__).with_name(test).read_text()


@pytest.mark.parametrize("program", [*SELF_CONTAINED, *WITH_HELP])
def test_a_program_runs_as_main(
    program: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    path = str(EXAMPLES / program)
    if program in SELF_CONTAINED:
        runpy.run_path(path, run_name="__main__")
    else:
        monkeypatch.setattr(sys, "argv", [program, "--help"])
        with pytest.raises(SystemExit, match=r"^0$"):
            runpy.run_path(path, run_name="__main__")
    assert SELF_CONTAINED.get(program, "usage:") in capsys.readouterr().out.splitlines()[0]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("program", WITH_HELP)
def test_a_program_finds_its_imports_from_any_directory(program: str, tmp_path: Path) -> None:
    command = [sys.executable, str(EXAMPLES / program), "--help"]
    ran = progress.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert (ran.returncode, ran.stderr) == (0, "")
    assert "usage:" in ran.stdout

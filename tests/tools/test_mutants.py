"""The mutants still apply to the source. ``nox -s mutants`` checks that the tests find them."""

from __future__ import annotations

import ast
import functools
from pathlib import Path

import pytest

from .mutants import MUTANTS, ROOT, Mutant, first_failure, stages, try_mutant


@functools.cache
def dumped(text: str) -> str:
    return ast.dump(ast.parse(text))


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_mutant_changes_one_place(mutant: Mutant) -> None:
    text = (ROOT / "trioraft" / mutant.path).read_text()
    assert ast.dump(ast.parse(mutant.apply(text))) != dumped(text)


def test_mutant_names_are_unique() -> None:
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)


def test_stages_start_with_the_recorded_test_and_end_with_the_slow_ones() -> None:
    mutant = next(each for each in MUTANTS if each.path.startswith("sessions/"))
    found = [*stages(mutant, {mutant.name: "tests/x.py::test_y"})]
    assert found[0] == ("recorded", ("tests/x.py::test_y",))
    assert "tests/sessions" in dict(found)["package"]
    assert found[-1][1][:3] == ("-m", "slow", "tests")
    assert "--ignore=tests/tools/test_mutants.py" in dict(found)["all others"]


@pytest.mark.processes
def test_only_a_failing_test_counts_as_detection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_it.py").write_text("def test_fails(): assert False")
    assert first_failure(tmp_path, ["tests"]) == "tests/test_it.py::test_fails"
    assert first_failure(tmp_path, ["tests/test_it.py::test_gone"], may_be_gone=True) == ""
    with pytest.raises(RuntimeError, match="status 4"):
        first_failure(tmp_path, ["tests/gone"])


@pytest.mark.processes
@pytest.mark.parametrize("claim, is_found", [("LIMIT == 1", True), ("False", False)])
def test_a_test_that_always_fails_finds_no_mutant(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, claim: str, is_found: bool
) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    for name, text in {
        "trioraft/__init__.py": "LIMIT = 1",
        "tests/test_it.py": f"from trioraft import LIMIT\ndef test_it(): assert {claim}",
    }.items():
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(text)
    mutant = Mutant("limit", "", "__init__.py", "1", "22")
    outcome = try_mutant(mutant, tmp_path, {"limit": "tests/test_it.py"})
    assert bool(outcome.found_by) is is_found

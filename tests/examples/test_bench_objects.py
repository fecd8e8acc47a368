"""The "objects" benchmark: its rounds, its table, and a tiny run."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import attrs
import pytest
from benchmarks import cli
from benchmarks.objects import rows, scenario
from benchmarks.objects.rows import BEFORE, OWN, Row
from benchmarks.objects.systems import export

from tests.support import ROOT

pytestmark = pytest.mark.real


@attrs.frozen(eq=False)
class Scripted:
    """A load that returns given figures in turn, and fails when it has none left."""

    figures: Iterator[float]

    def __call__(self, system: object, seconds: float) -> float:
        for figure in self.figures:
            return figure
        raise SystemExit("the node exited")


def load(*figures: float) -> Any:
    return Scripted(iter(figures))


def run(monkeypatch: pytest.MonkeyPatch, folder: Path, *table: Row) -> dict[str, Any]:
    monkeypatch.setattr(scenario, "ROUNDS", 3)
    monkeypatch.setattr(scenario, "sections", lambda: {"all": table})
    monkeypatch.setattr(scenario, "export", lambda commit, _: commit)
    return scenario.run_objects(3, folder, names=[], before="abc", with_peers=False)


def test_rounds_alternate_and_the_table_shows_medians(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    rate = Row("put", "/s", load(9000, 1000, 900, 2000, 1, 5000), 1.5)
    cost = Row("write", "ms", load(4, 60, 60, 4, 4, 60), 1.5, OWN, load(*[2] * 6))
    batch = Row("batch", "/s", load(6000, 6000, 6000), 5, base=rate.load, is_on_page=False)
    peer = Row("client", "/s", load(*[7] * 6), 1, "etcd", others=(BEFORE, "etcd"))
    result = run(monkeypatch, tmp_path, rate, cost, batch, peer)
    assert scenario.table(result).splitlines()[2:6] == [
        "| put | 2,000/s | 1,000/s | 2.00× before | at least 1.5× |",
        "| write | 4 / 2 ms | 60 / 2 ms | 2.00× | at most 1.5×, missed |",
        "| batch | 6,000/s | 1,000/s | 6.00× before | at least 5× |",
        "| client | 7/s | 7/s |  | at least 1× |",
    ]
    page = scenario.table(result, for_page=True)
    assert page.splitlines()[2:4] == ["| put | 2,000/s |  |", "| write | 4 / 2 ms | 2.00× |"]
    assert not {"before", "before:", "target", "batch"} & {*page.split()}
    assert result["targets"] == {"put": True, "write": False, "batch": True}


def test_a_system_that_fails_has_no_figures_and_misses_its_targets(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    result = run(monkeypatch, tmp_path, Row("put", "/s", load(9, 1, 1), 1.5))
    assert (result["rows"][0]["figures"], result["targets"]) == ({}, {"put": False})
    assert "Skipped: trioraft (all): the node exited" in scenario.table(result)


@pytest.mark.processes
def test_an_unknown_commit_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="cannot export 'no such commit'"):
        export("no such commit", tmp_path)


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="needs a clone")
@pytest.mark.parametrize("name", rows.sections())
def test_a_tiny_run(
    name: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(scenario, "ROUNDS", 1)
    for constant, value in (("MANY", 20), ("PROCESSES", 2), ("KEYS", 25_000)):
        monkeypatch.setattr(rows, constant, value)
    arguments = ["--scenario", "objects", "--rows", name, "--before", "HEAD", "--seconds", "1"]
    assert cli.main([*arguments, "--json", "--data-dir", str(tmp_path)]) == 0
    result = json.loads(capsys.readouterr().out)
    assert result["left_out"] == []
    for row, measured in zip(rows.sections()[name], result["rows"], strict=True):
        assert set(measured["figures"]) == {OWN, *row.others} - set(scenario.PEERS)
        assert min(map(min, measured["figures"].values())) > 0

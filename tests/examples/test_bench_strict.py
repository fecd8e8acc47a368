"""A tiny run of the "strict" benchmark."""

import json

import pytest
from benchmarks import cli, strict

pytestmark = pytest.mark.real


def test_each_load_has_a_figure(monkeypatch, capsys):
    monkeypatch.setattr(strict, "ROUNDS", 1)
    monkeypatch.setattr(strict, "SIZES", (10, 20))
    assert cli.main(["--scenario", "strict", "--seconds", "1", "--json"]) == 0
    figures = json.loads(capsys.readouterr().out)
    assert len(figures["growth"]) == 4
    for name in ("dict", "strict dict", "strict SortedDict"):
        assert [value > 0 for value in figures[f"{name} of 20"].values()] == [True] * 5

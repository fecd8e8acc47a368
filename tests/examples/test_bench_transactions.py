"""A tiny run of the "transactions" benchmark."""

from __future__ import annotations

import json

import pytest
from benchmarks import cli, transactions


@pytest.mark.real
@pytest.mark.slow
def test_a_tiny_run_reports_each_load(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(transactions, "ROUNDS", 2)
    monkeypatch.setattr(transactions, "TASKS", 2)
    assert cli.main(["--scenario", "transactions", "--seconds", "1", "--json"]) == 0
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    for load in "command", "uncontended", "disjoint", "contended":
        assert result[load]["highest"] >= result[load]["per_second"] > 0
    assert result["p50_ratio"] > 1

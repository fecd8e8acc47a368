"""A tiny run of the "named" benchmark."""

from __future__ import annotations

import json

import pytest
from benchmarks import named


@pytest.mark.slow
@pytest.mark.processes
def test_a_tiny_run_reports_each_phase(capsys: pytest.CaptureFixture[str]) -> None:
    named.main(["--sizes", "10"])
    figures = json.loads(capsys.readouterr().out)["10_groups"]
    for phase in "create", "backup", "restart", "backup_after_restart", "decommission":
        assert figures[phase]["seconds"] > 0
    assert figures["first_call"]["election_timeouts"] > 0
